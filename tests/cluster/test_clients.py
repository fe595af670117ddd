"""Checks that each client in the table in docs/http.md can store a value through a follower.

Every cell is run by the real client, in a process of its own, on nodes that require tokens.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.local import LocalCluster, find_base_port
from raftkv.client import SyncClient

PAGE = (Path(__file__).parents[2] / "docs" / "http.md").read_text()
VALUES = {"small": bytes(range(256)) * 4, "large": os.urandom(1 << 20)}

# The wrapper around a cell's code.
PYTHON = """
import asyncio, os
from urllib.request import Request, urlopen
import aiohttp, httpx, requests

url, (name, _, secret) = os.environ["URL"], os.environ["AUTH"].partition(": ")
headers = {name: secret}
with open(os.environ["FILE"], "rb") as file:
    value = file.read()

def stream():
    yield from (value[at : at + 1000] for at in range(0, len(value), 1000))

async def astream():
    for piece in stream():
        yield piece

async def main():
    async with aiohttp.ClientSession() as session:
        CODE

asyncio.run(main())
"""
NODE = """
import { readFileSync } from 'node:fs';
const { URL: url, FILE, AUTH } = process.env;
const value = readFileSync(FILE);
const headers = { authorization: AUTH.slice('Authorization: '.length) };
async function* stream() {
  for (let at = 0; at < value.length; at += 1000) yield value.subarray(at, at + 1000);
}
CODE
"""


def cells() -> list[tuple[str, str, str]]:
    """Returns (client, payload kind, code) for each cell that contains code."""
    rows = []
    table = PAGE.partition("| client | a whole value | a stream |")[2].partition("\n\n")[0]
    for row in table.splitlines()[2:]:
        client, *codes = (cell.strip() for cell in re.split(r"(?<!\\)\|", row)[1:-1])
        for what, code in zip(("value", "stream"), codes, strict=True):
            if code:
                rows.append((client, what, code.strip("`").replace("\\|", "|")))
    return rows


def command(client: str, code: str) -> list[str]:
    if client.startswith(("curl", "wget")):
        return ["bash", "-eo", "pipefail", "-c", code]
    if client.startswith("fetch"):
        return ["node", "--input-type=module", "-e", NODE.replace("CODE", code)]
    return [sys.executable, "-c", PYTHON.replace("CODE", code)]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("clients"), base_port=find_base_port(), auth=True) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        yield cluster
        cluster.stop_all()


def test_the_table_has_every_client() -> None:
    assert [client for client, what, _ in cells() if what == "value"] == [
        "curl",
        "curl, following redirects",
        "curl, uploading a file",
        "wget",
        "requests",
        "httpx",
        "urllib",
        "aiohttp",
        "fetch in Node",
    ]


@pytest.mark.needs("curl", "wget", "node")
@pytest.mark.parametrize(
    ("client", "what", "code"), cells(), ids=[f"{client}, {what}" for client, what, _ in cells()]
)
def test_a_follower_stores_what_a_client_sent(
    nodes: LocalCluster, tmp_path: Path, client: str, what: str, code: str
) -> None:
    leader = nodes.wait_leader()
    follower = next(name for name in nodes.names if name != leader)
    for size, value in VALUES.items() if what == "value" else [("large", VALUES["large"])]:
        file = tmp_path / size
        file.write_bytes(value)
        key = re.sub(r"\W+", "-", f"{client} {what} {size}")
        environment = {
            **os.environ,
            "URL": f"{nodes.api_url(follower)}/v1/kv/{key}",
            "FILE": str(file),
            "AUTH": f"Authorization: Bearer {nodes.token}",
            "NO_PROXY": "*",
            "no_proxy": "*",
        }
        result = subprocess.run(command(client, code), env=environment, capture_output=True, check=False)
        assert result.returncode == 0, result.stderr.decode()
        with SyncClient(nodes.api_url(leader), token=nodes.token) as reader:
            assert reader.get(key).value == value
