"""The clients of `store_world.py`, which check each response against the committed log.

All of them work on a few keys, and no two writes have the same value. A response is right if the key had that
value at some moment between the request and the response, which makes the history linearizable.
"""

from __future__ import annotations

import hashlib
import re
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from tests.campaigns.plain_http import NoResponse, NotSent
from tests.model.history import Revision, Violation
from tests.model.protocol import Attempt
from tests.model.workload import Role
from tests.sim.program.values import VALUE_BYTES_MAX

if TYPE_CHECKING:
    from tests.sim.program.store_world import StoreNode, StoreWorld

SMALL_KEYS = [f"small/{number}" for number in range(12)]
LARGE_KEYS = [f"large/{number}" for number in range(4)]
KEYS = (*SMALL_KEYS, *LARGE_KEYS)


def value_of(key: str, number: int) -> bytes:
    """Each value names its key, so a reader can tell whether it got the right bytes, and all of them."""
    size = VALUE_BYTES_MAX + 100 + number % 20_000 if key in LARGE_KEYS else 250 + number % 100
    return (f"{key} {number};".encode() * size)[:size]


@dataclass(frozen=True, slots=True)
class Since:
    """The committed log from the moment at which it had `length` revisions."""

    log: list[Revision]
    length: int

    def values(self, key: str) -> list[bytes | None]:
        """Returns the key's value at that moment, and all later ones. None stands for a missing key."""
        earlier = (each.changes[key] for each in reversed(self.log[: self.length]) if key in each.changes)
        later = (each.changes[key] for each in self.log[self.length :] if key in each.changes)
        return [None if item is None else item.value.encode() for item in (next(earlier, None), *later)]


class User(Role):
    cluster: StoreWorld

    def now(self) -> Since:
        return Since(self.cluster.history.log, len(self.cluster.history.log))

    async def send(self, method: str, path: str, body: bytes = b"", node: StoreNode | None = None) -> Any:
        """Returns None without a response."""
        url = self.rng.choice(self.cluster.endpoints) if node is None else node.member.client_url
        headers = {"Content-Type": "application/json"} if body.startswith(b"{") else {}
        timeout_s = 2.0 if path.startswith("/v1/kv/") else 0.0
        if len(body) > VALUE_BYTES_MAX:
            self.cluster.uploads[hashlib.sha256(body).digest()] = body
        with suppress(NotSent, NoResponse):
            return await self.rest.http(Attempt(url, timeout_s, 4.0), method, path, headers, body)
        return None

    async def write(self, key: str, node: StoreNode | None = None) -> bool:
        since, value = self.now(), value_of(key, next(self.workload.numbers))
        response = await self.send("PUT", f"/v1/kv/{key}", value, node)
        if response is None or response.status not in (200, 201):
            return False
        self._check("write", key, value, since)
        return True

    async def delete(self, key: str) -> bool:
        since = self.now()
        response = await self.send("DELETE", f"/v1/kv/{key}")
        if response is None or response.status not in (200, 204, 404):
            return False
        self._check("delete", key, None, since)
        return True

    async def read(self, key: str) -> bool:
        """Returns whether the key was read, or does not exist."""
        since = self.now()
        response = await self.send("GET", f"/v1/kv/{key}")
        if response is None or response.status not in (200, 404):
            return False
        if response.status == 200:  # This holds even for nodes that were started from older disks.
            named = re.match(rb"%b (\d+);" % key.encode(), response.body)
            if named is None or response.body != value_of(key, int(named[1])):
                raise Violation("wrong value", f"{key} is {response.body[:40]!r}")
        self._check("read", key, response.body if response.status == 200 else None, since)
        return True

    def _check(self, operation: str, key: str, value: bytes | None, since: Since) -> None:
        world = self.cluster
        if world.is_rolled_back or since.log is not world.history.log:  # The cluster was replaced meanwhile.
            return
        if value not in since.values(key):
            raise Violation(operation, f"{key} was never {value and value[:40]!r} during this {operation}")
        world.checked_operations += 1
        world.counts[f"checked {operation}"] += 1


class Customer(User):
    async def work(self) -> None:
        while True:
            await self.pause(0.12)
            if self.cluster.pauses_customer:
                continue
            is_large = self.rng.random() < 0.35 and not self.cluster.pauses_uploads
            key = self.rng.choice(LARGE_KEYS if is_large else SMALL_KEYS)
            (operation,) = self.rng.choices((self.write, self.read, self.delete), (55, 42, 3))
            await operation(key)
