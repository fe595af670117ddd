"""What the tests of pipelined calls share."""

from __future__ import annotations

import json

import pytest

from raftkv.client.transport import pipelining
from tests.contract.conftest import Node
from tests.contract.plain import Http
from tests.support.waiting import HANG_S

ADD = {"method": "POST", "target": "/v1/queues/add?queue=q"}


@pytest.fixture(autouse=True)
def no_hedging(monkeypatch) -> None:
    monkeypatch.setattr("raftkv.client.transport.requests.ATTEMPT_SECONDS_FIRST", HANG_S)


@pytest.fixture(autouse=True)
def wait_for_the_probe(monkeypatch) -> None:
    """On a busy machine, the first calls would otherwise be sent individually."""
    monkeypatch.setattr(pipelining, "PROBE_WAIT_SHARE", 10)


def url_of(node: Node) -> str:
    return f"http://127.0.0.1:{node.api.port}"


async def statuses(http: Http, *requests: dict, **headers: str) -> list[int | None]:
    reply = await http("POST", "/v1/multiplex", json.dumps({"requests": requests}).encode(), headers)
    lines = sorted(map(json.loads, reply.body.splitlines()), key=lambda line: line["index"])
    return [line.get("status") for line in lines]
