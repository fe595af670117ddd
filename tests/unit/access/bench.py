"""A guard on a virtual clock."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftkv.access import hasher
from raftkv.access.guard import Guard
from raftkv.access.hasher import Hasher
from raftkv.kv.machine import Machine
from raftkv.kv.operations import (
    Command,
    CreateToken,
)
from raftkv.kv.tokens import Token
from tests.contract.tokens import CHOSEN_SECRET_COST, SampleToken, make_token


class Harness:
    """A state machine and a guard with a virtual clock. `refresh` simulates catching up with the leader."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.now = 1000.0
        self.verified = 0
        self.refreshed = 0
        self.on_refresh: Callable[[], None] = lambda: None
        self.hasher = Hasher()
        self.guard = Guard(lambda: self.machine.tokens, self.hasher, self.refresh, clock=lambda: self.now)

    async def refresh(self) -> None:
        self.refreshed += 1
        self.on_refresh()

    def run(self, command: Command) -> None:
        self.machine.apply(self.machine.applied_index + 1, 0, command)

    def add_token(self, *grants: tuple[str, bytes], **options: int) -> SampleToken:
        token = make_token(*grants, **options, cost=CHOSEN_SECRET_COST)
        self.run(CreateToken(token.record))
        return token


@pytest.fixture
async def harness(monkeypatch: pytest.MonkeyPatch) -> Harness:
    harness = Harness()
    original = hasher.is_secret_of

    def counted(secret: bytes, token: Token) -> bool:
        harness.verified += 1
        return original(secret, token)

    monkeypatch.setattr(hasher, "is_secret_of", counted)
    return harness
