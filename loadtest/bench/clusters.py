"""Three nodes of each system, on loopback and with fresh data.

Each has its default settings, except where those would acknowledge a write before it is synced, or would
limit the data. A *deployed* cluster also has TLS on all ports, and users. If it is raftkv, it backs up too.
"""

from __future__ import annotations

import http.client
import importlib.metadata
import json
import os
import re
import secrets
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
from abc import ABC, abstractmethod
from base64 import b64encode
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from cluster.certificate_authority import make_all
from cluster.local import PORTS_PER_NODE, find_base_port
from loadtest.bench import cases, programs
from loadtest.bench.cases import Requests, Traffic
from loadtest.bench.load import Generator, Report
from loadtest.bench.processes import Children, Failed, cpu_seconds, listens, memory_bytes, with_children

HOST: Final = "127.0.0.1"
NODES: Final = range(3)
TIMEOUT_S: Final = 10.0
USER: Final = "app"
PREFIX, PREFIX_END = b"app/", b"app0"  # of the keys that this user may read and write


class Snapshots(NamedTuple):
    """Those of one node, since it has started."""

    finished: int
    running: int


class Cluster(ABC):
    """It can be started and stopped repeatedly. Each method may raise Failed.

    A node has its port for clients, and the next ones for its peers.
    """

    warm_up_s = 0.0  # of load, before it reaches its full speed

    def __init__(self, name: str, protocols: Mapping[str, str]) -> None:
        self.name = name
        self.protocols = protocols  # by side
        self.environment: Mapping[str, str] = {}
        base = find_base_port(len(NODES))
        self.ports = [base + PORTS_PER_NODE * node for node in NODES]
        self.addresses = [f"{HOST}:{port}" for port in self.ports]
        self._generators: dict[object, Generator] = {}  # by load

    @abstractmethod
    def version(self) -> str: ...

    @abstractmethod
    def _command(self, node: int, data: Path) -> Sequence[str]:
        """Returns the node's command line, and writes the files that it needs."""

    @abstractmethod
    def _leads(self, node: int) -> bool:
        """May raise Failed or OSError if the node does not respond."""

    def start(self, parent: Path) -> None:
        """Does not wait for the nodes: `leader` does."""
        self._children = Children(Path(tempfile.mkdtemp(prefix="data-", dir=parent)).absolute())
        self._start_nodes()

    def _start_nodes(self) -> None:
        for node in NODES:
            (data := self._children.directory / str(node)).mkdir()
            self._children.start(str(node), self._command(node, data), self.environment)

    def stop(self) -> None:
        """Kills the nodes and deletes their data."""
        while self._generators:
            self._generators.popitem()[1].close()
        self._children.kill()
        shutil.rmtree(self._children.directory, ignore_errors=True)

    def kill(self, node: int) -> None:
        os.kill(self.pids[node], signal.SIGKILL)

    def restart(self, node: int) -> None:
        """Kills the node if it runs, and does not wait for the new process."""
        self._children.restart(str(node))

    def leader(self) -> int:
        def find() -> int | None:
            for node in NODES:
                with suppress(Failed, OSError):
                    if self._leads(node):
                        return node
            return None

        return self._children.wait_for(find, f"a leader of {self.name}")

    def snapshots(self) -> list[Snapshots]:
        """Returns those of each node, or nothing if the system does not tell."""
        return []

    def is_taking_snapshot(self) -> bool:
        """False if the system does not tell."""
        return False

    @property
    def pids(self) -> list[int]:
        return self._children.pids

    def cpu_seconds(self) -> list[float]:
        return [cpu_seconds(with_children([pid])) for pid in self.pids]

    def memory_bytes(self) -> int:
        """Returns that of the largest node."""
        return max(memory_bytes(self.pids))

    def generator(self, case: Requests, side: str) -> Generator:
        """Returns the generator of this load, and starts it if necessary.

        Each load has its own process. One that also held the connections of other loads would have a larger
        heap, which Go collects less often. That would favor the cluster that takes part in the most cases.
        """
        addresses = self.addresses if case.at_all_nodes else [self.addresses[self.leader()]]
        load = (case, side, *addresses)
        if load not in self._generators or self._generators[load].is_closed:
            self._generators[load] = Generator.for_requests(case, self.protocols[side], addresses)
        return self._generators[load]


