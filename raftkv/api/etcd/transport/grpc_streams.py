"""The gRPC methods whose streams stay open: watches, keepalives, health and an election's observers.

A stream opens with a request that goes through the request pipeline (`api/pipeline/pipeline.py`) like a unary
call (`grpc.py`). That authenticates the caller and measures the call.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from time import monotonic
from typing import Final, TypeVar

from google.protobuf.message import DecodeError, Message

from raftkv.api.etcd.errors import Code, Status, grpc_status, response_status
from raftkv.api.etcd.messages_pb2 import (
    HealthCheckRequest,
    HealthCheckResponse,
    LeaderRequest,
    LeaseKeepAliveRequest,
    WatchRequest,
)
from raftkv.api.etcd.methods import HEALTH_WATCH, OBSERVE, WATCH
from raftkv.api.etcd.services import leases, locks
from raftkv.api.etcd.services.watch import RECHECK_S, WatchStream, wait_until_current, wants_leader
from raftkv.api.etcd.transport.grpc import (
    CANCELLED,
    OK,
    STREAMED_BYTES_MAX,
    Call,
    UnaryCalls,
    encoding_of,
    send_status,
)
from raftkv.api.pipeline.authorization import audit_denial, audit_keys
from raftkv.api.pipeline.availability import Availability
from raftkv.api.pipeline.pipeline import Pipeline
from raftkv.api.pipeline.reader import Reader, WatchedRange
from raftkv.api.pipeline.request import Request
from raftkv.api.wire import grpc
from raftkv.api.wire.http2.frames import PAYLOAD_BYTES_MAX
from raftkv.api.wire.http2.streams import GRPC_CONTENT_HEADERS, Stream
from raftkv.api.wire.problems import NotImplementedHere, StreamEnded
from raftkv.api.wire.responses import Response
from raftkv.errors import BadRequest, Draining, Forbidden, NoLeader, RaftkvError
from raftkv.service.kv_service import LONG_BYTES
from raftkv.service.reads.barrier import LINEARIZABLE

M = TypeVar("M", bound=Message)

RENEWALS_MAX: Final = 4_000  # the limit per batch of one stream; decoding and encoding them takes 15 ms
# A health watch ends after it has reported a partition for this long. An HTTP/2 proxy passes on no GOAWAY, so
# its client would keep watching this node, and send no calls to the healthy ones behind the same address.
CUT_OFF_WATCH_S: Final = 1.0
# A stopping node lets clients follow its GOAWAY first. Behind a load balancer they have one connection, and
# fail calls if they see it as unhealthy. This is less than the time that `ApiServer.close` gives a stream.
STOP_REPORT_DELAY_S: Final = 0.5
# Ends a half-closed stream without watches. After OK, jetcd tells its listener that the watch has completed,
# even if it has done so already or is retrying the watch. After most other codes, it stops retrying.
_NO_WATCHES: Final = Status(Code.UNAVAILABLE, "raftkv: the stream is half-closed and has no watches")
_SERVING: Final = grpc.framed(HealthCheckResponse(status=HealthCheckResponse.SERVING).SerializeToString())
_NOT_SERVING: Final = grpc.framed(
    HealthCheckResponse(status=HealthCheckResponse.NOT_SERVING).SerializeToString()
)


class _Rejected(Exception):
    """The pipeline has responded to a message with an error, which ends the stream."""

    def __init__(self, status: Status) -> None:
        super().__init__(status.message)
        self.status = status


class StreamingCalls:
    """Serves each stream in a task. Except for a watch, it ends with OK unless its method raises."""

    def __init__(self, calls: UnaryCalls, pipeline: Pipeline) -> None:
        self._calls = calls
        self._metrics = calls.metrics
        self._pipeline = pipeline

    async def serve(self, stream: Stream) -> None:
        """Serves `Watch`, `Observe` or `LeaseKeepAlive`. An unknown method gets UNIMPLEMENTED."""
        if not self._metrics.knows(stream.path):
            send_status(stream, Status(Code.UNIMPLEMENTED, f"unknown method {stream.path}"), may_retry=True)
            return
        self._metrics.start(stream.path, stream.headers)
        handlers = {WATCH: self._watch, OBSERVE: self._observe, HEALTH_WATCH: self._watch_health}
        serve = handlers.get(stream.path, self._keep_alive)
        status = CANCELLED  # This is counted if the client leaves, or the task is cancelled.
        try:
            await serve(stream)
            status = _NO_WATCHES if stream.path == WATCH else OK
        except _Rejected as rejected:
            status = rejected.status
        except RaftkvError as error:
            # `bare` drops the traceback, which would form a cycle with the watch stream.
            status = grpc_status(error.code, str(error.bare()))
        except ConnectionError:  # the client is gone
            return
        finally:
            # As in etcd, a closed watch stream counts as cancelled. Many clients also reset the stream, and
            # the count must not depend on which is first.
            self._metrics.end(stream.path, Code.CANCELLED if status is _NO_WATCHES else status.code)
        send_status(stream, status, may_retry=True)  # None of these methods writes.

    async def _read_requiring_leader(self, stream: Stream) -> bytes:
        """Like `Stream.read`, but raises NoLeader when the leader is lost, even if the client is silent."""
        while True:
            self._calls.check_leader()
            with suppress(TimeoutError):
                async with asyncio.timeout(RECHECK_S):
                    return await stream.read()

    async def _exchange(self, stream: Stream, message: bytes) -> tuple[Request, Response]:
        """Runs one message of the stream through the pipeline. Raises _Rejected."""
        request = self._calls.request(
            self._pipeline.router.by_path(stream.path), Call(self._calls, stream), message, monotonic()
        )
        response = await self._pipeline.serve(request)
        assert isinstance(response, Response)
        self._pipeline.measure(request, response, monotonic())
        if response.status != 200:
            raise _Rejected(response_status(request, response))
        return request, response

    async def _keep_alive(self, stream: Stream) -> None:
        """Renews the leases that arrive together in one batch. One request of each batch goes through the
        pipeline, which authenticates the caller and measures the call. If that one had to be relayed to the
        leader, the next goes through the pipeline too."""
        needs_leader = wants_leader(stream.headers.get("hasleader"))
        read = partial(self._read_requiring_leader, stream) if needs_leader else stream.read
        async for batch in _message_batches(stream, read):
            while batch:
                request, response = await self._exchange(stream, batch.pop(0))
                if not stream.has_begun:  # as in etcd, the headers come with the first response
                    stream.begin(200, GRPC_CONTENT_HEADERS)
                await stream.write(grpc.framed(response.body))
                if batch and not request.went_to_leader:
                    responses = await _renew_batch(request, batch[:RENEWALS_MAX])
                    del batch[: len(responses)]
                    await stream.write(b"".join(responses))

    async def _open(self, stream: Stream) -> Request:
        """Raises _Rejected unless the caller may open the stream."""
        request, _ = await self._exchange(stream, b"")
        return request

    async def _watch(self, stream: Stream) -> None:
        """Sends the responses of a watch stream, while a second task reads its requests."""
        request = await self._open(stream)
        needs_leader = wants_leader(stream.headers.get("hasleader"))
        await wait_until_current(request.service, wants_leader=needs_leader, owner=request.caller.id)
        stream.begin(200, GRPC_CONTENT_HEADERS)

        def open_range(start: bytes, end: bytes | None) -> WatchedRange:
            """Authorizes a watch. Each is audited separately, since the response has already begun."""
            # `touched` collects the keys for the audit log.
            request.touched = request.access_control.begin_audit(request.route, None, {})
            watched = Reader(request).watch(start, end)
            audit_keys(request, 200)
            return watched

        watching = WatchStream(
            request.service,
            open_range,
            request.recheck_rights,
            charge=request.watch_charge(stream),
            wants_leader=needs_leader,
        )
        # If the token's permissions change, the ranges of all watches are authorized again.
        request.permitted = watching.ranges
        # The task that reads requests starts one loop iteration later, when the client's next write may
        # already be applied. Note the current revision, so that the first watches still report that write.
        arrived_at = request.service.machine.revision if stream.has_unread else None
        listening = self._pipeline.spawn(_read_requests(watching, stream, arrived_at))
        try:
            await _send_responses(watching, stream)
        finally:
            listening.cancel()

    async def _observe(self, stream: Stream) -> None:
        """Serves `Observe`, which takes one request and streams responses. They begin once the client has
        ended its side of the stream."""
        payload = b""
        async for message in _messages(stream):
            payload = message
        request = await self._open(stream)
        request.touched = request.access_control.begin_audit(request.route, None, {})
        try:
            leaders = locks.observe(request, _decode(LeaderRequest, payload))
        except Forbidden as error:
            audit_denial(request, error)
            raise
        audit_keys(request, 200)
        await request.read_barrier(LINEARIZABLE)  # A node that is cut off fails here, before the headers.
        stream.begin(200, GRPC_CONTENT_HEADERS)
        async for response in leaders:
            await stream.write(grpc.framed(response.SerializeToString()))

    async def _watch_health(self, stream: Stream) -> None:
        """Reports each change of the node's availability. Clients send no calls while it is NOT_SERVING."""
        needs_quorum = False
        async for message in _messages(stream):
            needs_quorum = _needs_quorum(_decode(HealthCheckRequest, message))
        availability = self._calls.server.availability
        stream.begin(200, GRPC_CONTENT_HEADERS)
        if needs_quorum:
            await _report_partitions(availability, stream)
        elif availability.state != "stopping":
            await stream.write(_SERVING)
            await availability.wait_while("serving", "cut_off")
        await asyncio.sleep(STOP_REPORT_DELAY_S)
        await stream.write(_NOT_SERVING)
        raise Draining("this node is shutting down")


