"""etcd's probes, metrics and hashes."""

from dataclasses import replace

import pytest
from prometheus_client.parser import text_string_to_metric_families

from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.errors import Code
from raftkv.api.etcd.methods import PUT, RANGE, WATCH
from raftkv.api.etcd.metrics import API_VERSIONS_MAX, EtcdMetrics
from raftkv.config.limits import Limits
from raftkv.service.resources import Reading
from tests.contract.conftest import start_node
from tests.etcd.peers import Caller


@pytest.fixture
async def node():
    node = await start_node(Limits(), other=etcd_api())
    yield node
    await node.close()


async def statuses(node, *paths):
    return [(await node.http("GET", path)).status for path in paths]


async def test_probes_accept_the_parameters_and_paths_of_etcd(node):
    paths = ["/health?exclude=NOSPACE&exclude=CORRUPT", "/readyz?exclude=a&exclude=b", "/livez?exclude=a"]
    paths += ["/livez/serializable_read", "/readyz/non_learner", "/readyz/data_corruption"]
    assert await statuses(node, *paths) == [200] * len(paths)
    response = await node.http("GET", "/readyz/linearizable_read?verbose")
    assert response.body == b"[+]linearizable_read ok\nok\n"


async def test_health_fails_on_an_alarm_unless_it_is_excluded(node):
    capacity = node.api.service.capacity
    capacity.disks.free_bytes_min = 100
    capacity.read(Reading(disk_free=0))
    assert (await node.http("GET", "/health")).json == {"health": "false", "reason": "ALARM NOSPACE"}
    assert await statuses(node, "/health?exclude=CORRUPT", "/health?exclude=NOSPACE") == [503, 200]


async def test_only_the_linearizable_read_fails_on_a_node_that_is_not_ready(node):
    node.consensus.ready = False
    assert await statuses(node, "/readyz", "/readyz/linearizable_read") == [503, 503]
    assert await statuses(node, "/readyz?exclude=linearizable_read", "/readyz/serializable_read") == [
        200,
        200,
    ]


async def test_metrics_count_grpc_calls_by_method_and_code(node):
    caller = Caller(node.api.port)
    await caller.call(PUT, etcd.PutRequest(key=b"key", value=b"value"), etcd.PutResponse)
    await caller.call(RANGE, etcd.RangeRequest(key=b"key", revision=99), etcd.RangeResponse)
    await caller.call("/made.Up/Method", etcd.PutRequest(), etcd.PutResponse)
    create = etcd.WatchRequest(create_request=etcd.WatchCreateRequest(key=b"key"))
    await caller.first(WATCH, create, etcd.WatchResponse)
    await caller.close()
    text = (await node.http("GET", "/metrics")).body.decode()
    samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]

    def total(name, **labels):
        return sum(
            candidate.value
            for candidate in samples
            if candidate.name == name and labels.items() <= candidate.labels.items()
        )

    assert total("grpc_server_handled_total", grpc_method="Put", grpc_code="OK", grpc_type="unary") == 1
    assert total("grpc_server_handled_total", grpc_method="Range", grpc_code="OutOfRange") == 1
    assert total("grpc_server_started_total", grpc_service="etcdserverpb.Watch", grpc_type="bidi_stream") == 1
    assert total("grpc_server_handling_seconds_bucket", grpc_method="Put", le="+Inf") == 1
    assert "made.Up" not in text
    assert total("etcd_mvcc_db_total_size_in_bytes") == len(b"keyvalue")
    assert total("etcd_server_has_leader") == 1
    assert total("etcd_server_quota_backend_bytes") > 0
    assert total("etcd_server_range_duration_seconds_count") == 1
    assert "\netcd_server_has_leader 1\n" in text
    assert "\nraftkv_has_leader 1.0\n" in text
    assert text.count("# TYPE grpc_server_handled_total") == 1
    assert any(
        sample.labels.get("grpc_method") == "LeaseKeepAlive"
        and sample.labels.get("grpc_code") == "Unavailable"
        for sample in samples
    )


def test_requests_are_counted_by_a_limited_number_of_client_versions():
    metrics = EtcdMetrics(())
    for version in ("3.7", "3.7", 'x"', *(f"4.{minor}" for minor in range(99))):
        metrics.start(PUT, {"client-api-version": version})
    metrics.start(WATCH, {})
    (family,) = (family for family in metrics.derive({}) if family.name == "etcd_server_client_requests")
    counts = {tuple(sample.labels.values()): sample.value for sample in family.samples}
    assert (counts["unary", "3.7"], counts["stream", "unknown"], sum(counts.values())) == (2, 1, 103)
    assert len({version for _, version in counts}) == API_VERSIONS_MAX


async def test_hash_of_a_revision_does_not_change_with_later_writes(node):
    caller, path = Caller(node.api.port), "/etcdserverpb.Maintenance/HashKV"
    for key in (b"a", b"b", b"c"):
        await caller.call(PUT, etcd.PutRequest(key=key, value=key), etcd.PutResponse)
    before = await caller.call(path, etcd.HashKVRequest(), etcd.HashKVResponse)
    await caller.call(PUT, etcd.PutRequest(key=b"a", value=b"later"), etcd.PutResponse)
    past = await caller.call(path, etcd.HashKVRequest(revision=before.header.revision), etcd.HashKVResponse)
    now = await caller.call(path, etcd.HashKVRequest(), etcd.HashKVResponse)
    await caller.close()
    assert past.hash == before.hash != now.hash


