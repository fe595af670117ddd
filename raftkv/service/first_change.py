"""The watcher behind `Watches.changed`, for long polls and locks. It sends nothing, and fires once."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from raftkv.errors import Compacted, RaftkvError
from raftkv.kv.history.history import Change
from raftkv.service.feeds import Feed, Revision
from raftkv.service.watchers import Taken, Watcher


@dataclass(frozen=True, slots=True)
class AnyChange:
    """The form of callers that only need to know that something has changed. Any bytes will do."""

    def encode(self, changes: Sequence[Change]) -> bytes:
        return b"x"

    def records(self, change: Change) -> tuple[()]:
        return ()

    def changes(self, revisions: Sequence[Revision]) -> bytes:
        return b"x"


class FirstChange:
    """A watcher that ends with the first change. `follow` starts it, and returns its feed."""

    def __init__(self, after: int, follow: Callable[[Watcher], Feed], *, outlasts_close: bool) -> None:
        self.position = after
        self._outlasts_close = outlasts_close
        self.changed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.feed = follow(self)

    def take(self, *, last: bool) -> Taken:
        if self.changed.done():
            return Taken.NOT_READING
        try:
            batch = self.feed.after(self.position)
        except Compacted as error:
            self.fail(error)
            return Taken.NOT_READING
        self.position = batch.position
        caught_up = self.feed.is_caught_up(batch.position)
        if batch.message or (last and caught_up and not self._outlasts_close):
            self.changed.set_result(bool(batch.message))
            return Taken.NOT_READING
        return Taken.CAUGHT_UP if caught_up else Taken.MORE

    def progress(self, revision: int) -> None:
        pass

    def fail(self, error: RaftkvError) -> None:
        if not self.changed.done():
            self.changed.set_exception(error)
