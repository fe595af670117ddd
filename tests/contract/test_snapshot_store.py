"""The contract of every snapshot store."""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path

import pytest

from raftkv.errors import SnapshotDamaged, SnapshotMissing
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Delete, Put
from raftkv.storage.encryption import DiskKeys
from raftkv.storage.snapshot import store as store_module
from raftkv.storage.snapshot.codec import Manifest, chunk_name, manifest_name
from raftkv.storage.snapshot.directory import DirectoryStore
from raftkv.storage.snapshot.loader import load_machine, verify
from tests.unit.snapshot_samples import dump, publish, random_machine

Reopen = Callable[[], DirectoryStore]


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_module, "CHUNK_RAW_BYTES", 1_000)


@pytest.fixture(params=[False, True], ids=["plain", "encrypted"])
def reopen(tmp_path: Path, request: pytest.FixtureRequest) -> Reopen:
    keys = DiskKeys((b"k" * 32,), encrypts=request.param)
    return lambda: DirectoryStore.open(tmp_path / "snapshots", keys)


@pytest.fixture
def store(reopen: Reopen) -> DirectoryStore:
    return reopen()


def read_chunks(store: DirectoryStore, manifest: Manifest) -> list[bytes]:
    return [store.read_chunk(manifest.id, number) for number in range(len(manifest.chunks))]


def test_a_snapshot_restores_the_original_machine(store: DirectoryStore, reopen: Reopen) -> None:
    machine = random_machine(1)
    manifest = publish(store, machine)
    assert len(manifest.chunks) > 3
    assert (manifest.keys, manifest.index, manifest.revision) == (41, 41, machine.revision)
    assert manifest.idempotency_records == machine.idempotency.records > 20
    for opened in (store, reopen()):
        assert opened.list() == [manifest]
        assert opened.manifest(manifest.id) == manifest
        loaded = load_machine(opened, manifest.id)
        assert dump(loaded) == dump(machine)
        assert loaded.state() == machine.state()
        assert verify(opened, manifest.id) == manifest


def test_an_empty_machine_has_a_snapshot_too(store: DirectoryStore) -> None:
    manifest = publish(store, Machine())
    assert manifest.chunks == ()
    assert dump(load_machine(store, manifest.id)) == b""


def test_equal_machines_make_equal_chunks(store: DirectoryStore) -> None:
    first = publish(store, random_machine(1))
    second = publish(store, load_machine(store, first.id))
    assert first.id != second.id
    assert (first.sha256, [c.sha256 for c in first.chunks]) == (
        second.sha256,
        [c.sha256 for c in second.chunks],
    )


@pytest.mark.slow
def test_a_change_affects_only_its_own_chunk(store: DirectoryStore) -> None:
    """This holds regardless of how the image was read."""
    machine = Machine()
    for number in range(2_000):
        machine.apply(number + 1, 0, Put(b"key/%d" % (2 * number), b"value/%d" % number))
    before = {chunk.sha256 for chunk in publish(store, machine).chunks}
    assert len(before) > 50
    for page_records, command in (
        (7, Put(b"key/1001", b"added")),
        (250, Put(b"key/2000", b"changed")),
        (1_000, Delete(b"key/3000")),
    ):
        machine.apply(machine.applied_index + 1, 0, command)
        after = {chunk.sha256 for chunk in publish(store, machine, page_records=page_records).chunks}
        assert len(after - before) <= 2
        before = after


def test_values_of_all_sizes_are_chunked_within_bounds(store: DirectoryStore) -> None:
    machine = Machine()
    for number, size in enumerate((0, 10_000, 3_000_000, 1, 999, 1_500_000) * 3):
        machine.apply(number + 1, 0, Put(b"key/%d" % number, bytes(size)))
    manifest = publish(store, machine, page_records=250)
    assert dump(load_machine(store, manifest.id)) == dump(machine)
    assert max(chunk.raw_bytes for chunk in manifest.chunks) < 3_100_000