async def alarms(caller, **fields):
    path = "/etcdserverpb.Maintenance/Alarm"
    return list((await caller.call(path, etcd.AlarmRequest(**fields), etcd.AlarmResponse)).alarms)


@pytest.fixture
async def limited(node):
    """Provides a client of a node with a quota of 1 MiB."""
    node.service.capacity.quota.limit_bytes, node.service.capacity.bounded = 1 << 20, True
    caller = Caller(node.api.port)
    yield caller
    await caller.close()


async def fill(node, value_bytes):
    number = 0
    while (await node.http("PUT", f"/v1/kv/{number}", bytes(value_bytes))).status != 507:
        number += 1


@pytest.mark.parametrize("value_bytes", [10_000, 300_000, 600_000])
async def test_a_full_quota_raises_nospace_until_keys_are_deleted(node, limited, value_bytes):
    await fill(node, value_bytes)
    assert [alarm.alarm for alarm in await alarms(limited)] == [etcd.NOSPACE]
    assert await statuses(node, "/health", "/health?exclude=NOSPACE", "/readyz") == [503, 200, 200]
    status = await limited.call("/etcdserverpb.Maintenance/Status", etcd.StatusRequest(), etcd.StatusResponse)
    assert "alarm:NOSPACE" in status.errors[0]
    await node.http("DELETE", "/v1/kv?prefix=1")
    await node.http("DELETE", "/v1/kv/0")
    assert (await alarms(limited), await statuses(node, "/health")) == ([], [200])


async def test_a_member_that_has_rejected_nothing_knows_that_the_quota_is_full(node, limited):
    await node.http("PUT", "/v1/kv/key", bytes((1 << 20) - 10_000))
    assert await statuses(node, "/health") == [503]
    assert (await node.http("GET", "/v1/status")).json["room"]["refusing"] == ["quota"]


async def test_the_alarm_for_a_large_write_can_be_disarmed(node, limited):
    await fill(node, 600_000)
    (alarm,) = await alarms(limited)
    disarm = {"action": etcd.AlarmRequest.DEACTIVATE, "memberID": alarm.memberID, "alarm": alarm.alarm}
    assert await alarms(limited, **disarm) == [alarm]
    assert await statuses(node, "/health") == [200]


async def test_a_clients_alarm_does_not_return_when_its_node_leads_again(node, limited):
    (alarm,) = await alarms(limited, action=etcd.AlarmRequest.ACTIVATE, memberID=1, alarm=etcd.NOSPACE)
    assert await alarms(limited) == [alarm]
    leadership = node.consensus.leadership
    node.consensus.leadership = replace(leadership, term=leadership.term + 2)
    assert await alarms(limited) == []


async def test_an_unknown_action_is_rejected_and_clears_no_alarm(limited):
    (alarm,) = await alarms(limited, action=etcd.AlarmRequest.ACTIVATE, memberID=1, alarm=etcd.NOSPACE)
    unknown = etcd.AlarmRequest(action=7, memberID=1, alarm=etcd.NOSPACE)
    response = await limited.call("/etcdserverpb.Maintenance/Alarm", unknown, etcd.AlarmResponse)
    assert await alarms(limited) == [alarm]
    code, _ = response
    assert code == Code.INVALID_ARGUMENT


async def test_one_oversized_write_does_not_make_a_node_unhealthy(node, limited):
    await fill(node, 1 << 20)
    assert await statuses(node, "/health") == [200]


async def test_metrics_count_health_checks(node):
    await statuses(node, "/health", "/health")
    node.consensus.ready = False
    await statuses(node, "/health")
    metrics = (await node.http("GET", "/metrics")).body
    assert b"\netcd_server_health_success 2\n" in metrics
    assert b"\netcd_server_health_failures 1\n" in metrics


async def test_an_empty_store_has_a_hash_and_its_snapshot_a_version(limited):
    service = "/etcdserverpb.Maintenance"
    assert (await limited.call(f"{service}/Hash", etcd.HashRequest(), etcd.HashResponse)).hash
    first = await limited.first(f"{service}/Snapshot", etcd.SnapshotRequest(), etcd.SnapshotResponse)
    assert first.version == "3.6.0"


async def test_leases_are_listed_in_order_of_expiry(limited):
    service = "/etcdserverpb.Lease"
    for lease, ttl_s in ((1, 3000), (2, 1000), (3, 2000)):
        grant = etcd.LeaseGrantRequest(ID=lease, TTL=ttl_s)
        await limited.call(f"{service}/LeaseGrant", grant, etcd.LeaseGrantResponse)
    listed = await limited.call(f"{service}/LeaseLeases", etcd.LeaseLeasesRequest(), etcd.LeaseLeasesResponse)
    assert [lease.ID for lease in listed.leases] == [2, 3, 1]


async def test_the_probe_for_voters_fails_on_a_learner_unless_it_is_excluded(node):
    node.consensus.leadership = replace(node.consensus.leadership, role="learner")
    for query, status in (("", 503), ("?exclude=non_learner", 200)):
        assert (await node.http("GET", f"/readyz/non_learner{query}")).status == status


async def test_the_reported_room_is_what_the_quota_leaves(node, limited):
    await node.http("PUT", "/v1/kv/a", bytes(1_000))
    room = (await node.http("GET", "/v1/quotas?room=true")).json["room"]
    assert (room["bytes"], room["code"]) == ((1 << 20) - node.service.machine.bytes, "quota_exceeded")
