"""The recoverability oracle: what could once be had can still be had, unless the docs say otherwise.

It notes moments that a store offers to restore, and later restores them from the stores that are left. The
exceptions are those of `docs/deploy/tiered-storage.md`:

- A moment expires with the backup window, unless it is a pinned snapshot.
- With a value that both stores have lost, the moments that need it are lost, and are no longer offered.
- With a store, the moments are lost that only it had.
- With the cluster's store, the large values are lost that the mirror had not copied yet. No other value is.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftkv.backup.buckets.bucket import WrappedBucket
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.moments import Span
from raftkv.backup.reading.recovery import BackupHistory, Target
from raftkv.backup.tiered.objects import Objects
from raftkv.errors import RaftkvError, StoreUnavailable, ValueLost
from raftkv.kv import record
from raftkv.kv.machine import Machine
from raftkv.model import Reference
from tests.model.history import Violation
from tests.sim.program.places import Place, with_keys

if TYPE_CHECKING:
    from tests.sim.program.store_world import StoreWorld

CLOCK_RATE_MAX = 1.1  # Log time, which decides what has expired, may run this much faster than real time.
RESTORES_MAX = 5  # of unpinned moments in each check


@dataclass(slots=True)
class Promise:
    """The store at `place` has offered the state after log entry `index`."""

    place: Place
    index: int
    pinned: str = ""  # the snapshot's id

    @property
    def target(self) -> Target:
        return Target(snapshot=self.pinned) if self.pinned else Target(to_index=self.index)

    def broken(self, problem: object) -> Violation:
        return Violation("recoverability", f"{self.place.url} offered entry {self.index}: {problem}")


class _Blocking(WrappedBucket):
    def __init__(self, place: Place) -> None:
        super().__init__(place.intact)
        self._blocked = place.blocked

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        if name in self._blocked:
            raise StoreUnavailable(f"{self.url} did not respond in time", reason="timed_out")
        return super().read(name, offset, size)


class Recoverability:
    """Takes the place of `values.StoredValues`, which assumes one store that never loses anything."""

    def __init__(self, world: StoreWorld, machine: Machine) -> None:
        self._world = world
        self._machine = machine
        self._states: dict[int, tuple[bytes, float]] = {}  # the hash and the time of each log index
        self.promises: list[Promise] = []
        self.given_up: set[int] = set()  # objects that were lost as the docs allow
        self._lost: dict[int, int] = {}  # the log index that wrote each object which both stores have lost

    def applied(self) -> None:
        self._states[self._machine.applied_index] = self._machine.state_hash, self._world.scheduler.now

    def large_value(self, reference: Reference) -> bytes:
        if reference.digest not in self._world.uploads:
            raise Violation("write", f"no client has sent the value of {reference}")
        return self._world.uploads[reference.digest]

    def store_at(self, place: Place, *, blocks: bool = False) -> BackupStore:
        """Bypasses the place's faults, but with `blocks`, not its objects that block."""
        return BackupStore(with_keys(_Blocking(place) if blocks else place.intact, self._world.keys))

    def objects_at(self, place: Place) -> Objects:
        return Objects(self.store_at(place).bucket, self._world.cluster)

    def note_offers(self, place: Place, rng: random.Random) -> None:
        """Notes the newest moment that `raftkv backup status` shows, and a random one."""
        if not place.exists:
            return
        history = BackupHistory(self.store_at(place), self._world.cluster)
        for span in history.offered[-1:]:
            for index in (span.end.index, rng.randint(span.begin.index, span.end.index)):
                if index in self._states:
                    self.promises.append(Promise(place, index))

    def claims_only_what_it_has(self, place: Place) -> bool:
        """Whether everything that `raftkv backup status` counts on is sound: each snapshot and both ends of
        each span with their values, and each part of the log."""
        history = BackupHistory(self.store_at(place, blocks=True), self._world.cluster)
        catalogue = history.catalogue
        try:
            blocks = history.all_blocks
            for upload in catalogue.intact:
                machine = history.state(Target(snapshot=upload.snapshot)).machine
                if not catalogue.problem_of(upload):
                    self.read_values(machine, place)
            ends = {moment.index for span in history.offered for moment in (span.begin, span.end)}
            for index in ends.union(self._offered_with_lost_values(history.offered)):
                self.read_values(history.state(Target(to_index=index)).machine, place)
            heads = [each.head for each in history.log.ranges_after(catalogue, 0, history.newest)]
        except RaftkvError:
            return False
        readable = {index for head in heads for index in range(head.first, head.last + 1)}
        return all(readable.issuperset(range(block.first, block.last + 1)) for block in blocks)

    def _offered_with_lost_values(self, spans: list[Span]) -> Iterator[int]:
        """Yields the moments at which the lost values were written, if they are in these spans."""
        return (
            index
            for index in self._lost.values()
            for span in spans
            if span.begin.index <= index <= span.end.index
        )

    def value_is_lost(self, number: int) -> None:
        """Call this when no store has an object any more. Promises from its write on may be broken."""
        stored = self._machine.objects.get(number)
        if stored is not None:
            self._lost[number] = stored.first_index
            self.promises = [each for each in self.promises if each.index < stored.first_index]

    def parts_of_destroyed_values(self, place: Place) -> set[str]:
        """Returns the names of all parts of the large values given to `value_is_lost`."""
        objects = self.objects_at(place)
        lost = (each for each in self._machine.objects.scan() if each.large and each.number in self._lost)
        return {name for each in lost for name in objects.part_names(each.number, each.size)}

    def needs_destroyed_value(self, place: Place, index: int) -> bool:
        """Whether the store knows that the state at `index` needs an object given to `value_is_lost`."""
        damage = self.store_at(place).catalogue(self._world.cluster).damaged_values
        return any(each.number in self._lost and each.extent.overlaps(index, index) for each in damage)

    def damaged_values(self, place: Place) -> set[int]:
        return {each.number for each in self.store_at(place).catalogue(self._world.cluster).damaged_values}

    def store_is_lost(self, store: Place, mirror: Place) -> None:
        """Call this right before the cluster's store is destroyed."""
        self.place_is_gone(store)
        copies = self.objects_at(mirror)
        for stored in self._machine.objects.scan():
            is_mirrored = all(
                name in mirror.intact.objects for name in copies.part_names(stored.number, stored.size)
            )
            if not is_mirrored and (stored.large or stored.state == "reserved"):
                self.given_up.add(stored.number)

    def place_is_gone(self, place: Place) -> None:
        self.promises = [promise for promise in self.promises if promise.place is not place]

    def moved(self, old: Place, new: Place) -> None:
        """A planned move keeps every promise of the old store."""
        self.promises += [
            Promise(new, each.index, each.pinned) for each in self.promises if each.place is old
        ]

    def is_given_up(self, stored: bytes | None) -> bool:
        reference = None if stored is None else record.reference(stored)
        return reference is not None and reference.large and reference.object in self.given_up

    def kept_promises(self) -> list[Promise]:
        """Returns those that have not expired."""
        window_s, now = self._world.window_s, self._world.scheduler.now
        return [
            each
            for each in self.promises
            if each.pinned or (now - self._states[each.index][1]) * CLOCK_RATE_MAX < window_s
        ]

    def check(self, rng: random.Random) -> None:
        """Restores every pinned moment, the oldest of the others, and a few more."""
        self.promises = self.kept_promises()
        moments = sorted((each for each in self.promises if not each.pinned), key=lambda each: each.index)
        sample = rng.sample(moments, min(len(moments), RESTORES_MAX - 1))
        for promise in (*(each for each in self.promises if each.pinned), *moments[:1], *sample):
            try:
                self.read_values(self.state_of(promise), promise.place)
            except ValueLost as error:
                raise promise.broken(error) from None
            self._world.counts["restored moment"] += 1

    def state_of(self, promise: Promise) -> Machine:
        """Restores the state, without its values. Raises Violation."""
        try:
            machine = (
                BackupHistory(self.store_at(promise.place), self._world.cluster).state(promise.target).machine
            )
        except RaftkvError as error:
            raise promise.broken(error) from None
        if machine.state_hash != self._states[promise.index][0]:
            raise promise.broken("the restored state differs")
        return machine

    def read_values(self, machine: Machine, place: Place) -> None:
        """Raises ValueLost."""
        objects = self.objects_at(place)
        for stored in machine.items.read(b"", None, machine.keys)[1]:
            if (reference := record.reference(stored)) is not None and not self.is_given_up(stored):
                objects.read_values([reference])
