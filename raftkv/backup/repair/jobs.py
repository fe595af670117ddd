"""The common parts of the leader's jobs that verify, mirror and migrate the backup store.

A job works in rounds. A round is a coroutine that reads the replicated state on the event loop, and passes
everything that blocks to the job's own thread (`Job.call`). There it calls `Job.step` before each transfer,
which ends the round once the node no longer leads.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Container, Iterable
from contextlib import closing
from functools import partial
from typing import Any, Final, Protocol, TypeVar

from raftkv.backup.buckets.timeouts import ListingWatch
from raftkv.backup.expiry.restorable import needed_by
from raftkv.backup.layout.catalogue import Catalogue
from raftkv.backup.shipping.backup import Run
from raftkv.backup.shipping.worker import CONFLICTS_MAX
from raftkv.backup.tiered.copying import referring
from raftkv.backup.tiered.garbage import scan_objects
from raftkv.backup.tiered.inventory import Inventory
from raftkv.errors import RaftkvError, StoreFenced
from raftkv.kv.machine import Machine
from raftkv.kv.record import Key, Record
from raftkv.model import Membership
from raftkv.system.futures import callback_for

log = logging.getLogger("raftkv.values")

T = TypeVar("T")

LISTING_TIMEOUT_S: Final = 3_600.0  # A healthy Ceph needs minutes for a large pool.
# A job without progress for this long is stalled. Every store's timeout is shorter.
STALL_TIMEOUT_S: Final = 60.0


class Member(Protocol):
    """What a job needs to know about the node."""

    @property
    def machine(self) -> Machine: ...

    def committed_membership(self) -> Membership | None: ...

    def leading_term(self) -> int | None:
        """Returns the term in which this node is the leader and has applied all earlier entries, or None."""

    def log_time_ms(self) -> int:
        """Returns the log time on the leader, and 0 on other nodes."""

    def first_index(self) -> int:
        """Returns the log index at which the journal begins."""


class Job:
    """A job's thread and its health. A listing of a store reports no progress, so `ListingWatch` notes when
    one is running, and the job then gets a longer limit before it counts as hung.
    """

    def __init__(self, name: str, run: Run, member: Member) -> None:
        self._name = name
        self._run = run
        self._listings = ListingWatch(self._reset_stall_timer)
        self._member = member
        self._progress_at: float | None = None  # None while the thread is idle
        # The term in which the node led when the round began. None after `stop`.
        self.term: int | None = None
        self.error = ""  # why the last round failed, or ""
        self._conflicts = 0  # the rounds in a row that another writer has ended

    def begin(self, term: int | None) -> None:
        """Starts a round. The failures of another term no longer count."""
        if term != self.term:
            self.term, self.error, self._conflicts = term, "", 0

    @property
    def leads(self) -> bool:
        return self.term is not None and self._member.leading_term() == self.term

    async def call(self, work: Callable[[], T]) -> T:
        """Runs `work` in the job's thread. There is no timeout: `problem` reports a call that hangs."""
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._progress_at = time.monotonic()
        self._run(self._name, partial(self._listings.run, work), callback_for(future))
        try:
            result: T = await future
        finally:
            self._progress_at = None
        return result

    def step(self) -> None:
        """Runs in the thread. Raises StoreFenced once this node is no longer the leader."""
        if not self.leads:
            raise StoreFenced(f"the {self._name} continues on the new leader")
        self._reset_stall_timer()

    def _reset_stall_timer(self) -> None:
        self._progress_at = time.monotonic()

    def stop(self) -> None:
        """Ends the running round at its next `step`."""
        self.term = None

    def succeed(self) -> None:
        self.error, self._conflicts = "", 0

    def conflict(self, error: StoreFenced) -> None:
        """Records that a round ended because another leader or writer took over. That is normal when the
        leader changes, unless it continues."""
        self._conflicts += 1
        if self.leads and self._conflicts > CONFLICTS_MAX:
            self.fail(error)

    def fail(self, error: Exception) -> None:
        """Records why a round has failed. Only the first failure in a row is logged."""
        expected = isinstance(error, RaftkvError)
        if not self.error:
            log.error("maintenance_failed job=%s error=%s", self._name, error, exc_info=not expected)
        self.error = str(error) if expected else f"{type(error).__name__}: {error}"

    def problem(self) -> str:
        """Returns the error for the leader's status, or an empty string."""
        if not self.leads:
            return ""
        silent_s = 0.0 if self._progress_at is None else time.monotonic() - self._progress_at
        limit_s = LISTING_TIMEOUT_S if self._listings.is_listing else STALL_TIMEOUT_S
        return f"a store has not responded for {silent_s:.0f} s" if silent_s > limit_s else self.error


async def take_inventory(member: Member, origin: Catalogue, own: Catalogue) -> Inventory:
    """Lists the value objects that a store must have, and those that are optional. `own` lists the store's
    backups, and `origin` those of the store that it copies from.

    A retired object must exist only if a backup refers to it, since a restore copies no other retired
    objects. The states in the journal count as backups too, because an empty store that replaces a lost one
    is about to receive the whole journal.
    """
    in_origin, in_own = needed_by(origin, member.first_index()), needed_by(own)
    inventory = Inventory(sizes={}, optional=set(), next_number=member.machine.objects.next_number)
    async for found in scan_objects(lambda: member.machine):
        for each in found:
            if each.state != "condemned" and (in_origin(each) or in_own(each)):
                inventory.sizes[each.number] = each.size
            else:
                inventory.optional.add(each.number)
    return inventory


def used_by_keys(member: Member, numbers: Iterable[int]) -> tuple[int, ...]:
    """Returns those of the objects that a key refers to now."""
    objects = map(member.machine.objects.get, numbers)
    return tuple(each.number for each in objects if each is not None and each.live > 0)


async def find_users(member: Member, numbers: Container[int]) -> AsyncIterator[tuple[int, Key, Record]]:
    """Searches all keys, and yields `(object number, key, record)` for those that refer to these objects."""
    with closing(referring(member.machine, numbers)) as pages:
        for page in pages:
            for user in page:
                yield user
            await asyncio.sleep(0)
