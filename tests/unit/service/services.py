"""Builds a service on a fake consensus."""

from __future__ import annotations

from typing import Any

from raftkv.kv.operations import (
    Put,
)
from raftkv.service.kv_service import KVService
from tests.contract.local import LocalConsensus

PUT = Put(b"a", b"1")


def make_service(**bounds: Any) -> tuple[LocalConsensus, KVService]:
    consensus = LocalConsensus()
    return consensus, KVService(consensus, name="n1", **bounds)
