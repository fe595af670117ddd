"""A member's metrics, as `/metrics` exports them.

The engine's parts count their own events, such as batches, read rounds and snapshots. `Measures` counts the
rest: syncs, timer lag, leader changes and GC pauses. Counting only adds to plain numbers. It happens on the
event loop, except that a GC pause is timed on the thread that collects. Expensive work, such as checking free
disk space, happens at scrape time.
"""

from __future__ import annotations

import gc
import os
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from raftkv.metrics import COUNT_BUCKETS, SHORT_BUCKETS, Distribution, Histogram, Sample
from raftkv.node.peers.transport import LinkStatus
from raftkv.raft.engine import Engine
from raftkv.raft.status import NodeStatus

BYTES_BUCKETS = tuple(float(256 << 2 * power) for power in range(9))  # 256 B to 16 MiB, in factors of four
_NO_APPLIES = Histogram(SHORT_BUCKETS)
_NO_BATCHES = Histogram(COUNT_BUCKETS)


class Measures:
    """What the node counts outside its engine, since it started."""

    def __init__(self) -> None:
        self.sync_seconds = Histogram(SHORT_BUCKETS)
        self.sync_bytes = Histogram(BYTES_BUCKETS)
        self.late_seconds = Histogram(SHORT_BUCKETS)
        self.leader_changes = 0
        self.collector_seconds = 0.0
        self._collecting_since = 0.0
        self._leader: tuple[str, int] | None = None  # the last known leader, and its term

    def synced(self, seconds: float, size: int) -> None:
        """Records one group commit."""
        self.sync_seconds.add(seconds)
        self.sync_bytes.add(size)

    def note_leader(self, leader: str | None, term: int) -> None:
        """Records the current leader. The first leader after startup does not count as a change."""
        if leader is None or (leader, term) == self._leader:
            return
        if self._leader is not None:
            self.leader_changes += 1
        self._leader = (leader, term)

    def watch_collector(self) -> None:
        """Times the garbage collector until `forget_collector`. The hook is process-wide."""
        gc.callbacks.append(self._on_collector)

    def forget_collector(self) -> None:
        if self._on_collector in gc.callbacks:
            gc.callbacks.remove(self._on_collector)

    def _on_collector(self, phase: str, _: Mapping[str, int]) -> None:
        if phase == "start":
            self._collecting_since = time.perf_counter()
        else:
            self.collector_seconds += time.perf_counter() - self._collecting_since


Samples = Iterable[Sample | Distribution]


def engine_samples(engine: Engine | None) -> Samples:
    """Yields every metric even before the cluster has formed, so that rates have a starting point."""
    for name, help, value in _GAUGES:
        yield Sample(name, help, 0.0 if engine is None else float(value(engine)), labels={})
    for name, help, value in _COUNTERS:
        yield Sample(name, help, 0.0 if engine is None else float(value(engine)), labels={}, counter=True)
    batches = _NO_BATCHES if engine is None else engine.proposals.batch_commands
    yield Distribution("batch_commands", "Client commands per log entry, on the leader.", batches)
    applying = _NO_APPLIES if engine is None else engine.applier.batch_seconds
    yield Distribution("apply_seconds", "Time to apply one batch, which blocks the event loop.", applying)


def _snapshot_time_s(engine: Engine) -> float:
    manifest = engine.compaction.manifest
    return 0.0 if manifest is None else manifest.time_ms / 1000


class _Metric(NamedTuple):
    name: str
    help: str
    value: Callable[[Engine], float]


_GAUGES = (
    _Metric(
        "proposals_in_flight",
        "Commands accepted and not yet applied.",
        lambda engine: engine.proposals.outstanding,
    ),
    _Metric(
        "snapshot_running",
        "1 while a local snapshot is being taken.",
        lambda engine: engine.compaction.running,
    ),
    _Metric(
        "snapshot_failing",
        "1 if the last local snapshot failed.",
        lambda engine: engine.compaction.failures_in_row > 0,
    ),
    _Metric(
        "snapshot_seconds",
        "Duration of the last local snapshot.",
        lambda engine: engine.compaction.seconds_last,
    ),
    _Metric(
        "snapshot_time_seconds",
        "Unix time of the newest local snapshot, or 0 if there is none.",
        _snapshot_time_s,
    ),
)
_COUNTERS = (
    _Metric(
        "campaigns",
        "Elections in which this node was a candidate.",
        lambda engine: engine.core.campaigns,
    ),
    _Metric("commands_applied", "Client commands applied.", lambda engine: engine.applier.commands),
    _Metric("writes_forwarded", "Writes forwarded to the leader.", lambda engine: engine.forwarder.writes),
    _Metric(
        "read_rounds",
        "ReadIndex rounds. One round serves all pending reads.",
        lambda engine: engine.reads.rounds,
    ),
    _Metric("snapshots_made", "Local snapshots taken.", lambda engine: engine.compaction.snapshots_taken),
    _Metric(
        "snapshot_failures",
        "Failed attempts to take a local snapshot.",
        lambda engine: engine.compaction.failures,
    ),
    _Metric(
        "snapshots_installed", "Snapshots received from a leader.", lambda engine: engine.catch_up.installed
    ),
)


