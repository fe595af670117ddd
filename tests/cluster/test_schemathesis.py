"""Requests that Schemathesis generates from `/openapi.json` cause no failure or undocumented status.

The examples depend only on the document, and in a soak run on its seed. A healthy node returns 5xx only in
documented cases: 501 for an unimplemented feature, 503 if no other member can take over the leadership, and
507 if it is out of space.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import schemathesis
from hypothesis import HealthCheck, Phase, given, settings
from schemathesis import Case
from schemathesis.core.result import Ok
from schemathesis.schemas import APIOperation

from cluster.local import find_base_port
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S

EXAMPLES = 5  # per operation
EXAMPLES_WITH_TOKENS = 3  # Admins get the same responses as without tokens, and others are rejected.
DOCUMENTED_5XX = {501, 503, 507}
WRONG_TOKEN = "rkv_0123456789abcdef_" + "x" * 40


@schemathesis.serializer("application/x-ndjson")
def lines(context: object, value: Any) -> bytes:
    return value if isinstance(value, bytes) else json.dumps(value).encode() + b"\n"


@pytest.fixture(scope="module")
def node(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(
        tmp_path_factory.mktemp("schemathesis"),
        nodes=1,
        base_port=find_base_port(1),
        auth=request.param == "tokens",
        extra_args=["--timeout-seconds", "2"],  # for requests that wait for a revision which never comes
    ) as cluster:
        cluster.start("n1")
        cluster.wait_ready()
        deadline = time.monotonic() + HANG_S
        # The first token is created after the first election.
        while cluster.get("n1", "/v1/status")[0] != 200:
            assert time.monotonic() < deadline
            time.sleep(0.02)
        yield cluster
        assert "internal_error" not in cluster.log_path("n1").read_text()
        assert cluster.stop("n1") == 0


def operations(node: LocalCluster) -> Iterator[APIOperation]:  # type: ignore[type-arg]
    headers = {} if node.token is None else {"Authorization": f"Bearer {node.token}"}
    schema = schemathesis.openapi.from_url(node.api_url("n1") + "/openapi.json", headers=headers)
    for result in schema.get_all_operations():
        assert isinstance(result, Ok)
        yield result.ok()


def send_examples(
    operation: APIOperation,  # type: ignore[type-arg]
    send: Callable[[Case], None],
    count: int,
) -> None:
    settings(
        max_examples=count,
        database=None,
        deadline=None,
        phases=(Phase.explicit, Phase.generate),
        suppress_health_check=list(HealthCheck),
    )(given(operation.as_strategy())(send))()


@pytest.mark.parametrize(
    ("node", "who"),
    [
        pytest.param("open", "nobody", marks=pytest.mark.soak),
        ("tokens", "admin"),
        pytest.param("tokens", "nobody", marks=pytest.mark.soak),
        pytest.param("tokens", "stranger", marks=pytest.mark.soak),
    ],
    indirect=["node"],
)
def test_nothing_fails_and_every_status_is_described(node: LocalCluster, who: str) -> None:
    token = {"admin": node.token, "nobody": None, "stranger": WRONG_TOKEN}[who]
    headers = {} if token is None else {"Authorization": f"Bearer {token}"}
    seen: dict[str, list[int]] = {}

    def examine(operation: APIOperation) -> None:  # type: ignore[type-arg]
        described = {int(status) for status in operation.definition.raw["responses"]}
        let_in = node.token is None or who == "admin" or operation.definition.raw.get("security") == []
        if let_in and "text/event-stream" in json.dumps(operation.definition.raw["responses"]):
            return  # Its 200 response is an endless stream.

        def send(case: Case) -> None:
            response = case.call(headers=headers, timeout=20, allow_redirects=False)
            status = response.status_code
            seen.setdefault(operation.label, []).append(status)
            details = (operation.label, status, case.path_parameters, case.query, response.content[:300])
            assert status in described, details
            assert status < 500 or status in DOCUMENTED_5XX, details
            assert let_in or status == 401, details

        send_examples(operation, send, EXAMPLES if node.token is None else EXAMPLES_WITH_TOKENS)

    for operation in operations(node):
        examine(operation)
    assert len(seen) > 40
    if node.token is None or who == "admin":
        assert {200, 201, 400, 404} <= {status for statuses in seen.values() for status in statuses}
