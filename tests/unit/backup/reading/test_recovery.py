"""Recovery returns the complete state at the requested point, or an error that lists the restorable
points."""

from __future__ import annotations

import contextlib
import gc
import itertools
import random
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.expiry.pruning import prune_log
from raftkv.backup.layout import stored_log
from raftkv.backup.layout.ranges import COMMANDS, Clock, object_name
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.changes import Changes
from raftkv.backup.reading.moments import NotRestorable, text_of
from raftkv.backup.reading.recovery import BackupHistory, Target, recover
from raftkv.backup.reading.replay import apply_entry
from raftkv.backup.shipping.log_additions import UNKNOWN_MS
from raftkv.errors import BadRequest, SnapshotMissing
from raftkv.kv.command import decode_entry, encode, encode_entry, log_time_of
from raftkv.kv.machine import Machine
from raftkv.kv.operations import CreateToken, Delete, DeleteRole, RevokeToken, SetRole, users
from raftkv.kv.operations.history import BeginTerm
from raftkv.kv.tokens import Grant, Role, User
from raftkv.raft.protocol import PROTOCOL
from tests.contract.tokens import make_token
from tests.support.seeds import sample
from tests.unit.backup_samples import CLUSTER, TERM, TIME_MS, Source, log_time_ms, same_state
from tests.unit.cluster.commands.running import run


@pytest.fixture(autouse=True)
def small_ranges(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored_log, "SEAL_BYTES", 300)  # This is three entries.
    monkeypatch.setattr(stored_log, "SECTION_RANGES", 2)


@pytest.fixture
def source(tmp_path: Path) -> Source:
    return Source(tmp_path / "source")


def expect_not_restorable(source: Source, **ends: int) -> NotRestorable:
    """Expects a refusal, and checks that each alternative that it offers restores correctly."""
    with pytest.raises(NotRestorable) as caught:
        source.recover(**ends)
    for point in caught.value.nearest:
        recovered = source.recover(to_index=point.index)
        assert same_state(recovered.machine, source.machine(point.index))
        assert point.revision in (0, recovered.machine.revision)
    return caught.value


# --- Selecting a state -----------------------------------------------------------------------------------


def test_latest_is_the_newest_snapshot_plus_the_log_after_it(source: Source) -> None:
    newest = source.archive(11)
    source.publish(8)
    newest = source.archive(12, newest=newest)
    source.publish(14)
    source.archive(20, 25, newest=newest)
    recovered = source.recover()
    assert recovered.snapshot is not None
    assert (recovered.snapshot.index, recovered.entries) == (14, 11)
    assert same_state(recovered.machine, source.machine(25))


def test_a_snapshot_id_restores_exactly_that_snapshot(source: Source) -> None:
    manifest = source.publish(8)
    source.publish(14)
    source.archive(20)
    recovered = source.recover(Target(manifest.id))
    assert same_state(recovered.machine, source.machine(8))
    assert recovered.entries == 0


def test_a_complete_log_is_restored_without_a_snapshot(source: Source) -> None:
    source.archive(2, 25)
    recovered = source.recover()
    assert recovered.snapshot is None
    assert same_state(recovered.machine, source.machine(25))


@pytest.mark.parametrize("snapshot_at", [None, 8])
@pytest.mark.slow
def test_every_revision_can_be_restored_even_within_an_entry(source: Source, snapshot_at: int | None) -> None:
    if snapshot_at:
        source.publish(snapshot_at)
    source.archive(11, 25)
    for revision in range(1, source.machine(25).revision + 1):
        recovered = source.recover(to_revision=revision)
        machine = recovered.machine
        assert machine.revision == revision
        written = [item.mod_revision for item in machine.scan(b"", None, 1000)]
        assert max(written) == revision
        expected = source.machine(machine.applied_index)
        if expected.revision == revision:
            assert same_state(machine, expected)
        assert same_state(source.recover(recovered.target).machine, machine)


