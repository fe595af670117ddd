# Backs up to a Rook-managed Ceph cluster in the rook-ceph namespace. Follow docs/deploy/ceph.md to create the pool, the user
# and a DNS name for the monitors, and to copy the Secret into the release namespace.
snapshots:
  url: rados://raftkv/prod
  ceph:
    existingSecret: rook-ceph-client-raftkv
    secretKey: raftkv
    monitors: [rook-ceph-active-mons.rook-ceph.svc.cluster.local]
