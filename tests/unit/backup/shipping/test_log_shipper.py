"""Tests for log archiving: what the leader uploads, when, and how it reports failures."""

from __future__ import annotations

import logging
from itertools import pairwise

import pytest

from raftkv.backup.layout import stored_log
from raftkv.backup.shipping import log_additions
from raftkv.backup.shipping.log_shipper import FOLLOWER_POLL_S, STALL_TIMEOUT_S
from tests.unit.backup.shipping.log_shipping import LEASE_S, Node
from tests.unit.snapshot_samples import CLUSTER


@pytest.fixture
def node() -> Node:
    return Node()


def test_committed_entries_are_archived_within_the_interval(node: Node) -> None:
    for _ in range(5):
        node.write(3)
        node.pass_time(1.1)
        assert node.sent() == node.journal_entries()
    status = node.archive.status()
    assert (status.state, status.index, status.lag_entries, status.lag_s) == ("current", node.applied, 0, 0)
    newest = node.archived.newest()
    assert newest is not None
    assert newest.range.head.revision == node.applied * 2


def test_at_most_one_upload_per_interval_and_few_when_idle(node: Node) -> None:
    for _ in range(100):
        node.write(1)
        node.pass_time(0.02)
    assert node.archive.status().ranges <= 3
    node.pass_time(2)
    sent = node.archive.status().ranges
    node.pass_time(60)
    assert node.archive.status().ranges <= sent + 6


def test_a_burst_is_sent_before_the_interval_ends_but_not_during_a_backoff(node: Node) -> None:
    node.pass_time(2)
    for _ in range(5):
        node.write(3)
        node.advance(urgent_index=node.applied)
        assert node.sent() == node.journal_entries()
    node.bucket.unavailable = True
    for _ in range(5):
        node.write(3)
        node.advance(urgent_index=node.applied)
    assert node.archive.status().failures == 1


def test_sealed_ranges_count_as_bytes_sent(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored_log, "SEAL_BYTES", 1)
    node.write(50)
    node.pass_time(1)
    assert node.archive.status().bytes >= sum(log_range.bytes for log_range in node.ranges()) > 0


def test_the_store_records_the_time_up_to_which_the_log_is_complete(node: Node) -> None:
    node.write(2)
    node.pass_time(60)
    newest = node.archived.newest()
    assert newest is not None
    behind_ms = node.wall_ms - newest.range.head.as_of_ms
    assert LEASE_S * 1000 <= behind_ms <= (LEASE_S + log_additions.HEARTBEAT_S + 1) * 1000


def test_a_follower_uploads_nothing_and_tracks_archive_progress(node: Node) -> None:
    follower = Node("n2", node.bucket)
    follower.term = None
    node.write(5)
    node.pass_time(2)
    follower.write(5)
    before = dict(node.bucket.objects)
    follower.pass_time(FOLLOWER_POLL_S + 1)
    assert node.bucket.objects == before
    assert follower.archive.status().state == "standby"
    assert follower.archive.archived == node.applied


def test_a_backlog_is_uploaded_in_bounded_slices_without_waiting(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_additions, "SLICE_BYTES_MAX", 1000)
    node.write(100, size=100)
    node.pass_time(0.5)
    assert node.sent() == node.journal_entries()
    assert node.archive.status().ranges >= 10