@pytest.mark.parametrize("snapshot_at", [None, 14, 25])
def test_a_historical_state_has_the_newest_tokens(source: Source, snapshot_at: int | None) -> None:
    """Revoked tokens stay revoked, and the newest administrator has access."""
    old, new, kept = (make_token(("admin", b"")).record for _ in range(3))
    for index, command in {
        6: CreateToken(old),
        7: CreateToken(kept),
        12: CreateToken(new),
        13: RevokeToken(old.id),
    }.items():
        source.log[index] = (TERM, b"\0" + encode_entry(log_time_ms(index), [encode(command)]))
    if snapshot_at:
        source.publish(snapshot_at)
    newest = source.archive(11, 25)
    recovered = source.recover(to_index=10)
    machine = recovered.machine
    assert {token.id for token in machine.tokens} == {kept.id, new.id}
    assert machine.scan(b"", None, 1000) == source.machine(10).scan(b"", None, 1000)
    source.log[26] = (TERM, b"\0" + encode_entry(log_time_ms(26), [encode(RevokeToken(kept.id))]))
    source.archive(27, newest=newest)
    assert source.recover(recovered.target).machine.state_hash == machine.state_hash, (
        "the state must match the plan"
    )
    assert {token.id for token in source.recover(to_index=10).machine.tokens} == {new.id}


@pytest.mark.parametrize("snapshot_at", [None, 14, 25])
def test_a_historical_state_has_the_newest_users_and_auth_enable(source: Source, snapshot_at) -> None:
    root, old = (User(name * 2, name, (), b"", b"", (0, 0, 0), 0) for name in ("root", "gone"))
    for index, command in {
        6: users.AddUser(True, old),
        12: users.AddUser(True, root),
        13: users.GrantRole(True, "root", "root"),
        16: users.SwitchAuth(True, True),
        17: users.DeleteUser(False, "gone"),
    }.items():
        source.log[index] = (TERM, b"\0" + encode_entry(log_time_ms(index), [encode(command)]))
    if snapshot_at:
        source.publish(snapshot_at)
    source.archive(11, 25)
    tokens = source.recover(to_index=10).machine.tokens
    assert (tokens.enabled, list(tokens.users)) == (True, ["root"])


@pytest.mark.parametrize("snapshot_at", [None, 3, 4])
@pytest.mark.parametrize("last", [4, 6])
def test_a_revocation_counts_even_later_in_the_restored_entry(source: Source, last: int, snapshot_at) -> None:
    old, new = (make_token(("admin", b"")).record for _ in range(2))
    for index, commands in {
        2: [CreateToken(old)],
        4: [Delete(b"n"), CreateToken(new), RevokeToken(old.id), Delete(b"last")],
    }.items():
        source.log[index] = (TERM, b"\0" + encode_entry(log_time_ms(index), map(encode, commands)))
    if snapshot_at:
        source.publish(snapshot_at)
    source.archive(last)

    recovered = source.recover(to_revision=source.machine(3).revision + 1)

    assert [item.key for item in recovered.machine.scan(b"l", None, 9)] == [b"last"]
    assert [token.id for token in recovered.machine.tokens] == [new.id]
    assert same_state(source.recover(recovered.target).machine, recovered.machine)


def test_a_time_selects_the_last_entry_written_by_then(source: Source) -> None:
    source.publish(8)
    source.archive(11, 25)
    for index in range(8, 25):
        for behind_ms in (0, 500, 999):
            recovered = source.recover(to_time_ms=TIME_MS + log_time_ms(index) + behind_ms)
            assert same_state(recovered.machine, source.machine(index))


def test_a_failed_replay_is_released_before_the_next(source: Source) -> None:
    def count_states(_: str = "") -> None:
        gc.collect()
        counts.append(sum(type(each) is Machine for each in gc.get_objects()))

    source.archive(11)
    counts: list[int] = []
    count_states()
    with pytest.raises(NotRestorable):
        BackupHistory(source.store, CLUSTER, count_states).state(Target(to_revision=1000))
    assert len(counts) > 3
    assert max(counts) == counts[0]


