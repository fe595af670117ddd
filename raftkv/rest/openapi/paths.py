"""Arranges the operations by path and method. PURE.

OpenAPI allows one operation for each path and method. But `/v1/kv` has two: one on a range of keys, and with
`?key=` one on a single key. These are merged into an operation that has the parameters and responses of both.
"""

from __future__ import annotations

from raftkv.api.routes import BY_QUERY, ROUTES, STORE_TEMPLATE, Route
from raftkv.rest.openapi.json_schema import (
    BINARY,
    TEXT,
    Json,
)
from raftkv.rest.openapi.operations import operation


def by_template() -> Json:
    paths: Json = {}
    for route in ROUTES:
        paths.setdefault(route.template, {}).update(_by_method(route, route.name))
    shared = paths[STORE_TEMPLATE]
    for route in BY_QUERY.values():
        for method, of_key in _by_method(route, f"{route.name}_by_query").items():
            if method in shared:
                _merge_into(shared[method], of_key)
            else:
                shared[method] = of_key
    return paths


def _by_method(route: Route, operation_id: str) -> Json:
    """Returns the route's operations. A GET route also serves HEAD, whose responses have no bodies."""
    operations = {route.method.lower(): operation(route, operation_id)}
    if route.method == "GET":
        head = operations["head"] = operation(route, f"head_{operation_id}")
        for response in head["responses"].values():
            response.pop("content", None)
    return operations


def _merge_into(of_range: Json, of_key: Json) -> None:
    of_range["summary"] = f"{of_range['summary']}; with ?key=: {of_key['summary'].lower()}"
    declared = {(parameter["in"], parameter["name"]) for parameter in of_range["parameters"]}
    of_range["parameters"] += [
        parameter
        for parameter in of_key["parameters"]
        if (parameter["in"], parameter["name"]) not in declared
    ]
    for status, response in of_key["responses"].items():
        for media in response.get("content", {}).values():
            if media["schema"] is BINARY:  # or a generated client would return a list as a file too
                media["schema"] = TEXT
        if status not in of_range["responses"]:
            of_range["responses"][status] = response
        elif status == "200":
            both = of_range["responses"][status]
            both["description"] = f"{both['description']} With ?key=: {response['description']}"
            both["headers"] |= response["headers"]
            if "content" in both:
                both["content"] = _either(response["content"], both["content"])


def _either(of_key: Json, of_range: Json) -> Json:
    """Returns content that matches either of two schemas. Generators take the type of `of_range`."""
    merged = {**of_range, **of_key}
    for kind in of_key.keys() & of_range.keys():
        merged[kind] = {"schema": {"anyOf": [of_range[kind]["schema"], of_key[kind]["schema"]]}}
        merged[kind]["examples"] = {
            "many": {"value": of_range[kind]["example"]},
            "one": {"value": of_key[kind]["example"]},
        }
    return merged
