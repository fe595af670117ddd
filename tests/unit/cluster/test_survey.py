"""Which nodes a survey reports."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from cluster.diagnosis.survey import Node, survey
from raftkv.client import DEFAULT_ENDPOINTS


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
