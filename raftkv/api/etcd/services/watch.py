"""etcd's `Watch`: the watches of one bidirectional stream.

Requests create and cancel watches. Each watch is a watcher of `service/watches.py`, which decides when it
takes events and when it reports progress. All responses pass through one queue, so progress never overtakes
an event. While that queue is full, the watches take nothing and keep only their positions.

A watch's position advances when its events are queued, which may be before they are sent.

etcd's clients treat two kinds of failure differently. A watch that is cancelled is over permanently. If the
whole stream ends with UNAVAILABLE, they open another and resume their watches. So the node cancels a watch on
its own only if trying again can't help, or if it is rejected when it is created.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from itertools import islice
from typing import Any, Final, NamedTuple

from raftkv.access.caller import Caller
from raftkv.access.guard import Superseded
from raftkv.api.etcd.conversions import compacted_revision, header, is_retained
from raftkv.api.etcd.encoding import Piece, header_field, split_events, watch_event
from raftkv.api.etcd.errors import (
    COMPACTED,
    CREDENTIALS_CHANGED,
    DUPLICATE_WATCH,
    EMPTY_WATCH,
    STALE_MEMBER,
    EtcdError,
    grpc_status,
)
from raftkv.api.etcd.messages_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from raftkv.api.etcd.services.ranges import bounds
from raftkv.api.pipeline.accounting import WatchCharge
from raftkv.api.pipeline.reader import WatchedRange
from raftkv.backup.tiered.resolver import records_of
from raftkv.errors import (
    Compacted,
    Draining,
    NoLeader,
    NotReady,
    Overloaded,
    RaftkvError,
    ValueLost,
    ValueNotInline,
)
from raftkv.kv.history.changes import is_gone
from raftkv.kv.history.history import Change
from raftkv.kv.machine import Machine
from raftkv.kv.record import Record
from raftkv.service.kv_service import KVService
from raftkv.service.reads.barrier import LINEARIZABLE, is_starting
from raftkv.service.watch_feeds import Feed, Range, Revision
from raftkv.service.watchers import TakeResult
from raftkv.service.watches import Watches
from raftkv.system.clock import deadline_in, seconds_until

RECHECK_S: Final = 1.0  # how often an idle stream checks that its caller is still there and still authorized

QUEUED_RESPONSES_MAX: Final = 100  # beyond this, the stream's requests and watches wait for the client
QUEUED_BYTES_MAX: Final = 64 << 10
FRAGMENT_BYTES: Final = 1 << 20
ALL_WATCHES: Final = -1  # the watch id in the progress of the whole stream, and of a rejected watch
_IS_FRAGMENT: Final = WatchResponse(fragment=True).SerializeToString()

LEADER_WAIT_S: Final = 3.0  # an election takes less, even if its first round fails
LEADER_RETRY_S: Final = 0.05


def wants_leader(hasleader: str | None) -> bool:
    """Whether etcd's `hasleader` metadata is "true". If it was sent several times, the first value counts, as
    in etcd."""
    return hasleader is not None and hasleader.partition(",")[0] == "true"


async def wait_until_current(service: KVService, *, wants_leader: bool, owner: str) -> None:
    """Waits up to `LEADER_WAIT_S` for this node to be up to date, before a stream creates its watches.

    The wait avoids errors that are final: a client that sends the metadata `hasleader` gives up permanently
    when it is told "no leader", and every client gives up on a watch that is cancelled. Clients reopen their
    watches when a node stops or starts, so watches often arrive during an election, or at a node that has not
    applied its log yet.

    A node that is ready and has caught up since its start does not wait. As in etcd, its watches begin when
    their requests arrive, so they report the write that a client sends right after them. If the node first
    passed a read barrier, the watch could miss that write.

    As in etcd, a node without a leader still serves a stream that does not require one. Raises NoLeader, or
    an error after which the client tries another node.
    """
    if service.consensus.keeps_up and not is_starting(service.machine):
        return
    deadline = deadline_in(LEADER_WAIT_S)
    while seconds_until(deadline):
        if service.consensus.contradiction:
            raise EtcdError(STALE_MEMBER)
        try:
            await service.read_barrier(LINEARIZABLE, deadline=deadline, owner=owner)
        except (NoLeader, NotReady, Overloaded):
            if not service.consensus.expects_leader:
                break
        else:
            if not is_starting(service.machine):
                return
        await asyncio.sleep(LEADER_RETRY_S)
    if wants_leader and not service.consensus.expects_leader:
        raise NoLeader("the stream requires a leader, but no leader is known to this node")
    if is_starting(service.machine):
        raise EtcdError(STALE_MEMBER)
    service.consensus.check_readable()


class WatchStream:
    """The watches of one stream. Pass its requests to `handle`, and send what `responses` yields.

    `open_range` authorizes the keys of a new watch. `recheck_token` raises if the caller's token is no longer
    valid. If the token's rights have changed, `recheck_token` must pass them to `ranges.permit`. Each running
    watch is added to `charge`, which counts it against the client's quota and memory. With `wants_leader`,
    which is etcd's metadata `hasleader`, the stream ends when this node has no leader.
    """

    def __init__(
        self,
        service: KVService,
        open_range: Callable[[bytes, bytes | None], WatchedRange],
        recheck_token: Callable[[], None],
        *,
        charge: WatchCharge,
        wants_leader: bool = False,
    ) -> None:
        self._service = service
        self._open_range = open_range
        self._recheck_token = recheck_token
        self._charge = charge
        self._wants_leader = wants_leader
        self._state = _State.NEW
        self._specs: dict[int, WatchSpec] = {}  # the watches that were accepted and have not ended, by id
        self.ranges = StreamPermissions(self._specs)
        self._running: dict[int, Watch] = {}  # every watch in `_specs` while RESPONDING, and otherwise none
        self._next_id = 0  # the next ID for a watch whose client does not choose one
        self._paused: dict[Watch, None] = {}  # the watches that found the queue full, in that order
        self._woken = asyncio.Event()  # wakes `responses`
        self.queue = WatchQueue(service, added=self._woken)
        self._progress_requested = False  # It stays set until all watches have caught up.
        self._has_all_requests = False  # The client has half-closed the stream.
        self._error: RaftkvError | None = None  # ends `responses` once the queue is empty

    def handle(self, message: WatchRequest, arrived_at: int | None = None) -> None:
        """Acts on one request of the client, and queues its response. A stream that is ending ignores it.

        If the request had to wait, `arrived_at` is the revision at which it arrived, and its watch begins
        there."""
        if self._error is not None or self._state is _State.CLOSED:
            return
        match message.WhichOneof("request_union"):
            case "create_request":
                self._create(message.create_request, arrived_at)
            case "cancel_request" if message.cancel_request.watch_id in self._specs:
                self.cancel(message.cancel_request.watch_id)
            case "progress_request":
                self._progress_requested = True
                self._woken.set()

    def recheck_after(self, hint: asyncio.Future[None]) -> None:
        """Calls `recheck_token` as soon as the future completes, instead of at the next tick."""
        woken = self._woken  # The callback must not keep the stream alive.
        hint.add_done_callback(lambda _: woken.set())

    def end_requests(self) -> None:
        """Ends `responses` once no watch is left. Up to 0.8.5, jetcd closes a watch by cancelling it and
        half-closing its stream, which would otherwise keep its slot for as long as the connection lasts."""
        self._has_all_requests = True
        self._woken.set()

    def end(self, error: RaftkvError) -> None:
        """Ends `responses` with the error, after what is queued."""
        self._error = error
        self._woken.set()

    def _create(self, message: WatchCreateRequest, arrived_at: int | None) -> None:
        """Creates a watch, or tells the client why not. A watch that starts in the compacted history is
        reported as created, and then as cancelled."""
        service = self._service
        try:
            watched = self._admit(message)
        # The credentials are outdated. End the stream, so that the client signs in again: cancelling the
        # watch would be final.
        except Superseded as error:
            self.end(error)
            return
        except RaftkvError as error:
            self.queue.add_rejected(error.bare())
            return
        service.extend_history_retention()
        keys, machine, history = watched.keys, service.machine, service.machine.history
        # `position_for` returns None if changes to these keys after that revision have been compacted.
        if arrived_at is None or message.start_revision or history.position_for(arrived_at, [keys]) is None:
            arrived_at = machine.revision
        spec = WatchSpec(
            message.watch_id or self._allocate_id(),
            watched,
            _format_of(message, machine),
            _first_position(message, machine, arrived_at),
            message.start_revision,
            message.progress_notify,
            message.fragment,
        )
        if history.position_for(spec.first_position, [keys]) is None:
            self.queue.add_created(spec.id, arrived_at)
            self.queue.add_compacted(spec.id, spec.first_position)
            if self._state is _State.RESPONDING:
                self._charge.remove([keys])
            return
        self._specs[spec.id] = spec
        if self._state is _State.RESPONDING:
            self._start(spec)
        # The watch is scheduled to run before this wakes `responses`. So a watch that resumes usually gets
        # this response and its first events in one write.
        self.queue.add_created(spec.id, arrived_at)

    def _start(self, spec: WatchSpec) -> None:
        self._running[spec.id] = Watch(self, spec, self._service.watches)

    def _admit(self, message: WatchCreateRequest) -> WatchedRange:
        """Returns the range to watch, or raises the reason for rejecting the watch."""
        if message.start_revision < 0:
            raise EtcdError(COMPACTED)
        start, end = _watched_range(message)
        if message.watch_id and message.watch_id in self._specs:
            raise EtcdError(DUPLICATE_WATCH)
        watched = self._open_range(start, end)
        if self._state is _State.RESPONDING:
            self._charge.add([(start, end)])
        return watched

    def _allocate_id(self) -> int:
        """Never reuses an id, because responses for a cancelled watch may still be in flight."""
        while self._next_id in self._specs:
            self._next_id += 1
        allocated = self._next_id
        self._next_id += 1
        return allocated

    def begin_batch(self, watch: Watch) -> bool:
        """Returns whether the watch may take events now. If not, it is resumed once the queue has drained."""
        self._woken.set()  # A progress request or a shutdown may be waiting for this watch to catch up.
        if self.queue.is_full() and not watch.feed.is_caught_up(watch.position):
            self._paused[watch] = None
            return False
        return True

    def remove(self, watch_id: int) -> None:
        """Ends one watch without telling the client."""
        del self._specs[watch_id]
        watch = self._running.pop(watch_id, None)
        if watch is not None:
            self._charge.remove([watch.spec.watched.keys])
            self._paused.pop(watch, None)
            self._service.watches.leave(watch.feed, watch)

    def cancel(self, watch_id: int, reason: str = "") -> None:
        """Ends one watch permanently, and tells the client."""
        self.remove(watch_id)
        self.queue.add_cancelled(watch_id, reason)

    def send_progress(self, watch_id: int, revision: int) -> None:
        if len(self.queue) <= len(self._specs):  # a client that does not read must not grow the queue
            self.queue.add_progress(watch_id, revision)

    def fail(self, error: RaftkvError) -> None:
        """Ends the stream because this node can't keep its watches up to date. etcd's Go client gives up on
        "no leader", so only a client that has asked for a leader gets the error itself."""
        self.end(error if self._wants_leader else EtcdError(STALE_MEMBER))

    async def responses(self) -> AsyncGenerator[bytes, None]:
        """Yields encoded `WatchResponse` messages. While the stream has or can get a watch, it only ends with
        an error, because etcd's clients do not resume a stream that has ended with OK.

        Raises if the node is about to stop or is cut off, a request is malformed, or the caller's token is no
        longer valid."""
        self._state = _State.RESPONDING
        ticker = _Ticker(self._woken)
        try:
            for spec in self._specs.values():
                self._charge.add([spec.watched.keys])
                self._start(spec)
            while True:
                self._woken.clear()
                self._recheck_token()
                for response in self.queue.drain():
                    yield response
                    del response  # It may be large, and an idle stream would keep it.
                    self._recheck_token()
                self._raise_if_over()
                self._resume_paused()
                if self._progress_requested:
                    self._report_progress()
                if self._has_all_requests and not self._specs and not self.queue:
                    return
                await self._woken.wait()
        except Superseded as error:
            # `permit` raises a final error if the client has lost the rights to a watch. Otherwise the stream
            # ends with UNAVAILABLE, after which clients sign in again and resume.
            self.ranges.permit(error.successor)
            raise EtcdError(CREDENTIALS_CHANGED) from error
        finally:
            ticker.stop()
            self._state = _State.CLOSED
            for watch_id in list(self._specs):
                self.remove(watch_id)

    def _raise_if_over(self) -> None:
        """Raises the error that ends the stream, if there is one. Call it when the queue is empty."""
        if self._error is not None:
            raise self._error
        if self._service.watches.closing and self._has_caught_up():
            raise Draining("this node is shutting down; resume the watch on another node")
        if self._wants_leader and not self._service.consensus.expects_leader:
            raise NoLeader("the stream requires a leader")

    def _resume_paused(self) -> None:
        """Resumes as many of the paused watches as the empty queue can take."""
        self.queue.notify_drained()
        for watch in list(islice(self._paused, QUEUED_RESPONSES_MAX)):
            del self._paused[watch]
            self._service.watches.resume(watch.feed, watch)

    def _report_progress(self) -> None:
        """Responds to a progress request once every watch has caught up. As in etcd, the request is dropped
        if a watch starts in the future."""
        running, revision = self._running.values(), self._service.machine.revision
        reached = self._service.watches.reached
        if all(reached(each.feed, each) is not None for each in running):
            self._progress_requested = False
            if all(revision >= each.spec.start_revision for each in running):
                self.send_progress(ALL_WATCHES, revision)

    def _has_caught_up(self) -> bool:
        return all(watch in watch.feed.watchers.waiting for watch in self._running.values())


class StreamPermissions:
    """Checks that a caller may read the keys of all watches on a stream. The stream's request calls `permit`
    whenever its token's permissions have changed."""

    def __init__(self, specs: Mapping[int, WatchSpec]) -> None:
        self._specs = specs

    def permit(self, caller: Caller) -> None:
        """Raises Superseded, the error for outdated credentials, unless every watch may continue with these
        new rights. The whole stream has to end, because its queue may hold events that the client must no
        longer see."""
        if not all(caller.may_between("read", *spec.watched.keys) for spec in self._specs.values()):
            raise Superseded(caller)


