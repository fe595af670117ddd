"""What every protocol shares between decoding a request and calling the service.

**The problem.** A rule that each protocol implements for itself soon differs between them.

    pipeline.py    the steps that every request takes. Start here
    request.py     one request, and the plan that a protocol decodes it to
    routes.py      the table of routes; `router.py` finds a request's
    admission.py   admits or rejects a request
    scheduler.py   keeps long requests from delaying short ones
    reads.py       what all reads share; `writes.py` has the same for writes
    leases.py      lists leases and their keys, as far as the caller may see them
    forwarding/    relays whole requests that need the leader
    telemetry/     metrics, the request log, traces and alarms

Nothing here decides what happens to data: `service/` does.
"""
