"""PySyncObj's Raft behind a typed interface. This is the only module that knows its private names.

PySyncObj 0.3.17 is a whole server: it opens sockets, reads the clock, pickles commands and writes its own
files. This subclass keeps its consensus rules and replaces its surroundings. Each `pysyncobj_*` method runs
one of PySyncObj's own, unmodified methods. Nothing in its module or classes is patched, so a program that
embeds raftkv can also use PySyncObj directly.

PySyncObj is driven by messages, which are dicts. The adapter builds one from a method's arguments, and passes
it to PySyncObj's handler. What PySyncObj sends in response reaches `_route` before the handler returns, and
becomes the method's result. None of these dicts crosses the network.

The adapter decides no vote, append or commit, but it does choose how many entries go into a message.
The core calls it, and `guards.py` keeps PySyncObj's bugs from firing. A test pins PySyncObj's source by its
hash, so an upgrade starts with reading it.

PySyncObj reads the real clock, which would make a simulation unrepeatable. So every deadline that it compares
with the clock is set to plus or minus infinity, meaning "not yet" or "now", and the real timers are ours.
"""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable
from math import inf
from operator import attrgetter
from typing import Any, Literal, Protocol

import msgspec
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.dns_resolver import globalDnsResolver
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from raftkv.raft.messages import Entry
from raftkv.storage.journal.record import INDEX, PAYLOAD, TERM, LogEntry

Role = Literal["follower", "candidate", "leader"]
ROLES: tuple[Role, ...] = ("follower", "candidate", "leader")  # indexed by PySyncObj's _RAFT_STATE

# One AppendEntries carries at most this many bytes of entries, or a single larger entry.
APPEND_BYTES_MAX = 1 << 20

# `send_append(peer, prev_index, prev_term, entries)` sends one message, and returns whether more may follow.
SendAppend = Callable[[str, int, int, list[LogEntry]], bool]

_WHOLE_LOG = sys.maxsize  # as the last index that PySyncObj may see


class Log(Protocol):
    """The journal, as `raftkv.storage.journal.wal.Wal` implements it. The core's parts use it too.

    An *index* numbers the entries. A *position* numbers the changes to the journal, which include votes and
    truncations. A change is visible at once, and durable only after a sync.
    """

    term: int
    voted_for: str | None

    @property
    def entries(self) -> list[LogEntry]:
        """The log in memory. It is never empty."""

    @property
    def position(self) -> int:
        """The position of the latest change."""

    @property
    def durable_position(self) -> int:
        """The position that the latest finished sync has reached."""

    def bytes_after(self, index: int) -> int:
        """Returns the size of the payloads after the entry at `index`."""

    @property
    def durable_index(self) -> int:
        """The index of the last entry that is on disk."""

    @property
    def commit_hint(self) -> int:
        """An index in the log that is known to be committed."""

    def add(self, payload: bytes, index: int, term: int) -> None: ...
    def truncate(self, index: int) -> None: ...
    def set_hard_state(self, term: int, voted_for: str | None) -> None: ...
    def set_commit_hint(self, index: int) -> None: ...


class RaftState:
    """The state of a member, under the names of the Raft paper's figure 2.

    PySyncObj and the core's parts share these fields, and both write them. They are slots because a slot
    can have a second name, PySyncObj's, at no cost per access.
    """

    __slots__ = (  # noqa: RUF023 in the paper's order
        "term", "voted_for", "commit_index", "last_applied", "next_index", "match_index",
        "leader", "noop_index",
    )  # fmt: skip

    term: int  # It never decreases, and no entry in the log has a higher one.
    voted_for: str | None  # The vote in `term`. Once set, it changes only together with the term.
    commit_index: int  # It never decreases while the process runs, and never exceeds the last index.
    last_applied: int  # At most `commit_index`.
    next_index: dict[str, int]  # On a leader, the first entry that each peer has not been sent.
    match_index: dict[str, int]  # On a leader, the last entry that each peer has acknowledged in this term.
    leader: str | None  # The leader of `term`, unless it is unknown or this member has given up on it.
    noop_index: int  # The entry with which this member began its latest term as leader, or else 0.


class AppendResult(msgspec.Struct, frozen=True, gc=False):
    """A follower's verdict on the entries of one message."""

    success: bool  # The log matched the leader's before the entries, and now has them.
    index: int  # With `success`, the last entry that is known to match. Otherwise, the one to probe next.


def _skip(*_: object) -> None:
    """Stands in for a step of PySyncObj's that raftkv has no use for."""


