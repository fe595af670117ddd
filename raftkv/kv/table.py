"""An ordered table from bytes to bytes. A read or write of one key stays short, even among millions.

The table is a list of *blocks*. Each block is a dict of at most 340 neighboring keys. A second list has the
lowest possible key of each block: block i holds the keys k with `lows[i] <= k < lows[i + 1]`. A lookup finds
the block by bisection and then searches one dict. Keys within a block are unordered, so range reads sort the
block.

    lows     b""        b"fig"       b"pear"
    blocks   {…}        {…}          {…}

Invariants: `lows[0]` is empty; `lows` ascends; no block is empty, unless it is the only one.

Why not one dict and a sorted list of keys? Growing a dict of a million keys moves all of them at once, which
takes tens of milliseconds. And every full garbage collection walks through a list of keys. The blocks are
hidden from the collector (`collector.untracked`), so here it walks only through the two lists, about 5,000
pointers for a million keys. 340 keys fill a dict of 512 slots without growing it, and 170 one of 256, so
halving a block wastes nothing.

Each block keeps the totals of its pairs, so a range can be measured or deleted without touching its keys.
Even taking the length of a key costs a cache miss, and five million of those take over a second.

A `TableView` shows the table as it was when the view was taken. Before a change the table notifies its open
views, and they keep the old values that they still need.

Range reads go block by block (`block_slices.py`).

A copy shares its blocks with the original, and each side copies a shared block before it changes it. So a
copy costs a pointer for each block, and another thread may use it while the original goes on changing.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from operator import lt
from typing import NamedTuple
from weakref import WeakSet

from raftkv.kv.block_slices import (
    Block,
    BlockSlice,
    ExtraBytes,
    Pairs,
    keys_within,
    read_pairs,
    read_pairs_backward,
)
from raftkv.kv.collector import release, untracked

__all__ = ["Block", "StoredBlock", "Table", "TableView", "Weights", "append_sorted", "new_block"]

BLOCK_KEYS_MAX = 340
_BLOCK_KEYS_HALF = BLOCK_KEYS_MAX // 2  # A merged block stays within this, so it is not split again soon.
_BLOCK_KEYS_LOW = BLOCK_KEYS_MAX // 4  # Below this, a deletion tries to merge the block with a neighbour.
_BLOCK_KEYS_LOADED = BLOCK_KEYS_MAX * 3 // 4  # space for some inserts before the first split

_ABSENT = b""  # in place of a value: there is no such key


class StoredBlock(dict[bytes, bytes]):
    """A block with its totals. A plain `Block` may also be a part of one that a reader has selected."""

    __slots__ = ("size_bytes", "weight")

    size_bytes: int  # the lengths of its keys and values
    weight: int  # the sum of its values' `Weights`, or 0 in a table without any


class Weights(NamedTuple):
    """Derives a number from each value, which the table sums up for each block."""

    of_one: Callable[[bytes], int]
    of_all: Callable[[Collection[bytes]], int]  # the sum of `of_one`, but faster


class Table:
    """A sorted map with range reads, point-in-time views and cheap copies.

    Callers never store an empty value. That leaves it free to mean "no such key" in two places: the list of
    changes, and the private table in which a view keeps old values.

    A range [start, end) has no upper bound if `end` is None. A table belongs to one thread at a time. Its
    public attributes are read only.
    """

    __slots__ = (
        "__weakref__",
        "_blocks",
        "_changes",
        "_family",
        "_lows",
        "_shared",
        "_views",
        "_weights",
        "bytes",
        "count",
        "extra_bytes",
    )

    def __init__(
        self,
        changes: list[bytes] | None = None,
        *,
        extra_bytes: ExtraBytes | None = None,
        weights: Weights | None = None,
    ) -> None:
        """Each change is also appended to `changes` as the key and its new value, which is empty for a
        deletion. Their order does not depend on the layout of the blocks.
        """
        self._changes = changes
        self._weights = weights
        self._lows: list[bytes] = [b""]
        self._blocks = [new_block()]
        # The `id` of every block that another table may hold. A stale id only causes a needless copy.
        self._shared: set[int] = set()
        # The living tables that may share blocks, including this one. If it is None, `_shared` is empty.
        self._family: WeakSet[Table] | None = None
        self._views: list[TableView] = []  # the open ones, which must hear of each change before it is made
        self.count = 0  # the number of keys
        self.bytes = 0  # lengths of all keys and values
        self.extra_bytes = extra_bytes  # Without it, a value counts only its length towards a read's limit.

    def __del__(self) -> None:
        """Leaves the freeing of a large table to a thread. Its last owner is often on the event loop, such as
        the reader of a past revision, and would block the loop otherwise."""
        release(self._blocks, self.count)

    def set_extra_bytes(self, extra_bytes: ExtraBytes) -> None:
        """Makes later reads count more than a value's length, for values that refer to larger ones.

        That costs a call for each value, so the owner turns it on only once such values can occur.
        """
        self.extra_bytes = extra_bytes

    def get(self, key: bytes) -> bytes | None:
        return self._blocks[bisect_right(self._lows, key) - 1].get(key)

    def locate(self, key: bytes) -> StoredBlock:
        """Returns the block for `key`. It is valid for `store` only until the next change."""
        return self._blocks[bisect_right(self._lows, key) - 1]

    def store(self, block: StoredBlock, key: bytes, old: bytes | None, new: bytes) -> None:
        """Writes `key` into `block = locate(key)`, where `old = block.get(key)`.

        A write has to read the old value first, so this saves it the second search that `set` would make.
        """
        if self._views:
            for view in self._views:
                view.keep_old(key, old)
        if self._shared and id(block) in self._shared:
            block = self._unshare(key)
        if old is not None:
            growth = len(new) - len(old)
        else:
            if len(block) >= BLOCK_KEYS_MAX:
                block = self._split(key)
            self.count += 1
            growth = len(key) + len(new)
        block[key] = new
        block.size_bytes += growth
        self.bytes += growth
        if self._weights is not None:
            weigh = self._weights.of_one
            block.weight += weigh(new) if old is None else weigh(new) - weigh(old)
        if self._changes is not None:
            self._changes += (key, new)

    def set(self, key: bytes, new: bytes) -> None:
        block = self.locate(key)
        self.store(block, key, block.get(key), new)

    def delete(self, key: bytes) -> bytes | None:
        """Returns the old value, or None if the key didn't exist."""
        block = self.locate(key)
        old = block.get(key)
        if old is None:
            return None
        if self._views:
            for view in self._views:
                view.keep_old(key, old)
        if self._shared and id(block) in self._shared:
            block = self._unshare(key)
        del block[key]
        if self._changes is not None:
            self._changes += (key, _ABSENT)
        self.count -= 1
        size = len(key) + len(old)
        block.size_bytes -= size
        self.bytes -= size
        if self._weights is not None:
            block.weight -= self._weights.of_one(old)
        if len(block) < _BLOCK_KEYS_LOW and len(self._blocks) > 1:
            self._merge(key)
        return old

    def _unshare(self, key: bytes) -> StoredBlock:
        """Returns the block for `key`, which no other table holds afterwards."""
        at = bisect_right(self._lows, key) - 1
        block = self._blocks[at]
        if self._family is not None and len(self._family) == 1:  # The others are gone.
            self._family, self._shared = None, set()
        elif id(block) in self._shared:
            self._shared.remove(id(block))
            block = self._blocks[at] = new_block(block, block.size_bytes, block.weight)
        return block

    def _split(self, key: bytes) -> StoredBlock:
        """Splits the full block of `key`. Returns the half that takes the key."""
        at = bisect_right(self._lows, key) - 1
        block = self._blocks[at]
        keys = sorted(block)
        if key > keys[-1]:
            # Ascending keys (time stamps, sequences, a sorted import) leave full blocks behind, not halves.
            self._lows.insert(at + 1, key)
            self._blocks.insert(at + 1, new_block())
            return self._blocks[at + 1]
        half = len(keys) // 2
        middle = keys[half]
        lower = self._select(block, keys[:half])
        upper = {higher: block[higher] for higher in keys[half:]}
        self._blocks[at : at + 1] = lower, _remainder(upper, block, lower)
        self._lows.insert(at + 1, middle)
        return self._blocks[at] if key < middle else self._blocks[at + 1]

    def _select(self, block: Block, keys: Iterable[bytes]) -> StoredBlock:
        """Returns a new block with these pairs of another."""
        return self._measure(new_block({key: block[key] for key in keys}))

    def _measure(self, block: StoredBlock) -> StoredBlock:
        """Sets the totals of a block that was filled directly, and returns it."""
        block.size_bytes = sum(map(len, block)) + sum(map(len, block.values()))
        if self._weights is not None:
            block.weight = self._weights.of_all(block.values())
        return block

    def _merge(self, key: bytes) -> None:
        """Joins the block of `key` with a neighbour, if one is empty or both fit into half a block."""
        at = bisect_right(self._lows, key) - 1
        for left in (at, at - 1):
            if 0 <= left < len(self._blocks) - 1:
                first, second = self._blocks[left], self._blocks[left + 1]
                if not first or not second or len(first) + len(second) <= _BLOCK_KEYS_HALF:
                    size, weight = first.size_bytes + second.size_bytes, first.weight + second.weight
                    self._blocks[left : left + 2] = [new_block(first | second, size, weight)]
                    del self._lows[left + 1]
                    return

    def blocks(self, start: bytes, end: bytes | None) -> Iterator[Block]:
        """Yields the pairs in [start, end) without sorting them. The blocks ascend, and none is empty.
        They are read only, and valid while the table exists and does not change."""
        at = bisect_right(self._lows, start) - 1
        while self._begins_below(at, end):
            block_slice = self._slice(at, start, end)
            block = block_slice.block
            if not block_slice.is_whole:
                block = {key: block[key] for key in keys_within(block, start, block_slice.end)}
            if block:
                yield block
            at += 1

    def read(self, start: bytes, end: bytes | None, count: int, bytes_max: int | None = None) -> Pairs:
        """Returns the first pairs in [start, end), in key order.

        It stops after `count` pairs, or after the pair that reaches `bytes_max`. So even a tiny `bytes_max`
        yields a pair.
        """
        return read_pairs(
            self.first_slice, start, end, count=count, bytes_max=bytes_max, extra_bytes=self.extra_bytes
        )

    def read_backward(
        self, start: bytes, end: bytes | None, count: int, bytes_max: int | None = None
    ) -> tuple[list[bytes], list[bytes]]:
        """Like `read`, for the last keys in [start, end) and their values, the highest first."""
        return read_pairs_backward(
            self._last_slice, start, end, count=count, bytes_max=bytes_max, extra_bytes=self.extra_bytes
        )

    def _last_slice(self, start: bytes, end: bytes | None) -> BlockSlice:
        """Returns the part of [start, end), which is not empty, that lies in the last of its blocks."""
        at = len(self._lows) - 1 if end is None else bisect_left(self._lows, end) - 1
        return self._slice(at, max(start, self._lows[at]), end)

    def first_slice(self, start: bytes, end: bytes | None) -> BlockSlice:
        """Returns the part of [start, end) that lies in the block of `start`."""
        return self._slice(bisect_right(self._lows, start) - 1, start, end)

    def _slice(self, at: int, start: bytes, end: bytes | None) -> BlockSlice:
        """Returns the part of [start, end) that lies in block `at`."""
        block_end = self._lows[at + 1] if at + 1 < len(self._lows) else None
        end = _lower(block_end, end)
        is_whole = start <= self._lows[at] and end == block_end
        return BlockSlice(self._blocks[at], start, end, is_whole)

    def _begins_below(self, at: int, end: bytes | None) -> bool:
        """Whether there is a block `at`, and it may hold keys below `end`."""
        return at < len(self._lows) and (end is None or self._lows[at] < end)

    def count_within(self, start: bytes, end: bytes | None) -> int:
        """Counts the keys in [start, end). It examines individual keys only in the first and the last block,
        so it takes 0.1 ms per million keys.
        """
        if end is not None and end <= start:
            return 0
        if end == start + b"\0":  # the range of a single key
            return 0 if self.get(start) is None else 1
        blocks, lows = self._blocks, self._lows
        first = bisect_right(lows, start) - 1
        last = len(blocks) if end is None else bisect_left(lows, end) - 1
        if first == last:
            return len(keys_within(blocks[first], start, end))
        before_last = sum(map(len, blocks[first:last])) - _count_below(start, blocks[first])
        return before_last if end is None else before_last + _count_below(end, blocks[last])

    def bound_after(self, start: bytes, end: bytes | None, count: int) -> bytes | None:
        """Returns a bound above the first `count` keys of [start, end), and not above `end`. It counts only
        whole blocks, so up to two blocks of further keys may lie below the bound."""
        at = bisect_right(self._lows, start)  # The block of `start` may have no key in the range, so skip it.
        while count > 0 and self._begins_below(at, end):
            count -= len(self._blocks[at])
            at += 1
        return _lower(self._lows[at], end) if at < len(self._lows) else end

    def bytes_within(self, start: bytes, end: bytes | None, limit: int, *, keys_only: bool = False) -> int:
        """Returns the size of the pairs in [start, end) as `read` counts it, without sorting them. It stops
        counting at the end of the block that exceeds `limit`."""
        size = 0
        for block in self.blocks(start, end):
            if keys_only:
                size += sum(map(len, block))
            elif isinstance(block, StoredBlock) and self.extra_bytes is None:
                size += block.size_bytes
            else:
                size += sum(map(len, block)) + self.bytes_of(block.values())
            if size > limit:
                break
        return size

    def bytes_of(self, values: Collection[bytes]) -> int:
        """Returns the size of these values as `read` counts it."""
        size = sum(map(len, values))
        return size if self.extra_bytes is None else size + sum(map(self.extra_bytes, values))

    def delete_first(self, start: bytes, end: bytes | None, count: int) -> list[tuple[bytes, StoredBlock]]:
        """Deletes the first `count` keys in [start, end), which is not recorded in the list of changes.

        Returns the deleted pairs in ascending blocks, each with its lowest possible key. None is empty, and
        they are read only: a block that loses all its keys is detached as it is, and a copy of the table may
        still hold it. So only the first and the last block cost anything for each key.
        """
        lows, blocks = self._lows, self._blocks
        deleted: list[tuple[bytes, StoredBlock]] = []
        kept: list[int] = []  # the positions of the blocks that still have keys
        first = at = bisect_right(lows, start) - 1
        while count > 0 and self._begins_below(at, end):
            block, block_slice = blocks[at], self._slice(at, start, end)
            if not block_slice.is_whole or len(block) > count:
                block = self._take_out(at, block_slice.sorted_keys()[:count])
                if blocks[at]:
                    kept.append(at)
            if block:
                deleted.append((max(start, lows[at]), block))
                self._note_deletion(block)
                count -= len(block)
            at += 1
        blocks[first:at] = [blocks[position] for position in kept]
        lows[first:at] = [lows[position] for position in kept]
        if not blocks:
            blocks.append(new_block())
        lows[:1] = [b""]  # in case the first block was detached
        return deleted

    def _take_out(self, at: int, keys: list[bytes]) -> StoredBlock:
        """Moves these keys from block `at` into a new one. It replaces that block, which may be shared."""
        block = self._blocks[at]
        taken = self._select(block, keys)
        rest = self._blocks[at] = _remainder(block, block, taken)
        for key in keys:
            del rest[key]
        return taken

    def _note_deletion(self, block: StoredBlock) -> None:
        for view in self._views:
            for key, old in block.items():
                view.keep_old(key, old)
        self.count -= len(block)
        self.bytes -= block.size_bytes

    def first_if_added_in_order(self) -> tuple[bytes, bytes] | None:
        """Returns the smallest key and its value, in a table whose keys were added in ascending order.
        Its blocks are then sorted, which saves the search that `key_at` needs."""
        return next(iter(self._blocks[0].items()), None)

    def key_at(self, position: int) -> bytes:
        """Returns the key that has `position` keys below it. Raises IndexError."""
        for block in self._blocks:
            if position < len(block):
                return sorted(block)[position]
            position -= len(block)
        raise IndexError("the table has too few keys")

    def extend(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Loads pairs whose keys all come after the table's last. Loading is not recorded as a change.
        Raises ValueError if the keys are out of order, or one has no value."""
        assert not self._views
        if not all(values):
            raise ValueError("a value is empty or missing")
        last = len(self._blocks) - 1
        size_before = self._unshare(self._lows[last]).size_bytes
        append_sorted(self._lows, self._blocks, keys, values)
        self.count += len(keys)
        self.bytes += sum(self._measure(block).size_bytes for block in self._blocks[last:]) - size_before

    def adopt(self, lows: list[bytes], blocks: list[StoredBlock]) -> None:
        """Loads this empty table with blocks that `append_sorted` has built, and takes ownership of them."""
        assert not self.count
        self._lows, self._blocks = lows, blocks
        self.count = sum(map(len, blocks))
        self.bytes = sum(self._measure(block).size_bytes for block in blocks)

    def copy_from(self, other: Table) -> None:
        """Fills this empty table with the pairs of another. Call it on the thread that changes the other."""
        other._shared = set()  # All its blocks are marked again, and leftover ids must not pile up.
        other._share_with(self, slice(None))
        self.count, self.bytes = other.count, other.bytes

    def excerpt(self, start: bytes, end: bytes | None) -> Table:
        """Returns a copy of only those blocks that overlap [start, end). The range must not be empty."""
        stop = None if end is None else bisect_left(self._lows, end)
        copy = Table()
        self._share_with(copy, slice(bisect_right(self._lows, start) - 1, stop))
        copy.count = sum(map(len, copy._blocks))
        copy.bytes = sum(block.size_bytes for block in copy._blocks)
        return copy

    def _share_with(self, copy: Table, part: slice) -> None:
        """Gives these blocks to an empty table, and marks them as shared on both sides."""
        if self._family is None:
            self._family = WeakSet([self])
        self._family.add(copy)
        copy._family = self._family
        copy._lows, copy._blocks = self._lows[part], self._blocks[part]
        copy._lows[0] = b""
        copy.extra_bytes, copy._weights = self.extra_bytes, self._weights
        copy._shared = set(map(id, copy._blocks))
        self._shared |= copy._shared

    @property
    def has_views(self) -> bool:
        return bool(self._views)

    def view(self, start: bytes = b"", end: bytes | None = None) -> TableView:
        """Opens a view of [start, end), which the caller must close. It counts bytes as `read` does."""
        return self._register(TableView(self, start, end, self.extra_bytes))

    def view_as_stored(self) -> TableView:
        """Opens a view of all pairs that ignores `extra_bytes`, for the pages of a snapshot."""
        return self._register(TableView(self, start=b"", end=None, extra_bytes=None))

    def _register(self, view: TableView) -> TableView:
        self._views.append(view)
        return view

    def forget_view(self, view: TableView) -> None:
        """Stops notifying a view that has closed. Idempotent."""
        if view in self._views:
            self._views.remove(view)

    def clear(self) -> None:
        """Frees a table that is no longer in use, block by block, so that other threads can run in between.
        This is not recorded as a change, and no view may be open."""
        while self._blocks:
            self._blocks.pop()
        self._blocks, self._lows = [new_block()], [b""]
        self.count = self.bytes = 0

    def drop_blocks_below(self, bound: bytes) -> None:
        """Frees the blocks that lie wholly below `bound`, without notifying views or recording changes.
        A view uses this for the old values that it has read past."""
        passed = bisect_right(self._lows, bound) - 1
        for block in self._blocks[:passed]:
            self.count -= len(block)
            self.bytes -= block.size_bytes
        del self._blocks[:passed], self._lows[:passed]
        self._lows[0] = b""


class TableView:
    """A point-in-time view of a range, which is read forward while writes continue.

    Taking a view is cheap, but it must be closed. Until then it keeps the old values of changed keys that it
    has not read yet, in the worst case its whole range.
    """

    __slots__ = ("_end", "_extra_bytes", "_kept", "_next", "_table")

    def __init__(self, table: Table, start: bytes, end: bytes | None, extra_bytes: ExtraBytes | None) -> None:
        self._table = table
        self._extra_bytes = extra_bytes
        self._end = end
        self._next: bytes | None = start  # keys below it have been read; None once all have
        self._kept = Table()  # the old values of keys that changed before they were read

    @property
    def kept(self) -> int:
        """How many old values the view holds."""
        return self._kept.count

    @property
    def is_over(self) -> bool:
        """Whether the view is exhausted or closed."""
        return self._next is None

    def read(self, count: int, bytes_max: int | None = None) -> tuple[list[bytes], list[bytes]]:
        """Returns the next keys and their values, or none at the end. The limits are as in `Table.read`."""
        if self._next is None:
            return [], []
        first_slice = self._first_old_slice if self._kept.count else self._table.first_slice
        keys, values, self._next = read_pairs(
            first_slice,
            self._next,
            self._end,
            count=count,
            bytes_max=bytes_max,
            extra_bytes=self._extra_bytes,
        )
        if self._next is None:
            self.close()
        elif self._kept.count:
            self._kept.drop_blocks_below(self._next)
        return keys, values

    def _first_old_slice(self, start: bytes, end: bytes | None) -> BlockSlice:
        """Like `Table.first_slice`, with the changes since the view was taken undone.

        The slice also ends with the block of old values. After many deletions, one block of the table could
        otherwise span thousands of them.
        """
        old = self._kept.first_slice(start, end)
        current = self._table.first_slice(start, old.end)
        changed = keys_within(old.block, start, current.end)
        if not changed:
            return current
        block = current.block.copy()
        for key in changed:
            if old.block[key] == _ABSENT:
                block.pop(key, None)
            else:
                block[key] = old.block[key]
        return BlockSlice(block, start, current.end, current.is_whole)

    def skip_to(self, key: bytes | None) -> None:
        """Leaves out the keys below `key`, or all that remain if it is None."""
        if key is None:
            self.close()
        elif self._next is not None:
            self._next = max(self._next, key)

    def close(self) -> None:
        """Frees the old values, and stops collecting them. Idempotent."""
        self._next = None
        self._kept = Table()
        self._table.forget_view(self)

    def keep_old(self, key: bytes, old: bytes | None) -> None:
        """The table calls this before the key changes. `old` is None if the key is about to be created."""
        is_passed = self._next is None or key < self._next
        if is_passed or (self._end is not None and key >= self._end):
            return
        block = self._kept.locate(key)
        if key not in block:  # Only the first change has the value that the view must show.
            self._kept.store(block, key, None, _ABSENT if old is None else old)


def new_block(
    pairs: Block | Iterable[tuple[bytes, bytes]] = (), size_bytes: int = 0, weight: int = 0
) -> StoredBlock:
    block = StoredBlock(pairs)
    block.size_bytes, block.weight = size_bytes, weight
    return untracked(block)


def _remainder(pairs: Block, whole: StoredBlock, part: StoredBlock) -> StoredBlock:
    """Returns a block of `pairs`, with the totals that remain of `whole` without `part`."""
    return new_block(pairs, whole.size_bytes - part.size_bytes, whole.weight - part.weight)


def append_sorted(
    lows: list[bytes], blocks: list[StoredBlock], keys: Sequence[bytes], values: Sequence[bytes]
) -> None:
    """Fills up the last block, and adds new ones for the other pairs, but leaves their totals to the
    table. Raises ValueError unless the keys ascend from those in the blocks, and each has a value."""
    if not keys:
        return
    last = blocks[-1]
    follows_blocks = not last or max(last) < keys[0]
    if not (follows_blocks and all(map(lt, keys, keys[1:]))):
        raise ValueError("keys are not in ascending order")
    if len(keys) != len(values):
        raise ValueError("a value is empty or missing")
    free_slots = max(_BLOCK_KEYS_LOADED - len(last), 0)
    last.update(zip(keys[:free_slots], values[:free_slots], strict=True))
    for begin in range(free_slots, len(keys), _BLOCK_KEYS_LOADED):
        part = slice(begin, begin + _BLOCK_KEYS_LOADED)
        lows.append(keys[begin])
        blocks.append(new_block(zip(keys[part], values[part], strict=True)))


def _count_below(bound: bytes, block: Block) -> int:
    return len([key for key in block if key < bound])


def _lower(one: bytes | None, other: bytes | None) -> bytes | None:
    """Returns the lower of two upper bounds, where None is unbounded."""
    if one is None:
        return other
    return one if other is None else min(one, other)
