"""Turns the state of all objects into a checkpoint and back, and compares it with another process's. No I/O.

A checkpoint replaces the log of calls before it, so whatever it misses is lost for good. It is therefore
decoded again and compared with the objects before it is written. `checkpoint_format.py` has its layout.

Each object is encoded separately, but two objects may hold the same list, and must do so again after a
restore. The first object that has a value is its *owner*, and the later ones refer to it.

Not every attribute is state. A candidate stays out of checkpoints until it is adopted (`candidates.py`). It
is *per-process* if processes start with different values in it, such as their own names.

Equal digests settle the comparison of an object. Equal states can still have different digests, so those are
decoded, and compared attribute by attribute through their fingerprints. Two kinds of attribute may belong to
one process, and cause only a warning if they differ: candidates, and those that can't be encoded here.
"""

from __future__ import annotations

import gc
import logging
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache
from types import FunctionType
from typing import Any

from raftkv.objects.log import ReplicaError
from raftkv.objects.state.attributes import Attributes
from raftkv.objects.state.checkpoint_format import (
    Capture,
    Saved,
    SharedValue,
    decode_checkpoint,
    digest_of,
    encode_checkpoint,
)
from raftkv.objects.state.codec import Codec, Decoded, may_have_references, positional_fields

log = logging.getLogger("raftkv.objects")