def _needs_quorum(request: HealthCheckRequest) -> bool:
    """Whether a health watch reports partitions. As in etcd, the default service does not: without a quorum,
    its clients would avoid every node, and lose their serializable reads."""
    match request:
        case HealthCheckRequest(service="quorum"):
            return True
        case HealthCheckRequest(service=""):
            return False
    # With etcd's SERVICE_UNKNOWN, the client would use no node at all. This status makes it continue without
    # health checks.
    raise NotImplementedHere('unknown health service; use "quorum" or an empty name')


async def _report_partitions(availability: Availability, stream: Stream) -> None:
    """Returns when the node is stopping."""
    # A watch with a deadline ends anyway. The watches by which gRPC routes calls have none.
    cut_off_s = CUT_OFF_WATCH_S if stream.received.timeout is None else None
    while (state := availability.state) != "stopping":
        await stream.write(_SERVING if state == "serving" else _NOT_SERVING)
        try:
            async with asyncio.timeout(None if state == "serving" else cut_off_s):
                await availability.wait_while(state)
        except TimeoutError:
            raise NoLeader("this node cannot reach a leader") from None


async def _read_requests(watching: WatchStream, stream: Stream, arrived_at: int | None) -> None:
    """`arrived_at` is the revision at which the first requests arrived, if they are waiting already. A client
    that half-closes the stream still gets the events of its remaining watches."""
    try:
        async for batch in _message_batches(stream, stream.read):
            for message in batch:
                watching.handle(_decode(WatchRequest, message), arrived_at)
                await watching.queue.wait_for_room()
            arrived_at = None
        watching.end_requests()
    except RaftkvError as error:
        watching.end(error.bare())
    except StreamEnded:
        return  # the responding task is cancelled


