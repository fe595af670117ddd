"""This node's local snapshots, and those in the cluster's backup store, if it has one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from raftkv.backup.backup import Backup
from raftkv.backup.log_shipper import WAITING_BYTES_MAX, Position
from raftkv.backup.snapshot_shipper import ArchivePolicy
from raftkv.backup.snapshots import Listed, PublishedSnapshots
from raftkv.backup.store import BackupStore
from raftkv.errors import BadRequest, NotReady, SnapshotDamaged
from raftkv.levels import FIRST_LEVEL
from raftkv.model import StoreIdentity
from raftkv.node.threads import Executors
from raftkv.raft.engine import Engine
from raftkv.snapshot.codec import Chunk, Manifest
from raftkv.snapshot.directory import DirectoryStore
from raftkv.snapshot.loader import check, stored_chunk
from raftkv.system.futures import callback_for
from raftkv.values.store import ValueStore


class Snapshots:
    """`running` returns the engine, or raises if there is none yet. `cluster` returns the cluster id, or "".
    `local` is set once the disk has been read, and `backup` once the cluster has formed. `values` knows the
    stores, and is None on a node without one.
    """

    def __init__(
        self,
        executors: Executors,
        values: ValueStore | None,
        *,
        running: Callable[[], Engine],
        cluster: Callable[[], str],
    ) -> None:
        self.local: DirectoryStore | None = None
        self._executors = executors
        self._values = values
        self._open_backup: Callable[[BackupStore], Backup] | None = None
        self._running = running
        self._cluster = cluster

    @property
    def backup(self) -> Backup | None:
        return None if self._values is None else self._values.backup

    @property
    def publishes(self) -> bool:
        """Whether the leader uploads snapshots to a backup store."""
        return self._values is not None

    def is_recorded(self, store: BackupStore) -> bool:
        """Whether this node expects the cluster's store there."""
        values = self._values
        return (
            values is not None and values.recorded is not None and values.stores.of(values.recorded) is store
        )

    def published(self) -> PublishedSnapshots | None:
        """Returns this cluster's snapshots in the backup store, or None without a store."""
        values = self._values
        return (
            None if values is None else PublishedSnapshots(values.stores.of(values.recorded), self._cluster())
        )

    async def create(self) -> Manifest:
        """Takes a durable snapshot. With a backup store it also uploads it, which only the leader can do.

        Raises NotReady, StoreUnavailable or StoreFenced.
        """
        created: asyncio.Future[Manifest] = asyncio.get_running_loop().create_future()
        engine = self._running()
        engine.compaction.request(callback_for(created))
        manifest = await created
        if self.backup is None:
            return manifest
        sent: asyncio.Future[Manifest] = asyncio.get_running_loop().create_future()
        self.backup.request(manifest, callback_for(sent))
        self.advance_backup(self._running())
        return await sent

    def progress(self) -> float:
        """Returns how far `create` has come, from 0 to 1. With a store, the upload is the second half."""
        compaction, backup = self._running().compaction, self.backup
        written = min(compaction.progress, 1.0)
        if backup is None:
            return written
        if compaction.running or compaction.manifest is None:
            return written / 2
        return (1 + min(backup.chunks_done / max(len(compaction.manifest.chunks), 1), 1.0)) / 2

    async def listed(self) -> Sequence[Listed]:
        """Lists the snapshots in the backup store, or the local ones without a store, oldest first.

        Raises SnapshotDamaged or StoreUnavailable.
        """
        published = self.published()
        if published is not None:
            return await self._executors.call_store(published.list)
        return [Listed(snapshot) for snapshot in await self._executors.call_store(self._opened().list)]

    async def manifest(self, name: str) -> Manifest:
        """Raises SnapshotMissing, SnapshotDamaged, StoreUnavailable."""
        reader = self.published() or self._opened()
        return await self._executors.call_store(lambda: reader.manifest(name))

    async def chunk(self, name: str, number: int) -> tuple[Chunk, bytes]:
        """Returns a verified chunk as stored. Raises SnapshotMissing, SnapshotDamaged or StoreUnavailable."""
        reader = self.published() or self._opened()
        return await self._executors.call_store(lambda: stored_chunk(reader, name, number))

    async def verify(self, name: str) -> Manifest:
        """Reads back the whole snapshot. Raises SnapshotMissing, SnapshotDamaged or StoreUnavailable."""
        reader = self.published() or self._opened()

        def work() -> Manifest:
            manifest = reader.manifest(name)
            if not isinstance(reader, PublishedSnapshots):
                check(reader, manifest)
            elif damage := reader.verify(name):
                raise SnapshotDamaged(damage)
            return manifest

        return await self._executors.call_store(work, timeout_s=None)

    async def delete(self, name: str) -> None:
        """Raises SnapshotMissing or StoreUnavailable, or BadRequest if the snapshot is pinned or the journal
        depends on it.
        """
        published, local = self.published(), self._opened()
        if published is not None:
            await self._executors.call_store(lambda: published.delete(name))
            return
        newest = self._running().compaction.manifest
        if newest is not None and newest.id == name:
            raise BadRequest(
                f"{name} is what this node starts from: its journal holds only what came after. Take a newer "
                "snapshot first"
            )
        await self._executors.call("snapshot", lambda: local.delete(name))

    def _opened(self) -> DirectoryStore:
        if self.local is None:
            raise NotReady("the node is still starting")
        return self.local

    # --- the backup ---------------------------------------------------------------------------------------

    def begin_backup(
        self, engine: Engine, *, policy: ArchivePolicy, interval_s: float, lease_s: float
    ) -> None:
        """Starts backing up the cluster, if there is a backup store."""

        if (values := self._values) is None:
            return

        def open_backup(store: BackupStore) -> Backup:
            return Backup(
                store,
                engine.membership.cluster,
                self._opened(),
                node=engine.name,
                policy=policy,
                interval_s=interval_s,
                lease_s=lease_s,
                keep=lambda: values.retention.agreed,
                # Each store has its own threads, since the one that the cluster leaves may hang.
                run=lambda thread, job, done: self._executors.run(
                    f"{thread} {values.stores.name_of(store)}", job, done
                ),
            )

        self._open_backup = open_backup
        self._backup_to(engine.core.committed_membership.store, engine)

    def _backup_to(self, recorded: StoreIdentity | None, engine: Engine) -> Backup | None:
        """Returns the backup to the cluster's store, which it begins anew when that has changed."""
        values = self._values
        if values is None or self._open_backup is None:
            return None
        before, store = values.backup, values.stores.of(recorded)
        if before is None or before.store is not store:
            values.backup = self._open_backup(store)
            engine.compaction.archived = values.backup.archived
            if before is not None:
                before.hand_over(values.backup)
        return values.backup

    def advance_backup(self, engine: Engine) -> None:
        """Call this on every tick."""
        core = engine.core
        membership = core.committed_membership
        if (backup := self._backup_to(membership.store, engine)) is None:
            return
        if core.leading and self._values is not None:
            self._values.retention.update(engine.name, membership, engine.machine.objects)
        position = Position(
            core.term if core.leading else None,
            engine.wal,
            core.last_applied,
            engine.machine.revision,
            engine.proposals.log_time_ms if core.leading else 0,
            engine.wal.index_with_behind(WAITING_BYTES_MAX),
        )
        wants_snapshot = backup.advance(
            position,
            engine.compaction.manifest,
            membership.store,
            level_1=membership.level == FIRST_LEVEL,
            retired_index=engine.machine.objects.retired_index,
            has_values=engine.machine.objects.live_bytes > 0,
        )
        if wants_snapshot and not engine.compaction.running:
            engine.compaction.request(lambda _: None)

    async def close(self) -> bool:
        """Returns False if threads are still blocked on the store. Only process exit ends them."""
        if self._values is None:
            return True
        if self.backup is not None:
            self.backup.stop()
        if not await self._executors.leave_store():
            return False
        await asyncio.to_thread(self._values.stores.close)
        return True
