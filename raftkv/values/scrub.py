"""Reads every object once per interval, to find damage before a client does, and repairs it from the mirror.

The register `<cluster>.scrub` holds the progress (`backup/schedule.py`) and the damaged objects, so a new
leader continues the scrub and its alarm. A store without the register is new to this cluster, or has been
replaced. All objects are then due at once.

Parts are repaired one by one, in both directions. A copy is verified before it overwrites anything. Values
are also checked against their keys' digests. Finding those keys takes a search of all keys, so the objects
that are due are read in batches.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Final, NamedTuple

import msgspec

from raftkv.backup.bucket import Step
from raftkv.backup.schedule import next_batch
from raftkv.backup.store import BackupStore
from raftkv.errors import StoreUnavailable, ValueLost
from raftkv.kv.record import Record
from raftkv.values.copying import Lost, supply_part
from raftkv.values.digests import Digests
from raftkv.values.objects import Objects, parts_in

ROUND_BYTES_MAX: Final = 1 << 30  # Progress is saved after this much.
RETRIES_MAX: Final = 100  # damaged objects that one round reads again, the longest waiting first
_PART_FAILURES: Final = ("io", "refused", "full")  # A store that fails so at one part may serve the others.


class _State(msgspec.Struct, frozen=True):
    """Everything that was due by the Unix time `until_ms` has been read."""

    until_ms: int = 0
    damaged: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Plan:
    """What one round reads. `postponed` objects are damaged, and wait for a later round."""

    sizes: dict[int, int]  # by number
    postponed: tuple[int, ...]
    until_ms: int  # the progress once they have been read
    has_more: bool  # whether more is due than fits into this round
    before: _State  # the register that the plan is based on
    version: str | None  # of that register, or None if the store has none


@dataclass(frozen=True, slots=True)
class Round:
    """What one round has found. Objects are given by their numbers."""

    bytes: int  # read in the cluster's store
    repaired: list[int]  # in either store
    lost: Lost  # read in this round, and still damaged
    damaged: tuple[int, ...]  # the lost ones, and those that the plan postponed
    has_more: bool  # whether more is due already


class _Checked(NamedTuple):
    """The result for one object."""

    bytes: int  # read in the cluster's store
    was_repaired: bool  # in either store
    problem: str | None  # what is still wrong in the cluster's store


@dataclass(slots=True)
class _Copy:
    """What the scrub has found out about one store's copy of an object."""

    objects: Objects
    digests: Digests
    bytes: int = 0
    problem: str | None = None  # why a part is still unreadable
    defects: set[str] = field(default_factory=set)  # the reasons for which parts were replaced

    @property
    def is_sound(self) -> bool:
        return self.problem is None and self.digests.match

    @property
    def has_other_bytes(self) -> bool:
        """Whether every part has the right checksums, but the keys' digests don't match."""
        return self.problem is None and not self.digests.match


