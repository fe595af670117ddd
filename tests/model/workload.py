"""The random clients. All of them run until the cluster is `stopping`, and then the auditor ends the run.

The checker verifies what they record. Only properties that a history can't show are checked here:

- Liveness: once the faults are over, every node serves reads, every lease that nobody renews ends, every lock
  is granted, and every watch catches up.
- Conservation: once the clients have left, no node holds anything for them.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from random import Random

from tests.campaigns.plain_http import NoResponse, NotSent
from tests.model.client import Client
from tests.model.history import Call, Failure, Message, Response, Violation, Watch
from tests.model.protocol import Attempt, Cluster, Protocol
from tests.model.store import (
    EVERYTHING,
    Append,
    Compact,
    Compare,
    Delete,
    Enqueue,
    Fenced,
    Get,
    Grant,
    Increment,
    KeepAlive,
    ListChanges,
    Lock,
    Operation,
    Put,
    Range,
    Replace,
    Revoke,
    Step,
    Transaction,
    Unlock,
    claim_key,
)

# There are few keys, so that clients contend for them.
KEYS = [f"k/{group}{number}" for group in "abc" for number in range(6)]
RANGES = [Range.prefix("k/"), Range.prefix("k/a"), Range.prefix("k/c"), Range("k/a3", "k/c2")]
BULK_KEYS = [f"bulk/{number}" for number in range(12)]  # More than a small history holds.
COUNTERS = ["n/0", "n/1"]
LOCKS = ["lock-a", "lock-a/b"]  # The names nest.
MARKER = "lock-a/last-run"  # It has a lease, but is no claim.
LAST_KEYS = ["k/a4", "k/c0"]  # Every watch covers one of these.

OUTCOMES_KEPT = 1024  # For a client that numbers its idempotency keys.
REPEAT_S_MAX = 30.0  # Well below the two minutes for which outcomes are kept.
CATCH_UP_S = 3.0  # For a watch, once there are no faults.
CLEAN_UP_S = 5.0  # For a node to remove a claim or free its resources, once there are no faults.
POLL_S = 0.05
RACE_S = 0.006  # About as long as a write takes.
# These gauges must return to zero when the clients have left.
RESOURCE_GAUGES = (
    "watches",
    "leases",
    "exports",
    "writes_in_flight",
    "write_bytes_in_flight",
    "reads_in_flight",
)


@dataclass(slots=True)
class Workload:
    """What the clients of one run share."""

    cluster: Cluster
    numbers: itertools.count[int] = field(default_factory=lambda: itertools.count(1))
    writers: int = 0
    last_revision: int = 0  # Known once the auditor has made the last write.
    last_written: float = 0.0
    compacts_up_to: Callable[[], int] = lambda: 1 << 62


class Role(Client):
    def __init__(self, workload: Workload, name: str, rng: Random) -> None:
        super().__init__(workload.cluster, name, rng)
        self.workload = workload

    async def run(self) -> None:
        try:
            await self.work()
        finally:
            self.close()

    async def work(self) -> None:
        raise NotImplementedError

    async def pause(self, mean_s: float) -> None:
        await asyncio.sleep(self.rng.expovariate(1 / mean_s) * self.cluster.pace)

    def value(self) -> str:
        """Returns a value that nobody else writes."""
        return f"{next(self.workload.numbers)};" + "." * self.rng.choices((0, 300, 3000), (16, 2, 1))[0]

    async def retry_until_response(self, operation: Operation, node: str = "") -> Response:
        """Retries until there is a response. Each retry is a new operation in the history."""
        while (response := (await self.call(operation, node=node)).response) is None:
            await self.pause(POLL_S)
        return response


class Writer(Role):
    """A role that the auditor waits for."""

    async def run(self) -> None:
        self.workload.writers += 1
        try:
            await super().run()
        finally:
            self.workload.writers -= 1


class KeyClient(Writer):
    """Reads and writes keys, ranges and the history."""

    def __init__(self, workload: Workload, name: str, rng: Random) -> None:
        super().__init__(workload, name, rng)
        self._keyed = rng.choice((0.0, 0.5, 1.0) if self.rest in self.protocols else (0.0, 0.3))
        self._recent: deque[tuple[Call, str]] = deque(maxlen=10)  # Writes and their idempotency keys.
        self._last_finished: tuple[Call, str] | None = None  # The latest of them that got its response.
        self._sequence = 0
        # Only the first makes its numbers a sequence.
        self._key_names = (f"{rng.getrandbits(64):016x}/", f"{name}/", f"{name} ")
        self._mod_revisions: dict[str, int] = {}

    async def work(self) -> None:
        think_s = self.rng.choice((0.02, 0.05, 0.15))
        actions = {
            self._write: 8,
            self._read: self.rng.choice((3, 10)),
            self._race: 3,
            self._repeat: 1,
            self._compact: 0.1,
        }
        if self.rest in self.protocols:
            actions[self._batch] = 0.7
        while not self.cluster.stopping:
            await self.pause(think_s)
            await self.rng.choices(list(actions), list(actions.values()))[0]()

    async def _write(self) -> None:
        operation = self._pick(self._writes)
        key = None if _only_reads(operation) else self.idempotency_key()
        call = await self.call(operation, attempts=self.rng.choice((1, 2, 5)), idempotency_key=key)
        if key is None:
            return
        self._recent.append((call, key))
        if call.response is not None:
            self._last_finished = call, key
        elif self._last_finished and any(failure.code == "overloaded" for _, failure in call.failures):
            await self._send_again(*self._last_finished)  # No room for new keys must not affect a known one.

    async def _repeat(self) -> None:
        """Sends an earlier write again, sometimes after running so far ahead that its outcome is gone."""
        if not self._recent:
            return
        if self.rng.random() < 0.2:
            self._sequence += OUTCOMES_KEPT
            for name in self._key_names[:2]:
                await self.call(Put(KEYS[0], self.value()), idempotency_key=f"{name}{self._sequence}")
        await self._send_again(*self.rng.choice(self._recent))

    async def _send_again(self, call: Call, key: str) -> None:
        if self.history.now() - call.invoked < REPEAT_S_MAX:
            await self.attempt(call, key)

    async def _read(self) -> None:
        response = (await self.call(self._pick(self._reads))).response
        for item in response.result.get("items", ()) if response else ():
            if not isinstance(item, dict):
                self._mod_revisions[item.key] = item.mod_revision

    async def _race(self) -> None:
        """Lists the keys at about the moment when a write to them is applied."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.call(Put(self.rng.choice(KEYS), self.value())))
            await asyncio.sleep(self.rng.uniform(0.0, RACE_S))
            await self.call(Get(RANGES[0]))

    async def _batch(self) -> None:
        kinds = self.rng.choices((Put, Append), k=self.rng.choice((2, 5, 20)))
        await self.batch(
            [kind(self.rng.choice(KEYS), self.value()) for kind in kinds], self.idempotency_key()
        )

    async def _compact(self) -> None:
        await self.call(Compact(min(self._past(), self.workload.compacts_up_to())))

    def idempotency_key(self) -> str | None:
        if self.rng.random() >= self._keyed:
            return None
        self._sequence += 1
        return f"{self.rng.choice(self._key_names)}{self._sequence}"

    def _pick(self, choose: Callable[[], Operation]) -> Operation:
        while True:
            operation = choose()
            if any(protocol.supports(operation) for protocol in self.protocols):
                return operation

    def _writes(self) -> Operation:
        rng, key, previous = self.rng, self.rng.choice(KEYS), self.rng.random() < 0.3
        choices: dict[Callable[[], Operation], float] = {
            lambda: Put(key, self.value(), previous=previous): 6,
            lambda: Replace(Put(key, self.value()), self._mod_revisions.get(key, 0)): 1,
            lambda: Append(key, self.value()): 2,
            lambda: Increment(rng.choice(COUNTERS), next(self.workload.numbers)): 2,
            lambda: Delete(Range.key(key), previous=previous): 1,
            lambda: Delete(rng.choice(RANGES), rng.choice((0, 0, 2)), previous): 0.8,
            lambda: self._transaction(rng.sample(KEYS, len(KEYS))): 4,
            lambda: Transaction(success=tuple(Put(name, self.value()) for name in rng.sample(KEYS, 14))): 1,
            lambda: Transaction(success=tuple(Put(key, "") for key in BULK_KEYS)): 0.5,
            lambda: Delete(Range.prefix("bulk/")): 0.5,
            lambda: Delete(Range.prefix("q/jobs/")): 0.3,
        }
        return rng.choices(list(choices), list(choices.values()))[0]()

    def _transaction(self, keys: list[str], *, nested: bool = False) -> Transaction:
        """Takes the keys that it writes out of `keys`, because etcd's API rejects two writes to one key."""
        rng = self.rng

        def compare() -> Compare:
            key = rng.choice(KEYS)
            return rng.choice(
                (
                    Compare(Range.key(key), "mod_revision", "==", self._mod_revisions.get(key, 0)),
                    Compare(Range.key(key), "version", rng.choice(("<", ">")), 2),
                    Compare(Range.key(key), "value", ">", "3"),
                    Compare(Range.key(rng.choice((*COUNTERS, key))), "value", rng.choice(("<", ">")), 950),
                    Compare(rng.choice(RANGES), "create_revision", "<", self._past()),
                )
            )

        def step() -> Step:
            roll = rng.random()
            if roll < 0.1 and not nested:
                return self._transaction(keys, nested=True)
            if roll < 0.4:
                return self._get()
            if roll < 0.55 and self.rest in self.protocols:
                return Append(keys.pop(), self.value())
            if 0.8 < roll <= 0.9 and self.rest in self.protocols:
                # The increment fetches the counter. Only a simulated node offloads so short a value.
                return Transaction(success=(Increment("q/last", 0), Enqueue("q", self.value())))
            if roll > 0.9:
                return Delete(Range.key(keys.pop()), previous=rng.random() < 0.5)
            return Put(keys.pop(), self.value(), previous=rng.random() < 0.3)

        compares = tuple(compare() for _ in range(rng.randint(0, 2)))
        if not nested and rng.random() < 0.15:
            return Transaction(compares, (Delete(rng.choice(RANGES)), Put("emptied", self.value())))
        return Transaction(
            compares, tuple(step() for _ in range(rng.randint(1, 2 if nested else 3))), (step(),)
        )

    def _reads(self) -> Operation:
        rng = self.rng
        if rng.random() < 0.05:
            return ListChanges(rng.choice(KEYS), rng.choice((1, 5)))
        if rng.random() < 0.1:
            return Transaction(success=(self._get(), self._get()))
        return replace(
            self._get(), **rng.choices(({}, {"stale": True}, {"revision": self._past()}), (8, 1, 2))[0]
        )

    def _get(self) -> Get:
        rng = self.rng
        if rng.random() < 0.5:
            return Get(Range.key(rng.choice(KEYS + COUNTERS)))
        read = Get(rng.choice(RANGES), rng.choice((0, 0, 2, 10)))
        if rng.random() < 0.2:
            order = rng.choice(("key", "create_revision", "mod_revision"))
            return replace(read, order=order, descending=rng.random() < 0.5)  # type: ignore[arg-type]
        return read

    def _past(self) -> int:
        return max(2 if self.revision > 1 else 1, self.revision - self.rng.choice((0, 1, 3, 10, 30)))


