"""Test tokens with a cheap hash, inserted directly into the state machine."""

from __future__ import annotations

import time
from dataclasses import dataclass

from raftkv.access.secret import RANDOM_SECRET_COST, Cost, hashed, new_token, split
from raftkv.kv.operations import CreateToken, RevokeToken
from raftkv.kv.operations.tokens import TokenCreated, TokenRevoked
from raftkv.kv.tokens import Grant, Token
from tests.contract.conftest import Node

Grants = tuple[tuple[str, bytes], ...]
CHOSEN_SECRET_COST = (4, 1, 1)  # As cheap, but it takes the path of a secret that somebody could guess.


@dataclass(frozen=True)
class SampleToken:
    """A token and its stored record."""

    text: str
    record: Token

    @property
    def headers(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self.text}"}


def make_token(
    *grants: tuple[str, bytes],
    rate: int = 0,
    expires_ms: int = 0,
    name: str = "t",
    cost: Cost = RANDOM_SECRET_COST,
) -> SampleToken:
    token_id, text = new_token()
    parts = split(text)
    assert parts is not None
    salt = token_id.encode()
    record = Token(
        token_id,
        name,
        tuple(Grant(role, prefix) for role, prefix in grants),
        salt,
        hashed(parts[1], salt, cost),
        cost,
        int(time.time() * 1000),
        expires_ms,
        rate,
    )
    return SampleToken(text, record)


def install_token(token: SampleToken, *nodes: Node) -> SampleToken:
    for node in nodes:
        machine = node.consensus.machine
        result = machine.apply(machine.applied_index + 1, 0, CreateToken(token.record)).result
        assert isinstance(result, TokenCreated)
    return token


def revoke(token: SampleToken, *nodes: Node) -> None:
    for node in nodes:
        machine = node.consensus.machine
        result = machine.apply(machine.applied_index + 1, 0, RevokeToken(token.record.id)).result
        assert isinstance(result, TokenRevoked)
