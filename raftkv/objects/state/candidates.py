"""Decides which of the attributes that PySyncObj would not save are state after all. No I/O.

PySyncObj saves what is added to `__dict__` after `super().__init__()`. Programs keep hooks, locks and the
name of their process out of the state by setting them before that call. But the fields of a dataclass are set
before it too, and slots and class attributes are not in `__dict__` at all.

So each of those attributes is a *candidate*. It stays local until a replicated method has changed the data in
it. It is then *adopted*, and is state from there on. Comparing it after every call would cost too much, so a
descriptor notes whether a method has used it, and a checkpoint looks only at those that were used. A used
candidate is also adopted if it shares a mutable value with the state.

That a method changes an attribute does not prove that it is state: it may be a cache. Saving a cache does
little harm, and dropping state does, so it is saved. But a candidate never stops a replica by differing
between processes.

The descriptors are in the subclass that an attached object gets (`objects/interceptor.py`). In this module,
`kind` is the object's original class, which has none, so functions that take it bypass them. The
values stay where that class keeps them: in a slot, in the object's `__dict__`, or in the class itself.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import lru_cache
from types import MemberDescriptorType
from typing import Any, Final

from raftkv.objects.pysyncobj_adapter import Consumer, early_attributes, is_consumer
from raftkv.objects.state.codec import Codec
from raftkv.objects.state.fingerprints import fingerprint, is_cached_property

MISSING: Final[Any] = object()  # the value of an attribute that doesn't exist
CONTAINERS: Final = (list, dict, set, deque)
# Objects of these packages belong to one process, although some can be copied, such as an idle asyncio.Event.
_RESOURCES: Final = frozenset(("asyncio", "concurrent", "logging", "multiprocessing", "queue", "threading"))
_MIXED_DEPTH_MAX: Final = 4  # how deep to look for data among hooks and resources


def find_candidates(consumer: Consumer) -> set[str]:
    """Returns the attributes set before `super().__init__()`, the slots, and the containers in the class."""
    kind = type(consumer)
    names = early_attributes(consumer)
    for base in kind.__mro__[:-1]:  # all but `object`
        for name, value in vars(base).items():
            is_shared = isinstance(value, CONTAINERS) and name not in dict_of(kind, consumer)
            if isinstance(value, MemberDescriptorType) or (is_shared and not name.startswith("__")):
                names.add(name)
    return {name for name in names if not _is_property(kind, name)}


class Candidates(Collection[str]):
    """The names of one object's candidates, whatever has been decided about them."""

    def __init__(self, consumer: Consumer, codec: Codec, names: Iterable[str]) -> None:
        self._consumer = consumer
        self._kind = type(consumer)
        self._codec = codec
        self._by_name = {
            name: _Candidate(self._baseline_for(name), initial=codec.try_encode(self._value_of(name)))
            for name in names
        }

    def __contains__(self, name: object) -> bool:
        return name in self._by_name

    def __iter__(self) -> Iterator[str]:
        return iter(self._by_name)

    def __len__(self) -> int:
        return len(self._by_name)

    def adopted(self) -> dict[str, Any]:
        """Returns the values of the adopted candidates, sorted by name. A deleted one is MISSING."""
        names = (name for name, each in self._by_name.items() if each.decision is _Decision.ADOPTED)
        return {name: self._value_of(name) for name in sorted(names)}

    def not_adopted(self) -> list[str]:
        return sorted(self._by_name.keys() - self.adopted().keys())

    def adoptable(self) -> list[str]:
        """Returns the undecided candidates that a method has used."""
        return [
            name
            for name, each in self._by_name.items()
            if each.decision is _Decision.UNDECIDED and each.use is not _Use.NONE
        ]

    def baselines(self) -> dict[str, str]:
        """Returns the fingerprints of the data that this process, and not a method, gave the candidates."""
        return {name: each.baseline for name, each in self._by_name.items() if each.baseline is not None}

    def initial_values_of_adopted(self) -> dict[str, Any]:
        encoded = {name: self._by_name[name].initial for name in self.adopted()}
        return {name: self._codec.decode(data) for name, data in encoded.items() if data is not None}

    def note_start(self, added: Iterable[str]) -> None:
        """Takes the current values as the baselines. The attributes that the program has `added` to the new
        object become candidates too."""
        for name, candidate in self._by_name.items():
            candidate.baseline = self._baseline_for(name)
        for name in added:
            self._by_name[name] = _Candidate(self._baseline_for(name), initial=None)

    def adopt_changed(self) -> None:
        """Adopts the candidates whose data a method has deleted, assigned or altered."""
        for name in filter(self._has_changed, self.adoptable()):
            self._by_name[name].decision = _Decision.ADOPTED

    def adopt_shared(self, is_state: Callable[[object], bool]) -> list[str]:
        """Adopts the candidates that share a value with the state, and returns them. If they stayed local,
        a restore would turn the one value into two."""
        sharing = []
        for name in self.adoptable():
            candidate = self._by_name[name]
            if candidate.initial is None:
                continue
            with suppress(TypeError, ValueError):  # What can't be encoded stays local.
                if any(map(is_state, self._codec.encode_numbered(self._value_of(name)).numbered)):
                    candidate.decision = _Decision.ADOPTED
                    sharing.append(name)
        return sharing

    def reject(self, names: Iterable[str]) -> None:
        for name in self._by_name.keys() & names:
            self._by_name[name].decision = _Decision.REJECTED

    def reset(self, adopted: Collection[str]) -> None:
        """Takes over the decisions of a restored checkpoint, which has undone all assignments."""
        for name, candidate in self._by_name.items():
            if candidate.decision is not _Decision.REJECTED:
                candidate.decision = _Decision.ADOPTED if name in adopted else _Decision.UNDECIDED
            if candidate.use is _Use.ASSIGNED:
                candidate.use = _Use.READ

    def descriptors(self, is_applying: Callable[[], bool]) -> dict[str, object]:
        """Returns the members of a subclass that reports each use of a candidate to this object.
        `is_applying` says whether a replicated method is running on the current thread."""

        def on_read(name: str) -> None:
            if is_applying():
                self._by_name[name].note_read()

        def on_assign(name: str) -> None:
            candidate = self._by_name[name]
            if is_applying():
                candidate.use = _Use.ASSIGNED
            elif candidate.decision is _Decision.UNDECIDED and _is_scalar(self._value_of(name)):
                candidate.baseline = self._baseline_for(name)

        def all_attributes(instance: object) -> dict[str, Any]:
            if is_applying():  # Through `vars(self)`, a method can reach any attribute unseen.
                for candidate in self._by_name.values():
                    candidate.note_read()
            return dict_of(self._kind, instance)

        watched = {name: _Watched(self._kind, name, on_read, on_assign) for name in self._by_name}
        return {**watched, "__dict__": property(all_attributes)} if watched else {}

    def _has_changed(self, name: str) -> bool:
        candidate, value = self._by_name[name], self._value_of(name)
        if value is MISSING:
            return candidate.baseline is not None
        data = self._data_in(value)
        return data is not None and (candidate.use is _Use.ASSIGNED or data != candidate.baseline)

    def _value_of(self, name: str) -> Any:
        """Returns the value to save, or MISSING. A constant in the class, such as the default of a dataclass,
        does not count."""
        if isinstance(getattr(self._kind, name, None), (MemberDescriptorType, *CONTAINERS)):
            return _read_attribute(self._kind, self._consumer, name)
        return dict_of(self._kind, self._consumer).get(name, MISSING)

    def _baseline_for(self, name: str) -> str | None:
        return self._data_in(_read_attribute(self._kind, self._consumer, name))

    def _data_in(self, value: Any, depth: int = 0) -> str | None:
        """Returns a fingerprint of the data in the value, or None if it has only hooks and resources."""
        if value is MISSING:
            return None
        if isinstance(value, defaultdict):  # looking up a key is no change
            value = {key: item for key, item in value.items() if _is_nonempty(item)}
        with suppress(TypeError):
            return fingerprint(value, self._is_not_data)
        return self._data_in_parts(value, depth)

    def _data_in_parts(self, value: Any, depth: int) -> str | None:
        """Like `_data_in`, for a value that is not pure data, such as a dict with a counter and a lock."""
        is_registered_instance = type(value) in self._codec.types and not isinstance(value, CONTAINERS)
        if is_registered_instance and hasattr(value, "__dict__"):
            value = vars(value)
        if depth == _MIXED_DEPTH_MAX or not isinstance(value, (*CONTAINERS, tuple)):
            return None
        items = value.items() if isinstance(value, dict) else ((None, item) for item in value)
        parts = [(repr(key), self._data_in(item, depth + 1)) for key, item in items if _is_nonempty(item)]
        data = [(key, found) for key, found in parts if found is not None]
        return fingerprint(data) if data else None

    def _is_not_data(self, value: object) -> bool:
        """Returns whether the value is a hook, a resource, or another replicated object."""
        if callable(value) or is_consumer(value):
            return True
        kind: type = type(value)
        return _is_resource(kind) and kind not in self._codec.types


