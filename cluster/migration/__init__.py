"""Migration from a running etcd: `raftkv kv import --from-etcd` and `raftkv etcd-config`.

etcd_settings.py   reads etcd's flags, variables and files
translation.py     turns them into raftkv's settings
etcd.py            reads keys, changes and leases from etcd
copy.py            copies them to raftkv, and keeps them in sync until the switch
"""
