"""The leader's side of forwarded writes. `raft/forwarding.py` carries them here.

They are authorized again, because the leader may have applied a revocation that the follower has not. Then
they are admitted like any other write. Only rejections are sent back: a follower reads results from the log.
"""

from __future__ import annotations

from collections.abc import Callable

from raftkv.errors import CommitTimeout, InFlight, LeaderChanged, RaftkvError
from raftkv.kv.operations import Command
from raftkv.kv.operations.values import WithValues
from raftkv.raft.forward_receiver import ForwardedWrites
from raftkv.service.consensus import Consensus
from raftkv.service.writes import NODE_OWNER, Origin, Outcome, Writes
from raftkv.system.clock import deadline_in

Authorize = Callable[[str, Command], None]  # raises unless the token with that id may run the command


class ForwardedIntake:
    """Authorizes the commands that followers forward, and passes them to `Writes`.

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

        def done(offset: int, count: int, outcome: Outcome) -> None:
            """Commands that may be in the log are not rejected: the follower learns their fate from there."""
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
        """Defers the retry of a `Cold` command while its key is in flight, and returns whether it did.

        A follower can apply the first attempt before the leader does, so its retry is not a duplicate."""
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