class _Decision(Enum):
    UNDECIDED = auto()
    ADOPTED = auto()  # until a checkpoint without the attribute is restored
    REJECTED = auto()  # local for good


class _Use(Enum):
    """The most that replicated methods have done with an attribute."""

    NONE = auto()
    READ = auto()  # They may have changed the value in place.
    ASSIGNED = auto()  # This counts as a change even if the value is the same.


@dataclass(slots=True)
class _Candidate:
    # The fingerprint of its data before any replicated method changed it. None if it was missing, or held
    # only hooks and resources.
    baseline: str | None
    initial: bytes | None  # its encoded value in a new object, if it has one that can be encoded
    decision: _Decision = _Decision.UNDECIDED
    use: _Use = _Use.NONE

    def note_read(self) -> None:
        if self.use is _Use.NONE:
            self.use = _Use.READ


class _Watched:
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
        if (value := _read_attribute(self._kind, instance, self._name)) is MISSING:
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


def _is_property(kind: type, name: str) -> bool:
    has_setter = hasattr(getattr(kind, name, None), "__set__")
    return is_cached_property(kind, name) or (has_setter and _slot_of(kind, name) is None)


def _is_scalar(value: object) -> bool:
    """Only a scalar that the program assigns becomes the new baseline. A container may still hold what a
    method put into the previous value, and that change must not be forgotten."""
    return isinstance(value, str | bytes | int | float | None)