class Session(Writer):
    """Holds one lease after another, with keys and locks on it. It revokes some, and abandons the others."""

    async def work(self) -> None:
        self.abandon_probability = 0.0
        while not self.cluster.stopping:
            await self.pause(0.1)
            lease, ttl_s = next(self.workload.numbers), int(self.rng.choice((1, 2)) * self.cluster.pace)
            if self.protocols == [self.rest] and self.rng.random() < 0.7:
                await self._use_lock(Lock(self.rng.choice(LOCKS), lease, ttl_s))
            elif succeeded(await self.call(Grant(lease, ttl_s))):
                async with self.renewing(lease, ttl_s / 3):
                    await self._use_lease(lease)
                if self.rng.random() < 0.7:
                    await self.call(Revoke(lease), attempts=2)

    @asynccontextmanager
    async def renewing(self, lease: int, interval_s: float, node: str = "") -> AsyncIterator[None]:
        async def renew() -> None:
            while True:
                await asyncio.sleep(interval_s)
                await self.call(KeepAlive(lease), attempts=3, node=node)

        async with asyncio.TaskGroup() as tasks:
            renewal = tasks.create_task(renew())
            yield
            renewal.cancel()

    async def _use_lease(self, lease: int) -> None:
        await self.call(Put(f"session/{lease:x}", self.value(), lease), attempts=2)
        for _ in range(self.rng.randint(1, 5)):
            if self.cluster.stopping:
                return
            if self.rng.random() < 0.3:
                await self.call(Put(self.rng.choice((self.rng.choice(KEYS), MARKER)), self.value(), lease))
                await self.pause(0.3)
            elif not await self._use_lock(Lock(self.rng.choice(LOCKS), lease)):
                await self.call(Revoke(lease), attempts=2)
                return

    async def _use_lock(self, lock: Lock) -> bool:
        """Returns False if the lease may still have a claim."""
        claim, node = Range.key(claim_key(lock.name, lock.lease)), self.rng.choice(self.cluster.endpoints)
        call = await self.call(lock, node=node)
        if call.failures and not lock.ttl_s:
            await self._await_removal(claim, call, node)
        if not succeeded(call):
            return False
        read = (await self.call(Transaction(success=(Get(claim),)), attempts=3)).response
        if read is None or not (claims := read.result["responses"][0]["items"]):
            return False
        token = claims[0].create_revision
        await self._write_fenced(lock, token)
        await self.pause(0.1)
        released = self.rng.random() < 0.9 and succeeded(
            await self.call(Unlock(lock.name, lock.lease, token))
        )
        if self.rng.random() < 0.3:
            await self._write_fenced(lock, token)  # A former holder must be rejected.
        return released

    async def _write_fenced(self, lock: Lock, token: int) -> None:
        await self.call(Fenced(Put(f"guarded/{lock.name}", self.value()), lock.name, token))

    async def _await_removal(self, claim: Range, call: Call, node: str) -> None:
        """A client that gets an error from etcd's Lock believes that it has left the queue.

        Its lease lives on, so the claim would block the lock forever unless the node removes it.
        """
        calm_since = None
        while (await self.retry_until_response(Get(claim))).result["items"]:
            if self.cluster.may_be_late(self.name, node, call.invoked) or node not in self.cluster.endpoints:
                return
            if self.cluster.stopping:
                calm_since = calm_since or self.history.now()
                if self.history.now() - calm_since > CLEAN_UP_S * self.cluster.pace:
                    raise Violation("lock", f"the request failed, but its claim stays in the queue: {call}")
            await self.pause(0.3)


