"""Lets another program seem to take the memory of one node's machine. It `needs("mounts")`.

Each node gets a mount namespace, in which a file of ours replaces /proc/meminfo.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_until

TOTAL_KIB = 4 << 20
PLENTY_KIB = 3 << 20
SCARCE_KIB = 10 << 10


class Machines:
    """Pass `command_prefix` to the cluster."""

    def __init__(self, directory: Path) -> None:
        self._files = {node: directory / f"meminfo-{node}" for node in ("n1", "n2", "n3")}
        self.command_prefix = {
            node: ["unshare", "--mount", "sh", "-ec", 'mount --bind "$0" /proc/meminfo; exec "$@"', str(file)]
            for node, file in self._files.items()
        }
        for node, file in self._files.items():
            file.touch()
            self._set_available(node, PLENTY_KIB)

    @contextmanager
    def crowding_out(self, cluster: LocalCluster, node: str) -> Iterator[None]:
        """The block begins once another node leads, and knows of the shortage."""

        def is_known() -> bool:
            leader = cluster.leader()
            status = cluster.status(leader) if leader not in (None, node) else None
            return bool(status) and any(each["alarms"] for each in status["members"] if each["name"] == node)

        self._set_available(node, SCARCE_KIB)
        try:
            wait_until(is_known, f"no other leader knows that {node} lacks memory")
            yield
        finally:
            self._set_available(node, PLENTY_KIB)

    def _set_available(self, node: str, kib: int) -> None:
        with self._files[node].open("r+") as file:  # The node must never find it empty.
            file.write(f"MemTotal: {TOTAL_KIB} kB\nMemAvailable: {kib:9} kB\n")
