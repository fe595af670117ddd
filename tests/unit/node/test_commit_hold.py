"""A commit index is held back only while the next append is about to carry it."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftkv.node.links import HOLD_S, CommitHold
from raftkv.raft.messages import AppendEntries, Commit, Entry, Message, ReadIndexReply

APPEND = AppendEntries(1, 1, 1, 1, 1, (Entry(1, b"\0"),))
COMMIT = Commit(1, 2, 1)


class Link:
    def __init__(self) -> None:
        self.now = 0.0
        self.sent: list[Message] = []
        self.timers: list[Callable[[], None]] = []
        self.commits = CommitHold(
            lambda _, message: self.sent.append(message),
            lambda: self.now,
            lambda _, call: self.timers.append(call),
        )

    def send(self, *messages: Message) -> list[Message]:
        """Sends the messages and returns those that are transmitted immediately."""
        self.sent.clear()
        for message in messages:
            self.commits.send("n2", message)
        return list(self.sent)

    def wait(self, seconds: float) -> list[Message]:
        self.sent.clear()
        self.now += seconds
        timers, self.timers = self.timers, []
        for call in timers:
            call()
        return list(self.sent)


@pytest.fixture
def busy_link() -> Link:
    """Returns a link on which an append has just followed a commit."""
    link = Link()
    assert link.send(APPEND, COMMIT, APPEND) == [APPEND, COMMIT, APPEND]
    return link


def test_the_commit_of_an_isolated_write_is_sent_immediately() -> None:
    link = Link()
    for _ in range(3):
        assert link.send(APPEND, COMMIT) == [APPEND, COMMIT]
        link.wait(2 * HOLD_S)


def test_the_next_append_replaces_a_held_commit(busy_link: Link) -> None:
    assert busy_link.send(COMMIT, APPEND, COMMIT, APPEND) == [APPEND, APPEND]
    assert busy_link.wait(HOLD_S) == []


def test_the_last_commit_of_a_burst_is_sent_after_the_delay(busy_link: Link) -> None:
    assert busy_link.send(COMMIT) == []
    assert busy_link.wait(HOLD_S / 4) == []
    assert busy_link.wait(HOLD_S) == [COMMIT]
    assert busy_link.timers == []


def test_a_read_index_is_preceded_by_the_commit_that_it_needs(busy_link: Link) -> None:
    reply = ReadIndexReply(1, 7, 2)
    assert busy_link.send(COMMIT, reply) == [COMMIT, reply]


def test_a_follower_that_forwards_writes_gets_each_commit_immediately(busy_link: Link) -> None:
    busy_link.commits.forwarded("n2")
    assert busy_link.send(COMMIT, APPEND, COMMIT) == [COMMIT, APPEND, COMMIT]
