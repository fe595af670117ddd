"""Moving in from a running etcd: `raftkv kv import --from-etcd`.

etcd.py   reads an etcd: pages of keys, changes, leases
copy.py   makes raftkv's keys the same, and keeps them so until the switch
"""