async def _send_responses(watching: WatchStream, stream: Stream) -> None:
    """Responses that are ready together share a frame, which saves time here and in the client."""
    unsent = b""
    async with aclosing(watching.responses()) as responses:
        async for response in responses:
            unsent += grpc.framed(response)
            if len(unsent) >= PAYLOAD_BYTES_MAX or not watching.queue.has_more:
                await stream.write(unsent)
                unsent = b""


async def _renew_batch(request: Request, batch: list[bytes]) -> list[bytes]:
    """Returns a framed response for each request."""
    requests = [_decode(LeaseKeepAliveRequest, message) for message in batch]
    request.restart_deadline(request.timeout_s)
    try:
        responses = await leases.keep_alive_batch(request, requests)
    except Forbidden as error:
        audit_denial(request, error)
        raise
    return [grpc.framed(message.SerializeToString()) for message in responses]


def _decode(kind: type[M], message: bytes) -> M:
    try:
        return kind.FromString(message)
    except DecodeError as error:
        raise BadRequest(f"a message of the stream is not a {kind.DESCRIPTOR.name} ({error})") from error


async def _message_batches(
    stream: Stream, read: Callable[[], Awaitable[bytes]]
) -> AsyncIterator[list[bytes]]:
    """Yields the messages that have arrived together. Raises BadRequest, NotImplementedHere, StreamEnded."""
    too_large = partial(BadRequest, f"a message on this stream may have at most {STREAMED_BYTES_MAX} bytes")
    rest = b""
    while data := await read():
        messages, rest = grpc.split_messages(rest + data, STREAMED_BYTES_MAX)
        batch: list[bytes] = []
        inflated = 0
        for message, compressed in messages:
            if not compressed:
                batch.append(message)
                continue
            batch.append(grpc.decompress(message, encoding_of(stream), STREAMED_BYTES_MAX, too_large))
            inflated += len(batch[-1])
            if inflated > LONG_BYTES:  # Otherwise one read could inflate to a hundred megabytes.
                yield batch
                batch, inflated = [], 0
        if batch:
            yield batch


async def _messages(stream: Stream) -> AsyncIterator[bytes]:
    async for batch in _message_batches(stream, stream.read):
        for message in batch:
            yield message
