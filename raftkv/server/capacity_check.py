"""The background job that measures disk and memory, and passes the result to those who act on it.

`Capacity` rejects writes that add data while either is low. `HistoryTrim` compacts the revision history to
free disk space or memory, and `OutcomeExpiry` deletes the expired results of idempotency keys. Compaction is
told when memory runs short. The job runs ten times as often while a limit is near.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import replace
from functools import partial
from typing import Final

from raftkv.config.load import Config
from raftkv.node.raft_node import RaftNode
from raftkv.raft.disk_space.history_trim import HistoryTrim
from raftkv.raft.disk_space.space import DiskSpace
from raftkv.raft.engine import Engine
from raftkv.raft.health.records import voter_with_least_memory
from raftkv.raft.messages import ExhaustedBy
from raftkv.service import resources
from raftkv.service.capacity import is_dispensable, memory_of
from raftkv.service.exhaustion import TRIM_DELAY_S, Exhaustion
from raftkv.service.kv_service import KVService
from raftkv.service.resources import Reading

CAPACITY_POLL_S: Final = 1.0
# One second of bulk writes can take 20 MB, which is all the memory that a small node keeps free.
TIGHT_POLL_S: Final = 0.1
SNAPSHOT_POLL_S: Final = 0.02  # While memory is short and a snapshot is running, every update takes memory.
# With tiny keys, memory fills up long before the data quota is reached. A full node still accepts overwrites
# and deletes, whose old records stay in the history and in a running snapshot, so this much of
# `--memory-bytes-max` is reserved for each key.
RESERVED_BYTES_PER_KEY: Final = 16
HISTORY_BYTES_KEPT: Final = 4 << 20  # A trim for memory leaves this much, so that watches can keep up.


class CapacityCheck:
    """The node repeats `run` as a background job. Between two runs, `read_followers` adds what other members
    report.
    """

    def __init__(self, service: KVService, raft: RaftNode, config: Config) -> None:
        self._service = service
        self._raft = raft
        self._data_dir = config.data_dir
        self._memory_bytes_max = config.limits.memory_bytes_max
        self._measured_space: DiskSpace | None = None  # None until the disk has been measured once
        self._state_bytes = 0  # the size of the data at the latest reading
        self._read_at = (0, 0)  # the journal's position and the applied index at the last `read_followers`
        self._history_trim = HistoryTrim(service.writes.write_own)
        self._trim_for_memory = HistoryTrim(service.writes.write_own)
        self.exhaustion = Exhaustion(config.limits.memory_available_bytes_min)

    async def run(self) -> float:
        """Returns the seconds until the next check. A hung disk blocks only an executor thread."""
        service, capacity, space = self._service, self._service.capacity, self._raft.disk_space
        await self._measure(space)
        capacity.quota.update(service.machine.bytes)
        if space is not None:
            self._history_trim.check(
                capacity.reading.taken_at,
                service.machine,
                leads=service.leads,
                delay_s=capacity.disks.trim_delay_s(space),
                spare_bytes=space.usage().spare_history_bytes,
            )
        service.outcome_expiry.check(self._raft.log_time_ms())
        if (engine := self._raft.engine) is not None:
            self._reclaim_memory(engine)
            if capacity.memory_is_short and engine.compaction.running:
                return SNAPSHOT_POLL_S
        is_tight = capacity.memory_is_tight or capacity.disks.are_tight
        return TIGHT_POLL_S if is_tight or space is None else CAPACITY_POLL_S

    def _reclaim_memory(self, engine: Engine) -> None:
        """Shortens the log in memory and, as a last resort, the history."""
        service, capacity, exhaustion = self._service, self._service.capacity, self.exhaustion
        now, cause_before = capacity.reading.taken_at, exhaustion.cause
        exhaustion.update(
            now, capacity.reading.memory_until_killed, is_taking_snapshot=engine.compaction.running
        )
        if exhaustion.cause != cause_before:
            engine.health.report_soon()
        engine.compaction.note_memory(
            is_tight=capacity.memory_is_tight,
            is_short=capacity.memory_is_short,
            is_exhausted=bool(exhaustion.cause),
        )
        needs_trim = "state" in self._read_exhausted(engine).values()
        spare_bytes = max(0, service.machine.open_history.bytes_kept - HISTORY_BYTES_KEPT)
        self._trim_for_memory.check(
            now,
            service.machine,
            leads=service.leads,
            delay_s=TRIM_DELAY_S if needs_trim else math.inf,
            spare_bytes=spare_bytes if needs_trim else 0,
        )

    def _read_exhausted(self, engine: Engine) -> dict[str, ExhaustedBy]:
        """Tells `Capacity` whose memory is exhausted, and returns the cause for each."""
        members = engine.health.exhausted_voters() if engine.core.is_leader else {}
        if self.exhaustion.cause:
            members[engine.name] = self.exhaustion.cause
        self._service.capacity.read_exhausted(members)
        return members

    async def _measure(self, space: DiskSpace | None) -> None:
        """Gives `Capacity` a new reading. `space` is None until the node has joined a cluster."""
        service, capacity = self._service, self._service.capacity
        # Data that arrives during the reading must not count as headroom.
        state_bytes = service.machine.bytes
        host = await asyncio.to_thread(
            resources.read, self._data_dir, memory_bytes_max=self._memory_bytes_max
        )
        reading_with = partial(
            Reading,
            disk_free=host.disk_free,
            memory_available=host.memory_available,
            memory_resident=host.memory_resident,
            memory_bytes_max=self._memory_bytes_max,
            memory_crowded_out=host.memory_crowded_out,
            memory_until_killed=host.memory_until_killed,
            memory_reserved=RESERVED_BYTES_PER_KEY * service.machine.keys if self._memory_bytes_max else 0,
            taken_at=asyncio.get_running_loop().time(),
        )
        reading = reading_with(headroom=None)
        try:
            if space is not None:
                headroom = await space.measure(capacity.disks.headroom_bytes_min)
                reading = _with_others(reading_with(headroom=headroom, space=space), space)
                self._measured_space = space
        # Measuring also maintains the files that reserve disk space. If that fails, the other checks must
        # still run.
        finally:
            capacity.read(reading, memory_of(service.machine))
            self._state_bytes = state_bytes
            self._read_majority()
            # Idempotency keys that have their own TTL are limited by the spare memory.
            service.writes.keys.long_lived.read_memory(capacity.spare_memory_bytes())

    def data_bytes_max(self) -> int | None:
        """Returns how much data fits in this node's memory, or None if that is unknown.

        The leader rejects writes by this figure. It depends on the other members as well as on the reading,
        and they change between two readings, so it must not be cached.
        """
        if self._raft.engine is None:
            return None
        self._read_majority()
        return self._service.capacity.data_bytes_max(self._state_bytes)

    def _read_majority(self) -> None:
        if (engine := self._raft.engine) is not None:
            # A node sends its first health report before it has any records.
            records = engine.health.records or engine.health.records_for(engine.core.membership)
            self._service.capacity.read_majority(is_dispensable=is_dispensable(engine.name, records))

    def read_followers(self) -> None:
        """Call this when the members' health records were updated. A leader with ample disk space calls `run`
        only once a second, and its followers could fill up in that time.
        """
        capacity, machine, engine = self._service.capacity, self._service.machine, self._raft.engine
        if engine is None:
            return
        records = engine.health.records if engine.core.is_leader else ()
        followers = [each for each in records if each.name != engine.name]
        self._read_majority()
        capacity.read_voter(voter_with_least_memory(followers), machine.bytes)
        self._read_exhausted(engine)
        self._service.writes.keys.read_followers(followers)
        if self._measured_space is None:
            return
        # Judging the same figures again would add 2 to 3% to an idle node's CPU time.
        reading = _with_others(capacity.reading, self._measured_space)
        before, self._read_at = self._read_at, (engine.wal.position, machine.applied_index)
        if reading is not capacity.reading or self._read_at != before:
            capacity.read(reading, memory_of(machine))


def _with_others(reading: Reading, space: DiskSpace) -> Reading:
    """Adds what the other members have reported about their disks. Returns the same object if nothing has
    changed.
    """
    stage, headroom_bytes = space.others.followers_stage(), space.others.least_headroom_bytes()
    if (stage, headroom_bytes) == (reading.followers_stage, reading.least_headroom_of_others):
        return reading
    return replace(reading, followers_stage=stage, least_headroom_of_others=headroom_bytes)
