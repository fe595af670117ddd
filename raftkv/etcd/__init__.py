"""etcd's API, version 3, on the port of ours.

**The problem.** Patroni, Kubernetes and clients in every language speak etcd's protocol, and rely on its
exact answers, down to the words of its errors. But there is one store: a key that was written through one API
is read, watched, locked and expired through the other, under the same tokens, limits and quota.

So a method only decodes its message to the operations that our own API uses, and encodes their result.
Everything between happens in `api/pipeline.py`, as for any other request.

**Where to start.**

    api.py        all of it, for `http/app.py`
    methods.py    the table of methods: path, message, who may call it, which function answers
    ranges.py     reads of one key or a range
    keys.py       gets, puts, deletes, compaction; `transactions.py`: transactions
    watching.py   all watches of one stream
    leases.py     leases; `locks.py`: locks and elections
    members.py    membership; `snapshots.py`: snapshots in etcd's format (`snapshot_file.py`, `bbolt.py`)
    cluster.py    status, alarms, hashes
    auth.py       users, roles, sign-in and `auth enable`
    probes.py     health probes; `metrics.py`: metrics under etcd's names
    answers.py    what answers are made of: headers, items, ids
    encoding.py   stored records as protobuf, for lists and watches; `responses.py`: whole responses
    errors.py     our errors in etcd's words
    gateway.py    carries messages as JSON; `grpc.py`: over gRPC
    messages.proto

**Concepts.**

- A **range** is `key` and `range_end`: one key, up to an end, or from a key on (`ranges.bounds`).
- etcd names the revision that was **compacted**, we name the oldest one that is still there
  (`answers.compacted`).
"""
