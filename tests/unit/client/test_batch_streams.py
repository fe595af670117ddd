"""When a batch gives up on a stream, and how much it keeps in memory. The streams are scripted."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from itertools import pairwise

import aiohttp
import pytest

from raftkv.client import Client, LineResult, NotARaftkv, OutcomeUnknown, Unavailable, batch
from raftkv.client.retry import Again
from raftkv.client.transport.requests import Stream, requests_of
from tests.unit.client.virtual import N1, N2, NEVER_S, Body, in_virtual_time, now_s

DONE = b'{"status": 201}\n'
LATER = b'{"status": 503, "code": "no_leader", "outcome": "not_applied", "retryable": true}\n'
UNREACHABLE = None


class Cluster:
    """Answers each stream with the next of `bodies`, of which the last repeats. It reads all it is sent."""

    def __init__(self, *bodies: tuple | None, timeout_s: float = 100) -> None:
        self.client = Client((N1, N2), timeout_s=timeout_s)
        self.bodies = list(bodies)
        self.opened: list[tuple[float, str]] = []
        self.timeouts_s: list[float] = []
        self.chunks: list[tuple[float, list[str]]] = []  # when each was sent, and its keys
        self.ended_at: list[float] = []  # of the requests' bodies
        self.results: list[LineResult] = []
        requests_of(self.client).open_once = self._open_once

    async def run(self, keys: str, *, then_idle_s: float = 0) -> None:
        async def operations() -> AsyncIterator[dict]:
            for key in keys:
                yield {"op": "put", "key": key, "value": "v"}
            await asyncio.sleep(then_idle_s)

        await self.client.batch(operations(), self.results.append)

    def pauses_s(self) -> list[int]:
        return [int(later - earlier) for earlier, later in pairwise(at_s for at_s, _ in self.opened)]

    async def _open_once(
        self, attempts, request, chunks, origin: str, *, timeout_s: float, **_
    ) -> Stream | Again:
        async def read() -> None:
            async for chunk in chunks:
                self.chunks.append((now_s(), [json.loads(line)["key"] for line in chunk.splitlines()]))
            self.ended_at.append(now_s())

        self.opened.append((now_s(), origin))
        self.timeouts_s.append(timeout_s)
        pieces = self.bodies.pop(0) if len(self.bodies) > 1 else self.bodies[0]
        if pieces is UNREACHABLE:
            return attempts.not_sent("refused")
        body = Body(*pieces, node=origin)
        body.close = asyncio.create_task(read()).cancel
        await asyncio.sleep(0)
        return Stream(body, origin)


@pytest.mark.parametrize(
    "ending",
    [(1,), (1, aiohttp.ClientError("reset")), (1, LATER), (1, DONE[:-1]), (b"timeout\n",)],
    ids=["ends early", "breaks", "refuses a line", "is truncated", "is aborted"],
)
@in_virtual_time
async def test_after_a_failed_stream_the_next_line_goes_to_another_node(ending: tuple) -> None:
    cluster = Cluster((DONE, *ending), (1, DONE))
    await cluster.run("aa")
    assert [node for _, node in cluster.opened] == [N1, N2]
    assert [result.error for result in cluster.results] == [None, None]


@in_virtual_time
async def test_each_node_that_does_not_accept_gives_the_next_more_time() -> None:
    cluster = Cluster(UNREACHABLE, UNREACHABLE, (DONE,))
    await cluster.run("a")
    assert cluster.timeouts_s == [2.5, 5, 10]


@in_virtual_time
async def test_progress_resets_the_backoff() -> None:
    cluster = Cluster((DONE, aiohttp.ClientError()))
    await cluster.run("abcdefghij")
    assert len(cluster.opened) == 10
    assert now_s() <= 10 * 0.02


@in_virtual_time
async def test_silence_doubles_the_next_wait_until_a_response_arrives() -> None:
    cluster = Cluster((NEVER_S,), (NEVER_S,), (DONE, NEVER_S), (NEVER_S,), (DONE,))
    await cluster.run("ab", then_idle_s=1000)
    assert cluster.pauses_s() == [10, 20, 40, 20]


@pytest.mark.parametrize(("response", "streams"), [(DONE, 1), (LATER, 2)])
@in_virtual_time
async def test_an_idle_source_excuses_silence_unless_a_line_must_be_retried(response, streams) -> None:
    cluster = Cluster((1, response, NEVER_S), (DONE,))
    await cluster.run("a", then_idle_s=60)
    assert len(cluster.opened) == streams
    assert response == DONE or cluster.ended_at[0] == 1  # The node need not wait for more lines.


@pytest.mark.parametrize(("first", "lasts_s"), [((), 5), ((1, DONE), 100)])
@in_virtual_time
async def test_a_line_outlasts_the_clients_timeout_only_once_a_node_has_responded(first, lasts_s) -> None:
    cluster = Cluster((*first, NEVER_S), (5,), timeout_s=5)
    await cluster.run("aa" if first else "a")
    assert isinstance(cluster.results[-1].error, OutcomeUnknown)
    assert lasts_s <= now_s() < lasts_s + 10


def needs_upgrade() -> bytes:
    return json.dumps(json.loads(LATER) | {"code": "not_ready", "cause": "upgrade_required"}).encode() + b"\n"


@in_virtual_time
async def test_all_lines_together_wait_for_an_upgrade_as_long_as_one_write() -> None:
    refusal = (0.1, needs_upgrade())
    cluster = Cluster(refusal, refusal, (5, *refusal * 3), timeout_s=5)
    await cluster.run("aaa")
    assert [type(result.error) for result in cluster.results] == [Unavailable] * 3
    assert len(cluster.opened) == 3


@in_virtual_time
async def test_a_line_succeeds_if_the_upgrade_ends_in_time() -> None:
    cluster = Cluster((1, needs_upgrade()), (1, DONE), timeout_s=5)
    await cluster.run("a")
    assert [result.error for result in cluster.results] == [None]


@in_virtual_time
async def test_lines_wait_while_too_many_bytes_are_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch, "IN_FLIGHT_BYTES_MAX", 100)  # more than one line, and less than two
    cluster = Cluster((1, DONE, 1, DONE, 1, DONE, DONE))
    await cluster.run("abcd")
    assert cluster.chunks == [(0, ["a", "b"]), (1, ["c"]), (2, ["d"])]


@in_virtual_time
async def test_lines_are_sent_in_chunks_of_bounded_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch, "BUFFERED_BYTES_MAX", 200)  # for the first chunk: two lines
    monkeypatch.setattr(batch, "CHUNK_BYTES", 1)
    cluster = Cluster((1, DONE * 4))
    await cluster.run("abcd")
    assert [keys for _, keys in cluster.chunks] == [["a", "b"], ["c"], ["d"]]


@in_virtual_time
async def test_a_response_without_a_status_is_from_no_node() -> None:
    with pytest.raises(NotARaftkv, match="has no status"):
        await Cluster((b"{}\n",)).run("a")
