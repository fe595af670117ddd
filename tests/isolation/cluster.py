"""Three nodes with both APIs, tokens, an audit log and offloaded values.

They share one state machine instead of running consensus. So two clusters that get the same requests have
the same revisions and lease ids, and a seed can be replayed.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import warnings
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing
from typing import Any, NamedTuple
from unittest.mock import patch

import aiohttp
import grpc.aio
from google.protobuf.json_format import MessageToDict, ParseDict

from raftkv.access.audit import Audit
from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.errors import HTTP_STATUS, Code
from raftkv.api.etcd.methods import OBSERVE, WATCH
from raftkv.api.pipeline.authorization import authorize_forwarded
from raftkv.config.limits import Limits
from raftkv.errors import Draining
from raftkv.kv.history.bounds import Window
from raftkv.kv.operations import (
    Command,
    CreateToken,
    MakeHistoryLast,
    Put,
    SetPrefixQuota,
    SetRole,
    SetTokenQuota,
)
from raftkv.kv.operations.values import (
    Move,
    MoveValues,
    PutReference,
    ReserveObject,
    SetValueMode,
    TrimHistory,
)
from raftkv.kv.quotas import PrefixQuota, TokenQuota
from raftkv.kv.tokens import Grant, RangeRole, Role
from raftkv.model import Reference
from raftkv.net.tls.credentials import Security
from raftkv.raft.protocol import PROTOCOL
from raftkv.raft.requests.first_commands import first_command
from raftkv.service.writes.dispatch import NODE_OWNER
from tests.contract.cold_values import CLUSTER, Store
from tests.contract.conftest import Node, start_node
from tests.contract.http2 import Http2
from tests.contract.plain import Http
from tests.contract.tokens import SampleToken, make_token
from tests.isolation.calls import NODES, RPCS, VALUE_BYTES_MAX, Call
from tests.isolation.teams import LARGE_BYTES, OFFLOADED_BYTES, TTL_MS, Team, initial_writes
from tests.support.waiting import HANG_S, until


class Response(NamedTuple):
    status: int
    headers: dict[str, str]
    body: Any


class AuditRecords(list):
    """Stands in for the audit file, and keeps the fields of each `data_access` event."""

    failure, is_full, add = "", False, list.append

    def access_line(self, who: str, what: str, **fields: Any) -> dict[str, Any]:
        return fields

    def handle(self, record: object) -> None:
        """Other events have no keys."""


class Cluster:
    def __init__(self, token: SampleToken) -> None:
        self.audit = AuditRecords()
        self._token = token
        self._store = Store(cache_bytes_max=0)
        self._nodes: dict[str, Node] = {}

    async def start(self, stack: AsyncExitStack) -> None:
        limits = Limits(value_bytes_max=VALUE_BYTES_MAX, timeout_seconds=30)
        for number, role in enumerate(NODES, 1):
            node = self._nodes[role] = await start_node(
                limits,
                f"n{number}",
                values=self._store.values,
                security=Security(auth="tokens"),
                other=etcd_api(),
                audit=Audit(file=self.audit, recorded="all"),
            )
            stack.push_async_callback(node.api.close)
        self._leader, forwarding, relaying = self._nodes.values()
        self.machine = self._leader.consensus.machine
        for node in (forwarding, relaying):
            node.consensus.machine = self.machine
            node.consensus.follow("n1", "http://n1.invalid")
            node.consensus.connect(self._leader.consensus)
            self._leader.consensus.on_applied(node.service.watches.applied)
        forwarding.consensus.forwards_writes, forwarding.consensus.forward_soon = True, self._forward

    def _forward(self, command: Command, done: Any, *, deadline: float, owner: str) -> None:
        leader = self._leader
        if owner != NODE_OWNER:
            authorize_forwarded(leader.service, leader.api.access_control.guard, owner, command)
        leader.consensus.propose_soon([command], done, deadline=deadline)

    def fill(self, team: Team, seed: int, *, is_busy: bool) -> None:
        other = make_token(("admin", b"hr/"), name=f"hr-{is_busy}").record
        commands = (
            first_command(CLUSTER, 1_767_225_600_000, Window(10**6, 1 << 30, TTL_MS), None, PROTOCOL),
            MakeHistoryLast(),
            SetValueMode("on"),
            SetRole(RangeRole("team", (), team.ranges)),
            SetRole(Role("hr" if is_busy else "web", (Grant("read", b"hr/private"),))),
            CreateToken(self._token.record),
            CreateToken(other),
            SetTokenQuota(other.id, TokenQuota(1 + is_busy, None)),
            SetPrefixQuota(b"hr/", PrefixQuota(None, 10_000 + is_busy)),
            SetPrefixQuota(b"shop/", PrefixQuota(None, 10_000)),
            *initial_writes(team, seed, is_busy=is_busy),
        )
        for number, command in enumerate(commands):
            self._index = self.machine.applied_index + 1  # Extra commands share it, so the logs stay aligned.
            if number == len(commands) * 2 // 3:
                self._offload()
            if isinstance(command, Put) and len(command.value) == LARGE_BYTES:
                self._apply(PutReference.of_put(command, self._stored(command.value)))
            else:
                self._apply(command)
        self._leader.consensus.deadlines.entries_applied()

    def _apply(self, command: Command) -> Any:
        result = self.machine.apply(self._index, 0, command).result
        assert not result.failed, result
        return result

    def _stored(self, value: bytes) -> Reference:
        number = self._apply(ReserveObject(len(value), TTL_MS)).object
        self._store.objects.write(number, value)
        return Reference(number, 0, len(value), hashlib.sha256(value).digest())

    def _offload(self) -> None:
        self._apply(TrimHistory(self.machine.revision))  # A value can move only once it has left the history.
        for item in list(self.machine.scan_page(b"", None, self.machine.keys).items()):
            if item.size == OFFLOADED_BYTES:
                stored = self._stored(item.value)
                move = Move(item.key, item.mod_revision, 0, item.size, stored.digest)
                assert self._apply(MoveValues(stored.object, item.size, (move,))).count == 1

    async def send(self, call: Call) -> Response:
        self.audit.clear()
        self._leader.consensus.log_time_ms += 1  # A renewal then changes its lease.
        async with asyncio.timeout(HANG_S):
            if call.is_multiplexed and (response := await self._send_multiplexed(call)):
                return response
            return await (self._send_native(call) if call.message is None else self._send_rpc(call))

    async def _send_multiplexed(self, call: Call) -> Response | None:
        """Returns None if the node declines the call."""
        inner = {"method": call.method, "target": call.target, "headers": call.headers}
        body = json.dumps({"requests": [inner | {"body": base64.b64encode(call.body or b"").decode()}]})
        outer = Call("multiplex", call.node, call.is_http2, "POST", "/v1/multiplex", body.encode())
        (line,) = (await self._send_native(outer)).body
        return Response(line["status"], line["headers"], line["body"]) if "status" in line else None

    async def _send_native(self, call: Call) -> Response:
        node = self._nodes[call.node]
        http = (Http2 if call.is_http2 else Http)("127.0.0.1", node.api.port)
        watches, streams = node.service.watches, node.api.watch_streams

        async def changed_already(ranges: Any, after: int, **_: object) -> bool:
            """Nothing is written during a request, so a long poll need not wait for its timeout."""
            return any(part.within(*keys) for part in self.machine.history.after(after) for keys in ranges)

        with patch.object(watches, "changed", changed_already):
            sent = asyncio.create_task(
                http(call.method, call.target, call.body, self._token.headers | call.headers)
            )
            if call.route == "watch":  # It is ended once it has caught up.
                await until(lambda: sent.done() or any(watches.reached(each._feed, each) for each in streams))
                for stream in list(streams):
                    stream.fail(Draining("the test has seen enough"))
            reply = await sent
        body = _decoded(reply.body)
        if call.route == "multiplex" and reply.status == 200:
            body.sort(key=lambda line: line["index"])
            for line in body:
                line["body"] = _decoded(base64.b64decode(line.get("body", "")))
                fields = (field.split(": ", 1) for field in line.get("headers", "").splitlines())
                line["headers"] = {name.lower(): value for name, value in fields}
        return Response(reply.status, dict(reply.headers), body)

    async def _send_rpc(self, call: Call) -> Response:
        """Returns the same form for gRPC and the gateway."""
        rpc, messages = RPCS[call.route], []
        requests = [call.message, *[pb.WatchRequest(progress_request={})] * (rpc.path == WATCH)]
        transport = self._over_grpc if call.target == rpc.path else self._over_gateway
        async with aclosing(transport(call, requests)) as responses:
            async for message in responses:
                if isinstance(message, Response):
                    return message
                if rpc.path == WATCH and message.events:  # The timing decides how events are batched.
                    messages += message.events
                    continue
                messages.append(message)
                if rpc.path == OBSERVE or (rpc.path == WATCH and message.watch_id == -1):
                    break
        is_denied = rpc.path == WATCH and messages[0].canceled
        return Response(403 if is_denied else 200, {}, list(map(_fields, messages)))

    async def _over_grpc(self, call: Call, requests: list) -> AsyncIterator[Any]:
        rpc = RPCS[call.route]
        async with grpc.aio.insecure_channel(f"127.0.0.1:{self._nodes[call.node].api.port}") as channel:
            method = channel.stream_stream(rpc.path, rpc.request.SerializeToString, rpc.response.FromString)
            try:
                async for message in method(iter(requests), metadata=[("token", self._token.text)]):
                    yield message
            except grpc.aio.AioRpcError as error:
                yield _rpc_error(error.code().value[0], error.details())

    async def _over_gateway(self, call: Call, requests: list) -> AsyncIterator[Any]:
        url = f"http://127.0.0.1:{self._nodes[call.node].api.port}{call.target}"
        body = "".join(json.dumps(MessageToDict(each)) for each in requests)
        async with aiohttp.request(
            "POST", url, data=body, headers=self._token.headers, read_bufsize=1 << 24
        ) as response:
            async for line in response.content:
                document = json.loads(line)
                if "error" in document:
                    error = document if "code" in document else document["error"]
                    yield _rpc_error(error.get("code") or error["grpc_code"], error["message"])
                else:
                    yield _parse(document.get("result", document), RPCS[call.route].response())


def _rpc_error(code: int, message: str) -> Response:
    # etcd has no code for the errors of elections, and they must not count as failures of the server.
    return Response(409 if message.startswith("election:") else HTTP_STATUS[Code(code)], {}, message)


def _fields(value: Any) -> Any:
    """Converts a protobuf message to dictionaries. Unlike in its JSON form, bytes stay readable."""
    if hasattr(value, "ListFields"):
        return {field.name: _fields(each) for field, each in value.ListFields()}
    return value if isinstance(value, bytes | str | int) else list(map(_fields, value))


def _decoded(body: bytes) -> Any:
    try:
        return [json.loads(line) for line in body.splitlines()]
    except ValueError:
        return body


def _parse(document, message):
    with warnings.catch_warnings():  # protobuf decodes standard Base64 as URL-safe, and Python 3.15 warns.
        warnings.filterwarnings("ignore", "invalid character", FutureWarning)
        return ParseDict(document, message)