@lru_cache(maxsize=1024)
def _is_resource(kind: type) -> bool:
    return any(base.__module__.partition(".")[0] in _RESOURCES for base in kind.__mro__)


def _is_nonempty(item: object) -> bool:
    """An empty container among hooks, such as a topic without subscribers, is not data."""
    return not isinstance(item, CONTAINERS) or len(item) > 0


def dict_of(kind: type, instance: object) -> dict[str, Any]:
    attributes: dict[str, Any] = _dict_descriptor(kind).__get__(instance)
    return attributes


@lru_cache(maxsize=256)
def _dict_descriptor(kind: type) -> Any:
    return next(vars(base)["__dict__"] for base in kind.__mro__ if "__dict__" in vars(base))


def _slot_of(kind: type, name: str) -> MemberDescriptorType | None:
    slot = getattr(kind, name, None)
    return slot if isinstance(slot, MemberDescriptorType) else None


def _read_attribute(kind: type, instance: object, name: str) -> Any:
    if slot := _slot_of(kind, name):
        try:
            return slot.__get__(instance)
        except AttributeError:
            return MISSING
    attributes = dict_of(kind, instance)
    return attributes[name] if name in attributes else getattr(kind, name, MISSING)


def write_attribute(kind: type, instance: object, name: str, value: object) -> None:
    if slot := _slot_of(kind, name):
        slot.__set__(instance, value)
    else:
        dict_of(kind, instance)[name] = value


def delete_attribute(kind: type, instance: object, name: str) -> bool:
    """Returns whether the attribute existed."""
    if (slot := _slot_of(kind, name)) and _read_attribute(kind, instance, name) is not MISSING:
        slot.__delete__(instance)
        return True
    return dict_of(kind, instance).pop(name, MISSING) is not MISSING
