"""A member's metrics, as `/metrics` exports them.

Events are counted where they happen: batches in `proposals.py`, rounds in `read_index.py`, applies and
campaigns in `engine.py`, snapshots in `compaction.py` and `catch_up.py`. `Measures` counts what happens
outside the engine: syncs, timer lag, leader changes and GC pauses. Counting only adds to plain numbers on the
event loop. Expensive work, such as checking free disk space, happens at scrape time.
"""

from __future__ import annotations

import gc
import os
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from raftkv.metrics import COUNT_BUCKETS, SHORT_BUCKETS, Distribution, Histogram, Sample
from raftkv.raft.engine import Engine
from raftkv.raft.status import NodeStatus

BYTES_BUCKETS = tuple(float(256 << 2 * power) for power in range(9))  # 256 B to 16 MiB, in factors of four
_NONE = Histogram(SHORT_BUCKETS)
_NO_BATCHES = Histogram(COUNT_BUCKETS)


class Measures:
    def __init__(self) -> None:
        self.sync_seconds = Histogram(SHORT_BUCKETS)
        self.sync_bytes = Histogram(BYTES_BUCKETS)
        self.late_seconds = Histogram(SHORT_BUCKETS)
        self.leader_changes = 0
        self.collector_seconds = 0.0
        self._collecting_since = 0.0
        self._leader: tuple[str, int] | None = None

    def synced(self, seconds: float, size: int) -> None:
        """Records one group commit."""
        self.sync_seconds.add(seconds)
        self.sync_bytes.add(size)

    def follows(self, leader: str | None, term: int) -> None:
        """Records the current leader. The first leader after startup does not count as a change."""
        if leader is None or (leader, term) == self._leader:
            return
        if self._leader is not None:
            self.leader_changes += 1
        self._leader = (leader, term)

    def watch_collector(self) -> None:
        gc.callbacks.append(self._on_collector)

    def forget_collector(self) -> None:
        if self._on_collector in gc.callbacks:
            gc.callbacks.remove(self._on_collector)

    def _on_collector(self, phase: str, _: Mapping[str, int]) -> None:
        if phase == "start":
            self._collecting_since = time.perf_counter()
        else:
            self.collector_seconds += time.perf_counter() - self._collecting_since


# --- samples ----- ----------------------------------------------------------------------------------------

Samples = Iterable[Sample | Distribution]


def engine_samples(engine: Engine | None) -> Samples:
    """Yields every metric even before the cluster has formed, so that rates have a starting point."""
    for name, help, value in _GAUGES:
        yield Sample(name, help, 0.0 if engine is None else float(value(engine)), {})
    for name, help, value in _COUNTERS:
        yield Sample(name, help, 0.0 if engine is None else float(value(engine)), {}, counter=True)
    batches = _NO_BATCHES if engine is None else engine.proposals.batch_commands
    yield Distribution("batch_commands", "Client commands in one log entry of this leader.", batches)
    applying = _NONE if engine is None else engine.apply_seconds
    yield Distribution("apply_seconds", "What was applied in one go.", applying)


def _snapshot_time_s(engine: Engine) -> float:
    manifest = engine.compaction.manifest
    return 0.0 if manifest is None else manifest.time_ms / 1000


Numbers = tuple[tuple[str, str, Callable[[Engine], float]], ...]

_GAUGES: Numbers = (
    (
        "proposals_in_flight",
        "Commands that this node proposed, or is about to, and that are not applied yet.",
        lambda engine: engine.proposals.outstanding,
    ),
    ("snapshot_running", "1 while a snapshot is being made.", lambda engine: engine.compaction.running),
    (
        "snapshot_failing",
        "1 where the last attempt to make a local snapshot failed.",
        lambda engine: engine.compaction.failures_in_row > 0,
    ),
    (
        "snapshot_seconds",
        "What the last local snapshot took.",
        lambda engine: engine.compaction.seconds_last,
    ),
    (
        "snapshot_time_seconds",
        "When the newest local snapshot was made, in Unix time; 0 before there is one.",
        _snapshot_time_s,
    ),
)
_COUNTERS: Numbers = (
    ("campaigns", "Terms in which this node stood for election.", lambda engine: engine.campaigns),
    ("commands_applied", "Client commands applied here.", lambda engine: engine.applied_commands),
    (
        "writes_forwarded",
        "Writes that this node has forwarded to a leader as operations.",
        lambda engine: engine.forwarder.writes,
    ),
    (
        "read_rounds",
        "Rounds that confirmed reads, or questions to the leader for them.",
        lambda engine: engine.reads.rounds,
    ),
    ("snapshots_made", "Local snapshots made.", lambda engine: engine.compaction.made),
    ("snapshot_failures", "Attempts to make one that failed.", lambda engine: engine.compaction.failures),
    (
        "snapshots_installed",
        "Snapshots taken over from a leader.",
        lambda engine: engine.catch_up.installed,
    ),
)


