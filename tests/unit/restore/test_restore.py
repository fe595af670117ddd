"""What a restore checks before it writes, and how the new cluster gets its own copy of the values."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner
from msgspec import structs

from cluster.commands.setup import up
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.layout.stored_log import StoredLog
from raftkv.errors import BadRequest, Fatal, RaftkvError, SnapshotDamaged
from raftkv.kv.history.bounds import LONG_REVISION
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Delete, Put
from raftkv.levels import LEVEL_MIN
from raftkv.model import Member, Membership
from raftkv.node import copies
from raftkv.node import restore as node_restore
from raftkv.node.salvage import read_salvaged
from raftkv.restore import restore
from raftkv.restore.restore import open_store
from raftkv.restore.values import Destination, with_value
from tests.unit.backup_samples import CLUSTER
from tests.unit.restore.backups import MEMBERS, NEW, Backup

ALONE_OR_SHARED = pytest.mark.parametrize("shared_id", [None, NEW], ids=["alone", "shared"])


@pytest.fixture
def backup(tmp_path: Path) -> Backup:
    return Backup(tmp_path)


def test_unusable_directories_are_refused_before_anything_is_read(backup: Backup, tmp_path: Path) -> None:
    """The store has nothing to restore, so reading it would give another error."""
    with pytest.raises(Fatal, match="no member to restore"):
        backup.restore(directories={})
    with pytest.raises(BadRequest, match="is not empty"):
        backup.restore(directories={"n1": tmp_path})


def test_the_old_clusters_id_is_refused_even_for_another_store(backup: Backup) -> None:
    backup.publish()
    with pytest.raises(BadRequest, match=f"{backup.source.store.url} has backups of a cluster {CLUSTER}"):
        backup.restore(shared_id=CLUSTER)


def test_the_state_hash_of_a_snapshot_without_one_is_unknown(backup: Backup, monkeypatch) -> None:
    machine = Machine(state_hash=b"")  # as in a snapshot of format 1
    machine.advance(backup.last)
    monkeypatch.setattr(backup.source, "machine", lambda index: machine)
    backup.publish()

    backup.restore()

    assert backup.has_said("state hash unknown")


def test_only_a_later_machine_follows_a_plan_and_only_to_the_same_state(backup: Backup, monkeypatch) -> None:
    backup.append(Put(b"key", b"value"))
    backup.publish()
    recovered, _ = backup.restore("n1", shared_id=NEW, revisions="long")
    assert backup.has_said(f"state hash {recovered.machine.state_hash.hex()}")
    assert not backup.has_said("another machine")

    other = backup.source.machine(backup.last - 1)
    other.apply(backup.last, 0, Put(b"key", b"other"))
    monkeypatch.setattr(restore, "recover", lambda *_, **__: replace(recovered, machine=other))
    with pytest.raises(RaftkvError, match="state"):
        backup.restore("n2", shared_id=NEW)
    assert backup.has_said("another machine")
    assert not (backup.directory / "n2").exists()


@ALONE_OR_SHARED
def test_short_revisions_are_refused_if_the_old_cluster_had_long_ones(backup, monkeypatch, shared_id) -> None:
    backup.publish()
    recovered = replace(backup.source.recover(), source_revision=LONG_REVISION)
    monkeypatch.setattr(restore, "recover", lambda *_, **__: recovered)

    backup.restore(shared_id=shared_id, revisions="short")

    assert backup.has_said("--short-revisions has no effect")


def test_a_state_without_values_leaves_the_new_store_alone(backup: Backup) -> None:
    backup.publish()
    backup.restore()
    assert not (backup.directory / "new").exists()


@ALONE_OR_SHARED
def test_the_new_cluster_gets_its_own_copy_of_the_values(backup: Backup, shared_id: str | None) -> None:
    reference = backup.upload(b"key")
    backup.publish()

    _, cluster = backup.restore(shared_id=shared_id)

    assert backup.copies(cluster).read_values([reference]) == [b"value"]
    assert backup.has_said(f"copying 5 B to {backup.new_store.url}")
    assert backup.has_said("values: copied and verified")


def test_a_later_machine_does_not_bring_back_what_the_new_cluster_has_deleted(backup: Backup) -> None:
    reference = backup.upload(b"key")
    backup.publish()
    backup.restore("n1", shared_id=NEW)
    StoredLog(backup.new_store, NEW).begin(None, 1, 0)  # The cluster runs, and makes backups.
    backup.copies(NEW).remove(reference.object, reference.length)

    backup.restore("n2", shared_id=NEW)

    assert backup.copies(NEW).list_parts() == {}
    assert backup.has_said("has them already")


def test_a_later_machine_copies_no_values_among_those_of_a_stranger(backup: Backup) -> None:
    """The first machine had another new store, so it could not notice that the id is taken here."""
    backup.upload(b"key")
    backup.publish()
    backup.restore("n1", shared_id=NEW, store=Destination((backup.directory / "elsewhere").as_uri()))
    backup.new_store.identify(NEW, None)
    StoredLog(backup.new_store, NEW).begin(None, 1, 0)

    with pytest.raises(BadRequest, match="a new id"):
        backup.restore("n2", shared_id=NEW)
    assert backup.copies(NEW).list_parts() == {}


@ALONE_OR_SHARED
def test_a_lost_value_stops_a_restore_and_only_a_shared_copy_stays(backup, monkeypatch, shared_id) -> None:
    monkeypatch.setattr(restore, "generate_id", lambda: NEW)
    intact, lost = backup.upload(b"intact"), backup.upload(b"lost")
    backup.publish()
    backup.objects.remove(lost.object, lost.length)

    with pytest.raises(SnapshotDamaged, match=r"Affected keys: 'lost'.*--skip-lost-values"):
        backup.restore(shared_id=shared_id)

    assert list(backup.copies(NEW).list_parts()) == ([intact.object] if shared_id else [])
    assert not (backup.directory / "n1").exists()


@pytest.mark.parametrize("is_given_up", [True, False], ids=["given up", "only in the history"])
def test_a_lost_value_that_nobody_wants_is_only_a_warning(backup: Backup, is_given_up: bool) -> None:
    lost = backup.upload(b"lost")
    if not is_given_up:
        backup.append(Delete(b"lost"))
    backup.publish()
    backup.objects.remove(lost.object, lost.length)

    backup.restore(skip_lost=is_given_up)

    assert backup.has_said("WARNING: ")


def test_a_cold_value_is_fetched_and_a_large_one_is_not(backup: Backup) -> None:
    reference = backup.upload(b"key")
    large = backup.source.machine(backup.last).get(b"key")
    cold = replace(large, reference=msgspec.structs.replace(reference, large=False))

    assert with_value(large, backup.objects) == large
    assert with_value(cold, backup.objects) == replace(large, value=b"value", reference=None)


def test_a_store_is_closed_after_an_error_too(backup: Backup, monkeypatch: pytest.MonkeyPatch) -> None:
    closed = []
    monkeypatch.setattr(DirectoryBucket, "close", lambda bucket: closed.append(bucket.url))
    with pytest.raises(KeyError), open_store(backup.source.store.url, ()):
        raise KeyError
    assert closed == [backup.source.store.url]


def test_up_makes_a_copy_only_beside_the_originals_ports(backup: Backup, monkeypatch) -> None:
    backup.publish()
    original = (Member("old", "127.0.0.1:2001", "http://127.0.0.1:2000"),)
    recovered = replace(backup.source.recover(), source=Membership(CLUSTER, original, ()))
    monkeypatch.setattr(restore, "recover", lambda *_, **__: recovered)
    monkeypatch.setattr(up, "check_ports_are_free", lambda *_: None)
    monkeypatch.setattr(up, "LocalCluster", lambda *_, **__: sys.exit(0))

    def run(*flags: str):
        return CliRunner().invoke(up.up, [f"--data-dir={backup.directory}/up", "--copy", *flags])

    source = f"--restore-from={backup.source.store.url}"
    assert "needs --restore-from" in run().output
    assert "choose another --base-port" in run(source, "--base-port=2000").output
    assert run(source, "--base-port=3000").exit_code == 0
    assert copies.load_original(backup.directory / "up/n1") == copies.Original(CLUSTER, original)


def test_repeated_restores_remember_the_latest_predecessors(backup: Backup) -> None:
    backup.publish()
    recovered, earlier = (
        replace(backup.source.recover(), source=Membership(CLUSTER, (), (), level=LEVEL_MIN)),
        [CLUSTER],
    )
    for number in range(node_restore.PREDECESSORS_MAX + 1):
        directory = backup.directory / str(number)
        membership = node_restore.restore(recovered, {"n1": directory}, MEMBERS).membership
        assert [each.cluster for each in membership.predecessors] == earlier[: node_restore.PREDECESSORS_MAX]
        recovered, earlier = read_salvaged(directory).recovered, [membership.cluster, *earlier]


def test_a_copy_names_no_predecessor_and_is_declared_on_all_machines(backup: Backup, monkeypatch) -> None:
    backup.publish()
    recovered = backup.source.recover()
    recovered = replace(recovered, source=structs.replace(recovered.source, level=LEVEL_MIN))
    monkeypatch.setattr(restore, "recover", lambda *_, **__: recovered)
    backup.restore("n1", shared_id=NEW, is_copy=True)
    with pytest.raises(BadRequest, match="pass --copy on every machine"):
        backup.restore("n2", shared_id=NEW)
    backup.restore("n2")

    snapshots = (read_salvaged(backup.directory / name).recovered.snapshot for name in ("n1", "n2"))
    assert [len(each.membership.predecessors) for each in snapshots] == [0, 1]
    assert recovered.source.members[0].peer in (backup.directory / "n1" / copies.FILE).read_text()
