"""Keeps a cluster from serving beside the one that has replaced it.

A recovered or restored cluster has a new id, and its membership names its predecessors. If machines of a
predecessor come back, they may still be a majority of their own, and would serve data that was given up.

A cluster that was explicitly restored as a copy, for a test or for staging, names no predecessor
(`copies.py`). But an operator may restore a copy without saying so, and such a copy must not stop the
original either. So only one thing counts as evidence: this node dials one of its own members, and the new
cluster responds at that address. An inbound connection from the new cluster proves nothing, since a copy may
have the original's configuration.

    the new cluster was made by   this node                              verdict
    `cluster recover`                                                    replaced: the command found no leader
    a restore                     has just started                       none yet
    a restore                     has waited and heard of no leader      replaced
    a restore                     has a leader                           a copy, at the wrong address
    a restore                     has lost its leader                    none yet

While it waits to hear from a leader, a node takes no part in elections. Otherwise old machines that return
together would elect a leader, and take that for proof that they are the original.

An operator may also recover a second survivor while the first is down. Neither result has the other as a
member, so a recovered cluster also dials its configured members that have not joined it. If two such clusters
meet, both apply the same order (`_is_superseded`), and exactly one stops. A cluster without a leader stops no
other in this way, because it may be left over from an abandoned attempt.

The verdict is kept in the data directory. Otherwise a node of the old cluster would serve again whenever the
new cluster is down. And after its next restart, a node of an original would mistake the copy for its
replacement.
"""

from __future__ import annotations

import logging
import math
import shlex
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from raftkv.errors import ClusterReplaced, Fatal
from raftkv.model import Member, Membership, Predecessor
from raftkv.node.peers.admission import Hello
from raftkv.node.peers.identity import generate_id
from raftkv.node.threads import Executors
from raftkv.raft.core.quorum import majority
from raftkv.system.clock import now_s
from raftkv.system.sync import replace_file, sync_directory

log = logging.getLogger("raftkv.node")

FILE: Final = "successor.json"
CALL_REMEMBERED_S: Final = 10.0  # how long a contact counts as recent; a running member redials every second
LISTEN_S: Final = 8.0  # the wait for a leader, which may need this long to dial this node if DNS is slow
COPIES_MAX: Final = 16  # more than can be at the members' addresses at once


class Verdict(msgspec.Struct, frozen=True):
    """What a node has concluded about the new `cluster` that it met at `address`."""

    cluster: str
    address: str
    is_replaced: bool
    earlier_copies: tuple[str, ...] = ()  # the other clusters that it has found to be copies


@dataclass(slots=True)
class _LeaderSearch:
    """The wait for a leader by a node that has had none since it started, and that keeps finding a restored
    cluster at its members' addresses.
    """

    since: float  # Since this time, the node would have heard from a leader if there were one.
    renewed_at: float
    accounted_for: set[str]  # the members that it has reached, or at whose addresses the new cluster runs


class Succession:
    """Decides whether another cluster that this node meets has replaced its own. `verdict` is the stored
    result of an earlier decision.
    """

    def __init__(
        self,
        directory: Path,
        verdict: Verdict | None,
        executors: Executors,
        on_fatal: Callable[[Fatal], None],
        configured: Iterable[Member] = (),
    ) -> None:
        self._not_joined = {member.name: member for member in configured}
        self.has_had_leader = False
        self._directory = directory
        self._verdict = verdict
        self._search: _LeaderSearch | None = None
        self._executors = executors
        self._on_fatal = on_fatal
        self._predecessor_call = ""
        self._predecessor_called_at = -math.inf

    @property
    def is_replaced(self) -> bool:
        return self._verdict is not None and self._verdict.is_replaced

    @property
    def abstains(self) -> bool:
        """Whether this node must stay out of elections, because its cluster may have been replaced."""
        return self._search is not None and now_s() - self._search.renewed_at < CALL_REMEMBERED_S

    def also_dialed(self, own: Membership | None, dialed: Iterable[Member]) -> tuple[Member, ...]:
        """Returns the configured members at whose addresses a second recovery could run. One that has been
        among the `dialed` members is excluded, because it was removed on purpose."""
        if own is None or not _was_recovered(own):
            return ()
        for member in dialed:
            self._not_joined.pop(member.name, None)
        return tuple(self._not_joined.values())

    def on_dialed(
        self, own: Membership, name: str, found: Hello, *, has_leader: bool, reached: Iterable[str] = ()
    ) -> None:
        """Call this whenever the node that responds at the address of the member `name` rejects this one.
        `reached` are the members that this node is connected to, and itself."""
        predecessor, member = _predecessor(found.membership, own.cluster), own.member(name)
        expected = member or self._not_joined.get(name)
        serving = found.membership if found.has_leader else None
        if expected and serving and not self.is_replaced and _is_superseded(own, serving):
            self._record(Verdict(found.cluster, expected.peer, is_replaced=True))
        # A member whose instance is not recorded has never run, so nobody can have taken its place.
        if predecessor is None or member is None or not own.instance(name):
            return
        copies = () if self._verdict is None else (self._verdict.cluster, *self._verdict.earlier_copies)
        if self.is_replaced or found.cluster in copies:
            return
        is_new = not (has_leader or self.has_had_leader)
        is_replaced = predecessor.abandoned or (is_new and self._rules_out_leader(own, {name, *reached}))
        if is_replaced or has_leader:
            self._record(Verdict(found.cluster, member.peer, is_replaced, copies[:COPIES_MAX]))
        if not is_new:
            self._search = None

    def _rules_out_leader(self, own: Membership, accounted_for: set[str]) -> bool:
        """Whether a leader would have been heard by now. A leader can't be ruled out as long as a majority of
        the voters is neither reached by this node nor replaced by the new cluster.
        """
        now, search = now_s(), self._search
        if search is None or not self.abstains:
            search = self._search = _LeaderSearch(now, now, set())
        search.renewed_at = now
        unknown = set(own.voters) - search.accounted_for
        if len(unknown) >= majority(len(own.voters)):
            search.since = now
        search.accounted_for |= accounted_for
        return now - search.since >= LISTEN_S

    def _record(self, verdict: Verdict) -> None:
        def saved(result: object) -> None:
            if isinstance(result, BaseException):
                log.error("successor_not_recorded error=%s", result)
            if verdict.is_replaced:
                self._on_fatal(_replaced_error(self._directory, verdict))

        self._verdict = verdict
        content = msgspec.json.encode(verdict) + b"\n"
        self._executors.run("snapshot-read", lambda: replace_file(self._directory / FILE, content), saved)

    def on_rejected(self, own: Membership, caller: Hello) -> None:
        """Call this if this node rejects one that has dialed it."""
        if _predecessor(own, caller.cluster) is not None:
            where = "" if caller.me is None else f" at {caller.me.peer}"
            self._predecessor_call = f"{caller.name}{where}, of cluster {caller.cluster}"
            self._predecessor_called_at = now_s()

    @property
    def running_predecessor(self) -> str:
        """Names a member of a predecessor that has recently dialed this node, or is empty."""
        return self._predecessor_call if now_s() - self._predecessor_called_at < CALL_REMEMBERED_S else ""