class PySyncObjAdapter(RaftState, SyncObj, ABC):  # type: ignore[misc]  # PySyncObj has no type annotations
    """One Raft member. The `pysyncobj_*` methods let PySyncObj decide something, and the `set_*` methods
    tell it what raftkv has decided. It calls back the abstract methods, which `Core` implements. Names
    that begin with `_SyncObj__` are its private ones, as Python mangles them.

    A method that takes a `visible_index` hides the later entries from PySyncObj while it runs. Two guards
    need that, so that PySyncObj neither commits nor truncates them.
    """

    # CPython keeps more than 30 attributes in a slower dict, and PySyncObj alone has more. So those that
    # every write uses are slots.
    __slots__ = (
        "_SyncObj__commandsWaitingCommit", "_SyncObj__conf", "_SyncObj__connectedNodes",
        "_SyncObj__lastResponseTime", "_SyncObj__leaderCommitIndex", "_SyncObj__needLoadDumpFile",
        "_SyncObj__newAppendEntriesTime", "_SyncObj__numOneSecondDumps", "_SyncObj__onReadyCalled",
        "_SyncObj__onTickCallbacks", "_SyncObj__onTickCallbacksLock", "_SyncObj__otherNodes",
        "_SyncObj__raftElectionDeadline", "_SyncObj__raftState", "_SyncObj__readonlyNodes",
        "_SyncObj__selfNode", "_SyncObj__serializer", "_SyncObj__startTime", "_SyncObj__transferInProgress",
        "_SyncObj__transport", "_journal", "_message_bytes_max", "_poller", "_response", "_send_append",
        "_visible_index", "is_leader", "log", "name", "role",
    )  # fmt: skip

    # Each of these names gets the descriptor of a slot, so that both names read and write the same value.
    _SyncObj__raftCurrentTerm = vars(RaftState)["term"]
    _SyncObj__votedForNodeId = vars(RaftState)["voted_for"]
    _SyncObj__raftCommitIndex = vars(RaftState)["commit_index"]
    _SyncObj__raftLastApplied = vars(RaftState)["last_applied"]
    _SyncObj__raftNextIndex = vars(RaftState)["next_index"]
    _SyncObj__raftMatchIndex = vars(RaftState)["match_index"]
    _SyncObj__raftLeader = vars(RaftState)["leader"]
    _SyncObj__noopIDx = vars(RaftState)["noop_index"]

    def __init__(self, name: str, log: Log, send_append: SendAppend) -> None:
        """Restores the term, the vote and the commit index from `log`."""
        for slot in PySyncObjAdapter.__slots__:  # PySyncObj's constructor reads them all before it sets some
            setattr(self, slot, None)
        self.name = name
        self.log = log
        self._send_append = send_append
        # `_state_changed` keeps these two equal to PySyncObj's state.
        self.role: Role = "follower"
        self.is_leader = False
        # These two carry arguments of the current call to `_SyncObj__getEntries`, past PySyncObj's code.
        self._visible_index = _WHOLE_LOG
        self._message_bytes_max = APPEND_BYTES_MAX
        self._journal = _Journal(log, self._append_entry, self._truncate_log)
        self._response: dict[str, Any] | None = None  # PySyncObj's response to the message that it handles
        self._init_pysyncobj()
        self.noop_index = 0  # This member has not led yet.

    def _init_pysyncobj(self) -> None:
        """Runs PySyncObj's constructor so that it starts no thread and opens no socket."""
        settings = SyncObjConf(autoTick=False, onStateChanged=self._state_changed)
        transport = _Transport(self._route)
        # The constructor reconfigures a process-wide resolver, which belongs to the host program.
        resolver = vars(globalDnsResolver())
        host_settings = dict(resolver)
        super().__init__(Node(self.name), [], settings, transport=transport)
        resolver.update(host_settings)
        settings.appendEntriesPeriod = settings.leaderFallbackTimeout = inf  # The timers are ours.
        self._poller = transport

    def pysyncobj_start_election(self, visible_index: int) -> None:
        """Enters the next term, and votes for itself. A sole voter becomes the leader, and commits, at
        once."""
        self._SyncObj__raftElectionDeadline = -inf
        self.pysyncobj_tick(visible_index)

    def pysyncobj_vote(self, candidate: str, term: int, last_log_index: int, last_log_term: int) -> bool:
        """Handles a vote request, and returns whether the vote was granted."""
        self._response = None
        self._SyncObj__onMessageReceived(
            Node(candidate),
            {
                "type": "request_vote",
                "term": term,
                "last_log_index": last_log_index,
                "last_log_term": last_log_term,
            },
        )
        return self._response is not None  # PySyncObj sends no rejection.

    def pysyncobj_count_vote(self, voter: str, term: int) -> None:
        """Counts a granted vote. With a majority, becomes the leader and appends a no-op."""
        self._SyncObj__onMessageReceived(voter, {"type": "response_vote", "term": term})

    def pysyncobj_follow(self, leader: str, term: int, commit_index: int) -> None:
        """Follows `leader` and commits up to `commit_index`, unless `term` is stale."""
        message = {"type": "append_entries", "term": term, "commit_index": commit_index}
        self._SyncObj__onMessageReceived(leader, message)

    def pysyncobj_append(
        self,
        leader: str,
        term: int,
        *,
        prev_index: int,
        prev_term: int | None,
        entries: Iterable[Entry],
        commit_index: int,
        visible_index: int,
    ) -> AppendResult | None:
        """Like `pysyncobj_follow`, but first checks the log at `prev_index` and replaces what follows it.

        Returns None if PySyncObj has ignored the entries, because `term` is stale.
        """
        log_entries, index = [], prev_index
        for entry in entries:
            index += 1
            log_entries.append((entry.payload, index, entry.term))
        self._visible_index = visible_index
        self._response = None
        self._SyncObj__onMessageReceived(
            leader,
            {
                "type": "append_entries",
                "term": term,
                "prevLogIdx": prev_index,
                "prevLogTerm": prev_term,
                "entries": log_entries,
                "commit_index": commit_index,
            },
        )
        self._visible_index = _WHOLE_LOG
        response = self._response
        # PySyncObj names the entry that it wants next, and the result names the one before that.
        return None if response is None else AppendResult(response["success"], response["next_node_idx"] - 1)

    def pysyncobj_send_entries(self, peer: str, message_bytes_max: int) -> None:
        """Sends `peer` the log from its `next_index` on, or one empty message if it has been sent all of it.

        The log must still hold the entry before `next_index`.
        """
        self._message_bytes_max = message_bytes_max
        # PySyncObj sends to every connected peer for as long as it stays connected. So to PySyncObj, only
        # this one is, and only until its window is full.
        self._SyncObj__connectedNodes.add(peer)
        self._SyncObj__sendAppendEntries()
        self._SyncObj__connectedNodes.clear()

    def pysyncobj_acknowledge(self, peer: str, index: int) -> None:
        """Records that `peer` holds the log up to `index`."""
        message = {"type": "next_node_idx", "next_node_idx": index + 1, "success": True, "reset": False}
        self._SyncObj__onMessageReceived(peer, message)

    def pysyncobj_rewind(self, peer: str, next_index: int) -> None:
        """Makes the next message to `peer` begin at `next_index`."""
        message = {"type": "next_node_idx", "next_node_idx": next_index, "success": False, "reset": True}
        self._SyncObj__onMessageReceived(peer, message)

    def pysyncobj_tick(self, visible_index: int) -> None:
        """On a leader, advances the commit index, and steps down unless a majority is responsive."""
        self._visible_index = visible_index
        self._onTick()
        self._visible_index = _WHOLE_LOG

    def pysyncobj_apply(self) -> None:
        """Applies the committed entries in order. If `_apply_entry` raises, that entry remains unapplied."""
        SyncObj._SyncObj__applyLogEntries(self)  # the original, which is overridden below

    @abstractmethod
    def _role_changed(self, previous: Role) -> None:
        """Called in the middle of PySyncObj's methods, when `term` and `leader` may not be final yet."""

    @abstractmethod
    def _append_entry(self, payload: bytes, index: int, term: int) -> None:
        """Appends the entry that follows `last_index`."""

    @abstractmethod
    def _truncate_log(self, index: int) -> None:
        """Removes the entry at `index` and all that follow it."""

    @abstractmethod
    def _apply_entry(self, payload: bytes) -> None:
        """Applies the entry after `last_applied`."""

    def set_members(self, peers: Collection[str], voters: Collection[str]) -> None:
        """Names the other members. PySyncObj calls learners read-only nodes."""
        # Dicts serve as ordered sets, so that messages leave in the same order in every run.
        self._SyncObj__otherNodes = dict.fromkeys(peer for peer in peers if peer in voters)
        self._SyncObj__readonlyNodes = dict.fromkeys(peer for peer in peers if peer not in voters)
        self._SyncObj__lastResponseTime = dict.fromkeys(self._SyncObj__otherNodes, inf)

    def set_responsive(self, peer: str, responsive: bool) -> None:
        """Tells a leader whether `peer` counts towards the majority without which it steps down."""
        self._SyncObj__lastResponseTime[peer] = inf if responsive else -inf

    def set_role(self, role: Role) -> None:
        self._SyncObj__setState(ROLES.index(role))

    def set_term(self, term: int) -> None:
        """Enters `term` without a vote."""
        self._SyncObj__setCurrentTerm(term, None)

    @property
    def first_index(self) -> int:
        """The index of the oldest entry in memory. PySyncObj can send only the entries after it."""
        return self.log.entries[0][INDEX]

    @property
    def last_index(self) -> int:
        return self.log.entries[-1][INDEX]

    @property
    def last_term(self) -> int:
        return self.log.entries[-1][TERM]

    def term_at(self, index: int) -> int | None:
        """Returns the term of the entry at `index`, or None if it is not in memory."""
        entries = self.log.entries
        offset = index - entries[0][INDEX]
        return entries[offset][TERM] if 0 <= offset < len(entries) else None

    # The rest of the `_SyncObj__` names override PySyncObj's. Its constructor creates a journal, and then
    # reads the term and the vote from it. This property ignores that assignment, and returns ours.
    _SyncObj__raftLog = property(attrgetter("_journal"), _skip)

    def _SyncObj__getCurrentLogIndex(self) -> int:
        return self.log.entries[-1][INDEX]  # This saves the calls through `_Journal`.

    # The engine queues commands, takes snapshots and chooses when to apply, so the tick does not.
    _checkCommandsToApply = _SyncObj__tryLogCompaction = _SyncObj__applyLogEntries = _skip

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:
        self._apply_entry(command)  # PySyncObj's own method would unpickle the command.

    def _SyncObj__generateRaftTimeout(self) -> float:
        return inf  # `election_timer.py` decides when to campaign.

    def _SyncObj__connectedToAnyone(self) -> bool:
        # PySyncObj checks this before it campaigns. A campaign always follows a successful pre-vote or a
        # leadership transfer, so the check is redundant.
        return True

    def _SyncObj__getEntries(
        self, index: int, count: int | None = None, batch_bytes: float | None = None
    ) -> list[LogEntry]:
        """Reads the log from `index` on. The original copies the whole rest of the log for each message.

        PySyncObj passes `batch_bytes` to fill a message, `count` to commit or apply entries, and neither to
        compare its log with a leader's.
        """
        entries = self.log.entries
        first_index = entries[0][INDEX]
        start = index - first_index
        if start < 0:  # The entry has left memory.
            return []
        if batch_bytes is not None:  # Our flow control decides the size instead.
            return entries[start : _end_of_batch(entries, start, self._message_bytes_max)]
        if count is not None and index + count <= self._visible_index:
            return entries[start : start + count]
        return entries[start : self._visible_index + 1 - first_index]  # all that PySyncObj may see

    def _state_changed(self, _previous_state: int, state: int) -> None:
        """Called by PySyncObj when its role changes."""
        previous, self.role = self.role, ROLES[state]
        self.is_leader = self.role == "leader"
        if self.is_leader:
            self.leader = self.name  # PySyncObj has stored a `Node` here, but raftkv compares names.
        self._role_changed(previous)

    def _route(self, peer: str, message: dict[str, Any]) -> None:
        """Receives everything that PySyncObj sends."""
        kind = message["type"]
        if kind == "append_entries":
            if not self._send_append(peer, message["prevLogIdx"], message["prevLogTerm"], message["entries"]):
                self._SyncObj__connectedNodes.clear()  # This ends PySyncObj's loop over the entries.
        elif kind != "request_vote":  # The core sends its own, which it can repeat on a new connection.
            self._response = message


