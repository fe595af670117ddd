"""Capacity: how much commands grow the state, which are rejected, and how the alarms clear."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.errors import DiskSpaceLow, MemoryLow, Overloaded, QuotaExceeded
from raftkv.kv.machine import Machine
from raftkv.kv.operations import (
    Append,
    Command,
    Delete,
    DeletePrefix,
    Get,
    Increment,
    Put,
    RangeTransaction,
    RevokeToken,
    Transaction,
)
from raftkv.kv.operations.increment import DIGITS_MAX
from raftkv.kv.operations.operation import Sizes
from raftkv.raft.disk_space.stages import RECLAIMING_S_MAX, Stage, Usage
from raftkv.raft.health.records import MemberRecord
from raftkv.raft.status import DiskHeadroom
from raftkv.service import resources
from raftkv.service.capacity import Capacity, is_dispensable
from raftkv.service.resources import Reading
from tests.support.seeds import sample
from tests.unit.kv.commands import Commands

MIB = 1 << 20


@dataclass
class FixedSpace:
    used_bytes: int = 0
    journal_bytes: int = 0
    followers_room_bytes: int | None = None

    def used_since_measured(self) -> int:
        return self.used_bytes

    def usage(self) -> Usage:
        return Usage(journal_bytes=self.journal_bytes)

    @property
    def others(self) -> FixedSpace:
        return self

    def expected_headroom_bytes(self, copies: int) -> int | None:
        return self.followers_room_bytes


def machine_with(**values: int) -> Machine:
    machine = Machine()
    for index, (key, size) in enumerate(values.items(), 1):
        machine.apply(index, 0, Put(key.encode(), b"v" * size))
    return machine


def growth(command: Command, machine: Machine) -> int:
    return command.growth(Sizes(machine))


def count_increments(command: Command) -> int:
    operations = (*command.success, *command.failure) if isinstance(command, Transaction) else (command,)
    return sum(isinstance(operation, Increment) for operation in operations)


@pytest.mark.slow
@settings(max_examples=sample(400))
@given(st.lists(Commands, max_size=20), Commands)
def test_estimated_growth_is_an_upper_bound(before: list[Command], command: Command) -> None:
    """The exception is the extra digit of an existing number, at most one per command."""
    machine = Machine()
    for index, earlier in enumerate(before, 1):
        machine.apply(index, index, earlier)
    estimate, bytes_before = growth(command, machine), machine.bytes
    machine.apply(len(before) + 1, len(before) + 1, command)
    assert machine.bytes - bytes_before <= max(estimate, 0) + DIGITS_MAX * count_increments(command)


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (Put(b"new", b"12345"), 8),
        (Put(b"new", b"12345", "text/plain"), 18),
        (Put(b"a", b"v" * 10), 0),
        (Put(b"a", b"v" * 7), -3),
        (Put(b"a", b"v" * 12), 2),
        (Append(b"a", b"12", 99), 2),
        (Append(b"new", b"12", 99), 5),
        (Increment(b"a", 1), 0),
        (Increment(b"new", 1), 23),
        (Delete(b"a"), -11),
        (Delete(b"new"), 0),
        (DeletePrefix(b"", 10), 0),
        (RevokeToken("x"), 0),
        (Transaction((), (Delete(b"a"), Put(b"c", b"v" * 10)), ()), 0),
        (Transaction((), (Put(b"c", b"v" * 10), Delete(b"a")), (Put(b"d", b"12"),)), 3),
        (Transaction((), (Get(b"a"), Put(b"a", b"v" * 20), Put(b"a", b"v")), ()), 0),
        (Transaction((), (Put(b"a", b"v" * 20), Put(b"a", b"v")), (Delete(b"a"),)), -9),
        (Transaction((), (Append(b"c", b"12", 9), Append(b"c", b"34", 9)), ()), 5),
    ],
)
def test_growth_is_estimated_per_command(command: Command, expected: int) -> None:
    assert growth(command, machine_with(a=10, b=10)) == expected


def test_nested_transaction_growth_starts_from_the_outer_state() -> None:
    """Otherwise a key deleted earlier would free its space twice."""
    nested = RangeTransaction((), (Put(b"a", b"v" * 10),), ())
    assert growth(Transaction((), (Delete(b"a"), nested, Put(b"c", b"v" * 10)), ()), machine_with(a=10)) == 11


def fits(capacity: Capacity, machine: Machine, *commands: Command, in_flight: int = 0) -> int:
    size = sum(len(getattr(command, "value", b"")) for command in commands)
    return capacity.fits(commands, machine, in_flight, size)


def test_quota_is_enforced_to_the_byte() -> None:
    machine = machine_with(a=10)
    capacity = Capacity(quota_bytes=20)
    assert fits(capacity, machine, Put(b"b", b"v" * 8)) == 1
    assert fits(capacity, machine, Put(b"b", b"v" * 9)) == 0
    assert fits(capacity, machine, Put(b"b", b"v" * 8), in_flight=1) == 0
    assert fits(capacity, machine, Put(b"b", b"v" * 3), Put(b"c", b"v" * 3), Put(b"d", b"v")) == 2
    error = capacity.reject(Put(b"b", b"v" * 9), machine)
    assert isinstance(error, QuotaExceeded)
    assert (error.limit, error.size, error.flag) == (20, 11, "--quota-bytes")


@settings(max_examples=sample(200))
@given(st.lists(Commands, max_size=60), st.integers(1, 60))
def test_admitted_writes_stay_within_the_quota(commands: list[Command], quota: int) -> None:
    """Writes run one at a time, so none is in flight. Numbers that get longer are the only exception."""
    machine, capacity = Machine(), Capacity(quota_bytes=quota)
    extra_digits = 0
    for index, command in enumerate(commands, 1):
        before = machine.bytes
        if fits(capacity, machine, command):
            machine.apply(index, index, command)
            extra_digits += DIGITS_MAX * count_increments(command)
            assert machine.bytes <= max(quota, before) + extra_digits
        else:
            assert growth(command, machine) > 0


def test_usage_can_be_reduced_when_over_quota() -> None:
    machine = machine_with(a=30, b=30)
    capacity = Capacity(quota_bytes=40)
    assert capacity.shortages(machine.bytes).keys() == {"quota"}
    assert fits(capacity, machine, Put(b"c", b"")) == 0
    for index, command in enumerate((Put(b"a", b"v" * 29), Delete(b"b"), DeletePrefix(b"zz", 1)), 9):
        assert fits(capacity, machine, command) == 1
        machine.apply(index, 0, command)
    assert not capacity.shortages(machine.bytes)
    assert fits(capacity, machine, Put(b"c", b"v")) == 1


@pytest.mark.parametrize(
    ("low", "kind", "flag"),
    [
        (Reading(disk_free=99, memory_available=MIB), DiskSpaceLow, "--disk-free-bytes-min"),
        (Reading(disk_free=MIB, memory_available=49), MemoryLow, "--memory-available-bytes-min"),
    ],
)
def test_a_resource_floor_rejects_growth_and_its_alarm_clears_automatically(
    low: Reading, kind: type[Exception], flag: str, caplog: pytest.LogCaptureFixture
) -> None:
    machine = machine_with(a=10)
    capacity = Capacity(disk_free_bytes_min=100, memory_available_bytes_min=50)
    assert not capacity.bounded
    capacity.read(low)
    capacity.read(low)
    assert capacity.bounded
    assert fits(capacity, machine, Put(b"b", b"v")) == 0
    assert fits(capacity, machine, Delete(b"a"), Put(b"a", b"v" * 10), Put(b"b", b"")) == 2
    error = capacity.reject(Put(b"b", b"v" * 9), machine)
    assert isinstance(error, kind)
    assert flag in str(error)
    assert f"until it has {112 if kind is DiskSpaceLow else 56} B:" in str(error)
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    capacity.read(Reading(disk_free=101, memory_available=51))
    assert capacity.bounded, "the alarm must not clear just above the floor"
    capacity.read(Reading(disk_free=113, memory_available=57))
    assert not capacity.bounded
    assert len(caplog.records) == 1  # the other is logged at INFO


@pytest.mark.parametrize(
    ("data_bytes", "resident", "available", "accepted"),
    [
        pytest.param(600, 905, 95, False, id="nothing deleted"),
        pytest.param(595, 905, 95, False, id="too little deleted"),
        pytest.param(300, 905, 95, True, id="deleted and still resident"),
        pytest.param(300, 980, 20, False, id="new values do not fit into the freed memory"),
        pytest.param(300, 605, 95, False, id="returned and taken by another process"),
    ],
)
def test_the_memory_of_deleted_keys_counts_as_available_while_it_is_resident(
    data_bytes: int, resident: int, available: int, accepted: bool
) -> None:
    capacity = Capacity(memory_available_bytes_min=100)
    capacity.read(Reading(memory_available=95, memory_resident=905), 600)
    capacity.read(Reading(memory_available=available, memory_resident=resident), data_bytes)

    assert fits(capacity, machine_with(), Put(b"k", b"v")) == accepted


@pytest.mark.parametrize(
    ("headroom", "followers_room_bytes", "accepted"),
    [
        pytest.param(DiskHeadroom(100 * MIB), None, "new, update, delete", id="enough"),
        pytest.param(DiskHeadroom(10 * MIB), None, "update, delete", id="low"),
        pytest.param(DiskHeadroom(MIB), None, "delete", id="the last megabytes"),
        pytest.param(DiskHeadroom(-MIB), None, "delete", id="no room for a snapshot"),
        pytest.param(DiskHeadroom(100 * MIB, inodes=9), None, "update, delete", id="few inodes"),
        pytest.param(DiskHeadroom(1 << 40), 10 * MIB, "update, delete", id="followers are low"),
        pytest.param(DiskHeadroom(1 << 40), MIB, "delete", id="followers are full"),
    ],
)
def test_the_room_after_the_next_snapshot_decides_what_is_accepted(
    headroom: DiskHeadroom, followers_room_bytes: int | None, accepted: str
) -> None:
    machine, capacity = machine_with(a=10), Capacity(disk_free_bytes_min=64 * MIB)
    space = FixedSpace(followers_room_bytes=followers_room_bytes)
    stage = Stage.AMPLE if followers_room_bytes is None else Stage.LOW
    capacity.read(Reading(disk_free=1 << 40, headroom=headroom, space=space, followers_stage=stage))
    writes: dict[str, Command] = {
        "new": Put(b"b", b"v"),
        "update": Put(b"a", b"v"),
        "delete": Transaction((), (Delete(b"a"),), (Get(b"a"),)),
    }
    assert capacity.bounded
    assert ", ".join(name for name, write in writes.items() if fits(capacity, machine, write)) == accepted
    assert ("disk" in capacity.shortages(0)) == ("new" not in accepted)
    assert bool(capacity.own_shortages(0)) == ("new" not in accepted and followers_room_bytes is None)


def test_writes_between_two_readings_count() -> None:
    machine, capacity = machine_with(), Capacity(disk_free_bytes_min=64 * MIB)
    space = FixedSpace()
    capacity.read(Reading(headroom=DiskHeadroom(100 * MIB), space=space))
    space.used_bytes = 37 * MIB
    assert fits(capacity, machine, Put(b"b", b"v")) == 0
    assert isinstance(capacity.reject(Put(b"b", b"v" * 9), machine), DiskSpaceLow)


def test_a_long_journal_delays_writes_and_raises_the_alarm_only_if_it_stays() -> None:
    machine, capacity, put = machine_with(), Capacity(disk_free_bytes_min=64 * MIB), Put(b"b", b"v")
    for now, error in ((100, Overloaded), (101, Overloaded), (100 + RECLAIMING_S_MAX, DiskSpaceLow)):
        capacity.read(
            Reading(headroom=DiskHeadroom(60 * MIB), space=FixedSpace(journal_bytes=50 * MIB), taken_at=now)
        )
        assert not fits(capacity, machine, put)
        assert type(capacity.reject(put, machine)) is error
        assert bool(capacity.shortages(0)) == (error is DiskSpaceLow)


@pytest.mark.parametrize(("value_mib", "error"), [(1, Overloaded), (3, DiskSpaceLow)])
def test_a_write_that_would_fit_alone_is_only_delayed(value_mib: int, error: type[Exception]) -> None:
    machine, capacity, put = machine_with(), Capacity(), Put(b"b", bytes(value_mib * MIB))
    capacity.read(Reading(headroom=DiskHeadroom(10 * MIB)))
    assert not fits(capacity, machine, put, in_flight=2 * MIB)
    assert type(capacity.reject(put, machine, 2 * MIB)) is error


@pytest.mark.parametrize(
    ("headroom", "memory", "needed"),
    [
        (DiskHeadroom(60 * MIB), 100, 92 * MIB),
        (DiskHeadroom(60 * MIB), 0, None),
        (DiskHeadroom(900 * MIB, inodes=1), 100, None),
    ],
)
def test_a_successor_needs_more_room_only_if_room_is_all_that_is_short(
    headroom: DiskHeadroom, memory: int, needed: int | None
) -> None:
    capacity = Capacity(disk_free_bytes_min=64 * MIB, memory_available_bytes_min=50)
    capacity.read(Reading(headroom=headroom, memory_available=memory))
    assert capacity.successor_headroom_bytes_min(0) == needed


def test_deleting_is_enough_on_a_volume_that_is_little_larger_than_the_minimum() -> None:
    capacity = Capacity(disk_free_bytes_min=64 * MIB)
    capacity.read(Reading(headroom=DiskHeadroom(63 * MIB)), 2 * MIB)
    capacity.read(Reading(headroom=DiskHeadroom(67 * MIB)), 0)
    assert not capacity.shortages(0)


@pytest.mark.parametrize(("reserved", "accepted"), [(50, True), (51, False)])
def test_reserved_memory_is_not_available_for_new_keys(reserved: int, accepted: bool) -> None:
    capacity = Capacity(memory_available_bytes_min=100)
    capacity.read(Reading(memory_available=150, memory_reserved=reserved))

    assert fits(capacity, machine_with(), Put(b"k", b"v")) == accepted


def test_memory_is_tight_well_before_writes_are_rejected() -> None:
    capacity = Capacity(memory_available_bytes_min=100)
    capacity.read(Reading(memory_available=1000))
    assert not capacity.memory_is_tight
    capacity.read(Reading(memory_available=300))
    assert capacity.memory_is_tight
    assert not capacity.bounded


def test_unreadable_measurements_reject_nothing() -> None:
    capacity = Capacity(disk_free_bytes_min=100, memory_available_bytes_min=50)
    capacity.read(Reading())
    assert not capacity.bounded


# --- Resource readings -----------------------------------------------------------------------------------


def write(root: Path, path: str, text: str) -> None:
    (root / path).parent.mkdir(parents=True, exist_ok=True)
    (root / path).write_text(text)


MEMINFO = "MemTotal: 8000 kB\nMemFree: 100 kB\nMemAvailable:    4000 kB\n"


def test_available_memory_of_the_system(tmp_path: Path) -> None:
    write(tmp_path, "proc/meminfo", MEMINFO)
    assert resources.memory_available(tmp_path) == 4000 * 1024
    assert resources.memory_available(tmp_path / "nothing") is None


def test_available_memory_under_the_tightest_cgroup_v2(tmp_path: Path) -> None:
    write(tmp_path, "proc/meminfo", MEMINFO)
    write(tmp_path, "proc/self/cgroup", "0::/a/b\n")
    write(tmp_path, "sys/fs/cgroup/a/memory.max", "1000000\n")
    write(tmp_path, "sys/fs/cgroup/a/memory.current", "900000\n")
    write(tmp_path, "sys/fs/cgroup/a/memory.stat", "anon 5\ninactive_file 50000\n")
    write(tmp_path, "sys/fs/cgroup/a/b/memory.max", "max\n")
    write(tmp_path, "sys/fs/cgroup/a/b/memory.current", "1\n")
    assert resources.memory_available(tmp_path) == 150_000


def test_available_memory_in_a_cgroup_namespace(tmp_path: Path) -> None:
    write(tmp_path, "proc/self/cgroup", "0::/\n")
    write(tmp_path, "sys/fs/cgroup/memory.max", "1000000\n")
    write(tmp_path, "sys/fs/cgroup/memory.current", "1000\n")
    assert resources.memory_available(tmp_path) == 999_000


def test_available_memory_under_cgroup_v1(tmp_path: Path) -> None:
    write(tmp_path, "proc/self/cgroup", "9:cpu,cpuacct:/x\n4:memory:/x\n0::/\n")
    write(tmp_path, "sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n")
    write(tmp_path, "sys/fs/cgroup/memory/memory.usage_in_bytes", "5\n")
    write(tmp_path, "sys/fs/cgroup/memory/x/memory.limit_in_bytes", "2000\n")
    write(tmp_path, "sys/fs/cgroup/memory/x/memory.usage_in_bytes", "1500\n")
    write(tmp_path, "sys/fs/cgroup/memory/x/memory.stat", "total_inactive_file 100\n")
    assert resources.memory_available(tmp_path) == 600


def test_tightest_cgroup_sets_the_limit(tmp_path: Path) -> None:
    """For example a systemd unit's MemoryMax, which is not at the root."""
    machine = resources.memory_limit(tmp_path)
    assert machine > 100_000_000
    write(tmp_path, "proc/self/cgroup", "0::/system.slice/raftkv.service\n")
    write(tmp_path, "sys/fs/cgroup/system.slice/memory.max", "max\n")
    assert resources.memory_limit(tmp_path) == machine
    write(tmp_path, "sys/fs/cgroup/system.slice/raftkv.service/memory.max", "90000000\n")
    assert resources.memory_limit(tmp_path) == 90_000_000


