"""Reads a range in key order from unordered blocks, up to a number of pairs and bytes.

A range is read in *slices*, each of which lies within one block, so no step sorts more than a block.
A table and its views (`table.py`) differ only in where their slices come from.
"""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Callable
from itertools import accumulate
from operator import add
from typing import NamedTuple

import msgspec

Block = dict[bytes, bytes]

# Returns what a value counts towards a limit on bytes, in addition to its own length.
ExtraBytes = Callable[[bytes], int]


class BlockSlice(msgspec.Struct, frozen=True, gc=False):
    """The pairs of `block` in [start, end). An `end` of None is unbounded."""

    block: Block
    start: bytes
    end: bytes | None
    is_whole: bool  # The block has no other keys, so it needs no filtering.

    def sorted_keys(self) -> list[bytes]:
        return sorted(self.block if self.is_whole else keys_within(self.block, self.start, self.end))


class Pairs(NamedTuple):
    """The result of a read, in key order."""

    keys: list[bytes]
    values: list[bytes]
    next_start: bytes | None  # where the next read continues, or None if this one found the range's end


def read_pairs(
    first_slice: Callable[[bytes, bytes | None], BlockSlice],
    start: bytes,
    end: bytes | None,
    *,
    count: int,
    bytes_max: int | None,
    extra_bytes: ExtraBytes | None,
) -> Pairs:
    """Reads from [start, end) until it has `count` pairs, or the pair that reaches `bytes_max`.

    `first_slice` is given the rest of the range, and returns the slice with which that begins.
    """
    keys: list[bytes] = []
    values: list[bytes] = []
    bytes_left = sys.maxsize if bytes_max is None else max(bytes_max, 1)  # Every read makes progress.
    next_start: bytes | None = start
    while next_start is not None and len(keys) < count and bytes_left > 0:
        if end is not None and next_start >= end:
            return Pairs(keys, values, None)
        block_slice = first_slice(next_start, end)
        new_keys = block_slice.sorted_keys()
        available = len(new_keys)
        del new_keys[count - len(keys) :]
        new_values = list(map(block_slice.block.__getitem__, new_keys))
        if bytes_max is not None:
            bytes_left -= _truncate(new_keys, new_values, bytes_left, extra_bytes)
        keys += new_keys
        values += new_values
        # Appending a zero byte gives the lowest key above the last one.
        next_start = block_slice.end if len(new_keys) == available else keys[-1] + b"\0"
    return Pairs(keys, values, next_start)


def read_pairs_backward(
    last_slice: Callable[[bytes, bytes | None], BlockSlice],
    start: bytes,
    end: bytes | None,
    *,
    count: int,
    bytes_max: int | None,
    extra_bytes: ExtraBytes | None,
) -> tuple[list[bytes], list[bytes]]:
    """Like `read_pairs`, from the highest key down. The next read ends at the last key of this one."""
    keys: list[bytes] = []
    values: list[bytes] = []
    bytes_left = sys.maxsize if bytes_max is None else max(bytes_max, 1)
    while (end is None or start < end) and len(keys) < count and bytes_left > 0:
        block_slice = last_slice(start, end)
        new_keys = block_slice.sorted_keys()[::-1][: count - len(keys)]
        new_values = list(map(block_slice.block.__getitem__, new_keys))
        if bytes_max is not None:
            bytes_left -= _truncate(new_keys, new_values, bytes_left, extra_bytes)
        keys += new_keys
        values += new_values
        end = block_slice.start
    return keys, values


def _truncate(keys: list[bytes], values: list[bytes], bytes_left: int, extra_bytes: ExtraBytes | None) -> int:
    """Removes the pairs after the one that fills `bytes_left`. Returns the size of those that remain."""
    if extra_bytes is None:  # Most slices fit, which is cheaper to see than where one must be cut.
        size = sum(map(len, keys)) + sum(map(len, values))
        if size <= bytes_left:
            return size
    sizes = map(add, map(len, keys), map(len, values))
    if extra_bytes is not None:
        sizes = map(add, sizes, map(extra_bytes, values))
    totals: list[int] = list(accumulate(sizes, initial=0))  # at n, the size of the first n pairs
    count = bisect_left(totals, bytes_left, hi=len(keys))
    del keys[count:], values[count:]
    return totals[count]


def keys_within(block: Block, start: bytes, end: bytes | None) -> list[bytes]:
    """Returns the block's keys in [start, end), unsorted."""
    if end is None:
        return [key for key in block if key >= start]
    return [key for key in block if start <= key < end]
