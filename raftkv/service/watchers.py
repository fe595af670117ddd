"""What a watcher must implement, and the states that it goes through. `watches.py` decides when.

From `Watches.follow` to `Watches.leave`, a watcher is in exactly one state, at first DUE:

    from      when                                       to
    DUE       it has run, and has more to send           DUE, at the end of the queue
              it has run, and has caught up              WAITING
              its next message needs offloaded values    BLOCKED
              its client is not reading                  PAUSED
    WAITING   one of its keys changes, or on `close`     DUE
    BLOCKED   the values have arrived                    DUE
              they can't be fetched, so the watch fails  PAUSED
    PAUSED    it calls `resume`                          DUE
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto
from typing import Protocol

from raftkv.errors import RaftkvError


class WatcherState(Enum):
    DUE = auto()  # It may have changes to send, and is in the run queue.
    # The watcher has caught up. Its position moves only when it wakes, so writes to other keys cost nothing.
    WAITING = auto()
    BLOCKED = auto()  # Its next message needs offloaded values, which are being fetched.
    PAUSED = auto()  # It does not run until it calls `resume`, usually because its client is slow.


class TakeResult(Enum):
    """The result of `Watcher.take`."""

    MORE = auto()  # It has more changes to send, and must run again.
    CAUGHT_UP = auto()
    NOT_READING = auto()  # It has ended, or will call `resume` once its client reads again.


class Watcher(Protocol):
    """A cursor into the history: it has every change up to `position`. No method may raise."""

    position: int

    def take(self, *, last: bool) -> TakeResult:
        """Takes one batch from the feed. `last` means that the node is shutting down, so the watcher must end
        once it has caught up."""

    def progress(self, revision: int) -> None:
        """Tells the client that it has every change up to `revision`, and that this node is up to date."""

    def fail(self, error: RaftkvError) -> None:
        """Ends the watch with an error."""


class WatcherSet:
    """The watchers of one feed, by state. Whoever makes a watcher DUE must also add it to the run queue."""

    def __init__(self) -> None:
        self.states: dict[Watcher, WatcherState] = {}
        self.waiting: dict[Watcher, None] = {}  # exactly those that are WAITING, so that a write finds them
        # Exactly those that are BLOCKED, by position. A position stays until `unblock`, even if all leave.
        self._blocked: dict[int, dict[Watcher, None]] = {}

    def __len__(self) -> int:
        return len(self.states)

    def is_catching_up(self, watcher: Watcher) -> bool:
        """Whether the watcher has changes to take, and waits for the node rather than for its client."""
        return self.states.get(watcher) in (WatcherState.DUE, WatcherState.BLOCKED)

    def make_due(self, watcher: Watcher) -> None:
        """The watcher must be new or PAUSED."""
        self.states[watcher] = WatcherState.DUE

    def remove(self, watcher: Watcher) -> None:
        del self.states[watcher]
        self.waiting.pop(watcher, None)
        for blocked in self._blocked.values():
            blocked.pop(watcher, None)

    def wake(self, position: int) -> Iterable[Watcher]:
        """Makes the waiting watchers DUE, and returns them. None of their keys changed up to `position`."""
        woken, self.waiting = self.waiting, {}
        for watcher in woken:
            watcher.position = max(watcher.position, position)
            self.states[watcher] = WatcherState.DUE
        return woken

    def run_watcher(self, watcher: Watcher, *, last: bool) -> bool:
        """Lets the watcher take a batch, unless it has left since it was queued. Returns whether it must run
        again. If so, it is PAUSED until `make_due` or `block`."""
        states = self.states
        if states.get(watcher) is not WatcherState.DUE:
            return False
        # The watcher stays PAUSED if its client is not reading. This state also lets `take` call `resume`.
        states[watcher] = WatcherState.PAUSED
        taken = watcher.take(last=last)
        if states.get(watcher) is not WatcherState.PAUSED:
            return False  # It has called `leave` or `resume` from within `take`.
        if taken is TakeResult.CAUGHT_UP:
            states[watcher] = WatcherState.WAITING
            self.waiting[watcher] = None
            return False
        return taken is TakeResult.MORE

    def block(self, watcher: Watcher) -> bool:
        """Makes a PAUSED watcher BLOCKED, and returns whether it is the first at its position."""
        is_first = watcher.position not in self._blocked
        self._blocked.setdefault(watcher.position, {})[watcher] = None
        self.states[watcher] = WatcherState.BLOCKED
        return is_first

    def unblock(self, position: int) -> Iterable[Watcher]:
        """Makes the watchers that are blocked at this position PAUSED, and returns them."""
        watchers = self._blocked.pop(position)
        self.states.update(dict.fromkeys(watchers, WatcherState.PAUSED))
        return watchers
