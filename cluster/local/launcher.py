"""Starts child processes that Ctrl-C does not reach, and that the kernel kills if their parent dies."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

_PR_SET_PDEATHSIG = 1  # from <linux/prctl.h>
_libc = ctypes.CDLL(None, use_errno=True)


class Launcher:
    """Starts children with one environment. Any thread may use it."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._environment = environment
        # A parent-death signal fires when the *thread* that forked ends, so one thread forks them all
        # and lives as long as this object.
        self._forker = ThreadPoolExecutor(max_workers=1, thread_name_prefix="raftkv-forker")

    def start(self, command: Sequence[str], log_path: Path) -> subprocess.Popen[bytes]:
        """The child appends its stdout and stderr to `log_path`."""
        return self._forker.submit(self._fork, command, log_path).result()

    def close(self) -> None:
        """Ends the forking thread. On Linux, that kills any child that still runs."""
        self._forker.shutdown()

    def _fork(self, command: Sequence[str], log_path: Path) -> subprocess.Popen[bytes]:
        with log_path.open("ab") as log:
            return subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=self._environment,
                start_new_session=True,
                preexec_fn=_die_with_parent(os.getpid()),
            )


def _die_with_parent(parent: int) -> Callable[[], None] | None:
    """Returns a hook that runs in the child between fork and exec. It uses SIGKILL, because a paused node
    would never act on SIGTERM, and a node must tolerate SIGKILL anyway. Returns None without prctl, as on
    macOS, where the nodes outlive a killed parent."""
    if not hasattr(_libc, "prctl"):
        return None

    def prepare() -> None:
        _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if os.getppid() != parent:  # the parent died before the line above
            os._exit(1)

    return prepare
