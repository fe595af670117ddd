"""Keeps room for one worker, so that a full queue can be drained. `queues.py` describes the other keys.

Taking a job writes keys before finishing it deletes any, and a quota makes no exception for that. So a queue
with a backlog has two keys that are exactly as large as a claim and its fence:

    NAME/spare/claim    the number of the last job that failed in this room
    NAME/spare/fence    padding

A worker that is refused *borrows* their room: one transaction replaces them with its claim, and the one that
ends the attempt puts them back. Neither adds anything, so both pass under any quota, and on a low disk. If
the worker dies, the room is free for the next one, because no producer adds a job without the spare keys.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from raftkv.client.encoding import Json, fields_of_key, fields_of_keys
from raftkv.client.queue_backlog import Backlogs
from raftkv.client.responses import ClientError
from raftkv.client.transactions import Compare, Delete, Get, Operation, Put, nested

LEASE_DIGITS: Final = 16  # The value of a borrowed fence pads a shorter id to this length.
NO_JOB: Final = "0" * 12
_PADDING: Final = " " * (len(f"taken/fence/{NO_JOB}/") + LEASE_DIGITS - len("spare/claim" + "spare/fence"))
_LISTED_JOBS: Final = 32  # at a time, in the search for a free one


class Spare:
    """The spare keys of one queue. It keeps no state."""

    def __init__(self, client: Backlogs, queue: str) -> None:
        self._client = client
        self._queue = queue
        self._claim, self._fence = f"{queue}/spare/claim", f"{queue}/spare/fence"
        self._jobs = f"{queue}/jobs/"
        self.exists = Compare(self._claim, "exists", "==", True)

    def puts(self, failed: str = NO_JOB) -> list[Operation]:
        return [Put(self._claim, failed), Put(self._fence, _PADDING)]

    def deletes(self) -> list[Operation]:
        return [Delete(self._claim), Delete(self._fence)]

    def first_job(self) -> Json:
        """Returns an operation whose `items` tell whether the queue has any job."""
        return {"get": {**fields_of_key(self._jobs, "prefix"), "limit": 1, "keys_only": True}}

    def probe(self, number: str) -> Json:
        """Returns an operation that succeeds if the spare keys may be needless without this job."""
        following = f"{self._jobs}{int(number) + 1 if number.isdecimal() else 0:012}"
        return nested([self.exists, Compare(following, "exists", "==", False)], [], [])

    async def removal(self, job: str) -> list[Json]:
        """Returns the operations that remove the spare keys if the queue has no job other than this key. An
        empty queue keeps no room. It looks first, because comparing a long queue would be slow."""
        if [each async for each in self._client.list(self._jobs, keys_only=True, limit=2) if each.key != job]:
            return []
        others = (
            fields_of_keys(start=self._jobs, end=job),
            fields_of_keys(start=job + "\0", end=f"{self._queue}/jobs0"),
        )
        are_empty = [{**keys, "target": "version", "op": "==", "value": 0} for keys in others]
        return [nested(are_empty, self.deletes(), [])]

    async def next_job(self, oldest: str) -> tuple[str, str]:
        """Returns the job to try, and the last one that failed. There may be no room to delay a failed job,
        so the jobs after it come first, and then the `oldest` free one."""
        stored = await self._client.get(self._claim, default=None)
        after = failed = NO_JOB if stored is None else stored.value.decode(errors="replace")
        while failed != NO_JOB and (jobs := await self._numbers("jobs", after)):
            claimed = await self._numbers("taken", after)
            if free := [number for number in jobs if number not in claimed]:
                return free[0], failed
            after = jobs[-1]
        return oldest, NO_JOB

    async def _numbers(self, folder: str, after: str) -> list[str]:
        prefix = f"{self._queue}/{folder}/"
        items = self._client.list(prefix, start=f"{prefix}{after}\0", keys_only=True, limit=_LISTED_JOBS)
        return [item.key.removeprefix(prefix) async for item in items]

    async def lease(self, ttl_s: float) -> str | None:
        """Returns a new lease that has the first spare key, or None if another worker's has. A full cluster
        grants no lease, but a key can get one by a TTL. Raises ClientError if the keys are gone, and have no
        room either."""
        is_free = Compare(self._claim, "lease", "==", "0")
        writes = [Put(self._claim, NO_JOB, ttl_s=ttl_s), Put(self._fence, _PADDING)]
        result = await self._client.txn([is_free], [*writes, Get(self._claim)])
        return str(result.responses[-1]["lease"]) if result.succeeded else None

    def explain(self, refusal: ClientError) -> ClientError:
        detail = (
            f"taking a job needs room for two small keys. Deleting {self._queue}/errors/ loses only the "
            f"reasons of failed attempts. The cluster said: {refusal.problem.detail}"
        )
        return type(refusal)(replace(refusal.problem, detail=detail))
