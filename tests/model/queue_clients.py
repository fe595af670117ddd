"""A producer and a worker that report what they do, for the oracle in `queue_history.py`.

Except for `work_in_loop`, they use only the client's public interface, so an earlier release can run them:

    python -m tests.model.queue_clients produce|work|work_in_tasks|work_in_loop NAME URL...
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random

from raftkv.client import Client, ClientError, Job, LockLost

QUEUE = "shop/mail"
TTL_S = 3.0
DELAY_S = 2.0
LARGE_BYTES = 900_000

Report = Callable[[str, str], None]  # takes an event, and the name of its job


class JobFailed(Exception):
    pass


def value_of(job: str) -> bytes:
    return f"{job} ".encode().ljust(int(job.rpartition("-")[2]), b".")


def name_of(value: bytes) -> str:
    return value.partition(b" ")[0].decode()


async def produce(client: Client, name: str, rng: Random, report: Report) -> None:
    """Adds some jobs concurrently, so that they share a request. Some are delayed, and some put twice."""
    queue, numbers = client.queue(QUEUE), itertools.count()
    has_options = "delay_s" in inspect.signature(queue.put).parameters

    async def add(number: int) -> None:
        job = f"{name}-{number}-{LARGE_BYTES if number % 40 == 3 else rng.choice((30, 2_000))}"
        report("adding", job)
        options, ids, outcomes = {}, set(), set()
        if has_options and rng.random() < 0.2:
            options["delay_s"] = DELAY_S
            report("delaying", job)
        if has_options and rng.random() < 0.3:
            options["idempotency_key"] = job
        for is_repeat in (False, True) if "idempotency_key" in options else (False,):
            if is_repeat:
                await asyncio.sleep(rng.choice((0, 0.5)))
                report("repeating", job)
            try:
                ids.add(await queue.put(value_of(job), **options))
                report("added" if len(ids) == 1 else "duplicated", job)
            except ClientError as error:
                outcomes.add(error.outcome)
        if not ids:
            report("rejected" if outcomes == {"not_applied"} else "unknown", job)

    while True:
        await asyncio.gather(*map(add, itertools.islice(numbers, rng.choice((1, 1, 3)))))
        await asyncio.sleep(rng.choice((0, 0.2, 2.5)))


async def work(client: Client, _name: str, rng: Random, report: Report) -> None:
    await _work(client, rng, report, lambda: asyncio.sleep(rng.choice((0, 0, 0.05, 1.2))))


async def work_in_tasks(client: Client, _name: str, rng: Random, report: Report) -> None:
    """Runs several workers on one client. Their jobs end together, so the completions share a request."""
    tick = asyncio.Event()

    async def end_jobs() -> None:
        while True:
            await asyncio.sleep(0.5)
            tick.set()
            tick.clear()

    await asyncio.gather(end_jobs(), *(_work(client, rng, report, tick.wait) for _ in range(3)))


async def work_in_loop(client: Client, _name: str, rng: Random, report: Report) -> None:
    """Runs `Queue.work`, and stops it at random moments, as a deployment does."""

    async def handle(claimed: Job) -> None:
        job, end_with, fails = name_of(claimed.value), claimed._attempt.lease.end_with, rng.random() < 0.3

        async def end_and_report(request: Awaitable[None]) -> None:
            """`work` does not tell its handler whether the completion has succeeded."""
            try:
                await end_with(request)
                report("failed" if fails else "completed", job)
            except LockLost:
                report("failed" if fails else "lost", job)
                raise
            finally:
                report("waiting", "-")

        claimed._attempt.lease.end_with = end_and_report
        report("started" if claimed.value == value_of(job) else "corrupt", job)
        await asyncio.sleep(rng.choice((0, 0, 0.05, 1.2)))
        if fails:
            raise JobFailed
        report("completing", job)

    while True:
        stop = asyncio.Event()
        asyncio.get_running_loop().call_later(rng.uniform(0, 30), stop.set)
        report("waiting", "-")
        await client.queue(QUEUE, ttl_s=TTL_S, backoff_s=0.3, attempts_max=3).work(handle, stop=stop)


async def _work(
    client: Client, rng: Random, report: Report, run_job: Callable[[], Awaitable[object]]
) -> None:
    queue = client.queue(QUEUE, ttl_s=TTL_S, backoff_s=0.3, attempts_max=3)
    while True:
        report("waiting", "-")
        try:
            with suppress(JobFailed):
                async with queue.take() as claimed:
                    job = name_of(claimed.value)
                    report("started" if claimed.value == value_of(job) else "corrupt", job)
                    await run_job()
                    if rng.random() < 0.3:
                        raise JobFailed
                    report("completing", job)
                report("completed", job)
        except LockLost:
            report("lost", job)
        except ClientError:
            await asyncio.sleep(0.2)


async def main(role: str, name: str, *urls: str) -> None:
    async with Client(urls) as client:
        run = {each.__name__: each for each in (produce, work, work_in_tasks, work_in_loop)}[role]
        await run(
            client, name, Random(name), lambda *words: print(time.monotonic(), name, *words, flush=True)
        )


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
