"""Which transactions need a task, and which are short: those skip the scheduler and the limit on work."""

from types import SimpleNamespace

import pytest

from raftkv.api.etcd.messages_pb2 import TxnRequest
from raftkv.api.etcd.services import transactions
from raftkv.api.pipeline.request import Write
from raftkv.config.limits import Limits

pytestmark = pytest.mark.interpreted

KEY, RANGE = {"key": b"a"}, {"key": b"a", "range_end": b"b"}
PUT = {"request_put": {"key": b"z"}}


def plan_of(**fields):
    request = SimpleNamespace(
        pipeline=SimpleNamespace(limits=Limits()), head=SimpleNamespace(headers={}), whole_body=b""
    )
    return transactions.plan(request, TxnRequest(**fields))


def is_short(**fields):
    plan = plan_of(**fields)
    return isinstance(plan, Write) and plan.is_short


@pytest.mark.parametrize(
    ("part", "expected"),
    [
        ({"compare": [KEY]}, True),
        ({"compare": [RANGE]}, False),
        ({"failure": [{"request_range": KEY}]}, True),
        ({"failure": [{"request_range": {**RANGE, "limit": 1}}]}, False),
        ({"failure": [{"request_delete_range": KEY}]}, True),
        ({"failure": [{"request_delete_range": RANGE}]}, False),
    ],
)
def test_a_write_is_short_unless_it_has_a_range_at_any_depth(part, expected):
    assert is_short(success=[PUT], **part) == expected
    assert is_short(success=[PUT, {"request_txn": part}]) == expected


@pytest.mark.parametrize(
    ("operation", "needs_task"),
    [
        ({"request_put": {**KEY, "lease": 1}}, False),
        ({"request_put": {**KEY, "ignore_value": True}}, True),
        ({"request_put": {**KEY, "ignore_lease": True}}, True),
        ({"request_range": {**KEY, "count_only": True}}, False),
        ({"request_range": {**KEY, "revision": 1, "limit": 1}}, True),
        ({"request_range": {**RANGE, "limit": 1}}, False),
        ({"request_range": RANGE}, True),
        ({"request_delete_range": RANGE}, False),
        ({"request_delete_range": {**RANGE, "prev_kv": True}}, True),
    ],
)
def test_reading_first_or_returning_many_keys_needs_a_task_at_any_depth(operation, needs_task):
    for step in (operation, {"request_txn": {"success": [operation]}}):
        assert isinstance(plan_of(success=[PUT], failure=[step]), Write) != needs_task


def test_a_transaction_that_only_reads_is_no_short_write():
    assert not is_short(compare=[KEY], success=[{"request_range": KEY}])
