"""A disk counts as slow from its first slow sync until several in a row are fast."""

from __future__ import annotations

import pytest

from raftkv.raft.journal_syncs import FAST_S, SLOW_S, SyncTimer
from tests.unit.core_bench import Clock


def timer_after(clock: Clock, *syncs_s: float) -> SyncTimer:
    timer = SyncTimer(clock)
    for seconds in syncs_s:
        timer.began()
        clock.now += seconds
        assert not timer.needs_probe(is_urgent=False)
        timer.ended()
    return timer


@pytest.mark.parametrize(
    ("syncs_s", "slow_s"),
    [
        ([SLOW_S] * 5, 0),
        ([1, 0, 2], 3),
        ([1, 0, 0], 1),
        ([1, 0, 0, 0], 0),
        ([1, 0, 0, FAST_S, 0, 0], 1),
        ([1, 0, 0, 0, 2, 0], 2),
    ],
)
def test_slow_syncs_add_up_until_the_disk_has_recovered(syncs_s: list[float], slow_s: float) -> None:
    assert timer_after(Clock(), *syncs_s).slow_s == slow_s


@pytest.mark.parametrize(("sync_s", "pause_s"), [(2, 20), (8, 30)])
def test_probes_take_a_small_share_of_a_slow_disk(sync_s: float, pause_s: float) -> None:
    timer = timer_after(clock := Clock(), sync_s, sync_s)
    assert timer.needs_probe(is_urgent=True)
    clock.now += pause_s - 1
    assert not timer.needs_probe(is_urgent=False)
    clock.now += 1
    assert timer.needs_probe(is_urgent=False)


def test_a_first_slow_sync_is_checked_at_once_and_a_fast_disk_never() -> None:
    assert timer_after(Clock(), 2).needs_probe(is_urgent=False)
    assert not timer_after(Clock(), 0).needs_probe(is_urgent=True)
