"""The pass: what it reads, what it records, and what it leaves alone."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from raftkv.backup.expiry.restorable import raise_floor
from raftkv.backup.layout import stored_log
from raftkv.backup.layout.catalogue import with_findings
from raftkv.backup.layout.damage import NO_END, Damage
from raftkv.backup.layout.markers import _ScrubRecord, report_suspects
from raftkv.backup.layout.ranges import object_name
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.reading.recovery import BackupHistory, Target
from raftkv.backup.repair import replica, scrub
from raftkv.backup.repair.check import Check
from raftkv.backup.repair.replica import RELIST_S, SUSPECT_MS
from raftkv.backup.shipping.snapshot_shipper import HOUSEKEEPING_S
from raftkv.backup.tiered.copying import verify_values
from raftkv.backup.tiered.objects import PART_BYTES
from raftkv.errors import StoreFenced, StoreUnavailable
from raftkv.kv.operations import Delete, Put
from raftkv.kv.operations.values import CondemnObjects, ForgetObjects
from tests.unit.backup.repair.damage import offered, run_jobs, write_history
from tests.unit.backup.tiered.damage import damage
from tests.unit.leader import KEEP, MIRROR, NEW, OLD, Leader
from tests.unit.snapshot_samples import CLUSTER

NEVER = {"scrub_interval_s": 0}
TWO_PARTS = bytes(PART_BYTES + 100)


@pytest.fixture(autouse=True)
def short_ranges(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored_log, "SEAL_BYTES", 300)
    monkeypatch.setattr(stored_log, "IDLE_SEAL_BYTES", 100)
    monkeypatch.setattr(stored_log, "SECTION_RANGES", 2)


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def start(**flags) -> Leader:
        leader = Leader(tmp_path, **flags)
        monkeypatch.setattr(replica, "time", SimpleNamespace(monotonic=lambda: leader.now_s))
        return leader

    return start


def part(leader: Leader, number: int, index: int = 0) -> str:
    return leader.objects(OLD).part_name(number, index)


def recorded(leader: Leader, url: str = OLD) -> tuple[Damage, ...]:
    return leader.store(url).catalogue(CLUSTER).damage


def snapshots_in(leader: Leader, url: str = OLD) -> PublishedSnapshots:
    return PublishedSnapshots(leader.store(url), CLUSTER)


async def reads_of(leader: Leader, *jobs: str) -> list[tuple[str, int]]:
    """Runs the jobs, and returns their requests for anything but a register."""
    reads: list[tuple[str, int]] = []
    for bucket in leader.buckets.values():
        bucket.reads = reads
    for job in jobs:
        await leader.jobs[job]()
    for bucket in leader.buckets.values():
        bucket.reads = None
    leader.back_up()
    registers = ("store", ".catalogue", ".log", ".scrub", ".mirror", ".move", ".superseded")
    return [each for each in reads if not each[0].endswith(registers)]


def fail_writes(leader: Leader, url: str, reason: str) -> None:
    def fail(_: str) -> None:
        raise StoreUnavailable("no write", reason=reason)

    leader.buckets[url].before_write = fail


def restores_what_it_offers(leader: Leader, url: str) -> bool:
    history = BackupHistory(leader.store(url), CLUSTER)
    states = (history.state(Target(to_index=index)).machine for index in offered(leader.store(url)))
    return not any(
        each.objects.get(number).live
        for each in states
        for number in verify_values(each, leader.objects(url))
    )


@pytest.mark.parametrize("mirror", [None, MIRROR])
@pytest.mark.parametrize("found", ["before the key is overwritten", "afterwards"])
async def test_backups_that_need_a_lost_value_are_not_offered(start, mirror, found: str, caplog) -> None:
    leader = start(mirror=mirror)
    leader.takes_snapshots = True
    leader.take_snapshot()
    before, number = leader.machine.applied_index, leader.upload(b"contract")
    snapshots_in(leader).pin(pinned := leader.take_snapshot(), "audit")
    await run_jobs(leader)
    stores = (OLD, MIRROR) if mirror else (OLD,)

    async def lose() -> None:
        for url in stores:
            leader.objects(url).remove(number, 5)
        leader.now_s += 100
        await run_jobs(leader)

    if found != "afterwards":
        await lose()
        assert (leader.maintenance.scrub.status().lost, leader.values.lost) == (1, {number})
        assert [max(offered(leader.store(url))) for url in stores] == [before] * len(stores)
        assert leader.values.backup.status().restorable_since is None
    leader.apply(Put(b"contract", b"second version"))
    if found == "afterwards":
        snapshots_in(leader).pin(leader.take_snapshot(), "sound")
        await lose()
    leader.apply(Put(b"later", b""))
    for _ in range(2):
        await run_jobs(leader)

    status = leader.values.backup.status()
    assert f"the pinned snapshot {pinned} has lost values" in status.damage
    assert ([each for each in status.lost if "snapshot" in each], leader.maintenance.scrub.status().lost) == (
        [f"pinned snapshot {pinned}"],
        0,
    )
    for url in stores:
        assert {before, leader.machine.applied_index} <= offered(leader.store(url))
        assert restores_what_it_offers(leader, url)
    assert not mirror or leader.maintenance.mirror_status().lost
    assert len([each for each in caplog.messages if each.startswith("object_lost")]) == 1
    snapshots_in(leader).unpin(pinned)
    await run_jobs(leader)
    assert leader.values.backup.status().damage == ""


async def test_a_store_that_is_unmounted_during_a_pass_has_lost_nothing(start, monkeypatch, caplog) -> None:
    leader = start()
    leader.values.suspects.add(leader.upload(b"a"))
    files, supply = leader.buckets[OLD].intact.objects, replica.supply_part

    def supply_unmounted(*arguments):
        files.clear()
        return supply(*arguments)

    monkeypatch.setattr(replica, "supply_part", supply_unmounted)
    await leader.jobs["scrub"]()

    assert "is it still mounted?" in leader.maintenance.scrub.status().error
    assert "object_lost" not in caplog.text


async def test_a_lost_value_leaves_the_record_when_its_backups_have_expired(start) -> None:
    leader = start()
    leader.objects(OLD).remove(leader.upload(b"a"), 5)
    await leader.run("scrub")
    leader.delete(b"a", forget=True)
    leader.take_snapshot()
    await leader.run("scrub")
    assert [each.last < leader.machine.applied_index for each in recorded(leader)] == [True]

    leader.apply(Put(b"later", b""))
    leader.take_snapshot()
    leader.now_s += 2 * KEEP.seconds
    leader.restart(OLD)
    await leader.run("scrub")
    assert recorded(leader) == ()


@pytest.mark.parametrize("is_in_use", [True, False])
async def test_a_new_mirror_does_not_offer_what_it_could_not_get(start, is_in_use: bool) -> None:
    leader = start(mirror=MIRROR)
    leader.objects(OLD).remove(leader.upload(b"a"), 5)
    leader.take_snapshot()
    if not is_in_use:  # Then only backups need the value, and the mirror has none of them yet.
        leader.delete(b"a")
        leader.back_up()

    await leader.run("mirror")

    assert restores_what_it_offers(leader, MIRROR)
    assert snapshots_in(leader, MIRROR).catalogue().snapshots


@pytest.mark.parametrize("in_mirror", ["missing", "damaged"])
async def test_a_value_that_the_mirror_could_not_supply_is_lost_there_too(start, in_mirror: str) -> None:
    leader = start(mirror=MIRROR, **NEVER)
    number = leader.upload(b"a", bytes(50))
    leader.take_snapshot()
    for _ in range(2):
        await run_jobs(leader)
    leader.objects(OLD).remove(number, 50)
    if in_mirror == "missing":
        leader.objects(MIRROR).remove(number, 50)
    else:
        damage(leader.objects(MIRROR), number)

    leader.values.suspects.add(number)
    await leader.run("scrub")
    await leader.run("mirror")

    assert [each.number for each in recorded(leader, MIRROR)] == [number]
    assert restores_what_it_offers(leader, MIRROR)


def record_lost(leader: Leader, *numbers: int) -> None:
    lost = {number: leader.objects(OLD).lost(number, 0, "missing", "is missing") for number in numbers}
    Check(leader.store(OLD)).record_values(CLUSTER, leader.machine, lost, read=numbers)


async def test_the_mirror_reads_its_copy_of_a_lost_value_only_once(start) -> None:
    leader = start(mirror=MIRROR, **NEVER)
    number = leader.upload(b"a")
    await run_jobs(leader)
    record_lost(leader, number)

    reads = [await reads_of(leader, "mirror") for _ in range(2)]

    assert [part(leader, number) in dict(each) for each in reads] == [True, False]
    assert recorded(leader, MIRROR) == ()


async def test_the_mirror_learns_of_an_unpin_before_the_snapshot_expires(start) -> None:
    leader = start(mirror=MIRROR)
    snapshots_in(leader).pin(pinned := leader.take_snapshot(), "audit")
    await run_jobs(leader)
    leader.apply(Put(b"later", b""))
    newest = leader.take_snapshot()

    def expire() -> list[str]:
        leader.now_s += 2 * KEEP.seconds + HOUSEKEEPING_S
        leader.back_up()
        return [each.snapshot for each in snapshots_in(leader).catalogue().snapshots]

    snapshots_in(leader).unpin(pinned)
    expire()
    await leader.run("mirror")

    assert not any(each.pinned for each in snapshots_in(leader, MIRROR).catalogue().snapshots)
    assert expire() == [newest]


async def test_a_value_that_only_a_pin_of_the_mirror_needs_is_scrubbed(start) -> None:
    leader = start(mirror=MIRROR)
    number, pinned = leader.upload(b"a"), leader.take_snapshot()
    index = leader.machine.applied_index
    await leader.run("mirror")
    snapshots_in(leader, MIRROR).pin(pinned, "audit")
    leader.delete(b"a", forget=True)
    for url in (OLD, MIRROR):
        leader.objects(url).remove(number, 5)
    leader.now_s += 100

    await run_jobs(leader)

    assert ([each.extent for each in recorded(leader, MIRROR)], recorded(leader)) == ([(index, index)], ())


async def test_an_object_that_is_deleted_during_the_pass_is_not_lost(start, monkeypatch, caplog) -> None:
    leader = start()
    number = leader.upload(b"a")
    read = leader.buckets[OLD].read

    def delete_first(name: str, *span: int) -> bytes:
        if name.startswith("values.") and leader.machine.get(b"a"):
            leader.delete(b"a", forget=True)
            leader.objects(OLD).remove(number, 5)
        return read(name, *span)

    monkeypatch.setattr(leader.buckets[OLD], "read", delete_first)
    await leader.run("scrub")

    assert (recorded(leader), caplog.messages) == ((), [])


async def test_a_deposed_leader_deletes_no_further_object(start, monkeypatch) -> None:
    leader = start(mirror=MIRROR)
    first, second = leader.upload(b"a"), leader.upload(b"b")
    await leader.run("mirror")
    mirror = leader.maintenance.mirroring._known.replica
    remove_parts = mirror.objects.remove_parts

    def remove_and_step_down(parts) -> None:
        remove_parts(parts)
        leader.term = None

    monkeypatch.setattr(mirror.objects, "remove_parts", remove_and_step_down)
    with pytest.raises(StoreFenced):
        mirror.remove([first, second])

    assert leader.numbers_in(MIRROR) == [second]


async def test_what_a_command_finds_counts_until_the_leader_has_looked(start) -> None:
    leader = start(**NEVER)
    needed, unneeded = leader.upload(b"a"), leader.upload(b"b")
    leader.apply(Delete(b"b"))
    await leader.run("scrub")

    for _ in range(2):
        record_lost(leader, needed, unneeded)
    assert [(each.number, each.last, each.is_lost) for each in recorded(leader)] == [
        (needed, NO_END, True),
        (unneeded, leader.machine.applied_index - 1, True),
    ]
    await leader.run("scrub")
    assert (recorded(leader), leader.maintenance.scrub.status().lost) == ((), 0)


async def test_the_leader_finds_a_lost_value_again_if_an_older_command_drops_it_from_the_record(
    start,
) -> None:
    leader = start(**NEVER)
    leader.values.suspects.add(number := leader.upload(b"a", bytes(50)))
    damage(leader.objects(OLD), number)
    for _ in range(3):
        await leader.run("scrub")

    leader.store(OLD).change(CLUSTER, lambda known: replace(known, findings=()))
    await leader.run("scrub")

    assert [each.number for each in recorded(leader)] == [number]


@pytest.mark.parametrize("job", ["scrub", "mirror"])
async def test_a_short_listing_costs_one_byte_for_each_object_and_proves_nothing(start, job: str) -> None:
    leader = start(mirror=MIRROR, **NEVER)
    numbers = [leader.upload(b"%d" % key) for key in range(3)]
    leader.take_snapshot()
    await run_jobs(leader)
    url = OLD if job == "scrub" else MIRROR
    objects = leader.buckets[url].intact.objects
    unlisted = {part(leader, numbers[0]), *(name for name in objects if name.endswith(".manifest"))}
    leader.buckets[url].unlisted = unlisted
    leader.restart(OLD, MIRROR, **NEVER)

    reads = [each for each in await reads_of(leader, job) if not each[0].endswith(".range")]  # the newest log

    assert sorted(reads) == sorted([("the listing", 0), *((name, 1) for name in unlisted)])
    assert (recorded(leader, url), await reads_of(leader, job)) == ((), [])


async def test_an_idle_cluster_reads_nothing_but_a_listing_each_hour(start) -> None:
    leader = start(mirror=MIRROR, **NEVER)
    await write_history(leader)
    leader.upload(b"a", bytes(200))
    snapshots_in(leader).pin(leader.take_snapshot(), "audit")
    leader.apply(Put(b"recent", bytes(150)))
    for _ in range(5):
        await run_jobs(leader)

    assert await reads_of(leader, "scrub", "mirror", "switch_store") == []
    for url in (OLD, MIRROR):
        assert BackupHistory(leader.store(url), CLUSTER).newest.range.entries == []
    leader.now_s += RELIST_S
    assert await reads_of(leader, "scrub", "mirror") == [("the listing", 0)] * 2


async def test_each_value_is_read_once_per_interval_and_evenly_across_leaders(start) -> None:
    leader = start(scrub_interval_s=70_000)
    for key in range(70):
        leader.upload(b"%d" % key)
    await leader.run("scrub")
    assert leader.maintenance.scrub.status().bytes == 350, "everything is due in a new store"

    days = []
    for _ in range(7):
        leader.restart(OLD, scrub_interval_s=70_000)
        leader.now_s = snapshots_in(leader).catalogue().scrubbed_ms // 1000 + 10_000
        await leader.run("scrub")
        days.append(leader.maintenance.scrub.status().bytes)
    assert sum(days) == 350
    assert max(days) <= 60


@pytest.mark.parametrize("interval_s", [0, 100])
async def test_only_a_scrub_takes_back_progress_that_lies_in_the_future(start, interval_s: int) -> None:
    leader = start(scrub_interval_s=interval_s)
    future_ms = 2 * leader.log_time_ms()  # as a leader with a wrong clock has left it
    leader.store(OLD).record_finding(CLUSTER, "scrubbed", lambda known: replace(known, scrubbed_ms=future_ms))

    await leader.run("scrub")

    assert (snapshots_in(leader).catalogue().scrubbed_ms < future_ms) == bool(interval_s)


async def test_a_lost_part_is_asked_for_ever_more_rarely_and_nothing_else_is_read_for_it(start) -> None:
    leader = start(**NEVER)
    number = leader.upload(b"a", TWO_PARTS)
    objects = leader.buckets[OLD].intact.objects
    data = objects.pop(part(leader, number, 1))
    for _ in range(2):
        await leader.run("scrub")

    reads = []
    for _ in range(40):
        leader.values.suspects.add(number)  # Clients keep asking for it.
        reads += await reads_of(leader, "scrub")
    assert reads == [(part(leader, number, 1), 0)] * 5
    assert leader.values.suspects == set()

    objects[part(leader, number, 1)] = data
    leader.now_s += 400
    await leader.run("scrub")
    assert (recorded(leader), leader.maintenance.scrub.status().lost) == ((), 0)


async def test_what_is_lost_is_not_due_as_well(start) -> None:
    leader = start()
    number = leader.upload(b"a", TWO_PARTS)
    leader.buckets[OLD].lost.add(part(leader, number, 1))
    await leader.run("scrub")
    leader.now_s += 100

    assert [name for name, _ in await reads_of(leader, "scrub") if name.startswith("values.")] == [
        part(leader, number, 1)
    ]


@pytest.mark.parametrize("lost", ["chunk", "range", "manifest"])
async def test_a_backup_that_no_store_has_costs_little_and_ever_less(start, lost: str) -> None:
    leader = start(mirror=MIRROR, **NEVER)
    await write_history(leader)
    await run_jobs(leader)
    for url in (OLD, MIRROR):
        snapshots = snapshots_in(leader, url)
        upload = snapshots.catalogue().snapshots[0]
        names = {"chunk": upload.chunk_objects(upload.chunks - 1)[0], "manifest": upload.manifest_object}
        for each in snapshots.catalogue().snapshots[1:]:
            snapshots.delete(each.snapshot)
        leader.buckets[url].intact.remove([names.get(lost, object_name(CLUSTER, 2))])
    leader.restart(OLD, MIRROR, **NEVER)
    for url in (OLD, MIRROR):
        replica.StoredBackups(leader.store(url), CLUSTER).verify_state(4)
        snapshots_in(leader, url).verify(upload.snapshot)
    for _ in range(4):
        await run_jobs(leader)

    rounds = [await reads_of(leader, "scrub", "mirror") for _ in range(20)]

    assert [len(recorded(leader, url)) for url in (OLD, MIRROR)] == [1, 1]
    assert 1 <= len([each for each in rounds if each]) <= 4
    sound = (name for each in rounds for name, size in each if size and not name.endswith(".manifest"))
    assert list(sound) == []


async def test_retries_end_after_a_while_and_the_next_pass_goes_on(start, monkeypatch) -> None:
    leader = start(**NEVER)
    for key in range(3):
        leader.buckets[OLD].lost.add(part(leader, leader.upload(b"%d" % key)))
    leader.values.suspects.update((1, 2, 3))
    await leader.run("scrub")
    read = leader.buckets[OLD].read

    def read_slowly(name: str, *span: int) -> bytes:
        leader.now_s += 4 * name.startswith("values.")
        return read(name, *span)

    monkeypatch.setattr(leader.buckets[OLD], "read", read_slowly)
    rounds = []
    for _ in range(2):
        leader.now_s += 1000
        rounds.append([name for name, _ in await reads_of(leader, "scrub") if name.startswith("values.")])
    assert [len(each) for each in rounds] == [2, 2]
    assert rounds[1][0] == part(leader, 3)

    leader.now_s += 1000
    assert await leader.jobs["scrub"]() > 0
    leader.restart(OLD, **NEVER)  # A new leader tries everything once.
    assert [await leader.jobs["scrub"]() > 0 for _ in range(2)] == [False, True]


@pytest.mark.parametrize("down", ["unreachable", "full"])
async def test_damage_is_repaired_as_soon_as_the_mirror_can_be_read(start, down: str) -> None:
    leader = start(mirror=MIRROR, **NEVER)
    number, snapshot = leader.upload(b"a"), leader.take_snapshot()
    await run_jobs(leader)
    leader.upload(b"b")
    leader.take_snapshot()
    if down == "full":
        fail_writes(leader, MIRROR, "full")
    leader.buckets[MIRROR].reachable = down == "full"
    await leader.run("mirror")
    leader.buckets[OLD].intact.remove(
        [part(leader, number), snapshots_in(leader).catalogue().snapshots[0].manifest_object]
    )
    assert snapshots_in(leader).verify(snapshot)

    await leader.run("scrub")
    if down == "unreachable":
        assert (len(recorded(leader)), leader.maintenance.scrub.status().error) == (2, "")
        later = tuple(replace(each, retry_ms=NO_END) for each in recorded(leader))
        leader.store(OLD).change(CLUSTER, lambda known: with_findings(known, later))
        leader.buckets[MIRROR].heal()
        await leader.run("scrub")
        assert len(recorded(leader)) == 2
        await run_jobs(leader)
    else:  # A full mirror is listed once more, and not in every round.
        assert ("the listing", 0) in await reads_of(leader, "mirror")
        assert ("the listing", 0) not in await reads_of(leader, "mirror")

    assert (recorded(leader), leader.maintenance.scrub.status().repaired) == ((), 1)


async def test_backups_are_not_repaired_from_a_mirror_that_is_unlisted_or_has_another_history(start) -> None:
    leader = start(mirror=MIRROR, **NEVER)
    snapshot, _, _ = leader.take_snapshot(), leader.upload(b"a"), leader.take_snapshot()
    await leader.run("mirror")
    leader.buckets[OLD].intact.remove([snapshots_in(leader).catalogue().snapshots[0].manifest_object])
    listed, applied = leader.membership, leader.machine.applied_index

    for membership, index in (
        (replace(listed, copies=()), applied),
        (listed, applied - 1),
        (listed, applied),
    ):
        leader.membership = membership
        leader.restart(OLD, MIRROR, **NEVER)
        leader.machine.applied_index = index
        await leader.jobs["scrub"]()
        leader.machine.applied_index = applied
        assert bool(snapshots_in(leader).verify(snapshot)) == ((membership, index) != (listed, applied))


async def test_a_mirror_that_is_down_is_asked_once_in_a_pass(start) -> None:
    leader = start(mirror=MIRROR, **NEVER)
    for key in range(3):
        leader.objects(OLD).remove(leader.upload(b"%d" % key), 5)
    leader.buckets[MIRROR].reachable, leader.buckets[MIRROR].reads = False, []

    await leader.run("scrub")

    assert [name for name, _ in leader.buckets[MIRROR].reads if name != "store"] == [part(leader, 1)]
    assert (leader.maintenance.scrub.status().lost, leader.maintenance.scrub.status().error) == (3, "")


async def test_parts_are_repaired_one_by_one_in_both_stores(start) -> None:
    leader = start(mirror=MIRROR)
    crossed, half_lost = leader.upload(b"a", TWO_PARTS), leader.upload(b"b", TWO_PARTS)
    await run_jobs(leader)
    for url, number, index in (
        (OLD, crossed, 0),
        (MIRROR, crossed, 1),
        (OLD, half_lost, 0),
        (MIRROR, half_lost, 0),
        (OLD, half_lost, 1),
    ):
        damage(leader.objects(url), number, index)
    leader.now_s += 100

    await run_jobs(leader)

    for url in (OLD, MIRROR):
        assert leader.objects(url).read(crossed, 0, len(TWO_PARTS)) == TWO_PARTS
        assert [(each.number, each.piece) for each in recorded(leader, url)] == [(half_lost, 0)]
    assert leader.objects(OLD).read_part(half_lost, 1, len(TWO_PARTS)) == bytes(100)
    assert leader.maintenance.scrub.status().repaired == 2


@pytest.mark.parametrize("wrong", [(OLD,), (MIRROR,), (OLD, MIRROR)])
async def test_the_copy_that_matches_the_keys_digest_is_trusted(start, wrong: tuple[str, ...]) -> None:
    leader = start(mirror=MIRROR)
    number = leader.upload(b"a")
    await run_jobs(leader)
    for url in wrong:
        leader.objects(url).write(number, url[-5:].encode())
    leader.now_s += 100

    await run_jobs(leader)

    values = [leader.objects(url).read(number, 0, 5) for url in (OLD, MIRROR)]
    assert values == ([b"//old", b"irror"] if len(wrong) == 2 else [b"value"] * 2)
    assert leader.maintenance.scrub.status().repaired == 2 - len(wrong)


@pytest.mark.parametrize("has_key", [True, False])
async def test_wrong_bytes_stay_recorded_unless_a_key_shows_that_they_are_right_again(
    start, has_key: bool
) -> None:
    leader = start()
    number = leader.upload(b"a")
    leader.objects(OLD).write(number, b"other")
    await leader.run("scrub")
    if has_key:
        leader.objects(OLD).write(number, b"value")
    else:
        leader.apply(Delete(b"a"))

    for _ in range(2):
        await leader.run("scrub")

    assert len(recorded(leader)) == (0 if has_key else 1)


@pytest.mark.parametrize("reason", ["io", "refused", "full", "no_pool"])
@pytest.mark.parametrize("url", [OLD, MIRROR])
async def test_a_part_that_cannot_be_written_back_holds_up_no_report(start, url: str, reason: str) -> None:
    leader = start(mirror=MIRROR)
    number = leader.upload(b"a")
    await run_jobs(leader)
    leader.objects(url).remove(number, 5)
    fail_writes(leader, url, reason)
    leader.now_s += 100

    await run_jobs(leader)

    status = leader.maintenance.scrub.status()
    if url == MIRROR or reason == "no_pool":
        assert (leader.maintenance.mirror_status() if url == MIRROR else status).error == "no write"
    else:
        assert (status.error, "can't be repaired (no write)" in status.damage) == ("", True)


async def test_one_repair_makes_the_leader_look_for_other_losses(start) -> None:
    leader = start(mirror=MIRROR, **NEVER)
    numbers = [leader.upload(b"a"), leader.upload(b"b")]
    await run_jobs(leader)
    leader.buckets[OLD].intact.remove(part(leader, number) for number in numbers)

    assert await leader.read(b"a") == b"value"
    for _ in range(2):
        await leader.run("scrub")

    assert leader.numbers_in(OLD) == numbers


@pytest.mark.parametrize("sign", ["the hourly listing", "an outage", "a new leader"])
async def test_a_missing_range_is_found_without_being_due(start, sign: str) -> None:
    leader = start(**NEVER)
    await write_history(leader)
    await leader.run("scrub")
    bucket = leader.buckets[OLD]
    sealed = [name for name in bucket.names("") if name.endswith(".range")]
    bucket.intact.remove([sealed[-1] if sign == "a new leader" else sealed[0]])
    await leader.run("scrub")
    assert recorded(leader) == ()

    if sign == "an outage":
        bucket.reachable = False
        await leader.jobs["scrub"]()
        bucket.heal()
    leader.now_s += RELIST_S * (sign == "the hourly listing")
    leader.term += sign == "a new leader"
    await leader.jobs["scrub"]()

    assert [each.kind for each in recorded(leader)] == ["log"]


@pytest.mark.parametrize("mirror", [None, MIRROR])
async def test_a_value_that_blocks_is_a_suspect_before_it_is_lost(start, mirror: str | None) -> None:
    leader = start(mirror=mirror)
    number, _ = leader.upload(b"a"), leader.upload(b"b")
    await run_jobs(leader)
    leader.buckets[OLD].blocked.add(part(leader, number))
    leader.now_s += 100

    await leader.run("scrub")
    status = leader.maintenance.scrub.status()
    assert (status.lost, status.bytes, "gets no response" in status.error) == (0, 15, True)
    assert (leader.values.lost, leader.values.backup.status().lost) == (set(), ())
    assert leader.machine.applied_index not in offered(leader.store(OLD))
    if mirror:
        assert await leader.read(b"a") == b"value"
    else:
        with pytest.raises(StoreUnavailable, match="no response"):
            await leader.read(b"a")

    leader.now_s += SUSPECT_MS // 1000
    await leader.run("scrub")
    status = leader.maintenance.scrub.status()
    assert (status.lost, status.error, "this may be temporary" in status.damage) == (1, "", True)
    leader.buckets[OLD].heal()
    leader.now_s += 100
    await leader.run("scrub")
    assert leader.machine.applied_index in offered(leader.store(OLD))


@pytest.mark.parametrize("mirror", [None, MIRROR])
@pytest.mark.parametrize("blocked", ["chunk", "manifest", "range"])
async def test_a_backup_that_blocks_is_replaced_and_stops_nothing(start, mirror, blocked: str) -> None:
    leader = start(mirror=mirror)
    leader.takes_snapshots = True
    await write_history(leader)
    newest = snapshots_in(leader).catalogue().snapshots[-1]
    names = {"chunk": newest.chunk_objects(newest.chunks - 1)[0], "manifest": newest.manifest_object}
    last_range = max(name for name in leader.buckets[OLD].names("") if name.endswith(".range"))
    leader.buckets[OLD].blocked.add(name := names.get(blocked, last_range))
    leader.now_s += 100

    for _ in range(2):
        await run_jobs(leader)

    status = leader.values.backup.status()
    assert (status.error, status.damage, leader.maintenance.scrub.status().error) == ("", "", "")
    assert bool(status.lost) == (blocked == "range")
    assert (
        BackupHistory(leader.store(OLD), CLUSTER).state(Target()).machine.state_hash
        == leader.machine.state_hash
    )

    leader.apply(Put(b"later", b""))
    last = leader.take_snapshot()
    leader.now_s += 2 * KEEP.seconds
    leader.back_up()
    catalogue = snapshots_in(leader).catalogue()
    assert ([each.snapshot for each in catalogue.snapshots], catalogue.losses) == ([last], ())
    assert (leader.values.backup.status().error, name in leader.buckets[OLD].intact.objects) == ("", True)


async def test_a_snapshot_is_not_published_again_while_another_upload_runs(start) -> None:
    leader = start(mirror=MIRROR)
    leader.take_snapshot()
    await run_jobs(leader)
    (upload,) = snapshots_in(leader).catalogue().snapshots
    leader.buckets[OLD].blocked.add(upload.manifest_object)
    running = replace(upload, name="other", state="uploading")
    leader.store(OLD).change(CLUSTER, lambda known: known.with_uploads(running))
    leader.now_s += 100

    await leader.jobs["scrub"]()

    assert [each.state for each in snapshots_in(leader).catalogue().uploads] == ["whole", "uploading"]


async def test_a_cluster_without_values_reports_its_scrub_only_while_that_fails(start, monkeypatch) -> None:
    leader = start()
    leader.machine.objects.set_mode("off")
    leader.take_snapshot()
    bucket, statuses = leader.buckets[OLD], []
    bucket.blocked.add(snapshots_in(leader).catalogue().snapshots[0].manifest_object)
    read = bucket.read

    def read_and_look(name: str, *span: int) -> bytes:
        if name in bucket.blocked:
            statuses.append(leader.maintenance.scrub.status())
        return read(name, *span)

    monkeypatch.setattr(bucket, "read", read_and_look)
    await leader.jobs["scrub"]()
    assert (statuses[0], "get no response" in statuses[1].error, leader.maintenance.scrub.status()) == (
        None,
        True,
        None,
    )
    assert f"{CLUSTER}.scrub" not in bucket.intact.objects

    bucket.reachable = False
    await leader.jobs["scrub"]()
    assert leader.maintenance.scrub.status().error == "the store is unavailable"


async def test_the_catalogue_a_range_and_a_pinned_manifest_are_lost_at_once_and_come_back(start) -> None:
    leader = start(mirror=MIRROR)
    states = await write_history(leader)
    pinned = snapshots_in(leader).catalogue().snapshots[0]
    snapshots_in(leader).pin(pinned.snapshot, "audit")
    await run_jobs(leader)
    sealed = [name for name in leader.buckets[OLD].names("") if name.endswith(".range")]
    leader.buckets[OLD].intact.remove([f"{CLUSTER}.catalogue", pinned.manifest_object, sealed[1], sealed[3]])

    for _ in range(2):
        await run_jobs(leader)

    assert (recorded(leader), offered(leader.store(OLD)) >= states.keys()) == ((), True)
    assert snapshots_in(leader).catalogue().snapshot(pinned.snapshot).pinned == "audit"
    assert snapshots_in(leader).verify(pinned.snapshot) == ""


@pytest.mark.parametrize("url", [OLD, MIRROR])
async def test_what_is_lost_together_with_the_catalogue_comes_back_from_the_other_store(start, url) -> None:
    leader = start(mirror=MIRROR)
    states = await write_history(leader)
    pinned, *_ = before = snapshots_in(leader).catalogue().snapshots
    snapshots_in(leader).pin(pinned.snapshot, "audit")
    await run_jobs(leader)
    bucket = leader.buckets[url].intact
    first_range = min(name for name in bucket.objects if name.endswith(".range"))
    bucket.remove([name for name in bucket.objects if name.endswith((".catalogue", ".manifest", ".pin"))])
    bucket.remove([first_range])

    for _ in range(2):
        await run_jobs(leader)

    after = snapshots_in(leader, url).catalogue()
    assert (after.damage, after.is_behind, offered(leader.store(url)) >= states.keys()) == ((), False, True)
    assert [(each.snapshot, each.pinned) for each in after.intact] == [
        (each.snapshot, "audit" if each is pinned else "") for each in before
    ]


async def test_a_rebuilt_catalogue_waits_for_the_mirror_and_is_refilled_only_once(start) -> None:
    leader = start(mirror=MIRROR)
    await write_history(leader)
    await run_jobs(leader)
    oldest = snapshots_in(leader).catalogue().snapshots[0]
    leader.buckets[OLD].intact.remove([f"{CLUSTER}.catalogue", oldest.manifest_object])

    async def has_it_after_a_pass() -> bool:
        await leader.run("scrub")
        return oldest.snapshot in [each.snapshot for each in snapshots_in(leader).catalogue().snapshots]

    leader.buckets[MIRROR].reachable = False
    assert not await has_it_after_a_pass()
    leader.buckets[MIRROR].heal()
    assert await has_it_after_a_pass()
    snapshots_in(leader).delete(oldest.snapshot)
    assert not await has_it_after_a_pass()


@pytest.mark.parametrize("is_forgotten", [False, True])
@pytest.mark.parametrize("is_lost", [False, True])
async def test_values_that_only_the_mirrors_moments_need_are_scrubbed(start, is_forgotten, is_lost) -> None:
    leader = start(mirror=MIRROR)
    leader.take_snapshot()
    number, written = leader.upload(b"a"), leader.machine.applied_index
    leader.delete(b"a")
    leader.take_snapshot()
    await run_jobs(leader)
    leader.store(OLD).change(CLUSTER, partial(raise_floor, index=leader.machine.applied_index))
    leader.objects(OLD).remove(number, 5)
    if is_forgotten:
        leader.apply(CondemnObjects((number,), 0))
        assert leader.apply(ForgetObjects(((number, leader.machine.objects.get(number).time_ms),))).count
    if is_lost:
        leader.objects(MIRROR).remove(number, 5)
    leader.restart(OLD, MIRROR)

    for _ in range(2):
        await run_jobs(leader)

    assert (written in offered(leader.store(MIRROR)), recorded(leader)) == (not is_lost, ())
    assert restores_what_it_offers(leader, MIRROR)


@pytest.mark.parametrize("is_down", [False, True])
async def test_a_listing_that_blocks_stops_the_scrub_only_in_an_outage(start, is_down: bool) -> None:
    leader = start()
    await write_history(leader)
    blocked, missing, _ = (leader.upload(key) for key in (b"a", b"b", b"c"))
    leader.back_up()
    leader.objects(OLD).remove(missing, 5)
    bucket = leader.buckets[OLD]
    bucket.blocked.add(part(leader, blocked))
    bucket.blocks_listings, bucket.reachable = True, not is_down

    await leader.jobs["scrub"]()

    bucket.reachable = True
    found = [(each.number, each.is_lost) for each in recorded(leader)]
    assert found == ([] if is_down else [(blocked, False), (missing, True)])
    assert (leader.machine.applied_index in offered(leader.store(OLD))) == is_down


async def test_a_long_pass_records_what_it_has_found_so_far(start, monkeypatch) -> None:
    leader = start()
    bucket = leader.buckets[OLD]
    bucket.blocked = {part(leader, leader.upload(key)) for key in (b"a", b"b", b"c")}
    read, counts = bucket.read, {}

    def read_slowly(name: str, *span: int) -> bytes:
        if name in bucket.blocked:
            counts.setdefault(name, len(recorded(leader)))
            leader.now_s += int(replica.RECORD_S)
        return read(name, *span)

    monkeypatch.setattr(bucket, "read", read_slowly)
    await leader.jobs["scrub"]()

    assert list(counts.values()) == [0, 1, 2]


async def test_the_log_is_patched_from_the_mirror(start) -> None:
    leader = start(mirror=MIRROR)
    await write_history(leader)
    leader.buckets[OLD].intact.remove([object_name(CLUSTER, 2)])
    leader.now_s += 100

    await run_jobs(leader)

    assert len(recorded(leader)) == 0


async def test_a_pass_replaces_the_reports_with_the_known_damage(start) -> None:
    def register() -> _ScrubRecord:
        return leader.store(OLD).load(f"{CLUSTER}.scrub", _ScrubRecord).document

    leader = start()
    lost, sound = leader.upload(b"a", bytes(50)), leader.upload(b"b")
    await leader.run("scrub")
    assert register() == _ScrubRecord()
    damage(leader.objects(OLD), lost)
    leader.restart(OLD, **NEVER)
    for numbers in ([lost], [lost, sound, 99], [sound]):
        assert report_suspects(leader.store(OLD), CLUSTER, numbers)
    assert register().damaged == (sound, 99, lost)

    await leader.run("scrub")

    assert (register().damaged, leader.maintenance.scrub.status().lost) == ((lost,), 1)


async def test_a_report_that_arrives_during_a_pass_is_kept_for_the_next(start, monkeypatch) -> None:
    leader = start(**NEVER)
    first, second = leader.upload(b"a"), leader.upload(b"b")
    report_suspects(leader.store(OLD), CLUSTER, [first])
    read = leader.buckets[OLD].read

    def report_meanwhile(name: str, *span: int) -> bytes:
        if name == part(leader, first):
            monkeypatch.setattr(leader.buckets[OLD], "read", read)
            report_suspects(leader.store(OLD), CLUSTER, [second])
        return read(name, *span)

    monkeypatch.setattr(leader.buckets[OLD], "read", report_meanwhile)
    await leader.run("scrub")

    assert part(leader, second) in dict(await reads_of(leader, "scrub"))


@pytest.mark.parametrize("leads", [True, False])
async def test_a_full_store_frees_every_deleted_snapshot_and_records_that_later(
    start, monkeypatch, leads
) -> None:
    def full(*_: object) -> None:
        raise StoreUnavailable("it is full", reason="full")

    leader = start(**NEVER)
    number = leader.upload(b"a")
    for _ in range(4):
        leader.apply(Delete(b"absent"))  # They share their chunks.
        leader.take_snapshot()
    *deleted, kept = snapshots_in(leader).catalogue().snapshots
    report_suspects(leader.store(OLD), CLUSTER, [number])
    leader.term, bucket = 1 if leads else None, leader.buckets[OLD].intact
    with monkeypatch.context() as patch:
        patch.setattr(bucket, "swap", full)
        for upload in deleted:
            PublishedSnapshots(leader.values.stores.own, CLUSTER).delete(upload.snapshot)
        await leader.jobs["scrub"]()
        assert (await reads_of(leader, "scrub"), leader.maintenance.scrub.status().error) == ([], "")

    stored = {name for upload in (*deleted, kept) for name in upload.objects() if name in bucket.objects}
    assert stored == set(kept.objects()) - {kept.pin_object}
    await leader.jobs["scrub"]()
    assert snapshots_in(leader).catalogue().snapshots == (kept,)


async def test_a_waiting_move_does_not_ask_for_what_is_missing_in_every_round(start) -> None:
    leader = start()
    number, _ = leader.upload(b"a"), leader.upload(b"b")
    leader.buckets[OLD].lost.add(part(leader, number))
    leader.restart(NEW)
    for _ in range(3):
        await leader.run("switch_store")

    rounds = [await reads_of(leader, "switch_store") for _ in range(10)]

    assert {name for each in rounds for name, _ in each} == {part(leader, number)}
    assert len([each for each in rounds if each]) == 2


async def test_a_move_tries_a_damaged_snapshot_once(start) -> None:
    leader = start(mirror=MIRROR)
    number, snapshot = leader.upload(b"a"), leader.take_snapshot()
    leader.buckets[OLD].lost |= {
        part(leader, number),
        *snapshots_in(leader).catalogue().snapshot(snapshot).objects(),
    }
    await leader.run("mirror")
    leader.restart(NEW, MIRROR)
    leader.values.backup.stop()
    await leader.run("switch_store")

    assert [name for name, _ in await reads_of(leader, "switch_store") if name.endswith(".manifest")] == []


async def test_a_scrub_that_is_behind_goes_on_at_once_where_it_has_ended(start, monkeypatch) -> None:
    monkeypatch.setattr(scrub, "DUE_BYTES_MAX", 10)
    leader = start()
    for key in range(5):
        leader.upload(b"%d" % key)

    rounds = [(await leader.jobs["scrub"]() == 0, leader.maintenance.scrub.status().bytes) for _ in range(3)]

    assert rounds == [(True, 10), (True, 20), (False, 25)]


@pytest.mark.parametrize("mirror", [None, MIRROR])
async def test_a_replaced_store_offers_no_moment_before_its_values_are_back(
    start, monkeypatch, mirror
) -> None:
    monkeypatch.setattr(replica.Replica, "_next_values", lambda _, work: [work.values.popleft()])
    leader = start(mirror=mirror, **NEVER)
    before = leader.machine.applied_index
    numbers = [leader.upload(key) for key in (b"a", b"b", b"c")]
    await run_jobs(leader)
    store = leader.store(OLD)
    leader.buckets[OLD].intact.objects.clear()
    store.create(leader.membership.store.id, awaits_leader=True)

    store.probe(leads=True, cluster_with_values=CLUSTER)
    leader.restart(OLD, mirror, **NEVER)
    assert (BackupHistory(store, CLUSTER).last_index, offered(store)) == (leader.machine.applied_index, set())
    meanwhile: set[int] = set()
    leader.buckets[OLD].before_write = lambda name: (
        name.startswith("values.") and meanwhile.update(offered(store))
    )
    await leader.run("scrub")

    assert (meanwhile, leader.numbers_in(OLD)) == (set(), numbers if mirror else [])
    assert (leader.machine.applied_index in offered(store)) == bool(mirror)
    assert before < min((each.first for each in recorded(leader)), default=NO_END)
    assert restores_what_it_offers(leader, OLD)


def test_a_replacement_that_an_older_leader_has_filled_keeps_offering_its_moments(start) -> None:
    leader = start()
    leader.upload(b"a")
    leader.back_up()
    store = leader.store(OLD)
    record, version = store._record()
    store.save("store", replace(record, awaits_leader=True), version)

    store.probe(leads=True, cluster_with_values=CLUSTER)

    assert leader.machine.applied_index in offered(store)


@pytest.mark.parametrize("is_lost", [True, False])
async def test_a_pin_that_only_the_mirror_has_raises_the_alarm_if_it_loses_a_value(start, is_lost) -> None:
    leader = start(mirror=MIRROR)
    number, pinned = leader.upload(b"film"), leader.take_snapshot()
    await leader.run("mirror")
    snapshots_in(leader, MIRROR).pin(pinned, "audit")
    leader.delete(b"film", forget=True)
    for url in (OLD, MIRROR) if is_lost else (OLD,):
        leader.objects(url).remove(number, 5)
    leader.take_snapshot()

    async def alarm() -> str:
        leader.now_s += 100
        await leader.run("mirror")
        return leader.maintenance.explained(leader.values.backup.status()).damage

    assert (await alarm()).endswith(f"raftkv backup unpin {pinned} --from {MIRROR}") == is_lost
    snapshots_in(leader, MIRROR).unpin(pinned)
    assert await alarm() == ""
