"""Admits or rejects each write immediately, proposes or forwards it, and tracks it to its outcome.

`admission.py` decides how many writes there is capacity for, by the same rules for forwarded writes as for
those of the leader's own clients. Nothing awaits between `write_soon` and the handoff to consensus, so a
caller's writes are proposed in call order.

Every write enters through `Writes.write_soon`, and takes one of three paths:

    _forward    A follower sends it to the leader, and completes it once it has applied it.
    _replay     Its idempotency key has an outcome already, which is the response.
    _propose    The leader admits it and hands it to consensus, with as many of the next ones as fit.

A write is *in flight* from then until its outcome is known or its deadline passes (`_Pending`).

This is the hot path, and it is compiled. It uses callbacks and plain arguments, so that a write costs no task
and few objects.
"""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate, takewhile

from raftkv.errors import (
    Draining,
    InternalErrorOnWrite,
    NoLeader,
    NotLeader,
    RaftkvError,
)
from raftkv.kv.operations import Command, Forwarded, Idempotency, Put, RenewLeases
from raftkv.model import Applied
from raftkv.raft.proposals import Done
from raftkv.raft.status import Leadership
from raftkv.service.admission import Admission
from raftkv.service.cold_writes import Attempt, ColdWrites, Throttle, may_need_values
from raftkv.service.consensus import Consensus
from raftkv.service.idempotency import IdempotencyKeys, keys_of
from raftkv.system.clock import Deadline, deadline_in
from raftkv.values.resolver import Resolver

# Batched writes share a log entry, which must fit into one message between members.
TOGETHER_BYTES_MAX = 1 << 20
# The owner of a write that a node makes on its own authority. The leader checks no token for it.
NODE_OWNER = "(node)"
OWN_WRITE_S = 5.0  # the timeout of a write that no client waits for

log = logging.getLogger("raftkv.service")

Outcome = Sequence[Applied] | RaftkvError
GroupDone = Callable[[int, int, Outcome], None]  # the offset of a group of commands, its size, its outcome
Origin = tuple[int, int]  # of forwarded commands: their session, and the number of the first one


