"""No command chooses between histories, and none stops where the epochs give an order."""

from __future__ import annotations

import itertools
import json
import os
import re
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster.backups.latest import ScratchSnapshot
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.expiry.retention import Newest
from raftkv.backup.layout.lineage import Fork
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading import tokens
from raftkv.backup.reading.recovery import Target, recover
from raftkv.backup.reading.replay import apply_entry
from raftkv.errors import SnapshotDamaged
from raftkv.kv.command import encode, encode_entry
from raftkv.kv.machine import Machine
from raftkv.kv.operations import CreateToken, Put, RevokeToken
from raftkv.model import Predecessor
from raftkv.node.related_clusters import RelatedClusters
from raftkv.node.restore import membership_of
from raftkv.node.salvage import read_salvaged
from raftkv.restore.automatic import Current
from raftkv.restore.inspection import inspect_store
from raftkv.restore.restore import open_store
from raftkv.restore.restore_plan import record_forks
from raftkv.storage.snapshot.directory import DirectoryStore
from raftkv.storage.snapshot.loader import load_machine
from raftkv.storage.snapshot.store import write_snapshot
from tests.contract.tokens import make_token
from tests.unit.cluster.commands.running import run
from tests.unit.restore.automatic import MEMBERS, A, B, C, source_of, start
from tests.unit.restore.branches import Backups

NEW = ("--data-dir=restored", "--member=n1=127.0.0.1:11,http://127.0.0.1:10")
READERS = [("export",), ("verify",), ("download", "latest", "elsewhere"), ("restore", *NEW), ("drill",)]


class Disk:
    """A member that has just started on this state."""

    _stores = itertools.count()

    def __init__(self, machine: Machine | None = None, membership=None) -> None:
        self.machine = Machine() if machine is None else machine.copy()
        self.membership = membership or membership_of(A, MEMBERS)
        apply_entry(self.machine, max(2, self.machine.applied_index + 1), b"\1" + os.urandom(8))

    def apply(self, *commands) -> None:
        for command in commands:
            entry = encode_entry(self.machine.log_time_ms + 1, [encode(command)])
            apply_entry(self.machine, self.machine.applied_index + 1, b"\0" + entry)

    def save(self, directory: str, day: int = 0) -> str:
        with closing(ScratchSnapshot(Path(), 1_700_000_000_000 + day * 86_400_000)) as scratch:
            manifest = write_snapshot(scratch, self.machine, 1, self.membership)
            PublishedSnapshots(store_at(directory), manifest.cluster).copy(scratch, manifest.id)
        return manifest.id

    def copy(self, value: str, writes: int = 1, *, day: int = 0, code: int = 0) -> str:
        """Writes, and then takes a nightly copy."""
        self.apply(*[Put(b"app", value.encode())] * writes)
        name = self.save(source := f"source-{next(self._stores)}", day)
        result = run("backup", "download", "latest", "nightly", f"--from={source}")
        assert result.exit_code == code, result.output
        return name


@pytest.fixture(autouse=True)
def in_temporary_directory(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)


def store_at(directory: str) -> BackupStore:
    return BackupStore(DirectoryBucket(Path(directory).absolute()))


def backup(*arguments: str):
    return run("backup", *arguments, "--from=nightly")


def exported(*options: str) -> str:
    return json.loads(backup("export", "app", *options).stdout.splitlines()[0])["value"]


def pruned_to(keep: int) -> set[str]:
    assert run("snapshot", "prune", "--yes", f"--keep={keep}", "--from=nightly").exit_code == 0
    store = store_at("nightly")
    return {each.snapshot for cluster in store.clusters() for each in store.catalogue(cluster).snapshots}


def valid_tokens(name: str) -> set[str]:
    return {each.id for each in recover(store_at("nightly"), Target(name)).machine.tokens}


@pytest.mark.parametrize("live_writes", [1, 5, 9])
def test_every_reader_lists_the_histories_and_takes_the_one_that_is_named(monkeypatch, live_writes) -> None:
    first = Disk()
    shared, live = first.copy("shared"), Disk(first.machine)
    names = {"abandoned": first.copy("abandoned", 6, day=9), "live": live.copy("live", live_writes, code=1)}

    for command in READERS:
        result = backup(*command)
        assert (result.exit_code, set(re.findall(r"--id (\S+)", result.stderr))) == (2, {*names.values()})
    for value, name in {"shared": shared, **names}.items():
        assert (exported(f"--id={name}"), backup("verify", name).exit_code) == (value, 0)
    assert "`verify` and `download` take the ID alone" in result.stderr
    assert backup("restore", *NEW, f"--id={names['live']}").exit_code == 0
    monkeypatch.setattr("cluster.commands.backups.maintenance.ENDED_MS", -60_000)
    assert backup("remove-cluster", A, "--yes").exit_code == 0
    assert not store_at("nightly").bucket.names(A)


