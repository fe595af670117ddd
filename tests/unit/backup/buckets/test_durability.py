"""What the directory syncs and locks before it returns, and what the wrappers around a bucket refuse."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftkv.backup.buckets import directory
from raftkv.backup.buckets.bucket import CONCURRENCY, KnownCatalogues, WrappedBucket, run_concurrently
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.buckets.encrypted import EncryptedBucket
from raftkv.errors import StoreUnavailable
from tests.sim.bucket import MemoryBucket

OLD_KEY, NEW_KEY = bytes(32), b"\1" * 32
CHANGES = {
    "prepare": ((), ["store", "."]),
    "write": (([("a", b"data")],), ["store/objects/a.tmp", "store/objects"]),
    "create": (("a", b"data"), ["store/objects/a.tmp", "store/objects"]),
    "swap": (("a", b"data", None), ["store/objects/a.tmp", "store/objects"]),
    "remove": ((["a"],), ["store/objects"]),
    "swap_format_1": (({"a": b"data"}, {}), ["store/index.tmp", "store"]),
}


@pytest.fixture
def bucket(tmp_path: Path) -> DirectoryBucket:
    bucket = DirectoryBucket(tmp_path / "store")
    bucket.prepare()
    return bucket


@pytest.mark.parametrize("method", CHANGES)
def test_a_change_syncs_its_whole_file_and_then_its_directory(bucket, tmp_path, monkeypatch, method) -> None:
    (arguments, expected), synced = CHANGES[method], []

    def sync(descriptor: int) -> None:
        status = os.fstat(descriptor)
        assert status.st_size > 0 or not path_of(status).is_file()
        synced.append(str(path_of(status).relative_to(tmp_path)))

    def path_of(status: os.stat_result) -> Path:
        return next(
            each for each in (tmp_path, *tmp_path.rglob("*")) if os.path.samestat(each.stat(), status)
        )

    monkeypatch.setattr(directory, "sync_fully", sync)
    monkeypatch.setattr("raftkv.system.sync.sync_fully", sync)
    descriptors = len(os.listdir("/dev/fd"))

    getattr(bucket, method)(*arguments)

    assert (synced, list(tmp_path.rglob("*.tmp"))) == (expected, [])
    assert len(os.listdir("/dev/fd")) <= descriptors


def test_root_gives_what_it_creates_to_the_owner_of_the_directory(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(os, "chown", chown := Mock())
    bucket = DirectoryBucket(tmp_path / "store")

    bucket.prepare()
    bucket.create("a", b"data")

    assert [call.args[0].name for call in chown.call_args_list] == ["store", "objects", "lock", "a.tmp"]


def test_an_object_is_created_under_the_lock(bucket, monkeypatch) -> None:
    monkeypatch.setattr(directory, "LOCK_WAIT_S", -1)

    with bucket._locked(), pytest.raises(StoreUnavailable, match="has held"):
        bucket.create("a", b"data")


def test_an_index_of_format_1_is_replaced_only_if_it_is_unchanged(bucket) -> None:
    bucket.swap_format_1({"a": b"1"}, {})

    assert not bucket.swap_format_1({"a": b"2"}, {})


def test_an_error_without_a_number_is_still_named(bucket: DirectoryBucket, monkeypatch) -> None:
    monkeypatch.setattr(directory, "sync_directory", Mock(side_effect=OSError("stale handle")))

    with pytest.raises(StoreUnavailable, match="stale handle"):
        bucket.remove(["a"])


def test_only_a_few_jobs_are_taken_beyond_one_that_has_failed() -> None:
    assert run_concurrently(partial(int, number) for number in range(9)) == list(range(9))
    jobs = iter([Mock(side_effect=KeyError), *[int] * 2 * CONCURRENCY])

    with pytest.raises(KeyError):
        run_concurrently(jobs)

    assert len(list(jobs)) == CONCURRENCY


@pytest.mark.parametrize(
    "call", [("prepare",), ("close",), ("write", []), ("remove", []), ("create", "a", b"")], ids=str
)
def test_a_wrapper_passes_on_what_returns_nothing(call: tuple) -> None:
    method, *arguments = call

    getattr(WrappedBucket(inner := Mock()), method)(*arguments)

    getattr(inner, method).assert_called_once_with(*arguments)


def test_only_a_catalogue_is_remembered_and_only_until_it_is_swapped() -> None:
    inner = MemoryBucket()
    inner.write([("a.catalogue", b"1"), ("a.log", b"1")])
    bucket = KnownCatalogues(spy := Mock(wraps=inner))

    for name in ("a.catalogue", "a.log", "b.catalogue") * 2:
        bucket.load(name)
    bucket.swap("a.catalogue", b"2", "another version")
    bucket.load("a.catalogue")

    loaded = [call.args[0] for call in spy.load.call_args_list]
    assert (loaded.count("a.catalogue"), loaded.count("a.log"), spy.read.call_count) == (2, 2, 1)


def test_a_store_of_format_1_is_never_taken_for_an_empty_encrypted_one() -> None:
    with pytest.raises(StoreUnavailable, match="is not encrypted"):
        EncryptedBucket(Mock(index_of_format_1=lambda: {"a": b""}), [NEW_KEY]).index_of_format_1()


def test_a_change_of_the_key_yields_to_other_writers() -> None:
    inner = MemoryBucket()
    EncryptedBucket(inner, [OLD_KEY]).create("a", b"data")
    bucket = EncryptedBucket(inner, [NEW_KEY, OLD_KEY])

    inner.swap = lambda *_: None
    with pytest.raises(StoreUnavailable, match="keeps changing"):
        bucket.rekey("a")
    inner.load = lambda _: None
    assert not bucket.rekey("a")
