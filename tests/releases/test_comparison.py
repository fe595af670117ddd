"""The gate allows additions, and nothing else."""

from __future__ import annotations

from typing import Any

import pytest

from tests.releases.comparison import assert_compatible, incompatibilities
from tests.releases.workload.observing import describe


@pytest.mark.parametrize(
    ("recorded", "current", "expected"),
    [
        ({"a": {"b": [1]}}, {"a": {"b": [1, 2], "c": 3}, "d": 4}, []),
        ({"a": {"b": 1}}, {"a": {}}, ["a > b is gone"]),
        ({"flags": ["--a", "--b"]}, {"flags": ["--b", "--c"]}, ["flags > --a is gone"]),
        ({"exit": 3}, {"exit": 1}, ["exit > was 3, is 1"]),
        ({".ready": {"[]": "string"}}, {".ready": "number"}, [".ready > was {'[]': 'string'}, is 'number'"]),
        ({"requires": ["a", "b"]}, {"requires": ["b", "c"]}, ["c is now required"]),
        ({"a": None, "b": "string"}, {"a": "string", "b": None}, []),
        ({"a minimum": 1, "a maximum": 5, "b maximum": 5}, {"a minimum": 0, "a maximum": 6}, []),
        ({"a minimum": 1}, {"a minimum": 2}, ["a minimum was 1, is 2"]),
        ({"a maximum": 5}, {"a maximum": 4}, ["a maximum was 5, is 4"]),
        ({"about": 10}, {"about": 14}, []),
        ({"about": 10}, {"about": 16}, ["about was 10, is 16"]),
        ({"about": 10}, {"about": 6}, ["about was 10, is 6"]),
    ],
)
def test_only_additions_are_compatible(recorded: Any, current: Any, expected: list[str]) -> None:
    assert list(incompatibilities(recorded, current)) == expected


def test_an_exception_excuses_only_its_difference_and_must_be_needed() -> None:
    assert_compatible({"a": 1}, {"a": 2}, ["^a > "])
    with pytest.raises(AssertionError, match="b is gone"):
        assert_compatible({"a": 1, "b": 1}, {"a": 2}, ["^a > "])
    with pytest.raises(AssertionError, match="not needed"):
        assert_compatible({"a": 1}, {"a": 1}, ["^a > "])


@pytest.mark.parametrize(
    ("before", "after", "is_compatible"),
    [
        ([{"a": 1}], [{"a": 1, "b": 2}], True),
        ({"request_id": "a"}, {"request_id": "b"}, True),
        ({"request_id": "1"}, {"request_id": 1}, False),
        ({"expires_in_ms": 86_400_000}, {"expires_in_ms": 86_390_000}, True),
        ({"expires_in_ms": 86_400_000}, {"expires_in_ms": 86_400}, False),
        ([1, 2], [2, 1], False),
        ([1], [1, 2], False),
        ({"a": None}, {"a": 0}, False),
        (1, 1.0, False),
        (1, True, False),
    ],
)
def test_a_response_may_only_gain_fields(before: Any, after: Any, is_compatible: bool) -> None:
    assert (not list(incompatibilities(describe(before), describe(after)))) == is_compatible
