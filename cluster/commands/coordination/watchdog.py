"""Stops the user's command if raftkv is killed, as by SIGKILL or the OOM killer. This works only on Linux.

PR_SET_PDEATHSIG is not enough: it would kill a script, but not the step that the script is running. So a
second process, the *watchdog*, reads a pipe from raftkv, and acts if that ends during a run. It waits as a
shell, which costs almost nothing, and whose command line `pkill -f raftkv` does not match.

By then, the orphans that raftkv had adopted have a new parent. The watchdog therefore looks for these
processes, and for their descendants:

- those that raftkv has named last;
- in raftkv's session, the members of the command's own process group, and any process that has inherited the
  *marker*, a variable with a random name. A daemon that has left both its parent and the session is spared.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Self

from cluster.commands.coordination.process_tree import (
    Process,
    environment_of,
    has_proc,
    holding_outputs,
    read_proc,
)

POLL_INTERVAL_S = 0.1

# Each line replaces the one before it, and an empty one says that no command is running.
_SCRIPT = """trap '' HUP INT TERM
while read -r line; do last=$line; done
[ -z "$last" ] || exec "$WATCHDOG_PYTHON" -SPc "$WATCHDOG_CODE" $last"""
# The installation comes last on the path, because an old package there may shadow a standard module.
_ROOT = str(Path(__file__).parents[3])
_CODE = f"import sys; sys.path.append({_ROOT!a}); from {__name__} import main; main()"


class Watchdog:
    """raftkv's side of the pipe. `pid` is None if this system can't have a watchdog."""

    def __init__(self, kill_after_s: float) -> None:
        marker = f"_RAFTKV_SUPERVISOR_{os.urandom(8).hex()}"
        self.variables = {marker: "1"}  # for the command's environment
        self.pid: int | None = None
        self._settings = f"{marker} {kill_after_s} {os.getsid(0)}"
        self._process: subprocess.Popen[bytes] | None = None
        self._line = ""

    def __enter__(self) -> Self:
        if sys.platform == "linux" and has_proc() and os.path.exists("/bin/sh"):
            python = {"WATCHDOG_PYTHON": sys.executable, "WATCHDOG_CODE": _CODE}
            self._process = subprocess.Popen(
                ["/bin/sh", "-c", _SCRIPT],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
                env={**os.environ, **python, "PYTHONPATH": ""},
                start_new_session=True,  # It must survive a signal to our process group.
            )
            self.pid = self._process.pid
        return self

    def __exit__(self, *_: object) -> None:
        if self._process is not None:
            self._process.communicate()

    def guard(self, pids: Iterable[int] = (), own_group: int | None = None) -> None:
        """Says that a command is running, and names its processes. Keep them current: PIDs are reused."""
        self._send(" ".join(map(str, (self._settings, own_group or -1, *pids))))

    def release(self) -> None:
        self._send("")

    def _send(self, line: str) -> None:
        if line != self._line and self._process is not None and self._process.stdin is not None:
            self._line = line
            with suppress(BrokenPipeError):  # Somebody has killed the watchdog.
                self._process.stdin.write(f"{line}\n".encode())


def main() -> None:
    """Stops the processes as after a lost claim. The arguments are the last line of `Watchdog.guard`."""
    marker, kill_after_s, *numbers = sys.argv[1:]
    session, own_group, *pids = map(int, numbers)

    def is_marked(process: Process) -> bool:
        in_group = process.group == own_group
        return process.session == session and (in_group or marker in environment_of(process.pid))

    def remaining(known: Iterable[Process]) -> list[Process]:
        table, identities = list(read_proc()), {process.identity for process in known}
        found = [each for each in table if each.identity in identities or is_marked(each)]
        for parent in found:
            found += [child for child in table if child.parent == parent.pid and child not in found]
        return found

    kill_at = time.monotonic() + float(kill_after_s)
    left = remaining(process for process in read_proc() if process.pid in pids)
    _send(signal.SIGTERM, left)
    while (left := remaining(left)) and (time.monotonic() < kill_at or _send(signal.SIGKILL, left)):
        time.sleep(POLL_INTERVAL_S)


def _send(number: int, processes: list[Process]) -> bool:
    """Returns whether any of the processes could be signaled."""
    is_sent = False
    with holding_outputs(processes):
        # Parents are first, or a script could see its step end and begin the next one.
        for process in sorted(processes, key=lambda each: int(each.started or 0)):
            with suppress(OSError):  # It has exited, or belongs to another user.
                os.kill(process.pid, number)
                is_sent = True
                os.kill(process.pid, signal.SIGCONT)  # A stopped process would not handle SIGTERM.
    return is_sent
