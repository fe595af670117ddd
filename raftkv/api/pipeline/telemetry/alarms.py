"""Alarms: problems that a node detects itself and that need an operator.

These are persistent problems that only the node can see. The rules in `cluster/monitoring/` cover those that
show in a time series, such as a high error rate.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from raftkv.access.audit import Audit
from raftkv.backup.status import MoveStatus, RelatedBackup, as_setting
from raftkv.net.tls.credentials import Security
from raftkv.raft.disk_space.stages import WARNING_BYTES, running_out_of
from raftkv.raft.health.records import Alarm
from raftkv.raft.status import DiskHeadroom, NodeStatus
from raftkv.service.capacity import Capacity
from raftkv.service.kv_service import KVService
from raftkv.system.units import readable_size

OUTCOME_BYTES_MIN = 1 << 20  # Fewer bytes of stored responses are never the reason for a full disk.
QUOTA_SHARE_MAX = 0.85

# Every alarm, with its description for the manual. Each has a series in the metrics, even while it is off.
ALARMS = {
    "no_leader": (
        "The node has no known leader. If a majority is unreachable, the detail lists those members."
    ),
    "client_url_failing": "The node is not reachable at its advertised client URL.",
    "predecessor_running": "A member of the original cluster is still running after a recovery or restore.",
    "competing_cluster": "This cluster may be missing the writes of one that diverged in a restore.",
    "state_diverged": "This node's data differs from the leader's or a majority's.",
    "disk_slow": "Journal sync latency is so high that the node avoids becoming the leader.",
    "store_unreachable": "The node cannot reach the backup store.",
    "job_failing": "A background job keeps failing.",
    "disk_low": "The disk is running out of space or inodes.",
    "no_room": "Quota, disk space or memory is exhausted, so writes that add data may be rejected.",
    "quota_near": "The data exceeds 85% of `--quota-bytes`; large writes may already fail.",
    "idempotency_full": (
        "Stored responses have reached their limit. Writes with an idempotency key are rejected with 429."
    ),
    "history_cut": (
        "The history reached its limit before a client compacted it, so lists and watches may fail."
    ),
    "snapshot_failing": "The last local snapshot failed, so the journal keeps growing.",
    "archive_failing": "The last snapshot could not be uploaded to the backup store.",
    "log_archive_failing": "The log could not be uploaded to the backup store.",
    "log_archive_gap": "The archived log has a gap, and no later snapshot has been uploaded yet.",
    "backup_damaged": "The newest backup or a pinned snapshot is damaged and has not been replaced yet.",
    "retention_mismatch": "Members have different `--backup-window` values. The longest one applies.",
    "drill_failing": "A restore drill failed, so the backup may not be restorable.",
    "values_lost": "Offloaded values are missing or damaged and could not be repaired.",
    "scrub_failing": "Backups or offloaded values in the backup store cannot be verified.",
    "mirror_failing": (
        "The mirror cannot be updated, or `--mirror` is set on other members but not on this node."
    ),
    "values_at_risk": "Values were offloaded during a mirror outage and have no second copy.",
    "store_mismatch": "`--snapshots` on this node differs from the backup store that the cluster is using.",
    "store_moving": "The cluster has switched to a new backup store, but still depends on the previous one.",
    "certificate_expiring": (
        "A certificate expires within 14 days or, if short-lived, is in the last quarter of its lifetime."
    ),
    "certificate_reload_failing": "The certificate files are invalid, so the node would fail to restart.",
    "issuer_failing": "The public keys of an `--issuer` cannot be fetched. Cached keys remain in use.",
    "audit_failing": "The audit file can't be written.",
}


def alarms(service: KVService, status: NodeStatus, security: Security, audit: Audit) -> Iterator[Alarm]:
    """Yields the active alarms, each name at most once."""
    machine = service.machine
    yield from _node_alarms(status)
    yield from _backup_alarms(status)
    yield from _value_alarms(status)
    yield from _capacity_alarms(service.capacity, machine.bytes, machine.idempotency.memory_bytes)
    yield from _retention_alarms(service)
    yield from _security_alarms(security, audit)


def _retention_alarms(service: KVService) -> Iterator[Alarm]:
    """Yields the alarms about what is kept for a while: stored responses, and the history."""
    machine = service.machine
    if service.writes.keys.is_full:
        yield Alarm(
            "idempotency_full",
            f"writes with an idempotency key are rejected: {service.writes.keys.rejection()}",
        )
    # etcd clients compact the history themselves, and expect later revisions to remain. This detects that
    # automatic compaction has discarded some of those.
    if machine.history.outran_compaction(service.estimate_log_time_ms()):
        yield Alarm(
            "history_cut",
            f"the history reached its limit and was truncated at revision {machine.history.floor}, before a "
            "client compacted it. Compact more often, or raise the --history-… limit that it reached on "
            "every node, or free disk space if that is low. The alarm clears after the next successful "
            "compaction, or 15 minutes after the last attempt",
        )


def _value_alarms(status: NodeStatus) -> Iterator[Alarm]:
    if status.scrub is not None and status.scrub.lost:
        count = f"{status.scrub.lost} objects are" if status.scrub.lost > 1 else "an object is"
        yield Alarm("values_lost", f"{count} missing or damaged in the backup store: {status.scrub.damage}")
    if status.scrub is not None and status.scrub.error:
        yield Alarm("scrub_failing", status.scrub.error)
    if status.mirror is not None and status.mirror.error:
        yield Alarm("mirror_failing", status.mirror.error)
    else:  # Only the leader updates the mirror, but every node probes it.
        for defect in status.unfit:
            if defect.reason == "mirror_unreachable":
                yield Alarm("mirror_failing", defect.detail)
    if status.mirror is not None and status.mirror.unmirrored_bytes:
        yield Alarm(
            "values_at_risk",
            f"memory was full, so {readable_size(status.mirror.unmirrored_bytes)} of values were offloaded "
            f"to the backup store while the mirror {status.mirror.store} was down. These values, and any "
            "large values written since, have no second copy: bring the mirror back online",
        )
    if status.store_move is not None:
        yield from _move_alarms(status.store_move)


def _move_alarms(move: MoveStatus) -> Iterator[Alarm]:
    # `move.store` is the backup store that the cluster uses, and `move.wanted` the one in this node's
    # `--snapshots`. `move.needed` lists earlier stores that the cluster still depends on.
    if move.wanted != move.store:
        advice = (
            "To migrate to the new backup store, restart every node with --snapshots "
            f"{as_setting(move.wanted)}, and keep the old store until the alarms have cleared. Otherwise "
            f"restart this node with --snapshots {as_setting(move.store)}"
        )
        yield Alarm(
            "store_mismatch",
            f"this node is configured with the backup store {move.wanted}, but is using the cluster's store, "
            f"{move.store}. " + (f"The migration can't continue: {move.error}" if move.error else advice),
        )
    elif move.needed:
        waiting = f"uploads in progress may still write to {' and '.join(move.needed)}: don't delete it yet"
        yield Alarm("store_moving", f"the cluster has moved to {move.store}, but {move.error or waiting}")


def _disk_alarms(headroom: DiskHeadroom) -> Iterator[Alarm]:
    resource = running_out_of(headroom)
    if resource == "bytes":
        yield Alarm(
            "disk_low",
            f"{readable_size(max(0, headroom.bytes))} of disk space will remain after the next snapshot, and "
            f"the journal may need {readable_size(WARNING_BYTES)}. Free some space, enlarge the volume, or "
            "delete keys",
        )
    elif resource == "inodes":
        assert headroom.inodes is not None
        yield Alarm(
            "disk_low",
            f"{max(0, headroom.inodes)} inodes will remain after the next snapshot. Delete files of other "
            "programs on the data directory's file system (see df -i)",
        )


def _capacity_alarms(capacity: Capacity, state_bytes: int, outcome_bytes: int) -> Iterator[Alarm]:
    if capacity.reading.headroom is not None:
        yield from _disk_alarms(capacity.reading.headroom)
    if shortages := capacity.shortages(state_bytes):
        causes = list(shortages.values())
        if "disk" in shortages and outcome_bytes > max(state_bytes, OUTCOME_BYTES_MIN):
            causes.append(
                f"{readable_size(outcome_bytes)} is used by responses stored for retries: restart the "
                "clients whose writes return large values. The stored responses expire within 4 minutes"
            )
        yield Alarm("no_room", "; ".join(causes))
    quota_bytes = capacity.quota.limit_bytes
    if quota_bytes * QUOTA_SHARE_MAX < state_bytes < quota_bytes:  # large writes are rejected already
        yield Alarm(
            "quota_near",
            f"keys and values use {readable_size(state_bytes)} of {readable_size(quota_bytes)} "
            "(--quota-bytes): writes that would exceed the quota are rejected. Delete keys, or raise the "
            "quota",
        )


def _security_alarms(security: Security, audit: Audit) -> Iterator[Alarm]:
    ending = [cert for port in security.ports for cert in port.certificates if cert.expires_soon()]
    first = min(ending, key=lambda cert: cert.not_after, default=None)
    if first is not None:
        days = first.seconds_left() / 86_400
        if days > 0:
            detail = f"{first.file} expires in {days:.1f} days: replace the file (no restart is required)"
        else:
            detail = f"{first.file} has expired: replace the file before you restart the node"
        yield Alarm("certificate_expiring", detail)
    if security.problems:
        yield Alarm("certificate_reload_failing", "; ".join(security.problems))
    if errors := security.issuer_errors():
        yield Alarm("issuer_failing", "; ".join(errors))
    if audit.failure:
        yield Alarm(
            "audit_failing",
            f"the audit file can't be written: {audit.failure}. Check its disk and its permissions",
        )


def _node_alarms(status: NodeStatus) -> Iterator[Alarm]:
    if status.leader is None:
        yield Alarm("no_leader", status.ready_reason or "no leader is known here")
    if errors := [peer.client_url_error for peer in status.peers if peer.client_url_error]:
        yield Alarm("client_url_failing", "; ".join(errors))
    if status.running_predecessor:
        yield Alarm(
            "predecessor_running",
            f"{status.running_predecessor}, is trying to reach one of its members at this node's address. "
            "This cluster was recovered or restored from that cluster. If this cluster is the replacement, "
            "stop the old nodes. If it is only a copy, stop it and assign it different addresses",
        )
    for defect in status.unfit:
        if defect.reason in ("disk_slow", "store_unreachable", "job_failing", "state_diverged"):
            yield Alarm(defect.reason, defect.detail)  # Capacity and certificates have their own alarms.
    if status.snapshot.failures_in_row:
        yield Alarm(
            "snapshot_failing",
            f"{status.snapshot.failures_in_row} consecutive attempts to take a local snapshot have failed: "
            "see snapshot_failed in the log for the cause",
        )


def _backup_alarms(status: NodeStatus) -> Iterator[Alarm]:
    archive, log_archive = status.archive, status.log_archive
    if archive is not None and archive.state == "failing":
        yield Alarm("archive_failing", archive.error)
    if archive is not None and archive.damage:
        yield Alarm("backup_damaged", archive.damage)
    if archive is not None and archive.retention_mismatch:
        yield Alarm("retention_mismatch", archive.retention_mismatch)
    if log_archive is not None and log_archive.state == "failing":
        yield Alarm("log_archive_failing", log_archive.error)
    if log_archive is not None and log_archive.open_gap:
        yield Alarm(
            "log_archive_gap",
            "log entries were discarded before they were backed up, and the backup store has no later "
            "snapshot yet, so a restore would stop at the gap. When the backup store is available, run "
            "`raftkv backup create`",
        )
    if status.drill is not None and status.drill.error:
        yield Alarm("drill_failing", status.drill.error)
    if status.competing_clusters:
        yield Alarm("competing_cluster", _competitor_advice(status.competing_clusters))


def _competitor_advice(others: Sequence[RelatedBackup]) -> str:
    clusters, options = list(dict.fromkeys(each.cluster for each in others)), others[0].options
    choice = clusters[0] if len(clusters) == 1 else "ID"
    removals = (f"`raftkv backup remove-cluster {each.cluster} {each.options}`" for each in others)
    return (
        f"cluster {' and '.join(clusters)} may have writes that are missing here. Either a restore has "
        "replaced it, the nodes have run on two sets of disks, or another deployment uses their backup "
        f"store. Compare the clusters with `raftkv backup status {options}`. To keep this cluster's data, "
        "move the other cluster to a store of its own, or stop it and erase its data directories, even under "
        f"a mount point. An hour later, run {' and '.join(removals)}. To give up this cluster's data for the "
        "other's, stop these nodes, move their data directories aside, run `raftkv backup restore "
        f"{options} --cluster {choice} --data-dir DIR` with their --member and --snapshots options and the "
        "--accept-loss that it prints, and give each node its subdirectory of DIR (Kubernetes: `raftkv "
        "kubernetes recover`)"
    )
