"""What the engine tells its owner, and asks of it. Unlike `Ports`, it runs without any of these."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from raftkv.model import Member
from raftkv.raft.fitness import Condition
from raftkv.raft.forward_receiver import ForwardedWrites

NO_ARCHIVE = 1 << 62  # Without a backup, every index counts as backed up.


@dataclass(frozen=True, slots=True)
class Hooks:
    """None of them may block. Only `on_snapshot` can be called before the engine's constructor returns."""

    # Entries were applied. Their results are reported afterwards.
    on_applied: Callable[[], None] = lambda: None
    # The role, the term or the leader has changed.
    on_role: Callable[[], None] = lambda: None
    # A new membership is in effect, or is committed.
    on_membership: Callable[[], None] = lambda: None
    # A follower has forwarded writes, which the owner must propose or reject.
    on_forwarded: Callable[[ForwardedWrites], None] = lambda writes: None
    # A group commit is durable. The arguments are the seconds that its sync took, and its size in bytes.
    on_sync: Callable[[float, int], None] = lambda seconds, size_bytes: None
    # A new local snapshot is durable.
    on_snapshot: Callable[[], None] = lambda: None
    # Another member has reported the room on its disk.
    on_room: Callable[[], None] = lambda: None
    # The last index that is backed up. The journal keeps the entries after it.
    archived: Callable[[], int] = lambda: NO_ARCHIVE
    # What the owner observes about the node's fitness.
    condition: Callable[[], Condition] = Condition
    # A member that the owner knows of. The leader may have joined after this log's last entry.
    member_of: Callable[[str], Member | None] = lambda name: None
    # The members that may be lost until they restart at their new addresses.
    awaiting_move: Callable[[], set[str]] = set
    # The recent round-trip time to a member, or 0 if it is unknown.
    round_trip_s: Callable[[str], float] = lambda peer: 0.0
    # The wall clock. A leader records it in the log, so that each change has a time.
    unix_time: Callable[[], float] = lambda: 0.0


NO_HOOKS = Hooks()