class Watch:
    """A running watch, which moves events from its feed to its stream's queue. `service/watches.py` calls
    `take`, `progress` and `fail`."""

    __slots__ = ("_id_field", "_stream", "feed", "position", "spec")

    def __init__(self, stream: WatchStream, spec: WatchSpec, watches: Watches) -> None:
        self.spec = spec
        self.position = spec.first_position
        self._stream = stream
        self._id_field = WatchResponse(watch_id=spec.id).SerializeToString()  # the same in all responses
        self.feed: Feed = spec.watched.follow(watches, self, spec.format)

    def take(self, *, last: bool) -> TakeResult:
        """Queues the next batch of events. `last` means that the node is shutting down. A watch without
        events then reports its progress, so that the client can resume from there. It does not end itself,
        because the stream ends all watches together."""
        stream, spec = self._stream, self.spec
        if not stream.begin_batch(self):
            return TakeResult.NOT_READING
        try:
            batch = self.feed.after(self.position)
        except Compacted:
            stream.remove(spec.id)
            stream.queue.add_compacted(spec.id, self.position)
            return TakeResult.NOT_READING
        except ValueNotInline as error:
            stream.cancel(spec.id, str(error))
            return TakeResult.NOT_READING
        self.position = batch.position
        if batch.message:
            stream.queue.add_events(self._id_field, batch.position, batch.message, may_split=spec.fragment)
        elif last:
            self.progress(batch.position)
        return TakeResult.CAUGHT_UP if self.feed.is_caught_up(batch.position) else TakeResult.MORE

    def progress(self, revision: int) -> None:
        # A client resumes after the last revision that it received, which must not lie before its start.
        if self.spec.progress_notify and revision >= self.spec.start_revision:
            self._stream.send_progress(self.spec.id, revision)

    def fail(self, error: RaftkvError) -> None:
        if isinstance(error, ValueLost):  # resuming would not help, and the stream's other watches are fine
            self._stream.cancel(self.spec.id, str(error))
        else:
            self._stream.fail(error)


