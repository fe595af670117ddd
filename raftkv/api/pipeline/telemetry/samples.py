"""Metrics of the store and of the HTTP server.

`node/measures.py` has those of consensus and of the disk. No label here contains a key. Values are read at
scrape time.

The manual's list of metrics is generated from this source, so names and help texts must be literals.
"""

from __future__ import annotations

import platform
from collections.abc import Iterable, Mapping
from typing import Protocol, get_args

from raftkv.access.audit import Audit
from raftkv.api.pipeline.telemetry.alarms import ALARMS, alarms
from raftkv.api.pipeline.telemetry.health import health_of, with_local_status
from raftkv.api.pipeline.telemetry.request_log import RequestLog
from raftkv.backup.status import ArchiveStatus, DrillStatus, LogArchiveStatus, ScrubStatus
from raftkv.metrics import Sample
from raftkv.net.tls.credentials import Security
from raftkv.raft.health.verdict import State
from raftkv.raft.status import NodeStatus
from raftkv.service.capacity import Capacity
from raftkv.service.kv_service import KVService
from raftkv.service.resources import memory_limit

NOT_READY_REASONS = (
    "stopping",
    "other_members",
    "state_diverged",
    "leader",
    "catching_up",
    "disk",
    "certificate",
    "first_token",
)
FORWARDED_METHODS = ("GET", "PUT", "POST", "DELETE")
DENIAL_CODES = ("unauthenticated", "forbidden", "rate_limited")


class HttpCounts(Protocol):
    """The HTTP server's counters."""

    connections_accepted: int
    requests_in_flight: int
    bytes_received: int
    bytes_sent: int
    requests: RequestLog

    @property
    def connections_open(self) -> int: ...
    @property
    def forwarded(self) -> Mapping[str, int]: ...


def samples(service: KVService, version: str, security: Security, audit: Audit) -> Iterable[Sample]:
    """Yields the node's Prometheus metrics."""
    status: NodeStatus = service.consensus.status()
    machine = service.machine
    yield from _state_samples(service, status)
    yield from _readiness_samples(service, status)
    yield from _backup_samples(status)
    yield _gauge(
        "info",
        "Always 1. The labels identify the node and its release.",
        1.0,
        node=status.name,
        cluster_id=status.cluster_id,
        version=version,
        python=platform.python_version(),
    )
    for kind in ("tls", "peer_tls", "auth"):
        help = "1 if the security feature (tls, peer_tls or auth) is enabled."
        yield _gauge("security_on", help, kind not in security.off, what=kind)
    yield from _capacity_samples(service.capacity, service.capacity.shortages(machine.bytes))
    active = list(alarms(service, status, security, audit))
    yield from _health_samples(with_local_status(status, active, security))
    raised = {alarm.name for alarm in active}
    for name in ALARMS:
        help = "1 if the alarm is active."
        yield _gauge("alarm", help, name in raised, alarm=name)
    help = "Number of state hash comparisons between this node and the leader."
    yield _counter("state_hash_checks", help, status.agreement.checks)
    help = "Number of state hash comparisons that found a mismatch. Should always be 0."
    yield _counter("state_hash_mismatches", help, status.agreement.mismatches)


def _health_samples(status: NodeStatus) -> Iterable[Sample]:
    health = health_of(status)
    for state in get_args(State):
        help = "1 for the current cluster state: healthy, degraded or down."
        yield _gauge("health", help, state == health.state, state=state)
    for member in status.members:
        help = "1 if the member is responding, persisting log entries and up to date."
        yield _gauge("member_dependable", help, member.is_dependable, peer=member.name)


