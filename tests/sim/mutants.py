"""Deliberate bugs that the simulation must detect (mutation testing).

A mutant is a small edit to production code that lasts for one run: the function's source is patched, compiled
and swapped in. If the text no longer matches, `planted` raises, so a mutant cannot silently become a run of
correct code. Nothing in `raftkv` knows about mutants.

Some mutants edit PySyncObj's source. Detecting them shows that PySyncObj's rules are the ones in use.

Numbers in brackets refer to rows of docs/internals/pysyncobj.md.
"""

from __future__ import annotations
import __future__

import contextlib
import inspect
import sys
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any
from unittest import mock

from pysyncobj import SyncObj

from raftkv.backup.expiry import retention
from raftkv.kv import machine
from raftkv.node import startup
from raftkv.node.peers import admission, forming, known_members
from raftkv.raft import engine, journal_syncs, membership_changes
from raftkv.raft.core import core, election, follower, guards, quorum, replication
from raftkv.raft.requests import proposals, read_index
from raftkv.raft.snapshots import compaction, receiving
from raftkv.storage.journal import scan, wal, writer
from raftkv.system.build import BUILD


@dataclass(frozen=True, slots=True)
class Edit:
    """Replaces `old` with `new` in `owner.name`: a function, method, property or string attribute."""

    owner: Any
    name: str
    old: str
    new: str


@dataclass(frozen=True, slots=True)
class Mutant:
    name: str
    description: str
    edits: tuple[Edit, ...]
    nodes: int = 3
    members: bool = False  # needs a run with membership changes
    read_lease: bool = False  # needs a run with read leases
    backups: bool = False  # needs a run with a backup store
    seed: int = 0  # a seed that finds the bug, if the first few don't; short searches start there


def _mutant(
    name: str,
    description: str,
    *edits: tuple[Any, str, str, str],
    nodes: int = 3,
    members: bool = False,
    read_lease: bool = False,
) -> Mutant:
    return Mutant(name, description, tuple(Edit(*edit) for edit in edits), nodes, members, read_lease)