def test_an_index_that_two_histories_have_names_neither() -> None:
    first = Disk()
    first.copy("shared")
    shared_index, live = first.machine.applied_index, Disk(first.machine)
    first.copy("abandoned", 2)
    live.copy("live", code=1)

    assert backup("export", f"--to-index={live.machine.applied_index}").exit_code == 2
    assert exported(f"--to-index={shared_index}") == "shared"


def test_a_wrong_clock_changes_neither_the_latest_copy_nor_what_a_prune_keeps() -> None:
    disk = Disk()
    disk.copy("old", day=900)
    latest = Disk(disk.machine).copy("new", day=1)

    assert (exported(), pruned_to(1), backup("verify").exit_code) == ("new", {latest}, 0)
    assert len(list(Path("nightly").rglob("*.download"))) == 1


@pytest.mark.parametrize("keep", [1, 2])
def test_a_prune_keeps_that_many_in_each_history(keep: int) -> None:
    first = Disk()
    first.copy("shared")
    live = Disk(first.machine)
    abandoned = [first.copy("abandoned", 3, day=day) for day in (1, 900, 3)]
    later = [live.copy("live", day=day, code=1) for day in (4, 5, 6)]

    assert pruned_to(keep) == {*abandoned[-keep:], *later[-keep:]}


@pytest.mark.parametrize("is_automatic", [False, True])
def test_a_successor_is_the_latest_until_older_disks_return(is_automatic: bool) -> None:
    disk = Disk()
    monday = disk.copy("monday", day=900)
    returned = Disk(disk.machine)
    disk.apply(*[Put(b"app", b"tuesday")] * 9)
    disk.save("store")
    assert run("backup", "restore", "--from=store", *NEW).exit_code == 0
    with closing(DirectoryStore.open(next(Path("restored").rglob("snapshots")))) as local:
        (manifest,) = local.list()
        successor = Disk(load_machine(local, manifest.id), manifest.membership)
    successor.copy("restored")
    restored = successor.copy("restored")
    if is_automatic:
        record_forks(store_at("nightly").bucket, manifest.cluster, [Fork(A, manifest.index, 0)])
        assert pruned_to(1) == {monday, restored}
    assert (exported(), backup("verify").exit_code) == ("restored", 0)

    returned.copy("live", day=901, code=1)

    assert [backup(*command).exit_code for command in READERS[:3]] == [2] * 3
    assert backup("verify", f"--cluster={manifest.cluster}").exit_code == 1
    assert exported(f"--cluster={A}") == "live"


def test_an_automatic_restore_does_not_choose_between_two_histories(tmp_path) -> None:
    backups, first = Backups(tmp_path), Disk()
    first.copy("shared")
    live = Disk(first.machine)
    first.copy("abandoned", 5)
    live.copy("live", code=1)
    live.save("store")

    assert "2 histories" in start(backups, store="nightly").reason
    assert source_of(start(backups)) == A


@pytest.mark.parametrize("in_use", ["successor", "source", "sibling"])
def test_an_automatic_restore_ignores_the_clock_of_a_manual_one(tmp_path, in_use: str) -> None:
    def restored_as(cluster: str) -> Disk:
        membership = replace(membership_of(cluster, MEMBERS), predecessors=(Predecessor(A, abandoned=False),))
        return Disk(source.machine, membership)

    source = Disk()
    source.apply(Put(b"app", b"shared"))
    source.save("store", day=2)
    successor = restored_as(B)
    successor.apply(*[Put(b"app", b"restored")] * 9)
    successor.save("store", day=900)
    if in_use == "successor":
        assert source_of(start(Backups(tmp_path))) == B
        return
    live = Disk(source.machine) if in_use == "source" else restored_as(C)
    live.apply(Put(b"app", b"live"))
    live.save("store", day=3)

    assert "several clusters" in getattr(start(Backups(tmp_path)), "reason", "")
    store_at("store").remove_cluster(B, store_at("store").bucket.names(f"{B}."))
    assert source_of(start(Backups(tmp_path), "another-disk")) == live.membership.cluster


def restored(*options: str) -> Disk:
    """Restores from "store", and starts the new cluster."""
    directory = Path(f"restored-{next(Disk._stores)}")
    result = run("backup", "restore", "--from=store", f"--data-dir={directory}", NEW[1], *options)
    assert result.exit_code == 0, result.output
    disk = read_salvaged(directory if "--only=n1" in options else directory / "n1").recovered
    return Disk(disk.machine, disk.snapshot.membership)


