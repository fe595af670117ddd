"""Generates the OpenAPI 3.1 document.

It uses the server's own tables of routes, problems and limits, so the two can't drift apart.

Clients are generated from it, which constrains its form. Defaults are only described in words: generated
clients would send them with every request, although some depend on a node's settings or exclude each other.

    paths.py         the operations: the parameters, body and responses of each route
    headers.py       the headers of requests and responses
    errors.py        the error responses
    examples.py      the type and an example of each body; `json_schema.py` turns types into schemas
    docstrings.py    the descriptions of the schemas' fields
"""

from __future__ import annotations

from raftkv.api.rest.openapi import errors, headers, paths
from raftkv.api.rest.openapi.json_schema import Json, described_components
from raftkv.api.wire.problems import PROBLEM


def document(version: str, *, tokens: bool = False) -> Json:
    """Returns the whole document. `tokens` means that this node requires them (`--auth tokens`)."""
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "raftkv",
            "version": version,
            "summary": "A replicated, linearizable key-value store.",
            "license": {"name": "MIT", "identifier": "MIT"},
        },
        "servers": [{"url": "/"}],
        "security": [{"token": []}] if tokens else [{"token": []}, {}],
        "paths": paths.by_template(),
        "components": {
            "schemas": {**described_components(), "Problem": errors.problem_schema()},
            "responses": {
                "Problem": {
                    "description": "RFC 9457.",
                    "content": {PROBLEM: {"schema": {"$ref": "#/components/schemas/Problem"}}},
                }
            },
            "headers": headers.components(),
            "examples": errors.examples(),
            "securitySchemes": {
                "token": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "Required if the nodes run with --auth tokens.",
                }
            },
        },
    }
