"""Like `random_log`, for queues and their leases. The latest release runs its own copy."""

from __future__ import annotations

import hashlib
import random

from msgspec.structs import replace

from raftkv.kv import operations as op
from raftkv.kv import table
from raftkv.kv.machine import Machine
from raftkv.kv.operations import queues
from raftkv.kv.queues import number_of
from raftkv.storage.snapshot.codec import encode_page

SEEDS, ENTRIES = 15, 300
FOLDERS = (b"jobs", b"jobs", b"dead", b"taken", b"attempts")


def command(rng: random.Random, index: int, lease: int, token: int) -> op.Command:
    name = rng.choice((number_of(rng.randrange(60)), number_of(index), b"9", b"x"))
    key = rng.choice((b"q/last", b"q/%b/%b" % (rng.choice(FOLDERS), name)))
    weights = {
        queues.AddJob(b"q", b"job"): 5,
        queues.ClaimJob(b"q", 1_000, lease=rng.choice((index, index, lease))): 6,
        queues.CompleteJob(b"q", token, lease=lease): 2,
        queues.FailJob(b"q", token, b"error", 2, rng.choice((0, 200)), 1_000, lease=lease): 3,
        queues.ReleaseJob(b"q", token, lease=lease): 1,
        op.EndLease(lease): 1,
        op.LeasedPut(key, b"1", lease=lease): 1,
        op.LeasedPut(key, b"2", ttl_ms=1_000): 1,
        op.Delete(key): 1,
    }
    (chosen,) = rng.choices(list(weights), list(weights.values()))
    request = rng.choice((b"request%d", b"client/%d")) % max(1, index - rng.randrange(9))
    idempotency = op.Idempotency(request, rng.choice((b"a", b"b")) * 16)
    return replace(chosen, idempotency=idempotency) if rng.random() < 0.4 else chosen


def print_transcript(rng: random.Random) -> None:
    machine, claims = Machine(), [(1, 1)]
    machine.apply(1, 0, op.BeginTerm(rng.choice((20, 10_000)), 1 << 20, 10_000, 0))
    for index in range(2, ENTRIES):
        drawn = command(rng, index, *rng.choice(claims[-2:]))
        applied = machine.apply(index, 10 * index, drawn)
        print(applied, machine.state(), machine.bytes, machine.history.bytes_kept)
        if isinstance(drawn, queues.ClaimJob):
            claims.append((drawn.lease, machine.revision))
    image = machine.image()
    while page := image.next_page(100, 10_000):
        print(hashlib.sha256(encode_page(page)).hexdigest())


if __name__ == "__main__":
    table.BLOCK_KEYS_MAX, table._BLOCK_KEYS_HALF, table._BLOCK_KEYS_LOW, table._BLOCK_KEYS_LOADED = 6, 3, 2, 4
    for seed in range(SEEDS):
        print_transcript(random.Random(seed))
