"""Large values over HTTP."""

import asyncio
import base64
import hashlib
from contextlib import AsyncExitStack

import pytest

from raftkv.backup.tiered.objects import PART_BYTES, Objects
from raftkv.config.limits import Limits
from raftkv.errors import NoLeader
from raftkv.kv.operations import Put, SetPrefixQuota
from raftkv.kv.operations.values import AbandonObject, ExtendReservation, SetValueMode
from raftkv.kv.quotas import PrefixQuota
from raftkv.net.tls.contexts import client_context
from raftkv.net.tls.credentials import Security
from raftkv.service import reservations
from raftkv.system.clock import deadline_in
from tests.contract import tokens
from tests.contract.http2 import Http2
from tests.contract.large_values import CLUSTER, LARGE, THREE_PARTS, large_node
from tests.contract.plain import request
from tests.contract.uploads import EXPECT, bucket, put_headers
from tests.support.certificates import Certificates
from tests.support.waiting import until

__all__ = ["bucket"]

CHUNKED = ("Transfer-Encoding", "chunked")


@pytest.fixture
async def node(bucket, limits):
    async with large_node(bucket, limits) as node:
        yield node


@pytest.fixture
def http(node):
    return node.http


def chunked_put(target, value, headers=()):
    chunks = [value[offset : offset + 300_000] for offset in range(0, len(value), 300_000)]
    body = b"".join(b"%x\r\n%b\r\n" % (len(chunk), chunk) for chunk in [*chunks, b""])
    return request("PUT", target, [CHUNKED, *headers]) + body


async def accepted(connection):
    assert await connection.reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"


def states(node):
    return [record.state for record in node.service.machine.objects.scan()]


@pytest.mark.parametrize("protocol", ["http1", "chunked", "http2", "tls"])
async def test_a_large_value_round_trips(bucket, tmp_path, protocol):
    options = {}
    if protocol == "tls":
        certificates = Certificates(tmp_path)
        options = {"tls": client_context(certificates.ca), "security": Security(certificates.api())}
    digest, kind = hashlib.sha256(THREE_PARTS), [("Content-Type", "video/mp4")]
    async with large_node(bucket, Limits(), **options) as node:
        http = Http2("127.0.0.1", node.api.port) if protocol == "http2" else node.http
        if protocol == "chunked":
            put = await http.raw(chunked_put("/v1/kv/a", THREE_PARTS, kind))
        else:
            put = await http("PUT", "/v1/kv/a", THREE_PARTS, kind)
        assert put.status == 201
        assert put.json == {"revision": 2, "size": len(THREE_PARTS), "sha256": digest.hexdigest()}
        response, head = await http("GET", "/v1/kv/a"), await http("HEAD", "/v1/kv/a")
        assert (response.status, response.body == THREE_PARTS, head.body) == (200, True, b"")
        for reply in (response, head):
            assert reply.headers["content-length"] == str(len(THREE_PARTS))
            assert reply.headers["repr-digest"] == f"sha-256=:{base64.b64encode(digest.digest()).decode()}:"
            assert (reply.headers["content-type"], reply.headers["etag"]) == ("video/mp4", '"2"')
            assert "sandbox" in reply.headers["content-security-policy"]
        assert (states(node), len(bucket.parts())) == (["live"], 3)


async def test_only_a_value_above_the_limit_goes_to_the_store(http, bucket):
    limit = Limits().value_bytes_max
    assert (await http("PUT", "/v1/kv/a", LARGE[:limit])).json == {"revision": 2}
    assert (await http.raw(chunked_put("/v1/kv/a", LARGE[:limit]))).json == {"revision": 3}
    assert not bucket.parts()
    assert (await http.raw(chunked_put("/v1/kv/a", LARGE[: limit + 1]))).json["size"] == limit + 1
    assert (await http("GET", "/v1/kv?key=a")).body == LARGE[: limit + 1]
    assert (await http("GET", "/v1/kv/a?revision=3")).body == LARGE[:limit]


