"""Runs the Postman collection with newman on a live cluster. Every request is sent and every assertion
holds."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator, Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.parse import unquote

import pytest
from jsonschema import Draft202012Validator

from cluster.local import find_base_port
from raftkv.api.pipeline.router import match
from raftkv.api.rest.openapi import document
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_settled
from tests.unit.loadtest.collection import ALL

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.needs("node", "npm")


@pytest.fixture(scope="module")
def local(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    secure = request.param == "secure"
    directory = tmp_path_factory.mktemp("postman")
    with LocalCluster(directory, base_port=find_base_port(), tls=secure, auth=secure) as cluster:
        cluster.start_all()
        wait_settled(cluster)
        yield cluster


def run_collection(url: str, *options: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [ROOT / "loadtest" / "postman" / "run", url, *options],
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.soak
@pytest.mark.parametrize("local", ["secure", "open"], indirect=True)
def test_collection_passes_on_a_live_cluster(local: LocalCluster, tmp_path: Path) -> None:
    role = "follower" if local.auth else "leader"
    leader = local.wait_leader()
    name = leader if role == "leader" else next(name for name in local.names if name != leader)
    report = tmp_path / "report.json"
    result = run_collection(
        local.api_url(name),
        *("--reporters", "cli,json", "--reporter-json-export", str(report)),
        REQUIRE_FOLLOWER="true",
        **({"RAFTKV_TOKEN_FILE": str(local.token_path)} if local.auth else {}),
        **({"RAFTKV_CA_FILE": str(local.tls_dir / "ca.pem")} if local.tls else {}),
    )
    assert result.returncode == 0, result.stdout + result.stderr
    run = json.loads(report.read_text())["run"]
    assert run["failures"] == []
    sent = {execution["item"]["name"] for execution in run["executions"] if "response" in execution}
    skipped = {operation["name"] for operation in ALL} - sent
    assert len(skipped) == (0 if local.auth else 6)  # An open cluster creates no token.
    assert all("token" in name for name in skipped)
    assert run["stats"]["assertions"]["total"] > 3 * len(ALL)
    assert run["stats"]["assertions"]["failed"] == 0
    responses = [execution for execution in run["executions"] if "response" in execution]
    wrong = [sentence for response in responses for sentence in mismatches(response)]
    assert not wrong, "\n".join(wrong)


@pytest.mark.soak
@pytest.mark.parametrize("local", ["secure"], indirect=True)
def test_the_harmless_part_administers_nothing(local: LocalCluster, tmp_path: Path) -> None:
    wait_settled(local)
    report = tmp_path / "report.json"
    result = run_collection(
        local.api_url("n1"),
        *("--harmless", "--reporters", "cli,json", "--reporter-json-export", str(report)),
        RAFTKV_TOKEN_FILE=str(local.token_path),
        RAFTKV_CA_FILE=str(local.tls_dir / "ca.pem"),
    )
    assert result.returncode == 0, result.stdout + result.stderr
    changed = {
        each["request"]["url"]["path"][1]
        for each in json.loads(report.read_text())["run"]["executions"]
        if "response" in each
        and each["request"]["method"] not in ("GET", "HEAD")
        and each["response"]["code"] != 405
    }
    assert changed == {"kv", "batch", "multiplex", "txn", "leases", "locks", "elections", "queues"}


# --- responses against the OpenAPI document ----------------------------------------------------------------

# What HTTP and proxies need, and what belongs to pages alone.
PAGES = {"docs", "console", "console_file"}
UNDESCRIBED = {
    "date",
    "content-type",
    "content-length",
    "connection",
    "transfer-encoding",
    "x-accel-buffering",
}
PAGE = {"content-encoding", "content-security-policy", "referrer-policy", "vary"}


def closed(part: Any) -> Any:
    """Returns the schema with additional properties forbidden."""
    if isinstance(part, list | tuple):
        return [closed(item) for item in part]
    if not isinstance(part, dict):
        return part
    copy = {name: part[name] if name == "allOf" else closed(part[name]) for name in part}
    if "allOf" in part:
        copy["unevaluatedProperties"] = False
    elif part.get("type") == "object" and "properties" in part:
        copy.setdefault("additionalProperties", False)
    return copy


DOCUMENT = document("1")
SCHEMAS = {
    # Behind allOf, where the whole is closed and not its parts.
    name: schema if name in ("NodeStatus", "ServiceStatus") else closed(schema)
    for name, schema in DOCUMENT["components"]["schemas"].items()
}


def mismatches(execution: Mapping[str, Any]) -> Iterator[str]:
    """Returns the differences between a response and the document in status, headers and fields."""
    request, response = execution["request"], execution["response"]
    path = unquote("/" + "/".join(request["url"]["path"])).encode()
    names = [parameter["key"].encode() for parameter in request["url"]["query"]]
    try:
        route = match(request["method"], path, names).route
    except Exception:  # noqa: BLE001  # an unknown route or method
        return
    what = f"{execution['item']['name']}: {request['method']} {route.template} {response['code']}"
    described = DOCUMENT["paths"][route.template][request["method"].lower()]["responses"]
    if str(response["code"]) not in described:
        yield f"{what}: the status is not described"
        return
    documented = described[str(response["code"])]
    sent = {header["key"].lower() for header in response["header"]}
    known = {name.lower() for name in documented["headers"]}
    if unknown := sent - known - UNDESCRIBED - (PAGE if route.name in PAGES else set()):
        yield f"{what}: {unknown} are not described"
    kinds = [header["value"] for header in response["header"] if header["key"].lower() == "content-type"]
    kind = kinds[0] if kinds else ""
    if "json" not in kind or "ndjson" in kind or request["method"] == "HEAD" or "content" not in documented:
        return
    content = documented["content"].get(kind)
    if content is None:
        yield f"{what}: {kind} is not described"
        return
    schema = {**closed(content["schema"]), "components": {"schemas": SCHEMAS}}
    body = json.loads(bytes(response["stream"]["data"]))
    for error in Draft202012Validator(schema).iter_errors(body):
        yield f"{what}: {error.json_path}: {error.message}"


def test_injected_mismatch_is_detected() -> None:
    def execution(code: int, body: object, *headers: str) -> dict[str, Any]:
        return {
            "item": {"name": "planted"},
            "request": {"method": "GET", "url": {"path": ["v1", "limits"], "query": []}},
            "response": {
                "code": code,
                "header": [{"key": name, "value": "application/json"} for name in ("Content-Type", *headers)],
                "stream": {"data": list(json.dumps(body).encode())},
            },
        }

    assert list(mismatches(execution(200, {"limits": []}, "Request-Id"))) == []
    assert list(mismatches(execution(201, {"limits": []})))
    assert list(mismatches(execution(200, {"limits": []}, "X-Planted")))
    assert list(mismatches(execution(200, {"limits": [], "more": 1})))
    assert list(mismatches(execution(200, {})))


class WrongHandler(BaseHTTPRequestHandler):
    """Responds to every request with 200 and an incorrect body."""

    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(b"{}")

    def log_message(self, format: str, *args: object) -> None:
        pass


@pytest.mark.soak
def test_nonconforming_server_fails_the_collection() -> None:
    with ThreadingHTTPServer(("127.0.0.1", 0), WrongHandler) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        try:
            result = run_collection(f"http://127.0.0.1:{server.server_port}", "--folder", "Node and cluster")
        finally:
            server.shutdown()
            thread.join()
    assert result.returncode == 1, result.stdout + result.stderr
    assert "AssertionError" in result.stdout
