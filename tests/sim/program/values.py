"""The runs with `--values-in-store`: their thresholds, their extra clients, and their oracles.

The checker finds wrong values, because no client can tell where a value is. The rest is checked here:

- No dangling reference: every reference that is committed can be read from the store, and no part is deleted
  while a key, the history, a stored outcome or a moment that the store offers to restore refers to it.
- No orphan: in the end the store has exactly the parts of the objects in use, and their live bytes are right.
"""

from __future__ import annotations

import contextlib
import hashlib
import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from unittest import mock

from raftkv.backup.layout.store import BackupStore
from raftkv.backup.repair import maintenance
from raftkv.backup.tiered import garbage, offload
from raftkv.backup.tiered import objects as object_format
from raftkv.backup.tiered.objects import Objects, parse_part_name
from raftkv.backup.tiered.resolver import offloaded_items
from raftkv.errors import ValueLost
from raftkv.kv import record
from raftkv.kv.history.changes import is_gone
from raftkv.kv.machine import Machine
from raftkv.model import Reference
from raftkv.service import reservations, stored_values
from raftkv.service.writes import offloaded
from tests.campaigns.plain_http import NoResponse, NotSent
from tests.model.history import Failure, Violation
from tests.model.protocol import Attempt
from tests.model.rest import Json, Rest
from tests.model.store import LARGE_KEYS, Delete, Get, Operation, Put, Range
from tests.model.workload import Role, Writer
from tests.sim.program import thresholds

if TYPE_CHECKING:
    from tests.sim.program.world import World

VALUE_BYTES_MAX = 48 << 10  # Appends stay well below this.
STORE_ERRORS = ("store_unavailable", "value_lost")


@dataclass(frozen=True, slots=True)
class ValueShape:
    """Small enough that values move, are packed again and are collected within a few seconds."""

    marks: offload.Marks
    value_bytes_min: int
    pack_bytes: int
    part_bytes: int
    at_once: int
    cache_bytes: int
    grace_ms: int
    flagged: int  # How many of the nodes have the flag.
    large: bool
    switches: bool

    @classmethod
    def of(cls, rng: random.Random) -> ValueShape:
        move = rng.choice((0, 0, 2_000))
        return cls(
            marks=offload.Marks(move, rng.choice((move + 1_000, move + 5_000, 1 << 30))),
            value_bytes_min=rng.choice((1, 1, 200)),
            pack_bytes=rng.choice((500, 5_000, 1 << 20)),
            part_bytes=rng.choice((4 << 10, 32 << 10)),
            at_once=rng.choice((3, 1_000)),
            cache_bytes=rng.choice((0, 2_000, 1 << 20)),
            grace_ms=rng.choice((500, 2_000)),
            flagged=rng.choice((1, 9)),
            large=rng.random() < 0.5,
            switches=rng.random() < 0.3,
        )

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        # Other modules have a constant of their own by that name.
        parts = [
            module
            for module in thresholds.modules_with("PART_BYTES")
            if module.PART_BYTES is object_format.PART_BYTES
        ]
        assert object_format in parts
        with contextlib.ExitStack() as stack:
            for target, name, value in (
                *((module, "PART_BYTES", self.part_bytes) for module in parts),
                (offload.Marks, "of", lambda _: self.marks),
                (offload, "VALUE_BYTES_MIN", self.value_bytes_min),
                (offload, "PACK_BYTES", self.pack_bytes),
                (offload, "ENTRY_BYTES", self.pack_bytes),
                (offload, "KEYS_AT_ONCE", self.at_once),
                (offload, "RESERVATION_MS", 2_000),
                (reservations, "RESERVATION_S", 3),
                (garbage, "OBJECTS_AT_ONCE", self.at_once),
                (maintenance, "PERIOD_S", 1.0),
                (garbage, "GRACE_MS", self.grace_ms),
                (garbage, "SWEEP_MS", 1_000),
                (stored_values, "COLLECT_S", 0.2),
                (stored_values, "RETRY_S", 0.2),
                (offloaded, "DELAY_S", 0.03),
            ):
                stack.enter_context(mock.patch.object(target, name, value))
            yield


# --- clients ------------------------------------------------------------------------------------------------


class _RawRest(Rest):
    """As JSON, a large value has only its size and digest."""

    def _encode(self, operation: Operation, attempt: Attempt) -> tuple[str, str, Json, bytes]:
        method, path, query, body = super()._encode(operation, attempt)
        return method, path, query | {"format": None}, body

    async def _send(self, *arguments: Any) -> Any:
        response = await super()._send(*arguments)
        if response.status == 413:  # The mode is off, or this node does not know yet that it is on.
            raise Failure("value_too_large", unknown=False)
        return response


class Uploader(Writer):
    """Writes, reads and deletes large values."""

    async def work(self) -> None:
        rng, self.rest = self.rng, _RawRest(self.cluster, self.rng)
        self.protocols = [self.rest]
        while not self.cluster.stopping:
            await self.pause(0.2)
            key, roll = rng.choice(LARGE_KEYS), rng.random()
            if roll < 0.4:
                value = (self.value()[:20] * VALUE_BYTES_MAX)[: VALUE_BYTES_MAX + rng.randint(100, 20_000)]
                self.cluster.uploads[hashlib.sha256(value.encode()).digest()] = value.encode()
                name = rng.choice((None, f"{self.name} {next(self.workload.numbers)}"))
                await self.call(Put(key, value), attempts=3, idempotency_key=name)
            else:
                await self.call((Get if roll < 0.85 else Delete)(Range.key(key)))


