"""The leader's side of a snapshot transfer; `catch_up.py` shows the messages. No I/O.

The follower drives the transfer, so the leader keeps no position in it. It only repeats its offer until the
follower reacts, responds to each request for a part, and tells `LocalSnapshots` not to delete the snapshot
meanwhile.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from functools import partial

from raftkv.errors import SnapshotMissing
from raftkv.raft import part_stream
from raftkv.raft.compaction import Compaction
from raftkv.raft.core import Core
from raftkv.raft.durability_gate import AT_ONCE
from raftkv.raft.local_snapshots import LocalSnapshots
from raftkv.raft.messages import FitnessReport, Heartbeat, SnapshotFetch, SnapshotOffer, SnapshotPart
from raftkv.raft.ports import Ports
from raftkv.snapshot.codec import Manifest, check_chunk

log = logging.getLogger("raftkv.snapshot")

# The delay between offers doubles from the first value to the second. It starts short because the follower
# may just have been busy, and grows because large manifests would saturate a slow link.
OFFER_RETRY_S_MIN = 0.1
OFFER_RETRY_S_MAX = 2.0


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

    def rescue_if_full(self, peer: str, report: FitnessReport, image_bytes: int) -> None:
        """Offers a snapshot to a follower that reports a disk too full for the log, if one fits there.

        With it, the follower skips the values that were written and deleted since it stopped. If only a new
        snapshot would fit, whose size is at most `image_bytes`, that is taken first.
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
