"""The HTTP endpoints of etcd's methods. A method has up to two kinds:

- JSON below `/v3`, as in etcd's gateway. The request is converted to a protobuf message, served like any
  other call, and its response is converted back. A stream of responses has one JSON object on each line.
- Protobuf under the method's gRPC path. `grpc.py` sends its calls there, and so does a follower that relays a
  call to the leader over HTTP/1.1.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterator
from functools import partial
from typing import Any, Final, cast

from google.protobuf.message import Message

from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.encoding import MESSAGE
from raftkv.api.etcd.methods import OBSERVE, WATCH, Method, methods
from raftkv.api.etcd.services import leases, locks
from raftkv.api.etcd.services.maintenance import SERIES, VERSION
from raftkv.api.etcd.services.transactions import operations_total_max
from raftkv.api.etcd.services.watch import WatchStream, wait_until_current, wants_leader
from raftkv.api.etcd.transport import calls, json_mapping
from raftkv.api.pipeline import time_slices
from raftkv.api.pipeline.parameters import TIMEOUT
from raftkv.api.pipeline.reader import Reader
from raftkv.api.pipeline.request import Handler, Planned, Request, Streamed
from raftkv.api.pipeline.routes import Route
from raftkv.api.wire import grpc
from raftkv.api.wire.parsing import body_too_large
from raftkv.api.wire.responses import JSON, Response, json_response
from raftkv.errors import BadRequest, NoLeader, RaftkvError
from raftkv.kv.operations.parameter import Parameter
from raftkv.service.kv_service import LONG_BYTES

VERSIONS: Final = ("/v3", "/v3beta", "/v3alpha")
ANONYMOUS_BODY_BYTES_MAX: Final = 4 << 10  # the body limit without a token
# The cost of parsing JSON depends on its number of parts, which are counted as opening braces, opening
# brackets and commas. Among the operations of a transaction, a `RangeRequest` has the most.
PARTS_PER_OPERATION: Final = 16
SECONDS_PER_PART: Final = 3e-6  # the time to parse one part
INLINE_PARTS_MAX: Final = 4_000  # a body with more is parsed in a thread
STREAM_REQUESTS_MAX: Final = 4_000  # the limit per body, because they are handled in one step


def handlers() -> Iterator[tuple[Route, Handler]]:
    """Yields each of these endpoints with its handler."""
    for method in methods():
        yield _route(method.path, MESSAGE, method), _message_handler(method)
        in_json = keep_alive if method.streams else partial(_respond_in_json, method)
        for path in method.json.split():
            for version in VERSIONS:
                yield _route(version + path, JSON, method), in_json
    for path in (WATCH, OBSERVE):
        yield _route(path, MESSAGE), opened
    for version in VERSIONS:
        yield _route(f"{version}/watch", JSON), watch
        yield _route(f"{version}/election/observe", JSON), observe
    yield open_route("etcd.version", "/version"), get_version


def open_route(name: str, path: str, *parameters: Parameter) -> Route:
    """Returns the route of a GET that needs no token. etcd's routes are not in the OpenAPI document."""
    return Route(
        name, "GET", path, summary="", effect="node", responses={}, parameters=parameters, access="open"
    )


def _message_handler(method: Method) -> Handler:
    planned = Planned(request_body, partial(calls.decode, method))
    # The pipeline tries to serve a `Planned` handler on the fast path. That needs `method.plan`, so any other
    # method gets a plain coroutine function.
    return planned if method.plan is not None else planned.__call__


def _route(path: str, produces: str, method: Method | None = None) -> Route:
    """Without a `method`, this is the route of a watch or of an election's observer."""
    return Route(
        f"etcd{path}",
        "POST",
        path,
        summary="",
        effect="read" if method is None else method.effect,
        responses={},
        parameters=(TIMEOUT,),
        headers=("Idempotency-Key",) if method is not None and method.takes_idempotency_key else (),
        produces=(produces,),
        access="operations" if method is None else method.access,
    )


async def _respond_in_json(method: Method, request: Request) -> Response | Streamed:
    _apply_metadata(request)
    (message,) = await _read_json(request, method.request)
    response = await request.pipeline.execute(request, calls.plan_call(method, request, message))
    if isinstance(response, Streamed):
        chunks = cast(AsyncGenerator[bytes, None], response.chunks)
        if method.responses is None:  # The chunks are one message, and only a range can be that large.
            body = json_mapping.large_range(chunks)
        else:
            body = json_mapping.lines(method.response, chunks)
        return Streamed(Response(200, content_type=JSON), body, held_bytes=response.held_bytes)
    if response.status != 200:
        return response
    return Response(200, await json_mapping.encode(method.response, response.body), JSON)


