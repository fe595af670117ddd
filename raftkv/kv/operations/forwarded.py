"""The marker that precedes forwarded commands in a log entry. See `raft/forwarding.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from raftkv.kv.operations.operation import Idempotency, Operation, Rights
from raftkv.model import Result

if TYPE_CHECKING:
    from raftkv.kv.machine import Machine


class ForwardedResults(Result, frozen=True, gc=False, tag="F"):
    """The next `count` results belong to the writes of `session` that are numbered from `first`."""

    session: int
    first: int
    count: int


class Forwarded(Operation, frozen=True, tag="F"):
    """The next `count` commands were forwarded in `session`, numbered from `first`. It changes nothing."""

    since: ClassVar[int] = 5

    session: int
    first: int
    count: int
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> ForwardedResults:
        return ForwardedResults(self.session, self.first, self.count)

    def permit(self, caller: Rights) -> None:
        caller.check_cluster()