class EtcdApi(Cluster):
    """A system that serves etcd's API, and its JSON gateway."""

    def __init__(self, name: str, protocols: Mapping[str, str], *, is_deployed: bool) -> None:
        super().__init__(name, protocols)
        self._is_deployed = is_deployed
        self._scheme = "https" if is_deployed else "http"
        self._urls = [f"{self._scheme}://{address}" for address in self.addresses]
        self._tls: ssl.SSLContext | None = None
        self._token = ""  # root's, once the cluster has users

    @abstractmethod
    def get_command(self, key: str) -> Sequence[str]:
        """Returns the command line that reads a key from the leader."""

    def _start_nodes(self) -> None:
        if self._is_deployed:
            # The nodes run in this directory, so their flags name the files without it.
            make_all(self._children.directory, [(f"n{node}", [HOST]) for node in NODES])
            self._tls = ssl.create_default_context(cafile=self._children.directory / "ca.pem")
            self._token = ""
        super()._start_nodes()

    def fill(self, keys: int) -> None:
        """Turns on the authentication of a deployed cluster, and writes the keys as a user."""
        password = secrets.token_hex(16)
        self._add_users(password)
        self._generators[Traffic] = Generator.for_deployment(
            endpoints=self._urls,
            ca_file=str(self._children.directory / "ca.pem"),
            user=USER,
            password=password,
            prefix=PREFIX.decode(),
            keys=keys,
            value_bytes=cases.DEPLOYED_VALUE_BYTES,
        )

    def _add_users(self, password: str) -> None:
        leader = self.leader()
        for name in ("root", USER):
            self.post(leader, "auth/user/add", name=name, password=password)
            self.post(leader, "auth/role/add", name=name)
            self.post(leader, "auth/user/grant", user=name, role=name)
        keys = {"key": b64encode(PREFIX).decode(), "range_end": b64encode(PREFIX_END).decode()}
        self.post(leader, "auth/role/grant", name=USER, perm={"permType": "READWRITE", **keys})
        self.post(leader, "auth/enable")
        self._token = self.post(leader, "auth/authenticate", name="root", password=password)["token"]
        for node in NODES:  # A client that logs in at a node which lags would go on without a token.
            self.wait_until_serving(node)

    def send(self, case: Traffic, seconds: float) -> Report:
        if Traffic not in self._generators:
            raise Failed(f"{self.name} has not been filled")
        return self._generators[Traffic].send(case, seconds).checked()

    def post(self, node: int, path: str, timeout_s: float = TIMEOUT_S, **fields: object) -> Any:
        address, body = self.addresses[node], json.dumps(fields)
        return json.loads(
            request(address, "POST", f"/v3/{path}", body, timeout_s, tls=self._tls, authorization=self._token)
        )

    def term(self) -> int:
        return int(self.post(self.leader(), "maintenance/status")["raftTerm"])

    def wait_until_serving(self, node: int, timeout_s: float = 60) -> None:
        """Waits until the node serves a linearizable read."""

        def read() -> Any:
            with suppress(Failed):
                return self.post(node, "kv/range", key="AA==")

        self._children.wait_for(read, f"a read from {self.name}", timeout_s)

    def _leads(self, node: int) -> bool:
        status = self.post(node, "maintenance/status")
        return bool(status.get("leader", "0") == status["header"]["member_id"])


