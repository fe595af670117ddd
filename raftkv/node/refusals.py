"""Decides whether this node must stop because other members reject it in the handshake.

this node                         stops
waits to be added                 never, because rejections are expected until then
is a second process of a member   once that is proven, and no member admits it
has no data                       at the first rejection of its identity
is a member                       if a majority rejects it, so that one misconfigured peer can't stop it
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from raftkv.errors import DiskLost, Fatal, IdentityRefused, NotAMember
from raftkv.model import Membership
from raftkv.peers.admission import DUPLICATE, Refusal
from raftkv.peers.forming import Forming
from raftkv.peers.handshake import Refused
from raftkv.peers.known_members import IDENTITY_REFUSALS, KnownMembers
from raftkv.peers.transport import Limits
from raftkv.raft.engine import Engine
from raftkv.system.clock import now_s

log = logging.getLogger("raftkv.node")

# The errors with which a node without data stops, by the code of the refusal.
EMPTY_DISK_REFUSED: dict[str, type[IdentityRefused]] = {"empty_disk": DiskLost, "unknown_name": NotAMember}


class Refusals:
    """Applies the module's table to each refused handshake, on the event loop.

    `engine` returns None until the node is part of a cluster. `on_fatal` stops the node.
    """

    def __init__(
        self,
        known: KnownMembers,
        forming: Forming,
        *,
        joining: bool,
        limits: Limits,
        engine: Callable[[], Engine | None],
        on_fatal: Callable[[Fatal], None],
    ) -> None:
        self._name = forming.identity.name
        self._known = known
        self._forming = forming
        self._joining = joining
        self._limits = limits
        self._engine = engine
        self._on_fatal = on_fatal
        self._duplicate_since: float | None = None  # while it is a proven duplicate that no member admits

    def on_admitted(self) -> None:
        self._duplicate_since = None

    def on_refused(self, peer: str, refused: Refused) -> None:
        """Called for each attempt to connect. The refusal is logged only when it changes."""
        refusal = refused.refusal
        waiting = self._joining and self._engine() is None
        before = self._known.refusals.get(peer)
        if before is None or before.refusal != refusal:
            self._log_refusal(peer, refusal, waiting=waiting)
        self._known.refused(peer, refused)
        if waiting:
            return
        if refusal.code == DUPLICATE:
            self._stop_if_duplicate(peer, refusal)
        elif self._forming.membership is not None:
            self._stop_if_refused_by_majority(refusal)
        elif refusal.code in IDENTITY_REFUSALS:
            kind = EMPTY_DISK_REFUSED.get(refusal.code, IdentityRefused)
            self._on_fatal(kind(f"{peer} refuses this node: {refusal.reason}"))

    def _log_refusal(self, peer: str, refusal: Refusal, *, waiting: bool) -> None:
        member = self._known.member(peer)
        if waiting or (member is not None and member.is_placeholder):
            level = logging.INFO  # This is part of adding a member.
        elif refusal.code == DUPLICATE and not refusal.proven:
            level = logging.WARNING  # A restart looks the same for a few seconds.
        else:
            level = logging.ERROR
        log.log(
            level,
            "refused_by_peer node=%s peer=%s code=%s reason=%s",
            self._name,
            peer,
            refusal.code,
            refusal.reason,
        )

    def _stop_if_duplicate(self, peer: str, refusal: Refusal) -> None:
        """Stops a copy that no member admits. It would take the original's place at its next restart.

        One member may have met the copy first, so the others get the time of a handshake to admit this node.
        """
        if not refusal.proven or self._known.reached:
            return
        if self._duplicate_since is None:
            self._duplicate_since = now_s()
        if now_s() - self._duplicate_since > self._limits.handshake_seconds_max:
            self._on_fatal(IdentityRefused(f"{peer} refuses this node: {refusal.reason}"))

    def _stop_if_refused_by_majority(self, refusal: Refusal) -> None:
        exclusion = self._known.refused_by_majority(self._forming.identity)
        engine = self._engine()
        has_leader = engine is not None and engine.core.leader in self._known.reached
        if exclusion is not None and not has_leader:  # The leader lets a removed member finish its requests.
            code, surviving = exclusion
            if code == "other_cluster":
                self._on_fatal(IdentityRefused(f"a majority refuses this node: {refusal.reason}"))
            else:
                self._on_fatal(exclusion_error(self._name, surviving, code))


def exclusion_error(name: str, surviving: Membership, code: str) -> IdentityRefused:
    """Returns the error for a disk that is no longer a member. `code` is the peers' rejection code."""
    if code == "unknown_name":
        return IdentityRefused(
            f"{name} was removed from cluster {surviving.cluster}, which continues with "
            f"{', '.join(surviving.names)}. To rejoin, add it (raftkv member add {name} …) and start it again"
        )
    return IdentityRefused(
        f"{name} was added to cluster {surviving.cluster} with another disk: this data directory no longer "
        "belongs to a member. Remove it, or keep it away from the node"
    )
