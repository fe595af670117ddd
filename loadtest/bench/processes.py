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
from typing import TypeVar

POLL_SECONDS = 0.02
PR_SET_PDEATHSIG = 1
libc = ctypes.CDLL(None, use_errno=True)
CAN_MEASURE = hasattr(libc, "prctl")  # which only Linux has

T = TypeVar("T")


class Failed(Exception):
    """A process has exited or timed out, or a request has failed."""


class Children:
    """The processes of one system. Each has a log in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._commands: dict[str, tuple[Sequence[str], Mapping[str, str]]] = {}

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes.values()]

    def start(self, name: str, command: Sequence[str], env: Mapping[str, str]) -> None:
        self._commands[name] = command, env
        with self.log_path(name).open("ab") as log:
            self._processes[name] = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=self.directory,
                env={**os.environ, **env},
                start_new_session=True,
                preexec_fn=die_with_parent(os.getpid()),
            )

    def restart(self, name: str) -> None:
        process = self._processes[name]
        process.kill()
        process.wait()
        self.start(name, *self._commands[name])

    def log_path(self, name: str) -> Path:
        return self.directory / f"{name}.log"

    def wait_for(self, find: Callable[[], T | None], what: str, timeout_s: float = 60) -> T:
        """Raises Failed, with the tail of the logs, if a child exits or `find` keeps returning None."""
        deadline = time.monotonic() + timeout_s
        while (found := find()) is None:
            dead = [name for name, process in self._processes.items() if process.poll() is not None]
            if dead or time.monotonic() > deadline:
                reason = f"{', '.join(dead)} exited" if dead else f"waited {timeout_s:g} s for {what}"
                raise Failed(f"{reason}\n{self._log_tails(dead or list(self._processes))}")
            time.sleep(POLL_SECONDS)
        return found

    def kill(self) -> None:
        for process in self._processes.values():
            process.kill()
        for process in self._processes.values():
            process.wait()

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


def peak_memory_bytes(pid: int) -> int:
    """Returns the most resident memory that the process has ever had."""
    _, found, rest = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")
    if not found:
        raise Failed(f"process {pid} has exited")
    return int(rest.split()[0]) << 10


def take_peak_bytes(pid: int) -> int:
    """Returns the process's peak of resident memory, and resets it."""
    peak_bytes = peak_memory_bytes(pid)
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return peak_bytes


def listens(port: int) -> bool:
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1):
        return True
    return False
