"""Tests for the fault schedule, the choice of victims, and whether a majority survives."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

import pytest

from cluster.local.nodes import NO_RESPONSE, Reply
from tests.campaigns.nemesis import (
    BETWEEN_SECONDS,
    PROCESS_FAULTS,
    WEIGHTS,
    Campaign,
    Fault,
    Kind,
    has_quorum,
    links_of,
    quorum_intervals,
    schedule,
    victim,
)
from tests.campaigns.network import both_ways
from tests.support.local_cluster import LocalCluster

THREE = ("n1", "n2", "n3")
FIVE = ("n1", "n2", "n3", "n4", "n5")


def fault(kind: Kind, roll: float = 0.0) -> Fault:
    return Fault(kind, 0, 1, "any", roll)


def test_the_seed_determines_the_schedule() -> None:
    assert schedule(7, 300) == schedule(7, 300)
    assert schedule(7, 300) != schedule(8, 300)


def test_a_schedule_covers_its_duration_with_overlapping_faults_of_every_kind() -> None:
    faults = schedule(7, 600)
    assert {scheduled.kind for scheduled in faults} == set(WEIGHTS)
    starts = [scheduled.at_s for scheduled in faults]
    assert starts == sorted(starts)
    assert 600 - BETWEEN_SECONDS[1] <= starts[-1] < 600
    overlaps = [first for first, second in pairwise(faults) if first.at_s + first.lasting_s > second.at_s]
    assert len(overlaps) > len(faults) / 4


def test_only_requested_fault_kinds_are_scheduled() -> None:
    assert {scheduled.kind for scheduled in schedule(7, 600, PROCESS_FAULTS)} == set(PROCESS_FAULTS)


def test_the_target_role_selects_the_victim() -> None:
    leader = Fault("kill", 0, 1, "leader", 0.99)
    assert victim(leader, THREE, "n2") == "n2"
    assert victim(leader, THREE, None) == "n3"
    follower = Fault("kill", 0, 1, "follower", 0.5)
    assert victim(follower, THREE, "n1") == "n3"
    assert {victim(Fault("kill", 0, 1, "follower", roll / 10), FIVE, "n1") for roll in range(10)} == set(
        FIVE[1:]
    )


def test_one_way_partitions_leave_the_reverse_direction_open() -> None:
    assert links_of(fault("deaf"), THREE, "n1") == {("n2", "n1"), ("n3", "n1")}
    assert links_of(fault("mute"), THREE, "n1") == {("n1", "n2"), ("n1", "n3")}
    assert links_of(fault("isolate"), THREE, "n1") == both_ways(["n1"], ["n2", "n3"])
    assert links_of(fault("link", 0.9), THREE, "n1") == both_ways(["n1"], ["n3"])


def test_packet_loss_affects_all_links() -> None:
    assert links_of(fault("lossy"), THREE, "n1") == both_ways(["n1"], ["n2", "n3"]) | both_ways(
        ["n2"], ["n3"]
    )


@pytest.mark.parametrize("names", [THREE, FIVE])
@pytest.mark.parametrize("hit", ["n1", "n3"])
def test_a_split_leaves_a_majority_without_the_victim(names: tuple[str, ...], hit: str) -> None:
    cut = links_of(fault("split"), names, hit)
    assert has_quorum(names, names, cut)
    side = [name for name in names if (hit, name) not in cut]
    assert hit in side
    assert not has_quorum(names, side, cut)


def test_a_majority_must_be_running_and_connected_in_both_directions() -> None:
    assert has_quorum(THREE, ["n1", "n3"], set())
    assert not has_quorum(THREE, ["n1"], set())
    assert not has_quorum(THREE, ["n1", "n3"], {("n1", "n3")})
    assert has_quorum(THREE, THREE, both_ways(["n1"], ["n3"]))
    ring_broken = both_ways(["n1"], ["n3"]) | both_ways(["n1"], ["n2"]) | {("n2", "n3")}
    assert not has_quorum(THREE, THREE, ring_broken)
    assert not has_quorum(FIVE, ["n1", "n2"], set())


def test_intervals_with_a_working_majority() -> None:
    changes = [(0.0, True), (2.0, True), (3.0, False), (4.0, False), (6.0, True)]
    assert quorum_intervals(changes, 9.0) == [(0.0, 3.0), (6.0, 9.0)]
    assert quorum_intervals([(0.0, False)], 9.0) == []


@pytest.mark.parametrize("paused", [False, True])
async def test_a_spawned_node_counts_toward_a_majority_once_it_responds(
    paused: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    statuses = iter([NO_RESPONSE, 200])
    with LocalCluster(tmp_path) as cluster:
        monkeypatch.setattr(cluster, "start", lambda _: None)
        monkeypatch.setattr(cluster, "log_path", lambda _: tmp_path)
        monkeypatch.setattr(cluster, "get", lambda *_: Reply(next(statuses), b""))
        campaign = Campaign(cluster, None, seed=0)
        campaign._set("n1", "down")
        campaign._start("n2")
        if paused:
            campaign._set("n2", "paused")
            campaign._set("n2", "running")
        for is_available in (False, True):
            await campaign._probe_start("n2")
            assert campaign._availability[-1][1] == is_available
    assert len(campaign.report.starts_s) == (0 if paused else 1)
