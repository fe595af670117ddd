"""etcd's methods over gRPC. `grpc_streams.py` has those that take a stream of requests.

Each request message becomes a `Request` for the method's endpoint (`gateway.py`) and goes through the
pipeline. An error response becomes the status that etcd would send. Requests may be compressed with gzip;
responses never are. The authority is not checked, since no web page can make a browser send gRPC.

A client's retry policy may repeat a call that fails before its response has headers. So headers precede an
error if the call may have written something, and are otherwise sent as late as possible.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Mapping
from functools import partial
from time import monotonic
from typing import Final, Protocol, cast
from urllib.parse import quote

from raftkv.access.caller import ANYONE
from raftkv.api.etcd.encoding import MESSAGE
from raftkv.api.etcd.errors import Code, Status, grpc_status, is_not_applied, response_status
from raftkv.api.etcd.methods import methods
from raftkv.api.etcd.metrics import EtcdMetrics
from raftkv.api.etcd.services.watch import wants_leader
from raftkv.api.pipeline import time_slices
from raftkv.api.pipeline.availability import Availability
from raftkv.api.pipeline.pipeline import Pipeline, error_response
from raftkv.api.pipeline.request import Endpoint, Request, Streamed
from raftkv.api.wire import grpc
from raftkv.api.wire.body import BodyServer, overload_error
from raftkv.api.wire.headers import as_bearer, collect_headers
from raftkv.api.wire.http2.frames import INTERNAL_ERROR
from raftkv.api.wire.http2.grpc_calls import LazyStream, Unary
from raftkv.api.wire.http2.streams import GRPC_CONTENT_HEADERS, GRPC_OK, Stream
from raftkv.api.wire.parsing import body_too_large
from raftkv.api.wire.request_head import PERSISTENT, Head
from raftkv.api.wire.responses import Response
from raftkv.budget import STREAM
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, NoLeader, Overloaded, RaftkvError
from raftkv.service.kv_service import LONG_BYTES
from raftkv.system.futures import for_each

HEADS_MAX: Final = 1024  # cached heads, one per token
TOKEN_BYTES_MAX: Final = 4 << 10  # longer tokens are not cached
STREAMED_BYTES_MAX: Final = 16 << 10  # the size of a message in a stream of requests: two keys, or a lease
TIMEOUT_S_MIN: Final = 0.001  # A relayed call has its timeout in whole milliseconds.
OK: Final = Status(Code.OK, "")
CANCELLED: Final = Status(Code.CANCELLED, "")
_CODE_OK: Final = Code.OK  # looking up a member of an enum is slow


class Server(BodyServer, Protocol):
    """What gRPC needs of `http.app.ApiServer`."""

    pipeline: Pipeline
    availability: Availability
    new_request_id: Callable[[], str]
    # The sender of the last request on the fast path. It shows `api/pipeline/scheduler.py` that a client is
    # active.
    last_client: str | None


class Call:
    """One gRPC call. The pipeline treats it as the connection of its request, and delivers the response to
    it.

    Several methods have nothing to do. The body has already arrived, so there is no flow to control. And the
    call has a stream to itself, so its response never waits for another."""

    __slots__ = ("caller", "calls", "certificate", "server", "stream", "who")

    is_idle: Final = False

    def __init__(self, calls: UnaryCalls, stream: Stream) -> None:
        self.calls = calls
        self.caller = ANYONE
        self.certificate = stream.link.certificate
        self.server = calls.server
        self.stream = stream
        self.who = stream.who

    @property
    def gone(self) -> bool:
        return self.stream.ended

    def responded(self, request: Request) -> None:
        response = request.response
        assert response is not None
        if response.status == 200:
            self.stream.respond(response.body, GRPC_OK, grpc.PREFIX.pack(0, len(response.body)))
            self.calls.metrics.end(request.endpoint.label, _CODE_OK)
        else:
            status = response_status(request, response)
            self.calls.end(self.stream, status, may_retry=_is_safe_to_repeat(request, response))
        self.server.pipeline.measure(request, response, monotonic())

    def identified(self, request: Request) -> None:
        self.caller = request.caller
        self.stream.charge_to(request.caller.id)
        self.who = self.stream.who

    @property
    def slot_use(self) -> str:
        return STREAM

    def is_next(self, request: Request) -> bool:
        return True

    def evict(self) -> bool:
        return False

    def overload_error(self) -> Overloaded:
        return overload_error(self.server)

    def throttle(self) -> None: ...
    def send_continue(self) -> None: ...
    def resume_body(self) -> None: ...


class UnaryCalls:
    """Serves the methods that take one request message."""

    def __init__(self, server: Server, metrics: EtcdMetrics) -> None:
        self.metrics = metrics
        self.server: Server = server
        self._pipeline = server.pipeline
        self._heads = _Heads(server.pipeline)

    def handlers(self) -> dict[str, Unary]:
        return {
            method.path: partial(self._on_request, self._pipeline.router.by_path(method.path))
            for method in methods()
            if not method.streams
        }

    def end(self, stream: Stream, status: Status, *, may_retry: bool) -> None:
        self.metrics.end(stream.path, status.code)
        send_status(stream, status, may_retry=may_retry)

    def _on_request(self, endpoint: Endpoint, stream: Stream, body: bytes) -> None:
        """Starts a call whose body is complete: on the pipeline's fast path if it can, else in a task."""
        metadata = stream.received.headers
        self.metrics.start(endpoint.label, metadata)
        try:
            if "hasleader" in metadata:
                self.check_wanted_leader(stream)
            message, compressed = grpc.only_message(body)
            request = self.request(endpoint, Call(self, stream), message, stream.began)
        except RaftkvError as error:
            self.end(stream, grpc_status(error.code, str(error)), may_retry=True)
            return
        pipeline = self._pipeline
        needs_task = compressed or len(message) > LONG_BYTES or endpoint.decode is None
        if needs_task or not pipeline.start(request):
            pipeline.spawn(self._respond(request, stream, compressed=compressed))
        else:
            self.server.last_client = stream.who

    def check_wanted_leader(self, stream: Stream) -> None:
        """Raises NoLeader if the call's metadata requires a leader, and there is none."""
        if wants_leader(stream.headers.get("hasleader")):
            self.check_leader()

    def check_leader(self) -> None:
        if not self._pipeline.service.consensus.expects_leader:
            raise NoLeader("the call requires a leader, but no leader is known to this node")

    async def _respond(self, request: Request, stream: Stream, *, compressed: bool) -> None:
        try:
            if compressed:
                await self._inflate(request, stream)
            response = await self._pipeline.serve(request)
            if isinstance(response, Response):
                request.reply(response)
            else:
                await self._send_streamed(request, stream, response)
        except ConnectionError:  # the client is gone
            self.metrics.end(stream.path, Code.CANCELLED)
            stream.reset(INTERNAL_ERROR)
        except Exception as error:  # noqa: BLE001  # top-level handler: always send a status
            request.reply(error_response(request, error))

    async def _inflate(self, request: Request, stream: Stream) -> None:
        """A few kilobytes can inflate to megabytes, so this waits for a time slice, and the result counts as
        memory."""
        await time_slices.take(request)
        limits = request.limits
        too_large = partial(body_too_large, limits, None)
        request.whole_body = grpc.decompress(
            request.whole_body, encoding_of(stream), limits.body_bytes_max, too_large
        )
        if not stream.charge_memory(len(request.whole_body)):
            raise overload_error(self.server)

    async def _send_streamed(self, request: Request, stream: Stream, response: Streamed) -> None:
        """Sends one large message in chunks, or each chunk as a message, as fast as the client reads."""
        is_one_message = response.size_bytes is not None

        async def send(chunk: bytes) -> None:
            await stream.write(chunk if is_one_message else grpc.framed(chunk))

        stream.hold(response.held_bytes)
        stream.begin(200, GRPC_CONTENT_HEADERS)
        try:
            if is_one_message:
                await stream.write(grpc.PREFIX.pack(0, response.size_bytes))
            await for_each(cast(AsyncGenerator[bytes, None], response.chunks), send)
            status = OK
        except ConnectionError:
            raise
        except Exception as error:  # noqa: BLE001  # The status reports it, even inside a message.
            status = response_status(request, error_response(request, error))
        finally:
            stream.hold(0)
            self._pipeline.measure(request, response.head, monotonic(), streamed=True)
        self.end(stream, status, may_retry=False)

    def request(self, endpoint: Endpoint, call: Call, message: bytes, began: float) -> Request:
        """Returns the pipeline's request for one message. Raises BadRequest if the token is malformed."""
        pipeline, received = self._pipeline, call.stream.received
        limits, target = pipeline.limits, received.path
        timeout_s = float(limits.timeout_seconds)
        if received.timeout is None:
            deadline = monotonic() + timeout_s
        else:  # The client's own deadline includes the transfer of its message.
            timeout_s = _within_limits(grpc.timeout_s(received.timeout), limits)
            deadline = began + timeout_s
            target = b"%b?timeout=%dms" % (target, timeout_s * 1000)  # in case the call is relayed
        return Request(  # Keywords would be slower.
            pipeline,
            call,
            endpoint,
            self._heads.of(received.headers),
            target,
            pipeline.router.no_query,
            self.server.new_request_id(),
            began,
            timeout_s,
            deadline,
            message,
        )