def shell_samples(measures: Measures) -> Samples:
    yield Sample(
        "leader_changes",
        "Times that another leader or term followed.",
        measures.leader_changes,
        {},
        counter=True,
    )
    yield Distribution("journal_sync_seconds", "fdatasync of one group commit.", measures.sync_seconds)
    yield Distribution("journal_sync_bytes", "Bytes of one group commit.", measures.sync_bytes)
    yield Distribution(
        "loop_late_seconds", "How late the 20 ms timer of the loop was.", measures.late_seconds
    )
    yield Sample(
        "gc_seconds", "Time that the garbage collector held.", measures.collector_seconds, {}, counter=True
    )
    for generation, known in enumerate(gc.get_stats()):
        labels = {"generation": str(generation)}
        yield Sample(
            "gc_collections", "Of the garbage collector.", known["collections"], labels, counter=True
        )


def membership_samples(known: NodeStatus) -> Samples:
    roles = {"voter": 0, "learner": 0}
    for peer in known.peers:
        roles["learner" if peer.role == "learner" else "voter"] += 1
    for role, count in roles.items():
        yield Sample("members", "Members of the cluster.", float(count), {"role": role})
    help = "More voters that may fail, by what the leader hears; below 0 there is no quorum."
    yield Sample("failures_tolerated", help, float(known.quorum.tolerance), {})
    for role in ("leader", "follower", "candidate", "learner"):
        yield Sample("role", "1 for the role that this node has.", float(known.role == role), {"role": role})
    for peer in known.peers:
        labels = {"peer": peer.name}
        if peer.name != known.name:
            yield Sample("peer_reachable", "1 where a member is reachable.", float(peer.reachable), labels)
        if peer.lag is not None:
            yield Sample(
                "peer_lag", "Entries that a member is behind; known to the leader.", peer.lag, labels
            )
        if peer.match_index is not None:
            help = "A member's disk has the log up to there; known to the leader."
            yield Sample("peer_match_index", help, peer.match_index, labels)
        if peer.last_contact_ms is not None:
            help = "Since the last authenticated message of a member."
            yield Sample("peer_contact_seconds", help, peer.last_contact_ms / 1000, labels)


def link_samples(links: Iterable[tuple[str, float | None, int]]) -> Samples:
    """Yields the metrics of the peer connections, given the output of `Transport.links`."""
    for peer, seconds, backlog in links:
        labels = {"peer": peer}
        help = "Bytes for a member that the kernel has not taken yet."
        yield Sample("peer_backlog_bytes", help, float(backlog), labels)
        if seconds is not None:
            help = "The network's round trip to a member: the least of the last five minutes."
            yield Sample("peer_round_trip_seconds", help, seconds, labels)


def disk_samples(data_dir: Path) -> Samples:
    free, total = disk_room(data_dir)
    if free is not None and total is not None:
        help = "What the node may still write in the file system of its data directory."
        yield Sample("disk_free_bytes", help, float(free), {})
        yield Sample("disk_bytes", "The size of that file system.", float(total), {})


def disk_room(data_dir: Path) -> tuple[int, int] | tuple[None, None]:
    """Returns the bytes available to an unprivileged process, and the size of the file system."""
    try:
        disk = os.statvfs(data_dir)
    except OSError:
        return None, None  # the journal reports this failure itself
    return disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize
