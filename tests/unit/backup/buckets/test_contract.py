"""Every kind of bucket, and every wrapper, passes on each argument of each operation."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest

from raftkv.backup.buckets import rados
from raftkv.backup.buckets.bucket import Bucket, KnownCatalogues, LazyBucket, Register
from raftkv.backup.buckets.encrypted import EncryptedBucket, UnencryptedBucket
from raftkv.backup.buckets.timeouts import BlockedRegisters, ExceptDenials, ObjectErrors
from raftkv.backup.buckets.urls import open_bucket
from raftkv.errors import SnapshotMissing
from tests.sim.bucket import MemoryBucket
from tests.unit.backup.buckets.rados_bucket import binding  # noqa: F401 (a fixture)

KINDS = {
    "directory": lambda path: open_bucket((path / "my store").as_uri(), {}),
    "rados": lambda _: open_bucket("rados://pool/space", {}),
    "encrypted": lambda _: EncryptedBucket(MemoryBucket(), [b"k" * 32]),
    "unencrypted": lambda _: UnencryptedBucket(MemoryBucket()),
    "known catalogues": lambda _: KnownCatalogues(MemoryBucket()),
    "lazy": lambda _: LazyBucket("memory://store", MemoryBucket),
    "blocked registers": lambda _: BlockedRegisters(MemoryBucket()),
    "except refusals": lambda _: ExceptDenials(ObjectErrors(MemoryBucket())),
}


@pytest.mark.usefixtures("binding")
@pytest.mark.parametrize("kind", KINDS)
def test_a_bucket_keeps_objects_and_registers(kind: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(rados, "FIRST_READ_BYTES", 2)
    monkeypatch.setattr(rados, "READ_BYTES", 3)
    bucket: Bucket = KINDS[kind](tmp_path)
    bucket.prepare()
    assert (tmp_path / "my store").exists() == (kind == "directory")

    bucket.create("a2", b"replaced by something shorter")
    bucket.write(iter([("a2", b"0123456789"), ("a1", b""), ("ba", b"")]))
    with pytest.raises(FileExistsError):
        bucket.create("a2", b"other")
    for offset, size in product((0, 1, 8, 9, 10, 11), (None, 0, 1, 10, 11)):
        assert bucket.read("a2", offset, size) == b"0123456789"[offset:][:size]
    assert bucket.names("a") == ["a1", "a2"]

    name, version = "c.catalogue", None
    for data in (b"short", b"short and longer", b"short"):
        outdated, version = version, bucket.swap(name, data, version)
        assert bucket.swap(name, b"late", outdated) is None
        assert bucket.load(name) == bucket.load(name) == Register(version, data)

    bucket.remove(iter(["unknown", "a1", "a2", name]))
    assert (bucket.load(name), bucket.swap(name, b"late", version), bucket.names("")) == (None, None, ["ba"])
    with pytest.raises(SnapshotMissing):
        bucket.read("a2")
    bucket.close()


@pytest.mark.usefixtures("binding")
@pytest.mark.parametrize("kind", ["directory", "rados"])
def test_the_index_of_format_1_is_swapped_through_the_wrappers(kind: str, tmp_path: Path) -> None:
    bucket: Bucket = KINDS[kind](tmp_path)
    bucket.prepare()
    first, second = {"a": b"1"}, {"b": b"2"}

    swapped = [bucket.swap_format_1(*each) for each in ((first, {}), (second, first), ({}, first))]

    assert (swapped, bucket.index_of_format_1()) == ([True, True, False], second)
    bucket.close()
