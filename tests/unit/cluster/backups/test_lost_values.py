"""What the commands say and record about values that a store has lost, or that its listing omits."""

from __future__ import annotations

import json
from contextlib import nullcontext
from pathlib import Path

import pytest

from cluster.commands.backups import maintenance as backup_store
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.layout.catalogue import LOST_VALUES
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.errors import SnapshotDamaged
from raftkv.kv.operations import Delete
from raftkv.node import snapshots as node_snapshots
from raftkv.storage.snapshot.directory import DirectoryStore
from tests.unit.cluster.backups.stores import copy_of_store
from tests.unit.cluster.commands.running import run
from tests.unit.leader import MIRROR, OLD, Leader
from tests.unit.snapshot_samples import CLUSTER, publish


def test_status_stops_offering_what_verify_has_found_to_lack_a_value(tmp_path: Path) -> None:
    leader = Leader(tmp_path)
    sound, number, needy = leader.take_snapshot(), leader.upload(b"a"), leader.take_snapshot()
    leader.objects(OLD).remove(number, 5)
    source, index = ("--from", copy_of_store(leader, tmp_path).url), leader.machine.applied_index
    assert json.loads(run("backup", "status", *source, "-o", "json").stdout)["lost_values"] == []

    assert run("backup", "verify", needy, *source).exit_code == 1

    status = json.loads(run("backup", "status", *source, "-o", "json").stdout)
    assert (list(status["bytes_of"]), list(status["damaged"])) == ([sound, needy], [needy])
    assert status["lost_values"] == [{"from": index, "to": None}]
    assert max(span["to"]["index"] for span in status["restorable"]) < index
    assert (
        f"LOST: values of the states from log entry {index} to the newest"
        in run("backup", "status", *source).stdout
    )


async def leader_with_snapshots(directory: Path, *, loses_value: bool) -> tuple[Leader, list[str]]:
    """Only the newest of the three snapshots needs the value."""
    leader, snapshots = Leader(directory), []
    for _ in range(2):
        leader.append_no_op()
        snapshots.append(leader.take_snapshot())
    number = leader.upload(b"a")
    snapshots.append(leader.take_snapshot())
    if loses_value:
        leader.objects(OLD).remove(number, 5)
    await leader.run("scrub")
    return leader, snapshots


@pytest.mark.parametrize("is_lost", [True, False])
async def test_a_snapshot_with_a_lost_value_is_not_called_sound(tmp_path: Path, is_lost: bool) -> None:
    leader, (_, sound, needy) = await leader_with_snapshots(tmp_path, loses_value=is_lost)
    published = PublishedSnapshots(leader.store(OLD), CLUSTER)

    assert [each.damage for each in published.list()] == ["", "", LOST_VALUES * is_lost]
    assert node_snapshots._verify(published, sound).id == sound
    with pytest.raises(SnapshotDamaged, match="some of its values") if is_lost else nullcontext():
        node_snapshots._verify(published, needy)


@pytest.mark.parametrize("is_lost", [True, False])
async def test_pruning_keeps_the_last_snapshot_that_can_be_restored(tmp_path: Path, is_lost: bool) -> None:
    leader, snapshots = await leader_with_snapshots(tmp_path, loses_value=is_lost)
    prune = ("snapshot", "prune", "--yes", "--from", copy_of_store(leader, tmp_path).url)

    assert run(*prune, "--keep", "3").stdout == ""
    assert run(*prune, "--keep", "1").stdout.split() == snapshots[: 1 if is_lost else 2]


@pytest.mark.parametrize("backups", ["sound", "unreadable"])
@pytest.mark.parametrize("has_values", [True, False])
async def test_removing_a_cluster_needs_consent_for_values_that_no_listing_shows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, backups: str, has_values: bool
) -> None:
    monkeypatch.setattr(backup_store, "ENDED_MS", 0)
    leader = Leader(tmp_path)
    if has_values:
        leader.upload(b"a")
        await leader.run("scrub")
    bucket = copy_of_store(leader, tmp_path)
    if backups == "unreadable":
        bucket.remove([f"{CLUSTER}.log"])
    command = ("backup", "remove-cluster", CLUSTER, "--yes", "--from", bucket.url)

    with monkeypatch.context() as patch:
        patch.setattr(DirectoryBucket, "names", lambda *_: [])
        refused = run(*command)
        assert (refused.exit_code, "add --delete-values" in refused.stderr) == (2 * has_values, has_values)
        if has_values:
            assert run(*command, "--delete-values").exit_code == 0

    assert bool(bucket.names("values.")) == (has_values and backups == "unreadable")


@pytest.mark.parametrize("is_needed", [False, True])
async def test_a_pin_in_the_mirror_raises_an_alarm_only_if_its_keys_need_a_lost_value(
    tmp_path, is_needed
) -> None:
    leader = Leader(tmp_path, mirror=MIRROR)
    number, before = leader.upload(b"a"), leader.take_snapshot()
    leader.apply(Delete(b"a"))
    after = leader.take_snapshot()
    leader.append_no_op()
    leader.take_snapshot()
    await leader.run("mirror")
    PublishedSnapshots(leader.store(MIRROR), CLUSTER).pin(before if is_needed else after, "audit")
    for name, url in ((before, OLD), (after, MIRROR)):
        PublishedSnapshots(leader.store(OLD), CLUSTER).delete(name)
        leader.objects(url).remove(number, 5)

    for job in ("scrub", "mirror"):
        await leader.run(job)

    assert leader.store(MIRROR).catalogue(CLUSTER).damaged_values
    assert ("unpin" in leader.maintenance.explained(leader.values.backup.status()).damage) == is_needed


async def test_a_snapshot_that_arrives_after_a_loss_is_judged_by_its_own_keys(tmp_path: Path) -> None:
    leader, disk = Leader(tmp_path), DirectoryStore.open(tmp_path / "disk")
    leader.objects(OLD).remove(leader.upload(b"a"), 5)
    leader.apply(Delete(b"a"))
    late = publish(disk, leader.machine, term=1)
    leader.append_no_op()
    await leader.run("scrub")

    PublishedSnapshots(leader.store(OLD), CLUSTER).copy(disk, late.id)
    await leader.run("scrub")

    catalogue = leader.store(OLD).catalogue(CLUSTER)
    assert (len(catalogue.damaged_values), catalogue.lost_snapshots) == (1, [])
