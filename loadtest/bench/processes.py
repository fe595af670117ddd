"""Starts and stops a benchmark's child processes, and reads their CPU time and memory.

On Linux, a child is killed when the thread that started it exits for any reason, so no run leaves servers
behind. CPU time and memory are read in Linux's ways, so ask `CAN_MEASURE` first where macOS matters.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import cast

POLL_SECONDS = 0.05
END_TIMEOUT_SECONDS = 10.0
PR_SET_PDEATHSIG = 1
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
libc = ctypes.CDLL(None, use_errno=True)
CAN_MEASURE = hasattr(libc, "prctl")  # which only Linux has


class StartFailed(Exception):
    """A process exited or timed out during startup."""


class Children:
    """The processes of one system. Each has a log in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes.values()]

    def start(self, name: str, command: Sequence[str], env: Mapping[str, str] | None = None) -> None:
        with self.log_path(name).open("ab") as log:
            self._processes[name] = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=self.directory,
                env={**os.environ, **(env or {})},
                start_new_session=True,
                preexec_fn=die_with_parent(os.getpid()),
            )

    def restart(self, name: str) -> None:
        """Kills a child that has no environment of its own, and starts it again."""
        process = self._processes[name]
        process.kill()
        process.wait()
        self.start(name, cast(Sequence[str], process.args))

    def log_path(self, name: str) -> Path:
        return self.directory / f"{name}.log"

    def wait_until(self, ready: Callable[[], bool], what: str, timeout_s: float = 30) -> None:
        """Raises StartFailed, with the tail of the logs, if a child exits or `ready` stays false."""
        deadline = time.monotonic() + timeout_s
        while not ready():
            dead = [name for name, process in self._processes.items() if process.poll() is not None]
            if dead or time.monotonic() > deadline:
                reason = f"{', '.join(dead)} exited" if dead else f"not {what} after {timeout_s:g} s"
                raise StartFailed(f"{reason}\n{self._log_tails(dead or list(self._processes))}")
            time.sleep(POLL_SECONDS)

    def end(self) -> None:
        """Sends SIGTERM to all children, then SIGKILL to those that do not exit in time."""
        for process in self._processes.values():
            if process.poll() is None:
                process.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + END_TIMEOUT_SECONDS
        for process in self._processes.values():
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self._processes.clear()

    def _log_tails(self, names: Iterable[str]) -> str:
        tails = []
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                lines = self.log_path(name).read_text(errors="replace").splitlines()[-10:]
                tails.append(f"--- {name}.log\n" + "\n".join(lines))
        return "\n".join(tails)


def die_with_parent(parent: int) -> Callable[[], None]:
    """Returns a `preexec_fn` that has the kernel kill the child when its parent thread exits."""

    def prepare() -> None:
        if hasattr(libc, "prctl"):
            libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if os.getppid() != parent:  # the parent died before the prctl
            os._exit(1)

    return prepare


def with_children(pids: Sequence[int]) -> list[int]:
    """Adds the processes that these have started, such as a node's restore drill."""
    found = list(pids)
    for pid in pids:
        with contextlib.suppress(OSError):
            found += map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
    return found


def cpu_seconds(pids: Iterable[int]) -> float:
    """Returns the total user and system time of those processes that still exist. It reads their clocks,
    because /proc counts only in steps of 10 ms."""
    total, clock = 0.0, ctypes.c_int()
    for pid in pids:
        with contextlib.suppress(OSError):
            if libc.clock_getcpuclockid(pid, ctypes.byref(clock)) == 0:
                total += time.clock_gettime(clock.value)
    return total


def memory_bytes(pids: Iterable[int]) -> list[int]:
    """Returns each process's resident memory."""
    pages = (int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids)
    return [count * os.sysconf("SC_PAGE_SIZE") for count in pages]


def machine_busy_seconds() -> float:
    """Returns the busy time of all cores since boot."""
    user, nice, system, _idle, _iowait, irq, softirq, steal = (
        int(word) for word in Path("/proc/stat").read_text().splitlines()[0].split()[1:9]
    )
    return (user + nice + system + irq + softirq + steal) / TICKS_PER_SECOND


def listens(port: int) -> bool:
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1):
        return True
    return False
