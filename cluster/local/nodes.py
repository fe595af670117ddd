"""Manages local `raftkv serve` processes for `raftkv up` and for restore drills.

Each node is a child process in a session of its own. So Ctrl-C in a terminal reaches only the parent, which
can then stop the nodes in order. On Linux, the kernel kills them if the parent dies for any reason.

Nothing here restarts a node, and nothing is remembered about its role: each query asks the node itself. A
node that doesn't respond is a normal result of a query. Only the waits for readiness raise NodeFailed.
"""

from __future__ import annotations

import ctypes
import http.client
import json
import os
import secrets
import signal
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, Self
from urllib.parse import urlsplit

from cluster.local.layout import Layout
from cluster.private_files import write_private
from raftkv.access.secret import new_token
from raftkv.client.credentials import CredentialSource, tls_context
from raftkv.system.text_files import read_text, strip_comments

POLL_SECONDS = 0.05
# The grace period before SIGKILL. A node exits within 10 s of SIGTERM unless the machine is busy.
STOP_TIMEOUT_SECONDS = 30.0
READY_TIMEOUT_SECONDS = 120.0  # guards against hangs; startup takes a second or two
LOG_TAIL_BYTES = 64 << 10

_PR_SET_PDEATHSIG = 1  # from <linux/prctl.h>
_libc = ctypes.CDLL(None, use_errno=True)

STATUS_TIMEOUT_SECONDS = 5.0  # A node that is short of CPU is slow, but must not be reported as down.
NO_RESPONSE = 0


class NodeFailed(Exception):
    """A node's process ended unexpectedly, or was not ready in time."""


