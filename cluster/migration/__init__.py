"""Migration from a running etcd: `raftkv kv import --from-etcd`.

etcd.py   reads keys, changes and leases from etcd
copy.py   copies them to raftkv, and keeps them in sync until the switch
"""
