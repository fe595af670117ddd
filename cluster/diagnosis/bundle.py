"""Collects the contents of `raftkv debug bundle`.

A bundle is for someone without access to the cluster. It has each node's status, metrics and limits, and
optionally the end of its log and its configuration. A bundle is needed most when nodes are down, so a failed
request is recorded in it instead of being raised.

Keys, tokens, secrets and private keys are redacted. Settings have names, so only those that are known to be
harmless keep their values. Logs and metrics are free text, where patterns can remove only what they
recognize.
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

from cluster.diagnosis.survey import NODE_SECONDS, Node, read_from, survey
from raftkv.client import Client, ClientError
from raftkv.config import ENVIRONMENT_PREFIX
from raftkv.config.settings import SETTING_BY_NAME
from raftkv.errors import without_credentials
from raftkv.system.text_files import read_text

LOG_BYTES_MAX = 4 << 20  # Only the end of a longer log is included.
PACKAGES = (
    "raftkv",
    "pysyncobj",
    "aiohttp",
    "uvloop",
    "msgspec",
    "zstandard",
    "cryptography",
)

REDACTED = "<redacted>"

# Logs escape line breaks and quotes, so a word may follow `\n`, and a quote may follow backslashes.
_WORD_START = r"(?:\b|(?<=\\[nrt]))"
# Each pattern with its replacement. They are applied in this order.
_PATTERNS = (
    # Private keys, whole.
    (
        re.compile(
            r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)", re.DOTALL
        ),
        REDACTED,
    ),
    (re.compile(rf"(?i){_WORD_START}(bearer|basic)\s+[A-Za-z0-9._~+/=-]+"), rf"\1 {REDACTED}"),
    # name=value, name: value and "name": "value", if the name sounds like a secret.
    (
        re.compile(
            r"(?i)([\"']?\b[\w-]*(?:secret|token|password|passwd|authorization|api[_-]?key|keyring[_-]?key)"
            r"(?![_-]?file)\b\\*[\"']?\s*[=:]\s*)(\\*\"[^\"]*\"|'[^']*'|\S+)"
        ),
        rf"\1{REDACTED}",
    ),
    # Keys: in an audit file, in a metric's label, as a quota's prefix, in paths and in queries.
    (re.compile(r"^.*\bdata_access\b.*$", re.MULTILINE), f"data_access {REDACTED}"),
    (re.compile(r"(\bprefix=\")(?:[^\"\\]|\\.)+"), rf"\1{REDACTED}"),
    (re.compile(r"(/v1/quotas/prefix\b.*?\btarget\"?[=:]).*"), rf"\1{REDACTED}"),
    (re.compile(r"(/v1/kv/)[^\s?\"'}{]+"), rf"\1{REDACTED}"),
    (re.compile(r"([?&](?:key|prefix|start|end|cursor)=)[^\s&\"']+"), rf"\1{REDACTED}"),
    (re.compile(r"rkv_([0-9a-z]+)_[0-9A-Za-z_-]+"), rf"rkv_\1_{REDACTED}"),  # a token's id is no secret
    # Hex or base64 that is long enough to be a secret. A cluster's id has only 32 digits.
    (re.compile(_WORD_START + r"[0-9a-fA-F]{40,}\b"), REDACTED),
    (
        re.compile(r"(?<![\w/+])(?=[\w+/]*\d)(?=[\w+/]*[A-Z])(?=[\w+/]*[a-z])[A-Za-z0-9+/_]{40,}={0,2}"),
        REDACTED,
    ),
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
    for file, path in (("cluster.json", "/v1/cluster"), ("limits.json", "/v1/limits")):
        try:
            node_files[file] = _json((await read_from(client, node, path, NODE_SECONDS)).json())
        except ClientError as error:
            node_files[file] = _json({"error": str(error)})
    try:
        metrics = (await read_from(client, node, "/metrics", NODE_SECONDS)).body.decode()
        node_files["metrics.txt"] = redact(metrics).encode()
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


def redact(text: str) -> str:
    """Redacts anything that looks like a secret or a key, erring on the side of removing too much."""
    text = without_credentials(text, REDACTED)
    for pattern, replacement in _PATTERNS:
        text = pattern.sub(replacement, text)
    return text


def redact_settings(document: Mapping[str, Any]) -> dict[str, Any]:
    """Returns settings from TOML or the environment without secrets. Redacts the values of unknown names, and
    cuts a store's URL at `?`. No setting is itself a secret, and the files that they name are not read."""
    redacted: dict[str, Any] = {}
    for name, value in document.items():
        if name not in SETTING_BY_NAME:
            redacted[name] = REDACTED
        elif name in ("snapshots", "mirror"):
            redacted[name] = without_credentials(str(value), REDACTED).partition("?")[0]
        elif isinstance(value, list):
            redacted[name] = [without_credentials(str(element), REDACTED) for element in value]
        else:
            redacted[name] = without_credentials(value, REDACTED) if isinstance(value, str) else value
    return redacted


def redact_environment(environment: Mapping[str, str]) -> dict[str, Any]:
    return redact_settings(
        {
            name.removeprefix(ENVIRONMENT_PREFIX).lower(): value
            for name, value in environment.items()
            if name.startswith(ENVIRONMENT_PREFIX)
        }
    )
