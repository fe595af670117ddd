# Backups go to a Ceph that Rook runs in the namespace rook-ceph. docs/ceph.md creates the pool, the user and the
# monitors' DNS name, and copies the Secret into this namespace.
snapshots:
  url: rados://raftkv/prod
  ceph:
    existingSecret: rook-ceph-client-raftkv
    secretKey: raftkv
    monitors: [rook-ceph-active-mons.rook-ceph.svc.cluster.local]
