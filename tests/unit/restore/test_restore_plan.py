"""Machines that restore one cluster independently get the same state, and restore each member once."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.expiry.pruning import prune
from raftkv.backup.expiry.retention import Newest
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.stored_log import StoredLog
from raftkv.backup.reading.recovery import Target
from raftkv.errors import BadRequest, MemberExists, StoreUnavailable
from raftkv.levels import WITH_QUOTAS
from raftkv.model import Member
from raftkv.node import restore
from raftkv.node.peers.identity import UNFINISHED, load_or_create
from raftkv.node.restore import Restored
from raftkv.restore.restore import NewCluster, restore_from
from raftkv.restore.values import Destination
from tests.unit.backup_samples import CLUSTER, Source
from tests.unit.node.members import MEMBERS

NEW = "ab" * 16


@pytest.fixture
def source(tmp_path: Path) -> Source:
    source = Source(tmp_path / "source", bucket=DirectoryBucket(tmp_path / "store"))
    source.publish(8)
    return source


def restore_one(
    source: Source,
    name: str,
    directory: Path,
    target: Target | None = None,
    *,
    cluster: str = NEW,
    members: Sequence[Member] = MEMBERS,
    store: Path | None = None,
) -> Restored:
    values = Destination(store.as_uri() if store else source.store.url)
    new = NewCluster(members=members, directories={name: directory}, store=values, shared_id=cluster)
    _, restored = restore_from(source.store.url, target or Target(), new, lambda _: None)
    return restored


@pytest.mark.parametrize("target", [Target(), Target(to_revision=30), Target(cluster=CLUSTER[:4])])
def test_members_restored_separately_get_the_same_state_while_the_store_grows(
    source: Source, tmp_path: Path, target: Target
) -> None:
    newest = source.archive(15)
    restored = [restore_one(source, "n1", tmp_path / "n1", target)]
    newest = source.archive(20, newest=newest)
    source.publish(18)
    restored.append(restore_one(source, "n2", tmp_path / "n2", target))
    source.archive(25, newest=newest)
    restored.append(restore_one(source, "n3", tmp_path / "n3", target))
    assert len({member.manifest.sha256 for member in restored}) == 1
    assert len({(member.manifest.index, member.manifest.state_hash) for member in restored}) == 1
    assert len({member.membership for member in restored}) == 1


def test_a_member_of_a_restored_cluster_is_restored_once(source: Source, tmp_path: Path) -> None:
    """Otherwise a lost disk could return without its votes and entries, and pass for the original."""
    restore_one(source, "n1", tmp_path / "n1")
    with pytest.raises(MemberExists, match="raftkv member replace n1"):
        restore_one(source, "n1", tmp_path / "again")
    assert not (tmp_path / "again").exists()
    restore_one(source, "n2", tmp_path / "n2")


def test_two_disks_cannot_claim_the_same_member_concurrently(
    source: Source, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_journal = restore._write_journal

    def race_with_other_disk(*arguments: object) -> None:
        monkeypatch.undo()
        restore_one(source, "n1", tmp_path / "quicker")
        write_journal(*arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(restore, "_write_journal", race_with_other_disk)
    with pytest.raises(MemberExists):
        restore_one(source, "n1", tmp_path / "slower")
    assert (tmp_path / "slower" / UNFINISHED).exists()
    assert load_or_create(tmp_path / "quicker", "n1").identity.cluster == NEW


@pytest.mark.parametrize("failing_step", ["write_snapshot", "_write_journal", "adopt", "end_restore"])
def test_an_interrupted_restore_resumes_on_the_same_disk(
    source: Source, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing_step: str
) -> None:
    """This holds even if the member was already claimed."""

    def fail(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(restore, failing_step, fail)
        with pytest.raises(KeyboardInterrupt):
            restore_one(source, "n1", tmp_path / "n1")
    restore_one(source, "n1", tmp_path / "n1")
    assert load_or_create(tmp_path / "n1", "n1").identity.cluster == NEW


def test_a_claim_is_recognized_after_a_lost_response(
    source: Source, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create = DirectoryBucket.create

    def lose_response(self: DirectoryBucket, name: str, data: bytes) -> None:
        create(self, name, data)
        if name.endswith(".claim"):
            raise StoreUnavailable("no response", reason="timed_out")

    with monkeypatch.context() as patch:
        patch.setattr(DirectoryBucket, "create", lose_response)
        with pytest.raises(StoreUnavailable):
            restore_one(source, "n1", tmp_path / "n1")
    restore_one(source, "n1", tmp_path / "n1")


def test_different_members_or_state_under_the_same_id_are_rejected(source: Source, tmp_path: Path) -> None:
    restore_one(source, "n1", tmp_path / "n1")
    with pytest.raises(BadRequest, match="different state"):
        restore_one(source, "n2", tmp_path / "n2", Target(to_revision=3))
    with pytest.raises(BadRequest, match="different members"):
        restore_one(source, "n2", tmp_path / "n2", members=MEMBERS[:2])


@pytest.mark.interpreted
def test_another_release_cannot_continue_a_restore(source: Source, tmp_path: Path, monkeypatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("raftkv.node.restore.PROTOCOL", WITH_QUOTAS)
        restore_one(source, "n1", tmp_path / "n1")
    with pytest.raises(BadRequest, match="another release"):
        restore_one(source, "n2", tmp_path / "n2")


def test_a_restored_cluster_never_gets_the_id_of_an_old_one(source: Source, tmp_path: Path) -> None:
    """Revisions would be reused, and its log would be mistaken for the old cluster's."""
    with pytest.raises(BadRequest, match="give --new-cluster-id a new id"):
        restore_one(source, "n1", tmp_path / "n1", cluster=CLUSTER)
    assert not (tmp_path / "n1").exists()


