"""Encodes Python values as JSON, restricted to plain data and registered types. No I/O.

None, bool, int, float and str are themselves. Every other value is an array that starts with a tag:

    ["bytes", BASE64]        ["int", HEX]             an int that is too long for JSON parsers
    ["list", ITEM...]        ["tuple", ITEM...]       ["set", ITEM...]    ["frozenset", ITEM...]
    ["dict", KEY, VALUE, ...]
    ["type", NAME]           a class itself, such as the factory of a defaultdict
    ["new" or "call", NAME, ARGUMENTS, STATE, ITEMS, PAIRS]     an instance, as `copy` would rebuild it
    ["ref", N]               the Nth list, dict, set or instance so far

References keep shared objects shared. Without them, a process that loads a saved state would have two copies
where the others have one, and would diverge at the next change.

Decoding looks a NAME up in the table of registered types, and never imports anything.
"""

from __future__ import annotations

import base64
import copyreg
import dataclasses
import json
import math
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Mapping
from enum import Enum
from itertools import chain
from json.encoder import encode_basestring_ascii
from typing import Any, Final, Literal, NamedTuple

# Far below the recursion limit, so that what one process can encode, every process can decode.
DEPTH_MAX: Final = 100

_INT_BITS_MAX: Final = 64  # A longer integer is not written as a JSON number.
_PROTOCOL: Final = 4  # the pickle protocol with which `copy` takes instances apart
_PLAIN: Final = (bool, int, float, str, bytes, list, tuple, dict, set, frozenset)
_COLLECTIONS: Final = (deque, OrderedDict, defaultdict, Counter)
_UNTAGGED: Final = frozenset((type(None), bool, int, float, str))
_CONTAINER_TAGS: Final = ("list", "dict", "tuple", "set", "frozenset")
_CONSTANTS: Final = {None: "null", True: "true", False: "false"}
_SORTABLE: Final = ({str}, {int}, {bytes})  # A set is sorted if all its members have one of these types.
_NEW_OBJECT: Final = copyreg.__newobj__  # type: ignore[attr-defined]  # typeshed omits it


class Encoded(NamedTuple):
    data: bytes
    numbered: list[Any]  # the objects that a reference could name, by their numbers


class Decoded(NamedTuple):
    value: Any
    numbered: list[Any]  # as in `Encoded`


class Parts(NamedTuple):
    """How to rebuild an instance, as `object.__reduce__` defines it."""

    tag: Literal["new", "call"]  # whether `__new__` or the class itself gets the arguments
    arguments: Iterable[Any]
    state: Any
    items: Iterable[Any]  # to append
    pairs: Iterable[Any]  # keys and values to assign


class Codec:
    """Encodes and decodes plain data, and instances of `types`.

    Types are registered under their qualified names without the module, which differs between a program that
    is run and one that is imported.
    """

    def __init__(self, types: Iterable[type] = ()) -> None:
        self._types: dict[str, type] = {}
        for kind in (*_PLAIN, *_COLLECTIONS, *types):
            if not isinstance(kind, type):
                raise TypeError(f"types must be classes, not {kind!r}")
            if self._types.setdefault(kind.__qualname__, kind) is not kind:
                raise ValueError(f"two registered types are named {kind.__qualname__}")

    @property
    def types(self) -> Iterable[type]:
        return self._types.values()

    def encode(self, value: object) -> bytes:
        """Raises TypeError for a type that is not registered, and ValueError if nested too deeply."""
        return _Encoder(self._types).encode(value, depth=0).encode()

    def try_encode(self, value: object) -> bytes | None:
        """Like `encode`, but returns None for a value that can't be encoded."""
        try:
            return self.encode(value)
        except (TypeError, ValueError):
            return None

    def encode_numbered(self, value: object) -> Encoded:
        """Like `encode`, and also returns the objects that a reference could name, by their numbers."""
        encoder = _Encoder(self._types)
        return Encoded(encoder.encode(value, depth=0).encode(), encoder.numbered)

    def copy(self, value: Any) -> Any:
        """Returns a deep copy. Raises whatever encoding and decoding raise."""
        return value if type(value) in _UNTAGGED else self.decode(self.encode(value))

    def sort_key(self, value: object) -> bytes:
        """Orders hashable values in the same way in every process, whatever its hash seed."""
        if isinstance(value, frozenset):
            return b"{%b}" % b",".join(sorted(map(self.sort_key, value)))
        if isinstance(value, tuple):
            return b"(%b)" % b",".join(map(self.sort_key, value))
        return self.encode(value)

    def decode(self, data: bytes) -> Any:
        """Raises ValueError for malformed data, or a type that is not registered."""
        return self.decode_numbered(data, {}).value

    def decode_numbered(self, data: bytes, existing: Mapping[int, object]) -> Decoded:
        """The inverse of `encode_numbered`. The objects in `existing` take the place of those with the same
        numbers, which lets values that were encoded separately share them."""
        decoder = _Decoder(self._types, existing)
        try:
            return Decoded(decoder.decode(json.loads(data)), decoder.numbered)
        except ValueError:
            raise
        except Exception as error:  # including whatever a registered constructor raises
            raise ValueError(f"can't decode a value: {type(error).__name__}: {error}") from error


