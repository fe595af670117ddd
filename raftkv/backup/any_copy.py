"""Reads snapshots from whichever store still has each chunk. Mirrors, moves and repairs all copy from here.

A chunk is known by its hash, so any snapshot may have a copy of it, also another one in the same store.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache

from raftkv.backup.snapshot_reader import SnapshotReader
from raftkv.backup.store import BackupStore
from raftkv.backup.uploads import Upload
from raftkv.errors import SnapshotDamaged, SnapshotMissing
from raftkv.snapshot.codec import Manifest


class AnyCopy:
    """A `Reader` that tries the stores in order. It remembers their catalogues, so use it for only one round.
    Its methods block, and raise StoreUnavailable."""

    advice = SnapshotReader.advice

    def __init__(self, stores: Sequence[BackupStore], cluster: str) -> None:
        self._readers = [SnapshotReader(each.with_object_errors(), cluster) for each in stores]
        self._catalogue_of = cache(SnapshotReader.catalogue)
        self._manifest_in = cache(SnapshotReader.manifest)

    def location(self, name: str) -> str:
        return self._readers[0].location(name)

    def manifest(self, snapshot: str) -> Manifest:
        for _, _, manifest in self._candidates(snapshot):
            if manifest.id == snapshot:
                return manifest
        raise SnapshotMissing(f"no store has the manifest of {snapshot}")

    def read_chunk(self, snapshot: str, number: int, offset: int = 0, size: int | None = None) -> bytes:
        wanted = self.manifest(snapshot).chunks[number]
        for reader, upload, manifest in self._candidates(snapshot):
            for position, chunk in enumerate(manifest.chunks):
                if chunk.sha256 == wanted.sha256 and (data := reader.sound_chunk(upload, position, wanted)):
                    return data[offset:][:size]
        raise SnapshotMissing(f"no store has chunk {number} of {snapshot}")

    def _candidates(self, snapshot: str) -> Iterator[tuple[SnapshotReader, Upload, Manifest]]:
        """The snapshot itself comes first, so that no other manifest is read while it is intact."""
        for reader in self._readers:
            uploads = self._catalogue_of(reader).snapshots
            for upload in sorted(uploads, key=lambda each: each.snapshot != snapshot):
                with suppress(SnapshotDamaged, SnapshotMissing):
                    yield reader, upload, self._manifest_in(reader, upload.snapshot)
