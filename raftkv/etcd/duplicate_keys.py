"""etcd's rule that a transaction may not put a key twice, nor both put and delete it. PURE."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence

from raftkv.etcd.errors import DUPLICATE_KEY, Refused
from raftkv.etcd.messages_pb2 import RequestOp
from raftkv.etcd.ranges import bounds
from raftkv.kv.operations import Put, Step
from raftkv.kv.record import Key


def refuse_duplicates(branch: Sequence[RequestOp], steps: tuple[Step, ...]) -> None:
    """Raises Refused if the branch breaks the rule. `steps` are the branch as our operations."""
    # Most long branches only put different keys. That is much faster to see in `steps` than in the message.
    put_keys = {step.key for step in steps if isinstance(step, Put)}
    if len(put_keys) < len(steps):
        _branch_writes(branch)


class _Written:
    """What a branch writes. `deleted` has the start and the end of each deleted range in turn. It is sorted
    and the ranges are disjoint, so a key is deleted if an odd number of these bounds is at or below it."""

    __slots__ = ("deleted", "puts")

    def __init__(self) -> None:
        self.puts: set[Key] = set()
        self.deleted: list[Key] = []

    def add_delete(self, start: Key, end: Key | None) -> None:
        """Like etcd, this ignores a delete that has no end."""
        if end is not None and start < end:
            first, last = bisect_left(self.deleted, start), bisect_right(self.deleted, end)
            # The bounds in between are covered now. One that falls into an existing range merges with it.
            opening = [] if first % 2 else [start]
            closing = [] if last % 2 else [end]
            self.deleted[first:last] = opening + closing

    def add_put(self, key: Key) -> None:
        if key in self.puts or bisect_right(self.deleted, key) % 2:
            raise Refused(DUPLICATE_KEY)
        self.puts.add(key)


def _branch_writes(branch: Sequence[RequestOp]) -> _Written:
    """Returns what the branch may write. Raises Refused if a key is put twice, or both put and deleted.

    Only `add_put` detects a conflict. So the branch's own deletes are collected first, and its own puts last.
    """
    written = _Written()
    for step in branch:
        if step.HasField("request_delete_range"):
            written.add_delete(*bounds(step.request_delete_range.key, step.request_delete_range.range_end))
    for step in branch:
        if step.HasField("request_txn"):
            on_success = _branch_writes(step.request_txn.success)
            on_failure = _branch_writes(step.request_txn.failure)
            for key in on_success.puts | on_failure.puts:  # only one of the two branches runs
                written.add_put(key)
            deleted = on_success.deleted + on_failure.deleted
            for at in range(0, len(deleted), 2):
                written.add_delete(deleted[at], deleted[at + 1])
    for step in branch:
        if step.HasField("request_put"):
            written.add_put(step.request_put.key)
    return written
