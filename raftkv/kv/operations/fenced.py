"""Any command, but only while a lock is held by the one who asks."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, ClassVar, Self

import msgspec

from raftkv.kv import operations
from raftkv.kv.leases import LOCK_KEYS_MAX
from raftkv.kv.machine import prefix_end
from raftkv.kv.operations.operation import Idempotency, Incoming, Operation, Rights, Sizes
from raftkv.kv.record import Key
from raftkv.model import Refused, Result

if TYPE_CHECKING:
    from raftkv.kv.machine import Machine


class LockLost(Refused, frozen=True, gc=False, tag="k!"):
    """`holder` is the token that holds the lock now, 0 where nobody does."""

    holder: int


class Fenced(Operation, frozen=True, tag="f"):
    """Happens only while the lock's holder is the one with that token: of the keys that begin with `lock`
    and hang on a lease, the one that was created first, at revision `token`."""

    since: ClassVar[int] = 2

    lock: Key
    token: int
    command: operations.Command
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> Result:
        holder = machine.holder(self.lock)
        return self.command.apply(machine, revision) if holder and holder == self.token else LockLost(holder)

    def permit(self, caller: Rights) -> None:
        if not caller.may_all("write", self.lock):  # who may hold a lock may know its token
            caller.check_range("read", self.lock)
        self.command.permit(caller)

    def growth(self, sizes: Sizes) -> int:
        return self.command.growth(sizes)

    def answer_bytes(self, incoming: Incoming) -> int:
        return self.command.answer_bytes(incoming)

    @property
    def only_reads(self) -> bool:
        return self.command.only_reads

    def range_keys(self, machine: Machine) -> int:
        """With those that begin with the lock."""
        below = machine.items.count_within(self.lock, prefix_end(self.lock))
        return min(below, LOCK_KEYS_MAX) + self.command.range_keys(machine)

    def meant(self) -> Self:
        return msgspec.structs.replace(self, command=self.command.meant())

    def leases(self) -> Iterable[int]:
        return self.command.leases()

    @property
    def size_bytes(self) -> int:
        return self.command.size_bytes
