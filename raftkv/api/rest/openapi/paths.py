"""Describes each route as an Operation Object of OpenAPI, and arranges these by path and method. PURE (no
I/O).

OpenAPI allows one operation for each path and method. But `/v1/kv` has two: one on a range of keys, and with
`?key=` one on a single key. These are merged into an operation that has the parameters and responses of both.
"""

from __future__ import annotations

from collections.abc import Iterator
from http import HTTPStatus
from itertools import chain

from raftkv.api.pipeline.routes import BY_QUERY, ROUTES, STORE_TEMPLATE, Route
from raftkv.api.rest.openapi import errors, headers
from raftkv.api.rest.openapi.examples import EVENT, LINES, REQUESTS
from raftkv.api.rest.openapi.json_schema import (
    BASE64,
    BINARY,
    REQUEST_SCHEMAS,
    RESPONSE_SCHEMAS,
    TEXT,
    Json,
    example_of,
)
from raftkv.api.wire.parsing import IN_BASE64
from raftkv.api.wire.responses import EVENTS, JSON, NDJSON
from raftkv.kv.operations.parameter import INTEGER_MAX, Parameter
from raftkv.model import DEFAULT_CONTENT_TYPE

ANY_TYPE = "*/*"
# A value is returned with the content type that it was stored with, so this schema accepts any JSON. A
# narrower schema would make generated clients fail on values that are JSON. So would a union with `Item`,
# which the generator oapi-codegen decodes as an object.
ANY_JSON = {"description": "A value that was stored as JSON. With `format=json`, it is an `Item` instead."}
PATH_PARAMETERS = {
    "key": "The key: 1 to 4096 bytes of UTF-8. It may contain slashes.",
    "id": "ID of the resource. For a cluster member, this is its name.",
    "number": "Chunk number, starting at 0.",
    "name": "Name of the resource. That of a lock or an election may contain slashes.",
}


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
    operations = {route.method.lower(): describe(route, operation_id)}
    if route.method == "GET":
        head = operations["head"] = describe(route, f"head_{operation_id}")
        for response in head["responses"].values():
            response.pop("content", None)
    return operations


def _merge_into(of_range: Json, of_key: Json) -> None:
    of_range["summary"] = f"{of_range['summary']}. With ?key=, {of_key['summary'].lower()}"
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
        elif "x-codes" in response:
            merged = errors.responses(of_range["responses"][status]["x-codes"] + response["x-codes"])[status]
            # A response to HEAD has no `content` field.
            of_range["responses"][status] = {field: merged[field] for field in response}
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
        schemas = [of_range[kind]["schema"], of_key[kind]["schema"]]
        # Here `Item` can be listed too, because `ANY_JSON` remains in the union for all other values.
        if schemas[1] is ANY_JSON:
            schemas.insert(1, RESPONSE_SCHEMAS["get_key"])
        merged[kind] = {"schema": {"anyOf": schemas}}
        merged[kind]["examples"] = {
            "many": {"value": of_range[kind]["example"]},
            "one": {"value": of_key[kind]["example"]},
        }
    return merged


def describe(route: Route, operation_id: str) -> Json:
    """Returns the Operation Object of one route."""
    spec: Json = {
        "operationId": operation_id,
        "summary": route.summary,
        "parameters": [
            *_path_parameters(route),
            *chain.from_iterable(map(_query_parameters, route.parameters)),
            *map(headers.parameter, route.headers),
        ],
        "responses": {
            **{str(status): _response(route, status, text) for status, text in route.responses.items()},
            **errors.responses(errors.codes_of(route)),
        },
        "x-access": route.access,
    }
    if route.access == "open":
        spec["security"] = []  # overrides the document's, which asks for a token
    # A generated Go client can't omit a binary body, even an optional one. So of the two addresses of
    # `change_key`, one is described without a body and the other with one. A node accepts both at either.
    if operation_id == "change_key":
        spec["summary"] = "Increment a value or set its TTL. To append, send the data as the body"
    elif route.body is not None:
        spec["requestBody"] = _request_body(route, route.body)
    return spec


