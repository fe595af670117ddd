"""Computes the cluster health that this node reports, and the data that it shares with other members."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from raftkv.net.tls.credentials import Security
from raftkv.raft.health.records import Alarm, shared_settings
from raftkv.raft.health.verdict import ClusterHealth, Problem, find_problems, judge
from raftkv.raft.status import NodeStatus


def settings_of(status: NodeStatus, security: Security) -> dict[str, str]:
    """Returns the settings that members compare, to detect a configuration mismatch."""
    uses = {certificate.use for port in security.ports for certificate in port.certificates}
    return shared_settings(
        store="" if status.archive is None else status.archive.store,
        requires_token=security.requires_tokens,
        has_client_ca="client_ca" in uses,
    )


def with_local_status(status: NodeStatus, alarms: Iterable[Alarm], security: Security) -> NodeStatus:
    """Returns the status with a current entry for this node in `members`. That entry is otherwise as old as
    its last report to the other members."""
    members = (
        replace(
            member,
            not_ready=status.ready_reason,
            alarms=tuple(alarms),
            settings=settings_of(status, security),
        )
        if member.name == status.name
        else member
        for member in status.members
    )
    return replace(status, members=tuple(members))


def health_of(status: NodeStatus) -> ClusterHealth:
    return judge(status.members, problems_of(status), leader=status.leader, term=status.term)


def problems_of(status: NodeStatus) -> list[Problem]:
    return find_problems(status.members, {peer.name: peer.peer for peer in status.peers})
