"""A lost lock is logged once, and both the warning and LockLost name the cause."""

import asyncio

import pytest

from raftkv.client import LockLost, coordination
from tests.unit.client.virtual import Nodes, in_virtual_time, ok, refusal

GONE = refusal(404, "lease_not_found")


def losses(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.message for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.parametrize(
    ("response", "cause"),
    [(GONE, "revoked"), (refusal(401, "unauthenticated"), "unauthenticated"), (None, "no response")],
)
@in_virtual_time
async def test_a_failed_renewal_is_the_cause(response, cause: str, caplog) -> None:
    with pytest.raises(LockLost, match=cause):
        async with Nodes(ok(token=1), response).client.lock("jobs"):
            await asyncio.sleep(60)
    assert [cause in message for message in losses(caplog)] == [True]


@in_virtual_time
async def test_a_pause_is_the_cause_if_no_renewal_has_failed(caplog) -> None:
    with pytest.MonkeyPatch.context() as patch, pytest.raises(LockLost, match="paused"):
        async with Nodes(ok(token=1)).client.lock("jobs"):
            patch.setattr(coordination, "now_s", lambda: 60)
    assert ["paused" in message for message in losses(caplog)] == [True]


@pytest.mark.parametrize(("response", "count"), [(GONE, 1), (ok(deleted=1), 0)])
@in_virtual_time
async def test_a_loss_that_only_the_release_reveals_is_logged(response, count: int, caplog) -> None:
    async with Nodes(ok(token=1), response).client.lock("jobs"):
        pass
    assert len(losses(caplog)) == count
