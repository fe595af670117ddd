"""Each proposal gets exactly one true outcome, and the queue and its batches keep to their limits."""

from __future__ import annotations

import math

import pytest

from raftkv.errors import CommitTimeout, Draining, LeaderChanged, NoLeader, Overloaded
from raftkv.raft.messages import NO_OP
from raftkv.raft.requests import proposals
from raftkv.raft.requests.proposals import Proposals
from tests.unit.core_bench import Bench


class Leader(Bench):
    def __init__(self) -> None:
        super().__init__()
        self.lead()
        self.clock.now = 2000.0
        self.proposals = Proposals(self.core, commands_max=6, bytes_max=100)
        self.proposals.lead(7000)

    def propose(self, *sizes: int, timeout_s: float = math.inf) -> list:
        outcome = []
        self.proposals.add([bytes(size) for size in sizes], outcome.append, timeout_s)
        return outcome

    def expire_after(self, seconds: float) -> None:
        self.clock.now += seconds
        self.proposals.expire()


@pytest.fixture
def leader() -> Leader:
    return Leader()


@pytest.mark.parametrize("sizes", [[1] * 6, [50, 49, 1]], ids=["commands", "bytes"])
@pytest.mark.parametrize("way_out", ["appended", "expired", "rejected"])
def test_the_queue_has_all_its_room_again_however_it_was_emptied(leader: Leader, sizes, way_out) -> None:
    for _ in range(3):
        for size in sizes:
            leader.propose(size, timeout_s=1)
        with pytest.raises(Overloaded, match=f"{len(sizes)} writes of {sum(sizes)} bytes"):
            leader.propose(1)
        if way_out == "expired":
            leader.expire_after(1)
        elif way_out == "rejected":
            leader.proposals.reject_queued(Draining("stopping"))
        assert leader.proposals.flush() is (way_out == "appended")


@pytest.mark.parametrize(
    ("queued", "batches"),
    [
        ([[1], [1], [1], [1]], [3, 1]),
        ([[1, 1], [1, 1], [1]], [2, 3]),
        ([[4], [6], [1]], [2, 1]),
        ([[4], [4], [4]], [2, 1]),
        ([[1], [20], [1]], [1, 1, 1]),
    ],
)
def test_a_batch_is_filled_to_its_limits_and_splits_no_proposal(leader: Leader, monkeypatch, queued, batches):
    monkeypatch.setattr(proposals, "BATCH_COMMANDS_MAX", 3)
    monkeypatch.setattr(proposals, "BATCH_BYTES_MAX", 10)
    outcomes, done = [leader.propose(*sizes) for sizes in queued], 0
    for count in batches:
        assert leader.proposals.flush()
        assert leader.proposals.outstanding == sum(batches) - done
        leader.proposals.applied(leader.core.last_index, leader.core.term, range(done, done + count))
        done += count
    assert [len(results) for [results] in outcomes] == list(map(len, queued))
    assert [result for [results] in outcomes for result in results] == list(range(done))


def test_at_its_deadline_a_queued_write_is_withdrawn_and_an_appended_one_is_in_doubt(leader: Leader) -> None:
    appended, alone = leader.propose(1, timeout_s=1.375), []
    leader.proposals.flush()
    leader.proposals.append_alone(NO_OP, alone.append, 1.375)
    queued, patient = leader.propose(1, timeout_s=1.375), leader.propose(1)
    leader.expire_after(1.25)
    assert appended == alone == queued == []
    leader.expire_after(0.125)
    assert list(map(type, appended + alone + queued)) == [CommitTimeout, CommitTimeout, Overloaded]
    assert all(" 1.38 s" in str(error) for error in appended + alone + queued)
    assert leader.proposals.flush()
    leader.proposals.applied(leader.core.last_index, leader.core.term, ["result"])
    assert patient == [["result"]]


def test_only_a_committed_entry_proves_that_a_write_was_not_applied(leader: Leader) -> None:
    skipped, overwritten = [], []
    for outcome in (skipped, overwritten):
        leader.proposals.append_alone(NO_OP, outcome.append)
    leader.proposals.skipped_to(leader.core.last_index - 1)
    assert (list(map(type, skipped)), overwritten) == ([LeaderChanged], [])
    assert "snapshot" in str(skipped[0])
    leader.proposals.applied(leader.core.last_index, leader.core.term + 1, [])
    assert list(map(type, overwritten)) == [NoLeader]
    assert "another leader" in str(overwritten[0])


def test_log_time_follows_the_clock_and_never_goes_back(leader: Leader) -> None:
    for step_s, expected_ms in ((0, 7001), (2, 9000), (-1, 9000), (1.5, 9500)):
        leader.clock.now += step_s
        assert leader.proposals.log_time_ms == expected_ms
