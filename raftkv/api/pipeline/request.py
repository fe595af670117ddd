"""A request, and the types through which connections, the pipeline and handlers pass it on.

A connection creates the `Request`, and the router finds its `Endpoint`. The endpoint's handler is one of two
kinds:

- An ordinary `Handler` is a coroutine that returns a `Response`, or a `Streamed` one.
- A `Planned` handler only decodes the request to a *plan*: a `Write`, a `Lookup` or a `Renewal`. The pipeline
  executes the plan, and can often do so without a task.

These types share a module because they refer to each other: a request has an endpoint, the endpoint decodes
it to a plan, and the plan encodes its result for the request.

Requests and plans are plain classes with `__slots__`, because compiled code creates those faster than
dataclasses. For speed, too, their constructors are called without keywords.

The functions at the end read the parts of a request for its handler, and reject those that it would ignore.
"""

from __future__ import annotations

import asyncio
from codecs import BOM_UTF8
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final, NamedTuple, Protocol, TypeVar

import msgspec

from raftkv.access.audit import AccessedKeys
from raftkv.access.caller import ANYONE, Caller
from raftkv.access.certificates import Certificate
from raftkv.api.pipeline.accounting import ClientAccounting, WatchCharge
from raftkv.api.pipeline.authentication import AccessControl
from raftkv.api.pipeline.published import published_url
from raftkv.api.pipeline.routes import CONDITION_HEADERS, Effect, Route
from raftkv.api.pipeline.scheduler import Scheduler
from raftkv.api.pipeline.telemetry.request_log import AnySpan
from raftkv.api.pipeline.telemetry.trace import TraceContext
from raftkv.api.wire.body import Body, BodyConnection
from raftkv.api.wire.headers import Routing, media_type
from raftkv.api.wire.parsing import body_too_large, check_key, decoded, quoted
from raftkv.api.wire.problems import UnsupportedMediaType
from raftkv.api.wire.request_head import PERSISTENT, Head
from raftkv.api.wire.responses import JSON, Response
from raftkv.backup.tiered.cache import Read
from raftkv.budget import Holder
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, RaftkvError
from raftkv.kv.operations import Command
from raftkv.kv.operations.operation import Rights
from raftkv.kv.record import Record
from raftkv.metrics import RequestTimes
from raftkv.service.kv_service import KVService
from raftkv.service.reads.barrier import Freshness
from raftkv.system.clock import Deadline

PERCENT: Final = ord("%")
# A shorter poll counts against the rate limit, or a tight loop of them would escape it.
FREE_WAIT_S_MIN: Final = 0.5
_Body = TypeVar("_Body")
_Result = TypeVar("_Result")


@dataclass(frozen=True, slots=True)
class Streamed:
    """A response whose body is generated while it is sent."""

    head: Response
    chunks: AsyncIterator[bytes]
    # Returns a protocol that takes the connection over after the last chunk, as a watch does. The argument
    # says whether the protocol must frame its output as HTTP/1.1 chunks.
    then: Callable[[bool], asyncio.Protocol] | None = None
    held_bytes: int = 0  # what `chunks` keeps in memory until it is sent
    size_bytes: int | None = None  # the length of the body, if gRPC is to send it as one message

    @property
    def has_content_length(self) -> bool:
        return "Content-Length: " in self.head.fields


Handler = Callable[["Request"], Awaitable[Response | Streamed]]
Steps = Callable[[], Awaitable[Response | Streamed]]  # Work that needs a task.


class Write:
    """The plan of a request that is one command. `encode` gets its result if it succeeds.

    A protocol sets `is_short` if it already knows that the command may write and scans no range. The fast
    path then starts the command without estimating its cost.
    """

    __slots__ = ("command", "encode", "is_short", "size_bytes")

    def __init__(
        self,
        command: Command,
        encode: Callable[[Request, Any], Response],
        size_bytes: int = 0,
        is_short: bool = False,
    ) -> None:
        self.command = command
        self.encode = encode
        self.size_bytes = size_bytes
        self.is_short = is_short