def may_have_references(encoded: bytes) -> bool:
    """Returns False only if no list, dict, set or instance is shared, which also rules out cycles."""
    return b'["ref",' in encoded


def reduce_instance(instance: Any) -> Parts:
    """Raises TypeError if the instance can't be rebuilt from its class alone."""
    kind = type(instance)
    reduced = (kind, (instance.value,)) if isinstance(instance, Enum) else instance.__reduce_ex__(_PROTOCOL)
    padded: list[Any] = [*reduced, None, None, None]  # The last three are optional.
    factory, arguments, state, items, pairs = padded[:5]
    if hasattr(instance, "__dict__") and state is vars(instance):
        state = dict(vars(instance))  # it belongs to the instance, and must not look like a shared dict
    if factory is _NEW_OBJECT:
        return Parts("new", arguments[1:], state, items or (), pairs or ())  # The first is the class.
    if factory is kind:
        return Parts("call", arguments, state, items or (), pairs or ())
    raise TypeError(
        f"{kind.__qualname__} can't be replicated: its __reduce__ names a function, not the class"
    )


def positional_fields(kind: type) -> tuple[str, ...]:
    """Returns the fields of a type whose values are stored and loaded by position: a named tuple, or a frozen
    dataclass with slots that has no `__getstate__` or `__setstate__` of its own. Other types have none."""
    if issubclass(kind, tuple):
        names = getattr(kind, "_fields", ())
        return names if isinstance(names, tuple) else ()
    methods = (getattr(kind, name, None) for name in ("__getstate__", "__setstate__"))
    if dataclasses.is_dataclass(kind) and all(
        getattr(method, "__module__", None) == dataclasses.__name__ for method in methods
    ):
        return tuple(field.name for field in dataclasses.fields(kind))
    return ()


