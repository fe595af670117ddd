"""The handlers of work queues, `/v1/queues`. `api/pipeline/queues.py` waits for jobs.

A worker claims a job under a lease, and gets a fencing token. With both, it then completes, fails or releases
the job. Adding and completing are `Planned` handlers, so they can take the fast path.
"""

from __future__ import annotations

import secrets
from functools import partial
from typing import Annotated, Any, Final, cast

import msgspec
from msgspec import UNSET, UnsetType

from raftkv.api.pipeline.authorization import permit
from raftkv.api.pipeline.queues import (
    BACKOFF_MS,
    BACKOFF_MS_MAX,
    JobRequest,
    attempts_limit,
    finish,
    stored_error,
)
from raftkv.api.pipeline.reader import Reader
from raftkv.api.pipeline.reads import read_barrier
from raftkv.api.pipeline.request import (
    Planned,
    Request,
    RequestPlan,
    Write,
    no_body,
    read_body,
    reject_conditions,
    reject_encoding,
)
from raftkv.api.rest.keyspace.bodies import check_queue_name
from raftkv.api.rest.keyspace.locks import implicit_lease
from raftkv.api.rest.schemas import queues as schemas
from raftkv.api.wire.parsing import (
    TTL_MS_MAX,
    body_too_large,
    check_value,
    lease_of,
    parse_ttl_ms,
    parse_wait_s,
)
from raftkv.api.wire.responses import Response, envelope, json_response
from raftkv.errors import BadRequest
from raftkv.kv.operations.queues import (
    AddDelayedJob,
    AddJob,
    ClaimJob,
    CompleteJob,
    FailJob,
    JobClaimed,
    ReleaseJob,
)
from raftkv.kv.queues import JobKeys, id_of
from raftkv.model import Result, key_fields

ATTEMPTS_DEFAULT: Final = 10
# On a slow link, a larger job would hold up the response that confirms the previous job's completion.
NEXT_VALUE_BYTES_MAX: Final = 64 << 10

_Attempts = Annotated[int, msgspec.Meta(ge=1, le=(1 << 31) - 1)]
_DelayMs = Annotated[int, msgspec.Meta(ge=0, le=TTL_MS_MAX)]


class ClaimJobBody(msgspec.Struct, forbid_unknown_fields=True):
    ttl: str | int | float = "10s"
    """Time to live of the claim's lease."""
    wait: str | int | float = 0
    """How long to wait for a job. By default, the request does not wait."""
    attempts_max: _Attempts | None = ATTEMPTS_DEFAULT
    """The number of attempts after which a job becomes a dead letter. Null means no limit."""
    lease: str | UnsetType = UNSET
    """A new lease ID of your choice. While the claim lasts, a request with the same ID or idempotency key
    returns the same job."""
    protect_last_attempt: bool = False
    """Set this in a worker loop, so that a worker that stops while it waits uses up no attempt. The wait can
    then end with `invited` and no job, so claim again whenever `job` is null."""


class NextJobBody(msgspec.Struct, forbid_unknown_fields=True):
    """These fields apply to the next job. The request never waits. If `job` is null, continue with
    `/v1/queues/claim` and the same `lease`, which also finds a claim whose outcome was unknown. A job that is
    offloaded or larger than 64 KiB has neither `value` nor `base64`, and must be read from its `key`."""

    ttl: str | int | float = "10s"
    """Time to live of the claim's lease."""
    attempts_max: _Attempts | None = ATTEMPTS_DEFAULT
    """The number of attempts after which a job becomes a dead letter. Null means no limit."""
    lease: str | UnsetType = UNSET
    """A new lease ID of your choice. While the claim lasts, a request with the same ID or idempotency key
    returns the same job."""


class FailJobBody(msgspec.Struct, forbid_unknown_fields=True):
    error: str = ""
    """Why the attempt failed. The first 1,000 characters are stored with the job."""
    attempts_max: _Attempts | None = ATTEMPTS_DEFAULT
    """The number of attempts after which a job becomes a dead letter. Null means no limit."""
    backoff_ms: _DelayMs = BACKOFF_MS
    """The delay after the first attempt, which doubles with each further one."""
    backoff_ms_max: _DelayMs = BACKOFF_MS_MAX
    """The longest delay."""


