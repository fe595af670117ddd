"""etcd's `Watch`: the watches of one bidirectional stream.

Requests create and cancel watches. Each watch is a watcher of `service/watches.py`, which decides when it
takes events and when it reports progress. All responses pass through one queue, so progress never overtakes
an event. While that queue is full, the watches take nothing and keep only their positions.

A watch's **position** is the revision up to which all of its events are queued or sent.

etcd's clients treat two kinds of failure differently. A watch that is cancelled is over for good. If the
whole stream ends with UNAVAILABLE, they open another and resume their watches. So a watch is cancelled only
if trying again can't help, or if it is rejected when it is created.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from enum import Enum, auto
from itertools import islice
from typing import Final

from raftkv.access.caller import Caller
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
from raftkv.etcd.errors import (
    COMPACTED,
    CREDENTIALS_CHANGED,
    DUPLICATE_WATCH,
    STALE_MEMBER,
    Refused,
)
from raftkv.etcd.messages_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from raftkv.etcd.watch_queue import ALL_WATCHES, QUEUED_RESPONSES_MAX, WatchQueue
from raftkv.etcd.watch_requests import Form, first_position, form_of, watched_range
from raftkv.kv.operations import GetRange
from raftkv.service.feeds import Feed, Range
from raftkv.service.kv_service import KVService
from raftkv.service.past import check_kept
from raftkv.service.watchers import Taken

RECHECK_S: Final = 1.0  # how often an idle stream checks that its caller is still there and still authorized
WATCHES_PER_SLOT: Final = 32  # this many watches take as much memory as a connection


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

    feed: Feed  # set when the watch starts: see `_State`

    def __init__(self, stream: WatchStream, id: int, position: int, message: WatchCreateRequest) -> None:
        self.id = id
        self.id_field = WatchResponse(watch_id=id).SerializeToString()  # encoded once, for all its responses
        self.position = position
        self.start_revision = message.start_revision
        self.progress_notify = message.progress_notify  # It is told the revision while it has no events.
        self.fragment = message.fragment  # A large response may be split into several messages.
        self._stream = stream

    def take(self, *, last: bool) -> Taken:
        return self._stream.take(self)

    def progress(self, revision: int) -> None:
        # A client resumes after the last revision that it received, which must not lie before its start.
        if self.progress_notify and revision >= self.start_revision:
            self._stream.send_progress(self.id, revision)

    def fail(self, error: RaftkvError) -> None:
        if isinstance(error, ValueLost):  # resuming would not help, and the stream's other watches are fine
            self._stream.cancel(self, str(error))
        else:
            self._stream.fail(error)


class _State(Enum):
    NEW = auto()  # Its watches don't start yet, because only `responses` would end them.
    RESPONDING = auto()  # `responses` runs, and each watch has a feed.
    CLOSED = auto()  # `responses` has ended, and with it all watches.


class _Ticker:
    """Sets an event every `RECHECK_S`. A timeout for each wait would cost more than sending a response."""

    def __init__(self, event: asyncio.Event) -> None:
        self._event = event
        self._schedule()

    def stop(self) -> None:
        self._timer.cancel()

    def _schedule(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(RECHECK_S, self._tick)

    def _tick(self) -> None:
        self._schedule()
        self._event.set()


class WatchStream:
    """The watches of one stream. Pass its requests to `handle`, and send what `responses` yields.

    `permit` raises if the caller may not read a range, and `recheck_token` if its token is no longer valid.
    `reserve_slots(slots)` reserves connection slots for the stream. With `wants_leader`, which is etcd's
    metadata `hasleader`, the stream ends when this node has no leader.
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
        self._next_id = 0  # for a watch whose client does not choose one
        self._blocked: dict[Watch, None] = {}  # the watches that found the queue full, in that order
        self._woken = asyncio.Event()  # wakes `responses`
        self.queue = WatchQueue(service, added=self._woken)
        self._progress_requested = False  # until all watches have caught up
        self._error: RaftkvError | None = None  # ends `responses` once the queue is empty

    def handle(self, message: WatchRequest) -> None:
        if self._error is not None or self._state is _State.CLOSED:
            return
        match message.WhichOneof("request_union"):
            case "create_request":
                self._create(message.create_request)
            case "cancel_request":
                watch = self._watches.get(message.cancel_request.watch_id)
                if watch is not None:
                    self.cancel(watch)
            case "progress_request":
                self._progress_requested = True
                self._woken.set()

    def end(self, error: RaftkvError) -> None:
        """Ends `responses` with the error, after what is queued."""
        self._error = error
        self._woken.set()

    def _create(self, message: WatchCreateRequest) -> None:
        """Creates a watch, or tells the client why not. A watch that starts in the compacted history is
        reported as created, and then as cancelled."""
        service = self._service
        try:
            keys = self._admit(message)
        except Superseded as error:  # cancelling the watch would be final
            self.end(error)
            return
        except RaftkvError as error:
            self.queue.add_rejected(error)
            return
        service.make_history_last()
        machine = service.machine
        watch = Watch(
            self, message.watch_id or self._allocate_id(), first_position(message, machine), message
        )
        self.queue.add_created(watch.id)
        if not machine.history.has(watch.position):
            self.queue.add_compacted(watch.id, watch.position)
            return
        form = form_of(message, machine)
        self._watches[watch.id] = watch
        if self._state is _State.RESPONDING:
            self._start(watch, keys, form)
        else:
            self._unstarted[watch] = keys, form

    def _start(self, watch: Watch, keys: Range, form: Form) -> None:
        watch.feed = self._service.watches.follow(watch, (keys,), form)

    def _admit(self, message: WatchCreateRequest) -> Range:
        """Returns the range to watch, or raises the reason for rejecting the watch."""
        if message.start_revision < 0:
            raise Refused(COMPACTED)
        start, end = watched_range(message)
        if message.watch_id and message.watch_id in self._watches:
            raise Refused(DUPLICATE_WATCH)
        self._permit(GetRange(start, end, limit=1, bytes_max=1))
        check_kept(self._service.machine)
        if not self._reserve_slots(1 + len(self._watches) // WATCHES_PER_SLOT):
            raise Overloaded("too many connections and watches are open")
        return start, end

    def _allocate_id(self) -> int:
        """Never reuses an id, because responses for a cancelled watch may still be in flight."""
        while self._next_id in self._watches:
            self._next_id += 1
        allocated = self._next_id
        self._next_id += 1
        return allocated

    def _leave(self, watch: Watch) -> None:
        del self._watches[watch.id]
        self._blocked.pop(watch, None)
        if self._state is _State.NEW:
            del self._unstarted[watch]
        else:
            self._service.watches.leave(watch.feed, watch)

    def take(self, watch: Watch) -> Taken:
        """Queues the watch's next batch of events, and advances its position. If the queue is full, the watch
        is blocked instead, until `_unblock` resumes it."""
        if self._watches.get(watch.id) is not watch:  # It has ended, and another may have its id by now.
            return Taken.NOT_READING
        self._woken.set()
        if self.queue.is_full() and not watch.feed.is_caught_up(watch.position):
            self._blocked[watch] = None
            return Taken.NOT_READING
        try:
            batch = watch.feed.after(watch.position)
        except Compacted:
            self._leave(watch)
            self.queue.add_compacted(watch.id, watch.position)
            return Taken.NOT_READING
        except ValueNotInline as error:
            self.cancel(watch, str(error))
            return Taken.NOT_READING
        watch.position = batch.position
        if batch.message:
            self.queue.add_events(watch.id_field, watch.position, batch.message, may_split=watch.fragment)
        return Taken.CAUGHT_UP if watch.feed.is_caught_up(batch.position) else Taken.MORE

    def cancel(self, watch: Watch, reason: str = "") -> None:
        """Ends one watch for good, and tells the client."""
        self._leave(watch)
        self.queue.add_cancelled(watch.id, reason)

    def send_progress(self, watch_id: int, revision: int) -> None:
        if len(self.queue) <= len(self._watches):  # a client that does not read must not grow the queue
            self.queue.add_progress(watch_id, revision)

    def fail(self, error: RaftkvError) -> None:
        """Ends the stream because this node can't keep its watches up to date. etcd's Go client gives up on
        "no leader", so only a client that has asked for a leader gets the error itself."""
        self.end(error if self._wants_leader else Refused(STALE_MEMBER))

    async def responses(self) -> AsyncGenerator[bytes, None]:
        """Yields encoded `WatchResponse` messages. It only ends with an error, because etcd's clients do not
        resume a stream that has ended with OK.

        Raises if the node is about to stop or is cut off, a request is malformed, or the caller's token is no
        longer valid."""
        self._state = _State.RESPONDING
        unstarted, self._unstarted = self._unstarted, {}
        ticker = _Ticker(self._woken)
        try:
            for watch, (keys, form) in unstarted.items():
                self._start(watch, keys, form)
            while True:
                self._woken.clear()
                self._recheck_token()
                for response in self.queue.drain():
                    yield response
                    del response  # It may be large, and an idle stream would keep it.
                    self._recheck_token()
                if self._error is not None:
                    raise self._error
                if self._service.watches.closing and self._has_caught_up():
                    raise Draining("this node is shutting down; resume the watch on another node")
                self._check_leader()
                self._unblock()
                if self._progress_requested:
                    self._report_progress()
                await self._woken.wait()
        except Superseded as error:
            # After UNAVAILABLE, clients sign in again and resume. After UNAUTHENTICATED, they give up.
            if self._may_watch_all(error.successor):
                raise Refused(CREDENTIALS_CHANGED) from error
            raise
        finally:
            ticker.stop()
            self._state = _State.CLOSED
            for watch in list(self._watches.values()):
                self._leave(watch)

    def _check_leader(self) -> None:
        """A stream learns from its watches that the leader is lost (`fail`). One without any has to ask."""
        if self._wants_leader and not self._watches and not self._service.consensus.expects_leader:
            raise NoLeader("the stream requires a leader")

    def _unblock(self) -> None:
        """Resumes as many of the blocked watches as the empty queue can take."""
        self.queue.offer_room()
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

    def _may_watch_all(self, caller: Caller) -> bool:
        try:
            for watch in self._watches.values():
                for start, end in watch.feed.ranges:
                    caller.check_between("read", start, end)
        except Forbidden:
            return False
        return True

    def _has_caught_up(self) -> bool:
        return all(watch in watch.feed.watchers.waiting for watch in self._watches.values())
