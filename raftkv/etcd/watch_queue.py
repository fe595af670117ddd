"""The responses of one watch stream (`watching.py`) that its client has not received yet.

All watches of the stream share the queue, so the client gets their responses in the order in which they were
added. The queue never refuses a response. Its callers bound the memory that a client holds when it stops
reading: watches pause while it `is_full`, a gRPC stream calls `wait_for_room` after each request, and
progress messages are dropped.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from typing import Final

from raftkv.errors import RaftkvError
from raftkv.etcd.conversions import header
from raftkv.etcd.encoding import Piece, split_events
from raftkv.etcd.errors import COMPACTED, grpc_status
from raftkv.etcd.messages_pb2 import WatchResponse
from raftkv.etcd.responses import header_field
from raftkv.service.kv_service import KVService

QUEUED_RESPONSES_MAX: Final = 100  # beyond this, the stream's requests and watches wait for the client
QUEUED_BYTES_MAX: Final = 64 << 10
FRAGMENT_BYTES: Final = 1 << 20
ALL_WATCHES: Final = -1  # the watch id in the progress of the whole stream, and of a rejected watch
_IS_FRAGMENT: Final = WatchResponse(fragment=True).SerializeToString()


class WatchQueue:
    """Encodes each kind of `WatchResponse`, and keeps it until it is sent. Adding one sets `added`."""

    def __init__(self, service: KVService, added: asyncio.Event) -> None:
        self._service = service
        self._added = added
        # Encoded responses, and their events. They are joined only when sent, since watches share events.
        self._queue: deque[tuple[bytes, Piece]] = deque()
        self._event_bytes = 0  # of all events in the queue
        self._room = asyncio.Event()  # wakes `wait_for_room`

    def __len__(self) -> int:
        return len(self._queue)

    def is_full(self) -> bool:
        return self._event_bytes >= QUEUED_BYTES_MAX or len(self._queue) >= QUEUED_RESPONSES_MAX

    async def wait_for_room(self) -> None:
        """Returns once there is room for a response without events. See `offer_room`."""
        if len(self._queue) >= QUEUED_RESPONSES_MAX:
            self._room.clear()
            await self._room.wait()
            await asyncio.sleep(0)

    def offer_room(self) -> None:
        """Call it when the queue is drained, and the stream goes on."""
        self._room.set()

    def drain(self) -> Iterator[bytes]:
        """Yields responses until none is left. Each counts as queued until the caller asks for the next."""
        while self._queue:
            response, events = self._queue[0]
            yield response + events
            self._queue.popleft()
            self._event_bytes -= len(events)

    @property
    def has_more(self) -> bool:
        """Whether another response is ready, after the one that `drain` has just yielded."""
        return len(self._queue) > 1

    def add_created(self, watch_id: int) -> None:
        self._add(WatchResponse(header=header(self._service), watch_id=watch_id, created=True))

    def add_rejected(self, error: RaftkvError) -> None:
        """etcd reports a rejected watch as one that was created and cancelled at once."""
        self._add(
            WatchResponse(
                header=header(self._service),
                watch_id=ALL_WATCHES,
                created=True,
                canceled=True,
                cancel_reason=grpc_status(error.code, str(error)).message,
            )
        )

    def add_events(self, id_field: bytes, revision: int, events: Piece, *, may_split: bool) -> None:
        """Adds one response for the watch with this encoded id, or several if it is large and `may_split`.
        Then all but the last are marked as fragments."""
        response = header_field(self._service, revision) + id_field
        if may_split and len(events) > FRAGMENT_BYTES:
            *fragments, events = split_events(events, FRAGMENT_BYTES)
            for fragment in fragments:
                self._enqueue(response + _IS_FRAGMENT, fragment)
        self._enqueue(response, events)

    def add_progress(self, watch_id: int, revision: int) -> None:
        self._add(WatchResponse(header=header(self._service, revision), watch_id=watch_id))

    def add_cancelled(self, watch_id: int, reason: str = "") -> None:
        self._add(
            WatchResponse(
                header=header(self._service), watch_id=watch_id, canceled=True, cancel_reason=reason
            )
        )

    def add_compacted(self, watch_id: int, position: int) -> None:
        """Reports that the history lacks the changes after `position`, and names the first revision that a
        watch can start from. For a position inside the gap that a restore has left, that is after the gap."""
        history = self._service.machine.history
        gap_end = max((gap.after for gap in history.gaps if gap.before < position < gap.after), default=0)
        self._add(
            WatchResponse(
                header=header(self._service),
                watch_id=watch_id,
                canceled=True,
                compact_revision=max(gap_end, history.floor) + 1,
                cancel_reason=COMPACTED,
            )
        )

    def _add(self, response: WatchResponse) -> None:
        self._enqueue(response.SerializeToString(), b"")

    def _enqueue(self, response: bytes, events: Piece) -> None:
        self._queue.append((response, events))
        self._event_bytes += len(events)
        self._added.set()
