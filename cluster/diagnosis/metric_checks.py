"""Checks one node by its metrics. A check returns None if the node lacks its metric. PURE."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from cluster.diagnosis.check import SYNC_S_P99_MAX, Check, gib
from cluster.diagnosis.readings import Delta, Readings, quantile

ROUND_TRIP_S_MAX = 0.1  # A write through a follower takes two round trips, which clients notice from here on.
LATE_S_P99_MAX = 0.1  # of the event loop's lag
RESERVED_DESCRIPTORS = 320  # not available for clients: `FILES_RESERVED` in raftkv/http/listeners.py
SHARE_MAX = 0.85  # of memory, and of open files


class _Latency(NamedTuple):
    detail: str
    seconds: float  # the figure to compare with a threshold


def readings_checks(
    now: Readings, limits: Mapping[str, Any], earlier: Readings | None = None
) -> Iterator[Check]:
    """Checks one node's metrics. `earlier` holds its readings from a few seconds before."""
    checks = (
        fsync_check(now, earlier),
        loop_lag_check(now, earlier),
        round_trip_check(now),
        available_memory_check(now),
        open_files_check(now, limits),
        certificate_expiry_check(now),
    )
    yield from (check for check in checks if check is not None)


def fsync_check(now: Readings, earlier: Readings | None) -> Check | None:
    sync = _latency(now, earlier, "raftkv_journal_sync_seconds")
    if sync is None:
        return None
    if sync.seconds > SYNC_S_P99_MAX:
        advice = "every write waits for it; use a faster or less busy disk"
        return Check("fsync", "warn", f"{sync.detail}: {advice}")
    return Check("fsync", "ok", sync.detail)


def loop_lag_check(now: Readings, earlier: Readings | None) -> Check | None:
    lag = _latency(now, earlier, "raftkv_loop_late_seconds")
    if lag is None:
        return None
    detail = f"event loop lag: {lag.detail}"
    if lag.seconds > LATE_S_P99_MAX:
        return Check("cpu", "warn", f"{detail}: the node gets too little CPU, so requests wait")
    return Check("cpu", "ok", detail)


def round_trip_check(now: Readings) -> Check | None:
    trips = now.by("raftkv_peer_round_trip_seconds", "peer")
    if not trips:
        return None
    peer = max(trips, key=trips.__getitem__)
    longest = trips[peer]
    detail = f"{longest * 1000:.2f} ms at most, to {peer}"
    if longest > ROUND_TRIP_S_MAX:
        advice = "requests take that much longer. Above 300 ms, raise the election timeouts on every node"
        return Check("round trip", "warn", f"{detail}: {advice}")
    return Check("round trip", "ok", detail)


def available_memory_check(now: Readings) -> Check | None:
    """Counts all memory use, including other programs on the machine or container."""
    remaining, limit = now.sum("raftkv_memory_available_bytes"), now.sum("raftkv_memory_limit_bytes")
    if remaining is None or not limit:
        return None
    detail = f"{gib(remaining)} of {gib(limit)} left"
    if remaining < (1 - SHARE_MAX) * limit:
        warning = "when it is full, the kernel kills the node. All nodes hold the same data"
        return Check("memory", "warn", f"{detail}: {warning}")
    return Check("memory", "ok", detail)


def open_files_check(now: Readings, limits: Mapping[str, Any]) -> Check | None:
    used, limit = now.sum("raftkv_process_open_fds"), now.sum("raftkv_process_max_fds")
    if used is None or not limit:
        return None
    needed = connections_max(limits) + RESERVED_DESCRIPTORS
    detail = f"{used:.0f} of {limit:.0f} in use"
    if used > SHARE_MAX * limit:
        return Check("open files", "warn", f"{detail}: raise `ulimit -Hn`, LimitNOFILE")
    if limit < needed:
        detail += f", too few for --connections-max, which needs {needed}"
        return Check("open files", "warn", f"{detail}: raise `ulimit -Hn`, LimitNOFILE")
    return Check("open files", "ok", detail)


def connections_max(limits: Mapping[str, Any]) -> int:
    """Returns 0 if the limits are unknown."""
    return next(
        (int(limit["value"]) for limit in limits.get("limits", ()) if limit["name"] == "connections_max"), 0
    )


def certificate_expiry_check(now: Readings) -> Check | None:
    remaining = now.by("raftkv_tls_certificate_expiry_seconds", "use")
    if not remaining:
        return None
    use = min(remaining, key=remaining.__getitem__)
    days = remaining[use] / 86_400
    if days <= 0:
        return Check("certificates", "fail", f"the certificate for {use} has expired: replace its files")
    detail = f"the next to expire, for {use}, has {days:.1f} days left"
    if now.sum("raftkv_alarm", alarm="certificate_expiring"):
        return Check("certificates", "warn", f"{detail}: replace its files; the node reloads them by itself")
    return Check("certificates", "ok", detail)


def _latency(now: Readings, earlier: Readings | None, name: str) -> _Latency | None:
    """Summarizes a histogram, or returns None if it is empty.

    The figure is its p99 since startup, or the recent median if that is higher. After months of uptime, a
    newly slow disk barely moves the p99.
    """
    buckets = now.buckets(name)
    p99 = quantile(0.99, list(buckets), list(buckets.values()))
    if p99 is None:
        return None
    detail = f"p99 {p99 * 1000:.1f} ms since its start"
    median = None if earlier is None else Delta(earlier, now).quantile(0.5, name)
    if median is None:
        return _Latency(detail, p99)
    return _Latency(f"median {median * 1000:.1f} ms now, {detail}", max(median, p99))
