"""The format of encrypted files, and every change of a data directory's keys."""

from __future__ import annotations

import hmac
import struct
from contextlib import closing
from itertools import product
from pathlib import Path
from random import Random

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from raftkv.errors import ConfigError, DiskFull, SnapshotDamaged
from raftkv.node.startup import sync
from raftkv.storage import encryption
from raftkv.storage.encryption import (
    FILE_HEADER,
    MAGIC,
    NOT_ENCRYPTED,
    PIECE_BYTES,
    Altered,
    Cipher,
    DiskKeys,
)
from raftkv.storage.journal.disk import OsDisk
from raftkv.storage.journal.wal import Wal
from raftkv.storage.snapshot.directory import DirectoryStore
from raftkv.storage.snapshot.encrypted import EncryptedDisk
from raftkv.storage.snapshot.loader import verify
from tests.sim.disk import MemoryDisk
from tests.unit.snapshot_samples import publish, random_machine

KEY, OTHER_KEY = b"k" * 32, b"o" * 32
SETTINGS = {
    "plain": NOT_ENCRYPTED,
    "key": DiskKeys((KEY,), encrypts=True),
    "other key": DiskKeys((OTHER_KEY,), encrypts=True),
}
SIZES = (0, 1, PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, 2 * PIECE_BYTES, 2 * PIECE_BYTES + 1)
every_change = pytest.mark.parametrize(("before", "after"), list(product(SETTINGS, repeat=2)))


def during_change(before: str, after: str) -> DiskKeys:
    return DiskKeys(SETTINGS[after].keys + SETTINGS[before].keys, SETTINGS[after].encrypts)


def as_documented(context: bytes, data: bytes, number: int = 0, associated: bytes | None = None) -> bytes:
    aead = AESGCM(hmac.digest(KEY, context, "sha256"))
    pieces = [data[at : at + 65_536] for at in range(0, len(data), 65_536)] or [b""]
    return b"".join(
        aead.encrypt(struct.pack("<IQ", at, number), piece, associated) for at, piece in enumerate(pieces)
    )


@pytest.mark.parametrize("size", SIZES)
def test_every_piece_is_bound_to_its_place_its_content_and_the_associated_data(size: int) -> None:
    cipher, data, last = Cipher(KEY, b"context"), Random(size).randbytes(size), encryption.pieces_in(size) - 1

    stored = cipher.encrypt(data, 7, b"counts")

    assert stored == as_documented(b"context", data, 7, b"counts")
    assert (encryption.encrypted_bytes(size), encryption.decrypted_bytes(len(stored))) == (len(stored), size)
    assert cipher.decrypt(stored, 0, last, 7, b"counts") == data
    end = stored[last * encryption.STORED_PIECE_BYTES :]
    assert cipher.decrypt(end, last, last, 7, b"counts") == data[last * PIECE_BYTES :]
    for piece, number, associated in ((last + 1, 7, b"counts"), (last, 8, b"counts"), (last, 7, None)):
        with pytest.raises(Altered):
            cipher.decrypt(end, piece, piece, number, associated)


def test_a_file_has_the_documented_format_and_a_salt_of_its_own() -> None:
    first, second = (encryption.encrypt_file(KEY, "name", b"data") for _ in range(2))

    header = b"rkv-enc\x01" + hmac.digest(KEY, b"id", "sha256")[:8] + first[16:32] + struct.pack("<Q", 4)
    assert first == header + as_documented(header + b"name", b"data")
    assert first[16:32] != second[16:32]


@pytest.mark.parametrize("encrypts", [False, True])
def test_keys_are_shown_only_by_the_id_of_the_one_that_encrypts(encrypts: bool) -> None:
    keys = DiskKeys((KEY, OTHER_KEY), encrypts)

    assert keys.newest_id == (encryption.key_id(KEY).hex() if encrypts else None)
    assert KEY.decode() not in repr(keys)


@pytest.mark.parametrize("setting", ["plain", "key"])
@pytest.mark.parametrize("size", [0, PIECE_BYTES, 2 * PIECE_BYTES + 1])
def test_any_range_of_a_file_reads_back(tmp_path: Path, setting: str, size: int) -> None:
    data = Random(size).randbytes(size)
    with closing(EncryptedDisk(OsDisk(tmp_path), SETTINGS[setting])) as disk:
        with closing(disk.create("file")) as file:
            file.write(0, data)

        for offset in SIZES:
            assert disk.read("file", offset=offset) == data[offset:]
            for length in SIZES:
                assert disk.read("file", length, offset) == data[offset : offset + length]


