"""One request, from its head to its answer: what the connection, the server and the handlers hand on.

Connection  reads it: first line, head, the first of its body
ApiServer   finds its route and its caller, and parses the query
a handler   asks the service, and answers
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from types import MappingProxyType
from typing import Any, Final, Protocol, TypeVar

import msgspec

from raftkv.access.audit import Touched
from raftkv.access.caller import ANYONE, Caller
from raftkv.access.certificates import Certificate
from raftkv.api.admission import Admission
from raftkv.api.routes import Effect, Route
from raftkv.api.scheduler import Turns
from raftkv.api.telemetry.request_log import AnySpan, Ended, RequestLog
from raftkv.api.telemetry.trace import TraceContext
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, NotLeader, Overloaded, RaftkvError
from raftkv.kv.operations import Command, Get, GetRange
from raftkv.metrics import RequestTimes
from raftkv.raft.protocol import WITH_OWNED_KEYS
from raftkv.service.kv_service import KVService
from raftkv.service.reads import Freshness
from raftkv.wire.body import Body, BodyServer, Carrier, no_room
from raftkv.wire.http2.streams import Grpc
from raftkv.wire.parsing import body_too_large, check_value, media_type, shown, value_too_large
from raftkv.wire.problems import NotImplementedHere, UnsupportedMediaType
from raftkv.wire.request_head import Head
from raftkv.wire.responses import JSON, Answer

# What a large write takes of each node's loop: to receive, log, send and apply it.
SECONDS_A_BYTE: Final = 4e-9
SECONDS_A_KEY: Final = 1.3e-6  # of a range that is deleted, read or searched
RANGE_KEYS_LONG: Final = 1_000  # of one write. Those with more take turns

_Body = TypeVar("_Body")


@dataclass(frozen=True, slots=True)
class Streamed:
    """An answer whose body is made while it is sent. `holds`: bytes in memory that it will be made from."""

    answer: Answer
    chunks: AsyncIterator[bytes]
    then: Callable[[bool], asyncio.Protocol] | None = None  # takes over after them; True: in chunks
    holds: int = 0


Handler = Callable[["Call"], Awaitable[Answer | Streamed]]


@dataclass(frozen=True, slots=True)
class OtherApi:
    """Another API on the same port. Its requests go the same way as those of our own. `told` gives an answer
    the form that its clients expect: the answer can be a problem."""

    handlers: Sequence[tuple[Route, Handler]]
    told: Callable[[Call, Answer], Answer]
    grpc: Callable[[Any], Grpc]


@dataclass(frozen=True, slots=True, eq=False)
class Endpoint:
    """A route for one method, with its handler. `label`: the route's name in logs and metrics."""

    method: str
    label: str
    effect: Effect
    times: RequestTimes
    writes: bool = False
    asks_store: bool = False
    route: Route | None = None
    handler: Handler | None = None
    begin: Callable[[Any], bool] | None = None  # answers a plain request without a task; False: it needs one
    told: Callable[[Call, Answer], Answer] | None = None  # see `OtherApi`


class CallServer(BodyServer, Protocol):
    """What a call needs of `app.ApiServer`."""

    service: KVService
    route: str
    admission: Admission
    guarded: bool
    requests: RequestLog
    turns: Turns

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]: ...
    def unmatched(self, method: bytes) -> Endpoint: ...
    async def answer(self, call: Call, *, ops: bool) -> Answer | Streamed: ...
    def refusal(self, call: Call, error: Exception) -> Answer: ...
    def elsewhere(self, call: Call, error: NotLeader) -> Answer | None: ...


class CallConnection(Carrier, Protocol):
    """What a call needs of the `connections.connection.Connection` that it came on."""

    caller: Caller
    certificate: Certificate | None

    @property
    def server(self) -> CallServer: ...
    def answered(self) -> None: ...
    def rest(self) -> None: ...
    def identified(self, call: Call) -> None: ...
    def pass_on_first(self) -> None: ...
    def is_next(self, call: Call) -> bool:
        """Its answer is the next one that the client gets."""
        ...


