"""Type assertions for replicated objects. Nothing here runs: `test_client_types.py` checks this file."""

from __future__ import annotations

from typing import assert_type

from raftkv.client import Client
from raftkv.objects import ReplCounter, ReplDict, Replica, SyncObjConsumer, hook, replicated


class Bank(SyncObjConsumer):
    def __init__(self) -> None:
        super().__init__()
        self.balance = 0

    @replicated
    def credit(self, amount: int) -> int:
        self.balance += amount
        return self.balance

    @replicated(ver=1)
    def double(self) -> int:
        balance: int = self.credit(self.balance)
        return balance


@hook("welcome")
def welcome(name: str) -> int:
    return len(name)


async def program(client: Client) -> None:
    bank, visits, names = Bank(), ReplCounter(), ReplDict()
    async with Replica(client, "app", {"bank": bank, "visits": visits, "names": names}, hooks="declared"):
        await bank.credit(1)
        await bank.credit(1, timeout=5)
        await bank.double()
        await visits.inc()
        await names.set("a", visits.get())
        bank.credit(1, sync=True)
        assert_type(welcome("Ada"), int)
        bank.credit("one")  # type: ignore[call-overload]
