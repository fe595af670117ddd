"""The Python client stores and returns bytes unchanged."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.api.wire.problems import TABLE
from raftkv.client import LineResult, NotFound, SyncClient
from raftkv.client.responses import Problem, error_of
from tests.contract.conftest import client_of_new_node
from tests.support.seeds import sample


@pytest.fixture(scope="module")
def client() -> Iterator[SyncClient]:
    with client_of_new_node() as client:
        yield client


def batch(client: SyncClient, *operations: dict[str, Any]) -> list[Any]:
    """Runs the operations as a batch and returns their results."""
    results: list[LineResult] = []
    client.batch(operations, results.append)
    assert [result.error for result in results] == [None] * len(operations)
    return [result.answer for result in results]


WRITERS: dict[str, Callable[[SyncClient, bytes], object]] = {
    "put": lambda client, value: client.put("k", value),
    "append": lambda client, value: client.append("k", value),
    "a put in a transaction": lambda client, value: client.txn(
        success=[{"put": {"key": "k", "value": value}}]
    ),
    "an append in a transaction": lambda client, value: client.txn(
        success=[{"append": {"key": "k", "value": value}}]
    ),
    "a put in a batch": lambda client, value: batch(client, {"key": "k", "value": value}),
    "an append in a batch": lambda client, value: batch(client, {"op": "append", "key": "k", "value": value}),
}
READERS: dict[str, Callable[[SyncClient], object]] = {
    "get": lambda client: client.get("k").value,
    "get_item": lambda client: client.get_item("k").value,
    "list": lambda client: next(client.list("k")).value,
    "export": lambda client: next(client.export("k")).value,
    "a get in a transaction": lambda client: client.txn(success=[{"get": {"key": "k"}}]).responses[0][
        "value"
    ],  # type: ignore[index]
    "previous value of a put": lambda client: client.put("k", b"", previous=True).previous.value,  # type: ignore[union-attr]
    "previous value in a batch": lambda client: batch(client, {"op": "delete", "key": "k", "prev": True})[0][
        "prev"
    ]["value"],
    "previous value in a transaction": lambda client: client.txn(
        success=[{"delete": {"key": "k", "prev": True}}]
    ).responses[0]["prev"]["value"],  # type: ignore[index]
}


@settings(max_examples=sample(25), deadline=None)
@given(value=st.one_of(st.binary(), st.text().map(str.encode)), reader=st.sampled_from(sorted(READERS)))
@pytest.mark.parametrize("writer", WRITERS)
def test_any_bytes_round_trip(client: SyncClient, writer: str, value: bytes, reader: str) -> None:
    client.delete("k")
    WRITERS[writer](client, value)
    assert client.txn(compare=[{"key": "k", "target": "value", "op": "==", "value": value}]).succeeded
    assert READERS[reader](client) == value


@pytest.mark.parametrize("value", [{"a": 1}, ["a"], 1, None, bytearray(b"a"), 1.5], ids=repr)
@pytest.mark.parametrize("writer", WRITERS)
def test_a_value_that_is_neither_bytes_nor_text_is_rejected(
    client: SyncClient, writer: str, value: Any
) -> None:
    client.delete("k")
    with pytest.raises(TypeError, match=r"bytes or str, not .*json\.dumps"):
        WRITERS[writer](client, value)
    assert list(client.list("k")) == []


def test_bytes_are_rejected_in_json_text_fields(client: SyncClient) -> None:
    with pytest.raises(TypeError, match="a key must be str, not bytes"):
        client.txn(success=[{"put": {"key": b"k", "value": b"v"}}])
    with pytest.raises(TypeError, match="not JSON serializable"):
        client.txn(success=[{"put": {"key": "k", "json": {"a": b"v"}}}])
    client.txn(success=[{"put": {"key": "k", "json": {"key": "é", "value": 1}}}])
    assert client.get("k").value == '{"key":"é","value":1}'.encode()


def test_every_key_form_accepts_and_returns_bytes(client: SyncClient) -> None:
    """`a` is YQ== in base64."""
    client.txn(success=[{"put": {"key_base64": "YQ==", "value": b"\xff"}}])
    assert client.get("a").value == b"\xff"
    batch(client, {"key_base64": "YQ==", "value": b"1"})
    assert client.get("a").value == b"1"
    assert client.txn([{"prefix": "a", "target": "value", "op": "==", "value": b"1"}]).succeeded
    client.put("\udcff", b"\xfe")
    read, nested, deleted = client.txn(
        success=[
            {"get": {"start": "a", "end": "b"}},
            {"txn": {"success": [{"get": {"key": "a"}}, {"get": {"key": "none"}}]}},
            {"delete": {"prefix": "\udcff", "prev": True}},
        ]
    ).responses
    assert [item["value"] for item in read["items"]] == [b"1"]
    assert [response and response["value"] for response in nested["responses"]] == [b"1", None]
    assert [(prev["key"], prev["value"]) for prev in deleted["prevs"]] == [("\udcff", b"\xfe")]
    with pytest.raises(TypeError, match="only a value can be bytes"):
        client.txn(success=[{"put": {"key": "a", "base64": b"MQ=="}}])


def test_a_batch_can_read(client: SyncClient) -> None:
    _, read = batch(client, {"key": "a", "value": b"\xff"}, {"op": "get", "key": "a"})
    assert read["value"] == b"\xff"


def test_missing_resources_raise_not_found() -> None:
    codes = {kind.code for kind, row in TABLE.items() if row.status == 404} - {"no_such_route"}
    for code in codes:
        problem = Problem(404, code, "", "not_applied", retryable=False)
        assert isinstance(error_of(problem, {}), NotFound), code
