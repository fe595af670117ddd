"""Reads and writes the file format of bbolt, the database in which etcd keeps its data. No I/O.

A file is an array of pages. It holds named buckets, and each bucket is a B+tree from bytes to bytes. The
buckets themselves are the values of a root tree. All numbers are little endian.

    page     id u64 | flags u16 | count u16 | overflow u32 | body, which takes `overflow` further pages
    meta     magic u32 | version u32 | page size u32 | flags u32 | root page u64 | sequence u64
             | freelist page u64 | number of pages u64 | transaction u64 | FNV-1a of all that u64
    branch   count × (offset u32 | key size u32 | child page u64), then the keys
    leaf     count × (flags u32 | offset u32 | key size u32 | value size u32), then the keys and values
    bucket   root page u64 | sequence u64 | its only leaf page, if the root page is 0

An offset counts from the start of its own element. Pages 0 and 1 are meta pages, and the valid one with the
higher transaction counts.
"""

from __future__ import annotations

import mmap
import struct
from collections.abc import Generator, Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

PAGE_BYTES: Final = 4096
_PAGE_SIZES: Final = tuple(1 << bits for bits in range(10, 17))  # bbolt uses that of the operating system
_MAGIC, _VERSION = 0xED0CDAED, 2
_BRANCH, _LEAF, _META, _FREELIST = 0x01, 0x02, 0x04, 0x10  # the flags of a page
_IS_BUCKET: Final = 0x01  # the flag of a leaf's element whose value is a bucket
_FREELIST_PAGE, _FIRST_DATA_PAGE = 2, 3

_HEADER: Final = struct.Struct("<QHHI")
_META_FIELDS: Final = struct.Struct("<IIIIQQQQQ")
_CHECKSUM: Final = struct.Struct("<Q")
_BRANCH_ELEMENT: Final = struct.Struct("<IIQ")
_LEAF_ELEMENT: Final = struct.Struct("<IIII")
_BUCKET: Final = struct.Struct("<QQ")
_HEADER_BYTES: Final = _HEADER.size
_ELEMENT_BYTES: Final = 16
_BODY_BYTES_MAX: Final = PAGE_BYTES - _HEADER_BYTES  # without overflow
_PAIRS_PER_PAGE_MIN: Final = 2
_PAIRS_PER_STEP: Final = 1_000

Pair = tuple[bytes, bytes]
_Child = tuple[bytes, int]  # the first key of a page, and its id


class Meta(NamedTuple):
    """The fields of a meta page without its checksum. `root` and `freelist` are ids of pages."""

    magic: int
    version: int
    page_bytes: int
    flags: int
    root: int
    sequence: int
    freelist: int
    pages: int
    transaction: int


def _fnv1a(data: bytes) -> int:
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 & 0xFFFF_FFFF_FFFF_FFFF
    return value


