"""An operation of a later protocol level is not logged until every member supports it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.api.pipeline import writes
from raftkv.kv.operations import Append
from raftkv.raft.protocol import PROTOCOL
from tests.contract.conftest import Node

NEXT_LEVEL = PROTOCOL + 1
APPENDS = {
    "by itself": ("/v1/kv/k?op=append", b"v"),
    "fenced": ("/v1/kv/k?op=append&lock=l&token=1", b"v"),
    "in a transaction": ("/v1/txn", b'{"failure": [{"append": {"key": "k", "value": "v"}}]}'),
    "in a batch": ("/v1/batch", b'{"op": "append", "key": "k", "value": "v"}'),
}


@pytest.fixture(autouse=True)
def append_is_new(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pretends that the next release introduces `append`."""
    monkeypatch.setattr(Append, "since", NEXT_LEVEL)
    monkeypatch.setitem(writes.RELEASE_OF_LEVEL, NEXT_LEVEL, "9.9.9")


@pytest.mark.parametrize("path", APPENDS)
async def test_a_new_operation_is_rejected_until_the_level_has_risen(node: Node, path: str) -> None:
    problem = (await node.http("POST", *APPENDS[path])).lines[0]
    assert (problem["code"], problem["cause"]) == ("not_ready", "upgrade_required")
    assert "needs raftkv 9.9.9 on every member" in problem["detail"]
    assert not node.consensus.proposed

    node.consensus.leadership = replace(node.consensus.leadership, level=NEXT_LEVEL)
    await node.http("POST", *APPENDS[path])
    assert [command.level for command in node.consensus.proposed] == [NEXT_LEVEL]


async def test_other_operations_work_meanwhile(node: Node) -> None:
    assert (await node.http("POST", "/v1/kv/n?op=incr")).json["value"] == 1
