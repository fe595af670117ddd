"""The decisions about what to keep and what to offer, on both sides of each of their boundaries."""

from __future__ import annotations

from itertools import combinations, combinations_with_replacement
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from raftkv.backup.expiry.agreed_retention import AgreedRetention
from raftkv.backup.expiry.restorable import Restorable, needed_by
from raftkv.backup.expiry.retention import DEFAULT_RETENTION, Newest, Window, horizon_ms, longest, prunable
from raftkv.backup.layout.catalogue import Catalogue, Chain, restorable_since_s, with_lost, with_patch
from raftkv.backup.layout.damage import Damage, Extent
from raftkv.backup.layout.ranges import Clock
from raftkv.backup.reading.moments import Block, RestorePoint, Span, spans, without
from raftkv.backup.shipping.log_additions import LEADERS_MAX, UNKNOWN_MS, LeaderClocks
from raftkv.backup.shipping.snapshot_shipper import (
    ArchivePolicy,
    ShipperInput,
    SnapshotJobOutcome,
    SnapshotSchedule,
)
from raftkv.backup.votes import Votes
from raftkv.kv.objects import StoredObject
from raftkv.model import StoreIdentity
from raftkv.raft.protocol import PROTOCOL
from tests.unit.backup_samples import CLUSTER, TIME_MS, upload_at

CATALOGUE = Catalogue(cluster=CLUSTER, uploads=tuple(map(upload_at, (10, 20, 30))), log=(Chain(2),))


def test_an_object_is_needed_exactly_if_a_restorable_state_may_refer_to_it() -> None:
    uploads = upload_at(2, pinned="audit"), upload_at(4, state="gone"), upload_at(6, state="uploading")
    catalogue = replace(CATALOGUE, uploads=uploads, values_floor=9)
    restorable = Restorable.of(catalogue, expired_ms=100)

    for first, retired in combinations(range(1, 12), 2):
        stored = StoredObject(1, "retired", 1, first_index=first, retired_index=retired, time_ms=99)
        states = set(range(first, retired))
        assert (
            restorable.needs(first, retired) == needed_by(catalogue)(stored) == bool(states & {2, 6, 9, 10})
        )
        assert restorable.has_expired(stored) == (2 not in states)
        assert not restorable.has_expired(replace(stored, time_ms=100))


@pytest.mark.parametrize(("log_begins", "first_index", "oldest"), [(6, 99, 5), (21, 99, 10), (21, 3, 3)])
def test_a_store_needs_no_object_from_before_its_oldest_state(log_begins, first_index, oldest) -> None:
    is_needed = needed_by(replace(CATALOGUE, log=(Chain(log_begins),)), first_index)

    assert not is_needed(StoredObject(1, "retired", 1, retired_index=oldest))
    assert is_needed(StoredObject(1, "retired", 1, retired_index=oldest + 1))
    assert is_needed(StoredObject(1, "live", 1))


@pytest.mark.parametrize(
    ("keep", "base"),
    [
        (Window(10), 30),
        (Window(10.001), 20),
        (Window(30), 10),
        (Window(30.001), 0),
        (Window(1, count=1), 30),
        (Window(1, count=2), 20),
        (Window(1, count=5), 10),
        (Newest(2), 20),
        (Newest(5), 10),
    ],
)
def test_retention_removes_exactly_what_precedes_its_base(keep, base: int) -> None:
    superseded, log_index = prunable(CATALOGUE, keep, 40_000)

    replaced = {each.upload.index: each.successor.index for each in superseded}
    assert (replaced, log_index) == (dict.fromkeys(range(10, base, 10), base), base)


def test_a_snapshot_that_was_sent_within_the_window_is_not_its_base() -> None:
    catalogue = CATALOGUE.with_uploads(upload_at(20, sent_log_ms=25_000))

    assert [prunable(catalogue, Window(15), now_ms).log_index for now_ms in (39_999, 40_000)] == [10, 20]


def test_only_a_retention_with_an_age_has_a_horizon() -> None:
    assert [horizon_ms(keep, 9000) for keep in (Window(2), Newest(1))] == [7000, 0]


@pytest.mark.parametrize(
    ("own", "other", "agreed"),
    [
        (Window(5), Window(9), Window(9)),
        (Window(5), Newest(3), Window(5, 3)),
        (Newest(3), Newest(2), Newest(3)),
        (Window(5), DEFAULT_RETENTION, DEFAULT_RETENTION),
    ],
)
def test_a_members_new_retention_replaces_its_old_one_on_the_leader(own, other, agreed) -> None:
    announced, leader = {"n2": (1e9, 0)}, AgreedRetention(own)
    table = SimpleNamespace(retention=announced.get)
    membership = SimpleNamespace(level=PROTOCOL, names=("n1", "n2"), learners=("n2",))
    leader.update("n1", membership, table)

    command = AgreedRetention(other).announcement("n2", table)
    announced["n2"] = command.seconds, command.count
    leader.update("n1", membership, table)

    assert leader.agreed == longest([other, own]) == agreed


@pytest.mark.parametrize(("index", "since"), [(10, 10), (11, 20), (30, 30), (31, None)])
def test_the_restorable_window_begins_with_a_snapshot_after_the_last_obstacle(index: int, since) -> None:
    for obstacle in (
        {"log": (Chain(2, last=3), Chain(index + 1))},
        {"values_floor": index},
        {"lost": (Extent(2, 2), Extent(5, index))},
        {"findings": (Damage("value", "1", 2, 2), Damage("value", "2", 5, index - 1))},
        {"uploads": tuple(upload_at(at, damage="gone" if at < index else "") for at in (10, 20, 30))},
    ):
        assert restorable_since_s(replace(CATALOGUE, **obstacle)) == (since and TIME_MS / 1000 + since)


