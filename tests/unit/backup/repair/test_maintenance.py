"""The leader's rounds of the scrub and of the mirror, and what it reports about them."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from raftkv.backup.buckets.timeouts import long_listing
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.reading.recovery import Target, recover
from raftkv.backup.repair import jobs
from raftkv.backup.repair.jobs import Job
from raftkv.backup.repair.maintenance import PERIOD_S, POLL_S, RETRY_S
from raftkv.backup.status import MirrorStatus, ScrubStatus
from raftkv.errors import StoreFenced, StoreUnavailable, ValueLost
from raftkv.kv.operations import Delete
from raftkv.kv.operations.values import CondemnObjects, ReserveObject
from tests.unit.leader import KEEP, MIRROR, OLD, Leader, run_now
from tests.unit.snapshot_samples import CLUSTER

HEALTHY = ScrubStatus(bytes=0, repaired=0, lost=0, damage="", error="")


@pytest.fixture
def leader(tmp_path: Path) -> Leader:
    return Leader(tmp_path)


@pytest.fixture
def mirrored(tmp_path: Path) -> Leader:
    return Leader(tmp_path, mirror=MIRROR)


async def test_the_scrub_reads_what_keys_and_backups_need_once_per_interval(leader: Leader) -> None:
    leader.upload(b"live", b"1")
    leader.upload(b"in a backup", b"22")
    leader.delete(b"in a backup")
    leader.apply(ReserveObject(400, 60_000))

    for passed_s, read_bytes in ((0, 3), (100, 6)):
        leader.now_s += passed_s
        assert await leader.run("scrub") == PERIOD_S
        assert leader.maintenance.scrub.status() == replace(HEALTHY, bytes=read_bytes)
    assert (leader.maintenance.mirror_status(), leader.maintenance.migration.status()) == (None, None)


async def test_a_lost_object_is_logged_once_and_counts_until_its_key_is_gone(leader: Leader, caplog) -> None:
    lost, wrong = leader.upload(b"lost"), leader.upload(b"wrong")
    leader.objects(OLD).remove(lost, 5)
    leader.objects(OLD).write(wrong, b"other")  # Its checksums are right.
    for _ in range(2):
        await leader.run("scrub")

    assert leader.maintenance.scrub.status().lost == len(caplog.messages) == 2
    leader.apply(Delete(b"wrong"))
    status = leader.maintenance.scrub.status()
    assert (status.lost, leader.objects(OLD).part_name(lost, 0) in status.damage) == (1, True)
    assert f"object_lost error={status.damage}" in caplog.messages
    leader.term = None
    assert await leader.run("scrub") == POLL_S
    assert leader.maintenance.scrub.status() == replace(HEALTHY, bytes=status.bytes)


async def test_damage_that_a_follower_reads_is_repaired_by_the_next_leader(mirrored: Leader, caplog) -> None:
    mirrored.restart(OLD, MIRROR, scrub_interval_s=0)
    number = mirrored.upload(b"a")
    await mirrored.run("mirror")
    mirrored.objects(OLD).remove(number, 5)
    mirrored.term = None

    assert await mirrored.read(b"a") == b"value"
    await mirrored.run("scrub")
    assert (mirrored.values.suspects, mirrored.numbers_in(OLD)) == (set(), [])
    mirrored.term = 2
    mirrored.restart(OLD, MIRROR, scrub_interval_s=0)
    assert await mirrored.run("scrub") == PERIOD_S
    assert mirrored.maintenance.scrub.status() == replace(HEALTHY, bytes=5, repaired=1)
    assert (mirrored.numbers_in(OLD), caplog.messages) == (
        [number],
        [f"object_repaired object={number:016x}"],
    )


async def test_a_repair_does_not_bring_back_an_object_that_was_deleted_meanwhile(mirrored: Leader) -> None:
    number = mirrored.upload(b"a")
    await mirrored.run("mirror")
    mirrored.objects(OLD).remove(number, 5)
    mirrored.delete(b"a")
    mirrored.buckets[OLD].before_write = lambda _: mirrored.apply(CondemnObjects((number,), 0))

    await mirrored.run("scrub")

    assert (mirrored.numbers_in(OLD), mirrored.maintenance.scrub.status()) == ([], replace(HEALTHY, bytes=5))


async def test_a_store_that_is_down_is_an_error_of_the_scrub_and_no_loss(leader: Leader, caplog) -> None:
    leader.restart(OLD, scrub_interval_s=0.1)
    leader.upload(b"a")
    leader.buckets[OLD].reachable = False

    assert [await leader.jobs["scrub"]() for _ in range(2)] == [RETRY_S] * 2
    assert leader.maintenance.scrub.status() == replace(HEALTHY, error="the store is unavailable")
    assert caplog.messages == ["maintenance_failed job=scrub error=the store is unavailable"]
    assert not caplog.records[0].exc_info
    leader.buckets[OLD].heal()
    await leader.run("scrub")
    assert leader.maintenance.scrub.status() == replace(HEALTHY, bytes=5)


@pytest.mark.parametrize("job", ["scrub", "mirror"])
async def test_a_round_ends_quietly_when_the_node_stops(
    mirrored: Leader, monkeypatch, caplog, job: str
) -> None:
    mirrored.upload(b"a")
    mirrored.upload(b"b")
    bucket, reads = mirrored.buckets[OLD].intact, []

    def read(name: str, *span: int, original=bucket.read) -> bytes:
        if name.startswith("values."):
            reads.append(name)
            mirrored.maintenance.stop()
        return original(name, *span)

    monkeypatch.setattr(bucket, "read", read)

    assert (await mirrored.jobs[job](), len(reads), caplog.messages) == (PERIOD_S, 1, [])


async def test_a_job_reports_a_bug_or_a_hung_store_only_in_its_own_term(
    leader: Leader, monkeypatch, caplog
) -> None:
    now, job = [0.0], Job("scrub", run_now, leader)
    monkeypatch.setattr(jobs, "time", type("Clock", (), {"monotonic": lambda: now[0]}))
    job.begin(1)

    def hang() -> list[str]:
        problems = []
        for seconds in (jobs.STALL_TIMEOUT_S, 1):
            now[0] += seconds
            problems.append(job.problem())
        job.step()
        return [*problems, job.problem()]

    assert await job.call(hang) == ["", "a store has not responded for 61 s", ""]
    now[0] += 1000
    job.fail(KeyError("bug"))
    job.begin(1)
    assert (job.problem(), bool(caplog.records[0].exc_info)) == ("KeyError: 'bug'", True)
    leader.term = 2
    with pytest.raises(StoreFenced, match="the scrub continues on the new leader"):
        job.step()
    assert job.problem() == ""
    job.begin(2)
    assert job.problem() == ""


async def test_the_mirror_gets_values_and_backups_and_reports_its_lag_or_its_failure(
    mirrored: Leader,
) -> None:
    status = mirrored.maintenance.mirror_status
    assert status() == MirrorStatus(MIRROR, None, "")
    number = mirrored.upload(b"a")
    snapshot = mirrored.take_snapshot()
    mirrored.values.mirror.unmirrored_bytes = 5
    mirrored.buckets[MIRROR].reachable = False

    assert await mirrored.run("mirror") == PERIOD_S
    assert status() == MirrorStatus(MIRROR, None, "the store is unavailable", unmirrored_bytes=5)
    assert mirrored.values.mirror.is_failing
    mirrored.buckets[MIRROR].heal()
    assert await mirrored.run("mirror") == PERIOD_S
    assert status() == MirrorStatus(MIRROR, pytest.approx(0, abs=60), "")
    assert (mirrored.numbers_in(MIRROR), mirrored.values.mirror.is_failing) == ([number], False)
    restored = recover(mirrored.store(MIRROR), Target())
    assert (restored.snapshot.id, restored.machine.state_hash) == (snapshot, mirrored.machine.state_hash)

    mirrored.term, mirrored.values.mirror.unmirrored_bytes, mirrored.values.mirror.is_failing = None, 5, True
    assert await mirrored.run("mirror") == POLL_S
    assert (status(), mirrored.values.mirror.is_failing) == (MirrorStatus(MIRROR, None, ""), False)


async def test_a_pack_that_the_mover_has_mirrored_is_not_copied_again(mirrored: Leader) -> None:
    await mirrored.run("mirror")
    number, written = mirrored.upload(b"a"), []
    mirrored.buckets[MIRROR].before_write = written.append

    await mirrored.values.mirror.write_pack(number, b"value")
    await mirrored.run("mirror")

    assert written == [mirrored.objects(MIRROR).part_name(number, 0)]
    mirrored.buckets[MIRROR].intact.objects.clear()
    with pytest.raises(StoreUnavailable, match="is the right file system mounted"):
        await mirrored.values.mirror.check(lambda: mirrored.machine.applied_index)
    assert mirrored.values.mirror.is_failing


@pytest.mark.parametrize("replaced", [OLD, MIRROR])
async def test_a_store_or_mirror_that_was_replaced_is_filled_from_the_other(
    mirrored: Leader, replaced: str
) -> None:
    number = mirrored.upload(b"a")
    mirrored.restart(OLD, MIRROR, scrub_interval_s=0)
    for _ in range(2):
        await mirrored.run("mirror")
    store_id = mirrored.store(replaced).id()
    mirrored.buckets[replaced].intact.objects.clear()
    if replaced == OLD:
        await mirrored.run("mirror")  # It fails until the operator has created the store again.
    mirrored.store(replaced).create(store_id)
    mirrored.back_up()

    assert await mirrored.run("mirror") == (0 if replaced == MIRROR else PERIOD_S)
    for job in ("mirror", "scrub"):
        await mirrored.run(job)
    assert mirrored.numbers_in(replaced) == [number]


@pytest.mark.parametrize("has_mirror", [True, False])
async def test_a_store_that_goes_back_to_an_older_copy_is_refilled_or_reported(
    tmp_path: Path, has_mirror: bool
) -> None:
    leader = Leader(tmp_path, mirror=MIRROR if has_mirror else None, scrub_interval_s=0)
    first = leader.upload(b"a")
    await leader.run("scrub")
    files = leader.buckets[OLD].intact.objects
    older_copy = files.copy()
    second = leader.upload(b"b")
    await leader.run("mirror" if has_mirror else "scrub")

    files.clear()
    files.update(older_copy)
    leader.apply(Delete(b"absent"))
    leader.back_up()
    await leader.run("scrub")

    assert leader.numbers_in(OLD) == ([first, second] if has_mirror else [first])
    assert leader.maintenance.scrub.status().lost == (0 if has_mirror else 1)


async def test_a_mirror_that_goes_back_to_an_older_copy_is_refilled(mirrored: Leader) -> None:
    first = mirrored.upload(b"a")
    mirrored.back_up()
    await mirrored.run("mirror")
    files = mirrored.buckets[MIRROR].intact.objects
    older_copy = files.copy()
    second = mirrored.upload(b"b")
    mirrored.back_up()
    await mirrored.run("mirror")

    files.clear()
    files.update(older_copy)

    assert [await mirrored.run("mirror") for _ in range(2)] == [0, PERIOD_S]
    assert mirrored.numbers_in(MIRROR) == [first, second]


@pytest.mark.parametrize(("fate", "pin_in_mirror"), [("unpinned", ""), ("lost", "audit")])
async def test_the_mirror_drops_a_pin_only_if_it_was_removed(mirrored: Leader, fate, pin_in_mirror) -> None:
    snapshots, snapshot = PublishedSnapshots(mirrored.store(OLD), CLUSTER), mirrored.take_snapshot()
    snapshots.pin(snapshot, "audit")
    await mirrored.run("mirror")

    if fate == "unpinned":
        snapshots.unpin(snapshot)
    else:
        mirrored.buckets[OLD].intact.objects.clear()
        mirrored.store(OLD).create(mirrored.membership.store.id)
        mirrored.restart(OLD, MIRROR)
    await mirrored.run("mirror")

    assert [(each.snapshot, each.pinned) for each in snapshots.catalogue().snapshots] == [(snapshot, "")]
    assert [each.pinned for each in mirrored.store(MIRROR).catalogue(CLUSTER).snapshots] == [pin_in_mirror]


def test_no_node_uses_a_replacement_before_the_leader_has_found_it(leader: Leader) -> None:
    store, identity = leader.store(OLD), leader.membership.store
    leader.buckets[OLD].intact.objects.clear()
    store.create(identity.id, awaits_leader=True)

    for use in (lambda: store.ensure_identity(CLUSTER, identity), lambda: store.probe(leads=False)):
        with pytest.raises(StoreUnavailable, match="mount its file system here"):
            use()
    assert store.probe(leads=True)
    store.ensure_identity(CLUSTER, identity)


async def test_what_is_damaged_in_the_store_is_reported_and_holds_up_nothing_else(mirrored: Leader) -> None:
    damaged, intact = mirrored.upload(b"a"), mirrored.upload(b"b")
    snapshot = mirrored.take_snapshot()
    (upload,) = mirrored.store(OLD).catalogue(CLUSTER).snapshots
    mirrored.buckets[OLD].damaged |= {mirrored.objects(OLD).part_name(damaged, 0), *upload.chunk_objects(0)}

    await mirrored.run("mirror")

    assert (mirrored.numbers_in(MIRROR), mirrored.values.suspects) == ([intact], {damaged})
    assert mirrored.store(OLD).catalogue(CLUSTER).losses == (f"snapshot {snapshot}",)
    assert not mirrored.values.mirror.is_failing
    with pytest.raises(ValueLost):
        await mirrored.read(b"a")


@pytest.mark.parametrize("is_full", [False, True])
async def test_the_mirror_keeps_a_deleted_value_for_its_window_and_its_pins(
    mirrored: Leader, is_full: bool
) -> None:
    def full(_: str) -> None:
        raise StoreUnavailable("it is full", reason="full")

    pinned, pinned_snapshot = mirrored.upload(b"pinned"), mirrored.take_snapshot()
    expiring, kept = mirrored.upload(b"expiring"), mirrored.upload(b"kept")
    await mirrored.run("mirror")
    PublishedSnapshots(mirrored.store(MIRROR), CLUSTER).pin(pinned_snapshot, "audit")
    for key in (b"pinned", b"expiring"):
        mirrored.delete(key, forget=True)
    mirrored.take_snapshot()
    if is_full:
        mirrored.buckets[MIRROR].before_write = full

    await mirrored.run("mirror")
    assert mirrored.numbers_in(MIRROR) == [pinned, expiring, kept]
    mirrored.now_s += KEEP.seconds
    mirrored.back_up()
    await mirrored.run("mirror")
    assert mirrored.numbers_in(MIRROR) == [pinned, kept]
    assert mirrored.maintenance.mirror_status().error == ("it is full" if is_full else "")


@pytest.mark.parametrize(("seconds", "stalls"), [(300, False), (jobs.LISTING_TIMEOUT_S + 1, True)])
async def test_a_slow_listing_is_no_stall(leader: Leader, monkeypatch, seconds: float, stalls: bool) -> None:
    now, job = [0.0], Job("scrub", run_now, leader)
    monkeypatch.setattr(jobs, "time", type("Clock", (), {"monotonic": lambda: now[0]}))
    job.begin(1)

    def list_slowly() -> tuple[bool, str]:
        with long_listing():
            now[0] += seconds
            has_stalled = bool(job.problem())
        return has_stalled, job.problem()

    assert await job.call(list_slowly) == (stalls, "")