def test_available_memory_under_the_process_limit(tmp_path: Path) -> None:
    write(tmp_path, "proc/meminfo", "MemAvailable: 1000000 kB\n")
    write(tmp_path, "proc/self/statm", "9999 100 0 0 0 0 0\n")
    used = 100 * os.sysconf("SC_PAGE_SIZE")
    for limit, available in ((0, 1_024_000_000), (used + 5000, 5000), (used - 1, 0)):
        assert resources.read(tmp_path, tmp_path, memory_bytes_max=limit).memory_available == available


def test_measurements_work_on_this_machine(tmp_path: Path) -> None:
    readings = resources.read(tmp_path)
    assert readings.disk_free
    assert readings.memory_available
    assert readings.memory_resident
    assert resources.disk_free(tmp_path / "nothing") is None


@pytest.mark.parametrize("quota_bytes", [0, MIB])
def test_a_leader_stops_for_the_voter_with_the_least_memory(quota_bytes: int) -> None:
    machine, capacity = machine_with(a=100), Capacity(quota_bytes=quota_bytes)
    capacity.read_voter(MemberRecord("n2", data_bytes_max=machine.bytes + 50), machine.bytes)
    assert capacity.bounded
    assert fits(capacity, machine, Put(b"b", b"v"), Put(b"c", b"v" * 50)) == 1
    error = capacity.reject(Put(b"c", b"v" * 50), machine)
    assert (type(error), "add memory to n2" in str(error)) == (MemoryLow, True)
    assert not capacity.shortages(machine.bytes)

    capacity.read_voter(MemberRecord("n2", data_bytes_max=0), machine.bytes)
    assert fits(capacity, machine, Put(b"a", b"v" * 100), Delete(b"a"), Put(b"b", b"")) == 2
    assert "the memory of n2 is low" in capacity.shortages(machine.bytes)["memory"]
    assert not capacity.own_shortages(machine.bytes), "another leader would have to stop as well"
    assert capacity.memory_is_low, "values must move to the store"

    capacity.read_voter(None, machine.bytes)
    assert (capacity.shortages(machine.bytes), capacity.memory_is_low) == ({}, False)


