"""Steps derived from the latest release's API description, so that they omit no route or parameter."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

from tests.releases.history import LATEST

SURFACE = json.loads((LATEST.golden / "surface.json").read_text())
ROUTES = {route: operation for route, operation in SURFACE["openapi"].items() if operation}  # without HEAD
# A token for each built-in role. They may touch no key that the requests name.
ROLES = {"READER": "read", "WRITER": "write", "ADMIN": "admin"}
# Any name is valid for a lock or a queue, so some of these requests succeed.
GRANTS_A_LEASE = ("POST /v1/locks", "POST /v1/elections", "POST /v1/queues/claim")


def refusals() -> str:
    """Each route without a token, with too small a role, at a follower, and with each parameter wrong."""
    return "\n".join(_refusals())


def _refusals() -> Iterator[str]:
    for name, role in ROLES.items():
        body = json.dumps({"name": role, "grants": [{"role": role, "prefix": "elsewhere/"}]})
        yield f"POST /v1/tokens | {body} | {name}=token"
    for route, operation in ROUTES.items():
        request, parameters = _request(route), operation["parameters"]
        yield f"{request} | Authorization: | no body"
        yield from (f"{request} | Authorization: Bearer ${name} | no body" for name in ROLES)
        if "header Raftkv-Route" in parameters:
            yield f"{request} | at n2 | Raftkv-Route: redirect | no body"
        ttl = ' | {"ttl": "1d"}' if route.startswith(GRANTS_A_LEASE) else ""
        for place, name in map(str.split, parameters):
            if place == "query":
                yield f"{request}?{name}=-1{ttl} | no body"


def without_leader() -> str:
    """Each route that can be told not to wait. How a forwarded request ends would depend on timing."""
    routes = (route for route, operation in ROUTES.items() if "query timeout" in operation["parameters"])
    return "\n".join(
        f"{_request(each)}?timeout=0.01 | at n2 | Raftkv-Route: local | no body" for each in routes
    )


def _request(route: str) -> str:
    return re.sub(r"\{\w+\}", "404", route)
