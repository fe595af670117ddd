"""Raft's safety properties, checked incrementally after every event.

The checker has a global view: every entry that was ever in a log, every entry that was ever committed, and
what each disk would recover after a power cut. It tracks disks rather than names, since a member that lost
its disk is a different member. A lost disk still counts for the entries that it acknowledged.

It checks these properties:

- Election safety: a term has at most one leader, elected by a majority of the voters in its own log.
- Log matching: (index, term) identifies one payload and one preceding entry.
- Leader completeness: a leader's log holds every entry that was committed in an earlier term.
- State machine safety: the committed entry at an index never changes, on any node or across restarts. Nodes
  apply entries in order and exactly once, so their state matches a reference replica's.
- Applied entries are committed. An entry is committed only while it is durable on a majority of the voters in
  the committing node's log, including that node if it is the leader.
- A leader's match indexes agree with its peers' disks.
- A log never loses an entry that its node knew to be committed. The term and the commit index never decrease
  within one incarnation.
- Votes and acknowledgements are durable before they are sent (`check_term_durable`, `check_log_durable`).
- Recovery returns the state of the last completed sync, or of the sync that was in flight.

Sources: Raft (Ongaro and Ousterhout 2014), figure 3 and §5; the durability gate in `raftkv.raft.engine`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from raftkv.raft.core.quorum import majority
from raftkv.raft.messages import NO_OP

Entry = tuple[bytes, int, int]  # PySyncObj's order: (payload, index, term)


# (log version, term, is leader, commit index, last applied)
RaftState = tuple[int, int, bool, int, int]


class Violation(BaseException):
    """A broken invariant. `kind` is a stable identifier, and the message gives the details.

    It is not an Exception, so that the engine's own error handling cannot catch it.
    """

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(message)
        self.kind = kind


class View(Protocol):
    """The observable state of one incarnation of a process."""

    name: str
    disk: str
    term: int
    is_leader: bool

    def now(self) -> RaftState: ...
    @property
    def voters(self) -> Sequence[str]:
        """The voters' disks, according to this node's current membership."""

    def log(self) -> Sequence[Entry]: ...
    def fingerprint(self) -> object: ...
    def matches(self) -> Sequence[tuple[str, int]]:
        """Returns a leader's match index for each disk."""


@dataclass(frozen=True, slots=True)
class Durable:
    """The state that a disk would recover now."""

    term: int
    voted_for: str | None
    entries: Sequence[Entry]

    def is_suffix_of(self, other: Durable) -> bool:
        """A log's first entry is compared by index and term only."""
        first, *rest = self.entries
        tail = other.entries[-len(self.entries) :]
        ours = (self.term, self.voted_for, first[1:], rest)
        return ours == (other.term, other.voted_for, tail[0][1:], list(tail[1:]))

    def holds(self, index: int, term: int) -> bool:
        if not self.entries:
            return False  # the node has not joined a cluster yet
        first = self.entries[0][1]
        if index <= first:  # covered by a snapshot, and therefore committed
            return index < first or self.entries[0][2] == term
        return index - first < len(self.entries) and self.entries[index - first][2] == term


@dataclass(slots=True)
class _Seen:
    """The last observed state of one incarnation of a process."""

    term: int = 0
    is_leader: bool = False
    commit_index: int = 0
    last_applied: int = 0
    now: RaftState = (-1, 0, False, 0, 0)
    log: Sequence[Entry] = ()
    voters: Sequence[str] = ()  # as the leader
    matches: dict[str, int] = field(default_factory=dict)


@dataclass(slots=True)
class _Committed:
    term: int
    payload: bytes
    in_term: int  # the term in which it was first seen committed
    by: str