class Prefetch(NamedTuple):
    """The fetch of an offloaded value from the backup store, begun while the read barrier is still pending.
    Its result is used only if the key still has `record` after the barrier."""

    record: Record
    read: Read


class Lookup:
    """The plan of a request that reads one key. `encode` gets the key, and its record or None.

    Without `needs_value`, an offloaded value is not fetched, so the record may hold only a reference.
    """

    __slots__ = ("encode", "freshness", "key", "needs_value", "prefetch")

    def __init__(
        self,
        key: bytes,
        encode: Callable[[Request, bytes, Record | None], Response | Steps],
        freshness: Freshness,
        needs_value: bool = True,
    ) -> None:
        self.key = key
        self.encode = encode
        self.freshness = freshness
        self.needs_value = needs_value
        self.prefetch: Prefetch | None = None  # The fast path sets this if the value is offloaded.

    def permit(self, caller: Rights) -> None:
        caller.check_key("read", self.key)


class Renewal:
    """The plan of a request that renews one lease. `encode` gets the lease and its time to live in
    milliseconds, which is 0 if the lease does not exist."""

    __slots__ = ("encode", "lease")

    def __init__(self, lease: int, encode: Callable[[Request, int, int], Response]) -> None:
        self.lease = lease
        self.encode = encode


RequestPlan = Write | Lookup | Renewal | Steps


@dataclass(frozen=True, slots=True)
class Planned:
    """A handler in two parts. `receive` reads the body, which becomes `Request.whole_body`. `decode` must
    have no side effects, because the pipeline may call it twice."""

    receive: Callable[[Request], Awaitable[bytes]]
    decode: Callable[[Request], RequestPlan]

    async def __call__(self, request: Request) -> Response | Streamed:
        request.whole_body = await self.receive(request)
        return await request.pipeline.execute(request, self.decode(request))


@dataclass(frozen=True, slots=True, eq=False)
class Endpoint:
    """A route for one method, with its handler. `label` is the route's name in logs and metrics.

    Only the endpoint of an unmatched request has neither a `route` nor a `handler`.
    """

    method: str
    label: str
    effect: Effect
    times: RequestTimes
    uses_store: bool = False  # It reads or writes replicated data, unlike a probe.
    routing: Routing = "forward"  # the default of `Request.routing`
    is_administrative: bool = False
    route: Route | None = None
    handler: Handler | None = None
    decode: Callable[[Request], RequestPlan] | None = None  # set only for a `Planned` handler
    render: Callable[[Request, Response], Response] | None = None  # converts to the etcd API's format

    @property
    def is_native(self) -> bool:
        """Whether it belongs to raftkv's own API, and not to the etcd API."""
        return self.render is None


class Query:
    """The parsed parameters of a request. Requests with the same query share one, so it is immutable."""

    __slots__ = ("freshness", "timeout_s", "values")

    def __init__(self, values: Mapping[str, Any], limits: Limits) -> None:
        self.values = values
        self.timeout_s: float = values.get("timeout", limits.timeout_seconds)
        self.freshness = Freshness(
            values.get("consistency", "linearizable"),
            values.get("min_revision"),
            values.get("max_staleness_ms"),
        )


class RequestPipeline(Protocol):
    """The part of `pipeline.Pipeline` that a request uses."""

    service: KVService
    access_control: AccessControl
    limits: Limits
    accounting: ClientAccounting
    published_urls: dict[str, str]  # by member name; see `published.py`
    scheduler: Scheduler  # grants time slices on the event loop to expensive requests

    async def execute(self, request: Request, plan: RequestPlan) -> Response | Streamed: ...


