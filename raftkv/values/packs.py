"""Writes the values that the mover has chosen into one object, a *pack*, and makes their keys refer to it.

Once `MoveValues` is applied, every member drops these values from memory. So the pack is read back first, and
written to the mirror. A pack is only the values, end to end: their positions and digests go into the log.
"""

from __future__ import annotations

import hashlib
from functools import partial
from itertools import accumulate

from raftkv.backup.failures import is_full
from raftkv.errors import StoreUnavailable
from raftkv.kv import record
from raftkv.kv.operations.values import (
    AbandonObject,
    AbandonUpload,
    Move,
    MoveValues,
    ObjectsChanged,
)
from raftkv.kv.record import Key, Record
from raftkv.values.garbage import Propose
from raftkv.values.objects import Objects
from raftkv.values.store import ValueStore

Pairs = list[tuple[Key, Record]]  # in key order


async def write_and_commit(
    store: ValueStore, propose: Propose, number: int, size: int, pairs: Pairs, *, is_mirrored: bool
) -> None:
    """Fills a reserved object and makes the keys refer to it. Otherwise, gives the reservation up."""
    result = None
    abandon = AbandonObject(number, size)
    try:
        pack, moves = await store.background.submit(partial(_write, number, pairs))
        if is_mirrored:
            await store.mirror.write_pack(number, pack)
        result = await propose(MoveValues(number, size, moves))
    except StoreUnavailable as error:
        # A full store is cleaned up at once. Otherwise an attempt each second would take what room is
        # left, and count its whole pack as garbage.
        if is_full(error) and store.level >= AbandonUpload.since:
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
        raise StoreUnavailable("the store returned other bytes than were written", reason="damaged")
    offsets = accumulate(map(len, values), initial=0)
    return pack, tuple(
        Move(key, record.mod_revision(found), offset, len(value), hashlib.sha256(value).digest())
        for (key, found), value, offset in zip(pairs, values, offsets, strict=False)
    )


def _value_view(found: Record) -> memoryview:
    """Returns a record's value without copying it."""
    *_, value_offset = record.fields(found)
    return memoryview(found)[value_offset:]