@dataclass(slots=True)
class Invariants:
    """All dictionaries with string keys are keyed by disk."""

    apply_reference: Callable[[int, bytes], object]  # (index, payload) -> fingerprint after it
    durable: dict[str, Durable] = field(default_factory=dict)
    on_disk: dict[str, Durable | None] = field(default_factory=dict)  # the sync in flight, if any
    leaders: dict[int, str] = field(default_factory=dict)  # term -> its leader's disk
    voters: Sequence[str] = ()  # according to the newest committed membership
    committed: list[_Committed] = field(default_factory=list)
    fingerprints: list[object] = field(default_factory=list)
    _entries: dict[tuple[int, int], tuple[bytes, int | None]] = field(default_factory=dict)
    _seen: dict[str, _Seen] = field(default_factory=dict)
    _votes: dict[tuple[str, int], str] = field(default_factory=dict)  # (disk, term) -> name

    def formed(self, payload: bytes, voters: Sequence[str]) -> None:
        """Records entry 1 of term 0, which is on every disk before any member starts."""
        self.voters = voters
        self.committed.append(_Committed(0, payload, 0, "everybody"))
        self.fingerprints.append(self.apply_reference(1, payload))
        self._entries[1, 0] = (payload, None)

    @property
    def last_committed(self) -> int:
        return len(self.committed)

    # --- after every event ----------------------------------------------------------------------------

    def process_started(self, view: View) -> None:
        durable = self.durable.get(view.disk)
        if durable is not None and view.term < durable.term:
            raise Violation(
                "term went back", f"{view.name} starts in term {view.term}, was in {durable.term}"
            )
        self._seen[view.disk] = _Seen()
        self.observe(view)

    def observe(self, view: View) -> None:
        seen = self._seen[view.disk]
        now = view.now()
        if now != seen.now:
            self._observe_change(view, seen, now)
            seen.now = now
        if seen.is_leader:
            for disk, index in view.matches():
                if index != seen.matches.get(disk, 0):
                    self._observe_match(view, seen, disk, index)

    def _observe_change(self, view: View, seen: _Seen, now: RaftState) -> None:
        version, term, is_leader, commit_index, last_applied = now
        if version != seen.now[0]:
            self._observe_log(view, seen)
        if term != seen.term:
            if term < seen.term:
                raise Violation("term went back", f"{view.name} from term {seen.term} to {term}")
            seen.term = term
            seen.is_leader = False
            seen.matches = {}
        if commit_index != seen.commit_index:
            self._observe_commit(view, seen, commit_index)
        if is_leader != seen.is_leader:
            seen.is_leader = is_leader
            if is_leader:
                self._observe_leader(view, seen)
        if last_applied != seen.last_applied:
            self._observe_applied(view, seen, last_applied)
        seen.voters = view.voters if is_leader else ()

    def _observe_log(self, view: View, seen: _Seen) -> None:
        before, log = seen.log, list(view.log())
        seen.log = log
        if not log:
            raise Violation("log", f"{view.name} has an empty log")
        if before and before[0] == log[0] and len(log) >= len(before) and log[len(before) - 1] == before[-1]:
            start = len(before)  # appended or unchanged: log matching guarantees the same prefix
        else:
            start = 0
            self._check_no_committed_entry_lost(view, seen, before, log)
        for at in range(start, len(log)):
            self._check_entry(view, log, at)

    def _check_entry(self, view: View, log: Sequence[Entry], at: int) -> None:
        payload, index, term = log[at]
        before = log[at - 1] if at > 0 else None
        if before is not None and (index != before[1] + 1 or term < before[2]):
            raise Violation(
                "log",
                f"{view.name}: entry {index} of term {term} follows entry {before[1]} of term {before[2]}",
            )
        previous_term = None if before is None else before[2]
        if at == 0 and (index > 1 or payload == NO_OP):
            return  # This entry only marks a snapshot's index and term. Its payload is never read.
        known = self._entries.get((index, term))
        if known is None:
            self._entries[index, term] = (payload, previous_term)
            return
        if known[0] != payload:
            raise Violation(
                "log matching", f"{view.name}: entry {index} of term {term} differs from the first seen"
            )
        if known[1] != previous_term:
            raise Violation(
                "log matching",
                f"{view.name}: entry {index} of term {term} follows one of term {previous_term},"
                f" elsewhere one of term {known[1]}",
            )

    def _check_no_committed_entry_lost(
        self, view: View, seen: _Seen, before: Sequence[Entry], log: Sequence[Entry]
    ) -> None:
        first, last = log[0][1], log[-1][1]
        for _, index, term in before:
            if index > seen.commit_index or index < first:
                continue
            if index > last or log[index - first][2] != term:
                raise Violation(
                    "committed entry lost",
                    f"{view.name} dropped entry {index} of term {term}, which it had committed",
                )
        if first > max(seen.commit_index, self.last_committed):
            raise Violation("log", f"{view.name} dropped its log up to {first}, beyond the commit index")

    def _observe_commit(self, view: View, seen: _Seen, commit_index: int) -> None:
        if commit_index < seen.commit_index:
            raise Violation("commit went back", f"{view.name} from {seen.commit_index} to {commit_index}")
        log = seen.log
        first, last = log[0][1], log[-1][1]
        if commit_index > last:
            raise Violation("commit", f"{view.name} committed {commit_index}, its log ends at {last}")
        for index in range(max(seen.commit_index + 1, first), commit_index + 1):
            self._check_committed(view, seen, log[index - first], is_snapshot_marker=index == first)
        if view.is_leader and seen.is_leader and log[commit_index - first][2] != view.term:
            raise Violation(
                "commit rule",
                f"{view.name} leads in term {view.term} and commits entry {commit_index} by counting,"
                f" of term {log[commit_index - first][2]}",
            )
        if first > self.last_committed:
            raise Violation(
                "commit", f"{view.name} starts at {first}; the commit index is {self.last_committed}"
            )
        seen.commit_index = commit_index

    def _check_committed(self, view: View, seen: _Seen, entry: Entry, *, is_snapshot_marker: bool) -> None:
        payload, index, term = entry
        if index <= self.last_committed:
            known = self.committed[index - 1]
            if known.term != term or (known.payload != payload and not is_snapshot_marker):
                raise Violation(
                    "state-machine safety",
                    f"{view.name} commits entry {index} of term {term};"
                    f" {known.by} committed that of term {known.term}",
                )
            return
        if index > self.last_committed + 1:
            raise Violation("commit", f"{view.name} commits {index} after {self.last_committed}")
        voters = view.voters
        holders = [disk for disk in voters if self._holds(disk, index, term)]
        # Between two observations, a leader can commit an entry and then append a change of the voters.
        earlier_holders = sum(self._holds(disk, index, term) for disk in seen.voters)
        if len(holders) < majority(len(voters)) and earlier_holders < majority(len(seen.voters)):
            raise Violation(
                "durability",
                f"{view.name} commits entry {index} of term {term}, durable on {holders or 'nobody'}",
            )
        if view.is_leader and view.disk not in holders:
            raise Violation(
                "durability",
                f"{view.name} leads and commits entry {index}, which its own disk does not hold yet",
            )
        self.committed.append(_Committed(term, payload, view.term, view.name))
        self.fingerprints.append(self.apply_reference(index, payload))

    def _holds(self, disk: str, index: int, term: int) -> bool:
        return disk in self.durable and self.durable[disk].holds(index, term)

    def _observe_leader(self, view: View, seen: _Seen) -> None:
        term = view.term
        leader = self.leaders.setdefault(term, view.disk)
        if leader != view.disk:
            raise Violation("election safety", f"{leader} and {view.disk} both lead in term {term}")
        voters = view.voters
        votes = {disk for (disk, of), to in self._votes.items() if of == term and to == view.name}
        votes.add(leader)  # a sole voter sends no vote message
        if self._votes and len(votes.intersection(voters)) < majority(len(voters)):
            raise Violation(
                "election safety",
                f"{leader} leads in term {term} with the votes of {sorted(votes)}; its voters are {voters}",
            )
        log = seen.log
        first, last = log[0][1], log[-1][1]
        for index in range(self.last_committed, first, -1):
            entry = self.committed[index - 1]
            if entry.in_term < term and (index > last or log[index - first][2] != entry.term):
                raise Violation(
                    "leader completeness",
                    f"{view.name} leads in term {term} without entry {index} of term {entry.term},"
                    f" committed by {entry.by} in term {entry.in_term}",
                )

    def _observe_match(self, view: View, seen: _Seen, disk: str, index: int) -> None:
        seen.matches[disk] = index
        durable = self.durable.get(disk)
        if durable is None or durable.term > view.term:
            return  # it has a new leader by now; its acknowledgement was true when sent
        first, last = seen.log[0][1], seen.log[-1][1]
        if index > last or (index >= first and not durable.holds(index, seen.log[index - first][2])):
            raise Violation(
                "match",
                f"{view.name} leads in term {view.term} and has a wrong match index {index} for {disk}",
            )

    def _observe_applied(self, view: View, seen: _Seen, last_applied: int) -> None:
        if last_applied < seen.last_applied:
            raise Violation("applied went back", f"{view.name} from {seen.last_applied} to {last_applied}")
        if last_applied > seen.commit_index or last_applied > self.last_committed:
            raise Violation(
                "applied", f"{view.name} applied {last_applied}, but committed only {seen.commit_index}"
            )
        seen.last_applied = last_applied
        actual, expected = view.fingerprint(), self.fingerprints[last_applied - 1]
        if actual != expected:
            raise Violation(
                "state-machine safety",
                f"{view.name} at index {last_applied} is {actual}, should be {expected}",
            )

    # --- disks ----------------------------------------------------------------------------------------

    def sync_started(self, disk: str, state: Durable) -> None:
        self.on_disk[disk] = state

    def sync_finished(self, disk: str) -> None:
        state = self.on_disk.pop(disk)
        assert state is not None
        before, self.durable[disk] = self.durable[disk], state
        self._check_still_durable(disk, before, state)

    def recovered(self, disk: str, state: Durable, *, shortened: bool = False) -> None:
        """Checks what the journal returned at startup. If `shortened`, a snapshot may replace its start."""
        possible = [self.durable.get(disk), self.on_disk.pop(disk, None)]
        is_suffix = shortened and any(
            candidate is not None and state.is_suffix_of(candidate) for candidate in possible
        )
        if possible[0] is not None and state not in possible and not is_suffix:
            raise Violation("recovery", f"{disk} {_difference(possible[0], state)}")
        self.durable[disk] = state

    def _check_still_durable(self, disk: str, before: Durable, now: Durable) -> None:
        """A disk may drop a committed entry only while a majority still holds it."""
        if not before.entries:
            return  # the cluster is being formed
        index = min(self.last_committed, before.entries[-1][1])
        term = self.committed[index - 1].term
        if now.holds(index, term) or not before.holds(index, term):
            return
        holders = [voter for voter in self.voters if self._holds(voter, index, term)]
        if len(holders) < majority(len(self.voters)):
            raise Violation(
                "durability", f"{disk} drops entry {index} of term {term}, committed; it is left on {holders}"
            )

    # --- outgoing messages ------------------------------------------------------------------------------

    def check_term_durable(self, disk: str, term: int, voted_for: str | None) -> None:
        """Checks a message from `disk` that is valid only if `term` and its vote are durable."""
        durable = self.durable[disk]
        if durable.term < term:
            raise Violation("gate", f"{disk} sends in term {term}; its durable term is {durable.term}")
        if voted_for is None:
            return
        if durable.term == term and durable.voted_for != voted_for:
            raise Violation(
                "gate", f"{disk} votes for {voted_for} in term {term}; on disk: {durable.voted_for}"
            )
        earlier = self._votes.setdefault((disk, term), voted_for)
        if earlier != voted_for:
            raise Violation("two votes", f"{disk} votes for {voted_for} in term {term} after {earlier}")

    def check_log_durable(self, disk: str, term: int, index: int) -> None:
        """Checks an acknowledgement to the leader of `term` that `disk` holds its log up to `index`."""
        durable = self.durable[disk]
        if durable.term > term:
            # One sync wrote the entry and then a newer leader's replacement. This is equivalent to an earlier
            # acknowledgement that was delayed: every later vote saw the entry, because votes use the
            # in-memory log, and waited for the same disk.
            return
        if index > durable.entries[-1][1]:
            raise Violation("gate", f"{disk} acknowledges {index}; it ends at {durable.entries[-1][1]}")
        leader = self.leaders.get(term, "")
        seen = self._seen.get(leader)
        if seen is None or seen.term != term or not seen.log:
            return
        first, last = seen.log[0][1], seen.log[-1][1]
        if first <= index <= last and not durable.holds(index, seen.log[index - first][2]):
            raise Violation(
                "gate", f"{disk} acknowledges {index} to {leader}, whose entry differs from its own"
            )


def _difference(expected: Durable, actual: Durable) -> str:
    return (
        f"recovered term {actual.term}, vote {actual.voted_for}, entries {_span(actual.entries)};"
        f" expected term {expected.term}, vote {expected.voted_for}, entries {_span(expected.entries)}"
    )


def _span(entries: Sequence[Entry]) -> str:
    return f"{entries[0][1:]}…{entries[-1][1:]}" if entries else "none"