class Watcher(Role):
    """Watches some ranges while moving between nodes, and lists them again after a compaction."""

    def __init__(self, workload: Workload, name: str, rng: Random, *, after: int | None = None) -> None:
        super().__init__(workload, name, rng)
        self.protocol: Protocol = rng.choice((self.rest, self.grpc, self.grpc, self.gateway))
        self.protocols = [self.protocol]
        ranges = [*RANGES, EVERYTHING, Range.key(LAST_KEYS[0])]
        count = rng.randint(1, self.protocol.watches_max)
        self.positions: dict[Range, int | None] = dict.fromkeys(rng.sample(ranges, count), after)
        self.slow = rng.random() < 0.3
        self.stay_s = rng.choice((0.3, 1.0, 10.0))
        self.node = ""  # Any.

    async def work(self) -> None:
        while not self._is_done():
            for keys, position in self.positions.items():
                if position is None and (self.workload.last_revision or self.rng.random() < 0.5):
                    response = (await self.call(Get(keys))).response
                    self.positions[keys] = response and response.revision
            with suppress(Failure, NotSent, NoResponse):
                await self._follow(self.node or self.rng.choice(self.cluster.endpoints))
            await self.pause(0.05)

    def _is_done(self) -> bool:
        last = self.workload.last_revision
        return last > 0 and all((position or 0) >= last for position in self.positions.values())

    async def _follow(self, node: str) -> None:
        """Reads one stream, until it ends or it is time to move."""
        watches = [self.open(keys, position) for keys, position in self.positions.items()]
        self.cluster.log(self.name, "watches at", node, type(self.protocol).__name__, *watches)
        reader = asyncio.create_task(self._read(node, watches))
        leaves = self.history.now() + self.rng.uniform(0.5, 1.5) * self.stay_s * self.cluster.pace
        try:
            while not (self._is_done() or reader.done()):
                await asyncio.wait([reader], timeout=0.2 * self.cluster.pace)
                if self._should_leave(node, watches, leaves):
                    if self.cluster.stopping:
                        self.close()  # The connection may have been dropped silently.
                    break
            if reader.done():
                reader.result()
        finally:
            reader.cancel()

    def _should_leave(self, node: str, watches: list[Watch], leaves: float) -> bool:
        """After the faults the watcher stays on its node, so that a stalled stream is noticed."""
        now, opened, workload = self.history.now(), watches[0].opened, self.workload
        if not self.cluster.stopping:
            return now > leaves
        if not workload.last_revision or self._is_done():
            return False
        if any(watch.only == "delete" or watch.after is None for watch in watches):
            return True  # It may rightly get no event for the last write.
        if now < max(opened, workload.last_written) + CATCH_UP_S * self.cluster.pace:
            return False
        if (
            self.slow
            or self.cluster.may_be_late(self.name, node, opened)
            or node not in self.cluster.endpoints
        ):
            return True
        raise Violation("liveness", f"{watches[0]} is at {self.positions}, not at {workload.last_revision}")

    def open(self, keys: Range, position: int | None) -> Watch:
        watch = Watch(self.name, keys, position, self.history.now(), previous=self.rng.random() < 0.5)
        if not self.cluster.stopping and self.rng.random() < 0.2:
            watch.only = self.rng.choice(("put", "delete"))
        self.history.watches.append(watch)
        return watch

    async def _read(self, node: str, watches: list[Watch]) -> None:
        async with aclosing(self.protocol.watch(node, watches)) as messages:
            async for watch, message in messages:
                self.record_message(node, watch, message)
                if message.kind == "compacted":
                    return
                if self.slow and not self.cluster.stopping:
                    await self.pause(0.05)

    def record_message(self, node: str, watch: Watch, message: Message) -> None:
        message.received = self.history.now()
        message.delayed = self.slow or self.cluster.may_be_late(self.name, node, watch.opened)
        watch.messages.append(message)
        self.cluster.log(self.name, "sees", watch.keys, message.kind, message.revision)
        if message.kind == "compacted":
            self.positions[watch.keys] = None
        elif message.kind != "start" or watch.after is None:
            self.positions[watch.keys] = message.revision


