"""The replicated table of *value objects*, which hold values in the backup store (`--values-in-store`).

Objects never change. The log assigns their numbers, and never reuses one. Each goes through these states:

    reserved    It may be written, up to its size and until its reservation expires.
    live        Keys refer to it, or the history or stored outcomes may. `live` counts the keys' bytes.
    retired     Nothing has referred to it since `retired_index`. Readers and backups may still do so.
    condemned   It is being deleted. Afterwards it is forgotten.

An object that is never used goes from reserved to retired. So every object that may be written is in this
table, and garbage collection never depends on listing the backup store.

The table also has what each member has announced about itself. Its *hold* keeps the objects of a past log
index from being deleted while it reads them. Its *nominee* is the backup store that it was configured with,
to which the cluster may migrate (`backup/repair/migration.py`). Its *watermarks* (`marks`) are the sizes of
data at which its memory gets tight.

    table   "found" member               -> the id of the store that the member has found at its nominee
            "hold" member                -> msgpack [index, until_ms]
            "mirror" member              -> msgpack of the member's `--mirror`; "" if it has dropped it
            "mode"                       -> msgpack "on", "draining" or "off"
            "needs" member               -> msgpack of `BackupRetention`
            "next"                       -> msgpack of the next object's number
            "node" member                -> msgpack of `MemoryWatermarks`
            "nominee" member             -> the member's `--snapshots`, if that was ever not the cluster's
            "object" number u64 big endian -> msgpack of `StoredObject`
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from raftkv.kv import record
from raftkv.kv.history.changes import Changed, is_gone
from raftkv.kv.prefixes import prefix_end
from raftkv.kv.table import Table

# While draining, values move back into memory, and no new object can be reserved.
Mode = Literal["off", "on", "draining"]
State = Literal["reserved", "live", "retired", "condemned"]

_HOLD, _MODE, _NEXT, _NODE, _OBJECT = b"hold", b"mode", b"next", b"node", b"object"
_FOUND, _MIRROR, _NEEDS, _NOMINEE = b"found", b"mirror", b"needs", b"nominee"
_NUMBER = struct.Struct(">Q")
_SCANNED_AT_ONCE: Final = 250


class StoredObject(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """`size` counts bytes of values, without the store's own framing."""

    number: int
    state: State
    size: int
    live: int = 0  # the part of `size` that keys refer to
    revision: int = 0  # the last revision that removed a reference to it
    first_index: int = 0  # the log entry that made it live; 0 if it was never used
    retired_index: int = 0  # the log entry that retired it; 0 if it was never used
    time_ms: int = 0  # the log time at which its reservation expires, or at which it was retired
    large: bool = False  # It holds one large value, and not a pack of offloaded ones.

    def is_unused(self, floor: int, log_time_ms: int) -> bool:
        """Whether it can be retired. `floor` is that of the history."""
        if self.state == "reserved":
            return self.time_ms <= log_time_ms
        return self.state == "live" and not self.live and self.revision <= floor

    def is_garbage(self, retired_by_ms: int, needed_index: int | None) -> bool:
        """Whether it was retired by that log time, and no state from `needed_index` on refers to it. None
        means that no past state is needed."""
        unneeded = needed_index is None or self.retired_index <= needed_index
        return self.state == "retired" and self.time_ms <= retired_by_ms and unneeded


class MemoryWatermarks(NamedTuple):
    """The sizes of data, in bytes, at which a member's memory gets tight."""

    move: int  # From here on, values must move to the backup store.
    stall: int  # From here on, writes must slow down.


class BackupRetention(NamedTuple):
    """The backups that a member keeps."""

    seconds: float  # their greatest age
    snapshots: int  # their number, or 0 if only the age decides


class _Hold(NamedTuple):
    """A reader needs the objects of the state at `log_index`, until the log time `until_ms`."""

    log_index: int
    until_ms: int


_encode = msgspec.msgpack.Encoder().encode
_decode_hold = msgspec.msgpack.Decoder(_Hold).decode
_decode_object = msgspec.msgpack.Decoder(StoredObject).decode
_decode_marks = msgspec.msgpack.Decoder(MemoryWatermarks).decode
_decode_retention = msgspec.msgpack.Decoder(BackupRetention).decode
_decode_mode = msgspec.msgpack.Decoder(Mode).decode


