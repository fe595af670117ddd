"""What a restore does with unclear times, unreadable entries and the tokens of a download."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from raftkv.backup.layout.catalogue import Chain
from raftkv.backup.layout.damage import Damage
from raftkv.backup.layout.lineage import mark_copy
from raftkv.backup.layout.ranges import TimeBounds
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.reading import tokens
from raftkv.backup.reading.changes import Changes
from raftkv.backup.reading.moments import Block, NotRestorable, RestorePoint, index_at
from raftkv.backup.reading.recovery import BackupHistory, Target, recover, warn_if_superseded
from raftkv.backup.reading.replay import Replayer
from raftkv.backup.reading.timeline import Timeline
from raftkv.backup.reading.tokens import Download, staleness_of
from raftkv.errors import BadRequest, SnapshotDamaged, StoreUnavailable
from raftkv.kv.machine import Machine
from raftkv.kv.tokens import Grant, Token, User
from raftkv.model import Membership, Predecessor
from raftkv.raft.protocol import PROTOCOL
from raftkv.restore.restore_plan import Claim, Records, RestorePlan, make_plan, read_plan
from raftkv.storage.snapshot.store import write_snapshot
from tests.sim.bucket import MemoryBucket
from tests.unit.backup.reading.clusters import add_cluster
from tests.unit.backup_samples import TERM, TIME_MS, Source, upload_at
from tests.unit.snapshot_samples import CLUSTER, publish

MEMBERSHIP = Membership(CLUSTER, (), ())


@pytest.fixture
def source(tmp_path: Path) -> Source:
    return Source(tmp_path, count=8)


def index_among(time_ms: int, blocks: list[Block], times: dict[int, tuple[int, int]]) -> int:
    def times_of(block: Block) -> list[tuple[int, TimeBounds]]:
        return [(index, TimeBounds(*times[index])) for index in range(block.first, block.last + 1)]

    return index_at(time_ms, blocks, 1000, times_of, {})


def test_a_block_whose_bound_is_too_early_has_not_begun() -> None:
    blocks = [Block(2, 2, 10, 10, 0, after=0), Block(4, 4, 10, 50, 0, after=2)]

    with pytest.raises(NotRestorable, match="entries 3 to 3 are missing"):
        index_among(20, blocks, {2: (10, 10), 4: (50, 50)})


def test_a_time_is_ambiguous_if_an_earlier_entry_may_be_later() -> None:
    blocks, times = [Block(2, 4, 10, 50, 0, after=0)], {2: (10, 10), 3: (50, 50), 4: (20, 20)}

    assert index_among(50, blocks, times) == 4
    with pytest.raises(NotRestorable, match="more than one position") as raised:
        index_among(30, blocks, times)
    assert raised.value.nearest == (RestorePoint(2), RestorePoint(4))


@pytest.mark.parametrize(("time_s", "is_known"), [(7, False), (8, True), (20, True), (21, False)])
def test_an_idle_cluster_had_its_state_from_the_snapshot_to_the_statement(source, time_s, is_known) -> None:
    source.publish(8)
    source.add(source.begin(8), 8, as_of_ms=TIME_MS + 20_000)

    with nullcontext() if is_known else pytest.raises(NotRestorable):
        assert Timeline(source.store, CLUSTER).index_at(TIME_MS + time_s * 1000) == 8


@pytest.mark.parametrize(
    ("chain", "time_ms"),
    [(Chain(9, pruned_ms=5), 5), (Chain(9), TIME_MS + 8000), (Chain(7, pruned_ms=5), TIME_MS + 8000)],
)
def test_the_pruned_log_dates_only_the_snapshot_at_its_end(
    source: Source, chain: Chain, time_ms: int
) -> None:
    source.store.change(CLUSTER, lambda known: replace(known, uploads=(upload_at(8),), log=(chain,)))

    assert Timeline(source.store, CLUSTER)._snapshot_times() == {8: time_ms}


@pytest.mark.parametrize(
    ("change", "is_current"),
    [({"term": 9}, True), ({"log": (Chain(5),)}, False), ({"uploads": ()}, False)],
)
def test_a_timeline_is_outdated_once_a_snapshot_or_the_log_is_pruned(source, change, is_current) -> None:
    source.store.change(CLUSTER, lambda known: replace(known, uploads=(upload_at(8),), log=(Chain(2),)))
    timeline = Timeline(source.store, CLUSTER)

    source.store.change(CLUSTER, lambda known: replace(known, **change))

    assert timeline.is_current() == is_current


@pytest.mark.parametrize(
    ("leaders", "may_hide"), [((), False), (((1, 0), (2, 900)), False), (((1, 900), (2, 0)), True)]
)
def test_a_later_gap_matters_only_if_a_clock_was_behind(source: Source, leaders, may_hide: bool) -> None:
    timeline, blocks = Timeline(source.store, CLUSTER), [Block(2, 5, 10, 50, 0, 0), Block(8, 9, 60, 70, 0, 5)]
    timeline.log = Mock(leaders_at=lambda *_: leaders)

    with pytest.raises(NotRestorable, match="entries 6 to 7") if may_hide else nullcontext():
        timeline._check_gaps(20, blocks, last=3)


def test_an_unreadable_entry_ends_the_restore_and_is_named_in_the_warning(source: Source) -> None:
    newest = source.archive(6)
    source.log[7] = (TERM, source.log[7][1][:-3])
    source.machine = lambda _: Machine()
    source.add(newest, 8)

    with pytest.raises(NotRestorable, match="log entry 7 can't be read"):
        BackupHistory(source.store, CLUSTER).state(Target())
    problem = tokens._replay_tokens(Timeline(source.store, CLUSTER), Machine(), 1, 8)
    assert problem
    assert "is not in the store" not in problem


def test_a_download_revokes_the_tokens_that_it_did_not_see_but_no_user() -> None:
    machine = Machine()
    for name, kind in {"valid": Token, "revoked": Token, "user": User}.items():
        machine.tokens.set(kind(name, name, (), b"", b"", (1, 1, 1), 0))

    table = Download.in_machine(machine).only_ids(("valid",)).table()

    assert [token.id for token in table] == ["user", "valid"]


@pytest.mark.parametrize("role", ["admin", "read", None], ids=["rotated", "only a reader", "no token yet"])
def test_a_download_never_makes_room_for_the_bootstrap_token(role: str | None) -> None:
    machine = Machine()
    if role is not None:
        machine.tokens.set(Token("old", "old", (Grant(role),), b"", b"", (1, 1, 1), 0))

    table = Download.in_machine(machine).only_ids(("later",)).table()

    assert (list(table), table.has_tokens, table.accepts_bootstrap_token) == ([], True, False)


def test_the_record_of_an_older_download_counts_only_until_the_store_has_a_later_entry(source) -> None:
    source.publish(8)
    source.store.save(f"{CLUSTER}.download", tokens._SharedDownload(time_ms=5, index=8, warning="old"), None)
    assert staleness_of(Timeline(source.store, CLUSTER)) == "old"
    source.publish(9)
    assert staleness_of(Timeline(source.store, CLUSTER)) == ""


@pytest.mark.parametrize(("end", "keys"), [(None, 2), (b"c", 1)])
def test_changes_are_searched_up_to_the_end_of_the_range_if_it_has_one(end, keys: int) -> None:
    changes = Changes(b"b", end, count=5)

    changes.add(Mock(open_history=Mock(new=[(1, key, None, bytes(99)) for key in (b"a", b"b", b"c")])), 0)

    assert [(each.key, each.created) for each in changes.found] == [(b"b", keys)]


def test_two_stores_with_different_plans_stop_the_restore() -> None:
    buckets = MemoryBucket(), MemoryBucket()
    for bucket, state_hash in zip(buckets, "ab", strict=True):
        plan = RestorePlan(MEMBERSHIP, Target(), Target(), state_hash)
        Records(bucket, None, Mock()).create(f"{CLUSTER}.restore", plan)

    with pytest.raises(BadRequest, match="differently"):
        read_plan(Records(*buckets, Mock()), MEMBERSHIP, Target())


def test_a_plan_holds_even_if_the_store_does_not_show_it_yet() -> None:
    plan = make_plan(Mock(read=lambda *_: []), MEMBERSHIP, Target(), Mock(target=Target(to_index=8)))

    assert plan.target == Target(to_index=8)


def test_only_the_fallback_may_be_out_of_reach() -> None:
    down = Mock(**{"read.side_effect": StoreUnavailable("no response", reason="timed_out")})

    assert Records(MemoryBucket(), down, Mock()).read("a.claim", Claim) == []
    with pytest.raises(StoreUnavailable):
        Records(down, MemoryBucket(), Mock()).read("a.claim", Claim)


def test_an_unreadable_claim_is_not_taken_for_none() -> None:
    with pytest.raises(SnapshotDamaged, match="Restore all members again"):
        Records(Mock(read=lambda _: b"rotten"), None, Mock()).read("a.claim", Claim)


def test_of_two_machines_the_first_ones_plan_holds() -> None:
    records = Records(MemoryBucket(), None, Mock())

    plans = [
        make_plan(records, MEMBERSHIP, Target(), Mock(target=Target(to_index=index), machine=Machine()))
        for index in (8, 9)
    ]

    assert [each.target.to_index for each in plans] == [8, 8]


def test_a_fallback_that_is_in_use_is_announced_once_and_must_be_read() -> None:
    source = Mock(
        wraps=MemoryBucket(), **{"create.side_effect": StoreUnavailable("it is full", reason="full")}
    )
    fallback = Mock(**{"read.side_effect": StoreUnavailable("no response", reason="timed_out")})
    records = Records(source, fallback, report := Mock())

    for name in ("a.claim", "b.claim"):
        records.create(name, Claim("id", "host", "/data"))

    assert (report.call_count, fallback.prepare.call_count) == (1, 1)
    with pytest.raises(StoreUnavailable):
        records.read("a.claim", Claim)


def test_a_snapshot_that_was_passed_over_is_named_in_the_result(source: Source) -> None:
    source.archive(8)
    source.publish(7)
    (upload,) = source.snapshots.catalogue().snapshots
    source.memory.remove([upload.manifest_object])

    (damage,) = source.recover().damage

    assert upload.manifest_object in damage


def test_a_failed_restore_names_the_latest_state_and_what_was_asked_for(source: Source) -> None:
    source.archive(8, newest=source.begin(6))
    source.publish(7)
    history = BackupHistory(source.store, CLUSTER, report := Mock())

    with pytest.raises(NotRestorable, match="log entry 4 can't be restored: no snapshot"):
        history.state(Target(to_index=4))

    assert "looking for the nearest" in report.call_args_list[0].args[0]
    replayer = Replayer(history, Mock(), Mock(), on_damage=Mock())
    assert history._confirmed([], replayer) == [RestorePoint(8, source.machine(8).revision, TIME_MS + 8000)]


def test_a_search_has_the_changes_of_one_interval_at_a_time(source: Source) -> None:
    source.archive(8)
    source.publish(6)
    changes = Changes(b"last", b"last\0", count=9)

    found = [
        [each.revision for each in changes.found]
        for _ in BackupHistory(source.store, CLUSTER).search(Target(), changes)
    ]

    assert found == [
        [source.machine(index).revision for index in indexes] for indexes in ((7, 8), (2, 3, 4, 6))
    ]


def test_the_end_of_a_listed_log_is_unknown_without_its_register(source: Source) -> None:
    source.archive(8)
    assert not Timeline(source.store, CLUSTER).end_is_unknown

    source.memory.remove([f"{CLUSTER}.log"])
    assert Timeline(source.store, CLUSTER).end_is_unknown


def test_the_protocol_level_is_that_of_the_newest_snapshot(source: Source) -> None:
    for index, level in ((6, PROTOCOL - 1), (8, PROTOCOL)):
        manifest = publish(source.local, source.machine(index), TERM, level=level)
        source.snapshots.publish(source.local, manifest.id, term=TERM, publisher="n1")

    assert Timeline(source.store, CLUSTER).last_membership().level == PROTOCOL


def test_an_entry_without_commands_is_a_state_too(source: Source) -> None:
    source.archive(8)

    assert source.recover(to_index=5).machine.applied_index == 5


@pytest.mark.parametrize("has_tokens", [False, True])
@pytest.mark.parametrize(
    ("problem", "end_is_unknown", "log", "warning"),
    [
        ("", False, (Chain(2),), ""),
        ("a gap", True, (), "a gap"),
        ("", True, (), "the newest part of the log"),
        ("", False, (), "the store has no log"),
    ],
)
def test_a_restore_warns_if_a_revocation_may_be_missing(
    monkeypatch, has_tokens, problem, end_is_unknown, log, warning
) -> None:
    machine = Machine()
    if has_tokens:
        machine.tokens.set(Token("id", "name", (), b"", b"", (1, 1, 1), 0))
    monkeypatch.setattr(tokens, "_closest_tokens", lambda *_: (machine, 1))
    monkeypatch.setattr(tokens, "_replay_tokens", lambda *_: problem)
    monkeypatch.setattr(tokens, "_with_downloads", lambda _, newest: newest)
    timeline, reports = Mock(end_is_unknown=end_is_unknown, catalogue=Mock(log=log)), []

    tokens.tokens_at(timeline, 8, Machine(), reports.append, on_damage=Mock())

    assert [warning in each for each in reports] == [True] * bool(warning and has_tokens)


def test_tokens_come_from_the_newest_readable_snapshot_up_to_the_index(source: Source) -> None:
    for index in (4, 6, 8):
        source.publish(index)
    source.memory.remove([source.snapshots.catalogue().snapshots[1].manifest_object])

    _, index = tokens._closest_tokens(Timeline(source.store, CLUSTER), 7, Machine(), on_damage := Mock())

    assert (index, on_damage.call_count) == (4, 1)


def test_a_time_before_a_gap_is_refused_if_the_missing_entries_may_be_earlier(source: Source) -> None:
    newest = source.add(source.begin(1), 4)
    source.add(source.begin(6, newest), 8, leaders=((TERM - 1, TIME_MS + 5000), (TERM, TIME_MS)))

    with pytest.raises(NotRestorable, match="entries 5 to 6 are not in the backup store"):
        Timeline(source.store, CLUSTER).index_at(TIME_MS + 3000)


@pytest.mark.parametrize(("as_of_ms", "warnings"), [(0, 1), (TIME_MS + 20_000, 0)])
def test_a_restore_warns_if_the_leader_still_had_a_backlog(source, as_of_ms: int, warnings: int) -> None:
    source.add(source.begin(1), 5, as_of_ms=as_of_ms)
    reported: list[str] = []

    assert recover(source.store, Target(), reported.append).machine.applied_index == 5
    assert sum("newer writes may be missing" in line for line in reported) == warnings


@pytest.mark.parametrize(("last_lost", "index"), [(3, 4), (4, 5), (5, 4)])
def test_a_revision_is_restored_from_a_later_entry_if_only_that_has_its_values(source, last_lost, index):
    source.archive(8)  # Entries 4 and 5 have the same revision.
    source.snapshots.change(lambda known: replace(known, findings=(Damage("value", "1", 3, last_lost),)))

    assert source.recover(to_revision=source.machine(4).revision).machine.applied_index == index


def test_a_refusal_offers_no_state_that_lacks_values(source: Source) -> None:
    source.archive(8)
    source.snapshots.change(lambda known: replace(known, findings=(Damage("value", "1", 7),)))

    with pytest.raises(NotRestorable) as raised:
        source.recover(to_index=9)

    assert [each.index for each in raised.value.nearest] == [6]


def test_only_a_snapshot_has_its_values_before_the_floor(source: Source) -> None:
    source.snapshots.change(lambda known: replace(known, uploads=(upload_at(3),), values_floor=5))

    assert list(filter(Timeline(source.store, CLUSTER).lacks_values, range(2, 7))) == [2, 4]


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_reader_learns_of_a_successor_or_a_copy(source: Source, is_copy: bool) -> None:
    other = "c" * 32
    membership = Membership(other, (), (), predecessors=(Predecessor(CLUSTER, False),))
    manifest = write_snapshot(source.local, source.machine(4), TERM, membership)
    PublishedSnapshots(source.store, other).copy(source.local, manifest.id)
    mark_copy(source.store, other, CLUSTER)  # This has no effect while it has the store to itself.
    with pytest.raises(NotRestorable, match=CLUSTER):
        source.recover(to_revision=1)
    source.archive(4)
    if is_copy:
        mark_copy(source.store, other, CLUSTER)

    reports = {CLUSTER: [], other: []}
    for cluster, lines in reports.items():
        warn_if_superseded(source.store, cluster, lines.append)

    assert [(other in line, "WARNING" in line) for line in reports[CLUSTER]] == [(True, not is_copy)]
    assert [CLUSTER in line for line in reports[other]] == [True] * is_copy


@pytest.mark.parametrize("relation", ["successor", "predecessor", "copy", "successor of a copy", "unrelated"])
@pytest.mark.parametrize("index", [3, 8])
def test_a_failed_restore_suggests_only_its_own_history(source: Source, relation: str, index: int) -> None:
    other, copy = "c" * 32, "d" * 32
    add_cluster(source, CLUSTER, 6, *[other] * (relation == "predecessor"))
    predecessors = {"successor": [CLUSTER], "successor of a copy": [copy, CLUSTER]}.get(relation, [])
    add_cluster(source, other, index, *predecessors)
    mark_copy(source.store, other if relation == "copy" else copy, CLUSTER)

    for point in ({"to_revision": source.machine(index).revision}, {"to_time_ms": TIME_MS + index * 1000}):
        assert source.recover(Target(cluster=other, **point)).machine.applied_index == index
        with pytest.raises(NotRestorable) as raised:
            source.recover(Target(cluster=CLUSTER, **point))
        assert (other in str(raised.value)) == ((relation, index) in (("predecessor", 3), ("successor", 8)))


def test_a_restore_names_what_an_older_client_could_not_download(source: Source) -> None:
    converted = replace(publish(source.local, source.machine(4)), cutting=0)
    source.snapshots.copy(Mock(wraps=source.local, manifest=lambda _: converted), converted.id)

    recover(source.store, Target(), (reports := []).append)

    assert any("quotas" in line for line in reports)


def test_a_snapshot_that_was_too_new_for_an_older_release_is_not_damaged(source: Source) -> None:
    stored = (
        "the manifest has format 6, this release reads",
        "the manifest is of format 6, this release reads",
    )
    uploads = tuple(upload_at(index, damage=text) for index, text in enumerate((*stored, "it is gone"), 2))
    source.snapshots.change(lambda known: replace(known, uploads=uploads))

    assert [each.index for each in Timeline(source.store, CLUSTER).snapshot_points()] == [2, 3]
