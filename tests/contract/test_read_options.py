"""Every read shows the same items, and obeys the same options."""

import json
from urllib.parse import urlencode

import pytest

from raftkv.api.pipeline import reader
from raftkv.api.rest.keyspace import ranges, watch
from raftkv.kv.operations import GrantLease, LeasedPut, Put
from tests.contract.watches import watching
from tests.contract.write_options import write

A = {"key": "a", "base64": "/w==", "content_type": "image/png", "lease": "ab"}
A |= {"create_revision": 3, "mod_revision": 6, "version": 2}


@pytest.fixture
async def http(node):
    """Provides a node whose keys are b, c, a by value, c, a, b by creation, and b, c, a by last change."""
    await write(node, GrantLease(600_000, 0xAB))
    for key, value in ((b"c", b""), (b"a", b""), (b"b", b"1"), (b"c", b"2")):
        await write(node, Put(key, value))
    await write(node, LeasedPut(b"a", b"\xff", "image/png", lease=0xAB))
    return node.http


async def transact(http, **body):
    return (await http("POST", "/v1/txn", json.dumps(body).encode())).json


async def test_every_read_shows_every_field_of_an_item(http):
    exported = (await http("GET", "/v1/export")).lines[0]
    shown = [
        (await http("GET", "/v1/kv/a?format=json")).json,
        (await http("GET", "/v1/kv")).json["items"][0],
        {name: field for name, field in exported.items() if name not in ("op", "expires_in_ms")},
        (await http("GET", "/v1/history")).json["changes"][0],
        (await http("POST", "/v1/batch", b'{"op": "get", "key": "a"}')).json,
        (await transact(http, success=[{"get": {"prefix": "a"}}]))["responses"][0]["items"][0],
    ]
    async with watching(http, "key=a&initial=true&previous=true") as stream:
        items, _ = await stream.lines(2)
        deleted = (await http("DELETE", "/v1/kv/a?prev=true")).json
        (event,) = await stream.lines(1)
    shown += [
        items["items"][0],
        deleted["prev"],
        event["changes"][0]["previous"],
        (await http("GET", "/v1/kv/a?format=json&revision=6")).json,
        (await http("GET", "/v1/kv?revision=6")).json["items"][0],
        (await http("GET", "/v1/history?previous=true")).json["changes"][0]["previous"],
    ]
    assert [{name: item.get(name) for name in A} for item in shown] == [A] * len(shown)


async def test_every_read_obeys_its_freshness(node, http):
    node.consensus.follow(None, None)
    node.consensus.staleness = 1_000
    for path in (
        "kv/a?",
        "kv/a?revision=3&",
        "kv/a?after=3&",
        "kv?",
        "export?",
        "history?",
        "locks?",
        "locks/l?",
        "usage?",
    ):
        for query, code in (
            ("consistency=linearizable", "no_leader"),
            ("max_staleness_ms=2000", "bad_request"),
            ("consistency=stale&max_staleness_ms=999", "too_stale"),
        ):
            assert (await http("GET", f"/v1/{path}{query}")).json["code"] == code, path
        reply = await http("GET", f"/v1/{path}consistency=stale&max_staleness_ms=1000&min_revision=6")
        labels = reply.headers["raftkv-consistency"], reply.headers["raftkv-applied-revision"]
        assert (reply.status, labels) == (200, ("stale", "6")), path


@pytest.mark.parametrize(
    ("bounds", "expected"),
    [
        ({"prefix": "b"}, ["b", "b/"]),
        ({"start": "b/"}, ["b/", "c"]),
        ({"start": "a", "end": "b/"}, ["a", "b"]),
    ],
)
@pytest.mark.interpreted
async def test_every_request_for_a_range_selects_the_same_keys(node, http, monkeypatch, bounds, expected):
    monkeypatch.setattr(watch, "PAGE_ITEMS", 1)
    await write(node, Put(b"b/", b""))
    query = urlencode(bounds)
    async with watching(http, f"{query}&initial=true") as stream:
        *pages, ready = await stream.lines(3)
        read, _ = (await transact(http, success=[{"get": bounds}, {"delete": bounds}]))["responses"]
        (deletion,) = await stream.lines(1)
    for items in (
        [item for page in pages for item in page["items"]],
        read["items"],
        deletion["changes"],
        (await http("GET", f"/v1/kv?{query}&revision={ready['revision']}")).json["items"],
        (await http("GET", f"/v1/history?{query}")).json["changes"],
    ):
        assert sorted({item["key"] for item in items}) == expected
    assert node.service.machine.keys == 2


async def test_a_range_in_a_transaction_obeys_its_options(http):
    for options, expected in (
        ({"descending": True}, "cba"),
        ({"order": "value", "keys_only": True}, "bca"),
        ({"order": "create_revision", "limit": 2}, "ca"),
        ({"order": "mod_revision", "descending": True, "limit": 2}, "ac"),
        ({"order": "version", "limit": 1}, "b"),
        ({"end_base64": "Yw=="}, "ab"),
    ):
        (read,) = (await transact(http, success=[{"get": {"start": "a", **options}}]))["responses"]
        assert "".join(item["key"] for item in read["items"]) == expected
        assert any("value" in item for item in read["items"]) != ("keys_only" in options)


async def test_each_comparison_counts_beside_one_of_another_kind(http):
    holding = [
        {"key": "b", "target": "exists", "value": True},
        {"prefix": "c", "target": "version", "value": 2},
    ]
    for fields, true_operators in (
        ({"target": "version", "value": 2}, {"=="}),
        ({"target": "create_revision", "value": 4}, {"!=", "<"}),
        ({"target": "mod_revision", "value": 4}, {"!=", ">"}),
        ({"target": "value", "base64": "/w=="}, {"=="}),
        ({"target": "lease", "value": "ab"}, {"=="}),
        ({"target": "lease", "value": "0"}, {"!=", ">"}),
    ):
        forms = ({"key": "a"}, {"key_base64": "YQ=="}, {"prefix": "a"}, {"start": "a", "end": "b"})
        compares = [{**form, **fields, "op": op} for form in forms for op in ("==", "!=", "<", ">")]
        done = await transact(http, success=[{"txn": {"compare": [*holding, each]}} for each in compares])
        expected = [each["op"] in true_operators for each in compares]
        assert [each["succeeded"] for each in done["responses"]] == expected, fields


@pytest.mark.interpreted
async def test_small_steps_lose_no_lease_and_no_key(node, http, monkeypatch):
    for lease in range(14, 19):
        await write(node, GrantLease(600_000, lease))
        await write(node, LeasedPut(b"k%d" % lease, b"", lease=14))
    monkeypatch.setattr(node.consensus, "lease_left_ms", lambda lease: 1000)
    export = (await http("GET", "/v1/export?prefix=k")).lines
    monkeypatch.setattr(reader, "PER_STEP", 2)
    monkeypatch.setattr(ranges, "EXPORT_ITEMS", 2)
    assert (await http("GET", "/v1/export?prefix=k")).lines == export
    assert (await http("GET", "/v1/leases/e")).json["keys"] == [item["key"] for item in export[:-1]]
    first = (await http("GET", "/v1/leases?limit=5")).json
    last = (await http("GET", f"/v1/leases?limit=5&cursor={first['next_cursor']}")).json
    pages = [[lease["id"] for lease in page["leases"]] for page in (first, last)]
    assert (pages, last["next_cursor"]) == ([["e", "f", "10", "11", "12"], ["ab"]], None)
