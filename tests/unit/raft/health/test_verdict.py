"""The verdict on a cluster names each problem once, and blames the right member or link."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftkv.raft.health.records import Alarm, MemberRecord
from raftkv.raft.health.verdict import ClusterHealth, find_problems, judge
from tests.unit.raft.health.bench import Cluster
from tests.unit.raft.health.sample_records import BEHIND, STALLED, records

UNKNOWN = {"unreached": None}
GONE = {"responds": False} | UNKNOWN
MISSES_N3 = {"unreached": ("n3",)}
LEADERLESS = {"not_ready": "no leader is known", "alarms": (Alarm("no_leader", "none"),)}


def verdict(**fields: dict[str, Any]) -> ClusterHealth:
    members = [replace(each, **{"unreached": ()} | fields.get(each.name, {})) for each in records()]
    return verdict_on(members)


def verdict_on(members: list[MemberRecord]) -> ClusterHealth:
    problems = find_problems(members, {each.name: f"{each.name}:1" for each in members})
    return judge(members, problems, leader="n1", term=3)


@pytest.mark.parametrize("fields", [{}, UNKNOWN, {"data_bytes_max": 1}], ids=["equal", "older", "smaller"])
def test_members_without_a_problem_are_healthy(fields: dict[str, Any]) -> None:
    health = verdict(n3=fields)
    assert (health.state, health.problems) == ("healthy", ())
    assert health.summary == "3 of 3 voters respond, n1 leads in term 3, tolerates 1 failure"


@pytest.mark.parametrize(
    ("fields", "problem", "tolerated"),
    [
        ({"n1": MISSES_N3, "n2": MISSES_N3, "n3": GONE}, "n3 does not respond", 0),
        ({"n1": MISSES_N3, "n3": GONE}, "n1 can't reach n3 at its raft address n3:1", 0),
        ({"n2": MISSES_N3}, "n2 can't reach n3 at its raft address n3:1", 0),
        ({"n3": BEHIND}, "n3 has been behind its leader for 20 s", 0),
        ({"n3": STALLED}, "n3 stores no entries: the disk is full", 0),
        ({"n3": LEADERLESS}, "n3 is not ready: no leader is known", 1),
        ({"n1": {"alarms": (Alarm("archive_failing", "denied"),)}}, "n1 raises archive_failing: denied", 1),
        (
            {"n1": {"settings": {"--auth": "on"}}, "n2": {"settings": {"--auth": ""}}},
            "the members have different --auth: it is off on n2. Set it on all",
            1,
        ),
    ],
)
def test_each_problem_degrades_the_cluster(fields: dict[str, Any], problem: str, tolerated: int) -> None:
    health = verdict(**fields)
    assert (health.state, health.problems, health.failures_tolerated) == ("degraded", (problem,), tolerated)


@pytest.mark.parametrize(
    ("fields", "summary"),
    [
        ({"n1": LEADERLESS, "n2": LEADERLESS, "n3": UNKNOWN}, "no leader is known"),
        ({"n2": STALLED, "n3": GONE}, "NO QUORUM: no entries are stored by n2, n3; 2 of 3 needed"),
    ],
)
def test_a_cluster_that_cannot_read_or_write_is_down(fields: dict[str, Any], summary: str) -> None:
    health = verdict(**fields)
    assert (health.state, health.summary, health.failures_tolerated) == ("down", summary, 0)


@pytest.mark.parametrize("with_leader", [True, False])
def test_every_member_blames_a_cut_link_on_its_two_ends(with_leader: bool) -> None:
    class Split(Cluster):
        ends: frozenset[str] = frozenset()

        def reaches(self, sender: str, receiver: str) -> bool:
            return {sender, receiver} != self.ends

    cluster = Split()
    one, other = cluster.leader if with_leader else cluster.second, cluster.third
    cluster.ends = frozenset((one.name, other.name))
    one.engine.peer_disconnected(other.name)
    other.engine.peer_disconnected(one.name)
    cluster.wait(5)
    for node in cluster.nodes.values():
        health = verdict_on(node.engine.health.records_for(node.engine.membership))
        assert (health.state, health.failures_tolerated) == ("degraded", 0)
        assert {frozenset(line.split()[0:4:3]) for line in health.problems} == {cluster.ends}
