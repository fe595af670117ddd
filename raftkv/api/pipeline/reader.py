"""The only way for a handler to read keys, their history, lock claims and leases.

A handler opens a view of the keys that it needs, and reads through that view:

    keys = Reader(request).prefix(b"shop/")     authorizes the prefix, and notes it for the audit log
    await read_barrier(request)
    page = await keys.scan(limit=10)            reads only within the prefix

The bounds that were authorized are the bounds that are read. So a handler that misinterprets its request can
return the wrong keys, but never forbidden ones. Open a view before the first wait, so that a denied request
costs nothing. Every read checks again if the caller's permissions have changed since.

A read of one key that needs no task is a `Lookup` plan instead, which the pipeline authorizes and executes.
`tests/unit/project/test_architecture.py` rejects any other access to keys from a handler.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, closing
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from raftkv.access.caller import Caller
from raftkv.api.pipeline import time_slices
from raftkv.api.pipeline.authentication import AccessControl
from raftkv.api.pipeline.authorization import audit_denial, permit, permit_another
from raftkv.api.pipeline.request import KeyAccess, Request
from raftkv.errors import Forbidden
from raftkv.kv import record
from raftkv.kv.glob import Glob
from raftkv.kv.history.changes import lease_of
from raftkv.kv.image import Image
from raftkv.kv.leases import Lease, Summary
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Get, GetRange, Put
from raftkv.kv.operations.operation import ALL_KEYS, Rights
from raftkv.kv.operations.queues import WorkerOperation
from raftkv.kv.prefixes import prefix_end
from raftkv.kv.queue_stats import JobCounts, count_jobs
from raftkv.kv.queues import JobKeys
from raftkv.kv.record import Key, Record
from raftkv.kv.table import Block, TableView
from raftkv.kv.usage import leased_in
from raftkv.model import Item
from raftkv.service import lock_queue
from raftkv.service.lock_list import LockSearch
from raftkv.service.lock_queue import Holders
from raftkv.service.queue_waiters import Worker
from raftkv.service.reads import past, scans
from raftkv.service.reads.scans import Fold, Selection
from raftkv.service.watch_feeds import Feed, MessageFormat, Range
from raftkv.service.watchers import Watcher
from raftkv.service.watches import Watches
from raftkv.system.clock import Deadline

PER_STEP: Final = 1_000  # A listing lets other requests run after this many leases or keys.


class Reader:
    """Reads this node's state for the caller of one request. The handler chooses the read barrier.

    Its methods, and those of its views, raise Forbidden, Unauthenticated or NotAudited."""

    __slots__ = ("_request",)

    def __init__(self, request: Request) -> None:
        self._request = request

    def key(self, key: Key) -> RangeView:
        return RangeView(self._request, Get(key), key, key + b"\0")

    def prefix(self, prefix: bytes) -> PrefixView:
        return PrefixView(self._request, _ReadPrefix(prefix), prefix, prefix_end(prefix))

    def between(self, start: Key, end: Key | None) -> RangeView:
        """Opens `start <= key < end`. An `end` of None is unbounded."""
        return RangeView(self._request, _ReadRange(start, end), start, end)

    def lock(self, prefix: bytes) -> LockView:
        """Opens a view of the order of a lock's claims. It needs either read or write permission on the
        lock's whole prefix."""
        return LockView(self._request, _ReadLockOrder(prefix), prefix, prefix_end(prefix))

    def queue(self, name: bytes) -> QueueView:
        return QueueView(self._request, _ReadReadyJobs(name), name + b"/", prefix_end(name + b"/"))

    def backlog(self, queue: bytes) -> BacklogView:
        return BacklogView(self._request, _ReadBacklog(queue), queue + b"/", prefix_end(queue + b"/"))

    def watch(self, start: Key, end: Key | None) -> WatchedRange:
        """Opens one of the many watches of a stream. The stream itself must authorize its watches again if
        the token's permissions change."""
        access = _ReadRange(start, end)
        try:
            permit_another(self._request, access)
        except Forbidden as error:
            audit_denial(self._request, error)
            raise
        return WatchedRange(self._request.access_control, self._request.caller, access, (start, end))

    def before_write(self, key: Key) -> Record | None:
        """Returns the record that the caller is about to overwrite. This needs only the permission to write,
        so the value must not become part of the response."""
        permit_another(self._request, Put(key, b""))
        return self._request.service.machine.lookup(key)

    def value_bytes(self, key: Key) -> int:
        """Returns a value's length, to schedule a read that will be authorized and audited later. A
        forbidden key counts as absent. After a wait, call `Request.recheck_rights` first."""
        request = self._request
        stored = (
            request.pipeline.service.consensus.machine.lookup(key)
            if request.caller.may("read", key)
            else None
        )
        return 0 if stored is None else record.value_length(stored)

    def lease_ttl_ms(self, lease: int) -> int | None:
        """Returns the granted TTL, or None if there is no such lease. As in etcd, any caller may know it."""
        entry = self._request.service.machine.leases.get(lease)
        return None if entry is None else entry.ttl_ms

    def is_claim(self, key: Key, token: int) -> bool | None:
        """Returns whether the key is a lock's claim with this fencing token, or None if the caller may not
        write it, and so can't have made it."""
        request = self._request
        request.recheck_rights()
        if not request.caller.may("write", key):
            return None
        return lock_queue.is_claim(request.service.machine, key, token)

    def lease(self, lease: int) -> Lease | None:
        """Returns the lease, or None if it does not exist. Raises Forbidden if it has keys, the caller has
        access to none of them, and it was not granted to the caller's token.

        Checking only the owner would not do: a node forgets most owners when it restarts, and a program may
        have replaced its token."""
        self._request.recheck_rights()
        leases, caller = self._request.service.machine.leases, self._request.caller
        entry = leases.get(lease)
        if entry is None or not entry.keys or leases.owner_of(lease) == caller.id:
            return entry
        if self._has_key_in(lease, caller.spans("read") | caller.spans("write")):
            return entry
        raise Forbidden(
            f"token {caller.who} has no access to any key of lease {lease:x}, so it may not look it up"
        )

    async def lease_keys(self, lease: int) -> list[Key]:
        """Returns those keys of the lease that the caller may read, in order. Raises like `lease`."""
        request = self._request
        visible: list[Key] = []
        self.lease(lease)
        with closing(request.service.machine.leases.keys_in_steps(lease, PER_STEP)) as steps:
            for keys in steps:
                readable = [key for key in keys if request.caller.may("read", key)]
                permit_another(request, _ReadKeys(readable))
                visible += readable
                await time_slices.take_next(request)
                request.recheck_rights()
        return visible

    async def lease_ids(self, after: int, count: int) -> list[int]:
        """Returns up to `count` ids above `after` of leases that the caller may list (`_is_listed`), in
        order. A lease may end while they are collected.

        Unless the caller may read all keys, only the leases of its readable keys and of its own token are
        examined, so other tenants' leases don't slow the search down."""
        request = self._request
        attached = None if request.caller.may_all("read", b"") else await self._attached_leases(after)
        visible: list[int] = []
        while len(visible) < count:
            leases, caller = request.service.machine.leases, request.caller
            step = min(PER_STEP, count)
            if attached is None:
                ids = leases.ids_after(after, step)
            else:
                first = bisect_right(attached, after)
                # Owners are recorded in `charged` if they have a lease quota, and otherwise in `noted`.
                owned = (each.leases_of(caller.id, step, after) for each in (leases.charged, leases.noted))
                ids = sorted(set(attached[first : first + step]).union(*owned))[:step]
            if not ids:
                break
            visible += ids if caller.may_all("read", b"") else filter(self._is_listed, ids)
            after = ids[-1]
            await time_slices.take(request)
            request.recheck_rights()
        return visible[:count]

    async def leases(self, after: int, count: int) -> tuple[list[Summary], int | None]:
        """Returns those leases of `lease_ids` that still exist, and the id after which more may follow."""
        ids = await self.lease_ids(after, count)
        return self._request.service.machine.leases.summaries(ids), ids[-1] if len(ids) == count else None

    async def _attached_leases(self, after: int) -> list[int]:
        """Returns the ids above `after` of the leases whose keys the caller may read, in order."""
        request, ids = self._request, set[int]()
        for start, end in request.caller.spans("read"):
            for block in request.service.machine.items.excerpt(start, end).blocks(start, end):
                if leased := leased_in(block):
                    ids.update(lease for lease in map(record.lease, leased.values()) if lease > after)
                await time_slices.take_next(request)
                request.recheck_rights()
        return sorted(ids)

    def _is_listed(self, lease_id: int) -> bool:
        """A lease is listed for those who may read one of its keys.

        Anyone who knows the id of an empty lease can revoke it, or attach keys so that its owner can no
        longer renew it. So such a lease is listed only for callers that may read everything, and for the
        token that it was granted to, which needs to find the leases that it has leaked.
        """
        leases, caller = self._request.service.machine.leases, self._request.caller
        if (lease := leases.get(lease_id)) is None:
            return False
        if not lease.keys:
            return leases.owner_of(lease.id) == caller.id
        # The first key nearly always settles it, and is cheaper to check than every permitted range.
        first = leases.keys_of(lease.id, 1)[0]
        return caller.may("read", first) or self._has_key_in(lease.id, caller.spans("read"))

    def _has_key_in(self, lease: int, ranges: set[Range]) -> bool:
        for start, end in ranges:
            key = self._request.service.machine.leases.first_key(lease, start)
            if key is not None and (end is None or key < end):
                return True
        return False


