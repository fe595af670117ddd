"""A producer and a worker that report what they do, for the oracle in `queue_history.py`.

The roles `produce`, `work` and `work_in_tasks` use only the client's public interface, so an earlier release
can run them:

    python -m tests.model.queue_clients produce|work|work_in_tasks|work_in_loops|work_in_threads NAME URL...
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import logging
import os
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random

import raftkv.client
from raftkv.client import Client, ClientError, Compare, Job, LockLost, SyncClient

QUEUE = "shop/mail"
TTL_S = 3.0
LOOP_TTL_S = 8.0  # for `Queue.work` in the nemesis. No failover takes two thirds of it.
BRIEF_LOG_S = LOOP_TTL_S / 16
LOOPS = 3  # on one client
DELAY_S = 2.0
LARGE_BYTES = 900_000

Report = Callable[..., None]  # takes an event, the name of its job, and perhaps the fencing token


class JobFailed(Exception):
    pass


def value_of(job: str) -> bytes:
    return f"{job} ".encode().ljust(int(job.rpartition("-")[2]), b".")


def name_of(value: bytes) -> str:
    return value.partition(b" ")[0].decode()


async def produce(client: Client, name: str, rng: Random, report: Report) -> None:
    """Adds some jobs concurrently, so that they share a request. Some are delayed, some put twice, and
    some are a step of a transaction, whose comparison may fail."""
    queue, numbers = client.queue(QUEUE), itertools.count()
    has_options = "delay_s" in inspect.signature(queue.put).parameters

    async def enqueue(holds: bool, value: bytes, delay_s: float = 0, **options: str) -> int | None:
        compare = Compare(f"{QUEUE}/closed", "exists", "==", not holds)
        result = await client.txn([compare], [raftkv.client.Enqueue(QUEUE, value, delay_s)], **options)
        return result.responses[0]["id"] if result.succeeded else None

    async def add(number: int) -> None:
        job = f"{name}-{number}-{LARGE_BYTES if number % 40 == 3 else rng.choice((30, 2_000))}"
        report("adding", job)
        options, ids, outcomes = {}, set(), set()
        if has_options and rng.random() < 0.2:
            options["delay_s"] = DELAY_S
            report("delaying", job)
        if has_options and rng.random() < 0.3:
            options["idempotency_key"] = job
        put = queue.put
        if hasattr(raftkv.client, "Enqueue") and rng.random() < 0.25:
            put = partial(enqueue, rng.random() < 0.8)
        for is_repeat in (False, True) if "idempotency_key" in options else (False,):
            if is_repeat:
                await asyncio.sleep(rng.choice((0, 0.5)))
                report("repeating", job)
            try:
                if (job_id := await put(value_of(job), **options)) is None:
                    outcomes.add("not_applied")
                    continue
                ids.add(job_id)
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


async def work_in_loop(client: Client, _name: str, rng: Random, report: Report, ttl_s: float = TTL_S) -> None:
    """Runs `Queue.work`, and stops it at random moments, as a deployment does."""

    async def handle(claimed: Job) -> None:
        attempt = _ReportedAttempt(claimed, stop.is_set, rng, report)
        await asyncio.sleep(attempt.duration_s)
        while attempt.is_on_hold():  # noqa: ASYNC110 (another process decides)
            await asyncio.sleep(0.1)
        attempt.finish()

    while True:
        stop = asyncio.Event()
        asyncio.get_running_loop().call_later(rng.uniform(0, 30), stop.set)
        report("waiting", "-")
        await client.queue(QUEUE, ttl_s=ttl_s, backoff_s=0.3, attempts_max=3).work(handle, stop=stop)


async def work_in_loops(client: Client, name: str, rng: Random, report: Report) -> None:
    """Its log handler blocks the event loop, but never for long enough to excuse a lost claim."""
    logging.getLogger().addHandler(_SlowHandler(lambda: BRIEF_LOG_S))
    await asyncio.gather(*(work_in_loop(client, name, rng, report, LOOP_TTL_S) for _ in range(LOOPS)))


def work_in_threads(client: SyncClient, rng: Random, report: Report) -> None:
    """Like `work_in_loops`. Here, a log handler may take any time for an error."""
    logging.getLogger().addHandler(_SlowHandler(lambda: rng.choice((0, 0, 0, 0.5, LOOP_TTL_S + 1))))

    def handle(claimed: Job, is_stopped: Callable[[], bool]) -> None:
        attempt = _ReportedAttempt(claimed, is_stopped, rng, report)
        time.sleep(attempt.duration_s)
        while attempt.is_on_hold():
            time.sleep(0.1)
        attempt.finish()

    def run() -> None:
        queue = client.queue(QUEUE, ttl_s=LOOP_TTL_S, backoff_s=0.3, attempts_max=3)
        while True:
            stop = threading.Event()
            threading.Timer(rng.uniform(0, 90), stop.set).start()
            queue.work(partial(handle, is_stopped=stop.is_set), stop=stop)

    for _ in range(LOOPS - 1):
        threading.Thread(target=run).start()
    run()


class _SlowHandler(logging.StreamHandler):
    def __init__(self, delay_s: Callable[[], float]) -> None:
        super().__init__()
        self._delay_s = delay_s

    def emit(self, record: logging.LogRecord) -> None:
        super().emit(record)
        time.sleep(self._delay_s() if record.levelno >= logging.ERROR else BRIEF_LOG_S)


class _ReportedAttempt:
    """Reports the steps of a job under `Queue.work`, including the end, which a handler is not told."""

    def __init__(self, claimed: Job, is_stopped: Callable[[], bool], rng: Random, report: Report) -> None:
        job, attempt = name_of(claimed.value), claimed._attempt
        self._fails = rng.random() < 0.3
        self.duration_s = rng.choice((0, 0, 0.05, 1.2))
        self._report = lambda event: report(event, job, claimed.token)
        end = attempt.end

        async def end_and_report(*arguments: object) -> None:
            try:
                await end(*arguments)
                self._report("failed" if self._fails else "completed")
            except LockLost:
                self._report("failed" if self._fails else "lost")
                raise
            except ClientError:
                self._report("stopped" if is_stopped() else "unconfirmed")
                raise
            finally:
                report("waiting", "-")

        attempt.end = end_and_report
        self._report("started" if claimed.value == value_of(job) else "corrupt")

    def is_on_hold(self) -> bool:
        """While the file $QUEUE_HOLD exists, no job succeeds. The nemesis thus decides when they do."""
        is_held = not self._fails and "QUEUE_HOLD" in os.environ and Path(os.environ["QUEUE_HOLD"]).exists()
        if is_held:
            self._report("holding")
        return is_held

    def finish(self) -> None:
        if self._fails:
            raise JobFailed
        self._report("completing")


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
                    report("started" if claimed.value == value_of(job) else "corrupt", job, claimed.token)
                    await run_job()
                    if rng.random() < 0.3:
                        raise JobFailed
                    report("completing", job)
                report("completed", job)
        except LockLost:
            report("lost", job)
        except ClientError:
            await asyncio.sleep(0.2)


def main(role: str, name: str, *urls: str) -> None:
    def report(*words: object) -> None:
        os.write(1, f"{time.monotonic()} {name} {' '.join(map(str, words))}\n".encode())

    async def run() -> None:
        roles = {each.__name__: each for each in (produce, work, work_in_tasks, work_in_loops)}
        async with Client(urls) as client:
            await roles[role](client, name, Random(name), report)

    if role == "work_in_threads":
        work_in_threads(SyncClient(urls), Random(name), report)
    else:
        asyncio.run(run())


if __name__ == "__main__":
    main(*sys.argv[1:])