async def keep_alive(request: Request) -> Response:
    """Renews the leases of all requests in the body, and responds with a line for each."""
    _apply_metadata(request)
    responses = await leases.keep_alive_batch(request, await _read_stream(request, pb.LeaseKeepAliveRequest))
    return Response(200, await json_mapping.all_lines(responses), JSON)


def _apply_metadata(request: Request) -> None:
    """Applies the headers that stand for gRPC's metadata. `collect_headers` has already taken the token."""
    if timeout_s := grpc.timeout_s(request.headers.get("Grpc-Timeout", "")):
        request.replace_timeout(min(timeout_s, float(request.limits.timeout_seconds_max)))
    if _wants_leader(request) and not request.service.consensus.expects_leader:
        raise NoLeader("the call requires a leader, but no leader is known to this node")


def _wants_leader(request: Request) -> bool:
    return wants_leader(request.headers.get("Grpc-Metadata-Hasleader"))


async def request_body(request: Request) -> bytes:
    """Reads the body. Some clients of etcd send one even with a GET."""
    if request.route.access == "open":
        if len(request.whole_body) > ANONYMOUS_BODY_BYTES_MAX:  # over gRPC, it has already arrived
            raise _anonymous_body_too_large(None)
        return await request.body.read(ANONYMOUS_BODY_BYTES_MAX, _anonymous_body_too_large)
    body = await request.body.read(request.limits.body_bytes_max, partial(body_too_large, request.limits))
    if len(body) > LONG_BYTES:
        await time_slices.take(request)  # Decoding 4 MiB of very small fields takes 100 ms.
    return body


def _anonymous_body_too_large(size: int | None) -> RaftkvError:
    return BadRequest(f"body: too long; the limit is {ANONYMOUS_BODY_BYTES_MAX} bytes without a token")


async def _read_json(request: Request, kind: type[Message], count_max: int = 1) -> list[Any]:
    """Returns the first `count_max` requests in the body. Its Content-Type is ignored, since clients send all
    kinds."""
    body = await request_body(request)
    decode = partial(json_mapping.decode, body, kind, count_max)
    # This also counts the characters inside of strings, so it is an upper bound.
    parts = sum(map(body.count, (b"{", b"[", b",")))
    if parts <= INLINE_PARTS_MAX:
        return decode()
    parts_max = operations_total_max(request.limits) * PARTS_PER_OPERATION
    if parts > parts_max:
        raise BadRequest(f"body: too many parts; the limit is {parts_max} braces and commas")
    await time_slices.take(request)
    # The thread competes with the event loop for the GIL, so `keep` delays other expensive requests
    # meanwhile.
    request.pipeline.scheduler.keep(parts * SECONDS_PER_PART)
    return await asyncio.to_thread(decode)


async def _read_stream(request: Request, kind: type[Message]) -> list[Any]:
    messages = await _read_json(request, kind, STREAM_REQUESTS_MAX + 1)
    if len(messages) > STREAM_REQUESTS_MAX:
        raise BadRequest(
            f"body: it has more than {STREAM_REQUESTS_MAX} requests; send the rest in a separate call"
        )
    return messages


async def opened(request: Request) -> Response:
    """Accepts a gRPC stream. The pipeline has already admitted the caller."""
    return Response(200)


async def watch(request: Request) -> Streamed:
    """Serves the watches that the requests in the body create."""
    messages = await _read_stream(request, pb.WatchRequest)
    needs_leader = _wants_leader(request)
    await wait_until_current(request.service, wants_leader=needs_leader, owner=request.caller.id)
    watching = WatchStream(
        request.service,
        Reader(request).watch,
        partial(_check_client, request),
        charge=request.watch_charge(request.connection),
        wants_leader=needs_leader,
    )
    # If the token's permissions change, the ranges of all watches are authorized again.
    request.permitted = watching.ranges
    watching.recheck_after(request.body.hangup())
    for message in messages:
        watching.handle(message)
    responses = watching.responses()
    return Streamed(Response(200, content_type=JSON), json_mapping.lines(pb.WatchResponse, responses))


def _check_client(request: Request) -> None:
    if request.body.abandoned():
        raise ConnectionResetError("the client is gone")
    request.recheck_rights()


async def observe(request: Request) -> Streamed:
    _apply_metadata(request)
    (message,) = await _read_json(request, pb.LeaderRequest)
    leaders = locks.observe(request, message)
    return Streamed(Response(200, content_type=JSON), json_mapping.lines(pb.LeaderResponse, leaders))


async def get_version(request: Request) -> Response:
    await request_body(request)
    return json_response(200, {"etcdserver": VERSION, "etcdcluster": SERIES})
