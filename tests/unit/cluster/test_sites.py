"""What the tools say about zones, splits, second clusters, and clusters that are said to be lost."""

import asyncio
import json
from dataclasses import asdict, replace
from itertools import count
from types import SimpleNamespace

import pytest

from cluster.diagnosis import old_members, survey
from cluster.diagnosis.cluster_checks import leader_checks, link_check, node_checks, zone_checks
from cluster.diagnosis.health import assess_health, best_informed, document
from cluster.diagnosis.readings import Readings
from raftkv.client import Client
from raftkv.config.kinds import value_for
from raftkv.config.settings import SETTING_BY_NAME
from raftkv.errors import ConfigError
from raftkv.model import Member
from raftkv.node.copies import Original
from raftkv.raft.health.records import MemberRecord
from raftkv.raft.health.verdict import find_problems
from tests.unit.cluster.commands import running as cli
from tests.unit.cluster.statuses import node, peers
from tests.unit.fake_node import FakeNode, Reply, problem


def reply(document):
    return Reply(body=json.dumps(document).encode())


def knowing(records, **status):
    return [node(1, leads=True, members=list(map(asdict, records)), **status)]


@pytest.mark.parametrize(
    ("zones", "expected"),
    [
        ("---", []),
        ("abc", ["ok the voters outside of any one zone are a majority"]),
        ("aabbc", ["ok the voters outside of any one zone are a majority"]),
        ("aabCD", ["warn the loss of a would lose the quorum"]),
        ("aabb", ["warn the loss of a or b would lose the quorum"]),
        ("aaaB", ["ok the voters are in a; if it is lost, recover from n4"]),
        ("aaaA", ["warn the loss of a would lose the quorum"]),
        ("ab-", ["warn the zone of n3 is unknown"]),
    ],
)
def test_doctor_warns_if_the_quorum_needs_one_zone(zones, expected):
    """Capitals are the zones of learners."""
    records = [
        MemberRecord(f"n{n}", not z.isupper(), zone=z.strip("-").lower()) for n, z in enumerate(zones, 1)
    ]
    assert [f"{each.state} {each.detail}".split(".")[0] for each in zone_checks(knowing(records))] == expected


@pytest.mark.parametrize(
    ("priority", "is_distant", "words"),
    [(0, False, ""), (50, True, "high latency to"), (50, False, ""), (100, True, "")],
)
def test_doctor_says_why_the_leader_is_misplaced(priority, is_distant, words):
    nodes = knowing([MemberRecord("n1", leader_priority=priority, is_distant=is_distant)])
    assert [words in each.detail for each in leader_checks(nodes)] == [True] * bool(words)


def placed(zones):
    """n1 leads. Capitals are the zones of learners, and z is 140 ms from the other zones."""
    records = [
        MemberRecord(f"n{n}", z.islower(), zone=z.lower(), unreached=()) for n, z in enumerate(zones, 1)
    ]
    listed = peers(*[True] * len(zones))
    for peer, record in zip(listed, records, strict=True):
        peer["role"] = "follower" if record.is_voter else "learner"
    room = {"quota_bytes": 0, "disk_free_bytes": 0}
    status = {"members": list(map(asdict, records)), "peers": listed, "version": "1", "room": room}
    for number, own in enumerate(records, 1):
        trips = {
            each.name: 0.14 * ((own.zone == "z") != (each.zone == "z")) for each in records if each != own
        }
        text = "".join(f'raftkv_peer_round_trip_seconds{{peer="{name}"}} {s}\n' for name, s in trips.items())
        yield replace(node(number, leads=number == 1, **status), readings=Readings(text, 0))


@pytest.mark.parametrize(
    ("zones", "delayed"),
    [
        pytest.param("abc", [], id="three zones"),
        pytest.param("aabbc", [], id="five voters"),
        pytest.param("abcAB", [], id="read replicas"),
        pytest.param("aaaB", [], id="nearby standby"),
        pytest.param("aaaZ", ["n4"], id="remote standby"),
        pytest.param("abz", ["n3"], id="remote third voter"),
        pytest.param("zabZ", ["n1", "n2", "n3"], id="remote leader"),
    ],
)
def test_doctor_warns_only_about_nodes_whose_own_requests_are_delayed(zones, delayed):
    warnings = [check.name for check in node_checks(list(placed(zones)), {}) if check.state != "ok"]
    assert warnings == [f"{name}: round trip" for name in delayed]


def test_doctor_does_not_count_on_a_standby_that_is_down():
    (check,) = zone_checks(
        knowing([MemberRecord("n1", zone="a"), MemberRecord("n2", False, False, zone="b")])
    )
    assert (check.state, check.detail.endswith("n2 does not respond")) == ("warn", True)


@pytest.mark.parametrize(
    ("endpoints", "reachable", "n3_runs", "expected"),
    [
        (["forward"], ["forward"], True, ("healthy", 3)),
        (["forward"], ["forward"], False, ("degraded", 2)),
        (["forward"], ["forward", "h1"], True, ("degraded", 1)),
        (["forward", "h2"], ["forward"], True, ("degraded", 2)),
        (["h1"], ["h1"], True, ("degraded", 1)),
    ],
)
async def test_only_from_outside_is_an_unreachable_member_judged_by_its_record(
    monkeypatch, endpoints, reachable, n3_runs, expected
):
    first = next(placed("abc"))
    first.status["members"][2]["responds"] = n3_runs

    async def query_node(client, asked, **options):
        responds = asked.url in [f"http://{host}:8400" for host in reachable]
        return replace(first, url=asked.url) if responds else replace(asked, error="no such host")

    monkeypatch.setattr(survey, "query_node", query_node)
    nodes = await survey.survey(Client([f"http://{host}:8400" for host in endpoints]))
    health = document(assess_health(nodes), nodes)
    assert (health["state"], health["ready"]) == expected


