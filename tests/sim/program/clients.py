"""Clients for specific faults and scenarios. The random clients are in `tests.model.workload`."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, Any, TypeVar

from raftkv.client import Client, ClientError, NotFound
from tests.campaigns.plain_http import NoResponse
from tests.model.client import TIMEOUTS_S
from tests.model.history import Call, Violation
from tests.model.store import Fenced, Get, Grant, Increment, Lock, Put, Range, Revoke, Unlock
from tests.model.workload import COUNTERS, KEYS, LOCKS, Session, Watcher, Workload, Writer, succeeded

if TYPE_CHECKING:
    from tests.sim.program.world import World

T = TypeVar("T")

BURST_WRITES = 8
FLEET = 24
BATCH_GROUPS = 25
BATCH_SECONDS_MAX = 3.0
GRANTS = [("read", "k/"), ("write", "k/")]


class AtNode(Writer):
    """Sends its requests to one node."""

    def __init__(self, workload: Workload, name: str, rng: random.Random, *, node: str) -> None:
        super().__init__(workload, name, rng)
        self.node = node
        self.abandon_probability = 0.0


class Burst(AtNode):
    """Sends a burst of writes with long timeouts, spread over two election timeouts."""

    async def work(self) -> None:
        election_s = self.cluster.shape.election_timeout_ms / 1000
        async with asyncio.TaskGroup() as tasks:
            for _ in range(BURST_WRITES):
                put = Put(KEYS[0], self.value())
                tasks.create_task(self.call(put, node=self.node, timeout_s=self.rng.choice(TIMEOUTS_S[1:])))
                await asyncio.sleep(self.rng.uniform(0.0, 2 * election_s / BURST_WRITES))


class BatchReader(Writer):
    """Keeps a batch open, and sends it gets without waiting for their responses. So some arrive together,
    some during the read barrier of earlier ones, and some after the node has fallen behind."""

    async def work(self) -> None:
        while not self.cluster.stopping:
            with contextlib.suppress(NoResponse, TimeoutError):
                async with asyncio.timeout(BATCH_SECONDS_MAX):
                    await self._batch(self.rng.choice(self.cluster.endpoints))
            await self.pause(0.05)

    async def _batch(self, node: str) -> None:
        pending: deque[Call] = deque()

        async def groups() -> AsyncIterator[list[str]]:
            for _ in range(BATCH_GROUPS):
                keys = self.rng.sample(KEYS, self.rng.choice((1, 4, 8)))
                for key in keys:
                    pending.append(self.history.begin(self.name, Get(Range.key(key))))
                    pending[-1].attempts.append("batch")
                    pending[-1].unresolved += 1
                self.cluster.log(self.name, "sends gets of", keys, "to", node)
                yield keys
                await self.pause(self.rng.choice((0.002, 0.08)))

        async with contextlib.aclosing(self.rest.gets(node, groups())) as outcomes:
            async for outcome in outcomes:
                if pending:
                    self.record(pending.popleft(), outcome)


class ImpatientWriter(AtNode):
    """Abandons its request to the node early, and retries the write elsewhere."""

    async def work(self) -> None:
        for number in range(4):
            key = f"{self.name} {number}"
            self.abandon_probability = 1.0
            call = await self.call(Put(KEYS[0], self.value()), idempotency_key=key, node=self.node)
            self.abandon_probability = 0.0
            while call.response is None and not self.cluster.stopping:
                await asyncio.sleep(0.1)
                await self.attempt(call, key)


class PinnedWatcher(Watcher):
    """Keeps watching at one node for as long as the faults last."""

    def __init__(self, workload: Workload, name: str, rng: random.Random, *, node: str) -> None:
        super().__init__(workload, name, rng)
        self.node, self.stay_s = node, 60.0


class Fleet(Session):
    """Renews many leases on one gRPC stream, as a process with many registrations does."""

    async def work(self) -> None:
        self.protocols, self.abandon_probability = [self.grpc], 0.0
        node = self.rng.choice(self.cluster.endpoints)
        await self.retry_until_response(Get(Range.key(KEYS[0])), node)
        async with asyncio.TaskGroup() as tasks:
            for _ in range(FLEET):
                tasks.create_task(self._hold(next(self.workload.numbers), node))

    async def _hold(self, lease: int, node: str) -> None:
        if succeeded(await self.call(Grant(lease, 1), node=node)):
            async with self.renewing(lease, 0.15, node):
                await asyncio.sleep(1.6)


class Waiter(Session):
    """Takes one lock repeatedly through etcd's API, on a lease that outlasts an election."""

    async def work(self) -> None:
        self.protocols, self.abandon_probability = [self.rng.choice((self.grpc, self.gateway))], 0.0
        while not self.cluster.stopping:
            lease = next(self.workload.numbers)
            if succeeded(await self.call(Grant(lease, 3), attempts=5)):
                async with self.renewing(lease, 0.5):
                    while not self.cluster.stopping and await self._use_lock(Lock(LOCKS[0], lease)):
                        pass
            await self.retry_until_response(Revoke(lease))


