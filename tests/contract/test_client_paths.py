"""The client gives the same result by every route: in one page or many, and through each kind of read."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from dataclasses import replace
from itertools import product
from typing import Any

import pytest

from raftkv.client import (
    Change,
    Client,
    Item,
    JobStatus,
    NotFound,
    Put,
    QueueStats,
    Value,
    reads,
    watching,
)
from raftkv.client.queue_attempt import JobNotStarted
from tests.contract.conftest import Node

HOUR_S = 3600


@pytest.fixture
async def client(node: Node, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Client]:
    monkeypatch.setattr(reads, "PAGE_ITEMS", 2)
    monkeypatch.setattr(reads, "KEYS_PER_REQUEST", 2)
    monkeypatch.setattr(watching, "PAGE_ITEMS", 2)
    async with Client(f"http://127.0.0.1:{node.api.port}", timeout_s=100) as client:
        yield client


async def all_of(items: AsyncIterator[Any]) -> list[Any]:
    return [item async for item in items]


async def first(count: int, items: Any) -> list[Any]:
    async with aclosing(items):
        return [await anext(items) for _ in range(count)]


@pytest.mark.parametrize(("key", "value"), [("k", b""), ("k\udcff", b"\xff")], ids=["text", "binary"])
async def test_every_read_returns_every_field_of_an_item(client: Client, key: str, value: bytes) -> None:
    lease = await client.grant_lease(HOUR_S)
    created = (await client.put(key, "old")).revision
    written = (await client.put(key, value, content_type="a/b", lease=lease)).revision
    item = Item(key, value, "a/b", created, written, version=2, lease=lease)

    assert await client.get_item(key) == item
    assert await all_of(client.list(key)) == await all_of(client.export(key)) == [item]
    assert await client.get(key) == (await client.get_many([key]))[key] == Value(value, "a/b", written)
    async with client.open(key) as reader:
        assert (await reader.read(), reader.content_type, reader.revision) == (value, "a/b", written)
    assert (await first(1, client.watch(key, initial=True)))[0].item == item
    assert (await client.lease(lease))["keys"] == [key]

    assert await client.end_lease(lease) == 1
    put, deleted = await first(2, client.watch(key, after=created, previous=True))
    assert (put.item, put.previous.value, deleted.item, deleted.previous) == (item, b"old", None, item)
    assert deleted.cause == "deleted"
    past = [
        Change(each.revision, each.type, each.key, each.item, each.cause)
        async for each in client.history(key, limit=2)
    ]
    assert past == [replace(each, previous=None) for each in (deleted, put)]


async def test_the_options_of_a_listing_hold_on_every_page(client: Client) -> None:
    keys = [f"a/{number}{suffix}" for number in range(7) for suffix in "xy"]
    revision = (await client.txn(success=[Put(key, "v") for key in keys])).revision
    await client.delete_prefix("a/")
    selection = {"start": "a/1x", "end": "a/6x", "glob": "a/*x", "revision": revision, "keys_only": True}
    for descending, limit in product((False, True), (0, 2, 3, None)):
        items = await all_of(client.list("a/", descending=descending, limit=limit, **selection))
        expected = sorted(keys[2:12:2], reverse=descending)[:limit]
        assert [(item.key, item.value) for item in items] == [(key, None) for key in expected]


async def test_a_history_skips_and_repeats_nothing_between_pages(client: Client) -> None:
    revisions = [(await client.incr("k")).revision for _ in range(5)]
    for limit in (0, 2, 3, None):
        assert [each.revision async for each in client.history("k", limit=limit)] == revisions[::-1][:limit]


async def test_a_resumed_listing_keeps_its_selection_and_its_revision(client: Client) -> None:
    await client.txn(success=[Put(f"a/{number}{suffix}", "v") for number in range(5) for suffix in "xy"])
    options = {"glob": "a/*x", "previous": True}
    changes = await first(5, client.watch(initial=True, **options))
    deleted = (await client.delete("a/4x")).revision
    changes.append(Change(deleted, "delete", "a/4x", None, "deleted", changes[-1].item, str(deleted)))
    for count in range(1, 6):
        rest = await first(6 - count, client.watch(after=changes[count - 1].cursor, **options))
        assert [(each, each.cursor) for each in rest] == [(each, each.cursor) for each in changes[count:]]


async def test_a_default_replaces_only_a_missing_key(client: Client) -> None:
    await client.put_json("null", None)
    assert await client.get_json("null", "default") is None
    for read, stale in product((client.get, client.get_json), (False, True)):
        assert await read("missing", 0, stale=stale) == 0
        with pytest.raises(NotFound):
            await read("missing", stale=stale)


async def test_jobs_keep_their_values_attempts_and_errors_in_every_state(client: Client) -> None:
    patient = client.queue("q", ttl_s=HOUR_S, backoff_s=HOUR_S)
    strict = client.queue("q", ttl_s=HOUR_S, backoff_s=0, attempts_max=2)
    for number in range(1, 5):
        await patient.put(b"\xff%d" % number)
    for queue, error in (
        (strict, OSError("a")), (strict, OSError("b")),  # job 1
        (patient, OSError("c")),  # job 2
        (strict, JobNotStarted()), (strict, OSError("d")), (strict, JobNotStarted()),  # job 3
    ):  # fmt: skip
        with suppress(type(error)):
            async with queue.take():
                raise error
    others = [
        JobStatus(2, "delayed", 1, "OSError: c", b"\xff2"),
        JobStatus(3, "ready", 1, "OSError: d", b"\xff3"),
        JobStatus(4, "ready", 0, "", b"\xff4"),
    ]
    assert await all_of(strict.jobs()) == [*others, JobStatus(1, "dead", 2, "OSError: b", b"\xff1")]

    assert await strict.stats() == QueueStats(waiting=2, delayed=1, taken=0, dead=1)

    await strict.retry(1)
    with pytest.raises(NotFound):
        await strict.retry(1)
    assert await all_of(strict.jobs()) == [JobStatus(1, "ready", 0, "", b"\xff1"), *others]
    async with strict.take():
        assert await all_of(strict.jobs("running")) == [JobStatus(1, "running", 1, "", b"\xff1")]
        assert await strict.stats() == QueueStats(waiting=2, delayed=1, taken=1, dead=0)
    for job in others:
        await strict.delete(job.id)
    assert [item.key async for item in client.list("q/")] == ["q/last"]