async def test_ranges_cross_blocks_and_parts(http):
    await http("PUT", "/v1/kv/a", THREE_PARTS)
    size = len(THREE_PARTS)
    for first, last in [(0, 0), (65_535, 65_536), (1000, PART_BYTES + 5), (size - 3, size - 1)]:
        reply = await http("GET", "/v1/kv/a", headers={"Range": f"bytes={first}-{last}"})
        assert (reply.status, reply.headers["content-range"]) == (206, f"bytes {first}-{last}/{size}")
        assert reply.body == THREE_PARTS[first : last + 1]
    assert (await http("GET", "/v1/kv/a", headers={"Range": f"bytes={size}-"})).status == 416
    assert (await http("GET", "/v1/kv/a", headers={"If-None-Match": '"2"'})).status == 304


async def test_an_overwritten_value_is_read_from_the_history(http):
    await http("PUT", "/v1/kv/a", LARGE)
    await http("PUT", "/v1/kv/a", b"small")
    assert (await http("GET", "/v1/kv/a?revision=2")).body == LARGE


@pytest.mark.parametrize("query", ["", "?consistency=stale"])
async def test_pipelined_reads_keep_their_order_around_a_large_value(node, query):
    values = {"small": b"v", "large": LARGE}
    for key, value in values.items():
        await node.http("PUT", f"/v1/kv/{key}", value)
    keys = ["small", "large", "small", "large", "large", "small"]
    async with node.http.connect() as connection:
        connection.send(b"".join(request("GET", f"/v1/kv/{key}{query}") for key in keys))
        connection.send(request("PUT", "/v1/kv/small", [], b"new"))
        assert [(await connection.reply()).body == values[key] for key in keys] == [True] * len(keys)
        assert (await connection.reply()).status == 200
        connection.send(request("GET", "/v1/kv/large") + b"garbage\r\n\r\n")
        assert (await connection.reply()).body == LARGE
        assert await connection.closed()
    await until(lambda: not node.api.requests_in_flight and not node.api.requests_in_flight)


async def test_ttl_and_lease_apply(http):
    lease = (await http("POST", "/v1/leases", b'{"ttl": "10m"}')).json["id"]
    await http("PUT", f"/v1/kv/a?lease={lease}", LARGE)
    await http("PUT", "/v1/kv/b?ttl=1h", LARGE)
    assert (await http("GET", "/v1/kv/b?format=json")).json["expires_in_ms"] > 0
    await http("DELETE", f"/v1/leases/{lease}")
    assert (await http("HEAD", "/v1/kv/a")).status == 404


# --- rejections --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("head", "code"),
    [
        (put_headers("/v1/kv/a", (5 << 30) + 1), "value_too_large"),
        (put_headers("/v1/kv/a", headers=[("If-Match", '"7"')]), "precondition_failed"),
        (put_headers("/v1/kv/a?lease=7"), "lease_not_found"),
        (put_headers("/v1/kv/a?lock=x"), "bad_request"),
        (put_headers("/v1/kv/a", headers=[("Content-Encoding", "gzip")]), "unsupported_media_type"),
    ],
    ids=["size", "condition", "lease", "query", "encoding"],
)
async def test_an_invalid_upload_is_rejected_before_its_body(node, head, code):
    reply = await node.http.raw(head)
    assert (reply.json["code"], reply.json["outcome"], reply.continued) == (code, "not_applied", False)
    assert not states(node)


async def test_an_upload_beyond_a_quota_is_rejected_before_its_body(node):
    await node.service.write(SetPrefixQuota(b"a", PrefixQuota(1 + len(LARGE))), deadline=deadline_in(60))
    reply = await node.http.raw(put_headers("/v1/kv/ab"))
    assert (reply.json["code"], reply.continued, states(node)) == ("over_quota", False, [])
    assert (await node.http.raw(chunked_put("/v1/kv/ab", LARGE))).json["code"] == "over_quota"
    await until(lambda: states(node) == ["retired"])
    assert [(await node.http("PUT", "/v1/kv/a", LARGE)).status for _ in range(2)] == [201, 200]


