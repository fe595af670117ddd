"""Runs the calls of the log on this process's objects. No I/O.

A *code version* is the N of `@replicated(ver=N)`. An entry's *writer* is the process that appended it.

An exception in a method is an outcome like any other, because every replica gets the same one. But some
exceptions show that this process is not like the others: its code has changed, or it is out of memory.
Continuing would make it diverge, so these become a ReplicaError, which stops it.

A method may call other replicated methods. Such a nested call runs at once, in every replica. But a call that
comes from a hook goes through the log. `hooks.py` gives those calls origins, so that each takes effect once.
"""

from __future__ import annotations

import dataclasses
import inspect
import logging
import threading
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from raftkv.objects.calls import LoggedCall, accepts_arguments, decode_call, method_called_by
from raftkv.objects.hooks import Origins
from raftkv.objects.log import ReplicaError, Rule
from raftkv.objects.older.undeclared import UndeclaredHooks
from raftkv.objects.pysyncobj_adapter import (
    Consumer,
    ReplicatedMethod,
    Versions,
    body_of,
    is_built_in,
    is_replicated,
)
from raftkv.objects.results import is_program_exit
from raftkv.objects.state.codec import Codec
from raftkv.objects.state.fingerprints import fingerprint

log = logging.getLogger("raftkv.objects")


class CodeVersion(NamedTuple):
    """Two of the numbers in `@replicated(ver=N)`, over all methods of a process."""

    chosen: int  # the newest that its own calls use
    newest: int  # the newest that it can run

    @classmethod
    def of(cls, methods: Collection[ReplicatedMethod], requested: int) -> CodeVersion:
        """`chosen` is never negative, although PySyncObj accepts any integer: entry IDs have no sign."""
        return cls(
            chosen=max((method.ver for method in methods if 0 <= method.ver <= requested), default=0),
            newest=max((method.ver for method in methods), default=0),
        )


class CallOutcome(NamedTuple):
    """What a method has returned, or else raised."""

    result: Any = None
    error: Exception | None = None


@dataclasses.dataclass(slots=True)
class RunningCall:
    """The call from the log that is running. Other threads may make calls of their own meanwhile."""

    thread: int
    version: int  # Its nested calls use this code version.
    origins: Origins | None  # None only if `rule` is NESTED, under which nothing counts as a hook.
    rule: Rule  # How its writer recognizes hooks: by declaration, by guessing, or not at all (NESTED).
    is_replay: bool  # whether its entry is from before the replica started
    failure: ReplicaError | None = None  # It stops the replica, even if the method catches it.


