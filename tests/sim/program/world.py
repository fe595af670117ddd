"""One simulation run: a cluster of whole nodes, its clients, its administrator and its faults.

Clients and faults run concurrently for a few seconds. Then all faults heal, and the cluster has `SETTLE_S` to
elect a leader, finish all requests, converge, and release the resources that it held for clients. Finally,
`tests.model.checker` checks the clients' history against the reference model.

In the disaster scenario, all disks are lost halfway. A new cluster is restored from the store, and the run
continues on it.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import logging
import math
import random
import re
import shutil
import sys
import tempfile
import traceback
import types
import warnings
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from raftkv.backup.reading.recovery import Target
from raftkv.budget import Budget
from raftkv.client import Client
from raftkv.errors import IdentityRefused, JournalFailed, MemberExists, SnapshotMissing
from raftkv.model import Membership
from raftkv.raft.core.quorum import majority
from raftkv.raft.membership import decode_membership
from raftkv.raft.messages import MEMBERSHIP
from raftkv.restore.restore import NewCluster, restore_from
from raftkv.restore.values import Destination
from tests.model.checker import check
from tests.model.history import History, Violation
from tests.model.library import LibraryClient
from tests.model.workload import Auditor, KeyClient, LeakChecker, Session, Watcher, Workload
from tests.sim.invariants import Invariants
from tests.sim.invariants import Violation as RaftViolation
from tests.sim.program import system
from tests.sim.program.administrator import Administrator
from tests.sim.program.aftermath import Burster, Returner, ended_connections
from tests.sim.program.claims import Sceptic
from tests.sim.program.clients import (
    BatchReader,
    Fleet,
    FormerHolder,
    Holder,
    LeasedWriter,
    ScopedClient,
    Waiter,
)
from tests.sim.program.faults import Faults, schedule
from tests.sim.program.log import CommittedLog
from tests.sim.program.network import Network
from tests.sim.program.node import API_PORT, STORE_URL, Node, observed
from tests.sim.program.planned_work import Operator
from tests.sim.program.process import Process
from tests.sim.program.service import Promises
from tests.sim.program.shape import Shape
from tests.sim.program.small_volumes import Filler
from tests.sim.program.store import Store
from tests.sim.program.unfit import Affliction
from tests.sim.program.values import Switcher, Uploader
from tests.sim.scheduler import Scheduler
from tests.sim.world import Result

FORMED_S = 1.0  # No faults are injected before this time.
QUIET_S = 3.0  # After this time, the effects of a fault are over.
DISTANCE_S = 0.04  # One-way latency between members in the "distance" scenario.
SETTLE_S = 40.0  # Far longer than the few elections that recovery may take.
FREED_S = 6.0  # A request may keep its connection until its deadline.
SPARES = 2  # Extra nodes for membership changes.
LULL_SHARE = 0.5  # of the disasters follow a time without new faults. Only then is their loss bounded.
STORE_LAG_S = 1.0  # How far the store may lag, on top of the archive interval.


class World:
    """Implements `tests.model.protocol.Cluster` for the model's clients."""

    def __init__(
        self, seed: int, nodes: int, directory: Path, transcript: Callable[[str], None] | None
    ) -> None:
        self.seed = seed
        self.directory = directory
        self.counts: Counter[str] = Counter()
        self.violation: Violation | None = None
        self.stopping = False
        self.restored = False
        self._transcript = transcript
        self._streams: dict[str, random.Random] = {}
        self.scheduler = Scheduler(lambda _: None)
        self.network = Network(self.scheduler, self.rng_of("network"))
        self.shape = Shape.of(seed)
        self.token, self.pace = self.shape.token, self.shape.pace
        # A relayed request may need six round trips: a connection, the relay, read barriers and the write.
        self.timeout_s_min = 12 * DISTANCE_S if self.shape.scenario == "distance" else 0.0
        self.store = Store(STORE_URL)
        self.uploads: dict[bytes, bytes] = {}  # The large values that clients have sent, by digest.
        self.workload = Workload(self)
        self._begin_history()
        self.nodes: dict[str, Node] = {}
        for number in range(1, nodes + 1 + (SPARES if self.shape.scenario == "members" else 0)):
            host = self.network.add_host(f"n{number}", f"10.0.0.{number}", self.rng_of(f"host {number}"))
            host.busy = self.shape.busy
            host.draw_size(self.rng_of(f"size {number}"))
            self.nodes[host.name] = Node(self, host, joining=number > nodes)
        if self.shape.scenario == "distance":
            self.network.distance_s = dict.fromkeys(itertools.permutations(self.nodes, 2), DISTANCE_S)
        self.founders = tuple(node.member for node in self.nodes.values() if not node.joining)
        self.invariants = Invariants(self._apply)
        self.committed: Membership | None = None  # The newest committed membership.
        self.faults = Faults(self)
        self.promises = Promises(self)
        self.clones: dict[str, Node] = {}  # By the name of their hosts.
        self._finishes_early = False
        self.budgets: list[tuple[Process, Budget]] = []
        self.clients: dict[str, Process] = {}  # Clients that are still running.
        self._known: dict[str, list[str]] = {}  # The endpoints that each client knows, which may be outdated.
        # (client, node) pairs with a silently dropped connection.
        self.forgotten: set[tuple[str, str]] = set()
        self._disrupted_at: dict[str, float] = {}
        self.store_slow_until = -1.0

    def _begin_history(self) -> None:
        self.history = History(lambda: self.scheduler.now, self.shape.limits.history_changes_max)
        self.committed_log = CommittedLog(self, self.history)

    @property
    def operations(self) -> int:
        """How many operations of clients are checked."""
        return len(self.history.calls)

    def rng_of(self, purpose: str) -> random.Random:
        """Returns an independent random stream, so that a new draw for one purpose doesn't affect others."""
        if purpose not in self._streams:
            self._streams[purpose] = random.Random(f"{self.seed} {purpose}")
        return self._streams[purpose]

    def log(self, *words: object) -> None:
        if self._transcript is not None:
            self._transcript(
                f"{self.scheduler.now:.6f} {re.sub(r'[.]{10,}', '...', ' '.join(map(str, words)))}"
            )

    # --- the run --------------------------------------------------------------------------------------------

    def run(self) -> None:
        for node in self.nodes.values():
            if not node.joining:
                node.start()
        self._run_workload(FORMED_S)
        if self.shape.scenario == "disaster":
            if self.rng_of("lull").random() < LULL_SHARE:
                self._until(self.scheduler.now + QUIET_S * self.pace)
            if not self._lose_all_disks():
                return
            self._run_workload(0.5)
        self._heal()
        quiet_at = self.scheduler.now + QUIET_S * self.pace
        self.start_client("auditor", Auditor)
        self._await(self._settled)
        if self.shape.values:
            # A response on a silently dropped connection holds its objects until the node times it out.
            stall_s = self.shape.limits.write_stall_seconds_max
            self._await(self.committed_log.values.is_collected, extra_s=stall_s)
            self.committed_log.values.check_end()
        self._check_conservation()
        self._check_recovery(quiet_at)
        check(self.history)

    def _run_workload(self, calm_s: float) -> None:
        """Runs clients and faults. The faults start after `calm_s`."""
        scenario, now, rng = self.shape.scenario, self.scheduler.now, self.rng_of("clients")
        # These scenarios bring their own clients, and fewer random ones keep them cheap.
        lean = scenario in ("partition", "handovers", "distance", "queue") or self.shape.plot
        values = self.shape.values
        roles: dict[str, tuple[Any, int]] = {
            "admin": (Administrator, scenario in ("members", "disaster", "handovers")),
            "c": (KeyClient, int(scenario != "bursts") if lean else rng.randint(2, 3)),
            "watcher": (
                Watcher,
                int(scenario == "planned work") if lean else rng.randint(1, 2) + (scenario == "calm"),
            ),
            "session": (Session, 0 if lean else rng.choice((0, 2, 3))),
            "library": (LibraryClient, not lean and rng.random() < 0.5),
            "guest": (ScopedClient, bool(self.token)),
            "fleet": (Fleet, scenario == "distance"),
            "waiter": (Waiter, 4 * (scenario == "queue")),
            "tenant": (LeasedWriter, scenario == "handovers"),
            "uploader": (Uploader, bool(values and values.large)),
            "switcher": (Switcher, bool(values and values.switches)),
            "affliction": (Affliction, scenario == "unfit"),
            "operator": (Operator, scenario == "planned work"),
            "sceptic": (Sceptic, scenario == "claims"),
            "burster": (Burster, scenario == "bursts"),
            "filler": (Filler, scenario == "small volumes"),
            "holder": (Holder, scenario == "disaster"),
            "reader": (BatchReader, scenario in ("faults", "calm") and rng.random() < 0.3),
        }
        for kind, (role, count) in roles.items():
            for _ in range(count):
                self.start_client(kind, role)
        ends = now + self.shape.duration_s
        self.faults.begin(schedule(self.rng_of("faults"), now + calm_s * self.pace, ends, self.shape))
        while self.scheduler.now < ends and not self._finishes_early:
            self._until(min(ends, self.scheduler.now + 0.1 * self.pace))
        if self.shape.plot and not self._finishes_early:
            raise Violation("no progress", f"the plot {self.shape.plot} did not end: {self._describe()}")

    def finish_early(self) -> None:
        self._finishes_early = True

    def _until(self, moment: float) -> None:
        while self.scheduler.now < moment:
            self.scheduler.run(min(moment, self.scheduler.now + 0.1 * self.pace))
            if self.violation is not None:
                raise self.violation

    def _await(self, condition: Callable[[], bool], *, extra_s: float = 0.0) -> None:
        timeout_s = SETTLE_S * self.pace + extra_s
        deadline = self.scheduler.now + timeout_s
        while not condition():
            if self.scheduler.now >= deadline:
                check(self.history)  # A violation in the history may explain the lack of progress.
                raise Violation("no progress", f"{timeout_s:g} s after everything healed: {self._describe()}")
            self._until(self.scheduler.now + 0.1 * self.pace)

    def _check_conservation(self) -> None:
        """Checks for leaked resources. A node can't detect a silently dropped connection, so all remaining
        connections are reset first.
        """
        for process in list(self.clients.values()):
            self._client_ended(process, 0)
        self.network.drop_connections_to(API_PORT)
        self.network.digesting = False  # The metrics include those of the real process.
        self.start_client("accountant", LeakChecker)
        self._await(lambda: not self.clients)
        for _ in range(2):  # A member may just have opened a connection to probe its own client URL.
            self.network.drop_connections_to(API_PORT)
            self._until(self.scheduler.now + 0.1 * self.pace)
            if not any(process.alive and budget.taken for process, budget in self.budgets):
                return
        for process, budget in self.budgets:
            if process.alive and budget.taken:
                raise Violation("conservation", f"{process.name} holds {budget.taken} of {budget.capacity}")

    def _check_recovery(self, quiet_at: float) -> None:
        """Runs the oracles of `aftermath.py`."""
        self._until(quiet_at)
        self.start_client("returner", Returner)
        while self.clients:  # Each of its steps has a deadline.
            self._until(self.scheduler.now + 0.1 * self.pace)
        deadline = self.scheduler.now + FREED_S * self.pace
        while kept := ended_connections():
            if self.scheduler.now > deadline:
                raise Violation("lifetime", f"connections have ended, but are still in memory: {dict(kept)}")
            self._until(self.scheduler.now + self.pace)

    def _heal(self) -> None:
        self.log("heal")
        self.stopping = True
        self.faults.heal()
        for node in self.nodes.values():
            node.start()

    def _settled(self) -> bool:
        """Returns whether the cluster has converged.

        Every member has applied the whole log, and every removed node that can detect its removal has exited.
        All clients have finished, except those whose endpoints were all replaced.
        """
        committed = self.committed
        if committed is None or any(map(self._knows_a_member, self.clients)):
            return False
        nodes = [node for node in self.nodes.values() if self.is_member(node)]
        non_members = [node for node in self.nodes.values() if node not in nodes]
        leaders = [node for node in nodes if node.is_leader]
        if len(leaders) != 1 or any(node.formed and self._is_refused(node) for node in non_members):
            return False
        last = leaders[0].core.last_index
        cores = [node.core for node in nodes]
        return all(core.last_applied == core.commit_index == core.last_index == last for core in cores)

    def _knows_a_member(self, client: str) -> bool:
        known = self._known.get(client)
        return known is None or any(
            self.is_member(node) and node.member.client_url in known for node in self.nodes.values()
        )

    def _is_refused(self, node: Node) -> bool:
        """Returns whether a majority of the node's known peers are members, and so can reject it."""
        voters = node.core.committed_membership.voters
        others = [self.nodes[name] for name in voters if name != node.name]
        return sum(map(self.is_member, others)) >= majority(len(others))

    def _describe(self) -> str:
        parts = [f"{name} is not done" for name in self.clients]
        for node in self.nodes.values():
            if not node.formed:
                parts.append(f"{node.name} {'is down' if node.process is None else 'has not formed'}")
                continue
            parts.append(
                f"{node.name} {'leads' if node.is_leader else 'follows'} term {node.term} commit "
                f"{node.core.commit_index} last {node.core.last_index}"
                f"{'' if self.is_member(node) else ', not a member'}"
            )
        return ", ".join(parts)

    def end(self) -> None:
        for node in (*self.nodes.values(), *self.clones.values()):
            node.end(power_cut=True)
        for process in self.clients.values():
            process.kill()

    # --- clients --------------------------------------------------------------------------------------------

    def start_client(self, kind: str, make: Callable[..., Any]) -> None:
        """Starts a client on a host of its own."""
        number = len(self.network.hosts)
        name = f"{kind}{number}"
        rng = self.rng_of(name)
        host = self.network.add_host(name, f"10.0.1.{number}", rng)
        process = Process(host, self.scheduler, rng, on_end=self._client_ended, on_error=self.failed)
        self.clients[name] = process
        process.start(self._run_client(process, lambda: make(self.workload, name, rng)))

    async def _run_client(self, process: Process, make: Callable[[], Any]) -> None:
        try:
            machine = self.committed_log.machine
            while not machine.revision or (self.token and not machine.tokens.count):
                await asyncio.sleep(0.05 * self.pace)
            try:
                await make().run()
            except* Violation as group:
                self.violation = _first(group)
        except Exception as error:  # noqa: BLE001  # a bug in the simulation itself
            self.failed(process, error)

    def _client_ended(self, process: Process, code: int) -> None:
        process.kill()
        self.network.end_process(process, power_cut=False)
        del self.clients[process.name]

    def client(self, *, timeout_s: float) -> Client:
        """Returns raftkv's Python client, configured with the current members' endpoints."""
        assert system.running is not None
        self._known[system.running.name] = self.endpoints
        return Client(self.endpoints, timeout_s=timeout_s, token=self.shape.token or None)

    def tls(self, alpn: str) -> None:
        """The simulated network has no TLS."""

    @property
    def endpoints(self) -> list[str]:
        """The members' URLs. After the faults, a member whose lost disk was never replaced is left out."""
        members = self.founders if self.committed is None else self.committed.members
        if self.stopping:
            members = [member for member in members if self.is_member(self.nodes[member.name])] or members
        return [member.client_url for member in members]

    # --- callbacks from nodes -------------------------------------------------------------------------------

    def _apply(self, index: int, payload: bytes) -> Hashable:
        """Handles a newly committed entry."""
        if payload[:1] == MEMBERSHIP:
            self.committed = decode_membership(payload)
            self.invariants.voters = self._disks_of_voters(self.committed)
            self.log("membership", self.committed.voters, self.committed.learners)
        return self.committed_log.apply(index, payload)

    def _disks_of_voters(self, membership: Membership) -> list[str]:
        return [membership.instance(name) or "" for name in membership.voters]

    def node_formed(self, node: Node) -> None:
        if not self.invariants.committed:
            self.invariants.formed(node.log()[0][0], node.voters)
        self.log("formed", node.name)
        self.invariants.process_started(node)

    def node_ended(self, node: Node, code: int, failure: BaseException | None) -> None:
        """Handles a node that exited by itself.

        That is expected only after SIGTERM, a disk failure, or the removal of its disk from the cluster.
        """
        self.log("ended", node.name, code, failure)
        self.record_disruption(node.name)
        replaced = self.committed is not None and self.committed.instance(node.name) != node.disk
        if isinstance(failure, IdentityRefused) and replaced:
            return
        if isinstance(failure, JournalFailed) and node.expects_disk_failure:
            node.expects_disk_failure = False
        elif failure is not None or code != 0:
            self.violation = Violation("fatal", f"{node.name} exited with code {code}: {failure}")
        seconds = self.rng_of("restarts").uniform(0.0, self.shape.pace)
        self.record_fault(seconds + 2 * self.shape.election_timeout_ms / 1000)
        self.start_later(node, seconds)

    def start_later(self, node: Node, seconds: float) -> None:
        self.scheduler.after(0.0 if self.stopping else seconds, None, node.start)

    def failed(self, process: Process, error: BaseException) -> None:
        """Records an exception that was uncaught, or only logged."""
        if not process.alive:
            return  # The garbage collector is closing its coroutines.
        if self._transcript is not None:
            traceback.print_exception(error)
        self.violation = Violation("exception", f"{process.name}: {type(error).__name__}: {error}")

    @property
    def running_node(self) -> Node:
        """The node whose process is executing."""
        assert system.running is not None
        return (self.nodes | self.clones)[system.running.name]

    def is_member(self, node: Node) -> bool:
        """Returns whether the node is a member with its current disk."""
        committed = self.committed
        return committed is not None and node.formed and committed.instance(node.name) == node.disk

    @property
    def leader(self) -> Node | None:
        """The leader with the highest term."""
        leaders = [node for node in self.nodes.values() if node.formed and node.is_leader]
        return max(leaders, key=lambda node: node.term, default=None)

    # --- fault bookkeeping ----------------------------------------------------------------------------------

    def record_fault(self, lasts_s: float) -> None:
        """Records a fault window, in which writes may have an unknown outcome."""
        now = self.scheduler.now
        self.history.faults.append((now, now + lasts_s + QUIET_S * self.pace))

    def record_disruption(self, name: str, lasts_s: float = 0.0) -> None:
        """Records that the node's responses may be delayed or lost for that long."""
        self._disrupted_at[name] = max(self._disrupted_at.get(name, 0.0), self.scheduler.now + lasts_s)

    def may_be_late(self, client: str, origin: str, since: float) -> bool:
        """Returns whether the response to a request sent at `since` may have been lost or delayed."""
        host = self.network.hosts[urlsplit(origin).hostname or ""]
        process = self.nodes[host.name].process
        if process is None or process.paused:
            return True
        partitioned = self.network.cut_since(self.clients[client].host, host) is not None
        disrupted = self._disrupted_at.get(host.name, -1.0) >= since
        return partitioned or disrupted or (client, host.name) in self.forgotten

    def upload_s(self, node: str, since: float) -> float:
        uploads = self.network.hosts[urlsplit(node).hostname or ""].uploads
        now = self.scheduler.now
        return max((min(end, now) - start for start, end in uploads if start >= since), default=0.0)

    def store_was_slow(self, since: float) -> bool:
        return self.store_slow_until >= since

    # --- lost disks -----------------------------------------------------------------------------------------

    def lose_disk(self, node: Node) -> None:
        self.log("lose disk", node.name)
        node.lose_disk()

    def restore(self, node: Node) -> int | None:
        """Runs `raftkv backup restore --only` on the node's host, and returns the first index of its log.

        Returns None if the store records another disk for that member.
        """
        new = NewCluster(
            members=self.founders,
            directories={node.name: node.directory},
            store=Destination(STORE_URL),
            shared_id=f"{self.seed:032x}",
        )
        with node.tool():
            try:
                _, restored = restore_from(
                    STORE_URL, Target(), new, lambda text: self.log("restore", node.name, text)
                )
            except MemberExists as refused:
                self.log("restore", node.name, refused)
                return None
        node.joining = False
        if not self.restored:
            self.committed = restored.membership
        return restored.manifest.index

    def _lose_all_disks(self) -> bool:
        """Destroys all disks and restores a new cluster from the store. Returns False if it has no backup."""
        self.log("disaster")
        self.counts["disaster"] += 1
        check(self.history)
        for process in list(self.clients.values()):
            self._client_ended(process, 0)
        self.faults.heal()
        for node in self.nodes.values():
            self.lose_disk(node)
        try:
            (index,) = {self.restore(node) for node in self.nodes.values()}
        except SnapshotMissing:
            self._check_loss(self.history, 1)
            return False
        assert index is not None
        self._continue_from(index)
        self.restored = True
        for node in self.nodes.values():
            node.start()
        return True

    def _continue_from(self, index: int) -> None:
        """Starts a new history and new invariants from the restored state."""
        before, lost = self.invariants, self.history
        self.workload = Workload(self, self.workload.numbers)
        self._begin_history()
        self.history.clock_jumps_s = lost.clock_jumps_s
        self.record_fault(0.0)
        self.invariants = Invariants(self._apply)
        assert self.committed is not None
        self.invariants.voters = self._disks_of_voters(self.committed)
        if index > before.last_committed:
            raise Violation(
                "restore", f"entry {index} was restored, but only {before.last_committed} were committed"
            )
        self.committed_log.is_replaying = True
        for at, entry in enumerate(before.committed[:index], 1):
            self.invariants.committed.append(entry)
            self.invariants.fingerprints.append(self.committed_log.apply(at, entry.payload))
        self.committed_log.is_replaying = False
        self.committed_log.values.applied()
        restored = self.committed_log.machine.revision
        self._check_loss(lost, restored)
        newest = max(restored, lost.log[-1].number if lost.log else 0)
        self.history.restored = restored
        self.start_client("former", partial(FormerHolder, calls=lost.calls))
        for after in (restored, newest):
            self.start_client("watcher", partial(Watcher, after=after))

    def _check_loss(self, lost: History, restored: int) -> None:
        due = self.scheduler.now - self.shape.archive_interval_s - STORE_LAG_S
        promised = max((revision.number for revision in lost.log if revision.seen <= due), default=0)
        if promised > restored and lost.is_calm(due + QUIET_S, math.inf):
            raise Violation("restore", f"revision {promised} is lost, which was committed by {due:.3f} s")


