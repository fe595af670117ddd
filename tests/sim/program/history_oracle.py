"""The oracle of `history_world.py`. It replays what the nodes commit, and judges the stores by that.

- Every restore gives a state that existed, in one history or another.
- A restore point that a store has offered stays the same until it leaves the backup window. Without a log,
  snapshots are thinned out, as `docs/reference/backup.md` says.
- A store that has writes which were rolled back does not change at all.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING

from raftkv.backup.comparison import StoreContents
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.recovery import BackupHistory, Target
from raftkv.backup.reading.replay import apply_entry
from raftkv.backup.tiered.objects import Objects
from raftkv.errors import RaftkvError
from raftkv.kv import record
from raftkv.kv.machine import Machine
from tests.model.history import Violation
from tests.sim.program.node import Node
from tests.sim.program.places import Place, with_keys
from tests.sim.program.recoverability import CLOCK_RATE_MAX

if TYPE_CHECKING:
    from tests.sim.program.history_world import HistoryWorld


@dataclass(frozen=True, slots=True)
class State:
    cluster: str
    index: int
    hash: bytes


class HistoryOracle:
    def __init__(self, world: HistoryWorld) -> None:
        self._world = world
        self.cluster = ""
        self.machine = Machine()  # the committed state of the current history
        self.first_items = items_of(self.machine)  # what the current cluster started with
        self.revisions: dict[int, int] = {}  # by log index, in the current history
        self.hashes: dict[int, bytes] = {}  # likewise
        self.frozen: dict[Place, dict[str, bytes]] = {}  # the content of each store with another history
        self.offers: list[tuple[Place, State]] = []
        self._existed_at: dict[State, float] = {}

    def follow(self, node: Node) -> None:
        """Call this after each turn of a node."""
        if node.core.membership.cluster != self.cluster:
            self.cluster, self.machine = node.core.membership.cluster, node.engine.machine.copy()
            self.first_items = items_of(self.machine)
            self._note_state(is_restored=True)
        for index in range(self.machine.applied_index + 1, node.core.last_applied + 1):
            assert index >= node.core.first_index
            apply_entry(self.machine, index, node.wal[index - node.core.first_index][0])
            self._note_state()

    def _note_state(self, *, is_restored: bool = False) -> None:
        self._world.copies.note(self.machine, is_restored=is_restored)
        self._existed_at.setdefault(_state_of(self.cluster, self.machine), self._world.scheduler.now)
        self.revisions[self.machine.applied_index] = self.machine.revision
        self.hashes[self.machine.applied_index] = self.machine.state_hash

    def last_index(self, place: Place) -> int:
        return StoreContents.read(_store_at(place), self.cluster).last_index if place.exists else 0

    def latest(self, place: Place) -> Machine | None:
        """Restores the latest state, and notes it as an offer. Returns None if the restore is refused."""
        try:
            machine = BackupHistory(_store_at(place), self.cluster).state(Target()).machine
        except RaftkvError:
            return None
        state = _state_of(self.cluster, machine)
        if state not in self._existed_at:
            raise Violation(
                "invented state", f"{place.url} restores a state {state.index} that never existed"
            )
        if (place, state) not in self.offers:
            self.offers.append((place, state))
        return machine

    def on_saved(self, place: Place, index: int, *, has_other_history: bool) -> None:
        """The operator has saved a snapshot there. A restore of exactly that index now gives its state."""
        if place in self.frozen:
            self.frozen[place] = dict(place.intact.objects)
        if has_other_history:
            self.offers = [
                (each, state) for each, state in self.offers if each is not place or state.index != index
            ]

    def names_other_store(self, place: Place) -> bool:
        """Whether the latest backup there is from a time when the cluster wrote to another store."""
        store = _store_at(place)
        named = BackupHistory(store, self.cluster).last_membership().store
        return named is not None and named.id != store.id()

    def check_offers(self, rng: random.Random) -> None:
        """Restores the oldest offer within the window and another one, with their values."""
        oldest_s = self._world.scheduler.now - self._world.plot.window_s / CLOCK_RATE_MAX
        self.offers = [(place, state) for place, state in self.offers if self._existed_at[state] > oldest_s]
        for place, state in self.offers and (self.offers[0], rng.choice(self.offers)):
            store = _store_at(place)
            if self._is_thinned_out(store, state):
                continue
            try:
                machine = BackupHistory(store, state.cluster).state(Target(to_index=state.index)).machine
                for reference in filter(None, map(record.reference, items_of(machine)[1])):
                    Objects(store.bucket, state.cluster).read_values([reference])
            except RaftkvError as error:
                raise Violation("lost", f"{place.url} offered entry {state.index}: {error}") from None
            if machine.state_hash != state.hash:
                raise Violation("lost", f"{place.url} now restores another state at entry {state.index}")
            self._world.counts["restored state"] += 1

    def _is_thinned_out(self, store: BackupStore, state: State) -> bool:
        """Whether the snapshot is gone, and its neighbours are at most an eighth of their age apart."""
        snapshots = store.catalogue(state.cluster).snapshots
        for before, after in () if self._world.plot.has_log else pairwise(snapshots):
            if before.index < state.index < after.index:
                age_s = (self._world.scheduler.now - self._existed_at[state]) * CLOCK_RATE_MAX
                spacing_s = (after.log_time_ms - before.log_time_ms) / 1000
                return spacing_s <= (age_s + spacing_s) / 8
        return False

    def check_frozen(self) -> None:
        for place, before in self.frozen.items():
            if (after := place.intact.objects) != before:
                self.latest(place)  # A mixed state would be the worse finding.
                changed = [name for name in before | after if before.get(name) != after.get(name)]
                raise Violation("other history", f"rolled-back nodes have changed {changed} in {place.url}")


def items_of(machine: Machine) -> tuple[list[bytes], list[bytes]]:
    keys, records, *_ = machine.items.read(b"", None, machine.keys)
    return list(keys), list(records)


def _state_of(cluster: str, machine: Machine) -> State:
    return State(cluster, machine.applied_index, machine.state_hash)


def _store_at(place: Place) -> BackupStore:
    return BackupStore(with_keys(place.intact, ()))
