"""Produces events for a worker's watches, at the node's end.

A worker sends one request for all of its watches that have the same ranges, form and position. A
`WorkerWatcher` represents them here. It is an ordinary watcher (`service/watches.py`) that ends after its
first message, and the worker sends a new request once its clients have that. So the node buffers nothing for
slow clients.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from raftkv.errors import InternalError, RaftkvError
from raftkv.rest.watch import Form
from raftkv.service.feeds import Range
from raftkv.service.watches import Watches
from raftkv.workers.frames import Failure, WatchEvents

log = logging.getLogger("raftkv.http")


class WorkerWatchers:
    """The watchers of one worker process."""

    def __init__(self, watches: Watches, send: Callable[[WatchEvents], None]) -> None:
        self.watches = watches
        self.send = send
        self.paused = False  # the worker is not keeping up
        self.watchers: set[WorkerWatcher] = set()
        self.held: list[WorkerWatcher] = []  # their turn came while it was paused

    def resume(self) -> None:
        self.paused = False
        held, self.held = self.held, []
        for watcher in held:
            self.watches.resume(watcher.feed, watcher)

    def close(self) -> None:
        for watcher in list(self.watchers):
            watcher.abort()


class WorkerWatcher:
    __slots__ = ("_form", "_number", "_worker", "feed", "position")

    def __init__(
        self, worker: WorkerWatchers, number: int, ranges: tuple[Range, ...], form: Form, position: int
    ) -> None:
        self.position = position
        self._worker = worker
        self._number = number
        self._form = form
        self.feed = worker.watches.follow(self, ranges, form)
        worker.watchers.add(self)

    def take(self, *, last: bool) -> bool | None:
        """See `Watcher`."""
        if self not in self._worker.watchers:
            return None
        if self._worker.paused:
            self._worker.held.append(self)
            return None
        try:
            batch = self.feed.after(self.position)
        except RaftkvError as error:
            self.fail(error)
            return None
        except Exception:  # top-level handler, as for a watch that this process serves
            log.exception("watch_failed position=%d", self.position)
            self.fail(InternalError("internal error; see this node's log"))
            return None
        self.position = batch.position
        caught_up = self.feed.is_caught_up(batch.position)
        if batch.message or (last and caught_up):
            self._end(WatchEvents(self._number, batch.position, batch.message, last and caught_up))
            return None
        return not caught_up

    def progress(self, revision: int) -> None:
        if not self._worker.paused:
            revision = max(revision, self.position)
            self._end(WatchEvents(self._number, revision, self._form.progress(revision)))

    def abort(self) -> None:
        """Unregisters the watcher without responding to the worker."""
        worker = self._worker
        worker.watchers.remove(self)
        worker.watches.leave(self.feed, self)

    def fail(self, error: RaftkvError) -> None:
        self._end(WatchEvents(self._number, self.position, error=Failure.of(error)))

    def _end(self, response: WatchEvents) -> None:
        self.abort()
        self._worker.send(response)