class LocalCluster(Layout):
    """A layout with a process for each node that was started. Closing it kills those that still run.

    Threads may act on different nodes concurrently, but not on the same one.

    `extra_args` and `env` go to every `raftkv serve`. `auth` makes the nodes require tokens, and `is_open`
    gives them `--auth off`.
    """

    def __init__(
        self,
        data_dir: Path,
        *,
        nodes: int = 3,
        base_port: int = 8400,
        extra_args: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
        tls: bool = False,
        auth: bool = False,
        is_open: bool = False,
    ) -> None:
        super().__init__(data_dir, nodes=nodes, base_port=base_port, tls=tls)
        self.auth = auth
        self._is_open = is_open
        self._extra_args = tuple(extra_args)
        self._credentials = Credentials(self)
        # The container image sets RAFTKV_OPS_LISTEN to one port, on which these nodes would collide.
        self._launcher = Launcher({**os.environ, "RAFTKV_OPS_LISTEN": "", **(env or {})})
        # Each node's latest process, which may have exited.
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._log_starts: dict[str, int] = {}  # where the output of those processes begins

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def client_tls(self) -> ssl.SSLContext | None:
        """The TLS context for clients of these nodes, or None if they use plain HTTP."""
        return self._credentials.client_context() if self.tls else None

    @property
    def token(self) -> str | None:
        """The administrator's token, or None if the nodes require none or its file is missing."""
        return self._credentials.read_token() if self.auth else None

    def pid(self, name: str) -> int | None:
        """Returns None if the node is not running."""
        return self._processes[name].pid if self.alive(name) else None

    def alive(self, name: str) -> bool:
        """A paused process counts as alive."""
        process = self._processes.get(name)
        return process is not None and process.poll() is None

    def exit_code(self, name: str) -> int | None:
        """Returns the last process's exit code (-9 for SIGKILL), or None if it is running or never ran."""
        process = self._processes.get(name)
        return None if process is None else process.poll()

    def last_log_lines(self, name: str, count: int = 10, *, only_last_run: bool = False) -> list[str]:
        start = self._log_starts.get(name, 0) if only_last_run else 0
        try:
            with self.log_path(name).open("rb") as log:
                size = log.seek(0, os.SEEK_END)
                log.seek(max(start, size - LOG_TAIL_BYTES))
                return log.read().decode(errors="replace").splitlines()[-count:]
        except FileNotFoundError:
            return []

    def command(self, name: str) -> list[str]:
        words = [
            *(sys.executable, "-P", "-m", "raftkv", "serve"),  # -P: no module from the current directory
            *("--name", name),
            *("--data-dir", str(self.node_dir(name))),
            *("--api", f"{self.host(name)}:{self.api_port(name)}"),
            *("--raft", self.raft_address(name)),
        ]
        for member in self.names:
            words += ["--member", f"{member}={self.raft_address(member)},{self.api_url(member)}"]
        words += ["--secret-file", str(self.secret_path)]
        if self.tls:
            words += self._tls_arguments(name)
        if self.auth:
            words += ["--auth", "tokens", "--bootstrap-token-file", str(self.token_path)]
        elif self._is_open:
            words += ["--auth", "off"]
        return [*words, *self._extra_args]

    def _tls_arguments(self, name: str) -> list[str]:
        cert, key, ca = (str(self.tls_dir / file) for file in (f"{name}.pem", f"{name}.key", "ca.pem"))
        return [
            *("--tls-cert", cert, "--tls-key", key, "--tls-ca", ca),
            *("--peer-tls-cert", cert, "--peer-tls-key", key, "--peer-tls-ca", ca),
        ]

    def start(self, name: str) -> None:
        """Starts the process without waiting for it to be ready."""
        assert not self.alive(name), f"{name} runs already"
        self.node_dir(name).mkdir(parents=True, exist_ok=True)
        self._credentials.create_missing(with_token=self.auth)
        self._log_starts[name] = self.log_path(name).stat().st_size if self.log_path(name).exists() else 0
        self._processes[name] = self._launcher.start(self.command(name), self.log_path(name))

    def start_all(self) -> None:
        """Starts the nodes that are not running."""
        for name in self.names:
            if not self.alive(name):
                self.start(name)

    def stop(self, name: str, timeout_s: float = STOP_TIMEOUT_SECONDS) -> int | None:
        """Sends SIGTERM, and SIGKILL if the node still runs after `timeout_s`. Returns the exit code."""
        self.terminate(name)
        return self.wait_stopped(name, timeout_s)

    def terminate(self, name: str) -> None:
        """Sends SIGTERM without waiting. Resumes a paused node, which would not react otherwise."""
        self._signal(name, signal.SIGTERM)
        self._signal(name, signal.SIGCONT)

    def wait_stopped(self, name: str, timeout_s: float = STOP_TIMEOUT_SECONDS) -> int | None:
        """Returns the exit code, or None if the node never ran. Kills a node that outlasts `timeout_s`."""
        process = self._processes.get(name)
        if process is None:
            return None
        try:
            return process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            process.kill()
            return process.wait()

    def stop_all(self) -> None:
        for name in self.stopping_order():
            self.stop(name)

    def stopping_order(self) -> list[str]:
        """Puts the leader last, so that leadership does not move from one node to the next."""
        leader = self.leader()
        return sorted(self.names, key=lambda name: name == leader)

    def close(self) -> None:
        """Kills every process that still runs."""
        for process in self._processes.values():
            process.kill()
        for process in self._processes.values():
            process.wait()
        self._launcher.close()

    def status(self, name: str) -> dict[str, Any] | None:
        """Returns the node's /v1/status, or None if it does not respond, or responds with an error. Without a
        token to offer, as after `etcdctl auth enable`, only the role is known: a 401 names the leader."""
        if not self.alive(name):
            return None
        code, body = self.get(name, "/v1/status")
        try:
            if code == 401 and not self.auth:
                is_leader = json.loads(body).get("leader") == self.api_url(name)
                return {"role": "leader" if is_leader else "follower", "term": 0, "log_archive": None}
            document = json.loads(body) if code == 200 else None
        except ValueError:
            return None
        return document if isinstance(document, dict) else None

    def get(self, name: str, path: str) -> Reply:
        """Polls a node that may be starting, stopping or dead. It blocks, and never raises."""
        return get(self.api_url(name) + path, tls=self.client_tls, token=self.token)

    def statuses(self) -> dict[str, dict[str, Any] | None]:
        return {name: self.status(name) for name in self.names}

    def leader(self) -> str | None:
        return leader_among(self.statuses())

    def ready(self, name: str) -> bool:
        return self.alive(name) and self.get(name, "/readyz").status == 200

    def wait_ready(
        self, names: Iterable[str] | None = None, timeout_s: float = READY_TIMEOUT_SECONDS
    ) -> None:
        """Waits until /readyz returns 200 on each of `names`, by default all. Raises NodeFailed with the end
        of the log if one dies or takes too long."""
        deadline = time.monotonic() + timeout_s
        for name in self.names if names is None else tuple(names):
            while not self.ready(name):
                if not self.alive(name):
                    raise NodeFailed(f"{name} ended with code {self.exit_code(name)}\n{self._log_tail(name)}")
                if time.monotonic() > deadline:
                    raise NodeFailed(f"{name} is not ready after {timeout_s} s\n{self._log_tail(name)}")
                time.sleep(POLL_SECONDS)

    def _signal(self, name: str, number: signal.Signals) -> None:
        if self.alive(name):
            self._processes[name].send_signal(number)

    def _log_tail(self, name: str) -> str:
        return "\n".join(self.last_log_lines(name, 20)) or f"({self.log_path(name)} is empty)"


