"""Injects faults into processes, disks, the network, clocks and the store.

This is swarm testing (Groce 2012): each run picks its own subset of fault kinds and its own fault rate. Some
runs have only partitions and others only restarts, which finds more bugs than mixing everything in every run.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING

from tests.model.client import TIMEOUTS_S
from tests.sim.faults import Fault
from tests.sim.program.clients import Burst, ImpatientWriter, PinnedWatcher
from tests.sim.program.network import RETRANSMIT_S
from tests.sim.program.process import JOB_MS
from tests.sim.program.shape import WITHOUT_FAULTS, Shape

if TYPE_CHECKING:
    from tests.sim.program.node import Node
    from tests.sim.program.world import World

# fault kind -> relative weight among the kinds that a run enables
KINDS: dict[str, int] = {
    "kill": 4,
    "power_cut": 3,
    "power_cut_all": 1,
    "pause": 4,
    "stop": 3,
    "isolate": 4,
    "isolate_leader": 5,
    "split": 3,
    "one_way": 3,
    "partition_client": 2,
    "reset": 4,
    "reconnect": 2,
    "forget": 3,
    "slow_disk": 3,
    "slow_link": 2,
    "sync_fails": 1,
    "clock_jump": 1,
    "depose": 4,
    "store_outage": 3,
}
VALUE_KINDS = {"slow_store": 4, "store_loses": 4}  # Only for runs with values in the store.


def schedule(rng: random.Random, began_s: float, ends_s: float, shape: Shape) -> list[Fault]:
    pace = shape.pace
    if shape.scenario == "absence":  # The pause outlasts the retention of idempotency keys.
        return [Fault(began_s, "absence", rng.uniform(125.0, 140.0), rng.getrandbits(32))]
    if shape.scenario == "partition":
        return [Fault(began_s, "partition", ends_s - began_s, rng.getrandbits(32))]
    if shape.scenario == "queue":
        kinds = rng.choices(("kill_leader", "isolate_leader"), k=2)
        return [Fault(began_s + 1.5 * at, kind, 1.2, rng.getrandbits(32)) for at, kind in enumerate(kinds)]
    if shape.scenario == "unheard":
        return [
            Fault(began_s, "reconnect", 0.0, rng.getrandbits(32)),
            Fault(began_s + 1.0, "unheard", 0.0, rng.getrandbits(32)),
        ]
    if shape.scenario in WITHOUT_FAULTS:
        return []
    known = [kind for kind in KINDS if kind != "store_outage" or shape.has_store]
    if shape.values:
        known += VALUE_KINDS
    if shape.read_lease:  # Read leases assume that clocks don't jump.
        known.remove("clock_jump")
    kinds = rng.sample(known, rng.randint(1, len(known)))
    weights = [(KINDS | VALUE_KINDS)[kind] for kind in kinds]
    gap_s = pace * rng.choice((0.15, 0.3, 0.6))
    lasts_s = pace * rng.choice((0.1, 0.4, 1.0))
    faults = []
    at = began_s + rng.uniform(0.0, gap_s)
    while at < ends_s:
        kind = rng.choices(kinds, weights)[0]
        faults.append(Fault(at, kind, rng.expovariate(1 / lasts_s), rng.getrandbits(32)))
        at += rng.expovariate(1 / gap_s)
    if rng.random() < 0.1:
        faults.append(Fault(rng.uniform(began_s, ends_s), "unheard", 0.0, rng.getrandbits(32)))
    if rng.random() < 0.2:
        hangs_s = pace * rng.uniform(0.5, 8.0)
        faults.append(Fault(rng.uniform(began_s, ends_s), "hung_disk", hangs_s, rng.getrandbits(32)))
    return faults


class Faults:
    def __init__(self, world: World) -> None:
        self._world = world
        self._scheduler = world.scheduler
        self._network = world.network
        self._heals: dict[int, list[tuple[str, str]]] = {}
        self._cut_number = itertools.count()

    def begin(self, faults: Iterable[Fault]) -> None:
        now = self._scheduler.now
        for fault in faults:
            self._scheduler.after(fault.at - now, None, self._inject, fault)

    def _inject(self, fault: Fault) -> None:
        world = self._world
        if world.stopping:
            return
        world.counts[fault.kind.replace("_", " ")] += 1
        world.log("fault", fault.kind, f"{fault.lasts_s:.3f}")
        world.record_fault(fault.lasts_s)
        getattr(self, f"_{fault.kind}")(random.Random(fault.seed), fault.lasts_s)

    def heal(self) -> None:
        """Ends all faults at once."""
        for number in list(self._heals):
            self.heal_cut(number)
        for host in self._network.hosts.values():
            host.cure()
        self._network.speed_up()
        self._world.store.heal()
        for node in self._world.nodes.values():
            self._resume(node)

    # --- processes ------------------------------------------------------------------------------------------

    def _victim(self, rng: random.Random) -> Node:
        """Picks the leader half of the time, and a random node otherwise."""
        leader = self._world.leader
        nodes = list(self._world.nodes.values())
        return leader if leader is not None and rng.random() < 0.5 else rng.choice(nodes)

    def _kill(self, rng: random.Random, lasts_s: float) -> None:
        self._end(self._victim(rng), lasts_s, power_cut=False)

    def _kill_leader(self, rng: random.Random, lasts_s: float) -> None:
        if self._world.leader is not None:
            self._end(self._world.leader, lasts_s, power_cut=False)

    def _power_cut(self, rng: random.Random, lasts_s: float) -> None:
        self._end(self._victim(rng), lasts_s, power_cut=True)

    def _power_cut_all(self, rng: random.Random, lasts_s: float) -> None:
        for node in self._world.nodes.values():
            self._end(node, rng.uniform(0.0, lasts_s), power_cut=True)

    def _end(self, node: Node, lasts_s: float, *, power_cut: bool) -> None:
        if node.process is not None:
            self._world.log("power cut" if power_cut else "kill", node.name)
            self._world.record_disruption(node.name)
            node.end(power_cut=power_cut)
            self._world.start_later(node, lasts_s)

    def _stop(self, rng: random.Random, lasts_s: float) -> None:
        node = self._victim(rng)
        self._world.log("stop", node.name)
        node.stop()

    def _pause(self, rng: random.Random, lasts_s: float) -> None:
        self._pause_node(self._victim(rng), lasts_s)

    def _pause_node(self, node: Node, lasts_s: float) -> None:
        if node.process is not None and not node.process.paused:
            self._world.log("pause", node.name)
            node.process.pause()
            self._scheduler.after(lasts_s, None, self._resume, node)

    def _resume(self, node: Node) -> None:
        if node.process is not None and node.process.paused:
            self._world.log("resume", node.name)
            self._world.record_disruption(node.name)
            node.process.resume()

    # --- paths ----------------------------------------------------------------------------------------------

    def _cut(self, paths: list[tuple[str, str]], lasts_s: float) -> int:
        """Cuts the paths, and returns an ID that `heal_cut` accepts to end the cut early."""
        number = next(self._cut_number)
        self._world.log("cut", *(f"{source}>{target}" for source, target in paths))
        self._heals[number] = paths
        self._network.cut(paths)
        self._scheduler.after(lasts_s, None, self.heal_cut, number)
        return number

    def heal_cut(self, number: int) -> None:
        paths = self._heals.pop(number, None)
        if paths is not None:
            self._world.log("heal", *(f"{source}>{target}" for source, target in paths))
            self._network.heal(paths)
            for path in paths:
                if not self._world.nodes.keys() >= set(path):  # A client's delayed requests arrive now.
                    for name in self._world.nodes.keys() & set(path):
                        self._world.record_disruption(name, max(RETRANSMIT_S))

    def cut_link(self, one: str, other: str, lasts_s: float) -> None:
        self._cut([(one, other), (other, one)], lasts_s)

    def partition(self, names: Iterable[str], lasts_s: float) -> int:
        """Partitions these nodes from all others."""
        group = set(names)
        pairs = itertools.permutations(self._world.nodes, 2)
        return self._cut([pair for pair in pairs if (pair[0] in group) != (pair[1] in group)], lasts_s)

    def _isolate(self, rng: random.Random, lasts_s: float) -> None:
        self.partition([rng.choice(list(self._world.nodes))], lasts_s)

    def _isolate_leader(self, rng: random.Random, lasts_s: float) -> None:
        leader = self._world.leader
        if leader is not None:
            self.partition([leader.name], lasts_s)

    def _split(self, rng: random.Random, lasts_s: float) -> None:
        names = list(self._world.nodes)
        self.partition(rng.sample(names, rng.randint(1, len(names) // 2)), lasts_s)

    def _one_way(self, rng: random.Random, lasts_s: float) -> None:
        name = self._victim(rng).name
        others = [other for other in self._world.nodes if other != name]
        others = rng.sample(others, rng.randint(1, len(others)))
        inward = rng.random() < 0.5
        self._cut([(other, name) if inward else (name, other) for other in others], lasts_s)

    def _partition_client(self, rng: random.Random, lasts_s: float) -> None:
        if not self._world.clients:
            return
        name, client = self._victim(rng).name, rng.choice(list(self._world.clients))
        self._world.record_disruption(name)
        self._cut([(name, client), (client, name)][: rng.randint(1, 2)], lasts_s)

    def _reset(self, rng: random.Random, lasts_s: float) -> None:
        for end in self._network.remote_connections:
            if rng.random() < 0.3:
                self._network.reset(end)

    def _forget(self, rng: random.Random, lasts_s: float) -> None:
        """Drops connections silently, like a firewall that loses its connection table."""
        for end in self._network.remote_connections:
            if rng.random() < 0.3:
                self._world.forgotten.add((end.host.name, end.peer.host.name))
                self._network.forget(end)

    def _slow_link(self, rng: random.Random, lasts_s: float) -> None:
        paths = [pair for pair in itertools.permutations(self._world.nodes, 2) if rng.random() < 0.4]
        factor, bytes_per_second = rng.choice((10.0, 100.0)), rng.choice((1e4, 1e5, 1e6))
        self._network.slow_down(paths, factor, bytes_per_second)
        self._scheduler.after(lasts_s, None, self._network.speed_up, paths)

    # --- disks, clocks and the store ------------------------------------------------------------------------

    def _hung_disk(self, rng: random.Random, lasts_s: float) -> None:
        """The process goes on responding."""
        node = self._victim(rng)
        self._world.log("hang the disk of", node.name)
        node.host.hangs_until = self._scheduler.now + lasts_s

    def _slow_disk(self, rng: random.Random, lasts_s: float) -> None:
        host = self._victim(rng).host
        host.slowness = rng.choice((10.0, 100.0, 300.0))
        self._scheduler.after(lasts_s, None, setattr, host, "slowness", 1.0)

    def _sync_fails(self, rng: random.Random, lasts_s: float) -> None:
        node = self._victim(rng)
        if node.process is not None:
            node.expects_disk_failure = True
            for disk in node.host.disks.values():
                disk.fail_next_sync()

    def _store_outage(self, rng: random.Random, lasts_s: float) -> None:
        flag = rng.choice(("reachable", "responds"))
        setattr(self._world.store, flag, False)
        self._scheduler.after(lasts_s, None, setattr, self._world.store, flag, True)

    def _slow_store(self, rng: random.Random, lasts_s: float) -> None:
        slowness = rng.choice((10.0, 100.0))
        # A job that begins during the fault stays slow, for up to `slowness` times its longest usual time.
        until = self._scheduler.now + lasts_s + JOB_MS["raftkv-values"][1] * slowness / 1000
        self._world.store_slow_until = max(self._world.store_slow_until, until)
        for node in self._world.nodes.values():
            node.host.store_slowness = slowness
            self._scheduler.after(lasts_s, None, setattr, node.host, "store_slowness", 1.0)

    def _store_loses(self, rng: random.Random, lasts_s: float) -> None:
        """Some parts of values are missing or damaged, until they are copied back from a mirror."""
        store = self._world.store
        names = {name for name in store.intact.names("values.") if rng.random() < 0.5}
        affected = rng.choice((store.lost, store.damaged))
        affected |= names
        self._scheduler.after(lasts_s, None, affected.difference_update, names)

    def _clock_jump(self, rng: random.Random, lasts_s: float) -> None:
        node = self._victim(rng)
        node.host.clock.jump(lasts_s)
        self._world.history.clock_jumps_s += lasts_s
        if node.process is not None:
            node.process.schedule_turn()

    # --- scenarios
    # --------------------------------------------------------------------------------------------

    def _absence(self, rng: random.Random, lasts_s: float) -> None:
        """Pauses a follower with requests in its sockets. Their clients retry elsewhere and move on."""
        node = rng.choice([node for node in self._world.nodes.values() if not node.is_leader])
        self._pause_node(node, lasts_s)
        self._world.start_client("d", partial(ImpatientWriter, node=node.member.client_url))

    def _partition(self, rng: random.Random, lasts_s: float) -> None:
        """Partitions a node from its peers while its watchers can still reach it."""
        node = self._victim(rng)
        for _ in range(3):
            self._world.start_client("resident", partial(PinnedWatcher, node=node.member.client_url))
        self._scheduler.after(0.3, None, self.partition, [node.name], lasts_s)

    def _unheard(self, rng: random.Random, lasts_s: float) -> None:
        """Lets a follower's forwarded writes reach the leader, but drops the responses past all deadlines."""
        world = self._world
        follower = rng.choice([node for node in world.nodes.values() if node is not world.leader])
        election_s = world.shape.election_timeout_ms / 1000
        world.record_fault(2 * max(TIMEOUTS_S))
        world.start_client("crowd", partial(Burst, node=follower.member.client_url))
        inward = [(other, follower.name) for other in world.nodes if other != follower.name]
        self._scheduler.after(rng.uniform(0.0, election_s), None, self._cut, inward, 2 * max(TIMEOUTS_S))

    def _reconnect(self, rng: random.Random, lasts_s: float) -> None:
        """Briefly drops the responses to a follower's forwarded writes, then resets its connections."""
        world = self._world
        follower = rng.choice([node for node in world.nodes.values() if node is not world.leader])
        unheard_s = 0.7 * world.shape.election_timeout_ms / 1000
        world.record_fault(2 * unheard_s)
        world.start_client("crowd", partial(Burst, node=follower.member.client_url))
        self._cut([(other, follower.name) for other in world.nodes if other != follower.name], unheard_s)
        self._scheduler.after(unheard_s, None, self._reset_peers_of, follower)

    def _reset_peers_of(self, node: Node) -> None:
        for end in self._network.remote_connections:
            if end.host is node.host:
                self._network.reset(end)

    def _depose(self, rng: random.Random, lasts_s: float) -> None:
        """Partitions a leader with writes in flight, then kills its successor, so that the old leader may be
        re-elected while those writes still wait.
        """
        leader = self._world.leader
        if leader is None:
            return
        election_s = self._world.shape.election_timeout_ms / 1000
        partition_s = rng.uniform(1.0, 4.0) * election_s
        self._world.record_fault(partition_s + 2 * election_s)
        self._world.start_client("crowd", partial(Burst, node=leader.member.client_url))
        self.partition([leader.name], partition_s)
        self._scheduler.after(
            partition_s + rng.uniform(0.0, election_s), None, self._kill_successor, leader, rng
        )

    def _kill_successor(self, former: Node, rng: random.Random) -> None:
        leader = self._world.leader
        if leader is not None and leader is not former and not self._world.stopping:
            self._end(leader, rng.uniform(0.5, 2.0), power_cut=rng.random() < 0.5)
