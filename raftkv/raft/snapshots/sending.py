"""How a leader serves a follower that needs entries which have left its memory. No I/O.

It sends them from the journal if that still has them (`LogCatchUp`). With a large state, the journal is far
longer than the log in memory (`retention.py`). Reading from it spares a snapshot for a follower that was away
for a while. It also lets a follower that does need a snapshot catch up afterwards, although the cluster kept
writing during the transfer.

Otherwise it offers a snapshot (`SnapshotSender`); `receiving.py` shows the messages. The follower drives that
transfer, so the leader keeps no position in it. It only repeats its offer until the follower reacts, responds
to each request for a part, and tells `LocalSnapshots` not to delete the snapshot meanwhile.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from raftkv.errors import SnapshotMissing
from raftkv.raft.core.core import Core
from raftkv.raft.core.flow_control import PROBE
from raftkv.raft.core.pysyncobj_adapter import APPEND_BYTES_MAX
from raftkv.raft.messages import AT_ONCE, HealthReport, Heartbeat, SnapshotFetch, SnapshotOffer, SnapshotPart
from raftkv.raft.ports import Ports
from raftkv.raft.snapshots import part_stream
from raftkv.raft.snapshots.compaction import Compaction
from raftkv.raft.snapshots.retention import LocalSnapshots
from raftkv.storage.journal.reader import Cursor, EntriesRead
from raftkv.storage.journal.wal import Wal
from raftkv.storage.snapshot.codec import Manifest, check_chunk

log = logging.getLogger("raftkv.snapshot")
raft_log = logging.getLogger("raftkv.raft")

# The delay between offers doubles from the first value to the second. It starts short because the follower
# may just have been busy, and grows because large manifests would saturate a slow link.
OFFER_RETRY_S_MIN = 0.1
OFFER_RETRY_S_MAX = 2.0


class LogCatchUp:
    """Sends a follower ordinary entries, which it reads from the journal. `handle` runs a callback as an
    input of the engine."""

    def __init__(
        self, core: Core, wal: Wal, ports: Ports, handle: Callable[[Callable[[], None]], None]
    ) -> None:
        self._core = core
        self._wal = wal
        self._ports = ports
        self._handle = handle
        self._reading: set[str] = set()  # the peers for which a read is running, at most one each
        self._cursors: dict[str, Cursor] = {}  # where the last read for each peer ended

    def replicate(self, peer: str) -> bool:
        """Sends `peer` a heartbeat now, and entries once they are read. Returns False, and sends nothing, if
        the journal no longer has them."""
        prev_term = self._prev_term(peer)
        if prev_term is None:
            return False
        self._core.replication.send_entries(peer, prev_term, [])
        self._read(peer)
        return True

    def _prev_term(self, peer: str) -> int | None:
        """Returns the term of the entry before the peer's next one, or None unless that is only on disk."""
        return self._wal.memory.evicted_term(self._core.next_index[peer] - 1)

    def _read(self, peer: str) -> None:
        """Starts reading the peer's next entries, unless the leader is still probing for the end of its log,
        or too many bytes are in flight to it.
        """
        progress, index = self._core.replication.progress[peer], self._core.next_index[peer]
        if peer in self._reading or progress.state is PROBE or not progress.window_open:
            return
        self._reading.add(peer)
        bytes_max = min(APPEND_BYTES_MAX, progress.window.bytes)
        self._ports.run(
            "snapshot-read",
            self._wal.evicted_reader(index, bytes_max, self._cursors.get(peer)),
            lambda result: self._handle(lambda: self._send(peer, index, result)),
        )

    def _send(self, peer: str, index: int, result: EntriesRead | BaseException) -> None:
        """Sends what was read from `index` on, unless the role or the peer's position has changed
        meanwhile."""
        core = self._core
        self._reading.remove(peer)
        if not core.is_leader or peer not in core.replication.progress or core.next_index[peer] != index:
            return
        prev_term = self._prev_term(peer)
        if prev_term is None:  # a snapshot has replaced these entries meanwhile
            return
        if isinstance(result, BaseException):
            raft_log.error("journal_read_failed node=%s index=%d error=%s", core.name, index, result)
            self._wal.memory.forget_evicted()  # so the follower gets a fresh snapshot
            return
        self._cursors[peer] = result.cursor
        core.replication.send_entries(peer, prev_term, result.entries)
        if self._prev_term(peer) is not None:
            self._read(peer)


