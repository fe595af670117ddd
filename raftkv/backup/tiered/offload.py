"""Moves values from memory into the store, out of sparse packs, and back into memory. Runs on the leader.

A *pack* is an object that holds many values. It is *sparse* once keys refer to less than half of it.

A cursor cycles through the keys, once in each *round*. While the data is above half of the quota, it takes
the values of 1 KiB or more whose last write is no longer in the revision history. It also takes those in
sparse packs. They are written in key order into a new pack, which is only the values, end to end. While
tiered storage is being turned off (the mode `draining`), the same cursor *recalls* every packed value into
memory instead.

The fuller memory is, the more the offloader sacrifices to free it. By share of the quota:

    quota      writes that grow are rejected
    9/10       values move even if the mirror is down
    3/4        large writes are slowed down, and the history is shortened if its values have to move
    1/2        values begin to move

With a mirror, a pack is written to both stores before its values leave memory. Until then they are on every
member's disk, so moving them to one store alone would make them less safe.

Every member holds the same data, so the lowest quota of any member decides when values move.

The offloader keeps no state that a new leader would need. It reserves each pack's number through the log
before writing it, so if it fails halfway, the pack is collected as garbage.

Once `MoveValues` is applied, every member drops the values from memory, so a pack is read back first. Other
tasks run between two pages of keys, so a record in a batch may be outdated. That is harmless: the command
names each value's revision, and the state machine skips a key that has changed since.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate
from typing import Final

from raftkv.backup.buckets.bucket import is_full
from raftkv.backup.buckets.timeouts import slowest_transfer_s
from raftkv.backup.tiered.cache import read_by_digest
from raftkv.backup.tiered.garbage import Propose, scan_objects
from raftkv.backup.tiered.objects import PART_BYTES, Objects
from raftkv.backup.tiered.resolver import filled
from raftkv.backup.tiered.store import ValueStore, reserving
from raftkv.errors import StoreUnavailable, ValueLost
from raftkv.kv import record
from raftkv.kv.history.history import History
from raftkv.kv.machine import Machine
from raftkv.kv.operations.values import (
    AbandonObject,
    AbandonUpload,
    Move,
    MoveValues,
    ObjectReserved,
    ObjectsChanged,
    RecallValues,
    SetValueMode,
    TrimHistory,
)
from raftkv.kv.record import Key, Record
from raftkv.model import Reference

log = logging.getLogger("raftkv.values")

VALUE_BYTES_MIN: Final = 1 << 10  # A reference would save too little on a smaller value.
PACK_BYTES: Final = 8 << 20
RESERVATION_MS: Final = 120_000  # longer than the timeouts of the store and of two proposals
REST_S_MIN: Final = 0.1
REST_S_PER_KEY: Final = 20e-6  # After a round that found little, this keeps the search below 3% of a core.

PACK_VALUES_MAX: Final = 2_000  # Applying that many moves blocks the loop for about 10 ms.
ENTRY_BYTES: Final = 1 << 20  # The size limit for the keys in a move, and for the values in a recall.
KEYS_AT_ONCE: Final = 1_000

Pairs = list[tuple[Key, Record]]  # in key order


@dataclass(frozen=True, slots=True, order=True)
class Marks:
    """Watermarks for the size of the data in memory (`Machine.bytes`). Above `move`, values are offloaded.
    Above `stall`, large writes are slowed down.
    """

    move: int
    stall: int

    @classmethod
    def of(cls, quota_bytes: int) -> Marks:
        return cls(move=quota_bytes // 2, stall=quota_bytes * 3 // 4)

    @property
    def full(self) -> int:
        """Nine tenths of the quota: the two marks are a quarter of it apart, and 3/4 + 3/5 * 1/4 = 9/10."""
        return self.stall + (self.stall - self.move) * 3 // 5


NO_MARKS: Final = Marks.of(1 << 62)  # never reached


@dataclass(frozen=True, slots=True)
class _Pause:
    """The pause after a round that found little. Either limit ends it. The default has ended already."""

    until: float = 0.0  # the loop's time
    until_bytes: int = 0  # the size of the data


class Offloader:
    """Chooses the values to move, one batch in each `step`.

    `memory_is_low` tells whether the node is short of memory, whatever the size of the data.
    """

    def __init__(
        self,
        store: ValueStore,
        machine: Callable[[], Machine],
        propose: Propose,
        *,
        marks: Marks,
        memory_is_low: Callable[[], bool],
    ) -> None:
        self._store = store
        self._machine = machine
        self._propose = propose
        self._own_marks = marks
        self.marks = marks  # those in force, which may be another member's
        self._memory_is_low = memory_is_low
        self._cursor = Cursor(self._machine)
        self._found_nothing = False  # whether the last round found no value that could move, now or later
        self._pause = _Pause()
        self._sparse: frozenset[int] = frozenset()  # the packs that this round rewrites
        self._lost: set[int] = set()  # packs whose remaining values can't be read, until they are repaired
        # Packs that failed a read. They join `_lost` once this round has moved their readable values.
        self._failed: set[int] = set()

    def adopt_lowest_marks(self) -> None:
        """Call this now and then, since members announce their marks through the log."""
        announced = map(self._machine().objects.marks, self._store.members)
        self.marks = min([self._own_marks, *(Marks(*each) for each in announced if each is not None)])

    @property
    def is_under_pressure(self) -> bool:
        """Whether values have to leave memory."""
        return self._machine().bytes > self.marks.move or self._memory_is_low()

    @property
    def is_exhausted(self) -> bool:
        """Whether nothing can leave memory for now. Either the mirror is down, or the last round found
        nothing and little was written since."""
        return self._waits_for_mirror or (
            self._found_nothing and self._machine().bytes < self._pause.until_bytes
        )

    @property
    def _waits_for_mirror(self) -> bool:
        """Whether values stay in memory because the mirror can't take them, and memory is not full yet."""
        is_memory_full = self._machine().bytes > self.marks.full or self._memory_is_low()
        return not is_memory_full and self._is_mirror_unavailable

    @property
    def _is_mirror_unavailable(self) -> bool:
        """Whether the cluster has a mirror that is down, or that this node was started without."""
        if self._store.mirror.is_failing:
            return True
        return bool(self._store.mirror.named_only_by_others(self._machine().objects))

    @property
    def is_due(self) -> bool:
        """Whether the pause is over, and there may be values to pack or to recall."""
        machine = self._machine()
        if asyncio.get_running_loop().time() < self._pause.until and machine.bytes < self._pause.until_bytes:
            return False
        mode = machine.objects.mode
        if mode != "on":
            return mode == "draining"
        return (self.is_under_pressure or bool(self._sparse)) and not self._waits_for_mirror

    async def find_sparse_packs(self) -> None:
        """Call this now and then. A damaged pack counts as sparse once, so that its readable values move out,
        and only the keys that have lost theirs still refer to it. A repaired one gets another try."""
        sparse = set(self._store.lost)
        if self._machine().objects.garbage_bytes:
            async for found in scan_objects(self._machine):
                sparse.update(each.number for each in found if 0 < each.live < each.size / 2)
        self._lost &= self._store.lost
        objects = map(self._machine().objects.get, sparse - self._lost)
        self._sparse = frozenset(each.number for each in objects if each and each.live and not each.large)

    async def step(self) -> None:
        """Moves one batch. Call this while `is_due`. Raises the errors of the store and of the log."""
        mode = self._machine().objects.mode
        if mode == "draining":
            await self._recall(await self._cursor.gather(self._is_offloaded, ENTRY_BYTES))
        else:
            await self._pack_next_batch()
        if not self._cursor.has_ended:
            return
        ended, self._cursor = self._cursor, Cursor(self._machine)
        self._sparse, self._lost, self._failed = frozenset(), self._lost | self._failed, set()
        end_round = self._end_draining if mode == "draining" else self._end_packing
        has_more_work = await end_round(ended)
        if not has_more_work:
            self._begin_pause()

    async def _pack_next_batch(self) -> None:
        if self._is_mirror_unavailable:  # The mirror has the old packs, and would lack the new one.
            self._sparse = frozenset()
        batch = await self._cursor.gather(partial(self._should_move, self.is_under_pressure), PACK_BYTES)
        try:
            await self._pack(batch)
        except StoreUnavailable as error:
            # If the store is full, retry the same batch. Otherwise the rest of the round might have nothing
            # to write and succeed, which would look as if the store had recovered.
            if is_full(error):
                self._cursor.repeat_batch()
            raise

    def _begin_pause(self) -> None:
        """Pauses the search for a time that grows with the number of keys, or until the data has grown."""
        machine = self._machine()
        until = asyncio.get_running_loop().time() + REST_S_MIN + machine.keys * REST_S_PER_KEY
        growth_bytes = min(PACK_BYTES, self.marks.move // 8)  # A small quota is too small to wait for a pack.
        self._pause = _Pause(until, until_bytes=machine.bytes + growth_bytes + 1)

    def _should_move(self, under_pressure: bool, found: Record) -> bool:
        """This runs for every key, so the checks that need no decoding come first."""
        if record.is_reference(found):
            reference = record.reference(found) if self._sparse else None
            return reference is not None and reference.object in self._sparse and self._is_offloaded(found)
        return (
            under_pressure and len(found) > VALUE_BYTES_MIN and record.value_length(found) >= VALUE_BYTES_MIN
        )

    def _is_offloaded(self, found: Record) -> bool:
        """Whether the value is in a pack that is not known to be lost."""
        reference = record.reference(found)
        return reference is not None and not reference.large and reference.object not in self._lost

    async def _pack(self, batch: ValueBatch) -> None:
        """Moves the batch's values into a new pack, if the stores are in a state to take it."""
        pairs = await self._with_values(batch.pairs)
        if not pairs:
            return
        # Otherwise every attempt on a store that is down would leave a reservation to be collected.
        await self._store.wait_until_writable(self._store.background)
        skips_mirror = self._is_mirror_unavailable
        if skips_mirror and (self._waits_for_mirror or batch.has_offloaded_values):
            return  # The mirror has failed since this batch was chosen.
        is_mirrored = self._store.stores.mirror is not None and not skips_mirror
        if is_mirrored:
            await self._store.mirror.check(lambda: self._machine().applied_index)
        size = sum(record.value_length(found) for _, found in pairs)
        # The pack is written, read back, and written to the mirror.
        ttl_ms = RESERVATION_MS + 1000 * int(slowest_transfer_s(3 * size))
        reserved = await self._propose(reserving(size, ttl_ms))
        if not isinstance(reserved, ObjectReserved):  # The mode has changed.
            return
        await write_and_commit(
            self._store, self._propose, reserved.object, size, pairs, is_mirrored=is_mirrored
        )
        self._cursor.moved_bytes += size
        self._found_nothing = False
        if skips_mirror:
            self._store.mirror.unmirrored_bytes += size

    async def _end_packing(self, ended: Cursor) -> bool:
        """Returns whether the next round should start at once."""
        self._found_nothing = not (ended.moved_bytes or ended.blocked_revision)
        if ended.moved_bytes >= PACK_BYTES:
            return True
        machine = self._machine()
        is_urgent = machine.bytes > self.marks.stall or self._memory_is_low()
        if not (is_urgent and ended.blocked_revision):
            return False
        # Watches need the history, so each round gives up at most half of it.
        await self._trim_history(min(_middle_revision(machine.history), ended.blocked_revision))
        return True

    async def _trim_history(self, revision: int) -> None:
        if revision > self._machine().history.floor:
            await self._propose(TrimHistory(revision))
            log.info("history_trimmed revision=%d reason=values_in_store", revision)

    async def _with_values(self, pairs: Pairs) -> Pairs:
        """Reads the offloaded values among the records, with one read per pack. Leaves out those that are
        lost."""
        packs: dict[int, list[Reference]] = {}
        for _, found in pairs:
            if (reference := record.reference(found)) is not None:
                packs.setdefault(reference.object, []).append(reference)
        values: dict[bytes, bytes] = {}
        for number, references in packs.items():
            try:
                values |= await self._read(references)
            except ValueLost as error:
                self._failed.add(number)
                log.error("values_not_moved object=%d %s", number, error)
                values |= await self._salvage(references)
        resolved = ((key, filled(found, values)) for key, found in pairs)
        return [(key, found) for key, found in resolved if not record.is_reference(found)]

    async def _read(self, references: list[Reference]) -> dict[bytes, bytes]:
        size = max(each.offset + each.length for each in references) - min(each.offset for each in references)
        return await self._store.background.submit(partial(read_by_digest, references), size=size)

    async def _salvage(self, references: list[Reference]) -> dict[bytes, bytes]:
        """Reads the values of a damaged pack one by one, but not those in a part that is missing."""
        values: dict[bytes, bytes] = {}
        missing: set[int] = set()
        for each in references:
            if each.offset // PART_BYTES not in missing:
                try:
                    values |= await self._read([each])
                except ValueLost as error:
                    if error.reason == "missing":
                        missing.add(error.part)
        return values

    async def _recall(self, batch: ValueBatch) -> None:
        """Moves offloaded values back into memory. They travel through the log, as the state machine reads no
        store."""
        pairs = await self._with_values(batch.pairs)
        if pairs:
            values = tuple((key, record.mod_revision(found), record.value(found)) for key, found in pairs)
            await self._propose(RecallValues(values))
            self._cursor.moved_bytes += batch.value_bytes

    async def _end_draining(self, ended: Cursor) -> bool:
        """Turns the mode off once neither a key nor the history refers to the store. Returns whether the next
        round should start at once."""
        objects = self._machine().objects
        if objects.live_bytes:
            await self._trim_history(ended.blocked_revision)
            return bool(ended.moved_bytes or ended.blocked_revision)
        await self._trim_history(max((each.revision for each in objects.scan()), default=0))
        await self._propose(SetValueMode("off"))
        log.info("values_in_store mode=%s", self._machine().objects.mode)
        return False


def _middle_revision(history: History) -> int:
    """Returns the revision that splits the history's changes in half, or 0 if it has none."""
    segments = [segment.revisions for segment in history.after(history.floor)]
    position = sum(map(len, segments)) // 2
    for revisions in segments:
        if position < len(revisions):
            return revisions[position]
        position -= len(revisions)
    return 0


@dataclass(slots=True)
class ValueBatch:
    """The records for one pack or one recall."""

    pairs: Pairs = field(default_factory=list)
    key_bytes: int = 0
    value_bytes: int = 0

    def add(self, key: Key, found: Record) -> None:
        self.pairs.append((key, found))
        self.key_bytes += len(key)
        self.value_bytes += record.value_length(found)

    @property
    def has_offloaded_values(self) -> bool:
        return any(record.is_reference(found) for _, found in self.pairs)

    def is_full(self, bytes_max: int) -> bool:
        fills_an_entry = len(self.pairs) >= PACK_VALUES_MAX or self.key_bytes >= ENTRY_BYTES
        return fills_an_entry or self.value_bytes >= bytes_max


class Cursor:
    """One round, from the first key to the last."""

    def __init__(self, machine: Callable[[], Machine]) -> None:
        self._machine = machine
        self._next_key: Key | None = b""  # None after the last key
        self._batch_start: Key | None = b""  # where the latest batch began
        self.moved_bytes = 0
        # If the history were trimmed up to this revision, the values that had to be skipped could move.
        self.blocked_revision = 0  # 0 if no value waits for that

    @property
    def has_ended(self) -> bool:
        return self._next_key is None

    def repeat_batch(self) -> None:
        """Goes back, so that the next batch begins where the latest one did."""
        self._next_key = self._batch_start

    async def gather(self, wanted: Callable[[Record], bool], bytes_max: int) -> ValueBatch:
        """Advances the cursor until the batch is full or the round ends.

        A value whose write is still in the history can't move. The cursor notes its revision, so that the
        history can be trimmed for it. Merely rewriting a sparse pack is not worth that.
        """
        batch, self._batch_start = ValueBatch(), self._next_key
        while self._next_key is not None:
            machine = self._machine()
            floor, draining = machine.history.floor, machine.objects.mode == "draining"
            keys, records, self._next_key = machine.items.read(self._next_key, None, KEYS_AT_ONCE)
            for key, found in zip(keys, records, strict=True):
                if not wanted(found):
                    continue
                if (revision := record.mod_revision(found)) <= floor:
                    batch.add(key, found)
                elif draining or not record.is_reference(found):
                    self.blocked_revision = max(self.blocked_revision, revision)
                if batch.is_full(bytes_max):
                    self._next_key = key + b"\0"  # the smallest key after this one
                    return batch
            await asyncio.sleep(0)
        return batch


async def write_and_commit(
    store: ValueStore, propose: Propose, number: int, size: int, pairs: Pairs, *, is_mirrored: bool
) -> None:
    """Fills a reserved object and makes the keys refer to it. Otherwise, gives the reservation up."""
    result = None
    abandon = AbandonObject(number, size)
    try:
        pack, moves = await store.background.submit(partial(_write, number, pairs), size=2 * size)
        if is_mirrored:
            await store.mirror.write_pack(number, pack)
        result = await propose(MoveValues(number, size, moves))
    except StoreUnavailable as error:
        # In a full store, the partial pack is removed immediately. Otherwise the attempts, one each second,
        # would use up the remaining space, and each would count as a whole pack of garbage.
        if is_full(error):
            await store.background.submit(lambda objects: objects.remove(number, size))
            abandon = AbandonUpload(number, size=0)
        raise
    finally:
        if not isinstance(result, ObjectsChanged):
            propose(abandon)  # If this fails, the reservation expires.


def _write(number: int, pairs: Pairs, objects: Objects) -> tuple[bytes, tuple[Move, ...]]:
    """Writes a pack and reads it back. Returns it, and the position of each value. Runs in a thread."""
    values = [_value_view(found) for _, found in pairs]
    pack = b"".join(values)
    objects.write(number, pack)
    if objects.read(number, 0, len(pack)) != pack:
        raise StoreUnavailable("the backup store returned other bytes than were written", reason="damaged")
    offsets = accumulate(map(len, values), initial=0)
    return pack, tuple(
        Move(key, record.mod_revision(found), offset, len(value), hashlib.sha256(value).digest())
        for (key, found), value, offset in zip(pairs, values, offsets, strict=False)
    )


def _value_view(found: Record) -> memoryview:
    """Returns a record's value without copying it."""
    *_, value_offset = record.fields(found)
    return memoryview(found)[value_offset:]
