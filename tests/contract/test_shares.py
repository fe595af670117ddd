"""A token that fills a limit on requests in flight is refused, while other tokens and probes get through."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from raftkv.config.limits import Limits
from raftkv.net.tls.credentials import Security
from raftkv.service.shares import Shares
from tests.contract.conftest import Node, start_node
from tests.contract.plain import Http
from tests.contract.tokens import install_token, make_token
from tests.waiting import until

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


def test_each_further_flood_gets_half_of_what_is_left_of_the_reserve() -> None:
    shares, taken = Shares(64), []
    for owner in "abcdef":
        taken.append(shares.room(owner, sum(taken)))
        shares.add(owner, taken[-1])
        assert shares.room(owner, sum(taken)) <= 0
    assert taken == [64, 8, 4, 2, 1, 0]
    assert shares.room("", 64) == 0
    shares.add("b", -8)
    assert shares.room("b", 64) == 8
