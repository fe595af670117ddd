"""Simulates membership changes: nodes join, are promoted, are removed and lose their disks.

The logic under test is raftkv's own. `KnownMembers` and `admission.check_admission` admit connections,
`Forming` detects added members, and `Engine.maintain_members` binds and promotes them. `MemberProcess`
replaces the threads and sockets of `node/raft_node.py` with virtual time.

Disk loss stays within the fault model: at most one voter's disk is lost at a time, and the voters with intact
disks form a majority. A removed member gets an empty disk and may be added again. Members that are removed by
scaling down keep their disks and rejoin with them. A new disk may be behind a slow link, which prolongs its
state transfer.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any

import msgspec

from raftkv.errors import Fatal, RaftkvError
from raftkv.model import Identity, Member, Membership
from raftkv.node.peers.admission import AdmissionState, Hello, Rejection, check_admission
from raftkv.node.peers.forming import (
    Action,
    Control,
    Formed,
    Forming,
    Persist,
    SendControl,
    decode_control,
    encode_control,
)
from raftkv.node.peers.handshake import Rejected as DoorShut
from raftkv.node.peers.known_members import KnownMembers
from raftkv.node.startup import bootstrap
from raftkv.raft.core.quorum import majority
from raftkv.raft.membership import Add, Change, Promote, Remove, decode_membership
from raftkv.raft.snapshots.retention import LogPoint
from raftkv.storage.snapshot.codec import Manifest
from tests.sim.client import Rejected, Request, Respond
from tests.sim.disk import MemoryDisk
from tests.sim.invariants import Entry, Violation
from tests.sim.network import Handshake
from tests.sim.node import (
    MEMBERSHIP_ENTRY,
    Caller,
    NodeHost,
    NodeProcess,
    Reference,
    disk_of,
    membership,
    small_limits,
)
from tests.sim.scheduler import Owner
from tests.sim.world import Process, Result, World
from tests.support.hooks import set_hooks

MAINTENANCE_S = 0.2
DURATION_S = 10.0  # A change takes a few round trips, and a new node also fetches the state.
CHANGE_TIMEOUT_S = 1.0
REMOVED_S = 0.3  # delay until a removed node is wiped, or restarted by a supervisor

# administrative action -> relative weight among the actions that a run enables
ACTIONS = {
    "add": 6,
    "promote": 4,
    "remove": 4,
    "wipe": 4,
    "burst": 2,
    "early change": 4,
    "replace": 4,
    "divide": 2,
}
REPLACE_S = 0.05  # interval between checks of a replacement's progress


class MemberHost(NodeHost):
    """A host whose disk has an identity. `life` counts the disks that it has lost."""

    def __init__(self, world: MemberWorld, name: str) -> None:
        self.life = 0
        self.founding: Membership | None = None
        self.joined: Membership | None = None
        self.joining = name not in world.founders
        super().__init__(world, name)

    def _form(self) -> None:
        if not self.joining:
            super()._form()
            self.founding = membership(self._world.founders)

    def wipe(self) -> None:
        self.life += 1
        self.disk = disk_of(self.name, self.life)
        self.founding = self.joined = None
        self.joining = self.rng.random() < 0.7  # otherwise it restarts with its original flags
        self.journal_disk = MemoryDisk(self.rng)
        self.snapshot_disk = MemoryDisk(self.rng)
        self.sync_failure_armed = False

    def start(self, owner: Owner) -> NodeProcess:
        assert isinstance(self._world, MemberWorld)
        try:
            return MemberProcess(self._world, owner, self)
        except RaftkvError as error:
            raise AssertionError(f"{self.name} refuses to start: {type(error).__name__}: {error}") from error


class MemberProcess(NodeProcess):
    """Mirrors `node/raft_node.py`: the engine runs once this disk is part of a cluster."""

    _world: MemberWorld
    _host: MemberHost

    def _begin(self) -> None:
        host, opened = self._host, self._opened
        if host.founding is None and opened.membership is not None:
            host.founding = opened.membership  # identity.reconcile
        self.formed = False
        self.hellos: dict[str, Hello] = {}  # from peers with an open outbound connection
        initial = tuple(_member(name) for name in self._world.founders)
        if self.name not in self._world.founders:
            initial = (*initial, _member(self.name))
        self.known = KnownMembers(initial, host.joined, joining=host.joining)
        self.known.learn(opened.membership)
        self.forming = Forming(
            Identity(self.name, self.disk, ""),
            initial,
            founding=host.founding,
            generate=lambda: f"{self._rng.getrandbits(128):032x}",
            joining=host.joining,
        )
        self._perform(self.forming.start())
        self._world.scheduler.after(MAINTENANCE_S, self.owner, self._maintain_members)

    # --- forming ------------------------------------------------------------------------------------------

    def _perform(self, actions: Iterable[Action]) -> None:
        for action in actions:
            match action:
                case SendControl(peer, control):
                    own = self.admission_state.hello(target=peer, release="")
                    self._world.network.send(self.name, peer, (encode_control(control), own))
                case Persist():
                    self._persist(action)
                case Formed():
                    self._form()

    def _persist(self, action: Persist) -> None:
        host = self._host

        def persist() -> None:
            host.joined = action.joined
            bootstrap(self._wal, action.membership)
            host.founding = action.membership

        def persisted(result: Any) -> None:
            if isinstance(result, Fatal):
                self.fatal(result)
                return
            assert result is None, result
            self._perform(self.forming.persisted())

        self.run("journal", persist, persisted)

    def _form(self) -> None:
        self.known.joined(self._host.joined)
        self._start_engine()
        self.formed = True
        engine = self.engine
        set_hooks(engine, on_membership=self._on_membership)
        set_hooks(engine, on_role=self._on_role)
        publish = engine.compaction._adopt_own

        def published(manifest: Manifest, end: LogPoint) -> None:
            self._published(manifest)
            publish(manifest, end)

        engine.compaction._adopt_own = published  # type: ignore[method-assign]  # to observe each snapshot
        self._on_membership()
        self._world.joined(self)
        for peer in self.hellos:
            engine.peer_connected(peer)

    def _on_role(self) -> None:
        if self.engine.core.role == "candidate" and self.disk not in self.voters:
            raise Violation("candidate", f"{self.disk} campaigns, but its log's voters are {self.voters}")
        rng = self._world.early_change
        if rng is not None and self.is_leader and not self._world.settling:
            self._world.early_change = None
            self._world.scheduler.after(0.0, self.owner, self._world.change_after_election, self, rng)

    # --- admission ----------------------------------------------------------------------------------------

    @property
    def admission_state(self) -> AdmissionState:
        return self.known.admission_state(self.forming.identity)

    @property
    def dials(self) -> tuple[str, ...]:
        return tuple(member.name for member in self.known.dialed)

    def log(self) -> list[Entry]:
        """Also checks that the membership in effect matches this log."""
        log = super().log()
        covered = self.engine.core.members.configurations[0][0]
        newest = next((i for p, i, _ in reversed(log) if p[:1] == MEMBERSHIP_ENTRY and i > covered), covered)
        if self.engine.core.members.index != newest:
            raise Violation(
                "membership",
                f"{self.name} uses the membership of entry {self.engine.core.members.index}, the "
                f"newest in its log is entry {newest}",
            )
        return log

    def _published(self, manifest: Manifest) -> None:
        expected = self._world.membership_at(manifest.index)
        if manifest.membership != expected:
            raise Violation(
                "membership",
                f"{self.name} has {manifest.membership} in its snapshot {manifest.id}, not {expected}",
            )

    def check_admission(self, hello: Hello) -> Rejection | None:
        return check_admission(hello, self.admission_state)

    def _on_membership(self) -> None:
        if self.formed:
            self.known.effective = self.engine.membership
            self.known.learn(self.engine.core.committed_membership)
        self._world.network.recheck_admission(self.name, self._is_allowed)
        if self.known.committed is not None:
            self._perform(self.forming.membership_committed(self.known.committed))

    def _is_allowed(self, dialed: bool, peer: str, hello: Hello) -> bool:
        return (not dialed or peer in self.dials) and self.check_admission(hello) is None

    def called(self, hello: Hello) -> None:
        if self.known.inbound_connected(hello):
            self._on_membership()

    def rejected(self, peer: str, rejected: DoorShut) -> None:
        self.known.rejected(peer, rejected)
        if self.formed and self.known.rejected_by_majority(self.forming.identity) is not None:
            self._world.scheduler.after(0.0, None, self._world.exclude, self)

    def peer_connected(self, peer: str) -> None:
        hello = self.hellos[peer]
        if self.known.outbound_connected(hello):
            self._on_membership()
        self._perform(self.forming.peer_connected(hello))
        if self.formed:
            self.engine.peer_connected(peer)

    def peer_disconnected(self, peer: str) -> None:
        self.hellos.pop(peer, None)
        self.known.outbound_disconnected(peer)
        self.forming.peer_disconnected(peer)
        if self.formed:
            self.engine.peer_disconnected(peer)

    def receive(self, sender: NodeProcess, message: Any) -> None:
        if isinstance(message, tuple):
            encoded, hello = message
            control: Control = decode_control(encoded)
            self._perform(self.forming.receive(hello, control))
        elif self.formed:
            super().receive(sender, message)

    def _maintain_members(self) -> None:
        if self.formed:
            self.engine.maintain_members(self.known.reconcile)
        self._world.scheduler.after(MAINTENANCE_S, self.owner, self._maintain_members)

    # --- operations that require a cluster ------------------------------------------------------------------

    @property
    def term(self) -> int:
        return super().term if self.formed else 0

    @property
    def is_leader(self) -> bool:
        return self.formed and super().is_leader

    def _tick(self) -> None:
        if self.formed:
            super()._tick()
        else:
            self._world.scheduler.after(self._host.tick_s, self.owner, self._tick)

    def submit(self, request: Request, respond: Respond, timeout_s: float) -> None:
        if self.formed:
            super().submit(request, respond, timeout_s)
        else:
            respond(Rejected())

    def campaign(self) -> None:
        if self.formed:
            super().campaign()

    def transfer_leadership(self, to: str | None) -> None:
        if self.formed:
            super().transfer_leadership(to)

    def take_snapshot(self) -> None:
        if self.formed:
            super().take_snapshot()

    def change(self, change: Change) -> None:
        """Mirrors the API: a leader hands over before it is removed."""
        if not self.formed:
            return
        if not self._world.is_safe_change(self.engine.membership, change):
            return
        if isinstance(change, Remove) and change.name == self.name:
            self.engine.transfer_leadership()
            return
        caller = Caller(self, lambda _: None, CHANGE_TIMEOUT_S)
        core = self.engine.core
        settled = core.members.index <= core.commit_index and core.term_at(core.commit_index) == core.term
        try:
            self.engine.change_membership(change, caller, CHANGE_TIMEOUT_S)
        except RaftkvError as error:
            caller.leave()
            self._world.log("refused", self.name, type(error).__name__, change)
        else:
            if not settled:  # Thesis §4.1 and its correction: the two majorities might be disjoint.
                raise Violation(
                    "membership", f"{self.name} changes the membership too early in its term: {change}"
                )
            self._world.counts[type(change).__name__.lower()] += 1


class MemberWorld(World):
    def __init__(self, seed: int, nodes: int, spares: int, transcript: Callable[[str], None] | None) -> None:
        self.committed = membership(tuple(f"n{number}" for number in range(1, nodes + 1)))
        self._history = [(1, self.committed)]
        self.early_change: random.Random | None = (
            None  # if set, the next leader changes the membership at once
        )
        self._replacing = False
        self._scaled: set[str] = set()  # members removed by scaling keep their disks
        reference = Reference()
        reference.measured_s_max = self.measured_s_max

        def apply(index: int, payload: bytes) -> Hashable:
            if payload[:1] == MEMBERSHIP_ENTRY and index > 1:
                self.committed = decode_membership(payload)
                self._history.append((index, self.committed))
                self.invariants.voters = [
                    self.committed.instance(name) or "" for name in self.committed.voters
                ]
                self.counts["memberships"] += 1
            return reference.apply(index, payload)

        super().__init__(
            seed,
            nodes,
            MemberHost,  # type: ignore[arg-type]
            reference=apply,
            duration_s=DURATION_S,
            transcript=transcript,
            spares=spares,
        )
        link_rng = self.rng("lines")
        # (delay in seconds, bytes per second).
        self._slow = link_rng.choice((None, None, (0.05, 20_000.0), (0.2, 5_000.0)))
        for name in self.names[nodes:]:
            self._slow_down(name)
        self._schedule()

    def handshake(self) -> Handshake:
        def handshake(dialer: MemberProcess, acceptor: MemberProcess) -> tuple[Hello, Hello] | None:
            if acceptor.name not in dialer.dials:
                return None
            own = dialer.admission_state.hello(target=acceptor.name, release="")
            other = acceptor.admission_state.hello(target=dialer.name, release="")
            rejection = acceptor.check_admission(own)
            if rejection is not None:
                rejected = DoorShut(other, rejection, by_peer=True)
                self.scheduler.after(0.0, dialer.owner, dialer.rejected, acceptor.name, rejected)
                return None
            if dialer.check_admission(other) is not None:
                return None
            dialer.hellos[acceptor.name] = other
            self.scheduler.after(0.0, acceptor.owner, acceptor.called, own)
            return own, other

        return handshake

    def host(self, name: str) -> MemberHost:
        host = self.hosts[name]
        assert isinstance(host, MemberHost)
        return host

    def membership_at(self, index: int) -> Membership:
        return next(membership for at, membership in reversed(self._history) if at <= index)

    def joined(self, process: MemberProcess) -> None:
        # Otherwise it is still starting, and `start` registers it.
        if self.processes[process.name] is process:
            self.invariants.process_started(process)

    def exclude(self, process: MemberProcess) -> None:
        """Stops a process that learned that its disk is no longer part of the cluster."""
        if self.processes[process.name] is not process:
            return
        self.log("excluded", process.name)
        self.counts["excluded"] += 1
        if process.name not in self._scaled:
            self._lose_disk(process.name)
            return
        self._end(process, power_cut=True)
        self.network.process_ended(process, power_cut=True)
        self.scheduler.after(REMOVED_S, None, self._restart, process.name)

    def _restart(self, name: str) -> None:
        """Restarts the node. While the cluster settles, only members are restarted."""
        if self.settling and self.committed.member(name) is None:
            self.scheduler.after(REMOVED_S, None, self._restart, name)
        else:
            self.start(name)

    def _lose_disk(self, name: str) -> None:
        process = self.processes[name]
        if process is not None:
            self._end(process, power_cut=True)
            self.network.process_ended(process, power_cut=True)
        self.host(name).wipe()
        self._scaled.discard(name)
        self._slow_down(name)
        if not self.settling:
            self.scheduler.after(REMOVED_S, None, self.start, name)

    def _slow_down(self, name: str) -> None:
        """Puts a node with a new disk behind slow links, if this run has them."""
        if self._slow is None or self.settling:
            return
        for link in self.network.links.values():
            if name in (link.source, link.target):
                link.delay_s, link.bytes_per_second = self._slow

    def _settled(self) -> bool:
        return super()._settled() and not self._has_removed_node_running() and not self._has_unbound_member()

    def _has_unbound_member(self) -> bool:
        """Returns whether an added member is running, but the cluster has not bound its disk yet."""
        waiting = [name for name in self.committed.names if self.committed.instance(name) == ""]
        return any(name in self._scaled or self.processes[name] is not None for name in waiting)

    def _has_removed_node_running(self) -> bool:
        """Returns whether a removed node still runs, although a majority of its peers rejects it."""
        return any(
            isinstance(process, MemberProcess)
            and process.formed
            and self.committed.instance(name) != process.disk
            and self._is_refused(process)
            for name, process in self.processes.items()
        )

    def _is_refused(self, process: MemberProcess) -> bool:
        assert process.known.committed is not None
        others = [name for name in process.known.committed.voters if name != process.name]
        members = [name for name in others if self._has_disk(self.committed, name)]
        return len(members) >= majority(len(others))

    def expected(self) -> list[Process] | None:
        """Returns the members whose disks are in the newest membership, or None until all have joined."""
        members = [name for name in self.committed.names if self._has_disk(self.committed, name)]
        processes = [self.processes[name] for name in members]
        running = [process for process in processes if process is not None and process.formed]
        return running if len(running) == len(members) else None

    def _has_disk(self, membership: Membership, name: str) -> bool:
        return membership.instance(name) == self.host(name).disk

    # --- the administrator ----------------------------------------------------------------------------------

    def _schedule(self) -> None:
        rng = self.rng("administrator")
        actions = rng.sample(list(ACTIONS), rng.randint(2, len(ACTIONS)))
        actions = actions if "add" in actions else [*actions, "add"]
        gap_s = rng.choice((0.2, 0.4, 0.8))
        at = rng.uniform(1.0, 2.0)
        while at < DURATION_S - 1.0:
            action = rng.choices(actions, [ACTIONS[action] for action in actions])[0]
            self.scheduler.after(at, None, self._administer, action, random.Random(rng.getrandbits(32)))
            at += rng.expovariate(1 / gap_s)
        scale = self.rng("scale")
        if scale.random() < 0.5:
            self.scheduler.after(scale.uniform(1.0, DURATION_S / 2), None, self._rescale, scale)

    def _administer(self, action: str, rng: random.Random) -> None:
        if action == "wipe":
            self._wipe(rng)
        elif action == "early change":
            self.early_change = rng
        elif action == "replace":
            self._replace(rng)
        elif action == "divide":
            self._move_partition(rng)
        elif action == "burst":
            for step in ("remove", "add", "add"):
                self._propose(step, rng)
        else:
            self._propose(action, rng)

    def change_after_election(self, process: MemberProcess, rng: random.Random) -> None:
        """Changes the membership right after an election, and partitions the leader so that only some members
        receive the change.
        """
        current = process.engine.membership
        learners = [name for name in current.learners if current.instance(name)]
        change = (
            Promote(rng.choice(learners))
            if learners and rng.random() < 0.6
            else Remove(rng.choice(current.names))
        )
        process.change(change)
        others = [name for name in self.names if name != process.name]
        self._partition([process.name, *rng.sample(others, rng.randint(0, 2))], rng.uniform(0.5, 2.5))

    # --- moving partitions ---

    def _set_partition(self, *side: str) -> None:
        if not self.settling:
            self.log("divide", ",".join(side) or "nobody")
            self.network.set_partition(side)

    def _move_partition(self, rng: random.Random) -> None:
        at = 0.0
        for _ in range(rng.randint(2, 4)):
            side = rng.sample(self.names, rng.randint(1, majority(len(self.names))))
            self.scheduler.after(at, None, self._set_partition, *side)
            at += rng.uniform(0.3, 1.5)
        self.scheduler.after(at, None, self._set_partition)

    def _replace(self, rng: random.Random) -> None:
        """Replaces some voters with empty disks under the same names, while another voter is partitioned.

        The partition then moves, so that the stale voter can reach only the replacements. With five or more
        voters, they form a majority according to its log.
        """
        leader = self._leading()
        if leader is None or self._replacing:
            return
        others = [name for name in leader.engine.membership.voters if name != leader.name]
        if len(others) < 2:
            return
        rng.shuffle(others)
        # The remaining members commit the removals: at least three voters, of which one may be down.
        count = max(1, min((len(others) + 1) // 2, len(others) - 2))
        replaced, away = others[:count], others[count : count + 1] if len(others) > 2 else []
        self._replacing = True
        self.counts["replace"] += 1
        self._set_partition(*away)
        disks = {name: self.host(name).disk for name in replaced}
        until = self.scheduler.now + rng.uniform(2.0, 5.0)
        self._continue_replacing(disks, away, until, rng)

    def _continue_replacing(
        self, disks: dict[str, str], away: Sequence[str], until: float, rng: random.Random
    ) -> None:
        """`disks` maps the name of each member that is being replaced to its old disk."""
        replaced = [self._replaced(name, disk) for name, disk in disks.items()]
        if not all(replaced) and self.scheduler.now < until and not self.settling:
            self.scheduler.after(REPLACE_S, None, self._continue_replacing, disks, away, until, rng)
            return
        self._replacing = False
        self._set_partition(*away, *disks)
        self.scheduler.after(rng.uniform(1.0, 4.0), None, self._set_partition)

    def _replaced(self, name: str, disk: str) -> bool:
        """Takes the next step in replacing `disk`, and returns whether the member runs on a new one."""
        current_disk = self.committed.instance(name)
        if current_disk is None and self.host(name).disk == disk:
            self._lose_disk(name)
        leader = self._leading()
        if leader is not None and current_disk in (disk, None):
            change = Remove(name) if current_disk == disk else Add(_member(name), promote=True)
            self.scheduler.now_or_when_resumed(leader.owner, leader.change, change)
        process = self.processes[name]
        return process is not None and process.formed and process.disk == current_disk != disk

    def _rescale(self, rng: random.Random) -> None:
        """Removes several members, possibly all but the leader, and adds them again with their old disks.

        Some may be partitioned and never learn of their removal.
        """
        leader = self._leading()
        if leader is None or self._replacing:
            return
        others = [name for name in leader.engine.membership.voters if name != leader.name]
        if not others:
            return
        self._replacing = True
        self.counts["rescale"] += 1
        names = rng.sample(others, rng.randint(1, len(others)))
        self._scaled.update(names)
        self._set_partition(*names[: rng.randint(0, len(others) // 2)])
        self._continue_rescaling(names, False, self.scheduler.now + rng.uniform(2.0, 5.0), rng)

    def _continue_rescaling(
        self, names: Sequence[str], added: bool, until: float, rng: random.Random
    ) -> None:
        """Adds the named members if `added` is true, and removes them otherwise."""
        todo = [name for name in names if (self.committed.member(name) is not None) != added]
        if self.settling or self.scheduler.now > until or (added and not todo):
            self._replacing = False
            self._set_partition()
            return
        if not todo:
            self.log("scaled away", ",".join(names))
            self._set_partition()
            for name in names:
                self.stop(name, power_cut=False, down_s=rng.uniform(0.0, 1.0), reason="scaled away")
        elif (leader := self._leading()) is not None:
            change = Add(_member(todo[0]), promote=True) if added else Remove(todo[0])
            self.scheduler.now_or_when_resumed(leader.owner, leader.change, change)
        self.scheduler.after(REPLACE_S, None, self._continue_rescaling, names, added or not todo, until, rng)

    def _leading(self) -> MemberProcess | None:
        name = self._leader()
        process = None if name is None else self.processes[name]
        assert process is None or isinstance(process, MemberProcess)
        return process

    def _propose(self, action: str, rng: random.Random) -> None:
        process = self._leading()
        if process is None:
            return
        current = process.engine.membership
        change: Change | None = None
        if action == "add":
            outside = [name for name in self.names if current.member(name) is None]
            if outside:
                change = Add(_member(rng.choice(outside)), promote=rng.random() < 0.7)
        elif action == "promote":
            change = Promote(rng.choice(current.learners)) if current.learners else None
        else:
            lost = [
                name for name in current.names if not self._has_disk(current, name) and current.instance(name)
            ]
            change = Remove(rng.choice(lost or current.names))
        if change is not None:
            self.scheduler.after(0.0, process.owner, process.change, change)

    def _wipe(self, rng: random.Random) -> None:
        name = rng.choice(self.names)
        if self.host(name).founding is None or not all(
            self._may_lose(membership, name) for membership in self._memberships()
        ):
            return
        self.log("wipe", name)
        self.counts["wipe"] += 1
        self._lose_disk(name)

    def _memberships(self) -> list[Membership]:
        """Returns the memberships that may be in effect on any node, now or after a restart."""
        memberships = [self.committed]
        for process in self.processes.values():
            if isinstance(process, MemberProcess) and process.formed:
                memberships += [membership for _, membership in process.engine.core.members.configurations]
        disks = [self.host(name).disk for name in self.names]
        known = self.invariants
        for durable in (*map(known.durable.get, disks), *map(known.on_disk.get, disks)):
            entries = () if durable is None else durable.entries
            memberships += [
                decode_membership(p) for p, i, _ in entries if p[:1] == MEMBERSHIP_ENTRY and i > 1
            ]
        return [membership for membership in memberships if membership.version >= self.committed.version]

    def is_safe_change(self, before: Membership, change: Change) -> bool:
        """Voters must not change while a disk that the rest would need is lost. The leader may not have
        noticed yet, which would make two simultaneous failures."""
        if not isinstance(change, Remove | Promote):
            return True
        others = [name for name in before.voters if name != change.name]
        voters = [*others, change.name] if isinstance(change, Promote) else others
        intact = [name for name in voters if self._has_disk(before, name)]
        return len(intact) >= majority(len(voters))

    def _may_lose(self, membership: Membership, name: str) -> bool:
        """Returns whether the node's disk may be lost. A learner counts too: it may be promoted any time."""
        voters = membership.voters
        if membership.member(name) is None or not self._has_disk(membership, name):
            return True
        intact = [voter for voter in voters if self._has_disk(membership, voter)]
        bound = [learner for learner in membership.learners if membership.instance(learner)]
        lost = [learner for learner in bound if learner == name or not self._has_disk(membership, learner)]
        left = len(intact) - (name in voters)
        return len(intact) == len(voters) and left >= majority(len(voters) + bool(lost))


def _member(name: str) -> Member:
    return Member(name, f"{name}:1", f"http://{name}:2")


def run_members(seed: int, nodes: int, transcript: Callable[[str], None] | None = None) -> Result:
    with small_limits(random.Random(f"{seed} bounds")):
        world = MemberWorld(seed, nodes, 2, transcript)
        voters = [disk_of(name) for name in world.founders]
        world.invariants.formed(MEMBERSHIP_ENTRY + msgspec.json.encode(membership(world.founders)), voters)
        return world.run()