class Reader:
    """Reads the buckets of a database, one page at a time.

    Raises ValueError, here or while iterating, if `data` is not a complete bbolt database.
    """

    def __init__(self, data: bytes | mmap.mmap) -> None:
        self._data = data
        # The second meta page begins one page into the file, and only a meta page says how long that is.
        metas = [meta for offset in (0, *_PAGE_SIZES) if (meta := self._meta_at(offset))]
        if not metas:
            raise ValueError("it is not a bbolt database")
        self._meta = max(metas, key=lambda meta: meta.transaction)
        expected = self._meta.pages * self._meta.page_bytes
        if len(data) < expected:
            raise ValueError(f"it is truncated: it has {len(data)} of {expected} bytes")
        self._buckets = dict(self._pairs(self._meta.root * self._meta.page_bytes, data))

    def __contains__(self, bucket: bytes) -> bool:
        return bucket in self._buckets

    def items(self, bucket: bytes) -> Iterator[Pair]:
        """Yields the pairs of a bucket in key order. A missing bucket is empty."""
        value = self._buckets.get(bucket)
        if value is None:
            return iter(())
        root = int.from_bytes(value[:8], "little")
        if root:
            return self._pairs(root * self._meta.page_bytes, self._data)
        return self._pairs(_BUCKET.size, value)  # The bucket's only leaf is within its value.

    def _meta_at(self, offset: int) -> Meta | None:
        """Returns the meta page at this offset, or None if no valid one is there."""
        start = offset + _HEADER_BYTES
        end = start + _META_FIELDS.size
        fields, checksum = self._data[start:end], self._data[end : end + _CHECKSUM.size]
        if checksum != _CHECKSUM.pack(_fnv1a(fields)):
            return None
        meta = Meta(*_META_FIELDS.unpack(fields))
        valid = (meta.magic, meta.version) == (_MAGIC, _VERSION) and meta.page_bytes in _PAGE_SIZES
        return meta if valid and offset in (0, meta.page_bytes) else None

    def _pairs(self, root_offset: int, data: bytes | mmap.mmap) -> Iterator[Pair]:
        """Walks a tree depth first. The file may be damaged, so every offset is checked before it is used."""
        pending, visited = [root_offset], set[int]()
        while pending:
            page = pending.pop()
            if page in visited or page + _HEADER_BYTES > len(data):
                raise ValueError(f"its tree refers to an invalid page at byte {page}")
            visited.add(page)
            _, flags, elements, _ = _HEADER.unpack_from(data, page)
            first = page + _HEADER_BYTES
            offsets = range(first, first + elements * _ELEMENT_BYTES, _ELEMENT_BYTES)
            if flags not in (_BRANCH, _LEAF) or offsets.stop > len(data):
                raise ValueError(f"the page at byte {page} is damaged")
            if flags == _BRANCH:
                for at in reversed(offsets):
                    _, _, child = _BRANCH_ELEMENT.unpack_from(data, at)
                    pending.append(child * self._meta.page_bytes)
                continue
            for at in offsets:
                _, offset, key_bytes, value_bytes = _LEAF_ELEMENT.unpack_from(data, at)
                value_at = at + offset + key_bytes
                if value_at + value_bytes > len(data):
                    raise ValueError(f"the page at byte {page} is damaged")
                yield data[at + offset : value_at], data[value_at : value_at + value_bytes]


