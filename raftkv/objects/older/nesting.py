"""Tells a replicated method's own code from a hook. No I/O.

An *override* is the wrapper that intercepts calls to a replicated method. The *registered* classes are those
in `Replica(types=...)`.

A method's own code is that of the replicated and registered classes, and whatever such code names in its
source. Only the stack shows which code makes a call.

    self.credit(10)      own code: a method of the class
    bonus(self)          own code: a global or a closure's variable that has the function's own name
    RULES[kind](self)    a hook, and so is everything that it calls
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from types import CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from raftkv.objects import hooks
from raftkv.objects.applier import Applier
from raftkv.objects.older.definitions import GuessedHook

# The frames of these packages only pass a call on, as `contextlib`'s do.
_TRANSPARENT: Final = sys.stdlib_module_names | {"raftkv", "pysyncobj"}


class HookGuesser:
    """Finds the hooks of one replica. `classes` are the replicated and the registered ones."""

    def __init__(self, classes: Iterable[type], applier: Applier) -> None:
        self._applier = applier
        bases = {base for kind in classes for base in kind.__mro__}
        self._classes = {_name_of(base) for base in bases}
        # A decorator's wrapper is defined outside of the class.
        self._wrappers = {
            code for base in bases for member in vars(base).values() for code in _codes_of(member)
        }

    def descriptor(self, *, inside: Callable[..., Any], outside: Callable[..., Any]) -> object:
        """Returns the class member for a replicated method, which chooses between two overrides of it.

        The method can itself be a hook, as in `on_change = jobs.put`, which leaves no frame on the stack. So
        code from `outside` gets an override of its own, which passes `is_hook` to `running_hook`.
        """
        return _Method(inside, outside, self._is_inside)

    def running_hook(self, method: str, *, is_hook: bool) -> GuessedHook | None:
        """Returns the hook that is calling `method`, or None if the call is nested. Only an override may call
        this, and only directly."""
        frames = _application_frames(Applier.apply.__code__)
        for depth in range(1, len(frames)):  # The first frame is that of the method itself.
            frame, callers = frames[depth], frames[:depth]
            is_own = self._is_in_class(frame) or any(_refers_to(caller, frame) for caller in callers)
            if not is_own:
                return GuessedHook(frames[depth:])
        if is_hook:  # The override is itself the hook, so its caller's frame identifies the call.
            return GuessedHook([_outside_declarations(sys._getframe(2))], method)
        return None

    def _is_inside(self) -> bool:
        """Whether a method is looked up during a replicated call, or by the code of the objects' classes.
        Only `_Method.__get__` may call this."""
        return self._applier.is_applying() or self._is_in_class(sys._getframe(2))

    def _is_in_class(self, frame: FrameType) -> bool:
        """Returns whether the frame runs code of a replicated or registered class."""
        return frame.f_code in self._wrappers or not self._classes.isdisjoint(_scopes_of(frame))


def functions_below_declared_hook() -> list[str]:
    """Identifies the functions through which the running hook makes a call, as for a guessed one.

    The function that an error names may be a wrapper that several listeners share. By its name alone, their
    equal calls would count as one, and following the advice would change the program's results.
    """
    return GuessedHook(_application_frames(hooks.run_as.__code__)).identity()[1:]


class _Method:
    def __init__(
        self, inside: Callable[..., Any], outside: Callable[..., Any], is_inside: Callable[[], bool]
    ) -> None:
        self._inside = inside
        self._outside = outside
        self._is_inside = is_inside

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Any]:
        if instance is None:
            return self._inside
        return MethodType(self._inside if self._is_inside() else self._outside, instance)


def _application_frames(outermost: CodeType) -> list[FrameType]:
    """Returns the application's frames that the one running `outermost` has led to, callers first."""
    frames = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code is not outermost:
        package, _, _ = _module_of(frame).partition(".")
        if package not in _TRANSPARENT:
            frames.append(frame)
        frame = frame.f_back
    return frames[::-1]


def _outside_declarations(frame: FrameType) -> FrameType:
    """Skips the wrappers of `@hook`, which must not change a guess."""
    while frame.f_globals is vars(hooks) and frame.f_back is not None:
        frame = frame.f_back
    return frame


def _refers_to(caller: FrameType, callee: FrameType) -> bool:
    """Returns whether the caller's source defines the callee, or names it or its class."""
    code = caller.f_code
    if callee.f_code in code.co_consts:
        return True
    named = {name: caller.f_globals.get(name) for name in _globals_of(code)}
    named |= {name: caller.f_locals.get(name) for name in code.co_freevars}
    modules = [value for value in named.values() if isinstance(value, ModuleType)]
    # These cover calls such as `rules.bonus(self)`.
    members = [(name, vars(module).get(name)) for module in modules for name in code.co_names]
    for name, value in (*named.items(), *members):
        if isinstance(value, type) and _name_of(value) in _scopes_of(callee):
            return True
        # A variable that holds a function of another name, as in `on_change = notify`, counts as a registered
        # hook, so the names must match.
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
