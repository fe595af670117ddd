"""The Postman collection requests every route in the OpenAPI document and checks every response."""

from __future__ import annotations

import json
import re
from urllib.parse import unquote

from raftkv.api.pipeline.router import match
from raftkv.api.pipeline.routes import BY_QUERY, ROUTES
from raftkv.api.rest.openapi import document
from tests.unit.loadtest.collection import ALL, FOLDER


def test_every_documented_operation_has_a_request() -> None:
    requested = set[tuple[str, str]]()
    for item in ALL:
        path, _, query = item["request"]["url"]["raw"].partition("}}")[2].partition("?")
        names = [part.partition("=")[0].encode() for part in query.split("&")]
        try:
            route = match(item["request"]["method"], unquote(path).encode(), names).route
        except Exception:  # noqa: BLE001  # the refusals: no such route, or no such method there
            continue
        requested.add((route.method, "?key=" if route in BY_QUERY.values() else route.template))
    implemented = {(route.method, route.template) for route in ROUTES if route.responses}
    assert implemented | {(method, "?key=") for method in BY_QUERY} == requested
    documented = {
        (method.upper(), path)
        for path, methods in document("1")["paths"].items()
        for method, operation in methods.items()
        if method != "head" and any(status.startswith(("2", "3")) for status in operation["responses"])
    }
    assert documented - requested <= {("PUT", "/v1/kv"), ("POST", "/v1/kv")}  # These are the ?key= forms.


def test_every_request_checks_its_response_status() -> None:
    for item in ALL:
        script = "\n".join(
            line for event in item["event"] if event["listen"] == "test" for line in event["script"]["exec"]
        )
        assert re.search(r"pm\.test\(.*pm\.response\.to\.have\.status\(\d{3}\)", script), item["name"]


def test_request_names_are_unique() -> None:
    names = [item["name"] for item in ALL]
    assert len(set(names)) == len(names)


def test_the_lock_file_names_no_registry() -> None:
    lock = json.loads((FOLDER / "package-lock.json").read_text())
    assert not any("resolved" in package for package in lock["packages"].values())
    assert all("integrity" in package for name, package in lock["packages"].items() if name)
