"""Schedules a node's watchers, reports their progress, and ends them when the node falls behind.

A watcher is a cursor into the history (`kv/history/`). It holds no changes, so a slow reader costs nothing
here; it gets Compacted once the history has dropped its changes. A watcher that has caught up *waits* until
one of its keys changes, and is then *due* to run. `watchers.py` has all states and their transitions.

**Scheduling.** Each time it runs, a watcher takes one batch of changes from its feed (`watch_feeds.py`).
Watchers that are due run round robin. After a bounded amount of work the scheduler yields to the event loop,
so that a write with thousands of watchers delays no heartbeat.

**Progress.** While there are watchers, the node runs a read barrier every second. Each barrier that succeeds
proves that the node is up to date, and some of the watchers then report their progress. If no barrier
succeeds for `STALE_S`, the node may be missing changes, and its waiting watchers fail so that clients move to
another node. This one check detects a network partition, a deposed leader, and a follower whose disk hangs.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Final

from raftkv.backup.tiered.resolver import Resolver
from raftkv.errors import Compacted, InternalError, NoLeader, NotReady, RaftkvError
from raftkv.kv.glob import Glob
from raftkv.kv.history.history import Change, History, RunSegment, Segment
from raftkv.kv.machine import Machine
from raftkv.kv.prefixes import beginning
from raftkv.kv.record import Key
from raftkv.service.watch_feeds import Backlog, Feed, MessageFormat, Range, Revision
from raftkv.service.watchers import TakeResult, Watcher, WatcherState
from raftkv.system.clock import Deadline, deadline_in, seconds_until

log = logging.getLogger("raftkv.service")

# The unit of work is one write to a socket, as in `watch_feeds.py`.
TURN_WORK: Final = 125  # the limit on work in one iteration of the event loop, so that other tasks can run
FIRST_WORK: Final = 32  # the work that is done before responding to the writes that were just applied
LOOKUPS_MAX: Final = 8 << 10  # above this many changed keys, each feed searches for its keys instead
TICK_S: Final = 1.0
PROGRESS_S: Final = 9  # the interval between progress messages to a watcher; the API promises at most 10 s
STALE_S: Final = 5  # This is longer than an election, even with generous timeouts.
WAIT_S_MIN: Final = 0.001  # a shorter timer may fire before the clock has moved, and its caller would spin
OVERFLOW_S: Final = 10  # how long changes that exceed the history's limits are buffered for watchers

Callback = Callable[[], None]
Barrier = Callable[[Callable[[RaftkvError | None], None], float], None]


class Watches:
    """All watchers of one node.

    `soon(callback)` runs a callback in the next iteration of the loop, and `later(seconds, callback)` after a
    delay. `read_barrier(done, timeout_s)` is `Consensus.read_soon`. `progress_s` shortens the time between
    progress messages. While there is a `Consensus.contradiction`, every watcher fails.

    A watcher may call `leave` or `resume` from within its `take`.
    """

    def __init__(
        self,
        machine: Callable[[], Machine],
        soon: Callable[[Callback], object],
        later: Callable[[float, Callback], object],
        read_barrier: Barrier,
        resolver: Resolver | None = None,
        progress_s: float = math.inf,
        contradiction: Callable[[], str] = str,
    ) -> None:
        self.closing = False  # set permanently by `close`
        self.count = 0  # the number of watchers in all feeds
        self._machine = machine
        self._read_barrier = read_barrier
        self._contradiction = contradiction
        self._resolver = resolver or Resolver()
        self._fetches: set[asyncio.Task[None]] = set()  # each ends within `STALE_S`

        # Each feed has at least one watcher.
        self._feeds: dict[tuple[tuple[Range, ...], Hashable, Glob | None], Feed] = {}
        self._index = FeedIndex()  # finds feeds by key
        self._backlog = Backlog()  # shared by all feeds
        self._announced = 0  # feeds have been woken for all changes up to this revision
        # The revision ranges that restores have skipped, as of `_announced`.
        self._gaps: tuple[tuple[int, int], ...] = ()
        self._due: deque[tuple[Feed, Watcher]] = deque()  # all that are DUE, and some that have left since
        self._feeds_in_use: dict[Feed, None] = {}  # They cache batches until `_due` is empty.
        self._next_round = _Scheduled(soon, self._run_round)  # pending while anything is due

        self._tick_s = min(TICK_S, progress_s)
        self._next_tick = _Scheduled(partial(later, self._tick_s), self._tick)  # An idle node does not tick.
        self._progress = _ProgressQueue(int(min(PROGRESS_S, progress_s) / self._tick_s))
        # Ticks since a barrier last succeeded; 1 is normal while the next one runs.
        self._unconfirmed_ticks = 0
        self._overflow_ticks = 0  # the number of consecutive ticks with an overflow; see `_expire_overflow`

    def follow(
        self, watcher: Watcher, ranges: tuple[Range, ...], format: MessageFormat, glob: Glob | None = None
    ) -> Feed:
        """Starts a watcher at its position. It is scheduled to run soon. End it with `leave`."""
        feed = self._feeds.get((ranges, format, glob))
        if feed is None:
            if not self._feeds:
                self._announced = self._machine().revision
            feed = self._feeds[ranges, format, glob] = Feed(
                self._machine, ranges, format, self._backlog, glob
            )
            self._index.add(feed)
        self.count += 1
        self._progress.add(watcher, feed)
        self._next_tick.request()
        self._queue(feed, watcher)
        self._next_round.request()
        return feed

    def leave(self, feed: Feed, watcher: Watcher) -> None:
        """Ends a watcher, in any state. Call it exactly once for each."""
        self.count -= 1
        feed.watchers.remove(watcher)
        self._progress.remove(watcher)
        if not feed.watchers:
            del self._feeds[feed.ranges, feed.format, feed.glob]
            self._index.remove(feed)

    def resume(self, feed: Feed, watcher: Watcher) -> None:
        """Queues a watcher whose client is reading again."""
        if feed.watchers.states.get(watcher) is WatcherState.PAUSED:
            self._queue(feed, watcher)
            self._next_round.request()

    def reached(self, feed: Feed, watcher: Watcher) -> int | None:
        """Returns the revision that the watcher may report as its progress. Returns None while it has changes
        to take, or while this node does not know that it is up to date."""
        is_caught_up = watcher in feed.watchers.waiting
        return self._machine().revision if is_caught_up and self._is_current else None

    @property
    def _is_current(self) -> bool:
        return self._unconfirmed_ticks <= 1

    async def changed(
        self,
        ranges: tuple[Range, ...],
        after: int,
        *,
        deadline: Deadline,
        outlasts_close: bool = False,
        glob: Glob | None = None,
    ) -> bool:
        """Returns True as soon as a key in the ranges has changed after the revision `after`. With a `glob`,
        only matching keys count.

        Returns False at the deadline, and also when the node begins to shut down, unless `outlasts_close` is
        set. Raises Compacted, and NoLeader if the node has lost contact with the leader.
        """
        follow = partial(self.follow, ranges=ranges, format=AnyChange(), glob=glob)
        waiter = _FirstChange(after, follow, outlasts_close=outlasts_close)
        try:
            async with asyncio.timeout(max(seconds_until(deadline), WAIT_S_MIN)):
                return await waiter.changed
        except TimeoutError:
            return False
        finally:
            waiter.changed.cancel()
            self.leave(waiter.feed, waiter)
            del waiter  # Its error refers to this frame, and that cycle would keep the request in memory.

    def close(self) -> None:
        """Runs each watcher until it has caught up, and then ends it."""
        self.closing = True
        for feed in self._feeds.values():
            self._wake(feed, self._announced)
        self._next_round.request()

    def applied(self) -> None:
        """Wakes the feeds whose keys have changed. Call it whenever entries or a snapshot were applied."""
        machine = self._machine()
        history = machine.history
        before, self._announced = self._announced, machine.revision
        history.note_announced(machine.revision)
        if history.overflow:
            self._next_tick.request()
        if self._feeds and not self._fail_if_contradicted() and machine.revision > before:
            self._wake_changed(history, before)
            self._serve(FIRST_WORK)
        self._gaps = history.gaps

    def _fail_if_contradicted(self) -> bool:
        if not (contradiction := self._contradiction()):
            return False
        self._due.clear()
        # This is a copy, because a watcher that fails may leave immediately.
        for watcher in [watcher for feed in self._feeds.values() for watcher in feed.watchers.states]:
            watcher.fail(NotReady(contradiction))
        return True

    def _wake_changed(self, history: History, before: int) -> None:
        """Wakes the feeds whose keys have changed after the revision `before`."""
        retained = history.for_watchers(before)
        if retained is None or history.gaps != self._gaps:
            # After a snapshot or a restore, each watcher has to check that its position still exists.
            for feed in self._feeds.values():
                self._wake(feed, before)
            return
        segments = list(retained)
        if sum(len(segment.keys) for segment in segments) > LOOKUPS_MAX:
            self._wake_by_search(segments, before)
        else:
            self._wake_by_lookup(segments)

    def _wake_by_search(self, segments: Sequence[Segment], before: int) -> None:
        """Searches the changed keys once for each feed, which is faster if there are many keys."""
        keys = sorted(chain.from_iterable(each.keys for each in segments if not isinstance(each, RunSegment)))
        # A `RunSegment` holds a deleted range, which may have millions of keys, so only its bounds are
        # compared. Waking a feed needlessly is harmless.
        runs = [each.run for each in segments if isinstance(each, RunSegment)]
        start, ends = min((run.start for run in runs), default=b""), [run.end for run in runs]
        end = None if None in ends else max(filter(None, ends), default=b"")
        for feed in self._feeds.values():
            if feed.has_any(keys) or feed.overlaps(start, end):
                self._wake(feed, before)

    def _wake_by_lookup(self, segments: Sequence[Segment]) -> None:
        """Looks up each changed key in the index, which is faster if there are few keys."""
        feeds_at = self._index.at
        for segment in segments:
            for revision, key in zip(segment.revisions, segment.keys, strict=True):
                for feed in feeds_at(key):
                    if feed.watchers.waiting:
                        self._wake(feed, revision - 1)

    def _wake(self, feed: Feed, position: int) -> None:
        """Queues the feed's waiting watchers. None of their keys has changed up to `position`."""
        for watcher in feed.watchers.wake(position):
            self._due.append((feed, watcher))

    def _queue(self, feed: Feed, watcher: Watcher) -> None:
        feed.watchers.make_due(watcher)
        self._due.append((feed, watcher))

    def _tick(self) -> None:
        history = self._machine().history
        self._expire_overflow(history)
        self._backlog.clear()
        if self.count or history.overflow:
            self._next_tick.request()
        if self.count:
            self.check_freshness()
        else:
            self._unconfirmed_ticks = 0

    def _expire_overflow(self, history: History) -> None:
        """Drops the history's overflow after `OVERFLOW_S`, because it takes memory beyond the history's
        limits."""
        self._overflow_ticks = self._overflow_ticks + 1 if history.overflow else 0
        if self._overflow_ticks * self._tick_s >= OVERFLOW_S:
            history.drop_overflow()

    def check_freshness(self) -> None:
        """Starts the read barrier that is due at every tick."""
        if self._machine().awaits_swap:
            return  # A thread is applying a slow entry. All nodes must apply it, so this one is not behind.
        self._unconfirmed_ticks += 1
        try:
            self._read_barrier(self._barrier_ended, STALE_S)
        except RaftkvError as error:
            self._barrier_ended(error)

    def _barrier_ended(self, error: RaftkvError | None) -> None:
        """Reports progress after a success. Ends the waiting watches once barriers have failed for long."""
        if error is None:
            self._unconfirmed_ticks = 0
            self._progress.advance()
            self._next_round.request()
        elif self._unconfirmed_ticks * self._tick_s >= STALE_S:
            stale = NoLeader(
                f"this node has been out of sync with the leader for {STALE_S} s and may be missing changes; "
                "resume the watch on another node"
            )
            waiting = [watcher for feed in self._feeds.values() for watcher in feed.watchers.waiting]
            for watcher in waiting:  # a copy, because a watcher that fails may leave immediately
                watcher.fail(stale)

    def _run_round(self) -> None:
        """Sends some of the progress messages that are due, and runs some of the watchers."""
        if self._fail_if_contradicted():
            return
        for watcher, feed in self._progress.take_due(TURN_WORK):
            revision = self.reached(feed, watcher)
            if revision is not None:
                watcher.progress(revision)
            elif self._is_current and feed.watchers.is_catching_up(watcher):
                # The watch's filter may drop every change for a long time. Without a progress message, the
                # client would conclude that the node is dead.
                watcher.progress(watcher.position)
        if self._progress.due:
            self._next_round.request()
        self._serve(TURN_WORK)

    def _serve(self, work_max: int) -> None:
        """Serves the watchers round robin, so that one that is far behind delays nobody."""
        due, in_use = self._due, self._feeds_in_use
        work = 0.0
        while due and work < work_max:
            feed, watcher = due.popleft()
            before = feed.work
            needs_more = feed.watchers.run_watcher(watcher, last=self.closing)
            if needs_more and feed.needs(watcher.position):
                self._block(feed, watcher)
            elif needs_more:
                self._queue(feed, watcher)
            work += 1 + feed.work - before  # the write to the socket, and what the feed did for it
            in_use[feed] = None
        if due:
            self._next_round.request()
            return
        for feed in in_use:
            feed.forget()
        in_use.clear()

    def _block(self, feed: Feed, watcher: Watcher) -> None:
        """Parks the watcher until its offloaded values arrive. Watchers at one position share the fetch."""
        is_first = feed.watchers.block(watcher)
        if is_first:
            task = asyncio.create_task(self._fetch(feed, watcher.position))
            self._fetches.add(task)
            task.add_done_callback(self._fetches.discard)

    async def _fetch(self, feed: Feed, position: int) -> None:
        try:
            values = await self._resolver.fetch(feed.needs(position), deadline_in(STALE_S), keep=False)
        except RaftkvError as error:
            self._fail_blocked(feed, position, error.bare())
        except Exception:  # a blocked watcher must not wait forever
            log.exception("watch_failed position=%d", position)
            self._fail_blocked(feed, position, InternalError("see this node's log"))
        else:
            feed.supply(position, values)
            self._feeds_in_use[feed] = None  # so that it drops the values even if their watchers have left
            self._next_round.request()
            for watcher in feed.watchers.unblock(position):
                self._queue(feed, watcher)

    def _fail_blocked(self, feed: Feed, position: int, error: RaftkvError) -> None:
        feed.abandon(position)
        for watcher in feed.watchers.unblock(position):
            watcher.fail(error)


