"""Values come from the mirror while the backup store hangs, and only then."""

from __future__ import annotations

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from raftkv.backup.tiered import fallback, read_pool
from raftkv.backup.tiered.store import READ_THREADS, ValueStore
from raftkv.backup.tiered.transfer import read_range
from raftkv.errors import StoreUnavailable, ValueLost
from raftkv.node import store_jobs
from raftkv.system.clock import deadline_in
from tests.support.waiting import TEST_HANG_S
from tests.unit.leader import MIRROR, OLD, Leader, run_now


class Reader:
    """A node whose jobs for the store `hung` wait in `held`."""

    def __init__(self, leader: Leader, *, streams: bool) -> None:
        self.leader, self._streams = leader, streams
        self.is_unreachable, self.hung = False, None
        self.asked, self.held = [], asyncio.Queue()
        self.values = ValueStore(
            leader.store(OLD),
            self._run,
            leader.committed_membership,
            mirror=leader.store(MIRROR),
            is_unreachable=lambda: self.is_unreachable,
            cache_bytes_max=0,
        )

    def _run(self, thread: str, job, done) -> None:
        self.asked.append(MIRROR if "fallback" in thread else OLD)
        if self.asked[-1] == self.hung:
            self.held.put_nowait(partial(run_now, thread, job, done))
        else:
            run_now(thread, job, done)

    async def read(self, key: bytes = b"mirrored") -> bytes:
        reference = self.leader.machine.get(key).reference
        if self._streams:
            return b"".join([each async for each in read_range(self.values.downloads, reference, range(5))])
        values = await self.values.cache.fetch([reference], deadline=deadline_in(TEST_HANG_S))
        return values[reference.digest]


def set_late_s(monkeypatch, seconds: float) -> None:
    for module in (fallback, read_pool):
        monkeypatch.setattr(module, "LATE_S", seconds)


@pytest.fixture(params=["cold", "large"])
async def node(request, tmp_path, monkeypatch) -> Reader:
    set_late_s(monkeypatch, TEST_HANG_S)
    leader = Leader(tmp_path, mirror=MIRROR)
    leader.upload(b"mirrored")
    await leader.run("mirror")
    leader.upload(b"recent", b"newer")
    return Reader(leader, streams=request.param == "large")


async def test_reads_leave_an_unreachable_store_and_return_to_it(node: Reader) -> None:
    for node.is_unreachable in (False, True, False):
        assert await node.read() == b"value"
    assert node.asked == [OLD, MIRROR, OLD]


@pytest.mark.parametrize("hung", [OLD, MIRROR])
async def test_a_late_read_goes_to_the_other_copy_even_if_all_threads_hang(node, hung, monkeypatch) -> None:
    set_late_s(monkeypatch, 0)
    node.hung, node.is_unreachable = hung, hung == MIRROR
    for _ in range(2 * READ_THREADS):
        assert await node.read() == b"value"

    node.held.get_nowait()()
    assert node.asked.count(hung) <= READ_THREADS, "an attempt that has lost must leave the queue"


async def test_a_value_that_a_lagging_mirror_lacks_is_unavailable_and_not_lost(node: Reader) -> None:
    node.is_unreachable, node.leader.buckets[OLD].reachable = True, False
    with pytest.raises(StoreUnavailable):
        await node.read(b"recent")
    assert node.values.suspects == set()

    node.leader.buckets[OLD].reachable = True  # No probe has noticed that yet.
    assert await node.read(b"recent") == b"newer"


async def test_a_slow_store_delivers_what_the_mirror_lacks(node: Reader, monkeypatch) -> None:
    set_late_s(monkeypatch, 0)
    node.hung = OLD
    read = asyncio.create_task(node.read(b"recent"))
    respond = await node.held.get()
    node.hung = MIRROR
    if MIRROR not in node.asked:
        (await node.held.get())()
    await asyncio.sleep(0)
    respond()
    assert await read == b"newer"


async def test_a_value_that_neither_has_is_lost(node: Reader) -> None:
    number = node.leader.machine.get(b"recent").reference.object
    node.leader.objects(OLD).remove(number, 5)
    with pytest.raises(ValueLost, match=OLD):
        await node.read(b"recent")
    assert node.values.suspects == {number}


@pytest.mark.parametrize(
    ("store_s", "mirror_s", "prefers_mirror"), [(2, 1, False), (6, 1, True), (60, 6, True), (6, 60, False)]
)
def test_a_slow_store_is_not_left_for_a_hanging_mirror(
    monkeypatch, store_s, mirror_s, prefers_mirror
) -> None:
    monkeypatch.setattr(store_jobs, "now_s", lambda: 0.0)
    store, mirror = (store_jobs.StoreProbe(each, None, OLD.__eq__, None, "probe") for each in (OLD, MIRROR))
    store._worked_at, mirror._worked_at = -store_s, -mirror_s
    jobs = SimpleNamespace(_store_probe=store, _mirror_probe=mirror)

    assert store_jobs.StoreJobs._is_store_unreachable(jobs) is prefers_mirror
