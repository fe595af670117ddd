"""What verifies and reads the copies of an object of values."""

from __future__ import annotations

import hashlib
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.backup.tiered.copying import Digests, copy_values, lost_keys, read_pieces, verify_values
from raftkv.backup.tiered.objects import PART_BYTES, Copies, Objects
from raftkv.errors import ValueLost
from raftkv.kv import record
from raftkv.kv.machine import Machine
from raftkv.kv.objects import StoredObject
from raftkv.model import Reference
from tests.sim.bucket import MemoryBucket
from tests.unit.backup.tiered.damage import damage
from tests.unit.snapshot_samples import CLUSTER


def objects_with(sizes: dict[int, int]) -> Objects:
    objects = Objects(MemoryBucket(), CLUSTER)
    for number, size in sizes.items():
        objects.write(number, random.Random(number).randbytes(size))
    return objects


def test_a_read_falls_back_to_another_copy_and_reports_the_damage() -> None:
    store, mirror, reported = objects_with({1: 100, 2: 100}), objects_with({1: 100}), []
    damage(store, 1)
    damage(store, 2)
    copies = Copies(store.bucket, CLUSTER, lambda: [mirror.bucket], reported.append)

    assert copies.read(1, 0, 100) == random.Random(1).randbytes(100)
    with pytest.raises(ValueLost, match="wrong checksum"):
        copies.read(2, 0, 100)
    assert [error.number for error in reported] == [1, 2]


def machine_with(value: bytes) -> tuple[Machine, Reference]:
    """Returns a state whose key `k` refers to object 1."""
    machine, reference = Machine(), Reference(1, 0, len(value), hashlib.sha256(value).digest(), large=True)
    head = record.pack(2, 2, 1, "text/plain", b"", 0)
    machine.items.set(b"k", record.with_reference(head, reference))
    machine.objects.set(StoredObject(1, "live", len(value), len(value), large=True))
    return machine, reference


def test_another_keys_bytes_with_valid_checksums_are_never_taken_for_the_value() -> None:
    size = PART_BYTES + 100
    machine, reference = machine_with(bytes(size))
    store = objects_with({1: size})

    lost = verify_values(machine, store)

    assert "SHA-256" in str(lost[1])
    assert list(lost_keys(machine, store, lost)) == [b"k"]
    assert copy_values(machine, store, objects_with({}), lambda *_: None).keys() == {1}
    pieces = read_pieces(store, reference)
    next(pieces)
    with pytest.raises(ValueLost):
        next(pieces)


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(1, 9)), min_size=1), st.integers(1, 12), st.data())
def test_digests_find_a_changed_byte_exactly_if_a_value_has_it(spans, piece_bytes, data) -> None:
    content, records, used = bytearray(), [], set()
    for gap, length in spans:
        content += bytes(gap)
        value = random.Random(len(content)).randbytes(length)
        reference = Reference(1, len(content), length, hashlib.sha256(value).digest())
        records.append(record.with_reference(record.pack(2, 2, 1, "text/plain", b"", 0), reference))
        used.update(range(len(content), len(content) + length))
        content += value
    changed = data.draw(st.integers(0, len(content) - 1))
    content[changed] ^= 1

    digests = Digests(reversed(records))
    for at in range(0, len(content), piece_bytes):
        digests.update(bytes(content[at : at + piece_bytes]))

    assert digests.match == (changed not in used)
