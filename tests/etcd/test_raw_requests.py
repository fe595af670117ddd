"""A node and a real etcd get the same bytes, through the gateway and over gRPC.

What etcd accepts must have the same result here. What it rejects must be rejected too, and change no key.
`test_gateway.py` has the forms that only raftkv accepts.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from io import BytesIO
from pathlib import Path
from random import Random
from typing import Any

import aiohttp
import grpc.aio
import pytest
from google.protobuf.json_format import MessageToJson, ParseDict
from google.protobuf.message import Message

from raftkv.access import secret
from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.api import etcd_api
from raftkv.config.limits import Limits
from tests.contract.conftest import start_node
from tests.etcd.comparison import PATHS, comparable, normalized
from tests.etcd.peers import ETCD, real_etcd
from tests.etcd.programs import newest
from tests.etcd.raw_requests import Raw, RawRequests
from tests.support.waiting import HANG_S

pytestmark = [
    pytest.mark.needs("etcd"),
    pytest.mark.parametrize("release", ["installed", pytest.param("newest", marks=pytest.mark.soak)]),
]

ROUNDS = {"installed": 10, "newest": 200}
REQUESTS = 100
EVERYTHING = etcd.RangeRequest(key=b"\0", range_end=b"\0")


class Server:
    def __init__(self, channel: grpc.aio.Channel, session: aiohttp.ClientSession) -> None:
        self.channel, self.session = channel, session

    async def send(self, raw: Raw) -> list[Any]:
        """Returns the responses, of which a rejected request has none."""
        kind = getattr(etcd, type(raw.meant).__name__.replace("Request", "Response"))
        if raw.is_json:
            async with self.session.post(raw.path, data=BytesIO(raw.body), headers=raw.headers) as response:
                lines = (await response.read()).splitlines() if response.status == 200 else []
            return [ParseDict(each.get("result", each), kind()) for each in map(json.loads, lines)]
        try:
            return [
                kind.FromString(
                    await self.channel.unary_unary(raw.path)(raw.body, metadata=raw.headers, timeout=HANG_S)
                )
            ]
        except grpc.aio.AioRpcError:
            return []


@asynccontextmanager
async def servers(folder: Path, release: str, operations_max: int = 128) -> AsyncIterator[list[Server]]:
    """Yields raftkv and etcd, in that order."""
    program = ETCD if release == "installed" else await asyncio.to_thread(newest, "etcd")
    limits = Limits(transaction_operations_max=operations_max, timeout_seconds=60)
    node = await start_node(limits, other=etcd_api())
    async with AsyncExitStack() as stack:
        stack.push_async_callback(node.api.close)
        enter = stack.enter_async_context
        ports = node.api.port, await enter(real_etcd(folder, program, f"--max-txn-ops={operations_max}"))
        yield [
            Server(
                await enter(grpc.aio.insecure_channel(f"127.0.0.1:{port}")),
                await enter(
                    aiohttp.ClientSession(f"http://127.0.0.1:{port}", timeout=aiohttp.ClientTimeout(HANG_S))
                ),
            )
            for port in ports
        ]


def over_grpc(message: Message, *metadata: tuple[str, str]) -> Raw:
    return Raw(message, PATHS[type(message)][0], message.SerializeToString(), metadata)


def in_json(message: Message, *headers: tuple[str, str]) -> Raw:
    return Raw(message, PATHS[type(message)][1], MessageToJson(message, indent=None).encode(), headers)


async def agree(both: list[Server], raw: Raw) -> list[Any]:
    """Returns etcd's responses."""
    results = [await server.send(raw) for server in both]
    ours, theirs = ([comparable(raw.meant, response) for response in result] for result in results)
    if ours != theirs:
        pytest.fail(
            f"{raw.path} {raw.headers} {raw.body!r:.2000}\nours:   {ours!s:.900}\ntheirs: {theirs!s:.900}"
        )
    return results[1]


async def test_sloppy_requests_have_the_same_results(tmp_path: Path, release: str) -> None:
    outcomes: Counter[tuple[bool, bool]] = Counter()
    async with servers(tmp_path, release) as both:
        for seed in range(ROUNDS[release]):
            requests = RawRequests(Random(seed), newest=release == "newest")
            for _ in range(REQUESTS):
                raw = requests.raw()
                responses = await agree(both, raw)
                outcomes[raw.is_json, bool(responses)] += 1
                if responses:
                    requests.learn(raw.meant, responses[0])
                else:
                    assert await agree(both, over_grpc(EVERYTHING))
    assert len(outcomes) == 4
    assert min(outcomes.values()) > outcomes.total() / 50


def puts(count: int, prefix: bytes = b"") -> list[etcd.RequestOp]:
    return [etcd.RequestOp(request_put={"key": b"%b/%d" % (prefix, number)}) for number in range(count)]


def nested(steps: list[etcd.RequestOp], depth: int = 1) -> etcd.RequestOp:
    return etcd.RequestOp(request_txn={"success": steps if depth == 1 else [nested(steps, depth - 1)]})


