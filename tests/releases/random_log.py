"""Applies a random log of range operations, and prints everything that two members must agree on.

It uses internals, so the last release runs its own copy of this file. Both must draw the same commands.
Blocks and segments are tiny, so that a few dozen keys reach the code that works on whole blocks.

    python -m tests.releases.random_log FIRST_SEED END_SEED
"""

from __future__ import annotations

import hashlib
import random
import sys
from collections.abc import Iterator
from typing import get_args, get_type_hints

from msgspec.structs import replace

from raftkv.kv import operations as op
from raftkv.kv import table
from raftkv.kv.machine import Machine
from raftkv.kv.operations.get import Order
from raftkv.kv.operations.operation import ALL_KEYS
from raftkv.storage.snapshot.codec import decode_pages, encode_page

ENTRIES = 80
LEASES = (1, 2)
# The latest release has no "number", and both builds must draw the same log.
TARGETS = [each for each in get_args(get_type_hints(op.RangeCompare)["target"]) if each != "number"]
OPERATORS = get_args(get_type_hints(op.RangeCompare)["operator"])


class Commands:
    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.revision = 0
        self.plain_share = rng.choice((1, 0.95, 0.5))  # of the puts

    def command(self) -> op.Command:
        rng = self.rng
        command = rng.choice(
            (
                lambda: op.Transaction((), tuple(self.put() for _ in range(rng.randrange(40))), ()),
                self.transaction,
                self.transaction,
                self.put,
                lambda: rng.choice((self.delete_range(), op.DeletePrefix(self.key()[:1], self.limit()))),
                lambda: rng.choice(
                    (
                        op.GrantLease(1_000, rng.choice(LEASES)),
                        op.EndLease(rng.choice(LEASES)),
                        op.Compact(self.past()),
                    )
                ),
            )
        )()
        key = op.Idempotency(b"request%d" % rng.randrange(100), bytes(16))
        return replace(command, idempotency=key) if rng.random() < 0.2 else command

    def transaction(self) -> op.RangeTransaction:
        success, failure = (tuple(self.step() for _ in range(self.rng.randrange(6))) for _ in range(2))
        ranges = tuple(self.compare() for _ in range(self.rng.randrange(3)))
        return op.RangeTransaction((), success, failure, ranges=ranges)

    def step(self) -> op.Step:
        weights = {
            self.put: 8,
            self.get_range: 8,
            self.delete_range: 2,
            lambda: op.Delete(self.key()): 2,
            lambda: op.Increment(self.key(), 1): 1,  # It may fail, and roll the transaction back.
            self.transaction: 1,
        }
        return self.rng.choices(list(weights), list(weights.values()))[0]()

    def put(self) -> op.Put:
        key, value = self.key(), self.value()
        if self.rng.random() < self.plain_share:
            return op.Put(key, value)
        leased = op.LeasedPut(key, value, lease=self.rng.choice(LEASES))
        return self.rng.choice((op.Put(key, value, "a/b"), op.LeasedPut(key, value, ttl_ms=1_000), leased))

    def delete_range(self) -> op.DeleteRange:
        return op.DeleteRange(*self.range(), self.limit(), self.rng.random() < 0.3)

    def get_range(self) -> op.GetRange:
        rng = self.rng
        created, modified = (tuple(rng.choice((0, 0, 0, self.past())) for _ in range(2)) for _ in range(2))
        order, bytes_max = rng.choice(get_args(Order)), rng.choice((0, 10, 200, 1 << 20, 1 << 20))
        descending, keys_only = rng.random() < 0.5, rng.random() < 0.3
        return op.GetRange(
            *self.range(), self.limit(), bytes_max, order, descending, keys_only, created, modified
        )

    def compare(self) -> op.RangeCompare:
        rng = self.rng
        target, operator = rng.choice(TARGETS), rng.choice(OPERATORS)
        value = rng.choice((self.past(), self.past(), rng.randrange(4), rng.random() < 0.5, self.value()))
        return op.RangeCompare(*self.range(), target, operator, value)

    def key(self) -> bytes:
        return b"%02d" % self.rng.randrange(70)

    def value(self) -> bytes:
        return self.rng.choice((b"", b"1", b"2", b"text" * 5))

    def range(self) -> tuple[bytes, bytes | None]:
        return self.rng.choice((b"", self.key(), self.key())), self.rng.choice((None, self.key(), self.key()))

    def limit(self) -> int:
        return self.rng.choice((-1, 0, 1, 2, 3, 20, ALL_KEYS, ALL_KEYS))

    def past(self) -> int:
        return max(0, self.revision + 1 - self.rng.randrange(15))


def dump(machine: Machine) -> bytes:
    image = machine.image()
    return b"".join(map(encode_page, iter(lambda: image.next_page(7, 300) or None, None)))


def transcript(seed: int) -> Iterator[object]:
    rng = random.Random(seed)
    history = sys.modules[type(Machine().history).__module__]
    history.SEGMENT_CHANGES = rng.choice((2, 8, 30))
    machine, commands = Machine(), Commands(rng)
    window = rng.choice((20, 200, 10_000)), rng.choice((5_000, 1 << 20)), rng.choice((200, 10_000))
    begin = rng.choice((op.KeepHistory, op.BeginTerm, op.BeginTerm))
    machine.apply(1, 0, begin(*window, 0))
    for index in range(2, ENTRIES):
        original, before = machine, None
        if rng.random() < 0.2:
            before, machine = dump(machine), machine.copy()
        for _ in range(rng.randint(1, 3)):
            commands.revision = machine.revision
            yield machine.apply(index, 10 * index, commands.command())
        yield machine.state(), machine.bytes, machine.history.count, machine.history.bytes_kept
        assert before is None or before == dump(original)
        if rng.random() < 0.1:
            snapshot = dump(machine)
            yield hashlib.sha256(snapshot).hexdigest()
            machine = Machine.load(machine.state(), decode_pages(snapshot))


if __name__ == "__main__":
    table.BLOCK_KEYS_MAX, table._BLOCK_KEYS_HALF, table._BLOCK_KEYS_LOW, table._BLOCK_KEYS_LOADED = 6, 3, 2, 4
    for seed in range(*map(int, sys.argv[1:])):
        for line in transcript(seed):
            print(seed, line)
