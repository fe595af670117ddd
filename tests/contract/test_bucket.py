"""The contract of all bucket types: write-once objects, and registers with compare-and-swap."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.buckets.encrypted import EncryptedBucket
from raftkv.errors import SnapshotMissing, StoreUnavailable
from tests.contract.backends import Backend


def test_a_name_is_created_once(backend: Backend) -> None:
    bucket = backend.bucket()
    bucket.create("a", b"first")
    with pytest.raises(FileExistsError):
        bucket.create("a", b"second")
    assert bucket.read("a") == b"first"
    bucket.remove(["a", "never there"])
    with pytest.raises(SnapshotMissing):
        bucket.read("a")


def test_objects_are_read_in_parts_and_listed_in_order(backend: Backend) -> None:
    bucket = backend.bucket()
    data = bytes(range(256)) * 5_000
    bucket.write([("b/2".replace("/", "."), data), ("b.10", b""), ("c", b"x")])
    assert bucket.read("b.2") == data
    assert bucket.read("b.2", 1_000_000, 300_000) == data[1_000_000:]
    assert bucket.read("b.2", 10, 5) == data[10:15]
    assert bucket.read("b.2", len(data), 5) == b""
    assert bucket.read("b.10") == bucket.read("b.10", 0, 10) == b""
    assert bucket.names("b.") == ["b.10", "b.2"]
    assert set(bucket.names("")) == {"b.10", "b.2", "c"}


def test_a_register_update_is_a_compare_and_swap(backend: Backend) -> None:
    bucket = backend.bucket()
    assert bucket.load("r") is None
    assert bucket.swap("r", b"1", "no such version") is None
    first = bucket.swap("r", b"1", None)
    assert first is not None
    assert bucket.swap("r", b"2", None) is None
    second = bucket.swap("r", b"2", first)
    assert second is not None
    assert bucket.swap("r", b"3", first) is None
    register = bucket.load("r")
    assert register is not None
    assert (register.version, register.data) == (second, b"2")


def test_a_damaged_register_can_be_replaced(backend: Backend) -> None:
    bucket = backend.bucket()
    bucket.swap("r", b"sound", None)
    backend.overwrite("r", b"rot")
    register = bucket.load("r")
    assert register is not None
    assert register.data == b"rot"
    assert bucket.swap("r", b"sound again", register.version) is not None
    replaced = bucket.load("r")
    assert replaced is not None
    assert replaced.data == b"sound again"


def test_two_processes_can_write_the_same_object_to_a_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, rename = DirectoryBucket(tmp_path), DirectoryBucket(tmp_path), os.replace
    first.prepare()

    def rename_after_another_write(source: Path, target: Path) -> None:
        monkeypatch.setattr(os, "replace", rename)
        second.write([("part", b"second")])
        rename(source, target)

    monkeypatch.setattr(os, "replace", rename_after_another_write)
    first.write([("part", b"first")])
    assert (first.read("part"), os.listdir(tmp_path / "objects")) == (b"first", ["part"])


@pytest.mark.needs("root")
def test_files_written_by_root_belong_to_the_node_user(tmp_path: Path) -> None:
    """Otherwise the nodes could not read their backup after `sudo raftkv backup rekey`."""
    nodes = 12345
    os.chown(tmp_path, nodes, nodes)
    bucket = DirectoryBucket(tmp_path / "made" / "store")
    bucket.prepare()
    bucket.write([("a", b"written")])
    bucket.create("b", b"created")
    bucket.swap("r", b"register", None)
    paths = list(tmp_path.rglob("*"))
    assert len(paths) == 7
    assert {(path.stat().st_uid, path.stat().st_gid) for path in paths} == {(nodes, nodes)}


def test_a_bucket_can_be_reencrypted_with_a_new_key(backend: Backend) -> None:
    """This includes objects, which are otherwise write-once."""
    old, new = b"o" * 32, b"n" * 32
    encrypted = EncryptedBucket(backend.bucket(), [old])
    encrypted.write([("a", b"written")])
    encrypted.create("b", b"created")
    encrypted.swap("r", b"register", None)
    rotating = EncryptedBucket(backend.bucket(), [new, old])
    assert [rotating.rekey(name) for name in ("a", "b", "r", "never there")] == [True, True, True, False]
    assert [rotating.rekey(name) for name in ("a", "b", "r")] == [False, False, False]
    encrypted = EncryptedBucket(backend.bucket(), [new])
    assert (encrypted.read("a"), encrypted.read("b"), encrypted.read("r")) == (
        b"written",
        b"created",
        b"register",
    )
    register = encrypted.load("r")
    assert register is not None
    assert encrypted.swap("r", b"next", register.version) is not None


def test_concurrent_changes_all_take_effect(backend: Backend) -> None:
    """Each thread appends a letter and retries on a conflict, and no letter is lost. If a busy server does
    not respond, the thread checks whether its letter was written."""
    backend.bucket().swap("r", b".", None)

    def append_letter(letter: bytes) -> None:
        bucket, in_doubt = backend.bucket(), False
        while True:
            register = bucket.load("r")
            assert register is not None
            if in_doubt and letter in register.data:
                return
            try:
                if bucket.swap("r", register.data + letter, register.version) is not None:
                    return
            except StoreUnavailable:
                in_doubt = True

    letters = [bytes((65 + number,)) for number in range(8)]
    threads = [threading.Thread(target=append_letter, args=(letter,)) for letter in letters]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    final = backend.bucket().load("r")
    assert final is not None
    assert sorted(final.data) == sorted(b"." + b"".join(letters))


def test_a_read_may_be_empty_or_run_to_the_end(backend: Backend) -> None:
    bucket = backend.bucket()
    bucket.write([("a", b"0123")])

    assert [bucket.read("a", 1, 0), bucket.read("a", 0, 1), bucket.read("a", 1)] == [b"", b"0", b"123"]


def test_the_index_of_format_1_is_a_compare_and_swap_where_it_exists(backend: Backend) -> None:
    bucket, first, second = backend.bucket(), {"a": b"1", "z": b"2"}, {"z": b"3"}
    is_supported = not isinstance(bucket, EncryptedBucket) and not bucket.url.startswith("s3:")

    assert [bucket.swap_format_1(first, {}), bucket.swap_format_1(second, {})] == [is_supported, False]
    assert bucket.index_of_format_1() == (first if is_supported else {})
    assert bucket.swap_format_1(second, first) == is_supported
    assert bucket.index_of_format_1() == (second if is_supported else {})