async def test_an_upload_of_unknown_length_is_rejected_before_its_end(node):
    await node.service.write(SetPrefixQuota(b"a", PrefixQuota(len(LARGE))), deadline=deadline_in(60))
    unfinished = chunked_put("/v1/kv/a", LARGE * 2)[: -len(b"0\r\n\r\n")]
    assert (await node.http.raw(unfinished)).json["code"] == "over_quota"


async def test_a_node_without_a_quorum_does_not_ask_for_a_pipe(node, monkeypatch):
    async def no_quorum(*arguments, **options):
        raise NoLeader("this node is partitioned")

    head = request("PUT", "/v1/kv/a", [EXPECT, CHUNKED])
    with monkeypatch.context() as patch:
        patch.setattr(node.service, "read_barrier", no_quorum)
        reply = await node.http.raw(head)
    assert (reply.json["code"], reply.json["outcome"], reply.continued) == ("no_leader", "not_applied", False)
    reply = await node.http.raw(head + b"1\r\nv\r\n0\r\n\r\n")
    assert reply.status == 201


async def test_an_upload_is_authorized_before_its_body(bucket):
    async with large_node(bucket, Limits(), security=Security(auth="tokens")) as node:
        token = tokens.install_token(tokens.make_token(("write", b"mine/")), node).headers
        assert (await node.http.raw(put_headers("/v1/kv/mine/a"))).status == 401
        reply = await node.http.raw(put_headers("/v1/kv/other", headers=token.items()))
        assert (reply.status, reply.continued, states(node)) == (403, False, [])
        assert (await node.http("PUT", "/v1/kv/mine/a", LARGE, token)).status == 201
        assert (await node.http("GET", "/v1/kv/mine/a")).status == 401


@pytest.mark.parametrize("limits", [Limits(large_value_bytes_max=2 << 20)])
async def test_a_chunked_body_ends_at_the_limit(node):
    reply = await node.http.raw(chunked_put("/v1/kv/a", LARGE * 2))
    assert (reply.status, reply.json["flag"]) == (413, "--large-value-bytes-max")
    await until(lambda: states(node) == ["retired"])


async def test_large_values_are_rejected_once_the_mode_is_turned_off(node):
    await node.service.write(SetValueMode("draining"), deadline=deadline_in(60))
    reply = await node.http.raw(put_headers("/v1/kv/a"))
    assert (reply.status, reply.json["flag"]) == (413, "--value-bytes-max")


@pytest.mark.parametrize(
    "put", [lambda *put: request("PUT", put[0], [], put[1]), chunked_put], ids=["sized", "chunked"]
)
async def test_a_member_without_the_flag_catches_up_before_it_rejects_a_large_value(node, monkeypatch, put):
    await node.service.write(SetValueMode("draining"), deadline=deadline_in(60))
    node.service.values.enabled = False
    barrier = node.service.read_barrier

    async def catch_up(*arguments, **options):
        await node.service.write(SetValueMode("on"), deadline=deadline_in(60))
        await barrier(*arguments, **options)

    assert (await node.http.raw(put("/v1/kv/a", LARGE))).json["flag"] == "--value-bytes-max"
    monkeypatch.setattr(node.service, "read_barrier", catch_up)
    assert (await node.http.raw(put("/v1/kv/a", LARGE))).status == 201
    assert (await node.http("GET", "/v1/kv/a")).body == LARGE


async def test_a_member_without_the_store_lets_the_client_try_another_one(node):
    node.service.values = None
    reply = await node.http.raw(put_headers("/v1/kv/a"))
    assert (reply.status, reply.json["retryable"], "--snapshots" in reply.json["detail"]) == (503, True, True)


