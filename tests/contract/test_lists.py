"""Lists in either order and with a glob, page by page, and the history of a key."""

from __future__ import annotations

import json
import random
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Any
from urllib.parse import urlencode

import pytest

from raftkv.api.rest.keyspace import ranges
from raftkv.client import BadRequest, SyncClient, reads
from raftkv.config.limits import Limits
from raftkv.kv import table
from raftkv.kv.glob import Glob
from raftkv.kv.history import past
from raftkv.kv.operations import Delete, Put, Transaction
from raftkv.service.reads import scans
from raftkv.system.clock import deadline_in
from tests.contract.conftest import Node, start_node
from tests.support.seeds import sample
from tests.unit.cluster.commands.running import run

KEYS = sorted(f"{top}/{middle}{end}" for top in "abc" for middle in range(8) for end in ("", "/x", "/y/x"))


@pytest.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    """Its blocks, steps and pages are so small that a few keys cross all of their borders."""
    monkeypatch.setattr(table, "BLOCK_KEYS_MAX", 6)
    monkeypatch.setattr(past, "SCANNED_AT_ONCE", 4)
    monkeypatch.setattr(scans, "KEYS_PER_STEP", 3)
    monkeypatch.setattr(scans, "EXAMINED_BYTES_MAX", 33)
    monkeypatch.setattr(ranges, "EXAMINED_KEYS_MAX", 7)
    node = await start_node(Limits())
    await write(node, *(Put(key.encode(), b"v") for key in random.Random(1).sample(KEYS, len(KEYS))))
    yield node
    await node.close()


async def write(node: Node, *steps: Any) -> None:
    await node.service.write(Transaction((), steps, ()), deadline=deadline_in(20))


async def pages(node: Node, query: dict[str, Any]) -> list[list[str]]:
    found: list[list[str]] = []
    while len(found) <= len(KEYS):
        reply = await node.http("GET", f"/v1/kv?{urlencode(query)}")
        assert reply.status == 200, reply.json
        rows = [item["key"] for item in reply.json["items"]] + reply.json.get("prefixes", [])
        found.append(sorted(rows, reverse="descending" in query) if "delimiter" in query else rows)
        if reply.json["next_cursor"] is None:
            return found
        query = {**query, "cursor": reply.json["next_cursor"]}
    raise AssertionError(f"the pages of {query} don't end")


def expected(query: dict[str, Any]) -> list[str]:
    prefix, glob = query.get("prefix", ""), Glob(query.get("glob", "**"))
    keys = [key for key in KEYS if key.startswith(prefix) and glob.matches(key.encode())]
    keys = [key for key in keys if query.get("start", "") <= key < query.get("end", "z")]
    if "delimiter" in query:
        keys = [prefix + "".join(key[len(prefix) :].partition("/")[:2]) for key in keys]
    return sorted(set(keys), reverse="descending" in query)


@pytest.mark.parametrize("is_past", [False, True])
async def test_the_pages_have_each_selected_key_once_and_in_order(node: Node, is_past: bool) -> None:
    rng, base = random.Random(2 + is_past), {"revision": node.service.machine.revision} if is_past else {}
    if is_past:
        await write(node, *(Delete(key.encode()) for key in KEYS[::2]))
        await write(node, *(Put(key.encode() + end, b"new") for key in KEYS[::3] for end in (b"", b"/new")))
    options = {
        "descending": ["true"],
        "glob": ["*/?/x", "**/x", "b/*", "c/7/y/x", "*/none"],
        "prefix": ["a/", "b/", "b/3/"],
        "start": ["a/5", "b/3/x"],
        "end": ["b/3/x", "c/2"],
        "delimiter": ["/"],
    }
    for _ in range(sample(45)):
        query = {name: rng.choice(values) for name, values in options.items() if rng.random() < 0.45}
        limit = rng.choice([2, 5, 100])
        found = await pages(node, {**base, **query, "limit": limit})
        assert [row for page in found for row in page] == expected(query), query
        assert max(map(len, found)) <= limit


