"""Starts a node with an audit log, and reads that log."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

from raftkv.access.audit import Audit
from raftkv.api.etcd.api import etcd_api
from raftkv.config.limits import Limits
from raftkv.net.tls.credentials import Security
from raftkv.server.logs import audit_to_file
from tests.contract.conftest import Node, start_node

LINE_FORMAT = re.compile(
    r'\S+Z INFO raftkv.audit data_access who=(\S+) what="(.+?)" writes=(\[.*?\]) reads=(\[.*?\]) '
    r"status=(\d+) revision=\d+ request_id=\S+"
)
TOKENS_ON = Security(auth="tokens")
Line = tuple[str, list[str], list[str], int]  # action, keys written, keys read, status


async def start(path: Path, name: str = "n1", **options: Any) -> Node:
    audit = Audit(file=audit_to_file(path, "text", name), **{"recorded": "all", **options})
    return await start_node(Limits(), name, security=TOKENS_ON, other=etcd_api(), audit=audit)


async def stop_and_read_log(node: Node) -> list[Line]:
    """Stops the node and returns all recorded lines."""
    await node.api.close()
    file = node.api.access_control.audit.file
    assert file is not None
    file.stop()
    text = file.path.read_text()
    assert text.isascii()  # so it has no terminal control characters
    lines = text.splitlines()
    matches = [LINE_FORMAT.fullmatch(line) for line in lines if "data_access" in line]
    assert all(match is not None and match[1].endswith(":t") for match in matches)
    return [(m[2], json.loads(m[3]), json.loads(m[4]), int(m[5])) for m in matches if m is not None]
