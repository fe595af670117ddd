"""A snapshot for the backup store survives a change of leader."""

import pytest

from raftkv.client import Unavailable
from raftkv.client.administration import OPERATION_ATTEMPTS_MAX
from tests.unit.client.virtual import N1, N2, Nodes, in_virtual_time, ok, refusal


def cluster(poll_of_n2, leaders: list[str]) -> Nodes:
    """Each request for a snapshot starts an operation on the next of `leaders`, and removes that one."""

    def respond(attempt):
        if attempt.method == "POST":
            return ok({"location": f"{leaders.pop(0)}/v1/operations/snapshot-1"}, state="running")
        return poll_of_n2 if attempt.node == N2 else ok(state="done", result={"id": "taken"})

    nodes = Nodes()
    nodes.respond = respond
    return nodes


@pytest.mark.parametrize(
    "poll",
    [
        ok(state="failed", code="store_fenced"),
        ok(state="failed", code="draining"),
        refusal(404, "no_such_operation"),
        None,
    ],
    ids=["steps down", "stops", "has restarted", "is silent"],
)
@in_virtual_time
async def test_the_next_leader_takes_the_snapshot(poll) -> None:
    assert await cluster(poll, [N2, N1]).client.create_snapshot() == {"id": "taken"}


@pytest.mark.parametrize(
    ("code", "attempts"), [("store_unavailable", 1), ("store_fenced", OPERATION_ATTEMPTS_MAX)]
)
@in_virtual_time
async def test_a_lasting_failure_is_reported(code: str, attempts: int) -> None:
    leaders = [N2] * attempts
    with pytest.raises(Unavailable, match="the cause"):
        await cluster(ok(state="failed", code=code, detail="the cause"), leaders).client.create_snapshot()
    assert not leaders