def _end_of_batch(entries: list[LogEntry], start: int, bytes_max: int) -> int:
    """Returns the offset after the entries from `start` on that fit into a message. The first always does."""
    end, size = start + 1, len(entries[start][PAYLOAD])
    while end < len(entries):
        size += len(entries[end][PAYLOAD])
        if size > bytes_max or size > APPEND_BYTES_MAX:
            break
        end += 1
    return end


class _Journal:
    """The log as PySyncObj sees it. Appends and truncations are callbacks, since they change memberships."""

    def __init__(
        self, log: Log, append: Callable[[bytes, int, int], None], truncate: Callable[[int], None]
    ) -> None:
        self._log = log
        self._truncate = truncate
        self.add = append
        self.getCurrentTerm = lambda: log.term
        self.getVotedForNodeId = lambda: log.voted_for
        self.setCurrentTerm = log.set_hard_state
        self.getRaftCommitIndex = lambda: log.commit_hint
        self.setRaftCommitIndex = log.set_commit_hint
        self.onOneSecondTimer = _skip

    def __len__(self) -> int:
        return len(self._log.entries)

    def __getitem__(self, offset: int) -> LogEntry:
        return self._log.entries[offset]

    def deleteEntriesFrom(self, offset: int) -> None:
        self._truncate(self[offset][INDEX])


class _Transport(Transport):  # type: ignore[misc]  # PySyncObj has no type annotations
    """Hands PySyncObj's messages to a function. It has no sockets, so it is also the poller."""

    ready = True
    poll = _skip

    def __init__(self, send: Callable[[str, dict[str, Any]], None]) -> None:
        super().__init__(None, None, ())
        self.send = send
