"""Who may use a node, for each value of `--auth`."""

from __future__ import annotations

import pytest

from raftkv.config.limits import Limits
from raftkv.levels import WITH_LASTING_TOKENS
from raftkv.net.tls.credentials import Security
from tests.contract.conftest import start_node
from tests.contract.tokens import install_token, make_token

BODY = b'{"name": "ci", "grants": [{"role": "read", "prefix": "a/"}]}'


async def status_of_open_node(auth: str | None, *, is_revoked: bool) -> int:
    node = await start_node(Limits(), security=Security(auth=auth))
    try:
        assert (await node.http("PUT", "/v1/kv/a", b"1")).status == 201
        install_token(make_token(("read", b"")), node)
        tokens = node.consensus.machine.tokens
        for token in list(tokens) if is_revoked else ():
            tokens.revoke(token, WITH_LASTING_TOKENS)
        return (await node.http("GET", "/v1/kv/a")).status
    finally:
        await node.close()


@pytest.mark.parametrize("is_revoked", [False, True])
async def test_a_cluster_that_has_had_a_token_is_open_only_by_name(is_revoked: bool) -> None:
    assert await status_of_open_node(None, is_revoked=is_revoked) == 401
    assert await status_of_open_node("off", is_revoked=is_revoked) == 200


async def test_the_first_token_needs_a_choice_because_it_would_lock_clients_out() -> None:
    node = await start_node(Limits())
    try:
        refused = await node.http("POST", "/v1/tokens", BODY)
        assert (refused.status, "--auth off" in refused.json["detail"]) == (403, True)
        assert (await node.http("GET", "/v1/tokens")).json["tokens"] == []
        admin = install_token(make_token(("admin", b"")), node).headers
        assert (await node.http("POST", "/v1/tokens", BODY, admin)).status == 201
        assert (await node.http("GET", "/v1/status", headers=admin)).json["security"]["auth"] == "tokens"
    finally:
        await node.close()