class Auditor(Role):
    """Runs after the faults. It ends only if the cluster is live, so its caller must set a deadline."""

    async def work(self) -> None:
        self.abandon_probability = 0.0
        while self.workload.writers:
            await self.pause(POLL_S)
        while any(item.lease for item in (await self.retry_until_response(Get(EVERYTHING))).result["items"]):
            await self.pause(4 * POLL_S)
        for name in LOCKS:
            await self._take(name)
        for node in self.cluster.endpoints:
            while node in self.cluster.endpoints and not succeeded(
                await self.call(Get(EVERYTHING), node=node)
            ):
                await self.pause(POLL_S)
        last = await self.retry_until_response(
            Transaction(success=tuple(Put(key, self.value()) for key in LAST_KEYS))
        )
        self.workload.last_revision, self.workload.last_written = last.revision or 0, self.history.now()

    async def _take(self, name: str) -> None:
        while True:
            lease = next(self.workload.numbers)
            call = await self.call(Lock(name, lease, int(self.cluster.pace)))
            await self.retry_until_response(Revoke(lease))
            if succeeded(call):
                return


class LeakChecker(Role):
    """Runs after all other clients have left, and checks that the nodes have freed what they held."""

    async def work(self) -> None:
        deadline = self.history.now() + CLEAN_UP_S * self.cluster.pace
        for node in self.cluster.endpoints:
            while held := await self._held(node):
                if self.history.now() > deadline:
                    raise Violation("conservation", f"all clients have left, and {node} still has {held}")
                await self.pause(10 * POLL_S)

    async def _held(self, node: str) -> dict[str, object]:
        try:
            response = await self.rest.http(Attempt(node, 0.0, 5.0), "GET", "/metrics", {})
        except (NotSent, NoResponse) as error:
            return {"no metrics": error}
        lines = (line.rpartition(" ") for line in response.body.decode().splitlines())
        gauges = {name.removeprefix("raftkv_"): value for name, _, value in lines}
        return {name: gauges[name] for name in RESOURCE_GAUGES if float(gauges[name])}


def succeeded(call: Call) -> bool:
    return call.response is not None and "rejected" not in call.response.result


def _only_reads(operation: Operation) -> bool:
    """Such a transaction is not logged, so an idempotency key has no effect on it."""
    if isinstance(operation, Transaction):
        return all(map(_only_reads, operation.success + operation.failure))
    return isinstance(operation, Get)
