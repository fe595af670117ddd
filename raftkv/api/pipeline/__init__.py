"""The request pipeline, which `api/rest/` and `api/etcd/` share.

**The problem.** If each protocol implemented authentication, limits and auditing itself, the copies would
drift apart. So a protocol only decodes requests and encodes results, and the steps in between exist once,
here. Consistency and the outcome of writes are the job of `service/`.

**Where to start.**

    pipeline.py        the steps of a request, in a task or on the fast path; and what needs the leader
    request.py         a request, its key and its body, and the plan that a protocol decodes it to
    routes/            the native API's routes, and `parameters.py` their query parameters
    router.py          matches a request to an endpoint of either API
    authentication.py  authenticates the caller, and has the rules for routes and operations
    authorization.py   applies those rules to a request, its leases and forwarded writes, and audits it
    accounting.py      what the node holds for each token: connections, watches, waiters and buffers
    time_slices.py     estimates which requests are expensive, and makes them wait for a time slice
    scheduler.py       grants time slices, so that expensive requests don't delay cheap ones
    reader.py          reads keys, history, locks and leases, and authorizes exactly what it reads
    reads.py           freshness parameters and long polls
    writes.py          prepares a write: fencing, authorization and the idempotency key
    leases.py          grants and revokes leases, and acquires locks
    queues.py          waits for a job, and claims it
    token_slots.py     frees the slots of expired tokens
    availability.py    whether connected clients should keep using this node
    published.py       chooses the redirect URL for a client behind a port mapping
    relay/             relays whole requests that need the leader, such as membership changes
    telemetry/         metrics, the request log, traces and alarms

All state here belongs to the node's event loop, so no entry is applied in the middle of a step.
"""
