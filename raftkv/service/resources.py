"""Reads free disk space and memory from the kernel. These functions block if the file system does.

Free memory is the smaller of the system's and what is left below the process's cgroup limits.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from raftkv.disk.admission import DiskReading
from raftkv.system import cgroups


@dataclass(frozen=True, slots=True)
class Reading(DiskReading):
    """One periodic measurement of disk and memory. Sizes are in bytes, or None if they are unknown."""

    memory_available: int | None = None
    memory_resident: int | None = None
    memory_reserved: int = 0  # must stay available too, on top of the minimum


def read(data_dir: Path, root: Path = Path("/"), *, memory_bytes_max: int = 0) -> Reading:
    """`memory_bytes_max` limits this process's memory; 0 means no limit."""
    available, resident = memory_available(root), memory_resident(root)
    if memory_bytes_max and resident is not None:
        free = max(0, memory_bytes_max - resident)
        available = free if available is None else min(available, free)
    return Reading(disk_free(data_dir), memory_available=available, memory_resident=resident)


def disk_free(path: Path) -> int | None:
    """Returns the bytes available to this user on the file system of `path`."""
    try:
        stats = os.statvfs(path)
    except OSError:
        return None
    return stats.f_bavail * stats.f_frsize


def memory_available(root: Path = Path("/")) -> int | None:
    estimates = (_system_available(root), cgroups.memory_available(root))
    return min((free for free in estimates if free is not None), default=None)


def memory_limit(root: Path = Path("/")) -> int:
    """Returns the tightest of the process's cgroup limits and the machine's memory, in bytes."""
    machine = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min(machine, cgroups.memory_limit(root) or machine)


def memory_resident(root: Path = Path("/")) -> int | None:
    fields = cgroups.read_or_empty(root / "proc/self/statm").split()
    return int(fields[1]) * os.sysconf("SC_PAGE_SIZE") if len(fields) > 1 else None


def _system_available(root: Path) -> int | None:
    for line in cgroups.read_or_empty(root / "proc/meminfo").splitlines():
        name, _, rest = line.partition(":")
        if name == "MemAvailable":
            return int(rest.split()[0]) * 1024
    return None