class RequestConnection(BodyConnection, Protocol):
    """The interface of the connection or stream that a request arrived on."""

    caller: Caller
    certificate: Certificate | None

    @property
    def slot_use(self) -> str:
        """Whether its slot counts as a connection or as a stream."""
        ...

    def responded(self, request: Request) -> None:
        """Called when the response is ready."""
        ...

    def throttle(self) -> None:
        """Slows down a client that sends too many requests."""
        ...

    def identified(self, request: Request) -> None:
        """Called when a request turns out to come from someone other than `caller`."""
        ...

    def is_next(self, request: Request) -> bool:
        """Whether no other response has to be written before this request's."""
        ...


class Permitted(Protocol):
    """Something that needs permissions, such as an operation."""

    def permit(self, caller: Caller) -> None:
        """Raises unless the caller has them."""
        ...


class KeyAccess(Protocol):
    """A `Permitted` that names its keys through `Rights`, so that the audit log can collect them too."""

    def permit(self, caller: Rights) -> None: ...


class Request:
    """What is known about one request, from its arrival until its response has been written.

    The pipeline's steps are functions of other modules, such as `authorization.py` and `time_slices.py`. They
    keep their state in this one flat object, since an object for each step would cost each request an
    allocation.

    A field holds a placeholder until the stage that sets it. An error skips to the last stage.

        stage           what holds from then on
        arrived         `head`, `target`, `request_id`, `arrived_at`
        routed          `endpoint`, `path_argument`, `timeout_s`, `deadline`
        authenticated   `caller`, and then `parsed`
        received        `whole_body`, for a `Planned` handler. Other handlers read `body`.
        answered        `revision`, `extra_headers`

    On the fast path, a request is routed, parsed and received before it is authenticated. It then gets a
    `plan`, and keeps its answer in `response` until the connection can write it.

    Four methods move the deadline. The first two also set `timeout_s`.

        method             new deadline                   used for
        start_timeout      now + seconds, if earlier      the timeout that is known at routing
        replace_timeout    arrival + seconds              a timeout that the handler finds in the request
        extend_deadline    deadline + seconds             a wait that should not count against the timeout
        restart_deadline   now + seconds                  the work after a body's transfer, or each of
                                                          several operations with their own timeouts

    A request should be freed with its response, and not keep its body until the garbage collector runs. So
    nothing that it refers to may refer back to it, except the connection, which drops it after the response.
    """

    __slots__ = (
        "arrived_at",
        "audit_target",
        "base_deadline",
        "body_reader",
        "caller",
        "connection",
        "deferred",
        "ending",
        "endpoint",
        "excluded_s",
        "extra_headers",
        "head",
        "lease_to_revoke",
        "parsed",
        "path_argument",
        "permitted",
        "pipeline",
        "plan",
        "queued_for_relay",
        "request_id",
        "response",
        "revision",
        "span",
        "target",
        "timeout_s",
        "touched",
        "trace",
        "went_to_leader",
        "whole_body",
    )

    def __init__(
        self,
        pipeline: RequestPipeline,
        connection: RequestConnection,
        endpoint: Endpoint,
        head: Head,
        target: bytes,
        parsed: Query,
        request_id: str,
        arrived_at: float,
        timeout_s: float = 0.0,
        base_deadline: float = inf,
        whole_body: bytes = b"",
        path_argument: bytes | None = None,
    ) -> None:
        self.pipeline = pipeline
        self.connection = connection
        self.request_id = request_id

        # What the client has sent.
        self.head = head
        self.target = target  # the path and the query, still percent-encoded
        self.whole_body = whole_body
        self.body_reader: Body | None = None  # None while the request has needed no task; see `body`

        # What the router has found. Until then, these are `Router.unmatched`, `Router.no_query` and None.
        self.endpoint = endpoint
        self.parsed = parsed
        self.path_argument = path_argument  # the key or the id in the path, still percent-encoded

        # Times, on the monotonic clock.
        self.arrived_at = arrived_at
        self.excluded_s = 0.0  # the sum of `exclude_from_latency`
        self.timeout_s = timeout_s  # The timeout that the client requested. Steps use `deadline` instead.
        # `deadline` adds the time spent waiting for the body, so the two are equal on the fast path.
        self.base_deadline: Deadline = base_deadline  # type: ignore[assignment]  # `Deadline()` costs a call.

        # Who asks, and what the audit log will say (`authorization.py`).
        # This is the caller before authentication, and whenever authentication is off.
        self.caller: Caller = ANYONE
        # The latest authorized operation, which is checked again after a wait.
        self.permitted: Permitted | None = None
        # What an administrator acts on, such as a member or a token. If it is empty, the audit log uses
        # `path_argument`.
        self.audit_target = ""
        self.touched: AccessedKeys | None = None  # the keys that are yet to be audited, if keys are audited

        # Only the fast path sets these. A request is "next" once all earlier ones on its connection have
        # responded.
        self.plan: RequestPlan | None = None
        self.deferred: Callable[[Request], None] | None = None  # a step to run once the request is next
        # Set once the request is to be relayed, and during the relay. No later write may overtake it.
        self.queued_for_relay = False

        # For a request that may be relayed to the leader.
        self.went_to_leader = False  # whether the latest attempt was relayed, so that the leader audits it
        self.span: AnySpan = None  # this node's span, if tracing is on
        self.trace: TraceContext | None = None  # makes the leader's span a child of `span`
        # A lock's lease, which the relay revokes if the client leaves.
        self.lease_to_revoke: int | None = None

        # The response.
        self.response: Response | None = None  # set when it is ready, which may be before it is next
        self.revision: int | None = None  # the revision that was read; None reports the newest
        self.extra_headers = ""  # complete lines, which are sent even with an error
        # The end of the HTTP/1.1 response head: any Connection header, and the empty line.
        self.ending = PERSISTENT

    @property
    def service(self) -> KVService:
        return self.pipeline.service

    @property
    def limits(self) -> Limits:
        return self.pipeline.limits

    @property
    def access_control(self) -> AccessControl:
        return self.pipeline.access_control

    @property
    def route(self) -> Route:
        assert self.endpoint.route is not None
        return self.endpoint.route

    @property
    def method(self) -> str:
        return self.endpoint.method

    @property
    def query(self) -> Mapping[str, Any]:
        return self.parsed.values

    @property
    def headers(self) -> Mapping[str, str]:
        return self.head.headers

    @property
    def body(self) -> Body:
        """The reader of the body. A request from the fast path gets one only if it continues in a task."""
        if self.body_reader is None:
            self.body_reader = Body.from_bytes(self.whole_body, self.connection)
        return self.body_reader

    @property
    def client(self) -> str:
        """Who is charged for the request: the token's id, or without a token the client's address."""
        return self.caller.id or self.connection.who

    def watch_charge(self, holder: Holder) -> WatchCharge:
        """Returns an object that counts this request's watches against its client's limits. `holder` is their
        connection or stream."""
        service, client = self.service, self.client  # The charge must not keep the request.
        return WatchCharge(
            self.pipeline.accounting, client, holder, lambda: service.machine.quotas.of_token(client).watches
        )

    @property
    def log_name(self) -> str:
        """The request's name in logs. It never includes a key."""
        return f"{self.endpoint.method} {self.endpoint.label}"

    @property
    def routing(self) -> Routing:
        """How a follower handles the request if it needs the leader."""
        return self.head.routing or self.endpoint.routing

    @property
    def may_forward(self) -> bool:
        """Whether a follower may forward this request's writes to the leader as log commands, instead of
        relaying the whole request.

        Administrative requests are relayed, so that the leader audits them. A request with a token is also
        relayed while authentication is off on this node, because the leader may already require that token.
        """
        return (
            (self.head.routing or self.endpoint.routing) == "forward"  # `self.routing` would cost a call.
            and not self.endpoint.is_administrative
            and ("Authorization" not in self.head.headers or self.pipeline.access_control.guard is not None)
        )

    def recheck_rights(self) -> None:
        """Call this after a wait, before the request reads or writes more. It continues if its token's
        current rights still allow it. Otherwise this raises Unauthenticated or Forbidden."""
        access_control = self.pipeline.access_control
        caller = access_control.current_rights(self.caller)
        if caller is not self.caller:
            access_control.admit(caller, self.route, guarded_key(self), self.query)
            if self.permitted is not None:
                self.permitted.permit(caller)
            self.caller = caller

    def read_barrier(self, freshness: Freshness) -> Awaitable[None]:
        """Waits until this node's state is fresh enough. Raises like `Reads.read_barrier`."""
        service, revision = self.pipeline.service, freshness.min_revision
        barrier = service.read_barrier(freshness, deadline=self.deadline, owner=self.caller.id)
        return barrier if revision is None or revision <= service.machine.revision else self.wait(barrier)

    def wait(self, event: Awaitable[_Result]) -> Awaitable[_Result]:
        """Waits for something that may never happen, such as a change. The request counts as a waiter
        meanwhile. If its client leaves or loses its rights, this raises ConnectionResetError, or like
        `recheck_rights`."""
        return self.pipeline.accounting.wait(self.client, event, self._check_client)

    def _check_client(self) -> None:
        # A closed connection no longer counts against the connection limit, so nothing else would bound such
        # waiters.
        if self.connection.gone:
            raise ConnectionResetError("the client is gone")
        self.recheck_rights()

    def check_writable(self, *, keyed: bool = False) -> None:
        """Raises NotLeader, NoLeader or Draining unless this node can propose or forward a write. `keyed`
        says that the write has an idempotency key."""
        service = self.pipeline.service
        will_forward = not service.leads and self.may_forward and service.accepts_writes
        if not will_forward:
            service.check_leads(keyed=keyed)

    def serve(self) -> Awaitable[Response | Streamed]:
        """Runs the handler on this node, which then audits the request even if it was relayed before."""
        assert self.endpoint.handler is not None
        self.went_to_leader = False
        return self.endpoint.handler(self)

    @property
    def deadline(self) -> Deadline:
        """The one deadline of all the request's steps. Time spent waiting for the client's body does not
        count, or a slow link could never deliver a large value."""
        body = self.body_reader
        return self.base_deadline if body is None else Deadline(self.base_deadline + body.waited_s)

    @property
    def asks_to_wait(self) -> bool:
        """Whether this is a long poll, or has some of its `wait` left, which extends the deadline."""
        return "after" in self.query or self.timeout_s < self.base_deadline - monotonic() < inf

    def start_timeout(self, seconds: float) -> None:
        self.timeout_s = seconds
        self.base_deadline = Deadline(min(self.base_deadline, monotonic() + seconds))

    def replace_timeout(self, seconds: float) -> None:
        self.timeout_s = seconds
        self.base_deadline = Deadline(self.arrived_at + seconds)

    def extend_deadline(self, seconds: float) -> None:
        self.base_deadline = Deadline(self.base_deadline + seconds)

    def restart_deadline(self, seconds: float) -> None:
        self.extend_deadline(monotonic() + seconds - self.deadline)

    def exclude_from_latency(self, seconds: float) -> None:
        """Leaves a wait that is not the server's fault, such as a long poll, out of the measured duration."""
        self.excluded_s += seconds

    def refund_if_waited(self) -> None:
        """Call this when a long poll ends without a result. If it has really waited, it does not count
        against the rate limit, which idle clients would otherwise use up."""
        if self.excluded_s >= FREE_WAIT_S_MIN and self.caller.bucket is not None:
            self.caller.bucket.give_back()

    def published_url(self, member: str) -> str | None:
        """Returns the URL at which this client reaches the member, unless that is the advertised one."""
        urls, own = self.pipeline.published_urls, self.service.name
        return published_url(urls, own, member, self.head.host, self.connection.who) if urls else None

    def add_header(self, name: str, value: str) -> None:
        """Adds a header to the response, even if that is an error response."""
        self.extra_headers += f"{name}: {value}\r\n"

    def reply(self, response: Response) -> None:
        """Hands the response to the connection, which writes it once the request is next."""
        self.response = response
        self.connection.responded(self)


