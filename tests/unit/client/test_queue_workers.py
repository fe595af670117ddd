"""How a worker waits, claims and keeps its claim. `tests/embedded/test_queues.py` runs queues on a node."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator

import pytest

from raftkv.client import BadRequest, Client, Item, JobStatus, NotFound, QueueEmpty, TransactionResult
from raftkv.client.responses import Problem
from tests.unit.client.virtual import N1, in_virtual_time, now_s

WON = "won"
LOST = "lost"
SECOND = "won the second job"


def problem(code: str) -> Problem:
    return Problem(400, code, "", "not_applied", retryable=False)


TOO_LARGE = BadRequest(problem("body_too_large"))


class Cluster(Client):
    """A client with a scripted cluster. Each claim has the next of `outcomes`, and then wins."""

    def __init__(self, *outcomes: str | Exception, jobs: int = 8, rivals: int = 0) -> None:
        super().__init__(N1)
        self.outcomes = [*outcomes]
        self.keys = {f"q/jobs/{number}": b"job" for number in range(10, 10 + jobs)}
        self.keys |= {f"q/taken/{number}": b"" for number in range(rivals)}
        self.calls: list[tuple] = []

    def called(self, name: str) -> list:
        return [argument for call, argument in self.calls if call == name]

    async def grant_lease(self, ttl_s: float) -> str:
        self.calls.append(("grant", None))
        return str(len(self.called("grant")))

    async def keep_lease(self, lease: str) -> None:
        self.calls.append(("keep", now_s()))

    async def end_lease(self, lease: str, **_: object) -> None:
        self.calls.append(("end", lease))

    async def revision(self, *_: object) -> int:
        return 57

    async def changed(self, prefix: str, *, after: int, timeout_s: float) -> None:
        self.calls.append(("changed", after))
        await asyncio.sleep(timeout_s)

    async def list(self, prefix: str, **_: object) -> AsyncIterator[Item]:
        self.calls.append(("list", prefix))
        assert len(self.calls) < 100, "the worker polls"
        for key, value in self.keys.items():
            if key.startswith(prefix):
                yield Item(key, value, "", 1, 1, 1, lease="a")

    async def txn(self, compare, success, failure=()) -> TransactionResult:
        if len(compare) == 1:
            self.calls.append(("outcome", None))
            return TransactionResult(True, 1, ())
        self.calls.append(("claim", 1 + str(failure).count("'txn'")))  # the number of jobs that it tries
        outcome = self.outcomes.pop(0) if self.outcomes else WON
        if isinstance(outcome, Exception):
            raise outcome
        claimed = ({"value": b"job"}, {"value": 1}, {})
        responses = {WON: claimed, LOST: (), SECOND: ({"succeeded": True, "responses": claimed},)}
        return TransactionResult(outcome == WON, 1, responses[outcome])


async def work(queue, seconds: float = 0, **options) -> int:
    async with queue.take(**options) as job:
        await asyncio.sleep(seconds)
    return job.id


@pytest.mark.parametrize("timeout_s", [-1, math.nan])
async def test_a_wait_for_a_job_must_be_a_duration(timeout_s: float) -> None:
    with pytest.raises(ValueError, match="must be at least 0"):
        await work(Cluster().queue("q"), timeout_s=timeout_s)


@in_virtual_time
async def test_an_idle_worker_waits_for_a_change_instead_of_polling() -> None:
    cluster = Cluster(jobs=0)
    queue = cluster.queue("q")
    with pytest.raises(QueueEmpty):
        await work(queue, timeout_s=3)
    assert (cluster.called("changed"), now_s(), queue.races_lost) == ([57, 57], 3, 0)


@in_virtual_time
async def test_a_claim_is_renewed_during_the_block_and_nothing_goes_on_after_it() -> None:
    cluster = Cluster()
    await work(cluster.queue("q", ttl_s=3), seconds=2.5, timeout_s=1)
    calls = list(cluster.calls)
    await asyncio.sleep(10)
    assert (cluster.called("keep"), cluster.called("end")) == ([1, 2], ["1"])
    assert cluster.calls == calls


@in_virtual_time
async def test_a_worker_whose_lease_has_expired_goes_on_with_a_new_one() -> None:
    cluster = Cluster(NotFound(problem("lease_not_found")))
    await work(cluster.queue("q"))
    assert cluster.called("end") == ["1", "2"]


@in_virtual_time
async def test_a_worker_that_loses_every_race_lists_the_queue_again() -> None:
    cluster = Cluster(LOST, LOST)
    queue = cluster.queue("q")
    assert await work(queue) == 10
    assert (cluster.called("claim"), cluster.called("list").count("q/jobs/")) == ([1, 7, 1], 2)
    assert queue.races_lost == 2
    queue.races_lost = 0
    assert queue.races_lost == 0


@in_virtual_time
async def test_a_worker_tries_more_jobs_after_a_race_and_fewer_after_each_win() -> None:
    cluster = Cluster(SECOND, rivals=1)
    queue = cluster.queue("q")
    assert await work(queue) == 11
    del cluster.keys["q/taken/0"]
    for _ in range(3):
        await work(queue)
    assert cluster.called("claim") == [2, 3, 2, 1]


@in_virtual_time
async def test_a_claim_that_is_too_large_is_halved_and_tries_the_same_jobs() -> None:
    cluster = Cluster(TOO_LARGE, TOO_LARGE, rivals=7)
    assert await work(cluster.queue("q")) == 10
    assert cluster.called("claim") == [8, 4, 2]


@pytest.mark.parametrize(("error", "rivals"), [(TOO_LARGE, 0), (BadRequest(problem("forbidden")), 7)])
@in_virtual_time
async def test_a_claim_that_halving_cannot_help_fails(error: BadRequest, rivals: int) -> None:
    with pytest.raises(BadRequest):
        await work(Cluster(error, rivals=rivals).queue("q"))


@in_virtual_time
async def test_a_dead_letter_is_not_also_delayed() -> None:
    cluster = Cluster()
    with pytest.raises(KeyError):
        async with cluster.queue("q", attempts_max=1).take():
            raise KeyError
    assert len(cluster.called("outcome")) == 1


async def test_a_listing_has_only_the_jobs_in_that_state_and_skips_foreign_keys() -> None:
    cluster = Cluster(jobs=2)
    cluster.keys |= {"q/taken/10": b"", "q/jobs/README": b"", "q/jobs/11": None, "q/attempts/11": b""}
    assert [job async for job in cluster.queue("q").jobs("ready")] == [JobStatus(11, "ready", 0, "", b"")]


async def test_a_dead_letter_can_be_deleted_like_a_job(monkeypatch: pytest.MonkeyPatch) -> None:
    async def txn(success) -> TransactionResult:
        return TransactionResult(True, 1, tuple({"deleted": n} for n in deleted))

    queue = (cluster := Cluster()).queue("q")
    monkeypatch.setattr(cluster, "txn", txn)
    for deleted in ((1, 0), (0, 1)):  # noqa: B007  # the transaction reads it
        await queue.delete(1)
    deleted = (0, 0)
    with pytest.raises(NotFound):
        await queue.delete(1)
