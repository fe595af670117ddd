"""Turns the state of all objects into a checkpoint and back, and compares it with another process's. No I/O.

A checkpoint has a header line, and then one line for each object that the header names, all in the codec's
format. Objects in their initial state are left out, so that a new object can be deployed before older
processes know it. The header maps each name to:

    digest      the SHA-256 of the object's line
    deleted     the attributes that the object has lost
    defaults    the fingerprints of the initial values of its attributes
    shared      (number, earlier object, number there) for each value that an earlier line has too
    positions   the field names of each type in the line that is stored by position; may be absent

Release 0.2.0 wrote a list of names instead. It only iterates over the header, so it can load both forms.

Equal digests settle a comparison. Equal states can still have different digests, so those are decoded and
compared by their fingerprints.
"""

from __future__ import annotations

import gc
import hashlib
import logging
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import lru_cache
from types import FunctionType
from typing import Any

from raftkv.objects.attributes import Attributes
from raftkv.objects.codec import Codec, positional_fields
from raftkv.objects.log import ReplicaError

log = logging.getLogger("raftkv.objects")


@dataclass(frozen=True, slots=True)
class Saved:
    """The encoded state of one object. `digest` is None if release 0.2.0 saved it."""

    line: bytes
    digest: str | None = None
    deleted: Sequence[str] = ()
    defaults: Mapping[str, str] = field(default_factory=dict)
    shared: Sequence[tuple[int, str, int]] = ()
    undecided: Sequence[str] = ()
    positions: Mapping[str, Sequence[str]] = field(default_factory=dict)
    unsavable: Sequence[str] = ()  # the attributes that a capture has left out; a checkpoint leaves none out


Capture = Mapping[str, Saved]


