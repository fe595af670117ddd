"""Stores of every kind, for the contract tests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv.backup.bucket import Bucket
from raftkv.backup.directory import DirectoryBucket
from raftkv.backup.encrypted import EncryptedBucket
from raftkv.backup.rados import Location, RadosBucket
from raftkv.backup.s3 import S3Bucket
from tests.ceph import Ceph


class Place:
    """A location on which tests can open buckets, and whose objects they can inspect directly."""

    def bucket(self) -> Bucket:
        raise NotImplementedError

    def names(self) -> set[str]:
        """Returns the names of all objects, indexed or not."""
        raise NotImplementedError

    def overwrite(self, name: str, data: bytes) -> None:
        self.bucket().write([(name, data)])


class Directory(Place):
    def __init__(self, path: Path) -> None:
        self.path = path

    def bucket(self) -> Bucket:
        return DirectoryBucket(self.path)

    def names(self) -> set[str]:
        objects = self.path / "objects"
        return {path.name for path in objects.iterdir()} if objects.is_dir() else set()


class Rados(Place):
    def __init__(self, ceph: Ceph, location: Location) -> None:
        self.ceph = ceph
        self.location = location
        self.opened = RadosBucket(location)

    def bucket(self) -> Bucket:
        return self.opened

    def names(self) -> set[str]:
        return self.ceph.object_names(self.location)


class EncryptedDirectory(Directory):
    def bucket(self) -> Bucket:
        return EncryptedBucket(super().bucket(), [b"k" * 32])


class TriedS3Bucket(S3Bucket):
    def prepare(self) -> None:
        """Skips the probe of conditional writes, which is slow on SeaweedFS. See `tests/fault/test_s3.py`."""


class S3(Place):
    def __init__(self, url: str) -> None:
        self.opened = TriedS3Bucket.at(url)

    def bucket(self) -> Bucket:
        return self.opened

    def names(self) -> set[str]:
        return set(self.opened.names(""))


@pytest.fixture(params=["directory", "encrypted directory", "rados", "s3"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Place]:
    place: Place
    match request.param:
        case "directory":
            place = Directory(tmp_path / "shared")
        case "encrypted directory":
            place = EncryptedDirectory(tmp_path / "shared")
        case "rados":
            ceph = request.getfixturevalue("ceph")
            place = Rados(ceph, ceph.new_location())
        case _:
            place = S3(request.getfixturevalue("s3").new_url())
    place.bucket().prepare()
    yield place
    place.bucket().close()
