"""A reader goes on from below the floor only if it missed nothing, and always if its interval was quiet."""

from __future__ import annotations

import random
from bisect import bisect_right

import pytest

from raftkv.kv.history import history, summaries
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Adopt, BeginTerm, Compact, DeletePrefix, Put, SetPrefixQuota
from raftkv.kv.prefixes import prefix_end
from raftkv.kv.quotas import PrefixQuota
from tests.support.seeds import sample
from tests.unit.kv.history.summaries import begin, run

FOLDERS = (b"a/", b"a/x/", b"b/", b"c/")


def pages(machine: Machine) -> list:
    image, found = machine.image(), []
    while page := image.next_page():
        found.append(page)
    return found


def goes_on(machine: Machine, revision: int, prefix: bytes) -> bool:
    return machine.history.position_for(revision, [(prefix, prefix_end(prefix))]) is not None


def flood(machine: Machine, keys: int = 1) -> None:
    run(machine, *(Put(b"b/%d" % (number % keys), b"") for number in range(keys + 40)))


@pytest.mark.parametrize("seed", range(sample(6)))
def test_summaries_agree_with_a_complete_history_and_with_a_restarted_node(seed: int, monkeypatch) -> None:
    monkeypatch.setattr(summaries, "INTERVAL_KEYS_MAX", 4)
    monkeypatch.setattr(history, "SEGMENT_CHANGES", 8)
    rng, machine, restarted = random.Random(seed), begin(Machine()), begin(Machine())
    changes: list[tuple[int, bytes]] = []
    intervals_since = passed = 0
    for _ in range(100):
        folder, before = rng.choices(FOLDERS, (1, 1, 8, 1))[0], machine.revision
        if rng.random() < 0.06:
            commands = [SetPrefixQuota(folder, rng.choice([None, PrefixQuota(), PrefixQuota()]))]
            intervals_since = before
        elif rng.random() < 0.15:
            commands = [DeletePrefix(prefix := rng.choice([folder, b""]), 1_000)]
            changes += [(before + 1, item.key) for item in machine.scan(prefix, prefix_end(prefix), 1_000)]
        else:
            spread = rng.choice([1, 30])
            commands = [Put(folder + b"%d" % rng.randrange(spread), b"") for _ in range(rng.randint(1, 15))]
            changes += [(revision, put.key) for revision, put in enumerate(commands, before + 1)]
        run(machine, *commands)
        run(restarted, *commands)
        if rng.random() < 0.2:
            assert pages(restarted) == pages(machine)
            restarted = Machine.load(restarted.state(), pages(restarted)).copy()
        floor, bounds = machine.history.floor, machine.quotas.bounds
        for prefix in (b"a/0", b"a/x/", b"b/1", b"c/"):
            cursor = max(1, floor - rng.randrange(40))
            missed = {key for revision, key in changes if cursor < revision <= floor}
            in_interval = [key for key in missed if bisect_right(bounds, key) == bisect_right(bounds, prefix)]
            if any(key.startswith(prefix) for key in missed):
                assert not goes_on(machine, cursor, prefix)
            elif len(in_interval) <= 4 and cursor >= intervals_since:
                assert goes_on(machine, cursor, prefix)
                passed += 1
    assert passed


@pytest.mark.parametrize("quota", [b"a/", b"b/", None])
def test_a_quota_on_either_side_protects_from_changes_to_any_number_of_keys(quota: bytes | None) -> None:
    machine = begin(Machine())
    cursor = run(machine, SetPrefixQuota(quota or b"z/", PrefixQuota()), Put(b"a/k", b""))
    flood(machine, keys=2 * summaries.INTERVAL_KEYS_MAX)
    assert goes_on(machine, cursor, b"a/") == (quota is not None)


@pytest.mark.parametrize("is_below_floor", [False, True])
def test_nobody_goes_on_from_before_a_compaction(is_below_floor: bool) -> None:
    machine = begin(Machine())
    flood(machine)
    compacted = 5 if is_below_floor else machine.revision
    run(machine, Compact(compacted))
    flood(machine)
    assert [goes_on(machine, compacted + offset, b"a/") for offset in (-1, 0)] == [False, True]


def test_summaries_end_with_a_restore_and_begin_again_at_the_level() -> None:
    machine = begin(Machine())
    flood(machine)
    rolled_back = machine.revision + 1
    cursor = begin(machine, "restored", isolates=False).revision
    run(machine, Put(b"a/missed", b""))
    flood(machine)
    assert not goes_on(machine, cursor, b"c/")
    upgraded = begin(machine, "restored").revision
    flood(machine)
    assert [goes_on(machine, each, b"a/") for each in (rolled_back, cursor, upgraded)] == [False, False, True]


def test_a_snapshot_from_before_the_first_write_leaves_the_same_state() -> None:
    reloaded, running = Machine(), Machine()
    commands = BeginTerm(20, 1 << 20, 1 << 40, 0, isolates_in="c"), Adopt("c", 1_000), Put(b"a", b"")
    for index, command in enumerate(commands, 1):
        reloaded.apply(index, 0, command)
        running.apply(index, 0, command)
        reloaded = Machine.load(reloaded.image().state, pages(reloaded))
    assert pages(reloaded) == pages(running)


def test_no_reader_goes_on_from_before_the_history_began() -> None:
    """The first release kept no history, and the first write after its upgrade may overflow the window."""
    machine = Machine()
    cursor = run(machine, Put(b"a/1", b""))
    run(machine, Put(b"a/missed", b""))
    flood(begin(machine))

    assert not goes_on(machine, cursor, b"a/")
    assert goes_on(machine, cursor + 1, b"a/")


def test_a_rolled_back_cursor_ends_although_the_restored_cluster_has_summaries() -> None:
    machine = begin(Machine())
    flood(machine)
    rolled_back = machine.revision + 1
    restored = begin(machine, "restored").revision
    flood(machine)
    assert [goes_on(machine, each, b"a/") for each in (rolled_back, restored)] == [False, True]
