"""Counts the jobs of a work queue by state, without visiting each of them. `queues.py` describes the keys.

The table counts a range from the sizes of its blocks. But not every key in a queue's folders counts: a queue
such as `shop/jobs` has its keys among the jobs of `shop`, and a claim can outlive its job. So up to
`EXAMINED_MAX` keys of a folder are examined, and those beyond that are assumed to be ordinary. The counts are
therefore exact for a queue that has no such keys, and for any queue that is nearly drained.
"""

from __future__ import annotations

import re
from collections import Counter
from typing import Final, NamedTuple

from raftkv.kv import record
from raftkv.kv.queues import JobKeys, is_job, names_from, range_of
from raftkv.kv.record import Key
from raftkv.kv.table import Table

EXAMINED_MAX: Final = 256
_ENDS_WITH_ID: Final = re.compile(rb"(?:\A|/)0[0-9]{11}\Z")
_RUN_DIGITS: Final = 9  # Keys that differ only in this many final digits of an ID are examined as one.


class JobCounts(NamedTuple):
    waiting: int
    delayed: int
    taken: int
    dead: int


def count_jobs(items: Table, queue: bytes) -> JobCounts:
    folders = JobKeys(queue)
    jobs = _count_names(items, folders.job)
    taken, delayed = _count_claims(items, queue)
    taken = min(taken, jobs)
    delayed = min(delayed, jobs - taken)
    return JobCounts(jobs - taken - delayed, delayed, taken, _count_names(items, folders.dead))


def _count_names(items: Table, folder: Key) -> int:
    """Counts the keys of the folder, except those of nested queues."""
    start, end = range_of(folder)
    count, names = items.count_within(start, end), names_from(items, folder, b"")
    for _ in range(EXAMINED_MAX):
        if (name := next(names, None)) is None:
            break
        keys = 1
        if _ENDS_WITH_ID.search(name):
            following = name[:-_RUN_DIGITS] + b":"  # The colon sorts after the digits.
            keys = items.count_within(folder + name, folder + following)
            names = names_from(items, folder, following)
        if not is_job(name):
            count -= keys
    return count


def _count_claims(items: Table, queue: bytes) -> tuple[int, int]:
    """Returns how many jobs are taken, and how many delayed. Only a worker's claim has a fence."""
    folders = JobKeys(queue)
    claims = items.read(*range_of(folders.claim), EXAMINED_MAX + 1)
    if len(claims.keys) > EXAMINED_MAX:
        count = _count_names(items, folders.claim)
        fences = min(count, items.count_within(*range_of(folders.lock)))
        return fences, count - fences
    by_fence: Counter[bool] = Counter()
    for claim, lease in zip(claims.keys, map(record.lease, claims.values), strict=True):
        keys = JobKeys(queue, claim.removeprefix(folders.claim))
        if lease and is_job(keys.number) and items.get(keys.job) is not None:
            by_fence[items.get(keys.fence(lease)) is not None] += 1
    return by_fence[True], by_fence[False]
