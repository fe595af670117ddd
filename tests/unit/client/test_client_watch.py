"""A client's watch resumes where its stream was cut. The streams are scripted."""

from __future__ import annotations

import asyncio
from random import Random
from typing import Any, Self, cast
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from raftkv.api.wire.responses import envelope
from raftkv.client import watching
from raftkv.client.responses import Compacted, Response, deadline_exceeded
from raftkv.client.transport.nodes import Nodes
from raftkv.client.transport.requests import Requests
from raftkv.client.watching import Change, OpenWatch, Watching, follow
from raftkv.model import Item
from tests.support.seeds import sample
from tests.unit.client.virtual import Body


class Stream:
    """The response to one request: some messages, and then the connection is lost."""

    def __init__(self, revision: int, *messages: dict[str, Any]) -> None:
        self.headers = {"Raftkv-Revision": str(revision)}
        self.content = self
        self._remaining = [msgspec.json.encode(message) + b"\n" for message in messages]

    async def readany(self) -> bytes:
        return self._remaining.pop(0) if self._remaining else b""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass


class ScriptedClient(Watching):
    """A fake client that serves these streams to a watch."""

    def __init__(self, *streams: Stream) -> None:
        self._remaining = list(streams)
        self._requests = cast(Requests, self)
        self.nodes = Nodes(("http://n1", "http://n2"))
        self.connections = Mock()
        self.origins: list[str] = []
        self.queries: list[dict[str, Any]] = []

    def deadline(self) -> None:
        return None

    async def open(self, path: str, query: dict[str, Any], **_: object) -> tuple[Stream, str]:
        self.queries.append(query)
        self.origins.append(self.nodes.current)
        return self._remaining.pop(0), self.nodes.current

    async def first(self, count: int, *, initial: bool = False) -> list[tuple[int, str, str]]:
        received: list[Change] = []
        async for change in self.watch(initial=initial):
            received.append(change)
            if len(received) == count:
                break
        return [(event.revision, event.type, event.key) for event in received]


def items(revision: int, *keys: str) -> dict[str, Any]:
    envelopes = [envelope(Item(key.encode(), b"", "text/plain", 1, 1, 1)) for key in keys]
    return {"revision": revision, "items": envelopes}


def deleted(revision: int, key: str) -> dict[str, Any]:
    return {"revision": revision, "changes": [{"type": "delete", "key": key, "cause": "deleted"}]}


async def test_watch_lost_before_its_first_message_resumes_from_its_start() -> None:
    streams = ScriptedClient(Stream(7), Stream(9, deleted(8, "a")))
    assert await streams.first(1) == [(8, "delete", "a")]
    assert streams.queries == [{}, {"after": 7}]


class Live(Stream):
    """A stream that stays open, and delivers what the test sends."""

    def __init__(self, revision: int) -> None:
        super().__init__(revision)
        self._lines = asyncio.Queue()
        self.readany = self._lines.get
        self.closed = asyncio.Event()

    def send(self, message: dict[str, Any]) -> None:
        self._lines.put_nowait(msgspec.json.encode(message) + b"\n")

    async def __aexit__(self, *_: object) -> None:
        self.closed.set()


async def poll(changes, turns: int) -> list[Change]:
    """Waits for a change, and gives up after so many turns of the event loop."""
    waiting = asyncio.create_task(anext(changes))
    for _ in range(turns):
        await asyncio.sleep(0)
    waiting.cancel()
    await asyncio.wait([waiting])
    return [] if waiting.cancelled() else [waiting.result()]


@pytest.mark.parametrize("seed", range(sample(20)))
async def test_timeouts_at_any_moment_lose_and_repeat_nothing(seed: int) -> None:
    random, received = Random(seed), []
    changes = ScriptedClient(stream := Live(5)).watch(initial=True)
    ready, progress = {"revision": 5, "ready": True}, {"revision": 6}
    for message in (items(5, "a", "b"), items(5, "c"), ready, progress, deleted(7, "a"), deleted(8, "b")):
        for _ in range(random.randrange(4)):
            received += await poll(changes, random.randrange(6))
        stream.send(message)
    while len(received) < 5:
        received += await poll(changes, turns=1)
    assert [change.cursor for change in received] == ["5:1", "5:2", "5:3", "7", "8"]


