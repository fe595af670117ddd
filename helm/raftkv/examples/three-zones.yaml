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
  # By the pods' names, here for the release kv. The zones are labels for `raftkv doctor`, and place no pod.
  zone: kv-raftkv-0=east-1,kv-raftkv-1=east-2,kv-raftkv-2=west
  leader_priority: kv-raftkv-2=0
service:
  annotations:
    service.kubernetes.io/topology-mode: Auto
monitoring:
  serviceMonitor: {enabled: true}
  prometheusRule: {enabled: true}
  dashboards: {enabled: true}
