"""The watches that a worker holds: the node produces their events, and the worker fans them out.

A client has the same `WatchStream` here as on a node without workers, and `HeldWatches` stands in for the
node's `Watches`. It sends one request for all watchers with the same ranges, form and position. It sends the
next only after all of them have consumed the response, so they stay together.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from raftkv.access.caller import Caller
from raftkv.access.guard import unknown_token
from raftkv.api.admission import Admission
from raftkv.rest.watch import Form
from raftkv.service.feeds import BYTES_SENT_PER_WORK_UNIT, Range, Watcher
from raftkv.service.watches import TURN_WORK
from raftkv.workers.frames import PollWatches, Watch, WatchEvents, WatchPoll


class HeldFeed:
    """The watchers with the same ranges and form. Implements what a `WatchStream` needs of a `Feed`."""

    def __init__(self, ranges: tuple[Range, ...], form: Form) -> None:
        self.ranges = ranges
        self.form = form
        self.watchers = 0
        self.waiting: dict[int, dict[Watcher, None]] = {}  # awaiting the node's response, by position
        self.next: WatchEvents  # the response for the watcher being served

    def after(self, position: int) -> WatchEvents:
        """Raises the error that ends the watch."""
        if self.next.error is not None:
            raise self.next.error.error()
        return self.next

    def is_caught_up(self, position: int) -> bool:
        """Always true, since the node reports when there is more."""
        return True


class HeldWatches:
    """`soon` is the same as for `Watches`."""

    def __init__(
        self, send: Callable[[PollWatches], None], soon: Callable[[Callable[[], None]], object]
    ) -> None:
        self.count = 0
        self.pending: dict[int, tuple[HeldFeed, int]] = {}  # pending requests, with the position of each
        self._send = send
        self._soon = soon
        self._feeds: dict[tuple[tuple[Range, ...], Form], HeldFeed] = {}
        self._last_number = 0
        self._unsent: list[WatchPoll] = []  # requests not yet sent
        self._due: deque[tuple[HeldFeed, int, WatchEvents, Watcher]] = deque()  # with the position it is for
        self._turn_scheduled = False

    def follow(self, watcher: Watcher, ranges: tuple[Range, ...], form: Form) -> HeldFeed:
        feed = self._feeds.setdefault((ranges, form), HeldFeed(ranges, form))
        feed.watchers += 1
        self.count += 1
        self.resume(feed, watcher)
        return feed

    def leave(self, feed: HeldFeed, watcher: Watcher) -> None:
        self.count -= 1
        feed.watchers -= 1
        feed.waiting.get(watcher.position, {}).pop(watcher, None)
        if not feed.watchers:
            del self._feeds[feed.ranges, feed.form]

    def resume(self, feed: HeldFeed, watcher: Watcher) -> None:
        """Queues a watcher that is ready for more events."""
        position = watcher.position
        if position not in feed.waiting:
            feed.waiting[position] = {}
            self._last_number += 1
            self.pending[self._last_number] = feed, position
            self._unsent.append((self._last_number, feed.ranges, feed.form, position))
            self._turn_soon()
        feed.waiting[position][watcher] = None

    def reached(self, feed: HeldFeed, watcher: Watcher) -> int:
        return watcher.position

    def responded(self, response: WatchEvents) -> None:
        feed, position = self.pending.pop(response.number)
        self._due += [(feed, position, response, watcher) for watcher in feed.waiting.pop(position)]
        self._turn_soon()

    def _turn_soon(self) -> None:
        if not self._turn_scheduled:
            self._turn_scheduled = True
            self._soon(self._turn)

    def _turn(self) -> None:
        """Serves a bounded number of watchers, then yields to the event loop."""
        work = 0
        while self._due and work < TURN_WORK:
            feed, position, response, watcher = self._due.popleft()
            work += 1 + len(response.message) // BYTES_SENT_PER_WORK_UNIT
            if watcher.position != position:
                continue  # it was paused and resumed, so it is queued twice
            feed.next = response
            if watcher.take(last=response.last) is not None:
                self.resume(feed, watcher)
            del feed.next  # it may be long
        if self._due:
            self._soon(self._turn)
            return
        self._turn_scheduled = False
        if self._unsent:
            polls, self._unsent = self._unsent, []
            self._send(PollWatches(polls))


def recheck_token(admission: Admission, watch: Watch) -> Callable[[], None]:
    """Returns the check of a `WatchStream`, which raises Unauthenticated if the caller's token has changed
    since the node admitted the watch. The node sends its newest tokens first, so the first check has them."""
    caller: Caller | None = None

    def check() -> None:
        nonlocal caller
        guard = admission.guard
        if guard is None:
            return
        if caller is None:
            current = guard.by_id(watch.caller)
            if (current.grants, current.ranges.permissions) != (watch.grants, watch.permissions):
                raise unknown_token()
            caller = current.until(watch.expires_s)
        guard.recheck_token(caller)

    return check