def test_list_is_oldest_first_and_retain_keeps_the_newest(store: DirectoryStore) -> None:
    manifests = [publish(store, random_machine(1, keys)) for keys in (7, 30, 3, 12)]
    by_index = sorted(manifests, key=lambda manifest: manifest.index)
    assert store.list() == by_index
    store.retain(9)
    assert store.list() == by_index
    store.retain(2)
    assert store.list() == by_index[2:]
    store.retain(0)
    assert store.list() == []


def test_retention_spares_a_snapshot_until_its_last_user_is_done(store: DirectoryStore) -> None:
    held, served, _, newest = (publish(store, random_machine(1, keys)) for keys in range(4))
    store.retain(5)
    assert len(store.list()) == 4
    with store.hold(held.id):
        with pytest.raises(TimeoutError), store.hold(held.id):
            raise TimeoutError
        store.retain(1, served=[served.id])
        assert (store.list(), list(store.held)) == ([held, served, newest], [held.id])
    store.retain(1)
    assert store.list() == [newest]


def test_a_snapshot_is_complete_only_with_all_its_files(store: DirectoryStore, tmp_path: Path) -> None:
    manifest = publish(store, random_machine(1))
    for path in list((tmp_path / "snapshots").iterdir()):
        path.rename(tmp_path / "aside")
        assert not store.is_complete(manifest)
        (tmp_path / "aside").rename(path)
    assert store.is_complete(manifest)


def test_delete_removes_the_entire_snapshot(store: DirectoryStore, tmp_path: Path) -> None:
    kept, deleted = publish(store, random_machine(1, 5)), publish(store, random_machine(1, 9))
    store.delete(deleted.id)
    for method in (store.manifest, store.delete, lambda name: store.read_chunk(name, 0)):
        with pytest.raises(SnapshotMissing, match=deleted.id):
            method(deleted.id)
    assert store.list() == [kept]
    assert not [path for path in (tmp_path / "snapshots").iterdir() if path.name.startswith(deleted.id)]


@pytest.mark.parametrize("name", ["", "..", "../secret", "x", "0000000000000001-00000001-r1"])
def test_an_untrusted_id_never_becomes_a_path(store: DirectoryStore, tmp_path: Path, name: str) -> None:
    (tmp_path / "secret.manifest").write_bytes(b"mine")
    for method in (store.manifest, store.delete, lambda name: store.read_chunk(name, 0)):
        with pytest.raises(SnapshotMissing):
            method(name)
    assert (tmp_path / "secret.manifest").read_bytes() == b"mine"


def test_a_chunk_is_read_in_parts(store: DirectoryStore) -> None:
    manifest = publish(store, random_machine(1))
    chunk = store.read_chunk(manifest.id, 1)
    assert len(chunk) == manifest.chunks[1].bytes
    parts = [store.read_chunk(manifest.id, 1, offset, 100) for offset in range(0, len(chunk), 100)]
    assert b"".join(parts) == chunk
    assert (store.read_chunk(manifest.id, 1, 7), store.read_chunk(manifest.id, 1, 7, 0)) == (chunk[7:], b"")
    assert store.read_chunk(manifest.id, 1, len(chunk), 100) == b""
    with pytest.raises(SnapshotMissing):
        store.read_chunk(manifest.id, len(manifest.chunks))


def test_an_unfinished_snapshot_is_unlisted_and_removed_on_request(
    store: DirectoryStore, reopen: Reopen, tmp_path: Path
) -> None:
    finished = publish(store, random_machine(1, 5))
    unfinished = store.begin(finished.id.replace("0006-", "0009-", 1))
    unfinished.write_chunk(0, b"half")
    foreign = {
        tmp_path / "snapshots" / name: name.encode() for name in ("notes.txt", "x.chunk", "a.manifest")
    }
    for path, content in foreign.items():
        path.write_bytes(content)
    assert store.list() == [finished]
    reopened = reopen()
    assert reopened.list() == [finished]
    reopened.remove_unfinished()
    names = {path.name for path in (tmp_path / "snapshots").iterdir()}
    assert names - {path.name for path in foreign} == {manifest_name(finished.id)} | {
        c.name for c in finished.chunks
    }
    assert all(path.read_bytes() == content for path, content in foreign.items())


