"""Guards that keep the bugs of PySyncObj 0.3.17 from firing.

Most of PySyncObj's rules are right, and those that are not go wrong only on certain inputs. A guard shapes
what PySyncObj sees or sends, so that such an input never reaches it. The numbers are the rows of
`docs/pysyncobj.md`, which also lists the parts that are replaced instead. `tests/unit/raft/test_guards.py`
removes each guard in turn and requires a test to fail.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

from raftkv.raft.messages import AppendEntries, AppendReply, Commit, Entry, SnapshotInstalled
from raftkv.raft.pysyncobj_adapter import PySyncObjAdapter

# --- 1: a follower commits whatever it holds up to the leader's commit index, without comparing logs --------


def verified_commit_index(message: AppendEntries, verified_index: int) -> int:
    """Caps the leader's commit index at the last entry that this message proves to match."""
    return min(message.commit_index, verified_index)


def matching_commit_index(raft: PySyncObjAdapter, message: Commit) -> int:
    """Returns the leader's commit index if our log has exactly that entry, and otherwise 0."""
    return message.index if raft.term_at(message.index) == message.index_term else 0


# --- 2: every append truncates the log after its position, even if the message is a late duplicate ----------


def skip_known_entries(
    raft: PySyncObjAdapter, message: AppendEntries
) -> tuple[int, int | None, tuple[Entry, ...]]:
    """Returns the message's previous index, previous term and entries, moved past what our log already has.

    Committed entries need no comparison, because every leader has them (§5.4.3). They may be compacted here.
    """
    index, entries = max(message.prev_log_index, raft.commit_index), message.entries
    known = index - message.prev_log_index
    while known < len(entries) and raft.term_at(index + 1) == entries[known].term:
        index += 1
        known += 1
    return index, raft.term_at(index) if known else message.prev_log_term, entries[known:]


def hide_unverified_entries(raft: PySyncObjAdapter, verified_index: int) -> None:
    """Hides the log beyond the message, so that a message without new entries finds nothing to truncate."""
    raft.visible_index = verified_index


# --- 6: a response names neither its term nor its sender, and every response is counted ---------------------


def is_from_member(disks: Mapping[str, str], peer: str, instance: str) -> bool:
    """Accepts a response only from the disk that our log names for `peer`.

    A member that was removed and added again with an empty disk has forgotten its votes and its entries.
    """
    return disks.get(peer) == instance


def is_new_vote(vote: tuple[str, int], voters: Collection[str], counted: Collection[tuple[str, int]]) -> bool:
    """Accepts each (peer, term) once, and only from a voter."""
    peer, _ = vote
    return peer in voters and vote not in counted


def is_for_this_term(raft: PySyncObjAdapter, message: AppendReply | SnapshotInstalled) -> bool:
    """Accepts an acknowledgement only in the term that it was given in. The log may differ in a later one."""
    return raft.is_leader and message.term == raft.term


# --- 7: nothing is synced, and a leader counts its own log before that is on disk ---------------------------


def after_sync(raft: PySyncObjAdapter) -> int:
    """Returns the journal position that must be durable before a vote or an acknowledgement may be sent."""
    return raft.log.position


def hide_unsynced_entries(raft: PySyncObjAdapter) -> None:
    """Hides the entries that the leader's own disk lacks, so that the next tick cannot commit them."""
    raft.visible_index = raft.log.durable_index


# --- 8: a stored commit index is believed even if it lies beyond the end of the log -------------------------


def commit_index_within_log(raft: PySyncObjAdapter) -> int:
    """Caps the stored commit index at the last entry. The next leader supplies the true one."""
    return min(raft.commit_index, raft.last_index)


# --- 12: a large entry is pickled and split, and near multiples of 64 KiB it cannot be reassembled ----------


def never_split_entries(raft: PySyncObjAdapter) -> None:
    """Raises the size at which PySyncObj splits an entry beyond reach. Our frames hold the largest entry."""
    raft.conf.appendEntriesBatchSizeBytes = math.inf


# --- 13: entries wait for the next heartbeat, and each acknowledgement resends those in flight --------------


def keep_entries_in_flight(raft: PySyncObjAdapter, peer: str, next_index: int) -> None:
    """Restores `next_index` if an acknowledgement has moved it back over entries that are on their way."""
    if raft.next_index[peer] < next_index:
        raft.next_index[peer] = next_index


# --- 14: a leader that is cut off stays in office for 30 seconds --------------------------------------------


def report_silent_peers(raft: PySyncObjAdapter, peers: Collection[str], reachable: Collection[str]) -> None:
    """Tells PySyncObj who has responded within an election timeout, so that it steps down after one."""
    for peer in peers:
        raft.set_responsive(peer, peer in reachable)
