"""How a follower catches up through a snapshot, if it needs entries that were compacted (Raft §7). No I/O.

The leader offers a manifest (`snapshot_sender.py`), and the follower fetches the chunks at its own pace
(`snapshot_fetch.py`). So parts do not pile up on the leader of a slow follower. This module decides which
offer to take, and installs the result: an executor thread builds a new state machine, which replaces the old
one in one step. An offer at or below the commit index is never taken. The follower acknowledges what it has
instead.

A node avoids holding a large state twice. Once the snapshot is durable, it frees its keys and values first,
and rejects reads until the new ones are loaded. If that load fails, the node stops, and a restart tries
again.

    leader                      follower
      SnapshotOffer(manifest) ->
                              <- SnapshotFetch(id, chunk, offset), several at a time
      SnapshotPart(bytes)     ->   … until every chunk is verified and durable
                              <- SnapshotInstalled(index), once the journal is aligned and synced
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Protocol

from raftkv.errors import Fatal, SnapshotDamaged, SnapshotMissing
from raftkv.kv.machine import Machine
from raftkv.raft.compaction import Compaction
from raftkv.raft.core import Core
from raftkv.raft.messages import SnapshotInstalled, SnapshotOffer, SnapshotPart
from raftkv.raft.ports import Ports
from raftkv.raft.snapshot_fetch import ChunkSource, Fetch
from raftkv.snapshot.codec import Manifest, decode_manifest
from raftkv.snapshot.directory import DirectoryReceiver, DirectoryStore
from raftkv.snapshot.loader import load_machine

log = logging.getLogger("raftkv.snapshot")

# A state of at least this size is freed before its replacement is loaded. A smaller one keeps serving stale
# reads in the meantime.
DISCARD_FIRST_BYTES = 8 << 20


class Owner(Protocol):
    """The engine's part in installing a snapshot."""

    def handle(self, act: Callable[[], None]) -> None:
        """Runs `act` as an input of the engine."""

    def discard_state(self, on_done: Callable[[], None]) -> None:
        """Stops applying entries until `replace_state`, frees the keys and values, and calls `on_done`."""

    def replace_state(self, machine: Machine, manifest: Manifest) -> None:
        """Replaces the state with a snapshot that is durable and newer than the applied index."""

    def fail(self, error: BaseException) -> None:
        """Stops the node."""


class _Failure(NamedTuple):
    log_index: int
    cause: str


@dataclass(slots=True)
class _Acknowledgement:
    """The `SnapshotInstalled` for a snapshot, which waits in the durability gate at first."""

    position: int  # It leaves once the journal is durable up to here.
    held_at: float  # When it was last known not to have left.