class ReleaseJobBody(msgspec.Struct, forbid_unknown_fields=True):
    error: str = ""
    """To keep the reason for an earlier failure, pass the job's `previous_error`."""


async def _receive_job(request: Request) -> bytes:
    permit(request, _adding(request, b""))  # This fails before the client sends the body.
    return await _receive(request)


def _decode_add(request: Request) -> RequestPlan:
    queue, value, limits = _required(request, "queue"), request.whole_body, request.limits
    reject_encoding(request)
    if len(value) > limits.body_bytes_max:
        raise body_too_large(limits, len(value))
    if not queue:  # Jobs that are in such a queue already can still be claimed.
        raise BadRequest("query parameter queue: must not be empty")
    check_queue_name(queue, "query parameter queue", limits)
    return _plan(request, _adding(request, check_value(value, "body", limits)), 201)


def _adding(request: Request, value: bytes) -> AddJob:
    queue, delay_ms = _required(request, "queue"), request.query.get("delay", 0)
    return AddDelayedJob(queue, value, delay_ms=delay_ms) if delay_ms else AddJob(queue, value)


async def _receive(request: Request) -> bytes:
    return await request.body.read(request.limits.body_bytes_max, partial(body_too_large, request.limits))


def _decode_complete(request: Request) -> RequestPlan:
    if request.whole_body.strip() not in (b"", b"{}"):
        raise BadRequest("body: POST takes no body here; send an empty body, or {}")
    queue, token, lease = _claim_of(request)
    return _plan(request, CompleteJob(queue, token, lease=lease), 200)


def _plan(request: Request, command: AddJob | CompleteJob, status: int) -> RequestPlan:
    reject_conditions(request)
    return Write(command, partial(_encode, status), command.size_bytes, True)


def _encode(status: int, _request: Request, result: Result) -> Response:
    return json_response(status, msgspec.structs.asdict(result))


add_job: Final = Planned(_receive_job, _decode_add)
complete_job: Final = Planned(_receive, _decode_complete)


async def claim_job(request: Request) -> Response:
    queue = _required(request, "queue")
    body = await read_body(request, ClaimJobBody, '{"ttl": "10s", "wait": "30s", "attempts_max": 10}')
    command = _claiming(request, body, queue)
    wait_s = parse_wait_s(body.wait, "body.wait", request.limits)
    wanted = JobRequest(
        request,
        command,
        wait_s=wait_s,
        attempts_max=body.attempts_max or 0,
        accepts_invitation=body.protect_last_attempt,
    )
    request.extend_deadline(wait_s)
    request.check_writable()
    claimed = await wanted.claim()
    response = schemas.JobClaim(
        job=None if claimed is None else _described(command, claimed),
        dead_letters=_dead_letters(queue, wanted),
        invited=wanted.is_invited,
        waited_ms=int(wanted.waited_s * 1000),
        waiters=wanted.waiters,
    )
    return json_response(200, response)


async def next_job(request: Request) -> Response:
    queue, token, lease = _claim_of(request)
    body = await read_body(request, NextJobBody, '{"ttl": "10s", "attempts_max": 10}')
    command = _claiming(request, body, queue)
    if command.lease == lease:
        raise BadRequest("body.lease: the next job needs a new lease ID, or else a new idempotency key")
    wanted = JobRequest(
        request, command, wait_s=0, attempts_max=body.attempts_max or 0, accepts_invitation=False
    )
    completed, claimed = await wanted.claim_with(CompleteJob(queue, token, lease=lease))
    job = None
    if claimed is not None:
        is_short = claimed.job.reference is None and len(claimed.job.value) <= NEXT_VALUE_BYTES_MAX
        job = _described(command, claimed, with_value=is_short)
    fields = {"job": job, "dead_letters": _dead_letters(queue, wanted)}
    return json_response(200, msgspec.structs.asdict(completed) | fields)


