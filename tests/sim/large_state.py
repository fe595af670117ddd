"""Runs in which the state is many times larger than the limits of the log, as gigabytes are in production.

So nodes evict entries that no snapshot covers, read them back for followers, take snapshots at startup,
and discard their state before they load the leader's.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from unittest import mock

from raftkv.raft.applier import Applier
from raftkv.raft.snapshots import receiving
from raftkv.storage.journal.reader import Reader
from tests.sim.node import NodeHost, run_node
from tests.sim.world import Result, World


class LargeStateHost(NodeHost):
    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        rng = world.rng("large state " + name)
        self.limits = replace(self.limits, log_bytes_max=rng.choice((100, 400, 2_000)))
        self.log_bytes_kept = rng.choice((0, 500, 5_000))
        self.snapshots_fail = False  # here, such a failure rightly stops the node

    def open_wal(self, disk, keys=None, overflow=None):
        if overflow is None:
            return super().open_wal(disk)
        before = overflow.snapshot
        wal = super().open_wal(disk, keys, overflow)
        self._world.counts["snapshots at startup"] += overflow.snapshot != before
        return wal


def run_large_state(seed: int, nodes: int, transcript: Callable[[str], None] | None = None) -> Result:
    discard = mock.patch.object(Applier, "discard_state", autospec=True, side_effect=Applier.discard_state)
    read = mock.patch.object(Reader, "read", autospec=True, side_effect=Reader.read)
    with (
        mock.patch.object(receiving, "DISCARD_FIRST_BYTES", 0),
        mock.patch("raftkv.raft.core.follower.UNAPPLIED_BYTES_MAX", 200),
        discard as discarded,
        read as reads,
    ):
        result = run_node(seed, nodes, transcript, host_of=LargeStateHost)
    counts = {"states discarded": discarded.call_count, "journal reads": reads.call_count}
    return replace(result, counts={**result.counts, **counts})
