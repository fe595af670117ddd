"""A mirror exposes only complete revisions, and survives failures of its watch."""

from __future__ import annotations

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftkv.access.secret import new_token
from raftkv.client import BadRequest, Client, Delete, Put, Unavailable
from raftkv.embedded import Node
from tests.embedded.addresses import single_node
from tests.support.waiting import until
from tests.unit.fake_node import FakeNode, Reply

pytestmark = pytest.mark.team("app/", proxy=True)


@pytest.mark.team("app/", "apple")
async def test_a_snapshot_is_immutable_and_strips_the_prefix(client: Client) -> None:
    await client.txn([], [Put("app/host", "a"), Put("app/limits", '{"rate": 5}'), Put("apple", "no")])
    async with client.mirror("app/") as mirror:
        before = mirror.current
        written = await client.txn([], [Delete("app/host"), Put("app/empty", "")])
        after = await mirror.wait(written.revision)
    assert dict(before) == {"host": b"a", "limits": b'{"rate": 5}'}
    assert (sorted(after), after.revision) == (["empty", "limits"], written.revision)
    assert (before.text("host"), after.text("host", "none"), after.text("empty", "none")) == ("a", "none", "")
    assert (after.json("limits"), after.json("host", None)) == ({"rate": 5}, None)
    with pytest.raises(KeyError):
        after.text("host")


@pytest.mark.slow
def test_a_reader_thread_never_sees_a_partial_transaction(raftkv_node: Node) -> None:
    client, names = raftkv_node.client, [f"app/{number}" for number in range(50)]

    def write() -> None:
        for generation in range(31):
            client.txn([], [Put(name, str(generation)) for name in names])

    with client.mirror("app/") as mirror, ThreadPoolExecutor() as pool:
        writing = pool.submit(write)
        for snapshot in mirror.updates():
            for seen in (snapshot, mirror.current):
                assert (len(seen), len(set(seen.values()))) in ((0, 0), (50, 1))
            if snapshot.get("0") == b"30":
                break
        writing.result()


async def test_a_mirror_is_ready_only_after_loading_every_page(client: Client) -> None:
    await client.batch(({"key": f"app/{n}", "value": "v"} for n in range(700)), lambda _: None)
    async with client.mirror("app/", wait=False) as mirror:
        assert not mirror.ready
        with pytest.raises(Unavailable, match="not been loaded"):
            _ = mirror.current
        assert len(await anext(mirror.updates())) == 700
        assert mirror.ready


async def test_updates_end_when_the_mirror_closes(client: Client) -> None:
    async with client.mirror("app/") as mirror:
        updates = mirror.updates()
        assert len(await anext(updates)) == 0
        waiting = asyncio.ensure_future(anext(updates, "ended"))
    assert await waiting == "ended"


def stream(*messages: dict) -> Reply:
    lines = b"".join(json.dumps(message).encode() + b"\n" for message in messages)
    return Reply(200, lines, {"Raftkv-Revision": "1"})


def page(revision: int, *keys: str) -> dict:
    fields = {"value": "v", "create_revision": 2, "mod_revision": 2, "version": 1}
    return {"revision": revision, "items": [{"key": key, **fields} for key in keys]}


@pytest.mark.parametrize("remaining", [(), ("c",)])
async def test_a_new_listing_replaces_the_state_and_a_truncated_one_is_ignored(
    remaining: tuple[str, ...],
) -> None:
    replies = (
        stream(page(5, "a", "b"), {"revision": 5, "ready": True}, {"code": "compacted"}),
        stream(page(8, "cut")),
        stream(*([page(9, *remaining)] if remaining else []), {"revision": 9, "ready": True}),
    )
    async with FakeNode(*replies) as node, Client(node.url) as client, client.mirror("") as mirror:
        assert tuple(await mirror.wait(9)) == remaining
        assert all("after=5" in request.target for request in node.requests[1:3])


async def test_a_mirror_keeps_its_snapshot_through_an_outage_and_catches_up(tmp_path: Path) -> None:
    node = Node(data_dir=tmp_path, **single_node())
    async with node:
        await node.client.put("app/colour", "red")
        client = Client(node.url, timeout_s=0.3)
        mirror = await client.mirror("app/", wait=False).__aenter__()
        await mirror.wait(timeout_s=100)
    await until(lambda: mirror.error)
    assert mirror.current.text("colour") == "red"
    async with node, client:
        written = await node.client.put("app/colour", "blue")
        assert (await mirror.wait(written.revision, timeout_s=100)).text("colour") == "blue"
        assert mirror.error is None
        await mirror.__aexit__(None, None, None)


async def test_a_rejected_watch_is_an_error_on_entry(tmp_path: Path) -> None:
    async with (
        Node(data_dir=tmp_path, auth="tokens", bootstrap_token=new_token()[1]) as node,
        Client(node.url) as anonymous,
    ):
        with pytest.raises(BadRequest, match="unauthenticated"):
            async with anonymous.mirror("app/"):
                pass