class View:
    """Authorized access to `start <= key < end`. Only `Reader` creates views."""

    def __init__(self, request: Request, access: KeyAccess, start: Key, end: Key | None) -> None:
        permit(request, access)
        self.start: Final = start
        self.end: Final = end
        self._request = request
        self._access = access
        self._authorized = request.caller

    def recheck(self) -> None:
        """Raises if the caller may no longer read this view. `Request.recheck_rights` alone would check only
        the view that the request opened last."""
        request = self._request
        request.recheck_rights()
        if request.caller is not self._authorized:
            self._access.permit(request.caller)
            self._authorized = request.caller

    @property
    def machine(self) -> Machine:
        """The whole state, for code in this package that stays within the view. Handlers must not use it."""
        self.recheck()
        return self._request.service.machine


class RangeView(View):
    """The keys of a range, with their values and their history."""

    def lookup(self, key: Key) -> Record | None:
        """Returns the current record, which has only a reference if its value is offloaded."""
        return self.machine.lookup(self._contained(key))

    async def fetch(self, key: Key) -> Record | None:
        """Like `lookup`, but fetches an offloaded value. Raises StoreUnavailable or ValueLost."""
        self.recheck()
        stored = await self._request.service.queries.lookup(self._contained(key), self._request.deadline)
        self.recheck()
        return stored

    async def lookup_at(self, key: Key, revision: int) -> Record | None:
        """Raises like `past.record_at`."""
        stored = await past.record_at(lambda: self.machine, revision, self._contained(key))
        self.recheck()
        return stored

    async def scan(
        self,
        start: Key = b"",
        end: Key | None = None,
        *,
        revision: int | None = None,
        limit: int = ALL_KEYS,
        bytes_max: int | None = None,
        fold: Fold | None = None,
        descending: bool = False,
    ) -> Selection:
        """Runs `scans.scan` on the part of `start <= key < end` that lies within the view."""
        start, end = self._intersection(start, end)
        query = scans.ScanQuery(start, end, revision, limit, bytes_max, fold, descending)
        return await scans.scan(lambda: self.machine, query, self._pause)

    async def select(self, query: GetRange, revision: int | None) -> tuple[Selection, int]:
        """Runs `scans.select`. The query must have the bounds of the view."""
        if (query.start, query.end) != (self.start, self.end):
            raise ValueError("the query has other bounds than the view")
        request = self._request
        return await scans.select(
            lambda: self.machine,
            query,
            revision,
            pause=self._pause,
            rank=lambda records: request.service.resolver.ranks(records, request.deadline),
        )

    def blocks(self) -> Iterator[Block]:
        """Returns the current records block by block. Later writes do not affect them."""
        return self.machine.items.excerpt(self.start, self.end).blocks(self.start, self.end)

    def exceeds_page(self, keys_max: int, bytes_max: int) -> bool:
        page = self.machine.scan_page(self.start, self.end, keys_max, bytes_max)
        return bool(page) and len(self.machine.scan_page(page.keys[-1] + b"\0", self.end, 1)) > 0

    def snapshot(self, *, is_long: bool) -> AbstractContextManager[TableView]:
        """Returns the records as of one revision. A view that `is_long` counts as an export, and raises
        Overloaded if too many are running."""
        self.recheck()
        request = self._request
        return request.service.exports.view(
            self.start, self.end, request.client, request.connection, is_long=is_long
        )

    async def latest_changes(self, limit: int, before: int | None, after: int | None) -> list[past.ChangeAt]:
        bytes_max = self._request.service.list_bytes_max
        return await past.latest_changes(self.machine, self.start, self.end, limit, bytes_max, before, after)

    def changed(
        self, after: int, deadline: Deadline, within: Range = (b"", None), glob: Glob | None = None
    ) -> Awaitable[bool]:
        """Waits for a change after that revision, and returns whether one came in time. `within` and `glob`
        narrow the view."""
        self.recheck()
        ranges = (self._intersection(*within),)
        return self._request.service.watches.changed(ranges, after, deadline=deadline, glob=glob)

    def watch(self) -> WatchedRange:
        return WatchedRange(
            self._request.access_control, self._authorized, self._access, (self.start, self.end)
        )

    async def _pause(self) -> None:
        await time_slices.take_next(self._request)
        self.recheck()

    def _contained(self, key: Key) -> Key:
        if key < self.start or (self.end is not None and key >= self.end):
            raise ValueError("the key is outside of the view")
        return key

    def _intersection(self, start: Key, end: Key | None) -> Range:
        return max(start, self.start), min(
            (each for each in (end, self.end) if each is not None), default=None
        )


