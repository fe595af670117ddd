"""The request pipeline, which `rest/` and `etcd/` share.

**The problem.** If each protocol implemented authentication, limits and auditing itself, the copies would
drift apart. So a protocol only decodes requests and encodes results, and the steps in between exist once,
here. Consistency and the outcome of writes are the job of `service/`.

**Where to start.**

    pipeline.py       the steps of a request, in order
    fast_path.py      the same steps without a task; `steps.py` has what the two share
    at_leader.py      waits for a leader, and relays or redirects a request that needs it
    request.py        a request, and the plan that a protocol decodes it to
    inputs.py         reads its key, its path parameter or its JSON body
    routes/           the native API's routes, and `parameters.py` their query parameters
    router.py         matches a request to an endpoint of either API
    admission.py      authenticates the caller, and authorizes the route and each operation
    authorization.py  applies those rules to a request, and audits it
    scheduler.py      keeps expensive requests from delaying cheap ones; they wait in `turns.py`
    costs.py          estimates which writes are expensive
    reads.py          freshness parameters and long polls
    writes.py         prepares a write: fencing, authorization and the idempotency key
    write_access.py   authorizes the use of leases, and forwarded writes at the leader
    leases.py         grants, revokes and lists leases
    relay/            relays whole requests that need the leader, such as membership changes
    telemetry/        metrics, the request log, traces and alarms

From protocol level 5 on, ordinary writes are not relayed: `raft/forwarding.py` sends them as operations.
"""
