"""A rejected fenced write ends its claim, if it proves that the claim is gone."""

import pytest

from raftkv.client import Client, LockLost, NotFound, Put
from raftkv.kv.claims import SCANNED_KEYS_MAX

pytestmark = pytest.mark.team("shop/")

WRITES = {
    "put": ("shop/k", ""),
    "put_json": ("shop/k", 1),
    "append": ("shop/k", "x"),
    "incr": ("shop/k",),
    "touch": ("shop/k",),
    "delete": ("shop/k",),
    "delete_prefix": ("shop/k",),
    "txn": ([], [Put("shop/k", "")]),
}
OPTIONS = {"touch": {"no_ttl": True}}


@pytest.mark.parametrize("method", WRITES)
async def test_only_the_successor_still_leads(client: Client, method: str, caplog) -> None:
    first = await client.election("shop/leader", ttl_s=600).__aenter__()
    await client.delete(f"shop/leader/{first.lease}")
    async with client.election("shop/leader", ttl_s=600) as second:
        with pytest.raises(LockLost):
            await getattr(client, method)(*WRITES[method], lock=first, **OPTIONS.get(method, {}))
        assert (first.held, first.lost, second.held) == (False, True, True)
    await first.__aexit__(None, None, None)  # The block has handled the loss, so this raises nothing.
    with pytest.raises(NotFound):
        await client.lease(first.lease)
    assert caplog.text.count("lock_lost name=") == 1


async def test_the_error_of_the_write_leaves_the_block_unchanged(client: Client) -> None:
    async def write() -> None:
        async with client.lock("shop/lock", ttl_s=600) as lock:
            await client.delete(f"shop/lock/{lock.lease}")
            await client.put("shop/k", "", lock=lock)

    with pytest.raises(LockLost) as raised:
        await write()
    assert raised.value.outcome == "not_applied"


async def test_other_keys_under_the_name_do_not_affect_the_lock(client: Client) -> None:
    await client.put("shop/lock/status", "idle")
    async with client.lock("shop/lock", ttl_s=600) as lock:
        await client.touch("shop/lock/status", ttl_s=600)
        for i in range(SCANNED_KEYS_MAX // 100):
            await client.txn(success=[Put(f"shop/lock/{i}/{j}", "") for j in range(100)])
        await client.put("shop/k", "", lock=lock)
        await client.delete(f"shop/lock/{lock.lease}")
        with pytest.raises(LockLost, match="nobody holds it"):
            await client.put("shop/k", "", lock=lock)
        assert not lock.held


async def test_a_job_is_no_longer_held(client: Client) -> None:
    queue = client.queue("shop/mail", ttl_s=600)
    await queue.put("")
    block = queue.take()
    job = await block.__aenter__()
    await client.delete_prefix(f"{job.name}/")
    with pytest.raises(LockLost):
        await client.put("shop/k", "", lock=job)
    assert not job.held
    with pytest.raises(LockLost, match="fenced write"):
        await block.__aexit__(None, None, None)
