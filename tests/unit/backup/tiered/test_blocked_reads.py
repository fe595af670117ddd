"""Blocked reads go to the mirror and starve no others, while slow ones are transferred once."""

from __future__ import annotations

import asyncio
import random
from collections import Counter

import pytest

from raftkv.backup.buckets import progress
from raftkv.backup.tiered.fallback import FallbackReader
from raftkv.backup.tiered.read_pool import LATE_S, PART_THREADS_MAX, THREADS_MAX, ReadPool
from raftkv.errors import StoreUnavailable
from tests.support.seeds import seeds
from tests.unit.client.virtual import in_virtual_time

THREADS = 4
PIECE_S = 0.3


class Store:
    """Delivers each object in `pieces` steps of virtual time, but never one that is `blocked`."""

    def __init__(self, name: str, *, pieces: int = 1, blocked=(), missing=()) -> None:
        self.name, self.pieces, self.blocked, self.missing = name, pieces, set(blocked), set(missing)
        self.asked: list[int] = []
        self.running = self.running_max = 0
        self.pool = ReadPool(name, THREADS, self._run, bind=lambda job: job)

    def _run(self, thread, job, done) -> None:
        number, reported = job()
        self.asked.append(number)
        self.running += 1
        self.running_max = max(self.running, self.running_max)

        def deliver(left: int) -> None:
            if number not in self.blocked:
                reported.steps += 1
                left -= 1
            if left:
                asyncio.get_running_loop().call_later(PIECE_S, deliver, left)
            else:
                self.running -= 1
                done(StoreUnavailable(self.name, reason="io") if number in self.missing else self.name)

        asyncio.get_running_loop().call_later(PIECE_S, deliver, self.pieces)


def read(store: Store, mirror: Store | None, number: int, size: int = 3 << 20) -> asyncio.Future[str]:
    reader = FallbackReader(store.pool, (mirror or store).pool, lambda: mirror is not None, lambda: False)
    return reader.submit(lambda: (number, progress._current.get()), (number, 0), size=size)


@pytest.mark.parametrize(("size", "progress_s"), [(0, 0), (3 << 20, 0), (3 << 20, 5)])
@in_virtual_time
async def test_a_read_of_any_size_goes_to_the_mirror_when_its_progress_ends(size, progress_s) -> None:
    store, mirror = Store("store", pieces=50), Store("mirror")
    result = read(store, mirror, 1, size)
    await asyncio.sleep(progress_s)
    store.blocked.add(1)
    await asyncio.sleep(LATE_S - PIECE_S)
    assert mirror.asked == []
    assert await asyncio.wait_for(result, 1) == "mirror"
    assert await asyncio.wait_for(read(store, mirror, 1), 2 * PIECE_S) == "mirror"


@pytest.mark.parametrize("seed", seeds(20))
@in_virtual_time
async def test_slow_reads_are_transferred_once_however_long_they_queue(seed) -> None:
    rng = random.Random(seed)
    store, mirror = (Store(name, pieces=rng.randrange(8, 25)) for name in ("store", "mirror"))
    reads = []
    for number in range(20):
        reads.append(read(store, mirror, number))
        await asyncio.sleep(rng.random() / 2)
    await asyncio.gather(*reads)
    assert sorted(store.asked + mirror.asked) == list(range(20))
    assert store.running_max == THREADS


@pytest.mark.parametrize("seed", seeds(40))
@in_virtual_time
async def test_a_value_that_either_copy_serves_arrives_within_the_default_timeout(seed) -> None:
    rng = random.Random(seed)
    numbers = rng.sample(range(24), 24)
    store = Store("store", blocked=numbers[:10])
    mirror = Store("mirror", missing=numbers[10:14], blocked=numbers[14:16])
    async with asyncio.TaskGroup() as group:
        for _ in range(60):
            group.create_task(asyncio.wait_for(read(store, mirror, rng.choice(numbers)), 5))
            await asyncio.sleep(rng.random() / 3)
    assert store.blocked & set(store.asked) <= set(mirror.asked)


@in_virtual_time
async def test_retries_of_blocked_reads_leave_threads_for_others_without_a_mirror() -> None:
    store = Store("store", blocked=range(4))
    blocked = [read(store, None, number % 4) for number in range(100)]
    assert await asyncio.wait_for(read(store, None, 9), LATE_S + 1) == "store"
    assert max(Counter(store.asked).values()) <= 2 * PART_THREADS_MAX

    store.blocked.clear()
    assert set(await asyncio.gather(*blocked)) == {"store"}
    store.running_max = 0
    await asyncio.gather(*(read(store, None, number) for number in range(20)))
    assert store.running_max == THREADS


@in_virtual_time
async def test_threads_are_bounded_and_the_mirror_serves_beyond_them() -> None:
    store, mirror = Store("store", blocked=range(100)), Store("mirror")
    for number in range(100):
        assert await read(store, mirror, number) == "mirror"
    assert store.running == THREADS_MAX


@pytest.mark.parametrize(("size", "limit_s"), [(0, 4), (3 << 20, 30)], ids=["cold", "large"])
@in_virtual_time
async def test_reads_that_trickle_go_to_the_mirror_before_they_time_out(size, limit_s) -> None:
    store, mirror = Store("store", pieces=1000), Store("mirror")
    reads = [read(store, mirror, number, size) for number in range(3 * THREADS)]
    assert set(await asyncio.wait_for(asyncio.gather(*reads), limit_s)) == {"mirror"}


@in_virtual_time
async def test_a_silent_read_whose_probes_succeed_stays_with_the_store(monkeypatch) -> None:
    monkeypatch.setattr(progress.ReadProgress, "start_probe", lambda self: self._run_probe(lambda: None))
    store, mirror = Store("store", blocked=[1]), Store("mirror")
    asyncio.get_running_loop().call_later(5 * LATE_S, store.blocked.clear)
    assert (await read(store, mirror, 1), mirror.asked) == ("store", [])


@in_virtual_time
async def test_a_late_read_keeps_its_place_at_the_mirror_when_a_stalled_store_gets_threads() -> None:
    store, mirror = Store("store", blocked=range(1, 16)), Store("mirror")
    # The first reads succeed, so that the next ones stall after the rest have queued at the mirror.
    reads = [read(store, mirror, number) for number in (*[0] * THREADS, *range(1, 16))]
    results = await asyncio.wait_for(asyncio.gather(*reads), 2 * LATE_S - PIECE_S)
    assert set(results[THREADS:]) == {"mirror"}


@in_virtual_time
async def test_a_pool_is_no_longer_stalled_once_its_stalled_read_ends() -> None:
    store, mirror = Store("store", blocked=[1]), Store("mirror")
    assert await read(store, mirror, 1) == "mirror"
    assert store.pool.stalled
    store.blocked.clear()
    await asyncio.sleep(2 * PIECE_S)
    assert not store.pool.stalled
    assert await read(store, mirror, 1) == "store"
