"""Copies and verifies the values of a state outside of a running node: for restores, drills and downloads.

A state has only references, so a backup is complete only together with its objects. Clusters share no
objects, because each deletes its own garbage. A restore therefore copies them to the new cluster's names.
Their numbers stay the same, and so does every record.

An object's CRCs prove only that it is what somebody wrote under its number. The SHA-256 in a key's reference
proves that it is that key's value.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Container, Generator, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from itertools import chain, islice
from operator import attrgetter
from typing import Final

from raftkv.backup.buckets.timeouts import ObjectErrors
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.replay import StepProgress
from raftkv.backup.tiered.objects import PART_BYTES, Objects, parts_in
from raftkv.errors import SnapshotDamaged, SnapshotMissing, ValueLost
from raftkv.kv import record
from raftkv.kv.image import PAGE_RECORDS
from raftkv.kv.machine import Machine
from raftkv.kv.record import Key, Record
from raftkv.model import Reference

THREADS: Final = 4  # enough to overlap reading, checksums and writing
PARTS_PER_THREAD: Final = 4  # They stay in memory until it is their turn to be hashed.
EXAMPLES_MAX: Final = 5  # keys that a message about lost values names

Lost = dict[int, ValueLost]  # by object number, what is wrong with it
ReadPart = Callable[[int, int, int], bytes]  # like `Objects.read_part`: object number, part, object size


def live_objects(machine: Machine) -> dict[int, int]:
    """Returns the size of every object that the keys or the history may refer to, by number."""
    return {each.number: each.size for each in machine.objects.scan() if each.state == "live"}


def has_any_of(store: BackupStore, cluster: str) -> bool:
    """Whether the store has backups or values of the cluster. Values count because a store that is being
    filled from another gets them before any backup. Blocks."""
    return store.has_backups(cluster) or bool(Objects(store.guarded, cluster).list_parts())


def supply_part(
    target: Objects, sources: Sequence[Objects], number: int, part: int, size: int
) -> tuple[bytes, str]:
    """Reads one part of an object of `size` bytes from `target`. If that fails, copies the part there from
    the first source that has it intact. Returns the part, and why it had to be copied, or "". Raises
    ValueLost.
    """
    try:
        return target.read_part(number, part, size), ""
    except ValueLost as defect:
        for source in sources:
            with suppress(ValueLost):
                data = source.read_part(number, part, size)
                target.replace_part(number, part, data)
                return data, defect.reason
        raise


def supply_objects(
    objects: Objects,
    sizes: Mapping[int, int],
    records: Mapping[int, Iterable[Record]],
    supply: ReadPart,
    threads: int = 1,
    progress: Callable[[int, int], None] = lambda *_: None,
) -> Lost:
    """The loop that copies, repairs and verifies values, for the leader's repairs and for a restore alike. It
    calls `supply` for each part of the objects in `sizes`, and checks the bytes against the digests in
    `records`.

    Returns the first error of each object. A part that is lost doesn't hold up the others."""

    def attempt(place: tuple[int, int]) -> bytes | ValueLost:
        try:
            return supply(*place, sizes[place[0]])
        except ValueLost as error:
            return error

    places = ((number, part) for number, size in sizes.items() for part in range(parts_in(size)))
    errors: dict[int, ValueLost] = {}
    done, total = 0, sum(sizes.values())
    digests = Digests(())  # It checks one object at a time, since the parts arrive in order.
    with ThreadPoolExecutor(threads) as pool:
        while batch := list(islice(places, threads * PARTS_PER_THREAD)):
            results = pool.map(attempt, batch) if threads > 1 else map(attempt, batch)
            for (number, part), data in zip(batch, results, strict=True):
                if part == 0:
                    digests = Digests(records.get(number, ()))
                if isinstance(data, ValueLost):
                    errors.setdefault(number, data)
                else:
                    digests.update(data)
                if part == parts_in(sizes[number]) - 1 and not digests.match:
                    errors.setdefault(number, objects.mismatch(number))
                done += min(PART_BYTES, sizes[number] - part * PART_BYTES)
            progress(done, total)
    return errors


def copy_values(
    machine: Machine,
    source: Objects,
    target: Objects,
    progress: StepProgress,
    sizes: dict[int, int] | None = None,
    threads: int = THREADS,
) -> Lost:
    """Copies the parts that `target` lacks. A damaged part is copied as it is, since most of its values may
    still be readable. `sizes` is as for `verify_values`. Raises StoreUnavailable."""

    def copy(number: int, part: int, size: int) -> bytes:
        name = target.part_name(number, part)
        try:
            data, _ = supply_part(target, [source], number, part, size)
            return data
        except ValueLost:
            with suppress(SnapshotMissing, SnapshotDamaged):
                damaged = ObjectErrors.of(source.bucket).read(source.part_name(number, part))
                target.bucket.write([(name, damaged)])
        return source.read_part(number, part, size)  # This raises the source's error, not the target's.

    return _supply_state(machine, source, copy, partial(progress, "copying the values"), threads, sizes)


