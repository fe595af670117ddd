"""The console's static files: their headers and their size."""

from __future__ import annotations

import gzip
import re
from pathlib import Path

import pytest

import raftkv
from raftkv.rest.console import PAGE
from tests.contract.plain import Http

FOLDER = Path(raftkv.__file__).parent / "console"
FILES = sorted(path.name for path in FOLDER.iterdir())
BYTES_MAX = 150_000  # transferred for the first view


def place(name: str) -> str:
    return "/" if name == PAGE else f"/console/{name}"


@pytest.mark.parametrize("name", FILES)
async def test_every_file_is_served_under_a_strict_policy(http: Http, name: str) -> None:
    reply = await http("GET", place(name))
    assert (reply.status, reply.body) == (200, (FOLDER / name).read_bytes())
    policy = reply.headers["content-security-policy"]
    assert policy.startswith("default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'")
    assert "unsafe" not in policy
    assert reply.headers["x-content-type-options"] == "nosniff"


@pytest.mark.parametrize("packed", [{}, {"Accept-Encoding": "gzip, br"}])
async def test_a_file_is_sent_again_only_if_it_changed(http: Http, packed: dict[str, str]) -> None:
    first = await http("GET", "/console/main.js", None, list(packed.items()))
    assert first.headers.get("content-encoding") == ("gzip" if packed else None)
    body = gzip.decompress(first.body) if packed else first.body
    assert body == (FOLDER / "main.js").read_bytes()
    known = [*packed.items(), ("If-None-Match", first.headers["etag"])]
    again = await http("GET", "/console/main.js", None, known)
    assert (again.status, again.body, again.headers["etag"]) == (304, b"", first.headers["etag"])


@pytest.mark.parametrize("name", ["none.js", "..%2F__init__.py", "%2E%2E%2Fserver.py", "__init__.py", ""])
async def test_path_traversal_is_rejected(http: Http, name: str) -> None:
    assert (await http("GET", f"/console/{name}")).status == 404


async def test_total_asset_size_is_small(http: Http) -> None:
    packed = [("Accept-Encoding", "gzip")]
    sizes = [len((await http("GET", place(name), None, packed)).body) for name in FILES]
    assert sum(sizes) < BYTES_MAX


def test_the_page_preloads_every_module_of_its_first_view() -> None:
    """Dynamically imported modules are excluded."""
    needed = ["main.js"]
    for name in needed:  # grows during the loop
        found = re.findall(r"^import .*'\./([\w.]+)';$", (FOLDER / name).read_text(), re.MULTILINE)
        needed += [reference for reference in found if reference not in needed]
    named = re.findall(r'(?:href|src)="/console/([\w.]+)"', (FOLDER / PAGE).read_text())
    assert sorted(named) == sorted([*needed, "icon.svg", "style.css"])
    assert len(needed) < len([name for name in FILES if name.endswith(".js")])


def test_scripts_never_insert_text_as_markup() -> None:
    """Keys and values are untrusted, so no file may use an API that parses them."""
    unsafe_apis = re.compile(
        r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|DOMParser|createContextualFragment|eval\("
        r"|setHTML|new Function|srcdoc"
    )
    assert [name for name in FILES if unsafe_apis.search((FOLDER / name).read_text())] == []
