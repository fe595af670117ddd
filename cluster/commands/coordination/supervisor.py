"""Runs the user's command under a claim, which is a lock, a leadership or a job.

The command must not outlive the claim, so this process polls the claim and stops the command if it is lost.
In turn, the claim must outlive the command, so a signal to this process is forwarded instead of ending it.

    how the command ends                 which of its remaining processes are stopped
    a lost claim or a signal ends it     all
    it fails                             all except daemons, which have their own session
    it succeeds                          none, or all except daemons with `stop_children`

The last row exists because deployment scripts start servers in the background on purpose.

If this process gets SIGKILL or SIGSTOP, nothing stops the command. Only fencing guards against that.
"""

from __future__ import annotations

import math
import os
import signal
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

import click

from cluster.commands.coordination.process_tree import Process, ProcessTree
from cluster.commands.coordination.user_command import handling_signals, original_umask

POLL_INTERVAL_S = 0.1  # A lost claim or a signal is noticed within this time.
KILL_AFTER_S = 5.0  # This is the grace period between SIGTERM and SIGKILL.
KEYBOARD_SIGNALS = (signal.SIGINT, signal.SIGQUIT)
# Other signals, such as SIGHUP, may only ask the command to reload.
STOP_SIGNALS = frozenset({signal.SIGTERM, *KEYBOARD_SIGNALS})
# Each of these would otherwise end this process and leave the command running.
FORWARDED_SIGNALS = (
    *KEYBOARD_SIGNALS,
    *(signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGABRT),
    *(signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF, signal.SIGXCPU),
)


class CommandNotStarted(click.UsageError):
    """The command could not be executed."""


class Supervisor:
    """Runs a command, once for each claim. `signals` lists the signals that arrived during the latest run.

    For `raftkv lock` and `elect`, the command is the long-running service, so it decides what a signal means
    and how long its shutdown takes. For `raftkv queue work` (`is_worker`), this process is the service, and
    the command only handles one job. The command then stays in our process group, and is stopped if it still
    runs KILL_AFTER_S after any signal.
    """

    def __init__(self, command: tuple[str, ...], *, stop_children: bool, is_worker: bool = False) -> None:
        self._is_worker = is_worker
        self._command = command
        self._stop_children = stop_children
        self.signals: list[int] = []

    def run(
        self, is_held: Callable[[], bool], variables: Mapping[str, str], stdin: bytes | None = None
    ) -> int | None:
        """Returns the `returncode` of the command, or None if it had to be stopped."""
        self.signals = []
        pending: deque[int] = deque()

        def on_signal(number: int, _: object) -> None:
            self.signals.append(number)
            pending.append(number)

        with ProcessTree() as tree, handling_signals(on_signal, *FORWARDED_SIGNALS):
            if not is_held():
                return None
            child = _Child(self._command, variables, stdin, tree, shares_group=self._is_worker)
            code, stop_at = None, math.inf
            try:
                while (code := child.wait(POLL_INTERVAL_S)) is None and is_held():
                    while pending:
                        child.forward(pending.popleft())
                        if self._is_worker:
                            stop_at = min(stop_at, time.monotonic() + KILL_AFTER_S)
                    if time.monotonic() >= stop_at:
                        break
            finally:
                may_reload = code == 0 and not self._is_worker  # A worker requeues its job after any signal.
                is_interrupted = any(not may_reload or number in STOP_SIGNALS for number in self.signals)
                if code is None or is_interrupted or not is_held():
                    child.stop(include_daemons=True)
                elif code != 0 or self._stop_children:
                    child.stop(include_daemons=False)
                elif remaining := child.processes(include_daemons=False):
                    pids = ", ".join(str(process.pid) for process in remaining)
                    warning = f"the command left processes running (PID {pids})"
                    click.echo(f"raftkv: {warning}. To stop them, pass --stop-children", err=True)
            return code


