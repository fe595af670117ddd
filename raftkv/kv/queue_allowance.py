"""Lets queues exceed a limit on the data by a few small keys, so that they can be drained.

Claiming a job creates keys before completing it deletes any. If those keys don't fit, they are *borrowed*
from an allowance. Each prefix with a quota has one for its queues, and all other queues share that of the
empty prefix. It covers every limit, including low disk space, so one team can't use up another's.

The allowance can't be used to store data:

- Only a job's claim, its lock and its attempt count are borrowed, and the state machine chooses their values.
- A key counts as borrowed for as long as it exists, even if its job or its lease is taken away.
- Deleting or shrinking a borrowed key makes no space for the other writes of a transaction.

The longer a write's keys may exist, the smaller the share of the allowance that it may use. So there is
always space to run jobs, however many have failed.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from raftkv.kv import record
from raftkv.kv.record import Key, Record
from raftkv.kv.table import Table

ALLOWANCE_KEYS: Final = 256
# Attempt counts and backoffs may use this many, which leaves enough to claim a job with the longest keys.
RETRY_KEYS: Final = 180
DEAD_LETTER_KEYS: Final = 64  # The attempt count of a dead letter stays until somebody deletes it.
KEY_BYTES: Final = 128  # A longer key counts as several, which bounds the allowance in bytes too.
CURSORS_MAX: Final = 64


class Allowance(msgspec.Struct, frozen=True, array_like=True):
    """What the queues under one prefix have borrowed. Copies of a machine share it, so it never changes.

    `borrowed` has the create revision of each key, and may include keys that have been deleted since.
    `cursors` has, for each queue, the number of the last job whose attempt could not be counted. Such a job
    never becomes a dead letter, so the next claim continues after it instead of trying it forever.
    """

    # Allowances are stored in the table of quotas, and begin with the two fields of a quota's row.
    reserved_1: None = None
    reserved_2: None = None
    borrowed: dict[Key, int] = {}
    cursors: dict[bytes, bytes] = {}

    def has_lent(self, key: Key, stored: Record | None) -> bool:
        return stored is not None and self.borrowed.get(key) == record.create_revision(stored)

    def outstanding(self, items: Table) -> dict[Key, int]:
        """Returns the part of `borrowed` that still exists."""
        return {key: created for key, created in self.borrowed.items() if self.has_lent(key, items.get(key))}

    def with_cursor(self, queue: bytes, number: bytes) -> Allowance:
        others = [each for each in self.cursors.items() if each[0] != queue]
        return Allowance(borrowed=self.borrowed, cursors=dict([*others, (queue, number)][-CURSORS_MAX:]))


UNUSED: Final = Allowance()


def size_in_keys(keys: Iterable[Key]) -> int:
    return sum(-(-len(key) // KEY_BYTES) for key in keys)
