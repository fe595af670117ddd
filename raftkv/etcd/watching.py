"""All watches of one stream.

A stream carries requests in one direction, which create and cancel watches, and their responses in the other.
Each watch is a cursor like those of our own API (`service/watches.py`). When it has something to take, it
stands in `_ready`, and `responses` takes it: so a client that reads slowly keeps nothing here but its place.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import dataclass
from time import monotonic
from typing import Final

from raftkv.errors import Compacted, NoLeader, Overloaded, RaftkvError
from raftkv.etcd.answers import header, stored
from raftkv.etcd.errors import COMPACTED, DUPLICATE_WATCH, EMPTY_WATCH, Refused, status_of
from raftkv.etcd.messages_pb2 import Event, KeyValue, WatchCreateRequest, WatchRequest, WatchResponse
from raftkv.etcd.ranges import bounds
from raftkv.kv.history import Change, is_gone
from raftkv.kv.operations import GetRange
from raftkv.service.kv_service import KVService
from raftkv.service.past import check_kept
from raftkv.service.watches import Feed, Revision

LOOK_S: Final = 1.0  # between looks at the caller's rights, the leader, and who is due a word of progress
PROGRESS_S: Final = 10.0  # between two such words
NO_LEADER_S: Final = 3.0  # then streams that ask for a leader end
WATCHES_MAX: Final = 10_000  # on one stream
ANSWERS_MAX: Final = 100  # that wait for the client; until it takes them, its requests wait too. 4 ms
FRAGMENT_BYTES: Final = 1 << 20
ALL_WATCHES: Final = -1  # the id in an answer that is about all of them


@dataclass(frozen=True, slots=True)
class Form:
    """What a watch wants to see of a change. Watches of the same range and form share their events."""

    previous: bool
    puts: bool
    deletes: bool

    def changes(self, revisions: Sequence[Revision]) -> bytes:
        """A `WatchResponse` with nothing but the events. Appended to one without, it becomes a whole one."""
        events = [
            self._event(change)
            for _, changes in revisions
            for change in changes
            if (self.deletes if is_gone(change.new) else self.puts)
        ]
        return WatchResponse(events=events).SerializeToString()

    def _event(self, change: Change) -> Event:
        previous = stored(change.key, change.old) if self.previous and change.old is not None else None
        if is_gone(change.new):
            gone = KeyValue(key=change.key, mod_revision=change.revision)
            return Event(type=Event.DELETE, kv=gone, prev_kv=previous)
        return Event(kv=stored(change.key, change.new), prev_kv=previous)


class Watch:
    """One of them: a `service.watches.Watcher`."""

    __slots__ = ("_ready", "feed", "fragment", "id", "position", "tells_progress")

    feed: Feed

    def __init__(
        self, id: int, position: int, ready: Callable[[Watch], None], *, progress: bool, fragment: bool
    ) -> None:
        self.id = id
        self.position = position
        self.tells_progress = progress
        self.fragment = fragment
        self._ready = ready

    def take(self, *, last: bool) -> bool | None:
        if self.feed.is_whole(self.position) and not last:
            return False
        self._ready(self)
        return None


class Watching:
    """Give it the stream's requests (`ask`), and send what comes out of `responses`. `permit` raises if the
    caller may not read a range; `still` if it may not read any more. `has_place`: whether the stream may have
    so many watches. `wants_leader`: the stream ends when there is no leader."""

    def __init__(
        self,
        service: KVService,
        permit: Callable[[GetRange], None],
        still: Callable[[], None],
        *,
        has_place: Callable[[int], bool] = lambda count: True,
        wants_leader: bool = False,
    ) -> None:
        self._service = service
        self._permit = permit
        self._still = still
        self._has_place = has_place
        self._wants_leader = wants_leader
        self._watches: dict[int, Watch] = {}
        self._ready: dict[Watch, None] = {}
        self._said: deque[WatchResponse] = deque()  # what comes before the next events
        self._said_all = asyncio.Event()
        self._next_id = 0
        self._progress_asked = False
        self._woken = asyncio.Event()
        self._over = False
        self._wrong: RaftkvError | None = None

    # --- requests ----------------------------------------------------------------------------------

    def ask(self, request: WatchRequest) -> None:
        match request.WhichOneof("request_union"):
            case "create_request":
                self._create(request.create_request)
            case "cancel_request":
                self._cancel(request.cancel_request.watch_id)
            case "progress_request":
                self._progress_asked = True
        self._woken.set()

    async def keep_pace(self) -> None:
        """Returns once there is room for the answer to another request."""
        while len(self._said) >= ANSWERS_MAX:
            self._said_all.clear()
            await self._said_all.wait()

    def end(self, wrong: RaftkvError | None = None) -> None:
        """Ends the responses. `wrong`: with the client's last request."""
        self._over = True
        self._wrong = wrong
        self._woken.set()

    def _create(self, asked: WatchCreateRequest) -> None:
        service = self._service
        created = WatchResponse(header=header(service), created=True)
        try:
            start, end = bounds(asked.key or b"\0", asked.range_end)
            if end is not None and start >= end:
                raise Refused(EMPTY_WATCH)
            if (asked.watch_id and asked.watch_id in self._watches) or len(self._watches) >= WATCHES_MAX:
                raise Refused(DUPLICATE_WATCH)
            self._permit(GetRange(start, end, 1, 1))
            check_kept(service.machine)
            if not self._has_place(len(self._watches) + 1):
                raise Overloaded("too many connections and watches are open")
        except RaftkvError as error:
            created.canceled = True
            created.cancel_reason = status_of(error.code, str(error)).message
            created.watch_id = ALL_WATCHES
            self._said.append(created)
            return
        number = created.watch_id = asked.watch_id or self._free_id()
        self._said.append(created)
        position = service.machine.revision
        if asked.start_revision > 0:
            history = service.machine.history
            position = max(asked.start_revision - 1, history.floor if history.is_whole else 0)
        watch = Watch(
            number, position, self._is_ready, progress=asked.progress_notify, fragment=asked.fragment
        )
        form = Form(
            asked.prev_kv,
            WatchCreateRequest.NOPUT not in asked.filters,
            WatchCreateRequest.NODELETE not in asked.filters,
        )
        self._watches[number] = watch
        watch.feed = service.watches.follow(watch, ((start, end),), form)

    def _free_id(self) -> int:
        """One that this stream has not given before: late answers may still be on their way."""
        while self._next_id in self._watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _cancel(self, number: int) -> None:
        watch = self._watches.get(number)
        if watch is not None:
            self._leave(watch)
            self._said.append(WatchResponse(header=header(self._service), watch_id=number, canceled=True))

    def _leave(self, watch: Watch) -> None:
        del self._watches[watch.id]
        self._ready.pop(watch, None)
        self._service.watches.leave(watch.feed, watch)

    def _is_ready(self, watch: Watch) -> None:
        if self._watches.get(watch.id) is watch:
            self._ready[watch] = None
            self._woken.set()

    # --- responses ---------------------------------------------------------------------------------

    async def responses(self) -> AsyncIterator[bytes]:
        """Each a whole `WatchResponse`. Ends when this node is about to stop. Raises NoLeader, what is wrong
        with a request, and the error of a caller that may not read any more."""
        told_at = led_at = looked_at = monotonic()
        try:
            while not self._over:
                self._woken.clear()
                while self._said:
                    yield self._said.popleft().SerializeToString()
                self._said_all.set()
                while self._ready:
                    self._still()
                    for response in self._next(next(iter(self._ready))):
                        yield response
                    if self._said:
                        break
                now = monotonic()
                if now - looked_at >= LOOK_S:
                    looked_at = now
                    self._still()
                    if self._service.leadership.leader is not None:
                        led_at = now
                    elif self._wants_leader and now - led_at > NO_LEADER_S:
                        raise NoLeader("the leader is lost, and this stream asked for one")
                    if now - told_at > PROGRESS_S:
                        told_at = now
                        for response in self._progress():
                            yield response
                if self._progress_asked and self._all_wait():
                    self._progress_asked = False
                    yield WatchResponse(
                        header=header(self._service), watch_id=ALL_WATCHES
                    ).SerializeToString()
                if self._service.watches.closing and self._all_whole():
                    return
                await self._wait()
            if self._wrong is not None:
                raise self._wrong
        finally:
            for watch in list(self._watches.values()):
                self._leave(watch)

    async def _wait(self) -> None:
        try:
            async with asyncio.timeout(LOOK_S):
                await self._woken.wait()
        except TimeoutError:
            pass

    def _next(self, watch: Watch) -> Iterator[bytes]:
        """Its next events."""
        self._ready.pop(watch)
        try:
            piece = watch.feed.after(watch.position)
        except Compacted:
            self._leave(watch)
            yield WatchResponse(
                header=header(self._service),
                watch_id=watch.id,
                canceled=True,
                compact_revision=self._service.machine.history.floor + 1,
                cancel_reason=COMPACTED,
            ).SerializeToString()
            return
        watch.position = piece.position
        if piece.message:
            head = WatchResponse(header=header(self._service, piece.position), watch_id=watch.id)
            if watch.fragment and len(piece.message) > FRAGMENT_BYTES:
                yield from _fragments(head, piece.message)
            else:
                yield head.SerializeToString() + piece.message
        self._service.watches.resume(watch.feed, watch)

    def _progress(self) -> Iterator[bytes]:
        """For watches that asked for it and have everything up to now."""
        now = header(self._service)
        for watch in list(self._watches.values()):
            if watch.tells_progress and watch in watch.feed.waiting:
                yield WatchResponse(header=now, watch_id=watch.id).SerializeToString()

    def _all_whole(self) -> bool:
        return all(watch.feed.is_whole(watch.position) for watch in self._watches.values())

    def _all_wait(self) -> bool:
        return all(watch in watch.feed.waiting for watch in self._watches.values())


def _fragments(head: WatchResponse, message: bytes) -> Iterator[bytes]:
    """The events in several responses, each but the last marked as a fragment."""
    events = WatchResponse.FromString(message).events
    head.fragment = True
    size = 0
    for event in events:
        if size and size + event.ByteSize() > FRAGMENT_BYTES:
            yield head.SerializeToString()
            del head.events[:]
            size = 0
        head.events.append(event)
        size += event.ByteSize()
    head.fragment = False
    yield head.SerializeToString()
