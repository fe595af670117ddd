"""The commands that move values into the store and back, and that collect its garbage.

`kv/objects.py` describes the life of an object. No command reads the store: whoever proposes one has done the
I/O before. Moving a value makes no revision and no event.

Only records at or below the history's floor may move. A newer record is also in the history, and a snapshot
stores it once for both. If the two differed, a node that loads the snapshot would diverge from the others.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import ClassVar, Final, Self

import msgspec
from msgspec.structs import replace

from raftkv.kv import operations, record
from raftkv.kv.machine import Machine
from raftkv.kv.objects import Mode, StoredObject
from raftkv.kv.operations.leases import LeaseRefused, refusal
from raftkv.kv.operations.operation import (
    ClusterOperation,
    Condition,
    Idempotency,
    Incoming,
    KeyWrite,
    Operation,
    Rights,
    Sizes,
    size_of,
)
from raftkv.kv.operations.put import LeasedPut, Put, Written
from raftkv.kv.record import Key, Record
from raftkv.kv.table import Block
from raftkv.levels import WITH_NAMED_STORES, WITH_STORE_LIST, WITH_STORED_VALUES, WITH_UNIQUE_OBJECTS
from raftkv.model import DEFAULT_CONTENT_TYPE, Reference, Refused, Result, Unsigned

NONCE_BITS: Final = 12
_UNIX_MS_MAX: Final = 1 << 43  # the year 2248; a wrong clock must leave room for further numbers


class ObjectReserved(Result, frozen=True, gc=False, tag="V+"):
    object: int


class ObjectsChanged(Result, frozen=True, gc=False, tag="V"):
    """`count` is the number of values or objects that the command has changed."""

    count: int


class ValuesNotInStore(Refused, frozen=True, gc=False, tag="V!"):
    """The cluster does not keep values in the store, or is moving them back."""


class ReservationLost(Refused, frozen=True, gc=False, tag="Vx"):
    """The object's reservation has expired. A retry must write another object."""

    final: ClassVar[bool] = False


class ValueCommand(ClusterOperation, frozen=True):
    """A command that a node proposes on its own authority."""

    since: ClassVar[int] = WITH_STORED_VALUES


class SetValueMode(ValueCommand, frozen=True, tag="Vm"):
    """With `initial`, it does nothing if the mode was set before, so that a node's flag does not overrule an
    administrator. Only the end of draining leads to "off": no key may refer to the store then."""

    mode: Mode
    initial: bool = False
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> ObjectsChanged:
        objects = machine.objects
        if (
            machine.level < WITH_STORED_VALUES
            or self.mode == objects.mode
            or (self.initial and objects.is_configured)
        ):
            return ObjectsChanged(0)
        if self.mode == "off" and (objects.mode != "draining" or objects.live_bytes):
            return ObjectsChanged(0)
        objects.set_mode(self.mode)
        machine.items.extra_bytes = record.cold_bytes
        return ObjectsChanged(1)


# --- writing objects -----------------------------------------------------------------------------------


class ReserveObject(ValueCommand, frozen=True, tag="Vr"):
    """Permits writing a new object of at most `size` bytes, for `ttl_ms`."""

    size: Unsigned
    ttl_ms: Unsigned
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> ObjectReserved | ValuesNotInStore:
        if machine.objects.mode != "on":
            return ValuesNotInStore()
        return ObjectReserved(machine.objects.reserve(self.size, machine.log_time_ms + self.ttl_ms))


class ReserveUniqueObject(ReserveObject, frozen=True, tag="Vu"):
    """Reserves an object whose number no other history of this cluster has used.

    A cluster that is started from older disks would count the same numbers again, and overwrite the objects
    of its lost future. So numbers jump to the proposer's time. `nonce` separates two histories whose clocks
    agree, or are both behind the last number."""

    since: ClassVar[int] = WITH_UNIQUE_OBJECTS

    unix_ms: Unsigned = 0
    nonce: Unsigned = 0

    def apply(self, machine: Machine, revision: int) -> ObjectReserved | ValuesNotInStore:
        objects = machine.objects
        if objects.mode != "on":
            return ValuesNotInStore()
        earliest = min(self.unix_ms, _UNIX_MS_MAX) << NONCE_BITS
        number = max(objects.next_number, earliest) + self.nonce % (1 << NONCE_BITS)
        return ObjectReserved(objects.reserve(self.size, machine.log_time_ms + self.ttl_ms, number))