class Call(msgspec.Struct, eq=False, gc=False):
    """`rest` is the raw part of the path that the template names. `extra`: header lines that come before the
    answer's own, even if the answer is a problem. `caller` was admitted to the route; `permit` checks what
    the body asks for beyond that. `target_id` is what an administrator's request is about, for the audit, and
    `touched` the keys that it uses, if the audit log has keys. `sent_on`: another node carries it out.
    `lease`: the leader must end it if the client leaves before its answer.

    The garbage collector skips it, since one is made for each request. Its only reference cycle goes through
    the connection, which drops the call after the answer.
    """

    connection: CallConnection
    endpoint: Endpoint
    line: re.Match[bytes]  # a match of `request_head.REQUEST_LINE`
    head: Head
    request_id: str
    began: float
    ending: str  # the last lines of the answer's head
    value: bytes = b""  # the body, if it came whole with the head
    answer: Answer | None = None
    extra: str = ""
    caller: Caller = ANYONE
    timeout_s: float = 0.0
    passes_on: bool = False  # to the leader, if this node does not lead
    to_pass_on: bool = False  # once it is the first call of its connection
    rest: bytes | None = None
    query: Mapping[str, Any] = MappingProxyType({})
    stream: Body | None = None
    trace: TraceContext | None = None  # the trace for the node that goes on with this request
    span: AnySpan = None
    target_id: str = ""
    touched: Touched | None = None
    sent_on: bool = False
    lease: int = 0

    # --- the request -------------------------------------------------------------------------------

    @property
    def service(self) -> KVService:
        return self.connection.server.service

    @property
    def limits(self) -> Limits:
        return self.connection.server.limits

    @property
    def admission(self) -> Admission:
        return self.connection.server.admission

    @property
    def route(self) -> Route:
        assert self.endpoint.route is not None
        return self.endpoint.route

    @property
    def method(self) -> str:
        return self.endpoint.method

    @property
    def target(self) -> bytes:
        return self.line[2]

    @property
    def headers(self) -> Mapping[str, str]:
        return self.head.headers

    @property
    def body(self) -> Body:
        if self.stream is None:
            self.stream = Body.whole(self.value, self.connection)
        return self.stream

    @property
    def cause(self) -> bytes:
        """The request's key or its prefix, for the statistics of what causes load."""
        return self.rest or self.query.get("prefix") or b""

    @property
    def owner(self) -> str:
        """The id of the token that its idempotency key belongs to. Empty without a token, and while a member
        may run an older release."""
        return self.caller.id if self.service.leadership.level >= WITH_OWNED_KEYS else ""

    @property
    def what(self) -> str:
        """The request as logs show it: never with a key."""
        return f"{self.endpoint.method} {self.endpoint.label}"

    def freshness(self) -> Freshness:
        query = self.query
        return Freshness(
            query.get("consistency", "linearizable"), query.get("min_revision"), query.get("max_staleness_ms")
        )

    def serve(self) -> Awaitable[Answer | Streamed]:
        """Runs the handler on this node."""
        assert self.endpoint.handler is not None
        self.sent_on = False
        return self.endpoint.handler(self)

    def waited(self, seconds: float) -> None:
        """The client asked to wait for others, and did for so long. That makes no request slow."""
        self.began += seconds

    async def turn(self) -> None:
        """Call this right before anything that may keep the loop for a while: see `scheduler.py`.

        Raises Overloaded if others are before it for too long, or if the caller fills the memory with answers
        that it doesn't read; and ConnectionResetError if the client is gone."""
        await self.write_turn()
        server = self.connection.server
        if server.memory.is_filled_by(self._caller_id):
            raise no_room(server)

    async def write_turn(self) -> None:
        """As `turn`, before a write that keeps every node for a while. Its answer is short."""
        try:
            async with asyncio.timeout(self.timeout_s):
                await self.connection.server.turns.take(self._caller_id)
        except TimeoutError:
            raise Overloaded(
                f"after {self.timeout_s:g} s, long requests were still before this one; nothing was done, "
                "try again shortly"
            ) from None
        if self.connection.gone:
            raise ConnectionResetError("the client is gone")

    async def next_turn(self) -> None:
        """As `turn`, before each further part of a long answer. Waits for as long as it takes."""
        await self.connection.server.turns.take(self._caller_id, goes_on=True)

    async def range_turn(self, command: Command) -> int:
        """Waits for a `write_turn` if every node will look at many keys for this write. Returns how many, and
        0 for a few."""
        keys = command.range_keys(self.service.machine) if self.service.leads else 0
        if keys <= RANGE_KEYS_LONG:
            return 0
        await self.write_turn()
        self.connection.server.turns.keep(keys * SECONDS_A_KEY)
        return keys

    def wrote(self, size_bytes: int, keys: int) -> None:
        """A write with so many bytes was applied, or one of ranges with so many keys."""
        seconds = size_bytes * SECONDS_A_BYTE + keys * SECONDS_A_KEY
        self.connection.server.turns.spent(self._caller_id, seconds)

    @property
    def _caller_id(self) -> str:
        return self.caller.id or self.connection.who

    def permit(self, operation: Command | Get | GetRange) -> None:
        """Raises Forbidden, Unauthenticated, NotAudited."""
        self.admission.operation(self.caller, operation)
        if self.touched is not None and self.route.access == "operations":  # others are known by the route
            touched, self.touched = self.touched, None  # nothing is recorded if this is refused
            operation.permit(touched)
            self.admission.audit.check_touched(touched)
            self.touched = touched

    def record(self, status: int) -> None:
        """Tells the audit log which keys the request used, if it wants to know. Refusals have their own
        event."""
        touched, self.touched = self.touched, None
        if touched is None or self.sent_on or status in (401, 403, 429):
            return
        self.admission.audit.touched(
            self.caller.who,
            self.what,
            touched,
            status=status,
            revision=self.service.machine.revision,
            request_id=self.request_id,
        )

    # --- the answer --------------------------------------------------------------------------------

    def add_header(self, name: str, value: str) -> None:
        """Adds a header to the answer, even if the answer is a problem."""
        self.extra += f"{name}: {value}\r\n"

    def reply(self, answer: Answer) -> None:
        self.answer = answer
        self.connection.answered()

    def answer_in_turn(self) -> Answer | None:
        """Makes an answer that has waited for the ones before it, so that it takes up no memory until then.
        None: there is none yet."""
        return self.answer

    def refuse(self, error: Exception) -> None:
        """Answers with the error, if the client still waits. The audit log has it in any case: the write may
        have happened, or may yet."""
        if not self.connection.gone:
            self.reply(self.connection.server.refusal(self, error))
        elif self.touched is not None:
            self.record(self.connection.server.refusal(self, error).status)

    def ended(self, status: int, seconds: float, body: bytes, *, streamed: bool = False) -> Ended:
        """The request's entry for the log."""
        endpoint = self.endpoint
        return Ended(
            endpoint.method,
            endpoint.label,
            status,
            seconds,
            self.request_id,
            self.headers,
            body,
            streamed=streamed,
            probe=endpoint.effect == "node",
        )


