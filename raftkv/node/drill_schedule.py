"""Restores the backup periodically, to find out that it works before it is needed.

Such a test restore is called a *drill*. One follower runs the drills: the leader is the busiest member, and a
follower's state is an independent check on what the leader uploads. `is_due_here` selects it from what every
member knows, without coordination.

The follower takes a snapshot, as compaction does. `drill.py` then restores the same log index from the backup
store in a separate process, and compares the two.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

import msgspec

from raftkv.backup.buckets.rados import with_current_monitors
from raftkv.backup.status import DrillStatus
from raftkv.errors import RaftkvError
from raftkv.node.drill import MEMORY_SHARE, Request
from raftkv.raft.engine import Engine
from raftkv.storage.snapshot.codec import Manifest
from raftkv.system.build import VersionReplaced, check_version
from raftkv.system.futures import outcome_of

log = logging.getLogger("raftkv.backup")

FIRST_DELAY_S: Final = 600.0  # delay after a start or role change, so that many restarts cause few drills
POLL_INTERVAL_S: Final = 1.0
SECONDS_MAX: Final = 6 * 3600.0  # per drill
MEMORY_BYTES_MAX: Final = 1 << 30  # used if the available memory is unknown


@dataclass(frozen=True, slots=True)
class DrillSettings:
    """`environment` has extra variables for opening the store. `memory_available` returns bytes, or None if
    the amount is unknown."""

    interval_s: float
    url: str
    environment: Mapping[str, str]
    keys: tuple[bytes, ...] = field(repr=False)
    memory_available: Callable[[], int | None]


def is_due_here(name: str, leader: str | None, voters: Iterable[str]) -> bool:
    """Whether this member runs the drills: the first follower by name, or a leader without followers."""
    followers = [voter for voter in sorted(voters) if voter != leader]
    return leader is not None and name == (followers[0] if followers else leader)


class Drills:
    """Runs this node's drills, one at a time. The node calls `step` repeatedly as a background job."""

    def __init__(self, settings: DrillSettings, engine: Engine) -> None:
        self._settings = settings
        self._engine = engine
        self._status = DrillStatus(settings.interval_s)
        self._ended_ms = 0  # the Unix time at which this node's last drill ended, or 0 before the first
        self._first_delay_s = min(FIRST_DELAY_S, settings.interval_s)
        self._due_at = time.monotonic() + self._first_delay_s

    def status(self) -> DrillStatus:
        return self._status

    async def step(self) -> float:
        """Runs a drill if one is due on this node. Returns the seconds until the next check."""
        core, interval_s = self._engine.core, self._settings.interval_s
        if not is_due_here(self._engine.name, core.leader, core.membership.voters):
            self._status = replace(self._status, error="")  # another member reports on drills now
            self._due_at = time.monotonic() + self._first_delay_s
        elif time.monotonic() >= self._due_at:
            self._due_at = time.monotonic() + interval_s
            await self._drill()
            self._ended_ms = int(time.time() * 1000)
        return min(POLL_INTERVAL_S, interval_s)

    async def _drill(self) -> None:
        started_at = time.monotonic()
        try:
            # Raises if another release was installed since startup, because the drill's process would run
            # that release.
            check_version()
            async with asyncio.timeout(SECONDS_MAX):
                problem = await self._restore(await outcome_of(self._engine.compaction.request))
        except VersionReplaced as error:  # It says nothing about the backup, so it raises no alarm.
            log.warning("drill_skipped node=%s reason=%s", self._engine.name, error)
            return
        except TimeoutError:  # a subclass of OSError
            problem = f"a restore takes more than {SECONDS_MAX:g} s"
        except (RaftkvError, OSError) as error:
            problem = f"the drill could not be run: {error}"
        seconds = time.monotonic() - started_at
        before = self._status
        if problem:
            log.error("drill_failed node=%s seconds=%.1f error=%s", self._engine.name, seconds, problem)
            self._status = replace(before, failures=before.failures + 1, seconds_last=seconds, error=problem)
            # Retry early, so that the alarm clears soon after a repair. But pause for at least as long as
            # this drill took.
            self._due_at = min(self._due_at, time.monotonic() + max(self._first_delay_s, seconds))
            return
        log.info("drill_succeeded node=%s seconds=%.1f", self._engine.name, seconds)
        self._status = replace(
            before, succeeded_at=time.time(), successes=before.successes + 1, seconds_last=seconds, error=""
        )

    async def _restore(self, expected: Manifest) -> str:
        """Runs the drill process. Returns the problem that it found, or ""."""
        available = self._settings.memory_available()
        memory_bytes = MEMORY_BYTES_MAX if available is None else int(available * MEMORY_SHARE)
        environment = {**os.environ, **self._settings.environment}
        url = await asyncio.to_thread(with_current_monitors, self._settings.url, environment)
        request = Request(url, expected, memory_bytes, self._settings.keys, self._ended_ms)
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", "raftkv.node.drill"),  # -P: no module from the current directory
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env=environment,
        )
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            process.stdin.write(msgspec.json.encode(request) + b"\n")
            response = await process.stdout.readline()
            code = await process.wait()
        finally:
            if process.returncode is None:
                process.kill()
        if not response.endswith(b"\n"):
            return f"the drill process exited with status {code}"
        return response.decode(errors="replace").strip()
