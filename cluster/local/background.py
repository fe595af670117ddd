"""Moves `raftkv up --detach` into the background.

The command runs itself again in a new session, where a closing terminal doesn't reach it. (A plain fork is
unsafe on macOS.) That child shares the caller's stdout and stderr while the cluster starts, so a failure has
the same message and exit code as in the foreground. Once the cluster is ready, the child switches to its log,
so that a shell pipeline or `$(…)` that reads its output can finish. It then writes one byte to a pipe on
which its parent waits.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_PIPE_VARIABLE = "_RAFTKV_READY_FD"


class Caller:
    """The command that waits in the foreground, as its child sees it."""

    def __init__(self, pipe: int) -> None:
        self._pipe = pipe

    def release(self, log_path: Path) -> None:
        """Lets the command exit with 0. From now on, this process prints to `log_path`."""
        redirect_output(log_path)
        with suppress(BrokenPipeError):  # The parent was killed.
            os.write(self._pipe, b"\n")
        os.close(self._pipe)


def continue_in_background() -> Caller:
    """Returns only in the child."""
    if _PIPE_VARIABLE not in os.environ:
        _run_child()
    return Caller(int(os.environ.pop(_PIPE_VARIABLE)))


def redirect_output(path: Path) -> None:
    with path.open("ab") as file:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(file.fileno(), stream.fileno())


def _run_child() -> NoReturn:
    reader, writer = os.pipe()
    child = subprocess.Popen(
        [sys.executable, "-P", "-m", "raftkv", *sys.argv[1:]],
        stdin=subprocess.DEVNULL,
        env={**os.environ, _PIPE_VARIABLE: str(writer)},
        pass_fds=[writer],
        start_new_session=True,
    )
    for number in STOP_SIGNALS:
        if signal.getsignal(number) != signal.SIG_IGN:  # nohup, for example, ignores SIGHUP.
            signal.signal(number, lambda received, _: child.send_signal(received))
    os.close(writer)
    code = 0 if os.read(reader, 1) else child.wait()
    sys.exit(code if code >= 0 else 128 - code)  # A shell reports a signal in this way.
