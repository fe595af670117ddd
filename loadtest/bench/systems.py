"""The systems under test. Each starts with fresh data, on loopback, with default settings.

Load always goes to the leader, so no system pays for a redirect or a proxied request. After each case the
results are verified on the system itself (`writes_made`, `fetch`), because a fast load generator checks
little more than the response status.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import shutil
import ssl
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from cluster.certificate_authority import LOCAL_HOSTS, make_all
from cluster.local import LocalCluster, find_base_port
from loadtest.bench import load
from loadtest.bench.load import Load
from loadtest.bench.processes import Children, cpu_seconds, listens, with_children
from loadtest.bench.requests import Case, Operation, encoded, key, requests, with_header
from raftkv.net.tls.contexts import client_context

ROOT = Path(__file__).resolve().parents[2]
TIMEOUT_SECONDS = 10.0
FILLING_THREADS = 16
READS_AND_WRITES: tuple[Operation, ...] = ("put", "get", "stale", "mix")


class Refused(Exception):
    """A system returned an error for a request outside the load."""


class System(ABC):
    """A system of one or more processes. It can be started and stopped repeatedly."""

    name: str
    about: str
    operations: tuple[Operation, ...]
    stores = True  # False if written values cannot be read back
    address: str  # host:port of the node that receives the load
    in_memory = False  # True if its directory belongs on a tmpfs

    def __init__(self, programs: Path) -> None:
        self.programs = programs  # where the Go load generators are built

    def missing(self) -> str | None:
        """Describes what must be installed, or returns None if nothing is missing."""
        return wrk_missing()

    @abstractmethod
    def start(self, directory: Path) -> None:
        """Starts the system in the empty `directory`, and returns once it accepts writes."""

    @abstractmethod
    def find_leader(self) -> None:
        """Sets `address` to the current leader, without writing anything."""

    @abstractmethod
    def stop(self) -> None: ...

    @property
    @abstractmethod
    def pids(self) -> list[int]: ...

    @abstractmethod
    def run(self, case: Case, tag: str, seconds: int) -> Load: ...

    @abstractmethod
    def store(self, number: int, content: str) -> None:
        """Puts one key, or raises Refused."""

    def store_all(self, contents: Mapping[int, str]) -> None:
        """Puts many keys, in any order."""
        with ThreadPoolExecutor(FILLING_THREADS) as threads:
            list(threads.map(self.store, contents.keys(), contents.values()))

    @abstractmethod
    def fetch(self, number: int) -> str | None:
        """Returns the key's current value, or None if it is absent."""

    def writes_made(self) -> int | None:
        """Returns a counter that every write increments, or None if the system has none."""
        return None

    def version(self) -> str:
        return ""

    def cpu_seconds(self) -> float:
        return cpu_seconds(with_children(self.pids))


def http_request(
    address: str,
    method: str,
    target: str,
    body: str = "",
    content_type: str = "",
    *,
    headers: Mapping[str, str] | None = None,
    tls: ssl.SSLContext | None = None,
    timeout_s: float = TIMEOUT_SECONDS,
) -> bytes:
    """Sends one request on a new connection. Raises Refused unless the status is 2xx."""
    connection = http.client.HTTPConnection(address, timeout=timeout_s)
    if tls is not None:
        connection = http.client.HTTPSConnection(address, timeout=timeout_s, context=tls)
    all_headers = {**({"Content-Type": content_type} if content_type else {}), **(headers or {})}
    try:
        connection.request(method, target, body.encode() or None, all_headers)
        response = connection.getresponse()
        content = response.read()
    except (OSError, http.client.HTTPException) as error:
        raise Refused(f"{method} {target}: {error!r}") from error
    finally:
        connection.close()
    if response.status // 100 != 2:
        raise Refused(f"{method} {target}: {response.status} {content[:200]!r}")
    return content


def free_ports(count: int) -> list[int]:
    base = find_base_port(count)
    return [base + 10 * number for number in range(count)]


def package_missing(program: str, package: str) -> str | None:
    if shutil.which(program):
        return None
    return f"{program} is not installed: apt-get install --no-install-recommends {package}"


def wrk_missing() -> str | None:
    return package_missing("wrk", "wrk")


def first_line(*command: str) -> str:
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        output = subprocess.run(command, capture_output=True, text=True, timeout=10, check=False)
        return (output.stdout or output.stderr).strip().splitlines()[0]
    return "unknown"


