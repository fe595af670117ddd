"""What the tests of watches share."""

from __future__ import annotations

from raftkv.access.caller import ANYONE
from raftkv.api.pipeline.accounting import WatchCharge
from raftkv.api.pipeline.reader import WatchedRange
from raftkv.kv.operations import GetRange
from tests.contract.conftest import Node
from tests.unit.holders import FakeHolder


def watch_charge(node: Node) -> WatchCharge:
    return WatchCharge(node.api.accounting, "client", FakeHolder(), quota=lambda: None)


def any_range(node: Node, start: bytes, end: bytes | None) -> WatchedRange:
    return WatchedRange(node.api.access_control, ANYONE, GetRange(start, end, 1, 1), (start, end))
