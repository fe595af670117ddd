"""When memory is so low that updates must wait, and how that ends."""

from __future__ import annotations

import pytest

from raftkv.errors import MemoryLow, Overloaded
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Delete, Put
from raftkv.service import resources
from raftkv.service.capacity import Capacity
from raftkv.service.exhaustion import PATIENCE_S, Exhaustion

MINIMUM = 64


def causes(*readings: int | None, minimum: int = MINIMUM, is_taking_snapshot: bool = False) -> list[str]:
    """The readings are `PATIENCE_S` apart."""
    exhaustion, found = Exhaustion(minimum), []
    for number, available in enumerate(readings):
        exhaustion.update(number * PATIENCE_S, available, is_taking_snapshot=is_taking_snapshot)
        found.append(exhaustion.cause)
    return found


def test_memory_is_exhausted_below_half_of_the_minimum() -> None:
    assert causes(1000, 32, 31, 32, None) == ["", "", "state", "", ""]
    assert causes(1000, 0, minimum=0) == ["", ""]


def test_updates_wait_for_as_long_as_a_snapshot_runs() -> None:
    assert causes(1000, 31, 31, 31, is_taking_snapshot=True) == ["", *["snapshot"] * 3]


def test_updates_resume_if_waiting_frees_nothing_until_the_last_eighth() -> None:
    assert causes(1000, 31, 31, 16, 15, 15, 8) == ["", "state", "", "", "state", "", ""]
    assert causes(1000, 7, 7, 7, 7, 7)[1:] == ["state"] * 5


def test_the_threshold_returns_once_memory_has() -> None:
    assert causes(1000, 31, 31, MINIMUM, 31)[2:] == ["", "", "state"]


def test_a_node_that_starts_nearly_full_accepts_updates() -> None:
    assert causes(20, 10, 9) == ["", "", "state"]


def test_only_deletes_fit_while_memory_is_exhausted() -> None:
    machine, capacity = Machine(), Capacity(memory_available_bytes_min=MINIMUM)
    machine.apply(1, 0, Put(b"a", b"1"))
    update, addition, delete = Put(b"a", b"2"), Put(b"b", b"1"), Delete(b"a")
    capacity.read(resources.Reading(memory_available=9))

    def fitting() -> list[int]:
        return [capacity.fits([each], machine, 0, each.size_bytes) for each in (update, addition, delete)]

    capacity.read_exhausted(["n2"])
    assert fitting() == [0, 0, 1]
    error = capacity.reject(update, machine)
    assert (type(error), "memory of n2" in str(error)) == (Overloaded, True)
    assert type(capacity.reject(addition, machine)) is MemoryLow
    capacity.read_exhausted([])
    assert fitting() == [1, 0, 1]


@pytest.mark.parametrize(("limit_mib", "expected_mib"), [(256, 0), (4096, 2048 - 300)])
def test_neither_other_programs_nor_the_nodes_own_limit_exhaust_memory(
    monkeypatch, tmp_path, limit_mib: int, expected_mib: int
) -> None:
    monkeypatch.setattr(resources, "memory_pools", lambda _: [resources.MemoryPool(limit_mib << 20, 0)])
    monkeypatch.setattr(resources, "memory_resident", lambda _: 300 << 20)
    assert resources.read(tmp_path, memory_bytes_max=256 << 20).memory_until_killed == expected_mib << 20


@pytest.mark.parametrize(("available_mib", "is_short", "cause"), [(200, False, ""), (7, True, "state")])
def test_a_raised_minimum_only_stops_growth_earlier(available_mib: int, is_short: bool, cause: str) -> None:
    minimum, available = 4 << 30, available_mib << 20
    capacity = Capacity(memory_available_bytes_min=minimum)
    capacity.read(resources.Reading(memory_available=available))
    assert capacity.fits([Put(b"a", b"1")], Machine(), 0, 1) == 0
    assert capacity.memory_is_short == is_short
    assert causes(minimum, available, minimum=minimum) == ["", cause]
