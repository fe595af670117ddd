"""Every body in the OpenAPI document has a schema and a valid example, and every response lists its headers.

tests/cluster/test_postman.py compares the document with the responses of live nodes.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from jsonschema import Draft202012Validator

from raftkv.api.pipeline.routes import ROUTES
from raftkv.api.rest.openapi import docstrings, document
from raftkv.api.rest.openapi.examples import LINES, REQUESTS, RESPONSES
from raftkv.api.rest.openapi.json_schema import REQUEST_SCHEMAS, RESPONSE_SCHEMAS, example_of
from raftkv.api.wire.responses import JSON, NDJSON

DOCUMENT = document("1.0")
IMPLEMENTED = [route for route in ROUTES if route.responses]


def validator(schema: dict[str, Any]) -> Draft202012Validator:
    """Includes the document's components, so that references resolve."""
    return Draft202012Validator({**schema, "components": DOCUMENT["components"]})


def all_schemas() -> Iterator[dict[str, Any]]:
    def walk(part: Any) -> Iterator[dict[str, Any]]:
        if isinstance(part, dict):
            if isinstance(part.get("schema"), dict):
                yield part["schema"]
            for child in part.values():
                yield from walk(child)
        elif isinstance(part, list | tuple):
            for child in part:
                yield from walk(child)

    yield from walk(DOCUMENT["paths"])
    yield from DOCUMENT["components"]["schemas"].values()


@pytest.mark.slow
def test_every_schema_is_valid() -> None:
    schemas = list(all_schemas())
    assert len(schemas) > 50
    for schema in schemas:
        Draft202012Validator.check_schema(schema)


def test_every_body_has_a_type() -> None:
    for route in IMPLEMENTED:
        if JSON in route.produces and route.responses.keys() - {304, 307}:
            assert route.name in RESPONSES
        if NDJSON in route.produces:
            assert route.name in LINES
        if route.body is not None:
            assert route.name in REQUESTS


def test_no_type_belongs_to_a_removed_route() -> None:
    assert RESPONSES.keys() | LINES.keys() | REQUESTS.keys() <= {route.name for route in IMPLEMENTED}


def test_response_examples_match_their_schemas() -> None:
    for schema in RESPONSE_SCHEMAS.values():
        validator(schema).validate(example_of(schema))


def test_request_examples_match_their_schemas() -> None:
    for name in (route.name for route in IMPLEMENTED if route.body == JSON):
        validator(REQUEST_SCHEMAS[name]).validate(REQUESTS[name][1])
        assert not validator(REQUEST_SCHEMAS[name]).is_valid({"misspelt": 1})


def test_problem_examples_match_their_schema() -> None:
    schema = DOCUMENT["components"]["schemas"]["Problem"]
    for code, example in DOCUMENT["components"]["examples"].items():
        validator(schema).validate(example["value"])
        assert example["value"]["code"] == code


def test_every_security_scheme_is_documented() -> None:
    schemes = [*DOCUMENT["security"]]
    for methods in DOCUMENT["paths"].values():
        for operation in methods.values():
            schemes += operation.get("security", [])
    assert {name for scheme in schemes for name in scheme} == DOCUMENT["components"]["securitySchemes"].keys()


def operations() -> Iterator[Any]:
    for path, methods in DOCUMENT["paths"].items():
        for method, operation in methods.items():
            for status, response in operation["responses"].items():
                yield pytest.param(method, int(status), response, id=f"{method} {path} {status}")


def test_every_response_describes_its_headers() -> None:
    for case in operations():
        try:
            check_headers(*case.values)
        except AssertionError as error:
            error.add_note(case.id)
            raise


def check_headers(method: str, status: int, response: dict[str, Any]) -> None:
    headers = response["headers"].keys()
    assert headers >= {"Raftkv-Revision", "Raftkv-Served-By", "Raftkv-Leader", "Raftkv-Term", "Request-Id"}
    if status in (202, 307):
        assert "Location" in headers
    if status in (429, 503) or "in_flight" in response.get("x-codes", ()):
        assert "Retry-After" in headers
    if status == 405:
        assert "Allow" in headers
    if status == 304 or "precondition_failed" in response.get("x-codes", ()):
        assert "ETag" in headers
    if status >= 400 and method != "head":
        (content,) = response["content"].values()
        assert content["examples"].keys() == set(response["x-codes"])
    if method == "head":
        assert "content" not in response


@pytest.mark.parametrize("path", ["/v1/kv/{key}", "/v1/kv"])
def test_a_value_that_was_stored_as_json_matches_the_schema_of_a_get(path: str) -> None:
    responses = DOCUMENT["paths"][path]["get"]["responses"]
    for value in ({"version": "1.2"}, [1, 2], True, None):
        validator(responses["200"]["content"][JSON]["schema"]).validate(value)
    assert JSON not in responses["206"]["content"]


def test_generated_clients_keep_the_return_types_of_their_reads() -> None:
    """Generators take a method's type from the first media type, and the release gate ignores their order."""

    def first_schema(path: str, status: str) -> dict[str, Any]:
        first, *_ = DOCUMENT["paths"][path]["get"]["responses"][status]["content"].values()
        return first["schema"]

    for status in ("200", "206"):
        assert first_schema("/v1/kv/{key}", status) == {"type": "string", "format": "binary"}
    assert first_schema("/v1/kv", "200")["anyOf"][:2] == [
        {"$ref": "#/components/schemas/KeyPage"},
        {"$ref": "#/components/schemas/Item"},
    ]


def undescribed(schema: dict[str, Any], path: str, visited: set[str]) -> Iterator[str]:
    """Yields the fields, at any depth, that have no description and are not an object that has one."""
    schemas = DOCUMENT["components"]["schemas"]

    def is_described(part: dict[str, Any]) -> bool:
        target = schemas.get(part.get("$ref", "").rpartition("/")[2], {})
        return "description" in part | target or any(map(is_described, part.get("anyOf", ())))

    if (name := schema.get("$ref", "").rpartition("/")[2]) and name not in visited:
        yield from undescribed(schemas[name], path, visited | {name})
    for part in (*schema.get("anyOf", ()), *schema.get("allOf", ()), *filter(None, [schema.get("items")])):
        yield from undescribed(part, path, visited)
    for name, field in schema.get("properties", {}).items():
        if not is_described(field) or field.get("description", "").startswith("The default is"):
            yield f"{path}.{name}"
        yield from undescribed(field, f"{path}.{name}", visited)


def test_every_field_of_a_request_and_of_the_status_has_a_description() -> None:
    described = {**REQUEST_SCHEMAS, "status": RESPONSE_SCHEMAS["status"]}
    assert [field for name, schema in described.items() for field in undescribed(schema, name, set())] == []
    assert "limits.limits.unit" in undescribed(RESPONSE_SCHEMAS["limits"], "limits", set())


def test_a_docstring_describes_its_field_in_the_terms_of_json() -> None:
    fields = DOCUMENT["components"]["schemas"]["NodeStatus"]["properties"]
    assert fields["leader"]["description"] == "Name of the leader, or null if unknown."
    assert fields["drill"]["description"] == "Null if `--drill-interval` is not set."


def test_the_document_is_served_without_the_source(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(_module: object) -> str:
        raise OSError("could not get source code")

    monkeypatch.setattr(docstrings.inspect, "getsource", missing)
    monkeypatch.setattr(docstrings, "_docstrings", docstrings._docstrings.__wrapped__)
    schemas = document("1.0")["components"]["schemas"]
    assert schemas["NodeStatus"]["properties"]["name"] == {"type": "string"}