def test_a_file_that_ends_with_its_header_or_a_whole_piece_is_damaged(tmp_path: Path) -> None:
    stored = encryption.encrypt_file(KEY, "file", bytes(PIECE_BYTES + 1))
    ends = (len(MAGIC), FILE_HEADER.size - 1, FILE_HEADER.size, FILE_HEADER.size + PIECE_BYTES + 16)
    with closing(EncryptedDisk(OsDisk(tmp_path), SETTINGS["key"])) as disk:
        for end in ends:
            (tmp_path / "file").write_bytes(stored[:end])
            with pytest.raises(SnapshotDamaged):
                disk.read("file")


def test_a_file_of_a_newer_format_is_not_taken_for_one_with_another_key(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(MAGIC + b"\x02" + bytes(100))

    with closing(EncryptedDisk(OsDisk(tmp_path), SETTINGS["key"])) as disk, pytest.raises(SnapshotDamaged):
        disk.read("file")


@every_change
def test_renewed_snapshots_need_only_the_new_setting(before: str, after: str, monkeypatch) -> None:
    monkeypatch.setattr("raftkv.storage.snapshot.store.CHUNK_RAW_BYTES", 500)
    disk = MemoryDisk(Random(1))
    store = DirectoryStore(disk, keys=SETTINGS[before])
    manifests = [publish(store, random_machine(1, keys)) for keys in (3, 9)]
    files = disk.names()
    disk.create("notes").write(0, b"foreign")

    store = DirectoryStore(disk, keys=during_change(before, after))
    assert store.renew_encryption() == (0 if before == after else len(files))
    assert disk.read("notes") == b"foreign"
    disk.power_cut()

    store = DirectoryStore(disk, keys=SETTINGS[after])
    assert [verify(store, each.id) for each in manifests] == manifests
    assert {disk.read(name).startswith(MAGIC) for name in files} == {SETTINGS[after].encrypts}
    assert store.renew_encryption() == 0


@pytest.mark.parametrize("setting", ["plain", "other key"])
def test_a_missing_key_is_not_taken_for_damage_and_costs_no_file(setting: str) -> None:
    disk = MemoryDisk(Random(1))
    manifest = publish(DirectoryStore(disk, keys=SETTINGS["key"]), random_machine(1, 3))
    store = DirectoryStore(disk, keys=SETTINGS[setting])

    for use in (store.list, store.renew_encryption):
        with pytest.raises(ConfigError):
            use()

    store.remove_unfinished()
    assert verify(DirectoryStore(disk, keys=SETTINGS["key"]), manifest.id) == manifest
    assert len(disk.names()) == 1 + len(manifest.chunks)


@every_change
@pytest.mark.parametrize("is_full", [False, True])
def test_a_journal_that_has_started_needs_only_the_new_setting(before: str, after: str, is_full) -> None:
    disk, entries = MemoryDisk(Random(1)), [(b"secret" * 300, index, 3) for index in (1, 2, 3)]
    wal = Wal.open(disk, 4096, keys=SETTINGS[before])
    wal.set_hard_state(3, "n2")
    wal.set_commit_hint(2)
    for entry in entries:
        wal.add(*entry)
        sync(wal)
    disk.power_cut()

    disk.capacity_bytes = 0 if is_full else None
    if is_full and before != after:
        with pytest.raises(DiskFull):
            Wal.open(disk, 4096, keys=during_change(before, after))
        disk.capacity_bytes = None
    Wal.open(disk, 4096, keys=during_change(before, after))
    disk.power_cut()

    assert any(b"secret" in disk.read(name) for name in disk.names()) == (after == "plain")
    wal = Wal.open(disk, 4096, keys=SETTINGS[after])
    assert (wal[:], wal.term, wal.voted_for, wal.commit_hint) == (entries, 3, "n2", 2)


def test_an_encrypted_journal_holds_frames_of_several_pieces() -> None:
    disk = MemoryDisk(Random(1))
    wal = Wal.open(disk, 4096, keys=SETTINGS["key"])
    entries = [(b"x" * size, index, 1) for index, size in enumerate((1, 2 * PIECE_BYTES, 1), 1)]
    for entry in entries:
        wal.add(*entry)
        sync(wal)
    wal.evict(3)

    assert wal.evicted_reader(2, 1 << 20, None)().entries == entries[1:]
    disk.kill()
    assert Wal.open(disk, 4096, keys=SETTINGS["key"])[:] == entries


@pytest.mark.parametrize(("setting", "segments"), [("plain", 1), ("key", 2)])
def test_a_restart_never_appends_to_an_encrypted_segment(setting: str, segments: int) -> None:
    """The next frame would have the nonce of a torn one."""
    disk = MemoryDisk(Random(1))
    Wal.open(disk, 4096, keys=SETTINGS[setting]).close()
    disk.capacity_bytes = 0
    wal = Wal.open(disk, 4096, keys=SETTINGS[setting])
    disk.capacity_bytes = None

    wal.add(b"entry", 1, 1)
    sync(wal)

    assert wal.segment_count == segments
