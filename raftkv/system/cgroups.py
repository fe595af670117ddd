"""The memory limits of this process's control groups, version 1 or 2.

A limit may be set on the process's own group or on any group above it: systemd sets one on a unit or a slice,
and Kubernetes on a container or a pod. A container may also see its own group as the root of the hierarchy,
while /proc/self/cgroup still shows the host's path. So every level is read, and the tightest limit wins.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

UNLIMITED_BYTES = 1 << 60  # version 1 shows "no limit" as a number above this

# Version 2 throttles a group at memory.high, which stalls a node long before memory.max kills it.
_MEMORY_LIMIT_FILES = ("memory.max", "memory.high", "memory.limit_in_bytes")
_READ_BYTES = 1 << 14


class MemoryPool(NamedTuple):
    """Memory that this process may share with others, in bytes. Reclaimable page cache is available."""

    size: int
    available: int


def memory_limit(root: Path) -> int | None:
    """Returns the tightest memory limit in bytes, or None without one. `root` holds `proc` and `sys`."""
    return min((limit for _, limit in _memory_limits(root)), default=None)


def memory_pools(root: Path) -> Iterator[MemoryPool]:
    """Yields each group that has a limit, unless its usage can't be read."""
    for group, limit in _memory_limits(root):
        usage = read_or_empty(group / "memory.current") or read_or_empty(group / "memory.usage_in_bytes")
        if usage.strip():
            yield MemoryPool(limit, max(0, limit - int(usage) + _reclaimable_bytes(group)))


def _reclaimable_bytes(group: Path) -> int:
    """Returns the page cache that the kernel would give up before it kills a process.

    It reclaims from both lists of file pages, and a snapshot that was read twice is on the active one. The
    counter `file` would be wrong, because it includes tmpfs, which needs swap (see `memory.stat` in the
    kernel's cgroup-v2.rst). Active pages that are mapped hold running code, so they don't count.
    """
    fields = _read_fields(group / "memory.stat")  # a name and a number on each line
    stat = dict(zip(fields[::2], fields[1::2], strict=False))
    # In version 1, only the names with "total_" include the groups below.
    inactive = int(stat.get("total_inactive_file", stat.get("inactive_file", 0)))
    active = int(stat.get("total_active_file", stat.get("active_file", 0)))
    mapped = int(stat.get("total_mapped_file", stat.get("file_mapped", 0)))
    return inactive + max(0, active - mapped)


def _memory_limits(root: Path) -> Iterator[tuple[Path, int]]:
    for group, file in _limit_files(root, read_or_empty(root / "proc/self/cgroup")):
        for word in _read_fields(file):
            if word.isdigit() and int(word) < UNLIMITED_BYTES:
                yield group, int(word)


@lru_cache(maxsize=1)  # Building the paths takes longer than reading the files, and a process seldom moves.
def _limit_files(root: Path, proc_cgroup: str) -> list[tuple[Path, Path]]:
    """Returns each of the process's memory groups and their ancestors, with the files that may limit it."""
    top = root / "sys/fs/cgroup"
    groups = [top]
    for line in proc_cgroup.splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:  # version 2 has one hierarchy for all controllers
            mounts = [top]
        elif "memory" in controllers.split(","):
            mounts = [top / "memory", top / controllers]
        else:
            continue
        parts = [part for part in path.split("/") if part not in ("", "..")]
        groups += [mount.joinpath(*parts[:depth]) for mount in mounts for depth in range(len(parts) + 1)]
    return [(group, group / name) for group in dict.fromkeys(groups) for name in _MEMORY_LIMIT_FILES]


def _read_fields(path: Path) -> list[str]:
    return read_or_empty(path).split()


def read_or_empty(path: Path) -> str:
    """Returns the text of a file in /proc or /sys, or "" if it can't be read.

    A node reads a dozen of them three times a second, and `Path.read_text` makes twice the system calls.
    """
    try:
        file = os.open(path, os.O_RDONLY)
        try:
            return b"".join(iter(lambda: os.read(file, _READ_BYTES), b"")).decode()
        finally:
            os.close(file)
    except (OSError, UnicodeDecodeError):
        return ""


def yield_to_oom_killer() -> None:
    """Makes this process and its children the first to be killed if their group runs out of memory."""
    with suppress(OSError):  # Only Linux has this file.
        Path("/proc/self/oom_score_adj").write_text("1000")