def node_samples(measures: Measures) -> Samples:
    yield Sample(
        "leader_changes",
        "Leader changes, including re-elections of the same leader.",
        measures.leader_changes,
        labels={},
        counter=True,
    )
    yield Distribution("journal_sync_seconds", "Duration of one journal fdatasync.", measures.sync_seconds)
    yield Distribution("journal_sync_bytes", "Size of one synced journal write.", measures.sync_bytes)
    yield Distribution(
        "loop_late_seconds",
        "Delay of the node's periodic timer. A blocked event loop delays every request.",
        measures.late_seconds,
    )
    yield Sample(
        "gc_seconds", "Time spent in garbage collection.", measures.collector_seconds, labels={}, counter=True
    )
    for generation, stats in enumerate(gc.get_stats()):
        labels = {"generation": str(generation)}
        yield Sample("gc_collections", "Garbage collections.", stats["collections"], labels, counter=True)


def membership_samples(status: NodeStatus) -> Samples:
    roles = {"voter": 0, "learner": 0}
    for peer in status.peers:
        roles["learner" if peer.role == "learner" else "voter"] += 1
    for role, count in roles.items():
        yield Sample("members", "Number of voters and learners.", float(count), {"role": role})
    help = "Number of additional voter failures that can be tolerated. Negative if quorum is lost."
    yield Sample("failures_tolerated", help, float(status.quorum.tolerance), labels={})
    help = "Unix time of the automatic restore that created the cluster, or 0."
    restored_at = 0.0 if status.restored is None else status.restored.time_ms / 1000
    yield Sample("auto_restore_timestamp_seconds", help, restored_at, labels={})
    for role in ("leader", "follower", "candidate", "learner"):
        yield Sample(
            "role", "1 for the current role of this node.", float(status.role == role), {"role": role}
        )
    for peer in status.peers:
        labels = {"peer": peer.name}
        if peer.name != status.name:
            yield Sample(
                "peer_reachable",
                "1 if the member is connected and responds to the leader.",
                float(peer.reachable),
                labels,
            )
        if peer.lag is not None:
            yield Sample(
                "peer_lag", "Replication lag of the member, in log entries (leader only).", peer.lag, labels
            )
        if peer.match_index is not None:
            help = "Index of the last entry persisted by the member (leader only)."
            yield Sample("peer_match_index", help, peer.match_index, labels)
        if peer.last_contact_ms is not None:
            help = "Time since the last message from the member."
            yield Sample("peer_contact_seconds", help, peer.last_contact_ms / 1000, labels)


def link_samples(links: Iterable[LinkStatus]) -> Samples:
    """Yields the metrics of the peer connections, given the output of `Transport.links`."""
    for peer, seconds, backlog in links:
        labels = {"peer": peer}
        help = "Bytes queued for the member."
        yield Sample("peer_backlog_bytes", help, float(backlog), labels)
        if seconds is not None:
            help = "Minimum recent round-trip time to the member, including any proxies."
            yield Sample("peer_round_trip_seconds", help, seconds, labels)


def disk_samples(data_dir: Path) -> Samples:
    free, total = disk_usage(data_dir)
    if free is not None and total is not None:
        help = "Free space on the data volume."
        yield Sample("disk_free_bytes", help, float(free), labels={})
        yield Sample("disk_bytes", "Total size of the data volume.", float(total), labels={})


def disk_usage(data_dir: Path) -> tuple[int, int] | tuple[None, None]:
    """Returns the bytes available to an unprivileged process, and the size of the file system. Both are None
    if they can't be read."""
    try:
        disk = os.statvfs(data_dir)
    except OSError:
        return None, None  # the journal reports this failure itself
    return disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize
