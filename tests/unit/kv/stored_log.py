"""A state machine with tiered storage, whose offloaded values are kept in a dictionary."""

import hashlib
from dataclasses import replace

import msgspec

from raftkv.kv.image import Layout
from raftkv.kv.machine import Machine
from raftkv.kv.operations import (
    BeginTerm,
    Put,
)
from raftkv.kv.operations.values import (
    Move,
    MoveValues,
    ObjectsChanged,
    PutReference,
    ReserveObject,
    SetValueMode,
    TrimHistory,
    WithValues,
)
from raftkv.kv.record import Items
from raftkv.model import Cold, Item, Reference, Result
from tests.unit.snapshot_samples import reloaded

VALUE = b"v" * 2000


def digest(value):
    return hashlib.sha256(value).digest()


class Log:
    """A machine, and the values that it has moved into the store."""

    def __init__(self, changes=1000):
        self.machine = Machine()
        self.values = {}
        self.now_ms = 0
        self(BeginTerm(changes, 1 << 40, 1 << 40, 0))
        self(SetValueMode("on"))

    def __call__(self, command):
        result = self.machine.apply(self.machine.applied_index + 1, self.now_ms, command).result
        self.machine.advance(self.machine.applied_index)
        return result

    def with_values(self, command):
        result = self(command)
        if result != Cold():
            return result
        values = tuple((need.digest, self.values[need.digest]) for need in command.needs(self.machine))
        return self(WithValues(command, values, command.idempotency))

    def resolved(self, result):
        if isinstance(result, Item) and result.reference is not None:
            return replace(result, value=self.values[result.reference.digest], reference=None)
        if isinstance(result, Result):
            return type(result)(*map(self.resolved, msgspec.structs.astuple(result)))
        return tuple(map(self.resolved, result)) if isinstance(result, tuple | Items) else result

    def moves(self, *keys):
        moves, size = [], 0
        for item in filter(None, map(self.resolved, map(self.machine.get, keys))):
            self.values[digest(item.value)] = item.value
            moves.append(Move(item.key, item.mod_revision, size, len(item.value), digest(item.value)))
            size += len(item.value)
        return MoveValues(self(ReserveObject(size, 1000)).object, size, tuple(moves))

    def cold(self, *keys):
        """Writes the keys, moves their values into one pack, and returns the pack's number."""
        for key in keys:
            self(Put(key, VALUE))
        self(TrimHistory(self.machine.revision))
        command = self.moves(*keys)
        assert self(command) == ObjectsChanged(len(keys))
        return command.object

    def upload(self, key, size=1 << 30, **options):
        number = self(ReserveObject(size, 1000)).object
        return PutReference.of_put(Put(key, b"", **options), Reference(number, 0, size, digest(b"large")))

    def reload(self):
        for layout in Layout:
            self.machine = reloaded(self.machine, layout)

    def state(self, number):
        record = self.machine.objects.get(number)
        return record and record.state
