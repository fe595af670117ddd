"""The record of damage, and what the catalogue and the spans derive from it."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from raftkv.backup.layout import stored_log
from raftkv.backup.layout.catalogue import Catalogue, Chain, decode, restorable_since_s, with_findings
from raftkv.backup.layout.damage import NO_END, RETRY_MS_MAX, Damage, Extent, merged
from raftkv.backup.layout.documents import encode
from raftkv.backup.layout.ranges import object_name
from raftkv.backup.reading.moments import NotRestorable
from raftkv.backup.reading.recovery import BackupHistory
from tests.sim.program.store import Store
from tests.unit.backup_samples import CLUSTER, TIME_MS, Source, same_state


def value(first: int, last: int, *, is_lost: bool = True, number: int = 1) -> Damage:
    return Damage("value", str(number), first, last, "is missing", is_lost)


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Source:
    """Ranges end at 6, 12, 18, 24 and 31, and snapshots at 8, 15 and 26."""
    monkeypatch.setattr(stored_log, "SEAL_BYTES", 1)
    source = Source(tmp_path, bucket=Store("memory://store"))
    source.archive(6, 12, 18, 24, 31)
    for index in (8, 15, 26):
        source.publish(index)
    return source


def record(source: Source, *damage: Damage) -> Catalogue:
    return source.store.change(CLUSTER, lambda known: with_findings(known, damage))


@pytest.mark.parametrize(
    ("interval_ms", "longest_ms"), [(0, RETRY_MS_MAX), (5_000, 5_000), (1 << 40, RETRY_MS_MAX)]
)
def test_the_pause_between_attempts_doubles_up_to_an_hour_or_the_scrubs_interval(
    interval_ms, longest_ms
) -> None:
    damage, now_ms, pauses_ms = value(1, 2), 77, []
    for _ in range(20):
        damage = damage.postponed(now_ms, interval_ms)
        pauses_ms.append(damage.retry_ms - now_ms)
        now_ms = damage.retry_ms

    assert (pauses_ms[:4], pauses_ms[-1], damage.found_ms) == ([1_000, 1_000, 2_000, 4_000], longest_ms, 77)


@given(st.lists(st.tuples(st.integers(1, 20), st.integers(1, 20))))
def test_merged_extents_have_the_same_states_and_do_not_touch(pairs: list[tuple[int, int]]) -> None:
    extents = merged(value(*pair) for pair in pairs)

    states = {index for first, last in pairs for index in range(first, last + 1)}
    assert [index for first, last in extents for index in range(first, last + 1)] == sorted(states)
    assert len(extents) == len([index for index in states if index - 1 not in states])


def test_the_record_includes_what_an_older_release_has_found_and_forgets_what_is_repaired(
    source: Source,
) -> None:
    sound = source.snapshots.catalogue()
    broken = replace(sound.snapshots[0], damage="it is gone")
    older = replace(sound.with_uploads(broken), lost=(Extent(7, 12),))
    assert [(each.kind, each.extent, each.is_lost, each.retry_ms) for each in older.damage] == [
        ("snapshot", (8, 8), True, 0),
        ("log", (7, 12), True, 0),
    ]

    postponed = tuple(each.postponed(5, 0) for each in (value(3, 4), *older.damage))
    stored = decode(encode(with_findings(older, postponed)))
    assert stored.damage == postponed
    assert with_findings(sound, postponed).findings == postponed[:1]
    assert b"findings" not in encode(sound)


@pytest.mark.parametrize(
    ("holes", "offered"),
    [
        ([], [(1, 31)]),
        ([(10, 14)], [(1, 8), (15, 31)]),
        ([(8, 15)], [(1, 6), (26, 31)]),
        ([(14, NO_END)], [(1, 12)]),
        ([(3, 5), (19, 20)], [(1, 1), (8, 18), (26, 31)]),
        ([(1, 27)], [(31, 31)]),
        ([(32, NO_END)], [(1, 31)]),
    ],
)
@pytest.mark.parametrize("is_lost", [True, False])
def test_no_span_has_a_state_whose_value_is_unreadable(source: Source, holes, offered, is_lost: bool) -> None:
    catalogue = record(source, *(value(*hole, is_lost=is_lost, number=hole[0]) for hole in holes))
    history = BackupHistory(source.store, CLUSTER)

    assert [(each.begin.index, each.end.index) for each in history.offered] == offered
    unoffered = [
        not any(first <= each.index <= last for first, last in offered) for each in catalogue.snapshots
    ]
    assert [bool(catalogue.problem_of(each)) for each in catalogue.snapshots] == unoffered
    assert bool(catalogue.losses) == (is_lost and bool(holes))


def test_a_span_before_a_gap_does_not_resume_at_a_snapshot_after_it(tmp_path: Path) -> None:
    source = Source(tmp_path)
    source.archive(31, newest=source.begin(20, source.archive(12)))
    source.publish(26, TIME_MS / 1000 + 50)
    source.publish(31, TIME_MS / 1000 + 60)
    record(source, value(10, 11), value(27, 28, number=2))
    history = BackupHistory(source.store, CLUSTER)

    spans = history.offered

    assert [(each.begin.index, each.end.index) for each in spans] == [(1, 1), (12, 12), (26, 26), (31, 31)]
    assert spans[-1].end.time_ms == spans[-1].begin.time_ms


@pytest.mark.parametrize(
    ("damage", "needs_snapshot_from", "since", "last_name"),
    [
        (value(10, 15), 16, 26, "values of the states from log entry 10 to 15"),
        (value(10, NO_END), 0, None, "values of the states from log entry 10 on"),
        (value(10, 14, is_lost=False), 0, 15, None),
    ],
)
def test_a_lost_value_is_named_and_asks_for_a_snapshot_only_if_that_helps(
    source: Source, damage: Damage, needs_snapshot_from: int, since: int | None, last_name: str | None
) -> None:
    catalogue = record(source, damage)

    assert catalogue.damaged_index == needs_snapshot_from
    assert restorable_since_s(catalogue) == (since and TIME_MS / 1000 + since)
    assert (catalogue.losses[-1] if catalogue.losses else None) == last_name


def test_a_loss_is_over_once_its_states_have_expired(source: Source) -> None:
    catalogue = source.snapshots.catalogue()
    for expired in (replace(catalogue, values_floor=12), replace(catalogue, log=(Chain(12),))):
        assert [expired.has_state(Extent(*each)) for each in ((9, 11), (7, 8), (9, 12))] == [
            False,
            True,
            True,
        ]
        assert with_findings(expired, (value(9, 11),)).losses == ()
    assert not replace(catalogue, log=()).has_state(Extent(27, 31))


def test_only_a_new_loss_is_dated(source: Source) -> None:
    def dated_after(*damage: Damage) -> bool:
        source.store.change(CLUSTER, lambda known: replace(known, damaged_ms=0))
        source.store.record_finding(CLUSTER, "damage", lambda known: with_findings(known, damage))
        return source.snapshots.catalogue().damaged_ms > 0

    steps = (value(9, NO_END, is_lost=False), value(9, NO_END), value(9, 12))
    assert [dated_after(each) for each in steps] == [False, True, False]


@pytest.mark.parametrize("blocked", ["chunk", "manifest", "catalogue"])
def test_a_restore_gets_around_an_object_that_blocks(source: Source, blocked: str) -> None:
    newest = source.snapshots.catalogue().snapshots[-1]
    names = {"chunk": newest.chunk_objects(0)[0], "manifest": newest.manifest_object}
    source.bucket.blocked.add(names.get(blocked, f"{CLUSTER}.catalogue"))

    assert same_state(source.recover().machine, source.machine(31))


def test_a_restore_that_needs_a_blocked_range_names_what_it_can_restore(source: Source) -> None:
    source.bucket.blocked.add(object_name(CLUSTER, 25))
    with pytest.raises(NotRestorable, match=r"get no response.*--to-index 26"):
        source.recover()


def test_a_rebuilt_catalogue_knows_that_a_range_or_a_pinned_snapshot_is_lost(source: Source) -> None:
    pinned, unpinned, _ = source.snapshots.catalogue().snapshots
    source.snapshots.pin(pinned.snapshot, "audit")
    source.bucket.remove(
        [f"{CLUSTER}.catalogue", object_name(CLUSTER, 13), pinned.manifest_object, unpinned.manifest_object]
    )

    assert source.snapshots.catalogue().losses == (
        f"pinned snapshot {pinned.snapshot}",
        "log entries 13 to 18",
    )
