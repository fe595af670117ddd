"""Collects the contents of `raftkv debug bundle`.

A bundle is for someone without access to the cluster. It has each node's status, metrics and limits, and
optionally the end of its log and its configuration. Metrics, logs and settings pass through `redaction.py`. A
bundle is needed most when nodes are down, so a failed request is recorded in it instead of being raised.
"""

from __future__ import annotations

import asyncio
import io
import json
import os
import platform
import re
import sys
import tarfile
import time
import tomllib
from collections.abc import Mapping, Sequence
from importlib import metadata
from pathlib import Path
from typing import Any

from cluster.diagnosis.redaction import redact, redact_environment, redact_settings
from cluster.diagnosis.survey import NODE_SECONDS, Node, survey
from raftkv.client import Client, ClientError
from raftkv.system.text_files import read_text

LOG_BYTES_MAX = 4 << 20  # from the end of each log
PACKAGES = (
    "raftkv",
    "pysyncobj",
    "aiohttp",
    "uvloop",
    "msgspec",
    "zstandard",
    "cryptography",
)


async def gather(client: Client, logs: Sequence[Path], configs: Sequence[Path]) -> dict[str, bytes]:
    """Returns the bundle's files by name. The environment is this process's, which in a node's container is
    also the node's. Raises OSError if a named file can't be read."""
    files: dict[str, bytes] = {}
    nodes = await survey(client, timeout_s=NODE_SECONDS, ready=True)
    collected = await asyncio.gather(*(_node_files(client, node) for node in nodes))
    for name, node_files in zip(file_names(nodes), collected, strict=True):
        files |= {f"nodes/{name}/{file}": content for file, content in node_files.items()}
    for number, path in enumerate(logs):
        files[f"logs/{number}-{path.name}"] = redact(tail(path)).encode()
    for number, path in enumerate(configs):
        files[f"config/{number}-{path.name}.json"] = _json(redact_settings(tomllib.loads(read_text(path))))
    files["config/environment.json"] = _json(redact_environment(os.environ))
    files["manifest.json"] = _json(manifest(nodes, sorted(files)))
    return files


async def _node_files(client: Client, node: Node) -> dict[str, bytes]:
    """If a request fails, its file has the error's text instead."""
    ready = (node.why_not_ready or "yes") if node.responded else "not requested"
    node_files = {
        "asked.json": _json({"url": node.url, "name": node.name, "error": node.error, "ready": ready})
    }
    if not node.responded:
        return node_files
    node_files["status.json"] = _json(node.status)
    node_files["clock.json"] = _json({"offset_s": node.offset_s, "answered_s": node.latency_s})
    for file, call in (("cluster.json", client.cluster), ("limits.json", client.limits)):
        try:
            node_files[file] = _json(await call(node.url, timeout_s=NODE_SECONDS))
        except ClientError as error:
            node_files[file] = _json({"error": str(error)})
    try:
        node_files["metrics.txt"] = redact(await client.metrics(node.url, timeout_s=NODE_SECONDS)).encode()
    except ClientError as error:
        node_files["metrics.txt"] = f"# {error}\n".encode()
    return node_files


def file_names(nodes: Sequence[Node]) -> list[str]:
    """Returns a unique, path-safe name for each node."""
    return [
        f"{at}-{re.sub(r'[^A-Za-z0-9._-]', '_', node.name or 'unknown')}" for at, node in enumerate(nodes)
    ]


def manifest(nodes: Sequence[Node], files: Sequence[str]) -> dict[str, Any]:
    versions = {}
    for package in PACKAGES:
        try:
            versions[package] = metadata.version(package)
        except metadata.PackageNotFoundError:
            versions[package] = "not installed"
    return {
        "made_at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "made_with": {"python": sys.version.split()[0], "system": platform.platform(), **versions},
        "nodes": [
            {"name": node.name, "url": node.url, "answers": node.responded, "error": node.error}
            for node in nodes
        ],
        "files": list(files),
        "left_out": "keys, values, tokens, secrets and private keys",
    }


def packed(files: Mapping[str, bytes], root: str, now: float) -> bytes:
    """Returns a .tar.gz whose files only their owner can read once it is unpacked."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w:gz") as archive:
        for name in sorted(files):
            entry = tarfile.TarInfo(f"{root}/{name}")
            entry.size, entry.mtime, entry.mode = len(files[name]), int(now), 0o600
            archive.addfile(entry, io.BytesIO(files[name]))
    return out.getvalue()


def tail(path: Path) -> str:
    """Returns the end of a file, starting at a line boundary."""
    with path.open("rb") as file:
        size = file.seek(0, io.SEEK_END)
        file.seek(max(0, size - LOG_BYTES_MAX))
        data = file.read()
    if size > LOG_BYTES_MAX:
        _, _, data = data.partition(b"\n")
    return data.decode(errors="replace")


def _json(document: Any) -> bytes:
    return json.dumps(document, indent=1, ensure_ascii=False, default=str).encode() + b"\n"
