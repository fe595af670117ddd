"""`RaftNode` starts and stops one member, and is the service layer's interface to it.

A node opens its disk and listens for peers. It is a `FormingMember` until that disk belongs to a cluster, and
a `RunningMember` from then on. The API is open all the while, so that it can say what the node waits for.
`RaftNode` is the object that stays the same across this change, and passes each call to the current member.
A read or a write goes straight to the member's engine, which saves a call for each request. A forming member
has a stand-in for the engine, which rejects both with NotReady.

A node stops in steps, of which only the last is required:

    drain   accepts no new writes
    leave   finishes the accepted ones, and hands over leadership
    halt    stops taking part in consensus
    stop    ends the background jobs, and closes the sockets and files
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import AsyncExitStack, ExitStack
from enum import IntEnum, auto

from raftkv.backup.layout.store import BackupStore
from raftkv.disk.space import DiskSpace
from raftkv.errors import Draining, Fatal, NotReady, RaftkvError
from raftkv.journal.kernel_sync import KernelSync
from raftkv.kv.command import encode
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command
from raftkv.metrics import Distribution, Sample
from raftkv.model import Membership
from raftkv.net.tls.credentials import Credentials
from raftkv.node import measures, status
from raftkv.node.data_directory import DataDirectory
from raftkv.node.forming_member import FormingMember
from raftkv.node.links import Links
from raftkv.node.measures import Measures
from raftkv.node.running_member import RunningMember, time_to_write_s
from raftkv.node.settings import NodeSettings
from raftkv.node.snapshots import Snapshots
from raftkv.node.store_duties import StoreDuties
from raftkv.node.threads import Executors
from raftkv.node.ticker import Ticker
from raftkv.node.waiting import Waiting
from raftkv.peers.tunnel import Accept
from raftkv.raft.engine import Engine
from raftkv.raft.health.fitness import Condition
from raftkv.raft.membership import Change, Plan
from raftkv.raft.ports import Hooks
from raftkv.raft.requests.forwarding import ForwardedWrites
from raftkv.raft.requests.proposals import Done
from raftkv.raft.status import NodeStatus
from raftkv.system.clock import Deadline, seconds_until
from raftkv.system.supervisor import Supervisor

log = logging.getLogger("raftkv.node")

TICK_S = 0.02  # The resolution of the engine's timers, such as those for heartbeats and elections.
READY_READ_S_MAX = 30.0  # The timeout of the first read doubles up to this, in case reads are merely slow.


class _Phase(IntEnum):
    """A node only moves down this list, whether or not it has formed."""

    SERVING = auto()
    DRAINING = auto()  # It accepts no new writes, but finishes those that it has, and still votes.
    HALTED = auto()  # It takes no part in consensus, but its sockets and files are still open.
    STOPPED = auto()


_STOPPED = _Phase.STOPPED  # Requests check this, and Python 3.11 looks up an enum's members slowly.


class _Subscribers:
    """The callbacks of the service and the API.

    Both are built on a node that has already started, so they can't be arguments of its constructor. Until
    they subscribe, forwarded writes are dropped and streams are refused.
    """

    def __init__(self) -> None:
        self.on_applied: list[Callable[[], None]] = []
        self.accept_forwarded: Callable[[ForwardedWrites], None] = lambda writes: None
        self.accept_stream: Accept = lambda: None


class RaftNode:
    """Implements `service.consensus.Consensus`, which documents the methods that have no docstring here.
    Only `halt` and `stop` may be called before `start`."""

    # `start` creates these, because they need the open disk.
    _disk: DataDirectory
    _links: Links
    snapshots: Snapshots

    def __init__(
        self,
        settings: NodeSettings,
        *,
        on_fatal: Callable[[Fatal], None],
        on_removed: Callable[[Fatal], None] | None = None,
        on_room: Callable[[], None] = lambda: None,
        surroundings: Callable[[], Condition] = Condition,
        remote: BackupStore | None = None,
        credentials: Credentials | None = None,
    ) -> None:
        """`remote` is the cluster's backup store, and `credentials` enable peer TLS.

        `on_fatal` is called when the node must stop. `on_removed` replaces it if the node was removed, but
        can still finish its requests. `on_room` is called when another member reports the room on its disk.
        `surroundings` returns the part of the node's fitness that only the caller can observe.
        """
        self._settings = settings
        self._credentials = credentials
        self._on_fatal = on_fatal
        self._on_removed = on_removed or on_fatal
        self._on_room = on_room
        self._surroundings = surroundings
        self._phase = _Phase.SERVING
        self._member: FormingMember | RunningMember = FormingMember(lambda: self._links.not_formed())
        # Every request reads these two, so the engine's hooks keep them up to date here.
        self.machine = Machine()
        self.leadership = self._member.leadership()

        self.supervisor = Supervisor()  # for all background jobs of the node
        self._executors = Executors()
        self._waiting = Waiting()  # the tasks that wait for a revision, or for a change of leadership
        self._measures = Measures()
        self._ticker = Ticker(TICK_S, self._tick, self._measures.late_seconds)
        self._stores = (
            None if remote is None else StoreDuties(settings, remote, self._executors, self.engine_if_formed)
        )
        self.values = None if self._stores is None else self._stores.values
        # What `start` has opened. The files are closed last, when no thread uses them any more.
        self._sockets = AsyncExitStack()
        self._files = ExitStack()

        self._subscribers = _Subscribers()
        self._client_url_error = ""  # as last given to `note_client_url`

    async def start(self) -> None:
        """Opens the disk and listens for peers. Does not wait for the cluster to form or elect a leader.

        Raises SnapshotDamaged, or a Fatal error such as ConfigError or JournalDamaged.
        """
        settings = self._settings
        self._disk = disk = await self._open_disk()
        self._links = Links(
            settings,
            disk,
            self._executors,
            credentials=self._credentials,
            accept_stream=lambda: self._subscribers.accept_stream(),
            on_formed=self._start_engine,
            on_members=self._note_leadership,
            on_fatal=self._on_fatal,
            on_removed=self._on_removed,
        )
        self.snapshots = Snapshots(
            disk.opened.store,
            self._stores,
            self._executors,
            running=lambda: self._running().engine,
            cluster=lambda: self._links.cluster,
        )
        await self._sockets.enter_async_context(self._links.transport)
        self._links.start()
        self._ticker.start()

    async def _open_disk(self) -> DataDirectory:
        settings, limits = self._settings, self._settings.compaction
        kernel_sync = KernelSync.open(asyncio.get_running_loop())
        kept_bytes = limits.log_bytes_max
        if self._stores is not None:  # The backup may still need older entries.
            kept_bytes += limits.backlog_bytes_max

        def open_directory() -> DataDirectory:
            disk = DataDirectory.open(
                settings.data_dir, settings.name, settings.disk_keys, kernel_sync, kept_bytes
            )
            self._files.callback(disk.close)  # The thread does this, in case `start` is cancelled meanwhile.
            return disk

        try:
            disk = await self._executors.call("journal", open_directory)
        finally:
            if kernel_sync is not None:  # It is closed before the journal, which it may still be syncing.
                self._files.callback(kernel_sync.close)
        # The journal keeps to its older format until `RunningMember.tick` knows the cluster's protocol level.
        disk.opened.wal.allow_spaced_frames(False)
        return disk

    def _start_engine(self, membership: Membership) -> None:
        """Called once, when the disk belongs to a cluster. After a restart, that is within `start`."""
        self._member = member = RunningMember(
            self._settings,
            disk=self._disk,
            links=self._links,
            stores=self._stores,
            snapshots=self.snapshots,
            executors=self._executors,
            supervisor=self.supervisor,
            waiting=self._waiting,
            hooks=Hooks(
                on_applied=self._entries_applied,
                on_role=self._note_leadership,
                on_forwarded=lambda writes: self._subscribers.accept_forwarded(writes),
                on_room=self._on_room,
                on_sync=self._measures.synced,
                condition=self._surroundings,
            ),
            on_fatal=self._on_fatal,
        )
        if self._phase is not _Phase.SERVING:  # The node began to stop while it was forming.
            member.drain()
        self.machine = member.engine.machine
        member.start(membership)

    def _tick(self) -> None:
        self._links.tick()
        self._member.tick()

    def _note_leadership(self) -> None:
        """Called when the role, term, leader or membership changes."""
        self._waiting.changed()
        self.leadership = self._member.leadership()
        self._measures.note_leader(self.leadership.leader, self.leadership.term)

    def _entries_applied(self) -> None:
        """Called after each batch of entries, and after a snapshot from the leader was installed."""
        assert isinstance(self._member, RunningMember)
        self.machine = self._member.engine.machine  # A snapshot from the leader replaces it.
        self._waiting.changed()
        for callback in self._subscribers.on_applied:
            callback()
        self._waiting.reached(self.machine.revision)

    async def wait_ready(self, on_waiting: Callable[[str], None] = lambda reason: None) -> None:
        """Returns once the node is ready and a linearizable read succeeds. Reports each new reason why it
        isn't to `on_waiting`."""
        last_reason = ""
        timeout_s = self._settings.timing.election_timeout_s_max
        while True:
            reason = self._why_not_ready()
            if not reason:
                member = self._running()
                if await member.can_read(timeout_s):
                    member.note_ready()
                    return
                timeout_s = min(2 * timeout_s, READY_READ_S_MAX)
            elif reason != last_reason:
                last_reason = reason
                on_waiting(reason)
            await asyncio.sleep(TICK_S)

    def drain(self) -> None:
        """Stops accepting writes."""
        self._phase = max(self._phase, _Phase.DRAINING)
        self._member.drain()

    async def hand_over(self) -> None:
        """If this node is the leader, tries to transfer leadership. The node keeps serving."""
        await self._member.hand_over()

    async def leave(self, *, timeout_s: float) -> None:
        """Finishes the accepted writes, then transfers leadership. Waits at most `timeout_s`."""
        self.drain()
        await self._member.leave(timeout_s)

    def halt(self) -> None:
        """Stops taking part in consensus, without waiting for anything. `stop` must still be called."""
        self._phase = max(self._phase, _Phase.HALTED)
        self._executors.stop()
        self._ticker.stop()
        self._member.halt()

    async def stop(self) -> None:
        """Stops at once, without transferring leadership or finishing pending requests. Idempotent."""
        if self._phase is _STOPPED:
            return
        self._phase = _STOPPED
        self.halt()
        self._measures.forget_collector()
        if self._stores is not None:
            self._stores.maintenance.stop()
        await self.supervisor.stop()
        await self._sockets.aclose()
        if self._stores is not None:
            await self._stores.close()
        await self._executors.close()
        self._files.close()

    @property
    def threads_left(self) -> bool:
        """Whether `stop` has left threads behind that are blocked on the backup store."""
        return self._stores is not None and self._stores.was_abandoned

    def engine_if_formed(self) -> Engine | None:
        """For the metrics and the background jobs, which also run while the node is forming."""
        return self._member.engine if isinstance(self._member, RunningMember) else None

    def check_formed(self) -> None:
        if self._phase is _STOPPED:
            raise Draining(f"{self._settings.name} is stopping")
        if isinstance(self._member, FormingMember):
            raise NotReady(self._member.why_not_ready())

    def _running(self) -> RunningMember:
        """Returns the member. Raises NotReady while it is forming, and Draining once it has stopped."""
        self.check_formed()
        assert isinstance(self._member, RunningMember)
        return self._member

    def note_client_url(self, error: str) -> None:
        """Records for the status why this node's client URL does not lead to it, or "" if it does."""
        self._client_url_error = error

    def set_secrets(self, secrets: tuple[bytes, ...]) -> None:
        """Replaces the secrets with which the members authenticate each other."""
        self._links.transport.set_secrets(secrets)

    def measure_collector(self) -> None:
        """Times the garbage collector until `stop`, for the metrics. The hook is process-wide."""
        self._measures.watch_collector()

    @property
    def disk_space(self) -> DiskSpace | None:
        """Keeps room on the disk for the next snapshot. None while the node is forming."""
        return self._member.disk_space

    def log_time_ms(self) -> int:
        """Returns the current log time on the leader, and 0 on other nodes."""
        return self._member.log_time_ms()

    def samples(self) -> Iterable[Sample | Distribution]:
        """Yields this member's metrics for `Metrics.source`. The service layer reports those of the data."""
        yield from measures.engine_samples(self.engine_if_formed())
        yield from measures.node_samples(self._measures)
        yield from measures.membership_samples(self.status())
        yield from measures.disk_samples(self._settings.data_dir)
        yield from measures.link_samples(self._links.transport.links())

    @property
    def last_index(self) -> int:
        return self._member.last_index

    @property
    def inherited_index(self) -> int:
        return self._member.inherited_index

    def propose_soon(self, commands: Sequence[Command], done: Done, *, deadline: Deadline) -> None:
        self._member.engine.propose(list(map(encode, commands)), done, time_to_write_s(deadline))

    @property
    def forwards_writes(self) -> bool:
        return self._member.engine.forwards_writes

    def forward_soon(self, command: Command, done: Done, *, deadline: Deadline, owner: str) -> None:
        self._member.engine.forward(encode(command), owner, done, time_to_write_s(deadline))

    def on_forwarded(self, accept: Callable[[ForwardedWrites], None]) -> None:
        self._subscribers.accept_forwarded = accept

    async def open_tunnel(self, member: str, protocol: asyncio.Protocol) -> asyncio.Transport:
        return await self._links.tunnel.open(member, protocol)

    def on_tunnel(self, accept: Accept) -> None:
        self._subscribers.accept_stream = accept

    def read_soon(self, done: Callable[[RaftkvError | None], None], *, deadline: Deadline) -> None:
        self._member.engine.read_index(done, seconds_until(deadline))

    def holds_read_lease(self) -> bool:
        return self._settings.timing.read_lease and self._member.engine.holds_read_lease()

    async def wait_revision(self, revision: int, *, deadline: Deadline) -> None:
        self.check_formed()
        if self.machine.revision < revision:
            await self._waiting.for_revision(revision, deadline=deadline)

    @property
    def leadership_moves(self) -> bool:
        return self._member.engine.leadership_moves

    async def wait_for_leader(self, *, deadline: Deadline) -> None:
        await self._member.wait_for_leader(deadline=deadline)

    def on_applied(self, callback: Callable[[], None]) -> None:
        self._subscribers.on_applied.append(callback)

    def keep_lease(self, lease: int) -> int | None:
        return self._running().keep_lease(lease)

    def lease_left_ms(self, lease: int) -> int | None:
        return self._running().lease_left_ms(lease)

    @property
    def expects_leader(self) -> bool:
        return self._member.expects_leader

    def staleness_ms(self) -> float:
        return self._member.staleness_ms()

    def plan_membership(self, change: Change) -> Plan:
        return self._running().plan_membership(change)

    async def change_membership(self, change: Change, *, deadline: Deadline) -> Membership:
        return await self._running().change_membership(change, deadline=deadline)

    async def transfer_leadership(self, to: str | None) -> None:
        await self._running().transfer_leadership(to)

    def status(self) -> NodeStatus:
        why_not_ready = self._why_not_ready()
        if not why_not_ready:
            # `wait_ready` only polls. Without this, a status could say "ready" but not yet "started".
            self._running().note_ready()
        report = status.node_status(
            self._settings,
            self._disk.opened.wal,
            self._links,
            self.leadership,
            why_not_ready=why_not_ready,
            client_url_error=self._client_url_error,
            draining=self._phase is not _Phase.SERVING,
        )
        if self._stores is not None:
            report = self._stores.add_status(report)
        return self._member.add_status(report)

    def _why_not_ready(self) -> str:
        """Returns why the node is not ready, or "" if it is."""
        if self._phase is not _Phase.SERVING:
            return f"{self._settings.name} is stopping"
        return self._member.why_not_ready()