class ObjectTable:
    """The table of the module docstring, with totals over its objects.

    Only commands change it. A lookup of what a member has not announced returns None or "". Live bytes are
    settled at the end of each log entry (`release`).
    """

    __slots__ = ("count", "large_count", "live_bytes", "mode", "retired_index", "stored_bytes", "table")

    def __init__(self, changes: list[bytes]) -> None:
        self.table = Table(changes)
        # The rest is derived from the table, and `load` computes it again.
        self.mode: Mode = "off"
        self.count = 0  # the number of objects, in any state
        self.stored_bytes = 0  # the size of all objects that are past their reservation
        self.live_bytes = 0  # the part of that which keys refer to
        self.large_count = 0  # the number of large values that keys refer to
        self.retired_index = 0  # an upper bound on the `retired_index` of every object

    @property
    def garbage_bytes(self) -> int:
        """The bytes in the store that no key refers to."""
        return self.stored_bytes - self.live_bytes

    @property
    def is_configured(self) -> bool:
        """Whether the mode was ever set."""
        return self.table.get(_MODE) is not None

    def get(self, number: int) -> StoredObject | None:
        stored = self.table.get(_OBJECT + _NUMBER.pack(number))
        return None if stored is None else _decode_object(stored)

    def has_forgotten(self, number: int) -> bool:
        """Whether the number has been used up, and its object is no longer in the table."""
        return 0 < number < self.next_number and self.get(number) is None

    def marks(self, member: str) -> MemoryWatermarks | None:
        stored = self.table.get(_NODE + member.encode())
        return None if stored is None else _decode_marks(stored)

    def nominee(self, member: str) -> str | None:
        stored = self.table.get(_NOMINEE + member.encode())
        return None if stored is None else stored.decode()

    def found_store(self, member: str) -> str:
        """Returns the id of the store that the member has found at its nominee, or "" for none."""
        stored = self.table.get(_FOUND + member.encode())
        return "" if stored is None else stored.decode()

    def mirror(self, member: str) -> str:
        stored = self.table.get(_MIRROR + member.encode())
        return "" if stored is None else msgspec.msgpack.decode(stored, type=str)

    def retention(self, member: str) -> BackupRetention | None:
        stored = self.table.get(_NEEDS + member.encode())
        return None if stored is None else _decode_retention(stored)

    def scan(self, after: int = 0) -> Iterator[StoredObject]:
        """Yields the objects with a higher number, in order. The table may change in between."""
        start: bytes | None = _OBJECT + _NUMBER.pack(after + 1)
        while start is not None:
            _, rows, start = self.table.read(start, None, _SCANNED_AT_ONCE)
            yield from map(_decode_object, rows)

    def held_index(self, log_time_ms: int) -> int | None:
        """Returns the lowest log index whose objects a reader still needs, or None if there is none."""
        holds = self._holds().values()
        return min((hold.log_index for hold in holds if hold.until_ms > log_time_ms), default=None)

    def _holds(self) -> dict[bytes, _Hold]:
        """Returns the holds by their keys in the table."""
        keys, rows, _ = self.table.read(_HOLD, prefix_end(_HOLD), self.table.count)
        return dict(zip(keys, map(_decode_hold, rows), strict=True))

    def load(self) -> None:
        """Recomputes the mode and the totals after the table was filled. Raises ValueError."""
        try:
            mode = self.table.get(_MODE)
            self.mode = "off" if mode is None else _decode_mode(mode)
            for stored in self.scan():
                self._account(stored, sign=1)
        except msgspec.MsgspecError as error:
            raise ValueError(f"the table of objects can't be read: {error}") from error

    def copy_totals(self, other: ObjectTable) -> None:
        """Takes the totals from `other`, whose table must have been copied already. This is cheaper than
        `load`.
        """
        self.mode, self.count, self.large_count = other.mode, other.count, other.large_count
        self.stored_bytes, self.live_bytes = other.stored_bytes, other.live_bytes
        self.retired_index = other.retired_index

    def set_mode(self, mode: Mode) -> None:
        self.mode = mode
        self.table.set(_MODE, _encode(mode))

    def set_marks(self, member: str, move: int, stall: int) -> None:
        self.table.set(_NODE + member.encode(), _encode((move, stall)))

    def nominate(self, member: str, url: str, store_id: str) -> None:
        self.table.set(_NOMINEE + member.encode(), url.encode())
        if store_id:
            self.table.set(_FOUND + member.encode(), store_id.encode())
        elif self.found_store(member):
            self.table.delete(_FOUND + member.encode())

    def name_mirror(self, member: str, url: str) -> None:
        self.table.set(_MIRROR + member.encode(), _encode(url))

    def name_retention(self, member: str, seconds: float, count: int) -> None:
        self.table.set(_NEEDS + member.encode(), _encode((float(seconds), count)))

    def reserve(self, size: int, expires_ms: int, number: int = 0) -> int:
        """Returns the new object's number: the next one, or `number` if that is higher."""
        number = max(number, self.next_number)
        self.table.set(_NEXT, _encode(number + 1))
        self.set(StoredObject(number, "reserved", size, time_ms=expires_ms))
        return number

    @property
    def next_number(self) -> int:
        stored = self.table.get(_NEXT)
        return 1 if stored is None else msgspec.msgpack.decode(stored, type=int)

    def reservation(self, number: int, log_time_ms: int) -> StoredObject | None:
        """Returns the object if it is reserved and the reservation has not expired."""
        stored = self.get(number)
        if stored is None or stored.state != "reserved":
            return None
        return stored if log_time_ms < stored.time_ms else None

    def set(self, new: StoredObject) -> None:
        if (old := self.get(new.number)) is not None:
            self._account(old, sign=-1)
        self._account(new, sign=1)
        self.table.set(_OBJECT + _NUMBER.pack(new.number), _encode(new))

    def forget(self, old: StoredObject) -> None:
        self._account(old, sign=-1)
        self.table.delete(_OBJECT + _NUMBER.pack(old.number))

    def hold(self, member: str, index: int, until_ms: int, log_time_ms: int) -> None:
        """Replaces the member's hold, and drops those that have expired."""
        for key, hold in self._holds().items():
            if hold.until_ms <= log_time_ms:
                self.table.delete(key)
        self.table.set(_HOLD + member.encode(), _encode(_Hold(index, until_ms)))

    def release(self, changes: Iterable[Changed]) -> None:
        """Subtracts the references that these changes have removed from their objects' live bytes."""
        freed_bytes: dict[int, int] = {}  # by object
        last_revisions: dict[int, int] = {}
        for revision, _, old, new in changes:
            if old is None or not record.is_reference(old):
                continue
            reference = record.reference(old)
            assert reference is not None
            if is_gone(new) or record.reference(new) != reference:
                freed_bytes[reference.object] = freed_bytes.get(reference.object, 0) + reference.length
                last_revisions[reference.object] = revision
        for number, size in freed_bytes.items():
            self.subtract(number, size, last_revisions[number])

    def subtract(self, number: int, size: int, revision: int = 0) -> None:
        """Takes `size` off the object's live bytes. If the history keeps the old reference, `revision` is
        that of its change, and the object stays live until the history has been compacted up to that
        revision.
        """
        if (stored := self.get(number)) is not None:
            self.set(replace(stored, live=stored.live - size, revision=max(stored.revision, revision)))

    def add_live_bytes(self, number: int, size: int) -> None:
        """Notes that keys refer to `size` more bytes of the object."""
        if (stored := self.get(number)) is not None:
            self.set(replace(stored, live=stored.live + size))

    def _account(self, stored: StoredObject, sign: int) -> None:
        """Adds the object to the totals if `sign` is 1, and takes it out if `sign` is -1."""
        self.count += sign
        if stored.state != "reserved":
            self.stored_bytes += sign * stored.size
            self.live_bytes += sign * stored.live
            if stored.large and stored.live > 0:
                self.large_count += sign
            self.retired_index = max(self.retired_index, stored.retired_index)