def open_keepalive(calls: UnaryCalls, endpoint: Endpoint, stream: LazyStream) -> None:
    stream.listen(_KeepAliveCall(calls, endpoint, stream).advance)


class _KeepAliveCall(Call):
    """Serves a keepalive stream without a task, for as long as its requests arrive one at a time.

    Many clients open a stream for each renewal, as `KeepAliveOnce` of etcd's Go client does. A task would
    double the cost of such a call. Every other stream continues in a task (`grpc_streams.py`), which also
    reports a request that is malformed or can't be authenticated.
    """

    __slots__ = ("_endpoint", "_is_renewing", "_lazy")

    def __init__(self, calls: UnaryCalls, endpoint: Endpoint, stream: LazyStream) -> None:
        super().__init__(calls, stream)
        self._endpoint = endpoint
        self._lazy = stream
        self._is_renewing = False  # Further requests stay unread meanwhile, so responses keep their order.

    def advance(self) -> None:
        """Takes the next step. It runs whenever something arrives on the stream, and after a response."""
        stream = self._lazy
        if stream.lost:
            self._end(CANCELLED)
        elif self._is_renewing:
            return
        elif stream.client_ended and not stream.peek():
            self._end(OK)
        elif not stream.has_unsent and self._start(stream.peek()):
            self._is_renewing = True
            stream.take()
        else:
            stream.continue_in_task()

    def _start(self, data: bytes) -> bool:
        """Returns False, having done nothing, unless `data` is one request that needs no task."""
        try:
            self.calls.check_wanted_leader(self.stream)
            message, compressed = grpc.only_message(data)
            request = self.calls.request(self._endpoint, self, message, monotonic())
        except RaftkvError:
            return False
        return not compressed and len(message) <= STREAMED_BYTES_MAX and self.server.pipeline.start(request)

    def responded(self, request: Request) -> None:
        """Sends the renewal's response, and then handles whatever has arrived meanwhile."""
        stream, response = self._lazy, request.response
        assert response is not None
        self.server.pipeline.measure(request, response, monotonic())
        if stream.ended:
            return
        if response.status != 200:
            self._end(response_status(request, response))
            return
        self._is_renewing = False
        if not stream.has_begun:
            stream.begin(200, GRPC_CONTENT_HEADERS)
        stream.send(grpc.framed(response.body))
        if not stream.ended and (stream.client_ended or stream.peek()):
            self.advance()

    def _end(self, status: Status) -> None:
        """Ends the call. Its start is counted in the metrics only here, because a call that moves to a task
        is counted by that task."""
        self._lazy.stop_listening()
        self.calls.metrics.start(self._endpoint.label, self.stream.headers)
        self.calls.end(self.stream, status, may_retry=True)


