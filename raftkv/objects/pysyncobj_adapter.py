"""What this package knows about PySyncObj's consumers and its `@replicated` decorator. No I/O.

A *consumer* is an instance of `SyncObjConsumer`. Its attribute `_syncObj` is its *owner*, to which the
decorator hands each call.

The decorator replaces a method with a wrapper that has the attributes `replicated`, `origName` and `ver`. The
function that the application wrote is the method's *body*. The decorator also leaves a copy of each version
in the class, named `METHOD_vN`. The log names methods that way, so a process that lacks a version stops
rather than running different code.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any, Final, NoReturn, TypeAlias

import pysyncobj
from pysyncobj import FAIL_REASON, SyncObj, SyncObjConsumer, SyncObjException
from pysyncobj.batteries import ReplList, ReplLockManager, ReplSet

from raftkv.errors import Outcome, reduce_error

# PySyncObj has no type annotations.
Consumer: TypeAlias = Any
ReplicatedMethod: TypeAlias = Any
PYSYNCOBJ: Final[Any] = pysyncobj  # for `typed.py`

SUCCESS: Final[int] = FAIL_REASON.SUCCESS
QUEUE_FULL: Final[int] = FAIL_REASON.QUEUE_FULL
DISCARDED: Final[int] = FAIL_REASON.DISCARDED
REQUEST_DENIED: Final[int] = FAIL_REASON.REQUEST_DENIED
UNKNOWN_OUTCOME: Final[int] = FAIL_REASON.UNKNOWN_OUTCOME
TIMEOUT: Final = "Timeout"  # PySyncObj's code for a call with sync=True

_EARLY_NAMES: Final = "_SyncObjConsumer__properies"  # sic
BOOKKEEPING_ATTRIBUTES: Final = frozenset(("_syncObj", _EARLY_NAMES))


class CallFailed(SyncObjException):  # type: ignore[misc]  # PySyncObj has no type annotations
    """A call has no result. `errorCode` is PySyncObj's FAIL_REASON. `outcome` is `not_applied` if the call
    will never be applied, and `unknown` if it may have been, or may still be. It is never applied twice."""

    def __init__(self, code: int | str, detail: str | None = None) -> None:
        super().__init__(code)
        self.detail = str(code) if detail is None else detail
        self.outcome: Outcome = "unknown" if code in (UNKNOWN_OUTCOME, TIMEOUT) else "not_applied"

    def __str__(self) -> str:
        return self.detail

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_error(self)


class Versions:
    """All versions of one replicated method."""

    def __init__(self, kind: type, method: ReplicatedMethod) -> None:
        """`kind` is the class that defines the method. Raises TypeError if another decorator wraps it."""
        self._by_number = {
            member.ver: member
            for attribute, member in vars(kind).items()
            if getattr(member, "origName", None) == method.origName and attribute == versioned_name(member)
        }
        copy = self._by_number.get(method.ver)
        if copy is None or copy.__code__ is not method.__code__:
            raise TypeError(f"@replicated must be the outermost decorator of {method.__qualname__}")

    def at(self, version: int) -> ReplicatedMethod:
        """Returns the newest one up to that code version, or else the oldest."""
        usable = (number for number in self._by_number if number <= version)
        return self._by_number[max(usable, default=min(self._by_number))]


class _NotStarted:
    """The owner of an object whose Replica has not started. Another Replica may still take it."""

    def _getLeader(self) -> None:
        return None

    def _getFuncName(self, method: tuple[int, str]) -> NoReturn:
        _, name = method
        raise RuntimeError(
            f"{name} was called before its Replica had started; call it inside the Replica's `with` or "
            "`async with` block"
        )


NOT_STARTED: Final = _NotStarted()


def consumer_of(value: Any) -> Consumer:
    """Returns the object itself, or the consumer that it wraps, as a ReplLockManager does. Raises TypeError
    or ValueError if a new replica can't take it."""
    if isinstance(value, SyncObj):
        raise TypeError(f"derive {type(value).__name__} from SyncObjConsumer instead of SyncObj")
    consumer = value if isinstance(value, SyncObjConsumer) else getattr(value, "_consumer", lambda: None)()
    if not isinstance(consumer, SyncObjConsumer):
        raise TypeError(f"{value!r} is not an instance of SyncObjConsumer")
    if not hasattr(consumer, "_syncObj"):
        raise TypeError(
            f"{type(value).__name__}.__init__ must call super().__init__(); "
            "a dataclass does so in __post_init__"
        )
    if consumer._syncObj not in (None, NOT_STARTED):
        raise ValueError(f"this {type(value).__name__} already belongs to a replica; create a new one")
    return consumer


def is_consumer(value: object) -> bool:
    return isinstance(value, SyncObjConsumer)


def is_lock_manager(value: object) -> bool:
    return isinstance(value, ReplLockManager)


def early_attributes(consumer: Consumer) -> set[str]:
    """Returns the attributes that were set before `super().__init__()`, which PySyncObj doesn't save."""
    return set(getattr(consumer, _EARLY_NAMES))


def serializes_itself(kind: type) -> bool:
    """Returns whether the class overrides how PySyncObj saves or loads its state."""
    return any(
        getattr(kind, name) is not getattr(SyncObjConsumer, name) for name in ("_serialize", "_deserialize")
    )


def is_replicated(member: object) -> bool:
    return getattr(member, "replicated", False) is True


def replicated_methods(kind: type) -> Iterator[ReplicatedMethod]:
    return (member for base in kind.__mro__ for member in vars(base).values() if is_replicated(member))


def check_is_ordinary(method: ReplicatedMethod) -> None:
    """Calling a coroutine function or a generator function runs none of its body."""
    body = method.__wrapped__
    is_async = inspect.iscoroutinefunction(body) or inspect.isasyncgenfunction(body)
    if is_async or inspect.isgeneratorfunction(body):
        raise TypeError(
            f"{body.__qualname__} can't be replicated, because a call would not run its body. Write it with "
            "a plain `def` and without `yield`; its calls can still be awaited"
        )


def versioned_name(method: ReplicatedMethod) -> str:
    return f"{method.origName}_v{method.ver}"


def is_sync_by_default(method: ReplicatedMethod) -> bool:
    """Returns whether the decorator is `@replicated_sync`. Only the name of its wrapper shows that."""
    wrapper: str = method.__code__.co_qualname
    return wrapper.startswith("replicated_sync")


def is_built_in(method: ReplicatedMethod) -> bool:
    """Returns whether the method belongs to one of the consumers that come with PySyncObj."""
    return bool(method.__module__ == ReplList.__module__)


def body_of(method: ReplicatedMethod) -> Any:
    """Returns the function that applies a call. For two faulty built-in methods, that is a replacement."""
    return _FIXED.get(method.__wrapped__, method.__wrapped__)


def _pop_from_set(consumer: Consumer) -> Any:
    """ReplSet.pop removes an element by hash order, which differs between processes (PySyncObj 0.3.17)."""
    elements = consumer.rawData()
    if not elements:
        raise KeyError("pop from an empty set")
    first = min(elements, key=consumer._syncObj.codec.sort_key)
    elements.remove(first)
    return first


def _pop_from_list(consumer: Consumer, position: int | None = None) -> Any:
    """ReplList.pop raises TypeError without a position, against its documentation (PySyncObj 0.3.17)."""
    return consumer.rawData().pop(-1 if position is None else position)


_FIXED: Final = {ReplSet.pop.__wrapped__: _pop_from_set, ReplList.pop.__wrapped__: _pop_from_list}
