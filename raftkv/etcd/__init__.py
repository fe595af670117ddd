"""etcd's v3 API, served on the same port as the native API.

**The problem.** Patroni, Kubernetes and many client libraries depend on etcd's exact responses, including its
error strings. Yet there is only one store: a key written through either API can be read, watched, locked and
expired through the other, under the same credentials, limits and quota.

Unary calls run through `api/pipeline.py`, and gets, writes and transactions decode to the native API's
operations. The pipeline also admits streams, which then call `service/` directly. What only etcd has is
implemented here: multiplexed watch streams, snapshot files, and the mapping of users and roles to tokens.

**Where to start.**

    api.py           assembles the API for the HTTP server
    methods.py       the table of methods: path, handler and required access; `calls.py`: runs one
    ranges.py        reads of one key or a range
    keys.py          gets, puts, deletes, compaction; `keeping_puts.py`: puts that keep a value or a lease
    transactions.py  transactions, with `transaction_requests.py`, `transaction_responses.py`,
                     `duplicate_keys.py` and `unreadable_branches.py`
    watching.py      all watches of one stream, with `watch_requests.py` and `watch_queue.py`
    leader_wait.py   streams that open between two leaders
    leases.py        leases; `locks.py`: locks and elections
    members.py       membership
    snapshots.py     snapshots in etcd's format, with `snapshot_file.py`, `snapshot_writer.py`,
                     `revision_order.py` and `bbolt.py`
    cluster.py       status and hashes; `alarms.py`: alarms
    auth.py          users, roles, sign-in and `auth enable`; `stored_auth.py`: the same in snapshots
    probes.py        health probes; `metrics.py`: metrics under etcd's names
    conversions.py   the parts of a response: headers, items and IDs
    encoding.py      stored records as protobuf, for lists and watches; `responses.py`: whole responses
    errors.py        maps raftkv's errors to etcd's codes and strings; `error_responses.py` applies it
    gateway.py       the JSON gateway, with `json_requests.py` and `json_responses.py`
    grpc.py          the gRPC transport, with `grpc_streams.py` and `grpc_keepalive.py`
    messages.proto   the messages, from which `scripts/generate/messages` generates `messages_pb2.py`

**Concepts.**

- A **range** is `key` and `range_end`: one key, an interval, or all keys from `key` on (`ranges.bounds`).
- etcd's **compacted** revision is the one after the floor of raftkv's history (`conversions.compacted`).
"""
