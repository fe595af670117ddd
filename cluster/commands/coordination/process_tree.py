"""Finds all processes that a command has started.

A process group is not enough: `timeout` and interactive shells create their own, and on a terminal the
command shares ours. So this follows parent links. On Linux, this process adopts orphaned descendants, which
keeps those links intact. Elsewhere, an orphan is found only if it is still in the command's own process
group, or was seen before its parent exited.
"""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Self

_PR_SET_CHILD_SUBREAPER = 36  # from <linux/prctl.h>
_IS_LINUX = sys.platform == "linux"


class Process(NamedTuple):
    pid: int
    parent: int
    group: int
    session: int


class ProcessTree:
    """The descendants of this process that start during a `with` block."""

    def __init__(self) -> None:
        self._adopts_orphans = False
        self._unrelated: set[int] = set()
        self._seen: set[int] = set()

    def __enter__(self) -> Self:
        self._adopts_orphans = _set_subreaper(True)
        # Ignore descendants that already exist, such as a daemon that an earlier job has started.
        self._unrelated = {process.pid for process in self.running(own_group=None)}
        self._seen = set()
        return self

    def __exit__(self, *_: object) -> None:
        _set_subreaper(False)

    def running(self, own_group: int | None) -> list[Process]:
        """`own_group` is a process group that was created for the command."""
        if self._adopts_orphans and not _has_children():
            return []  # This saves reading the process table for each job.
        children: dict[int, list[Process]] = defaultdict(list)
        found = []
        for process in _read_proc() if _IS_LINUX else _run_ps():
            if process.pid in self._unrelated:
                continue
            if process.parent == os.getpid() or process.group == own_group or process.pid in self._seen:
                found.append(process)
            else:
                children[process.parent].append(process)
        for process in found:
            found += children.pop(process.pid, ())
        self._seen = {process.pid for process in found}
        return found

    def reap_orphans(self, command_pid: int) -> None:
        """Removes adopted zombies, but leaves the exit status of the command to its `Popen`."""
        with suppress(ChildProcessError):
            while self._adopts_orphans and (pid := _exited_child()) and pid != command_pid:
                os.waitpid(pid, 0)


def _set_subreaper(enabled: bool) -> bool:
    return _IS_LINUX and ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, int(enabled), 0, 0, 0) == 0


def _exited_child() -> int | None:
    """Raises ChildProcessError if there are no children at all."""
    if sys.platform != "linux":
        return None
    status = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    return None if status is None else status.si_pid


def _has_children() -> bool:
    try:
        _exited_child()
    except ChildProcessError:
        return False
    return True


def _read_proc() -> Iterator[Process]:
    """Includes zombies. A process may have forked and exited after /proc was listed. Reporting its zombie
    makes the caller scan again, and find the child."""
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, ValueError):  # The process has exited.
            _state, parent, group, session = (directory / "stat").read_bytes().rpartition(b")")[2].split()[:4]
            yield Process(int(directory.name), int(parent), int(group), int(session))


def _run_ps() -> Iterator[Process]:
    table = subprocess.check_output(["/bin/ps", "-A", "-o", "pid,ppid,pgid,stat"], start_new_session=True)
    for pid, parent, group, state in map(bytes.split, table.splitlines()[1:]):
        if not state.startswith(b"Z"):
            with suppress(OSError):  # The process has exited, as `ps` itself has.
                yield Process(int(pid), int(parent), int(group), os.getsid(int(pid)))
