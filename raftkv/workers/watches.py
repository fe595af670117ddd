"""Watches that a worker holds: the node says what they get next, and the worker sends it to each client.

A client has the same `WatchStream` here as on a node without workers. `HeldWatches` stands for the node's own
`Watches`. It asks the node once for all followers that have the same ranges and form, and everything up to
the same revision. It asks again only after all of them have taken the answer, so they stay together.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from raftkv.access.caller import Caller
from raftkv.access.guard import unknown_token
from raftkv.api.admission import Admission
from raftkv.rest.watch import Form
from raftkv.service.feeds import BYTES_SENT_A_WORK, Range, Watcher
from raftkv.service.watches import TURN_WORK
from raftkv.workers.frames import Follow, Next, Wanted, Watch


class HeldFeed:
    """Followers of the same ranges with the same form. Has what a `WatchStream` needs of a `Feed`."""

    def __init__(self, ranges: tuple[Range, ...], form: Form) -> None:
        self.ranges = ranges
        self.form = form
        self.watchers = 0
        self.waiting: dict[int, dict[Watcher, None]] = {}  # for the node's answer, by their positions
        self.next: Next  # for the one whose turn it is

    def after(self, position: int) -> Next:
        """Raises the error that ends the watch."""
        if self.next.error is not None:
            raise self.next.error.error()
        return self.next

    def is_whole(self, position: int) -> bool:
        """The node says when there is more."""
        return True


class HeldWatches:
    """`soon`: as `Watches` has it."""

    def __init__(self, ask: Callable[[Follow], None], soon: Callable[[Callable[[], None]], object]) -> None:
        self.count = 0
        self.asked: dict[int, tuple[HeldFeed, int]] = {}  # questions to the node, with the position of each
        self._ask = ask
        self._soon = soon
        self._feeds: dict[tuple[tuple[Range, ...], Form], HeldFeed] = {}
        self._questions = 0
        self._wanted: list[Wanted] = []  # to ask for
        self._due: deque[tuple[HeldFeed, int, Next, Watcher]] = deque()  # with the position it is for
        self._turning = False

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
        """The watcher can take something again."""
        position = watcher.position
        if position not in feed.waiting:
            feed.waiting[position] = {}
            self._questions += 1
            self.asked[self._questions] = feed, position
            self._wanted.append((self._questions, feed.ranges, feed.form, position))
            self._turn_soon()
        feed.waiting[position][watcher] = None

    def reached(self, feed: HeldFeed, watcher: Watcher) -> int:
        return watcher.position

    def answered(self, answer: Next) -> None:
        feed, position = self.asked.pop(answer.number)
        self._due += [(feed, position, answer, watcher) for watcher in feed.waiting.pop(position)]
        self._turn_soon()

    def _turn_soon(self) -> None:
        if not self._turning:
            self._turning = True
            self._soon(self._turn)

    def _turn(self) -> None:
        """Serves some followers, then lets other work on the loop come in between."""
        work = 0
        while self._due and work < TURN_WORK:
            feed, position, answer, watcher = self._due.popleft()
            work += 1 + len(answer.message) // BYTES_SENT_A_WORK
            if watcher.position != position:
                continue  # it has stopped and resumed, and so asked twice
            feed.next = answer
            if watcher.take(last=answer.last) is not None:
                self.resume(feed, watcher)
            del feed.next  # it may be long
        if self._due:
            self._soon(self._turn)
            return
        self._turning = False
        if self._wanted:
            wanted, self._wanted = self._wanted, []
            self._ask(Follow(wanted))


def still(admission: Admission, watch: Watch) -> Callable[[], None]:
    """Returns the check of a `WatchStream`, which raises Unauthenticated if the caller's token has changed
    since the node admitted the watch. The node sends its newest tokens first, so the first check has them."""
    caller: Caller | None = None

    def check() -> None:
        nonlocal caller
        guard = admission.guard
        if guard is None:
            return
        if caller is None:
            found = guard.by_id(watch.caller)
            if (found.grants, found.ranges.permissions) != (watch.grants, watch.permissions):
                raise unknown_token()
            caller = found.until(watch.expires_s)
        guard.check_still(caller)

    return check