class Raftkv(System):
    name = "raftkv"
    about = "three nodes, fsync on a majority"
    operations = (*READS_AND_WRITES, "batch")
    tls = False
    auth = False
    extra_args: tuple[str, ...] = ()
    environment: Mapping[str, str] = {}

    def start(self, directory: Path) -> None:
        self._cluster = LocalCluster(
            directory,
            base_port=find_base_port(),
            extra_args=self.extra_args,
            env=self.environment,
            tls=self.tls,
            auth=self.auth,
        )
        self._cluster.start_all()
        self._cluster.wait_ready()
        self.find_leader()

    def find_leader(self) -> None:
        self.address = self._cluster.api_url(self._cluster.wait_leader()).partition("://")[2]

    @property
    def addresses(self) -> list[str]:
        return [self._cluster.api_url(name).partition("://")[2] for name in self._cluster.names]

    def restart(self, node: int) -> None:
        """Kills the node at this position in `addresses`, and starts it again without waiting for it."""
        name = self._cluster.names[node]
        self._cluster.kill(name)
        self._cluster.start(name)

    def stop(self) -> None:
        self._cluster.stop_all()
        self._cluster.close()

    @property
    def pids(self) -> list[int]:
        return [pid for name in self._cluster.names if (pid := self._cluster.pid(name)) is not None]

    def run(self, case: Case, tag: str, seconds: int) -> Load:
        scheme = "https" if self.tls else "http"
        messages = requests("raftkv", case, tag)
        if self.auth:
            messages = [with_header(each, "Authorization", f"Bearer {self.load_token}") for each in messages]
        return load.wrk(f"{scheme}://{self.address}", messages, case, seconds)

    @property
    def load_token(self) -> str | None:
        return self._cluster.token

    def _request(self, method: str, target: str, body: str = "") -> bytes:
        headers = {"Authorization": f"Bearer {self._cluster.token}"} if self.auth else {}
        return http_request(self.address, method, target, body, headers=headers, tls=self._cluster.client_tls)

    def store(self, number: int, content: str) -> None:
        self._request("PUT", f"/v1/kv/{key(number)}", content)

    def fetch(self, number: int) -> str | None:
        return self._request("GET", f"/v1/kv/{key(number)}").decode()

    def writes_made(self) -> int | None:
        return int(json.loads(self._request("GET", "/v1/status"))["revision"])

    def version(self) -> str:
        return first_line("git", "-C", str(ROOT), "describe", "--always", "--dirty")


class RaftkvGuarded(Raftkv):
    """The load uses a token that has a role. wrk does not verify the certificate."""

    name = "raftkv-guarded"
    about = "the same with TLS everywhere, tokens, roles, and reads and writes in the audit log"
    tls = auth = True

    def start(self, directory: Path) -> None:
        self.extra_args = ("--audit", "all", "--audit-file", str(directory / "audit.log"))
        super().start(directory)
        grants = [{"role": role, "prefix": ""} for role in ("read", "write")]
        self._request("PUT", "/v1/roles/load", json.dumps({"grants": grants}))
        response = self._request(
            "POST", "/v1/tokens", json.dumps({"name": "load", "grants": [{"role": "load"}]})
        )
        self._load_token: str = json.loads(response)["token"]

    @property
    def load_token(self) -> str:
        return self._load_token


class RaftkvEncrypted(Raftkv):
    name = "raftkv-encrypted"
    about = "the same with encrypted data directories"
    operations = ("put",)
    extra_args = ("--encrypt-data-dir",)
    environment = {"RAFTKV_BACKUP_KEY": "5e" * 32}  # noqa: RUF012  # never changed


class RaftkvWithLeases(Raftkv):
    name = "raftkv-lease"
    about = "the same with --read-lease: the leader trusts its clock and skips the read quorum"
    operations = ("get",)
    extra_args = ("--read-lease",)


class RaftkvInMemory(Raftkv):
    """Runs with default settings. `campaign.py` puts its directory on a tmpfs."""

    name = "raftkv-tmpfs"
    about = "the same on a tmpfs, where an fsync costs nothing"
    operations = ("put",)
    in_memory = True

    def missing(self) -> str | None:
        return wrk_missing() or (None if Path("/dev/shm").is_dir() else "there is no /dev/shm")


