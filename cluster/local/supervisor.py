"""Keeps the nodes of `raftkv up` running until the user stops them.

A node that was killed by a signal, or exited with 0, is restarted up to RESTARTS_MAX times in a row. One that
exits with an error would only fail again, so it stays down. SIGCONT gives such nodes another try. A second
`raftkv up --detach` sends it.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from types import FrameType
from typing import Any

import click

from cluster.local.background import STOP_SIGNALS, Caller, redirect_output
from cluster.local.data_directory import command_for
from cluster.local.nodes import NO_RESPONSE, READY_TIMEOUT_SECONDS, LocalCluster, leader_among
from cluster.local.notices import BackupNotices
from raftkv.system.phrases import counted

POLL_SECONDS = 0.5
START_POLL_SECONDS = 0.1  # Polling is faster while the caller of --detach waits.
# Each consecutive crash uses the next delay, and the last one repeats.
RESTART_DELAYS_SECONDS = (0.5, 1.0, 2.0, 5.0, 10.0)
RESTARTS_MAX = 10  # consecutive crashes; the count resets once a node stays up for STEADY_SECONDS
STEADY_SECONDS = 60.0
BACKUP_START_SECONDS = 15.0  # how long a shutdown waits for the first backup

SILENCE_SECONDS = 3.0  # the grace period before a starting node is reported as unresponsive
STUCK_SECONDS = 15.0  # What a node waits for is reported only after this long.
TOKEN_SECONDS = 3.0  # A cluster that has only etcd's users is ready before it registers its first token.
_SILENT = "it does not respond yet"


class _Phase(Enum):
    STARTED = auto()  # Its process runs, or has ended since the last poll.
    BACKING_OFF = auto()  # It has died, and is started again at `restart_at`.
    GIVEN_UP = auto()  # It has exited with an error, or died too often, and stays down.


@dataclass
class _NodeState:
    phase: _Phase = _Phase.STARTED
    started_at: float = 0.0  # When its latest process started, on the monotonic clock.
    crashes: int = 0  # This counts consecutive crashes.
    restart_at: float = 0.0


class NodeSupervisor:
    """Polls the nodes from the main thread. With `values_in_store` (tiered storage), it also waits for their
    backup store.

    `caller` is the foreground process of `raftkv up --detach`. While it waits, the start is all or nothing:
    unless every node becomes ready, all are stopped.
    """

    def __init__(
        self, cluster: LocalCluster, *, values_in_store: bool = False, caller: Caller | None = None
    ) -> None:
        self._cluster = cluster
        self._caller = caller
        self._announcer = Announcer(cluster, values_in_store=values_in_store, detached=caller is not None)
        self._stop = threading.Event()
        self._interrupts = 0  # The first Ctrl-C stops the nodes in order, and the second kills them.
        self._nodes = {name: _NodeState() for name in cluster.names}

    def run(self, on_ready: Callable[[], None] = lambda: None) -> int:
        """Runs until a signal arrives, or every node is permanently down. Returns the exit code.

        Calls `on_ready` when the cluster first becomes ready.
        """
        for number in STOP_SIGNALS:
            # nohup ignores SIGHUP on purpose. A script ignores SIGINT for every `&`, and may still send it.
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, self._on_signal)
        signal.signal(signal.SIGCONT, self._retry_failed_nodes)
        _print(f"Starting {counted(len(self._nodes), 'node')} in {self._cluster.data_dir} ...")
        for name in self._cluster.names:
            self._start(name)
        try:
            if self._caller is not None:
                self._wait_ready()
                on_ready()
                self._caller.release(self._cluster.data_dir / "up.log")
            while not self._stop.wait(POLL_SECONDS):
                self._supervise()
                was_ready = self._announcer.has_been_ready
                self._announcer.report_changes(self._cluster.statuses())
                if self._announcer.is_ready and not was_ready:
                    on_ready()
                if all(node.phase is _Phase.GIVEN_UP for node in self._nodes.values()):
                    report("all nodes have failed; see above")
                    return 1
            self._wait_for_first_backup()
            self._stop_in_order()
        finally:
            self._announcer.close()
        return 0

    def _wait_ready(self) -> None:
        """Raises ClickException with the cause, after it has stopped the nodes."""
        deadline = time.monotonic() + READY_TIMEOUT_SECONDS
        notices = BackupNotices(self._cluster.data_dir)
        while not self._announcer.is_ready:
            if self._stop.wait(START_POLL_SECONDS):
                cause = "It was interrupted."
            elif dead := [name for name in self._nodes if not self._cluster.alive(name)]:
                ending = cause_of(self._cluster.exit_code(dead[0]) or 0)
                cause = f"{dead[0]} failed ({ending}). {end_of_log(self._cluster, dead[0])}"
                if notices.find("code=config"):
                    cause += "\nOptions that `raftkv up` doesn't have itself go after `--`."
                elif notices.find("code=empty_disk", dead[0]):
                    cause += f"\n{self._how_to_replace(dead[0])}"
            elif obstacle := notices.find("bootstrap_blocked"):
                cause = f"It was {obstacle}."
            elif self._announcer.is_token_rejected:
                cause = self._why_token_is_rejected()
            elif time.monotonic() > deadline and _is_restoring(notices):
                deadline = time.monotonic() + READY_TIMEOUT_SECONDS
                notices = BackupNotices(self._cluster.data_dir)
                continue
            elif time.monotonic() > deadline:
                cause = f"It was not ready after {READY_TIMEOUT_SECONDS:g} s. To wait longer, omit --detach."
            else:
                self._announcer.report_changes(self._cluster.statuses())
                continue
            self._cluster.stop_all()
            raise click.ClickException(f"the cluster did not start, and no node is left running. {cause}")

    def _how_to_replace(self, name: str) -> str:
        return (
            f"To replace {name}, repeat this command without --detach, which keeps the other nodes running. "
            f"Then run in another shell:\n    export {' '.join(self._announcer.environment())}\n"
            f"    raftkv member replace {name}\n    {command_for('up', self._cluster.data_dir)} --detach"
        )

    def _why_token_is_rejected(self) -> str:
        if not self._cluster.auth:
            return f"It has tokens. {_auth_choices(self._cluster)}"
        return (
            "It rejects the administrator token, because it has other tokens already, as after a restore. "
            f"{_auth_choices(self._cluster)} If you have no token, start it with `--auth -- --auth off`, run "
            "`raftkv token create NAME --admin '' --yes --out FILE`, stop it, and use FILE."
        )

    def _retry_failed_nodes(self, number: int, frame: FrameType | None) -> None:
        for node in self._nodes.values():
            if node.phase is _Phase.GIVEN_UP:
                node.phase, node.crashes = _Phase.BACKING_OFF, 0

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if number == signal.SIGINT:  # only SIGINT counts: the `timeout` command sends other signals twice
            self._interrupts += 1
        self._stop.set()
        if self._interrupts > 1:  # don't wait here: the interrupted code may hold the child's lock
            for pid in filter(None, map(self._cluster.pid, self._cluster.names)):
                os.kill(pid, signal.SIGKILL)

    def _start(self, name: str) -> None:
        self._cluster.start(name)
        self._announcer.on_start(name)
        self._nodes[name].started_at = time.monotonic()
        self._nodes[name].phase = _Phase.STARTED

    def _supervise(self) -> None:
        now = time.monotonic()
        for name, node in self._nodes.items():
            if node.phase is _Phase.BACKING_OFF and now >= node.restart_at:
                self._start(name)
                report(f"{name} restarted, pid {self._cluster.pid(name)}")
            elif node.phase is _Phase.STARTED and not self._cluster.alive(name):
                self._handle_exit(name, node, now)

    def _handle_exit(self, name: str, node: _NodeState, now: float) -> None:
        """Reports how a node died, and decides whether and when to restart it."""
        code = self._cluster.exit_code(name)
        assert code is not None
        node.crashes = 1 if now - node.started_at > STEADY_SECONDS else node.crashes + 1
        self._announcer.on_exit()
        if code > 0:  # A signal gives a negative code.
            node.phase = _Phase.GIVEN_UP
            report(f"{name} FAILED (exit code {code}) and is not restarted. Its log ends:")
        elif node.crashes > RESTARTS_MAX:
            node.phase = _Phase.GIVEN_UP
            report(f"{name} DIED {node.crashes} times in a row ({cause_of(code)}): giving up. Its log ends:")
        else:
            delay = RESTART_DELAYS_SECONDS[min(node.crashes, len(RESTART_DELAYS_SECONDS)) - 1]
            node.phase, node.restart_at = _Phase.BACKING_OFF, now + delay
            # It was stopped from outside, so its log shows no cause.
            if code in (0, -signal.SIGKILL):
                report(f"{name} was {cause_of(code) if code else 'stopped'}, and restarts in {delay:g} s")
                return
            report(f"{name} DIED ({cause_of(code)}), restarting in {delay:g} s. Its log ends:")
        for line in self._cluster.last_log_lines(name, count=12, only_last_run=True):
            _print(f"    {line}")

    def _wait_for_first_backup(self) -> None:
        """A stopping leader can upload the end of the log on its own. However, it needs a quorum to record a
        new backup store and to upload a base snapshot, so the followers must run until then."""
        deadline = time.monotonic() + BACKUP_START_SECONDS
        while time.monotonic() < deadline and any(
            map(_is_backup_starting, self._cluster.statuses().values())
        ):
            time.sleep(START_POLL_SECONDS)

    def _stop_in_order(self) -> None:
        order = self._cluster.stopping_order()
        hint = " (Ctrl-C again kills them)" if self._interrupts else ""
        report(f"stopping {', '.join(filter(self._cluster.alive, order))}{hint}")
        for name in order:
            if self._cluster.alive(name):
                code = self._cluster.stop(name)
                report(f"{name} stopped" + ("" if code == 0 else f" ({cause_of(code or 0)})"))


def _is_restoring(notices: BackupNotices) -> bool:
    """An automatic restore takes as long as its data needs, so it may continue while it makes progress."""
    return bool(notices.find("auto_restore_progress")) and not notices.find("auto_restore_blocked")


def _is_backup_starting(status: Mapping[str, Any] | None) -> bool:
    """Whether this is the status of a leader whose backup is not restorable yet, but has not failed."""
    if not status or status["role"] != "leader" or not (log := status["log_archive"]):
        return False
    # No log has been uploaded yet, or the uploaded log has a gap that only a new snapshot can close.
    return (log["index"] == 0 or log["open_gap"]) and not (log["error"] or status["archive"]["error"])


def cause_of(code: int) -> str:
    """Describes a process's exit code."""
    if code < 0:
        with contextlib.suppress(ValueError):
            return f"killed by {signal.Signals(-code).name}"
    return f"exit code {code}"


