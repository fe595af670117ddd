"""When the rounds of the scrub, the mirror and a move do nothing, and what they remember from earlier
ones."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from dataclasses import replace as replace_field
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import pytest
from msgspec.structs import replace

from raftkv.backup.buckets.bucket import WrappedBucket
from raftkv.backup.expiry.agreed_retention import AgreedRetention
from raftkv.backup.layout.catalogue import Catalogue
from raftkv.backup.layout.damage import Extent
from raftkv.backup.layout.markers import load_move, mark_superseded, rewrite_move, successor_of
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.repair import migration, mirroring
from raftkv.backup.repair.backups import StoredBackups
from raftkv.backup.repair.jobs import CONFLICTS_MAX, find_users, used_by_keys
from raftkv.backup.repair.maintenance import POLL_S
from raftkv.backup.repair.replica import SUSPECT_MS, PassOutcome, Replica
from raftkv.backup.repair.schedule import next_batch
from raftkv.backup.shipping.backup import Backup
from raftkv.backup.shipping.log_shipper import LogShipper
from raftkv.backup.shipping.snapshot_shipper import SnapshotShipper
from raftkv.backup.status import MoveStatus
from raftkv.backup.tiered.garbage import Collector
from raftkv.backup.tiered.inventory import BackupReferences
from raftkv.backup.votes import Votes
from raftkv.errors import StoreFenced, StoreUnavailable
from raftkv.kv.machine import Machine
from raftkv.kv.operations.values import ReserveObject
from raftkv.model import StoreIdentity
from tests.unit.backup.repair.damage import run_jobs
from tests.unit.leader import MIRROR, NEW, OLD, Leader
from tests.unit.snapshot_samples import CLUSTER


@pytest.fixture
def leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Leader:
    monkeypatch.setattr(migration, "POLL_S", 0)
    return Leader(tmp_path, mirror=MIRROR)


@pytest.fixture
def spy(monkeypatch: pytest.MonkeyPatch):
    def spy(owner: type, name: str) -> Mock:
        calls = Mock(side_effect=getattr(owner, name))
        monkeypatch.setattr(owner, name, lambda *given, **named: calls(*given, **named))
        return calls

    return spy


@pytest.mark.parametrize("has_membership", [False, True])
async def test_nothing_runs_before_the_cluster_has_a_store(leader, spy, has_membership: bool) -> None:
    maintenance, loads = leader.maintenance, spy(WrappedBucket, "load")
    leader.membership = replace(leader.membership, store=None) if has_membership else None

    assert [await job() for job in leader.jobs.values()] == [POLL_S] * 3

    assert (maintenance.migration.status(), maintenance.migration.other_agreed_store()) == (None, "")
    assert (maintenance.wanted_stores() is not None, loads.called) == (has_membership, False)


def test_the_voters_agree_on_no_other_store_before_the_cluster_has_one(tmp_path: Path) -> None:
    leader = Leader(tmp_path, voters=("n1", "n2", "n3"))
    leader.restart(NEW)
    assert leader.maintenance.migration.other_agreed_store() == OLD

    leader.membership = replace(leader.membership, store=None)

    assert leader.maintenance.migration.other_agreed_store() == ""


def test_a_node_wants_no_store_before_its_backups_have_found_one(leader: Leader) -> None:
    leader.membership = replace(leader.membership, store=None)
    leader.backup = Mock(identity=None)
    assert leader.maintenance.wanted_stores() is None
    leader.backup = None
    assert leader.maintenance.wanted_stores() is None


@pytest.mark.parametrize("job", ["scrub", "mirror"])
@pytest.mark.parametrize("may_delete", [False, True])
async def test_no_pass_runs_before_the_history_is_confirmed(
    leader, spy, monkeypatch, job, may_delete
) -> None:
    passes = spy(Replica, "run")
    monkeypatch.setattr(leader.values, "may_delete", lambda: may_delete)

    await leader.jobs[job]()

    assert passes.called == may_delete


@pytest.mark.parametrize("job", ["scrub", "mirror"])
async def test_no_pass_runs_if_the_store_was_emptied(leader: Leader, spy, job: str) -> None:
    passes = spy(Replica, "run")
    leader.buckets[OLD].intact.objects.clear()

    await leader.jobs[job]()

    assert (passes.called, leader.buckets[OLD].intact.objects) == (False, {})


@pytest.mark.parametrize("job", ["scrub", "mirror"])
async def test_a_leader_trusts_what_it_knows_only_within_its_term(leader: Leader, spy, job: str) -> None:
    passes = spy(Replica, "run")
    for leader.term in (1, 1, 2):
        leader.back_up()
        await leader.run(job)

    first, second, third = (call.args[0] for call in passes.call_args_list)
    assert first is second is not third


async def test_a_slow_comparison_delays_a_move_instead_of_dropping_the_backups(leader, monkeypatch) -> None:
    monkeypatch.setattr("raftkv.backup.repair.migration.COMPARE_POLLS", 0)
    leader.restart(NEW)

    with patch.object(LogShipper, "is_confirmed", False):
        await leader.jobs["switch_store"]()
    leader.back_up()
    assert leader.membership.store.url == OLD

    await leader.run("switch_store")
    assert (leader.membership.store.url, leader.store(NEW).has_backups(CLUSTER)) == (NEW, True)


async def test_a_follower_forgets_what_it_knew_as_the_leader(leader: Leader) -> None:
    leader.objects(OLD).remove(number := leader.upload(b"a"), 5)
    await run_jobs(leader)
    await leader.run("scrub")
    assert (leader.values.lost, leader.maintenance.mirror_status().lag_s is None) == ({number}, False)

    leader.term = None
    await run_jobs(leader)

    assert (leader.values.lost, leader.maintenance.scrub.status().lost) == (set(), 0)
    assert leader.maintenance.mirror_status().lag_s is None


async def test_damage_is_tried_again_at_once_when_the_mirror_is_back(leader: Leader, spy) -> None:
    retries, counts = spy(Replica, "retry_now"), []
    for job in ("scrub", "mirror", "scrub", "scrub"):
        await leader.run(job)
        counts.append(retries.call_count)

    assert counts == [0, 0, 1, 1]


@pytest.mark.parametrize(
    ("error", "doubts"),
    [
        (StoreUnavailable("down", reason="io"), True),
        (StoreUnavailable("full", reason="full"), True),
        (ValueError("a bug"), False),
    ],
)
async def test_a_mirror_that_fails_is_no_source(leader, spy, monkeypatch, error: Exception, doubts) -> None:
    await leader.run("mirror")
    mirror, invalidate_listing = leader.maintenance.mirroring, spy(Replica, "invalidate_listing")
    assert mirror.is_copy_of(leader.membership.store)
    assert not mirror.is_copy_of(StoreIdentity(NEW, "other"))
    leader.term = 2
    assert not mirror.is_copy_of(leader.membership.store)
    leader.term = 1
    monkeypatch.setattr(Replica, "run", AsyncMock(side_effect=error))

    await leader.run("mirror")

    assert (mirror.is_copy_of(leader.membership.store), invalidate_listing.called) == (False, doubts)
    assert leader.values.mirror.is_failing == isinstance(error, StoreUnavailable)
    assert [each.url for each in leader.membership.copies] == [MIRROR]


async def test_a_mirror_that_comes_back_as_an_older_copy_catches_up_in_one_round(leader: Leader) -> None:
    bucket = leader.buckets[MIRROR]
    await leader.run("mirror")
    older = bucket.intact.objects.copy()
    number = leader.upload(b"a")
    leader.back_up()
    await leader.run("mirror")
    bucket.reachable = False
    await leader.run("mirror")
    bucket.intact.objects, bucket.reachable = older, True

    await leader.run("mirror")

    assert leader.numbers_in(MIRROR) == [number]
    assert leader.maintenance.mirroring.is_copy_of(leader.membership.store)


async def test_the_mirror_is_pruned_after_a_change_or_a_long_pause(leader, spy, monkeypatch) -> None:
    monkeypatch.setattr(mirroring, "time", Mock(monotonic=lambda: leader.now_s))
    prunes, counts = spy(StoredBackups, "prune"), []
    for event in ("first", "", "snapshot", "", "pause"):
        if event == "snapshot":
            leader.take_snapshot()
        leader.now_s += int(mirroring.PRUNE_S) * (event == "pause")
        await leader.run("mirror")
        counts.append(prunes.call_count)

    assert counts == [1, 1, 2, 2, 3]


async def test_a_round_that_is_always_fenced_is_reported(leader: Leader, monkeypatch) -> None:
    monkeypatch.setattr(Replica, "run", AsyncMock(side_effect=StoreFenced("fenced")))
    for _ in range(CONFLICTS_MAX + 1):
        await leader.run("scrub")

    assert leader.maintenance.scrub.status().error == "fenced"


@pytest.mark.parametrize(("names", "is_reported"), [(["n1"], False), (["n1", "n2"], True)])
def test_only_the_mirrors_of_others_are_missed(leader, monkeypatch, names: list[str], is_reported) -> None:
    leader.restart(OLD)
    monkeypatch.setattr(leader.values.mirror, "named_only_by_others", lambda _: dict.fromkeys(names, MIRROR))

    assert (leader.maintenance.mirror_status() is not None) == is_reported


@pytest.mark.parametrize(("term", "mismatch"), [(1, "they differ"), (None, "")])
def test_only_the_leader_reports_that_retentions_differ(leader, monkeypatch, term, mismatch: str) -> None:
    monkeypatch.setattr(leader.values.retention, "mismatch", lambda: "they differ")
    leader.term = term

    assert leader.maintenance.explained(leader.values.backup.status()).retention_mismatch == mismatch


@pytest.mark.parametrize(
    ("state", "wanted", "attempted_term", "expected"),
    [
        ("idle", NEW, 1, ("idle", "old")),
        ("failing", None, 1, ("failing", "old")),
        ("failing", OLD, 1, ("failing", "old")),
        ("failing", NEW, None, ("publishing", "")),
        ("failing", NEW, 1, ("failing", "move")),
    ],
)
def test_a_failing_store_is_explained_by_the_move(leader, state, wanted, attempted_term, expected) -> None:
    leader.restart(wanted or OLD)
    move = wanted and MoveStatus(store=OLD, wanted=wanted, needed=(), error="move")
    leader.maintenance.migration = Mock(status=lambda: move, attempted_term=attempted_term)

    archive = leader.maintenance.explained(
        replace_field(leader.values.backup.status(), state=state, error="old")
    )

    assert (archive.state, archive.error) == expected


@pytest.mark.parametrize(("url", "has_same_id"), [(OLD, False), (NEW, False), (NEW, True)])
async def test_only_a_store_with_the_recorded_id_is_an_alias(
    leader, spy, url: str, has_same_id: bool
) -> None:
    if has_same_id:
        leader.buckets[NEW].intact.objects.update(leader.buckets[OLD].intact.objects)
    leader.term = None
    leader.restart(url)
    leader.buckets[OLD].reachable = url == OLD
    await leader.jobs["switch_store"]()
    looks = spy(type(leader.values.stores), "read_own_id")

    await leader.jobs["switch_store"]()

    assert (leader.maintenance.migration.status() is None) == (url == OLD or has_same_id)
    assert looks.called == (url == NEW)


@pytest.mark.parametrize("stage", ["finished", "the switch is not applied", "another history"])
async def test_a_move_finishes_only_on_a_table_that_it_can_trust(leader, monkeypatch, stage: str) -> None:
    leader.upload(b"a")
    leader.restart(NEW)
    await leader.run("switch_store")
    if stage == "the switch is not applied":
        leader.membership = replace(leader.membership, index=leader.machine.applied_index + 1)
    if stage == "another history":
        monkeypatch.setattr(type(leader.values), "is_confirmed", False)

    await leader.jobs["switch_store"]()

    assert leader.maintenance.migration.is_finishing == (stage != "finished")


async def test_only_an_early_upload_that_has_not_expired_is_awaited(leader: Leader) -> None:
    leader.apply(ReserveObject(5, 60_000))
    leader.restart(NEW)
    for _ in range(2):
        await leader.run("switch_store")
    assert leader.maintenance.migration.is_finishing
    leader.apply(ReserveObject(5, 600_000))

    leader.now_s += 100
    await leader.run("switch_store")

    assert leader.maintenance.migration.has_finished(leader.membership.store)


async def test_a_follower_takes_no_step_of_a_move(leader: Leader) -> None:
    leader.upload(b"a")
    leader.term = None
    leader.restart(NEW)

    await leader.jobs["switch_store"]()

    assert leader.buckets[NEW].intact.objects == {}


@pytest.mark.parametrize(
    ("own", "nominees", "agrees", "other"),
    [
        (NEW, {}, False, OLD),
        (NEW, {"n2": NEW}, True, ""),
        (NEW, {"n2": MIRROR}, False, ""),
        (OLD, {"n2": NEW, "n3": NEW}, False, NEW),
    ],
)
def test_the_votes(own: str, nominees: dict[str, str], agrees: bool, other: str) -> None:
    table = Mock(nominee=lambda voter: nominees.get(voter, ""), found_store=lambda voter: "id")
    votes = Votes("n1", own, StoreIdentity(OLD, "id"), ("n1", "n2", "n3"), table)

    assert (votes.agree_on_own_store(), votes.other_agreed_url()) == (agrees, other)


async def test_a_move_does_not_wait_for_a_history_that_is_known_to_differ(leader, monkeypatch) -> None:
    leader.restart(NEW)
    monkeypatch.setattr(migration, "asyncio", sleeps := AsyncMock())
    monkeypatch.setattr(LogShipper, "is_confirmed", False)
    monkeypatch.setattr(LogShipper, "divergence", StoreUnavailable("it differs", reason="other_history"))

    await leader.jobs["switch_store"]()

    assert (leader.backup.successor.primary.url, leader.store(NEW).has_backups(CLUSTER)) == (NEW, False)
    assert not sleeps.sleep.called


async def test_a_waiting_move_tries_again_at_once_when_a_source_is_back(leader: Leader, spy) -> None:
    leader.objects(OLD).remove(leader.upload(b"a"), 5)
    leader.restart(NEW, MIRROR)
    retries, counts = spy(Replica, "retry_now"), []
    leader.buckets[MIRROR].reachable = False
    for step in range(3):
        if step == 2:
            leader.buckets[MIRROR].heal()
            await leader.run("mirror")
        await leader.run("switch_store")
        counts.append(retries.call_count)

    assert counts == [1, 1, 2]


async def test_a_pass_with_nothing_due_reads_no_value_and_writes_nothing(leader: Leader, spy) -> None:
    leader.upload(b"a")
    await leader.run("scrub")
    leader.restart(OLD, scrub_interval_s=10**9)
    await leader.run("scrub")
    findings = spy(BackupStore, "record_finding")

    await leader.run("scrub")

    assert (leader.maintenance.scrub.status().bytes, findings.called) == (0, False)


async def test_a_cluster_without_values_reads_no_table_of_a_pin(leader: Leader, spy) -> None:
    tables = spy(BackupReferences, "objects")
    await leader.run("scrub")
    assert not tables.called
    leader.upload(b"a")
    await leader.run("scrub")
    assert tables.called


async def test_the_end_of_a_lost_values_use_is_searched_once(leader: Leader, spy) -> None:
    number = leader.upload(b"a")
    leader.take_snapshot()
    leader.delete(b"a")
    retired_index = leader.machine.applied_index
    leader.append_no_op()
    leader.objects(OLD).remove(number, 5)
    searches = spy(BackupReferences, "last_use")

    for _ in range(2):
        await leader.run("scrub")

    assert [call.args[2].last for call in searches.call_args_list] == [retired_index - 1]


async def test_a_value_that_blocks_is_logged_when_it_counts_as_lost(leader: Leader, caplog) -> None:
    leader.buckets[OLD].blocked.add(leader.objects(OLD).part_name(leader.upload(b"a"), 0))
    counts = []
    for _ in range(3):
        await leader.run("scrub")
        counts.append(sum(each.startswith("object_lost") for each in caplog.messages))
        leader.now_s += SUSPECT_MS // 1000

    assert counts == [0, 1, 1]


@pytest.mark.parametrize("suspects", [set(), {1}])
async def test_a_follower_uses_the_store_only_to_report_suspects(leader, spy, suspects: set[int]) -> None:
    leader.term, checks = None, spy(BackupStore, "ensure_identity")
    leader.values.suspects.update(suspects)

    await leader.jobs["scrub"]()

    assert (checks.called, leader.values.suspects) == (bool(suspects), set())


async def test_nothing_is_collected_before_the_history_is_confirmed() -> None:
    store, machine = Mock(may_delete=lambda: False), Mock()

    await Collector(store, machine, AsyncMock(), restorable=Mock(), log_time_ms=Mock()).collect()

    assert not machine.called


async def test_a_node_without_a_mirror_writes_no_part_to_one(leader: Leader) -> None:
    await leader.run("mirror")
    leader.restart(OLD)

    with pytest.raises(StoreUnavailable, match="--mirror"):
        await leader.values.mirror.write_part(1, 0, bytearray(5))


async def backup_sources_of_scrub(leader: Leader) -> list[str]:
    with patch.object(Replica, "run", autospec=True, side_effect=Replica.run) as passes:
        await leader.jobs["scrub"]()
    _, settings = passes.call_args.args
    return [each.url for each in settings.backup_sources()]


def other_leader(directory: Path) -> Leader:
    """Returns the same cluster with other entries, as after its disks were rolled back."""
    other = Leader(directory / "other", mirror=MIRROR)
    other.upload(b"other key", b"other")
    other.back_up()
    return other


async def test_a_mirror_with_another_history_is_neither_written_nor_listed(leader, tmp_path: Path) -> None:
    other = other_leader(tmp_path)
    await other.run("mirror")
    objects = leader.buckets[MIRROR].intact.objects = other.buckets[MIRROR].objects
    before = objects.copy()
    leader.membership = replace(leader.membership, copies=other.membership.copies)
    for key in (b"a", b"b"):
        leader.upload(key)
    leader.back_up()

    await run_jobs(leader)

    assert "a different history" in leader.maintenance.mirror_status().error
    assert (objects, leader.membership.copies) == (before, ())


@pytest.mark.parametrize("case", ["listed", "unlisted", "another history"])
async def test_backups_are_repaired_only_from_a_listed_mirror_with_this_history(
    leader, tmp_path, case
) -> None:
    writer = other_leader(tmp_path) if case == "another history" else leader
    await writer.run("mirror")
    leader.buckets[MIRROR] = writer.buckets[MIRROR]
    leader.restart(OLD, MIRROR)
    leader.membership = replace(
        leader.membership, copies=() if case == "unlisted" else writer.membership.copies
    )

    assert await backup_sources_of_scrub(leader) == ([MIRROR] if case == "listed" else [])


async def test_a_mirror_that_has_become_the_store_gets_no_round(leader: Leader, spy) -> None:
    leader.restart(NEW, OLD)
    rounds = spy(BackupStore, "ensure_identity")

    await leader.jobs["mirror"]()

    assert not rounds.called


async def test_a_mirror_is_a_copy_only_of_its_store_and_only_for_its_leader(leader: Leader) -> None:
    mirror, store = leader.maintenance.mirroring, leader.membership.store
    await leader.run("mirror")
    assert [mirror.is_copy_of(each) for each in (store, StoreIdentity(NEW, "1"))] == [True, False]

    leader.term = 2
    assert not mirror.is_copy_of(store)


def test_the_scrub_reports_while_the_mode_is_on_or_objects_are_left(leader: Leader) -> None:
    for mode, count, is_reported in (("on", 0, True), ("off", 1, True), ("off", 0, False)):
        leader.machine = Mock(objects=Mock(mode=mode, count=count))
        assert (leader.maintenance.scrub.status() is not None) == is_reported


@pytest.mark.parametrize(
    ("error", "reported"), [("", "requests for a get no response"), ("it is down", "it is down")]
)
async def test_an_object_that_blocks_is_reported_unless_the_round_has_failed(leader, error, reported) -> None:
    failure = AsyncMock(side_effect=StoreUnavailable(error, reason="io"))
    with patch.object(Replica, "run", failure) if error else nullcontext():
        await leader.run("scrub")
    leader.values.stores.own.guarded.overdue = "a"

    assert leader.maintenance.scrub.status().error.startswith(reported)


async def test_a_move_is_finishing_only_while_it_needs_a_store_and_works(leader: Leader) -> None:
    leader.restart(NEW)
    move = leader.maintenance.migration
    assert not move.is_finishing
    await leader.run("switch_store")
    assert move.is_finishing

    leader.buckets[NEW].reachable = False
    await leader.jobs["switch_store"]()

    assert not move.is_finishing


async def test_an_alias_is_no_move_unless_recording_it_fails(leader: Leader, monkeypatch) -> None:
    leader.buckets[NEW].objects.update(leader.buckets[OLD].objects)
    leader.term = None
    leader.restart(NEW)
    move, leader.buckets[OLD].reachable = leader.maintenance.migration, False
    monkeypatch.setattr(Votes, "other_agreed_url", lambda _: OLD)
    await leader.jobs["switch_store"]()
    assert (move.status(), move.other_agreed_store()) == (None, "")

    leader.term = 1
    monkeypatch.setattr(
        BackupStore, "identify", Mock(side_effect=StoreUnavailable("it is full", reason="full"))
    )
    await leader.jobs["switch_store"]()

    assert move.status().error == "it is full"


async def test_a_copy_that_the_cluster_has_left_is_no_alias(leader: Leader) -> None:
    leader.buckets[NEW].objects.update(leader.buckets[OLD].objects)
    mark_superseded(leader.store(NEW), CLUSTER, OLD)
    leader.term = None
    leader.restart(NEW)
    leader.buckets[OLD].reachable = False

    await leader.jobs["switch_store"]()

    assert leader.maintenance.migration.status().wanted == NEW


@pytest.mark.parametrize("backup", ["none", "of another store", "switching"])
async def test_a_switch_that_is_under_way_is_not_begun_again(leader: Leader, backup: str) -> None:
    leader.restart(NEW)
    store = leader.store(NEW) if backup == "of another store" else leader.backup.store
    leader.backup = (
        None if backup == "none" else Mock(store=store, successor=Mock() if backup == "switching" else None)
    )

    await leader.jobs["switch_store"]()

    assert (leader.buckets[NEW].objects, leader.maintenance.migration.status().error) == ({}, "")


async def test_the_cluster_does_not_move_to_the_store_that_it_has(leader: Leader) -> None:
    leader.maintenance._move_job.begin(1)

    await leader.maintenance.migration._switch(leader.membership, leader.membership.store, None)

    assert (leader.backup.successor, load_move(leader.store(OLD), CLUSTER).version) == (None, None)


@pytest.mark.parametrize("has_values", [False, True])
@pytest.mark.parametrize("url", [NEW, MIRROR])
async def test_backups_move_with_values_or_to_a_store_that_has_some(
    leader, has_values: bool, url: str
) -> None:
    await leader.run("mirror")
    leader.restart(url)
    if not has_values:
        leader.machine = Mock(
            wraps=leader.machine, objects=Machine().objects, applied_index=leader.machine.applied_index
        )

    await leader.jobs["switch_store"]()

    assert leader.backup.successor.primary.url == url
    assert load_move(leader.store(url), CLUSTER).document.took_backups == (has_values or url == MIRROR)


@pytest.mark.parametrize("own", [OLD, NEW])
async def test_without_values_the_voters_must_find_only_a_store_with_the_same_url(
    tmp_path, monkeypatch, own
) -> None:
    monkeypatch.setattr(migration, "FIND_POLLS", 0)
    leader = Leader(tmp_path, voters=("n1", "n2", "n3"))
    leader.restart(own)
    leader.machine, membership = Machine(), leader.membership

    with pytest.raises(StoreUnavailable, match="n2 and n3 can't find") if own == OLD else nullcontext():
        await leader.maintenance.migration._wait_until_found(
            membership, membership.store, StoreIdentity(own, "1")
        )


@pytest.mark.parametrize(("found", "agrees"), [("recorded", False), ("", True)])
def test_a_voter_that_finds_the_recorded_store_at_the_same_url_is_against(found: str, agrees: bool) -> None:
    table = Mock(nominee=lambda _: "", found_store=lambda _: found)

    assert (
        Votes("n1", OLD, StoreIdentity(OLD, "recorded"), ("n1", "n2"), table).agree_on_own_store() == agrees
    )


def test_what_a_move_knows_holds_for_one_store(leader: Leader) -> None:
    replica_of, old, new = leader.maintenance.migration._replica_of, leader.store(OLD), leader.store(NEW)

    assert replica_of(old, CLUSTER) is replica_of(old, CLUSTER)
    assert replica_of(new, CLUSTER).store is new


async def test_a_store_is_not_recorded_as_its_own_predecessor(leader: Leader) -> None:
    leader.restart(NEW)
    await leader.jobs["switch_store"]()  # The switch is proposed, and not committed yet.

    with patch.object(Votes, "agree_on_own_store", return_value=False):
        await leader.jobs["switch_store"]()

    assert leader.maintenance.migration.has_finished(leader.membership.store)
    assert load_move(leader.store(OLD), CLUSTER).version is None


def test_an_object_that_the_table_has_forgotten_is_used_by_no_key(leader: Leader) -> None:
    number = leader.upload(b"a")

    assert used_by_keys(leader, [number, number + 1]) == (number,)


def test_a_batch_does_not_end_among_pieces_that_are_due_at_the_same_time() -> None:
    batch = next_batch({1: 9, 2: 9}, until_ms=0, now_ms=5, interval_ms=1, bytes_max=1)

    assert (batch.numbers, batch.has_more) == ([1, 2], False)


@pytest.mark.parametrize("term", [None, 1])
async def test_the_leader_learns_the_retention_of_the_others_before_a_round(leader, spy, term) -> None:
    updates, leader.term = spy(AgreedRetention, "update"), term

    await leader.jobs["scrub"]()

    assert updates.called == (term is not None)


@pytest.mark.parametrize(("mirror", "term", "left"), [(None, None, 0), (None, 1, 5), (MIRROR, None, 5)])
async def test_without_a_mirror_any_round_ends_a_followers_count_of_unmirrored_bytes(
    leader, mirror, term, left
) -> None:
    leader.restart(OLD, mirror)
    leader.values.mirror.unmirrored_bytes, leader.term = 5, term

    await leader.jobs["scrub"]()

    assert leader.values.mirror.unmirrored_bytes == left


async def test_a_leader_that_has_not_compared_its_history_tries_again_soon(leader: Leader) -> None:
    leader.backup = Mock(log_shipper=Mock(is_confirmed=False, divergence=None))

    assert await leader.jobs["scrub"]() == POLL_S


async def test_other_tasks_run_during_a_search_of_all_keys(leader: Leader) -> None:
    number = leader.upload(b"a")
    asyncio.get_running_loop().call_soon(other_task := Mock())

    assert [key async for _, key, _ in find_users(leader, {number})] == [b"a"]
    assert other_task.called


@pytest.mark.parametrize(("cause", "is_kept"), [("deposed", False), ("timed_out", False), ("full", True)])
async def test_a_move_forgets_what_the_target_has_unless_that_is_only_full(
    leader, monkeypatch, cause, is_kept
) -> None:
    move = leader.maintenance.migration
    move._replica = Mock()
    monkeypatch.setattr(move, "_finish", AsyncMock(side_effect=StoreUnavailable("it fails", reason=cause)))
    leader.term = None if cause == "deposed" else 1

    await leader.jobs["switch_store"]()

    assert (move._replica is not None) == is_kept


async def test_a_move_does_not_finish_in_another_store(leader: Leader) -> None:
    leader.buckets[OLD].objects.clear()

    await leader.jobs["switch_store"]()

    assert not leader.maintenance.migration.has_finished(leader.membership.store)


@pytest.mark.parametrize("is_recorded", [False, True])
@pytest.mark.parametrize("is_listed", [False, True])
async def test_a_lost_record_of_a_move_is_written_again_and_everything_is_checked_anew(
    leader: Leader, is_recorded: bool, is_listed: bool
) -> None:
    move, left = leader.maintenance.migration, (StoreIdentity(NEW, "1" * 32),)
    move._job.begin(1)
    move._replica, move._needed = Mock(), () if is_listed else left
    if is_recorded:
        rewrite_move(leader.store(OLD), CLUSTER, left, 1)
    unapplied = replace(leader.membership, leaving=left if is_listed else (), index=1 << 30)

    await move._finish(unapplied, unapplied.store)

    assert load_move(leader.store(OLD), CLUSTER).document.needed == left
    assert (move.status().needed, move._replica is not None) == ((NEW,), is_recorded)


@pytest.mark.parametrize("has_values", [False, True])
async def test_only_a_move_with_values_needs_a_source(leader: Leader, has_values: bool) -> None:
    if has_values:
        leader.upload(b"a")
    leader.restart(NEW)
    leader.buckets[OLD].reachable = False

    await leader.jobs["switch_store"]()

    is_refused = "does not have this cluster's values" in leader.maintenance.migration.status().error
    assert (is_refused, leader.backup.successor is None) == (has_values, has_values)


async def test_a_new_leader_waits_for_its_comparison_before_it_leaves_backups_behind(
    leader, monkeypatch
) -> None:
    leader.restart(NEW)
    monkeypatch.setattr(LogShipper, "is_confirmed", False)
    confirm = AsyncMock(side_effect=lambda _: monkeypatch.setattr(LogShipper, "is_confirmed", True))
    monkeypatch.setattr(migration, "asyncio", Mock(sleep=confirm))

    await leader.jobs["switch_store"]()

    assert (confirm.called, leader.store(NEW).has_backups(CLUSTER)) == (True, True)


async def test_backups_of_a_store_that_is_out_of_reach_are_not_waited_for(leader, spy, monkeypatch) -> None:
    leader.restart(NEW)
    leader.buckets[OLD].reachable = False
    monkeypatch.setattr(Backup, "is_idle", False)
    asked = spy(LogShipper, "compare_soon")

    await leader.jobs["switch_store"]()

    assert (leader.backup.successor.primary.url, asked.called) == (NEW, False)


def test_a_failing_store_keeps_its_error_if_the_move_has_none(leader: Leader) -> None:
    leader.restart(NEW)
    leader.maintenance.migration.attempted_term = 1
    failing = replace_field(leader.backup.status(), state="failing", error="it is down")

    assert leader.maintenance.explained(failing).error == "it is down"


async def test_a_former_store_that_has_caught_up_as_the_mirror_is_no_longer_superseded(
    leader: Leader,
) -> None:
    mark_superseded(leader.store(MIRROR), CLUSTER, OLD)

    await leader.run("mirror")

    assert successor_of(leader.store(MIRROR), CLUSTER) is None


async def test_a_new_term_must_catch_up_before_the_mirror_counts_as_a_copy(leader, monkeypatch) -> None:
    mirror, store, during_pass = leader.maintenance.mirroring, leader.membership.store, []
    await leader.run("mirror")
    leader.term, run = 2, Replica.run
    leader.back_up()
    monkeypatch.setattr(
        Replica, "run", lambda *given: during_pass.append(mirror.is_copy_of(store)) or run(*given)
    )

    await leader.jobs["mirror"]()

    assert (during_pass, mirror.is_copy_of(store)) == ([False], True)


async def test_what_a_pass_on_the_mirror_finds_is_passed_on(leader: Leader, monkeypatch) -> None:
    outcome = PassOutcome(Mock(losses=("a snapshot",), lost_snapshots=()), repaired=[1], unavailable=[2])
    monkeypatch.setattr(Replica, "run", AsyncMock(return_value=outcome))

    await leader.run("mirror")

    maintenance = leader.maintenance
    assert (maintenance.scrub.status().repaired, leader.values.suspects) == (1, {2})
    assert maintenance.mirror_status().lost == ("a snapshot",)


@pytest.mark.parametrize("has_read_due", [False, True])
async def test_what_the_scrub_finds_reaches_the_backups(
    leader: Leader, spy, monkeypatch, has_read_due
) -> None:
    outcome = PassOutcome(Catalogue(cluster=CLUSTER, lost=(Extent(2, 3),)), has_read_due=has_read_due)
    monkeypatch.setattr(Replica, "run", AsyncMock(return_value=outcome))
    rechecks, checks = spy(SnapshotShipper, "recheck_store"), spy(Backup, "check_log")
    leader.values.suspects.add(1)

    await leader.jobs["scrub"]()

    assert (rechecks.called, checks.called, leader.values.suspects) == (True, has_read_due, set())


async def test_no_suspect_is_reported_to_a_store_with_another_history(leader: Leader) -> None:
    leader.term, leader.backup = (
        None,
        Mock(log_shipper=Mock(divergence=StoreUnavailable("diverged", reason="other_history"))),
    )
    leader.values.suspects.add(1)

    await leader.jobs["scrub"]()

    assert (leader.values.suspects, f"{CLUSTER}.scrub" in leader.buckets[OLD].objects) == ({1}, False)


async def test_a_mirror_that_works_is_a_source_before_the_cluster_lists_it(leader: Leader) -> None:
    await leader.jobs["mirror"]()

    assert (leader.membership.copies, await backup_sources_of_scrub(leader)) == ((), [MIRROR])
