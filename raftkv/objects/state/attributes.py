"""Reads and replaces the state of one replicated object. No I/O.

An object that overrides PySyncObj's `_serialize` defines its state itself. In any other object, each
attribute is of one of three kinds:

    local       never saved: those in the class's `local_attributes`, and cached properties
    state       always saved: what is added to `__dict__` after `super().__init__()`, as in PySyncObj
    candidate   saved once a replicated method has changed it: all others (`candidates.py`)

A checkpoint may come from another version of the class. To tell an attribute that is merely new from one that
holds data, it includes the *defaults*: the fingerprints of the attributes' initial values.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from raftkv.objects.pysyncobj_adapter import (
    BOOKKEEPING_ATTRIBUTES,
    Consumer,
    early_attributes,
    serializes_itself,
)
from raftkv.objects.state.candidates import (
    CONTAINERS,
    MISSING,
    Candidates,
    delete_attribute,
    dict_of,
    find_candidates,
    write_attribute,
)
from raftkv.objects.state.checkpoint_format import Saved
from raftkv.objects.state.codec import Codec, Encoded
from raftkv.objects.state.fingerprints import fingerprint, is_cached_property


def attributes_of(name: str, consumer: Consumer, codec: Codec) -> Attributes:
    """Takes an object in its initial state. Raises TypeError if that state can't be replicated."""
    kind = type(consumer)
    if serializes_itself(kind):
        return _Serialized(name, consumer, codec, Candidates(consumer, codec, names=()))
    if isinstance(consumer, CONTAINERS):
        raise TypeError(
            f"{kind.__name__} is a container, whose items are not saved; keep them in an attribute"
        )
    return _Ordinary(name, consumer, codec)


class Attributes(ABC):
    """The state of the object `name`, as checkpoints see it."""

    def __init__(self, name: str, consumer: Consumer, codec: Codec, candidates: Candidates) -> None:
        self._name = name
        self._consumer = consumer
        self._kind = type(consumer)  # The object gets a subclass of this when the replica starts.
        self._codec = codec
        self.candidates = candidates
        state = self.state()
        self.encode(state)  # to fail now, and not at the first checkpoint
        self.defaults = candidates.baselines() | self.fingerprints(state)

    @abstractmethod
    def state(self) -> Any:
        """Returns the state without copying it. It includes the candidates that were adopted so far."""

    @abstractmethod
    def by_name(self, state: Any) -> Mapping[str, Any]:
        """Returns the attributes in a state, which may be another process's, except those local here."""

    @abstractmethod
    def restore(self, saved: Saved, *, state: Any, initial: Any) -> None:
        """Gives the object `state`, which was decoded from `saved`. The code that saved it may be older, so
        an attribute that it lacks is taken from `initial`. Raises ValueError if data would be lost."""

    @abstractmethod
    def note_start(self) -> None:
        """Called as the replica starts. The program may have set attributes since it created the Replica, and
        those must not count as changed by a replicated method."""

    def deleted(self) -> list[str]:
        """Returns the attributes that a new object has, and that this one no longer has."""
        return []

    def unsavable(self, state: Any) -> list[str]:
        """Returns the attributes that must be left out of the state, so that the rest can be encoded."""
        return []

    def leave_per_process_local(self, defaults: Mapping[str, str]) -> list[str]:
        """Stops saving the attributes that are set before `super().__init__()`, and whose initial values
        differ from another process's `defaults`. Returns their names."""
        return []

    def fingerprints(self, state: Any) -> dict[str, str]:
        return {name: fingerprint(value) for name, value in self.by_name(state).items()}

    def encode(self, state: Any) -> Encoded:
        """Encodes the state. A TypeError names the attribute that can't be encoded."""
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


class _Serialized(Attributes):
    """An object that serializes itself. Its whole state counts as one attribute, which is never left out."""

    def state(self) -> Any:
        return self._consumer._serialize()

    def by_name(self, state: Any) -> Mapping[str, Any]:
        return {"_serialize()": state}

    def restore(self, saved: Saved, *, state: Any, initial: Any) -> None:
        self._consumer._deserialize(state)

    def note_start(self) -> None:
        pass


