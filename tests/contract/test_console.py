"""The console's static files: their headers and their size."""

from __future__ import annotations

import gzip
import re
from pathlib import Path
from typing import get_args

import pytest

import raftkv
from raftkv.api.pipeline.telemetry.alarms import ALARMS
from raftkv.api.rest.console import PAGE
from raftkv.metrics import Metrics
from raftkv.raft.health.grouping import group_problems
from raftkv.raft.health.verdict import Kind, Problem
from tests.contract.plain import Http

STATIC_DIR = Path(raftkv.__file__).parent / "api" / "console"
FILES = sorted(path.name for path in STATIC_DIR.iterdir())
BYTES_MAX = 150_000  # transferred for the first view


def url_of(name: str) -> str:
    return "/" if name == PAGE else f"/console/{name}"


@pytest.mark.parametrize("name", FILES)
async def test_every_file_is_served_under_a_strict_policy(http: Http, name: str) -> None:
    reply = await http("GET", url_of(name))
    assert (reply.status, reply.body) == (200, (STATIC_DIR / name).read_bytes())
    policy = reply.headers["content-security-policy"]
    assert policy.startswith("default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'")
    assert "unsafe" not in policy
    assert reply.headers["x-content-type-options"] == "nosniff"


@pytest.mark.parametrize("encoding", [{}, {"Accept-Encoding": "gzip, br"}])
async def test_a_file_is_sent_again_only_if_it_changed(http: Http, encoding: dict[str, str]) -> None:
    first = await http("GET", "/console/main.js", None, list(encoding.items()))
    assert first.headers.get("content-encoding") == ("gzip" if encoding else None)
    body = gzip.decompress(first.body) if encoding else first.body
    assert body == (STATIC_DIR / "main.js").read_bytes()
    conditional = [*encoding.items(), ("If-None-Match", first.headers["etag"])]
    revalidated = await http("GET", "/console/main.js", None, conditional)
    assert (revalidated.status, revalidated.body, revalidated.headers["etag"]) == (
        304,
        b"",
        first.headers["etag"],
    )
    assert first.headers["cache-control"] == revalidated.headers["cache-control"] == "no-cache"


@pytest.mark.parametrize(
    ("accepted", "encoding"),
    [
        ("gzip;q=0", None),
        ("br, gzip ; Q=0.000, *", None),
        ("br;q=0, gzip;q=0.001", "gzip"),
        ("GZIP", "gzip"),
        ("x-gzip", "gzip"),
    ],
)
async def test_a_file_is_compressed_only_if_the_client_accepts_it(http: Http, accepted, encoding) -> None:
    reply = await http("GET", "/console/main.js", None, [("Accept-Encoding", accepted)])
    assert reply.headers.get("content-encoding") == encoding


@pytest.mark.parametrize("name", ["none.js", "..%2F__init__.py", "%2E%2E%2Fserver.py", "__init__.py", ""])
async def test_path_traversal_is_rejected(http: Http, name: str) -> None:
    assert (await http("GET", f"/console/{name}")).status == 404


async def test_total_asset_size_is_small(http: Http) -> None:
    encoding = [("Accept-Encoding", "gzip")]
    sizes = [len((await http("GET", url_of(name), None, encoding)).body) for name in FILES]
    assert sum(sizes) < BYTES_MAX


def test_the_page_preloads_every_module_of_its_first_view() -> None:
    """Dynamically imported modules are excluded."""
    modules = ["main.js"]
    for name in modules:  # grows during the loop
        imports = re.findall(r"^import .*'\./([\w.]+)';$", (STATIC_DIR / name).read_text(), re.MULTILINE)
        modules += [reference for reference in imports if reference not in modules]
    preloaded = re.findall(r'(?:href|src)="console/([\w.]+)"', (STATIC_DIR / PAGE).read_text())
    assert sorted(preloaded) == sorted([*modules, "icon.svg", "style.css"])
    assert len(modules) < len([name for name in FILES if name.endswith(".js")])


def test_every_alarm_has_a_remedy() -> None:
    """The verdict reports `no_leader` as a member that is not ready."""
    advised = re.findall(r"^  (\w+): \[", (STATIC_DIR / "alarms.js").read_text(), re.MULTILINE)
    problems = [Problem("alarm", f"<{name}>", "n1", name) for name in ALARMS if name != "no_leader"]
    problems += [Problem(kind, "why") for kind in get_args(Kind) if kind != "alarm"]
    assert set(advised) == {group.cause or group.kind for group in group_problems(problems, [])}


@pytest.mark.parametrize(("status", "failures"), [(200, 0), (412, 0), (429, 1), (431, 0), (500, 1), (507, 1)])
def test_the_charts_can_tell_failed_writes_from_served_ones(status: int, failures: int) -> None:
    metrics = Metrics(process=False)
    metrics.times("/v1/kv/{key}", "PUT").add(status, 0.002)
    assert b'raftkv_key_failure_seconds_bucket{kind="write",le="0.0025"} %d.0' % failures in b"".join(
        metrics.parts()
    )


def test_scripts_never_insert_text_as_markup() -> None:
    """Keys and values are untrusted, so no file may use an API that parses them."""
    unsafe_apis = re.compile(
        r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|DOMParser|createContextualFragment|eval\("
        r"|setHTML|new Function|srcdoc"
    )
    assert [name for name in FILES if unsafe_apis.search((STATIC_DIR / name).read_text())] == []


async def test_the_api_pages_have_a_content_security_policy(http: Http) -> None:
    policy = "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; connect-src 'self'"
    for path, suffix in (("/docs", ""), ("/console/reference", "; frame-ancestors 'none'")):
        assert (await http("GET", path)).headers["content-security-policy"] == policy + suffix
