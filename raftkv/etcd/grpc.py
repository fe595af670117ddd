"""etcd's methods over gRPC.

Each request message becomes a `Request` for the method's endpoint (`gateway.py`) and goes through the
pipeline. A problem in its response becomes the status that etcd would send. Requests may be compressed with
gzip; responses never are. The authority is not checked, since no web page can make a browser send gRPC.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from time import monotonic
from typing import Final, Protocol, TypeVar, cast
from urllib.parse import quote

from google.protobuf.message import DecodeError, Message

from raftkv.access.caller import ANYONE
from raftkv.api.pipeline import Pipeline
from raftkv.api.request import Endpoint, Request, Streamed
from raftkv.errors import BadRequest, NoLeader, NotLeader, Overloaded, RaftkvError
from raftkv.etcd import leases, locks
from raftkv.etcd.errors import Code, Status, grpc_status
from raftkv.etcd.gateway import response_status
from raftkv.etcd.leader_wait import wait_until_current
from raftkv.etcd.messages_pb2 import LeaderRequest, LeaseKeepAliveRequest, WatchRequest
from raftkv.etcd.methods import OBSERVE, WATCH, methods
from raftkv.etcd.metrics import EtcdMetrics
from raftkv.etcd.responses import MESSAGE
from raftkv.etcd.watching import RECHECK_S, WatchStream
from raftkv.kv.operations import GetRange
from raftkv.service.kv_service import LONG_BYTES
from raftkv.wire import grpc
from raftkv.wire.body import BodyServer, no_room
from raftkv.wire.http2.frames import INTERNAL_ERROR
from raftkv.wire.http2.streams import GRPC_HEADERS, GRPC_OK, Grpc, Stream, StreamEnded, Unary
from raftkv.wire.parsing import body_too_large, collect_headers
from raftkv.wire.request_head import PERSISTENT, Head
from raftkv.wire.responses import Response

M = TypeVar("M", bound=Message)

MESSAGE_BYTES_MAX: Final = 16 << 10  # in a stream of requests: two keys, or a lease
RENEWALS_MAX: Final = 4_000  # of one stream at once; decoding and encoding them takes 15 ms
HEADS_MAX: Final = 1024  # cached heads, one per token
TOKEN_BYTES_MAX: Final = 4 << 10  # longer tokens are not cached
_CODE_OK: Final = Code.OK  # looking up a member of an enum is slow
_OK: Final = Status(Code.OK, "")
_CONTENT: Final = GRPC_HEADERS[1:]


class Server(BodyServer, Protocol):
    """What gRPC needs of `http.app.ApiServer`."""

    pipeline: Pipeline
    new_request_id: Callable[[], str]


class _Carrier:
    """Adapts a stream to `RequestConnection`. Its body has already arrived."""

    __slots__ = ("api", "caller", "certificate", "server", "stream", "who")

    is_idle = False

    def __init__(self, api: EtcdGrpc, server: Server, stream: Stream) -> None:
        self.api = api
        self.caller = ANYONE
        self.certificate = stream.link.certificate
        self.server = server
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
            self.api.metrics.handled[request.endpoint.label, _CODE_OK] += 1
        else:
            self.api.end(self.stream, response_status(request, response))
        self.server.pipeline.measure(request, response, monotonic())

    def identified(self, request: Request) -> None:
        self.caller = request.caller

    def is_next(self, request: Request) -> bool:
        return True

    def evict(self) -> bool:
        return False

    def no_room(self) -> Overloaded:
        return no_room(self.server)

    def throttle(self) -> None: ...
    def send_continue(self) -> None: ...
    def resume_body(self) -> None: ...


class EtcdGrpc:
    def __init__(self, server: Server, metrics: EtcdMetrics) -> None:
        self.metrics = metrics
        self._server = server
        self._pipeline = server.pipeline
        self._heads: dict[str | None, Head] = {}  # by their Authorization

    def grpc(self) -> Grpc:
        unary: dict[str, Unary] = {
            method.path: partial(self._on_request, self._pipeline.router.by_path(method.path))
            for method in methods()
            if not method.streams
        }
        return Grpc(unary, self.serve)

    def end(self, stream: Stream, status: Status) -> None:
        self.metrics.handled[stream.path, status.code] += 1
        _send_status(stream, status)

    def _on_request(self, endpoint: Endpoint, stream: Stream, body: bytes) -> None:
        self.metrics.start(endpoint.label, stream.received.headers)
        try:
            if "hasleader" in stream.received.headers:
                self._check_leader()
            message, compressed = grpc.only_message(body)
            request = self._request(endpoint, stream, message, stream.began)
        except RaftkvError as error:
            self.end(stream, grpc_status(error.code, str(error)))
            return
        pipeline = self._pipeline
        if compressed or len(message) > LONG_BYTES or endpoint.decode is None or not pipeline.start(request):
            pipeline.spawn(self._respond(request, stream, compressed=compressed))

    def _check_leader(self) -> None:
        if not self._pipeline.service.consensus.expects_leader:
            raise NoLeader("the call requires a leader, and this node knows none")

    async def _read_while_led(self, stream: Stream) -> bytes:
        """Like `Stream.read`, but raises NoLeader when the leader is lost, even if the client is silent."""
        while True:
            self._check_leader()
            with suppress(TimeoutError):
                async with asyncio.timeout(RECHECK_S):
                    return await stream.read()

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
            self.metrics.handled[stream.path, Code.CANCELLED] += 1
            stream.reset(INTERNAL_ERROR)
        except Exception as error:  # noqa: BLE001  # the edge: the client gets a status in any case
            request.reply(self._pipeline.refusal(request, error))

    async def _inflate(self, request: Request, stream: Stream) -> None:
        """A few kilobytes can inflate to megabytes, so this takes a turn, and the result counts as memory."""
        await request.turn()
        limits = request.limits
        too_large = partial(body_too_large, limits, None)
        request.value = grpc.decompress(request.value, _encoding(stream), limits.body_bytes_max, too_large)
        if not stream.hold(len(request.value)):
            raise no_room(self._server)

    async def _send_streamed(self, request: Request, stream: Stream, response: Streamed) -> None:
        """Sends one large message in chunks, or each chunk as a message, as fast as the client reads."""
        single = response.size_bytes is not None
        stream.holds = response.holds
        stream.begin(200, _CONTENT)
        try:
            async with aclosing(cast(AsyncGenerator[bytes, None], response.chunks)) as chunks:
                if single:
                    await stream.write(grpc.PREFIX.pack(0, response.size_bytes))
                async for chunk in chunks:
                    stream.holds = max(0, stream.holds - len(chunk))
                    await stream.write(chunk if single else grpc.framed(chunk))
            status = _OK
        except ConnectionError:
            raise
        except Exception as error:  # noqa: BLE001  # the edge: the status tells the client, even inside a message
            status = response_status(request, self._pipeline.refusal(request, error))
        finally:
            stream.holds = 0
            self._pipeline.measure(request, response.head, monotonic(), streamed=True)
        self.end(stream, status)

    def _request(self, endpoint: Endpoint, stream: Stream, message: bytes, began: float) -> Request:
        """Raises BadRequest if the token is malformed."""
        pipeline, received = self._pipeline, stream.received
        limits, target = pipeline.limits, received.path
        timeout_s: float = limits.timeout_seconds
        if received.timeout is None:
            due = monotonic() + timeout_s
        else:  # The client's own deadline includes the transfer of its message.
            timeout_s = min(max(grpc.timeout_s(received.timeout), 0.001), limits.timeout_seconds_max)
            due = began + timeout_s
            target = b"%b?timeout=%dms" % (target, timeout_s * 1000)  # in case the call is relayed
        return Request(
            pipeline,
            _Carrier(self, self._server, stream),
            endpoint,
            self._head(stream),
            target,
            pipeline.router.no_query,
            self._server.new_request_id(),
            began,
            timeout_s,
            due,
            message,
        )

    def _head(self, stream: Stream) -> Head:
        """Returns the metadata that the pipeline reads. etcd's clients send their token as `token`."""
        metadata = stream.received.headers
        authorization = metadata.get("authorization")
        if "token" in metadata:  # Over TLS, python-etcd3 sends it twice. Like etcd, we take the first.
            authorization = f"Bearer {metadata['token'].partition(',')[0]}"
        traced = "traceparent" in metadata
        head = None if traced else self._heads.get(authorization)
        if head is not None:
            return head
        if authorization is not None and not authorization.isprintable():
            raise BadRequest("the token must not contain control characters")
        fields = {name: metadata.get(name) for name in ("traceparent", "tracestate") if traced}
        fields |= {"content-type": MESSAGE, "authorization": authorization}
        headers = collect_headers(
            (name.encode(), value.encode("latin-1")) for name, value in fields.items() if value is not None
        )
        head = Head(headers, 0, PERSISTENT, None, self._pipeline.limits)
        if not traced and len(authorization or "") <= TOKEN_BYTES_MAX:
            if len(self._heads) >= HEADS_MAX:
                self._heads.clear()
            self._heads[authorization] = head
        return head

    async def serve(self, stream: Stream) -> None:
        """Serves a method that takes a stream of requests, or that is unknown."""
        if not self.metrics.knows(stream.path):
            _send_status(stream, Status(Code.UNIMPLEMENTED, f"unknown method {stream.path}"))
            return
        self.metrics.start(stream.path, stream.headers)
        serve = {WATCH: self._watch, OBSERVE: self._observe}.get(stream.path, self._keep_alive)
        status = Status(Code.CANCELLED, "")
        try:
            status = await serve(stream)
        except RaftkvError as error:
            status = grpc_status(error.code, str(error))
        except ConnectionError:  # the client is gone
            return
        finally:
            self.metrics.handled[stream.path, status.code] += 1
        _send_status(stream, status)

    async def _exchange(self, stream: Stream, message: bytes) -> tuple[Request, Response]:
        """Runs one message of the stream through the pipeline."""
        request = self._request(self._pipeline.router.by_path(stream.path), stream, message, monotonic())
        response = await self._pipeline.serve(request)
        assert isinstance(response, Response)
        self._pipeline.measure(request, response, monotonic())
        return request, response

    async def _keep_alive(self, stream: Stream) -> Status:
        """Renews the leases that arrive together in one batch. One request of each batch goes through the
        pipeline, which authenticates the caller and measures the call."""
        headers_sent = False
        read = partial(self._read_while_led, stream) if "hasleader" in stream.headers else stream.read
        async for batch in _message_batches(stream, read):
            while batch:
                request, response = await self._exchange(stream, batch.pop(0))
                if response.status != 200:
                    return response_status(request, response)
                if not headers_sent:  # as in etcd, the headers come with the first response
                    stream.begin(200, _CONTENT)
                    headers_sent = True
                await stream.write(grpc.framed(response.body))
                if batch and not request.sent_on:
                    await stream.write(await _renew_batch(request, batch))
        return _OK

    async def _open(self, stream: Stream) -> tuple[Request, Status]:
        """Checks that the caller may open the stream."""
        request, response = await self._exchange(stream, b"")
        if response.status != 200:
            return request, response_status(request, response)
        stream.begin(200, _CONTENT)
        return request, _OK

    async def _watch(self, stream: Stream) -> Status:
        """Requests are read while responses are sent, so a task reads them."""
        request, status = await self._open(stream)
        if status is not _OK:
            return status
        wants_leader = "hasleader" in stream.headers
        await wait_until_current(request.service, wants_leader=wants_leader)

        def permit(operation: GetRange) -> None:
            """Authorizes a watch. Each is audited separately, since the response has already begun."""
            request.touched = request.admission.touched(request.route, None, {})
            request.permit(operation)
            request.record(200)

        def reserve_slots(count: int) -> bool:
            """The stream keeps its connection slots until it ends."""
            slot = stream.slot
            return slot is not None and (count <= slot.size or slot.resize(count))

        watching = WatchStream(
            request.service,
            permit,
            lambda: request.admission.recheck_token(request.caller),
            reserve_slots=reserve_slots,
            wants_leader=wants_leader,
        )

        async def listen() -> None:
            """Reads requests. A client that half-closes the stream still gets events until it disconnects."""
            try:
                async for message in _messages(stream):
                    watching.handle(_decode(WatchRequest, message))
                    await watching.wait_for_room()
            except RaftkvError as error:
                watching.end(error)
            except StreamEnded:
                return  # the responding task is cancelled

        listening = self._pipeline.spawn(listen())
        try:
            async for response in watching.responses():
                await stream.write(grpc.framed(response))
        finally:
            listening.cancel()
        return _OK

    async def _observe(self, stream: Stream) -> Status:
        payload = b""
        async for message in _messages(stream):
            payload = message
        request, status = await self._open(stream)
        if status is not _OK:
            return status
        request.touched = request.admission.touched(request.route, None, {})
        leaders = locks.observe(request, _decode(LeaderRequest, payload))
        request.record(200)
        async for response in leaders:
            await stream.write(grpc.framed(response.SerializeToString()))
        return _OK


