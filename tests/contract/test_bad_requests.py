"""Each bad request gets the right status and a problem that explains the error, and the node keeps serving.

A case has a request, the expected status and code, and words that the detail must contain. Malformed requests
are given as raw bytes.
"""

# tables: one case a line where it fits

from __future__ import annotations

import pytest

from tests.contract.bad_requests import (
    ALL,
    HOST,
    BadCase,
)
from tests.contract.plain import Http


def test_there_are_at_least_a_hundred_cases() -> None:
    assert len({case.name for case in ALL}) == len(ALL) >= 100


@pytest.mark.parametrize("case", ALL, ids=lambda case: case.name)
async def test_a_bad_request_is_rejected_with_a_helpful_problem(http: Http, case: BadCase) -> None:
    raw = case.raw
    if b"Raftkv-Route" not in raw:  # a follower would forward it without parsing the body
        raw = raw.replace(HOST, HOST + b"".join(f"{n}: {v}\r\n".encode() for n, v in http.headers), 1)
    reply = await http.raw(raw, method=case.method, half_close=case.half_close)
    problem = reply.json
    assert (reply.status, problem["code"]) == (case.status, case.code), problem
    assert reply.headers["content-type"] == "application/problem+json"
    assert problem["status"] == reply.status
    assert problem["type"]
    assert problem["title"]
    assert problem["request_id"] == reply.headers["request-id"]
    assert problem.get("outcome", "not_applied") == "not_applied"
    if case.status not in (404, 405):
        assert "outcome" in problem
    for word in case.fragments:
        assert word.lower() in problem["detail"].lower(), problem["detail"]
    assert "jSON" not in problem["detail"]
    if case.status == 405:
        assert reply.headers["allow"]
    if case.status in (413, 414, 431):
        assert problem["limit"] >= 0
        assert problem["flag"]
    for name in ("raftkv-revision", "raftkv-served-by", "raftkv-term"):
        assert name in reply.headers

    key = f"/v1/kv/contract-after-{abs(hash(case.name))}"
    assert (await http("PUT", key, b"still here")).status in (200, 201)
    assert (await http("GET", key)).body == b"still here"
