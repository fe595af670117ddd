"""Cursors over the history: each watcher gets exactly what changed in its ranges, in order, once."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.errors import Compacted
from raftkv.kv.machine import Machine, prefix_end
from raftkv.kv.operations import Compact, Delete, KeepHistory, Put, Transaction
from raftkv.rest.watch import Followers
from raftkv.service import watches
from raftkv.service.watches import Feed, Range, Revision, Watches, _Places
from raftkv.workers import watches as held_watches
from raftkv.workers.following import Following
from raftkv.workers.frames import Follow
from raftkv.workers.watches import HeldWatches

KEEP = KeepHistory(1_000, 1 << 20, 3_600_000, 0)


@dataclass(frozen=True)
class Text:
    """Messages that can be read again."""

    def changes(self, revisions: Sequence[Revision]) -> bytes:
        return b"".join(
            b"%d:%b " % (revision, change.key) for revision, changes in revisions for change in changes
        )

    def progress(self, revision: int) -> bytes:
        return b""


class Loop:
    """Runs what was to run soon, when it is told to."""

    def __init__(self) -> None:
        self.ready: list[Callable[[], None]] = []

    def soon(self, callback: Callable[[], None]) -> None:
        self.ready.append(callback)

    def turn(self) -> bool:
        ready, self.ready = self.ready, []
        for callback in ready:
            callback()
        return bool(ready)


class Front:
    """Watches that another process holds for the node. Messages between the two take their time."""

    def __init__(self, node: Watches, loop: Loop) -> None:
        self.followers = Followers()
        self.following = Following(node, self.followers, lambda each: self._send(self.watches.answered, each))
        self.watches = HeldWatches(lambda asked: self._send(self._ask, asked), loop.soon)
        self.sent: deque[tuple[Callable[[Any], None], Any]] = deque()

    def _send(self, to: Callable[[Any], None], message: object) -> None:
        self.sent.append((to, message))

    def _ask(self, asked: Follow) -> None:
        for each in asked.wanted:
            self.following.begin(each)

    def deliver(self, count: int) -> None:
        for _ in range(min(count, len(self.sent))):
            to, message = self.sent.popleft()
            to(message)


@dataclass(eq=False)
class Reader:
    """A watcher that can stop reading."""

    watches: Watches
    ranges: tuple[Range, ...]
    position: int
    got: bytes = b""
    stopped: bool = False
    compacted: bool = False
    feed: Feed = field(init=False)

    def __post_init__(self) -> None:
        self.feed = self.watches.follow(self, self.ranges, Text())

    def take(self, *, last: bool) -> bool | None:
        if self.stopped or self.compacted:
            return None
        try:
            piece = self.feed.after(self.position)
        except Compacted:
            self.compacted = True
            return None
        assert piece.position >= self.position
        self.position = piece.position
        self.got += piece.message
        return not self.feed.is_whole(piece.position)

    def go_on(self) -> None:
        self.stopped = False
        self.watches.resume(self.feed, self)


def prefix(text: bytes) -> Range:
    return text, prefix_end(text)


RANGES: tuple[tuple[Range, ...], ...] = (
    (prefix(b""),),
    (prefix(b"a"),),
    (prefix(b"a/1"),),
    ((b"a/1", b"a/1\0"),),
    ((b"a/2", b"b/3"),),
    ((b"b", None),),
    (prefix(b"a/1"), (b"b/1", b"b/1\0")),
)


@pytest.mark.parametrize("fronted", [False, True], ids=["", "by a worker"])
@settings(max_examples=150, deadline=None)
@given(seed=st.integers(0, 1 << 32))
def test_every_watcher_gets_what_changed_in_its_ranges_and_nothing_else(fronted: bool, seed: int) -> None:
    rng = random.Random(seed)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(watches, "PIECE_BYTES", rng.choice((50, 1 << 16)))
        patch.setattr(watches, "SCAN_CHANGES", rng.choice((1, 1 << 13)))
        patch.setattr(watches, "TURN_WORK", rng.choice((1, 3, 250)))
        patch.setattr(held_watches, "TURN_WORK", rng.choice((1, 3, 250)))
        play(rng, fronted=fronted)


def play(rng: random.Random, *, fronted: bool) -> None:
    machine, loop = Machine(), Loop()
    machine.apply(1, 0, KEEP)
    node = Watches(lambda: machine, loop.soon)
    front = Front(node, loop)
    watches = cast(Watches, front.watches) if fronted else node
    written: list[tuple[int, bytes]] = []
    readers: list[tuple[Reader, int]] = []
    keys = [b"%b/%d" % (each, n) for each in (b"a", b"b") for n in range(5)]
    for index in range(2, 60):
        if fronted:
            front.deliver(rng.randrange(4))
        match rng.randrange(9 if fronted else 8):
            case 0:
                since = rng.randrange(1, machine.revision + 1)
                readers.append((Reader(watches, rng.choice(RANGES), since), since))
            case 1 if readers:
                rng.choice(readers)[0].stopped = True
            case 2 if readers:
                rng.choice(readers)[0].go_on()
            case 3:
                loop.turn()
            case 4 if len(readers) > 3:
                reader, _ = readers.pop(rng.randrange(len(readers)))
                watches.leave(reader.feed, reader)
                reader.stopped = True
            case 8:
                if rng.random() < 0.5:
                    node.applied()  # nothing ever comes between this and the entries
                    front.followers.look()
                elif front.following.paused:
                    front.following.resume()
                else:
                    front.following.paused = True
            case _:
                some = rng.sample(keys, rng.choice((1, 1, 3)))
                machine.apply(index, 0, Transaction((), tuple(Put(key, b"") for key in some), ()))
                written += [(machine.revision, key) for key in some]
                if rng.random() < 0.8:  # else two entries are applied in one go
                    node.applied()
    node.applied()
    if front.following.paused:
        front.following.resume()
    for reader, _ in readers:
        if reader.stopped:
            reader.go_on()
    while loop.turn() or front.sent:
        front.deliver(1)
    for reader, since in readers:
        ranges = Feed(lambda: machine, reader.ranges, Text())
        expected = [(r, k) for r, k in written if r > since and ranges.has(k)]
        assert reader.got == b"".join(b"%d:%b " % each for each in expected)
        assert reader.feed.reached(reader) is not None
    assert watches.count == len(readers)


def test_a_watcher_that_waits_is_not_compacted_by_what_others_write() -> None:
    machine, loop = Machine(), Loop()
    machine.apply(1, 0, KEEP)
    watches = Watches(lambda: machine, loop.soon)
    idle, slow = Reader(watches, (prefix(b"idle"),), 1), Reader(watches, (prefix(b"busy"),), 1)
    loop.turn()
    slow.stopped = True
    for n in range(10):
        machine.apply(2 + n, 0, Put(b"busy", b""))
        watches.applied()
        loop.turn()
    machine.apply(20, 0, Compact(9))
    machine.apply(21, 0, Put(b"idle", b""))
    watches.applied()
    idle.go_on()
    slow.go_on()
    while loop.turn():
        pass
    assert (idle.got, idle.compacted) == (b"12:idle ", False)
    assert slow.compacted


def test_those_at_the_same_place_share_their_messages() -> None:
    machine, loop = Machine(), Loop()
    machine.apply(1, 0, KEEP)
    watches = Watches(lambda: machine, loop.soon)
    readers = [Reader(watches, (prefix(b"a"),), 1) for _ in range(20)]
    machine.apply(2, 0, Put(b"a", b""))
    watches.applied()
    loop.turn()
    assert all(reader.got is readers[0].feed.after(1).message or reader.got == b"2:a " for reader in readers)
    assert len({id(reader.feed) for reader in readers}) == 1
    machine.apply(3, 0, Delete(b"a"))
    watches.applied()
    while loop.turn():
        pass
    assert {reader.got for reader in readers} == {b"2:a 3:a "}


@given(st.binary(max_size=3), st.binary(max_size=3) | st.none(), st.binary(max_size=4))
def test_a_key_finds_every_range_that_it_is_in(start: bytes, end: bytes | None, key: bytes) -> None:
    places = _Places()
    feed = Feed(Machine, ((start, end),), Text())
    places.add(feed)
    inside = key >= start and (end is None or key < end)
    assert list(places.at(key)) == ([feed] if inside else [])
    places.remove(feed)
    assert not list(places.at(key))
    assert not places._lengths


def test_who_comes_in_a_crowd_gets_what_is_written_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "TURN_WORK", 1)
    machine, loop = Machine(), Loop()
    machine.apply(1, 0, KEEP)
    crowd = Watches(lambda: machine, loop.soon)
    readers = [Reader(crowd, (prefix(b"a"),), 1) for _ in range(3)]
    loop.turn()  # the first has learned that there is nothing yet, and the others have not had their turn
    machine.apply(2, 0, Put(b"a", b""))
    crowd.applied()
    for _ in range(100):
        loop.turn()
    assert [reader.got for reader in readers] == [b"2:a "] * 3
    assert not loop.ready


def test_a_short_key_finds_a_range_once_however_long_others_are() -> None:
    places = _Places()
    feeds = [Feed(Machine, (prefix(b"a" * length),), Text()) for length in (9, 3, 1)]
    for feed in feeds:
        places.add(feed)
    assert list(places.at(b"a")) == feeds[2:]
