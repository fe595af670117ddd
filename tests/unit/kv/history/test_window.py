"""The window of recent changes is identical on every replica, across snapshots, compactions and restores."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import astuple

from raftkv.errors import Compacted
from raftkv.kv.history import history as history_module
from raftkv.kv.history.changes import is_gone
from raftkv.kv.history.past import Past
from raftkv.kv.machine import Machine
from raftkv.kv.operations import (
    Adopt,
    BeginTerm,
    Command,
    Compact,
    Delete,
    DeletePrefix,
    Get,
    KeepHistory,
    Put,
    Transaction,
)
from raftkv.kv.operations.history import HistoryKept, NotInHistory
from raftkv.kv.operations.put import Written
from raftkv.kv.record import Record, value
from raftkv.service.reads.past import check_after, check_revision, latest_changes
from raftkv.storage.snapshot.codec import encode_page
from tests.support.seeds import sample
from tests.unit.kv.history.windows import run
from tests.unit.snapshot_samples import pages_of, reloaded

MIB = 1 << 20
KEEP = KeepHistory(1_000, 1 << 20, 3_600_000, 1_700_000_000_000)


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history_module, "SEGMENT_CHANGES", 4)


def changes(machine: Machine, after: int) -> list[tuple[int, bytes, bytes | None, bytes | None]]:
    """Returns (revision, key, old value, new value) for each change."""
    return [
        (revision, key, value_or_none(old), value_or_none(new))
        for segment in machine.history.after(after)
        for revision, key, old, new in zip(
            segment.revisions, segment.keys, segment.olds, segment.news, strict=True
        )
    ]


def value_or_none(record: Record | None) -> bytes | None:
    return None if record is None or is_gone(record) else value(record)


def test_no_history_is_kept_before_the_log_enables_it() -> None:
    machine = Machine()
    run(machine, Put(b"a", b"1"))
    assert machine.history.window is None
    assert [page.section.name for page in pages_of(machine)] == ["ITEMS"]
    run(machine, KEEP, Put(b"a", b"2"))
    assert changes(machine, 1) == [(2, b"a", b"1", b"2")]
    assert machine.history.floor == 1


def test_initial_keep_history_leaves_the_state_hash_unchanged() -> None:
    """A restored cluster therefore has the hash of its backup."""
    machine = Machine()
    run(machine, Put(b"a", b"1"))
    before = machine.state_hash
    run(machine, KEEP, KeepHistory(500, 1 << 19, 1_800_000, 1_700_000_100_000))
    assert machine.state_hash == before
    run(machine, Put(b"a", b"2"))
    assert machine.state_hash != before


def test_an_empty_store_is_at_revision_1() -> None:
    machine = Machine()
    assert run(machine, KEEP, Put(b"a", b"")) == [HistoryKept(1), Written(2, True)]


def test_transaction_records_one_change_per_key() -> None:
    machine = Machine()
    run(machine, KEEP, Put(b"a", b"1"), Put(b"b", b"1"))
    writes = (Put(b"a", b"2"), Put(b"new", b""), Delete(b"b"), Put(b"a", b"3"), Delete(b"new"), Get(b"a"))
    run(machine, Transaction((), writes, ()))
    assert changes(machine, 3) == [(4, b"a", b"1", b"3"), (4, b"b", b"1", None)]


def test_a_deleted_prefix_is_one_revision() -> None:
    machine = Machine()
    run(machine, KEEP, Put(b"p/2", b"2"), Put(b"p/1", b"1"), Put(b"q", b""), DeletePrefix(b"p/", 9))
    assert changes(machine, 4) == [(5, b"p/1", b"1", None), (5, b"p/2", b"2", None)]


def test_compaction_removes_exactly_the_requested_revisions() -> None:
    machine = Machine()
    run(machine, KEEP, *(Put(b"k", b"%d" % n) for n in range(2, 12)))
    assert run(machine, Compact(12), Compact(7), Compact(6)) == [
        NotInHistory(12, 1, 11),
        HistoryKept(7),
        NotInHistory(6, 7, 11),
    ]
    assert machine.history.floor == 7
    assert [change[0] for change in changes(machine, 7)] == [8, 9, 10, 11]


@pytest.mark.parametrize(
    "window",
    [
        KeepHistory(10, 1 << 20, 10**9, 0),
        KeepHistory(10**6, 1_500, 10**9, 0),
        KeepHistory(10**6, 1 << 20, 99, 0),
    ],
)
def test_the_window_is_bounded_by_number_bytes_and_log_time(window: KeepHistory) -> None:
    machine = Machine()
    run(machine, window)
    for n in range(100):
        run(machine, Put(b"k%d" % (n % 7), b"v"), at_ms=10 * n)
        assert machine.history.count <= 14
    assert machine.history.count >= 8
    assert [change[0] for change in changes(machine, machine.history.floor)] == list(
        range(machine.history.floor + 1, 102)
    )


def test_times_come_from_the_leaders_clocks() -> None:
    machine = Machine()
    run(machine, KeepHistory(9, 1 << 20, 10**9, 1_000_000), at_ms=500)
    run(machine, Put(b"a", b""), at_ms=700)
    run(machine, KeepHistory(9, 1 << 20, 10**9, 9_000_000), at_ms=700)  # the log was long idle
    run(machine, Put(b"a", b""), at_ms=800)
    assert [machine.history.unix_ms(time) for time in (700, 800)] == [9_000_000, 9_000_100]
    assert machine.history.unix_ms(699) == 1_000_199
    for _ in range(5):
        run(machine, KeepHistory(9, 1 << 20, 10**9, 9_000_500), at_ms=900)
    assert len(machine.history.clock) == 3


# --- against a model: the state at every revision ---------------------------------------------------------


@dataclass
class StateHistory:
    """The full state at every revision."""

    machine: Machine
    states: dict[int, dict[bytes, bytes]] = field(default_factory=dict)

    def record(self) -> None:
        items = self.machine.scan(b"", None, 1_000)
        self.states[self.machine.revision] = {item.key: item.value for item in items}


Keys = st.integers(0, 9).map(lambda n: b"k%d" % n)
Writes = st.one_of(
    st.builds(Put, Keys, st.binary(max_size=3)),
    st.builds(Delete, Keys),
)
Commands: st.SearchStrategy[Command] = st.one_of(
    Writes,
    st.builds(DeletePrefix, st.sampled_from([b"", b"k", b"k1"]), st.integers(0, 4)),
    st.builds(Transaction, st.just(()), st.lists(Writes, max_size=5).map(tuple), st.just(())),
    st.builds(Compact, st.integers(0, 60)),
    st.builds(
        KeepHistory, st.integers(1, 30), st.integers(300, 4_000), st.integers(1, 30), st.integers(0, 9)
    ),
)


@settings(max_examples=sample(100))
@given(
    st.lists(st.lists(Commands, min_size=1, max_size=4), max_size=30), st.integers(0, 30), st.integers(1, 9)
)
def test_every_revision_in_the_window_can_be_read(
    entries: list[list[Command]], reload_at: int, rows: int
) -> None:
    machine, replica = Machine(), Machine()
    past = StateHistory(machine)
    run(machine, KEEP)
    run(replica, KEEP)
    past.record()
    for number, commands in enumerate(entries):
        if number == reload_at:
            replica = reloaded(replica)
        index = machine.applied_index + 1
        for command in commands:
            machine.apply(index, number, command)
            past.record()
            replica.apply(index, number, command)
    assert [encode_page(page) for page in pages_of(machine)] == [
        encode_page(page) for page in pages_of(replica)
    ]
    assert machine.state() == replica.state()
    history = machine.history
    assert (history.count, history.bytes_kept) == (replica.history.count, replica.history.bytes_kept)
    for revision in range(history.floor, machine.revision + 1):
        replica = reloaded(machine)
        state = past.states[revision]
        historical = Past(replica, revision, b"k1", b"k7", rows)
        for _ in historical.steps():
            run(replica, Put(b"k%d" % (revision % 10), b"meanwhile"))
        keys, records, _ = historical.items.read(b"", None, 1_000)
        expected = sorted((key, item) for key, item in state.items() if b"k1" <= key < b"k7")
        assert list(zip(keys, map(value, records), strict=True)) == expected[:rows]


@pytest.mark.parametrize("seed", range(sample(20)))
def test_a_past_revision_has_the_first_key_of_each_folded_prefix(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.kv.history.past.SCANNED_AT_ONCE", 2)
    monkeypatch.setattr("raftkv.kv.history.history.SEGMENT_CHANGES", 3)
    machine, rng = Machine(), random.Random(seed)

    def write(count: int) -> None:
        for _ in range(count):
            key = b"%d%b" % (rng.randrange(8), rng.choice([b"", b"/", b"/a", b"/b"]))
            run(machine, rng.choice([Put(key, b"v"), Delete(key)]))

    run(machine, KeepHistory(1_000, MIB, 1 << 30, 0))
    write(50)
    rows: dict[bytes, tuple[bytes, bytes]] = {}
    for key, stored in zip(*machine.items.read(b"", None, 99)[:2], strict=True):
        rows.setdefault(key[:2], (key, stored))
    wanted = rng.randint(1, 12)
    past = Past(machine, machine.revision, b"", None, wanted, lambda key: key[:2] if b"/" in key else None)
    write(rng.randrange(60))
    for _ in past.steps():
        write(1)
    assert list(zip(*past.items.read(b"", None, 99)[:2], strict=True)) == list(rows.values())[:wanted]


def test_replaced_and_deleted_values_count_toward_the_window_size() -> None:
    """Only the history retains them: a 1 MiB window must not hold 20 MiB of them."""
    machine = Machine()
    run(machine, KEEP, *(Put(b"k%02d" % n, b"v" * MIB) for n in range(20)))
    run(machine, *(Delete(b"k%02d" % n) for n in range(20)))
    kept = [old for segment in machine.history.after(machine.history.floor) for old in segment.olds]
    assert sum(len(old) for old in kept if old is not None) <= MIB


def test_no_revision_or_token_is_reused_after_a_restore() -> None:
    """This holds even if one backup is restored repeatedly.

    A watch can resume from before the backup, but not from an undone revision.
    """
    backup = Machine()
    run(backup, BeginTerm(*astuple(KEEP)), Adopt("old", KEEP.time_ms), Put(b"a", b"1"), Put(b"a", b"2"))
    issued = set(range(1, 100))  # the old cluster kept writing
    for day in (1, 2):
        machine = reloaded(backup)
        word = Adopt(f"new {day}", KEEP.time_ms + day)
        run(machine, word)
        machine = reloaded(machine)
        for _ in range(100):
            run(machine, Put(b"a", b"3"), word)
            assert machine.revision not in issued
            issued.add(machine.revision)
        check_after(machine, 3, b"", None, linearizable=True)
        for undone in (4, 99, (KEEP.time_ms + day) * 1_000 - 1):
            with pytest.raises(Compacted):
                check_after(machine, undone, b"", None, linearizable=True)
            with pytest.raises(Compacted):
                check_revision(machine, undone, b"", None)


def test_no_revision_is_reused_after_restores_with_wrong_clocks() -> None:
    """New hardware may believe that it is 1970."""
    backup = Machine()
    run(backup, KEEP, Adopt("older", KEEP.time_ms), Adopt("old", KEEP.time_ms), Put(b"a", b"1"))
    issued = backup.revision + 10**9  # the old cluster kept writing
    for clock_ms in (0, 3_600_000, KEEP.time_ms + 30 * 86_400_000):
        machine = reloaded(backup)
        point = machine.history.adoption_point(machine.revision, clock_ms)
        run(machine, KEEP, Adopt("new", point), Put(b"a", b"2"))
        assert machine.revision > issued
        issued = machine.revision + 10**9


YEAR_MS = 365 * 86_400_000
IN_2027_MS = 1_800_000_000_000


def restored(backup: Machine, clock_ms: int) -> Machine:
    machine = reloaded(backup)
    machine.open_history.allow_short_revisions()
    adopt = Adopt(f"at {clock_ms}", machine.history.adoption_point(machine.revision, clock_ms))
    run(machine, KeepHistory(KEEP.changes, KEEP.bytes, KEEP.age_ms, clock_ms), adopt, Put(b"a", b""))
    return machine


@pytest.mark.parametrize(("first_point", "digits_max"), [(0, 14), (IN_2027_MS, 16)], ids=["short", "long"])
def test_thirty_years_of_restores_neither_lengthen_nor_reuse_revisions(
    first_point: int, digits_max: int
) -> None:
    """Lua's cjson keeps 14 digits. Long revisions come from a restore by an earlier release."""
    backups = [Machine()]
    run(backups[0], KEEP, Adopt("older", 0), Adopt("old", first_point))
    random, before_ms = Random(0), IN_2027_MS
    for now_ms in sorted(random.sample(range(IN_2027_MS, IN_2027_MS + 30 * YEAR_MS), 40)):
        issued = backups[-1].revision + 90 * (now_ms - before_ms)  # at 90,000 writes per second
        backups.append(restored(random.choice(backups), now_ms))
        assert issued < backups[-1].revision < 10**digits_max
        before_ms = now_ms


