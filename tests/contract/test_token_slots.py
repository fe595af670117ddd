"""A token that nobody can use any more is in nobody's way."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from raftkv.api.pipeline.token_slots import TOKENS_RESERVED
from raftkv.config.limits import Limits
from raftkv.kv.tokens import TOKENS_MAX
from raftkv.net.tls.credentials import Security
from tests.contract.conftest import Node, start_node
from tests.contract.permissions import create
from tests.contract.tokens import install_token, make_token


@pytest.fixture
async def guarded() -> AsyncIterator[Node]:
    node = await start_node(Limits(), security=Security(auth="tokens"))
    yield node
    await node.close()


@pytest.mark.parametrize(
    "ending", [{"expires_ms": 1}, {"created_by": "f" * 16 + "+"}], ids=["expired", "orphan"]
)
@pytest.mark.parametrize("count", [10, TOKENS_MAX - TOKENS_RESERVED, TOKENS_MAX])
async def test_tokens_that_have_ended_hold_no_slot(guarded: Node, count: int, ending: dict[str, Any]) -> None:
    shop = install_token(make_token(("admin", b"shop/")), guarded)
    tokens, job = guarded.consensus.machine.tokens, make_token(("write", b"ci/")).record
    tokens.set(msgspec.structs.replace(job, expires_ms=1 << 42))
    for number in range(tokens.count, count):
        tokens.set(msgspec.structs.replace(job, id=f"{number:016x}", **ending))
    assert (await create(guarded, shop, [{"role": "read", "prefix": "shop/"}])).status == 201
    assert tokens.get(job.id) is not None
    assert (tokens.count > count) == (count == 10), "they stay in the list while there is room"


async def test_an_identity_gets_a_new_token_once_its_old_one_has_expired(guarded: Node) -> None:
    admin, tokens = install_token(make_token(("admin", b"")), guarded), guarded.consensus.machine.tokens
    reads, identity = [{"role": "read", "prefix": ""}], {"issuer": "certificate", "subject": "web"}
    first = (await create(guarded, admin, reads, identity=identity, expires_in_seconds=3600)).json
    assert (await create(guarded, admin, reads, identity=identity)).status == 409
    tokens.set(msgspec.structs.replace(tokens.get(first["id"]), expires_ms=1))
    assert (await create(guarded, admin, reads, identity=identity)).status == 201


@pytest.mark.parametrize(("count", "status"), [(750, 201), (873, 201), (874, 409)])
async def test_one_teams_valid_tokens_leave_slots_for_others(guarded: Node, count: int, status: int) -> None:
    ci, shop = (install_token(make_token(("admin", prefix)), guarded) for prefix in (b"ci/", b"shop/"))
    tokens, job = guarded.consensus.machine.tokens, make_token(("write", b"ci/")).record
    for number in range(tokens.count, count):
        tokens.set(msgspec.structs.replace(job, id=f"{number:016x}"))
    assert (await create(guarded, ci, [{"role": "read", "prefix": "ci/"}])).status == 409
    assert (await create(guarded, shop, [{"role": "read", "prefix": "shop/"}])).status == status
