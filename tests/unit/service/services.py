"""Builds a service on a fake consensus."""

from __future__ import annotations

from typing import Any

from raftkv.kv.operations import (
    Put,
)
from raftkv.raft.protocol import PROTOCOL
from raftkv.service.kv_service import KVService
from tests.contract.local import LocalConsensus

PUT = Put(b"a", b"1")


def make_service(level: int = PROTOCOL, **bounds: Any) -> tuple[LocalConsensus, KVService]:
    consensus = LocalConsensus(level=level)
    return consensus, KVService(consensus, name="n1", **bounds)
