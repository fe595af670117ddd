"""The leader's side of a snapshot transfer; `catch_up.py` shows the messages. No I/O.

The follower drives the transfer, so the leader keeps no position in it. It only repeats its offer until the
follower reacts, responds to each request for a part, and remembers which snapshots are being fetched, so that
compaction keeps them.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from raftkv.errors import SnapshotMissing
from raftkv.raft import part_stream
from raftkv.raft.compaction import Compaction
from raftkv.raft.core import Core
from raftkv.raft.durability_gate import AT_ONCE
from raftkv.raft.messages import Heartbeat, SnapshotFetch, SnapshotOffer, SnapshotPart
from raftkv.raft.ports import Ports
from raftkv.snapshot.codec import Manifest, check_chunk
from raftkv.snapshot.directory import DirectoryStore

log = logging.getLogger("raftkv.snapshot")

# The delay between offers doubles from the first value to the second. It starts short because the follower
# may just have been busy, and grows because large manifests would saturate a slow link.
OFFER_RETRY_S_MIN = 0.1
OFFER_RETRY_S_MAX = 2.0
# The leader keeps a snapshot for this long after a follower last requested a part of it. A follower does so
# every few seconds, unless its connection or its disk is in trouble.
SERVED_S = 60.0


@dataclass(slots=True)
class _Offer:
    """The latest offer to a peer. The next one is due `delay_s` after `active_at`."""

    sequence: int
    active_at: float  # when it was last known to be on its way, or the peer last requested a part
    delay_s: float


class _Served(NamedTuple):
    snapshot: str
    requested_at: float


class SnapshotSender:
    def __init__(self, core: Core, compaction: Compaction, store: DirectoryStore, ports: Ports) -> None:
        self._core = core
        self._compaction = compaction
        self._store = store
        self._ports = ports
        self._clock = core.clock
        self._offers: dict[str, _Offer] = {}  # by peer
        self._served: dict[str, _Served] = {}  # what each peer has requested last

    def offer(self, peer: str, sequence: int) -> None:
        """Offers `peer` the snapshot or, if the next offer is not due yet, sends it a heartbeat."""
        core, last = self._core, self._offers.get(peer)
        manifest = self._compaction.manifest_to_offer()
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
        self._served.pop(peer, None)

    def rescue(self, peer: str, applied_index: int, space_bytes: int, image_bytes: int) -> None:
        """Offers a snapshot to a follower whose disk is too full for the log, if one fits in `space_bytes`.
        With it, the follower skips the values that were deleted after its `applied_index`. If only a new
        snapshot would do, whose size is at most `image_bytes`, that is taken first."""
        compaction, manifest = self._compaction, self._compaction.manifest
        if manifest is not None and manifest.index > applied_index and manifest.bytes <= space_bytes:
            if self._is_offer_due(peer):
                self.offer(peer, self._core.replication.sequence)
        elif image_bytes <= space_bytes and self._core.last_applied > applied_index:
            compaction.start_if_idle()

    def recently_served(self) -> Collection[str]:
        """Returns the IDs of the snapshots that a follower may still be fetching."""
        since = self._clock() - SERVED_S
        return {snapshot for snapshot, requested_at in self._served.values() if requested_at >= since}

    def on_fetch(self, peer: str, message: SnapshotFetch) -> None:
        """Reads the requested part on an executor thread, and then sends it."""
        self._served[peer] = _Served(message.snapshot, self._clock())
        if peer in self._offers:
            self._offers[peer].active_at = self._clock()
        read = partial(self._read_part, message, self._compaction.manifest)
        self._ports.run("snapshot-read", read, partial(self._send_part, peer, message))

    def _read_part(self, request: SnapshotFetch, newest: Manifest | None) -> bytes:
        """Blocks. A chunk of the newest snapshot is verified with its first part, so that damage on this disk
        leads to a new snapshot, and not to endless retries."""
        size = part_stream.PART_BYTES_MAX
        if request.offset > 0 or newest is None or newest.id != request.snapshot:
            return self._store.read_chunk(request.snapshot, request.chunk, request.offset, size)
        data = self._store.read_chunk(request.snapshot, request.chunk)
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
