"""Reads free disk space and memory from the kernel. These functions block if the file system does.

Free memory is the smaller of the system's and what is left below the process's cgroup limits.

Memory can be low because the data is too large, or because other programs have taken it. To tell these apart,
a reading includes the node's **own** memory: what would be free if other programs used at most half of the
machine and of each cgroup. They can't be ignored altogether, because the operating system needs a good part
of a small machine.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from raftkv.raft.disk_space.admission import DiskReading
from raftkv.system import cgroups
from raftkv.system.cgroups import MemoryPool


@dataclass(frozen=True, slots=True)
class Reading(DiskReading):
    """One periodic measurement of disk and memory. Sizes are in bytes, or None if they are unknown."""

    memory_available: int | None = None
    memory_resident: int | None = None
    memory_bytes_max: int = 0  # the node's own limit, which `memory_available` respects; 0 means none
    memory_reserved: int = 0  # memory that must stay available in addition to the minimum
    # How much more would be free if other programs used at most half of the memory.
    memory_crowded_out: int = 0
    # The node's own memory without regard to `memory_bytes_max`, which the kernel does not enforce.
    memory_until_killed: int | None = None


def read(data_dir: Path, root: Path = Path("/"), *, memory_bytes_max: int = 0) -> Reading:
    """`memory_bytes_max` limits this process's memory; 0 means no limit."""
    pools, resident = memory_pools(root), memory_resident(root)
    until_killed = _own_bytes(pools, resident)
    if memory_bytes_max and resident is not None:
        pools.append(MemoryPool(memory_bytes_max, max(0, memory_bytes_max - resident)))
    available = min((pool.available for pool in pools), default=None)
    return Reading(
        disk_free(data_dir),
        memory_available=available,
        memory_resident=resident,
        memory_crowded_out=(_own_bytes(pools, resident) or 0) - (available or 0),
        memory_until_killed=until_killed,
    )


def _own_bytes(pools: list[MemoryPool], resident: int | None) -> int | None:
    return min((max(pool.available, pool.size // 2 - (resident or 0)) for pool in pools), default=None)


def disk_free(path: Path) -> int | None:
    """Returns the bytes available to this user on the file system of `path`."""
    try:
        stats = os.statvfs(path)
    except OSError:
        return None
    return stats.f_bavail * stats.f_frsize


def memory_available(root: Path = Path("/")) -> int | None:
    return min((pool.available for pool in memory_pools(root)), default=None)


def memory_pools(root: Path) -> list[MemoryPool]:
    """Returns the memory of the process's cgroups and of the machine, as far as it is known."""
    pools = list(cgroups.memory_pools(root))
    meminfo = cgroups.read_or_empty(root / "proc/meminfo")
    available = _meminfo_bytes(meminfo, "MemAvailable")
    if available is not None:
        pools.append(MemoryPool(_meminfo_bytes(meminfo, "MemTotal") or available, available))
    return pools


def memory_limit(root: Path = Path("/")) -> int:
    """Returns the tightest of the process's cgroup limits and the machine's memory, in bytes."""
    machine = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min(machine, cgroups.memory_limit(root) or machine)


def memory_resident(root: Path = Path("/")) -> int | None:
    fields = cgroups.read_or_empty(root / "proc/self/statm").split()
    return int(fields[1]) * os.sysconf("SC_PAGE_SIZE") if len(fields) > 1 else None


def _meminfo_bytes(meminfo: str, field: str) -> int | None:
    for line in meminfo.splitlines():
        name, _, rest = line.partition(":")
        if name == field:
            return int(rest.split()[0]) * 1024
    return None