class _State(Enum):
    NEW = auto()  # Watches don't start yet, because they would never be removed if `responses` did not run.
    RESPONDING = auto()  # `responses` runs, and so does each watch.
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


@dataclass(frozen=True, slots=True)
class EventFormat:
    """Which events a watch wants, and how they are encoded. It implements
    `service.watch_feeds.MessageFormat`."""

    previous: bool  # Events include the previous value, as `prev_kv`.
    puts: bool
    deletes: bool
    # The compacted revision if the watch starts there, or else 0. Its events have no `prev_kv`, because
    # etcd has dropped the previous values by then.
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


class WatchSpec(NamedTuple):
    """What an accepted watch asks for: which keys, from which revision on, and in which format."""

    id: int
    watched: WatchedRange
    format: EventFormat
    first_position: int  # Its events begin after this revision.
    start_revision: int  # as requested; 0 means from now on
    progress_notify: bool  # The client wants progress notifications while there are no events.
    fragment: bool  # A large response may be split into several messages.


def _watched_range(message: WatchCreateRequest) -> Range:
    """Returns the keys to watch. An empty key means the lowest one. Raises EtcdError if there are none."""
    start, end = bounds(message.key or b"\0", message.range_end)
    if end is not None and start >= end:
        raise EtcdError(EMPTY_WATCH)
    return start, end


