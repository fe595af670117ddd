"""The restricted token's permissions, and the data that both clusters start with."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import cycle
from random import Random

from raftkv.api.pipeline.time_slices import RANGE_KEYS_LONG
from raftkv.kv.operations import Command, Delete, GrantLease, LeasedPut, Put, Transaction
from raftkv.kv.queues import JobKeys, number_of
from raftkv.kv.tokens import Permission
from raftkv.service.kv_service import LONG_BYTES

# These name locks, queues and folders. The other teams' keys lie on both sides of `shop/`, and next to it.
NAMES = (b"hr", b"hr/l", b"shop", b"shop/l", b"shop/q", b"shop/x", b"shopping")
KEYS = (b"shop.", b"shop0", *(name + end for name in NAMES for end in (b"", b"/", b"/a", b"/m", b"/\xff")))
OWN_LEASES, FOREIGN_LEASES = (0xA1, 0xA2), (0xB1, 0xB2)
TTL_MS = 86_400_000
OFFLOADED_BYTES, LARGE_BYTES = 2_000, 3_000  # `Cluster` moves values of exactly these sizes to the store.


@dataclass(frozen=True)
class Team:
    """A token's grants and the ranges of its role. It decides access without the code under test."""

    grants: tuple[tuple[str, bytes], ...] = ()
    ranges: tuple[Permission, ...] = ()

    def may(self, role: str, key: bytes) -> bool:
        return any(kind in (role, "admin") and key.startswith(prefix) for kind, prefix in self.grants) or any(
            key == each.key or each.key <= key < each.range_end for each in self.ranges
        )

    def knows(self, key: bytes) -> bool:
        return self.may("read", key) or self.may("write", key)


_SINGLE_KEYS = tuple(
    Permission(key, b"", True, True) for key in (b"shop/", b"shop/a", b"shop/l/", b"shop/q/")
)
TEAMS = {
    "prefix": Team((("read", b"shop/"), ("write", b"shop/"))),
    "administrator": Team((("admin", b"shop/"),)),
    "read-only": Team((("read", b"shop/"),)),
    "write-only": Team((("write", b"shop/"),)),
    "range": Team(ranges=(Permission(b"shop/a", b"shop/x/b", True, True),)),
    "single-keys": Team(ranges=_SINGLE_KEYS),
    "reader-with-single-keys": Team((("read", b"shop/"),), _SINGLE_KEYS),
}


def value_of(key: bytes, size: int = 0, filler: bytes = b".") -> bytes:
    """Returns a value that names its key, so that a response shows which keys were read."""
    return (b"(of %b)" % key.hex().encode() + filler).ljust(size, filler)


def keys_shown(text: str) -> set[bytes]:
    return set(map(bytes.fromhex, re.findall(r"\(of ([0-9a-f]+)\)", text)))


def initial_writes(team: Team, seed: int, *, is_busy: bool) -> Iterator[Command]:
    """Yields the writes of all teams. Both clusters get the same number, because revisions are shared.

    In the busy cluster, the other teams have most keys. In the other, they have few, with other contents.
    """
    shared, private = Random(seed), Random(f"{seed} {is_busy}")
    filler = b"x" if is_busy else b"y"
    sizes = cycle((0, OFFLOADED_BYTES, LARGE_BYTES, LONG_BYTES + 1))
    for lease in OWN_LEASES:
        yield GrantLease(TTL_MS, lease)
    for lease in FOREIGN_LEASES:
        yield GrantLease(TTL_MS * (2 + is_busy), lease)
        yield LeasedPut(b"web/private%x" % lease, filler, lease=lease)
    count = RANGE_KEYS_LONG + 1 if is_busy else 1
    yield Transaction((), tuple(Put(b"hr/private%d" % number, filler) for number in range(count)), ())

    def put(random: Random, key: bytes, leases: tuple[int, ...], sizes: tuple[int, ...]) -> Put:
        value = value_of(key, random.choice(sizes), b"." if team.may("read", key) else filler)
        if claimed := [lease for lease in leases if key.endswith(b"/%x" % lease)]:
            return LeasedPut(key, value, lease=claimed[0])
        if b"/taken/" in key:
            return LeasedPut(key, value, lease=leases[0])
        expiry = random.choice(({}, {}, {}, {"ttl_ms": TTL_MS}, {"lease": leases[1]}))
        return LeasedPut(key, value, **expiry) if expiry else Put(key, value)

    claims = [b"%b/%x" % (name, lease) for name in NAMES for lease in (OWN_LEASES[0], FOREIGN_LEASES[0])]
    queued = [JobKeys(name, number_of(job)).job for name in NAMES for job in (1, 2, 3)]
    for running in (JobKeys(name, number_of(1)) for name in NAMES):
        queued += [running.claim, running.fence(OWN_LEASES[0]), running.fence(FOREIGN_LEASES[0])]
    keys = [*KEYS, *claims, *queued] * 2
    for key in shared.sample(keys, len(keys)):
        if team.knows(key):
            if shared.random() < 0.6:
                yield put(shared, key, OWN_LEASES, (0, 0, 100, OFFLOADED_BYTES))
        elif private.random() < (0.9 if is_busy else 0.2):
            # Whatever the seed, each size occurs in the busy cluster.
            yield put(private, key, FOREIGN_LEASES, (next(sizes),) if is_busy else (0, 100))
        else:  # The put uses up the revision even if there is nothing to delete.
            yield Transaction((), (Delete(key), Put(b"web/private", filler)), ())
