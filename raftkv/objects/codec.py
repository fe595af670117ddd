"""Encodes Python values as JSON, restricted to plain data and registered types. No I/O.

None, bool, int, float and str are themselves. Every other value is an array that starts with a tag:

    ["bytes", BASE64]        ["int", HEX]             an int that is too long for JSON parsers
    ["list", ITEM...]        ["tuple", ITEM...]       ["set", ITEM...]    ["frozenset", ITEM...]
    ["dict", KEY, VALUE, ...]
    ["type", NAME]           a class itself, such as the factory of a defaultdict
    ["new" or "call", NAME, ARGUMENTS, STATE, ITEMS, PAIRS]     an instance, as `copy` would rebuild it
    ["ref", N]               the Nth list, dict, set or instance so far

References keep shared objects shared. Without them, a replica that loads a checkpoint would have two copies
where the others have one, and would diverge at the next change.

Decoding looks a NAME up in the table of registered types, and never imports anything.
"""

from __future__ import annotations

import base64
import copyreg
import json
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable
from enum import Enum
from typing import Any, Final

# Far below the recursion limit, so that what one process can encode, every process can decode.
DEPTH_MAX: Final = 100

_PLAIN: Final = (bool, int, float, str, bytes, list, tuple, dict, set, frozenset)
_COLLECTIONS: Final = (deque, OrderedDict, defaultdict, Counter)
_NEW_OBJECT: Final = copyreg.__newobj__  # type: ignore[attr-defined]  # typeshed omits it


class Codec:
    """Types are registered under their qualified names without the module, which differs between a program
    that is run and one that is imported."""

    def __init__(self, types: Iterable[type] = ()) -> None:
        self._types: dict[str, type] = {}
        for kind in (*_PLAIN, *_COLLECTIONS, *types):
            if not isinstance(kind, type):
                raise TypeError(f"types must be classes, not {kind!r}")
            if self._types.setdefault(kind.__qualname__, kind) is not kind:
                raise ValueError(f"two registered types are named {kind.__qualname__}")

    def encode(self, value: object) -> bytes:
        """Raises TypeError for a type that is not registered, and ValueError if nested too deeply."""
        return json.dumps(_Encoder(self._types).encode(value, 0), separators=(",", ":")).encode()

    def sort_key(self, value: object) -> bytes:
        """Orders hashable values in the same way in every process, whatever its hash seed."""
        if isinstance(value, frozenset):
            return b"{%b}" % b",".join(sorted(map(self.sort_key, value)))
        if isinstance(value, tuple):
            return b"(%b)" % b",".join(map(self.sort_key, value))
        return self.encode(value)

    def decode(self, data: bytes) -> Any:
        """Raises ValueError for malformed data, or a type that is not registered."""
        try:
            return _Decoder(self._types).decode(json.loads(data))
        except ValueError:
            raise
        except Exception as error:  # including whatever a registered constructor raises
            raise ValueError(f"can't decode a value: {type(error).__name__}: {error}") from error


