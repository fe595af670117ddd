"""Decides which attributes of a replicated object are its state, and reads and replaces them. No I/O.

For PySyncObj, the state is what `__init__` and later code add to `__dict__` after `super().__init__()`.
Programs keep hooks, locks and the name of their process out of it by setting them earlier. But the fields of
a dataclass are set earlier too, and slots and class attributes are not in `__dict__` at all.

So each of those attributes is *undecided*. It stays local until a replicated method has changed the data in
it, and is state from then on. Comparing it after every call would cost too much. A descriptor notes whether a
method has used it, and a checkpoint looks at the ones that were used.

That a method changes an attribute does not prove that it is state: it may be a cache. Saving a cache does
little harm, and dropping state does, so it is saved. But it never stops a replica by differing between
processes.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from types import MemberDescriptorType
from typing import Any, Final

from raftkv.objects.codec import Codec, Encoded
from raftkv.objects.fingerprints import fingerprint, is_cached_property
from raftkv.objects.pysyncobj_adapter import (
    BOOKKEEPING_ATTRIBUTES,
    Consumer,
    early_attributes,
    is_consumer,
    serializes_itself,
)

_CONTAINERS: Final = (list, dict, set, deque)
# Objects of these packages belong to one process, although some can be copied, such as an idle asyncio.Event.
_RESOURCES: Final = frozenset(("asyncio", "concurrent", "logging", "multiprocessing", "queue", "threading"))
_MIXED_DEPTH_MAX: Final = 4  # how deep to look for data among hooks and resources
_MISSING: Final[Any] = object()
_WHOLE: Final = "_serialize()"  # stands for all attributes of an object that serializes itself


class Attributes:
    """The attributes of one object. `defaults` has the fingerprints of their initial values."""

    def __init__(self, name: str, consumer: Consumer, codec: Codec) -> None:
        """Raises TypeError if the state can't be replicated."""
        self._name = name
        self._consumer = consumer
        self._kind = kind = type(consumer)
        self._codec = codec
        self._dict: dict[str, Any] = vars(consumer)
        self._serializes_itself = serializes_itself(kind)
        if isinstance(consumer, _CONTAINERS) and not self._serializes_itself:
            raise TypeError(
                f"{kind.__name__} is a container, whose items are not saved; keep them in an attribute"
            )
        self._local = {*_declared_local(kind), *BOOKKEEPING_ATTRIBUTES, "local_attributes"}
        self._undecided = {} if self._serializes_itself else dict(self._find_undecided())
        self._used: set[str] = set()
        self._assigned: set[str] = set()
        self._adopted: set[str] = set()  # undecided attributes that have become state
        self._initial_undecided: dict[str, bytes] = {}
        for attribute in self._undecided:
            with suppress(TypeError, ValueError):
                self._initial_undecided[attribute] = codec.encode(self._get(attribute))
        state = self.state()
        self.encode(state)
        self._names_before_start = set(self._dict)
        self._initial_names = set(self.by_name(state))
        self.defaults = {attribute: data for attribute, data in self._undecided.items() if data is not None}
        self.defaults |= self.fingerprints(state)

    @property
    def possibly_local(self) -> Collection[str]:
        """The attributes that PySyncObj would not save, whether or not they have become state."""
        return self._undecided.keys()

    def note_start(self) -> None:
        """Whatever the program has set since it created the Replica was not the work of a method."""
        added = () if self._serializes_itself else self._dict.keys() - self._names_before_start
        for name in (*self._undecided, *filter(self._is_always_state, added)):
            self._note_local_change(name)

    def state(self) -> Any:
        if self._serializes_itself:
            return self._consumer._serialize()
        self._adopted |= {name for name in self._used - self._adopted if self._has_changed(name)}
        state = {name: value for name, value in self._dict.items() if self._is_always_state(name)}
        adopted = {name: self._get(name) for name in sorted(self._adopted)}
        return state | {name: value for name, value in adopted.items() if value is not _MISSING}

    def deleted(self) -> list[str]:
        """Returns the attributes that a new object has, and that this one no longer has."""
        names = () if self._serializes_itself else self._initial_names | self._adopted
        return sorted(name for name in names if self._get(name) is _MISSING)

    def undecided(self) -> list[str]:
        """Returns the attributes that are absent from the state only because no method has changed them."""
        return sorted(self._undecided.keys() - self._adopted)

    @property
    def may_share(self) -> bool:
        return bool(self._used - self._adopted)

    def adopt_shared(self, is_state: Callable[[object], bool]) -> list[str]:
        """Adopts the attributes that share a value with the state, and returns them. If they stayed local,
        a restore would turn the one value into two."""
        sharing = []
        for name in (self._used - self._adopted) & self._initial_undecided.keys():
            with suppress(TypeError, ValueError):
                if any(map(is_state, self._codec.encode_numbered(self._get(name)).numbered)):
                    sharing.append(name)
        self._adopted.update(sharing)
        return sharing

    def encode(self, state: Any) -> Encoded:
        """Like `Codec.encode_numbered`, with errors that name the attribute."""
        try:
            return self._codec.encode_numbered(state)
        except TypeError:
            for name, value in self.by_name(state).items():
                try:
                    self._codec.encode(value)
                except TypeError as error:
                    raise TypeError(
                        f"{self._name}.{name} can't be replicated: {error}. If it belongs to this process "
                        f"alone, add `local_attributes = [{name!r}]` to the class {self._kind.__name__}"
                    ) from None
            raise

    def unsavable(self, state: Any) -> Iterator[str]:
        """Yields the attributes that can't be encoded."""
        for name, value in () if self._serializes_itself else state.items():
            try:
                self._codec.encode(value)
            except (TypeError, ValueError):
                yield name

    def leave_unsavable_local(self) -> list[str]:
        """Makes the early attributes that can't be encoded local for good, and returns them."""
        state = self.by_name(self.state())
        return self._leave_local(self.unsavable({name: state[name] for name in state.keys() & self._early()}))

    def leave_individual_local(self, defaults: Mapping[str, str]) -> list[str]:
        """Makes the early attributes local for good whose initial values differ from another process's
        `defaults`, and returns them."""
        names = self._early() & defaults.keys()
        return self._leave_local(name for name in names if defaults[name] != self.defaults.get(name))

    def by_name(self, state: Any) -> Mapping[str, Any]:
        if self._serializes_itself:
            return {_WHOLE: state}
        return {name: value for name, value in state.items() if not self._is_always_local(name)}

    def fingerprints(self, state: Any) -> dict[str, str]:
        return {name: fingerprint(value) for name, value in self.by_name(state).items()}

    def learn_defaults(self, saved: Any, omitted: Collection[str], defaults: Mapping[str, str]) -> None:
        """Notes the initial values of attributes that only the class of a checkpoint's writer has. Raises
        ValueError if one of them seems to have been renamed, since no method would see its data again.
        `omitted` are the attributes that the writer's class has, but that are not in `saved`."""
        values = self.by_name(saved)
        known = self._initial_names | self._undecided.keys()
        absent = known - {*values, *omitted}
        for old in sorted(defaults.keys() & values.keys() - known):
            if fingerprint(values[old]) == defaults[old]:
                self.defaults[old] = defaults[old]
            elif not hasattr(self._kind, old):
                # A new undecided attribute is usually local, so it must resemble the old one.
                for new in sorted(absent):
                    if new in self._initial_names or self._undecided[new] == defaults[old]:
                        raise ValueError(
                            f"it has data in {self._name}.{old}, but {self._kind.__name__} has {new} "
                            f"instead. Keep setting {old} in __init__, or add it to `local_attributes` to "
                            "discard its data"
                        )

    def restore(self, initial: Any, saved: Any, deleted: Collection[str]) -> None:
        """Replaces the state with `saved`. An attribute that it lacks gets its initial value, since the code
        that saved it may be older."""
        if self._serializes_itself:
            self._consumer._deserialize(saved)
            return
        current = self.state()
        reverted = self._adopted & self._initial_undecided.keys()
        state = {name: self._codec.decode(self._initial_undecided[name]) for name in reverted}
        state |= {**initial, **self.by_name(saved)}
        cached = [name for name in self._dict if is_cached_property(self._kind, name)]
        for name, value in state.items():
            if name not in deleted:
                _write(self._kind, self._consumer, name, value)
        for name in {*(current.keys() - state.keys()), *deleted, *cached}:
            _delete(self._kind, self._consumer, name)
        self._adopted = (self._undecided.keys() - self._local) & {*saved, *deleted}
        self._assigned.clear()

    def descriptors(self, is_applying: Callable[[], bool]) -> dict[str, object]:
        """Returns what a subclass needs to note which undecided attributes replicated methods use."""

        def note(name: str, assigns: bool) -> None:
            if name in self._local:
                return
            if is_applying():
                self._used.add(name)
                if assigns:
                    self._assigned.add(name)
            elif assigns and name not in self._adopted and _is_scalar(self._get(name)):
                self._note_local_change(name)

        def all_attributes(instance: object) -> dict[str, Any]:
            if is_applying():
                self._used.update(self._undecided.keys() - self._local)
            return _dict_of(self._kind, instance)

        watched: dict[str, object] = {name: _Watched(self._kind, name, note) for name in self._undecided}
        return {**watched, "__dict__": property(all_attributes)} if watched else {}

    def _find_undecided(self) -> Iterator[tuple[str, str | None]]:
        names = early_attributes(self._consumer)
        for base in self._kind.__mro__[:-1]:
            for name, value in vars(base).items():
                is_shared = isinstance(value, _CONTAINERS) and name not in self._dict
                if isinstance(value, MemberDescriptorType) or (is_shared and not name.startswith("__")):
                    names.add(name)
        for name in names:
            is_property = hasattr(getattr(self._kind, name, None), "__set__") and not _slot(self._kind, name)
            if not is_property and not self._is_always_local(name):
                yield name, self._data_in(_read(self._kind, self._consumer, name))

    def _early(self) -> set[str]:
        """Returns the undecided attributes that the class chose to set before `super().__init__()`. A
        dataclass has no choice."""
        fields = getattr(self._kind, "__dataclass_fields__", ())
        return early_attributes(self._consumer).difference(fields, self._local)

    def _leave_local(self, attributes: Iterable[str]) -> list[str]:
        names = sorted(attributes)
        self._local.update(names)
        self._adopted -= self._local
        self._used -= self._local
        return names

    def _is_always_local(self, name: str) -> bool:
        return name in self._local or is_cached_property(self._kind, name)

    def _is_always_state(self, name: str) -> bool:
        return name not in self._undecided and not self._is_always_local(name)

    def _note_local_change(self, name: str) -> None:
        self._undecided[name] = self._data_in(_read(self._kind, self._consumer, name))

    def _is_foreign(self, value: object) -> bool:
        """Returns whether the value is a hook, a resource, or another replicated object."""
        if callable(value) or is_consumer(value):
            return True
        kind: type = type(value)
        return _is_resource(kind) and kind not in self._codec.types

    def _has_changed(self, name: str) -> bool:
        value = self._get(name)
        if value is _MISSING:
            return self._undecided[name] is not None
        data = self._data_in(value)
        return data is not None and (name in self._assigned or data != self._undecided[name])

    def _data_in(self, value: Any, depth: int = 0) -> str | None:
        """Returns a fingerprint of the data in the value, or None if it has only hooks and resources."""
        if value is _MISSING:
            return None
        if isinstance(value, defaultdict):  # looking up a key is no change
            value = {key: item for key, item in value.items() if _is_filled(item)}
        with suppress(TypeError):
            return fingerprint(value, self._is_foreign)
        if (
            type(value) in self._codec.types
            and hasattr(value, "__dict__")
            and not isinstance(value, _CONTAINERS)
        ):
            value = vars(value)
        if depth == _MIXED_DEPTH_MAX or not isinstance(value, (*_CONTAINERS, tuple)):
            return None
        items = value.items() if isinstance(value, dict) else ((None, item) for item in value)
        parts = [(repr(key), self._data_in(item, depth + 1)) for key, item in items if _is_filled(item)]
        data = [part for part in parts if part[1] is not None]
        return fingerprint(data) if data else None

    def _get(self, name: str) -> Any:
        """A constant in the class, such as the default of a dataclass, does not count as the attribute."""
        if name in self._undecided and (
            _slot(self._kind, name) or isinstance(getattr(self._kind, name, None), _CONTAINERS)
        ):
            return _read(self._kind, self._consumer, name)
        return self._dict.get(name, _MISSING)