@dataclass(slots=True)
class _Offer:
    """The latest offer to a peer. The next one is due `delay_s` after `active_at`."""

    sequence: int
    active_at: float  # when it was last known to be on its way, or the peer last requested a part
    delay_s: float


class SnapshotSender:
    """Offers this member's snapshots to its followers, and sends them the parts that they request."""

    def __init__(self, core: Core, compaction: Compaction, snapshots: LocalSnapshots, ports: Ports) -> None:
        self._core = core
        self._compaction = compaction
        self._snapshots = snapshots
        self._ports = ports
        self._clock = core.clock
        self._offers: dict[str, _Offer] = {}  # by peer

    def offer(self, peer: str, sequence: int) -> None:
        """Offers `peer` the snapshot or, if the next offer is not due yet, sends it a heartbeat."""
        core, last = self._core, self._offers.get(peer)
        manifest = self._compaction.prepare_offer()
        if last is not None and core.replication.progress[peer].echoed < last.sequence:
            last.active_at = self._clock()  # The offer has not arrived yet, so its delay has not begun.
        if manifest is None or not self._is_offer_due(peer):
            core.send(peer, Heartbeat(core.term, sequence), AT_ONCE)
        else:
            delay_s = OFFER_RETRY_S_MIN if last is None else min(2 * last.delay_s, OFFER_RETRY_S_MAX)
            self._offers[peer] = _Offer(sequence, self._clock(), delay_s)
            self._snapshots.note_offer(peer)
            core.send(peer, SnapshotOffer(core.term, sequence, manifest), AT_ONCE)

    def _is_offer_due(self, peer: str) -> bool:
        last = self._offers.get(peer)
        return last is None or self._clock() >= last.active_at + last.delay_s

    def forget_offer(self, peer: str) -> None:
        """Allows the next offer at once, because the last one was lost or has been used."""
        self._offers.pop(peer, None)

    def installed_by(self, peer: str) -> None:
        self.forget_offer(peer)
        self._snapshots.end_fetch(peer)

    def offer_if_disk_full(self, peer: str, report: HealthReport, image_bytes: int) -> None:
        """Offers a snapshot to a follower that reports a disk too full for the log, if one fits there.

        A snapshot can be smaller than the missing log, because it omits overwritten and deleted values. If
        only a new snapshot would fit, whose size is at most `image_bytes`, that is taken first.
        """
        applied_index, space_bytes = report.applied_index, report.space_bytes
        if space_bytes is None or not self._core.is_leader or peer not in self._core.members.peers:
            return
        compaction, manifest = self._compaction, self._compaction.manifest
        if manifest is not None and manifest.index > applied_index and manifest.bytes <= space_bytes:
            if self._is_offer_due(peer):
                self.offer(peer, self._core.replication.sequence)
        elif image_bytes <= space_bytes and self._core.last_applied > applied_index:
            compaction.start_if_useful()
            compaction.hurry()

    def on_fetch(self, peer: str, message: SnapshotFetch) -> None:
        """Reads the requested part on an executor thread, and then sends it."""
        self._snapshots.note_fetch(peer, message.snapshot)
        if peer in self._offers:
            self._offers[peer].active_at = self._clock()
        read = partial(self._read_part, message, self._compaction.manifest)
        self._ports.run("snapshot-read", read, partial(self._send_part, peer, message))

    def _read_part(self, request: SnapshotFetch, newest: Manifest | None) -> bytes:
        """Blocks. A chunk of the newest snapshot is verified with its first part, so that damage on this disk
        leads to a new snapshot, and not to endless retries."""
        size = part_stream.PART_BYTES_MAX
        if request.offset > 0 or newest is None or newest.id != request.snapshot:
            return self._snapshots.store.read_chunk(request.snapshot, request.chunk, request.offset, size)
        data = self._snapshots.store.read_chunk(request.snapshot, request.chunk)
        check_chunk(newest.chunks[request.chunk], data)
        return data[:size]

    def _send_part(self, peer: str, request: SnapshotFetch, result: bytes | BaseException) -> None:
        """An empty part tells the follower that the snapshot is gone or corrupt. A new offer follows."""
        core = self._core
        data = b"" if isinstance(result, BaseException) else result
        if isinstance(result, BaseException) and not isinstance(result, SnapshotMissing):
            log.error(
                "snapshot_read_failed node=%s snapshot=%s error=%s", core.name, request.snapshot, result
            )
            self._compaction.replace(request.snapshot)
        elif not data:
            self.forget_offer(peer)
        core.send(peer, SnapshotPart(request.snapshot, request.chunk, request.offset, data), AT_ONCE)
