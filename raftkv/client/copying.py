"""Copies and moves keys, with listings and the transactions of `copy_steps.py`.

If everything fits into one transaction, the copy is atomic. Otherwise the keys are read twice, page by
page: first to find whatever would stop the copy halfway, and then to write. Values are not kept in between,
so memory doesn't grow with their total size. Such a copy can't read at one revision, because its own writes
may push that revision out of the history. If there are delayed jobs, an extra pass writes their delays first.

No progress is recorded anywhere. A second run resumes because moved keys are gone from the source, and copied
keys are equal to their destinations.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import Final, Literal, TypeAlias, get_args

from raftkv.client.claims import is_claim, is_delay, is_job_key, job_key, segment_key
from raftkv.client.coordination import Coordination
from raftkv.client.copy_steps import Pair, Step, has_revision, not_written_after, transaction
from raftkv.client.durations import seconds_text
from raftkv.client.encoding import Json, key_bytes, key_text
from raftkv.client.headroom import Headroom
from raftkv.client.reads import PAGE_ITEMS, Reads, item_or_none
from raftkv.client.responses import (
    NO_STATUS,
    ClientError,
    Compacted,
    Item,
    NotFound,
    PreconditionFailed,
    Problem,
    error_of,
)
from raftkv.client.transactions import Transactions
from raftkv.client.transport.downloads import BLOCK_BYTES
from raftkv.client.transport.requests import requests_of
from raftkv.client.writes import Writes
from raftkv.system.clock import now_s
from raftkv.system.futures import cancel_all
from raftkv.system.threads import in_thread

Existing: TypeAlias = Literal["fail", "overwrite", "skip"]
_Filter: TypeAlias = Callable[[Item], bool]

ATTEMPTS_MAX: Final = 8  # A key that changes all the time is reported rather than retried for ever.
STEPS_IN_FLIGHT: Final = 4  # Concurrent steps overlap their round trips, and share an fsync.
# A non-atomic copy uses transactions of this size, so that it doesn't delay other writers.
STEP_BYTES: Final = 512 << 10
LEASE_LOOKUPS_MAX: Final = 200  # Beyond this, listing all leases is likely to take fewer requests.
TTL_S_MIN: Final = 0.1  # the shortest that a node accepts


@dataclass(frozen=True, slots=True)
class Copied:
    """The result of `copy` or `move`. For a dry run, this is the predicted result.

    `keys` counts the keys that were copied or moved, and `unchanged` counts those whose destination was
    already identical. `skipped` counts lock claims and keys excluded by `existing="skip"`. `conflicts` lists
    the source keys that were omitted because of a concurrent write. `revision` is a revision that includes
    all writes made by the call.
    """

    keys: int
    unchanged: int
    skipped: int
    conflicts: tuple[str, ...]
    atomic: bool
    revision: int


class Copying(Reads, Transactions, Writes, Coordination):
    """The methods of `Client` that copy and move keys."""

    async def copy(
        self,
        source: str,
        destination: str,
        *,
        prefix: bool = False,
        existing: Existing = "fail",
        dry_run: bool = False,
        on_check: Callable[[str, str, bool], None] | None = None,
        on_progress: Callable[[int, int], None] | None = None,
        on_commit: Callable[[int], None] | None = None,
    ) -> Copied:
        """Copies a key, including its content type. With `prefix=True`, copies all keys that begin with
        `source`.

        >>> written = await client.put("staging/color", "red")
        >>> copied = await client.copy("staging/", "preview/", prefix=True)
        >>> copied.keys, copied.atomic
        (1, True)

        If a source key expires, its remaining lifetime becomes the TTL of the copy. Lock claims are not
        copied.

        Permissions, quotas and destination keys are checked before anything is written. Use `dry_run` to run
        only these checks. If a destination key exists with different content, the call raises
        PreconditionFailed unless `existing` is "overwrite" or "skip". A destination key that is modified
        during the call is never overwritten. Raises NotFound if there is no source key, or BadRequest if the
        prefixes overlap.

        The copy is atomic if it fits in a single transaction. For larger copies, check `conflicts` in the
        result. A non-atomic copy can fail after writing some keys, regardless of the `outcome` of the error.
        Repeat the call to complete it. The client timeout applies to each request.

        `on_check(source, destination, overwrites)` is called for each key that passes the checks.
        `on_progress(done, total)` is called only for non-atomic copies, starting before the first write.
        `on_commit(revision)` is called for each acknowledged write. To undo the call, pass these revisions to
        `raftkv kv revert --undo`.
        """
        job = _Copy(self, source, destination, existing, on_check, on_commit, prefix=prefix, moves=False)
        return await job.run(dry_run, on_progress or _ignore)

    async def move(
        self,
        source: str,
        destination: str,
        *,
        prefix: bool = False,
        existing: Existing = "fail",
        dry_run: bool = False,
        on_check: Callable[[str, str, bool], None] | None = None,
        on_progress: Callable[[int, int], None] | None = None,
        on_commit: Callable[[int], None] | None = None,
    ) -> Copied:
        """Renames a key. With `prefix=True`, renames all keys that begin with `source`. See `copy` for the
        options and errors.

        >>> written = await client.put("drafts/7", "hello")
        >>> (await client.move("drafts/7", "posts/7")).keys
        1

        A moved key keeps its lease or TTL. Each key is moved atomically, except that a large value is first
        copied and then deleted. Raises LockHeld if the source includes a lock that is currently held.
        """
        job = _Copy(self, source, destination, existing, on_check, on_commit, prefix=prefix, moves=True)
        return await job.run(dry_run, on_progress or _ignore)


class _Copy:
    """One call of `copy` or `move`."""

    def __init__(
        self,
        client: Copying,
        source: str,
        destination: str,
        existing: Existing,
        on_check: Callable[[str, str, bool], None] | None,
        on_commit: Callable[[int], None] | None,
        *,
        prefix: bool,
        moves: bool,
    ) -> None:
        if existing not in get_args(Existing):
            raise ValueError(f'existing must be "fail", "overwrite" or "skip", not {existing!r}')
        _check_names(source, destination, prefix=prefix)
        self._client = client
        self._source = source
        self._destination = destination
        self._prefix = prefix
        self._existing = existing
        self._moves = moves
        self._on_check = on_check or _ignore
        self._on_commit = on_commit or _ignore
        self._pair = partial(Pair, moves=moves, overwrites=existing == "overwrite")
        self._expiries = _Expiries(client)
        self._limits: dict[str, int] = {}
        self._start_revision = 0  # A destination with a higher revision was written concurrently.
        self._revision = 0  # It includes all writes so far.
        self._counts = _Counts()
        self._skipped = _Skipped()

    async def run(self, dry_run: bool, on_progress: Callable[[int, int], None]) -> Copied:
        limits = (await requests_of(self._client).read("/v1/limits")).json()["limits"]
        self._limits = {limit["name"]: limit["value"] for limit in limits}
        if self._prefix and self._existing == "skip":  # A skipped key's relatives may sort before it.
            await self._check_permissions()
            async for _pair in self._pairs(_Counts()):
                pass
        for _ in range(ATTEMPTS_MAX):
            headroom = await Headroom.read(self._client)
            revision = await self._check_permissions()
            self._start_revision, self._revision = self._start_revision or revision, revision
            try:
                step = await self._as_single_step(revision)
            except Compacted:
                # Skipping the keys that an earlier run has copied can take so long that the revision is
                # compacted.
                step = None
            if step is None:
                return await self._run_in_steps(headroom, dry_run, on_progress)
            await self._check(step, headroom)
            if (shortage := headroom.shortage()) is not None:
                raise shortage
            # An atomic move must not leave behind a key that was created in the meantime.
            whole = [self._selector(self._source) | not_written_after(revision)] if self._moves else []
            if dry_run or not step.pairs or await self._commit(step.pairs, whole):
                return self._result(len(step.pairs), atomic=True)
        raise _error(
            "precondition_failed",
            f"{self._source!r} or {self._destination!r} changed during each of {ATTEMPTS_MAX} attempts, so "
            "nothing was written; pause its writers and try again",
        )

    async def _as_single_step(self, revision: int) -> Step | None:
        """Returns the whole work as one transaction, or None if it doesn't fit."""
        step, operations_max = Step(), self._limits["transaction_operations_max"] - (1 if self._moves else 0)
        async with aclosing(self._pairs(_Counts(), revision)) as pairs:
            async for pair in pairs:
                if self._needs_upload(pair):
                    return None
                if not step.add(pair, operations_max, self._limits["body_bytes_max"]):
                    return None
        # A relative that the destination has only just gained needs another pass.
        return None if any(self._skipped.has_relative_of(pair.source.key) for pair in step.pairs) else step

    async def _run_in_steps(
        self, headroom: Headroom, dry_run: bool, on_progress: Callable[[int, int], None]
    ) -> Copied:
        total, in_flight_max = 0, STEPS_IN_FLIGHT
        async with aclosing(self._steps(_Counts())) as steps:
            async for step in steps:
                await self._check(step, headroom)
                total += len(step.pairs)
                if step.is_upload or (headroom.is_limited and any(pair.existing for pair in step.pairs)):
                    in_flight_max = 1  # A step may need the space that an earlier one frees.
        if (shortage := headroom.shortage()) is not None:
            raise shortage
        # A single key gets here if its value is too large for a transaction.
        atomic = not self._prefix and not self._moves  # one upload
        if dry_run:
            return self._result(total, atomic=atomic)
        done = await self._write_all(in_flight_max, _ignore if atomic else lambda n: on_progress(n, total))
        # Report the keys that remain in the source, including any that were created after the listing had
        # passed their position.
        if self._moves and self._prefix:
            left = self._client.list(self._source, keys_only=True)
            self._counts.conflicts += [item.key async for item in left if item.key not in self._skipped.keys]
        if self._counts.conflicts and not self._prefix:
            detail = f"{self._source!r} or {self._destination!r} was changed concurrently; check both keys"
            raise _error("precondition_failed", detail)
        return self._result(done, atomic=atomic)

    def _follows_delays(self, item: Item) -> bool:
        """Leaves out a job that was added after the copy began, whose delay may have been missed."""
        is_new_job = self._prefix and item.create_revision > self._start_revision and is_job_key(item.key)
        return not (is_new_job or _is_delay(item))

    def _result(self, keys: int, *, atomic: bool) -> Copied:
        counts = self._counts
        conflicts = tuple(sorted(set(counts.conflicts), key=key_bytes))
        return Copied(keys, counts.unchanged, len(self._skipped.keys), conflicts, atomic, self._revision)

    async def _check_permissions(self) -> int:
        """Checks write permissions, and returns the current revision. Read permissions are checked when the
        keys are read."""
        names = (self._destination, self._source) if self._moves else (self._destination,)
        return await self._authorize([{"delete": self._selector(name)} for name in names])

    async def _authorize(self, operations: Sequence[Json]) -> int:
        """Raises BadRequest unless the operations are permitted, and returns the current revision. A node
        checks the permissions of a transaction's branch even if that branch doesn't run. So this sends the
        operations under a condition that is always false, and the client needs no copy of the permission
        rules."""
        never = {"key": self._source, "target": "version", "op": "<", "value": 0}
        return (await self._client.txn([never], operations)).revision

    def _selector(self, name: str) -> Json:
        return {"prefix" if self._prefix else "key": name}

    async def _check(self, step: Step, headroom: Headroom) -> None:
        if headroom.is_limited:
            for growths in step.growths():
                headroom.charge_transaction(growths)
        # Attaching a key to a lease requires permission to write all of the lease's keys.
        if self._moves and (leases := {pair.source.lease for pair in step.pairs} - {None}):
            await self._authorize([{"touch": {"key": self._source, "lease": lease}} for lease in leases])
        for pair in step.pairs:
            self._on_check(pair.source.key, pair.destination, bool(pair.existing) and not pair.is_copied)

    async def _steps(self, counts: _Counts, selects: _Filter = lambda item: True) -> AsyncGenerator[Step]:
        maxima = self._limits["transaction_operations_max"], min(STEP_BYTES, self._limits["body_bytes_max"])
        step = Step()
        async with aclosing(self._pairs(counts, selects=selects)) as pairs:
            async for pair in pairs:
                is_upload = self._needs_upload(pair)
                if is_upload or not step.add(pair, *maxima):
                    if step.pairs:
                        yield step
                    step = Step(is_upload=is_upload)
                    step.add(pair, *maxima)
        if step.pairs:
            yield step

    def _needs_upload(self, pair: Pair) -> bool:
        is_too_large = pair.source.is_large or pair.body_bytes > self._limits["body_bytes_max"]
        return is_too_large and not pair.is_copied

    async def _pairs(
        self, counts: _Counts, revision: int | None = None, selects: _Filter = lambda item: True
    ) -> AsyncGenerator[Pair]:
        """Begins a pass over the source. Yields the pairs that need a write, and counts the others."""
        self._counts = counts
        is_empty, follows_put = True, False
        async with aclosing(self._read_pairs(revision)) as pairs:
            async for pair in pairs:
                is_empty, is_wanted = False, selects(pair.source) and self._classify(pair)
                is_put = is_wanted and not pair.is_copied
                pair.is_adjacent &= follows_put and is_put
                follows_put = is_put
                if is_wanted:
                    yield pair
        if is_empty and not counts.is_writing:
            what = "no key begins with" if self._prefix else "there is no key"
            raise _error("key_not_found", f"{what} {self._source!r}")

    async def _read_pairs(self, revision: int | None) -> AsyncGenerator[Pair]:
        if not self._prefix:
            if pair := await self._read_pair(self._source, self._destination):
                yield pair
            return
        destinations = _Destinations(self._client, self._destination)
        old_prefix, new_prefix = key_bytes(self._source), key_bytes(self._destination)
        async for item in self._client.list(self._source, revision=revision):
            key = new_prefix + key_bytes(item.key).removeprefix(old_prefix)
            existing, is_adjacent = await destinations.find(key)
            yield self._pair(item, key_text(key), existing, is_adjacent=is_adjacent)

    async def _read_pair(self, source: str, destination: str) -> Pair | None:
        existing = await item_or_none(self._client, destination)
        item = await item_or_none(self._client, source)
        return None if item is None else self._pair(item, destination, existing)

    def _classify(self, pair: Pair) -> bool:
        """Returns whether the pair needs a write. Otherwise, it counts the pair as skipped, unchanged or
        conflicting. Until writing has begun, a conflict raises ClientError instead."""
        source, counts = pair.source, self._counts
        counts.has_delays |= _is_delay(source)
        omits_claim = self._prefix and not self._moves and self._is_claim(source)
        if source.key.endswith(("/last", "/segment")):
            self._skipped.counters.add(source.key)
        is_skipped = self._skipped.keys and self._skipped.has_relative_of(source.key)
        if omits_claim or is_skipped or (self._existing == "skip" and pair.existing and not pair.is_copied):
            self._skipped.keys.add(source.key)
            self._skipped.needed_counters.add((_counter_of if self._moves else segment_key)(source.key))
        elif pair.is_copied and not self._moves:
            counts.unchanged += 1
        elif (conflict := self._conflict(pair)) is None:
            return True
        elif counts.is_writing:
            counts.conflicts.append(source.key)
        else:
            raise conflict
        return False

    def _is_claim(self, item: Item) -> bool:
        """A copy keeps a job's delay. A move in several steps would leave the job without it for a while."""
        return is_claim(item.key, item.lease) and (self._moves or not _is_delay(item))

    def _conflict(self, pair: Pair) -> ClientError | None:
        key, existing = pair.destination, pair.existing
        for item in (pair.source, existing):
            if item is not None and self._is_claim(item):
                detail = f"{item.key!r} holds a lock or a queue's job; try again when it has been released"
                return _error("lock_held", detail)
        if len(key_bytes(key)) > (maximum := self._limits["key_bytes_max"]):
            return _error("key_too_large", f"{key!r} is longer than {maximum} bytes (--key-bytes-max)")
        if existing is None or pair.is_copied:
            return None
        if self._existing == "fail":
            detail = f"{key!r} exists, and differs from {pair.source.key!r}"
        elif existing.mod_revision > self._start_revision:
            detail = f"{key!r} was written concurrently"
        else:
            return None
        return _error("precondition_failed", f"{detail}; nothing was written", current=existing.mod_revision)

    async def _write_all(self, in_flight_max: int, on_progress: Callable[[int], None]) -> int:
        """Returns the number of keys written. A TaskGroup would wrap errors in an ExceptionGroup."""
        passes = [_is_delay, self._follows_delays] if self._counts.has_delays else [self._follows_delays]
        done, counts = 0, _Counts(is_writing=True)
        on_progress(done)
        in_flight: deque[asyncio.Task[int]] = deque()

        async def drain(remaining: int) -> None:
            nonlocal done
            while len(in_flight) > remaining:
                done += await in_flight.popleft()
                on_progress(done)

        try:
            for selects in passes:
                async with aclosing(self._steps(counts, selects)) as steps:
                    async for step in steps:
                        await drain(in_flight_max - 1)
                        in_flight.append(asyncio.create_task(self._write(step.pairs)))
                await drain(0)
        except Exception:
            # Cancelling a step would not prevent its write, but would hide it from `on_commit`.
            await asyncio.gather(*in_flight, return_exceptions=True)
            raise
        finally:
            await cancel_all(in_flight)
        return done

    async def _write(self, pairs: Sequence[Pair]) -> int:
        """Returns the number of keys written. If the transaction fails because a key has changed, each half
        of the pairs is retried separately, until that key is isolated."""
        if len(pairs) == 1:
            return await self._write_one(pairs[0])
        if await self._commit(pairs):
            return len(pairs)
        middle = len(pairs) // 2
        return await self._write(pairs[:middle]) + await self._write(pairs[middle:])

    async def _write_one(self, pair: Pair) -> int:
        for _ in range(ATTEMPTS_MAX):
            if self._needs_upload(pair):
                if revision := await self._upload(pair):
                    return await self._delete_uploaded(pair, revision) if self._moves else 1
            elif await self._commit([pair]):
                return 1
            fresh = await self._read_pair(pair.source.key, pair.destination)
            if fresh is None or not self._classify(fresh):
                return 0
            pair = fresh
        self._counts.conflicts.append(pair.source.key)
        return 0

    async def _commit(self, pairs: Sequence[Pair], conditions: Sequence[Json] = ()) -> bool:
        """Returns False if a key has changed since it was read."""
        try:
            leases = {pair.source.lease for pair in pairs}
            lifetimes = {lease: await self._lifetime(lease) for lease in leases if lease}
        except NotFound:
            return False
        compare, operations = transaction(pairs, self._start_revision, lifetimes)
        return await self._transact([*compare, *conditions], operations)

    async def _transact(self, compare: Sequence[Json], operations: Sequence[Json]) -> bool:
        result = await self._client.txn(compare, operations)
        self._revision = max(self._revision, result.revision)
        if result.succeeded:
            self._on_commit(result.revision)
        return result.succeeded

    async def _lifetime(self, lease: str) -> Json:
        """Returns the `lease` or `ttl` of a new key. A moved key keeps its lease, but a copy gets the
        remaining time as a TTL. Renewing a lease requires permission to write all of its keys, so attaching
        the copy could keep the holder from renewing it."""
        if self._moves:
            return {"lease": lease}
        return {"ttl": seconds_text(await self._expiries.remaining_s(lease))}

    async def _upload(self, pair: Pair) -> int | None:
        """Returns the revision of the copy, or None if a key has changed since it was read. The value passes
        through a temporary file, so that the upload can be retried."""
        client, source, lease = self._client, pair.source, pair.source.lease
        try:
            with tempfile.TemporaryFile() as file:
                async with client.open(source.key) as value:
                    if value.revision != source.mod_revision:
                        return None
                    while block := await value.read(BLOCK_BYTES):
                        await in_thread(partial(file.write, block))
                file.seek(0)
                written = await client.put(
                    pair.destination,
                    file,
                    content_type=source.content_type,
                    if_revision=pair.existing.mod_revision if pair.existing else 0,
                    lease=lease if self._moves else None,
                    ttl_s=await self._expiries.remaining_s(lease) if lease and not self._moves else None,
                )
        except (NotFound, PreconditionFailed):
            return None
        self._revision = max(self._revision, written.revision)
        self._on_commit(written.revision)
        return written.revision

    async def _delete_uploaded(self, pair: Pair, copy_revision: int) -> int:
        """Completes a move, and returns 1 if that succeeds. After a conflict the destination is not deleted,
        because a concurrent move may have seen it and deleted the source."""
        source = pair.source
        both = has_revision(source.key, source.mod_revision), has_revision(pair.destination, copy_revision)
        if await self._transact(both, [{"delete": {"key": source.key}}]):
            return 1
        self._counts.conflicts.append(source.key)
        return 0


