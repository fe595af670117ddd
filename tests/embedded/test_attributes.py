"""Which attributes a checkpoint has, and how two are compared. `test_divergence.py` uses real replicas."""

from __future__ import annotations

from collections import namedtuple
from dataclasses import make_dataclass

import pytest
from pysyncobj import SyncObjConsumer, replicated

from raftkv.objects import ReplicaError
from raftkv.objects.consumers import Consumers
from raftkv.objects.results import Home
from raftkv.objects.state.codec import Codec


class Account(SyncObjConsumer):
    def __init__(self) -> None:
        self.first, self.second = [], []  # They become state once a method has changed them.
        self.__dict__["limit"] = 0  # The property hides this.
        super().__init__()
        self._limit = 0

    @property
    def limit(self) -> int:
        return self._limit

    @limit.setter
    def limit(self, value: int) -> None:
        self._limit = value

    @replicated
    def add(self, name: str, item: int) -> None:
        getattr(self, name).append(item)

    @replicated
    def set_limit(self, value: int) -> None:
        self.limit = value


class Process:
    home = Home()

    def __init__(self, *names: str, types: tuple[type, ...] = ()) -> None:
        objects = {name: Account() for name in ("it", *names)}
        self._codec = Codec(types)
        self.account, self._consumers = objects["it"], Consumers(objects, self._codec, 0)
        self._consumers.attach(self)
        self._consumers.detach()
        self.checkpoints = self._consumers.checkpoints

    def apply(self, method: str, *arguments: object, name: str = "it") -> None:
        encoded = self._codec.encode([name, f"{method}_v0", arguments, {}])
        assert self._consumers.apply(encoded, 0) == (None, None)


def test_an_attribute_that_has_become_state_is_in_every_later_checkpoint() -> None:
    process = Process()
    for name in ("first", "second", "second"):
        process.apply("add", name, 1)
        restarted = Process()
        restarted.checkpoints.restore(process.checkpoints.create())
        assert (restarted.account.first, restarted.account.second) == ([1], process.account.second)


def test_a_property_keeps_working_in_a_replicated_object() -> None:
    process = Process()
    process.apply("set_limit", 5)

    assert (process.account.limit, process.account._limit) == (5, 5)


def test_a_comparison_says_what_differs(caplog) -> None:
    reader, writer = Process(), Process("other")
    own = reader.checkpoints.capture()
    assert reader.checkpoints.difference(own, writer.checkpoints.create()) is None
    assert reader.checkpoints.difference(TypeError("a lock"), writer.checkpoints.create()).endswith(
        "state: a lock"
    )

    writer.apply("add", "second", 1)
    assert reader.checkpoints.difference(own, writer.checkpoints.create()) is None
    assert "attribute_differs attribute=it.second" in caplog.text  # It may be a cache.
    writer.apply("set_limit", 1)
    assert reader.checkpoints.difference(own, writer.checkpoints.create()).endswith("values in it._limit")
    writer.apply("set_limit", 1, name="other")
    assert reader.checkpoints.difference(own, writer.checkpoints.create()).endswith("has the object 'other'")
    with pytest.raises(ReplicaError, match="has an object named 'other'"):
        reader.checkpoints.restore(writer.checkpoints.create())


def named_tuple(*fields: str) -> type:
    return namedtuple("Order", fields, defaults=[0] * len(fields))


def frozen_with_slots(*fields: str) -> type:
    return make_dataclass("Order", [(name, int, 0) for name in fields], frozen=True, slots=True)


def process_with(order: object) -> Process:
    process = Process(types=(type(order),))
    process.apply("add", "first", order)
    return process


@pytest.mark.parametrize("define", [named_tuple, frozen_with_slots])
@pytest.mark.parametrize("fields", [("item", "discount", "price"), ("price", "item"), ("price",)])
def test_a_field_that_is_stored_by_position_must_not_move(define, fields: tuple[str, ...]) -> None:
    checkpoint = process_with(define("item", "price")(1, 2)).checkpoints.create()
    changed = Process(types=(define(*fields),)).checkpoints
    reason = "Order is stored by position as (item, price), but its field price has moved"

    with pytest.raises(ReplicaError) as raised:
        changed.restore(checkpoint)
    assert reason in str(raised.value)
    assert reason in changed.difference(changed.capture(), checkpoint)


@pytest.mark.parametrize("define", [named_tuple, frozen_with_slots])
@pytest.mark.parametrize("fields", [("item", "price", "discount"), ("article", "price")])
def test_a_field_that_is_stored_by_position_may_be_appended_or_renamed(
    define, fields: tuple[str, ...]
) -> None:
    changed = Process(types=(define(*fields),))
    changed.checkpoints.restore(process_with(define("item", "price")(1, 2)).checkpoints.create())

    assert changed.account.first[0].price == 2


def test_fields_may_move_in_a_type_without_stored_instances() -> None:
    process, changed = Process(types=(named_tuple("a", "b"),)), Process(types=(named_tuple("b", "a"),))
    process.apply("add", "first", 1)
    changed.checkpoints.restore(process.checkpoints.create())

    assert changed.account.first == [1]


def test_the_encoding_of_numbers_is_the_documented_one() -> None:
    assert [Codec().encode(number) for number in (7, -(1 << 63), 1 << 64)] == [
        b"7",
        b"-9223372036854775808",
        b'["int","10000000000000000"]',
    ]
