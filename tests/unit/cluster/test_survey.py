"""Which nodes a survey reports."""

import json
from collections import Counter
from dataclasses import replace
from itertools import count
from unittest.mock import Mock

import pytest

from cluster.diagnosis.readings import Delta
from cluster.diagnosis.survey import Node, survey
from raftkv.client import DEFAULT_ENDPOINTS, Client
from tests.unit.cluster.statuses import node
from tests.unit.fake_node import FakeNode, Reply, Request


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


@pytest.mark.parametrize("members", [1, 2, 3])
@pytest.mark.parametrize("balances_connections", [False, True])
async def test_rates_behind_a_load_balancer_come_from_one_node(members, balances_connections) -> None:
    turns, scrapes = count(), Counter()

    def respond(request: Request) -> Reply:
        number = 1 + (request.connection if balances_connections else next(turns)) % members
        body = json.dumps({**node(number).status, "peers": [], "time": 0, "version": "0.0.0"})
        headers = {"Raftkv-Served-By": f"n{number}", "Connection": request.headers.get("connection", "")}
        if request.target == "/metrics":
            scrapes[number] += 1
            body = f"raftkv_process_cpu_seconds_total {1000 * number + scrapes[number]}\n"
            headers["Connection"] = "close"  # as after an idle timeout
        return Reply(body=body.encode(), headers=headers, is_from_node=False)

    async with FakeNode(respond) as balancer, Client(balancer.url) as client:
        (first,) = nodes = await survey(client, timeout_s=100, metrics=True)
        for _ in range(4):
            (each,) = nodes = await survey(client, timeout_s=100, metrics=True, earlier=nodes)
            assert each.name == first.name
            assert Delta(each.earlier, each.readings).increase("raftkv_process_cpu_seconds_total") == 1
            assert each.readings.sum("raftkv_process_cpu_seconds_total") // 1000 == int(each.name[1:])
