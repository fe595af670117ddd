"""This node's local snapshots, and those in the cluster's backup store, if it has one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from raftkv.backup.backup import Backup
from raftkv.backup.log_shipper import WAITING_BYTES_MAX, Position
from raftkv.backup.snapshot_shipper import ArchivePolicy
from raftkv.backup.snapshots import Listed, PublishedSnapshots
from raftkv.backup.store import BackupStore
from raftkv.errors import BadRequest, NotReady
from raftkv.node.threads import Executors
from raftkv.raft.engine import Engine
from raftkv.snapshot.codec import Chunk, Manifest
from raftkv.snapshot.directory import DirectoryStore
from raftkv.snapshot.loader import check, stored_chunk
from raftkv.system.futures import callback_for


class Snapshots:
    """`running` returns the engine, or raises if there is none yet. `cluster` returns the cluster id, or "".
    `local` is set once the disk has been read, and `backup` once the cluster has formed.
    """

    def __init__(
        self,
        executors: Executors,
        store: BackupStore | None,
        *,
        running: Callable[[], Engine],
        cluster: Callable[[], str],
    ) -> None:
        self.local: DirectoryStore | None = None
        self.backup: Backup | None = None
        self._executors = executors
        self._store = store
        self._running = running
        self._cluster = cluster

    @property
    def publishes(self) -> bool:
        """Whether the leader uploads snapshots to a backup store."""
        return self._store is not None

    def published(self) -> PublishedSnapshots | None:
        """Returns this cluster's snapshots in the backup store, or None without a store."""
        return PublishedSnapshots(self._store, self._cluster()) if self._store is not None else None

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
            check(reader, manifest)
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
        if self._store is None:
            return
        self.backup = Backup(
            self._store,
            engine.membership.cluster,
            self._opened(),
            node=engine.name,
            policy=policy,
            interval_s=interval_s,
            lease_s=lease_s,
            run=self._executors.run,
        )
        engine.compaction.archived = self.backup.archived

    def advance_backup(self, engine: Engine) -> None:
        """Call this on every tick."""
        if self.backup is None:
            return
        core = engine.core
        position = Position(
            core.term if core.leading else None,
            engine.wal,
            core.last_applied,
            engine.machine.revision,
            engine.proposals.log_time_ms if core.leading else 0,
            engine.wal.index_with_behind(WAITING_BYTES_MAX),
        )
        membership = core.committed_membership
        wants_snapshot = self.backup.advance(
            position,
            engine.compaction.manifest,
            membership.store,
            level_1=membership.level == 1,
            retired_index=engine.machine.objects.retired_index,
            has_values=engine.machine.objects.live_bytes > 0,
        )
        if wants_snapshot and not engine.compaction.running:
            engine.compaction.request(lambda _: None)

    async def close(self) -> bool:
        """Returns False if threads are still blocked on the store. Only process exit ends them."""
        if self._store is None:
            return True
        if self.backup is not None:
            self.backup.stop()
        if not await self._executors.leave_store():
            return False
        await asyncio.to_thread(self._store.bucket.close)
        return True