class ExtendReservation(ValueCommand, frozen=True, tag="Ve"):
    """Raises a reservation's size and renews it. It never shrinks or shortens one."""

    object: Unsigned
    size: Unsigned
    ttl_ms: Unsigned
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> ObjectReserved | ReservationLost:
        reservation = machine.objects.reservation(self.object, machine.log_time_ms)
        if reservation is None:
            return ReservationLost()
        expires_ms = max(reservation.time_ms, machine.log_time_ms + self.ttl_ms)
        machine.objects.set(replace(reservation, size=max(reservation.size, self.size), time_ms=expires_ms))
        return ObjectReserved(self.object)


class AbandonObject(ValueCommand, frozen=True, tag="Va"):
    """Retires an object unless it was put to use. `size` bounds what was written.

    A writer that was paused may have written after the object was deleted. The object then enters the table
    again, and is deleted once more.
    """

    object: Unsigned
    size: Unsigned
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> ObjectsChanged:
        objects = machine.objects
        reservation = objects.get(self.object)
        if not 0 < self.object < objects.next_number or (reservation and reservation.first_index):
            return ObjectsChanged(0)
        size = self._written(reservation)
        objects.set(StoredObject(self.object, "retired", size, time_ms=machine.log_time_ms))
        return ObjectsChanged(1)

    def _written(self, reservation: StoredObject | None) -> int:
        return max(self.size, reservation.size if reservation else 0)


class AbandonUpload(AbandonObject, frozen=True, tag="Vb"):
    """Counts only the `size` that has arrived as garbage, and not what the client had announced."""

    since: ClassVar[int] = WITH_UNIQUE_OBJECTS

    def _written(self, reservation: StoredObject | None) -> int:
        return self.size


class PutReference(KeyWrite, frozen=True, tag="Vp"):
    """A put of a large value, which fills a reserved object. `lease` and `ttl_ms` are as in `LeasedPut`."""

    since: ClassVar[int] = WITH_STORED_VALUES
    result_type: ClassVar[type[Result]] = Written

    key: Key
    reference: Reference
    content_type: str = DEFAULT_CONTENT_TYPE
    condition: Condition | None = None
    return_previous: bool = False
    idempotency: Idempotency | None = None
    lease: int = 0
    ttl_ms: int = 0

    @classmethod
    def of_put(cls, put: Put, reference: Reference) -> Self:
        """Returns the put with the reference in place of its value."""
        leased = (put.lease, put.ttl_ms) if isinstance(put, LeasedPut) else (0, 0)
        options = (put.content_type, put.condition, put.return_previous, put.idempotency)
        return cls(put.key, replace(reference, large=True), *options, *leased)

    def write(
        self, machine: Machine, block: Block, old: Record | None, revision: int
    ) -> Written | LeaseRefused | ReservationLost:
        number, size = self.reference.object, self.reference.length
        if machine.objects.mode != "on" or not machine.objects.reservation(number, machine.log_time_ms):
            return ReservationLost()
        lease = 0
        if self.lease or self.ttl_ms:
            if (refused := refusal(machine, self.lease)) is not None:
                return refused
            lease = self.lease or machine.own_lease(self.ttl_ms)
        created, _, version = (revision, 0, 0) if old is None else record.revisions(old)
        head = record.pack(created, revision, version + 1, self.content_type, b"", lease)
        machine.store(block, self.key, old, revision, record.with_reference(head, self.reference))
        machine.objects.set(
            StoredObject(number, "live", size, size, first_index=machine.applied_index, large=True)
        )
        previous = record.item(self.key, old) if old is not None and self.return_previous else None
        return Written(revision, old is None, previous)

    def size_after(self, before: int | None) -> int:
        return size_of(self.key, b"", self.content_type) + record.REFERENCE_BYTES

    def as_requested(self) -> Self:
        """A retry uploads the same bytes into another object."""
        return replace(self, reference=replace(self.reference, object=0))

    def leases(self) -> Iterable[int]:
        return (self.lease,) if self.lease else ()

    @property
    def size_bytes(self) -> int:
        return len(self.key) + record.REFERENCE_BYTES


# --- moving values -------------------------------------------------------------------------------------


