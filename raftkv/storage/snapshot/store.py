"""Writes snapshots, and defines the interfaces that local snapshots and backups share.

    Image ──pages──> SnapshotWriter ──chunks, then the manifest──> Publication

A `Destination` begins a publication, and a `Reader` reads the finished snapshot back. The writer regroups the
records into pages and chunks by the rules of `codec.py`. So the result depends only on the state, and not on
how many records the caller has read at a time. The writer holds one chunk in memory.

Writing and reading block, so do them on an executor thread.
"""

from __future__ import annotations

import contextlib
import hashlib
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from operator import add
from typing import NamedTuple, Protocol

from msgspec import UNSET
from msgspec.structs import replace

from raftkv.errors import SnapshotDamaged
from raftkv.kv.history.format_6 import Sharing
from raftkv.kv.image import Image, Layout, Page, Section
from raftkv.kv.machine import Machine
from raftkv.model import Membership
from raftkv.storage.snapshot.codec import (
    CHUNK_AVERAGES_MAX,
    CHUNK_RAW_BYTES,
    CUTTING,
    FORMAT_WITH_REPEATED_RECORDS,
    FORMAT_WITH_SHARED_RECORDS,
    PAGE_BYTES,
    PAGE_RECORDS,
    SECTION_FORMATS,
    Chunk,
    Manifest,
    chunk_ends,
    chunk_name,
    compress,
    encode_page,
    snapshot_id,
)

_ID_COLLISIONS_MAX = 1_000  # more snapshots of one index within a second mean a stopped clock, or a bug


class HistoryDisagrees(Exception):
    """The snapshot was not committed, because it would have lost records.

    With `Layout.SHARED`, the items leave out the records that the history has too, and here the history
    lacked some. Only a bug leads to such a state, but `Layout.REPEATED`, which stores those records in both
    sections, can still hold it.
    """


class Publication(Protocol):
    """A snapshot that is being written. Readers don't see it before `commit`."""

    def write_chunk(self, number: int, data: bytes) -> None:
        """Returns once the chunk is durable. Each number may be written only once."""

    def commit(self, manifest: Manifest) -> None:
        """Makes the snapshot visible, atomically and durably. If it raises, call `abort`."""

    def abort(self) -> None:
        """Removes what was written, unless `commit` has succeeded. Idempotent."""


class Destination(Protocol):
    """Where a `SnapshotWriter` writes."""

    def time_ms(self) -> int:
        """Returns the Unix time for a new snapshot's id."""

    def begin(self, snapshot: str) -> Publication:
        """Begins a snapshot with this id. Raises FileExistsError if there is one."""


class Reader(Protocol):
    """A source of complete snapshots: a node's directory, or the backup store."""

    @property
    def advice(self) -> str:
        """What to do about a snapshot that can't be read."""

    def manifest(self, snapshot: str) -> Manifest:
        """Raises SnapshotMissing, SnapshotDamaged."""

    def read_chunk(self, snapshot: str, number: int, offset: int = 0, size: int | None = None) -> bytes:
        """Returns the stored bytes, unverified. A `size` of None reads to the end. Raises SnapshotMissing if
        there is no such snapshot or chunk."""

    def location(self, name: str) -> str:
        """Describes where the file is, for error messages."""


def write_snapshot(
    store: Destination,
    machine: Machine,
    term: int,
    membership: Membership,
    progress: Callable[[int, int], None] = lambda done, total: None,
) -> Manifest:
    """Writes a snapshot of a machine that no other thread is using. `progress` counts records."""
    return _write(store, machine, term, membership, Layout.SHARED, progress)


def _write(
    store: Destination,
    machine: Machine,
    term: int,
    membership: Membership,
    layout: Layout,
    progress: Callable[[int, int], None] = lambda done, total: None,
) -> Manifest:
    """Falls back from `layout` to `Layout.REPEATED`, which never raises HistoryDisagrees."""
    with contextlib.closing(machine.image(layout)) as image:
        index, records = machine.applied_index, 0
        writer = SnapshotWriter(
            store, cluster=membership.cluster, index=index, term=term, membership=membership, image=image
        )
        try:
            while page := image.next_page():
                writer.write(page)
                records += len(page)
                progress(records, image.records_total)
            return writer.commit()
        except HistoryDisagrees:
            writer.abort()
            return _write(store, machine, term, membership, Layout.REPEATED, progress)
        except BaseException:
            writer.abort()
            raise


