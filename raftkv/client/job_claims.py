"""Claims the oldest free job of a queue for a worker. `jobs.py` describes the keys.

Every worker wants the oldest job. If each tried only that one, all but one would lose, and would then compete
for the next. So one transaction tries several jobs in order, and claims the first that is still free:

    if job 57 is free: claim it
    else: if job 58 is free: claim it
          else: ...

A longer transaction costs more, so its length follows the number of *rivals*: the other workers on the queue.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Final, NamedTuple

from raftkv.client.encoding import Json
from raftkv.client.jobs import JobKeys, state_of
from raftkv.client.reads import Reads
from raftkv.client.responses import BadRequest, Item
from raftkv.client.transactions import Compare, Delete, Get, Increment, Operation, Put, Transactions, nested

# How many free jobs a worker lists. If others claim all of them first, it lists the queue again.
LISTED_JOBS_MIN: Final = 8
LISTED_JOBS_PER_RIVAL: Final = 2
LISTED_JOBS_MAX: Final = 32
TRIED_JOBS_MAX: Final = 8  # in one transaction, which a node lets nest this deep

_NO_LEASE: Final = "0"  # the lease of a key that has none, or that doesn't exist


class Claim(NamedTuple):
    """A job that belongs to a worker for as long as its `lease` lives."""

    keys: JobKeys
    value: bytes
    attempt: int  # counts from 1, and includes this one
    token: int  # fences the writes of this attempt
    lease: str
    previous_error: bytes | None  # why the attempt before this one failed, if its worker reported that


class Claimer:
    """Claims jobs for all workers that share one `Queue` object."""

    def __init__(self, queue: str, reads: Reads, transactions: Transactions) -> None:
        self._reads = reads
        self._transactions = transactions
        self._queue = queue
        # How many jobs the next transaction tries at least. It follows the recent races, because the number
        # of claims misses the rivals that are between two jobs.
        self._tried_jobs = 1
        self._tried_jobs_max = TRIED_JOBS_MAX  # lowered for good if the cluster rejects a transaction's size
        self.races_lost = 0  # the transactions that found none of their jobs free

    async def free_jobs(self) -> tuple[list[str], int]:
        """Returns the numbers of the oldest jobs without a claim, and how many claims there are."""
        claims = list_folder(self._reads, self._queue, "taken", keys_only=True)
        taken = {number async for number, claim in claims if state_of(claim) != "ready"}
        wanted = min(LISTED_JOBS_MAX, LISTED_JOBS_MIN + LISTED_JOBS_PER_RIVAL * len(taken))
        oldest = list_folder(self._reads, self._queue, "jobs", keys_only=True, limit=len(taken) + wanted)
        return [number async for number, _ in oldest if number not in taken], len(taken)

    async def claim_oldest(self, free: list[str], rivals: int, lease: str) -> Claim | None:
        """Claims the first of these jobs that is still free, and counts the attempt. Returns None if other
        workers have claimed all of them. Raises NotFound if the lease has expired."""
        count = max(rivals + 1, self._tried_jobs)
        while free:
            count = min(count, self._tried_jobs_max)
            tried = [JobKeys(self._queue, number) for number in free[:count]]
            try:
                result = await self._transactions.txn(*_claim_first_of(tried, lease))
            except BadRequest as error:
                if count == 1 or error.problem.code != "body_too_large":
                    raise
                self._tried_jobs_max = count // 2  # the cluster has a low --transaction-operations-max
                continue
            branch = _successful_branch(result.succeeded, result.responses)
            if branch is not None:
                position, responses = branch
                self._adapt(tried=count, needed=position + 1)
                return _claim_of(tried[position], lease, responses, result.revision)
            self.races_lost += 1
            free, count = free[count:], TRIED_JOBS_MAX
        return None

    def _adapt(self, *, tried: int, needed: int) -> None:
        """After a race, the next transaction tries one job more than this one needed. Otherwise the number
        shrinks by one, so a single win doesn't make a worker forget its rivals."""
        had_rivals = needed > 1
        self._tried_jobs = max(tried - 1, needed + 1 if had_rivals else 1)


async def list_folder(
    client: Reads, queue: str, folder: str, *, keys_only: bool = False, limit: int | None = None
) -> AsyncIterator[tuple[str, Item]]:
    """Yields the items in one of a queue's folders, oldest job first, each with its job's number."""
    prefix = f"{queue}/{folder}/"
    async for item in client.list(prefix, keys_only=keys_only, limit=limit):
        yield item.key.removeprefix(prefix), item


class _Transaction(NamedTuple):
    compare: list[Compare]
    success: list[Operation]
    failure: list[Json]


def _claim_first_of(jobs: list[JobKeys], lease: str) -> _Transaction:
    keys, *others = jobs
    return _Transaction(
        compare=[Compare(keys.claim, "lease", "==", _NO_LEASE), Compare(keys.job, "exists", "==", True)],
        success=[
            Get(keys.job),
            Increment(keys.attempts),
            Delete(keys.error, previous=True),
            Put(keys.claim, "", lease=lease),
            Put(keys.fence_prefix + lease, "", lease=lease),
        ],
        failure=[nested(*_claim_first_of(others, lease))] if others else [],
    )


def _claim_of(keys: JobKeys, lease: str, responses: Sequence[Json], revision: int) -> Claim:
    """Parses the responses to the `success` operations above. The revision has created the fence's key, so it
    is the fencing token."""
    stored, counted, deleted_error, *_ = responses
    error = deleted_error.get("prev")
    return Claim(
        keys=keys,
        value=stored["value"],
        attempt=counted["value"],
        token=revision,
        lease=lease,
        previous_error=error["value"] if error else None,
    )


def _successful_branch(succeeded: bool, responses: Sequence[Json]) -> tuple[int, Sequence[Json]] | None:
    """Descends into the result of `_claim_first_of`. Returns the position of the job that was claimed and the
    responses of its branch, or None if no job was free."""
    position = 0
    while not succeeded and responses:
        inner = responses[0]
        succeeded, responses = inner["succeeded"], inner["responses"]
        position += 1
    return (position, responses) if succeeded else None
