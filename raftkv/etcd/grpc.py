"""etcd's methods over gRPC.

Each message in a body has five bytes before it: whether it is compressed, and its length. A call becomes an
ordinary request of HTTP with that message as its body (`gateway.py`), and a problem in its answer becomes a
status in etcd's words. Streams of requests are answered one by one.

`Range` of one key and `Put` are asked for most. On the leader they have a shorter way, without a task: what
they share with the long one is the store, and what every call passes: tokens, limits, metrics.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from time import monotonic
from typing import Any, Final, Protocol
from urllib.parse import quote

from google.protobuf.message import DecodeError, Message

from raftkv.access.caller import ANYONE, Caller
from raftkv.access.guard import Unverified
from raftkv.api.request import Call, CallConnection, CallServer, Endpoint
from raftkv.api.telemetry.causes import Causes
from raftkv.api.telemetry.request_log import Ended
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, Overloaded, RaftkvError
from raftkv.etcd import locks
from raftkv.etcd.answers import header, stored
from raftkv.etcd.errors import Code, Status, status_of
from raftkv.etcd.gateway import MESSAGE, status_of_answer
from raftkv.etcd.messages_pb2 import (
    LeaderRequest,
    PutRequest,
    PutResponse,
    RangeResponse,
    WatchRequest,
)
from raftkv.etcd.methods import OBSERVE, PUT, RANGE, WATCH, Method, methods
from raftkv.etcd.watching import Watching
from raftkv.kv.operations import Get, GetRange, Put
from raftkv.kv.operations.put import Written
from raftkv.model import Applied
from raftkv.service.reads import LINEARIZABLE
from raftkv.wire.body import no_room
from raftkv.wire.http2.streams import GRPC_HEADERS, GRPC_OK, Grpc, Stream, StreamEnded, Unary
from raftkv.wire.problems import NotImplementedHere
from raftkv.wire.request_head import GOES_ON, REQUEST_LINE, Head, Heads
from raftkv.wire.responses import Answer

PREFIX_BYTES: Final = 5
MESSAGE_BYTES_MAX: Final = 16 << 10  # in a stream of requests: two keys, or a lease
_OK: Final = Status(Code.OK, "")
_CONTENT: Final = GRPC_HEADERS[1:]
_TIMEOUT = re.compile(r"([0-9]{1,8})([HMSmun])")
_UNITS: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}


class Server(CallServer, Protocol):
    """What gRPC needs of `http.app.ApiServer`."""

    causes: Causes
    heads: Heads
    new_request_id: Callable[[], str]

    def endpoint_of(self, path: str) -> Endpoint: ...
    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]: ...


class _Carrier(CallConnection):
    """The stream, as its call knows it. The body is there already, so nothing is asked for."""

    def __init__(self, server: Server, stream: Stream) -> None:
        self.caller = ANYONE
        self.who = stream.who
        self.certificate = stream.link.certificate
        self._server = server
        self._stream = stream

    @property
    def server(self) -> Server:
        return self._server

    @property
    def gone(self) -> bool:
        return self._stream.ended

    @property
    def is_idle(self) -> bool:
        return False

    def identified(self, call: Call) -> None:
        self.caller = call.caller

    def give_way(self) -> bool:
        return False

    def no_room(self) -> Overloaded:
        return no_room(self._server)

    def answered(self) -> None: ...
    def rest(self) -> None: ...
    def pass_on_first(self) -> None: ...
    def is_next(self, call: Call) -> bool:
        return True

    def ask_for_body(self) -> None: ...
    def go_on_reading(self) -> None: ...


class EtcdGrpc:
    def __init__(self, server: Server) -> None:
        self._server = server
        self._streaming = {each.path: each for each in methods() if each.streams}

        self._put, self._range = map(server.endpoint_of, (PUT, RANGE))

    def grpc(self) -> Grpc:
        unary: dict[str, Unary] = {each.path: self.answer_soon for each in methods() if not each.streams}
        return Grpc({**unary, PUT: self.put, RANGE: self.read}, self.serve)

    # --- one request, one answer -------------------------------------------------------------------

    def answer_soon(self, stream: Stream, body: bytes) -> None:
        self._server.start(self._answer(stream, body))

    async def _answer(self, stream: Stream, body: bytes) -> None:
        try:
            status, answer = await self._ask(stream, stream.path, _only(body))
        except RaftkvError as error:  # of a request that is none of HTTP
            _refuse(stream, status_of(error.code, str(error)))
            return
        except ConnectionError:  # the client is gone
            return
        if status.code is Code.OK:
            stream.respond(_framed(answer))
        else:
            _refuse(stream, status)

    async def _ask(self, stream: Stream, path: str, message: bytes) -> tuple[Status, bytes]:
        call = self._call(stream, path, message)
        made = await self._server.answer(call, ops=False)
        assert isinstance(made, Answer)
        self._note(call.endpoint, call.request_id, call.began, made)
        return (_OK if made.status == 200 else status_of_answer(call, made)), made.body

    def _note(self, endpoint: Endpoint, request_id: str, began: float, answer: Answer) -> None:
        """Metrics and log."""
        seconds, status, requests = monotonic() - began, answer.status, self._server.requests
        endpoint.times.add(status, seconds)
        if seconds >= requests.observe_s or status >= 500:
            ended = Ended(endpoint.method, endpoint.label, status, seconds, request_id, {}, answer.body)
            requests.ended(ended, None)

    def _call(self, stream: Stream, path: str, message: bytes) -> Call:
        server, headers = self._server, stream.headers
        query = f"?timeout={self._timeout_s(stream):.3f}" if "grpc-timeout" in headers else ""
        line = REQUEST_LINE.match(f"POST {path}{query} HTTP/1.1\r\n".encode())
        assert line is not None
        endpoint, request_id = server.unmatched(b"POST"), server.new_request_id()
        return Call(
            _Carrier(server, stream),
            endpoint,
            line,
            self._head(stream),
            request_id,
            monotonic(),
            GOES_ON,
            message,
        )

    def _timeout_s(self, stream: Stream) -> float:
        """The call's own deadline, as long as our other requests may wait at most."""
        limits, text = self._server.limits, stream.headers.get("grpc-timeout")
        if text is None:
            return limits.timeout_seconds
        match = _TIMEOUT.fullmatch(text)
        seconds = int(match[1]) * _UNITS[match[2]] if match else 0.0
        return min(max(seconds, 0.001), limits.timeout_seconds_max)

    def _head(self, stream: Stream) -> Head:
        """etcd's clients send their token under a name of its own."""
        headers = stream.headers
        token = headers.get("token")
        authorization = headers.get("authorization") if token is None else f"Bearer {token}"
        host = (stream.request.authority or b"").decode("latin-1")
        lines = f"1\r\nHost: {host}\r\nContent-Type: {MESSAGE}\r\n"
        if authorization is not None:
            lines += f"Authorization: {authorization}\r\n"
        if "traceparent" in headers:
            lines += f"Traceparent: {headers['traceparent']}\r\n"
        encoded = lines.encode("latin-1")
        return self._server.heads.find(encoded) or self._server.heads.read(encoded)

    # --- without a task ----------------------------------------------------------------------------

    def put(self, stream: Stream, body: bytes) -> None:
        server = self._server
        service = server.service
        command = _plain_put(body, server.limits) if service.leads else None
        if command is None or self._caller(stream, command) is None:
            self.answer_soon(stream, body)
            return

        def applied(outcome: Sequence[Applied] | RaftkvError) -> None:
            if isinstance(outcome, RaftkvError):
                self._fail(stream, body, outcome)
                return
            result = outcome[0].result
            assert isinstance(result, Written)
            made = PutResponse(header=header(service, result.revision))
            self._respond(stream, self._put, command.key, made)

        try:
            timeout_s = self._timeout_s(stream)
            service.write_soon((command,), applied, timeout_s=timeout_s, size_bytes=command.size_bytes)
        except RaftkvError as error:
            self._fail(stream, body, error)

    def read(self, stream: Stream, body: bytes) -> None:
        server = self._server
        service = server.service
        key = _key_alone(body)
        caller = None if key is None else self._caller(stream, Get(key))
        if key is None or caller is None:
            self.answer_soon(stream, body)
            return

        def reached(error: RaftkvError | None) -> None:
            try:
                if error is not None:
                    raise error
                server.admission.still(caller)
            except RaftkvError as refused:
                self._fail(stream, body, refused)
                return
            found = service.machine.lookup(key)
            kvs = () if found is None else (stored(key, found),)
            made = RangeResponse(header=header(service), kvs=kvs, count=len(kvs))
            self._respond(stream, self._range, key, made)

        try:
            service.reach_soon(LINEARIZABLE, reached, timeout_s=self._timeout_s(stream))
        except RaftkvError as error:
            self._fail(stream, body, error)

    def _caller(self, stream: Stream, operation: Put | Get) -> Caller | None:
        """None: the long way finds out what is wrong, or verifies the token. Where calls are traced or their
        keys recorded, all go that way."""
        server = self._server
        if server.requests.spans is not None or server.admission.audit.writes:
            return None
        if not server.guarded:
            return ANYONE
        try:
            caller = server.admission.known_caller(self._head(stream), stream.link.certificate)
            server.admission.operation(caller, operation)
        except (Unverified, RaftkvError):
            return None
        return caller

    def _respond(self, stream: Stream, endpoint: Endpoint, key: bytes, made: Message) -> None:
        stream.respond(_framed(made.SerializeToString()))
        endpoint.times.add(200, monotonic() - stream.began)
        causes = self._server.causes
        if causes.due(1):
            causes.note(ANYONE.who, key)

    def _fail(self, stream: Stream, body: bytes, error: RaftkvError) -> None:
        """What was not done goes the long way: it tries again, perhaps at another node, or says why not."""
        if error.outcome == "not_applied":
            self.answer_soon(stream, body)
        else:
            _refuse(stream, status_of(error.code, str(error)))

    # --- streams -----------------------------------------------------------------------------------

    async def serve(self, stream: Stream) -> None:
        """Streams, and methods that there are not."""
        method = self._streaming.get(stream.path)
        try:
            if method is not None:
                status = await self._answer_each(stream, method)
            elif stream.path == WATCH:
                status = await self._watch(stream)
            elif stream.path == OBSERVE:
                status = await self._observe(stream)
            else:
                status = Status(Code.UNIMPLEMENTED, f"unknown method {stream.path}")
        except RaftkvError as error:
            status = status_of(error.code, str(error))
        except ConnectionError:  # the client is gone
            return
        _refuse(stream, status)

    async def _answer_each(self, stream: Stream, method: Method) -> Status:
        stream.begin(200, _CONTENT)
        async for message in _messages(stream):
            status, answer = await self._ask(stream, method.path, message)
            if status.code is not Code.OK:
                return status
            await stream.write(_framed(answer))
        return _OK

    async def _open(self, stream: Stream) -> tuple[Call, Status]:
        """Whether the caller may open the stream."""
        call = self._call(stream, stream.path, b"")
        made = await self._server.answer(call, ops=False)
        assert isinstance(made, Answer)
        if made.status != 200:
            return call, status_of_answer(call, made)
        stream.begin(200, _CONTENT)
        return call, _OK

    async def _watch(self, stream: Stream) -> Status:
        """Requests are read while responses are sent, so a task reads them."""
        call, status = await self._open(stream)
        if status is not _OK:
            return status

        def permit(operation: GetRange) -> None:
            """Each watch is recorded by itself, since the answer has begun."""
            call.touched = call.admission.touched(call.route, None, {})
            call.permit(operation)
            call.record(200)

        def has_place(count: int) -> bool:
            """Each watch counts as a connection, as with our own API: they cost as much. The stream keeps
            the places until it ends."""
            place = stream.place
            return place is not None and (count <= place.size or place.resize(count))

        watching = Watching(
            call.service,
            permit,
            lambda: call.admission.still(call.caller),
            has_place=has_place,
            wants_leader="hasleader" in stream.headers,
        )

        async def listen() -> None:
            """Who asks for nothing more still wants to hear: the stream ends when the client leaves."""
            try:
                async for message in _messages(stream):
                    watching.ask(_read_watch(message))
                    await watching.keep_pace()
            except RaftkvError as error:
                watching.end(error)
            except StreamEnded:
                return  # the task that answers is cancelled

        listening = self._server.start(listen())
        try:
            async for response in watching.responses():
                await stream.write(_framed(response))
        finally:
            listening.cancel()
        return _OK

    async def _observe(self, stream: Stream) -> Status:
        asked = b""
        async for message in _messages(stream):
            asked = message
        call, status = await self._open(stream)
        if status is not _OK:
            return status
        call.touched = call.admission.touched(call.route, None, {})
        leaders = locks.observe(call, LeaderRequest.FromString(asked))
        call.record(200)
        async for response in leaders:
            await stream.write(_framed(response.SerializeToString()))
        return _OK