class PrefixView(RangeView):
    """The keys with the prefix `start`, which may be those of a lock (`kv/claims.py`)."""

    _holders: Holders | None = None

    def export(self) -> AbstractContextManager[Image]:
        """Returns a point-in-time image of these keys. Raises Overloaded if too many exports are running."""
        self.recheck()
        request = self._request
        return request.service.exports.image(self.start, request.client, request.connection)

    def expires_in_ms(self, key: Key, lease: int) -> int | None:
        """Returns the time that an exported key has left. If its lease has ended since the export began, the
        key's current state decides: 0 if it is gone, and None if it has become permanent."""
        left_ms = self._request.service.consensus.lease_left_ms
        if (remaining_ms := left_ms(lease)) is not None:
            return remaining_ms
        current = self.lookup(key)
        return 0 if current is None else left_ms(lease_of(current))

    def locks(self) -> LockSearch:
        return LockSearch(self.machine, self.start, partial(time_slices.take_for_scan, self._request))

    def claims(self) -> list[Item]:
        return lock_queue.claims(self.machine, self.start)

    def holder(self) -> Item | None:
        return lock_queue.claim(self.machine, self.start)

    def next_holders(self) -> tuple[list[tuple[int, Item]], int]:
        """Returns the lock's next holders with their revisions, and the revision after which the next call
        continues."""
        holders = self._holders = self._holders or Holders(self.start)
        return holders.advance(self.machine), holders.revision


