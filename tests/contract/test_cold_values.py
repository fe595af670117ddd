"""Cold values behave like values in memory on both APIs, and a store failure never yields wrong data.

Two nodes get the same writes. One then moves its values into the store, and both get the same requests.
"""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.errors import Code
from raftkv.api.etcd.services import ranges
from raftkv.backup.tiered import cache, resolver
from raftkv.errors import InFlight, Overloaded
from raftkv.kv.operations import Append, Delete, DeletePrefix, Put
from raftkv.kv.operations.values import (
    PutReference,
    ReserveObject,
)
from raftkv.model import Reference
from raftkv.service.writes import offloaded
from raftkv.service.writes.idempotency import keyed
from raftkv.service.writes.offloaded import OffloadedWrites
from raftkv.system.clock import deadline_in
from tests.contract.cold_values import (
    FLOOR,
    VALUES,
    running_node,
    write,
)
from tests.contract.plain import request
from tests.contract.watches import watching
from tests.support.waiting import until

KV, MAINTENANCE = "/etcdserverpb.KV", "/etcdserverpb.Maintenance"
ALL = {"key": b"\0", "range_end": b"\0"}


@pytest.fixture
async def node():
    async with running_node() as node:
        yield node


def txn(*operations, compare=()):
    return json.dumps({"compare": list(compare), "success": list(operations)}).encode()


def lines(*operations):
    return b"".join(json.dumps(operation).encode() + b"\n" for operation in operations)


REST = [
    ("PUT", "/v1/kv/k/00?prev=true", b"new"),
    ("PUT", "/v1/kv/k/01?prev=true", b"new", {"Idempotency-Key": "once"}),
    ("PUT", "/v1/kv/k/01?prev=true", b"new", {"Idempotency-Key": "once"}),
    ("DELETE", "/v1/kv/k/02?prev=true"),
    ("POST", "/v1/kv/k/03?op=touch&ttl=1h"),
    ("POST", "/v1/txn", txn({"get": {"key": "k/04"}}, {"put": {"key": "k/05", "value": "", "prev": True}})),
    ("POST", "/v1/txn", txn({"txn": {"success": [{"delete": {"prefix": "k/1", "prev": True}}]}})),
    ("POST", "/v1/txn", txn({"get": {"prefix": "k/"}}, {"get": {"key": "typed"}})),
    ("POST", "/v1/txn", txn({"get": {"prefix": "k/", "order": "value", "limit": 5}})),
    ("POST", "/v1/txn", txn(compare=[{"key": "typed", "target": "value", "op": ">", "value": "text s"}])),
    (
        "POST",
        "/v1/batch",
        lines(
            {"key": "a", "value": "1"},
            {"key": "k/06", "value": "2", "prev": True},
            {"op": "delete", "key": "k/08", "prev": True},
            {"key": "b", "value": "3"},
            {"op": "get", "key": "k/09"},
        ),
    ),
    *(
        (method, f"/v1/kv/{key}{query}")
        for method in ("GET", "HEAD")
        for key in ("k/20", "k/dir/binary", "typed", "long")
        for query in ("", "?format=json", "?consistency=stale", f"?revision={FLOOR}")
    ),
    ("GET", "/v1/kv/k/21", None, {"Range": "bytes=1500-1599"}),
    ("GET", "/v1/kv/k/22", None, {"If-None-Match": '"23"'}),
    ("GET", "/v1/kv/k/23", None, {"If-None-Match": '"1"'}),
    ("GET", f"/v1/kv/k/00?revision={FLOOR}"),
    ("GET", f"/v1/kv/k/03?after={FLOOR}"),
    *(
        ("GET", f"/v1/kv?{query}", None, {"Accept": accept})
        for query in ("", "prefix=long", "keys_only=true", "prefix=k/&delimiter=/", f"revision={FLOOR}")
        for accept in ("application/json", "application/x-ndjson")
    ),
    ("GET", "/v1/history"),
    ("GET", "/v1/history?previous=true"),
    ("GET", "/v1/export"),
    ("GET", "/v1/locks/lock"),
    ("POST", "/v1/locks/lock", b'{"ttl": "10s", "wait": "0s"}'),
]


