"""Keeps a cluster from serving beside the one that has replaced it.

A recovered or restored cluster has a new id, and its membership names its *predecessors*. If machines of a
predecessor come back, they may still be a majority of their own, and would serve data that was given up.

A restored cluster may also be a mere copy, for a drill or for staging, and must never stop the original. So
only one thing counts as evidence: this node dials one of its own members, and the new cluster responds at
that address. A call from the new cluster proves nothing, since a copy may have the original's configuration.

    the new cluster was made by   this node                              verdict
    `cluster recover`                                                    replaced: the operator has said so
    a restore                     has had no leader since it started     replaced
    a restore                     has a leader                           a copy, at the wrong address
    a restore                     has lost its leader                    none yet

The verdict is kept in the data directory. Otherwise a replaced node would serve whenever its successor
restarts, and an original would take the copy for its successor at its own next start.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from raftkv.errors import ClusterReplaced, Fatal
from raftkv.model import Membership, Predecessor
from raftkv.node.threads import Executors
from raftkv.peers.admission import Hello
from raftkv.system.clock import now_s
from raftkv.system.sync import replace_file

log = logging.getLogger("raftkv.node")

FILE: Final = "successor.json"
CALL_REMEMBERED_S: Final = 10.0  # A member that runs dials again every second.


class Verdict(msgspec.Struct, frozen=True):
    """What a node has concluded about the new `cluster` that it met at `address`."""

    cluster: str
    address: str
    is_replaced: bool


class Succession:
    """Judges the nodes of other clusters that this node meets. `verdict` is the one on its disk."""

    def __init__(
        self,
        directory: Path,
        verdict: Verdict | None,
        executors: Executors,
        on_fatal: Callable[[Fatal], None],
    ) -> None:
        self.has_had_leader = False
        self._directory = directory
        self._verdict = verdict
        self._executors = executors
        self._on_fatal = on_fatal
        self._predecessor_call = ""
        self._predecessor_called_at = -math.inf

    @property
    def is_replaced(self) -> bool:
        return self._verdict is not None and self._verdict.is_replaced

    def on_dialed(self, own: Membership, name: str, found: Hello, *, has_leader: bool) -> None:
        """Call this if the node that responds at the address of the member `name` rejects this one."""
        predecessor, member = _predecessor(found.membership, own.cluster), own.member(name)
        # A member without a recorded disk has never run, so nobody can have taken its place.
        if predecessor is None or member is None or not own.instance(name):
            return
        if self.is_replaced or (self._verdict is not None and self._verdict.cluster == found.cluster):
            return
        is_replaced = predecessor.abandoned or not (has_leader or self.has_had_leader)
        if is_replaced or has_leader:
            self._record(Verdict(found.cluster, member.peer, is_replaced))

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
        """Names a member of a predecessor that has just called, or is empty."""
        return self._predecessor_call if now_s() - self._predecessor_called_at < CALL_REMEMBERED_S else ""


def load_verdict(directory: Path) -> Verdict | None:
    """Blocks. Raises ClusterReplaced if that is the verdict, and Fatal if the file can't be read."""
    try:
        verdict = msgspec.json.decode((directory / FILE).read_bytes(), type=Verdict)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Fatal(
            f"{directory / FILE} can't be read ({error}). It says whether a recovered or restored cluster "
            "has replaced this one. If none has, delete the file"
        ) from error
    if verdict.is_replaced:
        raise _replaced_error(directory, verdict)
    return verdict


def _predecessor(membership: Membership | None, cluster: str) -> Predecessor | None:
    predecessors = () if membership is None else membership.predecessors
    return next((each for each in predecessors if each.cluster == cluster), None)


def _replaced_error(directory: Path, verdict: Verdict) -> ClusterReplaced:
    return ClusterReplaced(
        f"this node's cluster was replaced by cluster {verdict.cluster}, which was recovered or restored "
        f"from it and runs at {verdict.address}. The data in {directory} is untouched, and may have writes "
        "that the new cluster lacks. To use this machine again, move the directory away, add a member to the "
        "new cluster (raftkv member add …), and start it with --join. To go back to this cluster instead, "
        f"stop the new one and delete {directory / FILE}"
    )
