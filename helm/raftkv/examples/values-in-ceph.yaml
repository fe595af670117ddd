# Tiered storage for data sets larger than memory. Large and cold values are offloaded to Ceph and mirrored to a
# second backup store. Read docs/deploy/tiered-storage.md first, because the nodes keep no copy of offloaded values. The
# Secret must contain ceph.conf and keyring, and the Ceph user needs access to both pools (see docs/reference/ceph.md).
snapshots:
  url: rados://raftkv/prod
  ceph:
    existingSecret: ceph-client
config:
  values_in_store: true
  mirror: rados://raftkv-mirror/prod