def _state_samples(service: KVService, status: NodeStatus) -> Iterable[Sample]:
    """Yields the gauges without labels that every node has."""
    machine = service.machine
    yield _gauge("term", "The current Raft term.", status.term)
    yield _gauge("is_leader", "1 if this node is the leader.", status.role == "leader")
    yield _gauge("has_leader", "1 if this node has a known leader.", status.leader is not None)
    yield _gauge("ready", "1 if this node can serve linearizable reads.", status.ready)
    yield _gauge("commit_index", "Index of the last entry known to be committed.", status.commit_index)
    yield _gauge("applied_index", "Index of the last applied entry.", status.applied_index)
    yield _gauge("revision", "The latest applied revision.", machine.revision)
    yield _gauge("keys", "Number of keys.", machine.keys)
    yield _gauge("store_bytes", "Size of the keys and values in memory.", machine.bytes)
    yield _gauge(
        "idempotency_records",
        "Number of stored outcomes of writes with an idempotency key.",
        machine.idempotency.records,
    )
    yield _gauge(
        "idempotency_bytes",
        "Size of the stored outcomes. Near --idempotency-bytes-max, writes with an idempotency key are "
        "rejected with 429.",
        machine.idempotency.memory_bytes,
    )
    yield _gauge("history_oldest_revision", "The oldest revision that can be read.", machine.history.floor)
    yield _gauge("history_changes", "Number of changes in the revision history.", machine.history.count)
    yield _gauge("history_bytes", "Size of the revision history.", machine.history.bytes_kept)
    yield _gauge("leases", "Number of leases, including per-key TTLs.", machine.leases.count)
    yield _gauge("watches", "Number of active watches on this node.", service.watches.count)
    yield _gauge("journal_first_index", "Index of the first journal entry.", status.journal.first_index)
    yield _gauge("journal_last_index", "Index of the last journal entry.", status.journal.last_index)
    yield _gauge("journal_durable_index", "Index of the last synced entry.", status.journal.durable_index)
    yield _gauge("journal_bytes", "Size of the journal on disk.", status.journal.bytes)
    yield _gauge("journal_segments", "Number of journal segments.", status.journal.segments)
    yield _gauge("snapshot_index", "Index of the newest local snapshot.", status.snapshot.index)
    yield _gauge("snapshot_bytes", "Size of the newest local snapshot.", status.snapshot.bytes)
    yield _gauge(
        "state_diverged",
        "1 if the state hash has diverged from that of the leader or of a majority.",
        status.agreement.divergence is not None,
    )
    yield _gauge(
        "state_hash_checked_index",
        "Log index of the last state hash comparison.",
        status.agreement.checked_index,
    )
    yield _gauge("writes_in_flight", "Writes waiting to be committed.", service.writes.in_flight)
    yield _gauge("write_bytes_in_flight", "Size of the writes in flight.", service.writes.bytes_in_flight)
    yield _gauge("reads_in_flight", "Reads waiting for their read index.", service.reads.in_flight)
    yield _gauge("exports", "Exports in progress.", service.exports.count)
    yield _gauge(
        "staleness_seconds",
        "Time since this node was last known to be up to date.",
        service.consensus.staleness_ms() / 1000,
    )


def _readiness_samples(service: KVService, status: NodeStatus) -> Iterable[Sample]:
    problem = _readiness_problem(status, lacks_token=service.lacks_token)
    for reason in NOT_READY_REASONS:
        help = (
            "1 for the reason that this node is not ready: stopping, other_members (cluster not yet "
            "formed), leader (no known leader), catching_up, disk (disk stalled), certificate (certificate "
            "expired), state_diverged or first_token."
        )
        yield _gauge("not_ready", help, reason == problem, reason=reason)


def _readiness_problem(status: NodeStatus, *, lacks_token: bool) -> str | None:
    """Returns why the node is not ready, as one of `NOT_READY_REASONS`, or None. /readyz gives the
    details."""
    # Only some of the node's defects keep it from serving requests.
    blocking = [defect.reason for defect in status.unfit if not defect.serves]
    if status.draining or "stopping" in blocking:
        return "stopping"
    if "certificate_expired" in blocking:
        return "certificate"
    if "state_diverged" in blocking:
        return "state_diverged"
    if not status.cluster_id:
        return "other_members"
    if status.leader is None:
        return "leader"
    if not status.ready:
        return "catching_up" if status.snapshot.state == "installing" else "disk"
    return "first_token" if lacks_token else None


