"""The memory limit and the expiry of long-lived idempotency keys, which have an `idempotency_ttl`. The leader
enforces both, and `kv/long_lived.py` stores the keys.

Their outcomes stay for days, and none may be dropped early. So they don't compete with other outcomes, but
have a separate limit of the same size, `--idempotency-bytes-max`. A token may hold only as much as remains
free afterwards, so a single token gets at most half. The largest holder is therefore always the first to be
rejected, and a token that holds little still finds space.

The memory for that limit is not reserved in advance, and outcomes can't be deleted. If they made a node low
on memory, all writes would stop for days. So they are also limited to the memory that the voters can actually
spare, which is divided among tokens by the same rule.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from raftkv.errors import MemoryLow, OutOfSpace, QuotaExceeded, RaftkvError
from raftkv.kv.idempotency import terms_of
from raftkv.kv.long_lived import Holding
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command, ExpireOutcomes, Fenced, Idempotency, Transaction
from raftkv.kv.operations.operation import PendingWrites
from raftkv.kv.operations.values import WithValues
from raftkv.raft.requests.proposals import Done
from raftkv.service.consensus import Consensus

OUTCOME_BYTES: Final = 330  # the size of an outcome without values
STEP_BYTES: Final = 16  # what each step of a transaction adds to that
EXPIRED_AT_ONCE: Final = 256  # Among a million outcomes, this takes 2 to 3 ms.


def is_long_lived(command: Command) -> bool:
    return command.idempotency is not None and bool(terms_of(command.idempotency.fingerprint).ttl_ms)


def outcome_bytes(command: Command, machine: Machine) -> int:
    """Estimates the memory that the command's stored outcome will take."""
    return OUTCOME_BYTES + STEP_BYTES * _steps(command) + command.response_bytes(PendingWrites(machine))


class LongLivedCapacity:
    """Decides which new long-lived keys there is memory for.

    Writes in flight count too. Otherwise one burst could take the space of all other tokens, for a week.
    """

    def __init__(self, consensus: Consensus) -> None:
        self._consensus = consensus
        self.reserved: dict[bytes, tuple[str, int]] = {}  # the owner and the bytes of each key in flight
        self._reserved_bytes: Counter[str] = Counter()  # the same, by owner
        self._memory_bytes: int | None = None  # how much the outcomes may use before a voter is low on memory

    def read_memory(self, spare_bytes: int | None) -> None:
        """Call this after each measurement of memory. `spare_bytes` is how much more every voter can use
        before writes are rejected, or None if that is unknown."""
        stored_bytes = self._consensus.machine.idempotency.long_lived.memory_bytes
        self._memory_bytes = None if spare_bytes is None else stored_bytes + spare_bytes

    def reserve(self, commands: Sequence[Command], owner: str, bytes_max: int) -> int:
        """Returns how many leading commands fit, and reserves their memory until `release`."""
        machine = self._consensus.machine
        available = min(self._available_bytes(owner, bytes_max))
        for number, command in enumerate(commands):
            idempotency = command.idempotency
            if idempotency is None or not is_long_lived(command):
                continue
            size = outcome_bytes(command, machine)
            available -= size
            if available < 0:
                return number
            self.reserved[idempotency.key] = owner, size
            self._reserved_bytes[owner] += size
        return len(commands)

    def _available_bytes(self, owner: str, bytes_max: int) -> tuple[int, int]:
        """Returns how much more the owner may hold within `bytes_max`, and within the voters' memory."""
        stored = self._consensus.machine.idempotency.long_lived
        used = stored.memory_bytes + self._reserved_bytes.total()
        held = stored.holdings.get(owner, Holding()).bytes + self._reserved_bytes[owner]
        # Without tokens, one owner may use all of `bytes_max`. It still gets only half of the spare memory,
        # because keys and values need that too.
        in_setting = (bytes_max - used - held) // 2 if owner else bytes_max - used
        in_memory = in_setting if self._memory_bytes is None else (self._memory_bytes - used - held) // 2
        return in_setting, in_memory

    def release(self, keys: Sequence[Idempotency]) -> None:
        for idempotency in keys:
            if idempotency.key in self.reserved:
                owner, size = self.reserved.pop(idempotency.key)
                self._reserved_bytes[owner] -= size
                if not self._reserved_bytes[owner]:
                    del self._reserved_bytes[owner]

    def rejection(self, owner: str, bytes_max: int, where: str) -> OutOfSpace:
        """Returns the error for a key that does not fit. It is not Overloaded, since a quick retry can't
        help."""
        stored = self._consensus.machine.idempotency.long_lived
        held = stored.holdings.get(owner, Holding()).bytes
        in_setting, in_memory = self._available_bytes(owner, bytes_max)
        if in_memory < in_setting:
            return MemoryLow(
                f"there is no capacity to store this response: your long-lived idempotency keys use {held} "
                "bytes, and are limited to the memory that the fullest voter has left for other writes. "
                "Write without idempotency_ttl until some have expired, or add memory"
            )
        share = (
            f" This token uses {held} bytes, and is limited to the amount that remains free." if owner else ""
        )
        return QuotaExceeded(
            "there is no capacity to store this response: long-lived idempotency keys use "
            f"{stored.memory_bytes} of {bytes_max} bytes (--idempotency-bytes-max{where}).{share} Write "
            "without idempotency_ttl until some have expired, or raise the limit",
            limit=bytes_max,
            size=stored.memory_bytes,
            flag="--idempotency-bytes-max",
        )


def _steps(operation: object) -> int:
    """Counts the steps of a transaction, also if another command wraps it."""
    if isinstance(operation, Transaction):
        return sum(1 + _steps(step) for step in operation.success + operation.failure)
    return _steps(operation.command) if isinstance(operation, Fenced | WithValues) else 0


class LongLivedExpiry:
    """Proposes one small `ExpireOutcomes` after another while outcomes are due to expire. A client's write
    then waits for at most one such command, however many outcomes expire together. `write` proposes a command
    on the node's own behalf."""

    def __init__(self, consensus: Consensus, write: Callable[[Command, Done], None]) -> None:
        self._consensus = consensus
        self._write = write
        self._is_in_flight = False

    def check(self, log_time_ms: int) -> None:
        """Call it regularly, with the leader's current log time."""
        if self._is_in_flight or self._consensus.leadership.role != "leader":
            return
        end_ms = self._consensus.machine.idempotency.long_lived.next_end_ms
        if end_ms is not None and end_ms <= log_time_ms:
            self._is_in_flight = True
            self._write(ExpireOutcomes(EXPIRED_AT_ONCE), self._ended)

    def _ended(self, outcome: object) -> None:
        self._is_in_flight = False
        if not isinstance(outcome, RaftkvError):  # After a failure, the next check tries again.
            self.check(self._consensus.machine.log_time_ms)