class Applier:
    """Runs one call at a time, on the thread that calls `apply`.

    Any thread may call `current` without a lock. It reads `_applying` once, and uses the value only if that
    same thread has stored it.
    """

    def __init__(
        self,
        consumers: Mapping[str, Consumer],
        codec: Codec,
        version: CodeVersion,
        undeclared: UndeclaredHooks,
    ) -> None:
        self.version = version
        self._undeclared = undeclared
        self._consumers = consumers
        self._codec = codec
        self._applying: RunningCall | None = None
        self._warned: set[tuple[str, type]] = set()  # The methods and exceptions that were logged.
        self._warned_of_drops: set[str] = set()

    def current(self) -> RunningCall | None:
        """Returns the call from the log that this thread is running, if any."""
        applying = self._applying
        return applying if applying is not None and applying.thread == threading.get_ident() else None

    def is_applying(self) -> bool:
        return self.current() is not None

    def apply(
        self,
        encoded: bytes,
        version: int | None,
        origins: Origins | None = None,
        rule: Rule = Rule.NESTED,
        *,
        is_replay: bool = False,
    ) -> CallOutcome:
        """Runs a call from an entry with that code version. Raises ReplicaError if the call can't be run.

        `version` is None if the writer's release recorded none, and this process's own is assumed. `rule`
        says which of the method's calls are those of hooks, and `origins` names them."""
        call = decode_call(self._codec, encoded)
        method = self._method_of(call)
        if rule is Rule.DECLARED and not is_built_in(method):
            self._undeclared.note_method(call.label)
        writer_version = self.version.chosen if version is None else version
        # Whatever was assumed, the writer had at least the version of the method that it called.
        nested_version = max(method.ver, writer_version)
        applying = RunningCall(threading.get_ident(), nested_version, origins, rule, is_replay)
        result, error = self._run(call, method, applying)
        if applying.failure is not None:
            raise applying.failure
        if isinstance(error, TypeError) and not accepts_arguments(
            body_of(method), len(call.args), *call.kwargs
        ):
            _check_argument_mismatch(call, error)
        elif error is not None and is_replay:
            self._check_replayed_error(call, error)
        if inspect.iscoroutine(result):
            result.close()
            return CallOutcome(
                error=TypeError(
                    f"{call.label} returned a coroutine, which no replica runs; do its work in the method "
                    "itself"
                )
            )
        return CallOutcome(result, error)

    def warn_if_arguments_differ(self, own: bytes, logged: bytes) -> None:
        """Warns, once for each method, if a hook's call was dropped as a duplicate of one with other
        arguments."""
        if own == logged or (method := method_called_by(own)) in self._warned_of_drops:
            return
        # Equal arguments may have different encodings, as sets do.
        calls = (decode_call(self._codec, encoded) for encoded in (own, logged))
        if len({fingerprint((call.args, call.kwargs)) for call in calls}) > 1:
            self._warned_of_drops.add(method)
            advice = (
                "a hook's call was matched by its order with another process's, although their arguments "
                'differ. If both must take effect, declare the hook with match="arguments"'
            )
            log.warning("hook_call_dropped method=%s advice=%s", method, advice)

    def nested_method(self, applying: RunningCall, name: str, versions: Versions) -> ReplicatedMethod:
        """Returns the version of a method that the writer of the current call would have run."""
        version = applying.version
        method = versions.at(version)
        # `versions.at` returns a newer version than requested only if the class has no older one. If this
        # process uses that newer version for its own calls, the writer's version is assumed to have been
        # removed. Otherwise the writer fell back to the same method. PySyncObj's built-in classes are exempt:
        # ReplList has a method that only ever had version 1.
        was_removed = version < method.ver <= self.version.chosen and not is_built_in(method)
        if was_removed or version > self.version.newest:
            applying.failure = ReplicaError(
                f"the log calls {name}.{method.origName} with code version {version}, which is missing "
                "here; run a version of the program that has it"
            )
            raise applying.failure
        return method

    def _method_of(self, call: LoggedCall) -> ReplicatedMethod:
        if call.object_name not in self._consumers:
            raise ReplicaError(
                f"the log has an object named {call.object_name!r}, but this Replica has none; add it to "
                "the Replica's objects"
            )
        method = getattr(type(self._consumers[call.object_name]), call.method_name, None)
        if not is_replicated(method):
            raise ReplicaError(
                f"the log calls {call.label}, which is not a replicated method here; run a version of the "
                "program that has it"
            )
        return method

    def _run(self, call: LoggedCall, method: ReplicatedMethod, applying: RunningCall) -> CallOutcome:
        self._applying = applying
        try:
            return CallOutcome(body_of(method)(self._consumers[call.object_name], *call.args, **call.kwargs))
        except BaseException as error:
            if is_program_exit(error):
                raise
            # Other replicas may have had enough memory, and no signal.
            if isinstance(error, MemoryError | RecursionError) or not isinstance(error, Exception):
                raise ReplicaError(f"{call.label} raised {type(error).__name__}") from error
            return CallOutcome(error=error)
        finally:
            self._applying = None

    def _check_replayed_error(self, call: LoggedCall, error: Exception) -> None:
        """Handles an exception from a call that was logged before this replica started.

        The log doesn't say whether the call also raised when it was made. If it didn't, the code has changed
        since, and the call's effect is lost. The replica stops only if such a change is certain, which is
        when a stored dataclass instance is missing a field. Otherwise this logs a warning.
        """
        if isinstance(error, AttributeError) and self._is_stored_field(error.obj, error.name):
            advice = "Give the field a plain default, or set it in __setstate__"
            if not hasattr(error.obj, "__dict__"):
                advice = "A class with slots can't supply a default, so set the field in __setstate__"
            raise ReplicaError(
                f"the log calls {call.label} with a stored {type(error.obj).__name__} that lacks the "
                f"field {error.name}. {advice}"
            ) from error
        if (call.label, type(error)) not in self._warned:
            self._warned.add((call.label, type(error)))
            log.warning("replayed_call_raised method=%s error=%s", call.label, type(error).__name__)

    def _is_stored_field(self, value: object, name: str | None) -> bool:
        """Returns whether the value is of a registered dataclass whose constructor sets that field."""
        if type(value) not in self._codec.types or not dataclasses.is_dataclass(value):
            return False
        return any(field.init and field.name == name for field in dataclasses.fields(value))


def _check_argument_mismatch(call: LoggedCall, error: TypeError) -> None:
    """Handles arguments that don't fit the method. If they fitted in the writer, the parameters have changed.
    Otherwise the call may always have been wrong, and have failed in every process."""
    if call.was_valid_in_writer:
        raise ReplicaError(
            f"the log calls {call.label} with arguments that don't fit its parameters here ({error}). Keep "
            "the old parameters, and give new ones defaults or add the new method with @replicated(ver=N)"
        ) from error
    log.warning("call_skipped method=%s reason=%r", call.label, error)
