"""A client's watch resumes where its stream was cut. The streams are scripted."""

from __future__ import annotations

import asyncio
from typing import Any, Self, cast

import msgspec
import pytest

from raftkv.client.responses import Response
from raftkv.client.transport.failover import Nodes
from raftkv.client.transport.requests import Requests
from raftkv.client.watching import Change, Watching
from raftkv.model import Item
from raftkv.wire.responses import envelope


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
        self.nodes = Nodes(("http://n1",))
        self.queries: list[dict[str, Any]] = []

    async def open(self, path: str, query: dict[str, Any], **_: object) -> tuple[Stream, str]:
        self.queries.append(query)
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
