"""Deletes a range of keys in parts, so that even millions of keys never form one list.

Each part is a `DeletedRun` of about the size of a segment, so the history can adopt it without copying.
"""

from __future__ import annotations

from raftkv.kv import history
from raftkv.kv.changes import DeletedRun
from raftkv.kv.collector import untracked
from raftkv.kv.record import Key
from raftkv.kv.state_hash import HashChain
from raftkv.kv.table import Table


def delete_in_runs(
    items: Table, hashes: HashChain, start: Key, end: Key | None, *, limit: int, revision: int
) -> list[DeletedRun]:
    """Deletes the first `limit` keys in [start, end). `hashes` is the chain to which `items` reports."""
    runs = []
    while limit > 0:
        # The bound is rounded up to whole blocks, so asking for half a segment gives about a whole one.
        run_end = items.bound_after(start, end, history.SEGMENT_CHANGES // 2)
        bytes_before = items.bytes
        keys, olds = items.delete_first(start, run_end, limit)
        if keys:
            size = bytes_before - items.bytes
            runs.append(DeletedRun(revision, untracked(tuple(keys)), untracked(tuple(olds)), size))
        if run_end is None or run_end == end:
            break
        start = run_end
        limit -= len(keys)
        hashes.pack()
    return runs
