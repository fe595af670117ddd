"""The types that replicated objects can hold, and the data that the decoder rejects."""

from __future__ import annotations

import datetime
import enum
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from decimal import Decimal
from typing import NamedTuple
from uuid import UUID

import msgspec
import pytest
from hypothesis import given

from raftkv.objects.state.codec import Codec
from tests.embedded.sample_values import PLAIN


class Colour(enum.Enum):
    RED = "red"


class Pair(NamedTuple):
    left: int
    right: list


@dataclass(frozen=True, slots=True)
class Order:
    item: str
    colour: Colour


@dataclass
class Basket:
    orders: list


class Address(msgspec.Struct):
    host: str


TYPES = [Colour, Pair, Order, Basket, Address, Decimal, UUID]
CODEC = Codec([*TYPES, datetime.datetime, datetime.timezone, datetime.timedelta])


@given(PLAIN)
def test_plain_data_round_trips(value: object) -> None:
    encoded = Codec().encode(value)
    assert b"\n" not in encoded
    decoded = Codec().decode(encoded)
    assert (decoded, type(decoded)) == (value, type(value))


@pytest.mark.parametrize(
    "value",
    [
        [True, 1, 1.0, -0.0, float("nan"), float("inf"), "\udcff", -(10**100), (), ["ref", 0]],
        deque([1, 2], maxlen=2),
        OrderedDict(b=1, a=2),
        defaultdict(list, a=[1]),
        Counter("aab"),
        Pair(1, [2]),
        Basket([Order("hat", Colour.RED), Colour.RED]),
        Address("a"),
        Decimal("1.10"),
        UUID(int=7),
        datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC),
    ],
    ids=lambda value: type(value).__name__,
)
def test_types_are_preserved(value: object) -> None:
    assert repr(CODEC.decode(CODEC.encode(value))) == repr(value)


def test_shared_and_cyclic_references_are_preserved() -> None:
    basket = Basket([])
    basket.orders.append(basket)
    state = CODEC.decode(CODEC.encode({"pair": Pair(1, basket.orders), "a": basket, "b": [basket]}))
    assert state["a"] is state["b"][0] is state["a"].orders[0]
    assert state["pair"].right is state["a"].orders


@pytest.mark.parametrize("value", [Basket([]), Colour.RED, Pair(1, []), print, Basket], ids=repr)
def test_an_unregistered_type_is_neither_encoded_nor_decoded(value: object) -> None:
    with pytest.raises(TypeError, match="is not plain data"):
        Codec().encode([value])
    if value is not print:
        with pytest.raises(ValueError, match="is not registered"):
            Codec().decode(CODEC.encode([value]))


@pytest.mark.parametrize(
    "data",
    [
        b"\x80\x02K\x01.",  # a pickle
        b'["call","this.s",[],null,[],[]]',
        b'["ref",3]',
        b'["dict",1]',
        b'["set",["list"]]',
        b'{"a":1}',
        b"[" * 100_000,
    ],
    ids=range(7),
)
def test_malformed_data_is_a_value_error_and_imports_nothing(data: bytes) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 (the messages differ)
        CODEC.decode(data)
    assert "this" not in sys.modules


def test_nesting_is_limited() -> None:
    value: list = []
    for _ in range(99):
        value = [value]
    assert CODEC.decode(CODEC.encode(value)) == value
    with pytest.raises(ValueError, match="nested more than 100"):
        CODEC.encode([value])
