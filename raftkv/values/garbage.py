"""Deletes the objects that nothing needs any more. `kv/objects.py` describes their states.

    needed by             is kept by
    a key                 the object's live bytes
    the history           the last revision that removed a reference to it
    a short read, or a    `GRACE_MS`, which outlasts the deadline of a request and the time for which an
    stored outcome        idempotency key is promised
    a long read           a hold in the log, which the reader's node renews (`Holds`)
    a restorable moment   `backup/restorable.py`

The leader finds the candidates. The state machine checks them again, and only an object that a committed
entry has condemned is deleted. So a deposed leader that goes on collecting does no harm.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice
from typing import Final

from raftkv.backup.restorable import Restorable
from raftkv.errors import RaftkvError
from raftkv.kv.machine import Machine
from raftkv.kv.objects import StoredObject
from raftkv.kv.operations import Command
from raftkv.kv.operations.values import CondemnObjects, ForgetObjects, HoldObjects, RetireObjects, TrimHistory
from raftkv.model import Result
from raftkv.values.objects import PART_BYTES, Objects
from raftkv.values.store import CALL_S, ValueStore

log = logging.getLogger("raftkv.values")

# Commits a command on the node's own authority. The command is proposed even if nobody awaits its result.
Propose = Callable[[Command], asyncio.Future[Result]]

GRACE_MS: Final = 300_000
RENEWALS: Final = 10  # of a hold in each grace period, so that most of them may fail
OBJECTS_AT_ONCE: Final = 250
REMOVAL_S: Final = 0.5  # is added to the timeout of a deletion for each part


class Holds:
    """Keeps the objects that this node's long readers may still use."""

    def __init__(self, member: str, machine: Callable[[], Machine], propose: Propose) -> None:
        self._member = member
        self._machine = machine
        self._propose = propose
        self._readers: Counter[int] = Counter()  # by the log index at which they began

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Every reference that the state has now or later stays readable until the block ends, provided that
        this node reaches a leader every few minutes."""
        index = self._machine().applied_index
        self._readers[index] += 1
        try:
            yield
        finally:
            self._readers[index] -= 1
            if not self._readers[index]:
                del self._readers[index]

    async def run(self) -> None:
        while True:
            await asyncio.sleep(GRACE_MS / 1000 / RENEWALS)
            oldest = min(self._readers, default=None)
            if oldest is not None and oldest < self._machine().objects.retired_index:
                with suppress(RaftkvError):
                    await self._propose(HoldObjects(self._member, oldest, GRACE_MS))


class Collector:
    """Runs on the leader. `log_time_ms` is the current log time, not the last entry's."""

    def __init__(
        self,
        store: ValueStore,
        machine: Callable[[], Machine],
        propose: Propose,
        *,
        restorable: Callable[[], Restorable],
        log_time_ms: Callable[[], int],
    ) -> None:
        self._store = store
        self._machine = machine
        self._propose = propose
        self._restorable = restorable
        self._log_time_ms = log_time_ms

    async def collect(self) -> None:
        """Moves each object as far towards deletion as it can go. Raises the errors of the store or log."""
        after = 0
        while found := list(islice(self._machine().objects.scan(after), OBJECTS_AT_ONCE)):
            after = found[-1].number
            await self._retire(found)
            await self._condemn(found)
            await self._delete(found)
            await asyncio.sleep(0)

    async def _retire(self, found: list[StoredObject]) -> None:
        history, now_ms = self._machine().history, self._log_time_ms()
        if any(each.state == "live" and not each.live for each in found) and history.window is not None:
            # The history ages only when an entry changes something, which never happens in an idle cluster.
            oldest = next(history.after(history.floor), None)
            if oldest is not None and oldest.times[0] < now_ms - history.window.age_ms:
                await self._propose(TrimHistory(oldest.revisions[0]))
        if unused := tuple(each.number for each in found if each.is_unused(history.floor, now_ms)):
            await self._propose(RetireObjects(unused))

    async def _condemn(self, found: list[StoredObject]) -> None:
        now_ms, restorable = self._log_time_ms(), self._restorable()
        held = self._machine().objects.held_index(now_ms)
        garbage = tuple(
            each.number
            for each in found
            if each.is_garbage(now_ms - GRACE_MS, held)
            and not restorable.needs(each.first_index, each.retired_index)
        )
        if garbage:
            await self._propose(CondemnObjects(garbage, GRACE_MS))

    async def _delete(self, found: list[StoredObject]) -> None:
        current = (self._machine().objects.get(each.number) for each in found if each.state != "live")
        condemned = [each for each in current if each is not None and each.state == "condemned"]
        for each in condemned:
            timeout_s = CALL_S + REMOVAL_S * (each.size // PART_BYTES)
            await self._store.background.submit(partial(self._remove, each), timeout_s=timeout_s)
        if condemned:
            await self._propose(ForgetObjects(tuple((each.number, each.time_ms) for each in condemned)))
            size = sum(each.size for each in condemned)
            log.info("garbage_collected objects=%d bytes=%d", len(condemned), size)

    def _remove(self, garbage: StoredObject, objects: Objects) -> None:
        self._store.check_identity(objects)  # Deleting from a directory that is not mounted would succeed.
        objects.remove(garbage.number, garbage.size)