def key_of(request: Request) -> bytes:
    """Returns the key from the path or from `?key=`. Raises BadRequest or KeyTooLarge."""
    in_path = request.path_argument
    if in_path is None:
        key: bytes = request.query["key"]
        return key
    limits = request.pipeline.limits
    if PERCENT not in in_path and 0 < len(in_path) <= limits.key_bytes_max:  # a request line is ASCII
        return in_path
    if not in_path and request.endpoint.effect == "read":
        raise BadRequest(
            f"path: the key is empty; expected 1 to {limits.key_bytes_max} bytes of UTF-8. To list keys, use "
            "GET /v1/kv?prefix=PREFIX"
        )
    return check_key(decoded(in_path, "path: key"), "path", limits)


def guarded_key(request: Request) -> bytes | None:
    """Returns the key that the route's access rule is about, or None if the rule is about no single key."""
    return key_of(request) if request.route.access == "write_key" else None


def path_parameter(request: Request, name: str) -> str:
    """Returns the variable part of the path, decoded. `name` is for the error. Raises BadRequest."""
    assert request.path_argument is not None
    return decoded(request.path_argument, f"path: {name}").decode()


def reject_conditions(request: Request) -> None:
    """Rejects conditional headers that the route does not support. Ignoring them would make the write
    unconditional."""
    headers = request.head.headers
    for name in CONDITION_HEADERS:
        if name in headers and request.route.effect == "write" and name not in request.route.headers:
            raise BadRequest(
                f"header {name}: {request.log_name} does not support it; conditions apply to a write of one "
                "key, or use compare in /v1/txn"
            )


