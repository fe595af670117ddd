"""Runs watches on an event loop that the test drives."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from raftkv.errors import Compacted, RaftkvError
from raftkv.kv.history.history import Change
from raftkv.kv.machine import Machine
from raftkv.kv.operations import KeepHistory
from raftkv.kv.prefixes import prefix_end
from raftkv.service.watch_feeds import Feed, Range, Revision
from raftkv.service.watchers import TakeResult
from raftkv.service.watches import Watches

KEEP = KeepHistory(1_000, 1 << 20, 3_600_000, 0)


@dataclass(frozen=True)
class Text:
    """Encodes messages as text that the tests can parse."""

    def encode(self, changes: Sequence[Change]) -> bytes:
        return b"".join(b"%d:%b " % (change.revision, change.key) for change in changes)

    def changes(self, revisions: Sequence[Revision]) -> bytes:
        return b"".join(part for _, parts in revisions for part in parts)

    def progress(self, revision: int) -> bytes:
        return b""


class Loop:
    """A fake loop that runs scheduled callbacks on demand."""

    def __init__(self) -> None:
        self.ready: list[Callable[[], None]] = []
        self.timers: list[Callable[[], None]] = []
        self.barrier_error: RaftkvError | None = None

    def watches(self, machine: Machine) -> Watches:
        return Watches(
            lambda: machine,
            self.soon,
            lambda seconds, callback: self.timers.append(callback),
            lambda done, timeout_s: done(self.barrier_error),
        )

    def pass_seconds(self, seconds: int) -> None:
        for _ in range(seconds):
            timers, self.timers = self.timers, []
            for callback in timers:
                callback()
            self.settle()

    def settle(self) -> None:
        while self.turn():
            pass

    def soon(self, callback: Callable[[], None]) -> None:
        self.ready.append(callback)

    def turn(self) -> bool:
        ready, self.ready = self.ready, []
        for callback in ready:
            callback()
        return bool(ready)


@dataclass(eq=False)
class Reader:
    """A watcher that can stop reading."""

    watches: Watches
    ranges: tuple[Range, ...]
    position: int
    received: bytes = b""
    stopped: bool = False
    compacted: bool = False
    error: RaftkvError | None = None
    messages: int = 0
    progressed: list[int] = field(default_factory=list)
    feed: Feed = field(init=False)

    def __post_init__(self) -> None:
        self.feed = self.watches.follow(self, self.ranges, Text())

    def take(self, *, last: bool) -> TakeResult:
        if self.stopped or self.compacted:
            return TakeResult.NOT_READING
        try:
            message = self.feed.after(self.position)
        except Compacted:
            self.compacted = True
            return TakeResult.NOT_READING
        assert message.position >= self.position
        self.position = message.position
        self.received += message.message
        self.messages += bool(message.message)
        return TakeResult.CAUGHT_UP if self.feed.is_caught_up(message.position) else TakeResult.MORE

    def progress(self, revision: int) -> None:
        self.progressed.append(revision)

    def fail(self, error: RaftkvError) -> None:
        self.error = error
        self.watches.leave(self.feed, self)

    def resume(self) -> None:
        self.stopped = False
        self.watches.resume(self.feed, self)


def prefix(text: bytes) -> Range:
    return text, prefix_end(text)


def start_watches(keep: KeepHistory = KEEP) -> tuple[Machine, Loop, Watches]:
    machine, loop = Machine(), Loop()
    machine.apply(1, 0, keep)
    node = loop.watches(machine)
    node.applied()
    return machine, loop, node


def write(machine: Machine, *commands: Any) -> None:
    for command in commands:
        machine.apply(machine.applied_index + 1, 0, command)
