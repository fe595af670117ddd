"""Replaces the cluster's secret, without a restart or a lost connection.

A node accepts every secret in its file, and connects with the first. So a rotation has two rounds:

    round   the directory's secret    it is complete when
    1       new, old                  every node has both, and no connection uses the old one
    2       new                       every node has only the new one

The file in the administrator's directory and the nodes' status say which round is under way, so a repeated
run continues it. A status has only the number of secrets that the node accepts, which is enough to tell the
rounds apart.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from cluster.deployment.directory import ClusterDirectory
from cluster.deployment.plan import DeploymentPlan
from cluster.private_files import replace_private
from raftkv.client import ClientError, SyncClient
from raftkv.config.secrets import parse_secrets

SETTLE_SECONDS_MAX = 60.0  # nodes reread the file and reconnect within a few seconds
POLL_INTERVAL_SECONDS = 0.25

Statuses = Mapping[str, Mapping[str, Any]]  # each member's `/v1/status`, by name


class RotationStopped(Exception):
    """The rotation can't continue yet. It is not a failure of the cluster: all members still share a
    secret."""


@dataclass(frozen=True, slots=True)
class Rotation:
    """Starts or continues a rotation. `install` installs the folders of the named hosts, or raises."""

    directory: ClusterDirectory
    plan: DeploymentPlan
    client: SyncClient
    install: Callable[[list[str]], None]

    def run(self) -> None:
        """Raises RotationStopped, ConfigError, and the errors of `ClusterDirectory`."""
        statuses = self._statuses()
        current = parse_secrets(self.directory.secret_file.read_bytes(), "secret")
        # In round 1, the file has several secrets. In round 2 it has one, but some nodes still have more.
        is_under_way = len(current) != 1 or bool(_outdated_hosts(secret_count=1, statuses=statuses))
        if not is_under_way:
            current = (secrets.token_hex(32).encode(), *current)
        if len(current) > 1:
            self._round(current)
        self._round(current[:1])

    def _round(self, accepted: tuple[bytes, ...]) -> None:
        """Gives every host exactly these secrets, and waits until all connections use the first."""
        content = b"".join(secret + b"\n" for secret in accepted)
        if parse_secrets(content, "secret") != accepted:
            raise RotationStopped("the secret is not text, so it can't share its file with a new one")
        replace_private(self.directory.secret_file, content)
        self.directory.copy_secret(self.plan)
        if pending := _outdated_hosts(len(accepted), self._statuses()):
            self.install(pending)
        deadline = time.monotonic() + SETTLE_SECONDS_MAX
        while obstacle := _obstacle(len(accepted), self._statuses()):
            if time.monotonic() > deadline:
                raise RotationStopped(obstacle)
            time.sleep(POLL_INTERVAL_SECONDS)

    def _statuses(self) -> Statuses:
        """Every member must respond, because one that misses both rounds can't connect afterwards."""
        statuses = {}
        for member in self.plan.members:
            try:
                statuses[member.name] = self.client.status(member.client_url)
            except ClientError as error:
                raise RotationStopped(
                    f"{member.name} does not respond: {error}. Bring it back, or --remove it"
                ) from error
        names = {peer["name"] for status in statuses.values() for peer in status["peers"]}
        without_folder = sorted(names - self.directory.folders(self.plan).keys())
        if without_folder:
            raise RotationStopped(
                f"there is no folder for {', '.join(without_folder)}. Use --add to write one"
            )
        return statuses


def _outdated_hosts(secret_count: int, statuses: Statuses) -> list[str]:
    """Returns the hosts that have not loaded a file with this many secrets."""
    return [name for name, status in statuses.items() if status["cluster_secrets"] != secret_count]


def _obstacle(secret_count: int, statuses: Statuses) -> str | None:
    """Says why a round is not complete, or returns None if it is."""
    if pending := _outdated_hosts(secret_count, statuses):
        return f"the new secret file is not loaded on {', '.join(pending)}"
    for name, status in statuses.items():
        for peer in status["peers"]:
            if peer["old_secret"] or not peer["reachable"]:
                return f"{name} has no connection to {peer['name']} with the new secret"
    return None
