"""The checks of `raftkv doctor`. Each has a name, a state and advice.

Node checks are pure functions of a survey. Machine checks read local state and time small writes, and leave
nothing behind.
"""

from __future__ import annotations

import os
import resource
import secrets
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

from cluster.diagnosis.health import access_problems, assess_health, backup_problem, store_of
from cluster.diagnosis.survey import Delta, Node, Readings, quantile
from raftkv.journal.disk import sync_data
from raftkv.service.resources import memory_limit

SYNCS = 200  # enough for a p99 with two samples above it
SYNC_BYTES = 4096
# Every write waits for such a sync on the leader and on a majority. Above this, elections begin to suffer.
SYNC_S_P99_MAX = 0.05
ROUND_TRIP_S_MAX = 0.1  # A write through a follower takes two round trips, which clients notice from here on.
CLOCK_S_MAX = 1.0
LATE_S_P99_MAX = 0.1
DISK_BYTES_MIN = 2 << 30
OPEN_FILES_MIN = 4096
RESERVED_DESCRIPTORS = 320  # the descriptors that a node reserves for other uses
SHARE_MAX = 0.85  # of memory, and of open files
ROOM_ALARMS = ("no_room", "disk_low", "quota_near")
# Remote file systems, on which a sync has different semantics or none.
NOT_LOCAL = {"nfs", "nfs4", "cifs", "smb3", "9p", "fuse.sshfs", "glusterfs"}
NOT_DURABLE = {"tmpfs", "ramfs"}


class Check(NamedTuple):
    name: str
    state: Literal["ok", "warn", "fail"]
    detail: str


# --- the machine -----------------------------------------------------------------------------------------


def machine_checks(data_dir: Path) -> Iterator[Check]:
    """Checks this machine for a node with that data directory."""
    yield sync_check(data_dir)
    yield file_system_check(data_dir)
    yield room_check(data_dir)
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield files_check(hard)
    yield memory_check(memory_limit())