class LeasedWriter(Writer):
    """Writes a key on a lease, and never renews it."""

    async def work(self) -> None:
        lease = next(self.workload.numbers)
        if succeeded(await self.call(Grant(lease, 2), attempts=10)):
            await self.call(Put(f"session/{lease:x}", self.value(), lease), attempts=10)


class FormerHolder(Writer):
    """After a restore, writes with the tokens of locks that were released in the old cluster."""

    def __init__(self, workload: Workload, name: str, rng: random.Random, *, calls: list[Call]) -> None:
        super().__init__(workload, name, rng)
        self._released = [
            call.operation for call in calls if isinstance(call.operation, Unlock) and succeeded(call)
        ]
        self.abandon_probability = 0.0

    async def work(self) -> None:
        restored = self.history.log[-1].number if self.history.log else 0
        for unlock in [call for call in self._released if call.token <= restored][-4:]:
            response = await self.retry_until_response(
                Fenced(Put("guarded/old", self.value()), unlock.name, unlock.token)
            )
            if "rejected" not in response.result:
                raise Violation("restore", f"the lock is held again after {unlock}")


class Holder(Writer):
    """Repeatedly takes a lock and holds it briefly."""

    async def work(self) -> None:
        self.abandon_probability = 0.0
        while not self.cluster.stopping:
            lock = Lock("lock-c", next(self.workload.numbers), 2)
            if succeeded(call := await self.call(lock)):
                await self.pause(0.1)
                await self.call(Unlock(lock.name, lock.lease, call.response.result["token"]), attempts=3)
            else:
                await self.pause(0.1)


class ScopedClient(Writer):
    """Uses a token for the keys under k/, and also tries other keys, before and after its revocation."""

    async def work(self) -> None:
        world, rng = self.cluster, self.rng
        async with world.client(timeout_s=1.0) as administrator:
            token = await _until_done(world, lambda: administrator.create_token("guest", GRANTS))
            if token is None:
                return
            self.rest.token = self.grpc.token = self.gateway.token = token["token"]
            self._revoking = self._revoked = False
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._try_everything())
                await asyncio.sleep(rng.uniform(0.5, 3.0) * world.pace)
                self._revoking = True  # An attempt without a response may count.
                self._revoked = bool(await _until_done(world, lambda: _revoke(administrator, token["id"])))

    async def _try_everything(self) -> None:
        while not self.cluster.stopping:
            await self.pause(0.1)
            key = self.rng.choice((self.rng.choice(KEYS), COUNTERS[0]))
            write = Put(key, self.value()) if key in KEYS else Increment(key, 1)
            permitted = key in KEYS and not self._revoked
            call = await self.call(self.rng.choice((write, Get(Range.key(key)))))
            denied = any(failure.code in ("forbidden", "unauthenticated") for _, failure in call.failures)
            if (call.response and not permitted) or (denied and permitted and not self._revoking):
                raise Violation("authorization", f"{'may' if permitted else 'may not'}: {call}")


async def _until_done(world: World, request: Callable[[], Awaitable[T]]) -> T | None:
    while not world.stopping:
        try:
            return await request()
        except ClientError as error:
            world.log("gets", repr(error)[:200])
            await asyncio.sleep(0.05)
    return None


async def _revoke(administrator: Client, name: Any) -> bool:
    with contextlib.suppress(NotFound):  # An earlier attempt did it.
        await administrator.revoke_token(name)
    return True
