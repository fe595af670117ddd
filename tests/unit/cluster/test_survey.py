"""Which nodes a survey reports."""

import json
from dataclasses import replace
from functools import partial
from itertools import count, cycle
from unittest.mock import Mock

import pytest

from cluster.commands.diagnosis.usage import _client_loads
from cluster.diagnosis.activity import node_sample
from cluster.diagnosis.survey import Node, survey
from raftkv.client import DEFAULT_ENDPOINTS, Client, Unavailable
from tests.unit.cluster.statuses import node
from tests.unit.fake_node import FakeNode, Reply, Request, refused_port


@pytest.mark.parametrize(
    ("endpoints", "members", "names"),
    [
        pytest.param(DEFAULT_ENDPOINTS, 1, ["n1"], id="one node"),
        pytest.param(DEFAULT_ENDPOINTS, 2, ["n1", "n2"], id="a member is down"),
        pytest.param(DEFAULT_ENDPOINTS, 0, ["", "", ""], id="no cluster"),
        pytest.param(DEFAULT_ENDPOINTS[:2], 1, ["n1", ""], id="chosen endpoints"),
    ],
)
async def test_only_default_endpoints_of_no_member_are_left_out(
    endpoints: tuple[str, ...], members: int, names: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    peers = [{"name": f"n{at + 1}", "client_url": endpoints[at]} for at in range(1, members)]

    async def query(client: object, node: Node, **_: object) -> Node:
        if members and node.url == endpoints[0]:
            return replace(node, name="n1", status={"cluster_id": "c", "peers": peers})
        return replace(node, error="connection refused")

    monkeypatch.setattr("cluster.diagnosis.survey.query_node", query)
    assert [node.name for node in await survey(Mock(endpoints=endpoints))] == names


@pytest.mark.parametrize("is_reachable", [False, True])
async def test_behind_a_load_balancer_a_node_has_its_own_rates_or_none(is_reachable: bool) -> None:
    def respond(number: int, request: Request) -> Reply:
        peers = [{"name": "n1", "client_url": own.url if is_reachable else refused_port(), "lag": 0}]
        body = json.dumps({**node(number).status, "peers": peers, "time": 0, "version": "0.0.0"})
        if request.target == "/metrics":
            body = f"raftkv_process_cpu_seconds_total {1000 * number + next(scrapes)}\n"
        return Reply(body=body.encode(), headers={"Raftkv-Served-By": f"n{number}"}, is_from_node=False)

    turns, scrapes = cycle((1, 2)), count()
    async with (
        FakeNode(partial(respond, 1)) as own,
        FakeNode(lambda request: respond(next(turns), request)) as balancer,
        Client(balancer.url, patient=False) as client,
    ):
        earlier = await survey(client, timeout_s=100, metrics=True)
        (each,) = await survey(client, timeout_s=100, metrics=True, earlier=earlier)
        if not is_reachable:
            assert await _client_loads(client, interval_s=0, is_required=False) == []
            with pytest.raises(Unavailable):
                await _client_loads(client, interval_s=0, is_required=True)
    row = node_sample(each, lag=0)
    assert (each.name, each.responded, row.error.startswith("no metrics")) == ("n1", True, not is_reachable)
    if is_reachable:
        cpu = "raftkv_process_cpu_seconds_total"
        assert (each.earlier.sum(cpu), each.readings.sum(cpu), row.cpu_cores > 0) == (1001, 1003, True)
