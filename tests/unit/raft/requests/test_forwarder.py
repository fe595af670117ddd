"""The two ends of forwarding, each alone. `test_forwarding.py` joins them in a cluster."""

from __future__ import annotations

import random
from unittest import mock

import pytest

from raftkv import errors
from raftkv.errors import CommitTimeout, Draining, NoLeader, Overloaded
from raftkv.kv.command import encode
from raftkv.kv.operations import Put
from raftkv.model import Applied
from raftkv.raft.messages import AppendEntries, Forward, ForwardRejected
from raftkv.raft.requests import forwarding
from raftkv.raft.requests.forwarding import RETRY_S, ForwardedResults, Forwarder, ForwardReceiver
from tests.unit.core_bench import Bench

PUT = encode(Put(b"a", b""))


class Follower(Bench):
    def __init__(self) -> None:
        super().__init__()
        self.follow(term=1)
        self.forwards: list[Forward] = []
        self.forwarder = Forwarder(
            self.core, random.Random(1), lambda _, message: self.forwards.append(message)
        )

    def follow(self, term: int) -> None:
        self.receive("n2", AppendEntries(term, 1, 1, 0, 1, ()))

    def write(self, size: int = 1, timeout_s: float = 10) -> list:
        outcome = []
        self.forwarder.add(bytes(size), "token", outcome.append, timeout_s)
        return outcome

    def advance(self) -> list[list[int]]:
        """Returns the numbers of the writes in each new message."""
        before = len(self.forwards)
        self.forwarder.advance()
        return [list(range(each.first, each.first + len(each.writes))) for each in self.forwards[before:]]

    def reject(self, number: int, code: str) -> None:
        self.forwarder.on_rejected(ForwardRejected(self.forwards[-1].session, number, 1, code, "why", {}))


@pytest.fixture
def follower() -> Follower:
    return Follower()


@pytest.mark.parametrize(
    ("sizes", "messages"),
    [
        ([1] * 7, [[1, 2, 3], [4, 5, 6], [7]]),
        ([4, 6, 4, 6, 1], [[1, 2], [3, 4], [5]]),
        ([1, 20, 4, 4, 4], [[1], [2], [3, 4], [5]]),
    ],
)
def test_a_message_fits_into_one_entry(follower: Follower, monkeypatch, sizes, messages) -> None:
    monkeypatch.setattr(forwarding, "MESSAGE_WRITES_MAX", 3)
    monkeypatch.setattr(forwarding, "MESSAGE_BYTES_MAX", 10)
    for size in sizes:
        follower.write(size)
    assert follower.advance() == messages


def test_the_bytes_in_flight_are_bounded(follower: Follower) -> None:
    follower.forwarder._window.bytes = 3
    outcomes = [follower.write() for _ in range(6)]
    assert follower.advance() == [[1, 2, 3]]
    follower.reject(1, Overloaded.code)
    assert follower.advance() == [[4]]
    assert [(type(error), str(error)) for error in outcomes[0]] == [(Overloaded, "why")]


def test_nothing_is_forwarded_while_a_snapshot_might_hide_the_results(follower: Follower) -> None:
    follower.receive("n2", AppendEntries(1, 2, 9, 1, 9, ()))
    follower.write()
    assert follower.advance() == []
    follower.follow(term=1)
    assert follower.advance() == [[1]]


def test_an_overdue_write_is_neither_sent_nor_sent_again(follower: Follower) -> None:
    _, unsent, sent = follower.write(), follower.write(timeout_s=1), follower.write(timeout_s=2)
    follower.clock.now += 1
    assert follower.advance() == [[1]]
    follower.forwarder.tick()
    assert follower.advance() == [[3]]
    follower.write()
    follower.advance()
    follower.forwards.clear()
    follower.clock.now += 1
    for peer in ("n3", "n2"):
        follower.forwarder.peer_connected(peer)
    assert [(each.first, each.timeout_s) for each in follower.forwards] == [(1, 8), (4, 9)]
    follower.forwarder.tick()
    assert list(map(type, unsent + sent)) == [NoLeader, CommitTimeout]
    assert "nothing was written" in str(unsent[0])
    assert "idempotency key" in str(sent[0])


