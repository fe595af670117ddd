"""Mirrors etcd's keys into raftkv until the clients have switched over.

`sync` compares raftkv with etcd at one revision, and writes the differences. It does both the initial copy
and the final check before the switch. `follow` applies etcd's changes as they arrive. If it misses any,
`sync` runs again, so correctness doesn't depend on a stable connection.

A lease keeps its id, so its holder can renew it on raftkv after the switch. Until then it is renewed here for
as long as etcd has it. If it expires on raftkv all the same, as in an outage, its keys are copied again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any, Final

import aiohttp

from cluster.migration.etcd import NO_LEASE, Compacted, Etcd, EtcdFailed, Page, Pair
from raftkv.client import Client, ClientError, LineResult, NotFound
from raftkv.client.encoding import key_bytes, key_text
from raftkv.client.headroom import Headroom, Size
from raftkv.system.futures import race
from raftkv.system.phrases import counted

RENEWALS_PER_TTL: Final = 4
LEASE_POLL_SECONDS: Final = 0.25  # etcd's shortest lease lasts 1 s
PAUSE_SECONDS: Final = 1.0  # The delay before reconnecting to etcd.
PROBE_SECONDS: Final = 2.0  # how often a silent watch's member is checked
CONCURRENT_RENEWALS: Final = 32


@dataclass(frozen=True, slots=True)
class SyncResult:
    """The result of `sync`: all `keys` match etcd at `revision`, and `changed` were written or deleted."""

    revision: int
    keys: int
    changed: int


class Copy:
    """Copies the keys from `start` up to but excluding `end`. An `end` of None is unbounded.

    `report` receives progress messages, and `on_commit` the revision of each write. The copy and the renewal
    of leases are tasks of one event loop, so they share `_leases` without a lock. `stop` must be called on
    that loop too.
    """

    def __init__(
        self,
        etcd: Etcd,
        client: Client,
        start: bytes,
        end: bytes | None,
        report: Callable[[str], None],
        on_commit: Callable[[int], None] = lambda revision: None,
        check_interrupt: Callable[[], None] = lambda: None,
    ) -> None:
        self._etcd = etcd
        self._client = client
        self._start = start
        self._end = end
        self._report = report
        self._on_commit = on_commit
        self._check_interrupt = check_interrupt
        self._leases = _Leases(etcd, client)
        self._repaired_losses = 0  # `_leases.losses` when `sync` last began to compare
        self._stopping = asyncio.Event()
        self._writing = asyncio.Lock()

    def stop(self) -> None:
        """Stops `follow` once it has written the changes it has read."""
        self._stopping.set()

    async def run(self, *, once: bool) -> SyncResult:
        """Copies etcd and, unless `once`, follows it until `stop`. Raises EtcdFailed and ClientError."""
        synced: SyncResult = await race(self._copy(once=once), self._keep_leases())
        return synced

    async def _keep_leases(self) -> None:
        try:
            await self._leases.keep_alive()
        except (EtcdFailed, ClientError):
            await self._writing.acquire()  # The error cancels the copy, which must not have writes in flight.
            raise

    async def _copy(self, *, once: bool) -> SyncResult:
        synced = await self.sync()
        if once:
            return synced
        keys = counted(synced.keys, "key is", "keys are")
        self._report(f"{keys} copied, as of etcd's revision {synced.revision}")
        await self.follow(synced.revision)
        return await self.sync()

    async def sync(self) -> SyncResult:
        """Makes raftkv match etcd's current revision. Starts over after a compaction or lost keys."""
        while True:  # each attempt has less to write, so it is faster
            self._repaired_losses = self._leases.losses
            try:
                synced = await self._sync_once()
            except Compacted:
                self._report("etcd has compacted the revision that was compared: comparing all keys again")
                continue
            await self._leases.renew_all()  # This reveals any lease that has expired meanwhile.
            if not self._has_lost_keys:
                return synced
            self._report("a lease has expired on raftkv, but not on etcd: comparing all keys again")

    async def _sync_once(self) -> SyncResult:
        revision = await self._etcd.revision(self._start, self._end)
        keys, changed = 0, await self._free_space(revision)
        async for page in self._etcd.pages(self._start, self._end, revision):
            # Keys that an earlier run has copied need their leases renewed too.
            await self._leases.copy(page.pairs)
            different = [pair for pair, _ in await self._differences(page)]
            await self._write(different)
            keys += len(page.pairs)
            changed += len(different)
        return SyncResult(revision, keys, changed)

    async def _free_space(self, revision: int) -> int:
        """If raftkv has a quota or a space limit, makes the writes that free space first, and returns their
        number. Raises ClientError, with nothing written, if the copy would not fit even then."""
        headroom = await Headroom.read(self._client)
        if not headroom.is_limited:
            return 0
        freeing: list[Pair] = []
        growing: list[tuple[str, Size]] = []
        async for page in self._etcd.pages(self._start, self._end, revision):
            for pair, growth in await self._differences(page):
                if growth.needs_space:
                    growing.append((key_text(pair.key), growth))
                elif any(growth):
                    headroom.charge(key_text(pair.key), growth)
                    freeing.append(pair)
        for key, growth in growing:
            headroom.charge(key, growth)
        if (error := headroom.shortage()) is not None:
            raise error
        await self._write(freeing)
        return len(freeing)

    async def _differences(self, page: Page) -> list[tuple[Pair, Size]]:
        """Returns the writes that make raftkv match this page, including deletions of extra keys, and by how
        much each grows its key."""
        self._check_interrupt()
        end = None if page.end is None else key_text(page.end)
        existing, sizes = {}, {}
        async for item in self._client.list(start=key_text(page.start), end=end):
            key = key_bytes(item.key)
            existing[key] = item.value, int(item.lease or "0", 16)
            sizes[key] = Size.of(item.key, item.size or len(item.value or b""), item.content_type)
        different = [pair for pair in page.pairs if existing.get(pair.key) != (pair.value, pair.lease)]
        in_etcd = {pair.key for pair in page.pairs}
        different += [Pair.deleted(key) for key in existing if key not in in_etcd]
        return [(pair, _size_of(pair) - sizes.get(pair.key, Size())) for pair in different]

    async def follow(self, revision: int) -> None:
        """Applies etcd's changes until `stop` is called."""
        while not self._stopping.is_set():
            try:
                await self._follow_once(revision)
            except Compacted:
                self._report("etcd has compacted changes that were not copied yet: comparing all keys")
            except (aiohttp.ClientError, OSError, TimeoutError) as error:
                reason = str(error) or type(error).__name__
                self._report(f"the connection to etcd was lost ({reason}): comparing all keys")
                self._etcd.next_endpoint()
            await race(self._stopping.wait(), asyncio.sleep(PAUSE_SECONDS))
            if not self._stopping.is_set():
                revision = (await self.sync()).revision

    async def _follow_once(self, revision: int) -> None:
        """Applies the changes of one watch. Returns on `stop`, or once the copy needs a `sync`."""
        endpoint = self._etcd.endpoint
        async with aclosing(self._etcd.changes(self._start, self._end, revision)) as changes:
            while True:
                changed = await race(
                    anext(changes, None), self._stopping.wait(), self._wait_until_behind(endpoint)
                )
                if self._stopping.is_set() or changed is None or self._has_lost_keys:
                    return
                await self._write(changed)

    async def _wait_until_behind(self, endpoint: str) -> None:
        """Returns once keys were lost, or the member at `endpoint` has failed.

        The watch of a frozen member just stays silent. A request to that member times out, though, which
        makes `Etcd` turn to another endpoint.
        """
        while self._etcd.endpoint == endpoint and not self._has_lost_keys:
            await asyncio.sleep(PROBE_SECONDS)
            await self._etcd.revision(self._start, self._end)

    async def _write(self, pairs: Sequence[Pair]) -> None:
        """Writes the pairs in order. Raises ClientError."""
        ended = await self._leases.copy(pairs)
        errors: list[ClientError] = []

        def operations() -> Iterator[dict[str, Any]]:
            # Lines in flight are applied even after an error, so the undo needs their results.
            for pair in pairs:
                if errors:
                    return
                self._check_interrupt()
                yield _operation(pair, ended)

        def check(result: LineResult) -> None:
            pair = pairs[result.number - 1]
            lease = pair.lease
            if isinstance(result.error, NotFound) and lease != NO_LEASE:
                self._leases.note_lost(lease)
            elif result.error is not None:
                if not errors:
                    self._report(f"raftkv did not take the key {key_text(pair.key)!r}")
                errors.append(result.error)
            elif result.answer.get("deleted") != 0:  # Otherwise the revision belongs to an earlier write.
                self._on_commit(result.answer["revision"])

        if pairs:
            async with self._writing:
                await self._client.batch(operations(), check)
        if errors:
            raise errors[0]

    @property
    def _has_lost_keys(self) -> bool:
        """etcd's watch won't mention keys that expired only on raftkv, so only `sync` restores them."""
        return self._leases.losses > self._repaired_losses