def test_a_revision_beyond_the_log_is_rejected(source: Source) -> None:
    source.archive(11)
    refusal = expect_not_restorable(source, to_revision=1000)
    assert [point.index for point in refusal.nearest] == [11]


def test_an_empty_store_and_an_unknown_cluster_are_reported(source: Source) -> None:
    with pytest.raises(SnapshotMissing, match="no snapshot and no log"):
        source.recover()
    source.publish(8)
    with pytest.raises(SnapshotMissing, match=CLUSTER):
        source.recover(Target(cluster="ffff"))


def test_a_store_with_several_clusters_requires_a_cluster_id(source: Source) -> None:
    source.publish(8)
    source.store.change("e" * 32, lambda catalogue: catalogue)
    with pytest.raises(BadRequest) as caught:
        source.recover()
    assert f"2 clusters: {CLUSTER} (until 2023-11-14T22:13:28.000Z), {'e' * 32} (empty)" in str(caught.value)
    assert same_state(source.recover(Target(cluster=CLUSTER[:4])).machine, source.machine(8))


# --- Gaps and missing end markers ------------------------------------------------------------------------


def test_the_last_entry_before_a_gap_is_not_mistaken_for_the_end_of_the_log(source: Source) -> None:
    """The newest range is empty, and the one before it, which held everything after the gap, is lost."""
    newest = source.archive(18)
    source.publish(20)
    source.archive(23, newest=source.begin(20, newest))
    assert source.recover(to_time_ms=TIME_MS + 23_000).machine.applied_index == 23
    source.bucket.remove([object_name(CLUSTER, 21)])
    assert "nothing for" in expect_not_restorable(source, to_time_ms=TIME_MS + 23_000).reason


def test_cataloged_ranges_missing_from_the_store_are_reported(source: Source) -> None:
    source.archive(4, 7, 10, 13)
    source.archived.enter_sections()
    source.bucket.remove(name for name in source.bucket.names(CLUSTER) if name.endswith((".log", ".range")))
    assert "entries are missing" in expect_not_restorable(source, to_time_ms=TIME_MS + 6_000).reason


def test_a_gap_is_never_skipped(source: Source) -> None:
    """The entries after 11 were compacted. The archive resumed at 20, and the next snapshot is at 22."""
    source.publish(8)
    newest = source.archive(11)
    newest = source.archive(25, newest=source.begin(19, newest))
    assert "never reached the backup store" in str(expect_not_restorable(source))
    source.publish(22)
    assert same_state(source.recover().machine, source.machine(25))
    assert same_state(source.recover(to_index=10).machine, source.machine(10))
    for ends in (
        {"to_index": 15},
        {"to_revision": source.machine(15).revision},
        {"to_time_ms": TIME_MS + log_time_ms(15)},
    ):
        refusal = expect_not_restorable(source, **ends)
        assert [point.index for point in refusal.nearest][-1] == 22
        assert 11 in [point.index for point in refusal.nearest]


def test_entries_that_a_gap_may_hide_are_not_assumed_absent(source: Source) -> None:
    """The next leader's clock was 3 s behind, so its entries may be dated before the log's last ones."""
    newest = source.begin(19, source.archive(14))
    source.add(newest, 25, leaders=((TERM, TIME_MS), (TERM + 1, TIME_MS - 3_000)))
    refusal = expect_not_restorable(source, to_time_ms=TIME_MS + log_time_ms(12))
    assert [point.index for point in refusal.nearest] == [12]
    recovered = source.recover(to_time_ms=TIME_MS + log_time_ms(10))
    assert same_state(recovered.machine, source.machine(10))


def test_a_lost_range_does_not_prevent_restoring_an_earlier_time(source: Source) -> None:
    source.archive(4, 8, 12, 16, 20, 25)
    ranges = [name for name in source.memory.names("") if name.endswith(".range")]
    source.memory.remove([ranges[-2]])
    assert same_state(source.recover(to_time_ms=TIME_MS + log_time_ms(3)).machine, source.machine(3))