@pytest.mark.parametrize(
    "kind", [each for each in vars(errors).values() if getattr(each, "outcome", None) == "unknown"]
)
def test_an_unknown_outcome_on_the_leader_stays_unknown(follower: Follower, kind) -> None:
    outcome = follower.write()
    follower.advance()
    follower.reject(1, kind.code)
    assert [type(error) for error in outcome] == [kind]


def test_a_new_session_waits_until_the_old_one_is_decided_and_a_pause_has_passed(follower: Follower) -> None:
    outcomes = [follower.write(), follower.write()]
    follower.advance()
    follower.reject(1, Draining.code)
    follower.clock.now += 1
    assert follower.advance() == []
    follower.reject(2, Draining.code)
    assert follower.advance() == []
    follower.clock.now += RETRY_S
    assert follower.advance() == [[1, 2]]
    follower.forwarder.on_rejected(ForwardRejected(follower.forwards[0].session, 1, 2, "overloaded", "", {}))
    assert outcomes == [[], []]


def test_only_an_applied_entry_of_a_later_term_allows_a_write_to_be_sent_again(follower: Follower) -> None:
    follower.write()
    follower.advance()
    assert not follower.forwarder.holds_writes()
    follower.follow(term=2)
    follower.forwarder.applied(1, [])
    assert (follower.advance(), follower.forwarder.holds_writes()) == ([], True)
    follower.forwarder.applied(2, [])
    assert follower.advance() == [[1]]


def test_a_follower_takes_only_the_results_behind_its_own_markers(follower: Follower) -> None:
    outcomes = [follower.write() for _ in range(4)]
    follower.advance()
    own = follower.forwards[0].session
    entry = ["local", ForwardedResults(own + 1, 1, 2), "x", "y", ForwardedResults(own, 1, 2), "a", "b"]
    entry += [ForwardedResults(own, 3, 1), "c", "local"]
    follower.forwarder.applied(1, [Applied(1, result) for result in entry])
    assert [[each.result for [each] in outcome] for outcome in outcomes] == [["a"], ["b"], ["c"], []]


def test_an_error_of_a_newer_release_has_an_unknown_outcome(follower: Follower) -> None:
    outcome = follower.write()
    follower.advance()
    follower.reject(1, "from_the_future")
    assert [error.outcome for error in outcome] == ["unknown"]


class Leader(Bench):
    def __init__(self) -> None:
        super().__init__()
        self.lead()
        self.accepted, self.rejections = [], []
        self.receiver = ForwardReceiver(
            self.core, lambda _, message: self.rejections.append(message), self.accepted.append
        )

    def forward(
        self, first: int, owners: str, *, session: int = 5, term: int = 1, command: bytes = PUT
    ) -> None:
        self.receiver.on_forward(
            "n2", Forward(term, session, first, 3.0, [(each, command) for each in owners])
        )


def test_the_leader_accepts_each_write_once_under_its_own_token_and_in_its_own_term() -> None:
    leader = Leader()
    leader.forward(1, "a", term=0)
    leader.forward(1, "aab")
    leader.forward(2, "abbc")
    accepted = [(each.first, each.owner * len(each.commands)) for each in leader.accepted]
    assert (accepted, leader.rejections) == ([(1, "aa"), (3, "b"), (4, "b"), (5, "c")], [])
    assert (leader.accepted[0].sizes, leader.accepted[0].timeout_s) == ([len(PUT)] * 2, 3)


def test_a_pause_keeps_the_order_and_drops_what_is_overdue(monkeypatch) -> None:
    monkeypatch.setattr(forwarding, "REJECTIONS_PER_ROUND", 1)
    leader = Leader()
    leader.forward(1, "a", command=b"\xc1")
    leader.receiver.on_forward("n2", Forward(1, 5, 2, 0.0, [("overdue", PUT)]))
    leader.forward(3, "b")
    leader.forward(4, "c")
    assert (leader.accepted, leader.receiver.own_delayed) == ([], 0)
    leader.receiver.resume()
    assert [each.owner for each in leader.accepted] == ["b", "c"]


