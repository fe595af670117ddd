"""The one definition of a deployed cluster.

with deployed(tmp_path) as cluster, busy_neighbour(cluster):
    shop = cluster.add_team("shop")
    with cluster.client(shop) as client:
        client.put("shop/cart", "tea")
    assert cluster.run("kv", "get", "shop/cart", team=shop).stdout == "tea"
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any
from urllib.parse import quote

from cluster.local import find_base_port
from cluster.private_files import write_private
from raftkv.client import SyncClient
from raftkv.config.limits import MIB
from tests.cluster.commands import run_text
from tests.deployed.caller import Caller
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_settled

# None of these is the default, so that code which assumes a default fails.
LIMITS = {
    "memory_bytes_max": 256 * MIB,
    "key_bytes_max": 1024,
    "value_bytes_max": 2 * MIB,
    "list_items_max": 300,
    "list_bytes_max": 6 * MIB,
    "delete_keys_max": 2000,
    "transaction_operations_max": 110,
    "batch_in_flight_max": 100,
    "connections_max": 1000,
    "timeout_seconds": 15,
    "timeout_seconds_max": 45,
    "snapshot_entries_max": 5000,
    "history_changes_max": 1000,
    "history_bytes_max": 12 * MIB,
}
PREFIX_QUOTA = {"bytes_max": 24 * MIB, "keys_max": 20_000}
TOKEN_QUOTA = {"leases_max": 500, "watches_max": 200}

# A busy machine must not cause an election. One that follows kill -9 does not wait for these timeouts.
STEADY = {"election_timeout_ms_min": 3000, "election_timeout_ms_max": 4000}
TIMEOUT_S = 100  # the most that a client accepts


@dataclass(frozen=True)
class Team:
    """Its role and its token have its name."""

    name: str
    prefixes: Sequence[str]
    grants: Sequence[tuple[str, str]]
    token: str
    token_id: str


class DeployedCluster(LocalCluster):
    """Nodes with TLS on all ports, tokens, `LIMITS`, and encrypted backups in `store`.

    `settings` are named as in the TOML file, and override those. `node_settings` override them in turn for
    one node. A change to either applies at a node's next start. `options` are those of `LocalCluster`.
    """

    def __init__(self, data_dir: Path, settings: Mapping[str, object] | None = None, **options: Any) -> None:
        super().__init__(data_dir, tls=True, auth=True, **options)
        self.store = (self.data_dir / "store").as_uri()
        self.backup_key_path = self.data_dir / "backup-key"
        self.data_dir.mkdir(parents=True, exist_ok=True)
        write_private(self.backup_key_path, secrets.token_hex(32).encode())
        backups = {"snapshots": self.store, "backup_key_file": self.backup_key_path}
        self.settings = {**LIMITS, **backups, **(settings or {})}
        self.node_settings: dict[str, dict[str, object]] = {name: {} for name in self.names}

    def command(self, name: str) -> list[str]:
        words = super().command(name)
        for setting, value in self.settings_of(name).items():
            flag = "--" + setting.replace("_", "-")
            words.append(flag if value is True else f"{flag}={value}")
        return words

    def settings_of(self, name: str) -> dict[str, Any]:
        return self.settings | self.node_settings[name]

    def running(self) -> list[str]:
        return list(filter(self.alive, self.names))

    def memory_bytes(self, name: str, *, peak: bool = False) -> int:
        """Returns the resident memory of a node's process. It needs Linux."""
        status = Path(f"/proc/{self.pid(name)}/status").read_text().split()
        return int(status[status.index("VmHWM:" if peak else "VmRSS:") + 1]) * 1024

    def add_team(self, name: str, *prefixes: str, roles: Sequence[str] = ("read", "write")) -> Team:
        """Follows docs/deploy/multi-tenancy.md: a role, a token, and quotas, by default for `NAME/`."""
        prefixes = prefixes or (f"{name}/",)
        grants = [(role, prefix) for prefix in prefixes for role in roles]
        with self.client() as admin:
            admin.set_role(name, grants)
            created = admin.create_token(name, [name])
            admin.set_token_quota(created["id"], **TOKEN_QUOTA)
            for prefix in prefixes:
                admin.set_prefix_quota(prefix, **PREFIX_QUOTA)
        return Team(name, prefixes, grants, created["token"], created["id"])

    def remove_team(self, team: Team) -> None:
        """Also deletes its keys. This does without the Python client, which a test may have patched."""
        with Caller(self, self.running()[0], self.token) as admin:
            admin("DELETE", f"/v1/tokens/{team.token_id}")
            admin("DELETE", f"/v1/roles/{team.name}")
            for prefix in map(quote, team.prefixes):
                admin("DELETE", f"/v1/quotas/prefix?prefix={prefix}")
                while admin("DELETE", f"/v1/kv?prefix={prefix}")["more"]:
                    pass

    @cached_property
    def neighbour(self) -> Team:
        """The team of `busy_neighbour`, which is added on first use."""
        return self.add_team("neighbour")

    def client_options(self, team: Team | None = None, **options: Any) -> dict[str, Any]:
        """Returns the arguments of a `Client`. Here and below, no team means the administrator."""
        return {
            "endpoints": list(map(self.api_url, self.running())),
            "token": team.token if team else self.token,
            "tls": self.client_tls,
            "timeout_s": TIMEOUT_S,
            **options,
        }

    def client(self, team: Team | None = None, **options: Any) -> SyncClient:
        return SyncClient(**self.client_options(team, **options))

    def environment(self, team: Team | None = None) -> dict[str, str]:
        """Returns the variables for commands. Only the administrator has the backup key."""
        options = self.client_options(team)
        return {
            "RAFTKV_ENDPOINTS": ",".join(options["endpoints"]),
            "RAFTKV_TOKEN": options["token"],
            "RAFTKV_CA_FILE": str(self.tls_dir / "ca.pem"),
            **({} if team else {"RAFTKV_BACKUP_KEY_FILE": str(self.backup_key_path)}),
        }

    def run(self, *arguments: object, team: Team | None = None) -> CompletedProcess[str]:
        """Runs a `raftkv` command in this process."""
        return run_text(*map(str, arguments), env=self.environment(team))


@contextmanager
def deployed(
    directory: Path, settings: Mapping[str, object] | None = None, *, nodes: int = 3, **options: Any
) -> Iterator[DeployedCluster]:
    """Yields a settled cluster on free ports of the loopback address."""
    settings = {**STEADY, **(settings or {})}
    port = find_base_port(nodes)
    with DeployedCluster(directory, settings, nodes=nodes, base_port=port, **options) as cluster:
        cluster.start_all()
        wait_settled(cluster)
        yield cluster
