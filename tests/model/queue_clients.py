"""A producer and a worker that report what they do, for the oracle in `queue_history.py`.

They use only the client's public interface, so an earlier release can run them too:

    python -m tests.model.queue_clients produce|work NAME URL...
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from random import Random

from raftkv.client import Client, ClientError, LockLost

QUEUE = "shop/mail"
TTL_S = 3.0
LARGE_BYTES = 900_000

Report = Callable[[str, str], None]  # takes an event, and the name of its job


class JobFailed(Exception):
    pass


def value_of(job: str) -> bytes:
    return f"{job} ".encode().ljust(int(job.rpartition("-")[2]), b".")


def name_of(value: bytes) -> str:
    return value.partition(b" ")[0].decode()


async def produce(client: Client, name: str, rng: Random, report: Report) -> None:
    queue = client.queue(QUEUE)
    for number in itertools.count():
        job = f"{name}-{number}-{LARGE_BYTES if number % 40 == 3 else rng.choice((30, 2_000))}"
        report("adding", job)
        try:
            await queue.put(value_of(job))
        except ClientError as error:
            report("rejected" if error.outcome == "not_applied" else "unknown", job)
        else:
            report("added", job)
        await asyncio.sleep(rng.choice((0, 0, 0.2, 2.0)))


async def work(client: Client, _name: str, rng: Random, report: Report) -> None:
    queue = client.queue(QUEUE, ttl_s=TTL_S, backoff_s=0.3, attempts_max=3)
    while True:
        report("waiting", "-")
        try:
            with suppress(JobFailed):
                async with queue.take() as claimed:
                    job = name_of(claimed.value)
                    report("started" if claimed.value == value_of(job) else "corrupt", job)
                    await asyncio.sleep(rng.choice((0, 0, 0.05, 1.2)))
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
        run = {"produce": produce, "work": work}[role]
        await run(
            client, name, Random(name), lambda *words: print(time.monotonic(), name, *words, flush=True)
        )


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
