"""Runs a member on the event loop: a thin shell that gives the engine real time, threads and sockets.

A node opens its disk, listens for peers, forms or rejoins the cluster, and then runs the engine. Until then,
it rejects every request with `NotReady`, which names the members it is waiting for. What only a node
with an engine can do is in `running_member.py`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from raftkv.backup.status import ArchiveStatus
from raftkv.backup.store import BackupStore
from raftkv.errors import (
    Draining,
    Fatal,
    NotReady,
    Overloaded,
    RaftkvError,
    TransferFailed,
)
from raftkv.journal.kernel_sync import KernelSync
from raftkv.kv.command import encode
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command
from raftkv.metrics import Distribution, Sample
from raftkv.model import Applied, Membership
from raftkv.net.tls.credentials import Credentials
from raftkv.node import measures, startup, status
from raftkv.node.data_directory import DataDirectory
from raftkv.node.disk_space import DiskSpace
from raftkv.node.drill_schedule import Drills
from raftkv.node.links import Links
from raftkv.node.measures import Measures
from raftkv.node.running_member import RunningMember
from raftkv.node.settings import NodeSettings
from raftkv.node.snapshots import Snapshots
from raftkv.node.store_probe import StoreProbe
from raftkv.node.threads import Executors
from raftkv.node.waiting import Waiting
from raftkv.peers.forming import Formed
from raftkv.raft.engine import Engine
from raftkv.raft.fitness import Condition
from raftkv.raft.forwarding import ForwardedWrites
from raftkv.raft.hooks import Hooks
from raftkv.raft.membership import Change, Remove
from raftkv.raft.messages import Message
from raftkv.raft.proposals import Done
from raftkv.raft.status import AgreementStatus, Leadership, NodeStatus
from raftkv.snapshot.directory import DirectoryStore
from raftkv.system.clock import Deadline, deadline_in, now_s, seconds_until
from raftkv.system.futures import callback_for
from raftkv.system.supervisor import Supervisor
from raftkv.values.maintenance import Maintenance
from raftkv.values.store import ValueStore

log = logging.getLogger("raftkv.node")

TICK_S = 0.02
MEMBERS_TICKS = 10  # five times a second
READY_READ_S_MAX = 30.0  # The timeout of the first read doubles up to this, in case reads are merely slow.


class RaftNode:
    """Implements the service layer's `Consensus`. Calls `on_fatal` on the loop when the node must stop."""

    __slots__ = (  # see docs/profile.md
        "__dict__", "_accept_forwarded", "_apply_callbacks", "_credentials", "_disk", "_draining", "_drills",
        "_executors", "_exit", "_kernel_sync", "_links", "_log_bytes_kept", "_loop", "_maintenance",
        "_measures", "_member", "_on_fatal", "_on_removed", "_open_store", "_probes", "_settings",
        "_stopping", "_tick_due", "_tick_handle", "_ticks", "_waiting", "_was_ready", "client_url_error",
        "engine", "leadership", "machine", "snapshots", "supervisor", "surroundings", "threads_left",
        "values",
    )  # fmt: skip

    def __init__(
        self,
        settings: NodeSettings,
        *,
        open_store: Callable[[Path], DirectoryStore],
        on_fatal: Callable[[Fatal], None],
        on_removed: Callable[[Fatal], None] | None = None,
        remote: BackupStore | None = None,
        credentials: Credentials | None = None,
    ) -> None:
        """`remote` is the cluster's backup store, and `credentials` enable peer TLS. `on_removed` replaces
        `on_fatal` if the node was removed, but can still finish its requests."""
        self._member: RunningMember | None = None  # None until the cluster has formed.
        self.engine: Engine | None = None  # That member's, which every request needs.
        self.leadership = Leadership("follower", 0, None, None)
        self.threads_left = False  # set by `stop` if threads are still blocked on the backup store
        self.client_url_error = ""  # why this node's client URL does not lead to it; set by the server
        self._settings = settings
        self._credentials = credentials
        self._open_store = open_store
        limits = settings.compaction  # a restart keeps as much of the log as the backup may still need
        self._log_bytes_kept = limits.log_bytes_max + (0 if remote is None else limits.backlog_bytes_max)
        self._on_fatal = on_fatal
        self._on_removed = on_removed or on_fatal
        self.supervisor = Supervisor()  # for all background jobs of the node
        self._executors = Executors()
        self._waiting = Waiting()
        self._measures = Measures()
        self.values: ValueStore | None = None
        self._maintenance: Maintenance | None = None
        if remote is not None:
            run = self._executors.run
            self.values = ValueStore(
                remote,
                run,
                self.committed_membership,
                enabled=settings.values_in_store,
                cache_bytes_max=settings.value_cache_bytes_max,
                mirror=settings.maintenance.mirror,
                open_bucket=settings.maintenance.open_bucket,
                addresses=settings.maintenance.addresses,
                keep=settings.archive.keep,
            )
            self._maintenance = Maintenance(settings.maintenance, self.values, self, run, name=settings.name)
        self.snapshots = Snapshots(
            self._executors, self.values, running=self._running, cluster=lambda: self._links.cluster
        )
        self._probes = {
            role: StoreProbe(store, self._executors, self.snapshots.is_recorded, self._leads, f"{role}-probe")
            for role, store in (("store", remote), ("mirror", settings.maintenance.mirror))
            if store is not None
        }
        self.surroundings: Callable[[], Condition] = Condition  # the part that only the server can observe
        self._drills: Drills | None = None
        self._disk: DataDirectory | None = None
        self._kernel_sync: KernelSync | None = None
        self._links: Links
        self._exit = AsyncExitStack()
        self._tick_handle: asyncio.TimerHandle | None = None
        self._tick_due = 0.0  # monotonic
        self._ticks = 0
        self._draining = False
        self._stopping = False
        self._was_ready = False
        self.machine = Machine()  # empty until the engine runs, and then the engine's
        self._apply_callbacks: list[Callable[[], None]] = []
        self._accept_forwarded: Callable[[ForwardedWrites], None] = lambda writes: None

    # --- lifecycle ----------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Opens the disk and listens for peers. Does not wait for the cluster to form or elect a leader.

        Raises SnapshotDamaged, or a Fatal error such as ConfigError or JournalDamaged.
        """
        settings = self._settings
        self._loop = asyncio.get_running_loop()  # On Python 3.11, each such call is a system call.
        self._kernel_sync = kernel_sync = KernelSync.open(self._loop)
        self._disk = disk = await self._executors.call(
            "journal",
            lambda: DataDirectory.open(
                settings.data_dir,
                settings.name,
                self._open_store,
                settings.disk_keys,
                kernel_sync,
                self._log_bytes_kept,
            ),
        )
        self.snapshots.local = disk.opened.store
        disk.opened.wal.on_sync = self._measures.synced
        disk.opened.wal.allow_spaced_frames(False)  # until a tick knows the protocol level
        self._links = Links(
            disk,
            self._executors,
            members=settings.members,
            joining=settings.joining,
            listen=settings.listen,
            secrets=settings.secrets,
            legacy_secret=settings.legacy_secret,
            limits=settings.transport,
            credentials=self._credentials,
            engine=lambda: self.engine,
            on_formed=self._start_engine,
            on_members=self._note_leadership,
            on_fatal=self._on_fatal,
            on_removed=self._on_removed,
        )
        await self._exit.enter_async_context(self._links.transport)
        self._links.start()
        self._tick_due = time.monotonic()
        self._tick()

    def _start_engine(self, formed: Formed) -> None:
        settings, disk, links = self._settings, self._disk, self._links
        assert disk is not None
        opened = disk.opened
        self.engine = engine = Engine(
            name=settings.name,
            instance=disk.stored.identity.instance,
            configurations=opened.configurations
            or startup.configurations_of(opened.wal, opened.snapshot, str(settings.data_dir)),
            wal=opened.wal,
            machine=opened.machine,
            snapshot=opened.snapshot,
            store=disk.opened.store,
            ports=self,
            clock=now_s,
            rng=random.Random(),
            timing=settings.timing,
            compaction=settings.compaction,
            history=settings.history,
            lasting_history=settings.lasting_history,
            unix_time=time.time,
            backup_store=self.snapshots.published(),
            hooks=Hooks(
                on_applied=self._entries_applied,
                on_role=self._note_leadership,
                on_membership=links.membership_changed,
                on_forwarded=lambda writes: self._accept_forwarded(writes),
                condition=lambda: self._condition(self._running()),
                member_of=links.known.member,
                awaiting_move=links.known.awaiting_move,
                round_trip_s=lambda peer: links.transport.round_trip_s(peer) or 0.0,
            ),
        )
        self.machine = engine.machine
        self._member = RunningMember(engine, disk, links, self._executors, self._waiting, self._on_fatal)
        self.snapshots.begin_backup(
            engine,
            policy=settings.archive,
            interval_s=settings.archive_interval_s,
            lease_s=settings.timing.election_timeout_s_max,
        )
        if self._maintenance is not None:
            self._maintenance.start(self.supervisor)
        if settings.drill is not None:
            self._drills = Drills(settings.drill, engine)
            self.supervisor.repeat("drill", self._drills.step)
        for role, probe in self._probes.items():
            self.supervisor.repeat(f"probe_{role}", probe.step)
        engine.draining = self._draining
        links.membership_changed()
        log.info(
            "node_formed node=%s cluster=%s members=%s last_index=%d",
            settings.name,
            formed.membership.cluster,
            ",".join(member.name for member in formed.membership.members),
            engine.core.last_index,
        )
        for peer in links.known.reached:  # including peers that are not in its log yet
            engine.peer_connected(peer)

    def _tick(self) -> None:
        now = time.monotonic()
        self._measures.late_seconds.add(max(0.0, now - self._tick_due))
        self._tick_due = now + TICK_S
        self._tick_handle = self._loop.call_later(TICK_S, self._tick)
        engine, known = self.engine, self._links.known
        self._links.tick()
        if engine is None or self._member is None:
            return
        self._member.tick()
        self.snapshots.advance_backup(engine)
        self._ticks += 1
        if self._ticks % MEMBERS_TICKS == 0:
            engine.maintain_members(
                known.change_due,
                level=known.common_protocol(self._settings.name),
                store=None if self._maintenance is None else self._maintenance.wanted_stores(),
            )

    def _condition(self, engine: Engine) -> Condition:
        divergence = engine.agreement.divergence
        condition = replace(
            self.surroundings(),
            failing_jobs=sorted(self.supervisor.lasting_failures().items()),
            space_bytes=None if self.disk_space is None else self.disk_space.space_bytes,
            stores=len(self._probes),
            agreed_store="" if self._maintenance is None else self._maintenance.other_agreed_store(),
        )
        if (probe := self._probes.get("mirror")) is not None:
            condition = replace(condition, mirror_silent_s=probe.silent_s, mirror_error=probe.error)
        if (probe := self._probes.get("store")) is not None:
            condition = replace(condition, store_silent_s=probe.silent_s, store_error=probe.error)
        elif engine.machine.objects.count:
            error = "the cluster has values there, but this node was started without --snapshots"
            condition = replace(condition, store_silent_s=math.inf, store_error=error)
        if divergence is not None:
            detail = f"at index {divergence.index} the state here differed from that of {divergence.leader}"
            condition = replace(condition, divergence=detail)
        return condition

    @property
    def disk_space(self) -> DiskSpace | None:
        return None if self._member is None else self._member.disk_space

    def committed_membership(self) -> Membership | None:
        return None if self.engine is None else self.engine.core.committed_membership

    def leading_term(self) -> int | None:
        """Returns the term if this node is the leader and has applied all entries of earlier terms."""
        engine = self.engine
        return engine.core.term if engine is not None and engine.core.leading else None

    def _leads(self) -> bool:
        return self.leading_term() is not None

    def log_time_ms(self) -> int:
        """Returns the current log time on the leader, and 0 on other nodes."""
        engine = self.engine
        return engine.proposals.log_time_ms if engine is not None and engine.core.leading else 0

    def first_index(self) -> int:
        """Returns the log index at which the journal begins."""
        return 0 if self.engine is None else self.engine.wal.entries[0][1]

    async def wait_ready(self, on_waiting: Callable[[str], None] = lambda reason: None) -> None:
        """Returns once the node is ready and a linearizable read succeeds. Reports each new reason why it
        isn't to `on_waiting`."""
        reported, timeout_s = "", self._settings.timing.election_timeout_s_max
        while True:
            try:
                if reason := self._not_ready():
                    if reason != reported:
                        on_waiting(reported := reason)
                    raise NotReady(reason)
                future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
                deadline, timeout_s = deadline_in(timeout_s), min(2 * timeout_s, READY_READ_S_MAX)
                self.read_soon(callback_for(future), deadline=deadline)
                await future
            except (RaftkvError, TimeoutError):
                await asyncio.sleep(TICK_S)
            else:
                self._was_ready = True
                return

    def measure_collector(self) -> None:
        """Times the garbage collector until `stop`, for the metrics. The hook is process-wide."""
        self._measures.watch_collector()

    def set_secrets(self, secrets: tuple[bytes, ...]) -> None:
        """Calls `Transport.set_secrets`. The node must have started."""
        self._links.transport.set_secrets(secrets)

    def drain(self) -> None:
        """Stops accepting writes."""
        self._draining = True
        if self.engine is not None:
            self.engine.draining = True

    async def hand_over(self) -> None:
        """If this node is the leader, tries to transfer leadership. The node keeps serving."""
        if self.engine is not None and self.engine.core.is_leader:
            with suppress(TransferFailed):
                await self.transfer_leadership(None)

    async def leave(self, *, timeout_s: float) -> None:
        """Finishes the accepted writes, then transfers leadership. Waits at most `timeout_s`."""
        self.drain()
        if self._member is not None:
            await self._member.leave(timeout_s)

    def halt(self) -> None:
        """Stops taking part in consensus, without waiting for anything. `stop` must still be called."""
        self._executors.stop()
        if self._tick_handle is not None:
            self._tick_handle.cancel()
        if self.engine is not None:
            self.engine.stopped = True

    async def stop(self) -> None:
        """Stops at once, without transferring leadership or finishing pending requests. Idempotent."""
        if self._stopping:
            return
        self._stopping = True
        self.halt()
        self._measures.forget_collector()
        if self._maintenance is not None:
            self._maintenance.stop()
        await self.supervisor.stop()
        await self._exit.aclose()
        self.threads_left = not await self.snapshots.close()
        await self._executors.close()
        if self._kernel_sync is not None:
            self._kernel_sync.close()
        if self._disk is not None:
            self._disk.close()

    # --- Ports: the engine's I/O --------------------------------------------------------------------------

    def send(self, peer: str, message: Message) -> None:
        self._links.send(peer, message)

    def run(self, worker: str, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        self._executors.run(worker, job, done)

    def soon(self, callback: Callable[[], None]) -> None:
        self._loop.call_soon(callback)

    def fatal(self, error: Fatal) -> None:
        self._on_fatal(error)

    # --- engine callbacks ---------------------------------------------------------------------------------

    def _note_leadership(self) -> None:
        """Called when the role, term, leader or membership changes."""
        self._waiting.changed()
        if self.engine is not None:
            self.leadership = status.leadership_of(self.engine, self._links)
            self._measures.follows(self.leadership.leader, self.leadership.term)

    def _entries_applied(self) -> None:
        assert self.engine is not None
        self.machine = self.engine.machine  # A snapshot from the leader replaces it.
        self._waiting.changed()
        for callback in self._apply_callbacks:
            callback()
        self._waiting.reached(self.machine.revision)

    # --- Consensus: reads and writes ----------------------------------------------------------------------

    def _running(self) -> Engine:
        if self._draining and self._stopping:
            raise Draining(f"{self._settings.name} is stopping")
        if self.engine is None:
            raise NotReady(self._links.not_formed())
        return self.engine

    def check_formed(self) -> None:
        """Raises NotReady until the engine runs, because there is no state to read yet."""
        self._running()

    @property
    def last_index(self) -> int:
        return 0 if self.engine is None else self.engine.core.last_index

    @property
    def inherited_index(self) -> int:
        """The index of the no-op that began this node's latest leadership. Earlier entries are inherited."""
        return 0 if self.engine is None else self.engine.core.noop_index

    def propose_soon(self, commands: Sequence[Command], done: Done, *, deadline: Deadline) -> None:
        """Proposes the commands atomically, in one log entry.

        `done` is called once and must not raise. It receives the results in order, or an error: CommitTimeout
        or LeaderChanged (outcome unknown), or NoLeader, NotLeader or Overloaded (not applied).

        Raises NotLeader, NoLeader, NotReady, Draining or Overloaded if the commands were not accepted.
        """
        self._running().propose(list(map(encode, commands)), done, _time_to_write_s(deadline))

    @property
    def forwards_writes(self) -> bool:
        return self.engine is not None and self.engine.forwards_writes

    def forward_soon(self, command: Command, done: Done, *, deadline: Deadline, owner: str) -> None:
        self._running().forward(encode(command), owner, done, _time_to_write_s(deadline))

    def on_forwarded(self, accept: Callable[[ForwardedWrites], None]) -> None:
        self._accept_forwarded = accept

    async def open_tunnel(self, member: str, protocol: asyncio.Protocol) -> asyncio.Transport:
        return await self._links.tunnel.open(member, protocol)

    def on_tunnel(self, accept: Callable[[], asyncio.Protocol | None]) -> None:
        self._links.tunnel.accept = accept

    def read_soon(self, done: Callable[[RaftkvError | None], None], *, deadline: Deadline) -> None:
        """Starts a read barrier. `done` is called once and must not raise. It receives None once a local read
        is linearizable, or else NoLeader or NotReady. Raises NoLeader, NotReady, Draining or Overloaded.
        """
        self._running().read_index(done, seconds_until(deadline))

    def holds_read_lease(self) -> bool:
        return self._settings.timing.read_lease and self.engine is not None and self.engine.holds_read_lease()

    async def wait_revision(self, revision: int, *, deadline: Deadline) -> None:
        """Waits until this node has applied the revision. Raises TimeoutError."""
        self._running()
        if self.machine.revision < revision:
            await self._waiting.for_revision(revision, deadline=deadline)

    @property
    def leadership_moves(self) -> bool:
        return self._member is not None and self._member.leadership_moves

    async def wait_for_leader(self, *, deadline: Deadline) -> None:
        if self._member is not None:
            await self._member.wait_for_leader(deadline=deadline)

    def on_applied(self, callback: Callable[[], None]) -> None:
        """Registers a callback that runs right after each change to the state machine. It must not raise."""
        self._apply_callbacks.append(callback)

    def keep_lease(self, lease: int) -> int | None:
        """See `Deadlines.keep`."""
        return self._running().deadlines.keep(lease)

    def lease_left_ms(self, lease: int) -> int | None:
        """See `Deadlines.left_ms`."""
        return self._running().deadlines.left_ms(lease)

    @property
    def expects_leader(self) -> bool:
        return self.engine is None or self.engine.core.expects_leader

    def staleness_ms(self) -> float:
        return math.inf if self._member is None else self._member.staleness_ms()

    # --- Consensus: members -------------------------------------------------------------------------------

    def plan_membership(self, change: Change) -> tuple[Membership, Membership, frozenset[str]]:
        """Returns the old and new membership, and who is reachable. Raises like `change_membership`."""
        engine = self._running()
        return engine.membership, engine.changes.plan(change), engine.core.reachable

    async def change_membership(self, change: Change, *, deadline: Deadline) -> Membership:
        """Returns the new membership once it is committed. To remove itself, a leader transfers leadership
        and then raises NotLeader, which names the new leader.

        Raises NotLeader, NoLeader, NotReady, Draining, ChangeInFlight, QuorumAtRisk, NotCaughtUp,
        TransferFailed, NoSuchMember, MemberExists, BadRequest (not applied); CommitTimeout, LeaderChanged
        (unknown).
        """
        engine = self._running()
        if isinstance(change, Remove) and change.name == self._settings.name and engine.core.is_leader:
            engine.changes.plan(change)
            await self.transfer_leadership(None)
        future: asyncio.Future[Sequence[Applied]] = asyncio.get_running_loop().create_future()
        after = engine.change_membership(change, callback_for(future), _time_to_write_s(deadline))
        await future
        return after

    async def transfer_leadership(self, to: str | None) -> None:
        """Returns once this node has stepped down. Raises NotReady or TransferFailed."""
        self.check_formed()
        assert self._member is not None
        await self._member.transfer_leadership(to)

    # --- status and metrics -------------------------------------------------------------------------------

    def status(self) -> NodeStatus:
        assert self._disk is not None
        reason = self._not_ready()
        self._was_ready = self._was_ready or not reason
        settings, engine, leadership, backup = (
            self._settings,
            self.engine,
            self.leadership,
            self.snapshots.backup,
        )
        peers = status.peer_statuses(settings.name, leadership, self._links)
        if error := self.client_url_error:
            peers = tuple(
                replace(peer, client_url_error=error) if peer.name == settings.name else peer
                for peer in peers
            )
        return NodeStatus(
            name=settings.name,
            cluster_id=self._links.cluster,
            role=leadership.role,
            term=leadership.term,
            leader=leadership.leader,
            leader_url=leadership.leader_url,
            commit_index=0 if engine is None else engine.core.commit_index,
            applied_index=0 if engine is None else engine.core.last_applied,
            journal=status.journal_status(self._disk.opened.wal, settings.data_dir),
            snapshot=status.snapshot_status(engine, settings.data_dir),
            peers=peers,
            quorum=status.quorum_status(peers, self._links),
            ready=not reason,
            ready_reason=reason,
            archive=self._archive_status(),
            log_archive=None if backup is None else backup.log_status(),
            drill=None if self._drills is None else self._drills.status(),
            scrub=None if self._maintenance is None else self._maintenance.scrub_status(),
            mirror=None if self._maintenance is None else self._maintenance.mirror_status(),
            store_move=None if self._maintenance is None else self._maintenance.move_status(),
            started=self._was_ready,
            draining=self._draining,
            protocol_level=0 if engine is None else engine.core.committed_membership.level,
            unfit=() if engine is None else engine.fitness.defects,
            agreement=AgreementStatus() if engine is None else engine.agreement.status(),
            cluster_secrets=self._links.transport.secrets_accepted,
            disk_key=settings.disk_keys.newest_id,
        )

    def _archive_status(self) -> ArchiveStatus | None:
        backup, maintenance = self.snapshots.backup, self._maintenance
        return None if backup is None or maintenance is None else maintenance.explained(backup.status())

    def _not_ready(self) -> str:
        """Returns why the node is not ready, or "" if it is."""
        if self._draining:
            return f"{self._settings.name} is stopping"
        if self._member is None:
            return self._links.not_formed()
        return self._member.why_not_ready(was_ready=self._was_ready)

    def samples(self) -> Iterable[Sample | Distribution]:
        """Yields this member's metrics for `Metrics.source`. The service layer reports those of the data."""
        yield from measures.engine_samples(self.engine)
        yield from measures.shell_samples(self._measures)
        yield from measures.membership_samples(self.status())
        yield from measures.disk_samples(self._settings.data_dir)
        yield from measures.link_samples(self._links.transport.links())


def _time_to_write_s(deadline: Deadline) -> float:
    """Converts a deadline for the engine, which has a clock of its own. Raises Overloaded if it has passed:
    a write that began now could only be reported as unknown."""
    seconds = deadline - time.monotonic()
    if seconds <= 0:
        raise Overloaded("the timeout ran out before the write could begin; nothing was written, try again")
    return seconds
