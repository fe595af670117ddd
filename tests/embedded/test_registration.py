"""Registrations on a node. `tests/applications` runs them through the faults of a whole cluster."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv.client import BadRequest, Client, SyncClient, Unavailable, registration
from raftkv.embedded import Node
from tests.embedded.addresses import single_node
from tests.support.waiting import HANG_S, until

KEY, TTL_S = "app/web/a", 600


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("CHECK_INTERVAL_S_MAX", "RETRY_S", "STANDBY_S"):
        monkeypatch.setattr(registration, name, 0.01)


async def until_value(client: Client, value: bytes) -> None:
    async with asyncio.timeout(HANG_S), client.mirror(KEY) as mirror:
        await anext(snapshot async for snapshot in mirror.updates() if snapshot.get("") == value)


async def until_checked(*instances: registration.Registration) -> None:
    for instance in instances * 3:
        await instance._changed.wait()


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    records = caplog.record_tuples
    return [text for name, level, text in records if (name, level) == ("raftkv.client", logging.WARNING)]


@pytest.mark.team("app/")
async def test_the_key_is_written_once_and_removed_on_exit(client: Client, caplog) -> None:
    async with client.register(KEY, b"\xff", ttl_s=TTL_S) as instance:
        assert (instance.ready, instance.error) == (True, None)
        await until_checked(instance)
        item = await client.get_item(KEY)
        assert (item.value, item.version) == (b"\xff", 1)
    assert (await client.get(KEY, None), warnings(caplog)) == (None, [])
    assert (instance.ready, str(instance.error)) == (False, "this registration is closed")
    for call in (instance.wait, instance.__aenter__):
        with pytest.raises(RuntimeError):
            await call()


@pytest.mark.parametrize("fault", ["deleted", "revoked", "overwritten"])
async def test_a_lost_key_is_restored_with_one_warning(client: Client, fault: str, caplog) -> None:
    async with client.register(KEY, "here", ttl_s=TTL_S) as instance:
        if fault == "revoked":
            await client.end_lease((await client.get_item(KEY)).lease)
        else:
            await (client.delete(KEY) if fault == "deleted" else client.put(KEY, "other"))
        await until_value(client, b"here")
        await instance.wait()
    [warning] = warnings(caplog)
    assert warning.startswith("registration_lost")
    assert fault in warning
    assert not await client.leases()


async def test_a_replaced_instance_neither_writes_nor_deletes_the_key(client, monkeypatch, caplog) -> None:
    monkeypatch.setattr(registration, "STANDBY_S", HANG_S)
    old = await client.register(KEY, "old", ttl_s=TTL_S).__aenter__()
    async with client.register(KEY, "new", ttl_s=TTL_S) as new:
        await until_checked(old, new)
        assert (old.ready, old.error.problem.code, new.ready) == (False, "superseded", True)
        assert ((await client.get_item(KEY)).version, len(warnings(caplog))) == (2, 1)
        for _ in range(5):
            await client.delete(KEY)
            await until_value(client, b"new")
            assert (item := await client.get_item(KEY)).version == 1
        await old.__aexit__()
        assert await client.get_item(KEY) == item


async def test_a_replaced_instance_returns_after_its_successor_has_exited(client: Client) -> None:
    async with client.register(KEY, "old", ttl_s=TTL_S) as old:
        async with client.register(KEY, "new", ttl_s=TTL_S):
            await until(lambda: old.error)
        await old.wait()
        assert (await client.get(KEY)).value == b"old"


async def test_the_newer_instance_wins_if_its_predecessor_restored_the_key_first(client: Client) -> None:
    lease = await client.grant_lease(TTL_S)
    await client.put(KEY, "old", lease=lease)
    async with client.register(KEY, "new", ttl_s=TTL_S):
        await client.put(KEY, "old", lease=lease)
        await until_value(client, b"new")


@pytest.mark.slow
async def test_a_key_from_an_earlier_state_of_the_cluster_is_replaced(tmp_path: Path) -> None:
    addresses = single_node()
    earlier, later = (Node(data_dir=tmp_path / name, **addresses) for name in ("earlier", "later"))
    async with earlier:
        await earlier.client.put(KEY, "old", lease=await earlier.client.grant_lease(TTL_S))
    async with Client(earlier.url, timeout_s=100) as client:
        async with later:
            await client.put(KEY, "advances the revision")
            instance = await client.register(KEY, "new", ttl_s=TTL_S).__aenter__()
        async with earlier:
            await until_value(earlier.client, b"new")
            await instance.__aexit__()


@pytest.mark.slow
async def test_only_a_registration_that_does_not_wait_starts_during_an_outage(tmp_path: Path, caplog) -> None:
    async with Node(data_dir=tmp_path, **single_node()) as node:
        pass
    async with Client(node.url, timeout_s=0.3) as client:
        with pytest.raises(Unavailable):
            await client.register(KEY, "abandoned").__aenter__()
        async with client.register(KEY, "here", wait=False) as instance:
            await until_checked(instance)
            with pytest.raises(Unavailable, match="was not registered in time: "):
                await instance.wait()
            assert [text.split()[0] for text in warnings(caplog)] == ["registration_delayed"]
            async with node:
                await until_value(node.client, b"here")


async def test_invalid_arguments_leave_no_lease_behind(client: Client) -> None:
    with pytest.raises(ValueError, match="ttl_s"):
        client.register(KEY, "", ttl_s=0, wait=False)
    with pytest.raises(TypeError, match="bytes or str"):
        client.register(KEY, 80, wait=False)
    with pytest.raises(TypeError, match="ttl_s"):
        client.register(KEY, "", ttl_s="10s")
    with pytest.raises(ValueError, match="empty"):
        client.register("", "", wait=False)
    with pytest.raises(BadRequest):
        await client.register("k" * 5000, "here", ttl_s=TTL_S).__aenter__()
    assert not await client.leases()


async def test_a_forked_child_does_not_remove_the_key(client: Client) -> None:
    async with client.register(KEY, "here", ttl_s=TTL_S) as instance:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(registration, "os", SimpleNamespace(getpid=lambda: -1))
            assert "forked" in str(instance.error)
            await instance.__aexit__()
        assert instance.ready
        assert await client.get(KEY)


def test_nothing_looks_healthy_after_its_client_is_closed(raftkv_node: Node) -> None:
    with SyncClient(raftkv_node.url, timeout_s=100) as client:
        maintained = client.register(KEY, "here", ttl_s=TTL_S).__enter__(), client.mirror("").__enter__()
        assert all(each.ready and each.error is None and each.age_s < TTL_S for each in maintained)
    assert all(not each.ready and "closed" in str(each.error) for each in maintained)