class Checkpoints:
    """Saves and restores the objects of one replica.

    It must be created while they are in their initial state, because checkpoints leave that state out.
    """

    def __init__(self, objects: Mapping[str, Attributes], codec: Codec) -> None:
        self._objects = objects
        self._codec = codec
        # For each registered type whose fields are stored by position, their names in that order.
        self._positions = {
            kind.__qualname__: names for kind in codec.types if (names := positional_fields(kind))
        }
        self._initial = self.capture()  # stands in for the objects that a checkpoint leaves out
        # The objects and attributes whose differences were logged.
        self._warned: set[tuple[str, str]] = set()

    def capture(self) -> Capture:
        """Returns the state of all objects, for a comparison. An attribute that can't be encoded, such as one
        with a callback of this process, is left out. Raises whatever an object's own code raises."""
        return self._save(self._encode(skips_unsavable=True))

    def create(self) -> bytes:
        """Returns a checkpoint that has been decoded again and found equal. Raises if the state can't be
        encoded, or comes back changed."""
        needed = self._without_initial(self._encode())
        saved = self._save(needed)
        self._verify(needed, saved)
        return encode_checkpoint(self._codec, saved)

    def restore(self, checkpoint: bytes | None, *, keeps_per_process: bool = False) -> None:
        """Replaces the state of all objects; None stands for the initial state. Raises ReplicaError.

        With `keeps_per_process`, an attribute that PySyncObj would not save stays as it is if the writer
        started with another value in it. That suits programs of release 0.2.0.
        """
        saved = {} if checkpoint is None else decode_checkpoint(self._codec, checkpoint).objects
        if unknown := saved.keys() - self._objects.keys():
            raise ReplicaError(
                f"the log has an object named {min(unknown)!r}, but this Replica has none; add it to the "
                "Replica's objects"
            )
        if moved := _moved_field(saved, self._positions):
            raise ReplicaError(f"the checkpoint can't be loaded: {moved}")
        try:
            initial, states = self._decode(self._initial), self._decode(saved)
            for name, attributes in self._objects.items():
                each = saved.get(name, self._initial[name])
                state = states.get(name, initial[name]).value
                if keeps_per_process:
                    for attribute in attributes.leave_per_process_local(each.defaults):
                        log.warning("attribute_not_saved attribute=%s.%s", name, attribute)
                attributes.restore(each, state=state, initial=initial[name].value)
        except Exception as error:  # including whatever an object's `_deserialize` raises
            raise ReplicaError(f"the checkpoint can't be loaded: {error}") from error

    def difference(self, own: Capture | Exception, checkpoint: bytes) -> str | None:
        """Says how another process's checkpoint differs from this one's state at the same position, if it
        does. `own` is the error if that state could not be captured."""
        theirs, has_digests = decode_checkpoint(self._codec, checkpoint)
        if not has_digests:  # Checkpoints of release 0.2.0 are not compared.
            return None
        if isinstance(own, Exception):
            return f"one of them can't save its state: {own}"
        if unknown := theirs.keys() - own.keys():
            return f"only one of them has the object {min(unknown)!r}"
        if moved := _moved_field(theirs, self._positions):
            return moved
        for name, mine in own.items():
            if reason := self._difference_in(name, mine, theirs.get(name, self._initial[name])):
                return reason
        return None

    def _difference_in(self, name: str, mine: Saved, other: Saved) -> str | None:
        """Compares one object. An attribute that may belong to one process causes only a warning."""
        if mine.digest == other.digest and mine.deleted == other.deleted:
            return None
        try:
            different = sorted(self._different_attributes(name, mine, other))
        except (TypeError, ValueError) as error:
            return f"their copies of {name} can't be compared: {error}"
        for attribute in different:
            if attribute not in (*self._objects[name].candidates, *mine.unsavable):
                return f"they have different values in {name}.{attribute}"
            self._warn_of_difference(name, attribute)
        return None

    def _warn_of_difference(self, name: str, attribute: str) -> None:
        if (name, attribute) not in self._warned:
            self._warned.add((name, attribute))
            advice = "if it belongs to one process, list it in `local_attributes`, so that it is not saved"
            log.warning("attribute_differs attribute=%s.%s advice=%s", name, attribute, advice)

    def _different_attributes(self, name: str, mine: Saved, other: Saved) -> Iterator[str]:
        """An attribute that only one side knows is no difference while it has its initial value. That is how
        a new version of a class looks before its new methods are used."""
        attributes = self._objects[name]
        defaults = {**other.defaults, **attributes.defaults}

        def fingerprints(saved: Saved) -> dict[str, str]:
            present = attributes.fingerprints(self._codec.decode(saved.line))
            return defaults | present | dict.fromkeys(saved.deleted, "deleted")

        here, there = fingerprints(mine), fingerprints(other)
        return (attribute for attribute in here | there if here.get(attribute) != there.get(attribute))

    def _encode(self, *, skips_unsavable: bool = False) -> dict[str, _EncodedObject]:
        """Adopts the candidates that have become state, and encodes all objects. Only the encoding shows
        which values are shared, so it is repeated until no further candidate shares one."""
        for attributes in self._objects.values():
            attributes.candidates.adopt_changed()
        while True:
            encoded = {
                name: _encode_object(each, skips_unsavable=skips_unsavable)
                for name, each in self._objects.items()
            }
            if not self._adopt_shared(encoded):
                return encoded

    def _adopt_shared(self, encoded: Mapping[str, _EncodedObject]) -> list[str]:
        """Adopts the candidates that share a mutable value with the state, and returns them."""
        if not any(attributes.candidates.adoptable() for attributes in self._objects.values()):
            return []
        ids = {id(value) for each in encoded.values() for value in each.numbered}

        def is_state(value: object) -> bool:
            return id(value) in ids and not _is_constant(value)

        return [name for each in self._objects.values() for name in each.candidates.adopt_shared(is_state)]

    def _without_initial(self, encoded: Mapping[str, _EncodedObject]) -> dict[str, _EncodedObject]:
        """Leaves out the objects in their initial state, unless they share a mutable value with another."""
        needed = {
            name: each
            for name, each in encoded.items()
            if each.line != self._initial[name].line or self._objects[name].deleted()
        }
        for name, values in _shared_values(encoded).items():
            for shared in values:
                if not _is_constant(encoded[name].numbered[shared.number]):
                    needed |= {name: encoded[name], shared.owner: encoded[shared.owner]}
        return needed

    def _save(self, encoded: Mapping[str, _EncodedObject]) -> Capture:
        shared = _shared_values(encoded)
        return {
            name: self._save_object(self._objects[name], each, shared[name]) for name, each in encoded.items()
        }

    def _save_object(
        self, attributes: Attributes, encoded: _EncodedObject, shared: list[SharedValue]
    ) -> Saved:
        present = attributes.by_name(encoded.state)
        return Saved(
            encoded.line,
            digest=digest_of(encoded.line),
            deleted=attributes.deleted(),
            defaults={name: default for name, default in attributes.defaults.items() if name in present},
            shared=shared,
            undecided=attributes.candidates.not_adopted(),
            positions=self._positions_in(encoded),
            unsavable=encoded.unsavable,
        )

    def _positions_in(self, encoded: _EncodedObject) -> dict[str, Sequence[str]]:
        if not self._positions:  # This saves a pass over the state.
            return {}
        kinds = {kind.__qualname__ for kind in set(map(type, encoded.numbered))}
        return {kind: fields for kind, fields in self._positions.items() if kind in kinds}

    def _decode(self, saved: Capture) -> dict[str, Decoded]:
        decoded: dict[str, Decoded] = {}
        for name, each in saved.items():
            existing = {
                shared.number: decoded[shared.owner].numbered[shared.number_in_owner]
                for shared in each.shared
            }
            decoded[name] = self._codec.decode_numbered(each.line, existing)
        return decoded

    def _verify(self, originals: Mapping[str, _EncodedObject], saved: Capture) -> None:
        with _collector_paused():
            copies = self._decode(saved)
            for name, original in originals.items():
                _check_copy(name, self._objects[name], self._codec, original=original, copy=copies.pop(name))


