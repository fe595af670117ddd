"""The sources of a state other than a store: an etcd snapshot, and the snapshots that a node serves."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.backups.node_snapshots import NodeReader
from raftkv.backup.reading.recovery import Target
from raftkv.errors import SnapshotMissing
from raftkv.kv.operations import Put, users
from raftkv.kv.tokens import User
from raftkv.restore.etcd_snapshot import read_snapshot, snapshot_path
from raftkv.restore.restore import NewCluster, restore_from
from raftkv.restore.values import Destination
from raftkv.storage.snapshot.codec import encode_manifest
from tests.etcd.snapshot_files import machine_of, saved
from tests.unit.backup_samples import Source
from tests.unit.restore.backups import MEMBERS, NEW

HASH_BYTES = 32


def test_a_url_names_an_etcd_snapshot_only_if_it_leads_to_one(tmp_path: Path) -> None:
    database = tmp_path / "etcd/member/snap/db"
    database.parent.mkdir(parents=True)
    database.touch()

    for path in (database, tmp_path / "etcd"):
        assert snapshot_path(path.as_uri()) == snapshot_path(str(path)) == database
    assert snapshot_path(tmp_path.as_uri()) is None
    assert snapshot_path("s3://bucket/prefix") is None


def test_an_unreadable_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(SnapshotMissing, match=f"{tmp_path} can't be read"):
        read_snapshot(tmp_path, Target(), print)


@pytest.mark.parametrize("has_hash", [False, True])
@pytest.mark.parametrize("has_auth", [False, True])
def test_the_operator_learns_of_a_missing_hash_and_of_authentication(tmp_path, has_hash, has_auth) -> None:
    root = User("1" * 8, "root", (), b"", b"", (0, 0, 0), 0)
    commands = [
        users.AddUser(True, root),
        users.GrantRole(True, "root", "root"),
        users.SwitchAuth(True, True),
    ]
    data = saved(machine_of(commands if has_auth else []))
    (tmp_path / "db").write_bytes(data if has_hash else data[:-HASH_BYTES])
    lines: list[str] = []

    read_snapshot(tmp_path / "db", Target(), lines.append)

    assert any("has no hash at its end" in line for line in lines) != has_hash
    assert ("authentication is enabled, with 1 user" in lines) == has_auth


class Node:
    """Stands in for a client. Each chunk says which one it is."""

    node = "first"

    def __init__(self, *manifests) -> None:
        self._manifests = {manifest.id: encode_manifest(manifest) for manifest in manifests}

    def snapshot_manifest(self, snapshot: str, local: bool) -> bytes:
        return self._manifests[snapshot]

    def snapshot_chunk(self, snapshot: str, number: int, node: str | None, local: bool) -> bytes:
        return f"-{snapshot}{number}".encode()


def test_a_reader_never_answers_with_another_manifest_or_chunk_that_it_has_kept(tmp_path: Path) -> None:
    source = Source(tmp_path, count=5)
    manifests = [source.publish(index) for index in (2, 3)]
    reader = NodeReader(Node(*manifests))

    assert [reader.manifest(manifest.id) for manifest in manifests] == manifests
    assert [reader.read_chunk(*chunk, offset=1) for chunk in (("a", 0), ("a", 1), ("b", 1))] == [
        b"a0", b"a1", b"b1"
    ]  # fmt: skip


def test_damage_is_blamed_on_the_node_that_sent_the_manifest(tmp_path: Path) -> None:
    manifest = Source(tmp_path, count=5).publish(2)
    reader = NodeReader(client := Node(manifest), local=True)
    assert reader.location("chunk") == "chunk of first"

    reader.manifest(manifest.id)
    client.node = "second"
    assert reader.location("chunk") == "chunk of first"


def test_machines_that_restore_different_files_get_different_ids(tmp_path: Path) -> None:
    """No store holds a plan, so only the id keeps such members from forming one cluster."""
    clusters = []
    for number, value in enumerate((b"same", b"same", b"other")):
        (file := tmp_path / f"{number}.db").write_bytes(saved(machine_of([Put(b"key", value)])))
        directories = {"n1": tmp_path / str(number)}
        new = NewCluster(members=MEMBERS, directories=directories, store=Destination(""), shared_id=NEW)
        _, restored = restore_from(str(file), Target(), new, print)
        clusters.append(restored.membership.cluster)
    assert clusters[0] == clusters[1] != clusters[2]
