"""Intercepts the calls to `@replicated` methods, and decides where each one goes.

PySyncObj's decorator pickles the arguments before it hands a call to its owner, and returns nothing that
could be awaited. So calls are intercepted before they reach it: an attached object gets a subclass that
overrides each replicated method. The original classes are not modified, and still work with a `SyncObj`.

    who calls                            what happens
    the application                      the call goes to the log
    a replicated method's own code       it runs inline, as a nested call (`hooks.py`)
    a hook                               it goes to the log, with its origin
    a hook, for an entry from before     it is dropped, or every restart would repeat it
      the replica started
    anyone, with `_doApply=True`         it runs inline
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any, NamedTuple, NoReturn, Protocol

from raftkv.objects.applier import Applier, RunningCall
from raftkv.objects.calls import Call, Callback, encode_call
from raftkv.objects.hooks import DeclaredHook, running_hook
from raftkv.objects.log import Rule
from raftkv.objects.older.definitions import GuessedHook
from raftkv.objects.older.nesting import HookGuesser, functions_below_declared_hook
from raftkv.objects.older.undeclared import UndeclaredHooks
from raftkv.objects.pysyncobj_adapter import (
    Consumer,
    ReplicatedMethod,
    Versions,
    body_of,
    is_replicated,
    is_sync_by_default,
    versioned_name,
)
from raftkv.objects.results import Home
from raftkv.objects.state.codec import Codec

log = logging.getLogger("raftkv.objects")


class Sender(Protocol):
    """The replica, as its objects see it. `home` identifies the process and thread of its event loop."""

    home: Home

    @property
    def connected(self) -> bool: ...

    def submit(self, encoded: bytes, call: Call, origin: str | None) -> None: ...


class _Options(NamedTuple):
    """The keywords of a call that are PySyncObj's, and never reach the method."""

    callback: Callback | None
    timeout_s: float | None
    waits: bool
    runs_inline: bool

    @classmethod
    def pop_from(cls, kwargs: dict[str, Any], sync_by_default: bool) -> _Options:
        callback = kwargs.pop("callback", None)
        return cls(
            callback=callback,
            timeout_s=kwargs.pop("timeout", None),
            waits=kwargs.pop("sync", sync_by_default) and callback is None,
            runs_inline=kwargs.pop("_doApply", False),
        )


class _Request(NamedTuple):
    """A call that is to go to the log."""

    name: str  # The object's name.
    method: ReplicatedMethod
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    options: _Options