async def _renew_batch(request: Request, batch: list[bytes]) -> bytes:
    """Takes requests from the front of the batch, and returns their framed responses. Takes none if they have
    to be relayed to the leader one by one, as below level 5."""
    requests = [_decode(LeaseKeepAliveRequest, message) for message in batch[:RENEWALS_MAX]]
    request.restart_deadline(request.timeout_s)
    try:
        responses = await leases.keep_alive_batch(request, requests)
    except NotLeader:
        return b""
    del batch[:RENEWALS_MAX]
    return b"".join([grpc.framed(message.SerializeToString()) for message in responses])


def _decode(kind: type[M], message: bytes) -> M:
    try:
        return kind.FromString(message)
    except DecodeError as error:
        raise BadRequest(f"a message of the stream is not a {kind.DESCRIPTOR.name} ({error})") from error


async def _message_batches(
    stream: Stream, read: Callable[[], Awaitable[bytes]]
) -> AsyncIterator[list[bytes]]:
    """Yields the messages that have arrived together. Raises BadRequest, NotImplementedHere, StreamEnded."""
    too_large = partial(BadRequest, f"a message on this stream may have {MESSAGE_BYTES_MAX} bytes")
    rest = b""
    while data := await read():
        messages, rest = grpc.split_messages(rest + data, MESSAGE_BYTES_MAX)
        batch: list[bytes] = []
        inflated = 0
        for message, compressed in messages:
            if not compressed:
                batch.append(message)
                continue
            batch.append(grpc.decompress(message, _encoding(stream), MESSAGE_BYTES_MAX, too_large))
            inflated += len(batch[-1])
            if inflated > LONG_BYTES:  # or one read could inflate to a hundred megabytes
                yield batch
                batch, inflated = [], 0
        if batch:
            yield batch


async def _messages(stream: Stream) -> AsyncIterator[bytes]:
    async for batch in _message_batches(stream, stream.read):
        for message in batch:
            yield message


def _encoding(stream: Stream) -> str:
    return stream.headers.get("grpc-encoding", "identity")


def _send_status(stream: Stream, status: Status) -> None:
    """Ends the response with the status."""
    if status.code is Code.OK:
        stream.end(GRPC_OK)
        return
    message = quote(status.message, safe=" !#$&'()*+,/:;=?@[]<>{}|^`\"")
    trailers = [("grpc-status", str(int(status.code))), ("grpc-message", message)]
    if status.code is Code.UNIMPLEMENTED:
        trailers.append(("grpc-accept-encoding", grpc.ENCODINGS))
    stream.end(trailers)
