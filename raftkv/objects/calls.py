"""A replicated call as the log has it (`LoggedCall`), and as its caller sees it (`Call`).

In the log, a call is `[object, method, args, kwargs]`, encoded as JSON by `state/codec.py`. It is a list if
the arguments fitted the method's parameters in the calling process. It is a tuple if that isn't known, as in
the logs of release 0.2.0.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
import re
import sys
import types
from collections.abc import Callable, Generator
from contextlib import suppress
from functools import lru_cache, partial, wraps
from typing import Any, Final, NamedTuple

from raftkv.objects.log import ReplicaError
from raftkv.objects.pysyncobj_adapter import (
    DISCARDED,
    SUCCESS,
    TIMEOUT,
    CallFailed,
    ReplicatedMethod,
    body_of,
    versioned_name,
)
from raftkv.objects.results import Home, Result
from raftkv.objects.state.codec import Codec
from raftkv.system.clock import now_s

log = logging.getLogger("raftkv.objects")

# PySyncObj's form: it takes the result, and a FAIL_REASON or the exception that the method raised.
Callback = Callable[[Any, Any], object]

# Matches the names of the object and the method at the start of an encoded call.
_NAMES: Final = re.compile(rb'\["(?:list|tuple)",("(?:[^"\\]|\\.)*"),("[^"]*")')


class LoggedCall(NamedTuple):
    object_name: str
    method_name: str  # It includes the version, as in `put_v0`.
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    # Whether the arguments are known to have fitted the method in the calling process. If they did, and don't
    # fit here, the code has changed and the replica stops. Otherwise such a call is skipped with a warning.
    was_valid_in_writer: bool

    @property
    def label(self) -> str:
        return f"{self.object_name}.{self.method_name}"


_signature: Callable[..., inspect.Signature] = inspect.signature
if sys.version_info >= (3, 14):  # An annotation may name what is imported only for type checkers.
    from annotationlib import Format

    _signature = partial(inspect.signature, annotation_format=Format.FORWARDREF)


def encode_call(
    codec: Codec, name: str, method: ReplicatedMethod, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> bytes:
    """Encodes a call to the object `name`. Raises TypeError or ValueError if it would stop every replica."""
    body = body_of(method)
    is_known_to_fit = accepts_arguments(body, len(args), *kwargs)
    if not is_known_to_fit:  # It may still fit if a decorator supplies arguments.
        try:
            _signature(body, follow_wrapped=False).bind(None, *args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{name}.{method.origName}(): {error}") from None
    fields = (name, versioned_name(method), args, kwargs)
    encoded = codec.encode(list(fields) if is_known_to_fit else fields)
    codec.decode(encoded)  # An argument of an application's class may fail to decode.
    return encoded


def decode_call(codec: Codec, encoded: bytes) -> LoggedCall:
    """Raises ReplicaError."""
    try:
        fields = codec.decode(encoded)
    except ValueError as error:
        raise ReplicaError(str(error)) from error
    match fields:
        case (str(name), str(method), tuple(args), dict(kwargs)):
            return LoggedCall(name, method, args, kwargs, was_valid_in_writer=isinstance(fields, list))
    raise ReplicaError("the log has an entry that is not a call")


def has_arguments(encoded: bytes) -> bool:
    names = _NAMES.match(encoded)
    return names is None or encoded[names.end() :] != b',["tuple"],["dict"]]'


def method_called_by(encoded: bytes) -> str:
    """Returns a name such as `jobs.put`, without decoding the arguments. It is empty for a damaged call."""
    with suppress(ValueError):
        if match := _NAMES.match(encoded):
            name, versioned = map(json.loads, match.groups())
            return f"{name}.{versioned.rpartition('_v')[0]}"
    return ""


@lru_cache(maxsize=4096)
def accepts_arguments(body: Callable[..., Any], positional: int, /, *keywords: str) -> bool:
    """Returns whether a method takes that many arguments after `self`, and those keywords."""
    try:
        _signature(body).bind(None, *range(positional), **dict.fromkeys(keywords))
    except TypeError:
        return False
    return True


class Call(Result[Any]):
    """The result of a replicated call. Like an asyncio task, it logs an error that nobody has retrieved.

    Awaiting it, or `result()`, raises CallFailed once `timeout_s` have passed since the call. `home`
    identifies the process and thread of the replica's event loop.
    """

    def __init__(self, name: str, home: Home, timeout_s: float | None = None) -> None:
        super().__init__(home)
        self._name = name
        self._retrieved = False  # whether anyone has asked for the outcome
        self._timeout_s = timeout_s
        self._deadline = None if timeout_s is None else now_s() + timeout_s

    def __await__(self) -> Generator[Any, None, Any]:
        return super().__await__() if self._deadline is None else self._until(self._deadline).__await__()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """An explicit `timeout` replaces the call's deadline, and raises TimeoutError as for any future."""
        if timeout is not None or self._deadline is None:
            error = super().exception(timeout)
        else:
            try:
                error = super().exception(self._deadline - now_s())
            except TimeoutError:
                raise self._timed_out() from None
        self._retrieved = True
        return error

    def report_to(self, callback: Callback) -> None:
        """Passes the outcome of this finished call to the callback."""
        error = self.exception()
        if error is None:
            callback(self.result(), SUCCESS)
        else:
            callback(None, error.errorCode if isinstance(error, CallFailed) else error)

    def discard(self, reason: str) -> None:
        """Fails a call that is dropped on purpose, and so needs no warning."""
        self._retrieved = True
        self.fail(CallFailed(DISCARDED, reason))

    async def _until(self, deadline: float) -> Any:
        with suppress(TimeoutError):
            async with asyncio.timeout(deadline - now_s()):
                return await self._without_deadline()
        if not self.done():  # Otherwise the TimeoutError may be the method's own.
            raise self._timed_out()
        return self.result()

    @types.coroutine
    def _without_deadline(self) -> Generator[Any, None, Any]:
        """Awaits as the base class does. `await self` would lead back to `_until`."""
        return (yield from super().__await__())

    def _timed_out(self) -> CallFailed:
        return CallFailed(TIMEOUT, f"no result within {self._timeout_s} s; the call may still be applied")

    def __del__(self) -> None:
        if not self._retrieved and self.done() and (error := self.exception()) is not None:
            log.warning("call_failed method=%s reason=%r", self._name, error)


def awaitable_lock_method(manager: Any, method: str, home: Home) -> Callable[..., Any]:
    """Wraps a method of a ReplLockManager to return a Call, instead of None, unless it blocks.

    The manager wraps a replicated object, and its own methods are not replicated, so `interceptor.py` does
    not see them. Their outcome is available through a callback, which is turned into a future here.
    """
    original = getattr(manager, method)

    @wraps(original)
    def awaitable(lockID: Any, callback: Any = None, sync: bool = False, timeout: Any = None) -> Any:
        if sync or callback is not None:
            return original(lockID, callback, sync, timeout)
        call = Call(method, home, timeout)

        def done(result: Any, error: Any) -> None:
            if error == SUCCESS:
                call.complete(result)
            else:
                call.fail(error if isinstance(error, Exception) else CallFailed(error, f"{method} failed"))

        original(lockID, done)
        return call

    return awaitable
