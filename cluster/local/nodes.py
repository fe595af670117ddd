"""Manages local `raftkv serve` processes for `raftkv up`, the tests and the fault campaigns.

Each node is a plain child process with a directory of its own:

    DATA_DIR/secret              the cluster's secret, created on first use, mode 0600
    DATA_DIR/<name>/             the node's data directory: journal/, snapshots/, identity.json …
    DATA_DIR/<name>/node.log     its stdout and stderr, appended across restarts
    DATA_DIR/admin-token         with `auth`: the first administrator's token, created on first use, mode 0600
    DATA_DIR/tls/                with `tls`: ca.pem and the nodes' certificates, created on first use

Node i (from 0) listens for clients on `base_port + 10 i`, and for peers on the next port. Each child has its
own session, so Ctrl-C in a terminal reaches only the parent, which stops them in order. The kernel kills them
if the parent dies for any reason.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import signal
import ssl
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from cluster.local.launcher import Launcher
from cluster.local.ports import PORTS_PER_NODE
from cluster.local.probe import Reply, get
from cluster.private_files import write_private
from raftkv.access.secret import new_token
from raftkv.net.tls.contexts import client_context
from raftkv.system.text_files import read_text, strip_comments

POLL_SECONDS = 0.05
STOP_TIMEOUT_SECONDS = 30.0  # until SIGKILL; a node exits within 10 s of SIGTERM unless the machine is busy
READY_TIMEOUT_SECONDS = 120.0  # guards against hangs; startup takes a second or two
LOG_TAIL_BYTES = 64 << 10


class NodeFailed(Exception):
    """A node's process ended unexpectedly, or was not ready in time."""


