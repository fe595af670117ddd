"""Decides how many writes a node takes on. The others are rejected at once, and never queued.

A write is *in flight* from its admission until its outcome is known or its deadline passes. Limits on such
writes bound the node's memory when clients send faster than the cluster commits. The checks, in order:

    what is limited                                         error
    the number and size of the writes in flight             Overloaded
    the stored outcomes of idempotency keys                 Overloaded
    the quota, the disks and the memory (`capacity.py`)     NoRoom, or Overloaded if the shortage will pass
    the size of one response                                BadRequest
    the size of the responses to all writes in flight       Overloaded

A follower that forwards a write applies only the first check. Of several commands, only the leading ones are
ever admitted, which keeps them in order.

This is the hot path, and it is compiled.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import takewhile

from raftkv.errors import (
    BadRequest,
    Overloaded,
)
from raftkv.kv.operations import Command, Idempotency, Put, RangeTransaction, RenewLeases
from raftkv.kv.operations.operation import RANGE_KEYS_MAX, Incoming
from raftkv.kv.operations.transaction import RESPONSE_BYTES_MAX
from raftkv.levels import WITH_UNLIMITED_KEYS
from raftkv.service.capacity import Capacity
from raftkv.service.consensus import Consensus
from raftkv.service.idempotency import IdempotencyKeys


class Admission:
    """The limits on one node's writes, and how much of them is in use.

    `in_flight_max` and `bytes_in_flight_max` bound the writes in flight, and `response_bytes_max` the
    response to one of them. `expects_room` says whether values are moving from memory to the store.
    """

    def __init__(
        self,
        consensus: Consensus,
        keys: IdempotencyKeys,
        capacity: Capacity,
        *,
        in_flight_max: int,
        bytes_in_flight_max: int,
        response_bytes_max: int,
        expects_room: Callable[[], bool],
    ) -> None:
        # Sums over the writes in flight. `writes.py` updates them directly, which saves two calls per write.
        self.in_flight = 0  # commands
        self.bytes_in_flight = 0
        self.response_bytes_in_flight = 0  # of the items that their responses will hold

        self._in_flight_max = in_flight_max
        self.bytes_in_flight_max = bytes_in_flight_max  # for commands, and separately for their responses
        self._response_bytes_max = response_bytes_max
        self.etcd_response_bytes_max = max(response_bytes_max, min(bytes_in_flight_max, RESPONSE_BYTES_MAX))

        self._consensus = consensus
        self._keys = keys
        self._capacity = capacity
        self._expects_room = expects_room

    def count_admitted(
        self, commands: Sequence[Command], size_bytes: int, owner: str, keys: Sequence[Idempotency]
    ) -> int:
        """Returns how many leading commands fit. Raises Overloaded or NoRoom if none does.

        `size_bytes` is their total size, `keys` their idempotency keys, and `owner` the id of their token.
        """
        if type(commands[0]) is RenewLeases:  # a lease that is renewed in time must survive an overload
            return 1
        free = self.free_slots(size_bytes)
        admitted = commands if len(commands) <= free else commands[:free]
        if keys and self._keys.has_no_room_for(owner):
            admitted = list(takewhile(lambda command: command.idempotency is None, admitted))
            if not admitted:
                raise self._keys.refusal()
        capacity = self._capacity
        if not capacity.bounded:
            return len(admitted)
        machine = self._consensus.machine
        count = capacity.fits(admitted, machine, self.bytes_in_flight, size_bytes)
        if not count:
            raise capacity.refusal(
                admitted[0], machine, self.bytes_in_flight, values_leave=self._expects_room()
            )
        return count

    def free_slots(self, size_bytes: int) -> int:
        """Returns how many more writes may be in flight. Raises Overloaded if none may.

        A lone write always passes, or one above the limit on bytes would be told to retry for ever."""
        free = self._in_flight_max - self.in_flight
        if free <= 0:
            raise Overloaded(
                f"{self.in_flight} writes are already waiting to be committed (--writes-in-flight-max "
                f"{self._in_flight_max}); try again shortly"
            )
        if self.bytes_in_flight + size_bytes > self.bytes_in_flight_max and self.in_flight:
            raise Overloaded(
                f"writes of {self.bytes_in_flight} bytes are already waiting to be committed "
                f"(--write-bytes-in-flight-max {self.bytes_in_flight_max}); try again shortly"
            )
        return free

    def responses_that_fit(self, commands: Sequence[Command]) -> tuple[int, int]:
        """Returns how many leading commands have responses that fit together, and their size in bytes. The
        size is computed before anything is built. Raises BadRequest or Overloaded."""
        limit, total = self._response_bytes_max, 0
        for number, command in enumerate(commands):
            if type(command) is Put and not command.return_previous:  # the common case
                continue
            size = command.response_bytes(Incoming(self._consensus.machine))
            if size > limit and number == 0:  # If it may be that large at all, it goes alone.
                self.check_response_size(command, size)
                total = size
                commands = commands[:1]
                break
            if total + size > limit:
                return number, total
            total += size
        exceeds_limit = total > 0 and self.response_bytes_in_flight + total > self.bytes_in_flight_max
        if exceeds_limit and self.in_flight:  # A lone write passes, as in `free_slots`.
            raise Overloaded(
                f"the responses to uncommitted writes take {self.response_bytes_in_flight} bytes "
                f"already (--write-bytes-in-flight-max {self.bytes_in_flight_max}); try again shortly"
            )
        return len(commands), total

    def check_response_size(self, command: Command, size_bytes: int) -> None:
        """Raises BadRequest if the command's result may not be that large. etcd has no such limit, so once
        all members allow it, its transactions are bounded only by the memory for writes in flight."""
        is_from_etcd = (
            type(command) is RangeTransaction and self._consensus.machine.level >= WITH_UNLIMITED_KEYS
        )
        limit = self.etcd_response_bytes_max if is_from_etcd else self._response_bytes_max
        if size_bytes > limit:
            raise response_too_large(limit)


def response_too_large(limit: int) -> BadRequest:
    return BadRequest(
        f"nothing was done: the response would have more than {limit:,} bytes of keys and values "
        "(--list-bytes-max, or --write-bytes-in-flight-max for etcd's API), or, before all members are "
        f"upgraded, its ranges have more than {RANGE_KEYS_MAX:,} keys; read less in one transaction"
    )
