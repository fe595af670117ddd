"""How a follower catches up through a snapshot, if it needs entries that were compacted (Raft §7). No I/O.

The leader offers a manifest (`sending.py`), and the follower fetches the chunks at its own pace
(`_Fetch`). So parts do not pile up on the leader of a slow follower. `CatchUp` decides which offer to take,
and installs the result: an executor thread builds a new state machine, which replaces the old one in one
step. An offer at or below the commit index is never taken. The follower acknowledges what it has instead.

A node avoids holding a large state twice. Once the snapshot is durable, it frees its keys and values first,
and rejects reads until the new ones are loaded. If that load fails, the node stops, and a restart tries
again.

    leader                      follower
      SnapshotOffer(manifest) ->
                              <- SnapshotFetch(id, chunk, offset), several at a time
      SnapshotPart(bytes)     ->   … until every chunk is verified and durable
                              <- SnapshotInstalled(index), once the journal durably continues from that index
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Any, NamedTuple, Protocol

from raftkv.errors import Fatal, SnapshotDamaged, SnapshotMissing
from raftkv.kv.machine import Machine
from raftkv.raft.applier import Applier
from raftkv.raft.core.core import Core
from raftkv.raft.messages import AT_ONCE, SnapshotInstalled, SnapshotOffer, SnapshotPart
from raftkv.raft.ports import Ports
from raftkv.raft.snapshots import part_stream
from raftkv.raft.snapshots.compaction import Compaction
from raftkv.storage.snapshot.codec import Manifest, decode_manifest
from raftkv.storage.snapshot.directory import DirectoryReceiver, DirectoryStore
from raftkv.storage.snapshot.loader import load_machine

log = logging.getLogger("raftkv.snapshot")

# A state of at least this size is freed before its replacement is loaded. A smaller one keeps serving stale
# reads in the meantime.
DISCARD_FIRST_BYTES = 8 << 20

CORRUPT_RETRY_S = 1.0  # A chunk that stays corrupt must not keep the link and the log busy.
STORE_WAIT_S = 20.0  # longer than any store's own timeouts
# Reads from the backup store have their own thread, because they can block until the store times out.
STORE_WORKER = "snapshot-store"


class ChunkSource(Protocol):
    """A store that may hold the snapshot that the leader offers, under the same ID."""

    def read_chunk(self, snapshot: str, number: int) -> bytes:
        """Returns the whole chunk, unverified. Blocks, and may raise any error of the store."""


class Owner(Protocol):
    """The engine's part in installing a snapshot."""

    def handle(self, act: Callable[[], None]) -> None:
        """Runs `act`, and then lets the Raft engine process its effects."""

    def replace_state(self, machine: Machine, manifest: Manifest) -> None:
        """Replaces the state with a snapshot that is durable and newer than the applied index."""

    def fail(self, error: BaseException) -> None:
        """Stops the node."""


class _Failure(NamedTuple):
    log_index: int
    cause: str


@dataclass(slots=True)
class _Acknowledgement:
    """The `SnapshotInstalled` for a snapshot, which is held back until the journal is synced."""

    position: int  # It leaves once the journal is durable up to here.
    held_at: float  # When it was last known not to have left.