@pytest.mark.parametrize("clock_ms", [0, IN_2027_MS])
def test_a_restore_skips_revisions_of_a_state_that_is_ahead_of_the_clock(clock_ms: int) -> None:
    """An etcd can have any revision, after `etcdutl snapshot restore --bump-revision`."""
    backup = Machine()
    run(backup, KEEP, Adopt("older", 0), Adopt("old", 10**10))
    assert backup.revision + 10**10 < restored(backup, clock_ms).revision < 10**14


def test_history_cannot_start_at_a_revision_skipped_by_a_restore() -> None:
    """It would report an unreadable revision as its oldest."""
    machine = Machine()
    run(machine, KEEP, Adopt("old", KEEP.time_ms), Put(b"a", b"1"), Adopt("new", KEEP.time_ms))
    newest = machine.revision
    assert run(machine, Compact(99), Compact(2)) == [NotInHistory(99, 1, newest), HistoryKept(2)]
    assert run(machine, Compact(newest)) == [HistoryKept(newest)]


async def test_latest_changes_response_is_limited_to_the_page_size() -> None:
    machine = Machine()
    run(machine, KEEP, *(Put(b"k%d" % n, b"v" * 100) for n in range(5)))
    page = await latest_changes(machine, b"", None, 4, bytes_max=150)
    assert [change.change.key for change in page] == [b"k4", b"k3"]


def test_loading_shares_the_records_of_the_items() -> None:
    machine = Machine()
    run(machine, KEEP, Put(b"a", b"1"), Put(b"a", b"2"))
    loaded = reloaded(machine)
    (segment,) = loaded.history.after(1)
    assert segment.news[1] is loaded.lookup(b"a")
    assert segment.olds[1] is segment.news[0]


def test_the_error_for_a_future_revision_has_both_ends_of_the_history() -> None:
    error = Compacted(9, oldest_revision=2, newest_revision=5)
    assert error.oldest_revision == 2
    assert "ends at 5" in str(error)