def test_only_a_move_of_leadership_closes_a_session() -> None:
    leader = Leader()
    leader.forward(1, "aa", command=b"\xc1")
    leader.forward(3, "a")
    leader.accepted.pop().reject(3, 1, Draining("stopping"))
    leader.forward(4, "aa")
    rejections = [(each.first, each.count, each.code) for each in leader.rejections]
    assert rejections == [(1, 2, "bad_request"), (3, 1, "draining"), (4, 2, "draining")]
    assert "cannot read" in leader.rejections[0].detail
    leader.forward(3, "aaa", session=6)
    assert [(each.session, each.first) for each in leader.accepted] == [(6, 3)]


@pytest.mark.parametrize(("seconds", "writes"), [(0.01, 16), (1, 3), (4, 1)])
def test_no_more_is_in_flight_than_the_leader_handles_in_time(follower: Follower, seconds, writes) -> None:
    for _ in range(20):
        follower.write(forwarding.WINDOW_BYTES_MIN)
    assert follower.advance() == [[1]]
    follower.clock.now += seconds
    marker = Applied(2, ForwardedResults(follower.forwards[0].session, 1, 1))
    follower.forwarder.applied(1, [marker, Applied(2, None)])
    assert sum(map(len, follower.advance())) == writes


@pytest.mark.parametrize(
    "give_up", [Forwarder.tick, Forwarder.skipped_entries, lambda forwarder: forwarder.applied(2, [])]
)
def test_a_write_that_may_not_have_arrived_does_not_enlarge_the_window(follower: Follower, give_up) -> None:
    follower.write(forwarding.WINDOW_BYTES_MIN, timeout_s=0.01)
    follower.advance()
    follower.clock.now += 0.02
    give_up(follower.forwarder)
    assert follower.forwarder._window.bytes == forwarding.WINDOW_BYTES_MIN


def test_a_queued_write_holds_back_direct_ones_and_a_decided_one_does_not(follower: Follower) -> None:
    follower.write()
    assert follower.forwarder.holds_writes()
    follower.advance()
    follower.reject(1, Overloaded.code)
    follower.follow(term=2)
    assert not follower.forwarder.holds_writes()


def test_a_write_waits_while_the_leader_is_unknown_or_cannot_be_reached(follower: Follower) -> None:
    outcome = follower.write()
    follower.forwarder.on_rejected(ForwardRejected(1, 1, 1, "overloaded", "of an earlier process", {}))
    follower.core.peer_disconnected("n2")
    follower.follow(term=1)
    assert follower.advance() == []
    follower.core.step_down(1)
    assert (follower.advance(), outcome) == ([], [])

    follower.clock.now += 5
    follower.forwarder.tick()
    assert [type(error) for error in outcome] == [NoLeader]


def test_a_deposed_leader_accepts_no_write_of_its_own_term() -> None:
    bench, accepted = Bench(), []
    bench.lead()
    bench.core.step_down(1)
    ForwardReceiver(bench.core, print, accepted.append).on_forward("n2", Forward(1, 7, 1, 1, [("", PUT)]))
    assert accepted == []


def test_only_a_full_window_is_timed_and_only_by_its_last_write(follower: Follower) -> None:
    window = follower.forwarder._window = mock.Mock(bytes=2 * forwarding.WINDOW_BYTES_MIN)
    for size in (1, forwarding.WINDOW_BYTES_MIN, 1):
        follower.write(size)
        follower.advance()
    timed = []
    for number in (1, 3, 2):
        follower.reject(number, Overloaded.code)
        timed.append(window.delivered.call_count)
    follower.write()
    follower.advance()
    follower.reject(4, Overloaded.code)
    assert [*timed, window.delivered.call_count] == [0, 0, 1, 1]
