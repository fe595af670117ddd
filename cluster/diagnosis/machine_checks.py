"""Checks whether this machine suits a node. It times small writes, and leaves nothing behind."""

from __future__ import annotations

import os
import resource
import secrets
import time
from collections.abc import Iterator
from pathlib import Path

from cluster.diagnosis.check import SYNC_S_P99_MAX, Check, gib, warning_if
from raftkv.service.resources import memory_limit
from raftkv.storage.journal.disk import sync_data
from raftkv.system.units import readable_size

SYNCS = 200  # The p99 is then the second slowest, so a single outlier causes no warning.
SYNC_BYTES = 4096
DISK_BYTES_MIN = 2 << 30
OPEN_FILES_MIN = 4096
MEMORY_PER_DATA_BYTE = 2.5  # a rule of thumb, which only the advice uses
# Remote file systems, on which a sync has different semantics or none.
NOT_LOCAL = {"nfs", "nfs4", "cifs", "smb3", "9p", "fuse.sshfs", "glusterfs"}
NOT_DURABLE = {"tmpfs", "ramfs"}


def machine_checks(data_dir: Path) -> Iterator[Check]:
    """Checks this machine for a node with that data directory."""
    yield sync_check(data_dir)
    yield file_system_check(data_dir)
    yield disk_space_check(data_dir)
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield files_check(hard)
    yield memory_check(memory_limit())


def sync_check(directory: Path) -> Check:
    """Times fdatasync of small appends, like the journal's."""
    try:
        times_ms = sorted(_time_syncs_ms(directory / f".raftkv-doctor-{secrets.token_hex(4)}"))
    except OSError as error:
        return Check("disk", "fail", f"{directory}: {error.strerror}: a node can't write its journal there")
    p50, p99 = times_ms[len(times_ms) // 2], times_ms[int(len(times_ms) * 0.99)]
    detail = f"fdatasync of {readable_size(SYNC_BYTES)}: p50 {p50:.2f} ms, p99 {p99:.2f} ms"
    advice = "every write waits for it; use a faster or less busy disk"
    return warning_if(p99 > SYNC_S_P99_MAX * 1000, "disk", detail, advice)


def _time_syncs_ms(path: Path) -> list[float]:
    """Creates the file, and deletes it again. Raises OSError."""
    times_ms = []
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
    return times_ms


def file_system_check(directory: Path, mounts: Path = Path("/proc/self/mounts")) -> Check:
    kind, mount_point = mounted(directory.resolve(), mounts)
    if kind in NOT_DURABLE:
        return Check("file system", "fail", f"{mount_point} is {kind}: its contents are lost on reboot")
    if kind in NOT_LOCAL:
        detail = f"{mount_point} is {kind}: a sync there may not reach a disk; use a local disk"
        return Check("file system", "warn", detail)
    return Check("file system", "ok", f"{kind or 'unknown'} at {mount_point}")


def mounted(directory: Path, mounts: Path) -> tuple[str, str]:
    """Returns the type and mount point of the directory's file system, or ("", "") if unknown."""
    best_kind = longest = ""
    try:
        lines = mounts.read_text().splitlines()
    except OSError:
        return "", ""
    for line in lines:
        _, mount_point, kind, *_ = line.split(" ")
        mount_point = mount_point.replace("\\040", " ")  # The kernel writes a space in octal.
        # Of two mounts at the same point, the later one hides the earlier.
        if directory.is_relative_to(mount_point) and len(mount_point) >= len(longest):
            best_kind, longest = kind, mount_point
    return best_kind, longest


def disk_space_check(directory: Path) -> Check:
    disk = os.statvfs(directory)
    free = disk.f_bavail * disk.f_frsize
    detail = f"{gib(free)} of {gib(disk.f_blocks * disk.f_frsize)} free"
    advice = "the journal and snapshots need three times the data size plus 1 GiB"
    return warning_if(free < DISK_BYTES_MIN, "room", detail, advice)


def files_check(limit: int) -> Check:
    unlimited = limit == resource.RLIM_INFINITY
    detail = f"{'any number of' if unlimited else limit} open files are allowed"
    advice = "each connection uses one; raise `ulimit -Hn`, LimitNOFILE"
    return warning_if(not unlimited and limit < OPEN_FILES_MIN, "open files", detail, advice)


def memory_check(limit: int) -> Check:
    data_bytes = int(limit / MEMORY_PER_DATA_BYTE)
    return Check("memory", "ok", f"{gib(limit)}: enough for about {gib(data_bytes)} of keys and values")
