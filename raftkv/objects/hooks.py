"""The calls that a change hook makes while a replicated method runs. No I/O.

A method's own code runs in every process, so its nested calls are applied on the spot. A function that the
method finds in a variable may be a hook of one process, or an entry of a table that all of them have. No
process can know which, and none needs to. Such a call goes through the log under its *origin*, a name that is
the same in every process that makes it, and the log takes each origin once.

A method's own code is that of the replicated and registered classes, and whatever such code names in its
source. This rule is part of the log's format, and must not be widened: a stored entry would replay a call on
the spot that is also in the log. It doesn't apply to entries without hooks, whose calls are all nested.
"""

from __future__ import annotations

import dis
import logging
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from types import CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from raftkv.objects.fingerprints import fingerprint
from raftkv.objects.log import Entry

log = logging.getLogger("raftkv.objects")

# Their frames only pass a call on, as `contextlib`'s do.
_TRANSPARENT: Final = sys.stdlib_module_names | {"raftkv", "pysyncobj"}
# Processes may run different versions of Python, and only 3.11 gives a comprehension a name of its own.
_UNNAMED_SCOPES: Final = frozenset(("<locals>", "<listcomp>", "<dictcomp>", "<setcomp>"))


class HookRule:
    """Decides whether this process's entries have hooks. Unless the program has `chosen`, they follow the
    log, which keeps an upgraded program's results, and agrees with its older processes.

    Neither the code nor an empty log shows whether a program was written for release 0.2.0, which had no
    hooks. So this class warns where such a program would get other results.
    """

    def __init__(self, prefix: str, chosen: bool | None) -> None:
        self._prefix = prefix
        self._chosen = chosen
        self._log_has_hooks = True
        self._log_has_calls_of_hooks = False
        self._warned: set[str] = set()  # of these events

    @property
    def has_hooks(self) -> bool:
        return self._log_has_hooks if self._chosen is None else self._chosen

    def note_entry(self, entry: Entry) -> None:
        self._log_has_calls_of_hooks |= bool(entry.origins)
        if entry.version is not None or not self._log_has_calls_of_hooks:
            self._log_has_hooks = entry.has_hooks
        # Following 0.2.0 now would not undo what it has applied twice, and would make real hooks diverge.
        elif self._is_first("hooks_unsupported"):
            reason = (
                "a process of 0.2.0 writes here, and repeats the calls of any hook that it has; upgrade it"
            )
            log.warning("hooks_unsupported prefix=%r reason=%s", self._prefix, reason)

    def note_call_of_hook(self) -> None:
        if self._chosen is None and self._is_first("call_deferred"):
            advice = (
                "a replicated method made a call through a hook, a table or an alias, so that call runs "
                "afterwards and returns a future. Pass hooks=True to the Replica if that is meant, or "
                "hooks=False to run it as part of the method"
            )
            log.warning("call_deferred prefix=%r advice=%s", self._prefix, advice)

    def _is_first(self, event: str) -> bool:
        is_first = event not in self._warned
        self._warned.add(event)
        return is_first


class Origins:
    """Names the calls that hooks make during call `number` of an entry. `given` has the names so far."""

    def __init__(self, entry_id: str, number: int) -> None:
        self.given: list[str] = []
        self._cause = entry_id, number
        self._counts: dict[str, int] = {}

    def next_for(self, callers: Iterable[CodeType], call: object) -> str:
        """Equal calls of one hook are numbered, because a process that makes two of them means both.
        Other calls don't count, because they may come from hooks that only some processes have.

        All `callers` are named, because different hooks may share a helper or a decorator. Their modules are
        left out, since those differ between a program that is run and one that is imported.
        """
        functions = list(dict.fromkeys(map(_function_of, callers)))
        digest = fingerprint((*self._cause, functions, call)).removeprefix("#")
        self._counts[digest] = self._counts.get(digest, 0) + 1
        self.given.append(f"{digest}-{self._counts[digest]}")
        return self.given[-1]


