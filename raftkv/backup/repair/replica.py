"""A repair *pass* finds what is missing or damaged in one store, and copies it from any other.

The cluster's store, its mirror and the target of a migration are all *replicas*. Whether a replica is new,
was emptied, was rolled back or has a bad sector, a pass handles it in the same way: it supplies what is
missing. The scrub, the mirror and a migration differ only in the settings of their passes (`Pass`).

A store *should have* the backups in its own catalogue, those of its origin if it is a copy, and the value
objects that the keys and all those backups need. To find out what it *has*, a pass

- reads the objects that are due, so that the whole store is read once per scrub interval (`schedule.py`),
- reads those that were reported as damaged, and retries those in the record of damage when that is due,
- and checks whether each object that a listing omits exists. A listing saves requests, but proves no loss.

A pass copies values first, then records those that no store has, and only then copies the backups that refer
to them. So a store never offers a restore point whose values are missing.
"""

from __future__ import annotations

import logging
import math
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Final

from msgspec.structs import replace

from raftkv.backup.buckets.bucket import is_full, unless_full
from raftkv.backup.buckets.timeouts import ObjectUnreadable
from raftkv.backup.comparison import Comparison, compare
from raftkv.backup.expiry.restorable import needed_by
from raftkv.backup.layout.catalogue import Catalogue, with_findings
from raftkv.backup.layout.damage import NO_END, VALUES_UNVERIFIED, Damage, Extent
from raftkv.backup.layout.lineage import copy_fork
from raftkv.backup.layout.ranges import sealed_firsts
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.uploads import Pin
from raftkv.backup.repair.backups import StoredBackups, scheduled_sizes
from raftkv.backup.repair.jobs import Job, Member, find_users, take_inventory
from raftkv.backup.repair.schedule import DueBatch, next_batch
from raftkv.backup.shipping.epochs import Ancestry
from raftkv.backup.tiered.copying import ReadPart, supply_objects, supply_part
from raftkv.backup.tiered.inventory import BackupReferences, Inventory
from raftkv.backup.tiered.objects import DIGEST_MISMATCH, UNANSWERED, Objects, parts_in
from raftkv.errors import SnapshotMissing, StoreFenced, StoreUnavailable, ValueLost
from raftkv.kv.record import Record
from raftkv.model import StoreIdentity

log = logging.getLogger("raftkv.values")

RELIST_S: Final = 3_600.0  # how long a listing is trusted, unless there is a reason to doubt it
RETRIES_S_MAX: Final = 5.0  # what one pass spends on known damage, so that new damage and copies don't wait
RECORD_S: Final = 5.0  # A long pass records the damage that it has found this often.
SUSPECT_MS: Final = 300_000  # A value object that gets no response for this long is lost.
# After these errors on one part, the store may still accept the other parts.
_PART_FAILURES: Final = ("io", "refused", "full")


@dataclass(frozen=True, slots=True, kw_only=True)
class Pass:
    """The settings of one pass. By default it only makes sure that nothing is missing."""

    compared: Comparison | None = None  # The comparison with the origin, if the store copies its backups.
    sources: Sequence[BackupStore] = ()  # The stores to copy values from.
    # Whether this is the cluster's store. Its pass is what reports damage, so it continues without a source
    # that fails, and even if a repair can't be written.
    is_primary: bool = False
    # Returns the stores whose logs are known to match this store's. It is called once, and only if they are
    # needed.
    backup_sources: Callable[[], Sequence[BackupStore]] = tuple
    suspects: Collection[int] = ()  # The value objects that were reported as damaged.
    interval_ms: int = 0  # Everything is read once in this interval. With 0, nothing is due.
    due_bytes_max: int = 0  # Progress is saved after this much.
    reads_all: bool = False  # whether to read each value object that this replica has not read yet


