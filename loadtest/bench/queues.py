"""Work queues from Python, beside a NATS JetStream work queue that also syncs every write.

Each producer and worker has its own client, unless the case shares one. All run in this process. A worker
takes one job at a time, and waits until its completion is acknowledged. The step `work` drains the queue with
`Queue.work` instead of `take`. NATS has no such distinction.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from loadtest.bench.cases import VALUE_BYTES, QueueStep
from loadtest.bench.clusters import Cluster, Nats, Raftkv, running
from raftkv.client import Client, Job, Put

JOB: Final = b"j" * VALUE_BYTES
JOBS: Final = 256  # in one turn
TIMEOUT_S: Final = 100
IDLE_WORKERS: Final = 1_000
DELAYED_JOBS: Final = 100_000
GROWTH_MAX: Final = 1.1

_NAMES: Final = (f"queue{number}" for number in itertools.count())


class Calls(NamedTuple):
    add: Callable[[], Awaitable[object]]
    process: Callable[[], Awaitable[object]]
    work: Callable[[int], Awaitable[None]] | None = None  # processes this many jobs


class Turn(NamedTuple):
    jobs_per_s: float
    cpu_ms: float  # per job, in all nodes together


def check_growth(directory: Path, rounds: int, ours: Raftkv) -> int:
    """Returns 1 if idle workers or delayed jobs make a job more expensive for the nodes."""
    with running([ours], directory):
        return int(max(asyncio.run(growths(ours, rounds))) > GROWTH_MAX)


async def growths(ours: Raftkv, rounds: int) -> list[float]:
    """Returns how many times as much CPU time a job takes with idle workers, and behind delayed jobs."""

    async def growth(label: str, case: QueueStep, clients: int, name: str = "") -> float:
        pairs = [(await turn(ours, case, 1), await turn(ours, case, clients, name)) for _ in range(rounds)]
        ratio = median(loaded.cpu_ms / plain.cpu_ms for plain, loaded in pairs)
        print(
            f"{label}: {ratio:.2f} times {median(plain.cpu_ms for plain, _ in pairs):.2f} ms of CPU per job",
            flush=True,
        )
        return ratio

    idle = await growth(f"{IDLE_WORKERS:,} idle workers", "one at a time", IDLE_WORKERS)
    async with Client(f"http://{ours.addresses[ours.leader()]}", timeout_s=TIMEOUT_S) as client:
        lease = await client.grant_lease(3_600)
        for first in range(1, DELAYED_JOBS, 50):
            ids = range(first, first + 50)
            claims = [Put(f"delayed/taken/{id:012}", "backoff", lease=lease) for id in ids]
            await client.txn(success=[*claims, *(Put(f"delayed/jobs/{id:012}", JOB) for id in ids)])
    # The first claim scans the delayed jobs once, and writing them has started snapshots.
    await turn(ours, "drain", 1, "delayed")
    while ours.is_taking_snapshot():  # noqa: ASYNC110  # The nodes are other processes.
        await asyncio.sleep(0.5)
    return [idle, await growth(f"{DELAYED_JOBS:,} delayed jobs", "drain", 1, "delayed")]


async def turn(
    cluster: Cluster,
    case: QueueStep,
    clients: int,
    name: str = "",
    *,
    shares_client: bool = False,
    handler_s_max: float = 0.0,
) -> Turn:
    name, address = name or next(_NAMES), cluster.addresses[cluster.leader()]
    connect = partial(_nats if isinstance(cluster, Nats) else _raftkv, handler_s_max)
    finished: asyncio.Queue[None] = asyncio.Queue()

    async def repeat(call: Callable[[], Awaitable[object]], count: int) -> None:
        for _ in range(count):
            await call()
            finished.put_nowait(None)

    async def run_share(calls: Calls) -> None:
        if case == "work" and calls.work is not None:
            await calls.work(JOBS // clients)
        else:
            await repeat(calls.add if case == "add" else calls.process, JOBS // clients)

    async def one_at_a_time(count: int) -> None:
        for _ in range(count):
            await producer.add()
            await finished.get()

    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        (producer,) = await stack.enter_async_context(connect(address, name, True, 1))
        others: list[Calls] = []
        for tasks in [clients] if shares_client else [1] * clients:
            others += await stack.enter_async_context(connect(address, name, False, tasks))
        workers = []
        if case == "one at a time":
            workers = [group.create_task(repeat(each.process, JOBS + clients)) for each in others]
            await one_at_a_time(clients)  # This opens the connections.
        elif case in ("drain", "work"):
            await asyncio.gather(*(producer.add() for _ in range(JOBS)))
        cpu_before_s, began = sum(cluster.cpu_seconds()), time.monotonic()
        if workers:
            await one_at_a_time(JOBS)
        else:
            await asyncio.gather(*map(run_share, others))
        result = Turn(
            JOBS / (time.monotonic() - began), 1000 * (sum(cluster.cpu_seconds()) - cpu_before_s) / JOBS
        )
        while unfinished := [
            worker for worker in workers if worker.cancel()
        ]:  # nats-py can swallow a cancellation.
            await asyncio.wait(unfinished, timeout=5)
    return result


async def _spend(duration_s_max: float) -> None:
    if duration_s_max:
        await asyncio.sleep(random.uniform(0, duration_s_max))


@asynccontextmanager
async def _raftkv(
    handler_s_max: float, address: str, name: str, _is_first: bool, tasks: int
) -> AsyncIterator[list[Calls]]:
    async with Client(f"http://{address}", timeout_s=TIMEOUT_S) as client:
        queue = client.queue(name, ttl_s=TIMEOUT_S)
        await client.status()  # Like the client of NATS, it connects before the turn.

        async def process() -> None:
            async with queue.take() as job:
                assert job.value == JOB
                await _spend(handler_s_max)

        async def work(count: int) -> None:
            stop, values = asyncio.Event(), []

            async def handle(job: Job) -> None:
                values.append(job.value)
                await _spend(handler_s_max)
                if len(values) == count:
                    stop.set()

            await queue.work(handle, stop=stop)
            assert values == [JOB] * count

        yield [Calls(lambda: queue.put(JOB), process, work)] * tasks


@asynccontextmanager
async def _nats(
    handler_s_max: float, address: str, name: str, is_first: bool, tasks: int
) -> AsyncIterator[list[Calls]]:
    nats: Any = import_module("nats")
    async with await nats.connect(f"nats://{address}") as connection:
        stream = connection.jetstream()
        async with asyncio.timeout(TIMEOUT_S):
            while is_first:
                with suppress(nats.errors.Error):  # JetStream elects its leader after the ports have opened.
                    await stream.add_stream(name=name, subjects=[name], retention="workqueue", num_replicas=3)
                    break
                await asyncio.sleep(0.2)
        # Concurrent fetches from one subscription would compete for its inbox.
        subscriptions = [await stream.pull_subscribe(name, "workers", stream=name) for _ in range(tasks)]

        async def process(subscription: Any) -> None:
            (message,) = await subscription.fetch(1, timeout=TIMEOUT_S)
            assert message.data == JOB
            await _spend(handler_s_max)
            await message.ack_sync(TIMEOUT_S)

        add = partial(stream.publish, name, JOB, timeout=TIMEOUT_S)
        yield [Calls(add, partial(process, subscription)) for subscription in subscriptions]
        if is_first:
            await stream.delete_stream(name)
