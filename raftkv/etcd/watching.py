"""etcd's `Watch`: the watches of one bidirectional stream.

Requests create and cancel watches. Each watch is a watcher of `service/watches.py`, which decides when it
takes events and when it reports progress. All responses pass through one queue, so progress never overtakes
an event. While that queue is full, the watches take nothing and keep only their positions.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from itertools import islice
from typing import Final

from raftkv.access.guard import Superseded
from raftkv.errors import (
    Compacted,
    Draining,
    Forbidden,
    NoLeader,
    Overloaded,
    RaftkvError,
    ValueLost,
    ValueNotInline,
)
from raftkv.etcd.conversions import compacted, header
from raftkv.etcd.encoding import Piece, split_events, watch_event
from raftkv.etcd.errors import (
    COMPACTED,
    CREDENTIALS_CHANGED,
    DUPLICATE_WATCH,
    EMPTY_WATCH,
    STALE_MEMBER,
    Refused,
    grpc_status,
)
from raftkv.etcd.messages_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from raftkv.etcd.ranges import bounds
from raftkv.etcd.responses import header_field
from raftkv.kv.history import Change, is_gone
from raftkv.kv.operations import GetRange
from raftkv.kv.record import Record
from raftkv.service.feeds import Feed, Range, Revision, Taken
from raftkv.service.kv_service import KVService
from raftkv.service.past import check_kept
from raftkv.values.resolver import records_of

RECHECK_S: Final = 1.0  # how often an idle stream checks that its caller is still there and still authorized
QUEUED_RESPONSES_MAX: Final = 100  # beyond this, the stream's requests and watches wait for the client
QUEUED_BYTES_MAX: Final = 64 << 10
WATCHES_PER_SLOT: Final = 32  # this many watches take as much memory as a connection
FRAGMENT_BYTES: Final = 1 << 20
ALL_WATCHES: Final = -1  # the watch id of a response that is about the whole stream
_IS_FRAGMENT: Final = WatchResponse(fragment=True).SerializeToString()


@dataclass(frozen=True, slots=True)
class Form:
    """Which events a watch wants. Events of the revision `compacted` have no `prev_kv`, because etcd has
    dropped the previous values by then."""

    previous: bool
    puts: bool
    deletes: bool
    compacted: int = 0

    def encode(self, changes: Sequence[Change]) -> bytes:
        previous = self.previous and changes[0].revision != self.compacted
        matching = (change for change in changes if (self.deletes if is_gone(change.new) else self.puts))
        return b"".join([watch_event(change, previous=previous) for change in matching])

    def records(self, change: Change) -> tuple[Record, ...]:
        if not (self.deletes if is_gone(change.new) else self.puts):
            return ()
        return records_of(change, previous=self.previous and change.revision != self.compacted)

    def changes(self, revisions: Sequence[Revision]) -> bytes:
        """Returns a `WatchResponse` that has only events. Each watch puts its own header in front."""
        return b"".join([part for _, parts in revisions for part in parts])


class Watch:
    """One watch of a stream. It implements `service.feeds.Watcher`."""

    __slots__ = (
        "_stream",
        "feed",
        "fragment",
        "id",
        "id_field",
        "position",
        "progress_notify",
        "start_revision",
    )

    feed: Feed

    def __init__(self, stream: WatchStream, id: int, position: int, message: WatchCreateRequest) -> None:
        self.id = id
        self.id_field = WatchResponse(watch_id=id).SerializeToString()
        self.position = position
        self.start_revision = message.start_revision
        self.progress_notify = message.progress_notify
        self.fragment = message.fragment
        self._stream = stream

    def take(self, *, last: bool) -> Taken:
        return self._stream.take(self)

    def progress(self, revision: int) -> None:
        # A client resumes after the last revision that it received, which must not lie before its start.
        if self.progress_notify and revision >= self.start_revision:
            self._stream.send_progress(self.id, revision)

    def fail(self, error: RaftkvError) -> None:
        if isinstance(error, ValueLost):  # resuming would not help, and the stream's other watches are fine
            self._stream.cancel(self, error)
        else:
            self._stream.fail(error)


class _State(Enum):
    NEW = auto()  # Its watches don't start yet, because only `responses` would end them.
    RESPONDING = auto()  # `responses` runs, and each watch has a feed.
    CLOSED = auto()  # `responses` has ended, and with it all watches.


class WatchStream:
    """Pass the stream's requests to `handle`, and send what `responses` yields.

    `permit` raises if the caller may not read a range, and `recheck_token` if its token is no longer valid.
    `reserve_slots(slots)` reserves connection slots for the stream. `wants_leader` is etcd's `hasleader`.
    """

    def __init__(
        self,
        service: KVService,
        permit: Callable[[GetRange], None],
        recheck_token: Callable[[], None],
        *,
        reserve_slots: Callable[[int], bool] = lambda slots: True,
        wants_leader: bool = False,
    ) -> None:
        self._service = service
        self._permit = permit
        self._recheck_token = recheck_token
        self._reserve_slots = reserve_slots
        self._wants_leader = wants_leader
        self._watches: dict[int, Watch] = {}
        self._state = _State.NEW
        self._unstarted: dict[Watch, tuple[Range, Form]] = {}  # all watches while NEW, and none afterwards
        self._next_id = 0
        # Encoded responses, and their events. They are joined only when sent, since watches share events.
        self._queue: deque[tuple[bytes, Piece]] = deque()
        self._queued_bytes = 0  # of the events in the queue
        self._blocked: dict[Watch, None] = {}  # by the full queue
        self._drained = asyncio.Event()  # wakes `wait_for_room`
        self._woken = asyncio.Event()  # wakes `responses`
        self._progress_requested = False  # until all watches have caught up
        self._error: RaftkvError | None = None  # ends `responses` once the queue is empty

    def handle(self, message: WatchRequest) -> None:
        if self._error is not None or self._state is _State.CLOSED:
            return
        match message.WhichOneof("request_union"):
            case "create_request":
                self._create(message.create_request)
            case "cancel_request":
                self._cancel(message.cancel_request.watch_id)
            case "progress_request":
                self._progress_requested = True
                self._woken.set()

    async def wait_for_room(self) -> None:
        """Returns once the queue has room for the response to another request."""
        if len(self._queue) >= QUEUED_RESPONSES_MAX:
            self._drained.clear()
            await self._drained.wait()
            await asyncio.sleep(0)

    def end(self, error: RaftkvError) -> None:
        """Ends `responses` with the error, after what is queued."""
        self._error = error
        self._woken.set()

    def _create(self, message: WatchCreateRequest) -> None:
        service = self._service
        created = WatchResponse(header=header(service), created=True)
        try:
            keys = self._admit(message)
        except Superseded as error:  # cancelling the watch would be final
            self.end(error)
            return
        except RaftkvError as error:
            created.canceled = True
            created.cancel_reason = grpc_status(error.code, str(error)).message
            created.watch_id = ALL_WATCHES
            self._send(created)
            return
        service.make_history_last()
        created.watch_id = message.watch_id or self._free_id()
        self._send(created)
        machine = service.machine
        start = message.start_revision
        watch = Watch(self, created.watch_id, self._first_position(start), message)
        if not machine.history.has(watch.position):
            self._send_compacted(watch)
            return
        form = Form(
            previous=message.prev_kv,
            puts=WatchCreateRequest.NOPUT not in message.filters,
            deletes=WatchCreateRequest.NODELETE not in message.filters,
            compacted=start if start == compacted(machine) else 0,
        )
        self._watches[watch.id] = watch
        if self._state is _State.RESPONDING:
            self._start(watch, keys, form)
        else:
            self._unstarted[watch] = keys, form

    def _first_position(self, start: int) -> int:
        """Returns the revision after which a watch's events begin. A `start` of 0 means from now on."""
        machine = self._service.machine
        history = machine.history
        if any(start == first for _, first in history.gaps):  # A restore began here, and changed no key.
            return start
        position = start - 1 if start else machine.revision
        # If nothing was compacted, an earlier start has missed nothing.
        return max(position, history.floor) if history.is_whole else position

    def _start(self, watch: Watch, keys: Range, form: Form) -> None:
        watch.feed = self._service.watches.follow(watch, (keys,), form)

    def _admit(self, message: WatchCreateRequest) -> Range:
        """Returns the range to watch, or raises the reason for rejecting the watch."""
        if message.start_revision < 0:
            raise Refused(COMPACTED)
        start, end = bounds(message.key or b"\0", message.range_end)
        if end is not None and start >= end:
            raise Refused(EMPTY_WATCH)
        if message.watch_id and message.watch_id in self._watches:
            raise Refused(DUPLICATE_WATCH)
        self._permit(GetRange(start, end, limit=1, bytes_max=1))
        check_kept(self._service.machine)
        if not self._reserve_slots(1 + len(self._watches) // WATCHES_PER_SLOT):
            raise Overloaded("too many connections and watches are open")
        return start, end

    def _free_id(self) -> int:
        """Never reuses an id, because responses for a cancelled watch may still be in flight."""
        while self._next_id in self._watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _cancel(self, watch_id: int) -> None:
        watch = self._watches.get(watch_id)
        if watch is not None:
            self._leave(watch)
            self._send(WatchResponse(header=header(self._service), watch_id=watch_id, canceled=True))

    def _leave(self, watch: Watch) -> None:
        del self._watches[watch.id]
        self._blocked.pop(watch, None)
        if self._state is not _State.NEW:
            self._service.watches.leave(watch.feed, watch)
        else:
            del self._unstarted[watch]

    def take(self, watch: Watch) -> Taken:
        """See `Watcher.take`."""
        if self._watches.get(watch.id) is not watch:
            return Taken.NOT_READING
        self._woken.set()
        if self._is_full() and not watch.feed.is_caught_up(watch.position):
            self._blocked[watch] = None
            return Taken.NOT_READING
        try:
            batch = watch.feed.after(watch.position)
        except Compacted:
            self._leave(watch)
            self._send_compacted(watch)
            return Taken.NOT_READING
        except ValueNotInline as error:
            self.cancel(watch, error)
            return Taken.NOT_READING
        watch.position = batch.position
        if batch.message:
            self._send_events(watch, batch.message)
        return Taken.CAUGHT_UP if watch.feed.is_caught_up(batch.position) else Taken.MORE

    def cancel(self, watch: Watch, error: RaftkvError) -> None:
        self._leave(watch)
        at = header(self._service)
        self._send(WatchResponse(header=at, watch_id=watch.id, canceled=True, cancel_reason=str(error)))

    def send_progress(self, watch_id: int, revision: int) -> None:
        if len(self._queue) <= len(self._watches):  # a client that does not read must not grow the queue
            self._send(WatchResponse(header=header(self._service, revision), watch_id=watch_id))

    def fail(self, error: RaftkvError) -> None:
        # etcd's Go client gives up on "no leader", and resumes the watch after any other UNAVAILABLE.
        self.end(error if self._wants_leader else Refused(STALE_MEMBER))

    async def responses(self) -> AsyncGenerator[bytes, None]:
        """Yields encoded `WatchResponse` messages. It only ends with an error, because etcd's clients do not
        resume a stream that has ended with OK.

        Raises if the node is about to stop or is cut off, a request is malformed, or the caller's token is no
        longer valid."""
        self._state = _State.RESPONDING
        unstarted, self._unstarted = self._unstarted, {}
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def recheck() -> None:
            """A timeout for each wait would cost more than sending a response."""
            nonlocal timer
            timer = loop.call_later(RECHECK_S, recheck)
            self._woken.set()

        timer = loop.call_later(RECHECK_S, recheck)
        try:
            for watch, (keys, form) in unstarted.items():
                self._start(watch, keys, form)
            while True:
                self._woken.clear()
                self._recheck_token()
                while self._queue:
                    response, events = self._queue[0]
                    yield response + events
                    self._recheck_token()
                    self._queue.popleft()
                    self._queued_bytes -= len(events)
                    del events  # it may be large
                if self._error is not None:
                    raise self._error
                if self._service.watches.closing and self._has_caught_up():
                    raise Draining("this node is shutting down; resume the watch on another node")
                if self._wants_leader and not self._watches and not self._service.consensus.expects_leader:
                    raise NoLeader("the stream requires a leader")  # a watch would have ended the stream
                self._unblock()
                if self._progress_requested:
                    self._report_progress()
                await self._woken.wait()
        except Superseded as error:
            # After UNAVAILABLE, clients sign in again and resume. After UNAUTHENTICATED, they give up.
            with suppress(Forbidden):
                for watch in self._watches.values():
                    error.successor.check_between("read", *watch.feed.ranges[0])
                raise Refused(CREDENTIALS_CHANGED) from error
            raise
        finally:
            timer.cancel()
            self._state = _State.CLOSED
            for watch in list(self._watches.values()):
                self._leave(watch)

    @property
    def has_more(self) -> bool:
        """Whether another response follows at once the one that `responses` has just yielded."""
        return len(self._queue) > 1

    def _send(self, response: WatchResponse) -> None:
        self._enqueue(response.SerializeToString(), b"")

    def _send_events(self, watch: Watch, events: Piece) -> None:
        """Sends one message, or several if the watch wants fragments. The last is not marked as one."""
        response = header_field(self._service, watch.position) + watch.id_field
        if watch.fragment and len(events) > FRAGMENT_BYTES:
            *fragments, events = split_events(events, FRAGMENT_BYTES)
            for fragment in fragments:
                self._enqueue(response + _IS_FRAGMENT, fragment)
        self._enqueue(response, events)

    def _enqueue(self, response: bytes, events: Piece) -> None:
        self._queue.append((response, events))
        self._queued_bytes += len(events)
        self._woken.set()

    def _send_compacted(self, watch: Watch) -> None:
        """`compact_revision` is the first revision that a watch can start from. For a watch inside the gap
        that a restore has left, that is after the gap."""
        history = self._service.machine.history
        oldest = max((first for last, first in history.gaps if last < watch.position < first), default=0)
        self._send(
            WatchResponse(
                header=header(self._service),
                watch_id=watch.id,
                canceled=True,
                compact_revision=max(oldest, history.floor) + 1,
                cancel_reason=COMPACTED,
            )
        )

    def _is_full(self) -> bool:
        return self._queued_bytes >= QUEUED_BYTES_MAX or len(self._queue) >= QUEUED_RESPONSES_MAX

    def _unblock(self) -> None:
        """Resumes as many of the blocked watches as the empty queue can take."""
        self._drained.set()
        for watch in list(islice(self._blocked, QUEUED_RESPONSES_MAX)):
            del self._blocked[watch]
            self._service.watches.resume(watch.feed, watch)

    def _report_progress(self) -> None:
        """Responds to a progress request once every watch has caught up. As in etcd, the request is dropped
        if a watch starts in the future."""
        watches, revision = self._watches.values(), self._service.machine.revision
        reached = self._service.watches.reached
        if all(reached(each.feed, each) is not None for each in watches):
            self._progress_requested = False
            if all(revision >= each.start_revision for each in watches):
                self.send_progress(ALL_WATCHES, revision)

    def _has_caught_up(self) -> bool:
        return all(watch in watch.feed.waiting for watch in self._watches.values())