# --- what most handlers need first -----------------------------------------------------------------------


async def no_body(call: Call, instead: str = "allowed is none") -> None:
    """Refuses a body that the route would ignore."""

    def not_allowed(size: int | None) -> RaftkvError:
        return BadRequest(f"body: {call.method} takes no body here; {instead}")

    await call.body.read(0, not_allowed)


async def value_of(call: Call) -> bytes:
    """The body as a value. Makes all checks that don't need the body before reading it."""
    refuse_encoding(call)
    limits = call.limits
    too_large = partial(value_too_large, limits)
    call.body.check_length(limits.value_bytes_max, too_large)
    call.service.check_leads(keyed="Idempotency-Key" in call.headers)
    return check_value(await call.body.read(limits.value_bytes_max, too_large), "body", limits)


async def read_body(call: Call, shape: type[_Body], allowed: str) -> _Body:
    """The JSON body; an empty one is `{}`. Raises BadRequest, BodyTooLarge, UnsupportedMediaType."""
    refuse_media_type(call, JSON)
    limits = call.limits
    data = await call.body.read(limits.body_bytes_max, partial(body_too_large, limits))
    try:
        return msgspec.json.decode(data or b"{}", type=shape)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise BadRequest(f"body: {error}; allowed is {allowed}") from error


def refuse_encoding(call: Call) -> None:
    """A value is stored without its Content-Encoding, so a reader could not decode it."""
    encoding = call.headers.get("Content-Encoding")
    if encoding is not None and encoding.lower() != "identity":
        raise UnsupportedMediaType(
            f"header Content-Encoding: {shown(encoding)} is not supported; allowed is identity, or none"
        )


def refuse_media_type(call: Call, *allowed: str) -> None:
    refuse_encoding(call)
    sent = call.headers.get("Content-Type")
    kind = media_type(sent)
    if kind is not None and kind not in allowed:
        raise UnsupportedMediaType(
            f"header Content-Type: {shown(sent or '')} is not supported here; allowed: {', '.join(allowed)}"
        )


def bounded(call: Call, name: str, limit_name: str) -> int:
    """The value of a parameter that has a limit; the limit itself if the parameter is missing."""
    value: int = call.query.get(name, getattr(call.limits, limit_name))
    return value


async def not_implemented(call: Call) -> Answer:
    raise NotImplementedHere(f"{call.route.method} {call.route.template} is not implemented in this release")
