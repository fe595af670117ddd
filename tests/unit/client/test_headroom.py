"""The client's prediction of what fits into the quotas is exact to the byte."""

from __future__ import annotations

import math

import pytest

from raftkv.client import OverQuota
from raftkv.client.headroom import Headroom, Size, is_out_of_space
from raftkv.errors import QuotaExceeded


def quota(**fields: object) -> dict[str, object]:
    return {"keys": 5, "bytes": 50, "keys_max": None, "bytes_max": None, **fields}


@pytest.mark.parametrize(
    ("writes", "limit"),
    [
        ([("a/", Size(2))], None),
        ([("a/", Size(3))], 7),
        ([("a", Size(3)), ("a0", Size(3))], None),
        ([("a/x", Size(2)), ("a/b/x", Size(1))], 7),
        ([("a/x", Size(3)), ("a/y", Size(-1))], None),
        ([("a/b/", Size(bytes=10, stored_bytes=99))], None),
        ([("a/b/", Size(bytes=11))], 60),
        ([("\udcff", Size(0, 9))], None),  # It is above its quota, but gets no further key.
        ([("\udcff", Size(1))], 0),
    ],
)
def test_a_transaction_is_charged_to_every_quota_over_its_keys(writes, limit: int | None) -> None:
    quotas = [
        quota(prefix="a/", keys_max=7),
        quota(prefix="a/b/", bytes_max=60),
        quota(prefix_base64="/w==", keys_max=0),
    ]
    headroom = Headroom({"prefixes": quotas})
    refusal = headroom.predict_error(writes)
    headroom.charge_transaction(writes)
    for error in (refusal, headroom.shortage()):
        assert (error and error.problem.fields["limit"]) == limit
        assert isinstance(error, OverQuota) == is_out_of_space(error) == (limit is not None)


@pytest.mark.parametrize(("code", "left"), [(QuotaExceeded.code, 9), ("disk_full", -2)])
def test_a_later_delete_excuses_no_shortage_and_frees_only_a_quota(code: str, left: int) -> None:
    headroom = Headroom({"room": {"code": code, "detail": "", "bytes": 10}})
    for growth in (11, -11, 1):
        headroom.charge("k", Size(stored_bytes=growth))
    assert (headroom.remaining("k", "stored_bytes"), headroom.remaining("k", "keys")) == (left, math.inf)
    assert (headroom.shortage().problem.code, is_out_of_space(headroom.shortage())) == (code, True)


def test_a_key_counts_in_bytes_and_a_content_type_only_for_the_cluster() -> None:
    assert (Size.of("é", 10), Size.of("é", 10, "a/b")) == ((1, 12, 12), (1, 12, 15))
