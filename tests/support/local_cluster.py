"""The product's `LocalCluster`, with what tests, campaigns and benchmarks need to grow it and to break it."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from cluster.local import nodes
from cluster.local.nodes import POLL_SECONDS, READY_TIMEOUT_SECONDS, NodeFailed
from raftkv.net.addresses import is_loopback


class LocalCluster(nodes.LocalCluster):
    """Takes these further options:

    - `hosts` has the address of each node that is not on 127.0.0.1. Without `auth`, a node beyond loopback
      gets `--auth off`.
    - `command_prefix` is prepended to a node's command line, and must exec it (`ip netns exec …`).
    - `founders` is the number of initial members, which bootstrap the cluster, by default all. The others
      join once they are started and added.
    """

    def __init__(
        self,
        data_dir: Path,
        *,
        hosts: Mapping[str, str] | None = None,
        command_prefix: Mapping[str, list[str]] | None = None,
        founders: int | None = None,
        **options: Any,
    ) -> None:
        super().__init__(data_dir, **options)
        self.founders = self.names[:founders]
        # The nodes that start with --join. An initial member that has lost its disk belongs here too.
        self.joining = set(self.names) - set(self.founders)
        self._hosts = dict(hosts or {})
        self._command_prefix = dict(command_prefix or {})
        self._paused: set[str] = set()  # the nodes that got SIGSTOP, and no SIGCONT since

    def host(self, name: str) -> str:
        return self._hosts.get(name) or super().host(name)

    def command(self, name: str) -> list[str]:
        """A node that joins is told only of the initial members and itself."""
        words = super().command(name)
        for member in set(self.names) - {*self.founders, name}:
            at = words.index(f"{member}={self.raft_address(member)},{self.api_url(member)}")
            del words[at - 1 : at + 1]
        added = ["--join"] if name in self.joining else []
        if not (self.auth or self._is_open or is_loopback(self.host(name))):
            added += ["--auth", "off"]
        at = words.index("--secret-file") + 2  # before `extra_args`, which override them
        return [*self._command_prefix.get(name, ()), *words[:at], *added, *words[at:]]

    def start(self, name: str) -> None:
        super().start(name)
        self._paused.discard(name)

    def start_all(self) -> None:
        """Starts the initial members that are not running. The other nodes must be added as members first."""
        for name in self.founders:
            if not self.alive(name):
                self.start(name)

    def terminate(self, name: str) -> None:
        super().terminate(name)
        self._paused.discard(name)

    def kill(self, name: str) -> None:
        """Sends SIGKILL, and waits until the process is gone."""
        self._signal(name, signal.SIGKILL)
        if name in self._processes:
            self._processes[name].wait()
        self._paused.discard(name)

    def kill_all(self) -> None:
        """Sends every SIGKILL before it waits, so that no node has time to react to the death of another."""
        for name in self.names:
            self._signal(name, signal.SIGKILL)
        for name in self.names:
            self.kill(name)

    def pause(self, name: str) -> None:
        self._signal(name, signal.SIGSTOP)
        self._paused.add(name)

    def resume(self, name: str) -> None:
        self._signal(name, signal.SIGCONT)
        self._paused.discard(name)

    def status(self, name: str) -> dict[str, Any] | None:
        """A paused node's kernel still accepts connections, so a request would wait for its whole timeout."""
        return None if name in self._paused else super().status(name)

    def ready(self, name: str) -> bool:
        return name not in self._paused and super().ready(name)

    def wait_ready(
        self, names: Iterable[str] | None = None, timeout_s: float = READY_TIMEOUT_SECONDS
    ) -> None:
        """By default, waits only for the initial members."""
        super().wait_ready(self.founders if names is None else names, timeout_s)

    def wait_leader(self, timeout_s: float = READY_TIMEOUT_SECONDS) -> str:
        deadline = time.monotonic() + timeout_s
        while (name := self.leader()) is None:
            if time.monotonic() > deadline:
                raise NodeFailed(f"no leader after {timeout_s} s")
            time.sleep(POLL_SECONDS)
        return name
