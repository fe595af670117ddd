"""Finds the oldest jobs of a queue that have no claim. `queues.py` describes the keys.

A delayed job keeps its place and its claim. So after an outage of whatever the jobs need, thousands of
claimed jobs may precede the first free one. Listing them for each take would cost the square of their number.
Instead, a worker lists them once, and then asks the history what has changed.

That would not help a process that takes only one job. So a first take that meets many claims does not list
them either, but searches for the first free job by counting.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from contextlib import suppress
from functools import cached_property
from itertools import pairwise
from typing import Final

from raftkv.client.encoding import Json, fields_of_keys, key_of
from raftkv.client.reads import Reads
from raftkv.client.responses import BadRequest, Compacted
from raftkv.client.transactions import Transactions
from raftkv.client.transport.requests import requests_of
from raftkv.client.watching import Watching

# How many free jobs a worker lists. If others claim all of them first, it lists the queue again.
LISTED_JOBS_MIN: Final = 8
LISTED_JOBS_PER_RIVAL: Final = 2
LISTED_JOBS_MAX: Final = 32
LONG_CLAIMS_MIN: Final = 32  # Fewer claims are cheaper to list again than to follow.
SEARCHED_RANGES: Final = 16  # in each step of a search, which takes two operations for each
NUMBER_MAX: Final = 10**12 - 1  # of a job

_COUNTED: Final = {"limit": 1, "keys_only": True}  # Such a read of a range also counts all of its keys.


class Backlogs(Reads, Transactions, Watching):
    """The part of `Client` that keeps long backlogs between takes, whichever `Queue` object makes them."""

    @cached_property
    def _idle_backlogs(self) -> dict[str, list[Backlog]]:
        return {}


async def free_jobs(client: Backlogs, queue: str) -> tuple[list[str], int]:
    """Returns the numbers of the oldest jobs without a claim, and how many claims there are.

    Each concurrent call has a backlog to itself, so that none waits for another's requests."""
    idle = client._idle_backlogs
    backlog = idle[queue].pop() if queue in idle else Backlog(queue)
    if not idle.get(queue):
        idle.pop(queue, None)
    free = await backlog.refresh(client)
    if backlog.is_long:
        idle.setdefault(queue, []).append(backlog)
    return free, len(backlog.claimed)