class Scrub:
    """One round: `plan` chooses objects, the caller finds their keys, and `carry_out` reads them.

    Its methods block, and raise StoreUnavailable if the store fails. A failing mirror only prevents
    repairs. `step` is called before each transfer, and aborts the round by raising.

    `repairs_mirror` is asked once, and only if something is due. If it says no, the mirror is only read. It
    may hold another history of the cluster, whose objects have the same numbers and would look damaged."""

    def __init__(
        self,
        store: Objects,
        mirror: Objects | None,
        step: Step = lambda: None,
        *,
        repairs_mirror: Callable[[], bool] = lambda: True,
    ) -> None:
        self._store = store
        self._mirror = mirror
        self._repairs_mirror = cache(repairs_mirror)
        self._step = step
        self._register = f"{store.cluster}.scrub"

    def plan(self, sizes: Mapping[int, int], now_ms: int, interval_ms: int) -> Plan:
        """Chooses those of `sizes` that are due or were damaged. With an interval of 0, none is due."""
        state, version = self._load()
        damaged = [number for number in state.damaged if number in sizes]
        costs = {**sizes, **dict.fromkeys(damaged, 0)}  # Damaged objects must not use up the round.
        due = next_batch(costs, state.until_ms, now_ms, interval_ms, ROUND_BYTES_MAX)
        postponed = set(damaged[RETRIES_MAX:])
        chosen = {number: sizes[number] for number in (*damaged, *due.numbers) if number not in postponed}
        # A new store gets its register even if nothing is due. Otherwise its first objects would all be due
        # at once.
        until_ms = now_ms if version is None and not due.has_more else due.until_ms
        return Plan(
            sizes=chosen,
            postponed=tuple(damaged[RETRIES_MAX:]),
            until_ms=until_ms,
            has_more=due.has_more,
            before=state,
            version=version,
        )

    def carry_out(self, plan: Plan, records: Mapping[int, Sequence[Record]]) -> Round:
        """Checks the plan's objects, and saves the progress. `records` has, by object, the records of the
        keys that refer to it."""
        checked = {
            number: self._check(number, size, records.get(number, ())) for number, size in plan.sizes.items()
        }
        repaired = [number for number, each in checked.items() if each.was_repaired]
        lost = {number: each.problem for number, each in checked.items() if each.problem is not None}
        done = Round(
            bytes=sum(each.bytes for each in checked.values()),
            repaired=repaired,
            lost=lost,
            damaged=(*plan.postponed, *lost),
            # Postponed objects are worth another round at once only while repairs succeed.
            has_more=plan.has_more or bool(plan.postponed and repaired),
        )
        state = _State(plan.until_ms, done.damaged)
        if state != plan.before:
            # If another node has reported damage meanwhile, this is rejected, and the next round repeats the
            # work.
            self._save(state, plan.version)
        return done

    def report(self, numbers: Iterable[int]) -> bool:
        """Has the next round read these objects, on whichever node it runs. Returns False after a
        conflict."""
        state, version = self._load()
        new = sorted(set(numbers) - set(state.damaged))
        return not new or self._save(_State(state.until_ms, (*new, *state.damaged)), version)

    def _check(self, number: int, size: int, records: Sequence[Record]) -> _Checked:
        """Reads an object in both stores, and repairs each copy from the other."""
        mirrored = self._supply_mirror(number, size, records)
        sources = [] if mirrored is None else [mirrored.objects]
        stored = self._supply(self._store, sources, number, size, records)
        if mirrored is not None:
            mirrored.defects.discard("missing")  # It may just not have been copied yet, which is no damage.
            self._replace_if_wrong(stored, mirrored, number, size)
            if self._repairs_mirror():
                with contextlib.suppress(StoreUnavailable):
                    self._replace_if_wrong(mirrored, stored, number, size)
        was_repaired = any(copy.defects for copy in (stored, mirrored) if copy is not None)
        problem = str(self._store.mismatch(number)) if stored.has_other_bytes else stored.problem
        return _Checked(stored.bytes, was_repaired, problem)

    def _supply_mirror(self, number: int, size: int, records: Sequence[Record]) -> _Copy | None:
        """Returns None without a working mirror. One that fails is left out for the rest of the round."""
        if self._mirror is None:
            return None
        try:
            sources = [self._store] if self._repairs_mirror() else []
            return self._supply(self._mirror, sources, number, size, records)
        except StoreUnavailable:
            self._mirror = None  # Don't wait for it at every object. Mirroring raises the alarm.
            return None

    def _supply(
        self, objects: Objects, sources: Sequence[Objects], number: int, size: int, records: Sequence[Record]
    ) -> _Copy:
        """Reads every part of a copy, and replaces the unreadable ones from `sources`. A part that can't be
        written stays damaged, and does not keep the others from being checked."""
        copy = _Copy(objects, Digests(records))
        for part in range(parts_in(size)):
            self._step()
            try:
                data, defect = supply_part(copy.objects, sources, number, part, size)
            except ValueLost as error:
                copy.problem = copy.problem or str(error)
            except StoreUnavailable as error:
                if error.reason not in _PART_FAILURES or not sources:
                    raise
                copy.problem = f"{copy.objects.part_name(number, part)} can't be repaired: {error}"
            else:
                copy.digests.update(data)
                copy.bytes += len(data)
                if defect is not None:
                    copy.defects.add(defect.reason)
        return copy

    def _replace_if_wrong(self, copy: _Copy, other: _Copy, number: int, size: int) -> None:
        """Overwrites a copy that contradicts the keys' digests, if the other one matches them."""
        if copy.has_other_bytes and other.is_sound:
            for part in range(parts_in(size)):
                self._step()
                copy.objects.write_part(number, part, other.objects.read_part(number, part, size))
            copy.digests = other.digests
            copy.defects.add("damaged")

    def _load(self) -> tuple[_State, str | None]:
        state, version = BackupStore(self._store.bucket).load(self._register, _State)
        return state or _State(), version

    def _save(self, state: _State, version: str | None) -> bool:
        return BackupStore(self._store.bucket).save(self._register, state, version)
