"""Readiness says where new connections should go. Only some of its causes send connected clients away."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftkv.api.pipeline.telemetry.samples import NOT_READY_REASONS, _readiness_problem
from raftkv.kv.command import encode
from raftkv.kv.operations import Put
from raftkv.node.raft_node import RaftNode
from raftkv.raft.health.assessment import Condition
from raftkv.raft.journal_syncs import SYNC_S_MAX
from raftkv.raft.status import Divergence
from tests.unit.node.bench import Bench, bench
from tests.unit.raft.bench import leader_with_lagging_follower
from tests.unit.raft.health.bench import UNFIT, afflict

__all__ = ["bench"]

Cause = Callable[[Bench], RaftNode]


def afflicted(condition: Condition, *, leads: bool = False) -> Cause:
    def cause(bench: Bench) -> RaftNode:
        for member in bench.nodes.values():
            afflict(member, condition)
        bench.wait(0.5)
        return bench.node_of(bench.elect() if leads else bench.follower_of(bench.elect()))

    return cause


def rejecting_writes(bench: Bench) -> RaftNode:
    node = bench.node_of(bench.second)
    node.drain()
    return node


def unformed(bench: Bench) -> RaftNode:
    bench.node.engine = None
    bench.node._links.cluster = ""
    bench.node._links.not_formed.return_value = "it waits for n2 and n3"
    return bench.node


def partitioned(*, leads: bool) -> Cause:
    def cause(bench: Bench) -> RaftNode:
        member = bench.leader if leads else bench.second
        bench.cut = {member.name}
        bench.wait(3)
        return bench.node_of(member)

    return cause


def hung_disk(bench: Bench) -> RaftNode:
    bench.second.held_lanes = {"journal"}
    bench.leader.put(b"a")
    bench.wait(SYNC_S_MAX + 0.5)
    return bench.node_of(bench.second)


def full_disk(bench: Bench) -> RaftNode:
    disk = bench.second.journal_disk
    disk.capacity_bytes = disk.used_bytes
    bench.leader.engine.propose([encode(Put(b"a", b"v" * disk.used_bytes))], lambda _: None)
    bench.wait(0.5)
    return bench.node_of(bench.second)


def fetching_snapshot(*, fits: bool) -> Cause:
    def cause(bench: Bench) -> RaftNode:
        trio, _, lagging = leader_with_lagging_follower()
        if fits:
            lagging.held_lanes = {"snapshot"}
        else:
            lagging.disk.capacity_bytes = lagging.disk.used_bytes
        trio.reconnect()
        trio.wait(1)
        return bench.node_of(lagging)

    return cause


def contradicted(bench: Bench) -> RaftNode:
    node = bench.node_of(bench.second)
    node.engine.agreement.contradict(Divergence(1_000, "aa", "bb", bench.leader.name))
    afflict(bench.second, Condition(divergence="at index 1000", is_contradicted=True))
    bench.wait(0.5)
    return node


EXPIRED = Condition(expired_api_certificates=["api.pem"])


def expired_and_partitioned(*, alone: bool) -> Cause:
    def cause(bench: Bench) -> RaftNode:
        for member in [bench.second] if alone else bench.nodes.values():
            afflict(member, EXPIRED)
        bench.wait(0.5)
        return partitioned(leads=False)(bench)

    return cause


# The cause, the reason in the `not_ready` metric, and whether the node sheds its clients.
TABLE: dict[str, tuple[Cause, str | None, bool]] = {
    "draining": (afflicted(Condition(stopping=True)), "stopping", False),
    "rejecting writes": (rejecting_writes, "stopping", False),
    "expired follower": (afflicted(EXPIRED), "certificate", False),
    "expired leader": (afflicted(EXPIRED, leads=True), "certificate", False),
    "no token yet": (afflicted(Condition()), "first_token", False),
    "fetching a snapshot": (fetching_snapshot(fits=True), "catching_up", False),
    "unformed": (unformed, "other_members", True),
    "partitioned follower": (partitioned(leads=False), "leader", True),
    "partitioned leader": (partitioned(leads=True), "leader", True),
    "partitioned, and it alone has expired": (expired_and_partitioned(alone=True), "certificate", True),
    "partitioned, and all have expired": (expired_and_partitioned(alone=False), "certificate", False),
    "contradicted": (contradicted, "state_diverged", True),
    "hung disk": (hung_disk, "disk", True),
    "full disk": (full_disk, "disk", True),
    "no space for a snapshot": (fetching_snapshot(fits=False), "disk", True),
    **{f"ready despite {name}": (afflicted(condition), None, False) for name, condition in UNFIT.items()},
}


@pytest.fixture(autouse=True)
def small_journal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Bench, "segment_bytes", 4096)


@pytest.mark.parametrize(("cause", "reason", "sheds"), TABLE.values(), ids=TABLE)
def test_a_node_sheds_clients_only_if_it_is_cut_off_or_stalled(bench: Bench, cause, reason, sheds) -> None:
    node = cause(bench)
    assert _readiness_problem(node.status(), lacks_token=reason == "first_token") == reason
    assert node.can_serve != sheds


def test_the_table_has_every_reason() -> None:
    obsolete = {"leader_url"}
    assert {reason for _, reason, _ in TABLE.values() if reason} == set(NOT_READY_REASONS) - obsolete
