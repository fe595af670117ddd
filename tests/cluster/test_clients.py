"""Checks that the common HTTP clients can store a value through a follower.

Every case is run by the real client, in a process of its own, on nodes that require tokens.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.support.local_cluster import LocalCluster

VALUES = {"small": bytes(range(256)) * 4, "large": os.urandom(1 << 20)}

# The wrapper around a case's code.
PYTHON = """
import asyncio, os
from urllib.request import Request, urlopen
import LIBRARY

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


# The client, whether it sends a whole value or a stream, and its code.
CASES = [
    ("curl", "value", 'curl -X PUT -H "$AUTH" --data-binary @"$FILE" "$URL"'),
    ("curl", "stream", 'cat "$FILE" | curl -T- -H "$AUTH" "$URL"'),
    ("curl, following redirects", "value", 'curl -L -X PUT -H "$AUTH" --data-binary @"$FILE" "$URL"'),
    ("curl, following redirects", "stream", 'cat "$FILE" | curl -L -T- -H "$AUTH" "$URL"'),
    ("curl, uploading a file", "value", 'curl -T "$FILE" -H "$AUTH" "$URL"'),
    ("wget", "value", 'wget -qO- --method=PUT --header="$AUTH" --body-file="$FILE" "$URL"'),
    ("requests", "value", "requests.put(url, data=value, headers=headers)"),
    ("requests", "stream", "requests.put(url, data=stream(), headers=headers)"),
    ("httpx", "value", "httpx.put(url, content=value, headers=headers)"),
    ("httpx", "stream", "httpx.put(url, content=stream(), headers=headers)"),
    ("urllib", "value", 'urlopen(Request(url, value, headers, method="PUT"))'),
    ("urllib", "stream", 'urlopen(Request(url, stream(), headers, method="PUT"))'),
    ("aiohttp", "value", "await session.put(url, data=value, headers=headers)"),
    ("aiohttp", "stream", "await session.put(url, data=astream(), headers=headers)"),
    ("fetch in Node", "value", 'await fetch(url, {method: "PUT", body: value, headers})'),
    ("fetch in Node", "stream", 'await fetch(url, {method: "PUT", body: stream(), headers, duplex: "half"})'),
]


def command(client: str, code: str) -> list[str]:
    if client.startswith(("curl", "wget")):
        return ["bash", "-eo", "pipefail", "-c", code]
    if client.startswith("fetch"):
        return ["node", "--input-type=module", "-e", NODE.replace("CODE", code)]
    if client == "aiohttp":
        code = f"async with aiohttp.ClientSession() as session: {code}"
    return [sys.executable, "-c", PYTHON.replace("LIBRARY", client).replace("CODE", code)]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("clients"), base_port=find_base_port(), auth=True) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        yield cluster
        cluster.stop_all()


@pytest.mark.needs("curl", "wget", "node")
@pytest.mark.parametrize(
    ("client", "what", "code"), CASES, ids=[f"{client}, {what}" for client, what, _ in CASES]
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