def load_verdict(directory: Path) -> Verdict | None:
    """Blocks. Raises ClusterReplaced if that is the verdict, and Fatal if the file can't be read."""
    verdict = read_verdict(directory)
    if verdict is not None and verdict.is_replaced:
        raise _replaced_error(directory, verdict)
    return verdict


def read_verdict(directory: Path) -> Verdict | None:
    """Blocks. Raises Fatal if the file can't be read."""
    try:
        return msgspec.json.decode((directory / FILE).read_bytes(), type=Verdict)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Fatal(
            f"{directory / FILE} can't be read ({error}). It records whether a recovered or restored cluster "
            "has replaced this one. If none has, delete the file"
        ) from error


def forget_verdict(directory: Path) -> None:
    """Lets the node start. It stops again if the other cluster returns. Blocks, and raises Fatal."""
    try:
        (directory / FILE).unlink()
        sync_directory(directory)
    except OSError as error:
        raise Fatal(f"can't delete {directory / FILE}: {error}") from error


def generate_recovered_id() -> str:
    """Returns a cluster ID whose second half is the Unix time in milliseconds, to order recoveries by."""
    return f"{generate_id()[:16]}{int(time.time() * 1000):016x}"


def _was_recovered(membership: Membership) -> bool:
    return bool(membership.predecessors) and membership.predecessors[0].abandoned


def _is_superseded(own: Membership, other: Membership) -> bool:
    """Whether `own` is a recovered cluster that must stop for another replacement of the same data."""
    ancestors = {each.cluster for each in own.predecessors}
    other_ancestors = {each.cluster for each in other.predecessors}
    if not _was_recovered(own) or other.cluster in (own.cluster, *ancestors):
        return False
    if other_ancestors.isdisjoint((own.cluster, *ancestors)):
        return False
    if _was_recovered(other):
        return own.cluster in other_ancestors or _precedence(own) < _precedence(other)
    # A restored cluster may be an undeclared copy, so it never prevails over its own source. It prevails over
    # another recovered cluster only if that has a single voter, at an address where the restored cluster
    # expects one of its own members.
    if own.cluster in other_ancestors:
        return False
    voters = [member for member in own.members if member.name in own.voters]
    return len(voters) == 1 and any(member.peer == voters[0].peer for member in other.members)


def _precedence(membership: Membership) -> tuple[int, int, str]:
    """The cluster to which the operator has added more voters prevails, or else the later recovery."""
    suffix = int(membership.cluster[16:], 16)
    recovered_at_ms = suffix if suffix < 1 << 48 else 0  # Releases before 0.8.0 generated random IDs.
    return len(membership.voters), recovered_at_ms, membership.cluster


def _predecessor(membership: Membership | None, cluster: str) -> Predecessor | None:
    predecessors = () if membership is None else membership.predecessors
    return next((each for each in predecessors if each.cluster == cluster), None)


def _replaced_error(directory: Path, verdict: Verdict) -> ClusterReplaced:
    return ClusterReplaced(
        f"this node's cluster was replaced by cluster {verdict.cluster}, which was recovered or restored "
        f"and runs at {verdict.address}. The data in {directory} is untouched, and may contain "
        "writes that are missing from the new cluster. To use this machine again, move the directory away, "
        "add a member to the new cluster (raftkv member add …), and start it with --join. To go back to this "
        f"cluster instead, stop the new one and run: raftkv cluster abandon {verdict.cluster} --data-dir "
        f"{shlex.quote(str(directory))}"
    )
