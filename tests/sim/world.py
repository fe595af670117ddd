"""One simulation run: a cluster, its clients and its faults in virtual time.

A run has two phases. Clients run under faults for `duration_s`. Then all faults heal, stopped nodes restart,
and the cluster has `SETTLE_S` to elect a leader, finish all requests and converge. Invariants are checked
after every event, and the client history is checked at the end.

A `Host` holds the state that survives a crash, and a `Process` is one incarnation of a node on that host. The
same world runs raftkv's nodes (`node.py`) and unmodified PySyncObj (`stock.py`).
"""

from __future__ import annotations

import collections
import hashlib
import random
import traceback
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from raftkv.raft.core.quorum import majority
from tests.campaigns.linearizability import Operation, Put
from tests.sim.client import Client, Request, Respond, check_history
from tests.sim.faults import Fault, schedule
from tests.sim.invariants import Entry, Invariants, RaftState, Violation
from tests.sim.network import Handshake, Network
from tests.sim.scheduler import Owner, Scheduler

# A trap injects a fault at the moment when a certain message is sent. TRAPS maps message types to kinds of
# trap. The lowercase type names are PySyncObj's.
APPENDS = ("AppendEntries", "append_entries")  # These trigger a trap only if they carry entries.
TRAPS = {
    "AppendEntries": "append",
    "append_entries": "append",
    "RequestVote": "campaign",
    "request_vote": "campaign",
    "VoteReply": "vote",
    "response_vote": "vote",
    "SnapshotOffer": "offer",
    "SnapshotFetch": "fetch",
    "SnapshotPart": "part",
    "SnapshotInstalled": "install",
    "TimeoutNow": "hand over",
    "timeout_now": "hand over",
}

RATE_MAX = 2.0  # fastest rate of a node's clock
SETTLE_S = 40.0  # far longer than the few elections that recovery may take


class Process(Protocol):
    """One incarnation of a node, as seen by the network, clients, faults and invariants."""

    owner: Owner
    name: str
    disk: str
    term: int
    is_leader: bool
    commit_index: int
    last_applied: int
    formed: bool  # it has joined a cluster; until then there is nothing to check
    has_pending_requests: bool  # a request is pending that must complete before the run ends

    @property
    def voters(self) -> tuple[str, ...]: ...
    def now(self) -> RaftState: ...
    def log(self) -> list[Entry]: ...
    def matches(self) -> Sequence[tuple[str, int]]: ...
    def fingerprint(self) -> object: ...
    def last_index(self) -> int: ...
    def receive(self, sender: Any, message: Any) -> None: ...
    def peer_connected(self, peer: str) -> None: ...
    def peer_disconnected(self, peer: str) -> None: ...
    def peer_gone(self, peer: str) -> None: ...
    def submit(self, request: Request, respond: Respond, timeout_s: float) -> None: ...
    def transfer_leadership(self, to: str | None) -> None: ...
    def take_snapshot(self) -> None: ...
    def campaign(self) -> None: ...
    def crash_at_job(self, lane: str, skip: int, phase: str, stop: Callable[[], None]) -> None: ...


class Host(Protocol):
    """The state that survives a process: a node's disk."""

    def start(self, owner: Owner) -> Any: ...
    def end(self, process: Process, *, power_cut: bool) -> None:
        """Ends the process. A power failure also discards all unsynced data."""

    def fail_next_sync(self) -> None: ...
    def state(self, process: Process) -> Hashable:
        """Returns a running node's complete state, for the convergence check."""


class Clock:
    """A node's monotonic clock. It may drift from virtual time and jump forward."""

    def __init__(self, scheduler: Scheduler, rng: random.Random) -> None:
        self._scheduler = scheduler
        self._rate = rng.choice((1.0, rng.uniform(0.95, 1.05), rng.uniform(0.5, RATE_MAX)))
        self._ahead_s = rng.uniform(1.0, 1000.0)
        self.jumped_s = 0.0

    def __call__(self) -> float:
        return self._scheduler.now * self._rate + self._ahead_s

    def jump(self, seconds: float) -> None:
        self._ahead_s += seconds
        self.jumped_s += seconds


