"""etcd's methods as requests of HTTP: in JSON below `/v3`, as etcd's own gateway has them, and as plain
messages under the paths of gRPC. `grpc.py` makes the second kind of what comes over gRPC, and a node can pass
that on to the leader.

In JSON whole numbers are text, bytes are in base64, and what has its default value is left out.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from functools import partial
from typing import Any, Final

import msgspec
from google.protobuf.json_format import MessageToDict, Parse, ParseError
from google.protobuf.message import DecodeError, Message

from raftkv.api.request import Call, Handler, Streamed
from raftkv.api.routes import TIMEOUT, WRITE_HEADERS, Route
from raftkv.errors import BadRequest, RaftkvError
from raftkv.etcd import locks
from raftkv.etcd import messages_pb2 as messages
from raftkv.etcd.cluster import VERSION
from raftkv.etcd.errors import HTTP_STATUS, NO_USER, Code, Status, status_of
from raftkv.etcd.methods import OBSERVE, WATCH, Method, methods
from raftkv.etcd.watching import Watching
from raftkv.kv.operations.parameter import Parameter
from raftkv.service.kv_service import LONG_BYTES
from raftkv.wire.parsing import body_too_large
from raftkv.wire.problems import PROBLEM
from raftkv.wire.responses import JSON, Answer, encode_json, json_answer

VERSIONS: Final = ("/v3", "/v3beta", "/v3alpha")
MESSAGE: Final = "application/x-protobuf"
STRANGERS_BYTES_MAX: Final = 4 << 10  # of a body that needs no token
# Braces and commas for each operation of a transaction: a `RangeRequest` has the most. A part takes 3 µs.
PARTS_AN_OPERATION: Final = 16
AT_ONCE: Final = 250  # items of a range that become JSON in one turn: 2 ms
HEALTH_QUERY: Final = (
    Parameter("serializable", "boolean", "Whether this node answers, with or without a leader."),
    Parameter("exclude", "text", "An alarm that does not count. None does."),
)


def handlers() -> Iterator[tuple[Route, Handler]]:
    for method in methods():
        yield _route(method, method.path, MESSAGE), partial(_answer_message, method)
        for path in method.json:
            for version in VERSIONS:
                yield _route(method, version + path, JSON), partial(_answer_json, method)
    for path in (WATCH, OBSERVE):
        yield _stream_route(path), opened
    for version in VERSIONS:
        yield _stream_route(f"{version}/watch"), watch
        yield _stream_route(f"{version}/election/observe"), observe
    for name, handler, query in (("version", version_of_etcd, ()), ("health", health, HEALTH_QUERY)):
        summary = f"etcd's {name}"
        yield (
            Route(f"etcd.{name}", "GET", f"/{name}", summary, "node", {200: ""}, query, access="open"),
            handler,
        )


def _route(method: Method, path: str, produces: str) -> Route:
    headers = WRITE_HEADERS if method.takes_key else ()
    summary = f"{method.service}/{method.name} of etcd"
    return Route(
        f"etcd{path}",
        "POST",
        path,
        summary,
        method.effect,
        {200: ""},
        (TIMEOUT,),
        headers,
        produces=(produces,),
        access=method.access,
    )


def _stream_route(path: str) -> Route:
    summary = "A stream of etcd's"
    return Route(f"etcd{path}", "POST", path, summary, "read", {200: ""}, (TIMEOUT,), access="operations")


# --- one request, one answer -----------------------------------------------------------------------------


async def _answer_message(method: Method, call: Call) -> Answer:
    try:
        asked = method.request.FromString(await _body(call))
    except DecodeError as error:
        raise BadRequest(f"body: it is not a {method.request.DESCRIPTOR.name} ({error})") from error
    try:
        return Answer(200, (await method.answer(call, asked)).SerializeToString(), MESSAGE)
    except locks.Refusal as refused:
        return refused.answer


async def _answer_json(method: Method, call: Call) -> Answer:
    asked = await _read_json(call, method.request)
    try:
        made = await _answer_as_json(call, await method.answer(call, asked))
    except locks.Refusal as refused:
        return refused.answer
    return json_answer(200, {"result": made} if method.streams else made)


async def _body(call: Call) -> bytes:
    """To be parsed now."""
    if call.route.access == "open":
        return await call.body.read(STRANGERS_BYTES_MAX, _too_long_for_a_stranger)
    body = await call.body.read(call.limits.body_bytes_max, partial(body_too_large, call.limits))
    if len(body) > LONG_BYTES:
        await call.turn()  # 4 MiB of tiny parts take 100 ms
    return body


def _too_long_for_a_stranger(size: int | None) -> RaftkvError:
    return BadRequest(f"body: it is too long; allowed are {STRANGERS_BYTES_MAX} bytes without a token")


async def _read_json(call: Call, kind: type[Message]) -> Any:
    """Whatever its Content-Type says: etcd's clients send all kinds."""
    body = await _body(call)
    most = 3 * call.limits.transaction_operations_max * PARTS_AN_OPERATION  # a transaction has three lists
    if sum(map(body.count, (b"{", b"[", b","))) > most:
        raise BadRequest(f"body: it has too many parts; allowed are {most} braces and commas")
    try:
        return Parse(body or b"{}", kind(), ignore_unknown_fields=True)
    except (ParseError, UnicodeDecodeError) as error:
        raise BadRequest(f"body: {error}; allowed is a {kind.DESCRIPTOR.name} in JSON") from error