class LocalCluster:
    """Starts, stops, kills, pauses and queries the nodes. Threads may not act on the same node concurrently.

    Creating one starts nothing. Closing it kills whatever still runs.

    - `hosts` overrides a node's address, by default 127.0.0.1.
    - `command_prefix` is prepended to a node's command line, and must exec it (`ip netns exec …`).
    - `extra_args` and `env` go to every `raftkv serve`.
    - `tls` applies to both client and peer connections, and `auth` makes the nodes require tokens.
    - `founders` is the number of nodes that bootstrap the cluster, by default all. The others join once they
      are started and added.
    """

    def __init__(
        self,
        data_dir: Path,
        *,
        nodes: int = 3,
        base_port: int = 8400,
        hosts: Mapping[str, str] | None = None,
        command_prefix: Mapping[str, list[str]] | None = None,
        extra_args: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
        tls: bool = False,
        founders: int | None = None,
        auth: bool = False,
    ) -> None:
        self.data_dir = Path(data_dir).absolute()
        self.base_port = base_port
        self.names: tuple[str, ...] = tuple(f"n{number + 1}" for number in range(nodes))
        self.founders = self.names[: nodes if founders is None else founders]
        self.joining = set(self.names[len(self.founders) :])  # nodes that are started with --join
        self._hosts = dict(hosts or {})
        self._command_prefix = dict(command_prefix or {})
        self._extra_args = tuple(extra_args)
        self.tls = tls
        self.auth = auth
        self._context: ssl.SSLContext | None = None  # for `client_tls`, created on first use
        # The image sets RAFTKV_OPS_LISTEN for a single node, so here the ports would collide.
        self._launcher = Launcher({**os.environ, "RAFTKV_OPS_LISTEN": "", **(env or {})})
        self._processes: dict[str, subprocess.Popen[bytes]] = {}  # the latest of each node, alive or not
        self._paused: set[str] = set()  # These are not queried, since that would only time out.

    def __enter__(self) -> LocalCluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def host(self, name: str) -> str:
        return self._hosts.get(name, "127.0.0.1")

    def api_port(self, name: str) -> int:
        return self.base_port + PORTS_PER_NODE * self.names.index(name)

    def api_url(self, name: str) -> str:
        return f"http{'s' if self.tls else ''}://{self.host(name)}:{self.api_port(name)}"

    def api_urls(self) -> list[str]:
        return [self.api_url(name) for name in self.names]

    def raft_address(self, name: str) -> str:
        return f"{self.host(name)}:{self.api_port(name) + 1}"

    def node_dir(self, name: str) -> Path:
        return self.data_dir / name

    def log_path(self, name: str) -> Path:
        return self.node_dir(name) / "node.log"

    @property
    def tls_dir(self) -> Path:
        return self.data_dir / "tls"

    @property
    def client_tls(self) -> ssl.SSLContext | None:
        """The TLS context for clients of these nodes, or None if they use plain HTTP."""
        if self.tls and self._context is None:
            self._make_certificates()
            self._context = client_context(
                self.tls_dir / "ca.pem", self.tls_dir / "client.pem", self.tls_dir / "client.key"
            )
        return self._context

    @property
    def token_path(self) -> Path:
        """The first administrator's token, if the nodes require tokens."""
        return self.data_dir / "admin-token"

    @property
    def token(self) -> str | None:
        """The administrator's token, or None if the nodes require none or its file is missing."""
        if not self.auth or not self.token_path.exists():
            return None
        return strip_comments(read_text(self.token_path))

    @property
    def secret_path(self) -> Path:
        return self.data_dir / "secret"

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

    def last_log_lines(self, name: str, count: int = 10) -> list[str]:
        try:
            with self.log_path(name).open("rb") as log:
                size = log.seek(0, os.SEEK_END)
                log.seek(max(0, size - LOG_TAIL_BYTES))
                return log.read().decode(errors="replace").splitlines()[-count:]
        except FileNotFoundError:
            return []

    def command(self, name: str) -> list[str]:
        """Returns the node's command line. A node that joins is told only of the founders and itself."""
        words = [
            *self._command_prefix.get(name, ()),
            *(sys.executable, "-P", "-m", "raftkv", "serve"),  # -P: no module from the current directory
            *("--name", name),
            *("--data-dir", str(self.node_dir(name))),
            *("--api", f"{self.host(name)}:{self.api_port(name)}"),
            *("--raft", self.raft_address(name)),
        ]
        known = self.founders if name in self.founders else (*self.founders, name)
        for member in known:
            words += ["--member", f"{member}={self.raft_address(member)},{self.api_url(member)}"]
        words += ["--secret-file", str(self.secret_path)]
        if name in self.joining:
            words.append("--join")
        if self.tls:
            words += self._tls_arguments(name)
        if self.auth:
            words += ["--auth", "tokens", "--bootstrap-token-file", str(self.token_path)]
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
        self._prepare_files(name)
        self._processes[name] = self._launcher.start(self.command(name), self.log_path(name))
        self._paused.discard(name)

    def start_all(self) -> None:
        """Starts the founders."""
        for name in self.founders:
            if not self.alive(name):
                self.start(name)

    def stop(self, name: str, timeout_s: float = STOP_TIMEOUT_SECONDS) -> int | None:
        """Sends SIGTERM, and SIGKILL if the node still runs after `timeout_s`. Returns the exit code."""
        self.terminate(name)
        return self.wait_stopped(name, timeout_s)

    def terminate(self, name: str) -> None:
        """Sends SIGTERM without waiting. Resumes a paused node, which would not react otherwise."""
        self._signal(name, signal.SIGTERM)
        self.resume(name)

    def wait_stopped(self, name: str, timeout_s: float = STOP_TIMEOUT_SECONDS) -> int | None:
        process = self._processes.get(name)
        if process is None:
            return None
        try:
            return process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            process.kill()
            return process.wait()

    def kill(self, name: str) -> None:
        """Sends SIGKILL, and waits until the process is gone."""
        self._signal(name, signal.SIGKILL)
        if name in self._processes:
            self._processes[name].wait()
        self._paused.discard(name)

    def pause(self, name: str) -> None:
        self._signal(name, signal.SIGSTOP)
        self._paused.add(name)

    def resume(self, name: str) -> None:
        self._signal(name, signal.SIGCONT)
        self._paused.discard(name)

    def stop_all(self) -> None:
        for name in self.stopping_order():
            self.stop(name)

    def stopping_order(self) -> list[str]:
        """Puts the leader last, so that leadership does not move from one node to the next."""
        leader = self.leader()
        return sorted(self.names, key=lambda name: name == leader)

    def kill_all(self) -> None:
        """Sends every SIGKILL before it waits for the first process."""
        for name in self.names:
            self._signal(name, signal.SIGKILL)
        for name in self.names:
            self.kill(name)

    def close(self) -> None:
        """Kills every process that still runs."""
        self.kill_all()
        self._launcher.close()

    def status(self, name: str) -> dict[str, Any] | None:
        """Returns the node's /v1/status, or None if it does not respond."""
        if not self.alive(name) or name in self._paused:
            return None
        code, body = self.get(name, "/v1/status")
        try:
            document = json.loads(body) if code == 200 else None
        except ValueError:
            return None
        return document if isinstance(document, dict) else None

    def get(self, name: str, path: str) -> Reply:
        """Sends a GET and never raises."""
        return get(self.api_url(name) + path, tls=self.client_tls, token=self.token)

    def statuses(self) -> dict[str, dict[str, Any] | None]:
        return {name: self.status(name) for name in self.names}

    def leader(self) -> str | None:
        """Returns the node that claims to be leader, and of several the one with the highest term."""
        responses = [(name, status) for name, status in self.statuses().items() if status is not None]
        leading = [
            (status.get("term", 0), name) for name, status in responses if status.get("role") == "leader"
        ]
        _, leader = max(leading, default=(0, None))
        return leader

    def ready(self, name: str) -> bool:
        return self.alive(name) and name not in self._paused and self.get(name, "/readyz").status == 200

    def wait_ready(
        self, names: Iterable[str] | None = None, timeout_s: float = READY_TIMEOUT_SECONDS
    ) -> None:
        """Waits until /readyz returns 200 on each of `names`, by default the founders. Raises NodeFailed with
        the end of the log if one dies or takes too long."""
        deadline = time.monotonic() + timeout_s
        for name in self.founders if names is None else tuple(names):
            while not self.ready(name):
                if not self.alive(name):
                    raise NodeFailed(f"{name} ended with code {self.exit_code(name)}\n{self._log_tail(name)}")
                if time.monotonic() > deadline:
                    raise NodeFailed(f"{name} is not ready after {timeout_s} s\n{self._log_tail(name)}")
                time.sleep(POLL_SECONDS)

    def wait_leader(self, timeout_s: float = READY_TIMEOUT_SECONDS) -> str:
        deadline = time.monotonic() + timeout_s
        while (name := self.leader()) is None:
            if time.monotonic() > deadline:
                raise NodeFailed(f"no leader after {timeout_s} s")
            time.sleep(POLL_SECONDS)
        return name

    def _prepare_files(self, name: str) -> None:
        self.node_dir(name).mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):
            write_private(self.secret_path, f"{secrets.token_hex(32)}\n".encode())
        if self.auth:
            with contextlib.suppress(FileExistsError):
                write_private(self.token_path, f"{new_token().text}\n".encode())
        if self.tls:
            self._make_certificates()

    def _make_certificates(self) -> None:
        from cluster.certificate_authority import LOCAL_HOSTS, make_all  # rarely needed

        new = [name for name in self.names if not (self.tls_dir / f"{name}.pem").exists()]
        if new:
            self.data_dir.mkdir(parents=True, exist_ok=True)
            make_all(self.tls_dir, [(name, (*LOCAL_HOSTS, self.host(name))) for name in new])

    def _signal(self, name: str, number: signal.Signals) -> None:
        if self.alive(name):
            self._processes[name].send_signal(number)

    def _log_tail(self, name: str) -> str:
        return "\n".join(self.last_log_lines(name, 20)) or f"({self.log_path(name)} is empty)"