class FeedIndex:
    """Finds the feeds that contain a key in a few lookups, however many feeds there are.

    Each range is filed under the common prefix of its two ends, because every key in the range has that
    prefix. For example, the range from `app/a` to `app/m` is filed under `app/`. To find the feeds of a key,
    the index cuts the key to each length that some prefix has, and checks only the feeds that are filed
    there.
    """

    def __init__(self) -> None:
        self._feeds: dict[bytes, dict[Feed, None]] = {}  # keyed by prefix; none is empty
        self._lengths: dict[int, int] = {}  # the lengths of those prefixes, ascending, with their counts

    def add(self, feed: Feed) -> None:
        for prefix in {beginning(*bounds) for bounds in feed.ranges}:
            if prefix not in self._feeds:
                self._lengths[len(prefix)] = self._lengths.get(len(prefix), 0) + 1
                if self._lengths[len(prefix)] == 1:
                    self._lengths = dict(sorted(self._lengths.items()))
            self._feeds.setdefault(prefix, {})[feed] = None

    def remove(self, feed: Feed) -> None:
        for prefix in {beginning(*bounds) for bounds in feed.ranges}:
            feeds = self._feeds[prefix]
            del feeds[feed]
            if not feeds:
                del self._feeds[prefix]
                self._lengths[len(prefix)] -= 1
                if not self._lengths[len(prefix)]:
                    del self._lengths[len(prefix)]

    def at(self, key: Key) -> Iterator[Feed]:
        """Yields the feeds that contain the key. One with several ranges may come more than once."""
        for length in self._lengths:
            if length > len(key):
                return
            for feed in self._feeds.get(key[:length], ()):
                if feed.has(key):
                    yield feed