def test_equal_members_are_stopped_by_the_quota_alone() -> None:
    machine = machine_with(a=100)
    capacity = Capacity(quota_bytes=machine.bytes)
    capacity.read_voter(MemberRecord("n2", data_bytes_max=machine.bytes), machine.bytes)
    assert isinstance(capacity.reject(Put(b"b", b"v"), machine), QuotaExceeded)
    assert (list(capacity.shortages(machine.bytes)), capacity.memory_is_low) == (["quota"], False)


@pytest.mark.parametrize(
    ("available", "has_limit", "expected"),
    [(None, False, None), (99, False, 0), (100, False, 80), (1000, False, 980), (1000, True, 500)],
)
def test_a_node_says_how_much_data_it_holds(available: int | None, has_limit: bool, expected: int) -> None:
    capacity = Capacity(quota_bytes=500, memory_available_bytes_min=100, quota_guards_memory=has_limit)
    capacity.read(Reading(memory_available=available))
    assert capacity.data_bytes_max(state_bytes=30) == expected


@pytest.mark.parametrize(
    "stat",
    [
        "file 900\nshmem 300\nfile_mapped 50\ninactive_file 100\nactive_file 500\n",
        "active_file 1\ntotal_mapped_file 50\ntotal_inactive_file 100\ntotal_active_file 500\n",
    ],
    ids=["v2", "v1"],
)
def test_active_page_cache_is_free_but_code_and_tmpfs_are_not(tmp_path: Path, stat: str) -> None:
    write(tmp_path, "sys/fs/cgroup/memory.max", "1000\n")
    write(tmp_path, "sys/fs/cgroup/memory.current", "1000\n")
    write(tmp_path, "sys/fs/cgroup/memory.stat", stat)
    assert resources.memory_available(tmp_path) == 550