def _first(error: Any) -> Violation:
    return _first(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error


# --- a run, from seed to result -----------------------------------------------------------------------------


class NodeLogs(logging.Handler):
    """Copies the nodes' log records into the transcript."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        who = "" if system.running is None else system.running.name
        self._world.log(f"    {who}", record.levelname, record.getMessage())
        if record.exc_info and record.exc_info[1] is not None:
            self._world.log("".join(traceback.format_exception(record.exc_info[1])))


@contextlib.contextmanager
def node_logs(world: World) -> Iterator[None]:
    handler, logger = NodeLogs(world), logging.getLogger("raftkv")
    logging.disable(logging.NOTSET)
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    yield
    logger.removeHandler(handler)
    logging.disable(logging.CRITICAL)


@contextlib.contextmanager
def deferred_gc() -> Iterator[None]:
    """Disables garbage collection during a run, and collects afterwards.

    Otherwise the coroutines of killed processes would be finalized at unpredictable points in the run.
    """
    hook = sys.unraisablehook
    sys.unraisablehook = lambda _: None  # such as "coroutine ignored GeneratorExit"
    gc.disable()
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            yield
            gc.callbacks.clear()  # A node registers one for its metrics.
            _close_coroutines()
            gc.collect()
            gc.freeze()  # Only the program itself is left, so later collections can skip it.
    finally:
        gc.enable()
        sys.unraisablehook = hook


def _close_coroutines() -> None:
    """Closes the coroutines of killed processes. CPython 3.11 can crash if the garbage collector does it."""
    for object in gc.get_objects():
        if type(object) is types.CoroutineType:
            with contextlib.suppress(BaseException):  # A task group wraps GeneratorExit.
                object.close()


def run_program(
    seed: int, nodes: int, transcript: Callable[[str], None] | None = None, kind: type[World] = World
) -> Result:
    with deferred_gc():
        return _run_program(seed, nodes, transcript, kind)


def _run_program(
    seed: int, nodes: int, transcript: Callable[[str], None] | None, kind: type[World]
) -> Result:
    random.seed(seed)
    directory = Path(tempfile.mkdtemp(prefix="raftkv-", dir="/dev/shm"))
    world = kind(seed, nodes, directory, transcript)
    violation, message = None, ""
    try:
        with observed(world), system.closed_generators(), contextlib.ExitStack() as stack:
            if transcript is not None:
                stack.enter_context(node_logs(world))
            stack.callback(world.end)
            world.run()
    except (Violation, RaftViolation) as broken:
        violation, message = broken.kind, str(broken)
    except Exception as error:  # noqa: BLE001  # one seed must not end a campaign
        violation, message = "crash", "".join(traceback.format_exception(error))
    finally:
        shutil.rmtree(directory)
    world.counts.update(call.attempts[-1] for call in world.history.calls if call.response)
    return Result(
        seed,
        violation,
        message,
        f"{world.network.digest:x}",
        world.scheduler.events,
        world.operations,
        world.invariants.last_committed,
        0,
        dict(world.counts),
    )