@pytest.mark.parametrize("options", [{}, {"glob": "b/**"}])
@pytest.mark.parametrize("keys_only", ["true", "false"])
async def test_a_page_is_the_same_streamed_and_as_lines(
    node: Node, monkeypatch: pytest.MonkeyPatch, options: dict[str, str], keys_only: str
) -> None:
    query = {
        "prefix": "b/",
        "delimiter": "/",
        "descending": "true",
        "limit": 4,
        "keys_only": keys_only,
        **options,
    }
    target = f"/v1/kv?{urlencode(query)}&revision={node.service.machine.revision}"
    await write(node, Delete(b"b/7"))
    page = (await node.http("GET", target)).json
    assert (page["items"][0]["key"], page["prefixes"][0]) == ("b/7", "b/7/")
    assert ("value" in page["items"][0]) == (keys_only == "false")
    for size in (ranges.PART_BYTES, 1):
        monkeypatch.setattr(ranges, "PART_BYTES", size)
        monkeypatch.setattr(ranges, "STREAMED_BYTES_MIN", size)
        assert (await node.http("GET", target)).json == page
        reply = await node.http("GET", target, headers={"Accept": "application/x-ndjson"})
        assert [line for line in reply.lines if "key" in line] == page["items"]
        assert [line["prefix"] for line in reply.lines if "prefix" in line] == page["prefixes"]
        assert reply.lines[-1]["next_cursor"] == reply.headers["raftkv-next-cursor"] == page["next_cursor"]
        assert int(reply.headers["raftkv-revision"]) == page["revision"] < node.service.machine.revision


async def test_a_page_examines_a_bounded_number_of_keys(node: Node) -> None:
    assert len(await pages(node, {"glob": "*/none"})) >= len(KEYS) / ranges.EXAMINED_KEYS_MAX


async def test_a_descending_page_shows_no_write_that_overtakes_it(node: Node) -> None:
    async def pause() -> None:
        await write(node, Delete(KEYS[0].encode()), Put(b"a/new", b""))

    page = await scans.scan(lambda: node.service.machine, scans.ScanQuery(descending=True), pause)
    assert [key.decode() for key in page.keys] == KEYS[::-1]


@pytest.mark.parametrize("other", ["descending=true", "glob=**"])
async def test_a_cursor_fits_only_its_own_order_and_glob(node: Node, other: str) -> None:
    cursor = (await node.http("GET", "/v1/kv?limit=1")).json["next_cursor"]
    assert (await node.http("GET", f"/v1/kv?cursor={cursor}&{other}")).status == 400


async def test_a_long_poll_waits_for_a_key_that_matches(node: Node) -> None:
    target = f"/v1/kv?glob=a/*/x&after={node.service.machine.revision}&timeout="
    await write(node, Put(b"a/1/other", b""))
    assert (await node.http("GET", target + "50ms")).status == 304
    await write(node, Put(b"a/1/x", b""))
    assert (await node.http("GET", target + "20s")).status == 200


def printed(client: SyncClient, *words: str) -> list[Any]:
    result = run(*words, "-o", "json", "--endpoints", client.endpoints[0])
    assert result.exit_code == 0, result.output
    return list(map(json.loads, result.stdout.splitlines()))


def test_the_client_and_the_command_line_list_and_watch_by_a_glob(client: SyncClient) -> None:
    before, glob = client.revision(), "s/*/leader"
    for key in ("s/a/member", "s/a/leader", "s/b/leader"):
        client.put(key, "v")
    listed = printed(client, "kv", "list", "--glob", glob, "--descending")
    watched = printed(client, "watch", "--glob", glob, "--after", str(before), "--count", "1")
    assert [row["key"] for row in listed + watched] == ["s/b/leader", "s/a/leader", "s/a/leader"]
    first = next(client.watch(glob=glob, initial=True))
    assert next(client.watch(glob=glob, after=first.cursor)).key == "s/b/leader"
    with pytest.raises(BadRequest, match="is not a pattern"):
        list(client.list(glob="s/["))


def test_the_history_of_a_key_has_its_changes_and_their_times(
    client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reads, "PAGE_ITEMS", 2)
    revisions = [client.put("paged", str(number)).revision for number in range(4)]
    client.put("paged/other", "")
    revisions.append(client.delete("paged").revision)
    changes = list(client.history("paged"))
    assert [change.revision for change in changes] == revisions[::-1]
    assert changes[0].time >= datetime(2026, 1, 1, tzinfo=UTC)
    rows = printed(client, "kv", "history", "paged", "--limit", "3")
    assert [row.get("value", row.get("cause")) for row in rows] == ["deleted", "3", "2"]
    assert datetime.fromisoformat(rows[0]["time"]) == changes[0].time