class Switcher(Role):
    """Turns values in the store off and on again."""

    async def work(self) -> None:
        in_store = True
        while not self.cluster.stopping:
            await self.pause(1.0)
            in_store = not in_store
            attempt = Attempt(self.rng.choice(self.cluster.endpoints), 1.0, 2.0)
            body = b'{"in_store": %b}' % (b"true" if in_store else b"false")
            with contextlib.suppress(NotSent, NoResponse):
                headers = {"Content-Type": "application/json", "Raftkv-Route": "forward"}
                response = await self.rest.http(attempt, "PUT", "/v1/cluster/values", headers, body)
                self.cluster.log(self.name, "switches to", in_store, response.status, response.body)
                self.cluster.counts["switch"] += response.status == 200


# --- oracles ------------------------------------------------------------------------------------------------


class StoredValues:
    """Follows one cluster's committed state, and the store."""

    def __init__(self, world: World, machine: Machine) -> None:
        self._world = world
        self._machine = machine
        self._verified: set[Reference] = set()
        self._referenced: dict[int, tuple[int, int]] = {}  # The first and the last index, by object.
        self._current: set[int] = set()
        world.store.before_removal = self._check_removal

    @property
    def _objects(self) -> Objects:
        """Bypasses the store's faults."""
        assert self._world.committed is not None
        return Objects(self._world.store.intact, self._world.committed.cluster)

    def large_value(self, reference: Reference) -> bytes:
        """Returns the value that a client has sent with this digest."""
        if reference.digest not in self._world.uploads:
            raise Violation("write", f"no client has sent the value of {reference}")
        return self._world.uploads[reference.digest]

    def _verify(self, reference: Reference) -> None:
        try:
            self._objects.read_values([reference])
        except ValueLost as error:
            raise Violation("dangling reference", f"{reference}: {error}") from None

    def applied(self) -> None:
        """Call this after each committed entry."""
        machine = self._machine
        if not machine.objects.count:
            self._current = set()
            return
        records = machine.items.read(b"", None, machine.keys)[1]
        for segment in machine.history.after(machine.history.floor):
            records += (stored for stored in (*segment.olds, *segment.news) if stored and not is_gone(stored))
        references = set(filter(None, map(record.reference, records)))
        references.update(offloaded_items(list(machine.idempotency.results_with_references())))
        for reference in references - self._verified:
            self._verify(reference)
            self._world.counts["large value" if reference.large else "moved value"] += 1
        self._verified |= references
        self._current = {reference.object for reference in references}
        for number in self._current:
            first, _ = self._referenced.get(number, (machine.applied_index, 0))
            self._referenced[number] = first, machine.applied_index

    def _own_object(self, name: str) -> int | None:
        part = parse_part_name(name)
        return part[1] if part is not None and part[0] == self._objects.cluster else None

    def _check_removal(self, name: str) -> None:
        if (number := self._own_object(name)) is None:
            return
        self._world.counts["collected part"] += 1
        first, last = self._referenced.get(number, (0, -1))
        catalogue = BackupStore(self._world.store.intact).catalogue(self._objects.cluster)
        snapshots = [snapshot.snapshot for snapshot in catalogue.snapshots if first <= snapshot.index <= last]
        if number in self._current:
            self._world.violation = Violation("dangling reference", f"{name} is deleted while it is in use")
        elif snapshots or last >= catalogue.values_floor:
            self._world.violation = Violation(
                "dangling reference",
                f"{name} is deleted, and was in use from index {first} to {last}; the store offers every "
                f"moment from {catalogue.values_floor} on, and {snapshots}",
            )

    def _stored_parts(self) -> set[str]:
        return set(filter(self._own_object, self._objects.bucket.names("values.")))

    def is_collected(self) -> bool:
        """Whether every object is needed, and the sweep has removed the parts that were written late."""
        objects = self._machine.objects
        if {entry.number for entry in objects.scan()} != self._current:
            return False
        return not any(objects.has_forgotten(self._own_object(name)) for name in self._stored_parts())

    def check_end(self) -> None:
        machine, objects, history = self._machine, self._objects, self._world.history
        expected = {
            name for entry in machine.objects.scan() for name in objects.part_names(entry.number, entry.size)
        }
        stored = self._stored_parts()
        if orphans := stored - expected:
            raise Violation("orphan", f"no object has the parts {sorted(orphans)}")
        if missing := expected - stored:
            raise Violation("dangling reference", f"the store lacks {sorted(missing)}")
        live: Counter[int] = Counter()
        for reference in filter(None, map(record.reference, machine.items.read(b"", None, machine.keys)[1])):
            live[reference.object] += reference.length
        counted = {entry.number: entry.live for entry in machine.objects.scan() if entry.live}
        if counted != live or machine.objects.live_bytes != live.total():
            raise Violation("live bytes", f"the table has {counted}, and keys refer to {dict(live)}")
        for call in history.calls:
            for time, failure in call.failures:
                if failure.code in STORE_ERRORS and history.is_calm(call.invoked, time):
                    raise Violation("store", f"there was no fault, yet the store failed: {call}")
