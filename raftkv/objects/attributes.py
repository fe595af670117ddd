"""Decides which attributes of a replicated object are its state, and reads and replaces them. No I/O.

For PySyncObj, the state is what `__init__` and later code add to `__dict__` after `super().__init__()`.
Programs keep hooks, locks and the name of their process out of it by setting them *early*, before that call.
But the fields of a dataclass are early too, and slots and class attributes are not in `__dict__` at all.

So each of those attributes is *undecided*. It stays local until a replicated method has changed the data in
it. It is then *adopted*, and is state from there on. Comparing it after every call would cost too much. A
descriptor notes whether a method has *used* it, and a checkpoint looks at the ones that were used.

    undecided -> used -> adopted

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
from raftkv.objects.descriptors import (
    MISSING,
    Watched,
    delete_attribute,
    dict_of,
    read_attribute,
    slot_of,
    write_attribute,
)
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
_WHOLE: Final = "_serialize()"  # stands for all attributes of an object that serializes itself


class Attributes:
    """The attributes of one object. `defaults` has the fingerprints of their initial values."""

    def __init__(self, name: str, consumer: Consumer, codec: Codec) -> None:
        """Raises TypeError if the state can't be replicated."""
        self._name = name
        self._consumer = consumer
        self._kind = kind = type(consumer)
        self._codec = codec
        self._dict = dict_of(kind, consumer)
        self._serializes_itself = serializes_itself(kind)
        if isinstance(consumer, _CONTAINERS) and not self._serializes_itself:
            raise TypeError(
                f"{kind.__name__} is a container, whose items are not saved; keep them in an attribute"
            )
        # The attributes that are never state.
        self._local = {*_declared_local(kind), *BOOKKEEPING_ATTRIBUTES, "local_attributes"}
        # For each undecided attribute, the fingerprint of the data that this process gave it, or None if it
        # has no data. An attribute stays in here when it is adopted. The three sets are subsets of the keys.
        self._undecided = {} if self._serializes_itself else dict(self._find_undecided())
        self._used: set[str] = set()  # read or assigned by a method
        self._assigned: set[str] = set()  # by a method, which is a change even if the value is the same
        self._adopted: set[str] = set()
        self._initial_undecided: dict[str, bytes] = {}  # those that can be encoded, for `restore`
        for attribute in self._undecided:
            with suppress(TypeError, ValueError):
                self._initial_undecided[attribute] = codec.encode(self._get(attribute))
        state = self.state()
        self.encode(state)  # to fail now, and not at the first checkpoint
        self._names_before_start = set(self._dict)
        self._initial_names = set(self.by_name(state))  # of the attributes that are state from the start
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
        """Adopts the attributes that methods have changed, and returns the state without copying it. That is
        a dict by name, or whatever the object's own `_serialize` returns."""
        if self._serializes_itself:
            return self._consumer._serialize()
        self._adopted |= {name for name in self._used - self._adopted if self._has_changed(name)}
        state = {name: value for name, value in self._dict.items() if self._is_always_state(name)}
        adopted = {name: self._get(name) for name in sorted(self._adopted)}
        return state | {name: value for name, value in adopted.items() if value is not MISSING}

    def deleted(self) -> list[str]:
        """Returns the attributes that a new object has, and that this one no longer has."""
        names = () if self._serializes_itself else self._initial_names | self._adopted
        return sorted(name for name in names if self._get(name) is MISSING)

    def undecided(self) -> list[str]:
        """Returns the attributes that are absent from the state only because no method has changed them."""
        return sorted(self._undecided.keys() - self._adopted)

    @property
    def may_share(self) -> bool:
        """Whether `adopt_shared` has any attribute to look at."""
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
        if self._serializes_itself:
            return
        for name, value in state.items():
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
        """Returns the attributes in a state, which may be another process's, except those local here."""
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
        for old in sorted((defaults.keys() & values.keys()) - known):
            if fingerprint(values[old]) == defaults[old]:
                self.defaults[old] = defaults[old]
            elif not hasattr(self._kind, old):
                self._check_not_renamed(old, defaults[old], absent)

    def _check_not_renamed(self, old: str, old_default: str, candidates: Iterable[str]) -> None:
        for new in sorted(candidates):
            # A new undecided attribute is usually local, so it must resemble the old one.
            if new in self._initial_names or self._undecided[new] == old_default:
                raise ValueError(
                    f"it has data in {self._name}.{old}, but {self._kind.__name__} has {new} instead. Keep "
                    f"setting {old} in __init__, or add it to `local_attributes` to discard its data"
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
                write_attribute(self._kind, self._consumer, name, value)
        for name in {*(current.keys() - state.keys()), *deleted, *cached}:
            delete_attribute(self._kind, self._consumer, name)
        self._adopted = (self._undecided.keys() - self._local) & {*saved, *deleted}
        self._assigned.clear()

    def descriptors(self, is_applying: Callable[[], bool]) -> dict[str, object]:
        """Returns what a subclass needs to note which undecided attributes replicated methods use."""

        def on_read(name: str) -> None:
            if name not in self._local and is_applying():
                self._used.add(name)

        def on_assign(name: str) -> None:
            if name in self._local:
                return
            if is_applying():
                self._used.add(name)
                self._assigned.add(name)
            elif name not in self._adopted and _is_scalar(self._get(name)):
                self._note_local_change(name)

        def all_attributes(instance: object) -> dict[str, Any]:
            if is_applying():  # Through `vars(self)`, a method can reach any attribute unseen.
                self._used.update(self._undecided.keys() - self._local)
            return dict_of(self._kind, instance)

        watched: dict[str, object] = {
            name: Watched(self._kind, name, on_read, on_assign) for name in self._undecided
        }
        return {**watched, "__dict__": property(all_attributes)} if watched else {}

    def _find_undecided(self) -> Iterator[tuple[str, str | None]]:
        """Yields the early attributes, the slots and the containers in the class, each with `_data_in`."""
        names = early_attributes(self._consumer)
        for base in self._kind.__mro__[:-1]:  # all but `object`
            for name, value in vars(base).items():
                is_shared = isinstance(value, _CONTAINERS) and name not in self._dict
                if isinstance(value, MemberDescriptorType) or (is_shared and not name.startswith("__")):
                    names.add(name)
        for name in names:
            has_setter = hasattr(getattr(self._kind, name, None), "__set__")
            is_property = has_setter and not slot_of(self._kind, name)
            if not is_property and not self._is_always_local(name):
                yield name, self._data_in(read_attribute(self._kind, self._consumer, name))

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
        """Keeps the current value from being taken for the work of a method."""
        self._undecided[name] = self._data_in(read_attribute(self._kind, self._consumer, name))

    def _is_foreign(self, value: object) -> bool:
        """Returns whether the value is a hook, a resource, or another replicated object."""
        if callable(value) or is_consumer(value):
            return True
        kind: type = type(value)
        return _is_resource(kind) and kind not in self._codec.types

    def _has_changed(self, name: str) -> bool:
        """Whether a method has deleted, assigned or altered the data in an undecided attribute."""
        value = self._get(name)
        if value is MISSING:
            return self._undecided[name] is not None
        data = self._data_in(value)
        return data is not None and (name in self._assigned or data != self._undecided[name])

    def _data_in(self, value: Any, depth: int = 0) -> str | None:
        """Returns a fingerprint of the data in the value, or None if it has only hooks and resources."""
        if value is MISSING:
            return None
        if isinstance(value, defaultdict):  # looking up a key is no change
            value = {key: item for key, item in value.items() if _is_filled(item)}
        with suppress(TypeError):
            return fingerprint(value, self._is_foreign)
        return self._data_in_parts(value, depth)

    def _data_in_parts(self, value: Any, depth: int) -> str | None:
        """Like `_data_in`, for a value that is not pure data, such as a dict with a counter and a lock."""
        is_registered_instance = type(value) in self._codec.types and not isinstance(value, _CONTAINERS)
        if is_registered_instance and hasattr(value, "__dict__"):
            value = vars(value)
        if depth == _MIXED_DEPTH_MAX or not isinstance(value, (*_CONTAINERS, tuple)):
            return None
        items = value.items() if isinstance(value, dict) else ((None, item) for item in value)
        parts = [(repr(key), self._data_in(item, depth + 1)) for key, item in items if _is_filled(item)]
        data = [(key, found) for key, found in parts if found is not None]
        return fingerprint(data) if data else None

    def _get(self, name: str) -> Any:
        """A constant in the class, such as the default of a dataclass, does not count as the attribute."""
        is_in_class = isinstance(getattr(self._kind, name, None), (MemberDescriptorType, *_CONTAINERS))
        if name in self._undecided and is_in_class:
            return read_attribute(self._kind, self._consumer, name)
        return self._dict.get(name, MISSING)


def _declared_local(kind: type) -> Iterator[str]:
    """Yields the names in `local_attributes`, and private ones also as Python stores them."""
    names = getattr(kind, "local_attributes", ())
    owner = next((base for base in kind.__mro__ if "local_attributes" in vars(base)), kind)
    for name in [names] if isinstance(names, str) else names:
        yield name
        if name.startswith("__"):
            yield f"_{owner.__name__.lstrip('_')}{name}"


def _is_scalar(value: object) -> bool:
    """Unlike a container, such a value can't hold what a method has put into the attribute's previous one."""
    return isinstance(value, str | bytes | int | float | None)


@lru_cache(maxsize=1024)
def _is_resource(kind: type) -> bool:
    return any(base.__module__.partition(".")[0] in _RESOURCES for base in kind.__mro__)


def _is_filled(item: object) -> bool:
    """An empty container among hooks, such as a topic without subscribers, is not data."""
    return not isinstance(item, _CONTAINERS) or len(item) > 0
