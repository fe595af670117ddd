# One member in each of three zones, so one zone may fail. Clients prefer a pod in their own zone.
replicas: 3
antiAffinity: hard
zoneSpread: hard
persistence:
  storageClass: zonal-ssd  # with volumeBindingMode: WaitForFirstConsumer
config:
  # The minimum must be well above the slowest round trip between zones.
  election_timeout_ms_min: 1000
  election_timeout_ms_max: 2000
service:
  annotations:
    service.kubernetes.io/topology-mode: Auto
monitoring:
  serviceMonitor: {enabled: true}
  prometheusRule: {enabled: true}
  dashboards: {enabled: true}
