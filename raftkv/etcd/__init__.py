"""etcd's API, version 3, on the port of ours: what speaks to etcd speaks to raftkv.

**The problem.** Patroni, Kubernetes and clients in every language speak etcd's protocol, and rely on its
exact answers, down to the words of its errors. But there is one store: a key that was written through one API
is read, watched, locked and expired through the other, under the same tokens, limits and quota.

So nothing here has a state or a rule of its own. A method turns its message into the operations that our own
API uses, and their result into etcd's message. Before and after it, its call goes the same way as every other
(`http/app.py`): who asks, how much at once, on to the leader, metrics, audit.

**Where to start.**

    api.py        all of it, for `http/app.py`
    methods.py    the table of methods: path, message, who may call it, which function answers
    ranges.py     reads of one key or a range
    keys.py       gets, puts, deletes, compaction; `transactions.py`: transactions
    watching.py   all watches of one stream
    leases.py     leases; `locks.py`: locks and elections
    members.py    membership; `snapshots.py`: snapshots in etcd's format (`snapshot_file.py`, `bbolt.py`)
    cluster.py    status, alarms, hashes, sign-in
    probes.py     health probes; `metrics.py`: metrics under etcd's names
    answers.py    what answers are made of: headers, items, ids
    encoding.py   stored records as protobuf, for lists and watches
    errors.py     our errors in etcd's words
    gateway.py    carries messages as JSON; `grpc.py`: over gRPC
    messages.proto

**Concepts.**

- A **range** is `key` and `range_end`: one key, up to an end, or from a key on (`ranges.bounds`).
- etcd names the revision that was **compacted**, we name the oldest one that is still there
  (`answers.compacted`).
"""