def manifest_like(other: Manifest, machine: Machine) -> Manifest:
    """Returns the manifest that the machine would have in the cluster of `other`, to compare their hashes.
    Writes nothing."""
    return _write(_NullStore(), machine, other.term, other.membership, other.layout)


class _NullStore:
    """A snapshot store that discards the data, for computing only the manifest."""

    def time_ms(self) -> int:
        return 0

    def begin(self, snapshot: str) -> _NullStore:
        return self

    def write_chunk(self, number: int, data: bytes) -> None: ...

    def commit(self, manifest: Manifest) -> None: ...

    def abort(self) -> None: ...


class _Begun(NamedTuple):
    """A publication, and the id under which the store has accepted it."""

    publication: Publication
    id: str
    time_ms: int  # the Unix time in that id


class SnapshotWriter:
    """Writes one snapshot from an image's pages. Only the constructor may run on the event loop. It has no
    lock, so its calls must not overlap. After any exception, call `abort`."""

    def __init__(
        self, store: Destination, *, cluster: str, index: int, term: int, membership: Membership, image: Image
    ) -> None:
        assert image.state.index == index, f"the image is of index {image.state.index}, not {index}"
        self.written_bytes = 0  # any thread may read this
        self._store = store
        self._cluster = cluster
        self._term = term
        self._membership = membership
        self._state = image.state
        self._sharing = image.sharing
        self._begun: _Begun | None = None  # set at the first write, because the constructor must not block
        self._chunker = _Chunker()

        # What the manifest will say.
        self._chunks: list[Chunk] = []  # those that are durable
        self._counts = dict.fromkeys(Section, 0)  # The number of records in each section.
        self._digest = hashlib.sha256()  # It covers the raw bytes of `_chunks`.

    def write(self, page: Page) -> None:
        """Adds the image's next page, and writes any chunk that is full."""
        self._counts[page.section] += len(page)
        for raw in self._chunker.add(page):
            self._write_chunk(raw)

    def commit(self) -> Manifest:
        """Writes the rest and the manifest. The snapshot is then durable and visible."""
        for raw in self._chunker.end_chunk():
            self._write_chunk(raw)
        begun = self._ensure_begun()
        manifest = self._manifest(begun)
        if self._sharing is not None:
            needed = [first for section, first in SECTION_FORMATS.items() if self._counts[section]]
            manifest = _with_sharing(manifest, self._sharing, max(needed, default=FORMAT_WITH_SHARED_RECORDS))
        begun.publication.commit(manifest)
        return manifest

    def abort(self) -> None:
        """Removes what was written, and frees what was not. Idempotent."""
        self._chunker = _Chunker()
        if self._begun is not None:
            self._begun.publication.abort()

    def _write_chunk(self, raw: bytes) -> None:
        begun = self._ensure_begun()
        self._digest.update(raw)
        data = compress(raw)
        number = len(self._chunks)
        digest = hashlib.sha256(data).hexdigest()
        begun.publication.write_chunk(number, data)
        self.written_bytes += len(data)
        self._chunks.append(Chunk(chunk_name(begun.id, number), len(data), len(raw), digest))

    def _ensure_begun(self) -> _Begun:
        if self._begun is None:
            self._begun = self._begin()
        return self._begun

    def _begin(self) -> _Begun:
        """Chooses the snapshot's id. If it is taken, tries that of the next millisecond."""
        first_ms = self._store.time_ms()
        for time_ms in range(first_ms, first_ms + _ID_COLLISIONS_MAX):
            snapshot = snapshot_id(
                index=self._state.index,
                term=self._term,
                revision=self._state.revision,
                time_ms=time_ms,
                cluster=self._cluster,
            )
            with contextlib.suppress(FileExistsError):
                return _Begun(self._store.begin(snapshot), snapshot, time_ms)
        raise FileExistsError(f"there are {_ID_COLLISIONS_MAX} snapshots of this state and time: {snapshot}")

    def _manifest(self, begun: _Begun) -> Manifest:
        counts = self._counts
        return Manifest(
            id=begun.id,
            cluster=self._cluster,
            index=self._state.index,
            term=self._term,
            revision=self._state.revision,
            time_ms=begun.time_ms,
            log_time_ms=self._state.log_time_ms,
            sequence=self._state.sequence,
            membership=self._membership,
            keys=counts[Section.ITEMS],
            data_bytes=self._chunker.item_bytes,
            idempotency_records=counts[Section.PLAIN] + counts[Section.OUTCOMES],  # the stored responses
            bytes=sum(chunk.bytes for chunk in self._chunks),
            raw_bytes=sum(chunk.raw_bytes for chunk in self._chunks),
            sha256=self._digest.hexdigest(),
            chunks=tuple(self._chunks),
            format=FORMAT_WITH_REPEATED_RECORDS,
            state_hash=self._state.hash.hex(),
            cutting=CUTTING,
            epochs=self._state.epochs or UNSET,
        )