def latest_value() -> str | None:
    """Returns None unless an export, a verification and an automatic restore all find a latest backup."""
    results = [run("backup", *each, "--from=store") for each in (("export", "app"), ("verify",))]
    found = inspect_store("store", open_store).found
    assert {isinstance(found, Current), *(not each.exit_code for each in results)} in ({True}, {False})
    return None if results[0].exit_code else json.loads(results[0].stdout.splitlines()[0])["value"]


@pytest.mark.parametrize("options", [(), (f"--new-cluster-id={B}", "--only=n1")])
def test_a_restore_records_what_it_gave_up_until_that_cluster_runs_again(options) -> None:
    old = Disk()
    old.apply(*[Put(b"app", b"good")] * 3)
    point = old.save("store", day=900)
    old.apply(Put(b"app", b"mistake"))
    old.save("store", day=901)

    new = restored(f"--id={point}", *options)
    new.save("store", day=1)
    assert latest_value() == "good"
    assert run("backup", "verify", "--from=store", f"--cluster={A}").exit_code == 1

    successor = restored()
    successor.save("store", day=2)
    store_at("store").remove_cluster(each := new.membership.cluster, store_at("store").bucket.names(each))
    assert latest_value() == "good"

    Disk(old.machine).save("store", day=0)
    assert latest_value() is None


def test_nightly_copies_continue_after_a_restore_to_a_point_before_the_last_one() -> None:
    old = Disk()
    old.apply(*[Put(b"app", b"good")] * 3)
    point = old.save("store")
    old.copy("mistake", day=900)
    old.apply(Put(b"app", b"later"))
    old.save("store")

    restored(f"--id={point}").copy("restored")
    assert exported() == "restored"


def test_a_store_without_a_log_cannot_show_that_its_cluster_has_stopped() -> None:
    identity = store_at("store").identify(A, None)
    old = Disk(membership=replace(membership_of(A, MEMBERS), store=identity))
    old.apply(*[Put(b"app", b"good")] * 3)
    point = old.save("store")
    old.apply(Put(b"app", b"in use"))
    old.save("store")

    restored(f"--id={point}").save("store")
    assert latest_value() is None


def test_a_store_that_could_not_be_compared_is_not_given_up(monkeypatch) -> None:
    old = Disk()
    old.copy("old", 3)
    old.apply(Put(b"app", b"later"))
    old.save("store")
    with monkeypatch.context() as patch:
        patch.setattr("raftkv.restore.source_check.in_backup", Mock(side_effect=SnapshotDamaged("damaged")))
        new = restored("--from=nightly", "--snapshots=store")
    new.save("store")
    assert latest_value() is None


@pytest.mark.parametrize("runs_on", [False, True])
@pytest.mark.parametrize("auto_restore", [False, True])
def test_the_nodes_report_a_predecessor_that_would_block_an_automatic_restore(runs_on, auto_restore) -> None:
    old = Disk()
    old.apply(*[Put(b"app", b"good")] * 3)
    old.save("store")
    new = restored()
    new.save("store")
    if runs_on:
        Disk(old.machine).save("store")

    related = RelatedClusters(store_at("store"), new.membership, lambda: Newest(1), auto_restore=auto_restore)
    related.refresh(0)
    assert [each.cluster for each in related.competitors] == [A] * (runs_on and auto_restore)


def test_a_restore_continues_what_an_automatic_one_without_epochs_had_continued() -> None:
    first = Disk()
    first.apply(*[Put(b"app", b"good")] * 3)
    first.save("store", day=1)
    index, first.machine.epochs = first.machine.applied_index, ()  # as 0.11.0 restores
    membership = replace(membership_of(B, MEMBERS), predecessors=(Predecessor(A, abandoned=False),))
    Disk(first.machine, membership).save("store", day=2)
    record_forks(store_at("store").bucket, B, [Fork(A, index, 0)])

    restored().save("store", day=3)
    assert latest_value() == "good"


def test_an_ancestor_without_backups_does_not_hide_older_disks() -> None:
    first = Disk()
    first.apply(*[Put(b"app", b"shared")] * 3)
    returned = Disk(first.machine)
    first.apply(*[Put(b"app", b"abandoned")] * 9)
    predecessors = tuple(Predecessor(each, abandoned=False) for each in (B, A))
    third = Disk(first.machine, replace(membership_of(C, MEMBERS), predecessors=predecessors))
    third.save("store", day=2)
    index = first.machine.applied_index
    record_forks(store_at("store").bucket, C, [Fork(B, index, 0), Fork(A, index, 0)])
    restored().save("store", day=900)

    returned.apply(Put(b"app", b"live"))
    returned.save("store", day=0)
    assert latest_value() is None