class _Leases:
    """Keeps etcd's leases alive on raftkv, under the same ids."""

    def __init__(self, etcd: Etcd, client: Client) -> None:
        self._etcd = etcd
        self._client = client
        self._ttls_s: dict[int, int] = {}  # Maps the ID of each copied lease to its TTL.
        self.losses = 0  # how often a lease was found to have expired on raftkv, but not on etcd

    async def copy(self, pairs: Iterable[Pair]) -> set[int]:
        """Makes sure that raftkv has the leases of these keys. Returns those that etcd no longer has."""
        ended = set()
        for lease in {pair.lease for pair in pairs if pair.lease} - self._ttls_s.keys():
            seconds = await self._etcd.lease_seconds(lease)
            if seconds is None:
                ended.add(lease)
                continue
            try:
                await self._client.keep_lease(f"{lease:x}")
            except NotFound:
                await self._client.grant_lease(seconds, lease=f"{lease:x}")
            self._ttls_s[lease] = seconds
        return ended

    async def keep_alive(self) -> None:
        """Renews each lease a few times in its TTL, until this task is cancelled."""
        loop = asyncio.get_running_loop()
        due: dict[int, float] = {}  # the time of each lease's next renewal
        while True:
            now = loop.time()
            for lease, seconds in self._ttls_s.items():
                due.setdefault(lease, now + seconds / RENEWALS_PER_TTL)
            await self._renew([lease for lease, at in due.items() if at <= now])
            due = {lease: at for lease, at in due.items() if at > now}
            await asyncio.sleep(LEASE_POLL_SECONDS)

    async def renew_all(self) -> None:
        await self._renew(self._ttls_s)

    async def _renew(self, leases: Iterable[int]) -> None:
        """Renews the leases that etcd still has, and lets the others expire."""
        limit = asyncio.Semaphore(CONCURRENT_RENEWALS)

        async def renew(lease: int) -> None:
            async with limit:
                if await self._etcd.lease_seconds(lease) is None:
                    self._ttls_s.pop(lease, None)
                    return
                try:
                    await self._client.keep_lease(f"{lease:x}")
                except NotFound:  # etcd or raftkv was unavailable for longer than the TTL.
                    self.note_lost(lease)

        try:
            async with asyncio.TaskGroup() as group:
                for lease in list(leases):
                    group.create_task(renew(lease))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    def note_lost(self, lease: int) -> None:
        self._ttls_s.pop(lease, None)
        self.losses += 1


def _size_of(pair: Pair) -> Size:
    return Size() if pair.value is None else Size.of(key_text(pair.key), len(pair.value))


def _operation(pair: Pair, ended_leases: set[int]) -> dict[str, Any]:
    # etcd has already deleted the keys of an expired lease, and its watch will report that.
    if pair.value is None or pair.lease in ended_leases:
        return {"op": "delete", "key": key_text(pair.key)}
    lease = {"lease": f"{pair.lease:x}"} if pair.lease else {}
    return {"op": "put", "key": key_text(pair.key), "value": pair.value, **lease}