class CatchUp:
    """The follower's side of the transfer. `backup_store` is None if the cluster has none.

    The snapshot thread writes the files and builds the new state machine, which the event loop sees only once
    it is complete.
    """

    def __init__(
        self,
        owner: Owner,
        core: Core,
        *,
        applier: Applier,
        compaction: Compaction,
        store: DirectoryStore,
        ports: Ports,
        backup_store: ChunkSource | None,
    ) -> None:
        self._owner = owner
        self._core = core
        self._applier = applier
        self._compaction = compaction
        self._backup_store = backup_store
        self._store = store
        self._ports = ports
        self._clock = core.clock
        self._fetch: _Fetch | None = None  # the transfer to this node; there is at most one
        self._failure: _Failure | None = None  # the last snapshot that could not be fetched
        self._acknowledgement: _Acknowledgement | None = None  # confirms the last fetched snapshot
        # Whether the leader has replaced the snapshot before it could send it. The next transfer then skips
        # the backup store, because waiting for one that hangs could make every transfer too late.
        self._was_too_late = False
        self.installed = 0  # snapshots received from a leader since startup

    @property
    def running(self) -> bool:
        return self._fetch is not None

    def why_behind(self) -> str:
        """Returns "" unless this node is fetching a snapshot, or still lacks one that it failed to fetch."""
        if self._fetch is not None:
            return "the node is catching up through a snapshot"
        return self.why_stalled()

    def why_stalled(self) -> str:
        """Returns "" unless this node still lacks a snapshot that it failed to fetch or store."""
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
            return  # If this member does need another snapshot, the leader repeats the offer.
        if self._fetch is not None:
            # A leader that takes snapshots quickly must not keep restarting its own transfer.
            if self._fetch.peer == peer or not self._fetch.can_abandon:
                return
            self._abandon(self._fetch)
        log.info("snapshot_fetch node=%s peer=%s snapshot=%s", core.name, peer, manifest.id)
        self._fetch = _Fetch(
            peer,
            manifest,
            installer=self,
            core=core,
            ports=self._ports,
            handle=self._owner.handle,
            backup_store=None if self._was_too_late else self._backup_store,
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
            self._was_too_late = True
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

    def _abandon(self, fetch: _Fetch) -> None:
        self._end(fetch)
        fetch.abandon()

    def _end(self, fetch: _Fetch) -> None:
        """Allows the next transfer. A late job of an earlier one must not end the current one."""
        if self._fetch is fetch:
            self._fetch = None

    def run_job(self, fetch: _Fetch, job: Callable[[], Any], on_done: Callable[[Any], None]) -> None:
        """Runs `job` on the snapshot thread, and then `on_done` on the event loop. A failure ends the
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

    def install(self, fetch: _Fetch, receiver: DirectoryReceiver) -> None:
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

    def _discard_and_load(self, fetch: _Fetch) -> None:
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

        self._applier.discard_state(
            lambda: self._ports.run("snapshot", partial(self._load, fetch), done),
            with_history=self._compaction.memory_is_short,
        )

    def _load(self, fetch: _Fetch) -> Machine:
        return load_machine(self._store, fetch.manifest.id)

    def _loaded(self, fetch: _Fetch, machine: Machine) -> None:
        """Replaces a small state with `machine`, unless the log has overtaken the snapshot meanwhile."""
        self._adopt(fetch)
        if fetch.manifest.index > self._core.commit_index:
            self._replace_state(machine, fetch.manifest)
        self._tell_leader()

    def _loaded_after_discard(self, fetch: _Fetch, machine: Machine) -> None:
        """The old state is gone, so `machine` replaces it even if later entries were committed meanwhile."""
        self._adopt(fetch)
        self._replace_state(machine, fetch.manifest)
        self._compaction.resume()
        self._tell_leader()

    def _adopt(self, fetch: _Fetch) -> None:
        """Ends a transfer whose snapshot is durable. A restart may begin from it, installed or not."""
        self._end(fetch)
        self._was_too_late = False
        self._compaction.adopt_received(fetch.manifest)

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


class _State(Enum):
    """A fetch alternates between the first three states, and ends in one of the last two. If a write fails,
    it stays in WRITING, and the installer drops it."""

    IDLE = auto()  # No job runs. Only in this state can the fetch be abandoned.
    WRITING = auto()  # An executor thread opens the snapshot's files, or writes a chunk.
    READING_STORE = auto()  # An executor thread reads a chunk from the backup store.
    COMPLETE = auto()  # All chunks are on the disk, and belong to the installer.
    ENDED = auto()  # The fetch was abandoned, or the leader no longer has the snapshot.


class _Chunk(NamedTuple):
    number: int
    data: bytes


class _Fetch:
    """Brings the chunks of the snapshot `manifest`, which `peer` has offered, onto this member's disk.

    Each chunk is verified against the manifest while more parts arrive, and a corrupt one is fetched again.
    Verified chunks stay on the disk, so an interrupted transfer resumes.

    If the cluster has a backup store, the chunks come from there, to spare the leader the work. If the store
    fails once or takes longer than `STORE_WAIT_S`, the leader sends the rest (`part_stream.py`).
    """

    def __init__(
        self,
        peer: str,
        manifest: Manifest,
        *,
        installer: CatchUp,
        core: Core,
        ports: Ports,
        handle: Callable[[Callable[[], None]], None],
        backup_store: ChunkSource | None,
    ) -> None:
        self.peer = peer
        self.manifest = manifest
        self.parts = part_stream.PartStream(
            manifest,
            send=lambda request: core.send(peer, request, AT_ONCE),
            clock=core.clock,
            round_trip_s=partial(core.round_trip_s, peer),
        )
        self._installer = installer
        self._core = core
        self._ports = ports
        self._handle = handle
        self._backup_store = backup_store  # None without a store, and after its first failure
        self._state = _State.IDLE
        self._receiver: DirectoryReceiver | None = None  # None until `begin` has opened it
        self._missing: list[int] = []  # the chunks that are not durable here
        self._unwritten: deque[_Chunk] = deque()  # those of them that have arrived, and wait for the disk
        self._resume_at = 0.0  # After a corrupt chunk, no part is requested before this time.
        self._read_began_at = 0.0  # when READING_STORE was last entered

    def begin(self, store: DirectoryStore) -> None:
        self._state = _State.WRITING
        self._installer.run_job(self, partial(store.receive, self.manifest), self._receiver_opened)

    @property
    def can_abandon(self) -> bool:
        return self._state is _State.IDLE

    def abandon(self) -> None:
        """Cancels the transfer, and removes its data."""
        assert self.can_abandon
        self._state = _State.ENDED
        if self._receiver is not None:
            self._ports.run("snapshot", self._receiver.abort, lambda _: None)

    def tick(self) -> None:
        waited_s = self._core.clock() - self._read_began_at
        if self._state is _State.READING_STORE and waited_s > STORE_WAIT_S:
            self._fall_back_to_leader(f"no response for {waited_s:.0f} s")
        self.parts.tick()
        self._request_parts()

    def on_part(self, part: SnapshotPart) -> None:
        """Raises SnapshotMissing, which ends the fetch, if the leader no longer has the snapshot."""
        try:
            data = self.parts.on_part(part)
        except SnapshotMissing:
            self._state = _State.ENDED
            raise
        if data is not None:
            self._unwritten.append(_Chunk(part.chunk, data))
            if self._state is _State.IDLE:
                self._next_step()
        self._request_parts()

    def _receiver_opened(self, receiver: DirectoryReceiver) -> None:
        self._state = _State.IDLE
        self._receiver = receiver
        self._missing = list(receiver.missing())
        if self._backup_store is None:
            self.parts.want(self._missing)
        self._next_step()

    def _next_step(self) -> None:
        """Writes a chunk that has arrived, or fetches a missing one, or has the snapshot installed."""
        if self._unwritten:
            self._write_chunk(self._unwritten.popleft())
            self._request_parts()
        elif self._missing and self._backup_store is not None:
            self._read_from_store(self._backup_store, self._missing[0])
        elif self._missing:
            self._request_parts()
        else:
            assert self._receiver is not None
            self._state = _State.COMPLETE
            self._installer.install(self, self._receiver)

    def _request_parts(self) -> None:
        if self.peer in self._core.connected and self._core.clock() >= self._resume_at:
            self.parts.request(sum(len(chunk.data) for chunk in self._unwritten))

    def _read_from_store(self, source: ChunkSource, number: int) -> None:
        def done(result: bytes | BaseException) -> None:
            if self._state is not _State.READING_STORE:
                return  # The read has timed out. No other can have begun, since the store was given up.
            if isinstance(result, BaseException):
                self._handle(partial(self._fall_back_to_leader, result))
            else:
                self._handle(partial(self._write_chunk, _Chunk(number, result)))

        self._state = _State.READING_STORE
        self._read_began_at = self._core.clock()
        self._ports.run(STORE_WORKER, lambda: source.read_chunk(self.manifest.id, number), done)

    def _fall_back_to_leader(self, reason: object) -> None:
        log.info("snapshot_from_leader snapshot=%s store_said=%s", self.manifest.id, reason)
        self._state = _State.IDLE
        self._backup_store = None
        self.parts.want(self._missing)
        self._request_parts()

    def _write_chunk(self, chunk: _Chunk) -> None:
        receiver = self._receiver
        assert receiver is not None

        def write() -> bool:
            try:
                receiver.write_chunk(chunk.number, chunk.data)
            except SnapshotDamaged as error:
                log.warning("snapshot_chunk_refused peer=%s error=%s", self.peer, error)
                return False
            return True

        self._state = _State.WRITING
        self._installer.run_job(self, write, partial(self._chunk_written, chunk.number))

    def _chunk_written(self, number: int, is_intact: bool) -> None:
        if self._state is _State.ENDED:
            return
        self._state = _State.IDLE
        if is_intact:
            self._missing.remove(number)
        elif self._backup_store is not None:
            self._fall_back_to_leader(f"chunk {number} is corrupt")
        else:
            self._resume_at = self._core.clock() + CORRUPT_RETRY_S
            self.parts.want((number,))
        self._next_step()