def test_the_archive_catches_up_from_the_journal_after_a_store_outage(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    node.write(3)
    node.pass_time(2)
    node.bucket.unavailable = True
    with caplog.at_level(logging.ERROR, "raftkv.backup"):
        for _ in range(30):
            node.write(1)
            node.pass_time(1)
    status = node.archive.status()
    assert status.state == "failing"
    assert status.lag_entries == 30
    assert 29 < status.lag_s < 32
    assert 3 <= status.failures <= 12  # Retries back off.
    assert "the store is away" in status.error
    assert len([r for r in caplog.records if "log_archive_failed" in r.message]) == 1
    node.bucket.unavailable = False
    node.pass_time(12)
    status = node.archive.status()
    assert (status.state, status.lag_entries, status.gaps, status.error) == ("current", 0, 0, "")
    assert node.sent() == node.journal_entries()


def test_slow_and_hung_stores_are_reported(node: Node) -> None:
    node.write(1)
    node.pass_time(1)
    node.held = []
    for _ in range(20):
        node.write(5)
        node.pass_time(1)
    assert len(node.held) == 1
    assert node.archive.status().state == "lagging"
    node.pass_time(STALL_TIMEOUT_S - 15)
    status = node.archive.status()
    assert status.state == "failing"
    assert "has not responded for" in status.error


def test_entries_compacted_before_upload_cause_a_gap_and_an_alarm(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    node.write(5)
    node.pass_time(2)
    node.bucket.unavailable = True
    node.write(20)
    node.pass_time(2)
    node.compact(15)
    node.bucket.unavailable = False
    with caplog.at_level(logging.ERROR, "raftkv.backup"):
        node.pass_time(12)
    assert (node.archive.status().gaps, node.archive.gap) == (1, 15)
    assert any("log_archive_gap" in record.message for record in caplog.records)
    first, second = node.store.catalogue(CLUSTER).log
    assert (first.last, second.first) == (6, 16)
    assert node.sent(15) == node.journal_entries(15)


def test_a_full_store_is_reported_once_and_retried_with_backoff(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    """A full store can still be read."""
    node.write(2)
    node.pass_time(2)
    node.bucket.full = True
    node.write(1)
    node.pass_time(1)
    for _ in range(100):
        node.advance()
        assert node.archive.status().state == "failing"
        node.now += 1
    assert node.archive.failures.total < 20
    assert len([line for line in caplog.messages if "log_archive_failed" in line]) == 1
    node.bucket.full = False
    node.pass_time(11)
    assert node.archive.status().state == "current"
    assert node.sent() == node.journal_entries()


def test_a_lost_response_causes_neither_a_gap_nor_a_fork(node: Node) -> None:
    node.write(2)
    node.pass_time(2)
    node.bucket.lost_responses = 1
    node.write(2)
    node.pass_time(1)
    node.write(7)
    node.pass_time(5)
    assert node.sent() == node.journal_entries()
    assert node.archive.status().state == "current"


def test_a_new_leader_resumes_where_the_previous_one_stopped(node: Node) -> None:
    node.write(5)
    node.pass_time(2)
    node.write(4)  # Both have committed these; neither has uploaded them.
    other = Node("n2", node.bucket)
    other.journal, other.now, other.term = list(node.journal), node.now, 2
    other.write(3)
    other.pass_time(2)
    node.pass_time(2)  # It does not know that it was deposed.
    assert other.sent() == other.journal_entries()
    (chain,) = other.store.catalogue(CLUSTER).log
    assert chain.first == 2


def test_a_newly_elected_leader_uploads_within_the_interval(node: Node) -> None:
    follower = Node("n2", node.bucket)
    follower.journal, follower.term = node.journal, None
    node.write(5)
    node.pass_time(2)
    follower.applied = node.applied
    follower.pass_time(0.1)  # It polls the store, and the next poll is much later.
    follower.term = 2
    follower.write(5)
    follower.pass_time(1.1)
    assert follower.sent() == follower.journal_entries()


@pytest.mark.parametrize(("seconds", "state"), [(9, "current"), (29, "lagging")])
def test_a_new_leader_lags_only_if_its_polls_have_shown_it(node: Node, seconds, state) -> None:
    follower = Node("n2", node.bucket)
    follower.journal, follower.term = node.journal, None
    node.write(5)
    node.pass_time(2)
    node.write(1)
    follower.applied = node.applied
    follower.pass_time(seconds)
    follower.term, follower.held = 2, []
    follower.advance()
    assert follower.archive.status().state == state


def test_a_new_leader_knows_how_long_the_store_has_been_unavailable(node: Node) -> None:
    node.term = None
    node.write(5)
    node.pass_time(1)
    node.bucket.unavailable = True
    node.write(5)
    node.pass_time(100)
    node.term = 2
    node.pass_time(1)
    status = node.archive.status()
    assert status.state == "failing"
    assert 99 < status.lag_s < 103
    node.bucket.unavailable = False
    node.pass_time(12)
    assert node.archive.status().lag_s == 0


def test_a_restored_cluster_begins_at_its_snapshot(node: Node) -> None:
    node.journal = [(b"\1", 40, 7)]
    node.applied = 40
    node.term = 8
    node.write(3)
    node.pass_time(2)
    assert node.sent(40) == node.journal_entries(40)


def test_a_log_from_a_different_history_is_not_extended(node: Node) -> None:
    node.write(5)
    node.pass_time(2)
    other = Node("n2", node.bucket)
    other.now += 5
    other.write(10)
    other.pass_time(3)
    assert "another cluster runs under the same id" in other.archive.status().error
    assert node.sent() == node.journal_entries()


def test_a_rollback_of_the_disks_is_reported_as_a_backup_error(node: Node) -> None:
    """New writes would not reach the store until the log had regained its previous length."""
    node.write(10)
    node.pass_time(2)
    older = Node("n1", node.bucket)
    older.journal, older.now, older.term = node.journal[:5], node.now, 2
    older.write(2)
    older.pass_time(2)
    assert "older copy" in older.archive.status().error
    assert node.sent() == node.journal_entries()


# --- Entry timestamps ------------------------------------------------------------------------------------


def test_timestamps_come_from_the_leaders_clock(node: Node) -> None:
    written_ms = {}
    for _ in range(40):
        node.write(1)
        written_ms[node.applied] = node.wall_ms
        node.pass_time(0.1)
    node.pass_time(2)
    for index, (earliest_ms, latest_ms) in node.times_ms().items():
        assert earliest_ms == latest_ms
        assert abs(earliest_ms - written_ms[index]) <= 2


@pytest.mark.parametrize("later_writes", [0, 1])
def test_an_election_right_after_a_gap_is_not_dated_before_the_gap(node: Node, later_writes: int) -> None:
    node.write(5)
    node.pass_time(2)
    node.write(5)
    node.compact(node.applied)
    election, written_ms = node.applied + 1, node.wall_ms
    node.journal.append((b"\1", election, 1))
    node.write(later_writes)
    node.pass_time(3)

    earliest_ms, latest_ms = node.times_ms()[election]

    assert written_ms - 2 <= earliest_ms <= latest_ms <= node.wall_ms


def test_a_clock_jump_is_recorded_where_it_happened(node: Node) -> None:
    written_ms = {}
    for iteration in range(30):
        if iteration in (10, 20):
            node.wall_ahead_s += -3_600 if iteration == 10 else 7_200
        node.write(1)
        written_ms[node.applied] = node.wall_ms
        node.pass_time(0.1)
    node.pass_time(2)
    uncertain = 0
    for index, (earliest_ms, latest_ms) in node.times_ms().items():
        assert earliest_ms - 2 <= written_ms[index] <= latest_ms + 2
        uncertain += earliest_ms != latest_ms
    assert uncertain <= 2


def test_timestamps_are_only_bounded_if_their_leader_uploaded_nothing(node: Node) -> None:
    """The second of three leaders, whose clock was 5 s ahead, never reached the store."""
    node.write(5)
    node.pass_time(2)
    node.write(1)
    last_of_first = node.applied
    second = Node("n2", node.bucket)
    second.journal, second.now, second.term = list(node.journal), node.now + 2, 2
    second.log_time_base_ms = -2_000  # Log time stops while there is no leader.
    second.wall_ahead_s = 1.0
    second.write(4)
    written_ms = second.wall_ms
    third = Node("n3", node.bucket)
    third.journal, third.now, third.term = list(second.journal), second.now + 2, 3
    third.log_time_base_ms = -4_000
    third.write(4)
    third.pass_time(2)
    assert third.sent() == third.journal_entries()
    times = third.times_ms()
    assert times[last_of_first][0] == times[last_of_first][1]
    for index in range(last_of_first + 1, last_of_first + 5):
        earliest_ms, latest_ms = times[index]
        assert earliest_ms <= written_ms <= latest_ms
        assert latest_ms - earliest_ms <= 5_000
    assert times[third.applied][0] == times[third.applied][1]


@pytest.mark.parametrize("moves_s", [(3_600,), (3_600, 7_200)], ids=str)
def test_a_successor_accounts_for_the_previous_leaders_clock_jumps(
    moves_s: tuple[int, ...], node: Node
) -> None:
    """The leader appended entries before its clock jumped, and uploaded none of them."""
    node.write(5)
    node.pass_time(2)
    node.write(4)
    written_ms = node.wall_ms
    node.applied -= 3
    for ahead_s in moves_s:
        node.wall_ahead_s = ahead_s
        node.pass_time(12)  # It records the end of the log and its clock.
    second = Node("n2", node.bucket)
    second.journal, second.now, second.term = list(node.journal), node.now + 2, 2
    second.log_time_base_ms = -2_000  # Log time stops while there is no leader.
    second.write(1)
    second.pass_time(2)
    times = second.times_ms()
    for index in range(node.applied + 1, node.applied + 4):
        earliest_ms, latest_ms = times[index]
        assert earliest_ms - 2 <= written_ms <= latest_ms


@pytest.mark.parametrize("history", ["the same", "another"])
def test_a_follower_releases_its_journal_only_after_it_has_compared_the_stored_log(
    node: Node, history: str
) -> None:
    node.write(5)
    node.pass_time(2)
    follower = Node("n2", node.bucket)
    follower.term = None
    follower.write(5, size=10 if history == "the same" else 11)
    follower.applied -= 1
    follower.pass_time(0.1)
    assert (follower.archive.archived, follower.archive.is_confirmed) == (0, False)

    follower.applied += 1
    follower.advance()
    assert (follower.archive.archived, follower.archive.is_confirmed) == (
        (6, True) if history == "the same" else (0, False)
    )
    assert ("has a different entry 6" in str(follower.archive.divergence)) == (history == "another")


@pytest.mark.parametrize("first_index", [6, 8])
def test_a_rolled_back_leader_stays_out_after_its_log_has_passed_the_stored_one(
    node: Node, first_index: int
) -> None:
    node.write(5)
    node.pass_time(2)
    older = Node("n1", node.bucket)
    older.write(2)
    older.pass_time(0.1)
    older.write(10, size=11)
    older.compact(first_index)
    older.pass_time(5)

    assert "has a different entry 4" in str(older.archive.divergence)
    assert node.sent() == node.journal_entries()


def test_a_deposed_leader_that_was_behind_the_store_is_not_taken_for_rolled_back(node: Node) -> None:
    node.write(2)
    deposed = Node("n2", node.bucket)
    deposed.journal, deposed.applied = list(node.journal), node.applied
    node.term = 2
    node.write(3)
    node.pass_time(2)
    deposed.pass_time(0.1)
    assert deposed.archive.divergence is not None

    deposed.term, deposed.journal, deposed.applied = None, list(node.journal), node.applied
    deposed.compact(node.applied)  # No entry is left whose comparison could correct a wrong verdict.
    deposed.pass_time(5)

    assert (deposed.archive.divergence, deposed.archive.is_confirmed) == (None, True)


def test_a_deposed_leader_with_uncommitted_entries_is_not_taken_for_rolled_back(node: Node) -> None:
    node.write(2)
    deposed = Node("n2", node.bucket)
    deposed.journal = list(node.journal)
    deposed.write(5)
    deposed.applied = node.applied
    node.term = 2
    node.write(3)
    node.pass_time(2)
    deposed.pass_time(0.1)
    assert deposed.archive.divergence is not None

    deposed.term = None
    deposed.pass_time(5)

    assert deposed.archive.divergence is None


def test_a_rolled_back_leader_that_commits_the_differing_entry_stays_out(node: Node) -> None:
    node.write(5)
    node.pass_time(2)
    older = Node("n1", node.bucket)
    older.term = 2
    older.write(10)
    older.applied = 3
    older.pass_time(0.1)

    older.applied = 11
    older.compact(8)  # No entry is left to compare.
    older.pass_time(5)

    assert "has a different entry 6" in str(older.archive.divergence)
    assert node.sent() == node.journal_entries()


def test_a_range_that_was_sealed_just_after_a_rollback_of_the_store_is_replaced(node: Node) -> None:
    node.write(1)
    node.pass_time(2)
    before = dict(node.bucket.objects)
    node.write(1, size=stored_log.SEAL_BYTES)
    node.pass_time(2)
    node.compact(3)
    node.bucket.objects = before
    node.write(1, size=stored_log.SEAL_BYTES)
    node.pass_time(5)

    assert node.sent(3) == node.journal_entries(3)
    assert (node.archive.archived, node.archive.failures.error) == (node.applied, None)


def test_an_idle_leader_writes_ever_more_rarely_but_never_stops(node: Node) -> None:
    node.write(1)
    written_at = []
    for second in range(0, 5000, 10):
        before = node.archive.status().ranges
        node.now += 10
        node.advance()
        written_at += [second] * (node.archive.status().ranges - before)

    pauses = [after - before for before, after in pairwise(written_at)]
    assert (pauses[0], pauses[-1]) == (log_additions.HEARTBEAT_S, log_additions.HEARTBEAT_S_MAX)
    assert pauses == sorted(pauses)


def test_the_lag_ends_with_the_upload_that_catches_up(node: Node) -> None:
    node.pass_time(2)
    node.write(1)
    node.advance(urgent_index=node.applied)
    node.now += 100  # without a tick

    assert node.archive.status().lag_s == 0


def test_an_archive_that_has_the_urgent_entries_waits_for_the_interval(node: Node) -> None:
    node.write(1)
    node.pass_time(0.5)
    node.write(1)
    node.advance(urgent_index=node.archive.archived)

    assert node.archive.archived == node.applied - 1


@pytest.mark.parametrize("still_leads", [True, False])
def test_a_flush_sends_the_end_and_vouches_only_for_the_time_as_leader(still_leads):
    node = Node()
    node.pass_time(0.2)
    node.write(3)
    node.advance()
    led_ms = node.wall_ms
    if not still_leads:
        node.term = None
        node.pass_time(5)
    assert node.sent() == []

    node.archive.flush()
    for _ in range(3):
        node.advance()

    assert (len(node.sent()), node.archive.unsent_entries) == (3, 0)
    assert node.archived.newest().range.head.as_of_ms == pytest.approx(led_ms - 1000 * LEASE_S, abs=1)


@pytest.mark.parametrize("knows_successor", [True, False])
def test_a_former_leader_leaves_the_flush_to_its_successor(knows_successor):
    node = Node()
    node.pass_time(0.2)
    node.write(3)
    successor = Node("n2", node.bucket)
    successor.term, successor.journal = 2, list(node.journal)
    successor.write(1)
    if knows_successor:
        node.journal, node.applied = successor.journal, successor.applied
    else:
        successor.pass_time(1)
    node.term, before = None, node.sent()

    node.archive.flush()
    node.pass_time(1)

    assert (node.sent(), node.archive.unsent_entries, node.archive.failures.total) == (before, 0, 0)
