"""Declares hooks, and deduplicates their calls so that each takes effect as often as it should. No I/O.

A *hook* is a function that a replicated method calls, and that only some processes may have:

    settings.on_change = hook("reindex")(lambda name: jobs.put(name))  # `jobs` is replicated too

A method's own code runs in every process, so the replicated calls that it makes are applied inline, as
*nested* calls. If `jobs.put` were applied like that, only the processes with the hook would have the job. So
a hook's call goes through the log. `Origins` says when the calls of two processes are the same.

Nothing at run time tells a hook from a handler that every process has, so the program declares its hooks. All
processes must treat an entry alike, so each log entry records how the process that wrote it recognizes hooks
(its `Rule`). For the entries of earlier releases, `older/` *guesses* the hooks from the call stack.
"""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable
from functools import wraps
from typing import Final, Literal, NamedTuple, ParamSpec, TypeVar

from raftkv.objects.state.fingerprints import fingerprint

P = ParamSpec("P")
T = TypeVar("T")


def hook(
    name: str, *, each_process: bool = False, match: Literal["order", "arguments"] = "order"
) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Declares a function as a hook: one that a replicated method runs in only some processes.

        @hook("welcome")
        def welcome(guest):
            mail.put(f"Welcome, {guest}")

    If a replicated method runs the function, its replicated calls go through the log and return futures. They
    take effect once, however many processes have a hook with this `name`, and even if its code differs.
    `match` says which calls of two processes to one method are the same:

        "order"        the first of each, the second of each, and so on, even if their arguments differ
        "arguments"    those with equal arguments that the hook makes through the same functions

    With `each_process`, no calls are the same, so those of every process take effect.

    Anywhere else, the function runs as if it had no decorator.
    """
    if not isinstance(name, str) or not name:
        raise TypeError(f'a hook needs a name, as in @hook("welcome"), not {name!r}')
    if match not in ("order", "arguments"):
        raise ValueError(f'match must be "order" or "arguments", not {match!r}')
    declared = DeclaredHook(name, each_process, by_arguments=match == "arguments" and not each_process)
    _declared.set()

    def declare(function: Callable[P, T]) -> Callable[P, T]:
        _check_is_synchronous(name, function)

        @wraps(function)
        def run(*args: P.args, **kwargs: P.kwargs) -> T:
            outer = _running.hook
            if declared.by_arguments and outer is not None and outer.by_arguments:
                return function(*args, **kwargs)  # Two hooks stay distinct if both call this one.
            return run_as(declared, function, *args, **kwargs)

        return run

    return declare


def run_as(declared: DeclaredHook, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    outer, _running.hook = _running.hook, declared
    try:
        return function(*args, **kwargs)
    finally:
        _running.hook = outer


def _check_is_synchronous(name: str, function: Callable[..., object]) -> None:
    if not callable(function):
        raise TypeError(f"the hook {name!r} must be a function, not {function!r}")
    is_async = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
    if is_async or inspect.isgeneratorfunction(function):
        raise TypeError(
            f"the hook {name!r} would make its calls after the replicated method has ended. Write it with a "
            "plain `def` and without `yield`"
        )


class DeclaredHook(NamedTuple):
    name: str
    each_process: bool
    by_arguments: bool


class _Running(threading.local):
    """A context variable would not do: any task that a hook starts would inherit it."""

    hook: DeclaredHook | None = None


_running: Final = _Running()
_declared: Final = threading.Event()


def is_any_declared() -> bool:
    """Returns whether this process has declared any hook so far."""
    return _declared.is_set()


def running_hook() -> DeclaredHook | None:
    """Returns the declared hook that this thread is running, if any."""
    return _running.hook


class Origins:
    """Issues deduplication keys for the calls that hooks make during call `number` of an entry.

    Such a key is the call's *origin*, and the log accepts each origin once. Calls of two processes have the
    same origin if all of these are the same:

        the cause        the entry, and the call in it, that ran the hook
        the hook         its name, and with `each_process` also the process
        the call         its object and method; with `match="arguments"`, and for a guessed hook, also its
                         arguments and the functions that led to it
        the repetition   how many such calls the process has made before
    """

    def __init__(self, entry_id: str, number: int) -> None:
        self.issued: list[str] = []
        self._cause = entry_id, number
        self._counts: dict[str, int] = {}  # how often each call was made, by its digest

    def next_for(self, hook: object, call: object) -> str:
        """Returns the origin of a call. `hook` and `call` are plain data that identifies them.

        Only equal calls are numbered. Others may come from hooks that some processes lack, or from a line
        that only the newer version of a hook has.
        """
        digest = fingerprint((*self._cause, hook, call)).removeprefix("#")
        self._counts[digest] = self._counts.get(digest, 0) + 1
        self.issued.append(f"{digest}-{self._counts[digest]}")
        return self.issued[-1]
