"""Chooses the node to copy a snapshot from or to compare a backup with, and says what a copy may lack.

A snapshot is dated by when it was taken. Only a node in contact with a majority has every write up to then.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftkv.client import ClientError, SyncClient
from raftkv.raft.core.quorum import majority

NODE_S: Final = 5.0  # The timeout for each node. It is long enough for an election.
HEALTHY_LEADER_S: Final = 1.0  # A leader without an alarm is asked only because alarms spread with a delay.
STATUS_ATTEMPTS_MAX: Final = 10  # to get past the unready nodes behind a load balancer


class ChosenNode(NamedTuple):
    url: str
    warning: str  # This is empty if the node has every write that was acknowledged before it was chosen.
    status: Mapping[str, Any]


def formed_status(client: SyncClient) -> Mapping[str, Any]:
    """Returns the status of a node that knows its cluster and backup store, if any endpoint does."""
    status = client.status()
    for url in client.endpoints if status.get("cluster_id") == "" else ():
        with suppress(ClientError):
            if (found := client.status(url, timeout_s=NODE_S))["cluster_id"]:
                return found
    return status


def choose_node(client: SyncClient, status: Mapping[str, Any]) -> ChosenNode:
    """Returns an up-to-date member, or else the one that has applied the most. `status` is the client's last
    response. Copying from a node without a quorum must stay possible, because it may be the only survivor."""
    assert client.node is not None
    statuses = {client.node: status}
    members = (str(peer["client_url"]) for peer in status["peers"] if peer["name"] != status["name"])
    for url in dict.fromkeys((client.node, *client.endpoints, *members)):
        with suppress(ClientError):
            found = client.status(url, timeout_s=NODE_S)
            if status["cluster_id"] in (found["cluster_id"], ""):  # A forming node has no id yet.
                statuses[url] = found
                client.check_ready(url, timeout_s=NODE_S)
                # Only now does it have every acknowledged write. A load balancer may choose another node.
                for _ in range(STATUS_ATTEMPTS_MAX):
                    if (found := client.status(url, timeout_s=NODE_S))["ready"]:
                        return ChosenNode(url, "", found)
    url = max(statuses, key=lambda each: statuses[each]["applied_index"])
    found = client.status(url)  # Its data has aged while the others were tried.
    return ChosenNode(url, describe_staleness(found), found)


def describe_suspension(client: SyncClient, chosen: ChosenNode, *, may_fail: bool = False) -> str:
    """Says why the backup may have another history than the cluster, or returns "". Revisions can't tell,
    because a rolled-back cluster is behind its backup, so the leader is asked. A leader whose backups fail
    can't tell either, which `may_fail` accepts."""
    if chosen.warning:
        return "no quorum could confirm that the backup store has the cluster's latest state"
    status, leader = chosen.status, chosen.status.get("leader")
    if leader is not None and leader != status["name"]:
        members = (each for each in status.get("members", ()) if each["name"] == leader)
        alarms = {alarm["name"]: alarm for each in members for alarm in each.get("alarms", ())}
        alarm = alarms.get("archive_failing") or alarms.get("log_archive_failing")
        found = _status_of(client, status, leader, NODE_S if alarm else HEALTHY_LEADER_S)
        if found is None and alarm:
            return (
                f"the leader, {leader}, reports that backups fail, and could not be asked whether the backup "
                "has this cluster's history. Run `raftkv doctor`"
            )
        status = found or status
    archive = status.get("archive") or {}
    if archive.get("diverged"):
        return (
            "backups are suspended, because the backup store has another history than this cluster, as after "
            "a rollback of its disks, or is too old to be compared. The backup has none of the cluster's "
            "writes since then. Run `raftkv doctor`"
        )
    if (status.get("log_archive") or archive).get("state") == "failing" and not may_fail:
        return "backups fail, so the backup may lack writes, or have another history. Run `raftkv doctor`"
    return ""


def _status_of(
    client: SyncClient, status: Mapping[str, Any], name: str, timeout_s: float
) -> Mapping[str, Any] | None:
    """Asks a peer of the node with this `status`. Behind a proxy, its URL may lead elsewhere or nowhere."""
    for url in (peer["client_url"] for peer in status["peers"] if peer["name"] == name):
        with suppress(ClientError):
            found = client.status(url, timeout_s=timeout_s)
            if (found["cluster_id"], found["name"]) == (status["cluster_id"], name):
                return found
    return None


def describe_staleness(status: Mapping[str, Any]) -> str:
    """Says how old the data of a node that isn't ready may be."""
    name, voters = status["name"], [peer for peer in status["peers"] if peer["role"] != "learner"]
    silences_ms = (0 if peer["name"] == name else peer["last_contact_ms"] for peer in voters)
    heard_ms = sorted(each for each in silences_ms if each is not None)
    cause = f"it was copied from {name}, which could not confirm with a quorum that it was current"
    needed = majority(len(voters))
    if len(heard_ms) < needed or not (seconds := round(heard_ms[needed - 1] / 1000)):
        return f"{cause}, so its data may be of any age"
    return (
        f"{cause}. It may lack the writes of the {seconds} s before that, in which {name} heard from no "
        f"majority, and earlier ones if {name} was lagging"
    )