@pytest.mark.parametrize(("after", "attempts"), [(None, 1), (7, 2)])
async def test_timeouts_that_are_shorter_than_a_request_still_let_a_watch_start(after, attempts: int) -> None:
    async def open_slowly(*_: object, **__: object) -> tuple[Stream, str]:
        await responds.wait()
        return Stream(7, deleted(8, "a")), "http://n1"

    streams, responds = ScriptedClient(), asyncio.Event()
    streams.open = AsyncMock(side_effect=open_slowly)
    changes = streams.watch(after=after)
    for _ in range(4):
        await poll(changes, turns=3)
    responds.set()
    assert ((await anext(changes)).key, streams.open.call_count) == ("a", attempts)


async def test_progress_counts_while_the_reader_is_away() -> None:
    """Otherwise a polled watch of quiet keys would fall behind the history."""
    streams = ScriptedClient(stream := Live(7), Stream(99, deleted(99, "a")))
    changes = streams.watch()
    assert await poll(changes, turns=1) == []
    stream.send({"revision": 90})
    stream.send({"code": "draining"})
    await stream.closed.wait()
    assert ((await anext(changes)).revision, streams.queries) == (99, [{}, {"after": 90}])


async def test_a_cancelled_loop_over_a_watch_closes_its_stream() -> None:
    async def consume() -> None:
        async for _ in ScriptedClient(stream).watch():
            received.set()

    stream, received = Live(7), asyncio.Event()
    stream.send(deleted(8, "a"))
    consumer = asyncio.create_task(consume())
    await received.wait()
    await asyncio.sleep(0)
    consumer.cancel()
    await stream.closed.wait()


async def test_closing_a_watch_ends_a_wait_that_was_interrupted() -> None:
    changes = ScriptedClient(stream := Live(7)).watch()
    await poll(changes, turns=3)
    await changes.aclose()
    assert (stream.closed.is_set(), await anext(changes, None)) == (True, None)


def test_a_watch_moves_to_the_next_event_loop() -> None:
    changes = ScriptedClient(Stream(7, deleted(8, "a")), Live(8), Stream(9, deleted(9, "b"))).watch()
    polled = []
    for _ in range(3):
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            polled.append([change.key for change in runner.run(poll(changes, turns=20))])
    assert polled == [["a"], [], ["b"]]


@pytest.mark.parametrize("following", [deleted(1001, "b"), {"revision": 1000}], ids=["change", "progress"])
async def test_a_cursor_inside_a_transaction_that_was_undone_is_compacted(following: dict) -> None:
    streams = ScriptedClient(Stream(1000, following), Stream(1000, {"code": "compacted"}))
    with pytest.raises(Compacted):
        await anext(streams.watch(after="8.1"))
    assert streams.queries == [{"after": 7}, {"after": 8}]


async def test_the_rest_of_a_listing_outlasts_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watching, "RETRY_S", 0)
    first = Response(200, {}, msgspec.json.encode({**items(5, "a", "b"), "next_cursor": "c"}))
    second = Response(200, {}, msgspec.json.encode(items(5, "c")))
    streams = ScriptedClient(Stream(6), Stream(6, deleted(6, "a")))
    streams.read = AsyncMock(side_effect=[first, deadline_exceeded(), first, second])
    changes = streams.watch(after="5:1")
    assert [(await anext(changes)).cursor for _ in range(3)] == ["5:2", "5:3", "6"]


async def test_keys_removed_during_an_interrupted_list_are_reported_as_deleted() -> None:
    streams = ScriptedClient(
        Stream(5, items(5, "a", "b"), items(5, "c")),
        Stream(6, items(6, "b"), {"revision": 6, "ready": True}),
        Stream(7, deleted(7, "b")),
    )
    assert await streams.first(7, initial=True) == [
        *[(5, "put", key) for key in "abc"],
        (6, "put", "b"),
        (6, "delete", "a"),
        (6, "delete", "c"),
        (7, "delete", "b"),
    ]
    assert streams.queries == [{"initial": "true"}, {"initial": "true"}, {"after": 6}]


async def test_cursors_lead_back_to_an_interrupted_list_until_its_deletes_are_reported() -> None:
    streams = ScriptedClient(
        Stream(5, items(5, "a", "b"), items(5, "c")),
        Stream(6, items(6, "b"), {"revision": 6, "ready": True}),
    )
    changes = streams.watch(initial=True)
    cursors = [(await anext(changes)).cursor for _ in range(6)]
    assert cursors == ["5:1", "5:2", "5:3", "5:3:6", "5:3:6", "6"]