async def test_the_condition_is_checked_again_at_the_commit(node):
    async with node.http.connect() as connection:
        connection.send(put_headers("/v1/kv/a", headers=[("If-None-Match", "*")]))
        await accepted(connection)
        await node.http("PUT", "/v1/kv/a", b"first")
        connection.send(LARGE)
        assert (await connection.reply()).status == 412
    assert (await node.http("GET", "/v1/kv/a")).body == b"first"
    await until(lambda: states(node) == ["retired"])


@pytest.mark.parametrize("limits", [Limits(buffered_body_bytes_max=24 << 20)])
async def test_transfers_are_bounded_and_leave_memory_for_small_requests(node):
    async with node.http.connect() as first:
        first.send(put_headers("/v1/kv/a", 1 << 30))
        await accepted(first)
        second = await node.http.raw(put_headers("/v1/kv/b"))
        assert (second.status, second.continued) == (429, False)
        assert (await node.http("PUT", "/v1/kv/c", LARGE[:500_000])).status == 201
    await until(lambda: not node.api.transfer_memory.taken)
    assert (await node.http("PUT", "/v1/kv/b", LARGE)).status == 201


@pytest.mark.parametrize("limits", [Limits(buffered_body_bytes_max=32 << 20)])
async def test_stalled_downloads_leave_room_for_an_upload(node):
    assert (await node.http("PUT", "/v1/kv/film", THREE_PARTS * 3)).status == 201
    async with AsyncExitStack() as stalled:
        statuses = []
        for _ in range(5):
            connection = await stalled.enter_async_context(node.http.connect())
            connection.send(request("GET", "/v1/kv/film"))
            statuses.append((await connection.reader.readline()).split()[1])
            connection.writer.transport.pause_reading()
        assert statuses == [b"200"] * 3 + [b"429"] * 2
        assert (await node.http("PUT", "/v1/kv/other", LARGE)).status == 201
    await until(lambda: not node.api.transfer_memory.taken)


async def test_an_aborted_upload_counts_only_what_has_arrived_as_garbage(node):
    objects = node.service.machine.objects
    async with node.http.connect() as connection:
        connection.send(put_headers("/v1/kv/a", 1 << 30))
        await accepted(connection)
        connection.send(LARGE)
        connection.end()
        await until(lambda: objects.garbage_bytes)
    assert objects.garbage_bytes == len(LARGE)


async def test_a_download_of_another_values_bytes_never_looks_complete(node, bucket):
    assert (await node.http("PUT", "/v1/kv/a", THREE_PARTS)).status == 201
    number = node.service.machine.get(b"a").reference.object
    Objects(bucket, CLUSTER).write(number, THREE_PARTS[::-1])
    async with node.http.connect() as connection:
        connection.send(request("GET", "/v1/kv/a"))
        assert len(await connection.reader.read()) < len(THREE_PARTS)
    assert node.service.values.suspects == {number}


@pytest.mark.parametrize("value", [b"small", LARGE], ids=["small", "large"])
async def test_a_part_of_a_value_or_a_wrong_digest_changes_nothing(http, value):
    def encoded(algorithm, data=value):
        return base64.b64encode(hashlib.new(algorithm, data).digest()).decode()

    for header in (
        ("Content-Range", f"bytes 4-{len(value) + 3}/{len(value) + 4}"),
        ("Content-Range", f"bytes 0-{len(value) - 1}/{len(value) + 1}"),
        ("Content-Digest", f"sha-256=:{encoded('sha256', b'other')}:"),
        ("Content-Digest", f"sha-256=:{encoded('sha256')}:, sha-512=:{encoded('sha512', b'other')}:"),
        ("Content-Digest", "sha-256=:short:"),
        ("Repr-Digest", f"sha-256=:{encoded('sha256', b'other')}:"),
        ("Digest", f"SHA-256={encoded('sha256', b'other')}"),
        ("Content-MD5", encoded("md5", b"other")),
    ):
        refused = await http("PUT", "/v1/kv/a", value, [header])
        assert (refused.status, refused.json["outcome"]) == (400, "not_applied"), header
        assert f"header {header[0]}" in refused.json["detail"]
    assert (await http("GET", "/v1/kv/a")).status == 404

    right = [
        ("Content-Range", f"bytes 0-{len(value) - 1}/{len(value)}"),
        ("Content-Digest", f"unknown=:AA==:, sha-256=:{encoded('sha256')}:"),
        ("Content-MD5", encoded("md5")),
    ]
    assert (await http("PUT", "/v1/kv/a", value, right)).status == 201
    assert (await http("POST", "/v1/kv/b?op=append", b"x", right[1:])).status == 400
    assert (await http("GET", "/v1/kv/a")).body == value


