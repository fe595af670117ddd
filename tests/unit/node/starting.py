"""Starts nodes, and forms a cluster of them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from raftkv.model import Member, Membership
from raftkv.node import startup
from raftkv.node.peers import identity
from raftkv.node.raft_node import RaftNode
from raftkv.node.settings import NodeSettings
from raftkv.storage.journal.disk import OsDisk
from raftkv.storage.journal.wal import Wal
from tests.unit.raft_port import SECRET

UNREACHABLE = (Member("n1", "127.0.0.1:1", "http://n1"), Member("n3", "127.0.0.1:1", "http://n3"))


@asynccontextmanager
async def started(
    directory: Path,
    members: tuple[Member, ...],
    on_fatal: Any = pytest.fail,
    settings: dict[str, Any] | None = None,
    **options: Any,
) -> AsyncIterator[RaftNode]:
    node = RaftNode(
        NodeSettings("n1", directory, members, (SECRET,), ("127.0.0.1", 0), **(settings or {})),
        on_fatal=on_fatal,
        **options,
    )
    try:
        await node.start()
        yield node
    finally:
        await node.stop()


def form(directory: Path, name: str, founding: Membership) -> None:
    """Creates the disk of a member of a newly founded cluster."""
    identity.adopt(directory, name, founding)
    (directory / "journal").mkdir()
    wal = Wal.open(OsDisk(directory / "journal"))
    startup.bootstrap(wal, founding)
    wal.close()
