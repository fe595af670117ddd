"""Brings the chunks of one snapshot onto a follower's disk, from where `catch_up.py` installs it. No I/O.

Each chunk is verified against the manifest while more parts arrive, and a corrupt one is fetched again.
Verified chunks stay on the disk, so an interrupted transfer resumes.

If the cluster has a backup store, the chunks come from there, to spare the leader the work. If the store
fails once or takes longer than `STORE_WAIT_S`, the leader sends the rest (`part_stream.py`).
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import Any, NamedTuple, Protocol

from raftkv.errors import SnapshotDamaged, SnapshotMissing
from raftkv.raft import part_stream
from raftkv.raft.core import Core
from raftkv.raft.durability_gate import AT_ONCE
from raftkv.raft.messages import SnapshotPart
from raftkv.raft.ports import Ports
from raftkv.snapshot.codec import Manifest
from raftkv.snapshot.directory import DirectoryReceiver, DirectoryStore

log = logging.getLogger("raftkv.snapshot")

CORRUPT_RETRY_S = 1.0  # A chunk that stays corrupt must not keep the link and the log busy.
STORE_WAIT_S = 20.0  # longer than any store's own timeouts
# Reads from the backup store have their own thread, because they can block until the store times out.
STORE_WORKER = "snapshot-store"


class ChunkSource(Protocol):
    """A store that may hold the snapshot that the leader offers, under the same ID."""

    def read_chunk(self, snapshot: str, number: int) -> bytes:
        """Returns the whole chunk, unverified. Blocks, and may raise any error of the store."""


class Installer(Protocol):
    """What a fetch needs from `CatchUp`, which documents these methods."""

    def run_job(self, fetch: Fetch, job: Callable[[], Any], on_done: Callable[[Any], None]) -> None: ...
    def install(self, fetch: Fetch, receiver: DirectoryReceiver) -> None: ...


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


class Fetch:
    """The transfer of the snapshot `manifest`, which `peer` has offered. `handle` is `Engine.handle`.

    Its fields change only on the event loop, so it needs no lock.
    """

    def __init__(
        self,
        peer: str,
        manifest: Manifest,
        *,
        installer: Installer,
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
