"""An upload is in the mirror when it ends, but does not depend on the mirror."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

import pytest

from raftkv.backup.tiered.objects import PART_BYTES
from raftkv.backup.tiered.store import ValueStore
from raftkv.backup.tiered.transfer import SecondCopy, write_object
from raftkv.errors import StoreUnavailable
from raftkv.kv.operations import Put
from tests.unit.leader import MIRROR, OLD, Leader, run_now


@pytest.fixture
async def leader(tmp_path: Path) -> Leader:
    leader = Leader(tmp_path, mirror=MIRROR)
    await leader.run("mirror")
    return leader


async def upload(values: ValueStore, number: int, value: bytes = b"value", left_s: float = 100) -> None:
    async def parts():
        for at in range(0, len(value), PART_BYTES):
            yield bytearray(value[at : at + PART_BYTES])

    await write_object(values.transfers, number, parts(), SecondCopy(values, number, left_s))


def follower(leader: Leader, held: list) -> ValueStore:
    """Its writes to the mirror wait in `held` until the test runs them."""

    def run(thread: str, job, done) -> None:
        if "copy" in thread:
            held.append(partial(run_now, thread, job, done))
        else:
            run_now(thread, job, done)

    values = ValueStore(leader.store(OLD), run, leader.committed_membership, mirror=leader.store(MIRROR))
    values.ancestry.applied = leader.machine.applied_index
    return values


async def test_an_upload_ends_only_when_the_mirror_has_every_part(leader: Leader, monkeypatch) -> None:
    monkeypatch.setattr("raftkv.backup.tiered.transfer.WAIT_S_MAX", 100)
    held, value = [], bytes(2 * PART_BYTES) + b"end"
    task = asyncio.create_task(upload(follower(leader, held), 1, value))
    for _ in range(3):
        for _ in range(10):
            await asyncio.sleep(0)
        assert not task.done()
        held.pop(0)()
    await task

    assert leader.objects(MIRROR).read(1, 0, len(value)) == value


async def test_a_mirror_that_hangs_holds_up_one_upload_and_is_used_again_afterwards(leader: Leader) -> None:
    values = follower(leader, held := [])
    await upload(values, 1, left_s=0)
    await upload(values, 2)
    assert (leader.numbers_in(OLD), len(held)) == ([1, 2], 1)

    held.pop()()
    await asyncio.sleep(0)
    await upload(values, 3, left_s=0)
    held.pop()()
    assert leader.numbers_in(MIRROR) == [1, 3]


@pytest.mark.parametrize("fault", ["down", "unmounted", "another store"])
async def test_an_upload_goes_on_without_a_mirror_that_fails(leader: Leader, fault: str, caplog) -> None:
    leader.buckets[MIRROR].reachable = fault != "down"
    leader.buckets[MIRROR].intact.objects.clear()
    if fault == "another store":
        leader.store(MIRROR).create("f" * 32)

    await upload(leader.values, 1)

    assert (leader.numbers_in(OLD), leader.numbers_in(MIRROR)) == ([1], [])
    assert "upload_not_mirrored" in caplog.text


@pytest.mark.parametrize("has_diverged", [False, True])
async def test_a_new_leaders_scrub_repairs_only_a_mirror_with_its_own_history(
    leader: Leader, tmp_path: Path, has_diverged: bool
) -> None:
    """In another history, an object with the same number holds another value, which looks like damage."""
    number = leader.upload(b"key", b"ours!")
    if has_diverged:
        clone = Leader(tmp_path / "clone")
        clone.buckets[MIRROR] = leader.buckets[MIRROR]
        clone.restart(OLD, MIRROR)
        assert clone.upload(b"key", b"other") == number
        clone.upload(b"only in the clone")
        clone.back_up()
        await clone.run("mirror")
    else:
        leader.objects(MIRROR).write(number, b"other")

    leader.now_s += 100
    leader.restart(OLD, MIRROR)
    for job in ("scrub", "mirror"):
        await leader.run(job)

    assert leader.objects(MIRROR).read(number, 0, 5) == (b"other" if has_diverged else b"ours!")


async def test_no_value_goes_to_a_mirror_with_another_history(leader: Leader, tmp_path: Path) -> None:
    clone = Leader(tmp_path / "clone")
    clone.buckets[MIRROR] = leader.buckets[MIRROR]
    clone.apply(Put(b"only in the clone", b""))
    clone.restart(OLD, MIRROR)
    await clone.run("mirror")

    with pytest.raises(StoreUnavailable, match="a different history"):  # as the mover asks before each pack
        await leader.values.mirror.check(lambda: leader.machine.applied_index)
    await leader.run("mirror")
    await upload(leader.values, 1)

    assert (leader.membership.copies, leader.numbers_in(MIRROR)) == ((), [])