class _Scheduled:
    """A callback that is pending at most once, however often it is requested."""

    def __init__(self, schedule: Callable[[Callback], object], callback: Callback) -> None:
        self._schedule = schedule
        self._callback = callback
        self._is_pending = False

    def request(self) -> None:
        if not self._is_pending:
            self._is_pending = True
            self._schedule(self._run)

    def _run(self) -> None:
        self._is_pending = False
        self._callback()


class _ProgressQueue:
    """Spreads the progress messages over `ticks` ticks, so that many watchers don't cause one long burst."""

    def __init__(self, ticks: int) -> None:
        # Each watcher is in exactly one group. The first group is next.
        self._groups: deque[dict[Watcher, Feed]] = deque({} for _ in range(ticks))
        self.due: deque[tuple[Watcher, Feed]] = deque()  # Some may have left since.

    def add(self, watcher: Watcher, feed: Feed) -> None:
        self._groups[-1][watcher] = feed

    def remove(self, watcher: Watcher) -> None:
        for group in self._groups:
            group.pop(watcher, None)

    def take_due(self, count_max: int) -> list[tuple[Watcher, Feed]]:
        return [self.due.popleft() for _ in range(min(len(self.due), count_max))]

    def advance(self) -> None:
        """Makes the next group due. Call it once for each tick."""
        self.due += self._groups[0].items()
        self._groups.rotate(-1)