def _first_position(message: WatchCreateRequest, machine: Machine, now: int) -> int:
    """Returns the revision after which the events begin. Without a start revision, that is `now`."""
    start, history = message.start_revision, machine.history
    # A restore began at this revision, which has no events.
    if any(start == gap.after for gap in history.gaps):
        return start
    position = start - 1 if start else now
    # If nothing was compacted, an earlier start has missed nothing.
    return max(position, history.floor) if history.is_whole else position


def _format_of(message: WatchCreateRequest, machine: Machine) -> EventFormat:
    start = message.start_revision
    filters = message.filters[:]  # A list is faster to search than protobuf's container.
    lacks_previous = start == compacted_revision(machine) and not is_retained(
        machine, start - 1, _watched_range(message)
    )
    return EventFormat(
        previous=message.prev_kv,
        puts=WatchCreateRequest.NOPUT not in filters,
        deletes=WatchCreateRequest.NODELETE not in filters,
        compacted=start if lacks_previous else 0,
    )


class WatchQueue:
    """The responses of one stream that its client has not received yet, in order. Adding one sets `added`.

    The queue never rejects a response. Its callers bound the memory that a client holds when it stops
    reading: watches pause while it `is_full`, a gRPC stream calls `wait_for_room` after each request, and
    progress messages are dropped.
    """

    def __init__(self, service: KVService, added: asyncio.Event) -> None:
        self._service = service
        self._added = added
        # Encoded responses, and their events. They are joined only when sent, since watches share events.
        self._queue: deque[tuple[bytes, Piece]] = deque()
        self._event_bytes = 0  # the total size of all events in the queue
        self._drained = asyncio.Event()  # wakes `wait_for_room`

    def __len__(self) -> int:
        return len(self._queue)

    def is_full(self) -> bool:
        return self._event_bytes >= QUEUED_BYTES_MAX or len(self._queue) >= QUEUED_RESPONSES_MAX

    async def wait_for_room(self) -> None:
        """Returns once there is space for a response without events. See `notify_drained`."""
        if len(self._queue) >= QUEUED_RESPONSES_MAX:
            self._drained.clear()
            await self._drained.wait()
            await asyncio.sleep(0)

    def notify_drained(self) -> None:
        """Call it when the queue is drained, and the stream continues."""
        self._drained.set()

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

    def add_created(self, watch_id: int, revision: int) -> None:
        """A client that has named no start revision resumes from `revision`."""
        self._add(watch_id, revision, created=True)

    def add_rejected(self, error: RaftkvError) -> None:
        """etcd reports a rejected watch as one that was created and cancelled at once."""
        # etcd's "too many requests" would suggest a high request rate, when the client has too many open
        # watches.
        reason = str(error) if isinstance(error, Overloaded) else grpc_status(error.code, str(error)).message
        self._add(ALL_WATCHES, created=True, canceled=True, cancel_reason=reason)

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
        self._add(watch_id, revision)

    def add_cancelled(self, watch_id: int, reason: str = "") -> None:
        self._add(watch_id, canceled=True, cancel_reason=reason)

    def add_compacted(self, watch_id: int, position: int) -> None:
        """Reports that the history lacks the changes after `position`, and names the first revision that a
        watch can start from. For a position inside the gap that a restore has left, that is after the gap."""
        history = self._service.machine.history
        gap_end = max((gap.after for gap in history.gaps if gap.before < position < gap.after), default=0)
        self._add(
            watch_id, canceled=True, compact_revision=max(gap_end, history.floor) + 1, cancel_reason=COMPACTED
        )

    def _add(self, watch_id: int, revision: int | None = None, **fields: Any) -> None:
        response = WatchResponse(header=header(self._service, revision), watch_id=watch_id, **fields)
        self._enqueue(response.SerializeToString(), b"")

    def _enqueue(self, response: bytes, events: Piece) -> None:
        self._queue.append((response, events))
        self._event_bytes += len(events)
        self._added.set()
