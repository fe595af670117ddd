"""Converts a snapshot to an older format, for the downloads of older clients. Everything blocks.

It leaves out the sections that the older format lacks, because a client that met them would reject the whole
backup. From format 6 on, the items leave out the records that they share with the history
(`kv/history/format_6.py`). A conversion to format 5 fills those in, and encodes the history in the older way.
All other pages stay as they are.

A node has no space for a second copy of its state, in memory or on disk. So the snapshot is converted once to
compute the manifest, and each chunk again when it is requested. Only the shared records stay in memory.

The result has as many chunks as the original, because a client may take that number from `/v1/snapshots/ID`.
Only if the last ones held nothing but omitted sections may it have fewer.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from raftkv.kv.history import format_5, format_6
from raftkv.kv.history.changes import is_gone
from raftkv.kv.image import OPTIONAL_SECTIONS, Page, Section
from raftkv.kv.record import Key, Record
from raftkv.snapshot.codec import (
    PAGE_BYTES,
    SECTION_FORMATS,
    Chunk,
    Manifest,
    chunk_name,
    compress,
    decode_pages,
    decompress,
    encode_page,
)
from raftkv.snapshot.loader import stored_chunk
from raftkv.snapshot.older_formats import FORMAT_WITH_RENEWALS
from raftkv.snapshot.store import Reader, damaged

# The value of `Manifest.cutting`, the version of the rule for chunk boundaries. Only conversions have 0, so
# their hashes are never compared with those of other snapshots.
_CUTTING: Final = 0
_OMISSIONS: Final = {Section.QUOTAS: "quotas", Section.LONG_LIVED_OUTCOMES: "long-lived idempotency keys"}


def omitted_from(manifest: Manifest) -> str:
    """If the snapshot is a conversion, names what its cluster may have had that its format can't hold."""
    if manifest.cutting != _CUTTING:
        return ""
    return " or ".join(
        name
        for section, name in _OMISSIONS.items()
        if SECTION_FORMATS[section] > manifest.format
        and OPTIONAL_SECTIONS[section] <= manifest.membership.level
    )


class _PagePosition(NamedTuple):
    """Identifies a converted page. Positions compare in the order of their pages."""

    chunk: int  # The chunk's number in the original snapshot.
    page: int  # The page's number among those that this chunk is converted to.


class _Span(NamedTuple):
    """The consecutive pages that make up a converted chunk."""

    start: _PagePosition
    pages: int


class Conversion:
    """A snapshot in an older `format`, at least 5 (`FORMAT_WITH_RENEWALS`): its `manifest`, and each `chunk`
    on request.

    The constructor and `chunk` raise SnapshotMissing and SnapshotDamaged. Threads may share a conversion.
    """

    def __init__(self, store: Reader, original: Manifest, format: int = FORMAT_WITH_RENEWALS) -> None:
        self._store = store
        self._original = original
        self._format = format
        self._keeps_layout = format > FORMAT_WITH_RENEWALS
        self._shared = {} if self._keeps_layout else self._shared_records()
        self._spans: list[_Span] = []  # one for each converted chunk
        chunks: list[Chunk] = []
        digest = hashlib.sha256()
        for number, (start, pages) in enumerate(self._cut()):
            raw = b"".join(pages)
            digest.update(raw)
            data, name = compress(raw), chunk_name(original.id, number)
            chunks.append(Chunk(name, len(data), len(raw), hashlib.sha256(data).hexdigest()))
            self._spans.append(_Span(start, len(pages)))
        self.manifest = replace(
            original,
            format=format,
            cutting=_CUTTING,
            shared_bytes=original.shared_bytes if self._keeps_layout else UNSET,
            chunks=tuple(chunks),
            bytes=sum(chunk.bytes for chunk in chunks),
            raw_bytes=sum(chunk.raw_bytes for chunk in chunks),
            sha256=digest.hexdigest(),
        )

    def chunk(self, number: int) -> tuple[Chunk, bytes]:
        span = self._spans[number]
        raw = b"".join(page for _, page in islice(self._converted(span.start), span.pages))
        return self.manifest.chunks[number], compress(raw)

    def _stored(self, number: int) -> Iterator[Page]:
        return decode_pages(decompress(*stored_chunk(self._store, self._original.id, number)))

    def _shared_records(self) -> dict[Key, Record]:
        """Returns each key's last record in the history. Reading backwards keeps no overwritten record, and
        skips the items."""
        shared: dict[Key, Record] = {}
        for number in reversed(range(len(self._original.chunks))):
            for page in reversed(list(self._stored(number))):
                if page.section < Section.HISTORY:
                    return shared
                if page.section is Section.HISTORY:
                    for *_, key, _, new in format_6.decode(page.keys[::-1], page.records[::-1]):
                        shared.setdefault(key, new)
        return shared

    def _cut(self) -> Iterator[tuple[_PagePosition, list[bytes]]]:
        """Yields the start and the pages of each chunk. A chunk ends when it has its share of the bytes. It
        ends earlier if the original is a chunk ahead, so that enough pages remain for the rest."""
        count = len(self._original.chunks)
        share = self._original.image_bytes / count
        start, number, size = _PagePosition(0, 0), 0, 0
        pages: list[bytes] = []
        for position, page in self._converted(start):
            is_behind = number < position.chunk
            is_last = number == count - 1
            has_its_share = size >= share * (number + 1)  # `size` includes the earlier chunks.
            if is_behind or (has_its_share and not is_last):
                yield start, pages
                start, number, pages = position, number + 1, []
            pages.append(page)
            size += len(page)
        yield start, pages

    def _converted(self, start: _PagePosition) -> Iterator[tuple[_PagePosition, bytes]]:
        """Yields the converted pages from `start` on, encoded."""
        for number in range(start.chunk, len(self._original.chunks)):
            pages = (part for page in self._stored(number) for part in self._convert(page))
            for at, page in enumerate(pages):
                position = _PagePosition(number, at)
                if position >= start:
                    yield position, encode_page(page)

    def _convert(self, page: Page) -> Iterator[Page]:
        if SECTION_FORMATS.get(page.section, 0) > self._format:
            return
        if self._keeps_layout:
            yield page
        elif page.section is Section.HISTORY:
            # `decode` yields only old records that must be stored. Given the snapshot's revision as the
            # compacted revision, `encode` leaves none of them out.
            pairs = format_5.encode(format_6.decode(page.keys, page.records), self._original.revision)
            yield Page(page.section, *zip(*pairs, strict=True))
        elif page.section is Section.ITEMS and not all(page.records):
            yield from self._filled(page)
        else:
            yield page

    def _filled(self, page: Page) -> Iterator[Page]:
        """Gives the items their records, in as many pages as those need."""
        records: list[Record] = []
        size = 0
        for end, (key, stored) in enumerate(zip(page.keys, page.records, strict=True), 1):
            record = stored or self._shared.get(key, stored)
            if is_gone(record):
                raise damaged(self._store, self._original.id, "the history is missing the record of an item")
            records.append(record)
            size += len(record)
            if size >= PAGE_BYTES or end == len(page.keys):
                yield Page(page.section, page.keys[end - len(records) : end], records)
                records, size = [], 0
