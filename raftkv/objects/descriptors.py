"""A descriptor that watches an attribute, and access to attributes that bypasses it. No I/O.

The descriptors are in the subclass that an attached object gets (`interceptor.py`). In this module, `kind` is
the object's original class, which has none. The values stay where that class keeps them: in a slot, in the
object's `__dict__`, or in the class itself.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from types import MemberDescriptorType
from typing import Any, Final

MISSING: Final[Any] = object()  # the value of an attribute that doesn't exist


class Watched:
    """Reports each use of an attribute, by its name. Deleting it counts as an assignment."""

    def __init__(
        self, kind: type, name: str, on_read: Callable[[str], None], on_assign: Callable[[str], None]
    ) -> None:
        self._kind = kind
        self._name = name
        self._on_read = on_read
        self._on_assign = on_assign

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        if instance is None:
            return getattr(self._kind, self._name)
        self._on_read(self._name)
        if (value := read_attribute(self._kind, instance, self._name)) is MISSING:
            raise self._missing()
        return value

    def __set__(self, instance: object, value: object) -> None:
        write_attribute(self._kind, instance, self._name, value)
        self._on_assign(self._name)

    def __delete__(self, instance: object) -> None:
        self._on_assign(self._name)
        if not delete_attribute(self._kind, instance, self._name):
            raise self._missing()

    def _missing(self) -> AttributeError:
        return AttributeError(f"{self._kind.__name__!r} object has no attribute {self._name!r}")


def dict_of(kind: type, instance: object) -> dict[str, Any]:
    attributes: dict[str, Any] = _dict_descriptor(kind).__get__(instance)
    return attributes


@lru_cache(maxsize=256)
def _dict_descriptor(kind: type) -> Any:
    return next(vars(base)["__dict__"] for base in kind.__mro__ if "__dict__" in vars(base))


def slot_of(kind: type, name: str) -> MemberDescriptorType | None:
    slot = getattr(kind, name, None)
    return slot if isinstance(slot, MemberDescriptorType) else None


def read_attribute(kind: type, instance: object, name: str) -> Any:
    if slot := slot_of(kind, name):
        try:
            return slot.__get__(instance)
        except AttributeError:
            return MISSING
    attributes = dict_of(kind, instance)
    return attributes[name] if name in attributes else getattr(kind, name, MISSING)


def write_attribute(kind: type, instance: object, name: str, value: object) -> None:
    if slot := slot_of(kind, name):
        slot.__set__(instance, value)
    else:
        dict_of(kind, instance)[name] = value


def delete_attribute(kind: type, instance: object, name: str) -> bool:
    """Returns whether the attribute existed."""
    if (slot := slot_of(kind, name)) and read_attribute(kind, instance, name) is not MISSING:
        slot.__delete__(instance)
        return True
    return dict_of(kind, instance).pop(name, MISSING) is not MISSING
