"""A transaction with too many operations is rejected in bounded memory, and no other one is."""

from __future__ import annotations

import json
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.api.etcd.messages_pb2 import Compare, PutRequest, RequestOp, TxnRequest
from raftkv.api.etcd.transport.transaction_size import is_oversized
from raftkv.api.rest.keyspace.transaction_body import UNCOUNTED_OBJECTS_MAX, parse_transaction
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, BodyTooLarge

MANY = b"{}," * 300_000 + b"{}"
BODIES = {
    "compares": b'{"compare":[%b]}' % MANY.replace(b"{}", b'{"target":"value"}'),
    "success": b'{"success":[%b]}' % MANY,
    "escaped": b'{"f\\u0061ilure":[%b]}' % MANY,
    "nested": b'{"success":[{"txn":{"success":[%b]}}]}' % MANY,
    "spread": b'{"success":[%b]}' % b",".join([b'{"txn":{"success":[%b{}]}}' % (b"{}," * 99)] * 100 * 30),
    "truncated": b'{"success":[%b' % MANY,
}


@pytest.mark.parametrize("name", BODIES)
def test_json_with_too_many_operations_is_not_decoded(name: str) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(BodyTooLarge, match="more than 128 compares and operations"):
            parse_transaction(BODIES[name], Limits())
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 100_000


def test_objects_in_values_are_no_operations() -> None:
    puts = [{"put": {"key": "a", "json": {"success": [{}] * 100}}}] * 128
    body = json.dumps({"success": puts}).encode()
    assert body.count(b"{") > UNCOUNTED_OBJECTS_MAX
    assert len(parse_transaction(body, Limits()).success) == 128
    with pytest.raises(BodyTooLarge):
        parse_transaction(body, Limits(transaction_operations_max=127))
    with pytest.raises(BadRequest, match="failure"):
        parse_transaction(json.dumps({"success": puts, "failure": 1}).encode(), Limits())


PUT = RequestOp(request_put=PutRequest(key=b"a", value=b"\x12\x00" * 100))  # It looks like operations.
TRANSACTIONS = st.recursive(
    st.just(TxnRequest()),
    lambda inner: st.builds(
        TxnRequest,
        compare=st.lists(st.just(Compare(key=b"a")), max_size=3),
        success=st.lists(st.just(PUT) | st.builds(RequestOp, request_txn=inner), max_size=3),
        failure=st.lists(st.just(PUT) | st.builds(RequestOp, request_txn=inner), max_size=3),
    ),
)


def count(request: TxnRequest) -> int:
    return len(request.compare) + sum(
        1 + count(each.request_txn) for each in (*request.success, *request.failure)
    )


@given(TRANSACTIONS)
def test_protobuf_is_oversized_at_twice_the_limit_and_never_within_it(request: TxnRequest) -> None:
    operations, message = count(request), request.SerializeToString()
    assert not is_oversized(message, operations)
    if operations:
        assert is_oversized(message, (operations - 1) // 2)


@pytest.mark.parametrize(
    "start",
    [b"", b"\x78\x81\x01", b"\x79" + b"\x7a" * 8, b"\x7d" + b"\x7a" * 4, b"\x7b\x7c", b"\x92\x00\x80\x00"],
    ids=["nothing", "varint", "fixed64", "fixed32", "group", "padded"],
)
def test_no_unknown_field_hides_the_operations_after_it(start: bytes) -> None:
    message = start + b"\x12\x00" * 30
    assert len(TxnRequest.FromString(message).success) >= 30
    assert is_oversized(message, 10)


def test_malformed_protobuf_is_left_to_the_decoder() -> None:
    assert not is_oversized(b"\xff" * (1 << 20), 10)
