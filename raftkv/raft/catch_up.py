"""Snapshot transfer to a follower that needs entries which have been compacted. No I/O.

The leader offers a manifest, and the follower fetches the chunks in parts at its own pace (`part_stream.py`).
So a slow follower costs the leader nothing. While more parts arrive, it verifies each chunk against the
manifest and fetches a corrupt one again. Verified chunks stay on its disk, so an interrupted transfer
resumes. An executor thread builds the new state machine, which then replaces the old one in one step. A
snapshot at or below the follower's commit index is never installed; the follower acknowledges what it has
instead.

A node never holds a large state twice. Once the snapshot is durable, it frees its keys and values first, and
rejects reads until the new ones are loaded. If that load fails, the node stops, and a restart tries again.

If the cluster has a backup store, the follower reads the chunks from there, to spare the leader the work. If
the store fails once or takes longer than `STORE_WAIT_S`, the leader sends the rest.

    leader                      follower
      SnapshotOffer(manifest) ->
                              <- SnapshotFetch(id, chunk, offset), several at a time
      SnapshotPart(bytes)     ->   … until every chunk is verified and durable
                              <- SnapshotInstalled(index), once the journal is aligned and synced
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Protocol

from raftkv.errors import Fatal, SnapshotDamaged, SnapshotMissing
from raftkv.kv.machine import Machine
from raftkv.raft import part_stream
from raftkv.raft.compaction import Compaction
from raftkv.raft.core import Core
from raftkv.raft.durability_gate import AT_ONCE
from raftkv.raft.messages import Heartbeat, SnapshotFetch, SnapshotInstalled, SnapshotOffer, SnapshotPart
from raftkv.raft.ports import Ports
from raftkv.snapshot.codec import Manifest, check_chunk, decode_manifest
from raftkv.snapshot.directory import DirectoryReceiver, DirectoryStore
from raftkv.snapshot.loader import load_machine

log = logging.getLogger("raftkv.snapshot")

# The delay between offers doubles from the first value to the second. It starts short because the follower
# may just have been busy, and grows because large manifests would saturate a slow link.
OFFER_RETRY_S_MIN = 0.1
OFFER_RETRY_S_MAX = 2.0
CORRUPT_RETRY_S = 1.0  # A chunk that stays corrupt must not keep the link and the log busy.
STORE_WAIT_S = 20.0  # longer than any store's own timeouts
# The leader keeps a snapshot for this long after a follower last requested a part of it. A follower does so
# every few seconds, unless its connection or its disk is in trouble.
SERVED_S = 60.0
# A state of at least this size is freed before its replacement is loaded. A smaller one keeps serving stale
# reads in the meantime.
DISCARD_FIRST_BYTES = 8 << 20
# Reads from the backup store have their own thread, because they can block until the store times out.
STORE_WORKER = "snapshot-store"


class ChunkSource(Protocol):
    """A store that may hold the snapshot that the leader offers, under the same ID."""

    def read_chunk(self, snapshot: str, number: int) -> bytes:
        """Returns the whole chunk, unverified. Blocks, and may raise any error of the store."""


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


@dataclass(slots=True)
class _Offer:
    """The latest offer to a peer. The next one is due `delay_s` after `active_at`."""

    sequence: int
    active_at: float  # when it was last known to be on its way, or the peer last requested a part
    delay_s: float


class _Served(NamedTuple):
    snapshot: str
    requested_at: float


class _Failure(NamedTuple):
    log_index: int
    cause: str


class _Acknowledgement(NamedTuple):
    """Of an installed snapshot."""

    position: int  # It leaves once the journal is durable up to here.
    held_at: float  # When it was last known not to have left.


class _Chunk(NamedTuple):
    number: int
    data: bytes


class CatchUp:
    """Both sides of the transfer. `backup_store` is None if the cluster has none."""

    def __init__(
        self,
        owner: Owner,
        core: Core,
        compaction: Compaction,
        store: DirectoryStore,
        ports: Ports,
        clock: Callable[[], float],
        backup_store: ChunkSource | None = None,
    ) -> None:
        self._owner = owner
        self._core = core
        self._compaction = compaction
        self._backup_store = backup_store
        self._store = store
        self._ports = ports
        self._clock = clock
        self._fetch: _Fetch | None = None  # the transfer to this node; there is at most one
        self._failure = _Failure(0, "")  # the last snapshot that could not be fetched
        self._acknowledgement = _Acknowledgement(0, -math.inf)  # the latest
        self._offers: dict[str, _Offer] = {}  # by peer
        self._served: dict[str, _Served] = {}  # what each peer has requested last
        compaction.served = self._recently_served
        self.installed = 0  # snapshots received from a leader since startup

    @property
    def running(self) -> bool:
        return self._fetch is not None

    def why_behind(self) -> str:
        """Returns "" unless this node is fetching a snapshot, or still lacks one that it failed to fetch."""
        if self._fetch is not None:
            return "the node is catching up through a snapshot"
        index, cause = self._failure
        if index > self._core.commit_index and not self._core.is_leader:
            return f"the node needs a snapshot to catch up, and its last attempt failed: {cause}"
        return ""

    def peer_connected(self, peer: str) -> None:
        self.forget_offer(peer)
        if self._fetch is not None and peer == self._fetch.peer:
            self._fetch.parts.reconnected()

    # --- the follower's side ------------------------------------------------------------------------------

    def on_offer(self, peer: str, message: SnapshotOffer) -> None:
        """Handles an offer from the current leader."""
        core = self._core
        try:
            manifest = decode_manifest(message.manifest)
        except SnapshotDamaged as error:
            log.warning("snapshot_offer_unreadable node=%s peer=%s error=%s", self._core.name, peer, error)
            return
        if manifest.index <= core.commit_index:
            core.send(peer, SnapshotInstalled(core.term, core.commit_index), core.log.position)
            return
        if peer not in core.connected:
            return  # The leader keeps no log for a member that it can't hear, so this offer may go stale.
        if self._clock() < self._acknowledgement.held_at + core.round_trip_s(peer) + core.timing.heartbeat_s:
            return  # The leader didn't know yet what we have. If its log won't do, it repeats the offer.
        if self._fetch is not None and (self._fetch.peer == peer or not self._fetch.abandon()):
            return  # a leader that takes snapshots quickly must not keep restarting the transfer
        log.info("snapshot_fetch node=%s peer=%s snapshot=%s", self._core.name, peer, manifest.id)
        self._fetch = _Fetch(self, peer, manifest)
        self._fetch.begin()

    def on_part(self, peer: str, message: SnapshotPart) -> None:
        if self._fetch is not None and peer == self._fetch.peer:
            self._fetch.on_part(message)

    def bytes_arrived(self, peer: str) -> None:
        if self._fetch is not None and peer == self._fetch.peer:
            self._fetch.parts.bytes_arrived()

    def tick(self) -> None:
        if self._core.log.durable_position < self._acknowledgement.position:
            self._acknowledgement = self._acknowledgement._replace(held_at=self._clock())
        fetch = self._fetch
        if fetch is None:
            return
        # The transfer is obsolete if another leader has sent the entries in the meantime.
        if fetch.manifest.index > self._core.commit_index or not fetch.abandon():
            fetch.tick()

    def _ended(self, fetch: _Fetch) -> None:
        if self._fetch is fetch:
            self._fetch = None

    def _loaded(self, fetch: _Fetch, machine: Machine) -> None:
        """Installs a snapshot that is durable here and has been loaded into `machine`."""
        core = self._core
        self._ended(fetch)
        self._compaction.adopt_foreign(fetch.manifest)
        if fetch.manifest.index > core.commit_index or fetch.discarded:
            self._owner.replace_state(machine, fetch.manifest)
            self.installed += 1
            log.info("snapshot_installed node=%s snapshot=%s", self._core.name, fetch.manifest.id)
        if fetch.discarded:
            self._compaction.resume()
        if core.leader is not None and not core.is_leader:
            self._acknowledgement = _Acknowledgement(core.log.position, self._clock())
            core.send(core.leader, SnapshotInstalled(core.term, core.commit_index), core.log.position)

    # --- the leader's side --------------------------------------------------------------------------------

    def offer(self, peer: str, sequence: int) -> None:
        """Offers `peer` the snapshot or, if the next offer is not due yet, sends it a heartbeat."""
        core, last = self._core, self._offers.get(peer)
        manifest = self._compaction.manifest_to_offer()
        if last is not None and core.replication.progress[peer].echoed < last.sequence:
            last.active_at = self._clock()
        if manifest is None or not self._is_offer_due(peer):
            core.send(peer, Heartbeat(core.term, sequence), AT_ONCE)
        else:
            delay_s = OFFER_RETRY_S_MIN if last is None else min(2 * last.delay_s, OFFER_RETRY_S_MAX)
            self._offers[peer] = _Offer(sequence, self._clock(), delay_s)
            core.send(peer, SnapshotOffer(core.term, sequence, manifest), AT_ONCE)

    def _is_offer_due(self, peer: str) -> bool:
        last = self._offers.get(peer)
        return last is None or self._clock() >= last.active_at + last.delay_s

    def forget_offer(self, peer: str) -> None:
        """Allows the next offer at once, because the last one was lost or has been used."""
        self._offers.pop(peer, None)

    def installed_by(self, peer: str) -> None:
        self.forget_offer(peer)
        self._served.pop(peer, None)

    def rescue(self, peer: str, applied_index: int, space_bytes: int, image_bytes: int) -> None:
        """Offers a snapshot to a follower whose disk is too full for the log, if one fits in `space_bytes`.
        With it, the follower skips the values that have been deleted since."""
        compaction, manifest = self._compaction, self._compaction.manifest
        if manifest is not None and manifest.index > applied_index and manifest.bytes <= space_bytes:
            if self._is_offer_due(peer):
                self.offer(peer, self._core.replication.sequence)
        elif image_bytes <= space_bytes and self._core.last_applied > applied_index:
            compaction.start_if_idle()

    def _recently_served(self) -> Collection[str]:
        since = self._clock() - SERVED_S
        return {snapshot for snapshot, requested_at in self._served.values() if requested_at >= since}

    def on_fetch(self, peer: str, message: SnapshotFetch) -> None:
        """Sends a part. A chunk of the newest snapshot is verified with its first part, so that damage on
        this disk leads to a new snapshot, and not to endless retries."""
        newest = self._compaction.manifest
        self._served[peer] = _Served(message.snapshot, self._clock())
        if peer in self._offers:
            self._offers[peer].active_at = self._clock()

        def read() -> bytes:
            size = part_stream.PART_BYTES_MAX
            if message.offset or newest is None or newest.id != message.snapshot:
                return self._store.read_chunk(message.snapshot, message.chunk, message.offset, size)
            data = self._store.read_chunk(message.snapshot, message.chunk)
            check_chunk(newest.chunks[message.chunk], data)
            return data[:size]

        def respond(result: Any) -> None:
            # Empty data means that the snapshot is gone or corrupt here. A new offer will name another.
            data = b"" if isinstance(result, BaseException) else result
            if isinstance(result, BaseException) and not isinstance(result, SnapshotMissing):
                log.error(
                    "snapshot_read_failed node=%s snapshot=%s error=%s",
                    self._core.name,
                    message.snapshot,
                    result,
                )
                self._compaction.replace(message.snapshot)
            elif not data:
                self.forget_offer(peer)
            self._core.send(
                peer, SnapshotPart(message.snapshot, message.chunk, message.offset, data), AT_ONCE
            )

        self._ports.run("snapshot-read", read, respond)


class _Fetch:
    """One incoming snapshot. While `_busy` is set, a job in an executor thread owns the fetched data."""

    def __init__(self, catch_up: CatchUp, peer: str, manifest: Manifest) -> None:
        self._catch_up = catch_up
        self._ports = catch_up._ports
        self.peer = peer
        self.manifest = manifest
        self._receiver: DirectoryReceiver | None = None  # None until `begin` has opened it
        core = catch_up._core
        self.parts = part_stream.PartStream(
            manifest,
            lambda fetch: core.send(peer, fetch, AT_ONCE),
            core.clock,
            partial(core.round_trip_s, peer),
        )
        self._missing: list[int] = []  # the chunks that are not durable here
        self._unwritten: deque[_Chunk] = deque()  # those of them that have arrived, and wait for the disk
        self._resume_at = 0.0  # no part is requested before then
        self._read_began_at = 0.0  # of the latest read from the backup store
        self._busy = False
        self.discarded = False  # the old state is gone, so only this snapshot can replace it
        self._backup_store = catch_up._backup_store  # None after its first failure
        self._reading: object | None = None  # identifies the pending read from the backup store

    def begin(self) -> None:
        self._run(lambda: self._catch_up._store.receive(self.manifest), self._receiver_opened)

    def abandon(self) -> bool:
        """Cancels the transfer and removes its data. Returns False, doing nothing, while a job runs."""
        if self._busy:
            return False
        self._catch_up._ended(self)
        if self._receiver is not None:
            self._ports.run("snapshot", self._receiver.abort, lambda _: None)
        return True

    def tick(self) -> None:
        waited_s = self._catch_up._clock() - self._read_began_at
        if self._reading is not None and waited_s > STORE_WAIT_S:
            self._fall_back_to_leader(f"no response for {waited_s:.0f} s")
        self.parts.tick()
        self._request_parts()

    def on_part(self, part: SnapshotPart) -> None:
        try:
            data = self.parts.on_part(part)
        except SnapshotMissing:
            log.warning("snapshot_gone peer=%s snapshot=%s", self.peer, self.manifest.id)
            self._catch_up._ended(self)
            return
        if data is not None:
            self._unwritten.append(_Chunk(part.chunk, data))
            if not self._busy:
                self._next_step()
        self._request_parts()

    # --- steps --------------------------------------------------------------------------------------------

    def _receiver_opened(self, receiver: DirectoryReceiver) -> None:
        self._receiver = receiver
        self._missing = list(receiver.missing())
        if self._backup_store is None:
            self.parts.want(self._missing)
        self._next_step()

    def _next_step(self) -> None:
        """Starts the next job: writes a chunk that has arrived, fetches a missing one, or installs them
        all."""
        if self._unwritten:
            self._write_chunk(self._unwritten.popleft())
            self._request_parts()
        elif self._missing and self._backup_store is not None:
            self._read_from_store(self._backup_store, self._missing[0])
        elif self._missing:
            self._request_parts()
        elif self._catch_up._compaction.state_bytes < DISCARD_FIRST_BYTES:
            self._run(self._finish, self._finished)
        else:
            assert self._receiver is not None
            self._run(self._receiver.commit, self._committed)

    def _committed(self, _: object) -> None:
        self._busy = True  # our own snapshot, if one is being written, would keep the old state alive
        self._catch_up._compaction.suspend(lambda: self._catch_up._owner.handle(self._discard_and_load))

    def _discard_and_load(self) -> None:
        catch_up = self._catch_up
        if self.manifest.index <= catch_up._core.last_applied:  # a leader has sent the entries meanwhile
            catch_up._ended(self)
            catch_up._compaction.adopt_foreign(self.manifest)
            catch_up._compaction.resume()
            return
        self.discarded = True
        catch_up._owner.discard_state(lambda: self._run(self._load, self._finished))

    def _request_parts(self) -> None:
        if self.peer in self._catch_up._core.connected and self._catch_up._clock() >= self._resume_at:
            self.parts.request(sum(len(chunk.data) for chunk in self._unwritten))

    def _fall_back_to_leader(self, reason: object) -> None:
        log.info("snapshot_from_leader snapshot=%s store_said=%s", self.manifest.id, reason)
        self._busy, self._reading, self._backup_store = False, None, None
        self.parts.want(self._missing)
        self._request_parts()

    def _read_from_store(self, source: ChunkSource, number: int) -> None:
        self._busy, self._read_began_at = True, self._catch_up._clock()
        self._reading = reading = object()

        def done(result: Any) -> None:
            if self._reading is not reading:
                return  # the read has timed out
            if isinstance(result, BaseException):
                self._catch_up._owner.handle(lambda: self._fall_back_to_leader(result))
            else:
                self._busy, self._reading = False, None
                self._catch_up._owner.handle(lambda: self._write_chunk(_Chunk(number, result)))

        self._ports.run(STORE_WORKER, lambda: source.read_chunk(self.manifest.id, number), done)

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

        self._run(write, partial(self._chunk_written, chunk.number))

    def _chunk_written(self, number: int, is_intact: bool) -> None:
        if self._catch_up._fetch is not self:  # The sender has lost the snapshot meanwhile.
            return
        if is_intact:
            self._missing.remove(number)
        elif self._backup_store is not None:
            self._fall_back_to_leader(f"chunk {number} is corrupt")
        else:
            self._resume_at = self._catch_up._clock() + CORRUPT_RETRY_S
            self.parts.want((number,))
        self._next_step()

    def _finish(self) -> Machine:
        receiver = self._receiver
        assert receiver is not None
        receiver.commit()
        return self._load()

    def _load(self) -> Machine:
        return load_machine(self._catch_up._store, self.manifest.id)

    def _finished(self, machine: Machine) -> None:
        self._catch_up._loaded(self, machine)

    def _run(self, job: Callable[[], Any], on_done: Callable[[Any], None]) -> None:
        """Runs a job on the snapshot thread. A failure ends the transfer. If the old state is gone by then,
        it also stops the node, which has nothing left to serve."""
        self._busy = True

        def done(result: Any) -> None:
            self._busy = False
            if isinstance(result, Fatal) or (self.discarded and isinstance(result, BaseException)):
                self._catch_up._owner.fail(result)
            elif isinstance(result, BaseException):
                log.error("snapshot_fetch_failed snapshot=%s error=%s", self.manifest.id, result)
                self._catch_up._failure = _Failure(self.manifest.index, str(result))
                self._catch_up._ended(self)
            else:
                self._catch_up._owner.handle(lambda: on_done(result))

        self._ports.run("snapshot", job, done)