def _request_body(route: Route, media_type: str) -> Json:
    content: Json = {"schema": BINARY}
    if route.name in REQUESTS:
        content["example"] = REQUESTS[route.name].example
        if media_type == JSON:
            content["schema"] = REQUEST_SCHEMAS[route.name]
        elif media_type == NDJSON:  # JSON Schema has no lines, so `x-line` says what each line is
            content["schema"] = {**TEXT, "contentMediaType": NDJSON}
            content["x-line"] = REQUEST_SCHEMAS[route.name]
    return {"required": True, "content": dict.fromkeys(_media_types(media_type), content)}


def _media_types(*kinds: str) -> tuple[str, ...]:
    """Puts a concrete type before `*/*`. Client generators take the first type, and pass bytes on unchanged
    only if that is concrete."""
    return (DEFAULT_CONTENT_TYPE, *kinds) if ANY_TYPE in kinds else kinds


def _path_parameters(route: Route) -> list[Json]:
    return [
        {"name": name, "in": "path", "required": True, "description": text, "schema": TEXT}
        for name, text in PATH_PARAMETERS.items()
        if "{" + name + "}" in route.template
    ]


def _query_parameters(parameter: Parameter) -> Iterator[Json]:
    """Yields the parameter, and for a key or prefix also its base64 variant."""
    default = "" if parameter.default is None else f" The default is `{parameter.default}`."
    described = [(parameter.name, parameter.help + default, _schema(parameter))]
    for name, plain in IN_BASE64.items():
        if plain == parameter.name:
            described.append((name, f"Base64-encoded alternative to `{plain}`, for binary keys.", BASE64))
    for name, help, schema in described:
        yield {"name": name, "in": "query", "required": False, "description": help, "schema": schema}


def _schema(parameter: Parameter) -> Json:
    match parameter.kind:
        case "integer":
            schema: Json = {"type": "integer", "format": "int64", "minimum": parameter.minimum}
            if parameter.maximum != INTEGER_MAX:
                schema["maximum"] = parameter.maximum
            return schema
        case "boolean":
            return {"type": "boolean"}
        case "choice":
            return {**TEXT, "enum": list(parameter.choices)}
        case "ttl" | "delay":
            return {**TEXT, "pattern": r"^[0-9]+(\.[0-9]+)?(ms|s|m|h|d)?$"}
        case "lease":
            return {**TEXT, "pattern": "^[0-9A-Fa-f]{1,16}$"}
        case "seconds":
            return {**TEXT, "pattern": r"^[0-9]+(\.[0-9]+)?(ms|s)?$"}
        case _:
            return TEXT


def _response(route: Route, status: int, text: str) -> Json:
    response: Json = {"description": text, "headers": headers.references(headers.of_success(route, status))}
    if status not in (HTTPStatus.NOT_MODIFIED, HTTPStatus.TEMPORARY_REDIRECT):
        response["content"] = {kind: _content(route, kind) for kind in _media_types(*route.produces)}
    if status == HTTPStatus.PARTIAL_CONTENT:  # A part of a JSON value is not JSON, and is left to `*/*`.
        response["content"].pop(JSON, None)
    return response


def _content(route: Route, kind: str) -> Json:
    if kind == JSON and route.name in RESPONSE_SCHEMAS:
        schema = RESPONSE_SCHEMAS[route.name]
        return {"schema": ANY_JSON if route.name == "get_key" else schema, "example": example_of(schema)}
    if kind == NDJSON and route.name in LINES:
        return {"schema": {**TEXT, "contentMediaType": NDJSON}, "example": LINES[route.name]}
    if kind == EVENTS:
        return {"schema": {**TEXT, "contentMediaType": EVENTS}, "example": EVENT}
    if kind == JSON:
        return {"schema": {"type": "object"}}
    return {"schema": TEXT if kind.startswith("text/") else BINARY}
