"""Each option of a write has the same effect, whichever way the write is sent."""

import base64
import json
from contextlib import aclosing
from functools import partial
from urllib.parse import urlencode

import pytest

from raftkv.api.pipeline import writes
from raftkv.config.limits import Limits
from raftkv.kv.operations import Delete, GrantLease, LeasedPut, Put
from tests.contract.conftest import start_node
from tests.contract.large_values import FaultyBucket, large_node
from tests.contract.plain import KeptAlive
from tests.contract.write_options import write

OLD_TTL_MS, OTHER_TTL_MS, HOUR_MS = 7_000_000, 8_000_000, 3_600_000
OLD, NEW, DEFAULT = "text/old", "text/new", "application/octet-stream"
LOCK_TOKEN = 2
IN_HEADERS = {"content_type": "Content-Type", "idempotency_key": "Idempotency-Key"}

# An operation, and the value, content type and TTL that it leaves of the key that `reset` writes.
EFFECTS = [
    ({"op": "put", "value": "2"}, (b"2", DEFAULT, None)),
    ({"op": "put", "value": "2", "content_type": NEW, "prev": True}, (b"2", NEW, None)),
    ({"op": "put", "value": "2", "content_type": NEW, "prev": True, "lease": "8"}, (b"2", NEW, OTHER_TTL_MS)),
    ({"op": "put", "value": "2", "content_type": NEW, "prev": True, "ttl": "1h"}, (b"2", NEW, HOUR_MS)),
    ({"op": "delete", "prev": True}, None),
    ({"op": "append", "value": "2"}, (b"12", OLD, OLD_TTL_MS)),
    ({"op": "append", "value": "2", "ttl": "1h"}, (b"12", OLD, OLD_TTL_MS)),
    ({"op": "incr", "by": -3}, (b"-2", OLD, OLD_TTL_MS)),
    ({"op": "incr", "ttl": "1h"}, (b"2", OLD, OLD_TTL_MS)),
    ({"op": "touch", "ttl": "1h"}, (b"1", OLD, HOUR_MS)),
    ({"op": "touch", "lease": "8"}, (b"1", OLD, OTHER_TTL_MS)),
    ({"op": "touch", "no_ttl": True}, (b"1", OLD, None)),
]


async def prepare(node):
    for command in (GrantLease(OLD_TTL_MS, 7), GrantLease(OTHER_TTL_MS, 8)):
        await write(node, command)
    assert (await write(node, LeasedPut(b"lock/7", b"", lease=7))).revision == LOCK_TOKEN


async def reset(node):
    """Returns the key's revision."""
    return (await write(node, LeasedPut(b"k", b"1", OLD, lease=7))).revision


def stored(node):
    machine = node.service.machine
    item = machine.get(b"k")
    return item and (
        item.value,
        item.content_type,
        machine.leases.get(item.lease).ttl_ms if item.lease else None,
    )


@pytest.fixture
async def http(node):
    await prepare(node)
    async with aclosing(KeptAlive("127.0.0.1", node.api.port)) as http:
        yield http


# --- The ways to send a write. Each takes the members of a batch's line, and returns the result. ---------


def as_request(path, op, value="", **options):
    headers = {header: options.pop(name) for name, header in IN_HEADERS.items() if name in options}
    method, query = (op.upper(), options) if op in ("put", "delete") else ("POST", {"op": op, **options})
    return method, (path + urlencode(query).lower()).rstrip("?&"), value.encode(), headers


def take_guards(fields):
    """Removes the options that apply to a whole request, and returns them as its query and headers."""
    query = {name: fields.pop(name) for name in ("lock", "token", "idempotency_ttl") if name in fields}
    key = fields.pop("idempotency_key", None)
    return urlencode(query), {"Idempotency-Key": key} if key else {}


async def key_in_path(http, **fields):
    return (await http(*as_request("/v1/kv/k?", **fields))).json