@dataclass(slots=True)
class PassOutcome:
    """What a pass has done. Value objects are given by their numbers."""

    catalogue: Catalogue  # The catalogue after the pass, including its record of damage.
    bytes: int = 0  # The size of the values that were read.
    repaired: list[int] = field(default_factory=list)  # not those that were copied here for the first time
    unavailable: list[int] = field(default_factory=list)  # They were looked for in every store, in vain.
    copied_index: int = 0  # where the log ends, if the pass has extended it
    has_read_due: bool = False
    has_more: bool = False  # whether the next pass is due at once


@dataclass(slots=True)
class _Work:
    """What one pass has to do, and what it has found so far."""

    settings: Pass
    outcome: PassOutcome
    due: DueBatch
    sources: list[Objects]
    backup_sources: Callable[[], Sequence[BackupStore]]
    values: deque[Damage] = field(default_factory=deque)  # the objects that are left to supply
    verified: set[int] = field(default_factory=set)  # those of them to check against their keys' digests
    records: dict[int, list[Record]] = field(default_factory=dict)  # Those keys' records, by object.
    damage: dict[int, Damage] = field(default_factory=dict)  # the record of values, as this pass leaves it


class Replica:
    """Runs the passes for one store, and remembers what it has. The methods raise StoreUnavailable or
    StoreFenced. A pass awaits each call to the job's thread, so the two never use a field at once."""

    def __init__(self, store: BackupStore, cluster: str, member: Member, job: Job) -> None:
        self.store = store
        self.backups = StoredBackups(store, cluster, job.step)
        self.objects = Objects(store.guarded, cluster)
        self._cluster = cluster
        self._member = member
        self._job = job
        self.inventory = Inventory({}, set(), next_number=0)  # what it should have, as of the last pass
        # For each object, the log indexes at which keys refer to it, according to the snapshots.
        self._states: dict[int, Extent] = {}
        self._tables = cache(self._tables_of)
        self.backed_up = self._tables(store)

        self.parts: dict[int, set[int]] = {}  # The parts that the store is known to have, by object.
        self._read: set[int] = set()  # the objects that were read completely
        # The objects known to be damaged. They are read again if the store loses its record of them.
        self._damaged: Collection[int] = ()
        self._searched: set[int] = set()  # the indexes of the snapshots that the record of those reflects
        # The first index of each range in the last listing, if there was one.
        self._ranges: set[int] | None = None
        self._relist_at = -math.inf  # monotonic
        self._listed_for_ms: int | None = None  # `Catalogue.damaged_ms` at the last listing
        self._is_fork_due = True  # The fork never changes, so it is looked for only once per listing.

        # A copy that has failed is not repeated in every pass. `retry_now` makes the next pass try again.
        self._retries_now = True
        self._uncopied: set[str] = set()  # the ids of the snapshots that could not be copied
        self._extended: object = None  # both logs' versions and catalogues before the log was last copied

    def invalidate_listing(self) -> None:
        """Makes the next pass list the store, because it may have lost more than is known."""
        self._relist_at = -math.inf

    def retry_now(self) -> None:
        """Makes the next pass try to repair all damage, because another source is within reach."""
        self._retries_now = True

    async def compare(self, origin: BackupStore, identity: StoreIdentity, ancestry: Ancestry) -> Comparison:
        """Compares this store, which has that `identity`, with `origin`. Raises StoreUnavailable if it has
        another history, and StoreFenced if the backups in `origin` can't be copied yet."""

        def applied_index() -> int:
            return self._member.machine.applied_index

        def work() -> Comparison:
            compared = compare(origin, self.store, self._cluster, applied_index, ancestry)
            if compared.origin.last_index > applied_index() or compared.origin.objection(ancestry):
                raise StoreFenced(f"another leader may have written to {origin.url}")
            return compared

        compared = await self._job.call(work)
        if not ancestry.cutoffs.admit(identity):
            raise StoreFenced(f"the cluster has yet to record that backups to {self.store.url} resume")
        return compared

    async def run(self, settings: Pass) -> PassOutcome:
        call, compared = self._job.call, settings.compared
        own = await call(self.backups.snapshots.catalogue) if compared is None else compared.copy.catalogue
        # The inventory is taken later than the catalogue, so it has every object that the backups refer to.
        origin = own if compared is None else compared.origin.catalogue
        inventory = await take_inventory(self._member, origin, own)
        work = await call(partial(self._plan, settings, own, inventory))
        if work.verified:
            async for number, _, record in find_users(self._member, work.verified):
                work.records.setdefault(number, []).append(record)
        # Each object whose requests hang takes two timeouts, so what was found is recorded along the way.
        while True:
            if work.values:
                await call(partial(self._supply, work, self._next_values(work)))
            await call(partial(self._record_values, work, self._apply_table(work)))
            if not work.values:
                break
        await call(partial(self._complete, work))
        return work.outcome

    def _plan(self, settings: Pass, own: Catalogue, inventory: Inventory) -> _Work:
        """Chooses the value objects to read or to ask for."""
        self._add_forgotten(inventory, own, settings.compared)
        # A store seldom loses only one object, so new damage is a reason to list it again.
        has_new_damage = own.damaged_ms != self._listed_for_ms or VALUES_UNVERIFIED in own.findings
        if time.monotonic() >= self._relist_at or has_new_damage:
            self._list(own)
            own = self.backups.snapshots.catalogue()
        if self._retries_now:
            own = self._make_retries_due(own)
        sizes = inventory.sizes
        damage = {each.number: each for each in own.damaged_values}
        scheduled = Counter({number: size for number, size in sizes.items() if number not in damage})
        scheduled.update(scheduled_sizes(own))
        due = next_batch(
            scheduled, own.scrubbed_ms, self.store.now_ms(), settings.interval_ms, settings.due_bytes_max
        )
        source_type = _OptionalSource if settings.is_primary else Objects
        sources = [source_type(each.guarded, self._cluster) for each in settings.sources]
        work = _Work(settings, PassOutcome(own), due, sources, cache(settings.backup_sources), damage=damage)

        work.verified = ({*settings.suspects, *due.numbers, *self._damaged} & sizes.keys()) - damage.keys()
        for number, size in sizes.items():
            is_unread = settings.reads_all and number not in self._read
            is_unlisted = len(self.parts.get(number, ())) < parts_in(size)
            if number not in damage and (is_unread or is_unlisted or number in work.verified):
                work.values.append(Damage("value", str(number)))
        for each in self._retries(work, (each for each in damage.values() if each.number in sizes)):
            if self._may_have_changed(work, each):
                work.values.append(each)
                work.verified.add(each.number)
            else:
                damage[each.number] = self._failed(work, each)
        return work

    def _add_forgotten(self, inventory: Inventory, own: Catalogue, compared: Comparison | None) -> None:
        """Adds the objects that backups need although the cluster's object table has forgotten them. A
        snapshot may have been pinned in a mirror, and a copy may keep restore points that its origin has
        given up.

        For example, a key refers to object 7 from index 100 on, and the mirror pins the snapshot at 150. The
        key is deleted, and in time the table forgets the object. The pinned snapshot's own table still lists
        it. So it returns to the inventory, to be checked and repaired, with the states 100 to 150."""
        self.inventory, self._states = inventory, {}
        if not inventory.ever_had_objects:
            return
        pins = [(self.backed_up, own)]
        if compared is not None:
            pins.append((self._tables(compared.origin.store), compared.origin.catalogue))
            floor, is_needed = compared.origin.catalogue.values_floor, needed_by(own)
            for index, each in self.backed_up.objects(own, lambda upload: upload.index <= floor):
                if is_needed(each) and (each.number in self._states or each.number not in inventory.sizes):
                    unused_from = NO_END if each.live else each.retired_index or index
                    _, last = self._states.get(each.number, (0, NO_END))
                    self._states[each.number] = Extent(each.first_index, min(last, unused_from - 1))
                    inventory.sizes[each.number] = each.size
            inventory.remembered.update(self._states.keys() - inventory.optional)
        for tables, catalogue in pins:
            for index, each in tables.objects(catalogue, lambda upload: upload.pinned):
                if each.state == "live":
                    _, last = self._states.get(each.number, (0, 0))
                    self._states[each.number] = Extent(each.first_index, max(last, index if each.live else 0))
                    inventory.sizes[each.number] = each.size

    def _tables_of(self, store: BackupStore) -> BackupReferences:
        return BackupReferences(PublishedSnapshots(store.with_object_errors(), self._cluster))

    def _make_retries_due(self, own: Catalogue) -> Catalogue:
        self._retries_now, self._uncopied, self._extended = False, set(), None
        if not any(each.retry_ms for each in own.damage):
            return own
        return self._record(replace(each, retry_ms=0) for each in own.damage)

    def _list(self, own: Catalogue) -> None:
        """Notes which parts the store lists, and looks for the backups that it omits. Finding missing log
        segments takes a request for each, so the whole log is checked only after a sign of a loss. The first
        listing also checks the log after the newest snapshot."""
        listed = set(self.store.guarded.listing(""))
        ranges, begins = set(sealed_firsts(self._cluster, listed)), own.log[0].first if own.log else NO_END
        has_vanished = any(first >= begins for first in (self._ranges or set()) - ranges)
        has_new_damage = self._listed_for_ms not in (None, own.damaged_ms)
        self.backups.verify_unlisted(
            listed, recent_log=self._ranges is None, whole_log=has_vanished or has_new_damage
        )
        self.parts, self._ranges = self.objects.parts_among(listed), ranges
        self._relist_at, self._listed_for_ms = time.monotonic() + RELIST_S, own.damaged_ms
        self._is_fork_due = True

    def _retries(self, work: _Work, damage: Iterable[Damage]) -> Iterator[Damage]:
        """Yields the entries whose next attempt is due, the longest waiting first, while there is time."""
        now_ms, until = self.store.now_ms(), time.monotonic() + RETRIES_S_MAX
        due = [each for each in damage if each.retry_ms <= now_ms]
        for each in sorted(due, key=lambda each: each.retry_ms):
            if time.monotonic() > until:
                # Only new damage makes the next pass due immediately. Otherwise retries of objects whose
                # requests hang would keep the job busy for ever.
                work.outcome.has_more |= not each.retry_ms
                return
            self._job.step()
            yield each

    def _next_values(self, work: _Work) -> Iterator[Damage]:
        until = time.monotonic() + RECORD_S
        while work.values and time.monotonic() <= until:
            yield work.values.popleft()

    def _may_have_changed(self, work: _Work, damage: Damage) -> bool:
        """Whether another repair attempt could succeed. Reads only the part that no store had, so that a
        large object is not read again in vain."""
        if damage.problem == DIGEST_MISMATCH:  # Only its keys can tell the right bytes from wrong ones.
            return damage.last == NO_END
        for objects in (self.objects, *work.sources):
            with suppress(ValueLost):
                objects.read_part(damage.number, damage.piece, self.inventory.sizes[damage.number])
                return True
        return False

    def _failed(self, work: _Work, damage: Damage) -> Damage:
        """Notes an attempt after which a value object is still unreadable."""
        now_ms = self.store.now_ms()
        damage = damage.postponed(now_ms, work.settings.interval_ms)
        return replace(damage, is_lost=damage.problem != UNANSWERED or now_ms >= damage.found_ms + SUSPECT_MS)

    def _supply(self, work: _Work, lacking: Iterable[Damage]) -> list[Damage]:
        """Supplies each of these from any store that has it, and returns them with what the attempt has
        found. Every copy and every repair goes through this loop."""
        attempted = []
        for each in lacking:
            self._job.step()
            try:
                if each.kind == "value":
                    self._supply_value(work, each)
                elif each.kind == "snapshot":
                    each = self.backups.supply_snapshot(each, work.backup_sources())
                elif each.is_lost:
                    self.backups.supply_log(each.extent, work.backup_sources())
                else:
                    assert work.settings.compared is not None
                    work.outcome.copied_index = self.backups.extend_log(work.settings.compared)
            except StoreUnavailable as error:
                if not (work.settings.is_primary and is_full(error)):
                    raise
            attempted.append(each)
        return attempted

    def _supply_value(self, work: _Work, damage: Damage) -> None:
        number = damage.number
        # No key is left whose digest could identify the right bytes.
        if damage.problem == DIGEST_MISMATCH and number not in work.records:
            return
        error = self._supply_parts(work, number)
        if error is None:
            work.damage.pop(number, None)
        elif self.store.id() is None:  # In a directory that is not mounted, everything seems missing.
            raise StoreUnavailable(
                f"{self.store.url} was not found: is it still mounted?", reason="other_store"
            )
        else:
            work.damage[number] = self._failed(work, replace(damage, problem=error.problem, piece=error.part))
            work.outcome.unavailable.append(number)

    def _supply_parts(self, work: _Work, number: int) -> ValueLost | None:
        """Returns why the object is still unreadable, if it is."""
        settings, present, defects = work.settings, self.parts.setdefault(number, set()), set[str]()
        reads = settings.reads_all or number in work.verified

        def supply(number: int, part: int, size: int) -> bytes:
            self._job.step()
            data = b""  # Only an object that is read has digests to check.
            try:
                if reads or not (part in present or self.objects.has_part(number, part)):
                    data, defect = supply_part(self.objects, work.sources, number, part, size)
                    work.outcome.bytes += len(data)
                    defects.update((defect,) if defect else ())
            except StoreUnavailable as error:
                if not (settings.is_primary and work.sources and error.reason in _PART_FAILURES):
                    raise
                raise self.objects.lost(number, part, "damaged", f"can't be repaired ({error})") from error
            present.add(part)
            return data

        if (error := self._read_with(supply, work, number)) is not None:
            if error.problem != DIGEST_MISMATCH or not self._replace_wrong_bytes(work, number):
                return error
            defects.add("damaged")
        if settings.reads_all:
            self._read.add(number)
        if defects and (settings.is_primary or defects != {"missing"}):  # A copy may just be behind.
            work.outcome.repaired.append(number)
        return None

    def _read_with(self, supply: ReadPart, work: _Work, number: int) -> ValueLost | None:
        sizes = {number: self.inventory.sizes[number]}
        errors = supply_objects(
            self.objects, sizes, work.records, supply, progress=lambda *_: self._job.step()
        )
        return errors.get(number)

    def _replace_wrong_bytes(self, work: _Work, number: int) -> bool:
        """Overwrites an object that contradicts its keys' digests, if a source has one that matches them."""

        def copy(source: Objects, number: int, part: int, size: int) -> bytes:
            data = source.read_part(number, part, size)
            self.objects.replace_part(number, part, data)
            return data

        matching = (each for each in work.sources if not self._read_with(each.read_part, work, number))
        return any(not self._read_with(partial(copy, each), work, number) for each in matching)

    def _apply_table(self, work: _Work) -> list[int]:
        """Notes which states need each damaged object. This runs on the event loop, since the inventory may
        be stale by now. Returns the repaired objects that the cluster has deleted meanwhile.

        For example, object 7 is damaged, and a key has referred to it since index 100. Then every state from
        100 on needs it. If it goes out of use at 200, only those up to 199 do, and later ones can be
        restored. The damage is dropped when the object has left the inventory, and no backup has such a
        state."""
        machine, own = self._member.machine, work.outcome.catalogue

        def is_deleted(number: int) -> bool:
            stored = machine.objects.get(number)
            is_garbage = (stored is None or stored.state == "condemned") and number not in self._states
            return is_garbage and work.settings.is_primary  # A copy may keep it for longer.

        if not work.values:
            work.damage.pop(VALUES_UNVERIFIED.number, None)
        for number in work.damage.keys() - {VALUES_UNVERIFIED.number}:
            each = work.damage[number]
            is_new = not each.first
            if (stored := machine.objects.get(number)) is None:
                first, last = self._states.get(number, (NO_END, 0)) if is_new else each.extent
                last = min(last, machine.applied_index - 1)
            elif stored.live:
                first, last = stored.first_index, NO_END
            else:
                unused_from = stored.retired_index or machine.applied_index
                first, last = stored.first_index, min(each.last, unused_from - 1)
            is_needed = number in self.inventory.sizes or own.has_state(Extent(first, last))
            if is_needed and not (is_new and is_deleted(number)):
                work.damage[number] = replace(each, first=first, last=last)
            else:
                del work.damage[number]
        deleted = list(filter(is_deleted, work.outcome.repaired))
        work.outcome.repaired = [number for number in work.outcome.repaired if number not in deleted]
        return deleted

    def _complete(self, work: _Work) -> None:
        """Continues with the backups, once the values are done."""
        outcome, due = work.outcome, work.due
        if due.numbers:
            self.backups.verify_due(set(due.numbers))
            outcome.catalogue = self.backups.snapshots.catalogue()
        if work.settings.compared is not None:
            self._copy_backups(work, work.settings.compared)
        if outcome.catalogue.is_behind:
            with unless_full():
                self._refill(work)
        self._repair_backups(work)
        if due.until_ms != outcome.catalogue.scrubbed_ms and work.settings.interval_ms:
            self.store.record_finding(
                self._cluster, "scrubbed", lambda known: replace(known, scrubbed_ms=due.until_ms)
            )
            outcome.catalogue = replace(outcome.catalogue, scrubbed_ms=due.until_ms)
        for number in outcome.repaired:
            log.warning("object_repaired object=%016x", number)
            self.invalidate_listing()
        outcome.has_read_due = bool(due.numbers)
        outcome.has_more |= due.has_more

    def _record_values(self, work: _Work, deleted: Iterable[int]) -> None:
        self.remove(deleted)  # The repair may have recreated a part after its deletion.
        own, compared = work.outcome.catalogue, work.settings.compared
        before = {each.number: each for each in own.damaged_values}
        # Either store may have snapshots that the other lacks, such as one that is pinned only in a mirror.
        stores = [(self._tables_of(self.store), own)]
        if compared is not None:
            stores.insert(0, (self._tables_of(compared.origin.store), compared.origin.catalogue))
        snapshots = {upload.index for _, catalogue in stores for upload in catalogue.intact}
        unsearched = snapshots - self._searched
        for number, each in work.damage.items():
            known = before.get(number)
            # The object table does not record when the last key stopped referring to the object, so the
            # snapshots are searched for that index. One that is uploaded or repaired later may lower it.
            is_new = known is None or known.last == NO_END
            if each.last != NO_END and (is_new or any(each.first <= at <= each.last for at in unsearched)):
                for tables, catalogue in stores:
                    each = replace(each, last=tables.last_use(number, each.extent, catalogue))
                work.damage[number] = each
            if each.is_lost and not (known and known.is_lost) and work.settings.is_primary:
                log.error("object_lost error=%s", self.describe(each))
        self._damaged, self._searched = work.damage.keys(), snapshots
        if work.damage != before:
            backups = (each for each in own.damage if each.kind != "value")
            work.outcome.catalogue = self._record((*work.damage.values(), *backups))

    def _record(self, findings: Iterable[Damage]) -> Catalogue:
        self.store.record_finding(self._cluster, "damage", partial(with_findings, findings=tuple(findings)))
        return self.backups.snapshots.catalogue()

    def describe(self, damage: Damage) -> str:
        """Says what is wrong with a value object."""
        return str(self.objects.lost(damage.number, damage.piece, "damaged", damage.problem))

    def _copy_backups(self, work: _Work, compared: Comparison) -> None:
        """Copies the origin's log, its snapshots and their pins. The oldest snapshot comes first, so that
        they share chunks as in the origin. One that is damaged there needs a further source."""
        origin, copy = compared.origin, compared.copy
        if self._is_fork_due:
            copy_fork(origin.store, self.store, self._cluster)
            self._is_fork_due = False
        uploads = origin.catalogue.snapshots if len(work.backup_sources()) > 1 else origin.catalogue.intact
        present = {each.snapshot for each in work.outcome.catalogue.snapshots} | self._uncopied
        lacking = [Damage("snapshot", each.snapshot) for each in uploads if each.snapshot not in present]
        logs = [(each.newest and each.newest.version, each.catalogue) for each in (origin, copy)]
        if logs != self._extended:
            lacking.insert(0, Damage("log", "end", first=copy.log_end + 1))
        self._supply(work, lacking)
        self._extended = logs
        if lacking:
            work.outcome.catalogue = self.backups.snapshots.catalogue()
        intact = {each.snapshot: each for each in work.outcome.catalogue.intact}
        for upload in uploads:
            if upload.snapshot in intact:
                self.backups.copy_pin(upload, intact[upload.snapshot])
            elif upload.snapshot not in present and not upload.damage:
                with suppress(SnapshotMissing):  # This records the damage in the origin, for its repair.
                    PublishedSnapshots(origin.store, self._cluster).verify(upload.snapshot)
            elif upload.snapshot not in present:
                self._uncopied.add(upload.snapshot)

    def _refill(self, work: _Work) -> None:
        """Copies backups back from other stores after this store's catalogue was lost and rebuilt. Only the
        other stores' catalogues still list the backups that were lost with it. A pin that another store had
        copied from this one is restored too.
        """
        snapshots, sources = self.backups.snapshots, work.backup_sources()
        is_uploading = any(each.state == "uploading" for each in snapshots.catalogue().uploads)
        if is_uploading or (work.sources and not sources):  # A copy would abort that upload.
            return
        for source in sources:
            forgotten = self.backups.note_forgotten(source.catalogue(self._cluster))
            uploads = {each.snapshot: each for each in forgotten}
            lacking = uploads.keys() - {each.snapshot for each in snapshots.catalogue().snapshots}
            self._supply(work, (Damage("snapshot", name) for name in sorted(lacking)))
            for own in snapshots.catalogue().snapshots:
                if own.pin is Pin.NEVER and (other := uploads.get(own.snapshot)) and other.pin is Pin.COPIED:
                    snapshots.pin(own.snapshot, other.pinned)
        work.outcome.catalogue = snapshots.change(lambda known: replace(known, is_behind=False))

    def _repair_backups(self, work: _Work) -> None:
        before = work.outcome.catalogue
        due = self._retries(work, (each for each in before.damage if each.kind != "value"))
        if not (attempted := self._supply(work, due)):
            return
        after, now_ms = self.backups.snapshots.catalogue(), self.store.now_ms()
        postponed = [each.postponed(now_ms, work.settings.interval_ms) for each in attempted]
        work.outcome.catalogue = after = self._record((*after.damage, *postponed))
        if after.losses != before.losses or not all(each.found_ms for each in attempted):
            found = ", ".join(before.losses)
            log.warning("backup_damaged store=%s found=%s left=%d", self.store.url, found, len(after.losses))

    def remove(self, numbers: Iterable[int]) -> None:
        """Deletes these objects from the store. Blocks."""
        for number in numbers:
            self._job.step()
            with suppress(ObjectUnreadable):  # The next listing finds it again.
                self.objects.remove_parts((number, part) for part in self.parts[number])
            del self.parts[number]


class _OptionalSource(Objects):
    """A source that may be down. After one failure it is left out, so that no other object waits for it."""

    _is_down = False

    def read(self, number: int, offset: int, length: int) -> bytes:
        if not self._is_down:
            with suppress(StoreUnavailable):
                return super().read(number, offset, length)
            self._is_down = True
        raise self.lost(number, 0, "missing", "is unreachable")