class _Encoder:
    def __init__(self, types: dict[str, type]) -> None:
        self._types = types
        self._seen: dict[int, tuple[int, object]] = {}  # holds each object, so that its id is not reused

    def encode(self, value: Any, depth: int) -> Any:
        kind = type(value)
        if value is None or kind in (bool, float, str):
            return value
        if kind is int:
            return value if value.bit_length() <= 64 else ["int", f"{value:x}"]
        if kind is bytes:
            return ["bytes", base64.b64encode(value).decode()]
        if isinstance(value, type):
            return ["type", self._name_of(value)]
        if id(value) in self._seen:
            return ["ref", self._seen[id(value)][0]]
        if depth >= DEPTH_MAX:
            raise ValueError(f"the value is nested more than {DEPTH_MAX} levels deep")
        if kind in (list, set, dict):
            self._remember(value)
        elif kind not in (tuple, frozenset):
            return self._instance(value, depth)
        return [kind.__name__, *self._encode_all(_flat(value.items()) if kind is dict else value, depth)]

    def _instance(self, value: Any, depth: int) -> list[Any]:
        kind = type(value)
        name = self._name_of(kind)
        reduced = (kind, (value.value,)) if isinstance(value, Enum) else value.__reduce_ex__(4)
        factory, arguments, state, items, pairs = (*reduced, None, None, None)[:5]
        if factory is _NEW_OBJECT:
            tag, arguments = "new", arguments[1:]
        elif factory is kind:
            tag = "call"
        else:
            raise TypeError(f"{name} can't be replicated: its __reduce__ names a function, not the class")
        encoded_arguments = self._encode_all(arguments, depth)
        self._remember(value)
        rest = (
            self.encode(state, depth + 1),
            self._encode_all(items or (), depth),
            self._encode_all(_flat(pairs), depth),
        )
        return [tag, name, encoded_arguments, *rest]

    def _encode_all(self, values: Iterable[Any], depth: int) -> list[Any]:
        return [self.encode(item, depth + 1) for item in values]

    def _remember(self, value: object) -> None:
        self._seen[id(value)] = (len(self._seen), value)

    def _name_of(self, kind: type) -> str:
        if self._types.get(kind.__qualname__) is not kind:
            raise TypeError(f"{kind.__qualname__} is not plain data; register it with Replica(types=[...])")
        return kind.__qualname__


class _Decoder:
    def __init__(self, types: dict[str, type]) -> None:
        self._types = types
        self._seen: list[Any] = []

    def decode(self, node: Any) -> Any:
        match node:
            case None | bool() | int() | float() | str():
                return node
            case ["int", str(digits)]:
                return int(digits, 16)
            case ["bytes", str(text)]:
                return base64.b64decode(text, validate=True)
            case ["type", str(name)]:
                return self._type(name)
            case ["ref", int(number)]:
                return self._seen[number]
            case ["tuple", *items]:
                return tuple(map(self.decode, items))
            case ["frozenset", *items]:
                return frozenset(map(self.decode, items))
            case ["list", *items]:
                (result := self._remember([])).extend(map(self.decode, items))
            case ["set", *items]:
                (result := self._remember(set())).update(map(self.decode, items))
            case ["dict", *items]:
                (result := self._remember({})).update(self._pairs(items))
            case ["new" | "call" as tag, str(name), list(arguments), state, list(items), list(pairs)]:
                kind, values = self._type(name), map(self.decode, arguments)
                result = self._remember(_NEW_OBJECT(kind, *values) if tag == "new" else kind(*values))
                _set_state(result, self.decode(state))
                for item in items:
                    result.append(self.decode(item))
                for key, value in self._pairs(pairs):
                    result[key] = value
            case _:
                raise ValueError(f"can't decode a value: {str(node)[:80]}")
        return result

    def _pairs(self, items: list[Any]) -> Iterable[tuple[Any, Any]]:
        values = map(self.decode, items)
        return zip(values, values, strict=True)

    def _remember(self, value: Any) -> Any:
        self._seen.append(value)
        return value

    def _type(self, name: str) -> type:
        if name not in self._types:
            raise ValueError(f"the type {name} is not registered; add it to Replica(types=[...])")
        return self._types[name]


def _flat(pairs: Iterable[tuple[Any, Any]] | None) -> Iterable[Any]:
    return (item for pair in pairs or () for item in pair)


def _set_state(instance: Any, state: Any) -> None:
    """Follows the protocol of `object.__getstate__`: a dict, or a dict and the values of slots."""
    if state is None:
        return
    if hasattr(instance, "__setstate__"):
        instance.__setstate__(state)
        return
    attributes, slots = state if isinstance(state, tuple) else (state, None)
    if attributes:
        vars(instance).update(attributes)
    for name, value in (slots or {}).items():
        object.__setattr__(instance, name, value)
