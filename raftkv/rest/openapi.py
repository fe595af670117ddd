"""Generates the OpenAPI 3.1 document. PURE.

It uses the server's own tables of routes, problems and limits, so the two can't drift apart.

Clients are generated from it, which constrains its form. Defaults are only described in words: generated
clients would send them with every request, although some depend on a node's settings or exclude each other.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Any

from raftkv.api.parameters import CONSISTENCY
from raftkv.api.routes import BY_QUERY, EVERYWHERE, ROUTES, STORE_TEMPLATE, Access, Route
from raftkv.errors import Outcome
from raftkv.kv.operations.parameter import INTEGER_MAX, Parameter
from raftkv.model import DEFAULT_CONTENT_TYPE
from raftkv.rest.examples import EVENT, LINES, PROBLEM_DETAILS, REQUESTS
from raftkv.rest.json_schema import COMPONENTS, REQUEST_SCHEMAS, RESPONSE_SCHEMAS, example_of
from raftkv.wire.problems import PROBLEM, TABLE, Status
from raftkv.wire.query import IN_BASE64
from raftkv.wire.responses import EVENTS, JSON, NDJSON

TEXT = {"type": "string"}
BASE64 = {**TEXT, "contentEncoding": "base64"}
BINARY = {**TEXT, "format": "binary"}
ANY_TYPE = "*/*"

COMMON_HEADERS = {
    "Cache-Control": "no-cache: revalidate before each use.",
    "Raftkv-Revision": "The revision of the node that served the request, which may be the leader.",
    "Raftkv-Served-By": "The node that served the request.",
    "Raftkv-Leader": "The leader's client URL, where known.",
    "Raftkv-Term": "The raft term on this node.",
    "Request-Id": "The request's id, or a new one.",
}
# Headers that only some responses have; see `headers_of`.
RESPONSE_HEADERS = {
    "Accept-Ranges": "bytes, on a large value.",
    "Allow": "The methods that the route supports.",
    "Content-Range": "The byte range in the body, and the size of the whole value.",
    "Content-Security-Policy": "Restricts what a browser may do with the body. A value may do nothing.",
    "ETag": "The key's mod_revision in quotes. For part of a snapshot, its SHA-256.",
    "Location": "The leader's URL, or the operation's status.",
    "Raftkv-Applied-Revision": "On a stale read: the revision that this node had applied.",
    "Raftkv-Consistency": "The consistency of the read: linearizable or stale.",
    "Raftkv-Next-Cursor": "The cursor of the next page, for an NDJSON list.",
    "Raftkv-Replayed": "true if this is the stored outcome for this idempotency key.",
    "Repr-Digest": "The SHA-256 of a whole large value, as in RFC 9530.",
    "Retry-After": "Seconds.",
    "WWW-Authenticate": "Bearer: a token, or another one, is needed.",
    "X-Content-Type-Options": "nosniff: browsers must not guess the type.",
}
HEADER_HELP = {
    "Accept": "application/x-ndjson for one item per line.",
    "Content-Type": "Stored with the value, and returned with it.",
    "Idempotency-Key": "1 to 128 printable bytes. A repeated request gets the first response.",
    "If-Match": 'Only if the key\'s revision is this ETag, such as "57", or * for any.',
    "If-None-Match": "On a write, *: only if the key doesn't exist. On a read: 304 if the ETag matches.",
    "If-Range": "An ETag. If the key has another revision, Range is ignored.",
    "Last-Event-ID": "Like `after`. Browsers send it when they reconnect.",
    "Raftkv-Route": "What a follower does with a write: forward, redirect or local.",
    "Raftkv-Snapshot-Format": "The newest format that you read, by default 5. A newer snapshot is converted.",
    "Range": "One range of the raw value, such as bytes=0-99, bytes=100- or bytes=-100.",
    "Request-Id": "1 to 128 printable characters. The response and the logs have it too.",
}
NAME_HELP = {
    "key": "1 to 4096 bytes of UTF-8, slashes included.",
    "id": "The id.",
    "number": "Counts from 0.",
    "name": "The name, slashes percent-encoded.",
}

# The names of routes.
_CONSOLE = ("console", "console_file")
_WITH_ETAG = {"get_key", "put_key", "change_key", "get_snapshot_manifest", "get_snapshot_chunk", *_CONSOLE}

# How a request may be denied, by the access rule of its route. Other rules have all `_AUTH_CODES`.
_AUTH_CODES = ("unauthenticated", "forbidden", "rate_limited")
_DENIALS: dict[Access, tuple[str, ...]] = {"open": (), "token": ("unauthenticated", "rate_limited")}

# The headers of error responses, each with the codes that have it.
_AFTER_READ = {"key_not_found", "lease_not_found", "compacted", "range_not_satisfiable"}
_PROBLEM_HEADERS = {
    "WWW-Authenticate": {"unauthenticated"},
    "Allow": {"method_not_allowed"},
    "ETag": {"precondition_failed"},
    "Content-Range": {"range_not_satisfiable"},
    "Raftkv-Consistency": _AFTER_READ,
    "Raftkv-Applied-Revision": _AFTER_READ,
}

# Statuses and outcomes by problem code. Two types may share a code, never a status for different meanings.
STATUS_BY_CODE: dict[str, Status] = {}
OUTCOME_BY_CODE: dict[str, Outcome] = {}
for _kind, _row in TABLE.items():
    STATUS_BY_CODE.setdefault(_kind.code, _row)
    OUTCOME_BY_CODE.setdefault(_kind.code, _kind.outcome)


def document(version: str, *, tokens: bool = False) -> dict[str, Any]:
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
        "paths": paths(),
        "components": {
            "schemas": schemas(),
            "responses": responses(),
            "headers": headers(),
            "examples": examples(),
            "securitySchemes": {
                "token": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "Required if the nodes run with --auth tokens.",
                }
            },
        },
    }


def paths() -> dict[str, Any]:
    by_template: dict[str, Any] = {}
    for route in ROUTES:
        path_item = by_template.setdefault(route.template, {})
        path_item[route.method.lower()] = operation(route, route.name)
        if route.method == "GET":
            path_item["head"] = without_bodies(operation(route, "head_" + route.name))
    store = by_template[STORE_TEMPLATE]
    for method, route in BY_QUERY.items():
        _merge(store, method.lower(), operation(route, route.name + "_by_query"))
        if method == "GET":
            head = operation(route, "head_" + route.name + "_by_query")
            _merge(store, "head", without_bodies(head))
    return by_template


def without_bodies(described: dict[str, Any]) -> dict[str, Any]:
    """Removes the response bodies, for HEAD."""
    for response in described["responses"].values():
        response.pop("content", None)
    return described


def _merge(path_item: dict[str, Any], method: str, of_key: dict[str, Any]) -> None:
    """Merges `/v1/kv?key=` into the same path and method, for which OpenAPI allows only one operation."""
    if method not in path_item:
        path_item[method] = of_key
        return
    of_range = path_item[method]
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


def _either(of_key: dict[str, Any], of_range: dict[str, Any]) -> dict[str, Any]:
    """Returns content that matches either of two schemas. Generators take the type of `of_range`."""
    merged = {**of_range, **of_key}
    for kind in of_key.keys() & of_range.keys():
        merged[kind] = {"schema": {"anyOf": [of_range[kind]["schema"], of_key[kind]["schema"]]}}
        merged[kind]["examples"] = {
            "many": {"value": of_range[kind]["example"]},
            "one": {"value": of_key[kind]["example"]},
        }
    return merged


def operation(route: Route, operation_id: str) -> dict[str, Any]:
    spec: dict[str, Any] = {
        "operationId": operation_id,
        "summary": route.summary,
        "parameters": [
            *_path_parameters(route),
            *chain.from_iterable(map(_query_parameters, route.parameters)),
            *(_header_parameter(name) for name in route.headers),
        ],
        "responses": {
            **{str(status): _response(route, status, text) for status, text in route.responses.items()},
            **_problems(route),
        },
        "x-access": route.access,
    }
    if route.access == "open":
        spec["security"] = []
    if route.body is not None:
        spec["requestBody"] = _request_body(route, route.body)
    return spec


def _request_body(route: Route, media_type: str) -> dict[str, Any]:
    content: dict[str, Any] = {"schema": BINARY}
    if route.name in REQUESTS:
        _, example = REQUESTS[route.name]
        content["example"] = example
        if media_type == JSON:
            content["schema"] = REQUEST_SCHEMAS[route.name]
        elif media_type == NDJSON:  # JSON Schema has no lines, so `x-line` says what each line is
            content["schema"] = {**TEXT, "contentMediaType": NDJSON}
            content["x-line"] = REQUEST_SCHEMAS[route.name]
    return {
        "required": route.name != "change_key",  # some of its operations take no value
        "content": dict.fromkeys(_media_types(media_type), content),
    }


def _media_types(*kinds: str) -> tuple[str, ...]:
    """Generators take the first type, and pass bytes on unchanged only if it is a concrete one."""
    return (DEFAULT_CONTENT_TYPE, *kinds) if ANY_TYPE in kinds else kinds


def _path_parameters(route: Route) -> list[dict[str, Any]]:
    return [
        {"name": name, "in": "path", "required": True, "description": text, "schema": {"type": "string"}}
        for name, text in NAME_HELP.items()
        if "{" + name + "}" in route.template
    ]


def _query_parameters(parameter: Parameter) -> Iterator[dict[str, Any]]:
    """Yields the parameter, and for a key or prefix also its base64 variant."""
    default = "" if parameter.default is None else f" The default is `{parameter.default}`."
    described = [(parameter.name, parameter.help + default, _schema(parameter))]
    for name, plain in IN_BASE64.items():
        if plain == parameter.name:
            described.append((name, f"`{plain}` in base64, if it is not UTF-8.", BASE64))
    for name, help, schema in described:
        yield {"name": name, "in": "query", "required": False, "description": help, "schema": schema}


def _schema(parameter: Parameter) -> dict[str, Any]:
    match parameter.kind:
        case "integer":
            schema: dict[str, Any] = {"type": "integer", "format": "int64", "minimum": parameter.minimum}
            if parameter.maximum != INTEGER_MAX:
                schema["maximum"] = parameter.maximum
            return schema
        case "boolean":
            return {"type": "boolean"}
        case "choice":
            schema = {"type": "string", "enum": list(parameter.choices)}
        case "ttl":
            schema = {"type": "string", "pattern": r"^[0-9]+(\.[0-9]+)?(ms|s|m|h|d)?$"}
        case "lease":
            schema = {"type": "string", "pattern": "^[0-9A-Fa-f]{1,16}$"}
        case "seconds":
            schema = {"type": "string", "pattern": r"^[0-9]+(\.[0-9]+)?(ms|s)?$"}
        case _:
            schema = {"type": "string"}
    return schema


def _header_parameter(name: str) -> dict[str, Any]:
    return {
        "name": name,
        "in": "header",
        "required": False,
        "description": HEADER_HELP[name],
        "schema": {"type": "string"},
    }


def _response(route: Route, status: int, text: str) -> dict[str, Any]:
    response: dict[str, Any] = {"description": text, "headers": _headers(headers_of(route, status))}
    if status not in (304, 307):
        response["content"] = {kind: _content(route, kind) for kind in _media_types(*route.produces)}
    return response


def _content(route: Route, kind: str) -> dict[str, Any]:
    if kind == JSON and route.name in RESPONSE_SCHEMAS:
        schema = RESPONSE_SCHEMAS[route.name]
        return {"schema": schema, "example": example_of(schema)}
    if kind == NDJSON and route.name in LINES:
        return {"schema": {**TEXT, "contentMediaType": NDJSON}, "example": LINES[route.name]}
    if kind == EVENTS:
        return {"schema": {**TEXT, "contentMediaType": EVENTS}, "example": EVENT}
    if kind == JSON:
        return {"schema": {"type": "object"}}
    return {"schema": TEXT if kind.startswith("text/") else BINARY}


def headers_of(route: Route, status: int) -> tuple[str, ...]:
    """Returns the headers of a response that is not an error, other than the common ones."""
    names = []
    if status in (202, 307):
        names.append("Location")
    if status == 304 or (route.name in _WITH_ETAG and status != 307):
        names.append("ETag")
    if CONSISTENCY in route.parameters:
        names += ["Raftkv-Consistency", "Raftkv-Applied-Revision"]
    if "Idempotency-Key" in route.headers and status != 307:
        names.append("Raftkv-Replayed")
    if route.name == "list_keys":
        names.append("Raftkv-Next-Cursor")
    if route.name == "get_key" and status != 304:
        names += ["Accept-Ranges", "Repr-Digest"]
    if status == 206:
        names.append("Content-Range")
    if route.name in ("get_key", *_CONSOLE):
        names += ["Content-Security-Policy", "X-Content-Type-Options"]
    return tuple(names)


def _headers(names: tuple[str, ...]) -> dict[str, Any]:
    return {name: {"$ref": f"#/components/headers/{name}"} for name in (*COMMON_HEADERS, *names)}


def codes_of(route: Route) -> tuple[str, ...]:
    """Returns every problem code that the route can respond with."""
    return tuple(dict.fromkeys((*EVERYWHERE, *_DENIALS.get(route.access, _AUTH_CODES), *route.problems)))


def _problems(route: Route) -> dict[str, Any]:
    """Returns one response per error status, which lists its codes."""
    by_status: dict[int, list[str]] = {}
    for code in codes_of(route):
        by_status.setdefault(STATUS_BY_CODE[code].status, []).append(code)
    return {
        str(status): {
            "description": " or ".join(f"`{code}`: {STATUS_BY_CODE[code].title}" for code in codes),
            "headers": _headers(_problem_headers(codes)),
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


def headers() -> dict[str, Any]:
    return {
        name: {"description": text, "schema": {"type": "string"}}
        for name, text in (COMMON_HEADERS | RESPONSE_HEADERS).items()
    }


def examples() -> dict[str, Any]:
    """Returns an example problem for each code."""
    return {
        code: {
            "value": {
                "type": f"/docs#{code}",
                "title": row.title,
                "status": row.status,
                "detail": PROBLEM_DETAILS.get(code, row.title),
                "code": code,
                "outcome": OUTCOME_BY_CODE[code],
                "request_id": "8c5bba949a94-28",
            }
        }
        for code, row in sorted(STATUS_BY_CODE.items())
    }


def responses() -> dict[str, Any]:
    return {
        "Problem": {
            "description": "RFC 9457.",
            "content": {PROBLEM: {"schema": {"$ref": "#/components/schemas/Problem"}}},
        }
    }


def schemas() -> dict[str, Any]:
    problem = COMPONENTS["Problem"]
    # A field that is None is omitted, never sent as null.
    fields = {name: field.get("anyOf", [field])[0] for name, field in problem["properties"].items()}
    fields["code"] = {**TEXT, "enum": sorted(STATUS_BY_CODE)}
    return {**COMPONENTS, "Problem": {**problem, "properties": fields}}
