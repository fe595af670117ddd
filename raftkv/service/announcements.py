"""Tells the cluster about this member's settings for the store, through the log.

The settings are flags of each member, but the leader decides for all of them. So each member compares its
own settings with what the state machine has recorded for it, and proposes any difference. A failed proposal
needs no handling, because the next round finds the same difference.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from raftkv.errors import RaftkvError
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command
from raftkv.kv.operations.values import NameMirror, NameRetention, NominateStore, SetMarks
from raftkv.levels import WITH_STORED_VALUES
from raftkv.model import Result, StoreIdentity
from raftkv.values.mover import Marks
from raftkv.values.store import ValueStore

ANNOUNCE_S: Final = 0.25  # between two rounds


class Announcements:
    """Keeps the cluster's record of the member `name` equal to that member's settings."""

    def __init__(
        self,
        name: str,
        store: ValueStore,
        machine: Callable[[], Machine],
        propose: Callable[[Command], Awaitable[Result]],
    ) -> None:
        self._name = name
        self._store = store
        self._machine = machine
        self._propose = propose

    async def announce_stores(self) -> float:
        """Announces `--snapshots`, `--mirror` and the retention. Returns the seconds until the next round."""
        store, machine = self._store, self._machine()
        can_announce = store.level >= NominateStore.since and machine.level >= WITH_STORED_VALUES
        if store.recorded is None or not can_announce:
            return ANNOUNCE_S
        if not self._is_store_announced(store.recorded):
            await self._announce(NominateStore(self._name, store.stores.own.url, store.stores.own_id))
        mirror = "" if store.stores.mirror is None else store.stores.mirror.url
        if machine.objects.mirror(self._name) != mirror:
            await self._announce(NameMirror(self._name, mirror))
        if store.level >= NameRetention.since:
            retention = store.retention.announcement(self._name, machine.objects)
            if retention is not None:
                await self._announce(retention)
        return ANNOUNCE_S

    async def announce_marks(self, marks: Marks) -> None:
        """Announces the sizes of the data at which this member needs values to move, and writes to stall."""
        objects = self._machine().objects
        if objects.mode == "on" and objects.marks(self._name) != (marks.move, marks.stall):
            await self._announce(SetMarks(self._name, marks.move, marks.stall))

    def _is_store_announced(self, recorded: StoreIdentity) -> bool:
        """Whether the cluster knows this member's `--snapshots`, and the id of the store at that URL. A
        member that has announced nothing counts as using the store that the cluster has `recorded`."""
        objects, stores = self._machine().objects, self._store.stores
        announced_url = objects.nominee(self._name) or recorded.url
        announced_id = objects.found_store(self._name)
        if announced_url != stores.own.url:
            return False
        if announced_id == stores.own_id:
            return True
        return not announced_id and stores.of(recorded) is stores.own

    async def _announce(self, command: Command) -> None:
        with suppress(RaftkvError):
            await self._propose(command)
