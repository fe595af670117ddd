"""Identifies a hook by its code, in the same way in every process that has it.

If several processes have the same hook, its replicated calls must take effect only once.

Two hooks are the same if they have the same `_Definition`, and so has each function between them and their
calls. What a hook has captured, such as its `self`, doesn't count. It usually includes something of its own
process, so no two hooks would ever be the same.
"""

from __future__ import annotations

import dis
import linecache
import os
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import takewhile
from pathlib import Path
from types import CodeType, FrameType
from typing import Final, NamedTuple

from raftkv.objects.state.fingerprints import fingerprint

# Processes may run different versions of Python, and only 3.11 makes a function of a comprehension.
_COMPREHENSIONS: Final = frozenset(("<listcomp>", "<dictcomp>", "<setcomp>"))


class GuessedHook:
    """A hook that is making a replicated call. `frames` is the stack from the hook to that call. `name` is
    for a replicated method that is itself the hook, and has no frame."""

    def __init__(self, frames: Sequence[FrameType], name: str | None = None) -> None:
        self._frames = frames
        self._name = name

    @property
    def name(self) -> str:
        return self._name or self._frames[0].f_code.co_qualname.replace("<locals>.", "")

    @property
    def location(self) -> str:
        code = self._frames[0].f_code
        return f"{code.co_filename}:{code.co_firstlineno}"

    def identity(self) -> list[str]:
        """Returns a digest of each function. The first use of a function compiles its source file."""
        return [_digest_of(frame) for frame in dict.fromkeys(map(_outside_comprehensions, self._frames))]


class _Definition(NamedTuple):
    """Identifies a `def` or a `lambda`. Paths, line numbers and bytecode would not do: they differ while a
    new version of the application or of Python is rolled out, and a call would then count for each."""

    module: str
    name: str  # with the enclosing classes and functions
    symbols: frozenset[str]  # see `_symbols_of`; two programs may share both names
    ordinal: int | _Position  # which one it is, of the module's functions with this name and these symbols


class _Position(NamedTuple):
    line: int
    column: int


def _outside_comprehensions(frame: FrameType) -> FrameType:
    while frame.f_code.co_name in _COMPREHENSIONS and frame.f_back is not None:
        frame = frame.f_back
    return frame


def _digest_of(frame: FrameType) -> str:
    imported_as = getattr(frame.f_globals.get("__spec__"), "name", None)
    return _digest(frame.f_code, frame.f_code.co_qualname, imported_as, frame.f_code.co_filename)


@lru_cache(maxsize=1024)
def _digest(code: CodeType, qualname: str, imported_as: str | None, file: str) -> str:
    """Equal code objects may differ in their `qualname` and `file`, so the cache's key includes those."""
    module = imported_as or _module_of_script(Path(file))
    return fingerprint(
        tuple(_Definition(module, _portable_name(qualname), _symbols_of(code), _ordinal_of(code)))
    )


def _module_of_script(path: Path) -> str:
    """Returns the name under which another process would import the script."""
    if path.name.startswith("<"):
        return ""
    # Unlike `Path.exists`, this never raises. An error would cut the method short in this process only.
    packages = takewhile(lambda folder: os.path.exists(folder / "__init__.py"), path.parents)
    return ".".join(reversed([path.stem, *(package.name for package in packages)]))


def _portable_name(qualname: str) -> str:
    """Returns a function's qualified name without the scopes that differ between versions of Python."""
    return ".".join(scope for scope in qualname.split(".") if scope not in {"<locals>", *_COMPREHENSIONS})


def _symbols_of(code: CodeType) -> frozenset[str]:
    """Returns the globals and attributes that a function uses, and for a lambda also its literals.

    The lambdas of a table often differ only in a literal. If their order had to tell them apart, a new row
    would rename all the later ones. Special names are left out, since they differ between versions of Python.
    """
    parts = list(_with_comprehensions(code))
    symbols = {symbol for part in parts for symbol in part.co_names if not symbol.startswith("__")}
    if code.co_name == "<lambda>":
        symbols.update(literal for part in parts for literal in _literals_of(part))
    return frozenset(symbols)


def _with_comprehensions(code: CodeType) -> Iterator[CodeType]:
    yield code
    for inner in code.co_consts:
        if isinstance(inner, CodeType) and inner.co_name in _COMPREHENSIONS:
            yield from _with_comprehensions(inner)


def _literals_of(code: CodeType) -> Iterator[str]:
    """Reads the instructions, because `co_consts` may have unused values, and in 3.14 lacks small numbers."""
    for step in dis.get_instructions(code):
        if step.opname == "LOAD_SMALL_INT":
            yield from _scalars_in(step.arg)
        elif step.opcode in dis.hasconst and step.arg is not None:
            yield from _scalars_in(code.co_consts[step.arg])


def _scalars_in(constant: object) -> Iterator[str]:
    """Yields the strings and numbers in a constant. Each version of Python groups them in its own way."""
    if isinstance(constant, slice):
        constant = (constant.start, constant.stop, constant.step)
    if isinstance(constant, tuple | frozenset):
        for item in constant:
            yield from _scalars_in(item)
    elif type(constant) in (str, bytes, int, float):
        yield ascii(constant)


def _ordinal_of(code: CodeType) -> int | _Position:
    """Counts the earlier functions in the same file that have this function's name and symbols.

    Python drops a module's code once it has run, so this compiles the source again. Code without a file, as
    that of `python -c`, is identified by its position instead.
    """
    file, position = code.co_filename, _position_of(code)
    if file.startswith("<"):
        return position
    try:
        module = compile("".join(linecache.getlines(file)), file, "exec", dont_inherit=True)
    except (SyntaxError, ValueError):
        return 0
    name, symbols = _portable_name(code.co_qualname), _symbols_of(code)
    duplicates = {
        _position_of(each)
        for each in _functions_in(module)
        if _portable_name(each.co_qualname) == name and _symbols_of(each) == symbols
    }
    # If the file has been replaced since it was loaded, 0 is still right for any function without a
    # duplicate.
    return sorted(duplicates).index(position) if position in duplicates else 0


def _position_of(code: CodeType) -> _Position:
    """Only lambdas can share a line, so the column of any other function is 0."""
    ends = [end or 0 for *_, end in code.co_positions()] if code.co_name == "<lambda>" else []
    return _Position(code.co_firstlineno, max(ends, default=0))


def _functions_in(code: CodeType) -> Iterator[CodeType]:
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield inner
            yield from _functions_in(inner)
