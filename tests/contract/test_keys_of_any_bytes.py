"""etcd's API allows keys of any bytes, so our own API and client must handle them too."""

from __future__ import annotations

import json
from itertools import islice
from random import Random
from typing import Any

import pytest

from raftkv.client import Append, Compare, Delete, Get, LineResult, Put, SyncClient
from raftkv.client.encoding import key_bytes
from tests.support.seeds import seeds

FRAGMENTS = (
    b"a",
    b"b/",
    b"\xff",
    b"\xc3",
    b"\xa4",
    b"\xc3\xa4",
    b"\0",
    b"+ ",
    b"\xed\xb2\x80",
    b"\xf0\x9f\x98\x80",
)


@pytest.fixture(params=seeds(3))
def keys(request: pytest.FixtureRequest) -> list[str]:
    """Returns keys in byte order, which is the store's order. Only some are valid UTF-8."""
    random = Random(request.param)
    generated = {b"".join(random.choices(FRAGMENTS, k=random.randrange(1, 6))) for _ in range(40)}
    return [raw.decode(errors="surrogateescape") for raw in sorted({*generated, b"text", b"\xff\xfe"})]


def batch(client: SyncClient, *operations: dict[str, Any]) -> None:
    results: list[LineResult] = []
    client.batch(operations, results.append)
    assert [result.error for result in results] == [None] * len(operations)


def test_binary_keys_can_be_written_read_and_listed(client: SyncClient, keys: list[str]) -> None:
    for key in keys:
        assert client.put(key, key_bytes(key)).created
        assert client.append(key, "!").length == len(key_bytes(key)) + 1
        assert client.get(key).value == key_bytes(key) + b"!"
        assert client.get_item(key).key == key
    assert [item.key for item in client.list(keys_only=True)] == keys
    for key in keys:
        prefixed = [other for other in keys if key_bytes(other).startswith(key_bytes(key))]
        assert [item.key for item in client.list(key)] == prefixed
    assert [item.key for item in client.list(start=keys[3], end=keys[9])] == keys[3:9]
    assert client.delete(keys[0], previous=True).previous.key == keys[0]  # type: ignore[union-attr]
    assert client.delete_prefix("\udcff").deleted == sum(key.startswith("\udcff") for key in keys)


def test_an_export_can_be_imported(client: SyncClient, keys: list[str]) -> None:
    batch(client, *({"key": key, "value": key_bytes(key)} for key in keys))
    lines = list(client.export_lines())
    assert [item.key for item in client.export()] == keys
    client.delete_prefix("", all=True)
    batch(client, *map(json.loads, lines[:-1]))
    assert {item.key: item.value for item in client.export()} == {key: key_bytes(key) for key in keys}


def test_binary_keys_appear_in_watches_and_history(client: SyncClient, keys: list[str]) -> None:
    start = client.revision()
    for key in keys:
        client.put(key, "1")
        client.delete(key)
    events = islice(client.watch(prefix="", after=start, previous=True), 2 * len(keys))
    assert [(event.type, event.key) for event in events] == [
        (kind, key) for key in keys for kind in ("put", "delete")
    ]
    for key in keys:
        assert [event.key for event in islice(client.watch(key, after=start), 2)] == [key, key]
    client.put(keys[-1], "2")
    assert next(iter(client.watch(initial=True, prefix=""))).key == keys[-1]


def test_binary_keys_work_in_transactions(client: SyncClient, keys: list[str]) -> None:
    for key in keys:
        result = client.txn(
            [Compare(key, "exists", "==", False)], [Put(key, "1"), Append(key, "2"), Get(key)]
        )
        assert result.succeeded
        assert (result.responses[2]["key"], result.responses[2]["value"]) == (key, b"12")
    result = client.txn(success=[Delete(key, previous=True) for key in keys])
    assert [response["prev"]["key"] for response in result.responses] == keys


def test_binary_keys_work_with_leases(client: SyncClient, keys: list[str]) -> None:
    lease = client.grant_lease(60)
    for key in keys:
        client.put(key, "1", lease=lease)
    assert sorted(client.lease(lease)["keys"]) == sorted(keys)
    assert client.end_lease(lease) == len(keys)
    assert list(client.list()) == []
