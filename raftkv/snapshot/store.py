"""What a place for snapshots has to do, and how snapshots get there.

A `Store` keeps complete snapshots: each one in `list` has all of its chunks, durable, after any crash. Every
method blocks and belongs on a worker thread. Several threads may read at once; only one at a time may write
(`begin`, `receive`, `delete`, `retain`).

    SnapshotWriter  pages of an image -> chunks -> Publication      on the node that takes a snapshot
    Receiver        chunks of a known manifest                       on the node that receives one
"""

from __future__ import annotations

import contextlib
import hashlib
from bisect import bisect_left
from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager
from itertools import accumulate
from operator import add
from typing import Protocol

from raftkv.errors import SnapshotDamaged
from raftkv.kv.image import Image, Page, Section
from raftkv.model import Membership
from raftkv.snapshot.codec import (
    CHUNK_AVERAGES_MAX,
    CHUNK_RAW_BYTES,
    CUTTING,
    PAGE_BYTES,
    PAGE_RECORDS,
    Chunk,
    Manifest,
    chunk_ends,
    chunk_name,
    compress,
    encode_page,
    format_of,
    snapshot_id,
)

_SAME_STATE_MAX = 1_000  # snapshots of one index within a second; more mean a stopped clock, or a bug


class Publication(Protocol):
    """A snapshot that is being written. It is invisible until `commit` returns."""

    def write_chunk(self, number: int, data: bytes) -> None:
        """Durable when it returns. Each number once."""

    def commit(self, manifest: Manifest) -> None:
        """Makes the snapshot visible, atomically and durably. If it raises, call `abort`."""

    def abort(self) -> None:
        """Removes what was written. Idempotent."""


class Receiver(Protocol):
    """A snapshot with a known manifest. Its chunks arrive one by one, in any order."""

    def missing(self) -> Sequence[int]:
        """Numbers of the chunks that are missing or damaged, ascending."""

    def write_chunk(self, number: int, data: bytes) -> None:
        """Verifies, then writes. If `data` isn't that chunk, raises SnapshotDamaged and changes nothing."""

    def commit(self) -> None:
        """Makes the snapshot visible, atomically and durably. Raises SnapshotDamaged while chunks are
        missing."""

    def abort(self) -> None:
        """Removes what has arrived. Without `abort`, the next `receive` of the same manifest continues from
        here."""


class Reader(Protocol):
    """Where complete snapshots can be read: a `Store`, or the published snapshots."""

    @property
    def advice(self) -> str:
        """What to do about a snapshot that can't be read."""

    def manifest(self, snapshot: str) -> Manifest:
        """Raises SnapshotMissing, SnapshotDamaged."""

    def read_chunk(self, snapshot: str, number: int, offset: int = 0, size: int | None = None) -> bytes:
        """Stored bytes, not verified. Raises SnapshotMissing if there is no such snapshot or chunk."""

    def location(self, name: str) -> str:
        """Where the file `name` is, for messages."""


class Store(Reader, Protocol):
    def time_ms(self) -> int:
        """Unix time for a new snapshot's name."""

    def begin(self, snapshot: str) -> Publication:
        """Begins a new snapshot with that id. Raises FileExistsError if there is one."""

    def receive(self, manifest: Manifest) -> Receiver:
        """Call it for a snapshot that this store lacks, or that can't be used: nothing is left of that."""

    def list(self) -> list[Manifest]:
        """Oldest first. If a manifest can't be read, raises SnapshotDamaged rather than returning a shorter
        list."""

    def delete(self, snapshot: str) -> None:
        """Raises SnapshotMissing."""

    def retain(self, count: int, served: Collection[str] = ()) -> None:
        """Deletes all but the newest `count` snapshots, damaged ones too. Keeps those that are held, and
        those that are `served` to others."""

    def renew_encryption(self) -> int:
        """Writes the files again that aren't encrypted as the settings say. Returns how many. Call it before
        anything else uses the store."""

    def hold(self, snapshot: str) -> AbstractContextManager[None]:
        """Protects the snapshot from `retain` while it is being copied elsewhere. Any thread may call it."""