class _Counts:
    """What one pass over the source has found, as in `Copied`."""

    def __init__(self, *, is_writing: bool = False) -> None:
        self.is_writing = is_writing
        self.has_delays = False
        self.unchanged = 0
        self.conflicts: list[str] = []


class _Skipped:
    """The source keys that any pass has skipped. A job or a replicated object is skipped as a whole."""

    def __init__(self) -> None:
        self.keys: set[str] = set()
        self.counters: set[str] = set()  # Keys that only look like a job's or an object's have none.
        self.needed_counters: set[str | None] = set()  # They stay with the skipped keys.

    def has_relative_of(self, key: str) -> bool:
        if job := job_key(key):
            return job in self.keys and _counter_of(job) in self.counters
        return (counter := segment_key(key) or key) in self.needed_counters and counter in self.counters


def _counter_of(key: str) -> str | None:
    return f"{key.rsplit('/', 2)[0]}/last" if is_job_key(key) else segment_key(key)


class _Destinations:
    """Looks up keys of one prefix in ascending order, with a listing instead of a request for each."""

    def __init__(self, client: Reads, prefix: str) -> None:
        self._list = partial(client.list, prefix)
        self._items: AsyncIterator[Item] | None = None
        self._next: Item | None = None

    async def find(self, key: bytes) -> tuple[Item | None, bool]:
        """Returns the key's item, and whether no other key lies between it and the previous one."""
        passed = 0
        while self._items is None or (self._next is not None and key_bytes(self._next.key) < key):
            passed += 1
            if self._items is None or passed > PAGE_ITEMS:  # jumps over a long run of unrelated keys
                self._items = self._list(start=key_text(key))
            self._next = await anext(self._items, None)
        found = None
        if self._next is not None and key_bytes(self._next.key) == key:
            found, self._next = self._next, await anext(self._items, None)
        return found, not passed