def test_an_aborted_publication_leaves_nothing(store: DirectoryStore, tmp_path: Path) -> None:
    publication = store.begin(publish(store, random_machine(1, 5)).id.replace("0006-", "0009-", 1))
    publication.write_chunk(0, b"half")
    publication.abort()
    publication.abort()
    assert len(list((tmp_path / "snapshots").iterdir())) == 1 + len(store.list()[0].chunks)


def test_a_committed_publication_cannot_be_aborted(store: DirectoryStore) -> None:
    manifest = publish(store, Machine())
    store.delete(manifest.id)
    publication = store.begin(manifest.id)
    publication.commit(manifest)
    publication.abort()
    assert store.list() == [manifest]


def test_a_snapshot_is_never_overwritten(store: DirectoryStore) -> None:
    manifest = publish(store, random_machine(1, 5))
    with pytest.raises(FileExistsError):
        store.begin(manifest.id)
    assert verify(store, manifest.id) == manifest


# --- damage --------------------------------------------------------------------------------------------


def test_damage_at_any_offset_is_detected_and_names_the_file(store: DirectoryStore, tmp_path: Path) -> None:
    manifest = publish(store, random_machine(1))
    rng = random.Random(7)
    for path in sorted((tmp_path / "snapshots").iterdir()):
        intact = path.read_bytes()
        offset = rng.randrange(len(intact))
        for corrupt in (
            intact[:offset],
            intact[:offset] + bytes((intact[offset] ^ 0x10,)) + intact[offset + 1 :],
            b"",
            intact + b"\0",
        ):
            path.write_bytes(corrupt)
            with pytest.raises(SnapshotDamaged, match="move the snapshot's files away") as caught:
                verify(store, manifest.id)
            assert str(path) in str(caught.value)
        path.write_bytes(intact)
    verify(store, manifest.id)


def test_a_missing_chunk_is_damage(store: DirectoryStore, tmp_path: Path) -> None:
    manifest = publish(store, random_machine(1))
    (tmp_path / "snapshots" / chunk_name(manifest.id, 2)).unlink()
    with pytest.raises(SnapshotDamaged, match="chunk 2 is gone"):
        load_machine(store, manifest.id)


def test_an_unreadable_manifest_is_reported_instead_of_omitted(store: DirectoryStore, tmp_path: Path) -> None:
    publish(store, random_machine(1, 5))
    newest = publish(store, random_machine(1, 9))
    (tmp_path / "snapshots" / manifest_name(newest.id)).write_bytes(b"{}")
    with pytest.raises(SnapshotDamaged, match=newest.id):
        store.list()


def test_an_unreadable_snapshot_does_not_block_publishing_or_retention(
    store: DirectoryStore, tmp_path: Path
) -> None:
    old = publish(store, random_machine(1, 5))
    (tmp_path / "snapshots" / manifest_name(old.id)).write_bytes(b"{}")
    newer = [publish(store, random_machine(1, keys)) for keys in (7, 7, 9)]
    store.retain(2)
    assert store.list() == newer[1:]


def test_a_renamed_manifest_is_rejected(store: DirectoryStore, tmp_path: Path) -> None:
    manifest = publish(store, random_machine(1, 5))
    other = manifest.id.replace("0006-", "0009-", 1)
    files = tmp_path / "snapshots"
    (files / manifest_name(other)).write_bytes((files / manifest_name(manifest.id)).read_bytes())
    with pytest.raises(SnapshotDamaged, match=f"the manifest of {manifest.id}|altered or renamed"):
        store.manifest(other)


# --- receiving -----------------------------------------------------------------------------------------


@pytest.fixture
def sent(tmp_path: Path) -> tuple[Manifest, list[bytes]]:
    leader = DirectoryStore.open(tmp_path / "leader")
    manifest = publish(leader, random_machine(5))
    return manifest, read_chunks(leader, manifest)


