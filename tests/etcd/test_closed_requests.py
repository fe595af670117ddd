"""A request that its client has closed doesn't cause the rejection of the next one."""

import pytest

from raftkv.api.etcd.services import watch as etcd_watch
from raftkv.api.rest.keyspace import watch
from raftkv.config.limits import Limits
from raftkv.kv.quotas import TokenQuota
from raftkv.service import locks
from tests.contract.plain import request
from tests.etcd.ledger import caller, held, is_accepted, limits, node, team, watch_stream
from tests.support.waiting import until

__all__ = ["caller", "limits", "node"]
pytestmark = pytest.mark.interpreted


@pytest.fixture
def shop(node, monkeypatch):
    """A token with a quota of one watch. No timer cleans up after it."""
    for module, name in (
        (watch, "SECOND_PROBE_S"),
        (etcd_watch, "RECHECK_S"),
        (locks, "RECHECK_S"),
        (locks, "WATCH_S_MAX"),
    ):
        monkeypatch.setattr(module, name, 3600)
    token = team(node, b"s")
    node.service.machine.quotas.set_token(token.record.id, TokenQuota(watches=1))
    return token


@pytest.mark.parametrize(
    ("opening", "greeting"),
    [
        (("GET", "/v1/watch?key=s", None), b"changes follow"),
        (("POST", "/v3/watch", b'{"create_request": {"key": "cw=="}}'), b'"created"'),
    ],
)
async def test_one_watch_at_a_time_fits_a_quota_of_one(node, shop, opening, greeting):
    for _ in range(5):
        async with node.http.connect() as connection:
            connection.send(request(*opening[:2], shop.headers.items(), opening[2]))
            assert b" 200 " in await connection.reader.readline()
            await connection.reader.readuntil(greeting)
            assert (await node.http("GET", "/v1/watch?key=s", None, shop.headers)).json[
                "code"
            ] == "over_quota"


async def test_a_half_closed_watch_runs_until_its_quota_is_needed(node, shop, caller):
    async with node.http.connect() as connection:
        connection.send(request("GET", "/v1/watch?key=s", shop.headers.items()))
        connection.end()
        await connection.reader.readuntil(b"changes follow")
        await node.http("PUT", "/v1/kv/s", b"news", shop.headers)
        await connection.reader.readuntil(b"news")
        assert await is_accepted(watch_stream(caller, shop), b"s")
        await until(lambda: not node.api.watch_streams)
        assert node.api.accounting.reclaimable == {}


@pytest.mark.parametrize("limits", [Limits(connections_max=16)])
async def test_closed_long_polls_leave_their_connection_slots(node, shop):
    revision = (await node.http("PUT", "/v1/kv/s", b"", shop.headers)).json["revision"]
    poll = request("GET", f"/v1/kv/s?after={revision}&timeout=60", shop.headers.items())
    async with node.http.connect() as waiting:
        waiting.send(poll)
        for count in range(2, 25):
            async with node.http.connect() as connection:
                connection.send(poll)
                await until(lambda count=count: held(node, shop.record.id).waiters == count)
        await node.http("PUT", "/v1/kv/s", b"news", shop.headers)
        assert (await waiting.reply()).body == b"news"


@pytest.mark.parametrize("limits", [Limits(timeout_seconds_max=600)])
async def test_a_closed_lock_waiter_returns_its_lease(node, shop):
    claim, headers = b'{"ttl": "1h", "wait": "600s"}', shop.headers | {"Content-Type": "application/json"}
    assert (held_by := await node.http("POST", "/v1/locks/s", claim, headers)).status == 200, held_by.body
    async with node.http.connect() as connection:
        connection.send(request("POST", "/v1/locks/s", headers.items(), claim))
        await until(lambda: node.service.machine.items.count == 2)
    await until(lambda: not held(node, shop.record.id).waiters)
    assert len((await node.http("GET", "/v1/leases", None, shop.headers)).json["leases"]) == 1