@dataclass(frozen=True, slots=True)
class Result:
    seed: int
    violation: str | None
    message: str
    trace: str  # a hash over every event
    events: int
    operations: int
    committed: int
    undecided: int
    counts: dict[str, int]  # event counts by name


class World:
    clock_class = Clock

    def __init__(
        self,
        seed: int,
        nodes: int,
        host_of: Callable[[World, str], Host],
        *,
        reference: Callable[[int, bytes], object],
        idempotency: bool = True,
        duration_s: float = 6.0,
        transcript: Callable[[str], None] | None = None,
        spares: int = 0,
    ) -> None:
        """`nodes` is the size of the initial cluster. `spares` more nodes may be added later."""
        self.seed = seed
        self.names = tuple(f"n{number}" for number in range(1, nodes + spares + 1))
        self.founders = self.names[:nodes]
        self.scheduler = Scheduler(self._after_event)
        self.invariants = Invariants(reference)
        self.settling = False
        self.counts: collections.Counter[str] = collections.Counter()
        self.disk_delay_factor = dict.fromkeys(self.names, 1.0)
        self._traps: dict[str, tuple[Callable[[str, str], None], float]] = {}  # kind -> (action, delay)
        self._transcript = transcript
        self._hash = hashlib.blake2b(digest_size=16)
        self._duration_s = duration_s
        self.clocks = {
            name: self.clock_class(self.scheduler, self.rng("clock " + name)) for name in self.names
        }
        self.processes: dict[str, Process | None] = dict.fromkeys(self.names)
        self.down: dict[str, float] = {}  # name -> when it may start again
        self.history: dict[bytes, list[Operation]] = {}
        self.hosts = {name: host_of(self, name) for name in self.names}
        self.network = Network(
            self.names, self.scheduler, self.rng("network"), self.processes.get, self.log, self.handshake()
        )
        client_rng = self.rng("clients")
        self.clients = [
            Client(
                f"c{number}",
                random.Random(client_rng.getrandbits(64)),
                self.scheduler,
                self.names,
                self.processes.get,
                self.history,
                self.log,
                idempotency=idempotency,
            )
            for number in range(1, client_rng.randint(3, 6))
        ]

    def handshake(self) -> Handshake | None:
        """Returns the handshake for new connections, or None to accept all of them."""
        return None

    def measured_s_max(self) -> float:
        """Returns the largest possible sum of consecutive intervals measured on different nodes' clocks."""
        return RATE_MAX * self.scheduler.now + sum(clock.jumped_s for clock in self.clocks.values())

    def rng(self, purpose: str) -> random.Random:
        """Returns an independent random stream, so that a new draw for one purpose doesn't affect others."""
        return random.Random(f"{self.seed} {purpose}")

    def log(self, *words: object) -> None:
        line = f"{self.scheduler.now:.6f} {' '.join(map(str, words))}"
        self._hash.update(line.encode())
        if self._transcript is not None:
            self._transcript(line)

    def log_message(self, source: str, target: str, message: Any, encoded: bytes) -> None:
        """Like `log`, but formats the text only if it will be read."""
        self._hash.update(f"{self.scheduler.now:.6f} {source} {target}".encode())
        self._hash.update(encoded)
        if self._transcript is not None:
            self._transcript(f"{self.scheduler.now:.6f} {source} -> {target} {message}")
        if self._traps:
            self._trigger_trap(source, target, message)

    def _trigger_trap(self, source: str, target: str, message: Any) -> None:
        kind = message["type"] if isinstance(message, dict) else type(message).__name__
        if kind in APPENDS and not (message.get("entries") if isinstance(message, dict) else message.entries):
            return
        trap = self._traps.pop(TRAPS.get(kind, ""), None)
        if trap is not None:
            action, delay_s = trap
            self.log("trap", kind, source, target)
            self.scheduler.after(delay_s, None, self._fire_trap, action, source, target)

    def _fire_trap(self, action: Callable[[str, str], None], source: str, target: str) -> None:
        if not self.settling:
            action(source, target)

    # --- the run --------------------------------------------------------------------------------------

    def run(self) -> Result:
        violation, message = None, ""
        undecided = 0
        try:
            self._run()
            undecided = check_history(self.history)
        except Violation as broken:
            violation, message = broken.kind, str(broken)
        except Exception as error:  # noqa: BLE001  # an uncaught exception is a violation too
            if self._transcript is not None:
                traceback.print_exc()
            violation, message = "exception", f"{type(error).__name__}: {error}"
        finally:
            for name in self.names:
                process = self.processes[name]
                if process is not None:
                    self._end(process, power_cut=False)
        self.counts["elections"] += len(self.invariants.leaders)
        return Result(
            self.seed,
            violation,
            message,
            self._hash.hexdigest(),
            self.scheduler.events,
            sum(map(len, self.history.values())),
            self.invariants.last_committed,
            undecided,
            dict(self.counts),
        )

    def _run(self) -> None:
        start_rng = self.rng("start")
        for name in self.names:
            self.scheduler.after(start_rng.uniform(0.0, 0.5), None, self.start, name)
        for fault in schedule(self.rng("faults"), self._duration_s):
            self.scheduler.after(fault.at, None, self._inject, fault)
        self.scheduler.run(self._duration_s)
        self._heal()
        until = self._duration_s + SETTLE_S
        while not self._settled():
            if self.scheduler.now >= until:
                raise Violation("no progress", f"{SETTLE_S} s after everything healed: {self._describe()}")
            self.scheduler.run(self.scheduler.now + 0.25)
        for client in self.clients:
            client.give_up()
        self._check_agreement()

    def _heal(self) -> None:
        self.log("heal")
        self.settling = True
        self._traps.clear()
        self.network.heal()
        for name in self.names:
            self.disk_delay_factor[name] = 1.0
            process = self.processes[name]
            if process is None:
                self.start(name)
            elif process.owner.paused:
                self.scheduler.resume(process.owner)
        for client in self.clients:
            client.stop()

    def _settled(self) -> bool:
        processes = self.expected()
        if processes is None:
            return False
        leaders = [process for process in processes if process.is_leader]
        if len(leaders) != 1 or not all(client.idle for client in self.clients):
            return False
        if any(process.has_pending_requests for process in processes):
            return False
        last = leaders[0].last_index()
        return all(p.last_applied == p.commit_index == last == p.last_index() for p in processes)

    def expected(self) -> list[Process] | None:
        """Returns the processes that must converge in the end, or None while one of them is down."""
        processes = [process for process in self.processes.values() if process is not None]
        return processes if len(processes) == len(self.names) else None

    def _check_agreement(self) -> None:
        processes = self.expected()
        assert processes is not None
        states = {process.name: self.hosts[process.name].state(process) for process in processes}
        first_name, first = next(iter(states.items()))
        for name, state in states.items():
            if state != first:
                raise Violation(
                    "convergence", f"{name} and {first_name} differ at the end: {state!r} {first!r}"
                )

    def _describe(self) -> str:
        parts = []
        for name, process in self.processes.items():
            if process is None:
                parts.append(f"{name} down")
            elif not process.formed:
                parts.append(f"{name} has not formed")
            else:
                parts.append(
                    f"{name} {'leads' if process.is_leader else 'follows'} term {process.term}"
                    f" commit {process.commit_index} applied {process.last_applied}"
                    f" last {process.last_index()}"
                )
            if process is not None and process.has_pending_requests:
                parts.append(f"{name} has pending requests")
        parts.extend(f"{client.name} is waiting" for client in self.clients if not client.idle)
        return ", ".join(parts)

    def _after_event(self, owner: Owner) -> None:
        process = self.processes[owner.name]
        if process is not None and process.owner is owner and process.formed:
            self.invariants.observe(process)

    # --- process lifecycle ------------------------------------------------------------------------------

    def start(self, name: str) -> None:
        if self.processes[name] is not None:
            return
        owner = Owner(name)
        self.log("start", name)
        process = self.hosts[name].start(owner)
        self.processes[name] = process
        if process.formed:
            self.invariants.process_started(process)
        self.network.process_started(process)

    def stop(self, name: str, *, power_cut: bool, down_s: float, reason: str) -> None:
        process = self.processes[name]
        if process is None:
            return
        self.log(reason, name)
        self.counts[reason] += 1
        self._end(process, power_cut=power_cut)
        self.network.process_ended(process, power_cut=power_cut)
        self.scheduler.after(down_s, None, self.start, name)

    def _end(self, process: Process, *, power_cut: bool) -> None:
        process.owner.alive = False
        self.processes[process.name] = None
        self.hosts[process.name].end(process, power_cut=power_cut)

    # --- faults ---------------------------------------------------------------------------------------

    def _inject(self, fault: Fault) -> None:
        self.counts["faults"] += 1
        self.log("fault", fault.kind, f"{fault.lasts_s:.3f}")
        getattr(self, "_fault_" + fault.kind)(random.Random(fault.seed), fault.lasts_s)

    def _leader(self) -> str | None:
        leaders = [p for p in self.processes.values() if p is not None and p.is_leader]
        return max(leaders, key=lambda p: p.term).name if leaders else None

    def _victim(self, rng: random.Random) -> str:
        """Picks a random node, with a bias toward the leader."""
        choice = rng.choice(self.names)
        return (self._leader() or choice) if rng.random() < 0.3 else choice

    def _fault_kill(self, rng: random.Random, lasts_s: float) -> None:
        self.stop(self._victim(rng), power_cut=False, down_s=lasts_s, reason="kill")

    def _fault_power_cut(self, rng: random.Random, lasts_s: float) -> None:
        self.stop(self._victim(rng), power_cut=True, down_s=lasts_s, reason="power cut")

    def _fault_power_cut_all(self, rng: random.Random, lasts_s: float) -> None:
        for name in self.names:
            self.stop(name, power_cut=True, down_s=rng.uniform(0.0, lasts_s), reason="power cut")

    def _cut(self, pairs: list[tuple[str, str]], lasts_s: float) -> None:
        for pair in pairs:
            self.network.block(*pair)
            self.scheduler.after(lasts_s, None, self._heal_link, pair)

    def _heal_link(self, pair: tuple[str, str]) -> None:
        self.log("heal", *pair)
        self.network.unblock(*pair)

    def _partition(self, side: list[str], lasts_s: float) -> None:
        other = [name for name in self.names if name not in side]
        self.log("cut", ",".join(side), "from", ",".join(other))
        self._cut([pair for a in side for b in other for pair in ((a, b), (b, a))], lasts_s)

    def _fault_isolate(self, rng: random.Random, lasts_s: float) -> None:
        self._partition([rng.choice(self.names)], lasts_s)

    def _fault_isolate_leader(self, rng: random.Random, lasts_s: float) -> None:
        self._partition([self._leader() or rng.choice(self.names)], lasts_s)

    def _fault_split(self, rng: random.Random, lasts_s: float) -> None:
        if len(self.names) > 1:
            self._partition(rng.sample(self.names, rng.randint(1, majority(len(self.names)))), lasts_s)

    def _fault_one_way(self, rng: random.Random, lasts_s: float) -> None:
        name = self._victim(rng)
        inward = rng.random() < 0.5
        others = [other for other in self.names if other != name]
        others = rng.sample(others, rng.randint(min(1, len(others)), len(others)))
        self.log("cut one way", name, "in" if inward else "out", *others)
        self._cut([(other, name) if inward else (name, other) for other in others], lasts_s)

    def _fault_reset(self, rng: random.Random, lasts_s: float) -> None:
        for source, target in self.network.links:
            if rng.random() < 0.3:
                self.network.reset(source, target)

    def _fault_pause(self, rng: random.Random, lasts_s: float) -> None:
        process = self.processes[self._victim(rng)]
        if process is None or process.owner.paused:
            return
        self.log("pause", process.name)
        process.owner.paused = True
        self.scheduler.after(lasts_s, None, self._resume, process)

    def _resume(self, process: Process) -> None:
        if process.owner.alive and process.owner.paused:
            self.log("resume", process.name)
            self.scheduler.resume(process.owner)

    def _fault_clock_jump(self, rng: random.Random, lasts_s: float) -> None:
        self.clocks[rng.choice(self.names)].jump(lasts_s)

    def _fault_slow_disk(self, rng: random.Random, lasts_s: float) -> None:
        name = self._victim(rng)
        self.disk_delay_factor[name] = rng.choice((10.0, 100.0, 300.0))
        self.scheduler.after(lasts_s, None, self._restore_disk, name)

    def _restore_disk(self, name: str) -> None:
        self.disk_delay_factor[name] = 1.0

    def _fault_slow_link(self, rng: random.Random, lasts_s: float) -> None:
        links = [link for link in self.network.links.values() if rng.random() < 0.4]
        for link in links:
            link.delay_factor = rng.choice((10.0, 100.0, 1000.0))
        self.scheduler.after(lasts_s, None, self._restore_links, links)

    def _restore_links(self, links: list[Any]) -> None:
        for link in links:
            link.delay_factor, link.delay_s = 1.0, 0.0

    def _fault_sync_fails(self, rng: random.Random, lasts_s: float) -> None:
        name = self._victim(rng)
        if self.processes[name] is not None:
            self.hosts[name].fail_next_sync()
            if rng.random() < 0.5:  # Until a power cut, the page cache hides what the sync has lost.
                self.scheduler.after(rng.uniform(0.05, 0.3), None, self._cut_power, name, lasts_s)

    def _cut_power(self, name: str, down_s: float) -> None:
        if not self.settling:
            self.stop(name, power_cut=True, down_s=down_s, reason="power cut")

    def _fault_transfer(self, rng: random.Random, lasts_s: float) -> None:
        leader = self._leader()
        if leader is not None:
            process = self.processes[leader]
            assert process is not None
            to = rng.choice([None, *(name for name in self.names if name != leader)])
            self.scheduler.after(0.0, process.owner, process.transfer_leadership, to)
            if rng.random() < 0.5:  # It learns late that its successor has won.
                others = [name for name in self.names if name != leader]
                self._traps["hand over"] = (lambda *_: self._delay(others, [leader], lasts_s), 0.0)

    def _delay(self, sources: list[str], targets: list[str], lasts_s: float) -> None:
        links = [self.network.links[source, target] for source in sources for target in targets]
        for link in links:
            link.delay_s = 0.3
        self.scheduler.after(lasts_s, None, self._restore_links, links)

    def _fault_usurp(self, rng: random.Random, lasts_s: float) -> None:
        """Cuts off the leader with a minority, and lets the others elect twice before it notices.

        Meanwhile the minority's reads would be stale. Afterwards its logs conflict with the new leader's, and
        stay so for a while, because its responses are slow.
        """
        leader = self._leader()
        if leader is None or len(self.names) < 3:
            return
        others = rng.sample([name for name in self.names if name != leader], majority(len(self.names)))
        minority = [name for name in self.names if name not in others]
        self._partition(minority, 0.7)
        self._delay(minority, others, 0.7 + lasts_s)
        self.scheduler.after(rng.uniform(0.0, 0.2), None, self._campaign, others[0])
        self.scheduler.after(rng.uniform(0.3, 0.5), None, self._campaign, others[1])
        for name in others:  # What the first of the two has sent must not arrive after all.
            self.scheduler.after(0.6, None, self.network.reset, name, leader)

    def _fault_contest(self, rng: random.Random, lasts_s: float) -> None:
        """Makes several nodes campaign at once without a pre-vote, which Raft allows at any time."""
        for name in rng.sample(self.names, rng.randint(1, len(self.names))):
            process = self.processes[name]
            if process is not None:
                self.scheduler.after(rng.uniform(0.0, 0.005), process.owner, process.campaign)
        if rng.random() < 0.5:
            self._set_trap(rng, lasts_s, rng.choice(("campaign", "vote", "vote")))

    def _fault_crash_at_job(self, rng: random.Random, lasts_s: float) -> None:
        """Crashes a process during or just after a disk job."""
        lane = rng.choice(("journal", "snapshot"))
        self._crash_at_job(rng, lasts_s, self._victim(rng), lane)

    def _crash_at_job(self, rng: random.Random, lasts_s: float, name: str, lane: str) -> None:
        process = self.processes[name]
        if process is None:
            return
        power_cut = rng.random() < 0.5
        phase = rng.choice(("during", "after", "soon"))
        delay_s = rng.uniform(0.0, 0.003) if phase == "soon" else 0.0
        down_s = rng.uniform(0.0, lasts_s)

        def crash() -> None:
            if not self.settling:
                self.stop(name, power_cut=power_cut, down_s=down_s, reason="crash at a job")

        def stop() -> None:
            if delay_s:
                self.scheduler.after(delay_s, process.owner, crash)
            else:
                crash()

        process.crash_at_job(lane, rng.randint(0, 6), phase, stop)

    def _fault_depose(self, rng: random.Random, lasts_s: float) -> None:
        """Partitions a leader and a follower from the rest, which elect a new leader. After healing, the old
        leader campaigns again while the follower's earlier messages are still in flight."""
        leader = self._leader()
        if leader is None or len(self.names) < 3:
            return
        if len(self.names) == 3:  # two of them would be a majority
            self._depose_and_reelect(leader, rng)
            return
        follower = rng.choice([name for name in self.names if name != leader])
        link = self.network.links[follower, leader]
        link.delay_s = rng.uniform(1.0, 4.0)
        self.scheduler.after(rng.uniform(0.1, 1.5), None, self._restore_links, [link])
        partition_s = rng.uniform(1.0, 2.5)
        self._partition([leader, follower], partition_s)
        for _ in range(3):
            self.scheduler.after(partition_s + rng.uniform(0.05, 1.5), None, self._campaign, leader)

    def _depose_and_reelect(self, leader: str, rng: random.Random) -> None:
        """Isolates a leader whose log keeps growing. A follower is elected, truncates that log, and
        immediately loses leadership to the old leader."""
        followers = [name for name in self.names if name != leader]
        isolated_s = rng.uniform(0.1, 0.8)
        self._cut([(leader, follower) for follower in followers], isolated_s)
        if (process := self.processes[leader]) is not None:
            for number in range(8):  # Each client waits after one write, which makes too few entries.
                write = Request(b"unchecked", Put(b"")), lambda _: None, 3.0
                self.scheduler.after(isolated_s * number / 10, process.owner, process.submit, *write)
        self.scheduler.after(isolated_s - 0.02, None, self._campaign, rng.choice(followers))
        for _ in range(3):
            self.scheduler.after(isolated_s + rng.uniform(0.0, 0.1), None, self._campaign, leader)

    def _campaign(self, name: str) -> None:
        process = self.processes[name]
        if process is not None and not self.settling:
            self.scheduler.after(0.0, process.owner, process.campaign)

    def _fault_trap(self, rng: random.Random, lasts_s: float) -> None:
        kind = rng.choice(("append", "fetch", "offer", *sorted(set(TRAPS.values()))))
        self._set_trap(rng, lasts_s, kind)

    def _set_trap(self, rng: random.Random, lasts_s: float, kind: str) -> None:
        """Arms a fault that hits the sender or receiver of the next message of the given kind."""
        down_s = rng.uniform(0.0, rng.choice((0.1, lasts_s)))
        victims = rng.choice(((0,), (1,), (0, 1)))

        def kill(*ends: str) -> None:
            for end in victims:
                self.stop(ends[end], power_cut=False, down_s=down_s, reason="kill")

        def power_cut(*ends: str) -> None:
            for end in victims:
                self.stop(ends[end], power_cut=True, down_s=down_s, reason="power cut")

        def reset(source: str, target: str) -> None:
            self.network.reset(source, target)
            self.network.reset(target, source)

        def isolate_target(source: str, target: str) -> None:
            self._partition([target], lasts_s)

        def crash_install(source: str, target: str) -> None:
            self._crash_at_job(rng, lasts_s, source if kind == "fetch" else target, "snapshot")

        action = rng.choice((kill, power_cut, reset, isolate_target))
        if kind in ("offer", "fetch", "part") and rng.random() < 0.5:
            action = crash_install
        delay_s = rng.choice((0.0, rng.uniform(0.0, 0.003), rng.uniform(0.0, 0.1)))
        self._traps[kind] = (action, delay_s)

    def _fault_snapshot(self, rng: random.Random, lasts_s: float) -> None:
        process = self.processes[self._victim(rng)]
        if process is not None:
            self.scheduler.after(0.0, process.owner, process.take_snapshot)
