"""The storage backends on which the contract tests run."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv.backup.buckets.bucket import Bucket
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.buckets.encrypted import EncryptedBucket
from raftkv.backup.buckets.rados import Location, RadosBucket
from raftkv.backup.buckets.s3 import S3Bucket
from tests.support.ceph import Ceph


class Backend:
    """A location on which tests can open buckets, and whose objects they can inspect directly."""

    def bucket(self) -> Bucket:
        raise NotImplementedError

    def names(self) -> set[str]:
        """Returns the names of all objects, indexed or not."""
        raise NotImplementedError

    def overwrite(self, name: str, data: bytes) -> None:
        self.bucket().write([(name, data)])


class DirectoryBackend(Backend):
    def __init__(self, path: Path) -> None:
        self.path = path

    def bucket(self) -> Bucket:
        return DirectoryBucket(self.path)

    def names(self) -> set[str]:
        objects = self.path / "objects"
        return {path.name for path in objects.iterdir()} if objects.is_dir() else set()


class RadosBackend(Backend):
    def __init__(self, ceph: Ceph, location: Location) -> None:
        self.ceph = ceph
        self.location = location
        self._bucket = RadosBucket(location)

    def bucket(self) -> Bucket:
        return self._bucket

    def names(self) -> set[str]:
        return self.ceph.object_names(self.location)


class EncryptedBackend(DirectoryBackend):
    def bucket(self) -> Bucket:
        return EncryptedBucket(super().bucket(), [b"k" * 32])


class UnprobedS3Bucket(S3Bucket):
    def prepare(self) -> None:
        """Skips the probe of conditional writes, which is slow on SeaweedFS. See `tests/fault/test_s3.py`."""


class S3Backend(Backend):
    def __init__(self, url: str) -> None:
        self._bucket = UnprobedS3Bucket.at(url)

    def bucket(self) -> Bucket:
        return self._bucket

    def names(self) -> set[str]:
        return set(self._bucket.names(""))


@pytest.fixture(
    params=[
        "directory",
        "encrypted directory",
        pytest.param("rados", marks=pytest.mark.needs("ceph")),
        pytest.param("s3", marks=pytest.mark.needs("weed")),
    ]
)
def backend(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Backend]:
    backend: Backend
    match request.param:
        case "directory":
            backend = DirectoryBackend(tmp_path / "shared")
        case "encrypted directory":
            backend = EncryptedBackend(tmp_path / "shared")
        case "rados":
            ceph = request.getfixturevalue("ceph")
            backend = RadosBackend(ceph, ceph.new_location())
        case _:
            backend = S3Backend(request.getfixturevalue("s3").new_url())
    backend.bucket().prepare()
    yield backend
    backend.bucket().close()
