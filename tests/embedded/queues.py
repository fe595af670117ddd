"""Steps that the tests of queues share."""

from __future__ import annotations

from contextlib import suppress

from raftkv.client import Client, JobStatus, Queue, QueueEmpty

HOUR_S = 3600


async def fail(queue: Queue, message: str = "no route") -> int:
    with suppress(ValueError):
        async with queue.take() as job:
            raise ValueError(message)
    return job.attempt


async def list_jobs(queue: Queue, state=None) -> list[JobStatus]:
    return [job async for job in queue.jobs(state)]


async def keys(client: Client) -> list[str]:
    return [item.key async for item in client.list("mail/")]


async def take_all(queue: Queue) -> list[int]:
    ids = []
    with suppress(QueueEmpty):
        while True:
            async with queue.take(timeout_s=0) as job:
                ids.append(job.id)
    return ids
