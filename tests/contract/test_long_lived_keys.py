"""Idempotency keys with a lifetime, and counters with a TTL, over HTTP."""

import json
from collections import Counter
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest

from raftkv.api.pipeline.writes import HASHED_BYTES_MAX
from raftkv.config.limits import Limits
from raftkv.kv.idempotency import KEEP_MS
from raftkv.kv.operations import ExpireOutcomes
from raftkv.net.tls.credentials import Security
from raftkv.raft.health.records import MemberRecord
from raftkv.service.capacity import memory_of
from raftkv.service.resources import Reading
from raftkv.service.writes import long_lived
from tests.contract.callers import with_new_token
from tests.contract.conftest import Node, start_node
from tests.contract.plain import Http, Reply
from tests.support.waiting import until

DAY_MS = 86_400_000
BYTES_MAX = 20_000


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    node = await start_node(Limits(idempotency_bytes_max=BYTES_MAX), security=Security(auth="tokens"))
    yield node
    await node.close()


@pytest.fixture
def http(node: Node) -> Http:
    return with_new_token(node)


async def count(http: Http, key: str, query: str = "idempotency_ttl=1d") -> Reply:
    return await http("POST", f"/v1/kv/n?op=incr&{query}", b"", {"Idempotency-Key": key})


async def batch(http: Http, lines: list[dict], query: str = "", key: str = "") -> list[dict]:
    body, headers = "\n".join(map(json.dumps, lines)).encode(), {"Idempotency-Key": key} if key else {}
    return list(map(json.loads, (await http("POST", f"/v1/batch?{query}", body, headers)).body.splitlines()))


async def reach(node: Node, log_time_ms: int) -> None:
    node.consensus.log_time_ms = log_time_ms
    node.service.outcome_expiry.check(log_time_ms)
    await until(lambda: not node.service.writes.in_flight)


async def test_a_key_lasts_as_long_as_its_first_request_says(node: Node, http: Http) -> None:
    first = await count(http, "order/5000")
    assert (await count(http, "order/17")).json["value"] == 2
    await reach(node, DAY_MS - 1)
    await http("PUT", "/v1/kv/other", b"")
    for query in ("idempotency_ttl=1d", "idempotency_ttl=7d", ""):
        assert (await count(http, "order/5000", query)).json == first.json
    assert (await count(http, "order/5000", "by=2")).json["code"] == "idempotency_mismatch"
    assert (await count(with_new_token(node), "order/5000")).json["value"] == 3
    await reach(node, DAY_MS)
    assert (await count(http, "order/5000")).json["value"] == 4


async def test_a_short_lived_key_is_found_by_a_retry_with_a_lifetime(http: Http) -> None:
    await count(http, "order/5000", "")
    replies = (
        await count(http, "order/5000"),
        await count(http, "order/17"),
        await count(http, "order/18", ""),
    )
    assert [reply.json["value"] for reply in replies] == [1, 2, 3]


async def test_a_line_overrides_the_lifetime_of_its_batch(node: Node, http: Http) -> None:
    lines = [{"op": "incr", "key": "a"}, {"op": "incr", "key": "b", "idempotency_ttl": "1h"}]
    for expected in ([1, 1], [1, 2]):
        assert [line["value"] for line in await batch(http, lines, "idempotency_ttl=1d", "b")] == expected
        await reach(node, DAY_MS - 1)
    assert [line["status"] for line in await batch(http, lines)] == [200, 400]  # It has no key.


async def test_a_lifetime_is_never_ignored(node: Node, http: Http) -> None:
    for ttl in ("604801", "1w"):
        assert " to 7d" in (await count(http, "k", f"idempotency_ttl={ttl}")).json["detail"]
        (line,) = await batch(http, [{"op": "incr", "key": "n", "idempotency_ttl": ttl}], key="k")
        assert " to 7d" in line["detail"]
    assert (
        "requires an idempotency key"
        in (await http("PUT", "/v1/kv/k?idempotency_ttl=1h", b"")).json["detail"]
    )
    assert not node.consensus.proposed


async def test_full_memory_refuses_only_new_long_lived_keys_of_the_largest_holder(
    node: Node, http: Http, monkeypatch: pytest.MonkeyPatch
) -> None:
    stored = node.service.machine.idempotency.long_lived
    await count(http, "first")
    burst = await batch(http, [{"op": "incr", "key": "n"}] * 100, "idempotency_ttl=1d", "burst")
    statuses = Counter(line["status"] for line in burst)
    assert statuses.keys() == {200, 507}
    assert 0.4 * BYTES_MAX < stored.memory_bytes <= BYTES_MAX / 2
    assert [(await count(http, f"more-{number}")).status for number in range(5)][-1] == 507
    assert (await count(http, "first")).json["value"] == 1
    assert (await count(http, "short", "")).status == 200
    assert (await count(with_new_token(node), "small")).status == 200

    monkeypatch.setattr(long_lived, "EXPIRED_AT_ONCE", 10)
    await reach(node, DAY_MS)
    assert (stored.holdings, node.consensus.proposed.count(ExpireOutcomes(10))) == ({}, 4)
    again = await batch(http, [{"op": "incr", "key": "n"}] * statuses[200], "idempotency_ttl=1d", "again")
    assert {line["status"] for line in again} == {200}


async def test_low_memory_refuses_a_new_long_lived_key_like_other_new_data(node: Node, http: Http) -> None:
    await count(http, "first")
    node.service.capacity.memory_available_bytes_min = 1 << 20
    node.service.capacity.read(Reading(memory_available=0))
    refused = (await http("DELETE", "/v1/kv/n?idempotency_ttl=1d", b"", {"Idempotency-Key": "d"})).json
    assert (refused["code"], "omit idempotency_ttl" in refused["detail"]) == ("memory_low", True)
    assert [(await count(http, "first")).status, (await count(http, "second", "")).status] == [200, 200]