class _Child:
    """A running command and its descendants."""

    def __init__(
        self,
        command: tuple[str, ...],
        variables: Mapping[str, str],
        stdin: bytes | None,
        tree: ProcessTree,
        *,
        shares_group: bool,
    ) -> None:
        self._had_terminal = _is_in_foreground()
        shares_group |= self._had_terminal  # Only the foreground process group can read the terminal.
        try:
            self._process = subprocess.Popen(
                command,
                stdin=None if stdin is None else subprocess.PIPE,
                env={**os.environ, **variables},
                umask=original_umask(),
                process_group=None if shares_group else 0,
            )
        except OSError as error:
            raise CommandNotStarted(f"{command[0]}: {error.strerror}") from None
        self._tree = tree
        self._own_group = None if shares_group else self._process.pid
        self._terminated_group: int | None = None
        # A command that does not read its input must not keep this process from polling the claim.
        self._waiter = threading.Thread(target=partial(self._process.communicate, stdin), daemon=True)
        self._waiter.start()

    def wait(self, timeout_s: float) -> int | None:
        self._waiter.join(timeout_s)
        code = self._process.poll()
        self._tree.reap_orphans(self._process.pid)
        return code

    def processes(self, *, include_daemons: bool) -> list[Process]:
        running = self._tree.running(self._own_group)
        return [process for process in running if include_daemons or process.session == os.getsid(0)]

    def forward(self, number: int) -> None:
        """Signals the command's process group. A command that creates other groups, as a database server
        does, gets the chance to shut them down in its own order."""
        processes = self.processes(include_daemons=True)
        group = next((process.group for process in processes if process.pid == self._process.pid), None)
        if number in KEYBOARD_SIGNALS and group == os.getpgrp() and _is_in_foreground():
            return  # The terminal has sent it to the whole group.
        self._send(number, [process for process in processes if process.group == group])
        if number == signal.SIGTERM:
            self._terminated_group = group

    def stop(self, *, include_daemons: bool) -> None:
        """Sends SIGTERM and later SIGKILL, and returns once no process is left. A group that already got
        SIGTERM from `forward` doesn't get another, because many programs skip their cleanup on a second
        one."""
        remaining = self.processes(include_daemons=include_daemons)
        self._send(signal.SIGTERM, [each for each in remaining if each.group != self._terminated_group])
        kill_at = time.monotonic() + KILL_AFTER_S
        while remaining:
            if time.monotonic() >= kill_at:
                self._send(signal.SIGKILL, remaining)
            time.sleep(POLL_INTERVAL_S)
            self.wait(0)
            remaining = self.processes(include_daemons=include_daemons)
        if self._had_terminal:
            _reclaim_terminal()

    def _send(self, number: int, processes: Iterable[Process]) -> None:
        """Signals whole groups, which includes processes that were forked a moment ago. The exception is our
        own group, which may also contain the script or the pipeline that started this process."""
        targets = [each.pid if each.group == os.getpgrp() else -each.group for each in processes]
        for target in dict.fromkeys(targets):
            with suppress(OSError):  # It has exited, or belongs to another user and can only be waited for.
                os.kill(target, number)
                if number in STOP_SIGNALS or number == signal.SIGHUP:
                    os.kill(target, signal.SIGCONT)  # A stopped process would not handle it.


def _reclaim_terminal() -> None:
    """Moves our process group back to the terminal's foreground. An interactive shell that is killed leaves
    its own, empty process group in the foreground."""
    with suppress(OSError), Path("/dev/tty").open() as terminal:
        try:
            os.killpg(os.tcgetpgrp(terminal.fileno()), 0)  # Signal 0 only checks that the group exists.
        except ProcessLookupError:
            before = signal.signal(signal.SIGTTOU, signal.SIG_IGN)
            try:
                os.tcsetpgrp(terminal.fileno(), os.getpgrp())
            finally:
                signal.signal(signal.SIGTTOU, before)


def _is_in_foreground() -> bool:
    try:
        with Path("/dev/tty").open() as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False