class _Encoder:
    """Writes text itself. A tree of lists for `json.dumps` takes twice as long, much of it in the garbage
    collector, and every process encodes its whole state at each checkpoint."""

    def __init__(self, types: dict[str, type]) -> None:
        self._types = types
        self._numbers: dict[int, int] = {}  # each object's position in `numbered`, by its id
        self.numbered: list[Any] = []  # holds each object, so that its id is not reused

    def encode(self, value: Any, depth: int) -> str:
        kind = type(value)
        if kind is float and math.isfinite(value):
            return repr(value)
        if kind is int:
            return str(value) if value.bit_length() <= _INT_BITS_MAX else f'["int","{value:x}"]'
        if kind in _UNTAGGED:
            return _CONSTANTS[value] if value is None or kind is bool else json.dumps(value)
        if id(value) in self._numbers:
            return f'["ref",{self._numbers[id(value)]}]'
        if kind is bytes:
            return f'["bytes","{base64.b64encode(value).decode()}"]'
        if isinstance(value, type):
            return f'["type",{self._name_of(value)}]'
        if depth >= DEPTH_MAX:
            raise ValueError(f"the value is nested more than {DEPTH_MAX} levels deep")
        if kind is list or kind is dict or kind is set:
            self._remember(value)
        elif kind is not tuple and kind is not frozenset:
            return self._instance(value, depth)
        if not value:
            return f'["{kind.__name__}"]'
        if kind is dict:
            value = chain.from_iterable(value.items())
        elif (kind is set or kind is frozenset) and set(map(type, value)) in _SORTABLE:
            value = sorted(value)  # so that equal states usually have equal bytes, whatever the hash seed
        return f'["{kind.__name__}",{self._encode_all(value, depth)}]'

    def _instance(self, value: Any, depth: int) -> str:
        name = self._name_of(type(value))
        tag, arguments, state, items, pairs = reduce_instance(value)
        head = f'"{tag}",{name},[{self._encode_all(arguments, depth)}]'
        self._remember(value)
        body = f"{self.encode(state, depth + 1)},[{self._encode_all(items, depth)}]"
        return f"[{head},{body},[{self._encode_all(chain.from_iterable(pairs), depth)}]]"

    def _encode_all(self, values: Iterable[Any], depth: int) -> str:
        texts = []
        for item in values:  # the most common items need no call of `encode`
            if type(item) is str:
                texts.append(encode_basestring_ascii(item))
            elif type(item) is int and item.bit_length() <= _INT_BITS_MAX:
                texts.append(str(item))
            else:
                texts.append(self.encode(item, depth + 1))
        return ",".join(texts)

    def _remember(self, value: object) -> None:
        self._numbers[id(value)] = len(self.numbered)
        self.numbered.append(value)

    def _name_of(self, kind: type) -> str:
        if self._types.get(kind.__qualname__) is not kind:
            raise TypeError(f"{kind.__qualname__} is not plain data; register it with Replica(types=[...])")
        return encode_basestring_ascii(kind.__qualname__)


class _Decoder:
    """Numbers objects in the encoder's order: each before its content, which may refer back to it."""

    def __init__(self, types: dict[str, type], existing: Mapping[int, object]) -> None:
        self._types = types
        self._existing = existing
        self.numbered: list[Any] = []

    def decode(self, node: Any) -> Any:
        """Uses up the parsed JSON, so that a large state is not in memory twice."""
        if type(node) in _UNTAGGED:
            return node
        if type(node) is not list or not node or node[0] not in _CONTAINER_TAGS:
            return self._decode_other(node)
        tag = node.pop(0)
        if tag == "list":
            kept = self._remember(node)
            self._decode_all(node)
        elif tag == "dict":
            mapping: dict[Any, Any] = {}
            kept = self._remember(mapping)
            mapping.update(self._pairs(node))
        elif tag == "set":
            members: set[Any] = set()
            kept = self._remember(members)
            members.update(self._decode_all(node))
        else:
            kept = (tuple if tag == "tuple" else frozenset)(self._decode_all(node))
        return kept

    def _decode_other(self, node: Any) -> Any:
        match node:
            case ["int", str(digits)]:
                return int(digits, 16)
            case ["bytes", str(text)]:
                return base64.b64decode(text, validate=True)
            case ["type", str(name)]:
                return self._type(name)
            case ["ref", int(number)]:
                return self.numbered[number]
            case ["new" | "call" as tag, str(name), list(arguments), state, list(items), list(pairs)]:
                kind, values = self._type(name), self._decode_all(arguments)
                result = _NEW_OBJECT(kind, *values) if tag == "new" else kind(*values)
                kept = self._remember(result)
                _set_state(result, self.decode(state))
                for item in self._decode_all(items):
                    result.append(item)
                for key, value in self._pairs(pairs):
                    result[key] = value
                return kept
            case _:
                raise ValueError(f"can't decode a value: {str(node)[:80]}")

    def _decode_all(self, nodes: list[Any]) -> list[Any]:
        for position, node in enumerate(nodes):
            if type(node) not in _UNTAGGED:
                nodes[position] = self.decode(node)
        return nodes

    def _pairs(self, items: list[Any]) -> Iterable[tuple[Any, Any]]:
        values = iter(self._decode_all(items))
        return zip(values, values, strict=True)

    def _remember(self, value: Any) -> Any:
        """Returns the object that stands for `value`. If that is an existing one, `value` is still filled, to
        number the objects inside it."""
        kept = self._existing.get(len(self.numbered), value)
        self.numbered.append(kept)
        return kept

    def _type(self, name: str) -> type:
        if name not in self._types:
            raise ValueError(f"the type {name} is not registered; add it to Replica(types=[...])")
        return self._types[name]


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