class Interceptor:
    """The owner of a started replica's consumers, in place of a `SyncObj`.

    Its overrides run on whichever thread calls a replicated method. It has no changing state of its own, and
    `Sender.submit` is thread-safe.
    """

    def __init__(
        self,
        sender: Sender,
        applier: Applier,
        guesser: HookGuesser,
        undeclared: UndeclaredHooks,
        codec: Codec,
    ) -> None:
        self.codec = codec
        self._sender = sender
        self._applier = applier
        self._guesser = guesser
        self._undeclared = undeclared
        self._process = secrets.token_hex(8)  # It makes origins unique for hooks with `each_process`.

    def subclass_for(self, name: str, kind: type, descriptors: Mapping[str, object]) -> type:
        """Returns the class for the object `name`. Its MRO has overrides in front of each class with
        replicated methods, because one set of overrides at the top would miss calls through `super()`."""
        layers = []
        for base in kind.__mro__:
            overrides = self._overrides_for(name, base)
            if overrides or base is kind:
                layers.append(_named_like(base, (base,), overrides))
        return _named_like(kind, tuple(layers), descriptors)

    def _overrides_for(self, name: str, kind: type) -> dict[str, object]:
        """Overrides the replicated methods and setters that `kind` defines, but not the copies named
        `METHOD_vN` that PySyncObj adds for each version."""
        overrides: dict[str, object] = {}
        for attribute, member in vars(kind).items():
            if is_replicated(member) and attribute != versioned_name(member):
                inside = self._override(name, kind, member)
                outside = self._override(name, kind, member, is_hook=True)
                overrides[attribute] = self._guesser.descriptor(inside=inside, outside=outside)
            elif isinstance(member, property) and is_replicated(member.fset):
                overrides[attribute] = member.setter(self._override(name, kind, member.fset))
        return overrides

    def _override(
        self, name: str, kind: type, method: ReplicatedMethod, *, is_hook: bool = False
    ) -> Callable[..., Any]:
        """Builds the replacement for one method. `is_hook` is for a method that was itself stored as a
        callback, as in `on_change = jobs.put`: it is guessed to be a hook if a replicated method calls it."""
        versions = Versions(kind, method)
        chosen = versions.at(self._applier.version.chosen)
        sync_by_default = is_sync_by_default(method)
        label = f"{name}.{method.origName}"

        @wraps(method)
        def override(consumer: Consumer, /, *args: Any, **kwargs: Any) -> Any:
            options = _Options.pop_from(kwargs, sync_by_default)
            applying = self._applier.current()
            if applying is None:  # No replicated method is running on this thread.
                if options.runs_inline:
                    return body_of(chosen)(consumer, *args, **kwargs)
                return self._send(_Request(name, chosen, args, kwargs, options))
            hook: DeclaredHook | GuessedHook | None = None
            if not options.runs_inline and applying.rule is not Rule.NESTED:
                hook = running_hook()
                if hook is None and self._undeclared.is_checking:
                    self._note_undeclared(self._guesser.running_hook(label, is_hook=is_hook), applying)
                if applying.rule is not Rule.DECLARED:
                    hook = self._guesser.running_hook(label, is_hook=is_hook)
            if hook is not None:
                return self._send_for_hook(_Request(name, chosen, args, kwargs, options), applying, hook)
            return body_of(self._applier.nested_method(applying, name, versions))(consumer, *args, **kwargs)

        return override

    def _note_undeclared(self, suspect: GuessedHook | None, applying: RunningCall) -> None:
        if suspect is not None:
            self._undeclared.note_suspect(suspect)
            if applying.rule is not Rule.DECLARED and (error := self._undeclared.reliance()):
                applying.failure = error
                raise error

    def _send(self, request: _Request) -> Any:
        """Returns the call's result if its caller waits, and otherwise the `Call`."""
        if request.options.waits:
            self._sender.home.check_may_block()
        encoded, call = self._prepare(request)
        self._sender.submit(encoded, call, None)
        return call.result() if request.options.waits else call

    def _send_for_hook(
        self, request: _Request, applying: RunningCall, hook: DeclaredHook | GuessedHook
    ) -> Call:
        """Ignores `sync=True`. A hook can't wait, and an error would abort the method in this process
        only."""
        encoded, call = self._prepare(request)
        if applying.is_replay:
            call.discard("a hook made this call for a change that predates the start of this Replica")
        else:
            self._sender.submit(encoded, call, self._origin_of(request, applying, hook))
        return call

    def _origin_of(self, request: _Request, applying: RunningCall, hook: DeclaredHook | GuessedHook) -> str:
        assert applying.origins is not None
        # This leaves out the method's version, which each process chooses for itself.
        target = (request.name, request.method.origName)
        identity: object
        if isinstance(hook, GuessedHook):
            identity = self._process if applying.rule is Rule.GUESSED_EACH else hook.identity()
        elif hook.by_arguments:
            identity = (hook.name, functions_below_declared_hook())
        else:
            identity = (hook.name, self._process if hook.each_process else None)
            return applying.origins.next_for(identity, target)
        return applying.origins.next_for(identity, (*target, request.args, request.kwargs))

    def _prepare(self, request: _Request) -> tuple[bytes, Call]:
        name, method, args, kwargs, options = request
        encoded = encode_call(self.codec, name, method, args, kwargs)
        call = Call(f"{name}.{method.origName}", self._sender.home, options.timeout_s)
        if (callback := options.callback) is not None:
            call.add_done_callback(lambda _: call.report_to(callback))
        return encoded, call

    def _getLeader(self) -> object:
        """PySyncObj's ReplLockManager calls this, and renews its locks only while it is not None."""
        return True if self._sender.connected else None

    def _getFuncName(self, method: tuple[int, str]) -> NoReturn:
        """PySyncObj's decorator calls this, so the call has bypassed the overrides."""
        _, name = method
        error = TypeError(
            f"{name} was not called through its object, or was looked up before the Replica had started"
        )
        if self._applier.is_applying():  # The caller may be in another process, where nothing fails.
            log.warning("call_failed method=%s reason=%r", name, error)
        raise error


def _named_like(kind: type, bases: tuple[type, ...], members: Mapping[str, object]) -> type:
    """Creates a class with the name, the module and the metaclass of `kind`."""
    return type(kind)(kind.__name__, bases, {"__module__": kind.__module__, **members})