def indexes_in(extents) -> list[int]:
    return [index for first, last in extents for index in range(first, last + 1)]


def test_a_finding_changes_the_losses_only_among_the_entries_that_were_read() -> None:
    catalogue = replace(CATALOGUE, lost=(Extent(2, 4), Extent(6, 6)))

    for first, last in combinations_with_replacement(range(1, 8), 2):
        after = with_lost(catalogue, Extent(first, last), [Extent(last, last)])
        assert indexes_in(after.lost) == sorted({2, 3, 4, 6} - set(range(first, last)) | {last})


@pytest.mark.parametrize(
    ("patch", "chains"),
    [
        ((5, 7), [(2, 0)]),
        ((5, 6), [(2, 6), (8, 0)]),
        ((6, 7), [(2, 4), (6, 0)]),
        ((6, 6), [(2, 4), (6, 6), (8, 0)]),
    ],
)
def test_a_patch_joins_only_the_chains_that_it_touches(patch, chains) -> None:
    catalogue = replace(CATALOGUE, log=(Chain(2, last=4, pruned_ms=77), Chain(8)), lost=(Extent(5, 7),))

    after = with_patch(catalogue, Extent(*patch))

    assert ([(each.first, each.last) for each in after.log], after.log[0].pruned_ms) == (chains, 77)
    assert sorted(indexes_in([*after.lost, patch])) == [5, 6, 7]


BLOCKS = [Block(2, 3, 20, 30, 0, after=0), Block(4, 9, 40, 90, 0, after=3)]


@pytest.mark.parametrize(("floor", "ends"), [(1, [(1, 9)]), (2, [(6, 9)]), (6, [(6, 9)]), (7, [(6, 6)])])
def test_no_span_of_the_log_begins_before_the_floor(floor: int, ends) -> None:
    assert [(each.begin.index, each.end.index) for each in spans(BLOCKS, [RestorePoint(6)], 1, floor)] == ends


def test_a_hole_takes_its_own_states_from_a_span_but_no_snapshot_beside_it() -> None:
    for first, last in combinations_with_replacement(range(11), 2):
        left = without(
            [Span(RestorePoint(1), RestorePoint(9))], Extent(first, last), [RestorePoint(6)], BLOCKS
        )

        offered = set(indexes_in((each.begin.index, each.end.index) for each in left))
        hole = set(range(first, last + 1))
        assert {1, 6, 9} - hole <= offered <= set(range(1, 10)) - hole


@pytest.mark.parametrize(("voters", "majority"), [(2, 2), (3, 2), (4, 3), (5, 3)])
def test_a_move_needs_more_than_half_of_the_voters(voters: int, majority: int) -> None:
    names, old, new = (
        tuple("abcde"[:voters]),
        StoreIdentity("file:///old", "1"),
        StoreIdentity("file:///new", "2"),
    )
    for count in range(1, voters + 1):
        others = names[1:count]
        table = SimpleNamespace(
            nominee=dict.fromkeys(others, new.url).get, found_store=dict.fromkeys(others, new.id).get
        )
        votes = Votes("a", new.url, old, names, table)

        assert votes.agree_on_own_store() == votes.majority_has_found(new) == (count >= majority)
        assert votes.other_agreed_url() == (old.url if voters - count >= majority else "")


def test_an_entry_is_dated_by_its_own_leader_or_else_by_those_around_it() -> None:
    clocks = LeaderClocks()
    clocks.begin_term(6, 600)
    clocks.learn([(2, 200), (2, 250), (4, 100)])
    clocks.observe(900, in_flight=range(17, 18))

    assert clocks.of_entries(10, [1, 2, 2, 3, 4, 5, 6, 6, 6]) == (
        Clock(10, UNKNOWN_MS, 250),
        Clock(11, 200, 250),
        Clock(13, 100, 250),
        Clock(14, 100, 100),
        Clock(15, 100, 600),
        Clock(16, 600, 600),
        Clock(17, 600, 900),
        Clock(18, 900, 900),
    )
    assert [clocks.record_unsent(first)[3:] for first in (17, 18)] == [((6, 600), (6, 900)), ((6, 900),)]


def test_the_store_keeps_the_clocks_of_the_latest_leaders() -> None:
    clocks = LeaderClocks()
    clocks.begin_term(20, 0)
    clocks.learn([(term, 0) for term in range(1, 20)])

    assert [term for term, _ in clocks.record_unsent(1)] == list(range(21 - LEADERS_MAX, 21))


@pytest.mark.parametrize(("interval_s", "pause_s"), [(0, 60), (30, 30), (600, 60)])
def test_uploads_keep_their_spacing_even_with_the_interval_turned_off(interval_s: int, pause_s: int) -> None:
    clock = Mock(return_value=0)
    schedule = SnapshotSchedule(CLUSTER, ArchivePolicy(interval_s, 60), lambda: DEFAULT_RETENTION, clock)
    schedule.observe(ShipperInput(term=3, newest=None, revision=40, log_time_ms=0))
    schedule.on_checked(3, SnapshotJobOutcome(upload_at(30), CATALOGUE, Restorable(), decided=True))

    for now_s, index, is_due in ((pause_s - 1, 31, False), (pause_s, 30, False), (pause_s, 31, True)):
        clock.return_value = now_s
        assert schedule.is_job_due(SimpleNamespace(index=index)) == is_due
