"""Sorts all items by revision, as etcd's snapshot file stores them, without blocking the event loop.

One call of `sorted` would block the loop, and merging sorted pages costs several times as much. So this is a
sample sort, in short steps:

1. `partition_by_revision` takes a sample of the items' revisions, which divides all revisions into intervals
   with about equally many keys. Each item goes into the **partition** of its interval.
2. `sorted_batches` sorts one partition, and cuts it into **batches**, each of which is encoded in one step.

Keys of the same revision stay in key order. They may span several batches, but are always in one partition.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Generator, Iterator
from typing import Final, NamedTuple

from raftkv.backup.tiered.resolver import BATCH_BYTES
from raftkv.kv import record
from raftkv.kv.collector import untracked
from raftkv.kv.image import PAGE_RECORDS
from raftkv.kv.record import Heads, Key, Record
from raftkv.kv.table import Block, Table

# etcd stores each change under its position: the revision, "_", and a sub-revision that counts from 0.
POSITION: Final = struct.Struct(">QcQ")
# A partition has about 3,000 keys, unless one revision has more.
_SAMPLE_STEP, _SAMPLES_PER_PARTITION = 101, 30

Partition = list[bytes]  # alternating keys and records, which needs no object for each pair


class SortedItems(NamedTuple):
    """Items that follow each other in the order of revisions. The first three fields are parallel columns."""

    keys: tuple[Key, ...]
    records: tuple[Record, ...]
    revisions: array[int]
    first_sub: int  # the sub-revision of the first key, which is above 0 if its revision began earlier
    has_references: bool  # whether any value may be offloaded


def partition_by_revision(items: Table) -> Generator[None, None, deque[Partition]]:
    """Returns the partitions, oldest revisions first. It yields after each block, and `items` must not
    change."""
    sample: list[int] = []
    blocks: deque[tuple[Block, list[Key]]] = deque()  # each with its keys in order
    # The sample runs across blocks. So it does not depend on their layout, and equal states give equal files.
    offset = 0
    for block in items.blocks(b"", None):
        keys = untracked(sorted(block))
        blocks.append((block, keys))
        sample += [record.mod_revision(block[key]) for key in keys[offset::_SAMPLE_STEP]]
        offset = (offset - len(keys)) % _SAMPLE_STEP
        yield
    bounds = sorted(sample)[::_SAMPLES_PER_PARTITION]  # the highest revision of each partition but the last
    partitions: list[Partition] = [untracked([]) for _ in range(len(bounds) + 1)]
    while blocks:
        block, keys = blocks.popleft()
        records = [block[key] for key in keys]
        for at, revision in enumerate(Heads(records).column("mod_revision")):
            partition = partitions[bisect_left(bounds, revision)]
            partition.append(keys[at])
            partition.append(records[at])
        yield
    return deque(partitions)


def sorted_batches(partition: Partition) -> Iterator[SortedItems]:
    keys, records = partition[::2], partition[1::2]
    heads = Heads(records)
    # If the records `are_plain`, none is offloaded.
    has_references = not heads.are_plain and any(map(record.is_reference, records))
    revisions = heads.column("mod_revision").tolist()
    order = sorted(range(len(keys)), key=revisions.__getitem__)
    keys = [keys[at] for at in order]
    records = [records[at] for at in order]
    revisions = [revisions[at] for at in order]
    begin = size = 0
    for at, stored in enumerate(records):
        end = at + 1
        size += record.value_length(stored) if has_references else len(stored)
        if size >= BATCH_BYTES or end - begin == PAGE_RECORDS or end == len(records):
            yield SortedItems(
                keys=untracked(tuple(keys[begin:end])),
                records=untracked(tuple(records[begin:end])),
                revisions=array("Q", revisions[begin:end]),
                first_sub=begin - bisect_left(revisions, revisions[begin]),
                has_references=has_references,
            )
            begin, size = end, 0


def positions(batch: SortedItems) -> list[bytes]:
    """Returns the encoded position of each key."""
    pack = POSITION.pack
    encoded = []
    current, sub = batch.revisions[0], batch.first_sub
    for revision in batch.revisions:
        if revision != current:
            current, sub = revision, 0
        encoded.append(pack(revision, b"_", sub))
        sub += 1
    return encoded
