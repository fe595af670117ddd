"""Runs the user's command while this process holds a claim on a lock, a leadership or a job.

The command must not outlive the claim, so this process polls the claim and stops the command if it is lost.
In turn, the claim must outlive the command, so a signal to this process is forwarded instead of ending it.

    how the command ends                 which of its remaining processes are stopped
    a lost claim or a signal ends it     all
    it fails                             all except daemons, which have their own session
    it succeeds                          none, or all except daemons with `stop_children`

The last row exists because deployment scripts start servers in the background on purpose.

1. Stopping is SIGTERM, and SIGKILL after KILL_AFTER_S. The lease outlasts the claim by more than that, so
   nothing is left when it expires. Sending SIGTERM earlier instead would shorten the outage that a holder
   survives.
2. After the command has exited, its processes get time to finish before they are stopped, as long as the
   claim is held. They may still be writing its output.
3. A *logger* is a process that reads the command's output, as in `exec > >(tee log)`. It gets no signal but
   SIGKILL, because it exits after its input ends, and the command would die of SIGPIPE without it.

If this process gets SIGKILL or SIGSTOP, nothing stops the command. Only fencing guards against that.
"""

from __future__ import annotations

import math
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from cluster.commands.coordination.process_tree import Process, ProcessTree, may_hide_processes, pipe_of
from cluster.commands.coordination.user_command import (
    exit_code_for_signal,
    handling_signals,
    is_in_foreground,
    original_umask,
)
from raftkv.client import BadRequest, Job, Lock, SyncClient
from raftkv.client.coordination import KEEPALIVES_PER_TTL, extend_leases
from raftkv.client.wrappers import asynchronous_of

POLL_INTERVAL_S = 0.1  # A lost claim or a signal is noticed within this time.
KILL_AFTER_S = 5.0  # This is the grace period between SIGTERM and SIGKILL.
KILL_TAKES_S = 1.0  # This allows for noticing a loss, and for SIGKILL to take effect.
FINISH_S = 5.0  # how long processes may outlast the command before they are stopped
FINISH_AFTER_SIGNAL_S = 1.0  # This is shorter, because the sender of the signal is waiting.
KEY_DELETED = "its key was deleted, or its lease was revoked"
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
    """Runs a command, once for each claim. `signals` lists the signals that arrived during the latest run,
    and `was_interrupted` says whether one of them ended it. Create it before the client makes a claim.

    For `raftkv lock` and `elect`, the command is the long-running service, so it decides what a signal means
    and how long its shutdown takes. For `raftkv queue work` (`is_worker`), this process is the service, and
    the command only handles one job. The command then stays in our process group, and is stopped if it still
    runs KILL_AFTER_S after any signal.
    """

    def __init__(
        self,
        command: tuple[str, ...],
        client: SyncClient,
        *,
        ttl_s: float,
        stop_children: bool,
        is_worker: bool = False,
    ) -> None:
        self.command = command
        self.signals: list[int] = []
        self.was_interrupted = False
        self._client = client
        self._ttl_s = ttl_s
        self._is_worker = is_worker
        self._stop_children = stop_children
        self._tree = ProcessTree()
        if command:
            extend_leases(asynchronous_of(client), KILL_AFTER_S + KILL_TAKES_S)
        if signal.getsignal(signal.SIGCHLD) == signal.SIG_IGN:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # Otherwise every exit code would read as 0.

    def run(self, claim: Lock | Job, variables: Mapping[str, str], stdin: bytes | None = None) -> int | None:
        """Returns the `returncode` of the command, or None if it had to be stopped."""
        self.signals, self.was_interrupted = [], False
        with (
            self._tree,
            self.watching(claim) as is_held,
            handling_signals(lambda number, _: self.signals.append(number), *FORWARDED_SIGNALS),
        ):
            if not is_held():
                return None
            child = _Child(self.command, variables, stdin, self._tree, shares_group=self._is_worker)
            code = None
            try:
                code = self._wait(child, is_held)
            finally:
                self.was_interrupted = any(self._has_ended_run(number, code) for number in self.signals)
                self._clean_up(child, code, is_held)
            return code

    @contextmanager
    def watching(self, claim: Lock | Job) -> Iterator[Callable[[], bool]]:
        """Yields a function that says whether the claim is held. `claim.held` follows only the lease, which
        can still be renewed after the claim's key has been deleted."""
        is_over = threading.Event()

        def check_holder() -> None:
            while not is_over.wait(self._ttl_s / KEEPALIVES_PER_TTL):
                # Without a response, the lease decides. The client may also be closed during the call.
                with suppress(Exception):
                    try:
                        lock = self._client.lock_holder(claim.name)
                    except BadRequest as error:
                        if error.problem.code == "forbidden":
                            return  # A lock needs only write access, and each denial counts toward an alert.
                        raise
                    # An older key under the prefix is listed first once it gets a TTL, but admits no waiter.
                    if all(each["token"] != claim.token for each in (lock, *lock["waiting"])):
                        is_over.set()

        threading.Thread(target=check_holder, daemon=True).start()
        try:
            yield lambda: claim.held and not is_over.is_set()
        finally:
            is_over.set()

    def _wait(self, child: _Child, is_held: Callable[[], bool]) -> int | None:
        forwarded, stop_at = 0, math.inf
        while (code := child.wait(POLL_INTERVAL_S)) is None and is_held():
            for number in self.signals[forwarded:]:
                child.forward(number, may_reload=not self._is_worker and number not in STOP_SIGNALS)
                forwarded += 1
                if self._is_worker:
                    stop_at = min(stop_at, time.monotonic() + KILL_AFTER_S)
            if time.monotonic() >= stop_at:
                break
        return code

    def _has_ended_run(self, number: int, code: int | None) -> bool:
        """A reload signal that the command has survived says nothing about its exit, perhaps days later."""
        return self._is_worker or number in STOP_SIGNALS or code in (-number, exit_code_for_signal(number))

    def _clean_up(self, child: _Child, code: int | None, is_held: Callable[[], bool]) -> None:
        if code is None or not is_held():
            child.stop(include_daemons=True)
        elif self.was_interrupted:
            child.let_finish(FINISH_AFTER_SIGNAL_S, is_held, include_daemons=True)
            child.stop(include_daemons=True)
        elif code != 0 or self._stop_children:
            remaining = child.let_finish(
                FINISH_S, lambda: is_held() and STOP_SIGNALS.isdisjoint(self.signals), include_daemons=False
            )
            child.stop(include_daemons=False)
            if remaining and not self._stop_children:
                _warn(f"stopped the processes that the failed command left running ({_pids(remaining)})")
        elif left := child.without_readers(child.let_finish(POLL_INTERVAL_S, is_held, include_daemons=False)):
            _warn(f"the command left processes running ({_pids(left)}). To stop them, pass --stop-children")