class Checkpoints:
    def __init__(self, objects: Mapping[str, Attributes], codec: Codec) -> None:
        self._objects = objects
        self._codec = codec
        self._positions = {
            kind.__qualname__: names for kind in codec.types if (names := positional_fields(kind))
        }
        self._initial = self.capture()
        self._warned: set[tuple[str, str]] = set()  # about these attributes of these objects

    def capture(self) -> Capture:
        """Returns the state of all objects, for a comparison. An attribute that can't be encoded, such as one
        with a hook of this process, is left out. Raises whatever an object's own code raises."""
        return self._save(self._encode(partial=True))

    def leave_unsavable_local(self) -> None:
        """Gives up on the attributes that can't be encoded, if PySyncObj would not save them either. That is
        right for a program of release 0.2.0, which never saved them. A later one may rely on the log for
        them."""
        for name, attributes in self._objects.items():
            for attribute in attributes.leave_unsavable_local():
                log.warning("attribute_not_saved attribute=%s.%s", name, attribute)

    def create(self) -> bytes:
        """Returns a checkpoint that has been decoded again and found equal. Raises if there is none."""
        encoded = self._encode()
        changed = {
            name: state
            for name, state in encoded.items()
            if state.line != self._initial[name].line or self._objects[name].deleted()
        }
        owners = _owners(encoded)
        for name, state in encoded.items():  # an unchanged object must not lose what it shares with others
            for value in state.numbered if len(encoded) > 1 else ():
                if (owner := owners[id(value)][0]) != name and not _is_constant(value):
                    changed |= {name: state, owner: encoded[owner]}
        saved = self._save(changed)
        self._verify(changed, saved)
        header = {
            name: {
                "digest": each.digest,
                "deleted": each.deleted,
                "defaults": each.defaults,
                "shared": each.shared,
                "undecided": each.undecided,
                "positions": each.positions,
            }
            for name, each in saved.items()
        }
        return b"\n".join((self._codec.encode(header), *(each.line for each in saved.values())))

    def restore(self, checkpoint: bytes | None, *, keeps_individual: bool = False) -> None:
        """Replaces the state of all objects; None stands for the initial state. Raises ReplicaError.

        With `keeps_individual`, an attribute that PySyncObj would not save stays as it is if the writer
        started with another value in it. Like `leave_unsavable_local`, that suits programs of release 0.2.0.
        """
        saved = {} if checkpoint is None else self._parse(checkpoint)[0]
        for name in saved.keys() - self._objects.keys():
            raise ReplicaError(f"the log has an object named {name!r}, but this Replica has none")
        if moved := self._moved_field(saved):
            raise ReplicaError(f"the checkpoint can't be loaded: {moved}")
        try:
            initial, states = self._decode(self._initial), self._decode(saved)
            for name, attributes in self._objects.items():
                each = saved.get(name, self._initial[name])
                state = (states.get(name) or initial[name])[0]
                for attribute in attributes.leave_individual_local(each.defaults) if keeps_individual else ():
                    log.warning("attribute_not_saved attribute=%s.%s", name, attribute)
                attributes.learn_defaults(state, {*each.deleted, *each.undecided}, each.defaults)
                attributes.restore(initial[name][0], state, each.deleted)
        except Exception as error:  # including whatever an object's `_deserialize` raises
            raise ReplicaError(f"the checkpoint can't be loaded: {error}") from error

    def difference(self, own: Capture | Exception, checkpoint: bytes) -> str | None:
        """Says how another process's checkpoint differs from this one's state at the same position, if it
        does. `own` is the error if that state could not be captured."""
        theirs, has_digests = self._parse(checkpoint)
        if not has_digests:
            return None
        if isinstance(own, Exception):
            return f"one of them can't save its state: {own}"
        for name in theirs.keys() - own.keys():
            return f"only one of them has the object {name!r}"
        if moved := self._moved_field(theirs):
            return moved
        for name, mine in own.items():
            other = theirs.get(name, self._initial[name])
            if (mine.digest, mine.deleted) != (other.digest, other.deleted):
                try:
                    for attribute in sorted(self._different_attributes(name, mine, other)):
                        if attribute not in (*self._objects[name].possibly_local, *mine.unsavable):
                            return f"they have different values in {name}.{attribute}"
                        self._warn_of_difference(name, attribute)
                except (TypeError, ValueError) as error:
                    return f"their copies of {name} can't be compared: {error}"
        return None

    def _warn_of_difference(self, name: str, attribute: str) -> None:
        if (name, attribute) not in self._warned:
            self._warned.add((name, attribute))
            advice = "if it belongs to one process, list it in `local_attributes`, so that it is not saved"
            log.warning("attribute_differs attribute=%s.%s advice=%s", name, attribute, advice)

    def _moved_field(self, saved: Capture) -> str | None:
        """Says which field would get another one's value, if any. A field that is renamed in its place, or
        added at the end, moves none."""
        for each in saved.values():
            for kind, stored in each.positions.items():
                for position, name in enumerate(self._positions.get(kind, ())):
                    if name in stored and stored.index(name) != position:
                        return (
                            f"{kind} is stored by position as ({', '.join(stored)}), but its field {name} "
                            "has moved; keep that order, and add new fields at the end"
                        )
        return None

    def _different_attributes(self, name: str, *both: Saved) -> Iterator[str]:
        """An attribute that only one side knows is no difference while it has its initial value. That is how
        a new version of a class looks before its new methods are used."""
        attributes = self._objects[name]
        mine, other = (
            attributes.fingerprints(self._codec.decode(each.line)) | dict.fromkeys(each.deleted, "deleted")
            for each in both
        )
        defaults = {**both[1].defaults, **attributes.defaults}
        for attribute in mine.keys() | other.keys():
            if mine.get(attribute, defaults.get(attribute)) != other.get(attribute, defaults.get(attribute)):
                yield attribute

    def _encode(self, *, partial: bool = False) -> dict[str, _Encoded]:
        while True:
            encoded = {name: _encode(each, partial=partial) for name, each in self._objects.items()}
            if not any(attributes.may_share for attributes in self._objects.values()):
                return encoded
            ids = {id(value) for each in encoded.values() for value in each.numbered}

            def is_state(value: object, ids: set[int] = ids) -> bool:
                return id(value) in ids and not _is_constant(value)

            if not sum(attributes.adopt_shared(is_state) for attributes in self._objects.values()):
                return encoded

    def _save(self, encoded: Mapping[str, _Encoded]) -> dict[str, Saved]:
        owners, saved = _owners(encoded), {}
        for position, (name, each) in enumerate(encoded.items()):
            attributes = self._objects[name]
            places = enumerate(owners[id(value)] for value in each.numbered) if position else ()
            shared = [(number, owner, there) for number, (owner, there) in places if owner != name]
            names = attributes.by_name(each.state)
            defaults = {
                attribute: data for attribute, data in attributes.defaults.items() if attribute in names
            }
            kinds = {kind.__qualname__ for kind in set(map(type, each.numbered))} if self._positions else ()
            positions = {kind: fields for kind, fields in self._positions.items() if kind in kinds}
            saved[name] = Saved(
                each.line,
                _digest(each.line),
                attributes.deleted(),
                defaults,
                shared,
                attributes.undecided(),
                positions,
                each.unsavable,
            )
        return saved

    def _decode(self, saved: Capture) -> dict[str, tuple[Any, list[Any]]]:
        decoded: dict[str, tuple[Any, list[Any]]] = {}
        for name, each in saved.items():
            existing = {number: decoded[owner][1][there] for number, owner, there in each.shared}
            decoded[name] = self._codec.decode_numbered(each.line, existing)
        return decoded

    def _verify(self, originals: Mapping[str, _Encoded], saved: Capture) -> None:
        with _collector_paused():
            copies = self._decode(saved)
            for name, original in originals.items():
                self._check_copy(name, original, *copies.pop(name))

    def _check_copy(self, name: str, original: _Encoded, copy: Any, numbered: list[Any]) -> None:
        attributes, kinds = self._objects[name], set(map(type, numbered))
        # `==` is much faster than encoding again, but only exact for plain data, and can't follow cycles.
        if kinds <= {list, dict, set} and b'["ref",' not in original.line and copy == original.state:
            return
        if self._codec.encode(copy) != original.line:
            before, after = attributes.fingerprints(original.state), attributes.fingerprints(copy)
            for attribute in before:
                if before[attribute] != after.get(attribute):
                    raise ValueError(f"{name}.{attribute} has another value after it is saved and loaded")
        # What a class leaves out when it is saved is in neither encoding. Only its own `==` can miss it.
        selective = {kind for kind in kinds if _chooses_what_is_saved(kind)}
        for value, loaded in zip(original.numbered, numbered, strict=True) if selective else ():
            with suppress(RecursionError):  # `==` can't follow a cycle
                if type(value) in selective and (value == loaded) is False:
                    raise ValueError(
                        f"a {type(value).__name__} in {name} differs after it is saved and loaded"
                    )

    def _parse(self, checkpoint: bytes) -> tuple[Capture, bool]:
        """Returns the objects in the checkpoint, and whether it has digests. Raises ReplicaError."""
        first, *lines = checkpoint.split(b"\n")
        saved = {}
        try:
            header = self._codec.decode(first)
            for name, line in zip(header, lines, strict=True):
                if not isinstance(header, dict):
                    saved[name] = Saved(line)
                    continue
                fields = header[name]
                if fields["digest"] != _digest(line):
                    raise ValueError(f"the state of {name!r} does not match its digest")
                saved[name] = Saved(
                    line,
                    fields["digest"],
                    fields["deleted"],
                    fields["defaults"],
                    fields["shared"],
                    fields.get("undecided", ()),
                    fields.get("positions", {}),
                )
        except (KeyError, TypeError, ValueError) as error:
            raise ReplicaError(f"the checkpoint is damaged: {error}") from error
        return saved, isinstance(header, dict)