class _Chunker:
    """Regroups records into the pages and chunks of `codec.py`. Each chunk begins a new page, so that equal
    records give equal chunks. Its methods yield the raw bytes of each chunk that they complete."""

    def __init__(self) -> None:
        self.item_bytes = 0  # The size of the keys and records in the closed pages of items.

        # The page that is being filled.
        self._section = Section.ITEMS
        self._keys: list[bytes] = []
        self._records: list[bytes] = []
        self._page_bytes = 0

        # The encoded pages of the chunk that is being filled.
        self._pages: list[bytes] = []
        self._pages_bytes = 0

    def add(self, page: Page) -> Iterator[bytes]:
        if page.section is not self._section:
            self._close_page()
            self._section = page.section
        begin = 0
        for end in chunk_ends(page, CHUNK_RAW_BYTES):
            yield from self._fill_pages(page.keys[begin:end], page.records[begin:end])
            yield from self.end_chunk()
            begin = end
        yield from self._fill_pages(page.keys[begin:], page.records[begin:])

    def end_chunk(self) -> Iterator[bytes]:
        """Yields nothing if the chunk is empty."""
        self._close_page()
        if self._pages:
            raw = b"".join(self._pages)
            self._pages, self._pages_bytes = [], 0
            yield raw

    def _fill_pages(self, keys: Sequence[bytes], records: Sequence[bytes]) -> Iterator[bytes]:
        """Adds records to the open page. It is closed when it reaches `PAGE_RECORDS` or `PAGE_BYTES`.

        A snapshot has millions of records, so they are measured and moved in bulk, and not one by one.
        """
        while keys:
            capacity = PAGE_RECORDS - len(self._keys)
            sizes = map(add, map(len, keys[:capacity]), map(len, records[:capacity]))
            filled = list(accumulate(sizes, initial=self._page_bytes))  # at n, the size with n more records
            end = min(bisect_left(filled, PAGE_BYTES), capacity, len(keys))
            self._page_bytes = filled[end]
            self._keys += keys[:end]
            self._records += records[:end]
            keys, records = keys[end:], records[end:]
            if len(self._keys) == PAGE_RECORDS or self._page_bytes >= PAGE_BYTES:
                self._close_page()
                if self._pages_bytes >= CHUNK_AVERAGES_MAX * CHUNK_RAW_BYTES:
                    yield from self.end_chunk()

    def _close_page(self) -> None:
        if not self._keys:
            return
        if self._section is Section.ITEMS:
            self.item_bytes += self._page_bytes
        encoded = encode_page(Page(self._section, self._keys, self._records))
        self._pages.append(encoded)
        self._pages_bytes += len(encoded)
        self._keys, self._records, self._page_bytes = [], [], 0


def _with_sharing(manifest: Manifest, sharing: Sharing, format: int) -> Manifest:
    """Accounts for the records that are omitted from the items because the history has them. Raises
    HistoryDisagrees."""
    # The journal must not be replaced by a snapshot that lacks data.
    if sharing.left_out != sharing.supplied:
        raise HistoryDisagrees(
            "the keys and their history disagree; the next snapshot will contain both in full"
        )
    return replace(
        manifest,
        format=format,
        data_bytes=manifest.data_bytes + sharing.left_out.bytes,
        shared_bytes=sharing.left_out.bytes,
    )


def damaged(store: Reader, name: str, reason: object) -> SnapshotDamaged:
    """Returns an error that names the file, the damage, and what to do about it."""
    return SnapshotDamaged(f"snapshot file {store.location(name)}: {reason}. {store.advice}")