def test_the_error_names_the_last_entry_before_the_gap(source: Source) -> None:
    """The log after the gap has no snapshot yet, so it cannot be restored."""
    newest = source.archive(11)
    source.archive(25, newest=source.begin(19, newest))
    for second in (15, 22, 30):
        refusal = expect_not_restorable(source, to_time_ms=TIME_MS + log_time_ms(second))
        assert [point.index for point in refusal.nearest] == [11]


def test_a_time_not_covered_by_the_store_is_rejected(source: Source) -> None:
    source.publish(8)
    source.add(source.archive(11), 11, as_of_ms=TIME_MS + 13_000)
    assert same_state(source.recover(to_time_ms=TIME_MS + 13_000).machine, source.machine(11))
    assert text_of(TIME_MS + 13_000) in str(expect_not_restorable(source, to_time_ms=TIME_MS + 13_001))


def test_a_time_before_cluster_creation_reports_the_start_of_the_log(source: Source) -> None:
    """No entry is missing, so the error must not claim that one is."""
    source.archive(11)
    refusal = expect_not_restorable(source, to_time_ms=TIME_MS - 1)
    assert f"the archived log begins at {text_of(TIME_MS + log_time_ms(2))}" in refusal.reason
    assert [point.index for point in refusal.nearest] == [1]


def test_a_lost_range_is_never_mistaken_for_the_end_of_the_log(source: Source) -> None:
    source.archive(4, 8, 12, 16, 20, 25)
    ranges = [name for name in source.memory.names("") if name.endswith(".range")]
    assert len(ranges) >= 4
    for name in ranges:
        data = source.memory.objects.pop(name)
        first = int(name.split(".")[1])
        assert "is missing" in str(expect_not_restorable(source))
        assert same_state(source.recover(to_index=first - 1).machine, source.machine(first - 1))
        source.memory.objects[name] = data
    assert same_state(source.recover().machine, source.machine(25))


def test_latest_is_rejected_without_the_end_of_log_marker(source: Source) -> None:
    source.archive(8, 16, 18)
    del source.memory.objects[f"{CLUSTER}.log"]
    refusal = expect_not_restorable(source)
    assert "the end of the log is unknown" in str(refusal)
    assert [point.index for point in refusal.nearest] == [16]


