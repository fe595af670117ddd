"""Notices that two members have different histories, before either acts on the other's messages. No I/O.

If a majority of the disks is rolled back while the rest are down, that majority continues from the older
state, and uses the same indexes and terms again. A member that returns later has other entries under those
numbers, and Raft takes them for equal. Epochs tell them apart (`backup/shipping/epochs.py`).

So a member sends a summary of its log first on every connection, and again when its role or its epoch
changes. Logs often differ in entries that were never committed, which Raft repairs. They have *different
histories* only if they break one of Raft's guarantees (§5.3, §5.4), by having different epochs

- at an index that both have committed (State Machine Safety),
- at an index that one has committed, although the other ends in that one's term or a later one (Leader
  Completeness), or
- at an index where both have the same term (Log Matching).

Such members ignore each other. Two of them can't tell which history the cluster has, so a member stops only
if a majority of the voters has another one.

    n1, n2    a: 1 ..... 50 | c: 51 ... 70        rolled back to entry 50, and continued
    n3        a: 1 ..... 50 | b: 51 ....... 90    stops

A copy from before the cluster grew lacks some voters, so both histories could have a majority. Then a newer
membership that the peers report counts too. A copy of a sole voter stops for any voter that was added later.

Release 0.11.0 sends no summary, and older entries have no epoch. Neither counts as a difference.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from raftkv.kv.command import epoch_of
from raftkv.model import Epoch, epoch_at
from raftkv.node.peers.admission import Hello
from raftkv.raft.core.quorum import is_majority
from raftkv.raft.engine import Engine
from raftkv.raft.messages import LogSummary

log = logging.getLogger("raftkv.node")

# A member whose log ends before all of these can't compare it with the summary. But the sender can compare
# that member's summary with its own whole list, and reports the result.
EPOCHS_SENT: Final = 32


@dataclass(slots=True)
class _Peer:
    hello: Hello
    summary: LogSummary  # the latest that it has sent
    differs_at: int = 0  # what this member has found, as in `LogSummary`


class HistoryComparison:
    """Compares this member's log with the latest summary of each peer.

    A difference is not final, because a leader may yet replace the entries that are not committed. So each
    new summary of either member repeats the comparison.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._core = engine.core
        self._peers: dict[str, _Peer] = {}
        self.strangers: dict[str, int] = {}  # the peers with another history, and an index that shows it

    def summaries(self, peers: tuple[str, ...]) -> dict[str, LogSummary]:
        """Returns what to send to each of these peers now."""
        own = self._summarize()
        for name in self._peers.keys() & peers:
            self._compare(name, own)
        recent = replace(own, epochs=own.epochs[-EPOCHS_SENT:])
        return {
            name: replace(recent, differs_at=self._peers[name].differs_at) if name in self._peers else recent
            for name in peers
        }

    def on_summary(self, hello: Hello, summary: LogSummary) -> bool:
        """Returns whether the result has changed, in which case the peer must be told."""
        name = hello.name
        before = name in self._peers and self._peers[name].differs_at > 0
        peer = self._peers[name] = _Peer(hello, summary)
        self._compare(name, self._summarize())
        return before != (peer.differs_at > 0)

    def peer_connected(self, name: str, process: str) -> None:
        """Forgets a peer that has restarted, because it may run on another disk or release now."""
        if name in self._peers and self._peers[name].hello.process != process:
            del self._peers[name]
            self.strangers.pop(name, None)

    def log_end(self, name: str) -> int:
        return self._peers[name].summary.last_index

    def opposing_majority(self) -> list[str]:
        """Returns the voters with another history if this member must stop for them, and otherwise none."""
        own = self._core.membership
        hellos = [self._peers[name].hello for name in sorted(self.strangers)]
        reported = filter(None, (each.membership for each in hellos))
        grown = [each for each in reported if each.version > own.version and {*each.voters} - {*own.voters}]
        for membership in (own, *grown):
            voters = frozenset(membership.voters)
            opposing = [
                each.name
                for each in hellos
                if each.name in voters and each.instance == membership.instance(each.name)
            ]
            if is_majority(opposing, voters) or (opposing and own.voters == (self._core.name,)):
                return opposing
        return []

    def _compare(self, name: str, own: LogSummary) -> None:
        peer = self._peers[name]
        peer.differs_at = find_difference(own, peer.summary, self._term_at)
        if index := peer.differs_at or peer.summary.differs_at:
            if name not in self.strangers:
                log.error("other_history node=%s peer=%s index=%d", self._core.name, name, index)
            self.strangers[name] = index
        else:
            self.strangers.pop(name, None)

    def _term_at(self, index: int) -> int | None:
        return self._core.term_at(index) or self._engine.wal.memory.evicted_term(index)

    def _summarize(self) -> LogSummary:
        """The state machine has the epochs of the applied entries, and the rest are in memory."""
        core = self._core
        epochs, term_ends = list(self._engine.machine.epochs), {}
        for payload, index, term in self._engine.wal[core.last_applied + 1 - core.first_index :]:
            if epoch := epoch_of(payload):
                epochs.append(Epoch(index, epoch))
            if index > core.commit_index:
                term_ends[term] = index
        return LogSummary(
            term=core.term,
            commit_index=core.commit_index,
            last_index=core.last_index,
            last_term=core.last_term,
            epochs=tuple(epochs),
            uncommitted=tuple(term_ends.items()),
        )


def find_difference(own: LogSummary, other: LogSummary, own_term_at: Callable[[int], int | None]) -> int:
    """Returns an index at which two logs show different histories, or 0 if there is none. Pure."""
    must_match = [min(own.commit_index, other.commit_index)]
    for one, later in ((own, other), (other, own)):
        if later.last_term >= one.term:
            must_match.append(min(one.commit_index, later.last_index))
    # Where both logs have entries of one term, the last of those ends that term in one of them.
    own_ends = [own.last_index, *(epoch.first - 1 for epoch in own.epochs)]
    start = other.commit_index
    for term, end in other.uncommitted:
        ends = (end, *(index for index in own_ends if start < index < end))
        must_match += (index for index in ends if own_term_at(index) == term)
        start = end
    for index in must_match:
        epochs = epoch_at(own.epochs, index), epoch_at(other.epochs, index)
        if None not in epochs and epochs[0] != epochs[1]:
            return index
    return 0
