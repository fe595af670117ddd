"""Watches over HTTP never miss, duplicate or reorder a change, whatever the client does."""

from __future__ import annotations

import asyncio
import json
import math
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack
from typing import Any

import pytest

from raftkv.api.rest.keyspace import watch
from raftkv.config.limits import Limits
from raftkv.errors import NoLeader
from raftkv.kv.operations import Adopt, Compact, Put
from raftkv.service import watches
from raftkv.system.clock import deadline_in
from tests.contract.conftest import Node, start_node
from tests.contract.plain import DEADLINE_S, Http, request
from tests.contract.watches import LINES, Stream, watching
from tests.support.waiting import until
from tests.unit.holders import BUSY


def watch_streams(node: Node) -> list[watch.WatchStream]:
    return list(node.api.watch_streams)


async def progress(node: Node, stream: Stream) -> Any:
    """Returns the progress that an idle client gets within `PROGRESS_S`."""
    watch_task = asyncio.create_task(stream.lines(1))
    async with asyncio.timeout(20):
        while not watch_task.done():
            node.service.watches.check_freshness()
            await asyncio.sleep(0)
    return watch_task.result()[0]


async def put(http: Http, key: str, value: str) -> int:
    revision: int = (await http("PUT", f"/v1/kv/{key}", value.encode())).json["revision"]
    return revision


def summarize(message: Any) -> list[tuple[str, str, str | None]]:
    return [(change["type"], change["key"], change.get("value")) for change in message["changes"]]


async def test_a_watch_sends_one_message_per_new_revision(http: Http, name: str) -> None:
    await put(http, f"{name}/before", "1")
    async with watching(http, f"prefix={name}/") as stream:
        assert (stream.status, stream.headers["content-type"]) == (200, "application/x-ndjson")
        first = await put(http, f"{name}/a", "1")
        await put(http, f"{name}-other", "1")
        body = {"success": [{"put": {"key": f"{name}/b", "value": "2"}}, {"delete": {"key": f"{name}/a"}}]}
        response = await http(
            "POST", "/v1/txn", json.dumps(body).encode(), {"Content-Type": "application/json"}
        )
        put_message, txn_message = await stream.lines(2)
        assert (put_message["revision"], summarize(put_message)) == (first, [("put", f"{name}/a", "1")])
        assert txn_message["revision"] == response.json["revision"]
        assert summarize(txn_message) == [("put", f"{name}/b", "2"), ("delete", f"{name}/a", None)]
        assert txn_message["changes"][1]["cause"] == "deleted"


async def test_events_have_the_revision_as_their_id(http: Http, name: str) -> None:
    async with watching(http, f"key={name}", {}) as stream:
        assert stream.headers["content-type"] == "text/event-stream"
        assert await stream.data() == b": changes follow\nid: %d\n\n" % int(stream.headers["raftkv-revision"])
        revision = await put(http, name, "1")
        id_line, event, data, *rest = (await stream.data()).decode().split("\n")
        assert (id_line, event, rest) == (f"id: {revision}", "event: change", ["", ""])
        assert json.loads(data.removeprefix("data: "))["revision"] == revision


@pytest.mark.parametrize("position", [None, "7"])
async def test_an_event_source_gets_a_temporary_error_as_an_event(node: Node, position: str | None) -> None:
    """It would never reconnect after an error status."""
    node.consensus.follow(None, None)
    headers = {"Accept": "text/event-stream"} | ({"Last-Event-ID": position} if position else {})
    reply = await node.http("GET", "/v1/watch?key=k", None, headers)
    assert (reply.status, reply.headers["content-type"]) == (200, "text/event-stream")
    *ids, event, data = reply.body.decode().removesuffix("\n\n").split("\n")
    assert (ids, event) == (["id: 7"] if position else [], "event: no_leader")
    assert json.loads(data.removeprefix("data: "))["code"] == "no_leader"


@pytest.mark.parametrize(
    ("target", "accept", "status"),
    [
        ("/v1/watch?key=k", "*/*", 503),
        ("/v1/watch?key=k", "application/x-ndjson", 503),
        ("/v1/watch?key=k", "text/event-stream,application/problem+json", 503),
        ("/v1/kv/k", "text/event-stream", 503),
        ("/v1/watch?key=k&after=x", "text/event-stream", 400),
    ],
)
async def test_other_clients_and_lasting_errors_keep_their_status(node: Node, target, accept, status) -> None:
    node.consensus.follow(None, None)
    assert (await node.http("GET", target, None, {"Accept": accept})).status == status


