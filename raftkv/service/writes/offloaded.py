"""Handles writes that involve offloaded values, on the node that the client is connected to.

**Fetching.** A command that needs the bytes of an offloaded value has no effect, and returns the result
`Cold`. This node then fetches the value, and proposes or forwards the command again with the bytes attached.
A read-only transaction gets its values in the same way.

**Backpressure.** While the leader's offloader is behind, the responses to large writes are delayed. That
slows their clients down to the speed of the backup store before the quota has to reject anything, and it
reorders no writes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv.backup.tiered import offload
from raftkv.backup.tiered.resolver import HELD_BYTES_MAX, Resolver
from raftkv.errors import BadRequest, NotReady, Overloaded, RaftkvError, ValueNotInline
from raftkv.kv import record
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command
from raftkv.kv.operations.operation import KeyWrite, may_need_values
from raftkv.kv.operations.values import WithValues
from raftkv.model import Cold, Reference
from raftkv.raft.requests.proposals import Done
from raftkv.service.consensus import WriteOutcome
from raftkv.service.shares import BYTES_DIVISOR, Shares
from raftkv.service.writes.idempotency import IdempotencyKeys, keys_of
from raftkv.system.clock import Deadline, seconds_until

DELAY_S: Final = 1.0  # the longest that a response is held back


def may_be_overtaken(command: Command, machine: Machine) -> bool:
    """Whether the command may have to be proposed twice, so that the caller's next write must wait for it.

    That includes a command on a value that is still in memory, but old enough to be offloaded before the
    command is applied. If this returns False and the value is offloaded after all, the command fails without
    being applied."""
    if machine.objects.mode == "off" or not may_need_values(command):
        return False
    if not isinstance(command, KeyWrite):
        return True
    stored = machine.lookup(command.key)
    if stored is None or record.value_length(stored) < offload.VALUE_BYTES_MIN:
        return False
    # A value is old if it was written before the midpoint between the history's floor and the current
    # revision.
    is_old = 2 * record.mod_revision(stored) <= machine.open_history.floor + machine.revision
    return is_old or record.is_reference(stored)


@dataclass(frozen=True, slots=True)
class Attempt:
    """A write that may have to be proposed again."""

    command: Command
    done: Done
    deadline: Deadline
    submit: Callable[[Command, Done, Deadline], object]  # raises, or calls `done` by the deadline
    owner: str


class OffloadedWrites:
    """Fetches the offloaded values that commands need, and proposes those commands again.

    At most `bytes_max` of commands and their values wait for the backup store at a time. That limit is shared
    fairly among tokens.
    """

    def __init__(
        self, machine: Callable[[], Machine], keys: IdempotencyKeys, resolver: Resolver, *, bytes_max: int
    ) -> None:
        self._machine = machine
        self._keys = keys
        self._resolver = resolver
        self._shares = Shares(bytes_max, BYTES_DIVISOR)
        self._bytes = 0  # the size of the commands that are waiting, with the values that they need
        self._tasks: set[asyncio.Task[None]] = set()

    async def attach(self, command: Command, deadline: Deadline, owner: str = "") -> Command:
        """Returns the command with the values that it needs in the current state. Raises StoreUnavailable,
        ValueLost, ValueNotInline, BadRequest or Overloaded."""
        values: dict[bytes, bytes] = {}
        while True:  # Another value may be offloaded while this waits for the backup store.
            needed = {reference.digest: reference for reference in command.needs(self._machine())}
            missing = [reference for digest, reference in needed.items() if digest not in values]
            if not missing:
                attached = tuple((digest, values[digest]) for digest in needed)
                return WithValues(command, attached, command.idempotency) if needed else command
            size = command.size_bytes + _attached_bytes(needed.values(), missing)
            if self._bytes and size > self._shares.available(owner, self._bytes):
                raise Overloaded(
                    "too many requests are waiting for values from the backup store; try again shortly"
                )
            self._hold(owner, size)
            try:
                values.update(await self._resolver.fetch(missing, deadline))
            finally:
                self._hold(owner, -size)

    def _hold(self, owner: str, size: int) -> None:
        self._bytes += size
        self._shares.add(owner, size)

    def ended(self, attempt: Attempt, outcome: WriteOutcome) -> None:
        """Completes the attempt, or starts the next one."""
        if isinstance(outcome, RaftkvError) or type(outcome[0].result) is not Cold:
            attempt.done(outcome)
            return
        task = asyncio.create_task(self._retry(attempt))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _retry(self, attempt: Attempt) -> None:
        command = attempt.command.command if isinstance(attempt.command, WithValues) else attempt.command
        try:
            command = await self.attach(command, attempt.deadline, attempt.owner)
            if not seconds_until(attempt.deadline):
                raise NotReady("nothing was written: a value could not be read from the backup store in time")
            attempt.submit(command, attempt.done, attempt.deadline)
        except RaftkvError as error:
            attempt.done(self._keys.error_to_report(error, keys_of([command])))


def _attached_bytes(needed: Collection[Reference], missing: Collection[Reference]) -> int:
    """Returns the size of the needed values. Raises ValueNotInline or BadRequest if they are too large."""
    if any(reference.large for reference in missing):
        raise ValueNotInline("a large value can be compared for equality, but not ordered or extended")
    size = sum(reference.length for reference in needed)
    if size > HELD_BYTES_MAX and len(needed) > 1:
        raise BadRequest(
            f"nothing was applied: the transaction appends to, orders or sorts {size:,} bytes of offloaded "
            f"values, and the limit is {HELD_BYTES_MAX:,}"
        )
    return size


class Throttle:
    """Delays responses while the data in memory exceeds `stall_bytes`."""

    def __init__(self, machine: Callable[[], Machine], stall_bytes: int) -> None:
        self._machine = machine
        # If this changes, delayed responses are checked against it at the next `applied`.
        self.stall_bytes = stall_bytes
        # The responses that are held back, each with the timer that sends it at the latest.
        self._delayed: dict[Callable[[], None], asyncio.TimerHandle] = {}

    def delaying(self, command: Command, done: Done, deadline: Deadline) -> Done:
        """Returns the callback to use for the command. It holds the response back if memory is short, and
        the command is large enough for the offloader to free space for it."""
        # A retry with fetched values reuses the first attempt's callback, so it is not wrapped again.
        is_retry = type(command) is WithValues
        if self._is_stalled() and not is_retry and command.size_bytes >= offload.VALUE_BYTES_MIN:
            return partial(self.hold, done, deadline)
        return done

    def _is_stalled(self) -> bool:
        machine = self._machine()
        return machine.objects.mode == "on" and machine.bytes > self.stall_bytes

    def hold(self, done: Done, deadline: Deadline, outcome: WriteOutcome) -> None:
        """Calls `done` once the offloader has caught up, and in any case well before the deadline."""
        if isinstance(outcome, RaftkvError) or not self._is_stalled():
            done(outcome)
            return
        respond = partial(done, outcome)
        delay_s = min(DELAY_S, seconds_until(deadline) / 2)
        self._delayed[respond] = asyncio.get_running_loop().call_later(delay_s, self._end, respond)

    def applied(self) -> None:
        """Call this after each change to the machine."""
        if self._delayed and not self._is_stalled():
            delayed, self._delayed = self._delayed, {}
            for respond, timer in delayed.items():
                timer.cancel()
                asyncio.get_running_loop().call_soon(respond)

    def _end(self, respond: Callable[[], None]) -> None:
        del self._delayed[respond]
        respond()
