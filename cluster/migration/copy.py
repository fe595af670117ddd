"""Keeps raftkv's keys the same as etcd's, until the clients have moved.

There are two ways to write. `align` goes through both stores side by side, as etcd was at one revision, and
writes what differs: it is the first copy, and the last look before the switch. `follow` writes etcd's changes
as they come. If it has missed some, `align` is run again, so nothing depends on a connection that holds.

A lease keeps its id, so whoever holds it can renew it at raftkv after the switch. Until then the lease is
renewed here for as long as etcd has it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any, Final

import aiohttp

from cluster.migration.etcd import Compacted, Etcd, Page, Pair
from raftkv.client import Client, LineResult, NotFound
from raftkv.client.answers import key_bytes, key_text

RENEWALS_A_TTL: Final = 4
LEASES_EVERY_SECONDS: Final = 0.25  # etcd's shortest lease lasts 1 s
PAUSE_SECONDS: Final = 1.0  # before etcd is asked again
LEASES_AT_ONCE: Final = 32


@dataclass(frozen=True, slots=True)
class Aligned:
    """All `keys` are as they were in etcd at the revision; `changed` of them had to be written or deleted."""

    revision: int
    keys: int
    changed: int


class Copy:
    """Of all keys from `start` on and below `end`. `say` gets what people want to know meanwhile."""

    def __init__(
        self, etcd: Etcd, client: Client, start: bytes, end: bytes | None, say: Callable[[str], None]
    ) -> None:
        self._etcd = etcd
        self._client = client
        self._start = start
        self._end = end
        self._say = say
        self._leases: dict[int, int] = {}  # those that raftkv has, and their seconds
        self._stopping = asyncio.Event()

    def stop(self) -> None:
        """Ends `follow`, once it has written what it has read."""
        self._stopping.set()

    async def run(self, *, once: bool) -> Aligned:
        """Raises EtcdFailed and ClientError."""
        aligned = await self.align()
        if not once:
            self._say(f"{aligned.keys} keys are copied, as of etcd's revision {aligned.revision}")
            await _first(self.follow(aligned.revision), self._keep_leases())
            aligned = await self.align()
        await self._renew(self._leases)
        return aligned

    # --- side by side ------------------------------------------------------------------------------

    async def align(self) -> Aligned:
        while True:  # each time less is left to write, so it is quicker
            try:
                return await self._align_once()
            except Compacted:
                self._say("etcd has compacted the revision that was compared: comparing all keys again")

    async def _align_once(self) -> Aligned:
        revision = await self._etcd.revision(self._start, self._end)
        keys = changed = 0
        async for page in self._etcd.pages(self._start, self._end, revision):
            different = await self._differences(page)
            await self._write(different)
            keys += len(page.pairs)
            changed += len(different)
        return Aligned(revision, keys, changed)

    async def _differences(self, page: Page) -> list[Pair]:
        """What must be written so that raftkv has this page's keys, and no others between them."""
        end = None if page.end is None else key_text(page.end)
        there = {
            key_bytes(item.key): (item.value, int(item.lease or "0", 16))
            async for item in self._client.list(start=key_text(page.start), end=end)
        }
        different = [pair for pair in page.pairs if there.pop(pair.key, None) != (pair.value, pair.lease)]
        return different + [Pair(key, None, 0) for key in there]

    # --- changes -----------------------------------------------------------------------------------

    async def follow(self, revision: int) -> None:
        """Until `stop` is called."""
        while not self._stopping.is_set():
            try:
                await self._follow_once(revision)
            except Compacted:
                self._say("etcd has compacted changes that were not copied yet: comparing all keys")
            except (aiohttp.ClientError, OSError, TimeoutError) as error:
                self._say(
                    f"the connection to etcd broke ({error or type(error).__name__}): comparing all keys"
                )
                self._etcd.next_endpoint()
            await _first(self._stopping.wait(), asyncio.sleep(PAUSE_SECONDS))
            if not self._stopping.is_set():
                revision = (await self.align()).revision

    async def _follow_once(self, revision: int) -> None:
        async with aclosing(self._etcd.changes(self._start, self._end, revision)) as changes:
            while True:
                changed = await _first(anext(changes, None), self._stopping.wait())
                if self._stopping.is_set() or changed is None:
                    return
                await self._write(changed)

    # --- writing -----------------------------------------------------------------------------------

    async def _write(self, pairs: Sequence[Pair]) -> None:
        """In this order. Raises ClientError."""
        ended = await self._grant({pair.lease for pair in pairs if pair.lease} - self._leases.keys())
        operations = [
            {"op": "delete", "key": key_text(pair.key)}
            # A key whose lease has ended is gone from etcd by now, and a change says so.
            if pair.value is None or pair.lease in ended
            else {"op": "put", "key": key_text(pair.key), "value": pair.value}
            | ({"lease": f"{pair.lease:x}"} if pair.lease else {})
            for pair in pairs
        ]
        if operations:
            await self._client.batch(operations, _check)

    async def _grant(self, leases: Iterable[int]) -> set[int]:
        """Makes sure that raftkv has these leases. Returns those that etcd no longer has."""
        ended = set()
        for lease in leases:
            seconds = await self._etcd.lease_seconds(lease)
            if not seconds:
                ended.add(lease)
                continue
            try:
                await self._client.keep_lease(f"{lease:x}")
            except NotFound:
                await self._client.grant_lease(seconds, lease=f"{lease:x}")
            self._leases[lease] = seconds
        return ended

    # --- leases ------------------------------------------------------------------------------------

    async def _keep_leases(self) -> None:
        loop = asyncio.get_running_loop()
        due: dict[int, float] = {}
        while True:
            now = loop.time()
            for lease, seconds in self._leases.items():
                due.setdefault(lease, now + seconds / RENEWALS_A_TTL)
            await self._renew([lease for lease, at in due.items() if at <= now])
            due = {lease: at for lease, at in due.items() if at > now}
            await asyncio.sleep(LEASES_EVERY_SECONDS)

    async def _renew(self, leases: Iterable[int]) -> None:
        """Those that etcd has no more end by themselves."""
        limit = asyncio.Semaphore(LEASES_AT_ONCE)

        async def renew(lease: int) -> None:
            async with limit:
                if not await self._etcd.lease_seconds(lease):
                    self._leases.pop(lease, None)
                    return
                try:
                    await self._client.keep_lease(f"{lease:x}")
                except NotFound:  # raftkv was away for longer than the lease lasts
                    self._leases.pop(lease, None)

        async with asyncio.TaskGroup() as group:
            for lease in list(leases):
                group.create_task(renew(lease))


async def _first(*awaitables: Awaitable[Any]) -> Any:
    """Waits for one of them, cancels the others, and returns or raises what the first one does."""
    tasks = [asyncio.ensure_future(each) for each in awaitables]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    return next(task for task in tasks if task in done).result()


def _check(result: LineResult) -> None:
    if result.error is not None:
        raise result.error