@pytest.mark.parametrize("resume", ["after", "Last-Event-ID"])
async def test_a_watch_resumes_after_a_revision(http: Http, name: str, resume: str) -> None:
    revisions = [await put(http, f"{name}/{n}", str(n)) for n in range(5)]
    query = f"prefix={name}/" + (f"&after={revisions[1]}" if resume == "after" else "")
    headers = LINES | ({} if resume == "after" else {"Last-Event-ID": str(revisions[1])})
    async with watching(http, query, headers) as stream:
        assert await stream.revisions(3) == revisions[2:]
        next_revision = await put(http, f"{name}/0", "again")
        assert await stream.revisions(1) == [next_revision]


async def test_initial_sends_the_current_state_and_then_changes(http: Http, name: str) -> None:
    expected = {f"{name}/{n:03}": str(n) for n in range(watch.PAGE_ITEMS + 10)}
    for key, value in expected.items():
        last = await put(http, key, value)
    async with watching(http, f"prefix={name}/&initial=true") as stream:
        first, second, ready = await stream.lines(3)
        assert {item["key"]: item["value"] for page in (first, second) for item in page["items"]} == expected
        assert ready == {"revision": first["revision"], "ready": True}
        assert ready["revision"] >= last
        change = await put(http, f"{name}/a", "1")
        assert await stream.revisions(1) == [change]


async def test_a_watch_can_filter_by_type_and_include_previous_values(http: Http, name: str) -> None:
    await put(http, name, "1")
    async with watching(http, f"key={name}&previous=true&types=delete") as stream:
        await put(http, name, "2")
        deleted_at = (await http("DELETE", f"/v1/kv/{name}")).json["revision"]
        (message,) = await stream.lines(1)
        assert (message["revision"], message["changes"][0]["previous"]["value"]) == (deleted_at, "2")


async def test_revision_0_precedes_the_first_change_until_compaction(node: Node) -> None:
    first = await put(node.http, "a", "")
    async with watching(node.http, "key=a&after=0") as stream:
        assert await stream.revisions(1) == [first]
    assert (await node.http("GET", "/v1/kv/a?after=0")).status == 200
    await node.service.write(Compact(first), deadline=deadline_in(5))
    for target in ("/v1/watch?key=a&after=0", "/v1/kv/a?after=0"):
        assert (await node.http("GET", target)).json["code"] == "compacted"


async def test_a_quiet_watch_learns_at_once_that_a_restore_has_undone_its_next_revision(node: Node) -> None:
    last = await put(node.http, "a", "")
    await node.service.write(Adopt("restored", 1), deadline=deadline_in(5))
    async with watching(node.http, f"key=a&after={last}") as stream:
        await until(lambda: [each.position for each in watch_streams(node)] == [1000])
        await put(node.http, "a", "")
        assert (await stream.lines(1))[0] == {"revision": 1000}
    refused = await node.http("GET", f"/v1/watch?key=a&after={last + 1}")
    assert "a restore has rolled back" in refused.json["detail"]


async def test_a_compacted_revision_returns_410_or_ends_an_open_stream(node: Node) -> None:
    for n in range(10):
        await put(node.http, f"k{n}", "")
    await node.service.write(Compact(8), deadline=deadline_in(5))
    refused = await node.http("GET", "/v1/watch?prefix=k&after=7")
    assert (refused.status, refused.json["code"], refused.json["oldest_revision"]) == (410, "compacted", 8)
    ahead = await node.http("GET", "/v1/watch?prefix=k&after=900")
    assert (ahead.status, ahead.json["code"]) == (410, "compacted")
    assert "which ends at" in ahead.json["detail"]
    async with watching(node.http, "prefix=k&after=7&initial=true") as stream:
        items, ready = await stream.lines(2)
        assert (len(items["items"]), ready["ready"]) == (10, True)
    async with watching(node.http, "prefix=k&after=9") as stream:
        assert await stream.revisions(2) == [10, 11]
        for follower in watch_streams(node):
            follower.pause_writing()
        await put(node.http, "k", "")
        await node.service.write(Compact(12), deadline=deadline_in(5))
        for follower in watch_streams(node):
            follower.resume_writing()
        (end,) = await stream.lines(1)
        assert (end["code"], end["oldest_revision"]) == ("compacted", 12)
        assert await stream.data() == b""


async def test_progress_reports_the_last_delivered_revision(node: Node) -> None:
    async with watching(node.http, "key=a") as stream:
        revision = await put(node.http, "b", "1")
        assert await progress(node, stream) == {"revision": revision}