@dataclass(frozen=True, slots=True)
class _EncodedObject:
    """An object's live state, and its encoding. Unlike `Saved`, it is valid only until the next call."""

    state: Any
    line: bytes
    numbered: list[Any]  # The lists, dicts, sets and instances in the state, in the order of encoding.
    unsavable: Sequence[str] = ()


def _encode_object(attributes: Attributes, *, skips_unsavable: bool) -> _EncodedObject:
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
    return _EncodedObject(state, line, numbered, unsavable)


def _check_copy(
    name: str, attributes: Attributes, codec: Codec, *, original: _EncodedObject, copy: Decoded
) -> None:
    """Raises ValueError if saving and loading has changed the state of the object `name`. The application's
    classes take part in both steps, through methods such as `__getstate__`, and may have mistakes."""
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


def _shared_values(encoded: Mapping[str, _EncodedObject]) -> dict[str, list[SharedValue]]:
    """Returns for each object the values that an earlier one owns."""
    shared: dict[str, list[SharedValue]] = {name: [] for name in encoded}
    if len(encoded) == 1:  # This saves a pass over the state.
        return shared
    owners: dict[int, tuple[str, int]] = {}  # by the value's id
    for name, each in encoded.items():
        for number, value in enumerate(each.numbered):
            owner, number_in_owner = owners.setdefault(id(value), (name, number))
            if owner != name:
                shared[name].append(SharedValue(number, owner, number_in_owner))
    return shared


def _is_constant(value: object) -> bool:
    """Values that are hashed by their content, such as a Decimal, are not changed in place."""
    return type(value).__hash__ not in (None, object.__hash__)


def _moved_field(saved: Capture, positions: Mapping[str, Sequence[str]]) -> str | None:
    """Says which field would get another one's value, if any. A field that is renamed in its place, or
    added at the end, moves none."""
    for each in saved.values():
        for kind, stored in each.positions.items():
            for position, name in enumerate(positions.get(kind, ())):
                if name in stored and stored.index(name) != position:
                    return (
                        f"{kind} is stored by position as ({', '.join(stored)}), but its field {name} "
                        "has moved; keep that order, and add new fields at the end"
                    )
    return None


# One item for each pause in progress. Unlike a counter, a list can be changed by any thread without a lock.
_pauses: list[None] = []


@contextmanager
def _collector_paused() -> Iterator[None]:
    """A copy of a large state is thrown away at once. Building it would make the garbage collector walk the
    application's whole heap, which takes longer than decoding. A process that is forked meanwhile gets its
    collector back."""
    if gc.isenabled():
        _pauses.append(None)
        gc.disable()
        try:
            yield
        finally:
            _resume_collector()
    else:
        yield


def _resume_collector() -> None:
    if _pauses:
        gc.enable()
        _pauses.pop()


os.register_at_fork(after_in_child=_resume_collector)  # another thread may fork during a pause