def end_of_log(cluster: LocalCluster, name: str) -> str:
    lines = cluster.last_log_lines(name, count=12, only_last_run=True)
    return "\n    ".join([f"{cluster.log_path(name)} ends:", *lines])


class Announcer:
    """Tells the user who leads, what the nodes wait for, and how to use them once they are ready.

    The nodes are polled, but a line is printed only when something has changed. With `values_in_store`, a
    node counts as ready only once its backup store is set up.
    """

    def __init__(
        self, cluster: LocalCluster, *, values_in_store: bool = False, detached: bool = False
    ) -> None:
        self._cluster = cluster
        self._detached = detached
        self._values_in_store = values_in_store
        self._notices = BackupNotices(cluster.data_dir)
        self._leader_pid = cluster.data_dir / "leader.pid"  # The printed failover example reads this file.
        # When each node's latest process started, on the monotonic clock.
        self._started_at: dict[str, float] = {}
        # What the user was last told.
        self._leader: str | None = None
        self._term = 0
        self.is_ready = False  # holds until a node dies, or there is no leader
        self.has_been_ready = False
        self._unready_since = time.monotonic()
        self._waits_for: dict[str, str] = {}  # The last reported reason why each node is not ready.
        self._restore_step = ""
        self._other_tokens = f"this cluster has other tokens: put yours into {cluster.token_path}"
        if not cluster.auth:
            self._other_tokens = f"this cluster has tokens. {_auth_choices(cluster)}"
        # This is set if every node rejects our token, so that waiting won't help.
        self.is_token_rejected = False
        self._rejected_since = time.monotonic()

    def on_start(self, name: str) -> None:
        self._started_at[name] = time.monotonic()

    def on_exit(self) -> None:
        self.is_ready = False

    def close(self) -> None:
        self._leader_pid.unlink(missing_ok=True)  # Another process may get that id.

    def report_changes(self, statuses: Mapping[str, Mapping[str, Any] | None]) -> None:
        """`statuses` has each node's /v1/status, or None if it did not respond."""
        leader = leader_among(statuses)
        status = None if leader is None else statuses[leader]
        term = self._term if status is None else status["term"]
        if (leader, term) != (self._leader, self._term):
            self._report_leader(leader, term)
        if not self.is_ready:
            self._report_readiness()
        if self.is_ready:
            self._unready_since = time.monotonic()

    def _report_leader(self, leader: str | None, term: int) -> None:
        self._leader, self._term = leader, term
        if self.has_been_ready:
            report((f"{leader} leads" if leader else "no leader") + (f", term {term}" if term else ""))
        pid = self._cluster.pid(leader) if leader else None
        with contextlib.suppress(FileNotFoundError):  # The directory was moved or deleted.
            self._leader_pid.write_text(f"{pid or ''}\n")
        if leader is None:
            self.is_ready = False

    def _report_readiness(self) -> None:
        ready = rejecting = 0
        is_restoring = not self.has_been_ready and self._report_restore()
        for name in filter(self._cluster.alive, self._cluster.names):
            reason = self._why_not_ready(name)
            if reason is None:
                ready += 1
                self._waits_for.pop(name, None)
            else:
                rejecting += reason == self._other_tokens
                if not is_restoring:
                    self._report_wait(name, reason)
        if rejecting < len(self._cluster.names):
            self._rejected_since = time.monotonic()
        self.is_token_rejected = time.monotonic() - self._rejected_since > TOKEN_SECONDS
        # The examples need the leader's pid, but the nodes may have elected it after the last poll.
        if ready == len(self._cluster.names) and self._leader is not None:
            self.is_ready = True
            report(f"ready: {ready} of {ready} nodes")
            if not self.has_been_ready:
                self.print_usage()
            self.has_been_ready = True

    def _report_restore(self) -> bool:
        """Says how far an automatic restore has come. Returns whether one is being prepared or is running."""
        find, step = self._notices.find, ""
        if self._leader is not None or find("auto_restore_blocked"):
            return False
        if _is_restoring(self._notices):
            if names := [name for name in self._cluster.names if not find("auto_restored", name)]:
                step = f"restoring the backup on {', '.join(names)}"
        elif find("auto_restore_checking") and not find("auto_restore_skipped"):
            step = "looking for a backup to restore"
        if step:
            if step != self._restore_step:
                report(step)
            self._restore_step, self._unready_since = step, time.monotonic()
        return bool(step)

    def _report_wait(self, name: str, reason: str) -> None:
        if time.monotonic() - self._unready_since < STUCK_SECONDS:
            return
        if reason == _SILENT and time.monotonic() - self._started_at[name] < SILENCE_SECONDS:
            return
        cause = re.sub(r"[0-9]+ s\b", "", reason)  # don't report a change in the duration alone
        if cause != self._waits_for.get(name):
            report(f"{name} is not ready yet: {reason}")
        self._waits_for[name] = cause

    def _why_not_ready(self, name: str) -> str | None:
        """Asks the node. Returns None if it is ready."""
        code, body = self._cluster.get(name, "/readyz")
        if code == 200:
            # A restored cluster has the tokens of the original, and never accepts a new one.
            code, body = self._cluster.get(name, "/v1/status")
            if code == 401:
                # The node suggests --auth off if that would open it. No flag lifts `etcdctl auth enable`.
                return self._other_tokens if self._cluster.auth or b"--auth off" in body else None
            if self._values_in_store and not (self._cluster.status(name) or {}).get("values"):
                return "the store is not set up yet"
            return None
        if code == NO_RESPONSE:
            return _SILENT
        return _describe_response(code, body)

    def environment(self) -> Iterator[str]:
        """Yields the variables that point commands and clients at this cluster."""
        yield f"RAFTKV_ENDPOINTS={','.join(self._cluster.api_urls())}"
        if self._cluster.tls:
            yield f"RAFTKV_CA_FILE={_quoted(self._cluster.tls_dir / 'ca.pem')}"
        if self._cluster.auth:
            yield f"RAFTKV_TOKEN_FILE={_quoted(self._cluster.token_path)}"

    def print_usage(self) -> None:
        urls = self._cluster.api_urls()
        curl = f"curl --cacert {_quoted(self._cluster.tls_dir / 'ca.pem')}" if self._cluster.tls else "curl"
        if self._cluster.auth:
            # This keeps the token out of curl's command line, which other users can see. echo is a shell
            # builtin, so it starts no process.
            token = _quoted(self._cluster.token_path)
            curl += f' --location-trusted -H @<(echo "Authorization: Bearer $(cat {token})")'
        _print("  to point commands and clients at this cluster:")
        _print(f"    export {' '.join(self.environment())}")
        _print("  to write and read a key, on any node:")
        # The two requests go to different nodes, if there are several.
        _print(f"    {curl} -X PUT --data-binary world {urls[1 % len(urls)]}/v1/kv/hello")
        _print(f"    {curl} {urls[2 % len(urls)]}/v1/kv/hello")
        if len(urls) > 2:
            _print("  to see a failover, kill the leader; it is restarted:")
            _print(f"    kill -9 $(cat {_quoted(self._leader_pid)})")
        _print("  to stop it:" if self._detached else "  to stop it, press Ctrl-C, or in another shell:")
        _print(f"    {command_for('down', self._cluster.data_dir)}")
        reference = f"and the API reference at {urls[0]}/docs"
        if self._cluster.auth:  # /docs then needs a token, which a link can't carry.
            reference = f"(sign in with the token in {token}, and choose API for the reference)"
        _print(f"The console is at {urls[0]}/ {reference}")


