"""Intercepts and applies the `@replicated` methods of PySyncObj's consumers.

PySyncObj's decorator pickles the arguments before it hands a call to its owner, and returns nothing that
could be awaited. So calls are intercepted before they reach it: an attached object gets a subclass that
overrides each replicated method. The original classes are not modified, and still work with a `SyncObj`.

The decorator leaves a copy of each version of a method in the class, named `METHOD_vN`. The log names methods
that way, so a process that lacks a version stops rather than running different code.

A call is `[object, method, args, kwargs]`. It is a list if the arguments fitted the method's parameters in
the calling process. It is a tuple if that isn't known, as in release 0.2.0, which reads both.
"""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
import logging
import os
import sys
import threading
import types
import weakref
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache, wraps
from typing import Any, Final, NoReturn, Protocol

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConsumer, SyncObjException
from pysyncobj.batteries import ReplList, ReplLockManager, ReplSet

from raftkv.errors import Outcome, reduce_error
from raftkv.objects.attributes import Attributes
from raftkv.objects.checkpoints import Checkpoints
from raftkv.objects.codec import Codec
from raftkv.objects.log import ReplicaError
from raftkv.objects.nesting import Method, OwnCode
from raftkv.objects.origins import Origins
from raftkv.objects.results import Home, Result, is_program_exit
from raftkv.system.clock import now_s
from raftkv.system.threads import STALE_AFTER_FORK

log = logging.getLogger("raftkv.objects")

Callback = Callable[[Any, Any], object]

QUEUE_FULL: Final[int] = FAIL_REASON.QUEUE_FULL
DISCARDED: Final[int] = FAIL_REASON.DISCARDED
REQUEST_DENIED: Final[int] = FAIL_REASON.REQUEST_DENIED
UNKNOWN_OUTCOME: Final[int] = FAIL_REASON.UNKNOWN_OUTCOME
TIMEOUT: Final = "Timeout"  # PySyncObj's code for a call with sync=True


class CallFailed(SyncObjException):  # type: ignore[misc]  # PySyncObj has no type annotations
    """A call has no result. `errorCode` is PySyncObj's FAIL_REASON. `outcome` is `not_applied` if the call
    will never be applied, and `unknown` if it may have been, or may still be. It is never applied twice."""

    def __init__(self, code: int | str, detail: str) -> None:
        super().__init__(code)
        self.detail = detail
        self.outcome: Outcome = "unknown" if code in (UNKNOWN_OUTCOME, TIMEOUT) else "not_applied"

    def __str__(self) -> str:
        return self.detail

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_error(self)


class Call(Result[Any]):
    """The result of a replicated call. Like an asyncio task, it logs an error that nobody has retrieved.

    Awaiting it, or `result()`, raises CallFailed once `timeout_s` have passed since the call.
    """

    def __init__(self, name: str, home: Home, timeout_s: float | None = None) -> None:
        super().__init__(home)
        self._name = name
        self._retrieved = False
        self._timeout_s = timeout_s
        self._deadline = None if timeout_s is None else now_s() + timeout_s

    def __await__(self) -> Generator[Any, None, Any]:
        return super().__await__() if self._deadline is None else self._until(self._deadline).__await__()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        if timeout is None and self._deadline is not None:
            try:
                return self.exception(self._deadline - now_s())
            except TimeoutError:
                raise self._timed_out() from None
        error = super().exception(timeout)
        self._retrieved = True
        return error

    async def _until(self, deadline: float) -> Any:
        with suppress(TimeoutError):
            async with asyncio.timeout(deadline - now_s()):
                return await self._wait()
        if not self.done():
            raise self._timed_out()
        return self.result()

    @types.coroutine
    def _wait(self) -> Generator[Any, None, Any]:
        return (yield from super().__await__())

    def _timed_out(self) -> CallFailed:
        return CallFailed(TIMEOUT, f"no result within {self._timeout_s} s; the call may still be applied")

    def __del__(self) -> None:
        if not self._retrieved and self.done() and (error := self.exception()) is not None:
            log.warning("call_failed method=%s reason=%r", self._name, error)


