"""The routes of work queues. PURE (no I/O).

The queue's name is in the query, where no proxy rewrites it. A fixed path also lets the server skip the
router and serve a request on the fast path.
"""

from __future__ import annotations

from functools import partial

from raftkv.api.pipeline import parameters as query
from raftkv.api.pipeline.routes import codes
from raftkv.api.pipeline.routes.route import Route, read_route, write_route
from raftkv.api.wire.responses import JSON
from raftkv.kv.operations.parameter import Parameter

_QUEUE = Parameter("queue", "bytes", "Name of the queue. Required.")
_DELAY = Parameter(
    "delay",
    "delay",
    "Time until the job becomes ready, such as 30s, 5m or 12h. Requires write access to `QUEUE/taken/`.",
)
_CLAIM = (
    _QUEUE,
    Parameter("lease", "lease", "The `lease` of the claimed job. Required."),
    Parameter("token", "integer", "The fencing `token` of the claimed job. Optional only for a release."),
)
_claimed_job_route = partial(
    write_route, access="operations", parameters=_CLAIM, problems=(*codes.WRITE, "lock_lost")
)

ROUTES: tuple[Route, ...] = (
    write_route(
        "add_job",
        "POST /v1/queues/add",
        "Add the request body to a queue as a job",
        {201: "The ID of the new job."},
        access="operations",
        parameters=(_QUEUE, _DELAY, query.IDEMPOTENCY_TTL),
        body="*/*",
        problems=(
            *codes.WRITE,
            *codes.GROW,
            "over_quota",
            "value_too_large",
            "not_a_number",
            "too_many_leases",
        ),
    ),
    write_route(
        "claim_job",
        "POST /v1/queues/claim",
        "Claim the oldest ready job of a queue, optionally waiting for one",
        {200: "The job, or null if none became ready. Keep its `lease` alive to retain the claim."},
        access="operations",
        parameters=(_QUEUE,),
        body=JSON,
        problems=(*codes.WRITE, *codes.OFFLOADED, "over_quota", "lease_exists", "too_many_leases"),
    ),
    _claimed_job_route(
        "complete_job",
        "POST /v1/queues/complete",
        "Complete a claimed job, which deletes it",
        {200: "The job is deleted."},
    ),
    _claimed_job_route(
        "next_job",
        "POST /v1/queues/next",
        "Complete a claimed job, and claim the next one if it is ready",
        {200: "The job is deleted. The response has the next job, or null if none was claimed."},
        body=JSON,
    ),
    _claimed_job_route(
        "fail_job",
        "POST /v1/queues/fail",
        "Record a failed attempt, which delays the job or makes it a dead letter",
        {200: "The new state of the job."},
        body=JSON,
    ),
    _claimed_job_route(
        "release_job",
        "POST /v1/queues/release",
        "Return a job that was not started, without counting the attempt",
        {200: "The new state of the job."},
        body=JSON,
    ),
    read_route(
        "get_queue_stats",
        "GET /v1/queues/stats",
        "Count the jobs of a queue that are waiting, delayed, taken and dead",
        {200: "The counts at one revision. They are all 0 for a queue that has never had a job."},
        access="read_range",
        parameters=(_QUEUE, *query.FRESHNESS),
        problems=("too_stale",),
    ),
)