class SnapshotWriter:
    """Makes one snapshot from an image's pages. Use it on a worker thread; only the constructor, which just
    notes the image's numbers, runs elsewhere. After any exception, call `abort`."""

    def __init__(
        self, store: Store, *, cluster: str, index: int, term: int, membership: Membership, image: Image
    ) -> None:
        assert image.state.index == index, f"the image is of index {image.state.index}, not {index}"
        self._store = store
        self._cluster = cluster
        self._term = term
        self._membership = membership
        self._state = image.state
        self._time_ms = 0
        self._id = ""
        self._publication: Publication | None = None
        self._section = Section.ITEMS
        self._keys: list[bytes] = []  # of the page that is being filled, as the next two
        self._records: list[bytes] = []
        self._page_bytes = 0
        self._pages: list[bytes] = []  # of the chunk that is being filled
        self._pages_bytes = 0
        self._chunks: list[Chunk] = []
        self._counts = dict.fromkeys(Section, 0)
        self._data_bytes = 0
        self._digest = hashlib.sha256()

    def write(self, page: Page) -> None:
        """Pages in the image's order. Compresses and writes when a chunk is full. The snapshot's own pages
        begin anew with each chunk, so that equal records make equal chunks."""
        self._counts[page.section] += len(page)
        if page.section is not self._section:
            self._close_page()
            self._section = page.section
        begin = 0
        for end in chunk_ends(page, CHUNK_RAW_BYTES):
            self._fill_pages(page.keys[begin:end], page.records[begin:end])
            self._close_page()
            self._close_chunk()
            begin = end
        self._fill_pages(page.keys[begin:], page.records[begin:])

    def commit(self) -> Manifest:
        """Writes the rest and the manifest. The snapshot is then durable and visible."""
        self._close_page()
        self._close_chunk()
        publication = self._ensure_publication()
        manifest = self._manifest()
        publication.commit(manifest)
        return manifest

    def abort(self) -> None:
        """Idempotent."""
        self._keys, self._records, self._pages = [], [], []
        if self._publication is not None:
            self._publication.abort()

    def _fill_pages(self, keys: Sequence[bytes], records: Sequence[bytes]) -> None:
        """A page ends with the record that reaches one of its two limits."""
        while keys:
            end = PAGE_RECORDS - len(self._keys)
            sizes = map(add, map(len, keys[:end]), map(len, records[:end]))
            filled = list(accumulate(sizes, initial=self._page_bytes))
            end = min(bisect_left(filled, PAGE_BYTES), len(filled) - 1)
            self._page_bytes = filled[end]
            self._keys += keys[:end]
            self._records += records[:end]
            keys, records = keys[end:], records[end:]
            if len(self._keys) == PAGE_RECORDS or self._page_bytes >= PAGE_BYTES:
                self._close_page()
                if self._pages_bytes >= CHUNK_AVERAGES_MAX * CHUNK_RAW_BYTES:
                    self._close_chunk()

    def _close_page(self) -> None:
        if not self._keys:
            return
        if self._section is Section.ITEMS:
            self._data_bytes += self._page_bytes
        encoded = encode_page(Page(self._section, self._keys, self._records))
        self._pages.append(encoded)
        self._pages_bytes += len(encoded)
        self._keys, self._records, self._page_bytes = [], [], 0

    def _close_chunk(self) -> None:
        if not self._pages:
            return
        publication = self._ensure_publication()
        raw = b"".join(self._pages)
        self._pages, self._pages_bytes = [], 0
        self._digest.update(raw)
        data = compress(raw)
        number = len(self._chunks)
        digest = hashlib.sha256(data).hexdigest()
        publication.write_chunk(number, data)
        self._chunks.append(Chunk(chunk_name(self._id, number), len(data), len(raw), digest))

    def _ensure_publication(self) -> Publication:
        if self._publication is None:
            self._publication = self._begin()
        return self._publication

    def _begin(self) -> Publication:
        first_ms = self._store.time_ms()
        for self._time_ms in range(first_ms, first_ms + _SAME_STATE_MAX):
            self._id = snapshot_id(
                index=self._state.index,
                term=self._term,
                revision=self._state.revision,
                time_ms=self._time_ms,
                cluster=self._cluster,
            )
            with contextlib.suppress(FileExistsError):
                return self._store.begin(self._id)
        raise FileExistsError(
            f"there are {_SAME_STATE_MAX} snapshots of this very state and time: {self._id}"
        )

    def _manifest(self) -> Manifest:
        counts = self._counts
        return Manifest(
            id=self._id,
            cluster=self._cluster,
            index=self._state.index,
            term=self._term,
            revision=self._state.revision,
            time_ms=self._time_ms,
            log_time_ms=self._state.log_time_ms,
            sequence=self._state.sequence,
            membership=self._membership,
            keys=counts[Section.ITEMS],
            data_bytes=self._data_bytes,
            idempotency_records=counts[Section.PLAIN] + counts[Section.OUTCOMES],
            bytes=sum(chunk.bytes for chunk in self._chunks),
            raw_bytes=sum(chunk.raw_bytes for chunk in self._chunks),
            sha256=self._digest.hexdigest(),
            chunks=tuple(self._chunks),
            format=format_of([section for section, count in counts.items() if count], self._membership.level),
            state_hash=self._state.hash.hex(),
            cutting=CUTTING,
        )


def damaged(store: Reader, name: str, reason: object) -> SnapshotDamaged:
    """The error for every unusable snapshot: which file, why, and what to do."""
    return SnapshotDamaged(f"snapshot file {store.location(name)}: {reason}. {store.advice}")