@dataclass(frozen=True, slots=True)
class AnyChange:
    """The message format for callers that only need to know that something has changed. Any bytes will do."""

    def encode(self, changes: Sequence[Change]) -> bytes:
        return b"x"

    def records(self, change: Change) -> tuple[()]:
        return ()

    def changes(self, revisions: Sequence[Revision]) -> bytes:
        return b"x"


class _FirstChange:
    """The watcher behind `Watches.changed`, for long polls and locks. It sends nothing, and ends with the
    first change. `follow` starts it, and returns its feed."""

    def __init__(self, after: int, follow: Callable[[Watcher], Feed], *, outlasts_close: bool) -> None:
        self.position = after
        self._outlasts_close = outlasts_close
        self.changed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.feed = follow(self)

    def take(self, *, last: bool) -> TakeResult:
        if self.changed.done():
            return TakeResult.NOT_READING
        try:
            batch = self.feed.after(self.position)
        except Compacted as error:
            self.fail(error)
            return TakeResult.NOT_READING
        self.position = batch.position
        caught_up = self.feed.is_caught_up(batch.position)
        if batch.message or (last and caught_up and not self._outlasts_close):
            self.changed.set_result(bool(batch.message))
            return TakeResult.NOT_READING
        return TakeResult.CAUGHT_UP if caught_up else TakeResult.MORE

    def progress(self, revision: int) -> None:
        pass

    def fail(self, error: RaftkvError) -> None:
        if not self.changed.done():
            self.changed.set_exception(error)