class LockView(View):
    """The claims of the lock with the prefix `start`, without their values."""

    def claim(self, token: int) -> Item | None:
        claim = lock_queue.claim(self.machine, self.start, token)
        return None if claim is None else replace(claim, value=b"", reference=None)

    async def was_released(self, token: int) -> bool:
        return await lock_queue.was_released(self.machine, self.start, token)


class QueueView(View):
    """Lets a worker wait for the jobs of the work queue with the prefix `start`."""

    def join(self, must_wake: Callable[[], bool], asked_at: float | None) -> AbstractContextManager[Worker]:
        """Registers the request as a worker of this queue. See `QueueWaiters.join`."""
        self.recheck()
        return self._request.service.queue_waiters.join(self.start[:-1], must_wake, asked_at)

    def held_job(self, command: WorkerOperation) -> tuple[JobKeys, int] | None:
        """Returns the keys and the fencing token of the job that the command's lease holds."""
        return command.held_job(self.machine)

    def has_lease(self, lease: int) -> bool:
        """Whether the lease exists, which any caller may know."""
        return self.machine.leases.get(lease) is not None


class BacklogView(View):
    """The number of jobs in the work queue with the prefix `start`."""

    def counts(self) -> JobCounts:
        return count_jobs(self.machine.items, self.start[:-1])


class WatchedRange:
    """Authorized access to the changes of `keys`. Unlike a view, it does not keep its request in memory,
    because a node may have many thousands of idle watches."""

    __slots__ = ("_access", "_access_control", "_authorized", "keys")

    def __init__(self, access_control: AccessControl, caller: Caller, access: KeyAccess, keys: Range) -> None:
        self.keys: Final = keys
        self._access_control = access_control
        self._authorized = caller
        self._access = access

    def follow(
        self, watches: Watches, watcher: Watcher, format: MessageFormat, glob: Glob | None = None
    ) -> Feed:
        return watches.follow(watcher, (self.keys,), format, glob)

    def recheck(self) -> None:
        """Raises Unauthenticated or Forbidden once the caller may no longer read the range."""
        caller = self._access_control.current_rights(self._authorized)
        if caller is not self._authorized:
            self._access.permit(caller)
            self._authorized = caller


class _ReadKeys(NamedTuple):
    keys: list[Key]

    def permit(self, caller: Rights) -> None:
        for key in self.keys:
            caller.check_key("read", key)


class _ReadPrefix(NamedTuple):
    prefix: bytes

    def permit(self, caller: Rights) -> None:
        caller.check_range("read", self.prefix)


class _ReadRange(NamedTuple):
    start: Key
    end: Key | None

    def permit(self, caller: Rights) -> None:
        caller.check_between("read", self.start, self.end)


class _ReadReadyJobs(NamedTuple):
    queue: bytes

    def permit(self, caller: Rights) -> None:
        folders = JobKeys(self.queue)
        caller.check_range("read", folders.job)
        caller.check_range("read", folders.claim)


class _ReadBacklog(NamedTuple):
    queue: bytes

    def permit(self, caller: Rights) -> None:
        folders = JobKeys(self.queue)
        for folder in (folders.job, folders.claim, folders.lock, folders.dead):
            caller.check_range("read", folder)


class _ReadLockOrder(NamedTuple):
    prefix: bytes

    def permit(self, caller: Rights) -> None:
        if not caller.may_all("write", self.prefix):
            caller.check_range("read", self.prefix)
