"""Queues and locks of a token that covers only a few prefixes."""

from collections.abc import AsyncIterator

import pytest

from raftkv.client import BadRequest
from raftkv.config.limits import Limits
from raftkv.net.tls.credentials import Security
from tests.contract.callers import client_with, with_new_token
from tests.contract.conftest import Node, start_node


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    node = await start_node(Limits(), security=Security(auth="tokens"))
    yield node
    await node.close()


@pytest.mark.parametrize("writes", [b"q/jobs/", b"q/"])
@pytest.mark.parametrize("reads", [b"q/last", b"q/"])
async def test_a_producer_causes_no_denial(node: Node, reads: bytes, writes: bytes) -> None:
    async with client_with(node, ("read", reads), ("write", b"q/last"), ("write", writes)) as client:
        assert [await client.queue("q").put("job") for _ in range(3)] == [1, 2, 3]
    assert b'status="403"' not in (await with_new_token(node)("GET", "/metrics")).body


async def test_a_worker_needs_no_access_to_the_counter_or_the_dead_letters(node: Node) -> None:
    await with_new_token(node)("POST", "/v1/queues/add?queue=q", b"job")
    folders = (b"q/jobs/", b"q/taken/", b"q/attempts/", b"q/errors/")
    grants = [("write", b"q/fence/"), *((role, each) for role in ("read", "write") for each in folders)]
    for missing in {*grants} - {("write", b"q/jobs/")}:
        async with client_with(node, *({*grants} - {missing})) as client:
            with pytest.raises(BadRequest, match="forbidden"):
                await client.queue("q").take().__aenter__()
    async with client_with(node, *grants) as client:
        queue = client.queue("q", ttl_s=600, backoff_s=0)
        with pytest.raises(KeyError):
            async with queue.take():
                raise KeyError
        assert node.service.machine.get(b"q/errors/000000000001") is not None
        async with queue.take() as job:
            assert job.attempt == 2


async def test_a_worker_that_may_not_make_a_dead_letter_leaves_the_job_as_it_was(node: Node) -> None:
    admin = with_new_token(node)
    await admin("POST", "/v1/queues/add?queue=q", b"job")
    await admin("PUT", "/v1/kv/q/attempts/000000000001", b"2")
    folders = (b"q/jobs/", b"q/taken/", b"q/attempts/", b"q/errors/", b"q/fence/")
    grants = [(role, each) for role in ("read", "write") for each in folders]
    async with client_with(node, *grants) as client:
        with pytest.raises(BadRequest, match="forbidden"):
            await client.queue("q", ttl_s=600, attempts_max=2).take(timeout_s=0).__aenter__()
        async with client.queue("q", ttl_s=600, attempts_max=3).take(timeout_s=0) as job:
            assert job.attempt == 3


@pytest.mark.parametrize("may_write_dead", [False, True])
async def test_a_last_failure_makes_a_dead_letter_only_with_the_permission(
    node: Node, may_write_dead: bool
) -> None:
    await with_new_token(node)("POST", "/v1/queues/add?queue=q", b"job")
    folders = [b"q/jobs/", b"q/taken/", b"q/attempts/", b"q/errors/", b"q/fence/"]
    folders += [b"q/dead/"] * may_write_dead
    async with client_with(node, ("read", b"q/"), *(("write", each) for each in folders)) as client:
        queue = client.queue("q", ttl_s=600, attempts_max=1, backoff_s=300)
        with pytest.raises(KeyError):
            async with queue.take():
                raise KeyError
        assert [job.state async for job in queue.jobs()] == ["dead" if may_write_dead else "delayed"]


async def test_a_lock_keeps_its_name_when_a_proxy_normalizes_the_path(node: Node) -> None:
    http = with_new_token(node)
    async with client_with(node, ("read", b"-/"), ("write", b"-/")) as client:
        async with client.lock("-/a", ttl_s=600) as plain, client.election("-//a", ttl_s=600) as odd:
            assert (await http("GET", "/v1/locks/-/a")).json["token"] == plain.token
            assert (await http("GET", "/v1/elections/-%2F%2Fa")).json["token"] == odd.token
            assert (await client.lock_holder("-//a"))["token"] == odd.token
        with pytest.raises(BadRequest, match="forbidden"):
            await client.lock_holder("other//a")
