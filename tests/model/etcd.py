"""The model's operations in etcd's API, over gRPC and over the JSON gateway."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections import defaultdict, deque
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing, suppress
from random import Random
from typing import Any

from google.protobuf.json_format import MessageToDict, ParseDict
from msgspec.json import decode, encode

from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.errors import STALE_MEMBER
from tests.campaigns.plain_http import NoResponse, NotSent
from tests.model import store
from tests.model.grpc import Channel, GrpcError, Stream
from tests.model.history import Event, Failure, Message, Response, Violation, Watch
from tests.model.protocol import Attempt, Cluster, Protocol, address_of
from tests.model.store import Item, Operation, Range, Result

# The name of a request -> its gRPC method, and its path in the gateway.
METHODS = {
    "Range": ("/etcdserverpb.KV/Range", "/v3/kv/range"),
    "RangeStream": ("/etcdserverpb.KV/RangeStream", ""),
    "Put": ("/etcdserverpb.KV/Put", "/v3/kv/put"),
    "DeleteRange": ("/etcdserverpb.KV/DeleteRange", "/v3/kv/deleterange"),
    "Txn": ("/etcdserverpb.KV/Txn", "/v3/kv/txn"),
    "Compaction": ("/etcdserverpb.KV/Compact", "/v3/kv/compaction"),
    "LeaseGrant": ("/etcdserverpb.Lease/LeaseGrant", "/v3/lease/grant"),
    "LeaseRevoke": ("/etcdserverpb.Lease/LeaseRevoke", "/v3/lease/revoke"),
    "LeaseKeepAlive": ("/etcdserverpb.Lease/LeaseKeepAlive", "/v3/lease/keepalive"),
    "Lock": ("/v3lockpb.Lock/Lock", "/v3/lock/lock"),
    "Campaign": ("/v3electionpb.Election/Campaign", "/v3/election/campaign"),
    "Unlock": ("/v3lockpb.Lock/Unlock", "/v3/lock/unlock"),
    "Watch": ("/etcdserverpb.Watch/Watch", "/v3/watch"),
}
# etcd has no errors for values in the store. Maps part of a message to (code, is the outcome unknown).
STORE_ERRORS = {
    "the write was committed": ("result_unavailable", True),
    "mirror of the backup store": ("value_lost", False),
    "mirror of the store": ("value_lost", False),
    "the backup store": ("store_unavailable", False),
    "the store": ("store_unavailable", False),
}
REJECTIONS = {
    "etcdserver: mvcc: required revision has been compacted": "compacted",
    "etcdserver: requested lease not found": "lease_not_found",
}
NOT_APPLIED = {
    "etcdserver: no leader": "no_leader",
    STALE_MEMBER: "no_leader",
    "etcdserver: too many requests": "overloaded",
    "etcdserver: mvcc: database space exceeded": "no_room",
    "etcdserver: server stopped": "draining",
    "etcdserver: lease already exists": "lease_exists",
    "etcdserver: invalid auth token": "unauthenticated",
    "etcdserver: permission denied": "forbidden",
}
UNKNOWN = {"etcdserver: request timed out": "timeout", "etcdserver: leader changed": "leader_changed"}
ALL_WATCHES = -1  # The watch ID of a response to a progress request.


class Etcd(Protocol):
    def supports(self, operation: Operation) -> bool:
        match operation:
            case store.Transaction(compares, success, failure):
                has_numbers = any(compare.is_numeric for compare in compares)
                return not has_numbers and all(map(self.supports, success + failure))
            case store.Delete(limit=limit):
                return not limit
            case store.Lock(ttl_s=ttl_s):
                return not ttl_s
        unknown = store.Append | store.Increment | store.Replace | store.Fenced | store.ListChanges
        return not isinstance(operation, unknown | store.Enqueue)

    async def request(self, operation: Operation, attempt: Attempt) -> Response:
        request: Any = _request(operation)
        if isinstance(operation, store.Lock) and self._rng.random() < 0.3:  # An election is a lock.
            request = pb.CampaignRequest(name=request.name, lease=request.lease)
        name = type(request).__name__.removesuffix("Request")
        try:
            response = await self._call(name, request, attempt)
        except GrpcError as error:
            return Response({"rejected": _rejection(error)})
        if isinstance(operation, store.Step):
            return Response(_result(operation, response), response.header.revision)
        if isinstance(operation, store.KeepAlive) and response.TTL <= 0:
            return Response({"rejected": "lease_not_found"})
        if name == "Campaign":
            return Response({"key": response.leader.key.decode(), "token": response.leader.rev})
        if name == "Lock":
            return Response({"key": response.key.decode()})
        return Response({}, response.header.revision if isinstance(operation, store.Revoke) else None)

    async def watch(self, node: str, watches: Sequence[Watch]) -> AsyncGenerator[tuple[Watch, Message], None]:
        requests = [self._watch_request(watch) for watch in watches]
        uncreated, active = deque(watches), dict[int, Watch]()
        fragments: list[Event] = []
        try:
            async with aclosing(self._watch(node, requests)) as responses:
                async for response in responses:
                    revision = response.header.revision
                    if response.canceled and not response.compact_revision:
                        raise GrpcError(0, response.cancel_reason)
                    if response.created:
                        active[response.watch_id] = uncreated.popleft()
                        yield active[response.watch_id], Message("start", revision)
                    elif response.canceled:
                        yield active.pop(response.watch_id), Message("compacted")
                    elif response.events:
                        fragments += map(_event, response.events)
                        if not response.fragment:
                            events, fragments = fragments, []
                            yield active[response.watch_id], Message("events", events[-1].revision, events)
                    else:
                        ids = list(active) if response.watch_id == ALL_WATCHES else [response.watch_id]
                        for id in ids:
                            yield active[id], Message("progress", revision)
        except GrpcError as error:
            raise Violation("error", f"a watch was rejected: {_rejection(error)}") from error

    def _watch_request(self, watch: Watch) -> pb.WatchRequest:
        create = pb.WatchCreateRequest(
            **_range(watch.keys),
            start_revision=0 if watch.after is None else watch.after + 1,
            prev_kv=watch.previous,
            progress_notify=self._rng.random() < 0.7,
            fragment=self._rng.random() < 0.5,
        )
        if watch.only:
            create.filters.append(create.NODELETE if watch.only == "put" else create.NOPUT)
        return pb.WatchRequest(create_request=create)

    @abstractmethod
    async def _call(self, name: str, request: Any, attempt: Attempt) -> Any:
        """Raises GrpcError, NotSent or NoResponse."""

    @abstractmethod
    def _watch(
        self, node: str, requests: list[pb.WatchRequest]
    ) -> AsyncGenerator[pb.WatchResponse, None]: ...


class Gateway(Etcd):
    async def _call(self, name: str, request: Any, attempt: Attempt) -> Any:
        headers = {"Raftkv-Route": "forward"}  # etcd's clients follow no redirects.
        response = await self.http(attempt, "POST", METHODS[name][1], headers, encode(MessageToDict(request)))
        return _from_json(response.body, getattr(pb, f"{name}Response")())

    async def _watch(
        self, node: str, requests: list[pb.WatchRequest]
    ) -> AsyncGenerator[pb.WatchResponse, None]:
        (request,) = requests
        body = encode(MessageToDict(request))
        async with aclosing(self._lines(node, "POST", METHODS["Watch"][1], {}, body)) as lines:
            async for _, line in lines:
                yield _from_json(line, pb.WatchResponse())


class Grpc(Etcd):
    """As in etcd's Go client, all calls to a node share one connection, and all keepalives one stream."""

    watches_max = 3

    def __init__(self, cluster: Cluster, rng: Random) -> None:
        super().__init__(cluster, rng)
        self.outlasts_goaway = False  # Only for one call at a time: no new call may follow a GOAWAY.
        self._channels: dict[str, Channel] = {}
        self._keepalives: dict[Channel, KeepAlives] = {}

    @property
    def received_goaway(self) -> bool:
        return any(channel.goaway is not None for channel in self._channels.values())

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()

    async def _call(self, name: str, request: Any, attempt: Attempt) -> Any:
        channel = stream = None
        if name == "Range" and not (request.sort_order or request.sort_target) and self._rng.random() < 0.3:
            name = "RangeStream"
        try:
            async with asyncio.timeout(attempt.abandon_after_s):
                channel = await self._channel(attempt.node)
                if name == "LeaseKeepAlive":
                    return await self._keep_alive(channel, request)
                stream = self._open(channel, name, {"grpc-timeout": f"{int(attempt.timeout_s * 1000)}m"})
                stream.send(request.SerializeToString(), last=True)
                messages = []
                while (message := await stream.receive()) is not None:
                    messages.append(message)
                if name == "RangeStream":  # Parsing as ResponseOp merges the messages.
                    return pb.ResponseOp.FromString(b"".join(messages)).response_range
                (message,) = messages
                return getattr(pb, f"{name}Response").FromString(message)
        except OSError as error:  # TimeoutError is one.
            if channel is None:
                raise NotSent(repr(error)) from error
            if stream is None or self._rng.random() < 0.5:
                channel.close()
            else:
                stream.cancel()
            if stream is None:
                raise NoResponse(repr(error)) from error
            raise NoResponse(
                repr(error), has_head=stream.has_head, is_held_by_window=stream.is_held_by_window
            ) from error

    async def _keep_alive(self, channel: Channel, request: pb.LeaseKeepAliveRequest) -> Any:
        if channel not in self._keepalives or self._keepalives[channel].reader.done():
            self._keepalives[channel] = KeepAlives(self._open(channel, "LeaseKeepAlive", {}))
        return await self._keepalives[channel].send(request)

    async def _watch(
        self, node: str, requests: list[pb.WatchRequest]
    ) -> AsyncGenerator[pb.WatchResponse, None]:
        stream = timer = None

        def request_progress(stream: Stream) -> None:
            nonlocal timer
            with suppress(ConnectionError):
                stream.send(pb.WatchRequest(progress_request={}).SerializeToString())
                timer = loop.call_later(self._rng.expovariate(1 / interval_s), request_progress, stream)

        loop, interval_s = asyncio.get_running_loop(), self._cluster.pace * self._rng.choice((0.1, 1.0))
        try:
            stream = self._open(
                await self._channel(node), "Watch", self._rng.choice(({}, {"hasleader": "true"}))
            )
            for request in requests:
                stream.send(request.SerializeToString())
            request_progress(stream)
            while (message := await stream.receive()) is not None:
                yield pb.WatchResponse.FromString(message)
            raise Violation("watch", "the stream ended with OK, after which etcd's clients don't resume it")
        except OSError as error:
            raise NoResponse(repr(error)) from error
        finally:
            if timer is not None:
                timer.cancel()
            if stream is not None:
                stream.cancel()

    async def _channel(self, node: str) -> Channel:
        if node not in self._channels or self._channels[node].closed:
            window_bytes = self._rng.choice((200, 1 << 16))
            channel = await Channel.connect(
                address_of(node), self._cluster.tls("h2"), window_bytes, outlasts_goaway=self.outlasts_goaway
            )
            if node in self._channels and not self._channels[node].closed:
                channel.close()  # Another task was faster.
            else:
                self._channels[node] = channel
        return self._channels[node]

    def _open(self, channel: Channel, name: str, metadata: dict[str, str]) -> Stream:
        return channel.open(METHODS[name][0], metadata | ({"token": self.token} if self.token else {}))


