"""Turns the state of all objects into a checkpoint and back, and compares it with another process's. No I/O.

A checkpoint replaces the log, so whatever it misses is lost for good. It is therefore decoded again and
compared with the objects before it is written (`round_trip.py`). `checkpoint_format.py` has its layout.

Each object is encoded separately, but two objects may hold the same list, and must do so again after a
restore. The first object that has a value is its *owner*, and the later ones refer to it.

Not every attribute is state. One that PySyncObj would not save, for example because it is set before
`super().__init__()`, is a *candidate*: it stays out of checkpoints until a replicated method changes it
(`candidates.py`). It is *individual* if processes start with different values in it, such as their own names.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

from raftkv.objects.attributes import Attributes
from raftkv.objects.checkpoint_format import (
    Capture,
    Saved,
    SharedValue,
    decode_checkpoint,
    digest_of,
    encode_checkpoint,
)
from raftkv.objects.codec import Codec, Decoded, positional_fields
from raftkv.objects.collector import collector_paused
from raftkv.objects.differences import Differences, moved_field
from raftkv.objects.log import ReplicaError
from raftkv.objects.round_trip import EncodedObject, check_copy, encode_object

log = logging.getLogger("raftkv.objects")


class Checkpoints:
    """Saves and restores the objects of one replica.

    It must be created while they are in their initial state, because checkpoints leave that state out.
    """

    def __init__(self, objects: Mapping[str, Attributes], codec: Codec) -> None:
        self._objects = objects
        self._codec = codec
        # The fields of the registered types that are stored by position.
        self._positions = {
            kind.__qualname__: names for kind in codec.types if (names := positional_fields(kind))
        }
        self._initial = self.capture()
        self._differences = Differences(objects, codec, self._initial, self._positions)

    def capture(self) -> Capture:
        """Returns the state of all objects, for a comparison. An attribute that can't be encoded, such as one
        with a hook of this process, is left out. Raises whatever an object's own code raises."""
        return self._save(self._encode(skips_unsavable=True))

    def leave_unsavable_local(self) -> None:
        """Gives up on the attributes that can't be encoded, if PySyncObj would not save them either. That is
        right for a program of release 0.2.0, which never saved them. A later one may rely on the log for
        them."""
        for name, attributes in self._objects.items():
            _warn_not_saved(name, attributes.leave_unsavable_local())

    def create(self) -> bytes:
        """Returns a checkpoint that has been decoded again and found equal. Raises if the state can't be
        encoded, or comes back changed."""
        needed = self._without_initial(self._encode())
        saved = self._save(needed)
        self._verify(needed, saved)
        return encode_checkpoint(self._codec, saved)

    def restore(self, checkpoint: bytes | None, *, keeps_individual: bool = False) -> None:
        """Replaces the state of all objects; None stands for the initial state. Raises ReplicaError.

        With `keeps_individual`, an attribute that PySyncObj would not save stays as it is if the writer
        started with another value in it. Like `leave_unsavable_local`, that suits programs of release 0.2.0.
        """
        saved = {} if checkpoint is None else decode_checkpoint(self._codec, checkpoint).objects
        if unknown := saved.keys() - self._objects.keys():
            raise ReplicaError(f"the log has an object named {min(unknown)!r}, but this Replica has none")
        if moved := moved_field(saved, self._positions):
            raise ReplicaError(f"the checkpoint can't be loaded: {moved}")
        try:
            initial, states = self._decode(self._initial), self._decode(saved)
            for name, attributes in self._objects.items():
                each = saved.get(name, self._initial[name])
                state = states.get(name, initial[name]).value
                if keeps_individual:
                    _warn_not_saved(name, attributes.leave_individual_local(each.defaults))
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
        return self._differences.first(own, theirs)

    def _encode(self, *, skips_unsavable: bool = False) -> dict[str, EncodedObject]:
        """Adopts the candidates that have become state, and encodes all objects. Only the encoding shows
        which values are shared, so it is repeated until no further candidate shares one."""
        for attributes in self._objects.values():
            attributes.candidates.adopt_changed()
        while True:
            encoded = {
                name: encode_object(each, skips_unsavable=skips_unsavable)
                for name, each in self._objects.items()
            }
            if not self._adopt_shared(encoded):
                return encoded

    def _adopt_shared(self, encoded: Mapping[str, EncodedObject]) -> list[str]:
        """Adopts the candidates that share a mutable value with the state, and returns them."""
        if not any(attributes.candidates.adoptable() for attributes in self._objects.values()):
            return []
        ids = {id(value) for each in encoded.values() for value in each.numbered}

        def is_state(value: object) -> bool:
            return id(value) in ids and not _is_constant(value)

        return [name for each in self._objects.values() for name in each.candidates.adopt_shared(is_state)]

    def _without_initial(self, encoded: Mapping[str, EncodedObject]) -> dict[str, EncodedObject]:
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

    def _save(self, encoded: Mapping[str, EncodedObject]) -> Capture:
        shared = _shared_values(encoded)
        return {
            name: self._save_object(self._objects[name], each, shared[name]) for name, each in encoded.items()
        }

    def _save_object(
        self, attributes: Attributes, encoded: EncodedObject, shared: list[SharedValue]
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

    def _positions_in(self, encoded: EncodedObject) -> dict[str, Sequence[str]]:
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

    def _verify(self, originals: Mapping[str, EncodedObject], saved: Capture) -> None:
        with collector_paused():
            copies = self._decode(saved)
            for name, original in originals.items():
                check_copy(name, self._objects[name], self._codec, original=original, copy=copies.pop(name))


def _warn_not_saved(name: str, attributes: Sequence[str]) -> None:
    for attribute in attributes:
        log.warning("attribute_not_saved attribute=%s.%s", name, attribute)


def _shared_values(encoded: Mapping[str, EncodedObject]) -> dict[str, list[SharedValue]]:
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