class Sender(Protocol):
    """The replica, as its objects see it."""

    home: Home

    @property
    def connected(self) -> bool: ...

    def submit(self, encoded: bytes, call: Call, origin: str | None) -> None: ...


@dataclasses.dataclass(slots=True)
class _Applying:
    """The call from the log that is running. Other threads may make calls of their own meanwhile."""

    thread: int
    version: int  # for its nested calls
    origins: Origins | None  # None if its entry has no hooks
    missing_version: ReplicaError | None = None  # kept here, because the method may catch it


class Consumers:
    """The objects of one replica, by name. `version` is the newest version of a method that its calls use."""

    def __init__(self, objects: Mapping[str, Any], codec: Codec, version: int) -> None:
        if not isinstance(objects, Mapping) or not all(isinstance(name, str) for name in objects):
            raise TypeError('objects must be a dict with a name for each, such as {"visits": ReplCounter()}')
        self._codec = codec
        self._objects = dict(objects)
        self._consumers = {name: _consumer_of(value) for name, value in objects.items()}
        if len(set(map(id, self._consumers.values()))) < len(objects):
            raise ValueError("the same object is given under two names")
        kinds = [type(consumer) for consumer in self._consumers.values()]
        methods = [method for kind in kinds for method in _replicated_methods(kind)]
        for method in methods:
            _check_is_ordinary(method)
        self.version = max((method.ver for method in methods if 0 <= method.ver <= version), default=0)
        self._version_max = max((method.ver for method in methods), default=0)
        self._attributes = {
            name: Attributes(name, consumer, SyncObjConsumer, codec)
            for name, consumer in self._consumers.items()
        }
        self.checkpoints = Checkpoints(self._attributes, codec)
        self._own_code = OwnCode((*kinds, *codec.types))
        self._sender: Sender
        self.is_loading = False  # whether the entries are from before the replica started
        self._warned: set[tuple[str, str, type]] = set()  # about exceptions while loading
        self._applying: _Applying | None = None
        for consumer in self._consumers.values():
            consumer._syncObj = _NOT_STARTED

    @property
    def has_undecided_attributes(self) -> bool:
        return any(attributes.possibly_local for attributes in self._attributes.values())

    def attach(self, sender: Sender) -> None:
        """Routes the replicated calls of all objects to `sender`, from now on."""
        for attributes in self._attributes.values():
            attributes.note_start()
        classes = {
            name: self._intercepting(name, type(_consumer_of(value))) for name, value in self._objects.items()
        }
        self._sender = sender
        for name, consumer in self._consumers.items():
            consumer.__class__, consumer._syncObj = classes[name], self
            if isinstance(manager := self._objects[name], ReplLockManager):
                manager.tryAcquire = self._awaitable(manager, "tryAcquire")
                manager.release = self._awaitable(manager, "release")
        _running.add(self)

    def detach(self) -> None:
        """Notes that the objects no longer follow the log, so that a forked process needs no warning."""
        _running.discard(self)

    def apply(
        self, encoded: bytes, version: int | None, origins: Origins | None = None
    ) -> tuple[Any, Exception | None]:
        """Runs a call from an entry with that version, and returns its result or its exception. An exception
        is an outcome like any other, since every replica gets the same one. Without `origins`, all calls that
        it makes are nested. Raises ReplicaError if the call can't be run."""
        call = self._decode(encoded)
        name, method, args, kwargs = call
        consumer, function = self._consumer(name), self._method(name, method)
        version = max(function.ver, self.version if version is None else version)
        self._applying = applying = _Applying(threading.get_ident(), version, origins)
        result, error = None, None
        try:
            result = _body_of(function)(consumer, *args, **kwargs)
        except BaseException as raised:
            if is_program_exit(raised):
                raise
            # Other replicas may have had enough room, and no signal.
            if isinstance(raised, MemoryError | RecursionError) or not isinstance(raised, Exception):
                raise ReplicaError(f"{name}.{method} raised {type(raised).__name__}") from raised
            error = raised
        finally:
            self._applying = None
        if applying.missing_version is not None:
            raise applying.missing_version
        if isinstance(error, TypeError) and not _fits(_body_of(function), len(args), *kwargs):
            if isinstance(call, list):  # only then is it certain that the parameters have changed
                raise ReplicaError(
                    f"the log calls {name}.{method} with arguments that don't fit its parameters here "
                    f"({error}). Keep the old parameters, and give new ones defaults or add the new method "
                    "with @replicated(ver=N)"
                ) from error
            log.warning("call_skipped method=%s.%s reason=%r", name, method, error)
        elif error is not None and self.is_loading:
            self._check_replayed_error(name, method, error)
        if inspect.iscoroutine(result):
            result.close()
            return None, TypeError(f"{name}.{method} returned a coroutine, which no replica runs")
        return result, error

    def copy_of(self, result: Any) -> Any:
        """A result may be part of the state, which its caller must neither change nor see change."""
        try:
            return self._codec.copy(result)
        except Exception:  # noqa: BLE001 (what can't be copied is not part of a state that can be saved)
            return result

    def _check_replayed_error(self, name: str, method: str, error: Exception) -> None:
        """The log doesn't say whether a call raised when it was made. If it didn't, the code has changed
        since, and the call's effect is lost. Only a field that a stored value lacks is proof of a change."""
        if isinstance(error, AttributeError) and type(error.obj) in self._codec.types:
            fields = dataclasses.fields(error.obj) if dataclasses.is_dataclass(error.obj) else ()
            if any(field.init and field.name == error.name for field in fields):
                advice = "Give the field a plain default, or set it in __setstate__"
                if not hasattr(error.obj, "__dict__"):
                    advice = "A class with slots can't supply a default, so set the field in __setstate__"
                raise ReplicaError(
                    f"the log calls {name}.{method} with a stored {type(error.obj).__name__} that lacks the "
                    f"field {error.name}. {advice}"
                ) from error
        if (name, method, type(error)) not in self._warned:
            self._warned.add((name, method, type(error)))
            log.warning("replayed_call_raised method=%s.%s error=%s", name, method, type(error).__name__)

    def _is_applying(self) -> bool:
        return self._applying_here() is not None

    def _applying_here(self) -> _Applying | None:
        applying = self._applying
        return applying if applying is not None and applying.thread == threading.get_ident() else None

    def _is_inside(self, frame: types.FrameType) -> bool:
        return self._is_applying() or self._own_code.is_in_class(frame)

    def _warn_at_first_read(self) -> None:
        """In a forked process the objects stay as they are. That suits a pool's worker, not a server's."""

        def getattribute(consumer: Any, attribute: str) -> Any:
            kind: Any = type(consumer)
            if not attribute.startswith("__") and (name := unread.pop(kind, None)) is not None:
                del kind.__getattribute__
                log.warning("read_after_fork object=%r reason=%s", name, STALE_AFTER_FORK)
            return super(kind, consumer).__getattribute__(attribute)

        unread: dict[Any, str] = {type(consumer): name for name, consumer in self._consumers.items()}
        for kind in unread:  # each object has a class of its own
            kind.__getattribute__ = getattribute

    # PySyncObj calls these two on a consumer's `_syncObj`.

    def _getLeader(self) -> object:
        """ReplLockManager renews its locks only while this is not None."""
        return self._sender.connected or None

    def _getFuncName(self, method: tuple[int, str]) -> str:
        error = TypeError(
            f"{method[1]} was not called through its object, or was looked up before the Replica had started"
        )
        if self._is_applying():  # The caller may be in another process, where nothing fails.
            log.warning("call_failed method=%s reason=%r", method[1], error)
        raise error

    def _intercepting(self, name: str, kind: type) -> type:
        """Returns a subclass whose MRO has overrides in front of each class with replicated methods. One set
        of overrides at the top would miss calls through `super()`."""
        bases = []
        for base in kind.__mro__:
            overrides: dict[str, object] = {}
            for attribute, member in vars(base).items():
                if _is_replicated(member) and attribute != _versioned_name(member):
                    inside = self._override(name, base, member)
                    outside = self._override(name, base, member, is_hook=True)
                    overrides[attribute] = Method(inside, outside, self._is_inside)
                elif isinstance(member, property) and _is_replicated(member.fset):
                    overrides[attribute] = member.setter(self._override(name, base, member.fset))
            if overrides or base is kind:
                bases.append(type(base)(base.__name__, (base,), {"__module__": base.__module__, **overrides}))
        descriptors = self._attributes[name].descriptors(self._is_applying)
        return type(kind)(kind.__name__, tuple(bases), {"__module__": kind.__module__, **descriptors})

    def _override(self, name: str, owner: type, method: Any, *, is_hook: bool = False) -> Callable[..., Any]:
        versions = {
            version.ver: version
            for attribute, version in vars(owner).items()
            if getattr(version, "origName", None) == method.origName and attribute == _versioned_name(version)
        }
        if method.ver not in versions or method.__code__ is not versions[method.ver].__code__:
            raise TypeError(f"@replicated must be the outermost decorator of {method.__qualname__}")
        chosen = _choose(versions, self.version)
        sync_by_default = method.__code__.co_qualname.startswith("replicated_sync")

        @wraps(method)
        def override(consumer: Any, /, *args: Any, **kwargs: Any) -> Any:
            callback, timeout = kwargs.pop("callback", None), kwargs.pop("timeout", None)
            sync = kwargs.pop("sync", sync_by_default) and callback is None
            is_local = kwargs.pop("_doApply", False)
            origins = None
            if (applying := self._applying_here()) is not None:
                origins = None if is_local else applying.origins
                hook = [] if origins is None else self._own_code.running_hook(Consumers.apply.__code__)
                if origins is None or not (is_hook or hook):
                    return _body_of(self._nested(applying, name, versions))(consumer, *args, **kwargs)
                sync = False  # a hook can't wait, and an error would cut the method short here only
            elif is_local:
                return _body_of(chosen)(consumer, *args, **kwargs)
            if sync:
                self._sender.home.check_may_block()
            encoded = self._encode(name, chosen, args, kwargs)
            call = Call(f"{name}.{method.origName}", self._sender.home, timeout)
            if callback is not None:
                call.add_done_callback(lambda _: _call_back(callback, call))
            if origins is None:
                self._sender.submit(encoded, call, None)
            elif self.is_loading:  # or every restart would repeat the hook's calls
                call.fail(CallFailed(DISCARDED, "a hook made this call for a change from before the start"))
                call.exception()
            else:
                callers = hook or [sys._getframe(1)]
                origin = origins.next_for(callers, (name, method.origName, args, kwargs))
                self._sender.submit(encoded, call, origin)
            return call.result() if sync else call

        return override

    def _encode(self, name: str, method: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        """Raises for a call that would stop every replica."""
        call, body = (name, _versioned_name(method), args, kwargs), _body_of(method)
        fits = _fits(body, len(args), *kwargs)
        if not fits:  # it may still fit if a decorator supplies arguments
            try:
                inspect.signature(body, follow_wrapped=False).bind(None, *args, **kwargs)
            except TypeError as error:
                raise TypeError(f"{name}.{method.origName}(): {error}") from None
        encoded = self._codec.encode(list(call) if fits else call)
        self._codec.decode(encoded)
        return encoded

    def _nested(self, applying: _Applying, name: str, versions: Mapping[int, Any]) -> Any:
        """Returns the version of a method that the writer of the current call would have run."""
        version = applying.version
        method = _choose(versions, version)
        # PySyncObj's own ReplList has a method that only ever had version 1.
        was_removed = version < method.ver <= self.version and method.__module__ != ReplList.__module__
        if was_removed or version > self._version_max:
            applying.missing_version = ReplicaError(
                f"the log calls {name}.{method.origName} with code version {version}, which is missing here"
            )
            raise applying.missing_version
        return method

    def _awaitable(self, manager: Any, method: str) -> Callable[..., Any]:
        """ReplLockManager's methods return None unless they block. This returns a Call instead."""
        original = getattr(manager, method)

        @wraps(original)
        def awaitable(lockID: Any, callback: Any = None, sync: bool = False, timeout: Any = None) -> Any:
            if sync or callback is not None:
                return original(lockID, callback, sync, timeout)
            call = Call(method, self._sender.home, timeout)

            def done(result: Any, error: Any) -> None:
                if error == FAIL_REASON.SUCCESS:
                    call.complete(result)
                else:
                    call.fail(
                        error if isinstance(error, Exception) else CallFailed(error, f"{method} failed")
                    )

            original(lockID, done)
            return call

        return awaitable

    def _consumer(self, name: str) -> Any:
        if name not in self._consumers:
            raise ReplicaError(f"the log has an object named {name!r}, but this Replica has none")
        return self._consumers[name]

    def _method(self, name: str, method: str) -> Any:
        function = getattr(type(self._consumer(name)), method, None)
        if not _is_replicated(function):
            raise ReplicaError(f"the log calls {name}.{method}, which is not a replicated method here")
        return function

    def _decode(self, encoded: bytes) -> Any:
        try:
            call = self._codec.decode(encoded)
        except ValueError as error:
            raise ReplicaError(str(error)) from error
        match call:
            case (str(), str(), tuple(), dict()):
                return call
        raise ReplicaError("the log has an entry that is not a call")


class _NotStarted:
    """The `_syncObj` of an object whose Replica has not started. Another Replica may still take it."""

    def _getLeader(self) -> None:
        return None

    def _getFuncName(self, method: tuple[int, str]) -> NoReturn:
        raise RuntimeError(
            f"{method[1]} was called before its Replica had started; call it inside the Replica's `with` or "
            "`async with` block"
        )


_NOT_STARTED: Final = _NotStarted()
_running: Final[weakref.WeakSet[Consumers]] = weakref.WeakSet()


def _after_fork() -> None:
    while _running:
        _running.pop()._warn_at_first_read()


os.register_at_fork(after_in_child=_after_fork)


def _consumer_of(value: Any) -> Any:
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
    if consumer._syncObj not in (None, _NOT_STARTED):
        raise ValueError(f"this {type(value).__name__} already belongs to a replica; create a new one")
    return consumer


def _is_replicated(member: object) -> bool:
    return getattr(member, "replicated", False) is True


def _replicated_methods(kind: type) -> Iterator[Any]:
    return (member for base in kind.__mro__ for member in vars(base).values() if _is_replicated(member))


def _check_is_ordinary(method: Any) -> None:
    """Calling a coroutine function or a generator function runs none of its body."""
    body = method.__wrapped__
    is_async = inspect.iscoroutinefunction(body) or inspect.isasyncgenfunction(body)
    if is_async or inspect.isgeneratorfunction(body):
        raise TypeError(
            f"{body.__qualname__} can't be replicated, because a call would not run its body. Write it with "
            "a plain `def` and without `yield`; its calls can still be awaited"
        )


def _choose(versions: Mapping[int, Any], version: int) -> Any:
    return versions[max((ver for ver in versions if ver <= version), default=min(versions))]


@lru_cache(maxsize=4096)
def _fits(body: Callable[..., Any], positional: int, /, *keywords: str) -> bool:
    """Returns whether a method takes that many arguments after `self`, and those keywords."""
    try:
        inspect.signature(body).bind(None, *range(positional), **dict.fromkeys(keywords))
    except TypeError:
        return False
    return True


def _versioned_name(method: Any) -> str:
    return f"{method.origName}_v{method.ver}"


def _call_back(callback: Callback, call: Call) -> None:
    error = call.exception()
    if error is None:
        callback(call.result(), FAIL_REASON.SUCCESS)
    else:
        callback(None, error.errorCode if isinstance(error, CallFailed) else error)


def _pop_from_set(consumer: Any) -> Any:
    """ReplSet.pop removes an element by hash order, which differs between processes (PySyncObj 0.3.17)."""
    elements = consumer.rawData()
    if not elements:
        raise KeyError("pop from an empty set")
    elements.remove(first := min(elements, key=consumer._syncObj._codec.sort_key))
    return first


def _pop_from_list(consumer: Any, position: int | None = None) -> Any:
    """ReplList.pop raises TypeError without a position, against its documentation (PySyncObj 0.3.17)."""
    return consumer.rawData().pop(-1 if position is None else position)


_FIXED: Final = {ReplSet.pop.__wrapped__: _pop_from_set, ReplList.pop.__wrapped__: _pop_from_list}


def _body_of(method: Any) -> Any:
    return _FIXED.get(method.__wrapped__, method.__wrapped__)