class Method:
    """The descriptor of a replicated method. The method can itself be a hook, as in `on_change = jobs.put`,
    which leaves no frame on the stack. So code from outside gets a variant whose calls are never nested."""

    def __init__(
        self, inside: Callable[..., Any], outside: Callable[..., Any], is_inside: Callable[[FrameType], bool]
    ) -> None:
        self._inside = inside
        self._outside = outside
        self._is_inside = is_inside

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Any]:
        if instance is None:
            return self._inside
        return MethodType(self._inside if self._is_inside(sys._getframe(1)) else self._outside, instance)


class Hooks:
    def __init__(self, classes: Iterable[type]) -> None:
        bases = {base for kind in classes for base in kind.__mro__}
        self._classes = {_name_of(base) for base in bases}
        # A decorator's wrapper is defined outside of the class.
        self._wrappers = {
            code for base in bases for member in vars(base).values() for code in _codes_of(member)
        }

    def is_in_class(self, frame: FrameType) -> bool:
        """Returns whether the frame runs code of a replicated or registered class."""
        return frame.f_code in self._wrappers or not self._classes.isdisjoint(_scopes_of(frame))

    def running_hook(self, outermost: CodeType) -> list[CodeType]:
        """Looks for a hook between the frame that runs `outermost` and the current one. Returns the code of
        the stack from that hook on, or an empty list."""
        frames = []
        frame: FrameType | None = sys._getframe(1)
        while frame is not None and frame.f_code is not outermost:
            if _module_of(frame).partition(".")[0] not in _TRANSPARENT:
                frames.append(frame)
            frame = frame.f_back
        frames.reverse()
        for depth, frame in enumerate(frames):
            callers = frames[:depth]
            if (
                callers
                and not self.is_in_class(frame)
                and not any(_names(caller, frame) for caller in callers)
            ):
                return [each.f_code for each in frames[depth:]]
        return []


def _function_of(code: CodeType) -> str:
    return ".".join(scope for scope in code.co_qualname.split(".") if scope not in _UNNAMED_SCOPES)


def _names(caller: FrameType, callee: FrameType) -> bool:
    """Returns whether the caller's source defines the callee, or names it or its class."""
    code = caller.f_code
    if callee.f_code in code.co_consts:
        return True
    named = {name: caller.f_globals.get(name) for name in _globals_of(code)}
    named |= {name: caller.f_locals.get(name) for name in code.co_freevars}
    modules = [value for value in named.values() if isinstance(value, ModuleType)]
    members = [(name, vars(module).get(name)) for module in modules for name in code.co_names]
    for name, value in (*named.items(), *members):
        if isinstance(value, type) and _name_of(value) in _scopes_of(callee):
            return True
        # A variable that was assigned a function with another name is a place to register a hook.
        if isinstance(value, FunctionType) and value.__name__ == name and callee.f_code in _codes_of(value):
            return True
    return False


@lru_cache(maxsize=1024)
def _globals_of(code: CodeType) -> frozenset[str]:
    return frozenset(step.argval for step in dis.get_instructions(code) if step.opname == "LOAD_GLOBAL")


def _codes_of(member: Any) -> Iterator[CodeType]:
    """Yields the code of a function or a property, and of the functions that it wraps."""
    if isinstance(member, property):
        for accessor in (member.fget, member.fset, member.fdel):
            yield from _codes_of(accessor)
    elif isinstance(member, staticmethod | classmethod):
        yield from _codes_of(member.__func__)
    elif isinstance(member, FunctionType):
        yield member.__code__
        yield from _codes_of(getattr(member, "__wrapped__", None))


def _scopes_of(frame: FrameType) -> Iterator[str]:
    """Yields the full names of the classes and functions in which the frame's code was defined."""
    scope = frame.f_code.co_qualname
    while scope := scope.rpartition(".")[0]:
        yield f"{_module_of(frame)}:{scope}"


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _name_of(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"
