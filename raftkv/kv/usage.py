"""Measures how many keys and bytes a prefix holds, and which of its folders hold the most. No I/O.

A key's size is its own length plus that of its value, wherever the value is. So it does not change when a
value moves to the backup store or back, and a client can work it out. Quotas count the same size.

A *folder* is a prefix that ends with a slash.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from heapq import heappush, heappushpop
from itertools import groupby
from typing import Final, Literal

from raftkv.kv.record import HEAD_BYTES, Key, Record, lease, may_have_flags, total_value_length, value_length
from raftkv.kv.table import Block, StoredBlock, Table

_SLASH: Final = b"/"

Measure = Literal["bytes", "keys"]


@dataclass(slots=True)
class Usage:
    """A number of keys and their size, or a change of both."""

    keys: int = 0
    bytes: int = 0

    def add(self, other: Usage) -> None:
        self.keys += other.keys
        self.bytes += other.bytes


def usage_of(keys: Collection[Key], records: Collection[Record]) -> Usage:
    """Measures these keys, mostly without a loop in Python."""
    return Usage(len(keys), sum(map(len, keys)) + total_value_length(records))


def usage_of_block(block: Block) -> Usage:
    """Measures a block, if possible from its stored totals. Unless a record has a lease or an offloaded value
    (`may_have_flags`), the block's `weight` is the total length of its content types."""
    if isinstance(block, StoredBlock) and not may_have_flags(block.weight):
        return Usage(len(block), block.size_bytes - HEAD_BYTES * len(block) - block.weight)
    return usage_of(block, block.values())


def leased_in(block: Block) -> Block:
    """Returns those items of a block that have a TTL or a lease."""
    if isinstance(block, StoredBlock) and not may_have_flags(block.weight):
        return {}
    return {key: stored for key, stored in block.items() if lease(stored)}


def usage_within(items: Table, start: Key, end: Key | None) -> Usage:
    usage = Usage()
    for block in items.blocks(start, end):
        usage.add(usage_of_block(block))
    return usage


class Breakdown:
    """Finds the `limit` largest folders that are up to `depth` levels below `prefix`, as `du` would.

    Pass it the blocks of the prefix in order, and then call `finish`. A folder's keys are consecutive, so
    only the folders around the current key are open. The memory does not grow with the number of folders.
    """

    def __init__(self, prefix: Key, *, depth: int, limit: int, by: Measure) -> None:
        self.total = Usage()  # complete after `finish`
        self.folders = 0  # including those that are not among the largest
        self._prefix = prefix
        self._depth = depth
        self._limit = limit
        self._by = by
        self._open = [(prefix, self.total)]  # Each lies within the one before it.
        # A heap. Of two equally large folders, the outer one ranks higher, so that no folder is listed
        # without its parent.
        self._largest: list[tuple[int, int, Key, Usage]] = []

    def add(self, block: Block) -> None:
        folder = self._only_folder_of(block)
        if folder is not None:
            self._count(folder, usage_of_block(block))
            return
        for folder, group in groupby(sorted(block), self._folder_of):
            sizes = [len(key) + value_length(block[key]) for key in group]
            self._count(folder, Usage(len(sizes), sum(sizes)))

    def finish(self) -> list[tuple[Key, Usage]]:
        """Returns the largest folders, the largest first."""
        while len(self._open) > 1:
            self._close()
        ranked = sorted(self._largest, key=lambda entry: (-entry[0], entry[2]))
        return [(folder, usage) for _, _, folder, usage in ranked]

    def _folder_of(self, key: Key) -> Key:
        """Returns the key's innermost folder within the depth, or the prefix if it has none."""
        rest = key[len(self._prefix) :].split(_SLASH, self._depth)[-1]
        return key[: len(key) - len(rest)]

    def _only_folder_of(self, block: Block) -> Key | None:
        """Returns the folder that all of the block's keys count towards, if there is one."""
        folder = self._folder_of(min(block))
        if not max(block).startswith(folder):
            return None
        is_deepest = folder.count(_SLASH, len(self._prefix)) == self._depth
        if is_deepest or b"".join(block).count(_SLASH) == folder.count(_SLASH) * len(block):
            return folder
        return None

    def _count(self, folder: Key, usage: Usage) -> None:
        while not folder.startswith(self._open[-1][0]):
            self._close()
        while (known := len(self._open[-1][0])) < len(folder):
            self._open.append((folder[: folder.index(_SLASH, known) + 1], Usage()))
        self._open[-1][1].add(usage)

    def _close(self) -> None:
        folder, usage = self._open.pop()
        self._open[-1][1].add(usage)
        self.folders += 1
        entry = (usage.bytes if self._by == "bytes" else usage.keys, -len(folder), folder, usage)
        if len(self._largest) < self._limit:
            heappush(self._largest, entry)
        else:
            heappushpop(self._largest, entry)
