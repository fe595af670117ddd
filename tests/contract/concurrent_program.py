"""A seeded program of concurrent calls, whose transcript must not depend on pipelining.

Each task has keys of its own, so its results are the same in any interleaving, except for revisions. The
client's token must cover only `app/`, and `app/full/` must have a quota of 0 keys.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from random import Random

from raftkv.client import Client, ClientError, HeldLock

TASKS = 12
VALUES = (b"", b"7", b"text\r\n", b"\xff\x00", b"x" * 3000) * 3 + (b"y" * 70_000,)


class Program:
    """With `cancels`, some calls are cancelled. `fault` runs concurrently, once the tasks are halfway."""

    def __init__(
        self, seed: int, steps: int, *, cancels: bool = True, fault: Callable[[], object] | None = None
    ) -> None:
        self._seed, self._steps, self._cancels, self._fault = seed, steps, cancels, fault

    async def run(self, client: Client) -> list[list[object]]:
        await client.delete_prefix("app/")
        return await asyncio.gather(*(self._task(client, number) for number in range(TASKS)))

    async def _task(self, client: Client, number: int) -> list[object]:
        random, prefix, transcript = Random(f"{self._seed} {number}"), f"app/{number}/", []
        for step in range(self._steps):
            if self._fault and (number, step) == (0, self._steps // 2):
                await asyncio.to_thread(self._fault)
            key = prefix + random.choice(("a", "b", "ü: ?//..", "\udcff"))
            try:
                transcript.append(self._comparable(await self._call(client, random, key)))
            except ClientError as error:
                problem = error.problem
                transcript.append(
                    (type(error), problem.status, problem.code, problem.outcome, problem.settled)
                )
        return [*transcript, *[self._comparable(item) async for item in client.list(prefix)]]

    def _call(self, client: Client, random: Random, key: str) -> Awaitable[object]:
        value, flag = random.choice(VALUES), random.random() < 0.5

        async def compare_and_swap() -> object:
            return await client.put(key, value, if_revision=(await client.get(key)).revision + flag)

        async def cancel_and_repeat() -> object:
            own = f"{client.client_id}-{random.getrandbits(64)}"
            calls = client.append(key, "+", idempotency_key=own), client.get(key), client.incr("app/unread")
            started = asyncio.gather(*calls, return_exceptions=True)
            for _ in range(random.randrange(8)):
                await asyncio.sleep(0)
            started.cancel()
            await asyncio.gather(started, return_exceptions=True)
            return (await client.append(key, "+", idempotency_key=own)).length

        calls = [
            lambda: client.put(key, value, previous=flag),
            lambda: client.put(key, value, content_type="text/plain; charset=utf-8", if_exists=flag),
            lambda: client.put(key, value, ttl_s=3600),
            lambda: client.put(key, value, lock=HeldLock("app/lock", 1)),
            lambda: client.put("app/full/key", value),
            lambda: client.append(key, value),
            lambda: client.incr(key, 3),
            lambda: client.touch(key, no_ttl=True),
            lambda: client.delete(key, previous=flag),
            lambda: client.get(key),
            lambda: client.get_item(key),
            lambda: client.get("other/key"),
            lambda: client.get(key, min_revision=-1),
            compare_and_swap,
        ]
        if self._cancels:
            calls.append(cancel_and_repeat)
        if (
            not self._fault
        ):  # After a lost response, these rejections would rightly leave the outcome unknown.
            calls += [lambda: client.put("other/key", value), lambda: client.put(key, "", content_type="bad")]
        return random.choice(calls)()

    def _comparable(self, result: object) -> object:
        if not dataclasses.is_dataclass(result):
            return result
        return {
            name: bool(value) if name == "lease" or name.endswith("revision") else self._comparable(value)
            for name, value in (
                (each.name, getattr(result, each.name)) for each in dataclasses.fields(result)
            )
            if not (self._fault and name == "replayed")
        }
