"""A client that records its operations in the history.

It behaves like a production client: it picks any node, sometimes hangs up early, and retries elsewhere. It
retries a write with an unknown outcome only if the write has an idempotency key.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random

from tests.campaigns.plain_http import NoResponse, NotSent
from tests.model.etcd import Gateway, Grpc
from tests.model.history import Call, Failure, Response, Violation
from tests.model.protocol import Attempt, Cluster, Protocol
from tests.model.rest import Rest
from tests.model.store import LARGE_KEYS, Append, Get, KeepAlive, ListChanges, Lock, Operation, Put

TIMEOUTS_S = (0.3, 1.0, 3.0)
SLACK_S = 0.5  # How long after its deadline a response may arrive.
BATCH_SLACK_S = 1.5  # A follower gives a silent leader one more second.
# How much longer a client waits for an upload, whose deadline excludes its transfer. If the node has
# vanished, the client must give up before the run does.
TRANSFER_S_MAX = 20.0
BATCH_IN_FLIGHT_MIN = 2  # Each line's deadline starts when there is room for it.


class Client:
    def __init__(self, cluster: Cluster, name: str, rng: Random) -> None:
        self.name = name
        self.cluster = cluster
        self.history = cluster.history
        self.rng = rng
        self.rest, self.grpc, self.gateway = Rest(cluster, rng), Grpc(cluster, rng), Gateway(cluster, rng)
        everything: list[Protocol] = [self.rest, self.grpc, self.gateway]
        self.protocols = rng.choice(([self.rest], [self.grpc], [self.grpc], [self.gateway], everything))
        self.abandon_probability = rng.choice(
            (0.0, 0.0, 0.3)
        )  # The share of requests that it abandons early.
        self.revision = 1  # The highest that it has seen.

    def close(self) -> None:
        for protocol in (self.rest, self.grpc, self.gateway):
            protocol.close()

    def protocol_for(self, operation: Operation) -> Protocol:
        """Prefers the client's own protocols."""
        own = [protocol for protocol in self.protocols if protocol.supports(operation)]
        return self.rng.choice(
            own or [protocol for protocol in (self.rest, self.grpc) if protocol.supports(operation)]
        )

    async def call(
        self,
        operation: Operation,
        *,
        attempts: int = 1,
        idempotency_key: str | None = None,
        node: str = "",
        timeout_s: float = 0.0,
    ) -> Call:
        """Retries until there is a response. With an idempotency key, it sometimes resends after that."""
        call = self.history.begin(self.name, operation)
        repeatable = idempotency_key is not None or isinstance(operation, Get | ListChanges | KeepAlive)
        for number in range(attempts):
            if number:
                await asyncio.sleep(self.rng.uniform(0.0, 0.1))
            await self.attempt(call, idempotency_key, node, timeout_s)
            if call.response is not None and (idempotency_key is None or self.rng.random() < 0.8):
                break
            if call.unresolved and not repeatable:
                break
        return call

    async def attempt(
        self, call: Call, idempotency_key: str | None = None, node: str = "", timeout_s: float = 0.0
    ) -> None:
        operation = call.operation
        protocol = self.protocol_for(operation) if idempotency_key is None else self.rest
        timeout_s = timeout_s or self._draw_timeout_s()
        due_s = timeout_s + SLACK_S
        if isinstance(operation, Lock) and protocol is self.rest:
            due_s += timeout_s  # It may wait that long as well.
        # etcd's Lock waits without limit, and a stream of keepalives has no deadline.
        has_deadline = protocol is self.rest or not isinstance(operation, Lock | KeepAlive)

        async def send(attempt: Attempt) -> list[Response | Failure]:
            return [await protocol.request(operation, attempt)]

        node = node or self.rng.choice(self.cluster.endpoints)
        is_upload = isinstance(operation, Put) and operation.key in LARGE_KEYS
        attempt = Attempt(node, timeout_s, due_s + is_upload * TRANSFER_S_MAX, idempotency_key)
        sent = self.history.now()
        await self._send([call], send, attempt, type(protocol).__name__, has_deadline=has_deadline)
        if is_upload and attempt.node == node and not self.cluster.may_be_late(self.name, node, sent):
            seconds = self.history.now() - sent - self.cluster.upload_s(node, sent)
            if seconds > due_s:
                raise Violation("deadline", f"{attempt} took {seconds:.2f} s besides its transfer: {call}")

    async def batch(self, writes: Sequence[Put | Append], idempotency_key: str | None) -> None:
        calls = [self.history.begin(self.name, write) for write in writes]
        timeout_s = self._draw_timeout_s()
        due_s = timeout_s * math.ceil(len(writes) / BATCH_IN_FLIGHT_MIN) + BATCH_SLACK_S * self.cluster.pace
        attempt = Attempt(self.rng.choice(self.cluster.endpoints), timeout_s, due_s, idempotency_key)
        await self._send(calls, partial(self.rest.batch, writes), attempt, "batch", has_deadline=True)
        revisions = [call.response.revision or 0 for call in calls if call.response is not None]
        if revisions != sorted(revisions):
            raise Violation("batch", f"the lines were applied out of order: {revisions}")

    async def _send(
        self,
        calls: list[Call],
        send: Callable[[Attempt], Awaitable[list[Response | Failure]]],
        attempt: Attempt,
        label: str,
        *,
        has_deadline: bool,
    ) -> None:
        cluster, sent = self.cluster, self.history.now()
        if self.rng.random() < self.abandon_probability:
            attempt.abandon_after_s, has_deadline = self.rng.uniform(0.0, 0.1), False
        cluster.log(self.name, "sends", label, calls[0].operation, attempt)
        for call in calls:
            call.attempts.append(label)
            call.unresolved += 1
        try:
            outcomes = await send(attempt)
        except Failure as failure:
            outcomes = [failure] * len(calls)
        except NotSent as error:
            cluster.log(self.name, "sent nothing:", error)
            for call in calls:
                call.unresolved -= 1
            return
        except NoResponse as error:
            cluster.log(self.name, "got no response:", error)
            timed_out = has_deadline and isinstance(error.__cause__, TimeoutError)
            if timed_out and error.has_head and label != "batch" and cluster.store_was_slow(sent):
                return  # The response began in time, and its deadline does not cover the rest of its body.
            if error.is_held_by_window:
                return  # The deadline does not cover the transfer, which this client has slowed down itself.
            if timed_out and not cluster.may_be_late(self.name, attempt.node, sent):
                raise Violation("deadline", f"no response to {label} {attempt} of {calls[0]}") from None
            return
        for call, outcome in zip(calls, outcomes, strict=True):
            self.record(call, outcome)

    def record(self, call: Call, outcome: Response | Failure) -> None:
        """Ends an attempt that was counted as unresolved."""
        self.cluster.log(self.name, "gets", repr(outcome))
        if isinstance(outcome, Failure):
            call.failures.append((self.history.now(), outcome))
            call.unresolved -= not outcome.unknown
            return
        call.unresolved -= 1
        if call.response is None:
            call.response, call.completed = outcome, self.history.now()
        elif outcome != call.response:
            raise Violation("idempotency", f"a repeat got {outcome}: {call}")
        self.revision = max(self.revision, outcome.revision or 0)

    def _draw_timeout_s(self) -> float:
        return max(self.rng.choice(TIMEOUTS_S), self.cluster.timeout_s_min)
