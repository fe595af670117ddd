"""A mirror whose watch is scripted. `tests/embedded/test_mirror.py` runs mirrors on a node."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from raftkv.client import Change, Item, Unavailable, mirror
from raftkv.client.mirror import Snapshot
from raftkv.client.responses import deadline_exceeded
from raftkv.client.watching import OpenWatch, Update
from tests.unit.client.scripted_watch import Watch
from tests.unit.client.virtual import in_virtual_time, now_s

LISTING = Update(1, [Change(1, "put", "app/a", Item("app/a", None, "", 1, 1, 1))], is_listing=True)


@pytest.fixture
def watch(monkeypatch: pytest.MonkeyPatch) -> Watch:
    watch = Watch()
    monkeypatch.setattr(mirror, "follow", watch.follow)
    return watch


def fork(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mirror, "os", SimpleNamespace(getpid=lambda: -1))


def test_a_default_stands_in_only_for_a_missing_key() -> None:
    snapshot = Snapshot(1, {"a": b"1"})
    assert [snapshot.json(key, default=2) for key in "ab"] == [1, 2]
    with pytest.raises(KeyError):
        snapshot.json("b")


@in_virtual_time
async def test_a_mirror_keeps_its_copy_through_an_outage_and_retries_each_second(
    watch: Watch, caplog
) -> None:
    async with watch.mirror(5, LISTING, 1, *[deadline_exceeded()] * 2, Update(2, ())) as copy:
        await asyncio.sleep(2.5)
        assert (copy.current, copy.age_s, type(copy.error)) == ({"a": b""}, 2.5, Unavailable)
        await copy.wait(2)
        assert (copy.age_s, copy.error) == (0, None)
    assert (watch.opened_at, watch.is_open) == ([0, 7, 8], False)
    assert [message.split()[0] for message in caplog.messages] == ["mirror_interrupted"]


@in_virtual_time
async def test_any_other_error_ends_a_mirror_and_its_waiters(watch: Watch) -> None:
    error = RuntimeError("the client is closed")
    async with watch.mirror(LISTING, 1, error) as copy:
        with pytest.raises(RuntimeError, match="is not running"):
            await copy.wait(2)
        assert (copy.ready, copy.error, watch.opened_at) == (False, error, [0])


@in_virtual_time
async def test_a_mirror_that_cannot_load_leaves_no_watch_behind(watch: Watch) -> None:
    with pytest.raises(Unavailable):
        await watch.mirror(deadline_exceeded()).__aenter__()
    await asyncio.sleep(10)
    assert watch.opened_at == [0]


@in_virtual_time
async def test_a_mirror_works_only_inside_its_one_block(watch: Watch) -> None:
    copy = watch.mirror(LISTING)
    assert [snapshot async for snapshot in copy.updates()] == []
    with pytest.raises(RuntimeError, match="is not running"):
        await copy.wait()
    async with copy:
        assert (copy.ready, copy.error) == (True, None)
    assert (copy.ready, str(copy.error), copy.current) == (False, "this mirror is closed", {"a": b""})
    with pytest.raises(RuntimeError, match="has been used"):
        await copy.__aenter__()


@in_virtual_time
async def test_a_waiter_gives_each_silent_node_twice_as_long_until_its_timeout(watch, monkeypatch) -> None:
    left_at = []
    monkeypatch.setattr(OpenWatch, "leave_if_still_at", lambda *_: left_at.append(now_s()))
    async with watch.mirror(LISTING) as copy:
        with pytest.raises(Unavailable, match="has not reached revision 2 in time"):
            await copy.wait(2)
    assert left_at[:3] == [2.5, 7.5, 17.5]


@in_virtual_time
async def test_a_forked_child_reads_the_old_copy_with_one_warning_and_cannot_wait(watch, caplog) -> None:
    async with watch.mirror(LISTING) as copy:
        assert (copy.current.revision, caplog.messages) == (1, [])
        with pytest.MonkeyPatch.context() as patch:
            fork(patch)
            assert (copy.current.revision, copy.current.revision, copy.ready) == (1, 1, False)
            assert [message.split()[0] for message in caplog.messages] == ["read_after_fork"]
            assert isinstance(copy.error, RuntimeError)
            for call in (copy.wait, lambda: anext(copy.updates())):
                with pytest.raises(RuntimeError, match="fork"):
                    await call()
    with pytest.MonkeyPatch.context() as patch:
        fork(patch)
        assert "closed" in str(copy.error)  # A mirror that has ended is no staler in a child.


@in_virtual_time
async def test_a_forked_child_is_told_that_a_copy_will_never_load(watch: Watch, monkeypatch) -> None:
    async with watch.mirror(wait=False) as copy:
        fork(monkeypatch)
        with pytest.raises(RuntimeError, match="fork"):
            _ = copy.current


@in_virtual_time
async def test_a_listing_replaces_all_keys_and_a_change_only_its_own(watch: Watch) -> None:
    put, delete = (
        Change(2, "put", "app/app/b", Item("app/app/b", b"v", "", 2, 2, 1)),
        Change(4, "delete", "app/a", None),
    )
    steps = [
        (Update(2, [put]), {"a": b"", "app/b": b"v"}),
        (Update(3, []), {"a": b"", "app/b": b"v"}),
        (Update(4, [delete]), {"app/b": b"v"}),
        (Update(5, LISTING.changes, is_listing=True), {"a": b""}),
        (Update(6, [], is_listing=True), {}),
    ]
    async with watch.mirror(LISTING, *(each for update, _ in steps for each in (1, update))) as copy:
        snapshots = [await copy.wait(update.revision) for update, _ in steps]
    assert list(map(dict, snapshots)) == [values for _, values in steps]
