"""Checks the OpenAPI document against the server's tables, and the server against the document."""

from __future__ import annotations

import json
from typing import Any

import pytest

from raftkv.api.pipeline.router import match
from raftkv.api.pipeline.routes import BY_QUERY, ROUTES, Route
from raftkv.api.rest.openapi import document
from raftkv.api.rest.openapi.errors import STATUS_BY_CODE, codes_of
from raftkv.api.wire.parsing import IN_BASE64
from raftkv.api.wire.problems import TABLE
from tests.contract.bad_requests import ALL
from tests.contract.conftest import Node
from tests.contract.plain import Http

DOCUMENT = document("1.0")
OPERATIONS = [
    (path, method, operation)
    for path, methods in DOCUMENT["paths"].items()
    for method, operation in methods.items()
]


def names(operation: dict[str, Any], location: str) -> set[str]:
    return {parameter["name"] for parameter in operation["parameters"] if parameter["in"] == location}


async def test_the_node_serves_the_document(http: Http) -> None:
    served = (await http("GET", "/openapi.json")).json
    assert served["openapi"] == "3.1.0"
    assert served["paths"] == json.loads(json.dumps(DOCUMENT["paths"]))


@pytest.mark.parametrize(
    "route", [*ROUTES, *BY_QUERY.values()], ids=lambda route: f"{route.name} {route.template}"
)
def test_every_route_is_documented_with_its_parameters_and_responses(route: Route) -> None:
    operation = DOCUMENT["paths"][route.template][route.method.lower()]
    assert {parameter.name for parameter in route.parameters} <= names(operation, "query")
    assert set(route.headers) <= names(operation, "header")
    has_body = route.body is not None and operation["operationId"] != "change_key"
    assert operation.get("requestBody", {}).get("required") == (has_body or None), "Go can't omit a body"
    statuses = {str(status) for status in route.responses} | {
        str(STATUS_BY_CODE[code].status) for code in codes_of(route)
    }
    assert statuses <= operation["responses"].keys()


def test_every_documented_operation_is_dispatched() -> None:
    """The server accepts every documented path, method and query parameter."""
    for path, method, operation in OPERATIONS:
        query = names(operation, "query")
        for key_given in {True, False} if path == "/v1/kv" else {False}:
            if path == "/v1/kv" and not key_given and method in ("put", "post"):
                continue
            matched = match(
                method.upper(), path.replace("{", "").replace("}", "").encode(), [b"key"] * key_given
            )
            assert matched.route.template == path
            query -= {parameter.name for parameter in matched.route.parameters}
            query -= {name for name, plain in IN_BASE64.items() if plain in matched.route.by_name}
        assert not query, (method, path)


def test_operation_ids_are_unique() -> None:
    ids = [operation["operationId"] for _, _, operation in OPERATIONS]
    assert len(set(ids)) == len(ids)


def test_documented_errors_match_the_error_table() -> None:
    described = {
        code
        for _, _, operation in OPERATIONS
        for response in operation["responses"].values()
        for code in response.get("x-codes", ())
    }
    # Operations report this code in their result.
    result_only = {"store_fenced"}
    assert described == {kind.code for kind in TABLE} - result_only


@pytest.mark.parametrize(
    ("method", "status", "code"), [("get", "404", "key_not_found"), ("delete", "412", "precondition_failed")]
)
def test_a_range_route_also_lists_the_errors_of_a_single_key(method, status, code) -> None:
    assert code in DOCUMENT["paths"]["/v1/kv"][method]["responses"][status]["x-codes"]


def test_each_error_code_has_one_status() -> None:
    statuses: dict[str, set[int]] = {}
    for kind, row in TABLE.items():
        statuses.setdefault(kind.code, set()).add(row.status)
    assert all(len(codes) == 1 for codes in statuses.values()), statuses


def test_every_tested_rejection_is_documented() -> None:
    """The status and code of each bad request with a known route are in the document."""
    for case in ALL:
        if case.raw.count(b" ") < 2:
            continue
        raw_method, target = case.raw.split(b" ")[:2]
        method, path = raw_method.decode("latin-1"), target.partition(b"?")[0]
        try:
            route = match(method, path, [b"key"] if b"key=" in target else []).route
        except Exception:  # noqa: BLE001  # the case deliberately has no route
            continue
        operation = DOCUMENT["paths"][route.template][method.lower()]["responses"]
        assert case.code in operation[str(case.status)]["x-codes"], case.name


def resolve(reference: str) -> Any:
    node: Any = DOCUMENT
    for part in reference.removeprefix("#/").split("/"):
        node = node[part]
    return node


def references(part: Any) -> list[str]:
    if isinstance(part, dict):
        direct = [part["$ref"]] if "$ref" in part else []
        return direct + [reference for child in part.values() for reference in references(child)]
    if isinstance(part, list | tuple):
        return [reference for child in part for reference in references(child)]
    return []


def test_every_reference_resolves() -> None:
    all_references = references(DOCUMENT)
    assert all_references
    for reference in set(all_references):
        assert resolve(reference)


async def test_a_problem_matches_its_schema(node: Node) -> None:
    problem = (await node.http("PUT", "/v1/kv/" + "k" * 5000, b"v")).json
    schema = DOCUMENT["components"]["schemas"]["Problem"]
    assert set(schema["required"]) <= problem.keys() <= schema["properties"].keys()
    assert problem["code"] in schema["properties"]["code"]["enum"]