@dataclass(frozen=True, slots=True)
class _Encoded:
    state: Any
    line: bytes
    numbered: list[Any]
    unsavable: Sequence[str] = ()


def _encode(attributes: Attributes, *, partial: bool) -> _Encoded:
    state = attributes.state()
    try:
        return _Encoded(state, *attributes.encode(state))
    except (TypeError, ValueError):
        if not partial or not (unsavable := list(attributes.unsavable(state))):
            raise
    state = {name: value for name, value in state.items() if name not in unsavable}
    return _Encoded(state, *attributes.encode(state), unsavable)


_pauses: list[None] = []


@contextmanager
def _collector_paused() -> Iterator[None]:
    """A copy of a large state is thrown away at once. Building it would make the garbage collector walk the
    application's whole heap, which takes longer than decoding."""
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


def _owners(encoded: Mapping[str, _Encoded]) -> dict[int, tuple[str, int]]:
    """Maps the id of each value to the first object that has it, and to its number there. One object alone
    shares nothing, and gets no entries."""
    return {
        id(value): (name, number)
        for name, each in (reversed(list(encoded.items())) if len(encoded) > 1 else ())
        for number, value in enumerate(each.numbered)
    }


def _is_constant(value: object) -> bool:
    """Values that are hashed by their content, such as a Decimal, are not changed in place."""
    return type(value).__hash__ not in (None, object.__hash__)


@lru_cache(maxsize=1024)
def _chooses_what_is_saved(kind: type) -> bool:
    methods = (getattr(kind, name, None) for name in ("__getstate__", "__reduce__", "__reduce_ex__"))
    return any("__eq__" in vars(base) for base in kind.__mro__[:-1]) and any(
        isinstance(method, FunctionType)
        and method.__module__.partition(".")[0] not in sys.stdlib_module_names
        for method in methods
    )


def _digest(line: bytes) -> str:
    return hashlib.sha256(line).hexdigest()