class Writes:
    """Takes each write of a node to its outcome. `name` is the node's name. `resolver` and `stall_bytes`
    matter only while values are in the store: see `cold_writes.py`."""

    def __init__(
        self,
        consensus: Consensus,
        keys: IdempotencyKeys,
        admission: Admission,
        *,
        name: str,
        resolver: Resolver,
        stall_bytes: int,
    ) -> None:
        self.draining = False  # Once set, this node proposes nothing new. It still forwards.
        self.keys = keys
        self.admission = admission
        self._consensus = consensus
        self._name = name
        self.cold = ColdWrites(
            lambda: consensus.machine, keys, resolver, bytes_max=admission.bytes_in_flight_max
        )
        self.throttle = Throttle(lambda: consensus.machine, stall_bytes)
        consensus.on_applied(self.throttle.applied)

    @property
    def in_flight(self) -> int:
        return self.admission.in_flight

    @property
    def bytes_in_flight(self) -> int:
        return self.admission.bytes_in_flight

    def check_leads(self, *, keyed: bool = False) -> None:
        """Checks a write before its body is read. Raises NotLeader with the leader's URL, NoLeader or
        Draining. A `keyed` write passes while draining, because this node may have its outcome."""
        leadership = self._consensus.leadership
        if leadership.role != "leader":
            raise not_leading(leadership, self._name, lambda: self._consensus.status().ready_reason)
        if self.draining and not keyed:
            raise _draining()

    def write_soon(
        self,
        commands: Sequence[Command],
        done: Done,
        *,
        deadline: Deadline,
        size_bytes: int = 0,
        owner: str = "",
        forward: bool = False,
        origin: Origin | None = None,
        pipelined: bool = False,
    ) -> int:
        """Proposes as many leading commands as fit in one batch, and returns their number.

        If the first command's idempotency key is known, it completes alone, before this returns.

        - `size_bytes` is the total of all commands.
        - `owner` is the id of the caller's token, if any.
        - With `forward`, a follower sends the first command to the leader instead of raising NotLeader.
        - `origin` is set on the leader, for commands that a follower has forwarded.
        - A `pipelined` command must not be overtaken, so it is not proposed again if it needs cold values.

        `done` is called once and must not raise. It gets the results in order, or one error for all of them:
        CommitTimeout, LeaderChanged, InFlight (unknown), NotLeader, NoLeader, Overloaded (not applied). On a
        new leader, it may also get a rejection that had to wait: see `IdempotencyKeys.reject_later`.

        Raises if the first command is rejected immediately: NotLeader, NoLeader, NotReady, Overloaded,
        Draining, NoRoom, BadRequest (not applied), or InFlight (unknown)."""
        # Cold values are handled by the node that has the client, so not again after forwarding.
        if origin is None and self._consensus.machine.objects.mode != "off":
            if not pipelined and any(map(may_need_values, commands)):
                commands, done = self._isolate_cold(commands, done, deadline, owner, forward)
                size_bytes = sum(command.size_bytes for command in commands)
            if self.throttle.applies(commands[0]):
                done = partial(self.throttle.hold, done, deadline)
        if forward and self._consensus.forwards_writes:
            self._forward(commands[0], done, deadline, size_bytes, owner)
            return 1
        if self._consensus.leadership.role != "leader":
            self.check_leads()  # raises
        if len(commands) == 1 and commands[0].idempotency is None:  # the common case
            return self._propose(commands, (), done, deadline, size_bytes, owner, origin)
        new_count = self.keys.count_new(commands)
        if new_count == 0 and self._replay(commands[0], done, deadline, origin):
            return 1
        if new_count < len(commands):
            # If the first key is not new, it is in doubt. It is proposed again, alone, and the log decides.
            commands = commands[: max(new_count, 1)]
            size_bytes = sum(command.size_bytes for command in commands)
        if size_bytes > TOGETHER_BYTES_MAX and len(commands) > 1:
            commands, size_bytes = _leading_within(commands, TOGETHER_BYTES_MAX)
        return self._propose(commands, keys_of(commands), done, deadline, size_bytes, owner, origin)

    def write_own(self, command: Command, done: Done, deadline: Deadline | None = None) -> None:
        """Proposes or forwards a command on this node's own authority. `done` also gets a rejection."""
        deadline = deadline or deadline_in(OWN_WRITE_S)
        size = command.size_bytes
        try:
            self.write_soon(
                (command,), done, deadline=deadline, size_bytes=size, owner=NODE_OWNER, forward=True
            )
        except RaftkvError as error:
            done(error)

    def write_all(
        self,
        commands: Sequence[Command],
        done: GroupDone,
        *,
        deadline: Deadline,
        size_bytes: int,
        owner: str = "",
        forward: bool = False,
        origin: Origin | None = None,
        pipelined: bool = False,
    ) -> None:
        """Calls `write_soon` until all commands are taken, and `done` once for each group. Never raises."""
        start = 0
        while start < len(commands):
            group = _Group(done, start)
            alone = forward and self._consensus.forwards_writes  # A follower takes one at a time.
            try:
                group.count = self.write_soon(
                    commands[start : start + 1] if alone else commands[start:],
                    group.ended,
                    deadline=deadline,
                    size_bytes=commands[start].size_bytes if alone else size_bytes,
                    owner=owner,
                    forward=forward,
                    origin=_advanced(origin, start) if origin and start else origin,
                    pipelined=pipelined,
                )
            except RaftkvError as error:
                group.ended(error)
            except Exception:  # one bad command must not take the others down, or the engine
                log.exception("internal_error command=%s", type(commands[start]).__name__)
                group.ended(InternalErrorOnWrite("the write hit a bug; the node's log has the details"))
            end = start + group.count
            if end < len(commands):
                size_bytes -= sum([command.size_bytes for command in commands[start:end]])
            start = end

    def _replay(self, command: Command, done: Done, deadline: Deadline, origin: Origin | None) -> bool:
        """Completes a command whose idempotency key is known. Returns False if the key's outcome is still in
        doubt. Raises InFlight."""
        assert command.idempotency is not None
        outcome = self.keys.known_outcome(command.idempotency)
        if outcome is None:
            return False
        if origin is None:
            done((outcome,))
        else:  # The follower reads results from the log, where the outcome is replayed.
            self._consensus.propose_soon(_marked((command,), origin), done, deadline=deadline)
        return True

    def _isolate_cold(
        self, commands: Sequence[Command], done: Done, deadline: Deadline, owner: str, forward: bool
    ) -> tuple[Sequence[Command], Done]:
        """Returns the commands to propose now, and their callback. A command that needs cold values has to be
        proposed again, so any that may need some goes alone, after those before it."""
        before = list(takewhile(lambda command: not may_need_values(command), commands))
        if before:
            return before, done
        submit = partial(self._retry_write, owner, forward)
        return commands[:1], partial(self.cold.ended, Attempt(commands[0], done, deadline, submit))

    def _retry_write(
        self, owner: str, forward: bool, command: Command, done: Done, deadline: Deadline
    ) -> None:
        size = command.size_bytes
        self.write_soon((command,), done, deadline=deadline, size_bytes=size, owner=owner, forward=forward)

    def _forward(self, command: Command, done: Done, deadline: Deadline, size_bytes: int, owner: str) -> None:
        """Sends the command to the leader, unless this node has applied its idempotency key already."""
        idempotency = command.idempotency
        outcome = None if idempotency is None else self._consensus.machine.outcome(idempotency)
        if outcome is not None:
            done((outcome,))
            return
        if type(command) is not RenewLeases:  # as in `Admission.count_admitted`
            self.admission.free_slots(size_bytes)  # raises Overloaded
        pending = _Pending(self, (), 1, size_bytes, 0, done)
        pending.begin()
        try:
            self._consensus.forward_soon(command, pending.ended, deadline=deadline, owner=owner)
        except BaseException:
            pending.release()
            raise

    def _propose(
        self,
        commands: Sequence[Command],
        keys: Sequence[Idempotency],
        done: Done,
        deadline: Deadline,
        size_bytes: int,
        owner: str,
        origin: Origin | None,
    ) -> int:
        """Proposes as many leading commands as there is capacity for. They count as in flight until they
        complete. `keys` are their idempotency keys. Raises if the first one is rejected."""
        try:
            if self.draining:
                raise _draining()
            count = self.admission.count_admitted(commands, size_bytes, owner, keys)
            first, response_bytes = commands[0], 0
            # The response to a plain put, the common case, holds no item.
            if count > 1 or type(first) is not Put or first.return_previous:
                count, response_bytes = self.admission.responses_that_fit(commands[:count])
            if count < len(commands):
                commands = commands[:count]
                keys = keys_of(commands)
                size_bytes = sum(command.size_bytes for command in commands)
            pending = _Pending(self, keys, count, size_bytes, response_bytes, done)
            pending.begin()
            try:
                proposed = commands if origin is None else _marked(commands, origin)
                self._consensus.propose_soon(proposed, pending.ended, deadline=deadline)
            except BaseException:
                pending.release()
                raise
            if keys and owner:
                self.keys.charge(owner, keys, response_bytes)
        except RaftkvError as error:
            # The rejection says "not applied". That must also be true of earlier attempts with this key. If
            # that is uncertain, the rejection waits until it is known, or reports an unknown outcome.
            keys = keys_of(commands[:1])
            reported = self.keys.error_to_report(error, keys)
            if reported is error:
                raise
            if not self.keys.reject_later(error, keys[0], done, deadline):
                raise reported from error
            return 1
        return count


