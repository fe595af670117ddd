"""What the agent reports about a running node."""

from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from cluster.kubernetes import agent
from cluster.kubernetes.workload import Call


@pytest.mark.parametrize("has_diverged", [False, True])
def test_a_node_that_has_lost_its_quorum_still_reports_a_divergence(
    tmp_path, monkeypatch, has_diverged
) -> None:
    monkeypatch.setenv("RAFTKV_DATA_DIR", str(tmp_path / "node"))
    answers = Mock(serving=[], unclear={}, positions={"kv-0": Mock(revision=9, log_end=(2, 12))})
    monkeypatch.setattr(agent, "ask_old_members", AsyncMock(return_value=answers))
    client = MagicMock()
    client.__enter__().status.return_value = {
        "role": "follower",
        "keys": 3,
        "archive": {"diverged": has_diverged},
        "room": {"refusing": []},
    }
    monkeypatch.setattr(agent.Agent, "_client", lambda _: client)
    call = Call("examine", "kv-0", ("kv-0=127.0.0.1:3,http://127.0.0.1:4",))

    volume = agent.Agent(call)._ask(Mock(cluster="a" * 32, predecessors=()))

    assert (volume.state, volume.verdict.has_diverged) == ("leaderless", has_diverged)
