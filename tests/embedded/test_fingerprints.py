"""Fingerprints are equal exactly if values are, in any process."""

from __future__ import annotations

import copy
import os
import subprocess
import sys
from collections import OrderedDict
from functools import cached_property

import pytest
from hypothesis import given, settings

from raftkv.objects.state.fingerprints import fingerprint
from tests.embedded.sample_values import PLAIN
from tests.support.seeds import sample

PROGRAM = """
from raftkv.objects.state.fingerprints import fingerprint

class Person:
    pass

people = [Person() for _ in range(30)]
for number, person in enumerate(people):
    person.tags, person.friends = {f"tag {n}" for n in range(number)}, set(people) - {person}
print(fingerprint([set(people), dict.fromkeys(people[-1].tags)]))
"""


@settings(max_examples=sample(25))
@given(PLAIN, PLAIN)
def test_only_equal_values_have_one_fingerprint(one: object, other: object) -> None:
    assert fingerprint(one) == fingerprint(copy.deepcopy(one))
    assert one == other or fingerprint(one) != fingerprint(other)


def test_order_counts_where_equality_counts_it() -> None:
    assert fingerprint({"a": 1, "b": 2}) == fingerprint({"b": 2, "a": 1})
    assert fingerprint(OrderedDict(a=1, b=2)) != fingerprint(OrderedDict(b=2, a=1))
    assert fingerprint([[[[1]]], [[[2]]]]) != fingerprint([[[[2]]], [[[1]]]])


@pytest.mark.slow
def test_sets_and_cycles_do_not_depend_on_the_hash_seed() -> None:
    outputs = {
        subprocess.check_output([sys.executable, "-c", PROGRAM], env={**os.environ, "PYTHONHASHSEED": seed})
        for seed in "12"
    }
    assert len(outputs) == 1


def test_the_order_of_a_list_counts_and_that_of_a_set_does_not() -> None:
    assert fingerprint([1, 2]) != fingerprint([2, 1])
    assert list({0, 8}) != list({8, 0}), "the two collide, so they keep the order of their insertion"
    assert fingerprint({0, 8}) == fingerprint({8, 0})


class Order:
    @cached_property
    def total(self) -> int:
        return 5


def test_reading_a_cached_property_changes_no_fingerprint() -> None:
    order = Order()

    assert order.total == 5
    assert fingerprint(order) == fingerprint(Order())
