"""Decides whether the stored log has the same history as this node's log. Sans-IO.

The two diverge if the cluster's disks were rolled back or cloned. Adding to the stored log would then join
two histories, and a restore would give a state that never existed. There are two signs of it:

- The store's last entry differs from this node's entry with that index. That is proof.
- The store has more entries than a leader, which should have every committed entry. That is only a
  suspicion, because the leader may have been deposed without knowing it. It becomes proof when the leader
  commits an entry of its own at one of those indexes, which a deposed leader can't do.

The verdict is kept in memory. A restarted node reaches it again by comparing, because the journal keeps the
entries that the store has not taken, up to `--archive-backlog-bytes-max`. If it has dropped the entry to
compare by then, the node can't tell another history from a gap.
"""

from __future__ import annotations

from raftkv.backup.log_reader import Newest
from raftkv.backup.position import Position
from raftkv.backup.ranges import COMMANDS
from raftkv.backup.stored_log import other_history
from raftkv.errors import StoreUnavailable


class HistoryCheck:
    """One node's verdict on the store at `url`: confirmed, diverged, or neither while it is undecided."""

    def __init__(self, url: str) -> None:
        self._url = url
        # The index of a committed entry that the store is proven to have differently. It outlasts terms.
        self._differing_index: int | None = None
        # The first index that the store had before this leader did. It holds only for the current term.
        self._suspect_index: int | None = None
        # Whether the latest comparison found the same history. Before the first one, it is False.
        self.is_confirmed = False
        # The error to report while the histories are proven or suspected to differ.
        self.divergence: StoreUnavailable | None = None

    def compare(self, newest: Newest | None, now: Position) -> None:
        """Compares the end of the stored log with the journal. A follower must first have applied that entry.

        If the journal begins after that entry, there is nothing to compare, and an earlier proof stands.

        `newest` is None if the store has no log. That contradicts no history, so it clears an earlier proof.
        """
        if newest is None:
            self._differing_index = self._suspect_index = None
        elif newest.last > now.last_index:
            self._suspect_index = now.last_index + 1
            self._reject(f"has entries up to {newest.last}, and this cluster's log ends at {now.last_index}")
            return
        elif newest.last >= now.first_index:
            self._compare_last_entry(newest, now)
        if self._differing_index is None:
            self.is_confirmed, self.divergence = True, None
        else:
            self._reject(f"has a different entry {self._differing_index} than this cluster's log")

    def on_applied(self, index: int) -> None:
        """Turns a suspicion into proof, once this leader has committed its own entry at the suspect index."""
        if self._suspect_index is not None and index >= self._suspect_index:
            self._differing_index, self._suspect_index = self._suspect_index, None

    def on_new_term(self) -> None:
        """Another leader's entries may now fill the suspect index, so applying it would prove nothing."""
        self._suspect_index = None

    def on_deposed(self) -> None:
        """Withdraws a mere suspicion, since a deposed leader is behind the store without having diverged."""
        if self._differing_index is None:
            self.divergence = None

    def _compare_last_entry(self, newest: Newest, now: Position) -> None:
        entry = now.entry(newest.last)
        payload = entry.payload if newest.last > now.first_index else None  # See `Journal`.
        if not newest.ends_with(entry.term, payload):
            self._differing_index = newest.last
        elif payload is not None and payload[:1] == COMMANDS:
            # Only commands refute an earlier proof. A no-op, for example, is alike in two histories.
            self._differing_index = None

    def _reject(self, problem: str) -> None:
        self.is_confirmed, self.divergence = False, other_history(self._url, problem)
