"""The keys of a work queue, and the search for its oldest ready job.

A queue consists of ordinary keys. The *number* in a key is the job's ID, padded with zeros so that the keys
sort oldest first.

    NAME/last                        the ID of the newest job
    NAME/jobs/000000000057           the job
    NAME/taken/000000000057          the claim, attached to the worker's lease
    NAME/fence/000000000057/LEASE    a lock on the same lease, which fences the worker's writes
    NAME/attempts/000000000057       how often the job has been claimed
    NAME/errors/000000000057         why its last attempt failed
    NAME/dead/000000000057           the job, once it has used up its attempts
    NAME/spare/…                     unused; clients up to 0.7.0 may have left keys here

A job's *claim* is the key that marks it as taken, and a worker *claims* the job by creating that key. A job
that has used up its attempts becomes a *dead letter*, and is no longer delivered.

A job is *ready* unless it has a claim with a lease. (An import can leave a claim without one, which would
never expire.) After a failure the claim stays, with the backoff as its TTL. A job that is added with a delay
starts with such a claim.

Users can edit these keys. So the keys are the only source of truth, and any of them may be missing or hold
any value. A job that was written by hand can have any name in place of its number.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterator
from typing import Final

from raftkv.kv import record
from raftkv.kv.record import Key
from raftkv.kv.table import Table

NUMBER_DIGITS: Final = 12
DIGITS_MAX: Final = 19  # Every such number fits into 64 bits.
SKIPPED_KEYS_MIN: Final = 16  # A search that skips fewer keys is cheaper than maintaining an index.
INDEXES_MAX: Final = 4_096

JOB_LOCK: Final = re.compile(rb"/fence/\d{%d,}/\Z" % NUMBER_DIGITS)  # ends the prefix of a job's lock
_INDEXED_FOLDER: Final = re.compile(rb"/(?:jobs|taken)(?=/)")
# The keys of a queue such as `shop/jobs` are not jobs of the queue `shop`.
_NESTED_KEY: Final = re.compile(
    rb"(?:\A|/)(?:last\Z|spare/|(?:jobs|taken|fence|attempts|errors|dead)/[0-9]{12})"
)
_PRESENT: Final = b"1"  # The values of a table must not be empty.


def id_of(number: bytes) -> int | None:
    return int(number) if number.isdigit() and len(number) <= DIGITS_MAX else None


def number_of(job_id: int) -> bytes:
    return b"%0*d" % (NUMBER_DIGITS, job_id)


class JobKeys:
    """The keys of one job, which need not exist. With an empty number, they are the queue's folders."""

    __slots__ = ("attempts", "claim", "dead", "error", "job", "lock", "number")

    def __init__(self, queue: bytes, number: bytes = b"") -> None:
        self.number = number
        self.job = queue + b"/jobs/" + number
        self.claim = queue + b"/taken/" + number
        self.lock = queue + b"/fence/" + number
        self.attempts = queue + b"/attempts/" + number
        self.error = queue + b"/errors/" + number
        self.dead = queue + b"/dead/" + number

    def fence(self, lease: int) -> Key:
        return b"%b/%x" % (self.lock, lease)


def range_of(folder: Key, start: bytes = b"") -> tuple[Key, Key]:
    """Returns the range of the folder's keys from `start` on."""
    return folder + start, folder[:-1] + b"0"


class _Index:
    """`ready` has the numbers of exactly those ready jobs that sort below `unscanned`."""

    __slots__ = ("ready", "unscanned")

    def __init__(self, unscanned: bytes) -> None:
        self.unscanned = unscanned
        self.ready = Table()


class ReadyJobs:
    """Finds the ready jobs in a table of items.

    Running and delayed jobs keep their place, so any number of them can precede the first ready job. A search
    that has skipped many leaves an index, and the next search continues where it stopped.

    The indexes are a cache that is local to the node, and never change a result. This holds as long as every
    change of the table is reported while there are `indexes`.
    """

    __slots__ = ("indexes",)

    def __init__(self) -> None:
        self.indexes: dict[bytes, _Index] = {}  # by queue, the least recently used first

    def find(self, items: Table, queue: bytes, count: int = 1, after: bytes = b"") -> list[bytes]:
        """Returns the numbers of the first `count` ready jobs that sort above `after`."""
        start = after + b"\0" if after else b""
        index = self.indexes.pop(queue, None)
        found: list[bytes] = []
        unscanned = b""
        if index is not None:
            self.indexes[queue], unscanned = index, index.unscanned
            if index.ready.count:
                found = index.ready.read(start, None, count).keys
        if len(found) >= count:
            return found
        extends_index, skipped = start <= unscanned, 0
        for number in names_from(items, queue + b"/jobs/", max(start, unscanned)):
            if _is_unclaimed(items, queue, number):
                found.append(number)
                extends_index = False
                if len(found) == count:
                    break
            elif extends_index:
                unscanned = number + b"\0"
                skipped += 1
        if index is not None:
            index.unscanned = unscanned
        elif skipped >= SKIPPED_KEYS_MIN:
            if len(self.indexes) >= INDEXES_MAX:
                del self.indexes[next(iter(self.indexes))]
            self.indexes[queue] = _Index(unscanned)
        return found

    def key_changed(self, items: Table, key: Key) -> None:
        """Call this after any key was written or deleted."""
        for folder in _INDEXED_FOLDER.finditer(key):
            queue, number = key[: folder.start()], key[folder.end() + 1 :]
            index = self.indexes.get(queue)
            if index is None or number >= index.unscanned:
                continue
            if items.get(queue + b"/jobs/" + number) is not None and _is_unclaimed(items, queue, number):
                index.ready.set(number, _PRESENT)
            else:
                index.ready.delete(number)

    def range_deleted(self, start: Key, end: Key | None) -> None:
        """Drops the indexes that may be affected, because the range can have millions of keys."""
        for queue in list(self.indexes):
            if start < queue + b"/taken0" and (end is None or queue + b"/jobs/" < end):
                del self.indexes[queue]

    def copy_from(self, other: ReadyJobs) -> None:
        for queue, index in other.indexes.items():
            copy = self.indexes[queue] = _Index(index.unscanned)
            copy.ready.copy_from(index.ready)


def names_from(items: Table, folder: Key, start: bytes) -> Iterator[bytes]:
    """Yields the names in the folder, in order."""
    low, end = range_of(folder, start)
    while low < end:
        block_slice = items.first_slice(low, end)
        keys = sorted(block_slice.block)  # Jobs are added in order, so this is cheaper than filtering first.
        for key in keys[bisect_left(keys, low) : bisect_left(keys, end)]:
            yield key[len(folder) :]
        low = block_slice.end or end


def is_job(name: bytes) -> bool:
    """Whether this name in one of a queue's folders is a job's, and not a key of a nested queue."""
    return name.isdigit() or not _NESTED_KEY.search(name)


def _is_unclaimed(items: Table, queue: bytes, number: bytes) -> bool:
    """Also returns False for a key of a queue that is nested in this one."""
    claim = items.get(queue + b"/taken/" + number)
    return (claim is None or not record.lease(claim)) and is_job(number)