class _Expiries:
    """Remembers when leases expire, since many keys may share one."""

    def __init__(self, client: Coordination) -> None:
        self._client = client
        self._deadlines: dict[str, float] = {}
        self._lookups = 0

    async def remaining_s(self, lease: str) -> float:
        """Raises NotFound if the lease is gone."""
        if self._deadlines.get(lease, 0) <= now_s():  # It may have been renewed.
            self._lookups += 1
            others = await self._client.leases() if self._lookups == LEASE_LOOKUPS_MAX else ()
            for each in (*others, await self._client.lease(lease)):
                self._deadlines[each["id"]] = now_s() + each["expires_in_ms"] / 1000
        return max(TTL_S_MIN, self._deadlines[lease] - now_s())


def _is_delay(item: Item) -> bool:
    return item.lease is not None and is_delay(item.key, item.value)


def _check_names(source: str, destination: str, *, prefix: bool) -> None:
    shorter, longer = sorted(map(key_bytes, (source, destination)), key=len)
    if prefix and longer.startswith(shorter):
        detail = f"the prefixes {source!r} and {destination!r} overlap: neither may begin with the other"
    elif not shorter:
        detail = "a key can't be empty"
    elif shorter == longer:
        detail = f"{source!r} is both the source and the destination"
    else:
        return
    raise _error("bad_request", detail)


def _error(code: str, detail: str, **fields: object) -> ClientError:
    return error_of(Problem(NO_STATUS, code, detail, "not_applied", retryable=False, fields=fields), {})


def _ignore(*_: object) -> None:
    pass
