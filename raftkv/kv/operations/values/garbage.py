"""The commands that take an unused object through its last states: retired, condemned and forgotten.

The proposer chooses the objects, but the state may change before its command is applied. So each command
checks every object again, and skips those that no longer qualify.
"""

from __future__ import annotations

from msgspec.structs import replace

from raftkv.kv.machine import Machine
from raftkv.kv.operations.operation import Idempotency
from raftkv.kv.operations.values.base import ObjectsChanged, ValueCommand
from raftkv.model import Unsigned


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
                # No state has ever referred to an expired reservation, so no reader or backup needs it.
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
    """Removes condemned objects from the table, once they are deleted from the backup store. Each is named by
    its number and `time_ms`, because a delayed upload may have recreated the object after that deletion. It
    is then retired again with a new `time_ms`, and must stay in the table.
    """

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
