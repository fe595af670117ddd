"""One team's writes, keys and leases cost another team neither its readers nor its time."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from contextlib import aclosing

import pytest

from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.conversions import compacted_revision
from raftkv.client import Client, Compacted
from raftkv.kv.history.past import Past
from raftkv.kv.operations import Adopt, BeginTerm, Compact, GrantOwnedLease, LeasedPut, Put
from raftkv.service.lock_queue import Holders
from raftkv.service.reads.watch_start import WatchStart
from raftkv.system.clock import deadline_in
from tests.cluster.commands import run_text
from tests.contract.conftest import Node
from tests.contract.watches import LINES, watching
from tests.etcd.ledger import watch_stream
from tests.etcd.teams import admin, caller, client_of, node, shop

__all__ = ["admin", "caller", "node", "shop"]


async def write(node: Node, *commands) -> None:
    await asyncio.gather(*(node.service.write(each, deadline=deadline_in(60)) for each in commands))


async def erase_history(node: Node) -> None:
    for _ in range(15):
        await write(node, Put(b"search/log", b""))


@pytest.fixture
async def client(node: Node, shop) -> AsyncIterator[Client]:
    cluster = node.consensus.membership.cluster
    await write(node, BeginTerm(10, 1 << 20, 1 << 40, 0, isolates_in=cluster), Adopt(cluster, 0))
    async with client_of(node, shop) as client:
        yield client


async def test_every_reader_that_has_missed_nothing_goes_on(node: Node, client: Client, shop, caller) -> None:
    seen = (await client.put("shop/1", "hat")).revision
    await erase_history(node)
    await client.put("shop/2", "coat")
    for cursor in (seen, f"{seen}:1"):
        async with aclosing(client.watch(prefix="shop/", after=cursor)) as changes:
            assert (await anext(changes)).key == "shop/2"
    async with watching(node.http, f"prefix=shop/&initial=true&after={seen}", LINES | shop.headers) as mirror:
        assert "changes" in (await mirror.lines(1))[0]
    assert await client.changed("shop/", after=seen, timeout_s=30)
    assert (await client.get("shop/1", revision=seen)).value == b"hat"
    with pytest.raises(Compacted):
        await anext(client.watch(prefix="shop/", after=seen - 1))
    stream = watch_stream(caller, shop)
    await stream.write(etcd.WatchRequest(create_request={"key": b"shop/2", "start_revision": seen + 1}))
    assert [len((await stream.read()).events) for _ in range(2)] == [0, 1]
    stream.cancel()


async def test_a_node_that_stops_sends_progress_that_a_program_can_store(node: Node, client: Client) -> None:
    async with aclosing(client.watch(prefix="shop/", initial=True, progress=True)) as changes:
        assert (await anext(changes)).type == "progress"
        await erase_history(node)
        node.api.retire()
        last = await anext(changes)
    assert (last.type, last.cursor) == ("progress", str(node.service.machine.revision))


async def test_commands_say_what_is_gone_and_who_has_leases(node: Node, client: Client, shop) -> None:
    async def notes(*words: str) -> str:
        settings = {"RAFTKV_ENDPOINTS": client.endpoints[0], "RAFTKV_TOKEN": shop.text}
        return (await asyncio.to_thread(run_text, *words, env=settings)).stderr

    await client.put("shop/old", "")
    await erase_history(node)
    await client.put("shop/new/1", "", ttl_s=3600)
    assert "older changes have been compacted" in await notes("kv", "history", "shop/old")
    assert not await notes("kv", "history", "shop/new/1")
    assert "a TTL or a lease, 1 of them under shop/new/" in await notes("usage", "--interval=0.1")


async def test_pages_of_leases_have_the_teams_own_and_no_others(
    node: Node, client: Client, admin, shop
) -> None:
    own = [await client.grant_lease(3600) for _ in range(3)] + [await admin.grant_lease(3600)]
    for lease in own[2:]:
        await admin.put(f"shop/{lease}", "", lease=lease)
    await admin.put("search/taken-over", "", lease=own.pop(0))
    await admin.grant_lease(3600)
    listed, query = [], ""
    for _ in range(2):
        page = (await node.http("GET", f"/v1/leases?limit=2{query}", headers=shop.headers)).json
        listed += [lease["id"] for lease in page["leases"]]
        query = f"&cursor={page['next_cursor']}"
    assert (listed, page["next_cursor"]) == (sorted(own, key=lambda id: int(id, 16)), None)


@pytest.mark.slow
async def test_ten_times_a_neighbours_data_at_most_doubles_the_cost_of_listings(node, client, shop) -> None:
    async def calls(path: str) -> int:
        """Counts the function calls of a request. The least of three leaves out the node's timers."""
        counts = []
        for _ in range(3):
            events: list[None] = []
            sys.setprofile(lambda *_, events=events: events.append(None))
            try:
                assert (await node.http("GET", path, headers=shop.headers)).status == 200
            finally:
                sys.setprofile(None)
            counts.append(len(events))
        return min(counts)

    paths = ["/v1/leases", "/v1/quotas", "/v1/usage/clients"]
    paths += [f"/v1/{name}?prefix=shop/" for name in ("kv", "usage", "history", "locks", "export")]
    await client.put("shop/session", "", ttl_s=3600)
    costs = []
    for numbers in (range(300), range(300, 3_000)):
        await write(node, *(LeasedPut(b"search/%d" % number, b"", ttl_ms=10**7) for number in numbers))
        await write(node, *(GrantOwnedLease(10**7, owner="search") for _ in numbers))
        costs.append({path: await calls(path) for path in paths})
    assert all(costs[1][path] <= 2 * costs[0][path] for path in paths), costs


