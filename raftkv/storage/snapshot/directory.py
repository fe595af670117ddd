"""A node's own snapshots, as files in one directory.

    <id>.00000.chunk  <id>.00001.chunk  …     written and synced one by one
    <id>.manifest.tmp -> <id>.manifest        the rename completes the snapshot

A manifest must never exist without all of its chunks. So to publish, the store syncs each chunk, the manifest
under its temporary name, and the directory. Then it renames the manifest and syncs the directory again. To
delete, it removes the manifest first, syncs the directory, and then removes the chunks.

The directory belongs to one node. Opening it changes nothing. Files of other programs are left alone.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Container, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from raftkv.errors import ReleaseTooOld, SnapshotDamaged, SnapshotMissing, SnapshotTooNew
from raftkv.storage.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.storage.journal.disk import WHOLE_FILE, Disk, OsDisk, Volume
from raftkv.storage.journal.reserve import DiskWithReserve
from raftkv.storage.snapshot import codec
from raftkv.storage.snapshot.codec import Manifest, chunk_name, manifest_name
from raftkv.storage.snapshot.encrypted import UNFINISHED, EncryptedDisk
from raftkv.storage.snapshot.store import damaged


@dataclass(frozen=True, slots=True)
class _Transfer:
    """A snapshot that is being received. It outlives its receiver, so that a broken transfer can resume."""

    snapshot: str
    durable: set[int] = field(default_factory=set)  # the chunks that this process has synced


class DirectoryStore:
    """Reads, writes, receives and deletes the snapshots in one directory. `clock` returns Unix time in
    seconds, for snapshot ids.

    Its methods block. Several threads may read at once, but only one at a time may write or delete.
    """

    advice = (
        "Restore an intact copy of the file, or move the snapshot's files away: the node then starts from an "
        "older snapshot if its journal reaches back to it, and otherwise reports how to recover."
    )

    def __init__(
        self,
        disk: Volume,
        clock: Callable[[], float] = time.time,
        keys: DiskKeys = NOT_ENCRYPTED,
        free_space: Callable[[int], bool] = lambda size_bytes: False,
    ) -> None:
        """On a full disk, `free_space` gets the number of missing bytes, and returns whether it freed
        them."""
        self._disk = EncryptedDisk(DiskWithReserve(disk, free_space), keys)
        self._clock = clock
        self._transfer: _Transfer | None = None  # from the last call of `receive`
        # The snapshots under `hold`, once for each holder. It is a tuple, because another thread reads it.
        self._held: tuple[str, ...] = ()

    @classmethod
    def open(cls, directory: Path, keys: DiskKeys = NOT_ENCRYPTED) -> DirectoryStore:
        return cls(OsDisk(directory), keys=keys)

    def close(self) -> None:
        self._disk.close()

    def time_ms(self) -> int:
        return int(self._clock() * 1000)

    def location(self, name: str) -> str:
        return f"{self._disk.directory}/{name}"

    def begin(self, snapshot: str) -> DirectoryPublication:
        if manifest_name(snapshot) in self._disk.names():
            raise FileExistsError(f"there is a snapshot {snapshot} in {self._disk.directory}")
        return DirectoryPublication(self._disk, snapshot)

    def receive(self, manifest: Manifest) -> DirectoryReceiver:
        """Starts receiving a snapshot that this store lacks or can't load, and keeps the chunks that this
        process has synced. Other files of the snapshot are written again: they may be truncated, or exist
        only in the page cache after a failed sync."""
        names = self._disk.names()
        transfer = self._resume_transfer(manifest.id, names)
        name = manifest_name(manifest.id)
        if name in names:  # its last commit failed at the end, or it could not be loaded
            self.delete(manifest.id)
            transfer.durable.clear()
        elif name + UNFINISHED in names:
            self._disk.unlink(name + UNFINISHED)
        _remove_chunks(self._disk, manifest.id, keep=transfer.durable)
        return DirectoryReceiver(self._disk, manifest, transfer.durable)

    def _resume_transfer(self, snapshot: str, file_names: Container[str]) -> _Transfer:
        """Continues the transfer of this snapshot, or begins one. That aborts an unfinished transfer of
        another."""
        previous = self._transfer
        if previous is not None:
            if previous.snapshot == snapshot:
                return previous
            if manifest_name(previous.snapshot) not in file_names:
                DirectoryPublication(self._disk, previous.snapshot).abort()
        self._transfer = _Transfer(snapshot)
        return self._transfer

    def delete(self, snapshot: str) -> None:
        """Raises SnapshotMissing."""
        if not codec.is_snapshot_id(snapshot) or manifest_name(snapshot) not in self._disk.names():
            raise SnapshotMissing(f"there is no snapshot {snapshot!r} in {self._disk.directory}")
        self._disk.unlink(manifest_name(snapshot))
        self._disk.sync_directory()
        _remove_chunks(self._disk, snapshot)

    def retain(self, count: int, served: Collection[str] = ()) -> None:
        """Deletes all but the newest `count` snapshots, including damaged ones. Keeps those that are held,
        and those that are being `served` to followers."""
        snapshots = self._ids()
        for snapshot in snapshots[: max(len(snapshots) - count, 0)]:
            if snapshot not in self._held and snapshot not in served:
                self.delete(snapshot)

    def renew_encryption(self) -> int:
        """Rewrites the files that are not encrypted as the settings require, and returns their number. Call
        this before anything else uses the store."""
        names = [name for name in self._disk.names() if codec.snapshot_of_file(name) is not None]
        renewed = sum(self._disk.renew(name) for name in names)
        if renewed:
            self._disk.sync_directory()
        return renewed

    @property
    def held(self) -> Collection[str]:
        return self._held

    @contextlib.contextmanager
    def hold(self, snapshot: str) -> Iterator[None]:
        """Protects the snapshot from `retain` during a copy. Only one thread at a time may call it."""
        self._held = (*self._held, snapshot)
        try:
            yield
        finally:
            held = list(self._held)
            held.remove(snapshot)
            self._held = tuple(held)

    def remove_unfinished(self) -> None:
        """Removes the files of snapshots that have no manifest. A lost manifest looks like an interrupted
        write, so call this only once the node is known to do without them."""
        names = set(self._disk.names())
        for name in sorted(names):
            snapshot = codec.snapshot_of_file(name)
            if snapshot is not None and (name.endswith(UNFINISHED) or manifest_name(snapshot) not in names):
                self._disk.unlink(name)
        # Sync even if nothing was removed: after a process was killed before its last sync, its manifest may
        # be readable but not durable. The journal must keep the entries that it covers until it is.
        self._disk.sync_directory()

    def list(self) -> list[Manifest]:
        """Returns the manifests, oldest first. Raises SnapshotDamaged rather than omitting one."""
        return [self.manifest(snapshot) for snapshot in self._ids()]

    def is_complete(self, manifest: Manifest) -> bool:
        """Returns whether all files of the snapshot exist. It doesn't read them."""
        chunks = (chunk_name(manifest.id, number) for number in range(len(manifest.chunks)))
        return {manifest_name(manifest.id), *chunks} <= set(self._disk.names())

    def _ids(self) -> Sequence[str]:
        """Returns the ids of the complete snapshots, oldest first."""
        ids = []
        for name in self._disk.names():
            snapshot = codec.snapshot_of_file(name)
            if snapshot is not None and name == manifest_name(snapshot):
                ids.append(snapshot)
        return sorted(ids)

    def manifest(self, snapshot: str) -> Manifest:
        name = manifest_name(snapshot)
        try:
            manifest = codec.decode_manifest(self._read(snapshot, name))
        except SnapshotTooNew as error:  # it is intact, and the advice for damage would lose data
            raise ReleaseTooOld(f"snapshot file {self.location(name)}: {error}") from error
        except SnapshotDamaged as error:
            raise damaged(self, name, error) from error
        if manifest.id != snapshot:
            raise damaged(self, name, f"it is the manifest of {manifest.id}")
        return manifest

    def read_chunk(self, snapshot: str, number: int, offset: int = 0, size: int | None = None) -> bytes:
        data = self._read(
            snapshot, chunk_name(snapshot, number), WHOLE_FILE if size is None else offset + size
        )
        return data[offset:]

    def _read(self, snapshot: str, name: str, size: int = WHOLE_FILE) -> bytes:
        if codec.is_snapshot_id(snapshot):  # The id may come from a request, and must not name another path.
            with contextlib.suppress(FileNotFoundError):
                return self._disk.read(name, size)
        raise SnapshotMissing(f"there is no {name!r} in {self._disk.directory}")