def _pids(processes: list[Process]) -> str:
    return "PID " + ", ".join(str(process.pid) for process in processes)


def _warn(message: str) -> None:
    with suppress(OSError):  # A closed stderr must not change the command's result.
        click.echo(f"raftkv: {message}", err=True)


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
        self._had_terminal = is_in_foreground()
        shares_group |= self._had_terminal  # Only the foreground process group can read the terminal.
        try:
            self._process = subprocess.Popen(
                command,
                stdin=None if stdin is None else subprocess.PIPE,
                env={**os.environ, **variables},
                close_fds=False,  # This passes on `<(…)` and `3>file`. Our own files are not inheritable.
                umask=original_umask(),
                process_group=None if shares_group else 0,
            )
        except OSError as error:
            raise CommandNotStarted(f"{command[0]}: {error.strerror}") from None
        tree.add_command(self._process.pid, variables)
        self._tree = tree
        self._own_group = None if shares_group else self._process.pid
        self._terminated_group: int | None = None  # `forward` has sent it SIGTERM.
        self._terminated: set[int] = set()  # all targets of SIGTERM so far, as arguments of `kill`
        self._input = pipe_of(os.getpid(), self._process.stdin.fileno() if self._process.stdin else 0)
        self._outputs: set[tuple[int, int]] = set()  # the pipes that loggers read
        # A command that does not read its input must not keep this process from polling the claim.
        self._waiter = threading.Thread(target=self._process.communicate, args=(stdin,), daemon=True)
        self._waiter.start()

    def wait(self, timeout_s: float) -> int | None:
        self._waiter.join(timeout_s)
        code = self._process.poll()
        self._tree.reap_orphans(self._process.pid if code is None else None)
        if self._own_group is not None and not _group_exists(self._own_group):
            self._own_group = None  # Its ID may be reused.
        return code

    def let_finish(
        self, timeout_s: float, may_wait: Callable[[], bool], *, include_daemons: bool
    ) -> list[Process]:
        """Waits for the processes to exit, and returns those that have not."""
        deadline = time.monotonic() + timeout_s
        while (remaining := self._processes(include_daemons)) and may_wait() and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_S)
        return remaining

    def without_readers(self, processes: list[Process]) -> list[Process]:
        """Omits the processes that read a pipe that the command has created. They end with its writer."""
        readers = _with_descendants(processes, lambda pid: pipe_of(pid, 0) not in (None, self._input))
        return [process for process in processes if process.pid not in readers]

    def forward(self, number: int, *, may_reload: bool) -> None:
        """Signals the command's process group. A command that creates other groups, as a database server
        does, gets the chance to shut them down in its own order."""
        processes = self._processes(include_daemons=True)
        group = next((process.group for process in processes if process.pid == self._process.pid), None)
        if group == os.getpgrp() and is_in_foreground():
            if number in KEYBOARD_SIGNALS:
                return  # The terminal has sent it to the whole group.
            if may_reload:  # It would kill the current step of a script that handles it.
                processes = [process for process in processes if process.pid == self._process.pid]
        self._send(number, [process for process in processes if process.group == group])
        if number == signal.SIGTERM:
            self._terminated_group = group

    def stop(self, *, include_daemons: bool) -> None:
        """Sends SIGTERM and later SIGKILL, and returns once no process is left. A group that already got
        SIGTERM from `forward` doesn't get another, because many programs skip their cleanup on a second
        one."""
        kill_at = time.monotonic() + KILL_AFTER_S
        remaining = self._processes(include_daemons)
        self._send(signal.SIGTERM, [each for each in remaining if each.group != self._terminated_group])
        while remaining:
            # A hidden process is found only after its parent has exited.
            missed = [each for each in remaining if self._terminated.isdisjoint((each.pid, -each.group))]
            self._send(signal.SIGTERM, [each for each in missed if each.started is None])
            if time.monotonic() >= kill_at:
                self._send(signal.SIGKILL, remaining)
            time.sleep(POLL_INTERVAL_S)
            remaining = self._processes(include_daemons)
        if self._had_terminal:
            _reclaim_terminal()

    def _processes(self, include_daemons: bool) -> list[Process]:
        self.wait(0)
        running = self._tree.running(self._own_group)
        return [process for process in running if include_daemons or process.session == os.getsid(0)]

    def _send(self, number: int, processes: list[Process]) -> None:
        """Signals whole groups, which includes processes that are hidden or were forked a moment ago. The
        exceptions are a logger's group, and our own, which may contain the script that started us."""
        if not processes:
            return
        loggers = set() if number == signal.SIGKILL else self._loggers(processes)
        shared = {os.getpgrp()}
        if loggers and not may_hide_processes():
            shared |= {each.group for each in processes if each.pid in loggers}
        targets = {
            each.pid if each.group in shared else -each.group: None
            for each in processes
            if each.pid not in loggers
        }
        if number == signal.SIGTERM:
            self._terminated.update(targets)
        for target in targets:
            with suppress(OSError):  # It has exited, or belongs to another user and can only be waited for.
                os.kill(target, number)
                if number in STOP_SIGNALS or number == signal.SIGHUP:
                    os.kill(target, signal.SIGCONT)  # A stopped process would not handle it.

    def _loggers(self, processes: list[Process]) -> set[int]:
        """Finds the readers of the command's stdout, and of any stderr. Other pipes carry data, as in
        `pg_dump | upload`, and their reader must not mistake the death of the writer for the end."""
        command = self._process.pid
        outputs = [(each.pid, fd) for each in processes for fd in ((1, 2) if each.pid == command else (2,))]
        self._outputs |= {pipe for pid, fd in outputs if (pipe := pipe_of(pid, fd))}
        return _with_descendants(processes, lambda pid: pid != command and pipe_of(pid, 0) in self._outputs)


def _with_descendants(processes: list[Process], is_chosen: Callable[[int], bool]) -> set[int]:
    """Returns the chosen PIDs, and those of their descendants."""
    pids = [process.pid for process in processes if is_chosen(process.pid)]
    for pid in pids:
        pids += [each.pid for each in processes if each.parent == pid and each.pid not in pids]
    return set(pids)


def _group_exists(group: int) -> bool:
    try:
        os.killpg(group, 0)  # Signal 0 only checks the target.
    except OSError as error:
        return isinstance(error, PermissionError)
    return True


def _reclaim_terminal() -> None:
    """Moves our process group back to the terminal's foreground. An interactive shell that is killed leaves
    its own, empty process group in the foreground."""
    with suppress(OSError), Path("/dev/tty").open() as terminal:
        if not _group_exists(os.tcgetpgrp(terminal.fileno())):
            before = signal.signal(signal.SIGTTOU, signal.SIG_IGN)
            try:
                os.tcsetpgrp(terminal.fileno(), os.getpgrp())
            finally:
                signal.signal(signal.SIGTTOU, before)