def test_a_split_is_one_problem_unless_a_member_bridges_it():
    def problems(**unreached):
        records = [MemberRecord(name, unreached=tuple(others)) for name, others in unreached.items()]
        return tuple(map(str, find_problems(records, {})))

    assert problems(a="bd", b="ace", c="bd", d="ace", e="bd") == (
        "the members are split into 2 groups that can't reach each other: (b, d) and (a, c, e)",
    )
    assert "split" not in str(problems(a="bd", b="ac", c="bd", d="ac", e=""))


@pytest.mark.parametrize(("stranger_at", "endpoints"), [(4, (4, 1, 2, 3)), (2, (1,))])
async def test_a_namesake_of_another_cluster_is_reported_and_not_believed(
    monkeypatch, stranger_at, endpoints
):
    stranger = replace(node(2, leads=True, cluster_id="d", term=99), url=f"http://h{stranger_at}:8400")
    by_url = {each.url: each for each in (node(1, leads=True), node(2), node(3), stranger)}

    async def query_node(client, asked, **options):
        return by_url[asked.url]

    monkeypatch.setattr(survey, "query_node", query_node)
    nodes = await survey.survey(Client([f"http://h{number}:8400" for number in endpoints]))
    health = assess_health(nodes)
    assert (health.state, health.term, best_informed(nodes).name) == ("degraded", 3, "n1")
    assert f"n2 at {stranger.url} belongs to another cluster, d" in health.problems
    assert [each.url for each in nodes if link_check(each).state == "fail"] == [stranger.url]


@pytest.mark.parametrize(("found", "serving"), [("a" * 32, ["n1"]), ("b" * 32, [])])
async def test_only_the_old_cluster_proves_that_it_serves_even_after_an_election(monkeypatch, found, serving):
    monkeypatch.setattr(old_members, "RETRY_SECONDS", 0)
    alive = reply({"checks": [{"name": "cluster", "detail": found}]})
    async with FakeNode(alive, problem(503, "no_leader"), Reply()) as fake:
        answers = await old_members.ask_old_members(Original("a" * 32, (Member("n1", "", fake.url),)))
    assert answers.serving == serving


@pytest.mark.parametrize(
    ("last", "answer"),
    [
        (Reply(headers={"Raftkv-Leader": "http://h2"}), "serving"),
        (Reply(), "leaderless"),
        (Reply(500), "unclear"),
    ],
)
async def test_a_member_that_is_not_ready_in_time_is_not_taken_for_lost(monkeypatch, last, answer):
    monkeypatch.setattr(old_members, "time", SimpleNamespace(monotonic=count(step=100).__next__))
    async with FakeNode(reply("a" * 32), last) as fake:
        answers = await old_members.ask_old_members(Original("a" * 32, (Member("n1", "", fake.url),)))
    assert [kind for kind, names in asdict(answers).items() if names] == [answer]


@pytest.mark.parametrize(
    ("unclear", "leaderless", "refuses"),
    [("ab", "", True), ("a", "b", True), ("a", "", False), ("aL", "", False), ("", "ab", False)],
)
def test_only_a_running_majority_that_does_not_say_holds_up_a_recovery(unclear, leaderless, refuses):
    """L is a learner."""
    answers = old_members.Answers(unclear=dict.fromkeys(unclear, ""), leaderless=list(leaderless))
    assert answers.may_hide_leader(("a", "b", "c")) == refuses


async def test_a_proxy_whose_node_is_gone_does_not_hold_up_a_recovery():
    forwarded = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    async with forwarded, FakeNode(Reply(502)) as proxy:
        member = Member("n1", f"127.0.0.1:{forwarded.sockets[0].getsockname()[1]}", proxy.url)
        answers = await old_members.ask_old_members(Original("a" * 32, (member,)))
    assert list(answers.failures) == ["n1"]


@pytest.mark.parametrize("flags", [(), ("--keep-role",)])
@pytest.mark.parametrize("promoting", [False, True])
def test_replacing_a_learner_keeps_its_role(promoting, flags):
    learner = {
        "name": "n2",
        "peer": "h2:1",
        "client_url": "http://h2",
        "role": "learner",
        "promoting": promoting,
    }
    quorum = {"voters": ["n1"], "learners": ["n2"], "quorum": 1, "reachable": 1, "tolerance": 0}
    change = reply({"before": quorum, "after": quorum, "dry_run": False})
    with cli.node(reply({"members": [learner]}), change, change) as fake:
        result = cli.run_against(fake, "member", "replace", "n2", "--yes", *flags)
    assert json.loads(fake.requests[-1].body)["auto_promote"] == promoting
    assert ("stays a learner" in result.stderr) != promoting


def test_a_node_picks_its_own_priority_from_a_list():
    parse = SETTING_BY_NAME["leader_priority"].parse
    assert [value_for("n1", parse(text), 50) for text in (0, "n2=9", "7, n1=0", "n2=9,7")] == [0, 50, 0, 7]
    for text in ("101", "-1", "n1=", "=5", "1,2", "n1=1,n1=2", "n 1=1"):
        with pytest.raises(ConfigError, match="--leader-priority must be"):
            parse(text)
