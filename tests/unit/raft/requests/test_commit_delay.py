"""A leader waits for writers that keep returning, and delays nobody else."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.kv.command import encode
from raftkv.kv.operations import Put
from raftkv.raft.requests.commit_delay import (
    FULL_BYTES,
    FULL_COMMANDS,
    INTERVAL_S_MAX,
    RECENT_COMMITS,
    WRITERS_MIN,
    CommitDelay,
)
from tests.unit.raft.bench import Trio, applied

COMMIT_S = 0.002
STEADY = [8] * RECENT_COMMITS


def delay_after(
    history, *, commit_s=COMMIT_S, is_last=True, later_s=0.0, writers=1, commands=1, size_bytes=1
):
    delay = CommitDelay()
    for now, count in enumerate(history):
        delay.appended(now)
        delay.committed(now + commit_s, writers=count, is_last=is_last)
    now += commit_s + later_s
    return delay.remaining_s(now, writers=writers, commands=commands, size_bytes=size_bytes)


@pytest.mark.parametrize(
    ("waits", "proceeds"),
    [
        ({"writers": 7}, {"writers": 8}),
        ({"commands": FULL_COMMANDS - 1}, {"commands": FULL_COMMANDS}),
        ({"size_bytes": FULL_BYTES - 1}, {"size_bytes": FULL_BYTES}),
        ({"later_s": 0.9 * COMMIT_S}, {"later_s": 1.1 * COMMIT_S}),
        ({"commit_s": 0.9 * INTERVAL_S_MAX}, {"commit_s": INTERVAL_S_MAX}),
        ({"is_last": True}, {"is_last": False}),
        ({"history": [WRITERS_MIN] * 9}, {"history": [WRITERS_MIN - 1] * 9}),
        ({"history": [1, *STEADY]}, {"history": [1, 1, 1, 50, 40, 20]}),
        ({"history": [*STEADY, 50], "writers": 7}, {"history": [*STEADY, 50], "writers": 8}),
    ],
    ids=str,
)
def test_each_limit_ends_the_delay(waits, proceeds):
    assert delay_after(**{"history": STEADY, **waits}) > 0
    assert delay_after(**{"history": STEADY, **proceeds}) == 0


@given(st.lists(st.integers(1, 100), min_size=1), st.floats(0, 2 * INTERVAL_S_MAX))
def test_no_delay_is_longer_than_its_commit_or_5_ms(history, commit_s):
    assert 0 <= delay_after(history, commit_s=commit_s) <= min(commit_s, 0.005) + 1e-9


def busy_leader(writers=8, commands=1):
    """Returns a leader whose writers have just had their results, for several entries in a row."""
    trio = Trio()
    leader = trio.elect()
    for _ in range(RECENT_COMMITS):
        for _ in range(writers):
            leader.engine.propose([encode(Put(b"k", b"v"))] * commands, lambda _: None)
        leader.work()
        trio.clock.now += COMMIT_S
        trio.settle()
    return trio, leader


def test_writers_that_return_one_by_one_share_an_entry():
    trio, leader = busy_leader()
    before, outcomes = leader.engine.core.last_index, []
    for _ in range(8):
        outcomes.append(leader.put(b"k"))
        trio.settle()
    assert all(map(applied, outcomes))
    assert (leader.engine.core.last_index - before, len(leader.timers)) == (1, 1)


def test_a_lone_writer_of_batches_never_waits():
    trio, leader = busy_leader(writers=1, commands=8)
    outcome = leader.put(b"k")
    trio.settle()
    assert applied(outcome)


@pytest.mark.parametrize("is_early", [False, True])
def test_a_timer_ends_the_wait_for_writers_that_have_left(is_early):
    trio, leader = busy_leader()
    outcome = leader.put(b"k")
    trio.settle()
    if is_early:
        leader.timers.pop()[1]()
        trio.settle()
    assert not outcome
    trio.clock.now += 1.01 * COMMIT_S
    trio.settle()
    assert applied(outcome)


def test_a_delay_holds_up_neither_a_read_nor_a_handover():
    trio, leader = busy_leader()
    written, read = leader.put(b"k"), leader.read()
    trio.settle()
    assert (written, read) == ([], [None])
    assert leader.engine.transfer_leadership()
    trio.settle()
    assert applied(written)
    assert not leader.engine.core.is_leader
