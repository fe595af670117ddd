"""One node that is paused, or that the client can't reach, does not hold up the client."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.client import Client, Unavailable, requests
from raftkv.client.nodes import AVOIDED_S, Nodes
from tests.unit.fake_node import Drop, FakeNode, Reply, Silence, problem, written


@pytest.mark.parametrize("writes", [True, False], ids=["write", "read"])
async def test_a_timeout_shorter_than_one_attempt_leaves_time_for_another_node(
    writes: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requests, "ATTEMPT_SECONDS_FIRST", 60.0)
    async with (
        FakeNode(Silence()) as paused,
        FakeNode(written(7) if writes else Reply(200, b'{"revision": 7}')) as other,
        Client([paused.url, other.url], timeout_s=4) as client,
    ):
        assert ((await client.put("k", b"v")).revision if writes else await client.revision()) == 7


async def test_writes_avoid_a_leader_that_does_not_respond() -> None:
    async with (
        FakeNode(Drop()) as leader,
        FakeNode(written(**{"Raftkv-Leader": leader.url})) as follower,
        Client([follower.url, leader.url]) as client,
    ):
        for _ in range(5):
            await client.put("k", b"v")
        assert (len(leader.requests), len(follower.requests)) == (1, 5)


def test_such_a_leader_is_tried_again_later() -> None:
    nodes = Nodes(("http://n1", "http://n2"))
    nodes.note_silence("http://n2", 100.0)
    nodes.note_leader("http://n2", 100.0 + AVOIDED_S)
    assert nodes.choose(to_leader=True) == "http://n2"


async def test_no_attempt_that_could_end_unknown_begins_just_before_the_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The node asks for a pause that ends a second before the deadline, and would then not respond."""
    monkeypatch.setattr(requests, "ANSWER_SECONDS", 60.0)
    async with (
        FakeNode(problem(429, "not_caught_up", retryable=True, Retry_After=4), Silence()) as node,
        Client([node.url]) as client,
    ):
        with pytest.raises(Unavailable, match="not_caught_up"):
            await client.promote_member("n4", timeout_s=5)
        assert len(node.requests) == 1


async def test_a_caller_that_times_out_by_itself_gets_past_a_paused_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(requests, "ATTEMPT_SECONDS_FIRST", 60.0)
    async with (
        FakeNode(Silence()) as paused,
        FakeNode(Reply(200, b'{"revision": 7}')) as other,
        Client([paused.url, other.url], timeout_s=60) as client,
    ):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.revision(), 0.5)
        before = len(paused.requests)
        assert await client.revision() == 7
        assert len(paused.requests) == before
