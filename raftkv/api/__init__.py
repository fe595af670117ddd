"""What every protocol shares between decoding a request and calling the service.

**The problem.** A rule that each protocol implements for itself soon differs between them.

    routes.py      the table of routes
    request.py     one request, as handlers receive it
    admission.py   admits or rejects a request
    scheduler.py   keeps long requests from delaying short ones
    reads.py       what all reads share; `writes.py` has the same for writes
    forwarding/    sends a follower's writes to the leader
    telemetry/     metrics, the request log, traces and alarms

Nothing here decides what happens to data: `service/` does.
"""
