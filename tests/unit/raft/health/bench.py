"""Three engines with an elected leader, and the conditions that make one of them unhealthy."""

from __future__ import annotations

from raftkv.raft.core.election_timer import Timing
from raftkv.raft.health.assessment import Condition
from tests.support.hooks import set_hooks
from tests.unit.raft.bench import Node, Trio

NO_ROOM = Condition(shortages=["the disk is full"])
NO_STORE = Condition(store_silent_s=5.0)
FAILING = Condition(failing_jobs=[("move_values", "OSError: no")])
UNFIT = {
    "no_room": NO_ROOM,
    "store_unreachable": NO_STORE,
    "mirror_unreachable": Condition(mirror_silent_s=5.0),
    "store_mismatch": Condition(agreed_store="/backups"),
    "job_failing": FAILING,
    "certificate_expired": Condition(expired_peer_certificates=["peer.pem"]),
    "state_diverged": Condition(divergence="at index 7"),
}


class Cluster(Trio):
    def __init__(self, timing: Timing | None = None) -> None:
        super().__init__(timing=timing)
        self.leader = self.elect()
        self.second, self.third = (node for node in self.nodes.values() if node is not self.leader)
        self.wait(0.5)
        self._term = self.leader.engine.core.term

    @property
    def elections(self) -> int:
        return max(node.engine.core.term for node in self.nodes.values()) - self._term

    def write_with_slow_disks(self, nodes: list[Node], *, sync_s: float, syncs: int) -> None:
        for _ in range(syncs):
            for node in nodes:
                node.held_lanes = {"journal"}
            self.elect().put(b"a")
            self.wait(sync_s)
            for node in nodes:
                node.held_lanes = set()
                node.work()


def afflict(node: Node, condition: Condition) -> None:
    set_hooks(node.engine, condition=lambda: condition)
