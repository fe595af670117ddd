"""A cluster whose responses to a queue's requests the test supplies."""

from __future__ import annotations

import asyncio
import json

import pytest

from raftkv.client import Client, LockLost, NotFound
from raftkv.client.responses import Problem, Response
from raftkv.client.transport.requests import Request
from tests.unit.client.virtual import N1, now_s

JOB = {"key": "q/jobs/000000000001", "value": "job", "attempt": 1, "token": 57, "previous_error": ""}
GONE = NotFound(Problem(404, "lease_not_found", "", "not_applied", retryable=False))
LOST = LockLost(Problem(409, "lock_lost", "", "not_applied", retryable=False))


class Cluster(Client):
    """A client with a scripted cluster, in which a job is ready from `ready_at` on."""

    def __init__(self, ready_at: float = 0, **errors: list[Exception]) -> None:
        super().__init__(N1)
        self.ready_at, self.errors = ready_at, errors
        self.transit_s: list[float] = []
        self.calls: list[tuple[str, float]] = []
        self.claims: list[dict] = []
        self.fields: dict = {}
        for method in ("poll", "send_to_leader", "write", "renew"):
            setattr(self._requests, method, self._respond)

    async def _respond(self, request: Request, *_: object, **__: object) -> Response:
        step = "revoke" if request.method == "DELETE" else request.path.rpartition("/")[2]
        self.calls.append((step, now_s()))
        if step == "claim":
            self.claims.append(json.loads(request.body))
        if self.errors.get(step):
            raise self.errors[step].pop(0)
        waited_s = max(0, min(request.wait_s, self.ready_at - now_s()))
        await asyncio.sleep(waited_s + (self.transit_s.pop() if self.transit_s else 0))
        job = JOB if now_s() >= self.ready_at else None
        body = {"job": job, "waiters": 0, "dead_letters": [], "waited_ms": int(1000 * waited_s), "deleted": 0}
        return Response(200, {}, json.dumps(body | self.fields).encode())


@pytest.fixture(autouse=True)
def virtual_clock(monkeypatch) -> None:
    for module in ("queue_attempt", "queue_protocol"):
        monkeypatch.setattr(f"raftkv.client.{module}.now_s", now_s)