def http_samples(counts: HttpCounts) -> Iterable[Sample]:
    """Yields the server's metrics, other than the per-request ones."""
    yield _gauge("http_requests_in_flight", "Requests in progress.", counts.requests_in_flight)
    yield _gauge(
        "http_connections", "Open client connections, plus HTTP/2 requests.", counts.connections_open
    )
    yield _counter("http_connections_accepted", "Client connections accepted.", counts.connections_accepted)
    yield _counter(
        "http_received_bytes", "Bytes received from clients, including headers.", counts.bytes_received
    )
    yield _counter("http_sent_bytes", "Bytes sent to clients, including headers.", counts.bytes_sent)
    yield _counter("http_slow", "Requests that took --slow-request-ms or longer.", counts.requests.slow)
    for method in FORWARDED_METHODS:
        help = (
            "Number of HTTP requests proxied to the leader, such as membership changes. The leader also "
            "counts these requests, so subtract them from cluster-wide totals."
        )
        count = counts.forwarded.get(method, 0)
        yield _counter("http_forwarded", help, count, method=method)


def tls_samples(security: Security) -> Iterable[Sample]:
    for port in security.ports:
        for certificate in port.certificates:
            help = "Time until the certificate expires. Negative if it has already expired."
            yield _gauge(
                "tls_certificate_expiry_seconds", help, certificate.seconds_left(), use=certificate.use
            )
    for files in security.watched:
        help = (
            "1 if the credential files on disk are invalid. The port label 'secret' refers to --secret-file."
        )
        yield _gauge("tls_reload_failing", help, bool(files.problem), port=files.use)
    for port in security.ports:
        yield _counter("tls_reloads", "Reloads of certificates and keys.", port.reloads, port=port.use)
        yield _counter(
            "tls_reload_failures",
            "Reloads that failed because of invalid files.",
            port.failures,
            port=port.use,
        )
        yield _counter("tls_handshakes_refused", "Failed TLS handshakes.", port.rejected, port=port.use)


def _backup_samples(status: NodeStatus) -> Iterable[Sample]:
    """Yields the metrics of those jobs on the backup store that this node has."""
    if status.log_archive is not None:
        yield from _log_archive_samples(status.log_archive)
    if status.archive is not None:
        yield from _archive_samples(status.archive)
    if status.drill is not None:
        yield from _drill_samples(status.drill)
    if status.scrub is not None:
        yield from _scrub_samples(status.scrub)
    if status.mirror is not None and status.mirror.lag_s is not None:
        yield _gauge(
            "mirror_lag_seconds",
            "Replication lag between the backup store and its mirror.",
            status.mirror.lag_s,
        )


def _log_archive_samples(status: LogArchiveStatus) -> Iterable[Sample]:
    """`log_archive_lag_seconds` is how much would be lost if all disks failed."""
    yield _gauge("log_archive_failing", "1 if the last log upload failed.", status.state == "failing")
    yield _gauge(
        "log_archive_lagging",
        "1 if log archiving is lagging or failing.",
        status.state in ("failing", "lagging"),
    )
    yield _gauge("log_archive_index", "Index of the last archived log entry.", status.index)
    yield _gauge("log_archive_lag_entries", "Number of log entries not yet archived.", status.lag_entries)
    yield _gauge("log_archive_lag_seconds", "Age of the oldest log entry not yet archived.", status.lag_s)
    yield _counter("log_archive_ranges", "Log ranges uploaded to the backup store.", status.ranges)
    yield _counter("log_archive_bytes", "Log bytes uploaded to the backup store.", status.bytes)
    yield _counter(
        "log_archive_gaps", "Number of backup store outages that left a gap in the archived log.", status.gaps
    )
    yield _counter("log_archive_failures", "Failed log uploads.", status.failures)