class _Watched:
    """The descriptor of an undecided attribute. It tells `note` about each use, and whether that assigns."""

    def __init__(self, kind: type, name: str, note: Callable[[str, bool], None]) -> None:
        self._kind = kind
        self._name = name
        self._note = note

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        if instance is None:
            return getattr(self._kind, self._name)
        self._note(self._name, False)
        if (value := _read(self._kind, instance, self._name)) is _MISSING:
            raise self._missing()
        return value

    def __set__(self, instance: object, value: object) -> None:
        _write(self._kind, instance, self._name, value)
        self._note(self._name, True)

    def __delete__(self, instance: object) -> None:
        self._note(self._name, True)
        if not _delete(self._kind, instance, self._name):
            raise self._missing()

    def _missing(self) -> AttributeError:
        return AttributeError(f"{self._kind.__name__!r} object has no attribute {self._name!r}")


def _declared_local(kind: type) -> Iterator[str]:
    """Yields the names in `local_attributes`, and private ones also as Python stores them."""
    names = getattr(kind, "local_attributes", ())
    owner = next((base for base in kind.__mro__ if "local_attributes" in vars(base)), kind)
    for name in [names] if isinstance(names, str) else names:
        yield name
        if name.startswith("__"):
            yield f"_{owner.__name__.lstrip('_')}{name}"