def test_a_second_restore_records_the_first_only_with_consent() -> None:
    old = Disk()
    old.apply(*[Put(b"app", b"good")] * 3)
    old.save("store")
    first, unaware = restored(), restored()
    first.apply(Put(b"app", b"abandoned"))
    first.save("store", day=900)

    second = restored(f"--cluster={A}", f"--accept-loss={first.machine.revision}")
    second.save("store", day=1)
    assert latest_value() == "good"
    assert run("backup", "verify", "--from=store", f"--cluster={first.membership.cluster}").exit_code == 1

    unaware.save("store", day=2)
    assert latest_value() is None


def test_a_copy_that_is_further_in_another_history_than_the_store_needs_consent() -> None:
    first = Disk()
    live = Disk(first.machine)
    first.copy("abandoned", 9)
    live.apply(Put(b"app", b"live"))
    live.save("store")

    result = backup("restore", *NEW, "--snapshots=store")

    assert (result.exit_code, "--accept-loss" in result.stderr) == (2, True)


@pytest.mark.parametrize("has_older_record", [False, True])
def test_a_download_of_another_history_revives_no_token(has_older_record: bool) -> None:
    first, (kept, revoked) = Disk(), (make_token(("admin", b"")).record for _ in range(2))
    first.apply(CreateToken(kept), CreateToken(revoked))
    shared, live = first.copy("shared"), Disk(first.machine)
    live.apply(RevokeToken(revoked.id))
    latest, abandoned = live.copy("live"), first.copy("abandoned", 9, code=1)
    if has_older_record:  # as 0.11.0 leaves a directory
        store, last = store_at("nightly"), tokens.Download.in_machine(first.machine)
        store.bucket.remove([name for name in store.bucket.names("") if name.endswith(".download")])
        record = tokens._SharedDownload(time_ms=1, index=last.index, records=last.records)
        store.save(f"{A}.download", record, None)

    assert valid_tokens(latest) == valid_tokens(shared) == {kept.id}
    assert valid_tokens(abandoned) == {kept.id, revoked.id}


def test_a_later_download_of_an_older_snapshot_brings_the_later_tokens() -> None:
    disk, (old, new) = Disk(), (make_token(("admin", b"")).record for _ in range(2))
    disk.apply(CreateToken(old))
    older, latest = disk.save("store"), disk.copy("later")
    disk.apply(CreateToken(new), RevokeToken(old.id))
    disk.save("store")

    assert run("backup", "download", older, "nightly", "--from=store").exit_code == 0

    assert valid_tokens(older) == valid_tokens(latest) == {new.id}


@pytest.mark.parametrize("order", ["all", "lal", "lla"])
def test_a_copy_from_before_two_histories_keeps_the_revocations_of_both(order: str) -> None:
    """Each letter is a download of the same snapshot, from the abandoned or the live history."""
    first, (kept, revoked, added) = Disk(), (make_token(("admin", b"")).record for _ in range(3))
    first.apply(CreateToken(kept), CreateToken(revoked))
    shared, live = first.copy("shared"), Disk(first.machine)
    first.apply(RevokeToken(revoked.id))
    live.apply(CreateToken(added))
    later = Disk(live.machine)
    store = store_at("nightly")
    for disk in ({"a": first, "l": later}[each] for each in order):
        disk.apply(Put(b"app", b"later"))
        table = tokens.Download.in_machine(disk.machine)
        tokens.save_download(store, store.catalogue(A).snapshot(shared), table, "")

    assert valid_tokens(shared) == {kept.id}
    assert valid_tokens(live.copy("live")) == {kept.id, revoked.id, added.id}


def test_a_download_by_id_also_fails_if_it_adds_another_history() -> None:
    first = Disk()
    shared, live = first.save("store"), Disk(first.machine)
    live.copy("live")
    first.apply(Put(b"app", b"abandoned"))
    names = shared, first.save("store")

    codes = [run("backup", "download", name, "nightly", "--from=store").exit_code for name in names]

    assert (codes, exported(f"--id={names[1]}")) == ([0, 1], "abandoned")


def test_older_disks_are_noticed_after_an_automatic_restore_that_inherited_no_epochs() -> None:
    disk = Disk()
    disk.copy("monday", day=1)
    returned = Disk(disk.machine)
    disk.apply(*[Put(b"app", b"tuesday")] * 9)
    disk.machine.epochs = ()  # as 0.11.0 restores
    membership = replace(membership_of(B, MEMBERS), predecessors=(Predecessor(A, abandoned=False),))
    Disk(disk.machine, membership).save("nightly", day=2)
    record_forks(store_at("nightly").bucket, B, [Fork(A, disk.machine.applied_index, 0)])
    assert (exported(), backup("verify").exit_code) == ("tuesday", 0)

    returned.copy("live", day=3, code=1)

    assert [backup(*command).exit_code for command in READERS[:3]] == [2] * 3
    assert exported(f"--cluster={A}") == "live"
