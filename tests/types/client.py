"""Type assertions for the client. Nothing here runs: `test_client_types.py` passes this file to mypy."""

from __future__ import annotations

from collections.abc import Generator
from typing import assert_type
from uuid import uuid4

from raftkv.client import (
    Change,
    Client,
    Compare,
    Get,
    Increment,
    Item,
    Lock,
    SyncClient,
    TransactionResult,
    Value,
    Written,
)
from raftkv.client.queues import Job


async def asynchronous(client: Client) -> None:
    assert_type(await client.get("k"), Value)
    assert_type(await client.get("k", None), Value | None)
    async with client.lock("jobs") as lock:
        assert_type(await client.put("k", b"v", lock=lock), Written)
    async for change in client.watch("k"):
        assert_type(change, Change)
    await client.watch("k").aclose()
    await client.queue("mail").jobs().aclose()


def synchronous(client: SyncClient) -> None:
    """The types must match the asynchronous client's, although a wrapper generates each method."""
    assert_type(client.get("k"), Value)
    assert_type(client.get("k", None), Value | None)
    with client.lock("jobs") as lock:
        assert_type(lock, Lock)
        assert_type(client.put("k", b"v", lock=lock), Written)
    assert_type(client.list("k"), Generator[Item, None, None])
    client.watch("k").close()
    client.mirror("k").updates().close()
    client.incr("k", idempotency_key=uuid4())
    with client.queue("mail").take() as job:
        assert_type(job, Job)
        print(job.id + 1, [status.id + 1 for status in client.queue("mail").jobs()])
    result = client.txn([Compare("k", "exists", "==", True)], [Increment("k"), Get("k")])
    assert_type(result, TransactionResult)
    client.put("k", 1)  # type: ignore[arg-type]
    client.put("k", "v", if_revsion=1)  # type: ignore[call-arg]
    Compare("k", "revision", "==", 1)  # type: ignore[arg-type]