async def key_in_query(http, **fields):
    return (await http(*as_request("/v1/kv?key=k&", **fields))).json


async def several_etags(http, if_revision=None, **fields):
    *request, headers = as_request("/v1/kv/k?", **fields)
    if if_revision is not None:
        headers["If-Match"] = f'"1", "{if_revision}"'
    return (await http(*request, headers)).json


async def multiplexed(http, **fields):
    method, target, body, headers = as_request("/v1/kv/k?", **fields)
    inner = {"method": method, "target": target, "headers": headers, "body": base64.b64encode(body).decode()}
    reply = await http("POST", "/v1/multiplex", json.dumps({"requests": [inner]}).encode())
    return json.loads(base64.b64decode(reply.json["body"]))


async def batch_line(http, **fields):
    return (await http("POST", "/v1/batch", json.dumps({"key": "k", **fields}).encode())).json


async def whole_batch(http, **fields):
    """With its key in base64, a line is never decoded as a plain put."""
    query, headers = take_guards(fields)
    line = json.dumps({"key_base64": "aw==", **fields}).encode()
    return (await http("POST", f"/v1/batch?{query}", line, headers)).json


async def nested_step(http, op, **fields):
    query, headers = take_guards(fields)
    never = {"key": "absent", "target": "exists", "value": True}
    body = {"success": [{"txn": {"compare": [never], "failure": [{op: {"key": "k", **fields}}]}}]}
    reply = await http("POST", f"/v1/txn?{query}", json.dumps(body).encode(), headers)
    return reply.json["responses"][0]["responses"][0] if reply.status == 200 else reply.json


WAYS = [key_in_path, key_in_query, several_etags, multiplexed, batch_line, whole_batch, nested_step]


async def check_guards(node, send, *, name, takes_condition=True):
    """The write is refused by a stale condition or lock, and is otherwise applied once within its hour."""
    revision = await reset(node)
    condition = {"if_revision": revision} if takes_condition else {}
    if takes_condition:
        for stale in ({"if_revision": revision - 1}, {"if_revision": 2, "lock": "lock", "token": LOCK_TOKEN}):
            assert (await send(**stale))["code"] == "precondition_failed"
    assert (await send(**condition, lock="lock", token=LOCK_TOKEN + 1))["code"] == "lock_lost"
    assert node.service.machine.revision == revision

    guards = {
        **condition,
        "lock": "lock",
        "token": LOCK_TOKEN,
        "idempotency_key": name,
        "idempotency_ttl": "1h",
    }
    first = await send(**guards)
    assert node.service.machine.revision == revision + 1
    node.consensus.log_time_ms += 300_000  # longer than a key lasts by default
    revision = await reset(node)
    assert await send(**guards) | {"replayed": True} == first | {"replayed": True}
    assert node.service.machine.revision == revision


@pytest.mark.parametrize("way", WAYS)
async def test_each_option_reaches_the_key(node, http, way):
    for fields, expected in EFFECTS:
        revision = await reset(node)
        previous = (await way(http, **fields)).get("prev")
        assert stored(node) == expected, fields
        shown = previous and [previous[name] for name in ("value", "content_type", "lease", "mod_revision")]
        assert shown == (["1", OLD, "7", revision] if "prev" in fields else None), fields

    await write(node, Delete(b"k"))
    await way(http, op="append", value="2", content_type=NEW, ttl="1h")
    assert stored(node) == (b"2", NEW, HOUR_MS)
    await write(node, Delete(b"k"))
    await way(http, op="incr", by=5, ttl="1h")
    assert stored(node)[::2] == (b"5", HOUR_MS)


@pytest.mark.parametrize("way", WAYS)
async def test_each_write_obeys_its_condition_lock_and_idempotency_key(node, http, way):
    for number, (fields, _) in enumerate(EFFECTS):
        send = partial(way, http, **fields)
        await check_guards(node, send, name=f"write-{number}", takes_condition=way is not nested_step)


