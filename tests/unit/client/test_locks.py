"""When a lock counts as held, how it is renewed, and what its block sees once it is lost."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from random import Random
from unittest import mock

import pytest

from raftkv.client import ClientError, LockHeld, LockLost
from raftkv.client.responses import Response
from tests.support.seeds import seeds
from tests.unit.client.virtual import Attempt, Nodes, in_virtual_time, now_s, ok, refusal

GONE, HELD = refusal(404, "lease_not_found"), refusal(409, "lock_held")
PROXY_PAGES = [Response(404, {}, b"not found"), Response(200, {}, b'{"status": "down"}')]
TTL_S = 9


class Cluster(Nodes):
    """Grants and renews each lock, once it has sent the responses in `grants` and `renewals`."""

    def __init__(self, *, grants: tuple[Response, ...] = (), renewals: tuple[Response, ...] = ()) -> None:
        super().__init__()
        self._grants, self._renewals = list(grants), list(renewals)

    def respond(self, attempt: Attempt) -> Response:
        if attempt.method == "DELETE":
            return ok(deleted=1)
        script = self._renewals if attempt.url.name == "keepalive" else self._grants
        return script.pop(0) if script else ok(token=7)

    def renewed_at(self) -> list[float]:
        return [attempt.at_s for attempt in self.attempts if attempt.url.name == "keepalive"]


class Exit(BaseException):
    """Like KeyboardInterrupt, which would end the loop."""


@in_virtual_time
async def test_a_lock_is_renewed_thrice_per_ttl_and_soon_after_a_failure() -> None:
    cluster = Cluster(renewals=(ok(), refusal(403, "forbidden")))
    async with cluster.client.lock("a", ttl_s=TTL_S):
        await asyncio.sleep(10)
    await asyncio.sleep(10)
    assert cluster.renewed_at() == [3, 6, 6.1, 9.1]


@pytest.mark.parametrize("wait_s", [0, 60])
@in_virtual_time
async def test_a_waiter_asks_again_only_while_it_has_time(wait_s: float) -> None:
    lock = Cluster(grants=(HELD, GONE)).client.lock("a", wait_s=wait_s)
    if wait_s:
        async with lock:
            assert lock.token == 7
    else:
        with pytest.raises(LockHeld):
            await lock.__aenter__()


@in_virtual_time
async def test_a_lock_is_held_only_inside_its_block_and_serves_one_block_at_a_time() -> None:
    cluster = Cluster()
    cluster.delay_s = 1
    lock = cluster.client.lock("a", ttl_s=TTL_S)

    async def hold() -> None:
        async with lock:
            await asyncio.sleep(1)

    holder = asyncio.create_task(hold())
    await asyncio.sleep(0.5)
    for is_held in (False, True, False):  # while it is acquired, held and released
        assert lock.held == is_held
        with pytest.raises(RuntimeError, match="in use"):
            await lock.__aenter__()
        await asyncio.sleep(1)
    await holder
    assert not lock.held


@in_virtual_time
async def test_a_lock_whose_lease_is_gone_is_lost_at_once_and_can_be_acquired_again() -> None:
    lock = Cluster(renewals=(GONE,)).client.lock("a", ttl_s=TTL_S)

    async def hold() -> None:
        async with lock:
            try:
                await asyncio.sleep(TTL_S)
            finally:
                assert (lock.held, now_s()) == (False, 3)

    with pytest.raises(LockLost) as lost:
        await hold()
    assert isinstance(lost.value.__cause__, asyncio.CancelledError)
    async with lock:
        assert lock.held


@pytest.mark.parametrize(("raised", "seen"), [(ValueError, LockLost), (Exit, Exit)])
@in_virtual_time
async def test_the_loss_of_a_lock_replaces_an_error_but_not_an_exit(raised, seen) -> None:
    async def hold() -> None:
        async with Cluster(renewals=(GONE,)).client.lock("a", ttl_s=TTL_S):
            try:
                await asyncio.sleep(TTL_S)
            finally:
                raise raised

    with pytest.raises(seen):
        await hold()


@in_virtual_time
async def test_leases_are_listed_to_the_last_page() -> None:
    nodes = Nodes(ok(leases=[{"id": "1"}], next_cursor="1"), ok(leases=[{"id": "2"}]))
    assert await nodes.client.leases() == ({"id": "1"}, {"id": "2"})
    assert [dict(attempt.url.query) for attempt in nodes.attempts] == [{}, {"cursor": "1"}]


@pytest.mark.parametrize("page", PROXY_PAGES)
@in_virtual_time
async def test_a_waiter_outlasts_a_proxy_without_nodes(page: Response) -> None:
    async with Cluster(grants=(HELD, *[page] * 20) * 3).client.lock("a") as lock:
        assert lock.token == 7


@pytest.mark.parametrize("page", PROXY_PAGES)
@pytest.mark.parametrize(
    ("wait_s", "other_answered_at", "ends_at"),
    [(None, 0, 115), (5, 0, 105), (None, 108, 123)],
    ids=["at the client timeout", "at its own deadline", "later if another waiter got a response"],
)
@in_virtual_time
async def test_a_waiter_gives_up_on_a_proxy_without_nodes(page, wait_s, other_answered_at, ends_at) -> None:
    client = Cluster(grants=(page,) * 100).client
    answer_other = partial(setattr, client, "_long_poll_answered_at", other_answered_at)
    asyncio.get_running_loop().call_at(other_answered_at, answer_other)
    await asyncio.sleep(100)  # The timeout must count from the call, and not from the clock's origin.
    with pytest.raises(ClientError):
        await client.lock("a", wait_s=wait_s).__aenter__()
    assert ends_at <= now_s() < ends_at + 1


@pytest.mark.parametrize("seed", seeds(40))
@in_virtual_time
async def test_only_a_definite_answer_ends_a_lock_and_it_costs_no_request(seed: int) -> None:
    others = (ok(claimed=True), ok(), refusal(403, "forbidden"), refusal(404, "http_404"))
    renewals = (*Random(seed).choices(others, k=seed % 10), ok(claimed=False))
    cluster = Cluster(renewals=renewals)
    with pytest.raises(LockLost, match="key was deleted"):
        async with cluster.client.election("a", ttl_s=60) as lock:
            await asyncio.sleep(600)
    _, *sent, release = cluster.attempts
    assert [attempt.headers["Raftkv-Lock-Token"] for attempt in sent] == ["7"] * len(renewals)
    assert sent[0].headers["Raftkv-Lock-Name"] == "a"
    assert (release.method, release.at_s, lock.lost) == ("DELETE", sent[-1].at_s, True)
    async with lock:
        assert lock.held


@in_virtual_time
async def test_a_name_that_exceeds_the_header_limit_is_left_out_of_renewals() -> None:
    cluster = Cluster(renewals=(refusal(431, "headers_too_large"),))
    async with cluster.client.lock("a", ttl_s=TTL_S):
        await asyncio.sleep(7)
    assert cluster.renewed_at() == [3, 3.1, 6.1]
    assert [attempt.at_s for attempt in cluster.attempts if "Raftkv-Lock-Name" in attempt.headers] == [3]


@in_virtual_time
async def test_a_block_that_ignores_a_rejected_write_is_cancelled_when_its_renewal_is_due() -> None:
    cluster = Cluster(grants=(ok(token=7), refusal(409, "lock_lost")))

    async def lead() -> None:
        async with cluster.client.lock("a", ttl_s=TTL_S) as lock:
            await asyncio.sleep(1)
            with pytest.raises(LockLost):
                await cluster.client.put("k", "", lock=lock)
            await asyncio.sleep(600)

    with pytest.raises(LockLost, match="fenced write"):
        await lead()
    assert (now_s(), cluster.renewed_at(), asyncio.current_task().cancelling()) == (3, [], 0)


@in_virtual_time
async def test_an_error_long_after_a_rejected_write_still_becomes_lock_lost() -> None:
    cluster = Cluster(grants=(ok(token=7), refusal(409, "lock_lost")))
    lock = await cluster.client.lock("a", ttl_s=TTL_S).__aenter__()
    with pytest.raises(LockLost):
        await cluster.client.put("k", "", lock=lock)
    with pytest.raises(asyncio.CancelledError):
        await asyncio.sleep(600)
    with pytest.raises(LockLost, match="fenced write"):
        await lock.__aexit__(ValueError, ValueError(), None)


@in_virtual_time
async def test_a_log_handler_that_raises_does_not_hide_the_loss_of_a_lock() -> None:
    cluster = Cluster(grants=(ok(token=7), refusal(409, "lock_lost")))
    lock = await cluster.client.lock("a", ttl_s=TTL_S).__aenter__()
    with mock.patch.object(logging.getLogger("raftkv.client"), "handle", side_effect=RuntimeError) as handle:
        with pytest.raises(LockLost):
            await cluster.client.put("k", "", lock=lock)
        with pytest.raises(asyncio.CancelledError):
            await asyncio.sleep(600)
    assert handle.called
    with pytest.raises(LockLost):
        await lock.__aexit__(ValueError, ValueError(), None)


@in_virtual_time
async def test_a_late_rejection_does_not_end_the_next_block() -> None:
    cluster = Cluster(grants=(ok(token=5), refusal(409, "lock_lost")))
    async with cluster.client.lock("a") as lock:
        cluster.delay_s = 2
        write = asyncio.create_task(cluster.client.put("k", "", lock=lock))
        await asyncio.sleep(1)
        cluster.delay_s = 0
    async with lock:
        with pytest.raises(LockLost):
            await write
        assert lock.held
