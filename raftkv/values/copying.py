"""Copies and verifies the values of a state outside of a running node: for restores, drills and downloads.

A state has only references, so a backup is complete only together with its objects. Clusters share no
objects, because each deletes its own garbage. A restore therefore copies them to the new cluster's names.
Their numbers stay the same, and so does every record.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import islice
from typing import Final

from raftkv.backup.recovery import Progress
from raftkv.errors import SnapshotDamaged, SnapshotMissing, ValueLost
from raftkv.kv import record
from raftkv.kv.image import PAGE_RECORDS
from raftkv.kv.machine import Machine
from raftkv.kv.record import Key
from raftkv.model import Reference
from raftkv.values.objects import PART_BYTES, Objects, parts_in

THREADS: Final = 4  # enough to overlap reading, checksums and writing
PARTS_AT_ONCE: Final = 64
EXAMPLES_MAX: Final = 5

Lost = dict[int, str]  # by object number, what is wrong with it


def live_objects(machine: Machine) -> dict[int, int]:
    """Returns the size of every object that the keys or the history may refer to, by number."""
    return {each.number: each.size for each in machine.objects.scan() if each.state == "live"}


def copy_part(source: Objects, target: Objects, number: int, part: int, size: int) -> None:
    """Verifies and copies one part of an object of `size` bytes. Raises ValueLost."""
    target.write_part(number, part, source.read_part(number, part, size))


def copy_values(machine: Machine, source: Objects, target: Objects, progress: Progress) -> Lost:
    """Copies the parts that `target` lacks. A damaged part is copied as it is, since most of its values may
    still be readable. Raises StoreUnavailable."""
    present = set(target.bucket.names(target.prefix))

    def copy(number: int, part: int, size: int) -> None:
        name = target.part_name(number, part)
        if name in present:
            with suppress(ValueLost):
                target.read_part(number, part, size)
                return
        try:
            copy_part(source, target, number, part, size)
        except ValueLost:
            with suppress(SnapshotMissing, SnapshotDamaged):
                target.bucket.write([(name, source.bucket.read(source.part_name(number, part)))])
            raise

    return _each_part(live_objects(machine), copy, "copying the values", progress, THREADS)


def verify_values(
    machine: Machine, source: Objects, progress: Progress = lambda *_: None, threads: int = THREADS
) -> Lost:
    """Reads every object of the state. Raises StoreUnavailable."""
    return _each_part(live_objects(machine), source.read_part, "reading the values", progress, threads)


def _each_part(
    sizes: Mapping[int, int],
    work: Callable[[int, int, int], object],
    step: str,
    progress: Progress,
    threads: int,
) -> Lost:
    lost: Lost = {}

    def attempt(place: tuple[int, int]) -> int:
        number, part = place
        try:
            work(number, part, sizes[number])
        except ValueLost as error:
            lost.setdefault(number, str(error))
        return min(PART_BYTES, sizes[number] - part * PART_BYTES)

    places = ((number, part) for number, size in sizes.items() for part in range(parts_in(size)))
    done, total = 0, sum(sizes.values())
    with ThreadPoolExecutor(threads) as pool:
        while batch := list(islice(places, PARTS_AT_ONCE)):
            done += sum(pool.map(attempt, batch))
            progress(step, done, total)
    return lost


def lost_keys(machine: Machine, source: Objects, lost: Lost) -> Iterator[Key]:
    """Yields the keys in the `lost` objects whose values cannot be read."""
    for key, reference in _references(machine):
        if reference.object in lost:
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
    count = f"{len(lost)} objects of values are lost, starting with this one: " if len(lost) > 1 else ""
    return f"{count}{lost[min(lost)]}. {affected}"


def read_pieces(source: Objects, reference: Reference) -> Iterator[bytes]:
    """Yields a value in verified pieces of at most PART_BYTES. Raises ValueLost or StoreUnavailable."""
    number, offset, end = reference.object, reference.offset, reference.offset + reference.length
    if reference.length <= PART_BYTES:
        yield source.read_value(number, offset, reference.length, reference.digest)
        return
    for start in range(offset, end, PART_BYTES):
        yield source.read(number, start, min(PART_BYTES, end - start))


def _references(machine: Machine) -> Iterator[tuple[Key, Reference]]:
    with closing(machine.view(b"", None)) as view:
        while (page := view.read(PAGE_RECORDS))[0]:
            for key, found in zip(*page, strict=True):
                if (reference := record.reference(found)) is not None:
                    yield key, reference
