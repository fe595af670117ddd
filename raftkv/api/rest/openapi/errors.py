"""Describes the error responses, from the server's table of problems (`api/wire/problems.py`). PURE (no I/O).

A route declares problem codes, but OpenAPI has one response for each status. So the codes are grouped by
status, and the extension `x-codes` lists those of each group.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftkv.api.pipeline.routes import EVERYWHERE, Access, Route
from raftkv.api.rest.openapi import headers
from raftkv.api.rest.openapi.examples import PROBLEM_DETAILS
from raftkv.api.rest.openapi.json_schema import (
    COMPONENTS,
    TEXT,
    Json,
)
from raftkv.api.wire.problems import PROBLEM, TABLE

# How a request may be denied, by the access rule of its route. Other rules have all `_AUTH_CODES`.
_AUTH_CODES = ("unauthenticated", "forbidden", "rate_limited")
_DENIALS: dict[Access, tuple[str, ...]] = {"open": (), "token": ("unauthenticated", "rate_limited")}

# The headers of error responses, each with the codes that have it.
# These errors occur after the read's consistency is known, so they report it.
_AFTER_READ = {"key_not_found", "lease_not_found", "compacted", "range_not_satisfiable"}
_PROBLEM_HEADERS = {
    "WWW-Authenticate": {"unauthenticated"},
    "Allow": {"method_not_allowed"},
    "ETag": {"precondition_failed"},
    "Content-Range": {"range_not_satisfiable"},
    "Raftkv-Cluster": {"compacted", "precondition_failed", "range_not_satisfiable"},
    "Raftkv-Consistency": _AFTER_READ,
    "Raftkv-Applied-Revision": _AFTER_READ,
}

# Where error types share a code, the first one in the table stands for all.
_TYPE_BY_CODE = {kind.code: kind for kind in reversed(TABLE)}
STATUS_BY_CODE = {code: TABLE[kind] for code, kind in _TYPE_BY_CODE.items()}


def codes_of(route: Route) -> tuple[str, ...]:
    """Returns every problem code that the route can respond with."""
    return tuple(dict.fromkeys((*EVERYWHERE, *_DENIALS.get(route.access, _AUTH_CODES), *route.problems)))


def responses(all_codes: Iterable[str]) -> Json:
    """Returns one response per error status, which lists its codes."""
    by_status: dict[int, list[str]] = {}
    for code in dict.fromkeys(all_codes):
        by_status.setdefault(STATUS_BY_CODE[code].status, []).append(code)
    return {
        str(status): {
            "description": " or ".join(f"`{code}`: {STATUS_BY_CODE[code].title}" for code in codes),
            "headers": headers.references(_problem_headers(codes)),
            "content": {
                PROBLEM: {
                    "schema": {"$ref": "#/components/schemas/Problem"},
                    "examples": {code: {"$ref": f"#/components/examples/{code}"} for code in codes},
                }
            },
            "x-codes": codes,
        }
        for status, codes in sorted(by_status.items())
    }


def _problem_headers(codes: list[str]) -> tuple[str, ...]:
    rows = [STATUS_BY_CODE[code] for code in codes]
    names = ["Retry-After"] if any(row.retry_after_seconds is not None for row in rows) else []
    names += [name for name, having in _PROBLEM_HEADERS.items() if not having.isdisjoint(codes)]
    return tuple(names)


def examples() -> Json:
    """Returns an example problem for each code."""
    return {
        code: {
            "value": {
                "type": f"/docs#{code}",
                "title": row.title,
                "status": row.status,
                "detail": PROBLEM_DETAILS.get(code, row.title),
                "code": code,
                "outcome": _TYPE_BY_CODE[code].outcome,
                "request_id": "8c5bba949a94-28",
            }
        }
        for code, row in sorted(STATUS_BY_CODE.items())
    }


def problem_schema() -> Json:
    problem = COMPONENTS["Problem"]
    # msgspec describes an optional field as anyOf its type and null. But it is omitted, never sent as null.
    fields = {name: field.get("anyOf", [field])[0] for name, field in problem["properties"].items()}
    fields["code"] = {**TEXT, "enum": sorted(STATUS_BY_CODE)}
    return {**problem, "properties": fields}