async def no_body(request: Request, instead: str = "send an empty body") -> None:
    """Rejects a body that the route would ignore."""

    def not_allowed(size: int | None) -> RaftkvError:
        return BadRequest(f"body: {request.method} takes no body here; {instead}")

    await request.body.read(0, not_allowed)


async def read_body(request: Request, shape: type[_Body], allowed: str) -> _Body:
    """Decodes the JSON body, or `{}` if empty. Raises BadRequest, BodyTooLarge or UnsupportedMediaType."""
    if request.body.length:  # Clients such as aiohttp send their default Content-Type even without a body.
        check_media_type(request, JSON)
    limits = request.limits
    data = await request.body.read(limits.body_bytes_max, partial(body_too_large, limits))
    if data and request.body.length is None:
        check_media_type(request, JSON)
    try:
        return msgspec.json.decode(data.removeprefix(BOM_UTF8) or b"{}", type=shape)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise BadRequest(f"body: {error}; expected {allowed}") from error


def reject_encoding(request: Request) -> None:
    """Rejects a Content-Encoding. It is not stored, so readers could not decode the value."""
    encoding = request.head.headers.get("Content-Encoding")
    if encoding is not None and encoding.lower() != "identity":
        raise UnsupportedMediaType(
            f"header Content-Encoding: {quoted(encoding)} is not supported; use identity, or omit the header"
        )


def check_media_type(request: Request, *allowed: str) -> None:
    reject_encoding(request)
    sent = request.head.headers.get("Content-Type")
    kind = sent if sent in allowed else media_type(sent)
    if kind is not None and kind not in allowed:
        raise UnsupportedMediaType(
            f"header Content-Type: {quoted(sent or '')} is not supported here; send Content-Type: "
            f"{' or '.join(allowed)}"
        )


def bounded(request: Request, name: str, limit_name: str) -> int:
    """Returns a query parameter, which defaults to its limit."""
    value: int = request.query.get(name, getattr(request.limits, limit_name))
    return value