async def _answer_as_json(call: Call, message: Any) -> dict[str, Any]:
    """Takes turns with others over the items of a long range."""
    items = getattr(message, "kvs", ())
    if len(items) <= AT_ONCE:
        return _as_json(message)
    parts = []
    for at in range(0, len(items), AT_ONCE):
        await call.next_turn()
        parts.append(encode_json([_as_json(each) for each in items[at : at + AT_ONCE]])[1:-1])
    del message.kvs[:]
    return {**_as_json(message), "kvs": msgspec.Raw(b"[%b]" % b",".join(parts))}


def _as_json(message: Message) -> dict[str, Any]:
    return MessageToDict(message, preserving_proto_field_name=True)


# --- streams ---------------------------------------------------------------------------------------------


async def opened(call: Call) -> Answer:
    """The caller may open a stream over gRPC."""
    return Answer(200)


async def watch(call: Call) -> Streamed:
    """One watch, whose request is the whole body. It answers in lines."""
    asked = await _read_json(call, messages.WatchRequest)
    watching = Watching(call.service, call.permit, partial(_check_listens, call))
    watching.ask(asked)

    async def lines() -> AsyncIterator[bytes]:
        async for response in watching.responses():
            yield _line(messages.WatchResponse.FromString(response))

    return Streamed(Answer(200, content_type=JSON), lines())


def _check_listens(call: Call) -> None:
    if call.body.abandoned():
        raise ConnectionResetError("the client is gone")
    call.admission.still(call.caller)


async def observe(call: Call) -> Streamed:
    leaders = locks.observe(call, await _read_json(call, messages.LeaderRequest))

    async def lines() -> AsyncIterator[bytes]:
        async for response in leaders:
            yield _line(response)

    return Streamed(Answer(200, content_type=JSON), lines())


def _line(message: Message) -> bytes:
    return encode_json({"result": _as_json(message)}) + b"\n"


# --- beside the methods: GETs, whose body counts for nothing. Patroni sends one. --------------------------


async def version_of_etcd(call: Call) -> Answer:
    await _body(call)
    return json_answer(200, {"etcdserver": VERSION, "etcdcluster": VERSION.rpartition(".")[0] + ".0"})


async def health(call: Call) -> Answer:
    """`serializable`: of this node alone, so that no probe restarts it for want of a leader."""
    await _body(call)
    try:
        if not call.query.get("serializable"):
            await call.service.check_ready(timeout_s=call.timeout_s)
    except RaftkvError as error:
        return json_answer(503, {"health": "false", "reason": str(error)})
    return json_answer(200, {"health": "true", "reason": ""})


# --- errors ----------------------------------------------------------------------------------------------


def status_of_answer(call: Call, answer: Answer) -> Status:
    """What a problem is in etcd's words."""
    problem = msgspec.json.decode(answer.body)
    if problem["code"] == "unauthenticated" and "Authorization" not in call.headers:
        return Status(Code.INVALID_ARGUMENT, NO_USER)
    return status_of(problem["code"], problem["detail"])


def in_etcds_words(call: Call, answer: Answer) -> Answer:
    """Errors of the gateway. Another node gets them as they are: it is for it to decide what follows."""
    if (
        answer.content_type != PROBLEM
        or JSON not in call.route.produces
        or "Raftkv-Forwarded-By" in call.headers
    ):
        return answer
    code, message = status_of_answer(call, answer)
    body = {"error": message, "code": int(code), "message": message}
    return Answer(HTTP_STATUS[code], encode_json(body), JSON, answer.headers, answer.close)