def test_a_snapshot_is_received_chunk_by_chunk(
    store: DirectoryStore, sent: tuple[Manifest, list[bytes]]
) -> None:
    manifest, chunks = sent
    receiver = store.receive(manifest)
    for number in reversed(range(len(chunks))):
        assert list(receiver.missing()) == list(range(number + 1))
        with pytest.raises(SnapshotDamaged, match="is missing"):
            receiver.commit()
        assert store.list() == []
        receiver.write_chunk(number, chunks[number])
    receiver.write_chunk(0, chunks[0])  # A leader may repeat a chunk.
    receiver.commit()
    receiver.abort()
    receiver.commit()
    assert store.list() == [manifest]
    assert dump(load_machine(store, manifest.id)) == dump(random_machine(5))


def test_a_bad_chunk_is_rejected_and_can_be_resent(
    store: DirectoryStore, sent: tuple[Manifest, list[bytes]]
) -> None:
    manifest, chunks = sent
    receiver = store.receive(manifest)
    for number in range(len(chunks)):
        corrupt = chunks[number][:-1] + bytes((chunks[number][-1] ^ 1,))
        for data in (corrupt, b"", chunks[number - 1]):
            with pytest.raises(SnapshotDamaged):
                receiver.write_chunk(number, data)
        assert number in receiver.missing()
        receiver.write_chunk(number, chunks[number])
    for number in (-1, len(chunks)):
        with pytest.raises(SnapshotDamaged, match="no chunk"):
            receiver.write_chunk(number, chunks[0])
    receiver.commit()
    verify(store, manifest.id)


def test_an_interrupted_transfer_resumes(
    store: DirectoryStore, sent: tuple[Manifest, list[bytes]], tmp_path: Path
) -> None:
    manifest, chunks = sent
    first = store.receive(manifest)
    first.write_chunk(0, chunks[0])
    first.write_chunk(2, chunks[2])
    # A partial write leaves an unsynced file.
    (tmp_path / "snapshots" / chunk_name(manifest.id, 1)).write_bytes(chunks[1])
    second = store.receive(manifest)
    assert list(second.missing()) == [1, *range(3, len(chunks))]
    for number in second.missing():
        second.write_chunk(number, chunks[number])
    second.commit()
    verify(store, manifest.id)


def test_a_new_transfer_discards_a_partial_one(
    store: DirectoryStore, sent: tuple[Manifest, list[bytes]], tmp_path: Path
) -> None:
    """The leader may have deleted the first snapshot in mid-transfer, and a full disk cannot hold both."""
    manifest, chunks = sent
    receiver = store.receive(manifest)
    receiver.write_chunk(0, chunks[0])
    leader = DirectoryStore.open(tmp_path / "leader")
    newer = publish(leader, random_machine(6, 50))
    receiver = store.receive(newer)
    assert not list((tmp_path / "snapshots").glob(f"{manifest.id}*"))
    for number, data in enumerate(read_chunks(leader, newer)):
        receiver.write_chunk(number, data)
    receiver.commit()
    store.receive(manifest)
    assert store.list() == [newer]
    verify(store, newer.id)


def test_an_aborted_receiver_starts_over(store: DirectoryStore, sent: tuple[Manifest, list[bytes]]) -> None:
    manifest, chunks = sent
    receiver = store.receive(manifest)
    receiver.write_chunk(0, chunks[0])
    receiver.abort()
    assert list(store.receive(manifest).missing()) == list(range(len(chunks)))


def test_a_damaged_copy_is_received_again(
    store: DirectoryStore, sent: tuple[Manifest, list[bytes]], tmp_path: Path
) -> None:
    manifest, chunks = sent
    receiver = store.receive(manifest)
    for number, data in enumerate(chunks):
        receiver.write_chunk(number, data)
    receiver.commit()
    (tmp_path / "snapshots" / chunk_name(manifest.id, 1)).write_bytes(b"rotten")
    retry = store.receive(manifest)
    assert list(retry.missing()) == list(range(len(chunks)))
    for number, data in enumerate(chunks):
        retry.write_chunk(number, data)
    retry.commit()
    assert verify(store, manifest.id) == manifest