class Backlog:
    """What one worker knows of a queue: all claims, and the oldest jobs. Jobs and claims are named by number.

    Only one task may use it at a time, and it must be discarded if `refresh` does not return.
    """

    def __init__(self, queue: str) -> None:
        self.claimed: set[str] = set()
        self.free: list[str] = []  # those of `_jobs` that are not claimed, in order
        self._jobs: set[str] = set()  # all that are below `_unlisted`
        self._unlisted = ""
        self._revision: int | None = None  # Every change up to it is known. None if that was not asked.
        self._jobs_prefix = f"{queue}/jobs/"
        self._claims_prefix = f"{queue}/taken/"
        self._last_key = f"{queue}/last"

    @property
    def is_long(self) -> bool:
        """Whether it is worth keeping for the next take."""
        return len(self.claimed) >= LONG_CLAIMS_MIN

    async def refresh(self, client: Backlogs) -> list[str]:
        """Returns the oldest free jobs, as of a moment after the call began."""
        is_known_to_be_long = self.is_long
        if not is_known_to_be_long:
            await self._list_claims(client, limit=LONG_CLAIMS_MIN)
            if self.is_long and (free := await self._search(client)) is not None:
                return free
        if self.is_long and not await self._catch_up(client):
            await self._list_claims(client)
        wanted = min(LISTED_JOBS_MAX, LISTED_JOBS_MIN + LISTED_JOBS_PER_RIVAL * len(self.claimed))
        limit = wanted if self._unlisted else wanted + len(self.claimed)
        while len(self.free) < wanted and await self._list_jobs(client, limit) == limit:
            limit *= 2  # Other workers have claimed many jobs since.
        return self.free[:wanted]

    async def _list_claims(self, client: Backlogs, limit: int | None = None) -> None:
        """Starts afresh. A claim without a lease, which an import leaves behind, does not count.
        With a `limit`, all claims are known only if the backlog is not long afterwards."""
        prefix = self._claims_prefix
        self._revision = await client.revision(prefix) if limit is None else None
        claims = [claim async for claim in client.list(prefix, keys_only=True, limit=limit)]
        if len(claims) == limit and not all(claim.lease for claim in claims):
            claims = [claim async for claim in client.list(prefix, keys_only=True)]
        self.claimed = {claim.key.removeprefix(prefix) for claim in claims if claim.lease}
        self._jobs, self.free, self._unlisted = set(), [], ""

    async def _search(self, client: Backlogs) -> list[str] | None:
        """Returns the first few free jobs, or None if only a listing of all claims can tell.

        A range of numbers that has as many claims as jobs has no free job. That is wrong only if jobs were
        deleted by hand, and only until their claims expire."""
        last = await client.get(self._last_key, default=None)
        if last is None or not last.value.isdigit() or not 0 < int(last.value) < NUMBER_MAX:
            return None
        uneven = await self._uneven_ranges(client, [*_split(0, int(last.value) + 1), NUMBER_MAX])
        if uneven == []:
            return []
        while uneven:
            start, end = uneven[0]
            if end - start <= LISTED_JOBS_MAX:
                return await self._free_from(client, f"{start:012}") or None
            uneven = await self._uneven_ranges(client, _split(start, end))
        return None  # Other workers have claimed the jobs of that range since, or the node can't count.

    async def _uneven_ranges(self, client: Backlogs, bounds: list[int]) -> list[tuple[int, int]] | None:
        """Returns those ranges between the bounds that have more or fewer claims than jobs. Returns None if a
        claim has no lease, or if the cluster does not take such a transaction."""
        ranges = list(pairwise(bounds))
        all_leased = {
            **fields_of_keys(prefix=self._claims_prefix),
            "target": "lease",
            "op": "!=",
            "value": "0",
        }
        reads = [
            {"get": {**fields_of_keys(start=f"{prefix}{start:012}", end=f"{prefix}{end:012}"), **_COUNTED}}
            for start, end in ranges
            for prefix in (self._jobs_prefix, self._claims_prefix)
        ]
        with suppress(BadRequest):
            result = await client.txn([all_leased], reads)
            if result.succeeded:
                counts = [response["count"] for response in result.responses]
                return [numbers for at, numbers in enumerate(ranges) if counts[2 * at] != counts[2 * at + 1]]
        return None

    async def _free_from(self, client: Backlogs, start: str) -> list[str]:
        """Returns the free ones among the next jobs from this number on."""
        prefix = self._jobs_prefix
        listed = client.list(prefix, start=prefix + start, keys_only=True, limit=2 * LISTED_JOBS_MAX)
        jobs = [job.key.removeprefix(prefix) async for job in listed]
        if not jobs:
            return []
        prefix = self._claims_prefix
        claims = client.list(prefix, start=prefix + start, end=f"{prefix}{jobs[-1]}\0", keys_only=True)
        claimed = {claim.key.removeprefix(prefix) async for claim in claims if claim.lease}
        return [number for number in jobs if number not in claimed]

    async def _list_jobs(self, client: Backlogs, limit: int) -> int:
        """Lists further jobs, and returns how many there were."""
        prefix, count = self._jobs_prefix, 0
        start = prefix + self._unlisted if self._unlisted else None
        async for job in client.list(prefix, start=start, keys_only=True, limit=limit):
            number = job.key.removeprefix(prefix)
            self._note(self._jobs, number, is_present=True)
            self._unlisted, count = number + "\0", count + 1
        return count

    async def _catch_up(self, client: Backlogs) -> bool:
        """Applies the changes since `_revision`. Returns False if the history does not have them all.

        The listings may have included some of them already. Applying those again gives the same result."""
        if self._revision is None:
            return False
        claims = await self._changes(client, prefix=self._claims_prefix)
        jobs = claims and await self._changes(
            client, start=self._jobs_prefix, end=self._jobs_prefix + self._unlisted
        )
        if not claims or not jobs:
            return False
        for change in reversed(claims["changes"]):
            number = key_of(change).removeprefix(self._claims_prefix)
            self._note(self.claimed, number, is_present=bool(change.get("lease")))
        for change in reversed(jobs["changes"]):
            number = key_of(change).removeprefix(self._jobs_prefix)
            self._note(self._jobs, number, is_present=change["type"] == "put")
        self._revision = claims["revision"]  # the earlier of the two
        return True

    async def _changes(self, client: Backlogs, **keys: str) -> Json | None:
        """Returns a response of `/v1/history` with all changes of these keys, or None if there is none."""
        assert self._revision is not None
        query: dict[str, str | int] = {**fields_of_keys(**keys), "after": self._revision}
        with suppress(Compacted, BadRequest):  # A node of an earlier release does not know `after`.
            history = (await requests_of(client).read("/v1/history", query)).json()
            return None if history["truncated"] else history
        return None

    def _note(self, numbers: set[str], number: str, *, is_present: bool) -> None:
        """Adds the number to `claimed` or `_jobs`, or removes it. This keeps `free` up to date."""
        if is_present:
            numbers.add(number)
        else:
            numbers.discard(number)
        at = bisect_left(self.free, number)
        was_free = self.free[at : at + 1] == [number]
        is_free = number in self._jobs and number not in self.claimed
        if is_free and not was_free:
            self.free.insert(at, number)
        elif was_free and not is_free:
            del self.free[at]


def _split(start: int, end: int) -> list[int]:
    """Returns the bounds of up to `SEARCHED_RANGES` ranges that cover `start <= number < end`."""
    return [*range(start, end, math.ceil((end - start) / SEARCHED_RANGES)), end]
