"""Verifies snapshots, and loads them into a state machine. Every function blocks.

A chunk's hash is checked before it is decompressed, and the snapshot's hash at the end.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache
from operator import lt

from raftkv.errors import SnapshotDamaged, SnapshotMissing
from raftkv.kv.history import format_6
from raftkv.kv.history.changes import is_gone
from raftkv.kv.image import Layout, Page, Section
from raftkv.kv.machine import Machine
from raftkv.kv.record import Key, Record
from raftkv.storage.snapshot.codec import (
    Chunk,
    Manifest,
    check_chunk,
    decode_pages,
    decompress,
    manifest_name,
)
from raftkv.storage.snapshot.store import Reader, damaged

ChunkProgress = Callable[[int, int], None]  # how many chunks were read, and how many there are


def load_machine(store: Reader, snapshot: str, progress: ChunkProgress = lambda done, total: None) -> Machine:
    """Returns the machine as it was at the snapshot's index. Raises SnapshotMissing, SnapshotDamaged."""
    manifest = store.manifest(snapshot)
    try:
        machine = Machine.load(manifest.state, read_pages(store, manifest, progress), manifest.layout)
    except ValueError as error:
        raise damaged(store, manifest_name(snapshot), error) from error
    _check_counts(store, manifest, keys=machine.keys, outcomes=machine.idempotency.records)
    return machine


def verify(store: Reader, snapshot: str, progress: ChunkProgress = lambda done, total: None) -> Manifest:
    """Reads everything, one chunk at a time, and checks the hashes, the order of the records and their
    number. Raises SnapshotMissing, SnapshotDamaged."""
    manifest = store.manifest(snapshot)
    counts = dict.fromkeys(Section, 0)
    previous: Page | None = None
    for page in read_pages(store, manifest, progress):
        counts[page.section] += len(page)
        if not _is_in_order(page, previous):
            reason = f"records of section {page.section.name} out of order"
            raise damaged(store, manifest_name(snapshot), reason)
        previous = page
    outcomes = counts[Section.PLAIN] + counts[Section.OUTCOMES]
    _check_counts(store, manifest, keys=counts[Section.ITEMS], outcomes=outcomes)
    return manifest


def _is_in_order(page: Page, previous: Page | None) -> bool:
    """Whether the page's keys ascend, and come after the previous page. The order is by section and key."""
    follows = previous is None or (previous.section, previous.keys[-1]) < (page.section, page.keys[0])
    return follows and all(map(lt, page.keys, page.keys[1:]))


def _check_counts(store: Reader, manifest: Manifest, *, keys: int, outcomes: int) -> None:
    counted = keys, outcomes
    if counted != (manifest.keys, manifest.idempotency_records):
        reason = f"its record counts differ from those of its chunks: {counted}"
        raise damaged(store, manifest_name(manifest.id), reason)


def check(store: Reader, manifest: Manifest) -> None:
    """Checks only the hashes. That mostly releases the GIL, so a busy node can do it. Raises
    SnapshotDamaged, SnapshotMissing."""
    for _ in read_raw(store, manifest):
        pass


def stored_chunk(store: Reader, snapshot: str, number: int) -> tuple[Chunk, bytes]:
    """Returns one chunk as it is stored, verified. Raises SnapshotMissing, SnapshotDamaged."""
    manifest = store.manifest(snapshot)
    if not 0 <= number < len(manifest.chunks):
        raise SnapshotMissing(f"snapshot {snapshot} has {len(manifest.chunks)} chunks: none is {number}")
    chunk = manifest.chunks[number]
    try:
        data = store.read_chunk(snapshot, number)
        check_chunk(chunk, data)
    except SnapshotMissing as error:
        store.manifest(snapshot)  # raises SnapshotMissing if it was deleted meanwhile, which is not damage
        raise damaged(store, chunk.name, f"chunk {number} is gone") from error
    except SnapshotDamaged as error:
        raise damaged(store, chunk.name, error) from error
    except OSError as error:
        raise damaged(store, chunk.name, f"it can't be read: {error.strerror}") from error
    return chunk, data


def read_section(store: Reader, manifest: Manifest, section: Section) -> list[Page]:
    """Returns the pages of one section. It skips the items, which come first, and searches past the later
    sections, because the history may be just as large. Raises SnapshotDamaged."""

    @lru_cache(maxsize=1)
    def pages_of(number: int) -> list[Page]:
        chunk = manifest.chunks[number]
        try:
            return list(decode_pages(decompress(chunk, store.read_chunk(manifest.id, number))))
        except (SnapshotMissing, ValueError) as error:
            raise damaged(store, chunk.name, error) from error

    def begins_later(number: int) -> bool:
        with suppress(SnapshotDamaged):  # That matters only if the chunk turns out to be needed.
            return any(page.section > section for page in pages_of(number)[:1])
        return False

    end = len(manifest.chunks)
    if end and begins_later(end - 1):
        end = bisect_left(range(end - 1), True, key=begins_later)
    decoded: list[Page] = []
    for pages in map(pages_of, reversed(range(end))):
        decoded[:0] = [page for page in pages if page.section == section]
        if pages and pages[0].section < section:
            break
    return decoded


def select_items(store: Reader, manifest: Manifest, is_wanted: Callable[[Record], bool]) -> dict[Key, Record]:
    """Returns some of the items, without keeping the others in memory. Raises SnapshotDamaged."""
    selected: dict[Key, Record] = {}
    for page in read_pages(store, manifest):
        if page.section == Section.ITEMS:
            items = zip(page.keys, page.records, strict=True)
            selected.update((key, record) for key, record in items if record and is_wanted(record))
        elif page.section == Section.HISTORY and manifest.layout is Layout.SHARED:
            # The record of a recently written item is only here, as the result of its key's last change.
            for _, _, _, key, _, new in format_6.decode(page.keys, page.records):
                selected.pop(key, None)
                if not is_gone(new) and is_wanted(new):
                    selected[key] = new
    return selected


def read_pages(
    store: Reader, manifest: Manifest, progress: ChunkProgress = lambda done, total: None
) -> Iterator[Page]:
    """Yields the pages in order, and verifies each chunk. Raises SnapshotDamaged. The hash of the whole
    snapshot is checked at the end, so don't use the pages before that."""
    for number, (chunk, raw) in enumerate(read_raw(store, manifest), 1):
        try:
            yield from decode_pages(raw)
        except ValueError as error:
            raise damaged(store, chunk.name, error) from error
        progress(number, len(manifest.chunks))


def read_raw(store: Reader, manifest: Manifest) -> Iterator[tuple[Chunk, bytes]]:
    """Like `read_pages`, but the pages are not decoded."""
    digest = hashlib.sha256()
    for number, chunk in enumerate(manifest.chunks):
        try:
            raw = decompress(chunk, store.read_chunk(manifest.id, number))
        except SnapshotMissing as error:
            raise damaged(store, chunk.name, f"chunk {number} is gone") from error
        except SnapshotDamaged as error:
            raise damaged(store, chunk.name, error) from error
        digest.update(raw)
        yield chunk, raw
    if digest.hexdigest() != manifest.sha256:
        raise damaged(store, manifest_name(manifest.id), "the combined chunks don't match its sha256")
