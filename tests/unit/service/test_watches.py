"""Each watcher receives exactly the changes in its ranges, in order and once."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.errors import Compacted, NoLeader, NotReady, RaftkvError
from raftkv.kv.glob import Glob
from raftkv.kv.history import history
from raftkv.kv.history.history import Segment
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Adopt, Compact, Delete, DeletePrefix, KeepHistory, Put, Transaction
from raftkv.service import watch_feeds, watches
from raftkv.service.watch_feeds import Backlog, Feed, Range
from raftkv.service.watchers import TakeResult
from raftkv.service.watches import FeedIndex
from tests.support.seeds import sample
from tests.unit.service.watches import KEEP, Loop, Reader, Text, prefix, start_watches, write

RANGES: tuple[tuple[Range, ...], ...] = (
    (prefix(b""),),
    (prefix(b"a"),),
    (prefix(b"a/1"),),
    ((b"a/1", b"a/1\0"),),
    ((b"a/2", b"b/3"),),
    ((b"b", None),),
    (prefix(b"a/1"), (b"b/1", b"b/1\0")),
)


@settings(max_examples=sample(150), deadline=None)
@given(seed=st.integers(0, 1 << 32))
def test_every_watcher_gets_exactly_the_changes_in_its_ranges(seed: int) -> None:
    rng = random.Random(seed)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(watch_feeds, "PIECE_BYTES", rng.choice((10, 1 << 16)))
        patch.setattr(watch_feeds, "STEP_WORK", rng.choice((0.1, 50)))
        patch.setattr(history, "SEGMENT_CHANGES", rng.choice((1, 2, 5, 1024)))
        patch.setattr(watches, "LOOKUPS_MAX", rng.choice((2, 1 << 13)))
        patch.setattr(watches, "TURN_WORK", rng.choice((1, 3, 250)))
        run_scenario(rng)


def run_scenario(rng: random.Random) -> None:
    machine, loop = Machine(), Loop()
    machine.apply(1, 0, KEEP)
    node = loop.watches(machine)
    written: list[tuple[int, bytes]] = []
    readers: list[tuple[Reader, int]] = []
    keys = [b"%b/%d" % (folder, n) for folder in (b"a", b"b") for n in range(5)]
    for index in range(2, 60):
        match rng.randrange(8):
            case 0:
                since = rng.randrange(1, machine.revision + 1)
                readers.append((Reader(node, rng.choice(RANGES), since), since))
            case 1 if readers:
                rng.choice(readers)[0].stopped = True
            case 2 if readers:
                rng.choice(readers)[0].resume()
            case 3:
                loop.turn()
            case 4 if len(readers) > 3:
                reader, _ = readers.pop(rng.randrange(len(readers)))
                node.leave(reader.feed, reader)
                reader.stopped = True
            case _:
                chosen = rng.sample(keys, rng.choice((1, 1, 3)))
                machine.apply(index, 0, Transaction((), tuple(Put(key, b"") for key in chosen), ()))
                written += [(machine.revision, key) for key in chosen]
                if rng.random() < 0.8:  # Otherwise two entries are applied together.
                    node.applied()
    node.applied()
    for reader, _ in readers:
        if reader.stopped:
            reader.resume()
    loop.settle()
    for reader, since in readers:
        ranges = Feed(lambda: machine, reader.ranges, Text(), Backlog())
        expected = [(r, k) for r, k in written if r > since and ranges.has(k)]
        assert reader.received == b"".join(b"%d:%b " % number for number in expected)
        assert node.reached(reader.feed, reader) is not None
    assert node.count == len(readers)


def test_an_idle_watcher_is_not_compacted_by_unrelated_writes() -> None:
    machine, loop = Machine(), Loop()
    machine.apply(1, 0, KEEP)
    watches = loop.watches(machine)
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
    idle.resume()
    slow.resume()
    while loop.turn():
        pass
    assert (idle.received, idle.compacted) == (b"12:idle ", False)
    assert slow.compacted


def test_watchers_at_the_same_position_share_messages() -> None:
    machine, loop = Machine(), Loop()
    machine.apply(1, 0, KEEP)
    watches = loop.watches(machine)
    readers = [Reader(watches, (prefix(b"a"),), 1) for _ in range(20)]
    machine.apply(2, 0, Put(b"a", b""))
    watches.applied()
    loop.turn()
    assert all(
        reader.received is readers[0].feed.after(1).message or reader.received == b"2:a "
        for reader in readers
    )
    assert len({id(reader.feed) for reader in readers}) == 1
    machine.apply(3, 0, Delete(b"a"))
    watches.applied()
    while loop.turn():
        pass
    assert {reader.received for reader in readers} == {b"2:a 3:a "}


@given(st.binary(max_size=3), st.binary(max_size=3) | st.none(), st.binary(max_size=4))
def test_a_key_matches_every_range_that_contains_it(start: bytes, end: bytes | None, key: bytes) -> None:
    index = FeedIndex()
    feed = Feed(Machine, ((start, end),), Text(), Backlog())
    index.add(feed)
    inside = key >= start and (end is None or key < end)
    assert list(index.at(key)) == ([feed] if inside else [])
    index.remove(feed)
    assert not list(index.at(key))
    assert not index._lengths


def test_watchers_that_start_together_receive_concurrent_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "TURN_WORK", 1)
    machine, loop = Machine(), Loop()
    machine.apply(1, 0, KEEP)
    shared = loop.watches(machine)
    readers = [Reader(shared, (prefix(b"a"),), 1) for _ in range(3)]
    loop.turn()  # Only the first watcher has been polled, and it found nothing.
    machine.apply(2, 0, Put(b"a", b""))
    shared.applied()
    for _ in range(100):
        loop.turn()
    assert [reader.received for reader in readers] == [b"2:a "] * 3
    assert not loop.ready


def test_a_short_key_matches_a_range_once_regardless_of_longer_ranges() -> None:
    index = FeedIndex()
    feeds = [Feed(Machine, (prefix(b"a" * length),), Text(), Backlog()) for length in (9, 3, 1)]
    for feed in feeds:
        index.add(feed)
    assert list(index.at(b"a")) == feeds[2:]


@pytest.mark.parametrize("lookups_max", [2, 1 << 13])
def test_history_overflow_does_not_cancel_up_to_date_watchers(
    monkeypatch: pytest.MonkeyPatch, lookups_max: int
) -> None:
    monkeypatch.setattr(watches, "LOOKUPS_MAX", lookups_max)
    machine, loop, node = start_watches(KeepHistory(1_000, 1_000, 3_600_000, 0))
    for number in range(5):
        write(machine, Put(b"big/%d" % number, b"x" * 400))
        node.applied()
    bystander, affected = (Reader(node, (prefix(folder),), 6) for folder in (b"other/", b"big/"))
    loop.settle()
    write(machine, DeletePrefix(b"big/", 9), Put(b"other/a", b""))
    node.applied()
    loop.settle()
    assert machine.history.floor >= 7
    assert bystander.received == b"8:other/a "
    assert affected.received == b"".join(b"7:big/%d " % number for number in range(5))
    loop.pass_seconds(watches.OVERFLOW_S)
    late = Reader(node, (prefix(b"big/"),), 6)
    loop.settle()
    assert late.compacted
    assert not machine.history.overflow


def test_consecutive_large_writes_end_no_watcher_between_their_keys(monkeypatch):
    monkeypatch.setattr(watches, "LOOKUPS_MAX", 1)
    monkeypatch.setattr(watches, "FIRST_WORK", 0)
    machine, loop, node = start_watches(KeepHistory(1_000, 1_000, 3_600_000, 0))
    bystander = Reader(node, (prefix(b"m"),), 1)
    loop.settle()
    for _ in range(3):
        write(machine, Put(b"a", b"x" * 900), Put(b"z", b"x" * 900))
        node.applied()
    write(machine, Put(b"m", b""))
    node.applied()
    loop.settle()
    assert (bystander.compacted, bystander.received) == (False, b"8:m ")


def test_a_large_revision_is_encoded_in_steps_and_sent_in_one_piece(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "SEGMENT_CHANGES", 100)
    machine, loop, node = start_watches()
    reader = Reader(node, (prefix(b""),), 1)
    write(machine, Transaction((), tuple(Put(b"%03d" % number, b"") for number in range(900)), ()))
    iterations = 0
    while loop.turn():
        iterations += 1
    assert iterations >= 3
    assert (reader.messages, len(reader.received.split())) == (1, 900)


def build_indexes(machine: Machine) -> None:
    for segment in machine.history.after(1):
        segment.may_have(b"", None)


@pytest.mark.parametrize(("names", "is_cheap"), [([b"hot/1023"], True), ([b"hot/1023", b"quiet"], False)])
def test_a_search_by_index_counts_only_what_it_finds(names: list[bytes], is_cheap: bool) -> None:
    machine, loop, node = start_watches(KeepHistory(100_000, 1 << 30, 3_600_000, 0))
    write(machine, Transaction((), tuple(Put(b"hot/%d" % number, b"") for number in range(1024)), ()))
    build_indexes(machine)
    reader = Reader(node, tuple(map(prefix, names)), 1)
    loop.settle()
    assert (reader.received, reader.feed.work < 1) == (b"2:hot/1023 ", is_cheap)


def test_watchers_of_quiet_keys_skip_the_history_of_others() -> None:
    machine, loop, node = start_watches(KeepHistory(100_000, 1 << 30, 3_600_000, 0))
    for _ in range(20):
        write(machine, Transaction((), tuple(Put(b"hot/%d" % number, b"") for number in range(1024)), ()))
    build_indexes(machine)
    reader = Reader(node, (prefix(b"quiet"),), 1)
    loop.settle()
    assert reader.position == machine.revision
    assert reader.feed.work < 5


def test_the_first_watcher_indexes_a_long_history_in_several_rounds() -> None:
    machine, loop, node = start_watches(KeepHistory(100_000, 1 << 30, 3_600_000, 0))
    for _ in range(20):
        write(machine, Transaction((), tuple(Put(b"hot/%d" % number, b"") for number in range(1024)), ()))
    reader = Reader(node, (prefix(b"quiet"),), 1)
    loop.turn()
    assert 1 < reader.position <= 10
    loop.settle()
    assert reader.position == machine.revision


def test_a_watcher_skips_a_deleted_range_in_one_round() -> None:
    machine, loop, node = start_watches(KeepHistory(100_000, 1 << 30, 3_600_000, 0))
    write(machine, Transaction((), tuple(Put(b"hot/%d" % number, b"") for number in range(20_000)), ()))
    write(machine, DeletePrefix(b"hot/", 20_000))
    reader = Reader(node, (prefix(b"quiet"),), 2)
    loop.turn()
    assert reader.position == machine.revision == 3
    assert reader.feed.work < watch_feeds.STEP_WORK


@pytest.mark.parametrize("error", [NoLeader("none is known"), NotReady("no majority responded")])
def test_a_partitioned_node_reports_no_progress_and_ends_its_watches(error: RaftkvError) -> None:
    _, loop, node = start_watches()
    reader = Reader(node, (prefix(b""),), 1)
    loop.settle()
    loop.pass_seconds(watches.PROGRESS_S)
    assert reader.progressed == [1]
    loop.barrier_error = error
    loop.pass_seconds(watches.STALE_S - 1)
    assert reader.error is None
    assert node.reached(reader.feed, reader) is None
    loop.pass_seconds(1)
    assert isinstance(reader.error, NoLeader)
    assert reader.progressed == [1]


@pytest.mark.parametrize("is_node_current", [True, False])
def test_a_watch_that_lags_reports_its_own_position(monkeypatch, is_node_current: bool) -> None:
    """Its filter may leave it nothing else to send. One whose client does not read gets no message."""
    machine, loop, node = start_watches()
    position = machine.revision - 1
    lagging, stopped = Reader(node, (prefix(b""),), position), Reader(node, (prefix(b""),), position)
    stopped.stopped = True
    monkeypatch.setattr(lagging, "take", lambda *, last: TakeResult.MORE)
    monkeypatch.setattr(loop, "settle", loop.turn)  # It never catches up.
    loop.barrier_error = None if is_node_current else NoLeader("none is known")
    loop.pass_seconds(2 * watches.PROGRESS_S)
    assert (lagging.progressed, stopped.progressed) == ([position] * 2 if is_node_current else [], [])


def test_a_watch_survives_an_election() -> None:
    _, loop, node = start_watches()
    reader = Reader(node, (prefix(b""),), 1)
    for _ in range(3):
        loop.barrier_error = NoLeader("none is known")
        loop.pass_seconds(watches.STALE_S - 1)
        loop.barrier_error = None
        loop.pass_seconds(1)
    assert reader.error is None


def test_a_watch_waits_for_an_entry_that_takes_long_to_apply() -> None:
    machine, loop, node = start_watches()
    reader = Reader(node, (prefix(b""),), 1)
    machine.awaits_swap, loop.barrier_error = True, NotReady("the barrier waits for that entry")
    loop.pass_seconds(2 * watches.STALE_S)
    assert (reader.error, reader.progressed) == (None, [])


def test_an_idle_watcher_whose_position_is_rolled_back_by_a_restore_is_compacted() -> None:
    """It reconnected before the restored cluster had elected a leader."""
    machine, loop, node = start_watches()
    write(machine, Adopt("old", 0), Put(b"kept", b""))
    node.applied()
    ahead, level = Reader(node, (prefix(b""),), 7), Reader(node, (prefix(b""),), 2)
    loop.settle()
    write(machine, Adopt("new", 1), Put(b"after", b""))
    node.applied()
    loop.settle()
    assert (ahead.compacted, ahead.received) == (True, b"")
    assert (level.compacted, level.received) == (False, b"1001:after ")


def test_watchers_that_resume_together_scan_the_history_once(monkeypatch: pytest.MonkeyPatch) -> None:
    machine, loop, node = start_watches()
    write(machine, *(Put(b"%03d" % number, b"") for number in range(200)))
    indexed, within = [], Segment.within
    monkeypatch.setattr(Segment, "within", lambda it, *keys: indexed.append(it.sealed) or within(it, *keys))
    readers = [Reader(node, (prefix(b"%03d" % number),), 1) for number in range(20)]
    loop.settle()
    assert [reader.received for reader in readers] == [b"%d:%03d " % (at + 2, at) for at in range(20)]
    assert indexed.count(False) == 1


def test_a_shared_backlog_notices_writes_and_compactions() -> None:
    machine, _, node = start_watches()
    backlog = Backlog()
    for count in (100, 200):
        write(machine, *[Put(b"a", b"")] * 100)
        node.applied()
        for _ in range(3):
            assert sum(len(segment.keys) for segment in backlog.after(machine, 1)) == count
    write(machine, Compact(50))
    with pytest.raises(Compacted):
        backlog.after(machine, 1)


@pytest.mark.parametrize("revisions", [1, 40])
def test_a_glob_is_matched_with_long_keys_in_bounded_steps(
    monkeypatch: pytest.MonkeyPatch, revisions: int
) -> None:
    machine = Machine()
    machine.apply(1, 0, KEEP)
    position = machine.revision
    keys = [b"a" * 2_000 + b"%02d" % number for number in range(40)]
    for number in range(revisions):
        machine.apply(
            2 + number, 0, Transaction((), tuple(Put(key, b"") for key in keys[number::revisions]), ())
        )
    matched, matches = [], Glob.matches
    monkeypatch.setattr(Glob, "matches", lambda glob, key: matched.append(key) or matches(glob, key))
    feed, received = Feed(lambda: machine, (prefix(b""),), Text(), Backlog(), Glob("*7")), b""
    while not feed.is_caught_up(position):
        matched.clear()
        position, message = feed.after(position)
        received += message
        assert len(matched) <= 2
    assert [change.partition(b":")[2] for change in received.split()] == keys[7::10]


def test_all_watchers_report_progress_however_many_rounds_that_takes(monkeypatch) -> None:
    monkeypatch.setattr(watches, "TURN_WORK", 2)
    loop, machine = Loop(), Machine()
    machine.apply(1, 0, KEEP)
    scheduler = loop.watches(machine)
    readers = [Reader(scheduler, (prefix(b""),), machine.revision) for _ in range(5)]
    loop.pass_seconds(watches.PROGRESS_S)
    assert [reader.progressed for reader in readers] == [[machine.revision]] * 5
