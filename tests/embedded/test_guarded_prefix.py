"""The holder of a lock can delete the prefix that contains it. Anyone else revokes the lock that way."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftkv.client import HeldLock, LockLost, SyncClient


@pytest.fixture
def blocking(raftkv_node) -> SyncClient:
    client = raftkv_node.client
    for key in ("shop/cart/0", "shop/cart/z", "shop/other"):
        client.put(key, "x")
    return client


def holder(client: SyncClient) -> int | None:
    return client.lock_holder("shop/cart")["token"]


@pytest.mark.parametrize(("prefix", "count"), [("shop/cart/", 2), ("shop/cart", 2), ("shop/", 3)])
@pytest.mark.parametrize("is_fenced", [False, True])
def test_the_holder_keeps_its_lock(blocking, prefix, count, is_fenced) -> None:
    with blocking.lock("shop/cart") as lock:
        done = blocking.delete_prefix(prefix, lock=lock if is_fenced else None)
        assert (done.deleted, done.more, holder(blocking)) == (count, False, lock.token)
    assert list(blocking.list(prefix)) == []


@pytest.mark.parametrize("is_fenced", [False, True])
def test_a_transaction_keeps_it_too(blocking, is_fenced) -> None:
    with blocking.lock("shop/cart") as lock:
        steps = [{"delete": {"prefix": "shop/cart/"}}, {"put": {"key": "shop/cart/new", "value": "y"}}]
        blocking.txn(success=steps, lock=lock if is_fenced else None)
        assert holder(blocking) == lock.token
    assert [item.key for item in blocking.list("shop/cart/")] == ["shop/cart/new"]


def test_the_outermost_name_is_spared_whichever_lock_is_older(blocking) -> None:
    with blocking.lock("shop/cart/7"), blocking.lock("shop/cart") as lock:
        blocking.delete_prefix("shop/cart/")
        assert holder(blocking) == lock.token


@pytest.mark.parametrize("is_fenced_by_job", [False, True])
async def test_a_deleted_job_loses_its_fence(client, is_fenced_by_job) -> None:
    async def work() -> None:
        async with queue.take() as job:
            prefix, lock = ("shop/mail/", job) if is_fenced_by_job else ("shop/", None)
            await client.delete_prefix(prefix, lock=lock)
            assert [item async for item in client.list("shop/mail/")] == []
            await client.put("shop/late", "", lock=job)

    queue = client.queue("shop/mail", ttl_s=600)
    await queue.put("")
    async with client.lock("shop/cart"):
        with pytest.raises(LockLost):
            await work()


@pytest.mark.parametrize("is_inherited", [False, True])
def test_another_client_revokes_it_unless_it_runs_under_it(blocking, monkeypatch, is_inherited) -> None:
    with blocking.lock("shop/cart") as lock, SyncClient(blocking.endpoints) as other:
        if is_inherited:
            monkeypatch.setenv("RAFTKV_LOCK", lock.name)
            monkeypatch.setenv("RAFTKV_LOCK_TOKEN", str(lock.token))
        assert other.delete_prefix("shop/cart/").deleted == (2 if is_inherited else 3)
        assert holder(other) == (lock.token if is_inherited else None)


def test_a_released_lock_stops_only_a_deletion_that_names_it(blocking, monkeypatch) -> None:
    with blocking.lock("shop/cart") as lock:
        token = lock.token
    monkeypatch.setenv("RAFTKV_LOCK", "shop/cart")
    monkeypatch.setenv("RAFTKV_LOCK_TOKEN", str(token))
    with pytest.raises(LockLost):
        blocking.delete_prefix("shop/cart/", lock=HeldLock("shop/cart", token))
    assert blocking.delete_prefix("shop/cart/").deleted == 2


def test_an_empty_variable_names_no_lock(blocking, monkeypatch) -> None:
    monkeypatch.setenv("RAFTKV_LOCK", "")
    monkeypatch.setenv("RAFTKV_LOCK_TOKEN", "7")
    assert blocking.delete_prefix("", all=True).deleted == 3


def test_threads_that_clear_and_refill_the_prefix_take_turns(blocking) -> None:
    inside = threading.Lock()

    def refill(number: int) -> None:
        with blocking.lock("shop/cart"):
            assert inside.acquire(blocking=False)
            blocking.delete_prefix("shop/cart/")
            blocking.put(f"shop/cart/item{number}", "x")
            inside.release()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(refill, range(24)))
    assert len(list(blocking.list("shop/cart/"))) == 1
