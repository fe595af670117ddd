"""Intercepts and applies the `@replicated` methods of PySyncObj's consumers.

PySyncObj's decorator pickles the arguments before it hands a call to its owner, and returns nothing that
could be awaited. So calls are intercepted before they reach it: an attached object gets a subclass that
overrides each replicated method. The original classes are not modified, and still work with a `SyncObj`.

The decorator leaves a copy of each version of a method in the class, named `METHOD_vN`. The log names methods
that way, so a process that lacks a version stops rather than running different code.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any, Final, Protocol

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConsumer, SyncObjException
from pysyncobj.batteries import ReplList, ReplLockManager, ReplSet

from raftkv.errors import Outcome
from raftkv.objects.codec import Codec
from raftkv.objects.log import ReplicaError
from raftkv.system.futures import Completion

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


class Call(Completion[Any]):
    """The result of a replicated call. Like an asyncio task, it logs an error that nobody has retrieved."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self._name = name
        self._retrieved = False

    def result(self, timeout: float | None = None) -> Any:
        self.exception(timeout)
        return super().result(timeout)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        error = super().exception(timeout)
        self._retrieved = True
        return error

    def __del__(self) -> None:
        if not self._retrieved and self.done() and (error := self.exception()) is not None:
            log.warning("call_failed method=%s reason=%r", self._name, error)


class Sender(Protocol):
    """The replica, as its objects see it."""

    @property
    def connected(self) -> bool: ...

    def submit(self, encoded: bytes, call: Call) -> None: ...

    def check_may_block(self) -> None: ...