async def rest_transcript(node):
    transcript = []
    for method, target, *rest in REST:
        reply = await node.http(method, target, *rest)
        assert reply.ended
        assert reply.status < 400 or (target, reply.status) == ("/v1/locks/lock", 409), (target, reply.body)
        headers = {name: text for name, text in reply.headers.items() if name not in ("date", "request-id")}
        body = reply.body if reply.status < 400 else reply.json["holder"]
        if target == "/v1/export":  # The remaining times, and so the checksum, depend on the clock.
            body = [line | {"expires_in_ms": 0} for line in reply.lines[:-1]]
        transcript.append((method, target, reply.status, headers if reply.status < 400 else None, body))
    changes = node.service.machine.revision - FLOOR
    for query in ("", "&previous=true", "&previous=true&types=delete"):
        async with watching(node.http, f"after={FLOOR}&prefix=k/{query}") as stream:
            transcript.append(await stream.lines(3 if "types" in query else changes - 4))
    async with watching(node.http, "initial=true") as stream:
        transcript.append(await stream.lines(3))
    async with node.http.connect() as connection:
        keys = ("k/30", "small", "long", "k/31", "k/30")
        connection.send(b"".join(request("GET", f"/v1/kv/{key}") for key in keys))
        transcript.append([(await connection.reply()).body for _ in keys])
    return transcript


@pytest.mark.parametrize(
    "cache_bytes_max", [0, pytest.param(1 << 20, marks=pytest.mark.slow)], ids=["uncached", "cached"]
)
async def test_rest_reads_are_identical_for_cold_values(cache_bytes_max):
    async with (
        running_node(cold=False) as warm,
        running_node(cache_bytes_max=cache_bytes_max) as cold,
    ):
        for expected, actual in zip(await rest_transcript(warm), await rest_transcript(cold), strict=True):
            assert actual == expected
        assert cold.store.reads
        assert cold.store.values.cache.bytes <= cache_bytes_max


def range_op(**fields):
    return etcd.RequestOp(request_range=etcd.RangeRequest(**fields))


ETCD = [
    ("Put", etcd.PutRequest(key=b"k/00", value=b"new", prev_kv=True)),
    ("Put", etcd.PutRequest(key=b"k/01", ignore_value=True, lease=7, prev_kv=True)),
    ("DeleteRange", etcd.DeleteRangeRequest(key=b"k/02", prev_kv=True)),
    ("DeleteRange", etcd.DeleteRangeRequest(key=b"k/1", range_end=b"k/2", prev_kv=True)),
    (
        "Txn",
        etcd.TxnRequest(
            compare=[etcd.Compare(key=b"k/03", target="VALUE", value=VALUES[b"k/03"])],
            success=[
                etcd.RequestOp(request_put=etcd.PutRequest(key=b"k/03", ignore_value=True, prev_kv=True)),
                range_op(key=b"k/04"),
                range_op(key=b"k/00", revision=FLOOR + 1),
                range_op(**ALL, revision=FLOOR + 1, sort_target="VALUE", limit=9),
                range_op(key=b"k/", range_end=b"k0"),
            ],
        ),
    ),
    ("Txn", etcd.TxnRequest(success=[range_op(key=b"k/", range_end=b"k0", sort_target="VALUE")])),
    *(
        ("Range", etcd.RangeRequest(**fields))
        for fields in (
            {"key": b"k/20"},
            {"key": b"long", "serializable": True},
            {"key": b"k/20", "keys_only": True},
            {"key": b"k/", "range_end": b"k0", "limit": 7},
            ALL,
            {**ALL, "keys_only": True},
            {**ALL, "count_only": True},
            {**ALL, "revision": FLOOR + 1},
            {**ALL, "sort_target": "VALUE"},
            {**ALL, "sort_target": "VALUE", "sort_order": "DESCEND", "limit": 30, "min_mod_revision": 5},
            {**ALL, "sort_target": "VALUE", "keys_only": True},
            {**ALL, "sort_target": "MOD", "sort_order": "DESCEND"},
        )
    ),
]