class WithChildren(System):
    """A system of plain child processes, one for each of `_ports` and in that order."""

    _children: Children
    _ports: list[int]

    def find_leader(self) -> None:
        self._children.wait_until(self._poll_leader, "reporting a leader")

    @property
    def addresses(self) -> list[str]:
        return [f"127.0.0.1:{port}" for port in self._ports]

    def _poll_leader(self) -> bool:
        """Sets `address` and returns True if there is a leader."""
        return True

    def stop(self) -> None:
        self._children.end()

    @property
    def pids(self) -> list[int]:
        return self._children.pids


class Ceiling(WithChildren):
    name = "ceiling"
    about = "raftkv's own protocol in one process, with constant responses"
    operations = ("put", "get", "stale")
    stores = False

    def start(self, directory: Path) -> None:
        """The process serves one value size, so `store` starts it, and restarts it when the size changes."""
        self._size = 0
        self._children = Children(directory)

    def _serve(self, size: int) -> None:
        self._children.end()
        self._size = size
        (port,) = free_ports(1)
        self.address = f"127.0.0.1:{port}"
        self._children.start(
            "ceiling",
            [sys.executable, "-m", "loadtest.bench.ceiling", str(port), str(size)],
            env={"PYTHONPATH": str(ROOT)},
        )
        self._children.wait_until(lambda: listens(port), "listening")

    def run(self, case: Case, tag: str, seconds: int) -> Load:
        return load.wrk(f"http://{self.address}", requests("raftkv", case, tag), case, seconds)

    def store(self, number: int, content: str) -> None:
        if self._size != len(content):
            self._serve(len(content))
        http_request(self.address, "PUT", f"/v1/kv/{key(number)}", content)

    def fetch(self, number: int) -> str | None:
        return None


class Etcd(WithChildren):
    """The etcd server, shared by all of its client protocols."""

    operations = READS_AND_WRITES
    extra_args: tuple[str, ...] = ()
    _tls: ssl.SSLContext | None = None
    _headers: Mapping[str, str] = {}

    @property
    def _program(self) -> str:
        """Returns the binary built from `go/etcd-server` if it exists, and otherwise the installed etcd."""
        built = self.programs / "etcd-server"
        return str(built.absolute()) if built.exists() else "etcd"

    def missing(self) -> str | None:
        if load.go_tool() is not None and go_missing("etcd-server", self.programs) is None:
            return wrk_missing()
        return package_missing("etcd", "etcd-server") or wrk_missing()

    def start(self, directory: Path) -> None:
        self._children = Children(directory)
        self._ports = ports = free_ports(3)
        self._names = names = [f"e{number + 1}" for number in range(3)]
        base = f"http{'' if self._tls is None else 's'}://127.0.0.1"
        peers = ",".join(f"{name}={base}:{port + 1}" for name, port in zip(names, ports, strict=True))
        for name, port in zip(names, ports, strict=True):
            client, peer = f"{base}:{port}", f"{base}:{port + 1}"
            self._children.start(
                name,
                [
                    *(self._program, "--name", name, "--data-dir", str(directory / name)),
                    *("--listen-client-urls", client, "--advertise-client-urls", client),
                    *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
                    *("--initial-cluster", peers, "--initial-cluster-state", "new"),
                    *("--log-level", "error"),
                    *self._tls_arguments(directory),
                    *self.extra_args,
                ],
            )
        self.find_leader()

    def restart(self, node: int) -> None:
        """See `Raftkv.restart`."""
        self._children.restart(self._names[node])

    def _tls_arguments(self, directory: Path) -> Sequence[str]:
        return ()

    def _poll_leader(self) -> bool:
        for port in self._ports:
            with contextlib.suppress(Refused):
                status = self._post(f"127.0.0.1:{port}", "/v3/maintenance/status", {})
                if status.get("leader", "0") == status["header"]["member_id"]:
                    self.address = f"127.0.0.1:{port}"
                    return True
        return False

    def _post(self, address: str, target: str, document: dict[str, Any]) -> dict[str, Any]:
        body, headers = json.dumps(document), self._headers
        response: dict[str, Any] = json.loads(
            http_request(address, "POST", target, body, "application/json", headers=headers, tls=self._tls)
        )
        return response

    def store(self, number: int, content: str) -> None:
        self._post(self.address, "/v3/kv/put", {"key": encoded(key(number)), "value": encoded(content)})

    def fetch(self, number: int) -> str | None:
        kvs = self._post(self.address, "/v3/kv/range", {"key": encoded(key(number))}).get("kvs", [])
        return base64.b64decode(kvs[0]["value"]).decode() if kvs else None

    def writes_made(self) -> int | None:
        return int(self._post(self.address, "/v3/maintenance/status", {})["header"]["revision"])

    def version(self) -> str:
        return first_line(self._program, "--version")


