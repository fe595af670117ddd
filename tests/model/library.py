"""A user of raftkv's own Python client, which retries by itself and reports how each request ended."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable
from contextvars import ContextVar
from itertools import pairwise
from typing import Any

from raftkv.client import Client, ClientError, LineResult, NotFound
from raftkv.client.retry import CLIENT_LIMIT
from raftkv.client.transport import uploads
from tests.model.client import SLACK_S
from tests.model.history import Call, Failure, Response, Violation
from tests.model.rest import failure, step_result, transaction_json
from tests.model.store import Append, Get, Increment, Put, Range, Step, Transaction
from tests.model.workload import COUNTERS, KEYS, Role, Writer

TIMEOUTS_S = (0.5, 3.0)
UNSENT = ("unreachable", "deadline", "connection_lost")  # The client's own codes.

_note_send: ContextVar[Callable[[], None]] = ContextVar("note_send", default=lambda: None)
_blocks = uploads.Source.blocks


def _noted_blocks(source: uploads.Source, digest: Any) -> Any:
    """Tells the running call that a node has asked for the body of its upload."""
    _note_send.get()()
    return _blocks(source, digest)


uploads.Source.blocks = _noted_blocks


class LibraryClient(Role):
    is_timed = True  # whether a call that outlasts its timeout is a violation

    async def work(self) -> None:
        rng, think_s = self.rng, self.rng.choice((0.05, 0.2))
        self._timeout_s = rng.choice(TIMEOUTS_S)
        async with self.cluster.client(timeout_s=self._timeout_s) as client:
            while not self.cluster.stopping:
                await self.pause(think_s)
                if rng.random() < 0.2 and not self.cluster.shape.keeps_few_outcomes:
                    await self._batch(client)
                else:
                    await self._call(client, self._begin(self._operation()))

    def _operation(self) -> Step:
        key, value = self.rng.choice(KEYS), self.value()
        increment = Increment(self.rng.choice(COUNTERS), next(self.workload.numbers))
        put = Put(key, value)
        return self.rng.choice(
            (put, Append(key, value), increment, Transaction(success=(put,)), Get(Range.key(key)))
        )

    def _begin(self, operation: Step) -> Call:
        call = self.history.begin(self.name, operation)
        call.attempts, call.unresolved = ["library"], 1
        self.cluster.log(self.name, "sends", operation)
        return call

    async def _call(self, client: Client, call: Call) -> None:
        sends: list[float] = []
        _note_send.set(lambda: sends.append(self.history.now()))
        try:
            self.record(call, await _request(client, call.operation))
        except NotFound:
            self.record(call, Response({"items": []}))
        except ClientError as error:
            # On a busy machine, a call's time can be up before the event loop sends it. The checker still
            # verifies that it had no effect.
            is_starved = not self.is_timed and (error.problem.code, error.outcome) == (
                CLIENT_LIMIT,
                "not_applied",
            )
            self.record(call, Failure(CLIENT_LIMIT, unknown=False) if is_starved else _failure(error))
        # An upload's timeout limits the time without progress. These values are sent in one step, so the
        # first send is the only progress.
        moments = [call.invoked, *sends[:1], self.history.now()]
        if self.is_timed and any(end - start > self._timeout_s + SLACK_S for start, end in pairwise(moments)):
            raise Violation("deadline", f"the client took too long: {call}")

    async def _batch(self, client: Client) -> None:
        """The client sends each line exactly once, whatever happens, so a batch has no deadline."""
        puts = [Put(self.rng.choice(KEYS), self.value()) for _ in range(self.rng.choice((2, 10)))]
        pending = dict(enumerate(map(self._begin, puts), 1))

        def on_result(line: LineResult) -> None:
            if line.number not in pending:
                raise Violation("batch", f"line {line.number} got two results")
            outcome = Response({}, line.answer["revision"]) if line.error is None else _failure(line.error)
            self.record(pending.pop(line.number), outcome)

        await client.batch([{"op": "put", "key": put.key, "value": put.value} for put in puts], on_result)
        if pending:
            raise Violation("batch", f"lines {list(pending)} got no result")


class PipeliningClient(LibraryClient, Writer):
    """Makes bursts of concurrent calls to real nodes, which the client combines."""

    is_timed = False  # A busy machine can delay anything.

    async def work(self) -> None:
        cluster = self.cluster
        while not cluster.stopping:
            endpoints, tls = list(cluster.endpoints), cluster.tls("http/1.1")
            async with Client(
                endpoints, timeout_s=max(TIMEOUTS_S), token=cluster.token or None, tls=tls
            ) as client:
                while not cluster.stopping and list(cluster.endpoints) == endpoints:
                    await self.pause(0.2)
                    await asyncio.gather(
                        *(self._call(client, self._begin(self._operation())) for _ in range(6))
                    )


async def _request(client: Client, operation: Any) -> Response:
    match operation:
        case Get(keys):
            item = await client.get(keys.start)
            return Response({"items": [{"value": item.value.decode(), "mod_revision": item.revision}]})
        case Put(key, value):
            result = await client.put(key, value)
        case Append(key, value):
            result = await client.append(key, value)
        case Increment(key, by):
            result = await client.incr(key, by)
        case Transaction():
            result = await client.txn(success=transaction_json(operation)["success"])
    return Response(step_result(operation, dataclasses.asdict(result)), result.revision)


def _failure(error: ClientError) -> Failure:
    if error.problem.code in UNSENT or error.outcome == "unknown":
        return Failure(error.problem.code, unknown=error.outcome == "unknown")
    return failure({"code": error.problem.code, "outcome": error.outcome})