# These bypass the descriptors of the subclass. `kind` is the object's original class.


def _dict_of(kind: type, instance: object) -> dict[str, Any]:
    attributes: dict[str, Any] = _dict_descriptor(kind).__get__(instance)
    return attributes


@lru_cache(maxsize=256)
def _dict_descriptor(kind: type) -> Any:
    return next(vars(base)["__dict__"] for base in kind.__mro__ if "__dict__" in vars(base))


def _slot(kind: type, name: str) -> MemberDescriptorType | None:
    slot = getattr(kind, name, None)
    return slot if isinstance(slot, MemberDescriptorType) else None


def _read(kind: type, instance: object, name: str) -> Any:
    if slot := _slot(kind, name):
        try:
            return slot.__get__(instance)
        except AttributeError:
            return _MISSING
    attributes = _dict_of(kind, instance)
    return attributes[name] if name in attributes else getattr(kind, name, _MISSING)


def _write(kind: type, instance: object, name: str, value: object) -> None:
    if slot := _slot(kind, name):
        slot.__set__(instance, value)
    else:
        _dict_of(kind, instance)[name] = value


def _delete(kind: type, instance: object, name: str) -> bool:
    """Returns whether the attribute existed."""
    if (slot := _slot(kind, name)) and _read(kind, instance, name) is not _MISSING:
        slot.__delete__(instance)
        return True
    return _dict_of(kind, instance).pop(name, _MISSING) is not _MISSING


def _is_scalar(value: object) -> bool:
    """Unlike a container, such a value can't hold what a method has put into the attribute's previous one."""
    return isinstance(value, str | bytes | int | float | None)


@lru_cache(maxsize=1024)
def _is_resource(kind: type) -> bool:
    return any(base.__module__.partition(".")[0] in _RESOURCES for base in kind.__mro__)


def _is_filled(item: object) -> bool:
    """An empty container among hooks, such as a topic without subscribers, is not data."""
    return not isinstance(item, _CONTAINERS) or len(item) > 0