class KeepAlives:
    """One LeaseKeepAlive stream. Requests don't wait for the responses to earlier ones."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._waiting: dict[int, deque[asyncio.Future[Any]]] = defaultdict(deque)
        self.reader = asyncio.create_task(self._read())

    async def send(self, request: pb.LeaseKeepAliveRequest) -> Any:
        self._stream.send(request.SerializeToString())
        future = asyncio.get_running_loop().create_future()
        self._waiting[request.ID].append(future)
        return await future

    async def _read(self) -> None:
        error: Exception = ConnectionError("the stream has ended")
        try:
            while (message := await self._stream.receive()) is not None:
                response = pb.LeaseKeepAliveResponse.FromString(message)
                if not (future := self._waiting[response.ID].popleft()).done():
                    future.set_result(response)
        except (GrpcError, ConnectionError) as ended:
            error = ended
        for futures in self._waiting.values():
            for future in futures:
                if not future.done():
                    future.set_exception(error)


def _request(operation: Operation) -> Any:
    match operation:
        case store.Get(keys, limit, order, descending, revision, stale):
            return pb.RangeRequest(
                **_range(keys),
                limit=limit,
                sort_target=_TARGETS[order],
                sort_order="DESCEND" if descending else "NONE" if order == "key" else "ASCEND",
                revision=revision,
                serializable=stale,
            )
        case store.Put(key, value, lease, previous):
            return pb.PutRequest(key=key.encode(), value=value.encode(), lease=lease, prev_kv=previous)
        case store.Delete(keys, _, previous):
            return pb.DeleteRangeRequest(**_range(keys), prev_kv=previous)
        case store.Transaction(compares, success, failure):
            return pb.TxnRequest(
                compare=map(_compare, compares), success=_steps(success), failure=_steps(failure)
            )
        case store.Grant(lease, ttl_s):
            return pb.LeaseGrantRequest(ID=lease, TTL=ttl_s)
        case store.KeepAlive(lease):
            return pb.LeaseKeepAliveRequest(ID=lease)
        case store.Revoke(lease):
            return pb.LeaseRevokeRequest(ID=lease)
        case store.Lock(name, lease):
            return pb.LockRequest(name=name.encode(), lease=lease)
        case store.Unlock(name, lease):
            return pb.UnlockRequest(key=store.claim_key(name, lease).encode())
        case store.Compact(revision):
            return pb.CompactionRequest(revision=revision)
    raise ValueError(operation)


_TARGETS = {
    "key": "KEY",
    "value": "VALUE",
    "version": "VERSION",
    "create_revision": "CREATE",
    "mod_revision": "MOD",
}
_STEPS = {store.Get: "range", store.Put: "put", store.Delete: "delete_range", store.Transaction: "txn"}


def _range(keys: Range) -> dict[str, Any]:
    return {"key": keys.start.encode(), "range_end": b"" if keys.is_key else keys.end.encode()}


def _compare(compare: store.Compare) -> pb.Compare:
    value = compare.value.encode() if isinstance(compare.value, str) else compare.value
    result = {"==": "EQUAL", "<": "LESS", ">": "GREATER"}[compare.operator]
    return pb.Compare(
        **_range(compare.keys) | {compare.field: value}, target=_TARGETS[compare.field], result=result
    )


def _steps(steps: Sequence[store.Step]) -> Iterator[pb.RequestOp]:
    return (pb.RequestOp(**{f"request_{_STEPS[type(step)]}": _request(step)}) for step in steps)


def _result(step: store.Step, response: Any) -> Result:
    match step:
        case store.Get():
            return {"items": list(map(_item, response.kvs)), "count": response.count, "more": response.more}
        case store.Put(previous=True):
            return {"previous": _item(response.prev_kv) if response.HasField("prev_kv") else None}
        case store.Delete(previous=previous):
            items = {"previous": list(map(_item, response.prev_kvs))} if previous else {}
            return {"deleted": response.deleted, **items}
        case store.Transaction(_, success, failure):
            pairs = zip(success if response.succeeded else failure, response.responses, strict=True)
            results = [
                _result(step, getattr(result, f"response_{_STEPS[type(step)]}")) for step, result in pairs
            ]
            return {"succeeded": response.succeeded, "responses": results}
    return {}


def _item(kv: pb.KeyValue) -> Item:
    return Item(kv.key.decode(), kv.value.decode(), kv.create_revision, kv.mod_revision, kv.version, kv.lease)


def _event(event: pb.Event) -> Event:
    item = _item(event.kv) if event.type == event.PUT else None
    previous = _item(event.prev_kv) if event.HasField("prev_kv") else None
    return Event(event.kv.mod_revision, event.kv.key.decode(), item, previous)


def _from_json(text: bytes, message: Any) -> Any:
    body = decode(text)
    if "error" in body:
        error = body["error"] if isinstance(body["error"], dict) else body  # A stream nests its error.
        raise GrpcError(error.get("code", 0), error["message"])
    return ParseDict(body.get("result", body), message)


def _rejection(error: GrpcError) -> str:
    """Returns the result that an error stands for. Raises Failure if it has none."""
    if error.message in REJECTIONS:
        return REJECTIONS[error.message]
    for fragment, (code, unknown) in STORE_ERRORS.items():
        if fragment in error.message:
            raise Failure(code, unknown=unknown)
    if error.message not in NOT_APPLIED | UNKNOWN:
        raise Violation("error", f"a correct request got {error!r}")
    raise Failure((NOT_APPLIED | UNKNOWN)[error.message], unknown=error.message in UNKNOWN)
