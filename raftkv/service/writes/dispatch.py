"""Admits or rejects each write immediately, proposes or forwards it, and tracks it to its outcome.

`admission.py` decides how many writes there is capacity for, by the same rules for forwarded writes as for
those of the leader's own clients. Nothing awaits between `write_soon` and the handoff to consensus, so a
caller's writes are proposed in call order.

Every write passes through `Writes._dispatch`, and takes one of three paths:

    _forward    A follower sends it to the leader, and completes it once it has applied it.
    _replay     Its idempotency key has an outcome already, which is the response.
    _propose    The leader admits it and hands it to consensus, with as many of the next ones as fit.

This is the hot path, and it is compiled with mypyc. It uses callbacks and plain arguments, so that a write
costs no task and few objects.
"""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate, takewhile

from raftkv.backup.tiered.resolver import Resolver
from raftkv.errors import (
    CommitTimeout,
    Draining,
    InFlight,
    InternalErrorOnWrite,
    LeaderChanged,
    NoLeader,
    NotLeader,
    RaftkvError,
)
from raftkv.kv.operations import Command, Forwarded, Idempotency
from raftkv.kv.operations.operation import may_need_values
from raftkv.kv.operations.values import WithValues
from raftkv.raft.requests.forwarding import ForwardedWrites
from raftkv.raft.requests.proposals import Done
from raftkv.service.consensus import Consensus, WriteOutcome
from raftkv.service.writes.admission import Admission, Admitted, size_of
from raftkv.service.writes.idempotency import keys_of
from raftkv.service.writes.offloaded import Attempt, OffloadedWrites, Throttle
from raftkv.system.clock import Deadline, deadline_in

# Batched writes share a log entry, which must fit into one message between members.
ENTRY_BYTES_MAX = 1 << 20
# The owner of a write that a node makes on its own authority. The leader checks no token for it.
NODE_OWNER = "(node)"
OWN_WRITE_S = 5.0  # the timeout of a write that no client waits for

log = logging.getLogger("raftkv.service")

# Gets the offset of a group of commands, its size and its outcome.
GroupDone = Callable[[int, int, WriteOutcome], None]
Authorize = Callable[[str, Command], None]  # raises unless the token with that id may run the command


class Origin:
    """Identifies forwarded commands: `session` identifies the follower's stream of forwarded commands, and
    `first` is the sequence number of the first of these in that stream."""

    __slots__ = ("_first", "_session")

    def __init__(self, session: int, first: int) -> None:
        self._session = session
        self._first = first

    def after(self, count: int) -> Origin:
        """Returns the origin of the commands that follow the first `count`."""
        return Origin(self._session, self._first + count)

    def mark(self, commands: Sequence[Command]) -> Sequence[Command]:
        """Prepends the marker by which the follower recognizes its own commands in the log."""
        return [Forwarded(self._session, self._first, len(commands)), *commands]


class NextWrite:
    """The next write that a follower forwards, which tells a new watch where to begin. `revision` is None
    until the write has been applied, and stays None if its result is a replay or has no revision."""

    __slots__ = ("revision",)

    def __init__(self) -> None:
        self.revision: int | None = None

    def ended(self, done: Done, outcome: WriteOutcome) -> None:
        if not isinstance(outcome, RaftkvError) and not outcome[0].replayed:
            self.revision = getattr(outcome[0].result, "revision", None)
        done(outcome)