class Consumers:
    """The objects of one replica, by name."""

    def __init__(self, objects: Mapping[str, Any], codec: Codec, version: int) -> None:
        if not isinstance(objects, Mapping) or not all(isinstance(name, str) for name in objects):
            raise TypeError('objects must be a dict with a name for each, such as {"visits": ReplCounter()}')
        self._codec = codec
        self._version = version
        self._objects = dict(objects)
        self._consumers = {name: _consumer_of(value) for name, value in objects.items()}
        if len(set(map(id, self._consumers.values()))) < len(objects):
            raise ValueError("the same object is given under two names")
        self._initial = self._states()
        self._applying_thread: int | None = None
        self._sender: Sender

    def attach(self, sender: Sender) -> None:
        """Routes the replicated calls of all objects to `sender`, from now on."""
        classes = {
            name: self._intercepting(name, type(consumer)) for name, consumer in self._consumers.items()
        }
        self._sender = sender
        for name, consumer in self._consumers.items():
            consumer.__class__, consumer._syncObj = classes[name], self
            if isinstance(manager := self._objects[name], ReplLockManager):
                manager.tryAcquire = self._awaitable(manager, "tryAcquire")
                manager.release = self._awaitable(manager, "release")

    def apply(self, encoded: bytes) -> tuple[Any, Exception | None]:
        """Runs a call from the log, and returns its result or its exception. An exception is an outcome like
        any other, since every replica gets the same one. Raises ReplicaError if the call can't be run."""
        match self._decode(encoded):
            case (str(name), str(method), tuple(args), dict(kwargs)):
                consumer = self._consumer(name)
            case _:
                raise ReplicaError("the log has an entry that is not a call")
        function = getattr(type(consumer), method, None)
        if not getattr(function, "replicated", False):
            raise ReplicaError(f"the log calls {name}.{method}, which is not a replicated method here")
        self._applying_thread = threading.get_ident()
        try:
            return _body_of(function)(consumer, *args, **kwargs), None
        except (MemoryError, RecursionError) as error:  # other replicas may have had enough room
            raise ReplicaError(f"{name}.{method} raised {type(error).__name__}") from error
        except Exception as error:  # noqa: BLE001 (the caller gets it)
            return None, error
        finally:
            self._applying_thread = None

    def checkpoint(self) -> bytes:
        """Returns the state of all objects. Objects in their initial state are left out, so a new object can
        be deployed before older processes know it. Raises TypeError and ValueError."""
        changed = {name: state for name, state in self._states().items() if state != self._initial[name]}
        return b"\n".join((self._codec.encode(list(changed)), *changed.values()))

    def restore(self, checkpoint: bytes | None) -> None:
        """Replaces the state of all objects; None stands for the initial state. Raises ReplicaError."""
        names, *states = (checkpoint or self._codec.encode([])).split(b"\n")
        for name, state in (self._initial | dict(zip(self._decode(names), states, strict=True))).items():
            consumer = self._consumer(name)
            consumer._deserialize(self._decode(state))

    def _states(self) -> dict[str, bytes]:
        encode = self._codec.encode
        return {name: encode(consumer._serialize()) for name, consumer in self._consumers.items()}

    # PySyncObj calls these two on a consumer's `_syncObj`.

    def _getLeader(self) -> object:
        """ReplLockManager renews its locks only while this is not None."""
        return self._sender.connected or None

    def _getFuncName(self, method: tuple[int, str]) -> str:
        raise TypeError(
            f"{method[1]} was not called through its object, or was looked up before the Replica had started"
        )

    def _intercepting(self, name: str, kind: type) -> type:
        """Returns a subclass whose MRO has overrides in front of each class with replicated methods. One set
        of overrides at the top would miss calls through `super()`."""
        bases = []
        for base in kind.__mro__:
            overrides = {
                attribute: self._override(name, base, method)
                for attribute, method in vars(base).items()
                if getattr(method, "replicated", False) is True and attribute != _versioned_name(method)
            }
            if overrides or base is kind:
                bases.append(type(base)(base.__name__, (base,), {"__module__": base.__module__, **overrides}))
        return type(kind)(kind.__name__, tuple(bases), {"__module__": kind.__module__})

    def _override(self, name: str, owner: type, method: Any) -> Callable[..., Any]:
        versions = {
            version.ver: version
            for attribute, version in vars(owner).items()
            if getattr(version, "origName", None) == method.origName and attribute == _versioned_name(version)
        }
        if method.__code__ is not versions[method.ver].__code__:
            raise TypeError(f"@replicated must be the outermost decorator of {method.__qualname__}")
        chosen = versions[max((ver for ver in versions if ver <= self._version), default=min(versions))]
        sync_by_default = method.__code__.co_qualname.startswith("replicated_sync")

        @wraps(method)
        def override(consumer: Any, /, *args: Any, **kwargs: Any) -> Any:
            callback, timeout = kwargs.pop("callback", None), kwargs.pop("timeout", None)
            sync = kwargs.pop("sync", sync_by_default) and callback is None
            if kwargs.pop("_doApply", False) or self._applying_thread == threading.get_ident():
                return _body_of(chosen)(consumer, *args, **kwargs)  # part of the call that is being applied
            if sync:
                self._sender.check_may_block()
            encoded = self._codec.encode((name, _versioned_name(chosen), args, kwargs))
            self._codec.decode(encoded)  # a call that can't be decoded would stop every replica
            call = Call(f"{name}.{method.origName}")
            if callback is not None:
                call.add_done_callback(lambda _: _call_back(callback, call))
            self._sender.submit(encoded, call)
            return _wait(call, timeout) if sync else call

        return override

    def _awaitable(self, manager: Any, method: str) -> Callable[..., Any]:
        """ReplLockManager's methods return None unless they block. This returns a Call instead."""
        original = getattr(manager, method)

        @wraps(original)
        def awaitable(lockID: Any, callback: Any = None, sync: bool = False, timeout: Any = None) -> Any:
            if sync or callback is not None:
                return original(lockID, callback, sync, timeout)
            call = Call(method)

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

    def _decode(self, encoded: bytes) -> Any:
        try:
            return self._codec.decode(encoded)
        except ValueError as error:
            raise ReplicaError(str(error)) from error


def _consumer_of(value: Any) -> Any:
    if isinstance(value, SyncObj):
        raise TypeError(f"derive {type(value).__name__} from SyncObjConsumer instead of SyncObj")
    consumer = value if isinstance(value, SyncObjConsumer) else getattr(value, "_consumer", lambda: None)()
    if not isinstance(consumer, SyncObjConsumer):
        raise TypeError(f"{value!r} is not an instance of SyncObjConsumer")
    if not hasattr(consumer, "_syncObj"):
        raise TypeError(f"{type(value).__name__}.__init__ must call super().__init__()")
    if consumer._syncObj is not None:
        raise ValueError(f"this {type(value).__name__} already belongs to a replica; create a new one")
    return consumer


def _versioned_name(method: Any) -> str:
    return f"{method.origName}_v{method.ver}"


def _call_back(callback: Callback, call: Call) -> None:
    error = call.exception()
    if error is None:
        callback(call.result(), FAIL_REASON.SUCCESS)
    else:
        callback(None, error.errorCode if isinstance(error, CallFailed) else error)


def _wait(call: Call, timeout_s: float | None) -> Any:
    try:
        call.exception(timeout_s)
    except TimeoutError:
        raise CallFailed(TIMEOUT, f"no result within {timeout_s} s; the call may still be applied") from None
    return call.result()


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
