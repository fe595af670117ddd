"""The handlers of etcd's methods, by gRPC service. `api/etcd/methods.py` says which serves which method.

A handler takes the pipeline's request and the decoded message, so it does not depend on the transport.

    keys.py           KV: gets, puts, deletes and compaction
    ranges.py         KV: reads of a range
    transactions.py   KV: transactions
    watch.py          Watch: all watches of one stream
    leases.py         Lease
    locks.py          Lock and Election
    members.py        Cluster: membership changes, and moving the leadership
    maintenance.py    Maintenance: status, alarms, hashes and `snapshot save`
    auth.py           Auth: users, roles, sign-in and `auth enable`
"""