@pytest.mark.parametrize("shared", ["machine", "cgroup"])
@pytest.mark.parametrize(
    ("resident_mib", "limit_mib", "others", "grows"),
    [
        (100, 0, [{}, {}], True),
        (100, 256, [{}, {}], True),
        (100, 0, [{}, {"responds": False}], True),
        (100, 0, [{}, {"unfit": ("no_room",)}], False),
        (100, 0, [{}, {"is_voter": False}], False),
        (100, 0, [], False),
        (250, 256, [{}, {}], False),
        (3000, 0, [{}, {}], False),
    ],
)
def test_a_neighbour_stops_growth_only_if_no_majority_has_room(
    tmp_path: Path, shared: str, resident_mib: int, limit_mib: int, others: list[dict[str, Any]], grows: bool
) -> None:
    if shared == "machine":
        write(tmp_path, "proc/meminfo", "MemTotal: 4194304 kB\nMemAvailable: 0 kB\n")
    else:
        write(tmp_path, "sys/fs/cgroup/memory.max", f"{4096 * MIB}\n")
        write(tmp_path, "sys/fs/cgroup/memory.current", f"{4096 * MIB}\n")
    write(tmp_path, "proc/self/statm", f"0 {resident_mib * MIB // os.sysconf('SC_PAGE_SIZE')}\n")
    records = [MemberRecord(f"n{number}", **fields) for number, fields in enumerate([{}, *others])]
    machine, capacity = machine_with(a=100), Capacity(memory_available_bytes_min=64 * MIB)
    capacity.read(resources.read(tmp_path, tmp_path, memory_bytes_max=limit_mib * MIB))
    capacity.read_majority(is_dispensable=is_dispensable("n0", records))
    assert fits(capacity, machine, Put(b"b", b"v")) == grows, "as the leader"
    assert bool(capacity.data_bytes_max(machine.bytes)) == grows, "as a follower"
    assert ("other programs" in capacity.own_shortages(machine.bytes)["memory"]) == (resident_mib == 100)