class SetMarks(ValueCommand, frozen=True, tag="Vk"):
    """Tells the other members from which sizes of data `member` needs values to move, and writes to slow."""

    member: str
    move: Unsigned
    stall: Unsigned
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> ObjectsChanged:
        machine.objects.set_marks(self.member, self.move, self.stall)
        return ObjectsChanged(1)


class NominateStore(ValueCommand, frozen=True, tag="Vn"):
    """Tells the leader which store `member` was started with. A majority can move the cluster there."""

    since: ClassVar[int] = WITH_NAMED_STORES

    member: str
    url: str
    store_id: str = ""  # of the store that it finds there, if there is one yet
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> ObjectsChanged:
        if machine.level < WITH_STORED_VALUES:  # Older snapshots have no table of objects.
            return ObjectsChanged(0)
        machine.objects.nominate(self.member, self.url, self.store_id)
        return ObjectsChanged(1)


class NameMirror(ValueCommand, frozen=True, tag="Vy"):
    """Tells the other members which mirror `member` was started with, so that they notice if they lack it."""

    since: ClassVar[int] = WITH_NAMED_STORES

    member: str
    url: str  # empty for none
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> ObjectsChanged:
        if machine.level < WITH_STORED_VALUES:  # Older snapshots have no table of objects.
            return ObjectsChanged(0)
        machine.objects.name_mirror(self.member, self.url)
        return ObjectsChanged(1)


class NameRetention(ValueCommand, frozen=True, tag="Vz"):
    """Tells the other members which backups `member` keeps, so that none of them deletes those."""

    since: ClassVar[int] = WITH_STORE_LIST

    member: str
    seconds: float  # the window, or with a `count` the greatest age
    count: Unsigned = 0  # of snapshots
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> ObjectsChanged:
        if machine.level < WITH_STORED_VALUES:  # Older snapshots have no table of objects.
            return ObjectsChanged(0)
        machine.objects.name_retention(self.member, self.seconds, self.count)
        return ObjectsChanged(1)


