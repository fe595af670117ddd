"""The keys of a replica in memory, with the few methods of `Client` that it uses. Random programs run
much faster on it than on a node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from raftkv.client import Append, Change, Client, Compare, Item, Put, TransactionResult, Value
from raftkv.client.encoding import bytes_of
from raftkv.client.watching import Update


class MemoryStore(Client):
    def __init__(self) -> None:
        super().__init__("http://127.0.0.1:1", timeout_s=100)
        self._values: dict[str, Value] = {}
        self._history: list[Update] = []
        self._changed = asyncio.Event()

    async def limits(self) -> dict:
        """They are so low that a checkpoint has several chunks."""
        limits = {"value_bytes_max": 2048, "body_bytes_max": 4096, "transaction_operations_max": 128}
        return {"limits": [{"name": name, "value": value} for name, value in limits.items()]}

    async def get(self, key: str, default: object = None) -> object:
        await asyncio.sleep(0)
        return self._values.get(key, default)

    async def put(self, key: str, value: bytes, content_type: str) -> None:
        await self.txn([], [Put(key, value)])

    async def delete_prefix(self, prefix: str) -> None:
        self._values.clear()
        self._history.clear()

    async def txn(self, compare: list[Compare], success: list) -> TransactionResult:
        await asyncio.sleep(0)
        if not all(map(self._holds, compare)):
            return TransactionResult(False, len(self._history), ())
        revision, changes = len(self._history) + 1, []
        for operation in success:
            if isinstance(operation, dict):
                keys = operation["delete"]
                for key in [key for key in self._values if keys["start"] <= key < keys["end"]]:
                    del self._values[key]
                    changes.append(Change(revision, "delete", key, None))
            else:
                before = self._values.get(operation.key) if isinstance(operation, Append) else None
                value = (before.value if before else b"") + bytes_of(operation.value)
                self._values[operation.key] = Value(value, "", revision)
                changes.append(self._change(operation.key))
        self._history.append(Update(revision, changes))
        self._changed.set()
        self._changed = asyncio.Event()
        return TransactionResult(True, revision, ({"more": False},))

    async def follow(self, _: object, prefix: str, after: int | None) -> AsyncIterator[Update]:
        if after is None:
            after = len(self._history)
            yield Update(after, list(map(self._change, sorted(self._values))), is_listing=True)
        while True:
            while after == len(self._history):
                await self._changed.wait()
            yield self._history[after]
            after += 1

    def _holds(self, compare: Compare) -> bool:
        stored = self._values.get(compare.key)
        if compare.target == "exists":
            return (stored is not None) == compare.value
        return stored is not None and stored.value == bytes_of(compare.value)

    def _change(self, key: str) -> Change:
        stored = self._values[key]
        return Change(stored.revision, "put", key, Item(key, stored.value, "", 1, stored.revision, 1))
