"""Loads the pickles of earlier releases, which may wait in a task queue during an upgrade. PURE.

The pickle of a result or an error names the module of its class, and other releases must be able to load it.
So those classes stay in their modules, at the top of this package.
"""

from __future__ import annotations

from dataclasses import fields
from typing import Any, TypeVar

T = TypeVar("T")


def loads_older_pickles(cls: type[T]) -> type[T]:
    """Lets a frozen dataclass with slots load pickles from before it gained new fields. The new fields must
    come last, and have defaults.

    Its pickle is a list of values, and Python leaves the fields beyond that list unset. A `__setstate__` in
    the class would not do, because `dataclass` replaces it in early versions of Python 3.11.
    """

    def set_state(self: Any, state: list[Any]) -> None:
        self.__init__(**{field.name: value for field, value in zip(fields(self), state, strict=False)})

    cls.__setstate__ = set_state  # type: ignore[attr-defined]
    return cls