class Move(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The value that `key` got at `revision`, and its position in a pack."""

    key: Key
    revision: int
    offset: Unsigned
    length: Unsigned
    digest: bytes


class MoveValues(ValueCommand, frozen=True, tag="Vo"):
    """Points keys at a reserved pack, from memory or from an older pack. Changed keys are skipped."""

    object: Unsigned
    size: Unsigned
    moves: tuple[Move, ...]
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> ObjectsChanged | ReservationLost:
        objects = machine.objects
        if objects.mode != "on" or not objects.reservation(self.object, machine.log_time_ms):
            return ReservationLost()
        objects.set(StoredObject(self.object, "live", self.size, first_index=machine.applied_index))
        count = live = 0
        for move in self.moves:
            old = _movable(machine, move.key, move.revision, move.length)
            if old is not None:
                reference = Reference(self.object, move.offset, move.length, move.digest)
                _relocate(machine, move.key, old, record.with_reference(old, reference))
                count += 1
                live += move.length
        objects.subtract(self.object, -live)
        return ObjectsChanged(count)


class RecallValues(ValueCommand, frozen=True, tag="Vi"):
    """Brings values back into memory. Each is `(key, mod_revision, value)`. Changed keys are skipped."""

    values: tuple[tuple[Key, int, bytes], ...]
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> ObjectsChanged:
        count = 0
        for key, mod_revision, value in self.values:
            old = _movable(machine, key, mod_revision, len(value))
            if old is not None and record.is_reference(old):
                _relocate(machine, key, old, record.with_value(old, value))
                count += 1
        return ObjectsChanged(count)

    def growth(self, sizes: Sizes) -> int:
        return self.size_bytes

    @property
    def size_bytes(self) -> int:
        return sum(len(key) + len(value) for key, _, value in self.values)


class TrimHistory(ValueCommand, frozen=True, tag="Vt"):
    """Raises the history's floor, so that the values up to `revision` can move. Unlike `Compact`, it does not
    count as a client's compaction."""

    revision: int
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> ObjectsChanged:
        history = machine.open_history
        if history.window is None or not history.has(self.revision) or self.revision > machine.revision:
            return ObjectsChanged(0)
        history.compact(self.revision)
        return ObjectsChanged(1)


def _movable(machine: Machine, key: Key, revision: int, length: int) -> Record | None:
    """Returns the key's record if it is still the one that the proposer read, and is old enough to move."""
    stored = machine.lookup(key)
    if stored is None or not record.mod_revision(stored) == revision <= machine.open_history.floor:
        return None
    # An empty value would add no live bytes, and so would not keep its object.
    return stored if record.value_length(stored) == length > 0 else None


def _relocate(machine: Machine, key: Key, old: Record, new: Record) -> None:
    machine.items.set(key, new)
    if (reference := record.reference(old)) is not None:
        machine.objects.subtract(reference.object, reference.length)


class WithValues(Operation, frozen=True, tag="Vw"):
    """A command that was refused as `Cold`, with the values that it needs, by their digests."""

    since: ClassVar[int] = WITH_STORED_VALUES

    command: operations.Command
    values: tuple[tuple[bytes, bytes], ...]
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> Result:
        outer = machine.attached
        machine.attached = {**outer, **dict(self.values)}
        try:
            return self.command.apply(machine, revision)
        finally:
            machine.attached = outer

    def needs(self, machine: Machine) -> list[Reference]:
        attached = dict(self.values)
        return [reference for reference in self.command.needs(machine) if reference.digest not in attached]

    def permit(self, caller: Rights) -> None:
        self.command.permit(caller)

    def growth(self, sizes: Sizes) -> int:
        return self.command.growth(sizes)

    def response_bytes(self, incoming: Incoming) -> int:
        return self.command.response_bytes(incoming)

    @property
    def only_reads(self) -> bool:
        return self.command.only_reads

    def range_keys(self, machine: Machine) -> int:
        return self.command.range_keys(machine)

    def leases(self) -> Iterable[int]:
        return self.command.leases()

    @property
    def size_bytes(self) -> int:
        return self.command.size_bytes + sum(len(value) for _, value in self.values)


# --- garbage -------------------------------------------------------------------------------------------


class HoldObjects(ValueCommand, frozen=True, tag="Vh"):
    """A reader on `member` needs the objects of the state at `index`, for `ttl_ms` more."""

    member: str
    index: Unsigned
    ttl_ms: Unsigned
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> ObjectsChanged:
        now_ms = machine.log_time_ms
        machine.objects.hold(self.member, self.index, now_ms + self.ttl_ms, now_ms)
        return ObjectsChanged(1)


class RetireObjects(ValueCommand, frozen=True, tag="Vd"):
    """Retires those objects that neither a key nor the history refers to, and expired reservations."""

    objects: tuple[Unsigned, ...]
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> ObjectsChanged:
        count, now_ms = 0, machine.log_time_ms
        for stored in filter(None, map(machine.objects.get, self.objects)):
            if stored.is_unused(machine.open_history.floor, now_ms):
                index = machine.applied_index if stored.state == "live" else 0
                machine.objects.set(replace(stored, state="retired", retired_index=index, time_ms=now_ms))
                count += 1
        return ObjectsChanged(count)


class CondemnObjects(ValueCommand, frozen=True, tag="Vc"):
    """Permits deleting those objects that were retired at least `grace_ms` ago, and that no reader holds. The
    proposer has checked that no backup needs them."""

    objects: tuple[Unsigned, ...]
    grace_ms: Unsigned
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> ObjectsChanged:
        count, now_ms = 0, machine.log_time_ms
        held = machine.objects.held_index(now_ms)
        for stored in filter(None, map(machine.objects.get, self.objects)):
            if stored.is_garbage(now_ms - self.grace_ms, held):
                machine.objects.set(replace(stored, state="condemned"))
                count += 1
        return ObjectsChanged(count)


class ForgetObjects(ValueCommand, frozen=True, tag="Vf"):
    """Removes condemned objects from the table, once they are deleted from the store. Each is named by its
    number and `time_ms`, since it may have been abandoned again after that deletion."""

    objects: tuple[tuple[Unsigned, int], ...]
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> ObjectsChanged:
        count = 0
        for number, time_ms in self.objects:
            stored = machine.objects.get(number)
            if stored is not None and stored.state == "condemned" and stored.time_ms == time_ms:
                machine.objects.forget(stored)
                count += 1
        return ObjectsChanged(count)


ValueCommands = (
    SetValueMode
    | ReserveObject
    | ReserveUniqueObject
    | NominateStore
    | NameMirror
    | NameRetention
    | ExtendReservation
    | AbandonObject
    | AbandonUpload
    | PutReference
    | SetMarks
    | MoveValues
    | RecallValues
    | TrimHistory
    | WithValues
    | HoldObjects
    | RetireObjects
    | CondemnObjects
    | ForgetObjects
)
