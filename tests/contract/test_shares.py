"""Tokens that fill a limit on requests in flight are refused, while other tokens and probes get through."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from random import Random

import pytest

from raftkv.config.limits import Limits
from raftkv.errors import Overloaded
from raftkv.kv.operations import Put
from raftkv.kv.tokens import TOKENS_MAX
from raftkv.net.tls.credentials import Security
from raftkv.raft.engine_setup import EngineSettings
from raftkv.service import locks
from raftkv.service.shares import BYTES_DIVISOR, Shares
from raftkv.system.clock import deadline_in
from tests.contract.conftest import Node, start_node
from tests.contract.plain import Http, request
from tests.contract.tokens import install_token, make_token, revoke
from tests.support.seeds import sample
from tests.support.waiting import HANG_S, until

LIMIT = 8


@asynccontextmanager
async def two_teams(**limits: int) -> AsyncIterator[tuple[Node, Http, Http]]:
    node = await start_node(replace(Limits(), **limits), security=Security(auth="tokens"))
    tokens = (install_token(make_token(("admin", b"")), node) for _ in range(2))
    noisy, quiet = (replace(node.http, headers=tuple(token.headers.items())) for token in tokens)
    try:
        yield node, noisy, quiet
    finally:
        await node.close()


@pytest.mark.parametrize(
    ("limits", "target", "size"),
    [
        ({"writes_in_flight_max": LIMIT}, "/v1/kv/k", 1),
        ({"write_bytes_in_flight_max": LIMIT * 10_100}, "/v1/kv/k", 10_000),
        ({"write_bytes_in_flight_max": LIMIT * 10_500}, "/v1/kv/k?prev=true", 1),
    ],
    ids=["writes", "bytes", "bytes of responses"],
)
async def test_a_flood_of_writes(limits: dict[str, int], target: str, size: int) -> None:
    async with two_teams(**limits) as (node, noisy, quiet):
        await quiet("PUT", "/v1/kv/k", bytes(10_000))
        node.consensus.hold()
        writes = [asyncio.create_task(noisy("PUT", target, bytes(size))) for _ in range(LIMIT)]
        await until(lambda: node.service.writes.in_flight == LIMIT)
        assert (await noisy("PUT", target, bytes(size))).status == 429
        writes.append(asyncio.create_task(quiet("PUT", target, bytes(size))))
        await until(lambda: writes[-1].done() or node.service.writes.in_flight > LIMIT)
        node.consensus.release()
        assert {(await write).status for write in writes} == {200}


async def test_without_tokens_reads_that_wait_for_a_revision_get_nobody_refused() -> None:
    node = await start_node(Limits(reads_in_flight_max=1))
    future = f"/v1/kv/k?min_revision={node.service.machine.revision + 1}&timeout=50s"
    waiting = asyncio.create_task(node.http("GET", future))
    await until(lambda: node.service.reads.in_flight == 1)
    assert (await node.http("GET", "/v1/kv/k")).status == 404
    await node.http("PUT", "/v1/kv/k", b"")
    assert (await waiting).status == 200
    await node.close()


async def test_a_flood_of_reads() -> None:
    async with two_teams(reads_in_flight_max=LIMIT) as (node, noisy, quiet):
        machine = node.service.machine
        future = f"/v1/kv/k?min_revision={machine.revision + 1}&timeout=50s"
        reads = [asyncio.create_task(noisy("GET", future)) for _ in range(LIMIT)]
        await until(lambda: node.service.reads.in_flight == LIMIT)
        for target, status in (("/v1/kv/k", 404), ("/v1/kv?prefix=", 200)):
            assert (await noisy("GET", target)).status == 429
            assert (await quiet("GET", target)).status == status
        assert (await node.http("GET", "/readyz")).status == 200
        await quiet("PUT", "/v1/kv/k", b"")
        await asyncio.gather(*reads)
        assert node.service.reads.in_flight == 0


async def test_floods_of_many_tokens_leave_room_for_another_team_a_probe_and_a_revocation(
    monkeypatch,
) -> None:
    monkeypatch.setattr(locks, "RECHECK_S", 0.01)
    async with two_teams(reads_in_flight_max=LIMIT, writes_in_flight_max=LIMIT) as (node, admin, quiet):
        service, future = node.service, "/v1/kv/a/k?min_revision=1000&timeout=50s"
        tokens = [install_token(make_token(("admin", b"a/")), node) for _ in range(2 * LIMIT)]
        node.consensus.hold()
        for token in tokens:
            write = partial(service.writes.write_soon, deadline=deadline_in(HANG_S), owner=token.record.id)
            with suppress(Overloaded):
                while True:
                    write([Put(b"a/k", b"")], lambda outcome: None)
        flood = service.writes.in_flight
        writes = [
            asyncio.create_task(quiet("PUT", "/v1/kv/k", b"")),
            asyncio.create_task(admin("DELETE", f"/v1/tokens/{tokens.pop().record.id}")),
        ]
        await until(lambda: any(write.done() for write in writes) or service.writes.in_flight == flood + 2)
        node.consensus.release()
        assert [(await write).status < 300 for write in writes] == [True, True]

        reads = []
        for token in tokens:
            while not reads or not reads[-1].done():
                count = service.reads.in_flight
                reads.append(asyncio.create_task(node.http("GET", future, None, token.headers)))
                await until(lambda count=count: reads[-1].done() or service.reads.in_flight > count)
            assert reads.pop().result().status == 429
        assert service.reads.in_flight > len(tokens)
        for http, target in ((quiet, "/v1/kv/k"), (admin, "/v1/tokens"), (node.http, "/readyz")):
            assert (await http("GET", target)).status == 200
        for token in tokens:
            revoke(token, node)
        assert {(await read).status for read in reads} == {401}


def ceiling(limit: int, divisor: int, owners: int) -> int:
    """The most that so many owners can hold together. The first one has the limit to itself."""
    return limit + sum(max(1, limit // divisor // count) for count in range(2, owners + 1))


@pytest.mark.parametrize("divisor", [1, BYTES_DIVISOR])
@pytest.mark.parametrize("seed", range(sample(20)))
def test_only_those_above_an_equal_share_are_refused_and_the_total_is_bounded(
    seed: int, divisor: int
) -> None:
    random = Random(seed)
    limit, owners = random.choice([1, 8, 40, 400]), random.choice([1, 2, 6, 60])
    shares, requests = Shares(limit, divisor), list[tuple[str, int]]()
    for _ in range(100):  # In each round, one owner floods, and then a few requests end.
        owner, size = f"token {random.randrange(owners)}", random.choice([1, 1, 3, 20])
        while size <= shares.available(owner, sum(taken for _, taken in requests)):
            shares.add(owner, size)
            requests.append((owner, size))
        held = Counter({owner: 0})
        for name, taken in requests:
            held[name] += taken
        assert limit - size < held.total() <= ceiling(limit, divisor, owners)
        assert held[owner] + size > max(1, limit / divisor / len(held))
        assert shares.available("", held.total()) == limit - held.total()
        random.shuffle(requests)
        for _ in range(min(len(requests), random.choice([0, 0, 1, 10]))):
            name, taken = requests.pop()
            shares.add(name, -taken)


def test_the_limits_of_the_engine_which_knows_no_tokens_are_not_reached_first() -> None:
    limits, engine, owners = Limits(), EngineSettings(), TOKENS_MAX + 1
    assert ceiling(limits.writes_in_flight_max, 1, owners) < engine.waiting_commands_max
    assert ceiling(limits.write_bytes_in_flight_max, BYTES_DIVISOR, owners) < engine.waiting_bytes_max


async def test_a_new_connection_is_not_another_caller() -> None:
    async with two_teams() as (node, one, other), one.connect() as first, one.connect() as second:
        await until(lambda: node.api.connections_open == 2)
        for connection, team in ((first, one), (second, one), (second, other)):
            connection.send(request("GET", "/v1/kv/a", team.headers))
            assert (await connection.reply()).status == 404
            assert node.api.has_several_callers() == (team is other)
