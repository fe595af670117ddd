"""A transaction that is planned as short skips the scheduler and the limit on its work."""

from types import SimpleNamespace

import pytest

from raftkv.api.request import Write
from raftkv.config.limits import Limits
from raftkv.etcd import transactions
from raftkv.etcd.messages_pb2 import TxnRequest

pytestmark = pytest.mark.interpreted

KEY, RANGE = {"key": b"a"}, {"key": b"a", "range_end": b"b"}
PUT = {"request_put": {"key": b"z"}}


def is_short(**fields):
    request = SimpleNamespace(
        pipeline=SimpleNamespace(limits=Limits()), head=SimpleNamespace(headers={}), whole_body=b""
    )
    plan = transactions.plan(request, TxnRequest(**fields))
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


def test_a_transaction_that_only_reads_is_no_short_write():
    assert not is_short(compare=[KEY], success=[{"request_range": KEY}])