@pytest.mark.slow
async def test_a_slow_reader_blocks_no_other_and_misses_no_change(node: Node) -> None:
    node.consensus.keep_history(1 << 30)
    value = "x" * 50_000
    async with watching(node.http, "prefix=") as slow, watching(node.http, "prefix=") as fast:
        slow.connection.reader._transport.pause_reading()  # type: ignore[attr-defined]
        count = 200
        reading = asyncio.create_task(fast.revisions(count))
        for n in range(count):
            await put(node.http, f"k{n}", value)
        assert await reading == list(range(2, count + 2))
        slow.connection.reader._transport.resume_reading()  # type: ignore[attr-defined]
        assert await slow.revisions(count) == list(range(2, count + 2))


async def test_stalled_readers_share_the_response_memory_limit() -> None:
    """Each reader watches a different range, so they share no messages."""
    limit = 16 << 20
    limits = Limits(value_bytes_max=4 << 20, buffered_body_bytes_max=limit)
    node = await start_node(limits, away_s=math.inf)
    node.consensus.keep_history(1 << 30)
    streams, memory = node.api.watch_streams, node.api.memory
    with ExitStack() as stack:
        for number in range(8):
            stalled = stack.enter_context(socket.socket())
            stalled.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            stalled.connect(("127.0.0.1", node.api.port))
            stalled.sendall(request("GET", f"/v1/watch?start=a&end=b{number}"))
        await until(lambda: len(streams) == 8)
        await node.http("PUT", "/v1/kv/a", b"x" * (4 << 20))
        await until(lambda: len(streams) <= limit // (4 << 20))
        assert 0 < memory.taken <= limit
    await until(lambda: not memory.taken)
    await node.api.close()


async def test_watches_end_cleanly_on_shutdown(node: Node) -> None:
    async with watching(node.http, "prefix=") as stream, watching(node.http, "key=a") as idle:
        revision = await put(node.http, "b", "1")
        node.api.retire()
        assert await stream.revisions(1) == [revision]
        assert await stream.data() == await idle.data() == b""
        assert await stream.connection.closed()
    assert node.service.watches.count == node.api.connections_open == 0


async def test_each_watch_is_drained_before_shutdown(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "TURN_WORK", 1)
    async with AsyncExitStack() as stack:
        streams = [await stack.enter_async_context(watching(node.http, "prefix=")) for _ in range(10)]
        revision = await put(node.http, "a", "1")
        closing = asyncio.create_task(node.api.close())
        for stream in streams:
            assert await stream.revisions(1) == [revision]
            assert await stream.data() == b""
        await closing


async def test_a_disconnected_watcher_is_removed(node: Node) -> None:
    watches = node.api.service.watches
    async with watching(node.http, "prefix="):
        await until(lambda: watches.count == 1)
    await until(lambda: not watches.count)
    assert not len(node.api.watch_streams)


async def test_progress_never_regresses_on_a_lagging_node(node: Node) -> None:
    """A client that resumed from there would get changes twice."""
    async with watching(node.http, "prefix=&after=9&consistency=stale") as stream:
        assert await progress(node, stream) == {"revision": 9}


@pytest.mark.parametrize("limits", [Limits(exports_max=1)])
async def test_only_a_large_initial_state_needs_reserved_memory(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    for n in range(4):
        await put(node.http, f"k{n}", "")
    monkeypatch.setattr(watch, "PAGE_ITEMS", 3)
    with node.service.exports.image(b"", "", BUSY):
        async with watching(node.http, "prefix=k3&initial=true") as short:
            items, ready = await short.lines(2)
            assert (len(items["items"]), ready["ready"]) == (1, True)
        refused = await node.http("GET", "/v1/watch?prefix=k&initial=true")
        assert (refused.status, refused.json["code"]) == (429, "overloaded")
    async with watching(node.http, "prefix=k&initial=true") as long:
        assert [len(line.get("items", ())) for line in await long.lines(3)] == [3, 1, 0]
    assert not node.service.exports.count


async def test_a_watch_on_a_partitioned_node_ends_with_an_error(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with watching(node.http, "prefix=") as stream:
        poll = asyncio.create_task(node.http("GET", "/v1/kv/a?after=1&timeout=60s"))
        await until(lambda: node.service.watches.count == 2)
        monkeypatch.setattr(watches, "STALE_S", 0)
        node.consensus.read_error = NoLeader("no leader is known")
        assert (await stream.lines(1))[0]["code"] == "no_leader"
        assert await stream.data() == b""
        assert (await poll).status == 503


async def test_changes_begin_after_the_initial_items(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """A write that lands between the request and the listing is an item, and not a change as well."""
    list_items = watch._Opening._list_items

    async def after_a_write(*arguments: Any, **options: Any) -> AsyncIterator[bytes]:
        await node.service.write(Put(b"a", b""), deadline=deadline_in(DEADLINE_S))
        async for chunk in list_items(*arguments, **options):
            yield chunk

    monkeypatch.setattr(watch._Opening, "_list_items", after_a_write)
    async with watching(node.http, "prefix=&initial=true") as stream:
        assert (await stream.lines(2))[1] == {"revision": 2, "ready": True}
        assert [await put(node.http, "b", "")] == await stream.revisions(1)


# --- Long polls ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("target", ["/v1/kv/{}?", "/v1/kv?prefix={}&"])
async def test_a_long_poll_returns_on_the_first_change(http: Http, name: str, target: str) -> None:
    url = target.format(name)
    revision = await put(http, name, "1")
    assert (await http("GET", f"{url}after={revision - 1}")).status == 200
    waiting = asyncio.create_task(http("GET", f"{url}after={revision}&timeout=20s"))
    await put(http, name + "0" if "prefix" in target else "other" + name, "1")
    await put(http, name, "2")
    response = await waiting
    assert response.status == 200
    assert b"2" in response.body or b'"1"' in response.body


async def test_a_long_poll_returns_304_without_a_change_and_404_after_a_delete(http: Http, name: str) -> None:
    revision = await put(http, name, "1")
    unchanged = await http("GET", f"/v1/kv/{name}?after={revision}&timeout=500ms")
    assert (unchanged.status, unchanged.body) == (304, b"")
    await http("DELETE", f"/v1/kv/{name}")
    assert (await http("GET", f"/v1/kv/{name}?after={revision}&timeout=20s")).status == 404


async def test_a_poll_ends_on_shutdown(node: Node) -> None:
    await put(node.http, "a", "1")
    waiting = asyncio.create_task(node.http("GET", "/v1/kv/a?after=2&timeout=60s"))
    async with asyncio.timeout(DEADLINE_S):
        while not node.service.watches.count:  # noqa: ASYNC110  # no event to wait for
            await asyncio.sleep(0.001)
    node.api.retire()
    assert (await waiting).status == 304


async def test_a_follower_that_lags_waits_for_the_revision(node: Node) -> None:
    """The watch resumes with `consistency=stale` on a node that has not yet applied the revision."""
    async with watching(node.http, "prefix=&after=3&consistency=stale") as stream:
        for n in range(4):
            node.consensus.machine.apply(n + 10, 0, Put(b"%d" % n, b""))
        node.service.watches.applied()
        assert await stream.revisions(2) == [4, 5]


async def test_a_watch_reports_a_write_that_overtakes_its_read_barrier(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = await put(node.http, "k", "before")

    async def read_barrier(*arguments: Any, **options: Any) -> None:
        await put(node.http, "k", "next")

    monkeypatch.setattr(node.service, "read_barrier", read_barrier)
    async with watching(node.http, "key=k") as stream:
        assert stream.headers["raftkv-revision"] == str(before)
        assert await stream.revisions(1) == [before + 1]


async def test_a_glob_selects_the_items_and_the_changes(http: Http, name: str) -> None:
    for key in ("a/leader", "a/b/leader", "b/leaders"):
        await put(http, f"{name}/{key}", "1")
    async with watching(http, f"glob={name}/*/leader&initial=true") as stream:
        items, ready = await stream.lines(2)
        assert ([item["key"] for item in items["items"]], ready["ready"]) == ([f"{name}/a/leader"], True)
        await put(http, f"{name}/b/member", "2")
        await http("DELETE", f"/v1/kv?prefix={name}/")
        (message,) = await stream.lines(1)
        assert summarize(message) == [("delete", f"{name}/a/leader", None)]


@pytest.mark.parametrize(
    ("query", "detail"),
    [
        ("glob=a*&prefix=a", "cannot be combined with prefix"),
        ("glob=a%5Bb", "the [ at character 2 is incomplete"),
    ],
)
async def test_a_watch_refuses_a_glob_that_it_cannot_use(http: Http, query: str, detail: str) -> None:
    response = await http("GET", f"/v1/watch?{query}")
    assert response.status == 400
    assert detail in response.json["detail"]