MUTANTS: tuple[Mutant, ...] = (
    # --- backups ---
    Mutant(
        "backups-expire-early",
        "restore points are removed a second before they leave the window",
        (Edit(retention, "horizon_ms", "keep.seconds * 1000", "(keep.seconds - 1) * 1000"),),
        backups=True,
    ),
    # --- read leases ---
    _mutant(
        "lease-outlives-handover",
        "a leader keeps its lease after it told its successor to campaign",
        (replication.Replication, "send_timeout_now", "self.timeout_now_sent = True", "pass"),
        read_lease=True,
    ),
    # --- commit and the log ---
    _mutant(
        "commit-without-match",
        "a follower commits up to its own last index, not to what the message verified [1]",
        (
            guards,
            "verified_commit_index",
            "min(message.commit_index, verified_index)",
            "message.commit_index",
        ),
    ),
    _mutant(
        "commit-notice-unverified",
        "a follower accepts a commit notice without checking the entry's term [1]",
        (
            guards,
            "matching_commit_index",
            "raft.term_at(message.index) == message.index_term",
            "message.index <= raft.last_index",
        ),
    ),
    _mutant(
        "snapshot-acks-whole-log",
        "an installed snapshot counts as an acknowledgement of the whole log [1]",
        (
            replication.Replication,
            "on_snapshot_installed",
            "(peer, message.index)",
            "(peer, raft.last_index)",
        ),
    ),
    _mutant(
        "acknowledge-last-index",
        "a follower acknowledges its last index instead of what was verified [2]",
        (
            follower.Follower,
            "on_append_entries",
            "sequence, True, index)",
            "sequence, True, raft.last_index)",
        ),
    ),
    _mutant(
        "truncate-without-conflict",
        "an append truncates the entries after it even without a conflict [2]",
        (follower.Follower, "on_append_entries", "visible_index=verified_index", "visible_index=1 << 62"),
    ),
    _mutant(
        "skip-log-match",
        "a follower appends without checking the previous entry's term",
        (SyncObj, "_SyncObj__onMessageReceived", "if prevEntries[0][2] != prevLogTerm:", "if False:"),
    ),
    _mutant(
        "old-term-commit",
        "a leader commits an older term's entry by counting (Raft figure 8)",
        (SyncObj, "_onTick", "if commitTerm != self.__raftCurrentTerm:", "if False:"),
    ),
    _mutant(
        "minority-commit",
        "an entry is committed without a majority",
        (
            SyncObj,
            "_onTick",
            "if self.__raftMatchIndex[node] >= commitIdx:",
            "if max(self.__raftMatchIndex.values()) >= commitIdx:",
        ),
        nodes=5,
    ),
    # --- elections ---
    _mutant(
        "votes-counted-twice",
        "a duplicate vote is counted twice [6]",
        (guards, "is_new_vote", " and vote not in counted", ""),
        nodes=5,
    ),
    _mutant(
        "vote-twice",
        "a follower votes twice in one term",
        (SyncObj, "_SyncObj__onMessageReceived", "if self.__votedForNodeId is not None:", "if False:"),
    ),
    _mutant(
        "vote-for-shorter-log",
        "votes go to candidates whose log lacks entries",
        (
            SyncObj,
            "_SyncObj__onMessageReceived",
            "lastLogTerm = message['last_log_term']",
            "lastLogTerm = message['term']",
        ),
        (election.Election, "on_pre_vote", ">= (raft.last_term, raft.last_index)", ">= (0, 0)"),
    ),
    _mutant(
        "stale-votes",
        "votes of an older term count",
        (
            SyncObj,
            "_SyncObj__onMessageReceived",
            "'response_vote' and message['term'] == self.__raftCurrentTerm",
            "'response_vote'",
        ),
    ),
    _mutant(
        "stale-acknowledgements",
        "acknowledgements of an older term count [6]",
        (guards, "is_for_this_term", " and message.term == raft.term", ""),
        (replication.Replication, "_on_acknowledgement", "if index > raft.last_index:", "if False:"),
        nodes=5,  # With three nodes, the leader and the acknowledging follower are a majority.
    ),
    _mutant(
        "stale-leader-obeyed",
        "a follower accepts appends from a deposed leader [6]",
        (
            SyncObj,
            "_SyncObj__onMessageReceived",
            "'append_entries' and message['term'] >= self.__raftCurrentTerm",
            "'append_entries'",
        ),
        (follower.Follower, "_follow_or_reject", "if term != raft.term:", "if False:"),
    ),
    _mutant(
        "vote-forgotten",
        "a restart loses the vote",
        (
            core.Core,
            "start_from",
            "self.last_applied = index",
            "self.last_applied, self.voted_for = index, None",
        ),
    ),
    _mutant(
        "term-forgotten",
        "a restart falls back to the term of the last entry",
        (
            core.Core,
            "start_from",
            "self.last_applied = index",
            "self.last_applied, self.term = index, self.last_term",
        ),
    ),
    # --- durability ---
    _mutant(
        "acknowledge-before-sync",
        "a follower's acknowledgement does not wait for its disk [7]",
        (follower.Follower, "on_append_entries", "guards.after_sync(raft)", "0"),
    ),
    _mutant(
        "leader-counts-unsynced",
        "a leader counts its own log before it is on its disk [7]",
        (guards, "last_synced_index", "raft.log.durable_index", "raft.last_index"),
        (replication.Replication, "advance_commit", "raft.log.durable_index", "raft.last_index"),
    ),
    _mutant(
        "single-voter-unsynced",
        "a single-node cluster responds before its sync",
        (guards, "last_synced_index", "raft.log.durable_index", "raft.last_index"),
        (replication.Replication, "advance_commit", "raft.log.durable_index", "raft.last_index"),
        nodes=1,
    ),
    _mutant(
        "vote-before-sync",
        "a vote is sent before it is on disk [7]",
        (election.Election, "on_request_vote", "guards.after_sync(raft) if granted else AT_ONCE", "0"),
    ),
    _mutant(
        "candidate-before-sync",
        "a candidate requests votes before its own is on disk [7]",
        (election.Election, "_request_vote", "guards.after_sync(self._raft)", "0"),
    ),
    _mutant(
        "gate-counts-indexes",
        "the gate opens when any sync ends, not when the one that it waits for does",
        (
            journal_syncs.DurabilityGate,
            "release",
            "self._waiting[0].position <= self._wal.durable_position",
            "True",
        ),
    ),
    _mutant(
        "sync-left-out",
        "a group commit is written but not synced",
        (writer.Writer, "_sync", "file.sync()", "pass"),
        (writer.Writer, "begin_append", "segment.file.begin_sync(synced)", "False"),
    ),
    _mutant(
        "failed-sync-ignored",
        "a failed sync is treated as successful",
        (writer.Writer, "_sync", "file.sync()", "try: file.sync()\n    except OSError: pass"),
        (writer.Writer, "begin_append", "if error is None:", "if True:"),
    ),
    _mutant(
        "directory-not-synced",
        "a new segment's name is not synced",
        (writer.Writer, "_publish", "self._disk.sync_directory()", "pass"),
    ),
    _mutant(
        "truncation-not-journaled",
        "a truncation happens in memory only",
        (wal.Wal, "truncate", "self._staging.add_truncation(index)", "pass"),
    ),
    _mutant(
        "term-not-journaled",
        "a new term without a vote is not written",
        (wal.Wal, "set_hard_state", "self._staging.add_hard_state(term, voted_for)", "return"),
    ),
    _mutant(
        "torn-tail-refused",
        "a torn tail is reported as corruption instead of being truncated",
        (
            scan.Scan,
            "frames",
            "case Action.CUT:",
            "case Action.CUT:\n                raise damaged(self.name, at, reason)",
        ),
    ),
    # --- snapshots ---
    _mutant(
        "journal-cleared-at-start",
        "startup discards the journal entries after the snapshot [3]",
        (startup, "reconcile_log", 'return "keep" if', 'return "reset" if'),
    ),
    _mutant(
        "older-suffix-kept",
        "startup keeps a log that ends below the snapshot [3]",
        (
            startup,
            "reconcile_log",
            'if last_index < index:\n        return "reset"',
            'if last_index < index:\n        return "keep"',
        ),
    ),
    _mutant(
        "snapshot-after-compaction",
        "entries are dropped before the snapshot that covers them is durable",
        (
            compaction.Compaction,
            "_start",
            "job.start()",
            "self._trimmer._release_most(index)\n    self._trimmer._drop(self._headroom_bytes)\n"
            "    job.start()",
        ),
    ),
    _mutant(
        "older-snapshot-installed",
        "an outdated snapshot is installed, and the log is reset to it [4]",
        (receiving.CatchUp, "on_offer", "if manifest.index <= core.commit_index:", "if False:"),
        (receiving.CatchUp, "tick", "if fetch.manifest.index <= self._core.commit_index and", "if False and"),
        (
            receiving.CatchUp,
            "_loaded",
            "if fetch.manifest.index > self._core.commit_index:",
            "if True:",
        ),
        (core.Core, "installed", "assert index > self.last_applied", "pass"),
        (engine.Engine, "replace_state", "if core.term_at(index) == term:", "if False:"),
    ),
    _mutant(
        "offer-acknowledged",
        "an offered snapshot is acknowledged before it is installed [5]",
        (
            receiving.CatchUp,
            "on_offer",
            "if manifest.index <= core.commit_index:",
            "core.send(peer, SnapshotInstalled(core.term, manifest.index), 0)\n"
            "    if manifest.index <= core.commit_index:",
        ),
    ),
    _mutant(
        "idempotency-lost",
        "a snapshot leaves the idempotency table out",
        (
            machine.Machine,
            "image",
            "self._tables()",
            "{Section.ITEMS: self.items}",
        ),
    ),
    _mutant(
        "applied-twice",
        "a restart applies the snapshot's last entry again",
        (
            core.Core,
            "start_from",
            "self.last_applied = index",
            "self.last_applied = max(index - 1, 1)",
        ),
    ),
    # --- membership changes ---
    _mutant(
        "two-changes-at-once",
        "a change of membership begins before the last one is committed [9]",
        (
            membership_changes.MembershipChanges,
            "_must_wait",
            "core.members.index > core.commit_index",
            "False",
        ),
        members=True,
    ),
    _mutant(
        "change-before-no-op",
        "a new leader changes the membership before an entry of its term is committed (the 2015 correction)",
        (membership_changes.MembershipChanges, "_must_wait", "core.leading", "core.is_leader"),
        nodes=4,
        members=True,
    ),
    _mutant(
        "learner-votes",
        "the vote of a learner counts",
        (quorum.MembershipTracker, "_read_membership", "membership.voters", "membership.names"),
        members=True,
    ),
    _mutant(
        "learner-acknowledges",
        "a learner's acknowledgement counts toward a commit",
        (
            SyncObj,
            "_onTick",
            "if count <= (len(self.__otherNodes) + 1) / 2:\n                break",
            "count += sum(self.__raftMatchIndex[node] >= commitIdx for node in self.__readonlyNodes)\n"
            "            if count <= (len(self.__otherNodes) + 1) / 2:\n                break",
        ),
        members=True,
    ),
    _mutant(
        "amnesiac-votes",
        "a node with an empty disk rejoins under its old name",
        (
            admission,
            "_admit_formed",
            "if accepts_disk(membership, peer, hello.instance):",
            "if True:",
        ),
        (
            admission,
            "_admit_unformed",
            "accepts_disk(hello.membership, own_name, own.instance)",
            "hello.membership.instance(own_name) is not None",
        ),
        (
            forming.Forming,
            "_receive_found",
            "current.instance(own.name) != own.instance or",
            "",
        ),
        (
            forming.Forming,
            "_send_found",
            "and state.current.instance(name) == self._connected[name].instance",
            "",
        ),
        (quorum.MembershipTracker, "is_voter", "and self.disks[self._name] == self.instance", ""),
        (core.Core, "receive", "type(message) in RESPONSES", "False"),
        members=True,
    ),
    _mutant(
        "only-empty-disks",
        "a removed member can rejoin only with an empty disk, but may never learn that",
        (
            admission,
            "_admit_formed",
            "if accepts_disk(membership, peer, hello.instance):",
            "if membership.instance(peer) == hello.instance "
            "or (accepts_disk(membership, peer, hello.instance) and not hello.cluster):",
        ),
        members=True,
    ),
    _mutant(
        "new-disk-votes-as-old",
        "a re-added node mistakes itself for the old voter in its lagging log",
        (quorum.MembershipTracker, "is_voter", "and self.disks[self._name] == self.instance", ""),
        members=True,
    ),
    _mutant(
        "votes-by-name",
        "votes and acknowledgements count by name, so an empty disk stands in for the lost one",
        (guards, "is_from_member", "disks.get(peer) == instance", "peer in disks"),
        nodes=5,
        members=True,
    ),
    _mutant(
        "removed-node-keeps-running",
        "a removed node keeps running although a majority rejects it",
        (known_members.KnownMembers, "rejected_by_majority", ">= majority(len(others))", "< 0"),
        members=True,
    ),
    _mutant(
        "truncated-membership-stays",
        "a membership stays in effect after its entry was truncated",
        (quorum.MembershipTracker, "truncate", "if self.index >= index:", "if False:"),
        members=True,
    ),
    _mutant(
        "membership-when-committed",
        "a follower adopts a membership when it is applied instead of when it is appended",
        (
            core.Core,
            "_append_entry",
            "if payload[:1] == MEMBERSHIP:",
            "if payload[:1] == MEMBERSHIP and self.is_leader:",
        ),
        members=True,
    ),
    _mutant(
        "snapshot-forgets-members",
        "a snapshot carries the membership in effect, committed or not",
        (compaction.Compaction, "_start", "core.members.at(index)", "core.membership"),
        members=True,
    ),
    _mutant(
        "members-forgotten",
        "a restart knows only the membership of its snapshot",
        (startup, "configurations_of", ", *later)", ",)"),
        members=True,
    ),
    # --- reads and responses ---
    _mutant(
        "read-without-quorum",
        "a leader serves reads without confirming its leadership",
        (
            replication.Replication,
            "confirmed_sequence",
            "return self._majority_reached(",
            "return self.sequence\n    return self._majority_reached(",
        ),
    ),
    _mutant(
        "followers-read-without-quorum",
        "a leader returns a read index to a follower without confirming its leadership",
        (
            read_index.ReadIndex,
            "on_request",
            "self._follower_requests.append(respond)",
            "respond(core.commit_index)",
        ),
        nodes=5,
    ),
    _mutant(
        "followers-read-before-no-op",
        "a new leader returns a read index to a follower before its no-op is committed",
        (read_index.ReadIndex, "on_request", " and core.last_applied >= core.noop_index", ""),
    ),
    _mutant(
        "read-before-no-op",
        "a new leader serves reads before its no-op is committed",
        (read_index.ReadIndex, "_start_round", "if core.last_applied < core.noop_index:", "if False:"),
    ),
    _mutant(
        "read-before-apply",
        "a read does not wait until its index is applied",
        (
            read_index.ReadIndex,
            "_complete_applied",
            "and self._confirmed[0].index <= self._core.last_applied",
            "",
        ),
    ),
    _mutant(
        "proposed-refused",
        "a leader that steps down reports entries in its log as not applied",
        (
            proposals.Proposals,
            "reject_queued",
            "waiting, self._waiting = self._waiting, deque()",
            "for ticket in self._in_log():\n"
            "        ticket.done(error)\n"
            "    self._proposed.clear()\n"
            "    waiting, self._waiting = self._waiting, deque()",
        ),
    ),
    _mutant(
        "callers-forgotten",
        "a re-elected leader drops the callers that wait at the indexes it reuses",
        (
            proposals.Proposals,
            "_append",
            "self._proposed.setdefault(index, {})[self._core.term] = tickets",
            "self._proposed[index] = {self._core.term: tickets}",
        ),
    ),
    _mutant(
        "log-time-jumps",
        "log time jumps by the machine's uptime at each election",
        (proposals.Proposals, "lead", "self._clock()", "0.0"),
    ),
    _mutant(
        "result-of-another-term",
        "a proposer gets the result of another term's entry at the same index",
        (proposals.Proposals, "applied", "if proposed_term == term:", "if len(tickets) <= len(results):"),
        (proposals, "_complete", "assert at == len(results)", "pass"),
    ),
)