@pytest.mark.parametrize(
    ("header", "text", "value"),
    [
        ("Content-Range", "bytes 0-2/*", b"abc"),
        ("Content-Range", "bytes=0-2/3", b"abc"),
        ("Content-Range", "bytes 0-3/3", b"abc"),
        ("Content-Range", "bytes */0", b""),
        ("Content-Range", "bytes 0--1/0", b""),
        ("Content-MD5", "kAFQmDzST7DWlj99KOF/cg==", b"abc"),
        ("Content-MD5", "kAFQmDzST7DWlj99KOF_cg", b"abc"),
        ("Content-MD5", "900150983cd24fb0d6963f7d28e17f72", b"abc"),
        ("Content-MD5", base64.b64encode(b"900150983cd24fb0d6963f7d28e17f72  -\n").decode(), b"abc"),
        ("Digest", 'other:1234, md5="kAFQmDzST7DWlj99KOF/cg=="', b"abc"),
    ],
)
async def test_a_claim_is_checked_however_it_is_spelled(http, header, text, value):
    assert (await http("PUT", "/v1/kv/a", value, [(header, text)])).status == 201
    assert (await http("PUT", "/v1/kv/a", value + b"x", [(header, text)])).status == 400


@pytest.mark.parametrize("value", [b"small", LARGE], ids=["small", "large"])
@pytest.mark.parametrize(("missing", "statuses"), [(0, (201, 200)), (1, (400, 404))])
async def test_the_range_of_a_chunked_body_is_checked_at_its_end(http, value, missing, statuses):
    size = len(value) + missing
    headers = [("Transfer-Encoding", "chunked"), ("Content-Range", f"bytes 0-{size - 1}/{size}")]
    async with http.connect() as connection:
        connection.send(request("PUT", "/v1/kv/a", headers) + b"%x\r\n%s\r\n0\r\n\r\n" % (len(value), value))
        reply = await connection.reply()
    assert (reply.status, (await http("GET", "/v1/kv/a")).status) == statuses


# --- idempotency keys --------------------------------------------------------------------------------------


async def test_a_repeated_upload_is_replayed_without_writing_to_the_store(http, bucket):
    headers = {"Idempotency-Key": "once", "If-None-Match": "*"}
    first = await http("PUT", "/v1/kv/a", LARGE, headers)
    repeated = await http("PUT", "/v1/kv/a", LARGE, headers)
    assert (repeated.status, repeated.json, repeated.headers["raftkv-replayed"]) == (201, first.json, "true")
    other = await http("PUT", "/v1/kv/a", LARGE[::-1], headers)
    assert (other.json["code"], len(bucket.parts())) == ("idempotency_mismatch", 1)


async def test_a_retry_is_replayed_even_if_it_outlasts_the_stored_outcome(node):
    key = [("Idempotency-Key", "once")]
    await node.http("PUT", "/v1/kv/a", LARGE, key)
    async with node.http.connect() as connection:
        connection.send(put_headers("/v1/kv/a", headers=key))
        await accepted(connection)
        node.consensus.log_time_ms += 300_000
        await node.service.write(Put(b"a", b"newer"), deadline=deadline_in(60))
        assert node.service.machine.idempotency.fingerprint(b"once") is None
        connection.send(LARGE)
        assert (await connection.reply()).json["revision"] == 2
    assert (await node.http("GET", "/v1/kv/a")).body == b"newer"