def test_a_snapshot_whose_log_is_lost_is_not_mistaken_for_the_latest_state(
    source: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A small cluster's log fits in one object. A file system may lose the two most often written objects."""
    monkeypatch.setattr(stored_log, "SEAL_BYTES", 1 << 20)
    source.publish(8)
    source.archive(20)
    for name in ("log", "catalogue"):
        del source.memory.objects[f"{CLUSTER}.{name}"]
    assert [point.index for point in expect_not_restorable(source).nearest] == [8]
    # This rewrites the catalogue.
    source.snapshots.pin(source.snapshots.catalogue().snapshots[0].snapshot, "kept")
    expect_not_restorable(source)
    source.publish(25)
    assert same_state(source.recover().machine, source.machine(25))


@pytest.mark.parametrize("seal_bytes", [300, 1 << 20], ids=["sealed ranges", "no sealed range"])
@pytest.mark.parametrize("gap", [False, True], ids=["no gap", "after a gap"])
def test_lost_catalogue_is_rebuilt_with_the_newest_range(source, monkeypatch, seal_bytes, gap):
    monkeypatch.setattr(stored_log, "SEAL_BYTES", seal_bytes)
    source.publish(8)
    newest = source.archive(11)
    if gap:
        source.publish(18)
        newest = source.begin(18, newest)
    source.archive(20, newest=newest)
    del source.memory.objects[f"{CLUSTER}.catalogue"]
    assert same_state(source.recover().machine, source.machine(20))


@pytest.mark.parametrize("seal_bytes", [300, 1 << 20], ids=["sealed ranges", "no sealed range"])
@pytest.mark.parametrize("log_begins", [1, 8, 12])
def test_revoked_token_never_returns_without_a_warning(source, monkeypatch, seal_bytes, log_begins):
    """This holds whichever one or two objects are lost, and wherever the log begins."""
    monkeypatch.setattr(stored_log, "SEAL_BYTES", seal_bytes)
    token = make_token(("read", b"")).record
    for index, command in {6: CreateToken(token), 20: RevokeToken(token.id)}.items():
        source.log[index] = (TERM, b"\0" + encode_entry(log_time_ms(index), [encode(command)]))
    snapshot = source.publish(8).id
    source.archive(14, 17, 20, newest=source.begin(log_begins))
    intact = dict(source.memory.objects)
    names = [name for name in intact if name.endswith((".log", ".catalogue", ".range"))]
    for lost in itertools.chain.from_iterable(itertools.combinations(names, count) for count in (0, 1, 2)):
        source.memory.objects = {name: data for name, data in intact.items() if name not in lost}
        messages = []
        tokens = list(recover(source.store, Target(snapshot), messages.append).machine.tokens)
        assert not tokens or any("revoked tokens may be valid" in message for message in messages), lost
        if lost in ((), (f"{CLUSTER}.catalogue",)):
            assert not tokens, lost


@pytest.mark.parametrize(("level", "grants"), [(5, 1), (14, 0)])
def test_later_token_commands_are_replayed_at_the_level_of_the_log(source, level, grants):
    token = make_token(("team", b"")).record
    commands = {
        5: SetRole(Role("team", (Grant("read"),))),
        6: CreateToken(token),
        15: BeginTerm(100, 1 << 20, 1 << 30, 0, cluster_level=level),
        20: DeleteRole("team"),
    }
    for index, command in commands.items():
        source.log[index] = (TERM, b"\0" + encode_entry(log_time_ms(index), [encode(command)]))
    snapshot = source.publish(8).id
    source.archive(20)
    assert len(recover(source.store, Target(snapshot)).machine.tokens.get(token.id).grants) == grants


def test_a_download_keeps_revoked_what_was_revoked_before_it(tmp_path):
    source = Source(tmp_path, bucket=DirectoryBucket(tmp_path / "store"))
    revoked, kept = (make_token(("read", b"")).record for _ in range(2))
    for index, command in {
        6: CreateToken(revoked),
        7: CreateToken(kept),
        20: RevokeToken(revoked.id),
    }.items():
        source.log[index] = (TERM, b"\0" + encode_entry(log_time_ms(index), [encode(command)]))
    source.publish(8)
    source.archive(20)

    result = run("backup", "download", "latest", str(tmp_path / "copy"), "--from", source.store.url)
    messages = []
    restored = recover(BackupStore(DirectoryBucket(tmp_path / "copy")), Target(), messages.append)

    assert result.exit_code == 0, result.output
    assert [token.id for token in restored.machine.tokens] == [kept.id]
    assert any("knows of no revocation after 2023-11-14T22:13:40" in message for message in messages)


def test_a_lagging_log_does_not_hide_the_newest_snapshot(source: Source) -> None:
    """The store accepted the snapshot while it rejected the log."""
    source.archive(8)
    source.publish(14)
    assert same_state(source.recover().machine, source.machine(14))


# --- Wrong clocks ----------------------------------------------------------------------------------------


def test_an_ambiguous_time_is_rejected_with_both_positions(source: Source) -> None:
    """The leader's clock was set back by 6 seconds after entry 12."""
    source.publish(4)
    newest = source.archive(12)
    source.add(newest, 25, clock_ms=TIME_MS - 6_000, as_of_ms=TIME_MS + 19_000)
    for second, indexes in ((9, (9, 15)), (7, (7, 13)), (11, (11, 17))):
        refusal = expect_not_restorable(source, to_time_ms=TIME_MS + log_time_ms(second))
        assert "set back" in str(refusal)
        assert tuple(point.index for point in refusal.nearest)[:2] == indexes
    for second, index in ((6, 6), (12, 18), (14, 20)):
        recovered = source.recover(to_time_ms=TIME_MS + log_time_ms(second))
        assert same_state(recovered.machine, source.machine(index))


def test_an_ambiguous_time_that_is_exactly_a_snapshots_selects_that_snapshot(source: Source) -> None:
    time_ms = TIME_MS + log_time_ms(9)
    source.publish(4, store_time_s=time_ms / 1000)
    source.add(source.archive(12), 25, clock_ms=TIME_MS - 6_000, as_of_ms=TIME_MS + 19_000)
    assert same_state(source.recover(to_time_ms=time_ms).machine, source.machine(4))
    assert "set back" in str(expect_not_restorable(source, to_time_ms=time_ms + 1))


def test_an_ambiguous_time_that_is_exactly_the_start_of_a_span_selects_it(source: Source) -> None:
    source.add(source.archive(12), 25, clock_ms=TIME_MS - 11_000, as_of_ms=TIME_MS + 19_000)
    (span,) = BackupHistory(source.store, CLUSTER).offered
    assert source.recover(to_time_ms=span.begin.time_ms).machine.applied_index == span.begin.index
    assert "set back" in str(expect_not_restorable(source, to_time_ms=span.begin.time_ms + 1))


def test_an_ambiguous_time_that_is_exactly_the_end_of_a_span_selects_it(source: Source) -> None:
    source.add(source.archive(12), 15, clock_ms=TIME_MS - 6_000)
    time_ms = TIME_MS + log_time_ms(9)
    assert same_state(source.recover(to_time_ms=time_ms).machine, source.machine(15))
    assert "set back" in str(expect_not_restorable(source, to_time_ms=time_ms - 1))


def test_pruned_entries_do_not_make_a_time_ambiguous(source: Source) -> None:
    source.add(source.archive(12), 25, clock_ms=TIME_MS - 6_000, as_of_ms=TIME_MS + 19_000)
    source.publish(12)
    time_ms = TIME_MS + log_time_ms(9)
    assert "set back" in str(expect_not_restorable(source, to_time_ms=time_ms))

    prune_log(source.store, CLUSTER, 12)

    assert same_state(source.recover(to_time_ms=time_ms).machine, source.machine(15))


def change_no_key(source: Source, *indexes: int) -> None:
    for index in indexes:
        source.log[index] = (TERM, COMMANDS + encode_entry(log_time_ms(index), [encode(Delete(b"absent"))]))


def archive_undated(source: Source, newest, last: int, earliest_ms: int = TIME_MS):
    """Archives the entries of a leader that never recorded its clock."""
    entries = [source.log[index] for index in range(newest.last + 1, last + 1)]
    clocks = (Clock(newest.last + 1, earliest_ms, TIME_MS + 60_000),)
    return source.archived.add(newest, stored_log.Addition(entries, clocks, (), revision=0, as_of_ms=0))


@pytest.mark.parametrize("has_one_revision", [False, True])
@pytest.mark.parametrize("is_gap", [False, True])
def test_a_time_among_undated_entries_needs_a_single_revision(source, is_gap, has_one_revision) -> None:
    change_no_key(source, *((9, 10) if has_one_revision else (9,)))
    newest = source.archive(8)
    if is_gap:
        source.publish(10, store_time_s=TIME_MS / 1000 + 70)
    newest = source.begin(10, newest) if is_gap else archive_undated(source, newest, 10)
    source.add(newest, 14, clock_ms=TIME_MS + 60_000)

    if has_one_revision:
        assert same_state(source.recover(to_time_ms=TIME_MS + 30_000).machine, source.machine(8))
    else:
        reason = expect_not_restorable(source, to_time_ms=TIME_MS + 30_000).reason
        assert ("entries 9 to 10" in reason, "clock" in reason) == (True, False)


def test_a_single_revision_is_not_enough_if_later_entries_may_be_missing(source: Source) -> None:
    change_no_key(source, 9, 10)
    archive_undated(source, source.archive(8), 10)
    assert expect_not_restorable(source, to_time_ms=TIME_MS + 30_000).nearest


def test_a_time_before_the_backups_began_never_restores_an_empty_cluster(source: Source) -> None:
    change_no_key(source, 2, 3)
    source.add(archive_undated(source, source.begin(1), 3, UNKNOWN_MS), 8, clock_ms=TIME_MS + 60_000)
    assert "before backups began" in str(expect_not_restorable(source, to_time_ms=TIME_MS - 3_600_000))


def test_a_snapshot_with_a_wrong_timestamp_is_not_mistaken_for_an_earlier_one(source: Source) -> None:
    """The snapshot was taken after the bad write at 20, with a clock that had been set back."""
    source.publish(4)
    source.archive(25)
    source.publish(22, store_time_s=TIME_MS / 1000 + 10)
    recovered = source.recover(to_time_ms=TIME_MS + log_time_ms(19))
    assert same_state(recovered.machine, source.machine(19))


def chunks(source: Source) -> list[str]:
    """Returns the first chunk of each snapshot."""
    return [name for name in source.memory.names("") if name.endswith(".00000.0")]


# --- damage ----------------------------------------------------------------------------------------------


def test_a_damaged_snapshot_falls_back_to_the_previous_one_plus_the_log(source: Source) -> None:
    source.archive(11, 25)
    for index in (8, 14, 20):
        source.publish(index)
    messages: list[str] = []
    for name in chunks(source)[1:]:
        source.memory.objects[name] = source.memory.objects[name][:-1]
    recovered = recover(source.store, Target(), messages.append)
    assert recovered.snapshot is not None
    assert recovered.snapshot.index == 8
    assert same_state(recovered.machine, source.machine(25))
    assert len([line for line in messages if line.startswith("DAMAGED")]) == 2


def test_without_a_log_a_damaged_snapshot_is_not_replaced_by_an_older_one(source: Source) -> None:
    source.publish(8)
    source.publish(14)
    del source.memory.objects[chunks(source)[1]]
    refusal = expect_not_restorable(source)
    assert [point.index for point in refusal.nearest] == [8]


def damage_one_object(source: Source, seed: int) -> str:
    """Deletes or corrupts one object of a store with two snapshots and a full log, and returns its name."""
    source.publish(8)
    source.archive(11, 14, 17, 20, 23, 25)
    source.archived.enter_sections()
    source.publish(14)
    rng = random.Random(seed)
    name = rng.choice(source.memory.names(""))
    data = bytearray(source.memory.objects.pop(name))
    kind = rng.randrange(3)
    if kind == 1:
        source.memory.objects[name] = bytes(data[: rng.randrange(len(data))])
    elif kind == 2:
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        source.memory.objects[name] = bytes(data)
    return name


@pytest.mark.parametrize("seed", range(sample(40)))
def test_one_lost_or_damaged_object_never_causes_a_wrong_restore(source: Source, seed: int) -> None:
    name = damage_one_object(source, seed)
    successes = 0
    for index in range(8, 26):
        queries: dict[str, Callable[[], int]] = {
            "to_index": lambda index=index: index,  # type: ignore[misc]
            "to_time_ms": lambda index=index: TIME_MS + log_time_ms(index),  # type: ignore[misc]
        }
        for end, value in queries.items():
            try:
                recovered = source.recover(**{end: value()})
            except NotRestorable:
                continue
            assert same_state(recovered.machine, source.machine(index)), (name, end, index)
            successes += 1
    assert successes >= 4, name
    with contextlib.suppress(NotRestorable):
        assert same_state(source.recover().machine, source.machine(25)), name


@pytest.mark.parametrize("seed", range(sample(40)))
def test_one_lost_or_damaged_object_never_causes_a_wrong_diff_or_search(source: Source, seed: int) -> None:
    damage_one_object(source, seed)
    successes = 0
    for first, last in itertools.product((9, 15), range(9, 26, 4)):
        history = BackupHistory(source.store, CLUSTER)
        with contextlib.suppress(NotRestorable):
            before = history.state(Target(to_index=first))
            view = before.machine.view(b"", None)
            after = history.state(Target(to_index=last), before)
            assert same_state(after.machine, source.machine(last))
            assert view.read(1000) == source.machine(first).view(b"", None).read(1000)
            successes += 1
    for index, key in itertools.product((16, 25), (b"key/3", b"key/7", b"key/30")):
        changes = Changes(key, key + b"\0", 1)
        with contextlib.suppress(NotRestorable):
            for _ in BackupHistory(source.store, CLUSTER).search(Target(to_index=index), changes):
                if changes.found:
                    item = source.machine(index).get(key)
                    assert item is not None
                    assert changes.found[-1].revision == item.mod_revision
                    successes += 1
                    break
    assert successes


def test_a_later_state_is_reached_from_an_earlier_one_without_reloading(source: Source) -> None:
    source.publish(8)
    source.archive(25)
    messages: list[str] = []
    history = BackupHistory(source.store, CLUSTER, messages.append)
    before = history.state(Target(to_index=10))
    after = history.state(Target(to_index=20), before)
    assert after.machine is before.machine
    assert len(messages) == 1
    assert same_state(history.state(Target(to_index=12), after).machine, source.machine(12)), (
        "never backwards"
    )


def test_two_states_can_be_on_opposite_sides_of_a_gap(source: Source) -> None:
    source.publish(8)
    newest = source.archive(11)
    source.publish(20)
    source.archive(25, newest=source.begin(20, newest))
    history = BackupHistory(source.store, CLUSTER)
    before = history.state(Target(to_index=10))
    assert same_state(history.state(Target(to_index=22), before).machine, source.machine(22))
    with pytest.raises(NotRestorable):
        history.state(Target(to_index=18), before)


def test_replay_continues_from_a_revision_within_an_entry(source: Source) -> None:
    source.archive(25)
    for first, last in itertools.combinations(range(10, 19), 2):
        history = BackupHistory(source.store, CLUSTER)
        after = history.state(Target(to_revision=last), history.state(Target(to_revision=first)))
        assert same_state(after.machine, source.recover(to_revision=last).machine)


def test_a_range_from_a_different_history_is_rejected(source: Source, tmp_path: Path) -> None:
    newest = source.archive(8)
    source.archive(16, newest=newest)
    other = Source(tmp_path / "other", seed=2)
    other.archive(8)
    name = object_name(CLUSTER, 2)
    source.memory.objects[name] = other.memory.objects[name]
    with pytest.raises(NotRestorable, match="does not follow"):
        source.recover()


def test_replay_reports_an_unreadable_row_as_a_value_error() -> None:
    machine = Mock(level=PROTOCOL, apply=Mock(side_effect=msgspec.DecodeError("truncated")))
    with pytest.raises(ValueError, match="a row of the state can't be read: truncated"):
        apply_entry(machine, 2, encode_entry(0, [encode(Delete(b"a"))], COMMANDS))


@pytest.mark.parametrize("unreadable", [24, 25])
def test_an_unreadable_entry_is_not_skipped_even_if_it_is_the_last(source, monkeypatch, unreadable) -> None:
    def decode(payload: bytes):
        is_unreadable = log_time_of(payload) == log_time_ms(unreadable)
        return decode_entry(b"\xff" + payload[1:] if is_unreadable else payload)

    source.archive(11, 25)
    monkeypatch.setattr("raftkv.backup.reading.replay.decode_entry", decode)
    refusal = expect_not_restorable(source)
    assert f"entry {unreadable} can't be read" in str(refusal)
    assert [point.index for point in refusal.nearest] == [unreadable - 1]


@pytest.mark.parametrize("is_later", [False, True])
def test_the_log_of_a_later_level_is_not_replayed_under_the_rules_of_this_one(is_later: bool) -> None:
    machine = Machine()
    begin = BeginTerm(10, 1000, 1000, 0, cluster_level=PROTOCOL + is_later)
    apply_entry(machine, 2, encode_entry(0, [encode(begin)], COMMANDS))
    with pytest.raises(ValueError, match="release that wrote it") if is_later else contextlib.nullcontext():
        apply_entry(machine, 3, encode_entry(0, [encode(Delete(b"a"))], COMMANDS))
    assert machine.applied_index == (2 if is_later else 3)