async def etcd_transcript(node):
    client, transcript = node.etcd, []
    for method, message in ETCD:
        response = await client.call(f"{KV}/{method}", message, getattr(etcd, f"{method}Response"))
        assert not isinstance(response, tuple), (message, response)
        transcript.append(response)
    transcript.append(await client.call_json("/v3/kv/range", etcd.RangeRequest(**ALL)))
    for revision in (0, FLOOR + 1):
        message = etcd.HashKVRequest(revision=revision)
        transcript.append((await client.call(f"{MAINTENANCE}/HashKV", message, etcd.HashKVResponse)).hash)
    leader = etcd.LeaderRequest(name=b"lock")
    transcript.append(await client.call("/v3electionpb.Election/Leader", leader, etcd.LeaderResponse))
    transcript.append(await client.first("/v3electionpb.Election/Observe", leader, etcd.LeaderResponse))
    transcript.append(await streamed(node, f"{KV}/RangeStream", etcd.RangeRequest(**ALL)))
    transcript.append(await streamed(node, f"{MAINTENANCE}/Snapshot", etcd.SnapshotRequest()))
    async with watch(node, start_revision=FLOOR + 1, prev_kv=True) as stream:
        events = []
        while len(events) < 14:
            events += (await stream.read()).events
    return [*transcript, events]


async def streamed(node, path, message):
    return [response async for response in node.etcd._channel.unary_stream(path)(message.SerializeToString())]


@asynccontextmanager
async def watch(node, **fields):
    stream = node.etcd.stream("/etcdserverpb.Watch/Watch", etcd.WatchRequest, etcd.WatchResponse)
    await stream.write(etcd.WatchRequest(create_request=ALL | fields))
    assert (await stream.read()).created
    try:
        yield stream
    finally:
        stream.cancel()


@pytest.mark.parametrize("small_steps", [False, True], ids=["defaults", "small steps"])
async def test_etcd_reads_are_identical_for_cold_values(monkeypatch, small_steps):
    if small_steps:
        monkeypatch.setattr(ranges, "PART_BYTES", 8000)
        monkeypatch.setattr(resolver, "BATCH_BYTES", 1)
        monkeypatch.setattr(resolver, "HELD_BYTES_MAX", 20_000)
        monkeypatch.setattr(cache, "READ_BYTES_MAX", 1)
    async with (
        running_node(cold=False) as warm,
        running_node(cache_bytes_max=0 if small_steps else 1 << 20) as cold,
    ):
        for expected, actual in zip(await etcd_transcript(warm), await etcd_transcript(cold), strict=True):
            assert actual == expected


# --- Store failures ----------------------------------------------------------------------------------------


async def test_while_the_store_is_down_only_requests_for_uncached_values_fail():
    async with running_node() as node:
        http = node.http
        assert (await http("GET", "/v1/kv/k/00")).body == VALUES[b"k/00"]
        node.store.down = True
        assert (await http("GET", "/v1/kv/k/00")).body == VALUES[b"k/00"]
        for target in ("/v1/kv/small", "/v1/kv?keys_only=true", "/readyz"):
            assert (await http("GET", target)).status == 200
        assert (await http("PUT", "/v1/kv/k/01", b"new")).status == 200
        assert (await http("POST", "/v1/locks/lock", b'{"ttl": "10s", "wait": "0s"}')).status == 409
        for target in ("/v1/kv/k/02", "/v1/kv/long", "/v1/kv?start=long", "/v1/history?previous=true"):
            reply = await http("GET", target)
            assert (reply.status, reply.json["code"]) == (503, "store_unavailable")
        assert not (await http("GET", "/v1/export")).ended
        async with watching(http, f"after={FLOOR}&previous=true") as stream:
            assert (await stream.lines(1))[0]["code"] == "store_unavailable"