def without_value(response: Response) -> Response:
    """Removes the job's value from a successful response of `next_job`."""
    document = msgspec.json.decode(response.body)
    for name in ("value", "base64"):
        (document["job"] or {}).pop(name, None)
    return json_response(200, document)


def _claiming(request: Request, body: ClaimJobBody | NextJobBody, queue: bytes) -> ClaimJob:
    ttl_ms, lease = parse_ttl_ms(body.ttl, "body.ttl"), _lease_for(request, body, queue)
    check_queue_name(queue, "query parameter queue", request.limits, lease)
    return ClaimJob(queue, ttl_ms, request.caller.id, lease=lease)


def _dead_letters(queue: bytes, wanted: JobRequest) -> list[schemas.DeadLetter]:
    return [
        {"id": id_of(_number(queue, each)), "attempts": attempts} for each, attempts in wanted.dead_letters
    ]


def _lease_for(request: Request, body: ClaimJobBody | NextJobBody, queue: bytes) -> int:
    """Returns the claim's lease ID: the client's choice, or else one derived from the idempotency key, so
    that a retry finds its earlier claim. A request without such a key gets a random one."""
    if not isinstance(body.lease, UnsetType):
        return lease_of(body.lease, "body.lease")
    if (
        "Idempotency-Key" not in request.headers
    ):  # If the request is relayed, the leader needs the same lease.
        request.head = request.head.with_idempotency_key(secrets.token_hex(16))
    return implicit_lease(request, JobKeys(queue).claim)


def _described(command: ClaimJob, claimed: JobClaimed, *, with_value: bool = True) -> schemas.Job:
    number, item = _number(command.queue, claimed), envelope(claimed.job, keys_only=not with_value)
    job: dict[str, object] = {
        "id": id_of(number),
        **{name: item[name] for name in ("key", "key_base64", "value", "base64") if name in item},
        "attempt": claimed.attempt,
        "previous_error": claimed.previous_error.decode(errors="replace"),
        **key_fields(JobKeys(command.queue, number).lock, "lock"),
        "token": claimed.token,
        "lease": f"{command.lease:x}",
        "ttl_ms": claimed.ttl_ms,
    }
    return cast(schemas.Job, job)


def _number(queue: bytes, claimed: JobClaimed) -> bytes:
    return claimed.job.key.removeprefix(queue + b"/jobs/")


async def fail_job(request: Request) -> Response:
    queue, token, lease = _claim_of(request)
    body = await read_body(request, FailJobBody, '{"error": "why", "attempts_max": 10, "backoff_ms": 1000}')
    attempts_max = attempts_limit(request, queue, body.attempts_max or 0)
    error = stored_error(request, body.error)
    return await _finish(
        request, FailJob(queue, token, error, attempts_max, body.backoff_ms, body.backoff_ms_max, lease=lease)
    )


async def release_job(request: Request) -> Response:
    queue, lease = _required(request, "queue"), _required(request, "lease")
    token = request.query.get("token", 0)
    body = await read_body(request, ReleaseJobBody, "{}")
    return await _finish(request, ReleaseJob(queue, token, stored_error(request, body.error), lease=lease))


async def _finish(request: Request, command: FailJob | ReleaseJob) -> Response:
    return _encode(200, request, await finish(request, command))


async def get_stats(request: Request) -> Response:
    backlog = Reader(request).backlog(_required(request, "queue"))
    await no_body(request)
    await read_barrier(request)
    revision = request.revision = request.service.machine.revision
    return json_response(200, {"revision": revision, **backlog.counts()._asdict()})


def _claim_of(request: Request) -> tuple[bytes, int, int]:
    return _required(request, "queue"), _required(request, "token"), _required(request, "lease")


def _required(request: Request, name: str) -> Any:
    if name not in request.query:
        expected = (
            "the name of the queue" if name == "queue" else f"the {name} that was returned with the job"
        )
        raise BadRequest(f"query parameter {name}: missing; expected {expected}")
    return request.query[name]