def at_the_limits() -> Iterator[tuple[Message, bool]]:
    """Yields requests, and whether each is accepted."""
    holds = etcd.Compare(key=b"absent")
    future = etcd.RequestOp(request_range={"key": b"a", "revision": 1 << 40})
    yield etcd.CompactionRequest(revision=0), True
    yield etcd.LeaseGrantRequest(ID=1, TTL=9_000_000_000), True
    yield etcd.LeaseGrantRequest(ID=2, TTL=9_000_000_001), False
    for excess in (0, 1):
        yield (
            etcd.TxnRequest(compare=[holds] * 128, success=puts(128), failure=puts(128 + excess)),
            not excess,
        )
        yield etcd.TxnRequest(compare=[holds] * (128 + excess)), not excess
        yield etcd.TxnRequest(success=[nested(puts(80 + excess), depth=48)]), not excess
        yield etcd.TxnRequest(success=[nested(puts(108 + excess, b"%d" % n)) for n in range(20)]), not excess
    yield etcd.TxnRequest(compare=[holds], success=puts(1), failure=[future]), True
    yield etcd.TxnRequest(compare=[holds], success=[*puts(1), future], failure=puts(1)), False
    yield etcd.CompactionRequest(revision=-1), False
    yield etcd.PutRequest(key=b"a"), True
    yield etcd.CompactionRequest(revision=6), True
    yield etcd.CompactionRequest(revision=0), False
    yield etcd.PutRequest(key=b"k" * 4096), True
    yield etcd.RangeRequest(key=b"k" * 100_000), True
    yield etcd.DeleteRangeRequest(key=b"k" * 100_000), True
    for size, fits in (((3 << 19) - 200, True), ((3 << 19) + 1, False)):
        yield etcd.PutRequest(key=b"large", value=b"v" * size), fits
        yield etcd.CampaignRequest(name=b"%d" % size, lease=1, value=b"v" * size), fits
    yield etcd.LockRequest(name=b"ends/", lease=1), True
    yield etcd.LockRequest(name=b"lock", lease=2), False
    yield etcd.RangeRequest(key=b"\0", range_end=b"\0", count_only=True), True


@pytest.mark.parametrize("spell", [over_grpc, in_json])
async def test_the_limits_are_the_same(tmp_path: Path, release: str, spell: Any) -> None:
    async with servers(tmp_path, release) as both:
        for number, (message, is_accepted) in enumerate(at_the_limits()):
            assert bool(await agree(both, spell(message))) == is_accepted, number


async def test_a_raised_limit_is_the_same(tmp_path: Path, release: str) -> None:
    deletes = [etcd.RequestOp(request_delete_range={"key": b"d%d" % number}) for number in range(5000)]
    async with servers(tmp_path, release, 10_000) as both:
        assert await agree(both, in_json(etcd.TxnRequest(success=deletes + puts(5000))))
        assert not await agree(both, over_grpc(etcd.TxnRequest(success=deletes + puts(5001))))


async def test_a_body_of_watch_requests_has_the_same_responses(tmp_path: Path, release: str) -> None:
    last = etcd.WatchRequest(create_request={"watch_id": 99})
    async with servers(tmp_path, release) as both:
        for seed in range(ROUNDS[release]):
            requests = RawRequests(Random(seed), newest=release == "newest")
            messages = [*(requests.watch_or_cancel() for _ in range(5)), last]
            body = ("", "\n", " ")[seed % 3].join(MessageToJson(each, indent=None) for each in messages)
            transcripts = []
            for server in both:
                async with server.session.post("/v3/watch", data=body) as response:
                    seen = [etcd.WatchResponse()]
                    while seen[-1].watch_id != 99:
                        result = json.loads(await response.content.readline())["result"]
                        seen.append(ParseDict(result, etcd.WatchResponse()))
                transcripts.append(list(map(normalized, seen)))
            assert transcripts[0] == transcripts[1], body


async def test_a_token_works_wherever_etcd_looks_for_it(
    tmp_path: Path, release: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(secret, "COST", secret.RANDOM_SECRET_COST)
    monkeypatch.setattr(secret, "BCRYPT_COST", 4)
    async with servers(tmp_path, release) as both:
        for server in both:
            for message in (
                etcd.AuthUserAddRequest(name="root", password="secret"),
                etcd.AuthUserGrantRoleRequest(user="root", role="root"),
                etcd.AuthEnableRequest(),
                etcd.AuthenticateRequest(name="root", password="secret"),
            ):
                (response,) = await server.send(in_json(message))
            for spell, name, *others in (
                (in_json, "Authorization"),
                (in_json, "Grpc-Metadata-Authorization"),
                (in_json, "Grpc-Metadata-Token"),
                (in_json, "Grpc-Metadata-Token", ("Authorization", "Basic cHJveHk6")),
                (over_grpc, "authorization"),
                (over_grpc, "authorization", ("authorization", "second")),
                (over_grpc, "token"),
                (over_grpc, "token", ("token", "second"), ("authorization", "third")),
            ):
                assert await server.send(spell(EVERYTHING, (name, response.token), *others)), name
                assert not await server.send(spell(EVERYTHING, (name, "wrong"), *others)), name
