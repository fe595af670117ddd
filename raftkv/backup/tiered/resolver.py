"""Replaces references with their values, in whatever a node is about to send to a client.

A record whose value is in the store holds a reference to it. What the client gets depends on the kind of
value:

- A cold value is always resolved, so that no client can tell that it has left memory.
- A large value is never resolved. A protocol shows its size and digest, streams it (`transfer.py`), or
  rejects the request.

Every read path of the HTTP API and the etcd API goes through here. The encoders raise on the reference of a
cold value, so a path that forgets to resolve one fails instead of returning an empty value.

If there is nothing to resolve, `records`, `changes` and `items` return their argument, and never suspend.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from raftkv.backup.tiered.cache import Cache, Read, Values
from raftkv.errors import (
    InternalErrorOnWrite,
    RaftkvError,
    ResultUnavailable,
    StoreUnavailable,
    ValueLost,
    ValueNotInline,
)
from raftkv.kv import record
from raftkv.kv.history.history import Change
from raftkv.kv.operations.put import Written
from raftkv.kv.record import Items, Record
from raftkv.model import Applied, Item, Reference, Result
from raftkv.system.clock import Deadline, deadline_in

log = logging.getLogger("raftkv.service")

T = TypeVar("T")
Done = Callable[[Sequence[Applied] | RaftkvError], None]

STREAM_FETCH_S: Final = 20.0
BATCH_BYTES: Final = 1 << 20  # A scan fetches this much at a time.
# One command, or one pass of a sort, holds at most this much in offloaded values.
HELD_BYTES_MAX: Final = 16 << 20
SORT_WIDTH_MIN: Final = 32  # the bytes of each value that a pass of a sort compares, however many there are
_CONTAINERS: Final = (Result, tuple, list, Items)


def stream_deadline() -> Deadline:
    """Returns the deadline for the next batch of a response that has begun. The request's own deadline does
    not cover the transfer of a body."""
    return deadline_in(STREAM_FETCH_S)


class _Tie(NamedTuple):
    """Records whose values begin with the same `shared` bytes. They take the ranks from `rank` on."""

    indexes: list[int]
    shared: int
    rank: int


class Resolver:
    """Fetches the offloaded values that records, changes or results refer to.

    `cache` is None on a node without a store. The coroutines raise StoreUnavailable at their deadline, and
    ValueLost. With `keep=False`, the values that are read are not added to the cache.
    """

    def __init__(self, cache: Cache | None = None) -> None:
        self.cache = cache
        self._tasks: set[asyncio.Task[Applied]] = set()  # each ends by its deadline

    async def fetch(
        self, references: Sequence[Reference], deadline: Deadline, *, keep: bool = True
    ) -> Values:
        if not references:
            return {}
        if self.cache is None:
            raise StoreUnavailable(
                "the value is offloaded, but this node has no backup store: start it with --snapshots",
                reason="no_store",
            )
        return await self.cache.fetch(references, deadline=deadline, keep=keep)

    def cached(self, found: Record, bytes_max: int) -> Record | None:
        """Resolves a reference without waiting. Returns None if its value is not cached, or is longer than
        `bytes_max`. The record of a large value is returned as it is."""
        _, _, length, digest, large = record.reference_fields(found)
        if large:
            return found
        value = None if self.cache is None or length > bytes_max else self.cache.get(digest)
        return None if value is None else record.with_value(found, value)

    def start_read(self, found: Record, bytes_max: int) -> Read | None:
        """Starts reading an offloaded value of at most `bytes_max` bytes. Returns None if it is not such a
        value, is cached already, or too many reads are pending."""
        reference = record.reference(found)
        if self.cache is None or reference is None or reference.large or reference.length > bytes_max:
            return None
        return self.cache.start_read(reference)

    async def records(self, records: list[Record], deadline: Deadline, *, keep: bool = True) -> list[Record]:
        """Resolves the offloaded records. The marker of a deletion, too short for a record, is passed
        through."""
        cold = offloaded_references(records)
        if not cold:
            return records
        values = await self.fetch(cold, deadline, keep=keep)
        return [filled(each, values) for each in records]

    async def changes(self, changes: list[Change], deadline: Deadline, *, previous: bool) -> list[Change]:
        """Resolves the new values, and with `previous` also the old ones."""
        shown = (each for change in changes for each in records_of(change, previous=previous))
        values = await self.fetch(offloaded_references(shown), deadline)
        return [filled_change(each, values) for each in changes] if values else changes

    async def items(self, found: T, deadline: Deadline) -> T:
        """Resolves an item, or all items in a result or a sequence."""
        cold = list(offloaded_items(found))
        if not cold:
            return found
        resolved: T = _with_values(found, await self.fetch(cold, deadline))
        return resolved

    async def committed(self, applied: Applied, deadline: Deadline) -> Applied:
        """Resolves the result of a write. Raises ResultUnavailable, since the write has been applied."""
        try:
            return msgspec.structs.replace(applied, result=await self.items(applied.result, deadline))
        except (StoreUnavailable, ValueLost) as error:
            raise ResultUnavailable(
                f"the write was committed, but a value in its result can't be read: {error}"
            ) from error

    def committed_soon(self, applied: Applied, done: Done, deadline: Deadline) -> None:
        """Like `committed`, for callers without a task. `done` is called once, with the result or an
        error."""

        def finished(task: asyncio.Task[Applied]) -> None:
            self._tasks.discard(task)
            if task.cancelled():  # the loop is shutting down
                return
            error = task.exception()
            if error is not None and not isinstance(error, RaftkvError):
                log.error("internal_error resolving=%s", type(applied.result).__name__, exc_info=error)
                error = InternalErrorOnWrite(
                    "the write failed with an internal error; see the node's log for details"
                )
            done((task.result(),) if error is None else error)

        task = asyncio.create_task(self.committed(applied, deadline))
        self._tasks.add(task)
        task.add_done_callback(finished)

    async def ranks(self, records: Sequence[Record], deadline: Deadline) -> list[int]:
        """Returns numbers that sort as the values of the records do. Raises ValueNotInline for a large one.

        The values may not fit into memory. So a pass sorts them by a prefix, as long as `HELD_BYTES_MAX`
        allows. Values with the same prefix are a tie, which a further pass sorts by their next bytes."""
        ranks = [0] * len(records)
        ties = [_Tie(list(range(len(records))), shared=0, rank=0)]
        while ties:
            indexes, shared, rank = ties.pop()
            width = max(SORT_WIDTH_MIN, HELD_BYTES_MAX // max(1, len(indexes)))
            tied = [records[index] for index in indexes]
            pieces = await self._pieces(tied, slice(shared, shared + width), deadline)
            piece_of = dict(zip(indexes, pieces, strict=True)).__getitem__
            for piece, group in groupby(sorted(indexes, key=piece_of), piece_of):
                equal = list(group)
                if len(equal) > 1 and len(piece) == width:  # A shorter piece is the end of its values.
                    ties.append(_Tie(equal, shared + width, rank))
                for index in equal:
                    ranks[index] = rank
                rank += len(equal)
        return ranks

    async def _pieces(self, records: list[Record], part: slice, deadline: Deadline) -> list[bytes]:
        """Returns the same part of each value. It holds only one batch of whole values at a time."""
        pieces: list[bytes] = []
        for batch in batches(records):
            resolved = await self.records(batch, deadline, keep=False)
            if references(resolved):
                raise ValueNotInline("a range that has a large value can't be sorted by value")
            pieces += [record.value(each)[part] for each in resolved]
            await asyncio.sleep(0)
        return pieces


def references(records: Iterable[Record]) -> list[Reference]:
    """Returns the offloaded and the large references."""
    found = (record.reference(each) for each in records if len(each) >= record.HEAD_BYTES)
    return [each for each in found if each is not None]


def offloaded_references(records: Iterable[Record]) -> list[Reference]:
    return [each for each in references(records) if not each.large]


def filled(found: Record, values: Values) -> Record:
    """Returns the record with its value, if it is offloaded and `values` has that."""
    reference = record.reference(found) if len(found) >= record.HEAD_BYTES else None
    if reference is None or reference.large or reference.digest not in values:
        return found
    return record.with_value(found, values[reference.digest])


def records_of(change: Change, *, previous: bool) -> tuple[Record, ...]:
    return (change.new, change.old) if previous and change.old is not None else (change.new,)


def filled_change(change: Change, values: Values) -> Change:
    old = None if change.old is None else filled(change.old, values)
    return change._replace(old=old, new=filled(change.new, values))


def blank(found: Record) -> Record:
    """Returns the record with zeros in place of an offloaded value, to measure a response without reading
    it."""
    reference = record.reference(found)
    if reference is None or reference.large:
        return found
    return record.with_value(found, bytes(reference.length))


def batches(records: Iterable[Record]) -> Iterator[list[Record]]:
    """Splits the records into runs that have about `BATCH_BYTES` once they are resolved."""
    batch: list[Record] = []
    size = 0
    for each in records:
        batch.append(each)
        size += len(each) + record.offloaded_bytes(each)
        if size >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def has_offloaded_value(result: Result) -> bool:
    if type(result) is Written and result.previous is None:  # nearly every write
        return False
    return next(offloaded_items(result), None) is not None


def offloaded_items(found: Any) -> Iterator[Reference]:
    """Yields the offloaded references in an item, a result or a sequence. It walks the fields of any result,
    so that a new operation needs no change here."""
    if type(found) is Item:
        if found.reference is not None and not found.reference.large:
            yield found.reference
    elif isinstance(found, _CONTAINERS):
        members = msgspec.structs.astuple(found) if isinstance(found, Result) else found
        for each in members:
            if type(each) is Item and each.reference is None:
                continue  # Most items of a long list are in memory, and a generator for each would be slow.
            if type(each) is Item or isinstance(each, _CONTAINERS):
                yield from offloaded_items(each)


def _with_values(found: Any, values: Values) -> Any:
    """Returns a copy in which the references that `offloaded_items` finds are resolved."""
    if type(found) is Item:
        if found.reference is None or found.reference.large:
            return found
        return dataclasses.replace(found, value=values[found.reference.digest], reference=None)
    if isinstance(found, Result):
        return type(found)(*(_with_values(each, values) for each in msgspec.structs.astuple(found)))
    if type(found) is Items:
        return _with_values(tuple(found), values)
    if type(found) in (tuple, list):
        return type(found)(_with_values(each, values) for each in found)
    return found