@pytest.mark.parametrize("way", [several_etags, whole_batch])
async def test_a_relayed_write_keeps_its_options(node, http, way):
    follower = await start_node(Limits(), "n2")
    follower.consensus.follow("n1", f"http://127.0.0.1:{node.api.port}")
    fields, expected = EFFECTS[2]
    send = partial(way, follower.http, **fields)
    await check_guards(node, send, name="once")
    assert ((await send())["prev"]["value"], stored(node)) == ("1", expected)
    await follower.close()


@pytest.mark.parametrize("keys", ["prefix=k", "start=k&end=l", "end=l"])
async def test_a_delete_of_many_keys_obeys_its_limit_lock_and_idempotency_key(node, http, keys):
    send = partial(as_request, f"/v1/kv?{keys}&", "delete")

    async def delete(**options):
        return (await http(*send(**options))).json

    await check_guards(node, delete, name="once", takes_condition=False)
    for key in (b"k2", b"k3", b"k4", b"l"):
        await write(node, Put(key, b""))
    results = [await delete(limit=2), await delete(limit=2)]
    assert [(result["deleted"], result["more"]) for result in results] == [(2, True), (2, False)]


@pytest.mark.interpreted
async def test_a_write_that_is_fingerprinted_in_a_thread_keeps_its_options(node, http, monkeypatch):
    monkeypatch.setattr(writes, "HASHED_BYTES_MAX", 0)
    send = partial(several_etags, http, op="put", value="2")
    await check_guards(node, send, name="first")
    revision = await reset(node)
    await send(if_revision=revision, idempotency_key="second")
    assert (await send(if_revision=revision + 1, idempotency_key="second"))["code"] == "idempotency_mismatch"


@pytest.mark.parametrize("way", [key_in_path, several_etags])
async def test_an_upload_to_the_store_has_the_options_of_a_put(way):
    async with large_node(FaultyBucket("file:///store"), Limits(value_bytes_max=2_000)) as node:
        await prepare(node)
        for fields, expected in EFFECTS[1:4]:
            send = partial(way, node.http, **fields | {"value": "x" * 2_001})
            await reset(node)
            result = await send()
            assert (result["size"], result["prev"]["value"], stored(node)[1:]) == (2_001, "1", expected[1:])
        await check_guards(node, send, name="once")


async def test_a_write_whose_meaning_is_uncertain_is_rejected(node, http):
    for fields in ({"lock": "lock"}, {"token": 2}, {"lock": "lock", "token": -1}, {"if_revision": -1}):
        for way in (key_in_path, batch_line):
            assert (await way(http, op="put", value="", **fields))["code"] == "bad_request"
    for fields in ({"key_base64": "aw=="}, {"json": 1}, {"expires_in_ms": 1}):
        assert (await batch_line(http, value="", **fields))["code"] == "bad_request"
    for query in ("prefix=l&start=a", "all=true&end=z", "all=true&prefix=l", "start=&end="):
        assert (await http("DELETE", f"/v1/kv?{query}")).status == 400
    assert (await http("POST", "/v1/txn", b'{"success": [{"delete": {}}]}')).status == 400
    assert node.service.machine.revision == LOCK_TOKEN


async def test_null_is_a_json_value_only_if_there_is_no_other(node, http):
    for fields, expected in (
        ({"value": "2"}, (b"2", DEFAULT)),
        ({"base64": "Mw=="}, (b"3", DEFAULT)),
        ({}, (b"null", "application/json")),
        ({"content_type": NEW}, (b"null", NEW)),
    ):
        await batch_line(http, json=None, **fields)
        assert stored(node)[:2] == expected


@pytest.mark.parametrize(("depth", "status"), [(8, 200), (9, 400)])
async def test_transactions_nest_eight_deep(http, depth, status):
    body = b'{"failure": [{"txn": ' * (depth - 1) + b"{}" + b"}]}" * (depth - 1)
    assert (await http("POST", "/v1/txn", body)).status == status