class _Ordinary(Attributes):
    """An object whose state is a dict of its attributes."""

    def __init__(self, name: str, consumer: Consumer, codec: Codec) -> None:
        kind = type(consumer)
        self._dict = dict_of(kind, consumer)
        self._local = {*_declared_local(kind), *BOOKKEEPING_ATTRIBUTES, "local_attributes"}  # only grows
        candidates = Candidates(consumer, codec, find_candidates(consumer) - self._local)
        super().__init__(name, consumer, codec, candidates)
        self._initial_names = frozenset(self._dict)
        self._initial_state_names = frozenset(self.state())

    def state(self) -> dict[str, Any]:
        state = {name: value for name, value in self._dict.items() if self._is_always_state(name)}
        adopted = self.candidates.adopted()
        return state | {name: value for name, value in adopted.items() if value is not MISSING}

    def by_name(self, state: Any) -> Mapping[str, Any]:
        return {name: value for name, value in state.items() if not self._is_local(name)}

    def restore(self, saved: Saved, *, state: Any, initial: Any) -> None:
        stored = self.by_name(state)
        self._accept_unknown_attributes(saved, stored)
        self.candidates.adopt_changed()  # so that the changes to them are undone too
        restored = {**self.candidates.initial_values_of_adopted(), **initial, **stored}
        surplus = self.state().keys() - restored.keys()
        cached = [name for name in self._dict if is_cached_property(self._kind, name)]
        for name, value in restored.items():
            if name not in saved.deleted:
                write_attribute(self._kind, self._consumer, name, value)
        for name in {*surplus, *saved.deleted, *cached}:
            delete_attribute(self._kind, self._consumer, name)
        self.candidates.reset(adopted={*stored, *saved.deleted})

    def _accept_unknown_attributes(self, saved: Saved, stored: Mapping[str, Any]) -> None:
        """Handles the attributes that only the class of the checkpoint's writer has.

        If such an attribute still has its initial value, this process learns that default. If it holds data
        and seems to have been renamed, no method would see the data again, so this raises ValueError.
        """
        known = self._initial_state_names.union(self.candidates)
        only_here = sorted(known - {*stored, *saved.deleted, *saved.undecided})
        for name in sorted((saved.defaults.keys() & stored.keys()) - known):
            default = saved.defaults[name]
            if fingerprint(stored[name]) == default:
                self.defaults[name] = default
            elif not hasattr(self._kind, name):
                self._check_not_renamed(name, default, only_here)

    def _check_not_renamed(self, old: str, old_default: str, new_names: Iterable[str]) -> None:
        baselines = self.candidates.baselines()
        for new in new_names:
            # A new candidate is usually local, so it counts only if it starts out like the old attribute.
            if new in self._initial_state_names or baselines.get(new) == old_default:
                raise ValueError(
                    f"it has data in {self._name}.{old}, but {self._kind.__name__} has {new} instead. Keep "
                    f"setting {old} in __init__, or add it to `local_attributes` to discard its data"
                )

    def note_start(self) -> None:
        added = self._dict.keys() - self._initial_names
        self.candidates.note_start(added=[name for name in added if self._is_always_state(name)])

    def deleted(self) -> list[str]:
        adopted = [name for name, value in self.candidates.adopted().items() if value is MISSING]
        return sorted([*self._initial_state_names.difference(self._dict), *adopted])

    def unsavable(self, state: Any) -> list[str]:
        return [name for name, value in state.items() if self._codec.try_encode(value) is None]

    def leave_per_process_local(self, defaults: Mapping[str, str]) -> list[str]:
        names = self._early_by_choice() & defaults.keys()
        return self._leave_local([name for name in names if defaults[name] != self.defaults.get(name)])

    def _early_by_choice(self) -> set[str]:
        """Returns the attributes that the class chose to set before `super().__init__()`, unless they are
        local already. A dataclass has no choice for its fields."""
        fields = getattr(self._kind, "__dataclass_fields__", ())
        return early_attributes(self._consumer).difference(fields, self._local)

    def _leave_local(self, names: list[str]) -> list[str]:
        self._local.update(names)
        self.candidates.reject(names)
        return sorted(names)

    def _is_local(self, name: str) -> bool:
        return name in self._local or is_cached_property(self._kind, name)

    def _is_always_state(self, name: str) -> bool:
        return name not in self.candidates and not self._is_local(name)


def _declared_local(kind: type) -> Iterator[str]:
    """Yields the names in `local_attributes`, and private ones also as Python stores them."""
    names = getattr(kind, "local_attributes", ())
    owner = next((base for base in kind.__mro__ if "local_attributes" in vars(base)), kind)
    for name in [names] if isinstance(names, str) else names:
        yield name
        if name.startswith("__"):
            yield f"_{owner.__name__.lstrip('_')}{name}"