async def test_hashkv_waits_for_a_slow_store_only_until_its_timeout():
    async with running_node() as node:
        node.store.paused = True
        async with asyncio.timeout(resolver.STREAM_FETCH_S / 2):
            reply = await node.http("POST", "/v3/maintenance/hashkv?timeout=500ms", b"{}")
        assert (reply.status, reply.json["code"]) == (503, Code.UNAVAILABLE)


async def test_head_and_not_modified_do_not_read_the_store():
    async with running_node() as node:
        for key in (b"k/00", b"long"):
            for query in ("", f"?revision={FLOOR}", "?consistency=stale"):
                target = f"/v1/kv/{key.decode()}{query}"
                head = await node.http("HEAD", target)
                assert (head.status, head.headers["content-length"]) == (200, str(len(VALUES[key])))
                reply = await node.http("GET", target, None, {"If-None-Match": head.headers["etag"]})
                assert reply.status == 304
        assert node.store.reads == 0


@pytest.mark.parametrize("operation", [{"get": {"key": "a"}}, {"put": {"key": "a", "value": ""}}], ids=str)
async def test_reads_and_writes_have_the_same_limit_on_the_values_they_order(node, monkeypatch, operation):
    monkeypatch.setattr(offloaded, "HELD_BYTES_MAX", 7000)
    compare = [{"key": f"k/0{number}", "target": "value", "op": ">", "value": "a"} for number in range(3)]
    assert (await node.http("POST", "/v1/txn", txn(operation, compare=compare[:2]))).json["succeeded"]
    reply = await node.http("POST", "/v1/txn", txn(operation, compare=compare))
    assert (reply.status, "the limit is 7,000" in reply.json["detail"]) == (400, True)


@pytest.mark.parametrize("value", [VALUES[b"k/00"], b"new"], ids=["unchanged", "overwritten"])
async def test_a_cold_value_is_read_while_the_request_waits_for_its_barrier(node, monkeypatch, value):
    barriers, cache = [], node.store.values.cache
    monkeypatch.setattr(node.consensus, "holds_read_lease", lambda: False)
    monkeypatch.setattr(node.consensus, "read_soon", lambda done, deadline: barriers.append(done))
    read = asyncio.create_task(node.http("GET", "/v1/kv/k/00?timeout=60"))
    await until(lambda: barriers and cache.bytes)
    if value == b"new":
        await write(node, Put(b"k/00", value))
    barriers.pop()(None)
    assert ((await read).body, node.store.reads, cache.misses, cache.hits) == (value, 1, 1, 0)


async def test_a_result_that_cannot_be_read_after_the_commit_has_an_unknown_outcome(node):
    node.store.down = True
    put = ("PUT", "/v1/kv/k/00?prev=true", b"new", {"Idempotency-Key": "once"})
    reply = await node.http(*put)
    assert (reply.status, reply.json["code"], reply.json["outcome"]) == (504, "result_unavailable", "unknown")
    batch = lines(
        {"key": "a", "value": ""}, {"key": "k/01", "value": "", "prev": True}, {"key": "b", "value": ""}
    )
    assert [line["status"] for line in (await node.http("POST", "/v1/batch", batch)).lines] == [201, 504, 201]
    node.store.down = False
    reply = await node.http(*put)
    assert (reply.headers["raftkv-replayed"], reply.json["prev"]["value"]) == (
        "true",
        VALUES[b"k/00"].decode(),
    )