def _archive_samples(status: ArchiveStatus) -> Iterable[Sample]:
    """Yields the snapshot upload metrics. Some exist only on the node that uploads."""
    yield _gauge(
        "archive_publishing",
        "1 if this node is responsible for uploading snapshots.",
        status.state != "standby",
    )
    yield _gauge("archive_failing", "1 if the last snapshot upload failed.", status.state == "failing")
    if status.age_s is not None:
        yield _gauge("archive_age_seconds", "Age of the newest snapshot in the backup store.", status.age_s)
    if status.restorable_since is not None:
        help = "Start of the continuous point-in-time recovery window, in Unix time."
        yield _gauge("archive_restorable_since_timestamp_seconds", help, status.restorable_since)
    if status.seconds_last is not None:
        yield _gauge("archive_upload_seconds", "Duration of the last snapshot upload.", status.seconds_last)
    yield _counter("archive_uploads", "Snapshots uploaded to the backup store.", status.uploads)
    yield _counter("archive_upload_bytes", "Snapshot bytes uploaded to the backup store.", status.bytes)
    yield _counter("archive_failures", "Failed snapshot uploads.", status.failures)


def _drill_samples(status: DrillStatus) -> Iterable[Sample]:
    """Yields the restore drill metrics. Except for the interval, they have values only on the member that
    runs the drills."""
    yield _gauge("drill_interval_seconds", "Interval between restore drills.", status.interval_s)
    if status.succeeded_at:
        help = "Unix time of the last successful restore drill."
        yield _gauge("drill_succeeded_timestamp_seconds", help, status.succeeded_at)
    if status.seconds_last is not None:
        yield _gauge("drill_seconds", "Duration of the last restore drill.", status.seconds_last)
    yield _counter("drills", "Successful restore drills.", status.successes)
    yield _counter("drill_failures", "Failed restore drills.", status.failures)


def _scrub_samples(status: ScrubStatus) -> Iterable[Sample]:
    yield _counter("scrub_bytes", "Bytes of values verified by scrubbing.", status.bytes)
    help = "Objects repaired by scrubbing, in the backup store or its mirror."
    yield _counter("scrub_repaired_objects", help, status.repaired)
    yield _gauge("scrub_lost_objects", "Damaged objects that cannot be repaired.", status.lost)


def _capacity_samples(capacity: Capacity, shortages: Mapping[str, str]) -> Iterable[Sample]:
    """Yields the quota and memory metrics. `node/measures.py` reports free disk space."""
    yield _gauge(
        "quota_bytes", "Limit on raftkv_store_bytes, or 0 if there is no quota.", capacity.quota.limit_bytes
    )
    help = (
        "Effective memory limit: the lowest of --memory-bytes-max, the container or systemd unit limit, and "
        "physical memory."
    )
    limit = memory_limit()
    yield _gauge("memory_limit_bytes", help, min(limit, capacity.reading.memory_bytes_max or limit))
    available = capacity.reading.memory_available
    if available is not None:
        help = "Memory available before the node, container or system limit is reached."
        yield _gauge("memory_available_bytes", help, available)
    help = "1 if writes that add data are being rejected because quota, disk or memory is exhausted."
    for kind in ("quota", "disk", "memory"):
        yield _gauge("room_refusing", help, kind in shortages, what=kind)
    help = "Writes rejected because quota, disk or memory was exhausted."
    yield _counter("room_refusals", help, capacity.rejected_writes)


def access_samples(audit: Audit, tokens: int) -> Iterable[Sample]:
    """Yields the counts of tokens, denials and administrative requests."""
    yield _gauge("tokens", "Number of tokens.", tokens)
    help = "Requests and batch lines that were denied."
    for code in DENIAL_CODES:
        yield _counter("auth_denials", help, audit.denials[code], code=code)
    yield _counter("admin_actions", "Administrative requests.", audit.actions)


def _gauge(name: str, help: str, value: float, /, **labels: str) -> Sample:
    return Sample(name, help, float(value), labels)


def _counter(name: str, help: str, value: float, /, **labels: str) -> Sample:
    return Sample(name, help, float(value), labels, counter=True)
