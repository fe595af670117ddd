"""Fetches the chunks of a snapshot from another member, with enough parts requested to fill the link. No I/O.

Each chunk is transferred in smaller *parts*. The member responds to requests in their order, and a connection
loses nothing while it lasts. So a part is lost only if a later one arrives first, and only then is it
requested again. If nothing arrives at all, the newest request is repeated as a probe, like TCP's tail loss
probe. Its response shows which parts are missing. If the member was merely slow, that has cost one part.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from itertools import takewhile
from typing import NamedTuple

from raftkv.errors import SnapshotMissing
from raftkv.raft.core.flow_control import LinkWindow
from raftkv.raft.messages import SnapshotFetch, SnapshotPart
from raftkv.storage.snapshot.codec import Manifest

# Every part but the last of its chunk has this size. All releases agree on it, so requests don't name it.
PART_BYTES_MAX = 256 << 10
QUEUE_S = 0.2  # Parts may queue for this long, so that a short stall at either end leaves the link busy.
# The silence before a probe doubles from the first value to the second.
PROBE_S_MIN = 1.0
PROBE_S_MAX = 8.0


class _Part(NamedTuple):
    chunk: int
    offset: int


class _Request(NamedTuple):
    sent_at: float
    queue_bytes: int  # what had been requested and had not arrived, including this part


class PartStream:
    """Each part of an incomplete chunk is in exactly one of `_wanted`, `_requested` and `_arrived`."""

    def __init__(
        self,
        manifest: Manifest,
        send: Callable[[SnapshotFetch], None],
        clock: Callable[[], float],
        round_trip_s: Callable[[], float],
    ) -> None:
        self._manifest = manifest
        self._send = send
        self._clock = clock
        self._window = LinkWindow(2 * PART_BYTES_MAX, QUEUE_S, round_trip_s)
        self._wanted: deque[_Part] = deque()
        self._requested: dict[_Part, _Request] = {}  # oldest first
        self._requested_bytes = 0
        self._arrived: dict[_Part, bytes] = {}
        self._probe_s = PROBE_S_MIN  # the silence that is tolerated now
        self._probe_at = math.inf  # when it ends; each request and each arrival postpones that

    def want(self, chunks: Iterable[int]) -> None:
        self._wanted.extend(part for chunk in chunks for part in self._parts_of(chunk))

    def request(self, unwritten_bytes: int) -> None:
        """Fills the window. `unwritten_bytes` have arrived, but still wait in memory for the disk."""
        window = self._window
        while self._wanted and self._requested_bytes < min(window.bytes, window.bytes_max - unwritten_bytes):
            part = self._wanted.popleft()
            self._requested_bytes += self._size_of(part)
            self._requested[part] = _Request(self._clock(), self._requested_bytes)
            self._ask_for(part)

    def on_part(self, message: SnapshotPart) -> bytes | None:
        """Returns the part's chunk if that is complete now. Raises SnapshotMissing if the member lacks it."""
        part, now = _Part(message.chunk, message.offset), self._clock()
        if message.snapshot != self._manifest.id or part not in self._requested:
            return None  # The response to a needless probe, or one for an earlier transfer.
        if len(message.data) != self._size_of(part):
            raise SnapshotMissing(f"the sender no longer has the snapshot {message.snapshot}")
        # Responses keep their order, so every earlier request that is still open was lost.
        overtaken = list(takewhile(lambda each: each != part, self._requested))
        for lost in overtaken:
            self._end_request(lost)
            self._wanted.appendleft(lost)
        request = self._end_request(part)
        self._window.delivered(request.queue_bytes, now - request.sent_at)
        self._probe_at = now + self._probe_s
        self._arrived[part] = message.data
        parts = self._parts_of(part.chunk)
        if all(each in self._arrived for each in parts):
            return b"".join(map(self._arrived.pop, parts))
        return None

    def bytes_arrived(self) -> None:
        """A long message from the member is arriving. It may be a part, or the parts may be behind it."""
        self._probe_at = max(self._probe_at, self._clock() + PROBE_S_MIN)

    def tick(self) -> None:
        if self._requested and self._clock() >= self._probe_at:
            self._probe_s = min(2 * self._probe_s, PROBE_S_MAX)
            self._ask_for(next(reversed(self._requested)))

    def reconnected(self) -> None:
        """Resets the probe's backoff, because the lost connection explains why nothing has arrived."""
        self._probe_s = PROBE_S_MIN
        self._probe_at = min(self._probe_at, self._clock() + PROBE_S_MIN)

    def _ask_for(self, part: _Part) -> None:
        self._probe_at = self._clock() + self._probe_s
        self._send(SnapshotFetch(self._manifest.id, part.chunk, part.offset))

    def _end_request(self, part: _Part) -> _Request:
        self._requested_bytes -= self._size_of(part)
        return self._requested.pop(part)

    def _parts_of(self, chunk: int) -> list[_Part]:
        offsets = range(0, self._manifest.chunks[chunk].bytes, PART_BYTES_MAX)
        return [_Part(chunk, offset) for offset in offsets]

    def _size_of(self, part: _Part) -> int:
        return min(PART_BYTES_MAX, self._manifest.chunks[part.chunk].bytes - part.offset)
