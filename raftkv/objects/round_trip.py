"""Encodes the state of one object, and checks that decoding gives the same state back. No I/O.

The application's classes take part in both steps, through methods such as `__getstate__`. A mistake there
must be found before a checkpoint replaces the log.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from types import FunctionType
from typing import Any

from raftkv.objects.attributes import Attributes
from raftkv.objects.codec import Codec, Decoded, may_have_references


@dataclass(frozen=True, slots=True)
class EncodedObject:
    """An object's live state, and its encoding. Unlike `Saved`, it is valid only until the next call."""

    state: Any
    line: bytes
    numbered: list[Any]  # see `codec.Encoded`
    unsavable: Sequence[str] = ()


def encode_object(attributes: Attributes, *, skips_unsavable: bool) -> EncodedObject:
    """With `skips_unsavable`, an attribute that can't be encoded is left out, rather than being an error."""
    state = attributes.state()
    unsavable: list[str] = []
    try:
        line, numbered = attributes.encode(state)
    except (TypeError, ValueError):
        if skips_unsavable:
            unsavable = attributes.unsavable(state)
        if not unsavable:
            raise
        state = {name: value for name, value in state.items() if name not in unsavable}
        line, numbered = attributes.encode(state)
    return EncodedObject(state, line, numbered, unsavable)


def check_copy(
    name: str, attributes: Attributes, codec: Codec, *, original: EncodedObject, copy: Decoded
) -> None:
    """Raises ValueError if saving and loading has changed the state of the object `name`."""
    kinds = set(map(type, copy.numbered))
    # `==` is much faster than encoding again, but only exact for plain data, and can't follow cycles.
    is_plain_tree = kinds <= {list, dict, set} and not may_have_references(original.line)
    if is_plain_tree and copy.value == original.state:
        return
    if codec.encode(copy.value) != original.line:
        before, after = attributes.fingerprints(original.state), attributes.fingerprints(copy.value)
        for attribute in before:
            if before[attribute] != after.get(attribute):
                raise ValueError(f"{name}.{attribute} has another value after it is saved and loaded")
    # What a class leaves out when it is saved is in neither encoding. Only its own `==` can notice the loss.
    selective = {kind for kind in kinds if _chooses_what_is_saved(kind)}
    if not selective:
        return
    for value, loaded in zip(original.numbered, copy.numbered, strict=True):
        with suppress(RecursionError):  # `==` can't follow a cycle
            if type(value) in selective and (value == loaded) is False:
                raise ValueError(f"a {type(value).__name__} in {name} differs after it is saved and loaded")


@lru_cache(maxsize=1024)
def _chooses_what_is_saved(kind: type) -> bool:
    """Returns whether the class has both an `==` and a way of saving that is not the standard library's."""
    has_equality = any("__eq__" in vars(base) for base in kind.__mro__ if base is not object)
    methods = (getattr(kind, name, None) for name in ("__getstate__", "__reduce__", "__reduce_ex__"))
    return has_equality and any(
        isinstance(method, FunctionType)
        and method.__module__.partition(".")[0] not in sys.stdlib_module_names
        for method in methods
    )
