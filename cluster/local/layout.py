"""The names, addresses and files of a cluster on this machine. PURE.

    DATA_DIR/<name>/             a node's data directory: journal/, snapshots/, identity.json …
    DATA_DIR/<name>/node.log     its stdout and stderr, appended across restarts
    DATA_DIR/up.log              what `raftkv up --detach` reports once it is in the background
    DATA_DIR/secret              the cluster's secret
    DATA_DIR/admin-token         the first administrator's token, if the nodes require tokens
    DATA_DIR/tls/                ca.pem and the nodes' certificates, if they use TLS

The nodes are named n1, n2 and so on. The first listens for clients on the base port, and each further one
PORTS_PER_NODE higher. A node listens for its peers on its client port plus 1.
"""

from __future__ import annotations

from pathlib import Path

from cluster.local.ports import PORTS_PER_NODE
from raftkv.model import Member


class Layout:
    """Says where each node is, whether or not it runs. A restore needs that before any node can start.

    `tls` applies to clients and to peers.
    """

    def __init__(self, data_dir: Path, *, nodes: int, base_port: int, tls: bool = False) -> None:
        self.names = tuple(f"n{number + 1}" for number in range(nodes))
        self.base_port = base_port
        self.tls = tls
        self.data_dir = Path(data_dir).absolute()
        self.secret_path = self.data_dir / "secret"
        self.token_path = self.data_dir / "admin-token"
        self.tls_dir = self.data_dir / "tls"

    def host(self, name: str) -> str:
        return "127.0.0.1"

    def api_port(self, name: str) -> int:
        return self.base_port + PORTS_PER_NODE * self.names.index(name)

    def api_url(self, name: str) -> str:
        return f"http{'s' if self.tls else ''}://{self.host(name)}:{self.api_port(name)}"

    def api_urls(self) -> list[str]:
        return [self.api_url(name) for name in self.names]

    def raft_address(self, name: str) -> str:
        return f"{self.host(name)}:{self.api_port(name) + 1}"

    def members(self) -> tuple[Member, ...]:
        return tuple(Member(name, self.raft_address(name), self.api_url(name)) for name in self.names)

    def node_dirs(self) -> dict[str, Path]:
        return {name: self.node_dir(name) for name in self.names}

    def node_dir(self, name: str) -> Path:
        return self.data_dir / name

    def log_path(self, name: str) -> Path:
        return self.node_dir(name) / "node.log"