def leader_among(statuses: Mapping[str, Mapping[str, Any] | None]) -> str | None:
    """Returns the node that claims to lead, or None if none does.

    A deposed leader may not know it yet, so the newest term wins.
    """
    terms = {
        name: status["term"] for name, status in statuses.items() if status and status.get("role") == "leader"
    }
    return max(terms, key=lambda name: terms[name], default=None)


class Credentials:
    """The secret, the token and the certificates. No file is ever replaced, so a restarted cluster keeps its
    credentials, and a user can supply others."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._client: CredentialSource | None = None  # loaded on first use

    def create_missing(self, *, with_token: bool) -> None:
        with suppress(FileExistsError):
            write_private(self._layout.secret_path, f"{secrets.token_hex(32)}\n".encode())
        if with_token:
            with suppress(FileExistsError):
                write_private(self._layout.token_path, f"{new_token().text}\n".encode())
        if self._layout.tls:
            self._create_missing_certificates()

    def read_token(self) -> str | None:
        path = self._layout.token_path
        return strip_comments(read_text(path)) if path.exists() else None

    def client_context(self) -> ssl.SSLContext | None:
        """Creates the certificates if no node has started yet, and reloads them if they have changed."""
        if self._client is None:
            self._create_missing_certificates()
            files = (self._layout.tls_dir / name for name in ("ca.pem", "client.pem", "client.key"))
            self._client = CredentialSource(None, tls_context(*files))
        return self._client.current().tls

    def _create_missing_certificates(self) -> None:
        from cluster.certificate_authority import LOCAL_HOSTS, make_all  # slow to import, and rarely needed

        layout = self._layout
        new = [name for name in layout.names if not (layout.tls_dir / f"{name}.pem").exists()]
        if new:
            make_all(layout.tls_dir, [(name, (*LOCAL_HOSTS, layout.host(name))) for name in new])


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


class Reply(NamedTuple):
    status: int  # The HTTP status, or NO_RESPONSE.
    body: bytes


def get(
    url: str,
    timeout_s: float = STATUS_TIMEOUT_SECONDS,
    *,
    tls: ssl.SSLContext | None = None,
    token: str | None = None,
) -> Reply:
    """Sends a GET and never raises."""
    parts = urlsplit(url)
    assert parts.hostname is not None
    if parts.scheme == "https":
        connection: http.client.HTTPConnection = http.client.HTTPSConnection(
            parts.hostname, parts.port, timeout=timeout_s, context=tls
        )
    else:
        connection = http.client.HTTPConnection(parts.hostname, parts.port, timeout=timeout_s)
    try:
        headers = {"Connection": "close"}
        if token is not None:
            headers["Authorization"] = f"Bearer {token}"
        connection.request("GET", parts.path, headers=headers)
        response = connection.getresponse()
        return Reply(response.status, response.read())
    except (OSError, http.client.HTTPException):
        return Reply(NO_RESPONSE, b"")
    finally:
        connection.close()
