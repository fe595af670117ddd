"""Checks a state machine's running totals against its contents."""

from __future__ import annotations

from raftkv.kv import record
from raftkv.kv.claims import prefix_of
from raftkv.kv.machine import Machine
from raftkv.kv.operations import (
    Adopt,
    BeginTerm,
    Command,
    Put,
)
from raftkv.kv.operations.operation import ALL_KEYS
from raftkv.kv.prefixes import prefix_end
from raftkv.kv.usage import Usage
from raftkv.model import Result


def apply(machine: Machine, command: Command) -> Result:
    result = machine.apply(machine.applied_index + 1, 0, command).result
    machine.seal()
    return result


def started(*, hashes_ranges: bool = True, keys: int = 0, changes: int = 10_000) -> Machine:
    machine = Machine()
    announced = "cluster" if hashes_ranges else ""
    apply(machine, BeginTerm(changes, 1 << 30, 1 << 30, 0, hashes_ranges_in=announced))
    apply(machine, Adopt("cluster", 0))
    for number in range(keys):
        apply(machine, Put(b"k%03d" % number, b"value", "text/plain"))
    return machine


def check_totals(machine: Machine) -> None:
    for block in machine.items._blocks:
        assert block.size_bytes == sum(len(key) + len(stored) for key, stored in block.items())
        assert block.weight == sum(record.unpack_head(stored)[3] for stored in block.values())
    for prefix, account in machine.quotas.accounts.items():
        keys, records, _ = machine.items.read(prefix, prefix_end(prefix), ALL_KEYS)
        assert account.used == Usage(len(keys), sum(map(len, keys)) + sum(map(record.value_length, records)))
    leased = [(item.lease, item.key) for item in machine.scan(b"", None, ALL_KEYS) if item.lease]
    assert sorted(leased) == [
        (each.id, key) for each in machine.leases for key in machine.leases.keys_of(each.id)
    ]


def assert_totals(machine: Machine) -> None:
    """What commands maintain step by step equals a count of the keys."""
    machine.seal()
    items = machine.scan(b"", None, machine.keys)
    for prefix, account in machine.quotas.accounts.items():
        sizes = [len(item.key) + item.size for item in items if item.key.startswith(prefix)]
        assert account.used == Usage(len(sizes), sum(sizes))
    attached = [(lease.id, key) for lease in machine.leases for key in machine.leases.keys_of(lease.id)]
    assert attached == sorted((item.lease, item.key) for item in items if item.lease)
    claims = [item for item in items if item.lease and item.key.endswith(b"/%x" % item.lease)]
    by_lock = sorted((prefix_of(item.key), item.create_revision, item.key) for item in claims)
    assert machine.claims._rows.read(b"", None, ALL_KEYS).values == [key for *_, key in by_lock]
    assert machine.objects.live_bytes == sum(item.size for item in items if item.reference)
    assert machine.objects.large_count == sum(item.reference.large for item in items if item.reference)