class Writes:
    """Tracks each write on the node `name` until its outcome is known.

    With tiered storage, `resolver` fetches the offloaded values that a command needs, and responses are
    delayed while the data in memory exceeds `stall_bytes` (`offloaded.py`).
    """

    def __init__(
        self, consensus: Consensus, admission: Admission, *, name: str, resolver: Resolver, stall_bytes: int
    ) -> None:
        self.draining = False  # set permanently by `drain`
        self.keys = admission.keys
        self._admission = admission
        self._consensus = consensus
        self._name = name
        self._next_forwarded: NextWrite | None = None  # None while nobody has asked for it
        self.offloaded = OffloadedWrites(
            lambda: consensus.machine, self.keys, resolver, bytes_max=admission.bytes_in_flight_max
        )
        self.throttle = Throttle(lambda: consensus.machine, stall_bytes)
        consensus.on_applied(self.throttle.applied)

    @property
    def in_flight(self) -> int:
        return self._admission.in_flight

    @property
    def bytes_in_flight(self) -> int:
        return self._admission.bytes_in_flight

    def drain(self) -> None:
        """Stops proposing writes. Those in flight still end, and a follower still forwards. Idempotent."""
        if not self.draining:
            self.draining = True
            self._consensus.drain()

    def next_forwarded(self) -> NextWrite:
        """Returns an object that will have the revision of the next write that this node forwards."""
        if self._next_forwarded is None:
            self._next_forwarded = NextWrite()
        return self._next_forwarded

    def check_leads(self, *, keyed: bool = False) -> None:
        """Checks a write before its body is read. Raises NotLeader with the leader's URL, NoLeader or
        Draining. A `keyed` write, which has an idempotency key, passes while draining, because this node may
        have its outcome."""
        if self._consensus.leadership.role != "leader":
            raise self._not_leading()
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
    ) -> int:
        """Proposes as many leading commands as fit in one batch, and returns their number.

        If the first command's idempotency key is known, it completes alone, before this returns.

        - `size_bytes` is the total of all commands.
        - `owner` is the id of the caller's token, empty without one, or `NODE_OWNER`.
        - With `forward`, a follower sends the first command to the leader instead of raising NotLeader.

        `done` is called once and must not raise. It gets the results in order, or one error for all of them:
        CommitTimeout, LeaderChanged, InFlight (unknown), NotLeader, NoLeader, Overloaded (not applied). On a
        new leader, it may also get a rejection that had to wait for the entries of earlier terms.

        Raises if the first command is rejected immediately: NotLeader, NoLeader, NotReady, Overloaded,
        Draining, OutOfSpace, BadRequest (not applied), or InFlight (unknown).
        """
        if self._consensus.machine.objects.mode != "off":  # This is the mode of tiered storage.
            if any(map(may_need_values, commands)):
                return self._write_offloaded(commands, done, deadline, owner=owner, forward=forward)
            done = self.throttle.delaying(commands[0], done, deadline)
        return self._dispatch(commands, done, deadline, size_bytes, owner, forward, None)

    def write_own(self, command: Command, done: Done, deadline: Deadline | None = None) -> None:
        """Proposes or forwards a command on this node's own authority. `done` also gets a rejection."""
        try:
            self._write_one(
                command, done, deadline or deadline_in(OWN_WRITE_S), owner=NODE_OWNER, forward=True
            )
        except RaftkvError as error:
            done(error.bare())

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
        """Like `write_soon`, but continues until all commands are taken, and calls `done` once for each
        group. Never raises.

        - `origin` is set on the leader, for commands that a follower has forwarded. That follower fetches
          their offloaded values and throttles them.
        - A `pipelined` command must not be overtaken by later ones. So if it turns out to need offloaded
          values, it is not proposed again with them.
        """
        start = 0
        offered_max = len(commands)
        while start < len(commands):
            group = _Group(done, start)
            alone = forward and self._consensus.forwards_writes  # A follower takes one at a time.
            offered = commands[start : start + (1 if alone else offered_max)]
            try:
                size = size_of(offered) if alone or start else size_bytes
                ended: Done = group.ended
                if origin is None and not pipelined:
                    group.count = self.write_soon(
                        offered, ended, deadline=deadline, size_bytes=size, owner=owner, forward=forward
                    )
                else:
                    if origin is None and self._consensus.machine.objects.mode != "off":
                        ended = self.throttle.delaying(offered[0], ended, deadline)
                    group.count = self._dispatch(offered, ended, deadline, size, owner, forward, origin)
            except RaftkvError as error:
                group.ended(error.bare())
            # A bug in one command must not fail the other commands, or stop the Raft engine.
            except Exception:
                log.exception("internal_error command=%s", type(commands[start]).__name__)
                group.ended(
                    InternalErrorOnWrite(
                        "the write failed with an internal error; see the node's log for details"
                    )
                )
            # `_dispatch` examines every command that it is offered, even if it takes or rejects only the
            # first. Offering it all remaining commands each time would take quadratic time, during which no
            # heartbeat is sent.
            offered_max = 2 * group.count
            start += group.count
            if origin is not None and start < len(commands):
                origin = origin.after(group.count)

    def _dispatch(
        self,
        commands: Sequence[Command],
        done: Done,
        deadline: Deadline,
        size_bytes: int,
        owner: str,
        forward: bool,
        origin: Origin | None,
    ) -> int:
        """Like `write_soon`, but neither fetches offloaded values nor throttles."""
        if forward and self._consensus.forwards_writes:
            self._forward(commands[0], done, deadline, size_bytes, owner)
            return 1
        if self._consensus.leadership.role != "leader":
            raise self._not_leading()
        keys: Sequence[Idempotency] = ()
        if len(commands) > 1 or commands[0].idempotency is not None:
            new_count = self.keys.count_new(commands)
            if new_count == 0 and self._replay(commands[0], done, deadline, origin):
                return 1
            if new_count < len(commands) or (new_count > 1 and size_bytes > ENTRY_BYTES_MAX):
                commands, size_bytes = _first_batch(commands, new_count)
            keys = keys_of(commands)
        try:
            if self.draining:
                raise _draining()
            admitted = self._admission.admit(commands, keys, size_bytes, owner, done)
            self._propose(commands[: admitted.count], admitted, deadline, origin)
        except RaftkvError as error:
            if not self.keys.defer_rejection(error, commands[0], done, deadline):
                raise
            return 1
        return admitted.count

    def _replay(self, command: Command, done: Done, deadline: Deadline, origin: Origin | None) -> bool:
        """Completes a command whose idempotency key is known. Returns False if the key's outcome is still
        unknown. Raises InFlight."""
        assert command.idempotency is not None
        outcome = self.keys.known_outcome(command.idempotency)
        if outcome is None:
            return False
        if origin is None:
            done((outcome,))
        # The follower reads results from the log, so propose the command. Applying it only replays the
        # outcome.
        else:
            self._consensus.propose_soon(origin.mark((command,)), done, deadline=deadline)
        return True

    def _write_offloaded(
        self, commands: Sequence[Command], done: Done, deadline: Deadline, *, owner: str, forward: bool
    ) -> int:
        """Like `write_soon`, for commands of which some may need offloaded values. Such a command may have to
        be proposed a second time, so it goes alone, after those before it."""
        batch = list(takewhile(lambda command: not may_need_values(command), commands))
        if not batch:
            batch = [commands[0]]
            retry = partial(self._write_one, owner=owner, forward=forward)
            done = partial(self.offloaded.ended, Attempt(commands[0], done, deadline, retry, owner))
        done = self.throttle.delaying(batch[0], done, deadline)
        return self._dispatch(batch, done, deadline, size_of(batch), owner, forward, None)

    def _write_one(
        self, command: Command, done: Done, deadline: Deadline, *, owner: str, forward: bool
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
        if self._next_forwarded is not None and owner != NODE_OWNER:
            done = partial(self._next_forwarded.ended, done)
            self._next_forwarded = None
        admitted = self._admission.admit_to_forward(command, size_bytes, owner, done)
        try:
            self._consensus.forward_soon(command, admitted.ended, deadline=deadline, owner=owner)
        except BaseException:
            self._admission.release(admitted)
            raise

    def _propose(
        self, commands: Sequence[Command], admitted: Admitted, deadline: Deadline, origin: Origin | None
    ) -> None:
        """Hands the admitted commands to consensus."""
        try:
            proposed = commands if origin is None else origin.mark(commands)
            self._consensus.propose_soon(proposed, admitted.ended, deadline=deadline)
        except BaseException:
            self._admission.release(admitted)
            raise

    def _not_leading(self) -> NoLeader | NotLeader:
        """Returns the error for a write on a node that does not lead."""
        leadership = self._consensus.leadership
        leader, url = leadership.leader, leadership.leader_url
        if leader is None or url is None or leader == self._name:
            reason = self._consensus.status().ready_reason or "no leader is known to this node"
            error = NoLeader(f"{reason}. The request was not applied; try again shortly")
            return error.with_cause("no_quorum" if self._consensus.has_lost_quorum else None)
        return NotLeader(f"{leader} is the leader; send writes to {url}", leader=leader, leader_url=url)


class ForwardedIntake:
    """Takes the writes that followers forward to the leader, and passes them to `Writes`.

    They are authorized again, because the leader may have applied a revocation that the follower has not.
    Only rejections are sent back: a follower reads results from the log.

    `authorizer` returns the check against this node's tokens, or None while writes need no token.
    """

    def __init__(
        self, consensus: Consensus, writes: Writes, authorizer: Callable[[], Authorize | None]
    ) -> None:
        self._consensus = consensus
        self._writes = writes
        self._authorizer = authorizer

    def accept(self, batch: ForwardedWrites) -> None:
        """Proposes the commands in their order, except for those that it rejects. Never raises."""
        start = 0
        authorize = self._authorizer()
        if authorize is not None and batch.owner != NODE_OWNER:
            for at, command in enumerate(batch.commands):
                try:
                    authorize(batch.owner, command)
                except RaftkvError as error:
                    self._write(batch, start, at)
                    batch.reject(batch.first + at, 1, error)
                    start = at + 1
        self._write(batch, start, len(batch.commands))

    def _write(self, batch: ForwardedWrites, start: int, end: int) -> None:
        """Proposes `batch.commands[start:end]`, and sends their rejections to the follower."""
        first = batch.first + start

        def done(offset: int, count: int, outcome: WriteOutcome) -> None:
            """Sends a rejection to the follower, unless the commands may be in the log. In that case the
            follower learns their outcome from the log."""
            if not isinstance(outcome, RaftkvError) or isinstance(outcome, CommitTimeout | LeaderChanged):
                return
            if count == 1 and isinstance(outcome, InFlight) and self._defer_retry(batch, start + offset):
                return
            batch.reject(first + offset, count, outcome)

        self._writes.write_all(
            batch.commands[start:end],
            done,
            deadline=deadline_in(batch.timeout_s),
            size_bytes=sum(batch.sizes[start:end]),
            owner=batch.owner,
            origin=Origin(batch.session, first),
        )

    def _defer_retry(self, batch: ForwardedWrites, at: int) -> bool:
        """Defers a `WithValues` command while its idempotency key is in flight, and returns whether it did.

        Such a command is the second attempt at a write that needed offloaded values. The follower can apply
        the first attempt, and send the second, before the leader has applied the first. The second attempt
        must not be rejected as a duplicate then.
        """
        command, term = batch.commands[at], self._consensus.leadership.term

        def resume() -> None:
            if self._consensus.leadership.term == term:  # Otherwise the follower sends it again.
                self._write(batch, at, at + 1)

        idempotency = command.idempotency
        return (
            type(command) is WithValues
            and idempotency is not None
            and self._writes.keys.wait(idempotency, resume)
        )


def _first_batch(commands: Sequence[Command], new_count: int) -> tuple[Sequence[Command], int]:
    """Returns the leading commands that can share a log entry, at least one, and their size.

    The first `new_count` commands have no known idempotency key. If that is 0, an earlier write under the
    first command's key has an unknown outcome. The command is then proposed again, alone, and the log
    decides.
    """
    sizes = list(accumulate(command.size_bytes for command in commands[: max(new_count, 1)]))
    count = max(1, bisect_right(sizes, ENTRY_BYTES_MAX))
    return commands[:count], sizes[count - 1]


def _draining() -> Draining:
    return Draining("this node is shutting down and accepts no more writes; try another node")


class _Group:
    """The commands that one call of `Writes._dispatch` has taken."""

    __slots__ = ("_done", "_start", "count")

    def __init__(self, done: GroupDone, start: int) -> None:
        self._done = done
        self._start = start
        self.count = 1  # an outcome that is known immediately concerns the first command alone

    def ended(self, outcome: WriteOutcome) -> None:
        self._done(self._start, self.count, outcome)