def _auth_choices(cluster: LocalCluster) -> str:
    token, up = _quoted(cluster.token_path), command_for("up", cluster.data_dir)
    return (
        f"To require them, copy one of its administrator tokens to {token}, and start it with `{up} --auth`. "
        f"To serve every key without a token, use `{up} --no-auth`. Either way, repeat any --snapshots, "
        "--backup-key-file, --auto-restore and options after `--`."
    )


def _describe_response(code: int, body: bytes) -> str:
    """Returns the detail of a JSON error, or else the start of the body, or else the status."""
    with contextlib.suppress(ValueError):
        problem = json.loads(body)
        if isinstance(problem, dict):
            return str(problem.get("detail") or problem.get("code") or code)
    first_line, _, _ = body.decode(errors="replace").strip().partition("\n")
    return first_line[:200] or str(code)


def report(text: str) -> None:
    """Prints a timestamped line."""
    _print(f"{time.strftime('%H:%M:%S')}  {text}")


def _print(line: str) -> None:
    """A closed terminal or pipe must not end the supervisor, because that would kill the nodes."""
    try:
        click.echo(line)
    except OSError:
        redirect_output(Path(os.devnull))


def _quoted(path: Path) -> str:
    """Quotes a path for a shell."""
    return shlex.quote(str(path))