def sync_check(directory: Path) -> Check:
    """Times fdatasync of small appends, like the journal's."""
    path = directory / f".raftkv-doctor-{secrets.token_hex(4)}"
    times_ms = []
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            for number in range(SYNCS):
                os.pwrite(descriptor, b"\0" * SYNC_BYTES, number * SYNC_BYTES)
                started_at = time.perf_counter()
                sync_data(descriptor)
                times_ms.append((time.perf_counter() - started_at) * 1000)
        finally:
            os.close(descriptor)
            path.unlink()
    except OSError as error:
        return Check("disk", "fail", f"{directory}: {error.strerror}: a node can't write its journal there")
    times_ms.sort()
    p50, p99 = times_ms[len(times_ms) // 2], times_ms[int(len(times_ms) * 0.99)]
    detail = f"fdatasync of {SYNC_BYTES} bytes: p50 {p50:.2f} ms, p99 {p99:.2f} ms"
    if p99 > SYNC_S_P99_MAX * 1000:
        return Check("disk", "warn", f"{detail}: every write waits for it; use a faster or less busy disk")
    return Check("disk", "ok", detail)


def file_system_check(directory: Path, mounts: Path = Path("/proc/self/mounts")) -> Check:
    kind, mount_point = mounted(directory.resolve(), mounts)
    if kind in NOT_DURABLE:
        return Check("file system", "fail", f"{mount_point} is {kind}: it is empty after a restart")
    if kind in NOT_LOCAL:
        detail = f"{mount_point} is {kind}: a sync there may not reach a disk; use a local disk"
        return Check("file system", "warn", detail)
    return Check("file system", "ok", f"{kind or 'unknown'} at {mount_point}")


def mounted(directory: Path, mounts: Path) -> tuple[str, str]:
    """Returns the type and mount point of the directory's file system, or ("", "") if unknown."""
    best = ("", "")
    try:
        lines = mounts.read_text().splitlines()
    except OSError:
        return best
    for line in lines:
        _, mount_point, kind, *_ = line.split(" ")
        mount_point = mount_point.replace("\\040", " ")
        if directory.is_relative_to(mount_point) and len(mount_point) >= len(best[1]):
            best = (kind, mount_point)
    return best


def room_check(directory: Path) -> Check:
    disk = os.statvfs(directory)
    free = disk.f_bavail * disk.f_frsize
    detail = f"{gib(free)} of {gib(disk.f_blocks * disk.f_frsize)} free"
    if free < DISK_BYTES_MIN:
        return Check("room", "warn", f"{detail}: journal and snapshots need three times the data and 1 GiB")
    return Check("room", "ok", detail)


def files_check(limit: int) -> Check:
    unlimited = limit == resource.RLIM_INFINITY
    detail = f"{'any number of' if unlimited else limit} open files are allowed"
    if not unlimited and limit < OPEN_FILES_MIN:
        return Check(
            "open files", "warn", f"{detail}: each connection is one; raise `ulimit -Hn`, LimitNOFILE"
        )
    return Check("open files", "ok", detail)


def memory_check(limit: int) -> Check:
    return Check("memory", "ok", f"{gib(limit)}: enough for about {gib(int(limit / 2.5))} of keys and values")


# --- nodes -----------------------------------------------------------------------------------------------


def node_checks(nodes: Sequence[Node], limits: Mapping[str, Any]) -> Iterator[Check]:
    """Checks nodes that were surveyed with metrics. `limits` is the `/v1/limits` of one of them."""
    for node in nodes:
        yield link_check(node)
    reachable = [node for node in nodes if node.responded]
    if not reachable:
        return
    yield members_check(nodes)
    yield versions_check(reachable)
    yield clocks_check(reachable)
    yield secret_check(reachable)
    yield disk_key_check(reachable)
    yield backup_check(reachable)
    if any(node.status.get("scrub") for node in reachable):
        yield values_check(reachable)
    yield from (Check("access", "fail", problem) for problem in access_problems(reachable))
    for node in reachable:
        yield from (Check(f"{node.name}: alarm", "fail", alarm["detail"]) for alarm in alarms_of(node))
        if node.readings is not None:
            checks = (capacity_check(node), *readings_checks(node.readings, limits, node.earlier))
            yield from (check._replace(name=f"{node.name}: {check.name}") for check in checks)


def values_check(nodes: Sequence[Node]) -> Check:
    """For a cluster with values in its store, which every member must be able to read."""
    stores = {node.name: (node.status.get("archive") or {}).get("store", "no store") for node in nodes}
    if len(set(stores.values())) > 1:
        listed = ", ".join(f"{name} has {store}" for name, store in stores.items())
        return Check("values", "fail", f"all members need the same --snapshots to read values, but {listed}")
    unmirrored = [node.name for node in nodes if not node.status.get("mirror")]
    if unmirrored:
        return Check(
            "values", "warn", f"the store has their only copy: set --mirror on {', '.join(unmirrored)}"
        )
    if any(node.status["mirror"].get("error") for node in nodes):
        return Check("values", "warn", "the store may have their only copy, because the mirror is failing")
    return Check("values", "ok", f"in the store, and mirrored to {nodes[0].status['mirror']['store']}")


def alarms_of(node: Node) -> Iterator[Mapping[str, Any]]:
    """Returns the node's alarms, except those that other checks report."""
    checked_separately = ("no_leader", "certificate_expiring", *ROOM_ALARMS)
    return (alarm for alarm in node.status.get("alarms", ()) if alarm["name"] not in checked_separately)


def link_check(node: Node) -> Check:
    if not node.responded:
        return Check("node", "fail", f"{node.name or node.url}: {node.error}")
    label = f"{node.name} at {node.url}"
    unreachable = [peer["name"] for peer in node.status["peers"] if not peer["reachable"]]
    if not node.serves:
        return Check("node", "fail", f"{label}: {node.why_not_ready}")
    if unreachable:
        return Check("node", "warn", f"{label} can't reach {', '.join(unreachable)} at their raft addresses")
    return Check("node", "ok", f"{label}: {node.status['role']}, reaches every member")


def members_check(nodes: Sequence[Node]) -> Check:
    health = assess_health(nodes)
    if health.state == "down":
        return Check("members", "fail", health.summary)
    if health.voters == 1:
        return Check("members", "warn", "one voter: if its disk is lost, everything is")
    if health.voters % 2 == 0:
        detail = (
            f"{health.voters} voters survive no more failures than {health.voters - 1}: use an odd number"
        )
        return Check("members", "warn", detail)
    return Check("members", "ok" if health.failures_tolerated else "warn", health.summary)


def versions_check(nodes: Sequence[Node]) -> Check:
    versions = {node.status["version"] for node in nodes}
    if len(versions) > 1:
        summary = ", ".join(f"{node.name} {node.status['version']}" for node in nodes)
        return Check("versions", "warn", f"{summary}: finish the upgrade")
    return Check("versions", "ok", next(iter(versions)))


def secret_check(nodes: Sequence[Node]) -> Check:
    """Reports the progress of a rotation of the cluster's secret."""
    peers = [peer for node in nodes for peer in node.status["peers"]]
    rotating = [node.name for node in nodes if node.status.get("cluster_secrets", 1) > 1]
    old = sorted({peer["name"] for peer in peers if peer.get("old_secret")})
    unreachable = sorted({peer["name"] for peer in peers if not peer["reachable"]})
    running = [node.name for node in nodes if node.name in unreachable]
    if old:
        detail = (
            f"{', '.join(old)} still use an old secret: put the new one in the first line of their "
            "secret file"
        )
    elif rotating and unreachable:
        detail = f"{', '.join(unreachable)} can't be reached, and may need the old secret: keep it"
    elif rotating:
        detail = (
            "every member uses the new secret: remove the old one from the secret file "
            f"of {', '.join(rotating)}"
        )
    elif running:
        detail = (
            f"{', '.join(running)} respond here, but can't reach each other: something blocks a raft port, "
            "such as a firewall, or the secret files differ. `peer_unreachable` in their logs says which"
        )
    else:
        return Check("secret", "ok", "each node accepts one secret")
    return Check("secret", "warn", detail)


def disk_key_check(nodes: Sequence[Node]) -> Check:
    """Reports whether data directories still need old keys."""
    keys = {node.name: node.status.get("disk_key") for node in nodes}
    if len(set(keys.values())) > 1:
        summary = ", ".join(f"{name} {key or 'with none'}" for name, key in keys.items())
        return Check(
            "disk encryption",
            "warn",
            f"data directories are encrypted with different keys: {summary}. Keep all keys, and restart the "
            "nodes with the same settings",
        )
    key = next(iter(keys.values()))
    if key is None:
        return Check("disk encryption", "ok", "off")
    silent = sorted({peer["name"] for node in nodes for peer in node.status["peers"]} - keys.keys())
    if silent:
        detail = f"{', '.join(silent)} did not respond, and may need an older key than {key}: keep all keys"
        return Check("disk encryption", "warn", detail)
    return Check("disk encryption", "ok", f"every data directory is encrypted with the key {key} alone")


def backup_check(nodes: Sequence[Node]) -> Check:
    problem = backup_problem(nodes)
    return Check("backup", "warn" if problem else "ok", problem or store_of(nodes[0]) or "off")


def clocks_check(nodes: Sequence[Node]) -> Check:
    """No guarantee of raftkv depends on synchronized clocks, but logs, backup times and certificates do."""
    timed = [node for node in nodes if "time" in node.status]
    if not timed:
        return Check("clocks", "ok", "no node reports its time")
    first, last = (extreme(timed, key=lambda node: node.offset_s) for extreme in (min, max))
    skew, uncertainty = last.offset_s - first.offset_s, (first.latency_s + last.latency_s) / 2
    detail = f"at most {skew * 1000:.0f} ms apart, ± {uncertainty * 1000:.0f}"
    if skew - uncertainty > CLOCK_S_MAX:
        advice = "Run NTP: logs, backups and certificates need it"
        return Check("clocks", "warn", f"{first.name} and {last.name}: {detail}. {advice}")
    return Check("clocks", "ok", detail)


def capacity_check(node: Node) -> Check:
    """Reports the node's own alarms about quota, disk and memory."""
    raised = {
        alarm["name"]: alarm["detail"] for alarm in node.status["alarms"] if alarm["name"] in ROOM_ALARMS
    }
    if raised:
        return Check("room", "fail" if "no_room" in raised else "warn", "; ".join(raised.values()))
    room = node.status["room"]
    quota = f", {node.status['bytes']} of {room['quota_bytes']} bytes used" if room["quota_bytes"] else ""
    return Check("room", "ok", f"{gib(room['disk_free_bytes'] or 0)} of disk free{quota}")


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
    detail, longest_s = durations(now, earlier, "raftkv_journal_sync_seconds")
    if not detail:
        return None
    if longest_s > SYNC_S_P99_MAX:
        return Check("fsync", "warn", f"{detail}: every write waits for it; use a faster or less busy disk")
    return Check("fsync", "ok", detail)


def loop_lag_check(now: Readings, earlier: Readings | None) -> Check | None:
    detail, longest_s = durations(now, earlier, "raftkv_loop_late_seconds")
    if not detail:
        return None
    detail = f"event loop lag: {detail}"
    if longest_s > LATE_S_P99_MAX:
        return Check("cpu", "warn", f"{detail}: the node gets too little CPU, so requests wait")
    return Check("cpu", "ok", detail)


def round_trip_check(now: Readings) -> Check | None:
    trips = now.by("raftkv_peer_round_trip_seconds", "peer")
    if not trips:
        return None
    peer, longest = max(trips.items(), key=lambda pair: pair[1])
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
    return next(
        (int(limit["value"]) for limit in limits.get("limits", ()) if limit["name"] == "connections_max"), 0
    )


def certificate_expiry_check(now: Readings) -> Check | None:
    remaining = now.by("raftkv_tls_certificate_expiry_seconds", "use")
    if not remaining:
        return None
    use, seconds = min(remaining.items(), key=lambda pair: pair[1])
    days = seconds / 86_400
    if days <= 0:
        return Check("certificates", "fail", f"the certificate for {use} has expired: replace its files")
    detail = f"the next to expire, for {use}, has {days:.1f} days left"
    if now.sum("raftkv_alarm", alarm="certificate_expiring"):
        return Check("certificates", "warn", f"{detail}: replace its files; the node reloads them by itself")
    return Check("certificates", "ok", detail)


def durations(now: Readings, earlier: Readings | None, name: str) -> tuple[str, float]:
    """Returns a histogram's description ("" if it is empty) and the value to check: its p99 since startup, or
    the recent median if that is higher. After months of uptime, a newly slow disk barely moves the p99.
    """
    buckets = now.buckets(name)
    p99 = quantile(0.99, list(buckets), list(buckets.values()))
    if p99 is None:
        return "", 0.0
    detail = f"p99 {p99 * 1000:.1f} ms since its start"
    median = None if earlier is None else Delta(earlier, now).quantile(0.5, name)
    if median is None:
        return detail, p99
    return f"median {median * 1000:.1f} ms now, {detail}", max(median, p99)


def gib(size: float) -> str:
    return f"{size / (1 << 30):.1f} GiB"