# --- messages --------------------------------------------------------------------------------------------


def _framed(message: bytes) -> bytes:
    return b"\0" + len(message).to_bytes(4, "big") + message


def _only(body: bytes) -> bytes:
    """The one message in a body. Raises BadRequest, NotImplementedHere."""
    if len(body) < PREFIX_BYTES or len(body) - PREFIX_BYTES != int.from_bytes(body[1:PREFIX_BYTES], "big"):
        raise BadRequest("the body is not one message of gRPC, with its length before it")
    if body[0]:
        raise NotImplementedHere("the message is compressed; allowed is grpc-encoding: identity")
    return body[PREFIX_BYTES:]


def _plain_put(body: bytes, limits: Limits) -> Put | None:
    """None if it is more than a key and a value, or can't be written."""
    try:
        asked = PutRequest.FromString(_only(body))
    except (RaftkvError, DecodeError):
        return None
    if asked.lease or asked.prev_kv or asked.ignore_value or asked.ignore_lease:
        return None
    if not 0 < len(asked.key) <= limits.key_bytes_max or len(asked.value) > limits.value_bytes_max:
        return None
    return Put(asked.key, asked.value)


def _key_alone(body: bytes) -> bytes | None:
    """The key of a `RangeRequest` that has nothing else: field 1, and a length of one byte."""
    plain = body[:1] == b"\0" and body[5:6] == b"\x0a" and len(body) > 7 and body[6] == len(body) - 7 < 128
    return body[7:] if plain else None


def _read_watch(message: bytes) -> WatchRequest:
    """Raises BadRequest."""
    try:
        return WatchRequest.FromString(message)
    except DecodeError as error:
        raise BadRequest(f"a message of the stream is not a WatchRequest ({error})") from error


async def _messages(stream: Stream) -> AsyncIterator[bytes]:
    """Raises BadRequest, NotImplementedHere, StreamEnded."""
    held = b""
    while data := await stream.read():
        held += data
        while len(held) >= PREFIX_BYTES:
            end = PREFIX_BYTES + int.from_bytes(held[1:PREFIX_BYTES], "big")
            if end > MESSAGE_BYTES_MAX:
                raise BadRequest(f"a message has {end} bytes; allowed are {MESSAGE_BYTES_MAX} in a stream")
            if len(held) < end:
                break
            yield _only(held[:end])
            held = held[end:]


def _refuse(stream: Stream, status: Status) -> None:
    """Ends the answer with the status."""
    if status.code is Code.OK:
        stream.end(GRPC_OK)
    else:
        message = quote(status.message, safe=" !#$&'()*+,/:;=?@[]<>{}|^`\"")
        stream.end((("grpc-status", str(int(status.code))), ("grpc-message", message)))