@pytest.mark.parametrize("damage", ["missing", "damaged"])
async def test_a_lost_value_is_an_error_on_both_apis(node, damage):
    bucket, name = node.store.bucket, node.store.objects.part_name(1, 0)
    if damage == "missing":
        bucket.remove([name])
    else:
        bucket.write([(name, bytes(len(bucket.read(name))))])
    for target in ("/v1/kv/k/00", "/v1/kv"):
        reply = await node.http("GET", target)
        assert (reply.status, reply.json["code"]) == (500, "value_lost")
        assert name in reply.json["detail"]
    assert (await node.etcd.call(f"{KV}/Range", etcd.RangeRequest(**ALL), etcd.RangeResponse))[
        0
    ] == Code.DATA_LOSS
    async with watch(node, prev_kv=True) as stream:
        await write(node, Delete(b"k/00"))
        response = await stream.read()
        assert (response.canceled, name in response.cancel_reason) == (True, True)
    assert node.store.values.suspects == {1}


async def test_concurrent_misses_share_one_read_and_each_has_its_own_deadline(node):
    node.store.paused = True
    reads = [asyncio.create_task(node.http("GET", "/v1/kv/k/00?timeout=60")) for _ in range(5)]
    await until(lambda: node.store.values.cache.misses == 5)
    assert (await node.http("GET", "/v1/kv/k/00?timeout=500ms")).status == 503
    node.store.resume()
    assert [(await read).body for read in reads] == [VALUES[b"k/00"]] * 5
    assert node.store.reads == 1


async def test_a_list_reads_neighbouring_values_together(node):
    assert len((await node.http("GET", "/v1/kv?prefix=k/")).json["items"]) == 42
    assert node.store.reads == 1


async def test_a_key_that_changes_while_its_value_is_fetched_is_read_at_the_reported_revision(node):
    node.store.paused = True
    read = asyncio.create_task(node.http("GET", "/v1/kv/k/00?timeout=60"))
    await until(lambda: node.store.held)
    revision = (await write(node, Put(b"k/00", b"new"))).revision
    node.store.resume()
    reply = await read
    assert (reply.body, reply.headers["raftkv-revision"]) == (b"new", str(revision))


async def test_a_watch_blocked_on_the_store_delays_no_other_watch_and_misses_no_event(node):
    node.store.paused = True
    async with (
        watching(node.http, "previous=true") as blocked,
        watching(node.http, "previous=true") as also_blocked,
        watching(node.http, "") as other,
    ):
        for command in (Put(b"k/00", b"new"), Put(b"small", b""), DeletePrefix(b"k/", 100)):
            await write(node, command)
        expected = await other.revisions(3)
        assert len(node.store.held) == 1
        node.store.resume()
        assert await blocked.revisions(3) == await also_blocked.revisions(3) == expected


# --- Large values and metrics ------------------------------------------------------------------------------


async def test_a_large_value_is_shown_by_size_and_digest_and_is_an_error_in_etcds_api(node):
    size, digest = 5 << 30, bytes(range(32))
    number = (await write(node, ReserveObject(size, 60_000))).object
    async with watching(node.http, "") as stream, watch(node) as etcd_stream:
        await write(node, PutReference.of_put(Put(b"large", b""), Reference(number, 0, size, digest)))
        descriptions = [
            (await stream.lines(1))[0]["changes"][0],
            (await node.http("GET", "/v1/kv?prefix=large")).json["items"][0],
            (await node.http("GET", "/v1/history")).json["changes"][0],
            (await node.http("POST", "/v1/txn", txn({"get": {"key": "large"}}))).json["responses"][0],
        ]
        assert "too large for the etcd API" in (await etcd_stream.read()).cancel_reason
    for item in descriptions:
        assert (item["size"], item["sha256"], item.keys() & {"value", "base64"}) == (
            size,
            digest.hex(),
            set(),
        )
    for method, message in (
        ("Range", etcd.RangeRequest(key=b"large")),
        ("Range", etcd.RangeRequest(**ALL)),
        ("Range", etcd.RangeRequest(**ALL, keys_only=True, sort_target="VALUE")),
        ("Txn", etcd.TxnRequest(success=[range_op(key=b"large")])),
        ("Put", etcd.PutRequest(key=b"large", ignore_value=True)),
    ):
        code, text = await node.etcd.call(f"{KV}/{method}", message, getattr(etcd, f"{method}Response"))
        assert (code, "large" in text) == (Code.FAILED_PRECONDITION, True)
    code, text = await node.etcd.first(
        f"{MAINTENANCE}/Snapshot", etcd.SnapshotRequest(), etcd.SnapshotResponse
    )
    assert (code, "too large for an etcd snapshot" in text) == (Code.FAILED_PRECONDITION, True)
    keys = await node.etcd.call(f"{KV}/Range", etcd.RangeRequest(**ALL, keys_only=True), etcd.RangeResponse)
    assert b"large" in [kv.key for kv in keys.kvs]