class Raftkv(EtcdApi):
    """Runs the build that `python` imports, or the source in the directory `source`."""

    _peer_port_offset = 1  # of the port that the other members connect to

    def __init__(
        self,
        name: str,
        python: str = sys.executable,
        source: Path | None = None,
        *,
        is_deployed: bool = False,
    ) -> None:
        protocols = {name: "grpc"}
        if http_side := {cases.GRPC: cases.HTTP, cases.INTERPRETED: cases.INTERPRETED_HTTP}.get(name):
            protocols[http_side] = "http"
        super().__init__(name, protocols, is_deployed=is_deployed)
        self._python = python
        self.environment = {
            "RAFTKV_SECRET": secrets.token_hex(32),
            "PYTHONPATH": str(source or ""),
            "PYTHONDONTWRITEBYTECODE": "",  # Otherwise each restart would compile the source again.
        }

    def version(self) -> str:
        program = (
            "import importlib.metadata as m, platform; from raftkv.system.build import BUILD;"
            "print(m.version('raftkv'), f'({BUILD}, on Python {platform.python_version()})')"
        )
        return _output(self._python, "-I", "-c", program)

    def get_command(self, key: str) -> Sequence[str]:
        return [self._python, "-P", "-m", "raftkv", "get", f"--endpoints={self._urls[self.leader()]}", key]

    def snapshots(self) -> list[Snapshots]:
        def value(metric: str, page: str) -> int:
            (text,) = re.findall(rf"^raftkv_{metric} (.+)", page, re.MULTILINE)
            return int(float(text))

        return [
            Snapshots(value("snapshots_made_total", page), value("snapshot_running", page))
            for page in self._get_from_all("/metrics")
        ]

    def is_taking_snapshot(self) -> bool:
        statuses = map(json.loads, self._get_from_all("/v1/status"))
        return any(status["snapshot"]["state"] != "idle" for status in statuses)

    def _get_from_all(self, target: str) -> Iterator[str]:
        authorization = self._token and f"Bearer {self._token}"
        for address in self.addresses:
            yield request(address, "GET", target, tls=self._tls, authorization=authorization).decode()

    def _command(self, node: int, data: Path) -> Sequence[str]:
        peers = [f"{HOST}:{port + self._peer_port_offset}" for port in self.ports]
        deployed = []
        if self._is_deployed:
            (store := data.with_name("store")).mkdir(exist_ok=True)
            deployed = [
                *(f"--tls-cert=n{node}.pem", f"--tls-key=n{node}.key", f"--snapshots={store.as_uri()}"),
                *(f"--peer-tls-cert=n{node}.pem", f"--peer-tls-key=n{node}.key", "--peer-tls-ca=ca.pem"),
                # For etcd's clients, the history would grow as fast as the journal, and no snapshot would be
                # due for minutes. Compacting both systems every few seconds instead would be unfair: it costs
                # etcd almost a third of its rate.
                "--history-bytes-max=64MB",
            ]
        return [
            *(self._python, "-P", "-m", "raftkv", "serve", f"--name=n{node}", f"--data-dir={data}"),
            *(f"--api={self.addresses[node]}", f"--raft={HOST}:{self.ports[node] + 1}"),
            *(f"--member=n{at}={peer},{self._urls[at]}" for at, peer in enumerate(peers)),
            *deployed,
        ]


class DistantRaftkv(Raftkv):
    """Its members reach each other through `delay.py`, whose process comes last in `pids`."""

    _peer_port_offset = 2

    def __init__(self, name: str, round_trip_s: float) -> None:
        super().__init__(name)
        self._round_trip_s = round_trip_s

    def _start_nodes(self) -> None:
        super()._start_nodes()
        routes = (f"{port + self._peer_port_offset}:{port + 1}" for port in self.ports)
        command = [sys.executable, "-m", "loadtest.bench.delay", str(self._round_trip_s / 2), *routes]
        self._children.start("delay", command, {"PYTHONPATH": str(programs.ROOT)})


class Etcd(EtcdApi):
    def __init__(self, program: str = "", *, is_deployed: bool = False) -> None:
        super().__init__(cases.ETCD, {cases.ETCD: "grpc"}, is_deployed=is_deployed)
        self._program = program or programs.etcd()

    def version(self) -> str:
        return _output(self._program, "--version").split()[2]

    def get_command(self, key: str) -> Sequence[str]:
        return [programs.etcdctl(), "get", f"--endpoints={self._urls[self.leader()]}", key]

    def _command(self, node: int, data: Path) -> Sequence[str]:
        client, peers = self._urls[node], [f"{self._scheme}://{HOST}:{port + 1}" for port in self.ports]
        deployed = [
            *(f"--cert-file=n{node}.pem", f"--key-file=n{node}.key"),
            *(f"--peer-cert-file=n{node}.pem", f"--peer-key-file=n{node}.key"),
            *("--peer-trusted-ca-file=ca.pem", "--peer-client-cert-auth"),
        ]
        return [
            *(self._program, f"--name=n{node}", f"--data-dir={data}", "--log-level=error"),
            *(f"--listen-client-urls={client}", f"--advertise-client-urls={client}"),
            *(f"--listen-peer-urls={peers[node]}", f"--initial-advertise-peer-urls={peers[node]}"),
            "--initial-cluster=" + ",".join(f"n{at}={url}" for at, url in enumerate(peers)),
            f"--quota-backend-bytes={8 << 30}",
            *(deployed if self._is_deployed else ()),
        ]