def verify_values(
    machine: Machine,
    source: Objects,
    progress: StepProgress = lambda *_: None,
    threads: int = THREADS,
    sizes: dict[int, int] | None = None,
) -> Lost:
    """Reads every object of the state, or only those in `sizes`. Raises StoreUnavailable."""
    return _supply_state(
        machine, source, source.read_part, partial(progress, "reading the values"), threads, sizes
    )


def _supply_state(
    machine: Machine,
    source: Objects,
    supply: ReadPart,
    progress: Callable[[int, int], None],
    threads: int,
    sizes: dict[int, int] | None,
) -> Lost:
    sizes = live_objects(machine) if sizes is None else sizes
    records: dict[int, list[Record]] = {}
    for number, _, found in chain.from_iterable(referring(machine, sizes)):
        records.setdefault(number, []).append(found)
    return supply_objects(source, sizes, records, supply, threads, progress)


def lost_keys(machine: Machine, source: Objects, lost: Lost) -> Iterator[Key]:
    """Yields the keys in the `lost` objects whose values cannot be read."""
    for _, key, found in chain.from_iterable(referring(machine, lost)):
        reference = record.reference(found)
        assert reference is not None
        try:
            for _ in read_pieces(source, reference):
                pass
        except ValueLost:
            yield key


def describe_lost(machine: Machine, source: Objects, lost: Lost) -> str:
    """Names the first lost objects and keys."""
    keys = list(islice(lost_keys(machine, source, lost), EXAMPLES_MAX + 1))
    names = ", ".join(repr(key.decode(errors="backslashreplace")) for key in keys[:EXAMPLES_MAX])
    more = " and more" if len(keys) > EXAMPLES_MAX else ""
    affected = f"Affected keys: {names}{more}" if keys else "No current value is affected"
    count = (
        f"{len(lost)} objects containing offloaded values are lost, starting with this one: "
        if len(lost) > 1
        else ""
    )
    return f"{count}{lost[min(lost)]}. {affected}"


def read_pieces(source: Objects, reference: Reference) -> Iterator[bytes]:
    """Yields a value in pieces of at most PART_BYTES. Its digest is verified before the last piece, so wrong
    bytes never look complete. Raises ValueLost or StoreUnavailable."""
    number, offset, end = reference.object, reference.offset, reference.offset + reference.length
    if reference.length <= PART_BYTES:
        yield from source.read_values([reference])
        return
    digest = hashlib.sha256()
    for start in range(offset, end, PART_BYTES):
        piece = source.read(number, start, min(PART_BYTES, end - start))
        digest.update(piece)
        if start + PART_BYTES >= end and digest.digest() != reference.digest:
            raise source.mismatch(number)
        yield piece


class Digests:
    """Takes an object's content from its start, and checks the values that `records` refer to."""

    def __init__(self, records: Iterable[Record]) -> None:
        references = set(filter(None, map(record.reference, records)))
        self._pending = deque(sorted(references, key=attrgetter("offset")))  # Values never overlap.
        self._hash = hashlib.sha256()  # It covers the first pending value, as far as that was seen.
        self._position = 0
        self.match = True

    def update(self, data: bytes) -> None:
        view, start = memoryview(data), self._position
        self._position += len(data)
        while self._pending and self._pending[0].offset < self._position:
            value = self._pending[0]
            end = value.offset + value.length
            self._hash.update(view[max(0, value.offset - start) : end - start])
            if end > self._position:
                return
            self.match &= self._hash.digest() == value.digest
            self._hash = hashlib.sha256()
            self._pending.popleft()


def referring(
    machine: Machine, numbers: Container[int]
) -> Generator[list[tuple[int, Key, Record]], None, None]:
    """Yields `(object number, key, record)` for the keys that refer to these objects. It searches all keys,
    a page at a time, so that the event loop can run in between."""
    with closing(machine.view(b"", None)) as view:
        while (page := view.read(PAGE_RECORDS))[0]:
            yield [
                (number, key, found)
                for key, found in zip(*page, strict=True)
                if record.is_reference(found) and (number := record.reference_fields(found)[0]) in numbers
            ]
