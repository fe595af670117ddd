# One zone with three machines, and at most one member on each.
antiAffinity: hard
zoneSpread: "off"
persistence:
  storageClass: local-ssd
  size: 20Gi
minReadySeconds: 10
