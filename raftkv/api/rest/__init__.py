"""raftkv's own HTTP API. `api/etcd/` is its sibling.

**The problem.** Everything must be usable with curl: values are plain bodies, revisions are ETags, and errors
are problem documents.

**Where to start.** Each family of routes has a file, and `keyspace/keys.py` is the one to read first.

    table.py     maps the routes of `api/pipeline/routes/` to their handlers
    keyspace/    what applications call: keys, transactions, batches, watches, leases and locks
    admin/       what operators call: status, probes, members, tokens and snapshots
    console.py   serves the web console
    schemas/     the types of the responses
    openapi/     the OpenAPI document, from the routes and those types

Handlers raise errors, and `api/wire/problems.py` maps them to statuses. A handler rejects what it can before
it reads the body, so that a large upload fails before it crosses the network.

**Threads.** Handlers, their tasks and their callbacks all run on the node's event loop, so nothing here needs
a lock.
"""