def test_a_restored_cluster_never_gets_the_id_of_one_in_its_new_store(source: Source, tmp_path: Path) -> None:
    new_store = BackupStore(DirectoryBucket(tmp_path / "new"))
    new_store.identify(NEW, None)
    StoredLog(new_store, NEW).begin(None, 1, 0)

    with pytest.raises(BadRequest, match=f"{new_store.url} has backups of a cluster {NEW} already"):
        restore_one(source, "n1", tmp_path / "n1", store=tmp_path / "new")
    assert not (tmp_path / "n1").exists()
    restore_one(source, "n1", tmp_path / "n1", cluster="ef" * 16, store=tmp_path / "new")


def test_prune_keeps_plans_and_claims(source: Source, tmp_path: Path) -> None:
    restore_one(source, "n1", tmp_path / "n1")
    source.publish(14)
    prune(source.snapshots, Newest(1))
    with pytest.raises(MemberExists):
        restore_one(source, "n1", tmp_path / "again")


def refuse_writes(source: Source, monkeypatch: pytest.MonkeyPatch, reason: str = "full") -> None:
    create = DirectoryBucket.create

    def refuse(self: DirectoryBucket, name: str, data: bytes) -> None:
        if self.url == source.store.url:
            raise StoreUnavailable("no writes", reason=reason)
        create(self, name, data)

    monkeypatch.setattr(DirectoryBucket, "create", refuse)


@pytest.mark.parametrize("reason", ["full", "no_caps"])
@pytest.mark.parametrize("refused", [{"n1"}, {"n2"}, {"n1", "n2"}])
def test_the_new_store_takes_the_records_that_the_source_refuses(
    source: Source, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reason: str, refused: set[str]
) -> None:
    newest, new = None, tmp_path / "new"
    for name, last in (("n1", 15), ("n2", 20)):
        newest = source.archive(last, newest=newest)
        with monkeypatch.context() as patch:
            if name in refused:
                refuse_writes(source, patch, reason)
            assert restore_one(source, name, tmp_path / name, store=new).manifest.index == 15
        with pytest.raises(MemberExists):
            restore_one(source, name, tmp_path / "again", store=new)


def test_a_restore_fails_if_no_store_takes_its_plan(source: Source, tmp_path: Path, monkeypatch) -> None:
    refuse_writes(source, monkeypatch)

    with pytest.raises(StoreUnavailable, match="--snapshots"):
        restore_one(source, "n1", tmp_path / "n1")


def test_machines_agree_even_if_they_do_not_share_the_new_store_yet(source: Source, tmp_path: Path) -> None:
    newest, unusable = source.archive(15), tmp_path / "file"
    unusable.touch()
    restore_one(source, "n1", tmp_path / "n1", store=tmp_path / "unmounted")
    source.archive(20, newest=newest)

    for name, store in (("n2", tmp_path / "mounted"), ("n3", unusable)):
        assert restore_one(source, name, tmp_path / name, store=store).manifest.index == 15
    with pytest.raises(MemberExists):
        restore_one(source, "n1", tmp_path / "again")


def test_two_disks_cannot_claim_a_member_in_different_stores(
    source: Source, tmp_path: Path, monkeypatch
) -> None:
    write_journal, new = restore._write_journal, tmp_path / "new"

    def race_with_other_disk(*arguments: object) -> None:
        monkeypatch.undo()
        with monkeypatch.context() as patch:
            refuse_writes(source, patch)
            restore_one(source, "n1", tmp_path / "quicker", store=new)
        write_journal(*arguments)

    monkeypatch.setattr(restore, "_write_journal", race_with_other_disk)
    with pytest.raises(MemberExists):
        restore_one(source, "n1", tmp_path / "slower", store=new)
