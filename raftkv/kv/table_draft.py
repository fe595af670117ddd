"""The blocks of a table that is still being loaded from a snapshot."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

from raftkv.kv.collector import release
from raftkv.kv.table import Block, Table, append_sorted


class TableDraft:
    """Has the layout of a `Table`, but no views, no copies and no total size. So its owner may replace values
    directly in the blocks, which saves a call for each. Only `extend` may add keys."""

    def __init__(self) -> None:
        self._lows: list[bytes] = [b""]
        self._blocks: list[Block] = [{}]

    def __del__(self) -> None:
        """A load that was abandoned must not free millions of keys at once."""
        release(self._blocks, sum(map(len, self._blocks)))

    def extend(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Adds pairs after the last one. Raises ValueError if the keys don't ascend."""
        append_sorted(self._lows, self._blocks, keys, values)

    def locate_many(self, keys: Sequence[bytes]) -> list[Block]:
        """Returns the block in which each key belongs."""
        blocks, lows = self._blocks, self._lows
        return [blocks[bisect_right(lows, key) - 1] for key in keys]

    def move_to(self, table: Table, size_bytes: int) -> None:
        """Hands the pairs, which have this total size, to an empty table."""
        table.adopt(self._lows, self._blocks, size_bytes)
        self._lows, self._blocks = [b""], [{}]
