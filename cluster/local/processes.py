"""Finds and stops the processes of a data directory, whoever has started them.

No recorded pid is trusted. After a reboot it belongs to another program, and in a copy of the directory it
names the original's process. Instead, the system is asked who has the directory's files open: `raftkv up`
holds up.lock, and each node holds its journal. Linux tells that in /proc, and macOS through lsof.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from cluster.local.ports import Process

POLL_SECONDS = 0.1
_HAS_PROC = os.path.exists("/proc/self/fd")


def supervisors_in(data_dir: Path) -> list[Process]:
    return _holders(data_dir / "up.lock", "up")


def nodes_in(data_dir: Path) -> dict[str, Process]:
    """Returns the running nodes, by the name of their directory."""
    journals = sorted(data_dir.glob("*/journal"))
    return {journal.parent.name: node for journal in journals for node in _holders(journal, "serve")}


def stop(processes: Iterable[Process], timeout_s: float) -> list[Process]:
    """Sends SIGTERM, and SIGKILL after `timeout_s`. Returns the processes that have outlasted both."""
    running = list(processes)
    for number in (signal.SIGTERM, signal.SIGKILL):
        send(running, number)
        send(running, signal.SIGCONT)  # A paused process, as after Ctrl-Z, would not react.
        deadline = time.monotonic() + timeout_s
        while running and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
            running = [process for process in running if not _has_exited(process)]
    return running


def send(processes: Iterable[Process], number: signal.Signals) -> None:
    for process in processes:
        with suppress(ProcessLookupError):
            os.kill(process.pid, number)


def _holders(path: Path, subcommand: str) -> list[Process]:
    """Returns each `raftkv SUBCOMMAND` that has `path` open. A pager or a backup program doesn't count."""
    if _HAS_PROC:
        pids = [name for name in os.listdir("/proc") if name.isdecimal()]
    else:
        pids = _output_of(shutil.which("lsof") or "/usr/sbin/lsof", "-t", str(path.absolute())).split()
    processes = [Process(pid, _command_of(pid)) for pid in map(int, pids)]
    ours = [each for each in processes if re.search(rf"\braftkv( -.*)? {subcommand}( |$)", each.command)]
    return [each for each in ours if not _HAS_PROC or _has_open(each.pid, path)]


def _has_open(pid: int, path: Path) -> bool:
    with suppress(OSError):  # It has exited, or belongs to another user.
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):  # It was closed meanwhile.
                # A copy that is made of hard links has the same files, but in another directory.
                if descriptor.samefile(path) and descriptor.resolve().parent.samefile(path.resolve().parent):
                    return True
    return False


def _has_exited(process: Process) -> bool:
    command = _command_of(process.pid)
    if _HAS_PROC and not command:  # It is exiting, but has its ports and locks until its last thread is done.
        with suppress(OSError):
            status = Path(f"/proc/{process.pid}/status").read_text()
            return "\nState:\tZ" in status and "\nThreads:\t1\n" in status
    return command != process.command


def _command_of(pid: int) -> str:
    """Returns the command line. A process loses it when it exits, even if its parent never reaps it."""
    if not _HAS_PROC:
        return _output_of("/bin/ps", "-ww", "-o", "command=", "-p", str(pid))
    try:
        return os.fsdecode(Path(f"/proc/{pid}/cmdline").read_bytes()).replace("\0", " ").strip()
    except OSError:
        return ""


def _output_of(*command: str) -> str:
    return os.fsdecode(subprocess.run(command, capture_output=True, check=False).stdout).strip()
