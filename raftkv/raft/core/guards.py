"""Guards that keep the bugs of PySyncObj 0.3.17 from firing.

Most of PySyncObj's rules are right, and those that are not go wrong only on certain inputs. A guard shapes
what PySyncObj sees or sends, so that such an input never reaches it. `tests/unit/raft/core/test_guards.py`
removes each guard in turn and requires a test to fail.

The bugs are numbered as in `docs/internals/pysyncobj.md`, which also lists the parts that are replaced:

     1  A follower commits whatever it holds up to the leader's commit index, without comparing logs.
     2  Every append truncates the log after its position, even if the message is a late duplicate.
     6  A response names neither its term nor its sender, and every response is counted.
     7  Nothing is synced, and a leader counts its own log before that is on disk.
     8  A stored commit index is believed even if it lies beyond the end of the log.
    12  A large entry is pickled and split, and near multiples of 64 KiB it cannot be reassembled.
    13  Entries wait for the next heartbeat, and each acknowledgement resends those in flight.
    14  A leader that is cut off keeps leading for 30 seconds.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

from raftkv.raft.core.pysyncobj_adapter import PySyncObjAdapter
from raftkv.raft.messages import AppendEntries, AppendReply, Commit, Entry, SnapshotInstalled


def verified_commit_index(message: AppendEntries, verified_index: int) -> int:
    """Bug 1: caps the leader's commit index at the last entry that this message proves to match."""
    return min(message.commit_index, verified_index)


def matching_commit_index(raft: PySyncObjAdapter, message: Commit) -> int:
    """Bug 1: returns the leader's commit index if our log has exactly that entry, and otherwise 0."""
    return message.index if raft.term_at(message.index) == message.index_term else 0


def skip_known_entries(
    raft: PySyncObjAdapter, message: AppendEntries
) -> tuple[int, int | None, tuple[Entry, ...]]:
    """Bug 2: returns the message's previous index, previous term and entries, moved past what our log
    already has.

    Committed entries need no comparison, because every leader has them (§5.4.3). They may be compacted
    here.
    """
    index, entries = max(message.prev_log_index, raft.commit_index), message.entries
    known = index - message.prev_log_index
    while known < len(entries) and raft.term_at(index + 1) == entries[known].term:
        index += 1
        known += 1
    term = raft.term_at(index) if known else message.prev_log_term
    return index, term, entries[known:]


def last_verified_index(prev_index: int, entries: Collection[Entry]) -> int:
    """Bug 2: returns where the message ends. PySyncObj must not see the log beyond that, so that a message
    without new entries finds nothing to truncate."""
    return prev_index + len(entries)


def is_from_member(disks: Mapping[str, str], peer: str, instance: str) -> bool:
    """Bug 6: accepts a response only from the disk that our log names for `peer`.

    A member that was removed and added again with an empty disk has forgotten its votes and its entries.
    """
    return disks.get(peer) == instance


def is_new_vote(vote: tuple[str, int], voters: Collection[str], counted: Collection[tuple[str, int]]) -> bool:
    """Bug 6: accepts each (peer, term) once, and only from a voter."""
    peer, _ = vote
    return peer in voters and vote not in counted


def is_for_this_term(raft: PySyncObjAdapter, message: AppendReply | SnapshotInstalled) -> bool:
    """Bug 6: accepts an acknowledgement only in the term that it was given in. The log may differ in a
    later one."""
    return raft.is_leader and message.term == raft.term


def after_sync(raft: PySyncObjAdapter) -> int:
    """Bug 7: returns the journal position that must be durable before a vote or an acknowledgement may be
    sent."""
    return raft.log.position


def last_synced_index(raft: PySyncObjAdapter) -> int:
    """Bug 7: returns how far PySyncObj may see a leader's log, so that it commits nothing that the leader's
    own disk lacks."""
    return raft.log.durable_index


def commit_index_within_log(raft: PySyncObjAdapter) -> int:
    """Bug 8: caps the stored commit index at the last entry. The next leader supplies the true one."""
    return min(raft.commit_index, raft.last_index)


def never_split_entries(raft: PySyncObjAdapter) -> None:
    """Bug 12: raises the size at which PySyncObj splits an entry beyond reach. Our frames hold the largest
    entry."""
    raft.conf.appendEntriesBatchSizeBytes = math.inf


def keep_entries_in_flight(raft: PySyncObjAdapter, peer: str, next_index: int) -> None:
    """Bug 13: restores `next_index` if an acknowledgement has moved it back over entries that are on their
    way."""
    if raft.next_index[peer] < next_index:
        raft.next_index[peer] = next_index


def report_silent_peers(raft: PySyncObjAdapter, peers: Collection[str], reachable: Collection[str]) -> None:
    """Bug 14: tells PySyncObj who has responded within an election timeout, so that it steps down after
    one."""
    for peer in peers:
        raft.set_responsive(peer, peer in reachable)
