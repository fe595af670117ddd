"""A client's watch resumes where its stream was cut. The streams are scripted."""

from __future__ import annotations

import asyncio
from typing import Any, Self, cast

import msgspec
import pytest

from raftkv.client.responses import Compacted, Response
from raftkv.client.transport.failover import Nodes
from raftkv.client.transport.requests import Requests
from raftkv.client.watching import Change, OpenWatch, Watching, follow
from raftkv.model import Item
from raftkv.wire.responses import envelope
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


async def test_watch_continues_after_a_reader_timeout() -> None:
    """The timeout used to look like the end of the watch, so later changes were missed."""
    quiet = Stream(7)
    quiet.readany = asyncio.Event().wait  # type: ignore[method-assign, assignment]
    streams = ScriptedClient(quiet, Stream(9, deleted(8, "a")))
    changes = streams.watch()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(changes), 0.01)
    assert (await anext(changes)).revision == 8
    assert streams.queries == [{}, {"after": 7}]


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
    assert cursors == ["5:1", "5:2", "5:3", "5:3", "5:3", "6"]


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
            return Response(statuses.pop(0), {}, b"")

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