async def test_a_cursor_of_a_repeated_listing_has_both_of_its_revisions_checked() -> None:
    streams = ScriptedClient(Stream(9), Stream(9, deleted(6, "a")))
    assert (await anext(streams.watch("a", after="5:1:7"))).cursor == "6"
    assert [query["after"] for query in streams.queries] == [7, 5]


async def test_a_cursor_that_was_stored_in_a_key_may_come_back_as_bytes() -> None:
    changes = [{"type": "delete", "key": key, "cause": "deleted"} for key in "ab"]
    streams = ScriptedClient(Stream(9, {"revision": 8, "changes": changes}))
    assert (await anext(streams.watch(after=b"8.1"))).key == "b"
    assert streams.queries == [{"after": 7}]


@pytest.mark.parametrize("cursor", [b"\xff", "", "-1", "5.0", "5:", "5.1:1", "five"])
def test_a_malformed_cursor_is_rejected(cursor: str | bytes) -> None:
    with pytest.raises(ValueError, match="after must be a revision, or the cursor of a Change"):
        ScriptedClient().watch(after=cursor)


async def test_a_long_wait_is_split_into_short_requests() -> None:
    """A client considers a node paused if it takes longer to respond, and tries another."""
    requests: list[dict[str, Any]] = []
    statuses = [304, 304, 200]

    class FakeClient(Watching):
        def __init__(self) -> None:
            self._requests = cast(Requests, self)

        async def read(self, path: str, query: dict[str, Any]) -> Response:
            requests.append(dict(query))
            return Response(statuses.pop(0), {}, b"{}")

    assert await FakeClient().changed("a/", after=7, timeout_s=60)
    assert [(request["after"], request["timeout"]) for request in requests] == [(7, "2.000s")] * 3


async def test_a_listing_that_was_interrupted_is_forgotten_once_one_is_complete() -> None:
    ready = {"revision": 6, "ready": True}
    streams = ScriptedClient(Stream(5, items(5, "a")), Stream(6, ready, deleted(7, "b"), deleted(8, "c")))
    assert await streams.first(4, initial=True) == [
        (5, "put", "a"), (6, "delete", "a"), (7, "delete", "b"), (8, "delete", "c")
    ]  # fmt: skip


async def test_an_error_moves_a_watch_to_another_node_unless_the_history_is_gone() -> None:
    streams = ScriptedClient(
        Stream(7, {"code": "unauthenticated"}, deleted(8, "unseen")), Stream(9, {"code": "compacted"})
    )
    with pytest.raises(Compacted):
        await anext(streams.watch(after=5, previous=True))
    assert (streams.queries, streams.nodes.current) == ([{"previous": "true", "after": 5}] * 2, "http://n2")


async def test_following_yields_whole_revisions_and_reports_each_reconnection() -> None:
    listing = (items(5, "a"), items(5, "b"), {"revision": 5, "ready": True})
    streams = ScriptedClient(
        Stream(4, items(4, "cut off")),
        Stream(5, *listing, deleted(6, "a"), {"code": "draining"}),
        last := Stream(7, deleted(7, "b")),
    )
    updates = follow(streams, "", after=None, watch=(watch := OpenWatch()))

    received = [await anext(updates) for _ in range(4)]

    assert [(one.revision, [each.key for each in one.changes], one.is_listing) for one in received] == [
        (5, ["a", "b"], True), (6, ["a"], False), (6, [], False), (7, ["b"], False)
    ]  # fmt: skip
    assert [query.get("after") for query in streams.queries] == [None, None, 6]
    assert (watch.response, streams.origins) == (last, ["http://n1", "http://n2", "http://n1"])


def test_a_stream_is_left_only_if_nothing_has_arrived_for_long_enough() -> None:
    watch = OpenWatch()
    watch.leave_if_still_at(watch.progress)  # There is none yet.
    watch.response = body = Body()
    before = watch.progress
    watch.leave_if_stalled(now=10, silence_s=5)
    body.total_bytes += 1
    watch.leave_if_still_at(before)

    closed = []
    for now in (15, 19, 20):
        watch.leave_if_stalled(now, silence_s=5)
        closed.append(body.closed)
    assert closed == [False, False, True]


async def test_changes_that_arrive_together_with_an_error_are_delivered_first() -> None:
    stream = Stream(7, deleted(8, "a"), deleted(9, "b"), {"code": "compacted"})
    stream._remaining = [b"".join(stream._remaining)]
    changes = ScriptedClient(stream).watch()
    assert [(await anext(changes)).key for _ in range(2)] == ["a", "b"]
    with pytest.raises(Compacted):
        await anext(changes)
