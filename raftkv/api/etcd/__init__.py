"""etcd's v3 API, served on the same port as the native API.

**The problem.** Patroni, Kubernetes and many client libraries depend on etcd's exact responses, including its
error strings. Yet there is only one store: a key written through either API can be read, watched, locked and
expired through the other, under the same credentials, limits and quota.

Unary calls run through the pipeline of `api/pipeline/`, and gets, writes and transactions decode to the
native API's operations. The pipeline also admits streams, which then call `service/` directly. What only etcd
has is implemented here: multiplexed watch streams, snapshot files, and the mapping of users and roles to
tokens.

**Where to start.**

    methods.py       the table of methods: path, handler and required access
    services/        the handlers of those methods
    transport/       how a call arrives: over gRPC, or as JSON through the gateway
    snapshot/        etcd's snapshot file, which raftkv writes and restores
    api.py           assembles the API for the HTTP server
    errors.py        maps raftkv's errors to etcd's codes and strings
    conversions.py   the parts of a response, as message objects: headers, items and IDs
    encoding.py      responses as protobuf without message objects, for the paths that must be fast
    probes.py        `/health` and the other health probes
    metrics.py       metrics under etcd's names
    messages.proto   the messages, from which `scripts/generate/messages` generates `messages_pb2.py`

**Concepts.**

- A **range** is `key` and `range_end`: one key, an interval, or all keys from `key` on (`ranges.bounds`).
- etcd's **compacted** revision is the one after the floor of raftkv's history (`conversions.compacted`).

**Threads.** All state here belongs to the node's event loop, so it needs no locks. A thread only parses or
encodes a large message.
"""
