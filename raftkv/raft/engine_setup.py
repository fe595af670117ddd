"""The values from which an engine is built: its settings, and what the member's disk held at startup."""

from __future__ import annotations

from dataclasses import dataclass, field

from raftkv.kv.history.bounds import Window
from raftkv.kv.machine import Machine
from raftkv.model import Membership, Placement
from raftkv.raft.core.election_timer import Timing
from raftkv.raft.snapshots.retention import CompactionLimits
from raftkv.storage.journal.wal import Wal
from raftkv.storage.snapshot.codec import Manifest
from raftkv.storage.snapshot.directory import DirectoryStore

HISTORY = Window(changes=100_000, bytes=64 << 20, age_ms=86_400_000)


@dataclass(frozen=True, slots=True)
class EngineSettings:
    timing: Timing = field(default_factory=Timing)
    compaction: CompactionLimits = field(default_factory=CompactionLimits)
    # How much of the history of changes to keep. The leader writes its own limits to the log, and they then
    # apply to all members.
    history: Window = HISTORY
    lasting_history: Window | None = None  # larger history limits that apply once an etcd client appears
    # A leader rejects writes while this many, or this many bytes of them, wait for the next entry. The
    # service layer has its own limits, which it divides fairly among tokens (`service/shares.py`). These two
    # ignore tokens, so they are set high enough that the service's defaults are reached first.
    waiting_commands_max: int = 100_000
    waiting_bytes_max: int = 192 << 20
    # The node's zone and leader priority.
    placement: Placement = field(default_factory=Placement)


@dataclass(frozen=True, slots=True)
class InitialState:
    """A journal and a snapshot that agree with each other; see `node/startup.py`."""

    wal: Wal
    store: DirectoryStore
    machine: Machine  # the state at `snapshot`, or an empty one
    snapshot: Manifest | None  # the latest one in `store`
    # The (index, membership) pairs in the snapshot and the log, oldest first. There are none while the disk
    # belongs to no cluster, and then no engine can start from it.
    configurations: tuple[tuple[int, Membership], ...]

    @property
    def membership(self) -> Membership | None:
        """The snapshot's or else the initial membership, which is committed. None without a cluster."""
        if not self.configurations:
            return None
        _, oldest = self.configurations[0]
        return oldest