async def test_historical_reads_of_etcd_end_only_by_own_changes_or_a_compaction(
    node: Node, client, shop
) -> None:
    async def statuses(revision: int) -> set[int]:
        read = {"key": "c2hvcC8=", "range_end": "c2hvcDA=", "revision": revision}  # shop/
        bodies = [
            ("range", read),
            ("range", read | {"count_only": True}),
            ("txn", {"success": [{"request_range": read}]}),
        ]
        replies = [
            await node.http("POST", f"/v3/kv/{to}", json.dumps(body).encode(), shop.headers)
            for to, body in bodies
        ]
        assert all(b'"count":"1"' in reply.body or b"compacted" in reply.body for reply in replies)
        return {reply.status for reply in replies}

    await client.put("shop/1", "cap")
    seen = (await client.put("shop/1", "hat")).revision
    await erase_history(node)
    await client.put("shop/2", "coat")
    floor = node.service.machine.history.floor
    assert [await statuses(each) for each in (seen - 1, seen, floor)] == [{400}, {200}, {200}]
    await write(node, Compact(floor + 1))  # etcd's compaction at floor + 2
    assert [await statuses(each) for each in (seen, floor + 1, floor + 2)] == [{400}, {400}, {200}]


async def test_readers_in_progress_outlast_the_writes_of_another_team(node: Node, client: Client) -> None:
    machine, seen = node.service.machine, (await client.put("shop/1", "hat")).revision
    past, watch = Past(machine, seen, b"shop/", b"shop0", rows=5), WatchStart(node.service)
    await erase_history(node)
    later = (await client.put("shop/2", "coat")).revision
    list(past.steps())
    assert past.items.read(b"", None, 5).keys == [b"shop/1"]
    assert watch.position(b"shop/", b"shop0") < later


@pytest.mark.parametrize(("dropped", "expected"), [([], [b"brief", b"last"]), (["lost"], [b"last"])])
async def test_an_election_observer_skips_values_only_if_its_own_were_dropped(
    node: Node, client: Client, dropped, expected
) -> None:
    observer, lease = Holders(b"shop/leader/"), await client.grant_lease(3600)

    async def proclaim(*values: str) -> None:
        for value in values:
            await client.put(f"shop/leader/{lease}", value, lease=lease)

    def observed() -> list[bytes]:
        return [item.value for _, item in observer.advance(node.service.machine)]

    await proclaim("first")
    assert observed() == [b"first"]
    await proclaim(*dropped)
    await erase_history(node)
    await proclaim("brief", "last")
    assert observer.revision < node.service.machine.history.floor
    assert observed() == expected


@pytest.mark.parametrize(("by_client", "previous"), [(False, b"cap"), (True, b"")])
async def test_the_oldest_event_loses_its_prev_kv_only_to_a_compaction(
    node: Node, client: Client, shop, caller, by_client, previous
) -> None:
    await client.put("shop/1", "cap")
    oldest = (await client.put("shop/1", "hat")).revision
    while compacted_revision(node.service.machine) < oldest:
        await write(node, Compact(oldest - 1) if by_client else Put(b"search/log", b""))
    assert compacted_revision(node.service.machine) == oldest
    stream = watch_stream(caller, shop)
    await stream.write(
        etcd.WatchRequest(create_request={"key": b"shop/1", "start_revision": oldest, "prev_kv": True})
    )
    assert (await stream.read()).created
    (event,) = (await stream.read()).events
    assert (event.kv.value, event.prev_kv.value) == (b"hat", previous)
    stream.cancel()