class DirectoryPublication:
    """Writes the files of a snapshot that this node takes or receives. `commit` makes it visible."""

    def __init__(self, disk: Disk, snapshot: str) -> None:
        self._disk = disk
        self._snapshot = snapshot
        self.is_committed = False

    def write_chunk(self, number: int, data: bytes) -> None:
        self._write(chunk_name(self._snapshot, number), data)

    def commit(self, manifest: Manifest) -> None:
        name = manifest_name(self._snapshot)
        self._write(name + UNFINISHED, codec.encode_manifest(manifest))
        self._disk.sync_directory()
        self._disk.rename(name + UNFINISHED, name)
        self._disk.sync_directory()
        self.is_committed = True

    def abort(self) -> None:
        if self.is_committed:
            return
        # If the sync after the rename failed, the manifest may be visible. Delete it first, as in any
        # deletion.
        name = manifest_name(self._snapshot)
        for file_name in (name, name + UNFINISHED):
            if file_name in self._disk.names():
                self._disk.unlink(file_name)
        self._disk.sync_directory()
        _remove_chunks(self._disk, self._snapshot)

    def _write(self, name: str, data: bytes) -> None:
        file = self._disk.create(name)
        try:
            file.write(0, data)
            file.sync()
        finally:
            file.close()


class DirectoryReceiver:
    """Receives the chunks of a known manifest, in any order. `durable` has the numbers of the chunks that
    this process has synced. Unless `abort` is called, the next receiver continues with them."""

    def __init__(self, disk: Disk, manifest: Manifest, durable: set[int]) -> None:
        self._manifest = manifest
        self._durable = durable
        self._publication = DirectoryPublication(disk, manifest.id)

    def missing(self) -> Sequence[int]:
        return [number for number in range(len(self._manifest.chunks)) if number not in self._durable]

    def write_chunk(self, number: int, data: bytes) -> None:
        """Raises SnapshotDamaged, and changes nothing, if `data` is not that chunk."""
        if not 0 <= number < len(self._manifest.chunks):
            raise SnapshotDamaged(f"snapshot {self._manifest.id} has no chunk {number}")
        if number in self._durable:
            return
        codec.check_chunk(self._manifest.chunks[number], data)
        self._publication.write_chunk(number, data)
        self._durable.add(number)

    def commit(self) -> None:
        """Makes the snapshot visible, atomically and durably. Raises SnapshotDamaged if it is incomplete."""
        if missing := self.missing():
            raise SnapshotDamaged(f"snapshot {self._manifest.id} is missing its chunks {missing}")
        if not self._publication.is_committed:
            self._publication.commit(self._manifest)

    def abort(self) -> None:
        if not self._publication.is_committed:
            self._durable.clear()
            self._publication.abort()


def _remove_chunks(disk: Disk, snapshot: str, keep: Container[int] = ()) -> None:
    for name in disk.names():
        number = codec.number_of_chunk(name) if codec.snapshot_of_file(name) == snapshot else None
        if number is not None and number not in keep:
            disk.unlink(name)
    disk.sync_directory()