class Writer:
    """Lays out a database without ever holding it in memory. The file is `head`, followed by what the other
    methods return, in the order of their calls.

    The head describes the whole file. So a caller that streams it makes a dry run first, with another writer
    and with `skip` in place of `add`.
    """

    def __init__(self) -> None:
        self._buckets: list[Pair] = []  # those that are complete
        self._children: list[_Child] = []  # the pages that have no parent yet
        self._root = 0  # It is 0 until `finish`.
        self._next_page = _FIRST_DATA_PAGE

    @property
    def size_bytes(self) -> int:
        return self._next_page * PAGE_BYTES

    def head(self) -> bytes:
        """Returns the two meta pages and an empty freelist. Call it after exhausting `finish`."""
        assert self._root, "finish() comes first"
        pages = []
        for page in (0, 1):
            # Both describe the same tree. The page's id serves as its transaction.
            meta = Meta(
                magic=_MAGIC,
                version=_VERSION,
                page_bytes=PAGE_BYTES,
                flags=0,
                root=self._root,
                sequence=0,
                freelist=_FREELIST_PAGE,
                pages=self._next_page,
                transaction=page,
            )
            fields = _META_FIELDS.pack(*meta)
            pages.append(_page(page, _META, elements=0, body=fields + _CHECKSUM.pack(_fnv1a(fields))))
        return b"".join((*pages, _page(_FREELIST_PAGE, _FREELIST, elements=0, body=b"")))

    def add(self, keys: list[bytes], values: list[bytes], flags: int = 0) -> bytes:
        """Returns the leaves for the next pairs of the current bucket, which must come in key order."""
        pack = _LEAF_ELEMENT.pack
        pages = []
        for page, begin, end in self._allocate(keys, [len(value) for value in values]):
            elements: list[bytes] = []
            pairs: list[bytes] = []
            offset = (end - begin) * _ELEMENT_BYTES
            for at in range(begin, end):
                key, value = keys[at], values[at]
                elements.append(pack(flags, offset, len(key), len(value)))
                pairs.append(key)
                pairs.append(value)
                offset += len(key) + len(value) - _ELEMENT_BYTES
            pages.append(_page(page, _LEAF, end - begin, b"".join(elements + pairs)))
        return b"".join(pages)

    def skip(self, keys: list[bytes], value_sizes: list[int]) -> None:
        """Counts the pages that `add` would return."""
        self._allocate(keys, value_sizes)

    def end_bucket(self, name: bytes) -> Iterator[bytes]:
        """Yields the branches above the leaves that were added since the last bucket."""
        root = yield from self._branches()
        self._buckets.append((name, _BUCKET.pack(root, 0)))

    def bucket(self, name: bytes, pairs: Iterable[Pair]) -> Iterator[bytes]:
        """Yields the pages of a whole bucket."""
        rest = iter(pairs)
        while batch := dict(islice(rest, _PAIRS_PER_STEP)):
            yield self.add(list(batch), list(batch.values()))
        yield from self.end_bucket(name)

    def finish(self) -> Iterator[bytes]:
        """Yields the tree of buckets."""
        buckets = dict(sorted(self._buckets))
        yield self.add(list(buckets), list(buckets.values()), _IS_BUCKET)
        self._root = yield from self._branches()

    def _branches(self) -> Generator[bytes, None, int]:
        """Yields the levels above the leaves, and returns the id of the root."""
        if not self._children:  # An empty tree still has a root, which is a leaf.
            root = self._next_page
            self._next_page += 1
            yield _page(root, _LEAF, elements=0, body=b"")
            return root
        while len(self._children) > 1:
            children, self._children = self._children, []
            for page, begin, end in self._allocate([key for key, _ in children], [0] * len(children)):
                yield _page(page, _BRANCH, end - begin, _branch_body(children[begin:end]))
        _, root = self._children.pop()
        return root

    def _allocate(self, keys: list[bytes], value_sizes: list[int]) -> list[tuple[int, int, int]]:
        """Returns the id of each page, and where its pairs begin and end. bbolt requires two pairs in a
        branch, so a page overflows rather than take a single one, or leave one for the last page."""
        pages, end, count = [], 0, len(keys)
        while end < count:
            begin, body_bytes = end, 0
            while end < count:
                grown = body_bytes + _ELEMENT_BYTES + len(keys[end]) + value_sizes[end]
                if grown > _BODY_BYTES_MAX and min(end - begin, count - end) >= _PAIRS_PER_PAGE_MIN:
                    break
                end, body_bytes = end + 1, grown
            pages.append((self._next_page, begin, end))
            self._children.append((keys[begin], self._next_page))
            self._next_page += 1 + _overflow(body_bytes)
        return pages


def _branch_body(children: list[_Child]) -> bytes:
    elements, offset = [], len(children) * _ELEMENT_BYTES
    for key, page in children:
        elements.append(_BRANCH_ELEMENT.pack(offset, len(key), page))
        offset += len(key) - _ELEMENT_BYTES
    return b"".join((*elements, *(key for key, _ in children)))


def _overflow(body_bytes: int) -> int:
    """Returns how many further pages a body of this size takes."""
    return (_HEADER_BYTES + body_bytes - 1) // PAGE_BYTES


def _page(page: int, flags: int, elements: int, body: bytes) -> bytes:
    overflow = _overflow(len(body))
    return (_HEADER.pack(page, flags, elements, overflow) + body).ljust((overflow + 1) * PAGE_BYTES, b"\0")