def _within_limits(timeout_s: float, limits: Limits) -> float:
    """A client's timeout is adjusted, not rejected, because it is only what remains of a deadline."""
    if timeout_s > limits.timeout_seconds_max:
        return float(limits.timeout_seconds_max)
    return timeout_s if timeout_s > TIMEOUT_S_MIN else TIMEOUT_S_MIN


class _Heads:
    """Turns the metadata of calls into the request heads that the pipeline expects."""

    def __init__(self, pipeline: Pipeline) -> None:
        self._pipeline = pipeline
        self._heads: dict[str | None, Head] = {}  # keyed by their Authorization

    def of(self, metadata: Mapping[str, str]) -> Head:
        """Returns the metadata that the pipeline reads. etcd's clients send their token as `token`.

        Calls with the same token share a cached head, unless they are traced: each trace has its own ids."""
        token = metadata.get("token") or metadata.get("authorization")
        authorization = None if token is None else as_bearer(token)
        traced = "traceparent" in metadata
        head = None if traced else self._heads.get(authorization)
        if head is not None:
            return head
        head = self._build(authorization, metadata)
        if not traced and len(authorization or "") <= TOKEN_BYTES_MAX:
            if len(self._heads) >= HEADS_MAX:
                self._heads.clear()
            self._heads[authorization] = head
        return head

    def _build(self, authorization: str | None, metadata: Mapping[str, str]) -> Head:
        if authorization is not None and not authorization.isprintable():
            raise BadRequest("the token must not contain control characters")
        fields = {"content-type": MESSAGE, "authorization": authorization}
        if "traceparent" in metadata:
            fields |= {name: metadata.get(name) for name in ("traceparent", "tracestate")}
        headers = collect_headers(
            (name.encode(), value.encode("latin-1")) for name, value in fields.items() if value is not None
        )
        return Head(headers, 0, PERSISTENT, None, self._pipeline.limits)


def encoding_of(stream: Stream) -> str:
    return stream.headers.get("grpc-encoding", "identity")


def _is_safe_to_repeat(request: Request, response: Response) -> bool:
    """Whether a call that has failed is a read, or a write that was certainly not applied."""
    return request.endpoint.effect != "write" or is_not_applied(response)


def send_status(stream: Stream, status: Status, *, may_retry: bool) -> None:
    """Ends the response with the status."""
    if status.code is Code.OK:
        stream.end(GRPC_OK)
        return
    message = quote(status.message, safe=" !#$&'()*+,/:;=?@[]<>{}|^`\"")
    trailers = [("grpc-status", str(int(status.code))), ("grpc-message", message)]
    if status.code is Code.UNIMPLEMENTED:
        trailers.append(("grpc-accept-encoding", grpc.ENCODINGS))
    if may_retry:
        stream.reject(trailers)
    else:
        stream.end(trailers)
