"""Builds `NodeStatus`, a node's view of itself and the other members.

`node_status` describes a node as if its cluster had yet to form: nothing is committed, and a member is
reachable if there is a connection to it. `with_engine` refines that for a node whose engine runs.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Literal

from raftkv.backup.status import DrillStatus
from raftkv.model import Member
from raftkv.node import measures
from raftkv.node.links import Links
from raftkv.node.settings import NodeSettings
from raftkv.raft.engine import Engine
from raftkv.raft.health.records import MemberRecord, quorum_of
from raftkv.raft.status import (
    AutoRestoreStatus,
    JournalStatus,
    Leadership,
    NodeStatus,
    PeerStatus,
    Role,
    SnapshotStatus,
)
from raftkv.storage.journal.wal import Wal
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
    encrypted: bool,
    measure_disk: bool,
) -> NodeStatus:
    """Returns what any node can report. The two strings are empty if nothing is wrong."""
    peers = tuple(
        _own_status(member, leadership, client_url_error)
        if member.name == settings.name
        else _peer_status(member, leadership, links)
        for member in links.known.members
    )
    members = tuple(MemberRecord(peer.name, peer.role != "learner", peer.reachable) for peer in peers)
    return NodeStatus(
        name=settings.name,
        cluster_id=links.cluster,
        role=leadership.role,
        term=leadership.term,
        leader=leadership.leader,
        leader_url=leadership.leader_url,
        commit_index=0,
        applied_index=0,
        journal=_journal_status(wal, settings.data_dir if measure_disk else None),
        snapshot=SnapshotStatus(
            id=None, index=0, term=0, bytes=0, store=str(settings.data_dir / "snapshots")
        ),
        peers=peers,
        members=members,
        quorum=quorum_of(members),
        ready=not why_not_ready,
        ready_reason=why_not_ready,
        started=False,
        draining=draining,
        cluster_secrets=links.transport.secrets_accepted,
        disk_key=settings.disk_keys.newest_id,
        encrypted=encrypted,
        predecessors=leadership.predecessors,
        running_predecessor=links.succession.running_predecessor,
        auto_restore=AutoRestoreStatus(
            enabled=settings.auto_restore is not None,
            join=settings.joining,
            members=tuple(sorted(f"{member.name}={member.peer}" for member in settings.members)),
        ),
    )


def with_engine(
    status: NodeStatus, engine: Engine, *, started: bool, drill: DrillStatus | None
) -> NodeStatus:
    """Returns `status` with what only a running member knows."""
    core = engine.core
    silent = core.liveness.silent_s()
    members = engine.health.records_of((peer.name for peer in status.peers), status.quorum.learners)
    return replace(
        status,
        commit_index=core.commit_index,
        applied_index=core.last_applied,
        snapshot=_with_snapshot(status.snapshot, engine),
        peers=tuple(_with_progress(peer, engine, is_silent=peer.name in silent) for peer in status.peers),
        members=tuple(members),
        quorum=quorum_of(members),
        started=started,
        protocol_level=core.committed_membership.level,
        unfit=engine.health.defects,
        agreement=engine.agreement.status(),
        drill=drill,
        restored=core.membership.restored,
    )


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
        predecessors=tuple(each.cluster for each in newest.predecessors),
    )


def _journal_status(wal: Wal, data_dir: Path | None) -> JournalStatus:
    free, total = (None, None) if data_dir is None else measures.disk_usage(data_dir)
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


def _with_snapshot(status: SnapshotStatus, engine: Engine) -> SnapshotStatus:
    latest = engine.compaction.manifest
    if latest is not None:
        status = SnapshotStatus(
            id=latest.id, index=latest.index, term=latest.term, bytes=latest.bytes, store=status.store
        )
    return replace(status, state=_snapshot_state(engine), failures_in_row=engine.compaction.failures_in_row)


def _snapshot_state(engine: Engine) -> Literal["installing", "writing", "idle"]:
    if engine.catch_up.running:
        return "installing"
    return "writing" if engine.compaction.running else "idle"


def _own_status(member: Member, leadership: Leadership, client_url_error: str) -> PeerStatus:
    return PeerStatus(
        name=member.name,
        peer=member.peer,
        client_url=member.client_url,
        role=leadership.role,
        match_index=None,
        lag=None,
        reachable=True,
        last_contact_ms=0,
        client_url_error=client_url_error,
        promoting=member.name in leadership.promoting,
    )


def _peer_status(member: Member, leadership: Leadership, links: Links) -> PeerStatus:
    round_trip_s = links.transport.round_trip_s(member.name)
    return PeerStatus(
        name=member.name,
        peer=member.peer,
        client_url=member.client_url,
        role=_role_of(member.name, leadership, links),
        match_index=None,
        lag=None,
        reachable=links.transport.connected(member.name),
        last_contact_ms=None,
        round_trip_ms=None if round_trip_s is None else round(round_trip_s * 1000, 3),
        old_secret=links.transport.uses_old_secret(member.name),
        promoting=member.name in leadership.promoting,
    )


def _with_progress(peer: PeerStatus, engine: Engine, *, is_silent: bool) -> PeerStatus:
    """Adds what the engine knows. Only a leader knows how far the others' logs reach."""
    core, is_self = engine.core, peer.name == engine.name
    match = None
    if core.is_leader:
        match = core.last_index if is_self else core.match_index.get(peer.name, 0)
    heard_at = None if is_self else core.last_contact.get(peer.name)
    return replace(
        peer,
        match_index=match,
        lag=None if match is None else core.last_index - match,
        last_contact_ms=peer.last_contact_ms if heard_at is None else int((now_s() - heard_at) * 1000),
        reachable=peer.reachable and not is_silent,
        unfit=tuple(sorted(engine.health.reasons_of(peer.name) or ())),
    )


def _role_of(name: str, leadership: Leadership, links: Links) -> Role:
    if name == leadership.leader:
        return "leader"
    # The log of a node that has just joined is older than the membership that added it.
    known = filter(None, (links.known.effective, links.known.committed))
    membership = max(known, key=lambda each: each.version, default=None)
    return "learner" if membership is not None and name in membership.learners else "follower"