def _leading_within(commands: Sequence[Command], bytes_max: int) -> tuple[Sequence[Command], int]:
    """Returns the leading commands that fit into `bytes_max`, at least one, and their size."""
    sizes = list(accumulate(command.size_bytes for command in commands))
    count = max(1, bisect_right(sizes, bytes_max))
    return commands[:count], sizes[count - 1]


def _draining() -> Draining:
    return Draining("this node is shutting down and accepts no more writes; try another node")


def _advanced(origin: Origin, count: int) -> Origin:
    """Returns the origin of the commands that follow the first `count`."""
    session, first = origin
    return session, first + count


def _marked(commands: Sequence[Command], origin: Origin) -> Sequence[Command]:
    """Prepends the marker by which a follower recognizes its own commands in the log."""
    return [Forwarded(*origin, len(commands)), *commands]


def not_leading(leadership: Leadership, name: str, explain: Callable[[], str]) -> NoLeader | NotLeader:
    """Returns the error for a write on the non-leader `name`. `explain` may say why there is no leader."""
    leader, url = leadership.leader, leadership.leader_url
    if leader is None or url is None or leader == name:
        reason = explain() or "no leader is known to this node"
        return NoLeader(f"{reason}. The request was not applied; try again shortly")
    return NotLeader(f"{leader} is the leader; send writes to {url}", leader=leader, leader_url=url)


class _Group:
    """The commands that one call of `write_soon` has taken."""

    __slots__ = ("_done", "_start", "count")

    def __init__(self, done: GroupDone, start: int) -> None:
        self._done = done
        self._start = start
        self.count = 1  # an outcome that is known at once concerns the first command alone

    def ended(self, outcome: Outcome) -> None:
        self._done(self._start, self.count, outcome)


class _Pending:
    """Writes that succeed or fail together. They are in flight until they complete or time out."""

    __slots__ = ("count", "done", "keys", "response_bytes", "size_bytes", "writes")

    def __init__(
        self,
        writes: Writes,
        keys: Sequence[Idempotency],
        count: int,
        size_bytes: int,
        response_bytes: int,
        done: Done,
    ) -> None:
        self.writes = writes
        self.keys = keys
        self.count = count
        self.size_bytes = size_bytes
        self.response_bytes = response_bytes
        self.done = done

    def begin(self) -> None:
        """Counts the writes and their keys as in flight. Exactly one `ended` or `release` must follow."""
        admission = self.writes.admission
        admission.in_flight += self.count
        admission.bytes_in_flight += self.size_bytes
        admission.response_bytes_in_flight += self.response_bytes
        if self.keys:
            self.writes.keys.begin(self.keys)

    def ended(self, outcome: Outcome) -> None:
        """Reports the outcome, and then resumes the writes that have waited for the same keys."""
        self.release()
        if self.keys and isinstance(outcome, RaftkvError):
            if outcome.outcome == "unknown":
                self.writes.keys.note_doubt(self.keys)
            outcome = self.writes.keys.error_to_report(outcome, self.keys)
        self.done(outcome)
        if self.keys:
            self.writes.keys.wake(self.keys)

    def release(self) -> None:
        """Undoes `begin`."""
        admission = self.writes.admission
        admission.in_flight -= self.count
        admission.bytes_in_flight -= self.size_bytes
        admission.response_bytes_in_flight -= self.response_bytes
        if self.keys:
            self.writes.keys.end(self.keys)