class CatchUp:
    """The follower's side of the transfer. `backup_store` is None if the cluster has none.

    Its fields change only on the event loop, so it needs no lock. The snapshot thread writes the files and
    builds the new state machine, which the loop sees only once it is complete.
    """

    def __init__(
        self,
        owner: Owner,
        core: Core,
        *,
        compaction: Compaction,
        store: DirectoryStore,
        ports: Ports,
        backup_store: ChunkSource | None,
    ) -> None:
        self._owner = owner
        self._core = core
        self._compaction = compaction
        self._backup_store = backup_store
        self._store = store
        self._ports = ports
        self._clock = core.clock
        self._fetch: Fetch | None = None  # the transfer to this node; there is at most one
        self._failure: _Failure | None = None  # the last snapshot that could not be fetched
        self._acknowledgement: _Acknowledgement | None = None  # of the last snapshot that was fetched
        self.installed = 0  # snapshots received from a leader since startup

    @property
    def running(self) -> bool:
        return self._fetch is not None

    def why_behind(self) -> str:
        """Returns "" unless this node is fetching a snapshot, or still lacks one that it failed to fetch."""
        if self._fetch is not None:
            return "the node is catching up through a snapshot"
        failure = self._failure
        if failure is not None and failure.log_index > self._core.commit_index and not self._core.is_leader:
            return f"the node needs a snapshot to catch up, and its last attempt failed: {failure.cause}"
        return ""

    def peer_connected(self, peer: str) -> None:
        if self._fetch is not None and peer == self._fetch.peer:
            self._fetch.parts.reconnected()

    def on_offer(self, peer: str, message: SnapshotOffer) -> None:
        """Starts fetching the snapshot that the current leader offers, if that would help."""
        core = self._core
        try:
            manifest = decode_manifest(message.manifest)
        except SnapshotDamaged as error:
            log.warning("snapshot_offer_unreadable node=%s peer=%s error=%s", self._core.name, peer, error)
            return
        if manifest.index <= core.commit_index:
            self._acknowledge(peer)
            return
        if peer not in core.connected:
            return  # The leader keeps no log for a member that it can't hear, so this offer may go stale.
        if self._may_have_crossed_acknowledgement(peer):
            return  # If the leader's log won't do after all, it repeats the offer.
        if self._fetch is not None:
            # A leader that takes snapshots quickly must not keep restarting its own transfer.
            if self._fetch.peer == peer or not self._fetch.can_abandon:
                return
            self._abandon(self._fetch)
        log.info("snapshot_fetch node=%s peer=%s snapshot=%s", core.name, peer, manifest.id)
        self._fetch = Fetch(
            peer,
            manifest,
            installer=self,
            core=core,
            ports=self._ports,
            handle=self._owner.handle,
            backup_store=self._backup_store,
        )
        self._fetch.begin(self._store)

    def _may_have_crossed_acknowledgement(self, peer: str) -> bool:
        """Whether an offer that arrives now may have left before the leader learned of our last snapshot."""
        if self._acknowledgement is None:
            return False
        crossing_s = self._core.round_trip_s(peer) + self._core.timing.heartbeat_s
        return self._clock() < self._acknowledgement.held_at + crossing_s

    def on_part(self, peer: str, message: SnapshotPart) -> None:
        fetch = self._fetch
        if fetch is None or peer != fetch.peer:
            return
        try:
            fetch.on_part(message)
        except SnapshotMissing:
            log.warning("snapshot_gone peer=%s snapshot=%s", peer, fetch.manifest.id)
            self._end(fetch)

    def bytes_arrived(self, peer: str) -> None:
        if self._fetch is not None and peer == self._fetch.peer:
            self._fetch.parts.bytes_arrived()

    def tick(self) -> None:
        acknowledgement = self._acknowledgement
        if acknowledgement is not None and self._core.log.durable_position < acknowledgement.position:
            acknowledgement.held_at = self._clock()
        fetch = self._fetch
        if fetch is None:
            return
        # The transfer is obsolete if another leader has sent the entries in the meantime.
        if fetch.manifest.index <= self._core.commit_index and fetch.can_abandon:
            self._abandon(fetch)
        else:
            fetch.tick()

    def _abandon(self, fetch: Fetch) -> None:
        self._end(fetch)
        fetch.abandon()

    def _end(self, fetch: Fetch) -> None:
        """Allows the next transfer. A late job of an earlier one must not end the current one."""
        if self._fetch is fetch:
            self._fetch = None

    def run_job(self, fetch: Fetch, job: Callable[[], Any], on_done: Callable[[Any], None]) -> None:
        """Runs `job` on the snapshot thread, and then `on_done` as an input of the engine. A failure ends the
        transfer instead, and the leader's next offer starts another."""

        def done(result: Any) -> None:
            if isinstance(result, Fatal):
                self._owner.fail(result)
            elif isinstance(result, BaseException):
                log.error("snapshot_fetch_failed snapshot=%s error=%s", fetch.manifest.id, result)
                self._failure = _Failure(fetch.manifest.index, str(result))
                self._end(fetch)
            else:
                self._owner.handle(partial(on_done, result))

        self._ports.run("snapshot", job, done)

    def install(self, fetch: Fetch, receiver: DirectoryReceiver) -> None:
        """Makes a snapshot durable whose chunks have all arrived, and replaces the state with it."""

        def commit_and_load() -> Machine:
            receiver.commit()
            return self._load(fetch)

        def discard_when_idle(_: object) -> None:
            # A snapshot of our own, if one is being written, would keep the old state alive.
            self._compaction.suspend(lambda: self._owner.handle(partial(self._discard_and_load, fetch)))

        if self._compaction.state_bytes < DISCARD_FIRST_BYTES:
            self.run_job(fetch, commit_and_load, partial(self._loaded, fetch))
        else:
            self.run_job(fetch, receiver.commit, discard_when_idle)

    def _discard_and_load(self, fetch: Fetch) -> None:
        """Frees a large state, and then loads the durable snapshot. Compaction must be suspended."""
        if fetch.manifest.index <= self._core.last_applied:  # A leader has sent the entries meanwhile.
            self._adopt(fetch)
            self._compaction.resume()
            return

        def done(result: Machine | BaseException) -> None:
            if isinstance(result, BaseException):
                self._owner.fail(result)  # The node has no state left to serve.
            else:
                self._owner.handle(partial(self._loaded_after_discard, fetch, result))

        self._owner.discard_state(lambda: self._ports.run("snapshot", partial(self._load, fetch), done))

    def _load(self, fetch: Fetch) -> Machine:
        return load_machine(self._store, fetch.manifest.id)

    def _loaded(self, fetch: Fetch, machine: Machine) -> None:
        """Replaces a small state with `machine`, unless the log has overtaken the snapshot meanwhile."""
        self._adopt(fetch)
        if fetch.manifest.index > self._core.commit_index:
            self._replace_state(machine, fetch.manifest)
        self._tell_leader()

    def _loaded_after_discard(self, fetch: Fetch, machine: Machine) -> None:
        """The old state is gone, so `machine` replaces it even if later entries were committed meanwhile."""
        self._adopt(fetch)
        self._replace_state(machine, fetch.manifest)
        self._compaction.resume()
        self._tell_leader()

    def _adopt(self, fetch: Fetch) -> None:
        """Ends a transfer whose snapshot is durable. A restart may begin from it, installed or not."""
        self._end(fetch)
        self._compaction.adopt_foreign(fetch.manifest)

    def _replace_state(self, machine: Machine, manifest: Manifest) -> None:
        self._owner.replace_state(machine, manifest)
        self.installed += 1
        log.info("snapshot_installed node=%s snapshot=%s", self._core.name, manifest.id)

    def _tell_leader(self) -> None:
        core = self._core
        if core.leader is not None and not core.is_leader:
            self._acknowledgement = _Acknowledgement(core.log.position, held_at=self._clock())
            self._acknowledge(core.leader)

    def _acknowledge(self, leader: str) -> None:
        """Tells the leader how far this member has come, as soon as the journal has all of that."""
        core = self._core
        core.send(leader, SnapshotInstalled(core.term, core.commit_index), core.log.position)