class EtcdGateway(Etcd):
    name = "etcd-json"
    about = "three nodes, through etcd's built-in JSON gateway"

    def run(self, case: Case, tag: str, seconds: int) -> Load:
        return load.wrk(f"http://{self.address}", requests("etcd", case, tag), case, seconds)


class EtcdSecured(EtcdGateway):
    """The load uses the token of a user that has a role."""

    name = "etcd-secured"
    about = "the same gateway with etcd's users and tokens, and TLS for clients and between members"

    def start(self, directory: Path) -> None:
        make_all(directory / "tls", [("etcd", LOCAL_HOSTS)])
        self._tls, self._headers = client_context(directory / "tls" / "ca.pem"), {}
        super().start(directory)
        everything = {"permType": "READWRITE", "key": encoded("\0"), "range_end": encoded("\0")}
        self._auth_request("role/add", {"name": "load"})
        self._auth_request("role/grant", {"name": "load", "perm": everything})
        for user, role in (("root", "root"), ("load", "load")):
            self._auth_request("user/add", {"name": user, "password": user})
            self._auth_request("user/grant", {"user": user, "role": role})
        self._auth_request("enable", {})
        tokens = {
            user: self._auth_request("authenticate", {"name": user, "password": user})["token"]
            for user in ("root", "load")
        }
        self._headers, self._load_token = {"Authorization": tokens["root"]}, tokens["load"]

    def _auth_request(self, action: str, document: dict[str, Any]) -> dict[str, Any]:
        return self._post(self.address, f"/v3/auth/{action}", document)

    def _tls_arguments(self, directory: Path) -> Sequence[str]:
        cert, key, ca = (str(directory / "tls" / name) for name in ("etcd.pem", "etcd.key", "ca.pem"))
        return (
            *("--cert-file", cert, "--key-file", key),
            *("--peer-cert-file", cert, "--peer-key-file", key, "--peer-trusted-ca-file", ca),
            "--peer-client-cert-auth",
        )

    def run(self, case: Case, tag: str, seconds: int) -> Load:
        messages = [
            with_header(each, "Authorization", self._load_token) for each in requests("etcd", case, tag)
        ]
        return load.wrk(f"https://{self.address}", messages, case, seconds)


class EtcdGrpc(Etcd):
    name = "etcd-grpc"
    about = f"three nodes, through etcd's own Go client, {load.GRPC_CONNECTIONS} gRPC connections"

    def missing(self) -> str | None:
        return super().missing() or go_missing("etcd", self.programs)

    def run(self, case: Case, tag: str, seconds: int) -> Load:
        return load.go_client(self.programs / "etcd", self.address, case, tag, seconds)


class RaftkvGrpc(Raftkv):
    name = "raftkv-grpc"
    about = f"three nodes, through etcd's own Go client, {load.GRPC_CONNECTIONS} gRPC connections"
    operations = READS_AND_WRITES

    def missing(self) -> str | None:
        return super().missing() or go_missing("etcd", self.programs)

    def run(self, case: Case, tag: str, seconds: int) -> Load:
        return load.go_client(self.programs / "etcd", self.address, case, tag, seconds)


def go_missing(name: str, programs: Path) -> str | None:
    """Builds the Go program, which takes a minute the first time. Returns the reason if that fails."""
    if load.go_tool() is None:
        return "no Go compiler: apt-get install --no-install-recommends golang-go golang-etcd-server-dev"
    if name == "etcd" and not (load.GO_SYSTEM_PATHS / "src/go.etcd.io/etcd/clientv3").is_dir():
        return (
            "etcd's Go client is missing: apt-get install --no-install-recommends golang-etcd-server-dev "
            "(Debian 12; go/etcd does not build with the version in other releases)"
        )
    try:
        load.build(name, programs)
    except load.LoadFailed as error:
        return str(error)
    return None


SYSTEMS: dict[str, type[System]] = {
    each.name: each
    for each in (
        *(Raftkv, RaftkvGrpc, EtcdGateway, EtcdGrpc, Ceiling, RaftkvInMemory),
        *(RaftkvGuarded, RaftkvEncrypted, RaftkvWithLeases, EtcdSecured),
    )
}