class Nats(Cluster):
    warm_up_s = 1.0

    def __init__(self) -> None:
        super().__init__(cases.NATS, {cases.NATS: "nats"})
        self._program = programs.go_program("nats-server")

    def version(self) -> str:
        return _output(self._program, "--version").rpartition("v")[2]

    def _command(self, node: int, data: Path) -> Sequence[str]:
        routes = [f"nats://{HOST}:{port + 1}" for port in self.ports]
        settings = {
            "server_name": self.addresses[node],
            "listen": self.addresses[node],
            "jetstream": {"store_dir": str(data), "sync_interval": "always"},
            "cluster": {"name": "bench", "listen": f"{HOST}:{self.ports[node] + 1}", "routes": routes},
        }
        (data / "settings").write_text(json.dumps(settings, indent=1))
        return [self._program, "--config", str(data / "settings")]

    def _leads(self, node: int) -> bool:
        """Each bucket has its own leader, which the load generator finds through the first node."""
        return all(map(listens, self.ports))


class AiohttpWeb(Cluster):
    """A single process of `aiohttp_server.py`."""

    def __init__(self) -> None:
        super().__init__(cases.AIOHTTP, {cases.AIOHTTP: "http"})
        self.environment = {"PYTHONPATH": str(programs.ROOT)}

    def version(self) -> str:
        return importlib.metadata.version("aiohttp")

    def _command(self, node: int, data: Path) -> Sequence[str]:
        return [sys.executable, "-m", "loadtest.bench.aiohttp_server", HOST, str(self.ports[node])]

    def _start_nodes(self) -> None:
        self._children.start("0", self._command(0, self._children.directory), self.environment)

    def _leads(self, node: int) -> bool:
        return listens(self.ports[node])


class ZooKeeper(Cluster):
    warm_up_s = 24.0  # The JVM compiles only what has run many times.

    def __init__(self) -> None:
        super().__init__(cases.ZOOKEEPER, {cases.ZOOKEEPER: "zookeeper"})
        self._java = programs.zookeeper()

    def version(self) -> str:
        text = _output(*self._java, "org.apache.zookeeper.version.VersionInfoMain")
        return text.partition("version ")[2].split()[0]

    def _command(self, node: int, data: Path) -> Sequence[str]:
        settings = [
            *("tickTime=2000", "initLimit=10", "syncLimit=5"),  # as in its sample file
            *(f"dataDir={data}", f"clientPort={self.ports[node]}", f"clientPortAddress={HOST}"),
            "admin.enableServer=false",
            "maxClientCnxns=0",  # Each load keeps its own connections, and the default allows only 60.
            *(f"server.{at + 1}={HOST}:{port + 1}:{port + 2}" for at, port in enumerate(self.ports)),
        ]
        (data / "myid").write_text(str(node + 1))
        (data / "settings").write_text("\n".join(settings))
        return [*self._java, "org.apache.zookeeper.server.quorum.QuorumPeerMain", str(data / "settings")]

    def _leads(self, node: int) -> bool:
        with socket.create_connection((HOST, self.ports[node]), TIMEOUT_S) as connection:
            connection.sendall(b"srvr")
            with connection.makefile("rb") as response:
                return b"Mode: leader" in response.read()


@contextmanager
def running(clusters: Sequence[Cluster], directory: Path) -> Iterator[None]:
    with ExitStack() as stack:
        for cluster in clusters:
            cluster.start(directory)
            stack.callback(cluster.stop)
        for cluster in clusters:
            cluster.leader()
            if isinstance(cluster, EtcdApi):
                for node in NODES:
                    cluster.wait_until_serving(node)
        yield


def request(
    address: str,
    method: str,
    target: str,
    body: str = "",
    timeout_s: float = TIMEOUT_S,
    content_type: str = "application/json",
    *,
    tls: ssl.SSLContext | None = None,
    authorization: str = "",
) -> bytes:
    """Sends one request on a new connection. Raises Failed unless the status is 2xx."""
    connection = (
        http.client.HTTPSConnection(address, timeout=timeout_s, context=tls)
        if tls
        else http.client.HTTPConnection(address, timeout=timeout_s)
    )
    headers = {"Content-Type": content_type} | ({"Authorization": authorization} if authorization else {})
    try:
        connection.request(method, target, body or None, headers)
        response = connection.getresponse()
        content = response.read()
    except (OSError, http.client.HTTPException) as error:
        raise Failed(f"{method} {target}: {error!r}") from error
    finally:
        connection.close()
    if response.status // 100 != 2:
        raise Failed(f"{method} {target}: {response.status} {content[:200]!r}")
    return content


def _output(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