# --- failures ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("part", [0, 2])
async def test_an_upload_is_not_applied_while_the_store_is_down(node, bucket, part):
    bucket.failing = (part,)
    reply = await node.http("PUT", "/v1/kv/a", THREE_PARTS)
    assert (reply.json["code"], reply.json["outcome"]) == ("store_unavailable", "not_applied")
    assert (await node.http("GET", "/v1/kv/a")).status == 404
    await until(lambda: states(node) == ["retired"])


async def test_an_interrupted_upload_leaves_its_parts_to_the_garbage_collector(node, bucket):
    async with node.http.connect() as connection:
        connection.send(chunked_put("/v1/kv/a", THREE_PARTS * 2)[:-5])
        await until(lambda: len(bucket.parts()) == 4)
    await until(lambda: states(node) == ["retired"])
    (abandoned,) = [command for command in node.consensus.proposed if isinstance(command, AbandonObject)]
    assert abandoned.size >= 2 * len(THREE_PARTS)
    assert (len(bucket.parts()), node.service.machine.revision) == (4, 1)


@pytest.mark.parametrize("limits", [Limits(write_stall_seconds_max=0.05)])
async def test_a_stalled_upload_times_out_regardless_of_progress(http):
    reply = await http.raw(request("PUT", "/v1/kv/a", [("Content-Length", str(1 << 30))]) + LARGE)
    assert (reply.status, reply.json["outcome"]) == (408, "not_applied")


async def test_a_long_upload_renews_its_reservation(node, monkeypatch):
    monkeypatch.setattr(reservations, "RENEW_S", 0)
    assert (await node.http("PUT", "/v1/kv/a", LARGE)).status == 201
    assert any(isinstance(command, ExtendReservation) for command in node.consensus.proposed)


async def test_an_upload_with_an_expired_reservation_may_be_retried(node):
    key = [("Idempotency-Key", "once")]
    async with node.http.connect() as connection:
        connection.send(put_headers("/v1/kv/a", headers=key))
        await accepted(connection)
        node.consensus.log_time_ms += 1000 * reservations.RESERVATION_S + 1
        connection.send(LARGE)
        problem = (await connection.reply()).json
    assert (problem["outcome"], problem["retryable"], "settled" in problem) == ("not_applied", True, False)
    assert (await node.http("PUT", "/v1/kv/a", LARGE, key)).status == 201


async def test_an_election_at_the_commit_does_not_fail_the_upload(node):
    async with node.http.connect() as connection:
        connection.send(put_headers("/v1/kv/a?timeout=60"))
        await accepted(connection)
        node.consensus.commit_error = NoLeader("an election is in progress")
        connection.send(LARGE)
        assert (await connection.reply()).status == 201


async def test_a_download_fails_with_a_status_if_it_cannot_begin(http, bucket):
    await http("PUT", "/v1/kv/a", LARGE)
    bucket.failing = (0,)
    assert (await http("GET", "/v1/kv/a")).json["code"] == "store_unavailable"
    assert (await http("HEAD", "/v1/kv/a")).status == 200
    bucket.failing = ()
    bucket.remove(bucket.parts())
    assert (await http("GET", "/v1/kv/a")).json["code"] == "value_lost"


@pytest.mark.slow
async def test_a_download_that_fails_midway_never_looks_complete(node, bucket):
    await node.http("PUT", "/v1/kv/a", THREE_PARTS)
    last = bucket.parts()[-1]
    bucket.write([(last, bucket.read(last)[:-5] + b"wrong")])
    for http in (node.http, Http2("127.0.0.1", node.api.port)):
        with pytest.raises((asyncio.IncompleteReadError, ConnectionResetError)):
            await http("GET", "/v1/kv/a")