async def test_status_and_metrics_report_bytes_by_location(node):
    for _ in range(3):
        await node.http("GET", "/v1/kv/k/00")
    await write(node, Delete(b"long"))
    status = (await node.http("GET", "/v1/status")).json
    values, live = status["values"], sum(map(len, VALUES.values())) + 2000 + 2100 - 300_000
    assert (values["store_bytes"], values["garbage_bytes"], values["objects"]) == (live, 300_000, 1)
    assert values["memory_bytes"] == status["bytes"] < 5000
    assert (values["cache"]["hits"], values["cache"]["misses"]) == (2, 1)
    metrics = (await node.http("GET", "/metrics")).body.decode().splitlines()
    assert {f"raftkv_values_store_bytes {live}.0", "raftkv_values_cache_hits_total 2.0"} <= set(metrics)


async def test_a_pipelined_write_that_needs_a_cold_value_is_not_applied_after_the_next_one():
    async with running_node() as node:
        outcomes = []
        for command in (Append(b"k/01", b"first", 1 << 20), Put(b"k/01", b"second")):
            node.service.writes.write_all(
                [command],
                lambda *group: outcomes.append(group),
                deadline=deadline_in(60),
                size_bytes=0,
                pipelined=True,
            )
        await until(lambda: len(outcomes) == 2)
        assert (node.service.machine.get(b"k/01").value, node.store.reads) == (b"second", 0)


async def test_the_writes_that_wait_for_the_store_are_bounded():
    async with running_node() as node:
        service, node.store.paused = node.service, True
        cold = OffloadedWrites(lambda: service.machine, service.writes.keys, service.resolver, bytes_max=1)
        first, second = (
            asyncio.create_task(cold.attach(Append(key, b"!", 1 << 20), deadline_in(60)))
            for key in (b"k/01", b"k/02")
        )
        await until(lambda: node.store.held)
        node.store.resume()
        assert (await first).values
        with pytest.raises(Overloaded):
            await second


async def test_a_token_that_fills_the_wait_for_the_store_leaves_another_its_share():
    async with running_node() as node:
        service, node.store.paused = node.service, True
        append = Append(b"k/01", b"!", 1 << 20)
        size = append.size_bytes + sum(reference.length for reference in append.needs(service.machine))
        cold = OffloadedWrites(
            lambda: service.machine, service.writes.keys, service.resolver, bytes_max=8 * size
        )
        owners = ["noisy"] * 9 + ["quiet"]
        waits = [asyncio.create_task(cold.attach(append, deadline_in(60), owner)) for owner in owners]
        await until(lambda: node.store.held)
        node.store.resume()
        outcomes = await asyncio.gather(*waits, return_exceptions=True)
        assert [at for at, outcome in enumerate(outcomes) if isinstance(outcome, Overloaded)] == [8]


async def test_a_failed_fetch_does_not_deny_that_an_earlier_attempt_may_commit():
    async with running_node() as node:
        command = keyed(Append(b"k/01", b"!", 1 << 20), b"key")
        node.store.down, node.consensus.abandoned = True, 9
        node.service.writes.keys.note_unknown_outcome([command.idempotency])
        with pytest.raises(InFlight):
            await write(node, command)
