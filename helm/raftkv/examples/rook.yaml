# Backs up to a Rook-managed Ceph cluster in the rook-ceph namespace. Follow docs/deploy/ceph.md to create the pool, the user
# and a DNS name for the monitors, and to copy the Secret into the release namespace.
# The default image cannot read the keys of Rook 1.20.5, so also set image.tag to VERSION-debian-testing.
snapshots:
  url: rados://raftkv/prod
  ceph:
    existingSecret: rook-ceph-client-raftkv
    secretKey: raftkv
    monitors: [rook-ceph-active-mons.rook-ceph.svc.cluster.local]