def find(name: str, mutants: Sequence[Mutant] = MUTANTS) -> Mutant:
    for mutant in mutants:
        if mutant.name == name:
            return mutant
    raise KeyError(f"no mutant {name!r}; choose from {', '.join(mutant.name for mutant in mutants)}")


@contextlib.contextmanager
def planted(mutant: Mutant | None) -> Iterator[None]:
    """Swaps in the mutant's code for the duration of the context."""
    with contextlib.ExitStack() as stack:
        for edit in mutant.edits if mutant is not None else ():
            stack.enter_context(mock.patch.object(edit.owner, edit.name, _edited(edit)))
        yield


def _function(edit: Edit) -> Any:
    target = inspect.getattr_static(edit.owner, edit.name)
    return target.fget if isinstance(target, property) else getattr(target, "__func__", target)


_SOURCES: dict[tuple[Any, str], str] = {}


def read_sources(mutants: Sequence[Mutant]) -> None:
    """Reads all sources up front, since the files may change during a long search."""
    if BUILD == "compiled":  # Its functions can't be replaced, so it runs only seeds without a mutant.
        return
    for edit in (edit for mutant in mutants for edit in mutant.edits):
        target = _function(edit)
        _SOURCES[edit.owner, edit.name] = (
            target if isinstance(target, str) else textwrap.dedent(inspect.getsource(target))
        )


read_sources(MUTANTS)


def _edited(edit: Edit) -> Any:
    function = _function(edit)
    source: str = getattr(function, "mutated_source", _SOURCES[edit.owner, edit.name])
    if source.count(edit.old) != 1:
        raise LookupError(f"{edit.name} has {edit.old!r} {source.count(edit.old)} times: update the mutant")
    source = source.replace(edit.old, edit.new)
    if isinstance(function, str):
        return source
    namespace: dict[str, Any] = {}
    flags = __future__.annotations.compiler_flag
    if edit.owner is SyncObj:  # its private names are mangled only inside the class statement
        source_to_compile = "class SyncObj:\n" + textwrap.indent(source, "    ")
    else:
        source_to_compile = source
    code = compile(source_to_compile, f"<mutant of {edit.name}>", "exec", flags=flags, dont_inherit=True)
    exec(code, vars(sys.modules[function.__module__]), namespace)  # No copy: a run may shrink constants.
    changed = (vars(namespace["SyncObj"]) if edit.owner is SyncObj else namespace)[edit.name]
    if not isinstance(changed, property):
        changed.mutated_source = source
    return changed
