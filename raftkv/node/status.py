"""Builds `NodeStatus`, a node's view of itself and the other members."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Literal

from raftkv.journal.wal import Wal
from raftkv.model import Member
from raftkv.node import measures
from raftkv.node.links import Links
from raftkv.node.settings import NodeSettings
from raftkv.raft.engine import Engine
from raftkv.raft.quorum import Quorum, quorum_of
from raftkv.raft.status import JournalStatus, Leadership, NodeStatus, PeerStatus, Role, SnapshotStatus
from raftkv.system.clock import now_s


def node_status(
    settings: NodeSettings,
    wal: Wal,
    links: Links,
    leadership: Leadership,
    *,
    why_not_ready: str,
    client_url_error: str,
    draining: bool,
) -> NodeStatus:
    """Returns what any node can report. `RunningMember` and `StoreDuties` complete it."""
    peers = tuple(
        replace(peer, client_url_error=client_url_error) if peer.name == settings.name else peer
        for peer in peer_statuses(settings.name, leadership, links)
    )
    return NodeStatus(
        name=settings.name,
        cluster_id=links.cluster,
        role=leadership.role,
        term=leadership.term,
        leader=leadership.leader,
        leader_url=leadership.leader_url,
        commit_index=0,
        applied_index=0,
        journal=journal_status(wal, settings.data_dir),
        snapshot=snapshot_status(links.engine, settings.data_dir),
        peers=peers,
        quorum=quorum_status(peers, links),
        ready=not why_not_ready,
        ready_reason=why_not_ready,
        started=False,
        draining=draining,
        cluster_secrets=links.transport.secrets_accepted,
        disk_key=settings.disk_keys.newest_id,
    )


def journal_status(wal: Wal, data_dir: Path) -> JournalStatus:
    free, total = measures.disk_room(data_dir)
    first = last = term = 0
    if len(wal):
        first = wal.base_index
        _, last, term = wal[-1]
    return JournalStatus(
        first_index=first,
        last_index=last,
        last_term=term,
        durable_index=wal.durable_index,
        bytes=wal.disk_bytes,
        segments=wal.segment_count,
        sync_ms_last=wal.sync_seconds_last * 1000,
        disk_free_bytes=free,
        disk_bytes=total,
    )


def snapshot_status(engine: Engine | None, data_dir: Path) -> SnapshotStatus:
    store = str(data_dir / "snapshots")
    if engine is None:
        return SnapshotStatus(id=None, index=0, term=0, bytes=0, store=store)
    compaction, manifest = engine.compaction, engine.compaction.manifest
    return SnapshotStatus(
        id=None if manifest is None else manifest.id,
        index=0 if manifest is None else manifest.index,
        term=0 if manifest is None else manifest.term,
        bytes=0 if manifest is None else manifest.bytes,
        state=_snapshot_state(engine),
        store=store,
        failures_in_row=compaction.failures_in_row,
    )


def _snapshot_state(engine: Engine) -> Literal["installing", "writing", "idle"]:
    if engine.catch_up.running:
        return "installing"
    return "writing" if engine.compaction.running else "idle"


def leadership_of(engine: Engine, links: Links) -> Leadership:
    core = engine.core
    leader = None if core.leader is None else links.known.member(core.leader)
    role: Role = "learner" if core.role == "follower" and not core.members.is_voter else core.role
    url = None if leader is None else leader.client_url
    membership, committed = core.membership, links.known.committed
    # A node that has just joined knows the membership that added it, and so its etcd id, before its log does.
    newest = committed if committed is not None and committed.version > membership.version else membership
    return Leadership(
        role=role,
        term=core.term,
        leader=core.leader,
        leader_url=url,
        level=membership.level,
        placeholders=newest.placeholders,
        promoting=membership.promoting,
        cluster=membership.cluster,
    )


def peer_statuses(name: str, leadership: Leadership, links: Links) -> tuple[PeerStatus, ...]:
    """Returns the status of every member, including this node, which is `name`."""
    silent = _silent(links)
    return tuple(
        _peer_status(member, leadership, links, is_self=member.name == name, silent=member.name in silent)
        for member in links.known.members
    )


def quorum_status(peers: Sequence[PeerStatus], links: Links) -> Quorum:
    """Before the cluster has formed, a member counts once this node is connected to it."""
    if links.engine is None:
        responsive = {peer.name for peer in peers if peer.reachable}
    else:
        responsive = {peer.name for peer in peers}.difference(_silent(links))
    voters = [peer.name for peer in peers if peer.role != "learner"]
    learners = [peer.name for peer in peers if peer.role == "learner"]
    return quorum_of(voters, learners, responsive)


def _silent(links: Links) -> Collection[str]:
    return () if links.engine is None else links.engine.core.liveness.silent_s()


def _peer_status(
    member: Member, leadership: Leadership, links: Links, *, is_self: bool, silent: bool
) -> PeerStatus:
    round_trip_s = links.transport.round_trip_s(member.name)
    status = PeerStatus(
        name=member.name,
        peer=member.peer,
        client_url=member.client_url,
        role=leadership.role if is_self else _role_of(member.name, leadership, links),
        match_index=None,
        lag=None,
        reachable=is_self or (links.transport.connected(member.name) and not silent),
        last_contact_ms=0 if is_self else None,
        round_trip_ms=None if round_trip_s is None else round(round_trip_s * 1000, 3),
        old_secret=links.transport.uses_old_secret(member.name),
    )
    return status if links.engine is None else _with_progress(status, links.engine)


def _with_progress(peer: PeerStatus, engine: Engine) -> PeerStatus:
    """Adds what the engine knows. Only a leader knows how far the others' logs reach."""
    core, is_self = engine.core, peer.name == engine.name
    if core.is_leader:
        match = core.last_index if is_self else core.match_index.get(peer.name, 0)
        peer = replace(peer, match_index=match, lag=core.last_index - match)
    last_contact = core.liveness.last_contact.get(peer.name)
    if not is_self and last_contact is not None:
        peer = replace(peer, last_contact_ms=int((now_s() - last_contact) * 1000))
    return replace(peer, unfit=tuple(sorted(engine.fitness.reasons_of(peer.name) or ())))


def _role_of(name: str, leadership: Leadership, links: Links) -> Role:
    if name == leadership.leader:
        return "leader"
    membership = links.known.effective or links.known.committed
    return "learner" if membership is not None and name in membership.learners else "follower"