@pytest.mark.parametrize("fullest", ["leader", "follower"])
async def test_a_token_leaves_half_of_the_spare_memory(node: Node, http: Http, fullest: str) -> None:
    capacity, spare_bytes = node.service.capacity, BYTES_MAX // 2
    capacity.memory_available_bytes_min = minimum = 1 << 20
    capacity.read(Reading(memory_available=minimum + spare_bytes))
    if fullest == "follower":
        capacity.read_voter(MemberRecord("n2", data_bytes_max=capacity.data_bytes_max(0)), 0)
        capacity.read(Reading(memory_available=1 << 30))
    node.service.writes.keys.long_lived.read_memory(capacity.spare_memory_bytes())

    burst = await batch(http, [{"op": "incr", "key": "n"}] * 40, "idempotency_ttl=1d", "burst")
    assert (burst[0]["status"], burst[-1]["code"]) == (200, "memory_low")
    assert 0.4 * spare_bytes < node.service.machine.idempotency.long_lived.memory_bytes <= spare_bytes / 2
    assert (await http("PUT", "/v1/kv/new", b"", {"Idempotency-Key": "short"})).status == 201
    assert (await count(with_new_token(node), "small")).status == 200


async def test_a_full_quota_is_no_lack_of_memory(node: Node) -> None:
    capacity = node.service.capacity
    capacity.quota.limit_bytes = 1000
    capacity.read_voter(MemberRecord("n2", data_bytes_max=1000), 1000)
    assert capacity.spare_memory_bytes() is None


async def test_the_memory_of_expired_keys_is_reusable(node: Node, http: Http) -> None:
    """The process does not shrink, so the reading stays the same."""
    capacity, reading = node.service.capacity, Reading(memory_available=3_900, memory_resident=1 << 20)
    await batch(http, [{"op": "incr", "key": "n"}] * 20, "idempotency_ttl=1d", "burst")
    capacity.memory_available_bytes_min = 4_000
    for log_time_ms, status in ((0, 507), (DAY_MS, 201)):
        await reach(node, log_time_ms)
        capacity.read(reading, memory_of(node.service.machine))
        assert (await http("PUT", "/v1/kv/new", b"")).status == status


async def test_the_values_in_a_response_count_at_their_size(node: Node, http: Http) -> None:
    await http("PUT", "/v1/kv/k", bytes(6_000))
    swap = await http("PUT", "/v1/kv/k?prev&idempotency_ttl=1d", bytes(6_000), {"Idempotency-Key": "a"})
    assert (swap.status, node.service.machine.idempotency.long_lived.memory_bytes // 1_000) == (200, 6)
    body = b'{"success": [{"get": {"key": "k"}}, {"incr": {"key": "n"}}]}'
    refused = await http("POST", "/v1/txn?idempotency_ttl=1d", body, {"Idempotency-Key": "b"})
    assert "Write without idempotency_ttl" in refused.json["detail"]
    assert (await count(http, "small")).status == 200


async def test_a_refusal_by_a_quota_does_not_last_for_days(node: Node, http: Http) -> None:
    await http("PUT", "/v1/quotas/prefix?prefix=n", b'{"keys_max": 0}')
    assert (await count(http, "k", "ttl=1h&idempotency_ttl=1d")).json["code"] == "over_quota"
    assert not node.service.machine.leases.count
    await http("DELETE", "/v1/quotas/prefix?prefix=n")
    await reach(node, KEEP_MS)
    assert (await count(http, "k", "ttl=1h&idempotency_ttl=1d")).json["value"] == 1


@pytest.mark.parametrize(("op", "body"), [("incr", b""), ("append", b"1")])
async def test_only_a_new_key_gets_the_ttl(node: Node, http: Http, op: str, body: bytes) -> None:
    machine = node.service.machine
    await http("PUT", "/v1/kv/permanent", b"1")
    for key, ttl in (("permanent", "1m"), ("new", "1m"), ("new", "1h")):
        assert (await http("POST", f"/v1/kv/{key}?op={op}&ttl={ttl}", body)).status == 200
    assert (machine.get(b"permanent").lease, machine.leases.count) == (0, 1)
    assert machine.leases.get(machine.get(b"new").lease).ttl_ms == 60_000
    await http("DELETE", "/v1/kv/new")
    assert not machine.leases.count


async def test_refusing_a_batch_takes_linear_work(
    node: Node, http: Http, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader that examined the rest of the batch for each refused line would miss its heartbeats."""
    lookups = Mock(wraps=node.service.machine.outcome)
    monkeypatch.setattr(type(node.service.machine), "outcome", lookups)
    lines = await batch(http, [{"op": "incr", "key": "n"}] * 200, "idempotency_ttl=1d", "burst")
    assert Counter(line["status"] for line in lines)[507] > 150
    assert len(lines) <= lookups.call_count < 5 * len(lines)


@pytest.mark.parametrize("size", [HASHED_BYTES_MAX // 2, HASHED_BYTES_MAX + 1])
async def test_a_large_write_keeps_its_key_as_long_as_it_asks(node: Node, http: Http, size: int) -> None:
    request = "PUT", "/v1/kv/k?idempotency_ttl=1d", bytes(size), {"Idempotency-Key": "k"}
    first = await http(*request)
    node.consensus.pass_time(3_600)
    await http("PUT", "/v1/kv/other", b"")
    assert (await http(*request)).json == first.json
