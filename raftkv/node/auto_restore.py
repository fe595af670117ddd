"""`--auto-restore`: lets members that are all empty bootstrap their cluster from its backup.

    1. Each member inspects the store with its own settings, and decides (`restore/automatic.py`).
    2. If all would restore, the coordinator does so first, and leaves a plan in the store.
    3. It announces the new cluster, and the others restore the state that the plan names.

`peers/forming.py` orders these steps. A restore is *staged* in a subdirectory, and the node counts as empty
until `DataDirectory.join_cluster` installs it. So a crash needs no more recovery than in any bootstrap.

The work is done by the code of `raftkv backup restore`, in a separate process. That keeps the node responsive
to its probes and peers, returns the memory afterwards, and lets it stop while the store hangs.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from raftkv.backup.reading.moments import text_of
from raftkv.model import Identity, Member, Membership
from raftkv.node.data_directory import STAGING_DIRECTORY
from raftkv.node.peers.forming import NO_BACKUP, UNDECIDED, Action, Forming, HasBackup, NoBackup
from raftkv.node.settings import AutoRestoreSettings, NodeSettings
from raftkv.storage.encryption import DiskKeys
from raftkv.system.build import VersionReplaced, check_version
from raftkv.system.clock import now_s

log = logging.getLogger("raftkv.backup")

POLL_S: Final = 0.05
RECHECK_S: Final = 5.0
EVENT_BYTES_MAX: Final = 16 << 20  # A message may list every cluster in the store.


class Request(msgspec.Struct, frozen=True):
    """The node sends this through stdin, which unlike the command line keeps the keys private."""

    settings: AutoRestoreSettings
    keys: DiskKeys
    identity: Identity
    members: tuple[Member, ...]
    directory: str  # where a restore is staged
    wanted: Membership | None  # see `Forming.wanted_restore`; None only inspects the store


class Progress(msgspec.Struct, frozen=True, tag=True):
    text: str


class Inspected(msgspec.Struct, frozen=True, tag=True):
    finding: NoBackup | HasBackup


class Staged(msgspec.Struct, frozen=True, tag=True):
    founding: Membership
    revision: int
    time: str


class Blocked(msgspec.Struct, frozen=True, tag=True):
    reason: str


Outcome = Inspected | Staged | Blocked

_events: msgspec.json.Decoder[Progress | Outcome] = msgspec.json.Decoder(Progress | Outcome)


class AutoRestore:
    """Does what `forming` needs from the store, and passes the actions that result to `act`."""

    def __init__(self, node: NodeSettings, forming: Forming, act: Callable[[Sequence[Action]], None]) -> None:
        assert node.auto_restore is not None
        self._node, self._settings = node, node.auto_restore
        self._forming = forming
        self._act = act
        self._outcome: Outcome | None = None  # the latest
        self._progress = ""  # empty unless a restore is running
        self._failure = ""  # why the latest restore has failed, which an inspection may not find

    @property
    def waiting_for(self) -> str:
        """Describes the restore or what prevents it, or is empty if the node waits for something else."""
        if self._progress:
            failure = self._failure and f". The previous attempt failed: {self._failure}"
            return f"its automatic restore to finish ({self._progress}){failure}"
        if self._has_work() and isinstance(self._outcome, Blocked):
            return f"a backup that --auto-restore can use: {self._outcome.reason}"
        return ""

    def _has_work(self) -> bool:
        return self._forming.all_are_empty or self._forming.wanted_restore is not None

    async def step(self) -> float | None:
        """A job for the supervisor. It ends once the node has a cluster."""
        forming = self._forming
        if not forming.is_empty:
            return None
        if not self._has_work():
            return POLL_S
        if self._outcome is None:
            log.info("auto_restore_checking node=%s: looking for a backup in the store", self._node.name)
        wanted, started_at, disks = forming.wanted_restore, now_s(), forming.connected_disks
        outcome = await self._run(wanted)
        if outcome is None:
            return POLL_S
        self._log(outcome)
        self._outcome = outcome
        if isinstance(outcome, Staged):
            self._act(forming.restored(outcome.founding))
        elif isinstance(outcome, Blocked) and wanted is not None:
            self._failure = outcome.reason
        elif disks == forming.connected_disks:
            self._act(forming.inspected(outcome.finding if isinstance(outcome, Inspected) else UNDECIDED))
        # A slow attempt is followed by as long a pause, so that it can't keep the store busy.
        due_at = now_s() + max(RECHECK_S, now_s() - started_at)
        # This polls, because `Forming` is pure and has no event to wait for.
        while now_s() < due_at and self._is_wanted(wanted) and disks == forming.connected_disks:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        return 0

    def _is_wanted(self, wanted: Membership | None) -> bool:
        return self._forming.is_empty and self._forming.wanted_restore == wanted

    async def _run(self, wanted: Membership | None) -> Outcome | None:
        """Returns None if the result is no longer needed. A restore continues while a peer restarts."""
        node, forming = self._node, self._forming
        directory = str(node.data_dir / STAGING_DIRECTORY)
        request = Request(self._settings, node.disk_keys, forming.identity, node.members, directory, wanted)
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(self._run_process(request))
            while forming.is_empty and forming.wanted_restore in (None, wanted):
                if task.done():
                    return task.result()
                await asyncio.wait([task], timeout=POLL_S)
            task.cancel()
        return None

    async def _run_process(self, request: Request) -> Outcome:
        try:
            check_version()  # The process would run whichever release is installed now.
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", self._settings.module),  # -P: ignore the current directory
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                env={**os.environ, **self._settings.environment},
                limit=EVENT_BYTES_MAX,
                start_new_session=True,  # Ctrl-C is for the node.
            )
        except (VersionReplaced, OSError) as error:
            return Blocked(f"the restore process can't be started: {error}")
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            process.stdin.write(msgspec.json.encode(request) + b"\n")
            while (line := await process.stdout.readline()).endswith(b"\n"):
                event = _events.decode(line)
                if not isinstance(event, Progress):
                    return event
                self._progress = event.text
                log.info("auto_restore_progress node=%s: %s", self._node.name, event.text)
            return Blocked(
                f"the restore process exited with status {await process.wait()}. If it was killed, check "
                "that this node has enough memory for the data"
            )
        finally:
            self._progress = ""
            with suppress(ProcessLookupError):
                process.kill()
            process.stdin.close()
            await process.wait()

    def _log(self, outcome: Outcome) -> None:
        name = self._node.name
        if outcome == self._outcome:
            return
        if isinstance(outcome, Blocked):
            log.error("auto_restore_blocked node=%s: %s", name, " ".join(outcome.reason.split()))
        elif isinstance(outcome, Staged):
            record = outcome.founding.restored
            log.warning(
                "auto_restored node=%s cluster=%s: all members were empty, so cluster %s was restored from "
                "its backup, at revision %d of %s%s",
                name,
                outcome.founding.cluster,
                outcome.founding.predecessors[0].cluster,
                outcome.revision,
                outcome.time,
                ""
                if record is None
                else f". The backup was complete up to {text_of(record.source_as_of_ms)}",
            )
        elif outcome.finding == NO_BACKUP:
            log.info("auto_restore_skipped node=%s: the backup store has no backup", name)
