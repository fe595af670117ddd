"""The errors that the client raises. PURE.

Each error has an `outcome`: `not_applied` if the write was not applied and never will be, `unknown` if it may
have been or may still be. Its `problem` has the details, from a node or from the client itself.

The classes say what the caller can do next, so there are far fewer of them than a node has error codes.
`responses.error_of` chooses the class.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import wraps
from typing import Any, Final, TypeVar

from raftkv.errors import Outcome, reduce_error

NO_STATUS: Final = 0  # the `status` of a problem that the client has detected itself

_SETTLED_POSITION: Final = 5  # among the arguments of `Problem` in the second release
_T = TypeVar("_T")


def _accept_legacy_argument_order(cls: type[_T]) -> type[_T]:
    """Accepts positional arguments in the second release's order too: `settled` before `request_id`."""
    construct = cls.__init__

    @wraps(construct)
    def init(self: _T, *args: Any, **kwargs: Any) -> None:
        positional = list(args)
        if len(positional) > _SETTLED_POSITION and isinstance(positional[_SETTLED_POSITION], bool):
            kwargs["settled"] = positional.pop(_SETTLED_POSITION)
        construct(self, *positional, **kwargs)

    cls.__init__ = init  # type: ignore[method-assign,assignment]  # wraps the generated method
    return cls


@_accept_legacy_argument_order
@dataclass(frozen=True, slots=True)
class Problem:
    """Why a request failed: a node's `application/problem+json`, or the client's own description if there was
    no response (`status` 0). If `settled`, the outcome holds for every attempt with this idempotency key."""

    status: int
    code: str
    detail: str
    outcome: Outcome
    retryable: bool
    request_id: str = ""
    fields: Mapping[str, Any] = field(default_factory=dict)
    settled: bool = False


class ClientError(Exception):
    """The base class of all request errors."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(f"{problem.code}: {problem.detail}" if problem.detail else problem.code)
        self.problem = problem

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_error(self)

    @property
    def outcome(self) -> Outcome:
        return self.problem.outcome


class NotFound(ClientError):
    """The key, lease, token, role, snapshot or member doesn't exist. `revision` is that of the store at the
    time, or 0 if the response didn't say."""

    def __init__(self, problem: Problem, revision: int = 0) -> None:
        super().__init__(problem)
        self.revision = revision


class PreconditionFailed(ClientError):
    """The condition of a write was false. `current` is the key's revision: 0 if it doesn't exist, None if the
    response didn't say."""

    def __init__(self, problem: Problem, current: int | None) -> None:
        super().__init__(problem)
        self.current = current


class Compacted(ClientError):
    """The requested revision has been compacted. Read the current state, and continue from there."""


class LockHeld(ClientError):
    """The wait timed out while another client held the lock."""


class LockLost(ClientError):
    """This client no longer holds the lock."""


class QueueEmpty(ClientError, TimeoutError):
    """No job became ready within the timeout of `take`. The cluster did respond."""


class BadRequest(ClientError):
    """The request is invalid, for example malformed, too large or forbidden. A retry would fail too."""


class Unavailable(ClientError):
    """No node accepted the request before the deadline. If it was a write, it was not applied."""


class OutcomeUnknown(ClientError):
    """The write may have been applied, or may still be. Read the key before you write again."""


class StreamCut(ClientError):
    """An export, a batch or a download ended early, or its checksum is wrong."""


class NotARaftkv(ClientError):
    """The server at this URL is not a raftkv node."""


def transient(code: str, detail: str) -> Problem:
    """Describes a failure that the client detected itself, that changed nothing and that may be retried."""
    return Problem(NO_STATUS, code, detail, "not_applied", retryable=True)


def not_a_raftkv(detail: str) -> NotARaftkv:
    """Describes a response that no node would send. Such a response proves nothing about a write, so the
    outcome is unknown."""
    return NotARaftkv(Problem(NO_STATUS, "not_raftkv", detail, "unknown", retryable=False))


def deadline_exceeded() -> Unavailable:
    return Unavailable(transient("deadline", "no response before the deadline"))


# A pickle names the module of its class, and processes of earlier releases know these only by that name.
for _kind in (
    *(Problem, ClientError, BadRequest, Compacted, LockHeld, LockLost, NotARaftkv, NotFound),
    *(OutcomeUnknown, PreconditionFailed, QueueEmpty, StreamCut, Unavailable),
):
    _kind.__module__ = "raftkv.client.responses"
