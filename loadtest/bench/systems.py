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
import socket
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

    def kill_leader(self) -> None:
        """Sends SIGKILL to the leader. `find_leader` finds the next one."""
        raise NotImplementedError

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
) -> bytes:
    """Sends one request on a new connection. Raises Refused unless the status is 2xx."""
    connection = http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)
    if tls is not None:
        connection = http.client.HTTPSConnection(address, timeout=TIMEOUT_SECONDS, context=tls)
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

    def kill_leader(self) -> None:
        self._cluster.kill(self._cluster.wait_leader())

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


class RaftkvWithTokens(Raftkv):
    name = "raftkv-tokens"
    about = "the same with --auth tokens; every request has a token"
    auth = True


class RaftkvSecured(RaftkvWithTokens):
    """wrk does not verify the certificate, which would only cost the client."""

    name = "raftkv-secured"
    about = "the same with tokens, and TLS for clients and between members"
    tls = True


class RaftkvGuarded(RaftkvSecured):
    """The load uses a token that has a role."""

    name = "raftkv-guarded"
    about = "the same with roles, and reads and writes in the audit log"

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

    def kill_leader(self) -> None:
        number = self._ports.index(int(self.address.rpartition(":")[2]))
        self._children.kill(self._children.names[number])
        del self._ports[number]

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
    kind = "protocol"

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
            [sys.executable, "-m", "loadtest.bench.ceiling", self.kind, str(port), str(size)],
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


class ParserCeiling(Ceiling):
    name = "parser-ceiling"
    about = "a bare httptools parser in one process, with constant responses"
    kind = "parser"


class Etcd(WithChildren):
    """The etcd server, shared by all of its client protocols."""

    operations = READS_AND_WRITES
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
        names = [f"e{number + 1}" for number in range(3)]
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
                ],
            )
        self.find_leader()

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


class Consul(WithChildren):
    name = "consul"
    about = "three servers, through Consul's HTTP API"
    operations = READS_AND_WRITES

    def missing(self) -> str | None:
        if shutil.which("consul") is None:
            return "consul is not installed: get it from HashiCorp or conda-forge"
        return wrk_missing()

    def start(self, directory: Path) -> None:
        self._children = Children(directory)
        self._ports = ports = free_ports(3)
        joins = [word for port in ports for word in ("-retry-join", f"127.0.0.1:{port + 2}")]
        for number, port in enumerate(ports, start=1):
            listeners = {
                "http": port,
                "server": port + 1,
                "serf_lan": port + 2,
                "serf_wan": -1,
                "dns": -1,
                "grpc": -1,
            }
            settings = directory / f"c{number}.json"
            document = {
                "ports": listeners,
                "limits": {"http_max_conns_per_client": 10_000},  # the default is 200
                # The production setting. By default, elections take five times as long.
                "performance": {"raft_multiplier": 1},
                "retry_interval": "1s",
            }
            settings.write_text(json.dumps(document))
            self._children.start(
                f"c{number}",
                [
                    *("consul", "agent", "-server", "-bootstrap-expect", "3", "-node", f"c{number}"),
                    *("-bind", "127.0.0.1", "-client", "127.0.0.1", "-log-level", "err"),
                    *("-data-dir", str(directory / f"c{number}"), "-config-file", str(settings), *joins),
                ],
            )
        self.find_leader()

    def _poll_leader(self) -> bool:
        for port in self._ports:
            with contextlib.suppress(Refused):
                leader = json.loads(http_request(f"127.0.0.1:{port}", "GET", "/v1/status/leader"))
                if leader == f"127.0.0.1:{port + 1}":
                    self.address = f"127.0.0.1:{port}"
                    return True
        return False

    def run(self, case: Case, tag: str, seconds: int) -> Load:
        return load.wrk(f"http://{self.address}", requests("consul", case, tag), case, seconds)

    def store(self, number: int, content: str) -> None:
        http_request(self.address, "PUT", f"/v1/kv/{key(number)}", content)

    def fetch(self, number: int) -> str | None:
        return http_request(self.address, "GET", f"/v1/kv/{key(number)}?consistent&raw").decode()

    def version(self) -> str:
        return first_line("consul", "version")


class Nats(WithChildren):
    name = "nats"
    about = "three servers, JetStream's key-value store with three replicas and `sync_interval: always`"
    operations = ("put", "stale")  # NATS has no linearizable read
    _timeout = "10s"

    def missing(self) -> str | None:
        return go_missing("nats-server", self.programs) or go_missing("nats", self.programs)

    def start(self, directory: Path) -> None:
        self._children = Children(directory)
        self._ports = ports = free_ports(3)
        self._timeout = "10s"
        routes = ", ".join(f"nats://127.0.0.1:{port + 1}" for port in ports)
        for port in ports:
            settings = directory / f"{port}.conf"
            settings.write_text(
                f"server_name: n{port}\nlisten: 127.0.0.1:{port}\n"
                f"jetstream {{ store_dir: {directory / str(port)}, sync_interval: always }}\n"
                f"cluster {{ name: bench, listen: 127.0.0.1:{port + 1}, routes: [{routes}] }}\n"
            )
            self._children.start(f"n{port}", [str(self._program("nats-server")), str(settings)])
        self.address = f"127.0.0.1:{ports[0]}"
        self._children.wait_until(self._has_bucket, "accepting a bucket")
        self.find_leader()

    def _program(self, name: str) -> Path:
        return (self.programs / name).absolute()

    def _client(self, operation: str, *arguments: str, lines: str = "") -> str:
        """Sends one request through the load generator. Raises Refused."""
        flags = ("-endpoint", self.address, "-timeout", self._timeout)
        command = [str(self._program("nats")), *flags, "-operation", operation, *arguments]
        result = subprocess.run(command, input=lines, capture_output=True, text=True, timeout=30, check=False)
        if result.returncode != 0:
            raise Refused(f"{operation}: {result.stderr}")
        return result.stdout

    def kill_leader(self) -> None:
        """Requests sent before a new leader is elected get no response and must be retried."""
        super().kill_leader()
        self._timeout = "250ms"

    def _has_bucket(self) -> bool:
        with contextlib.suppress(Refused, subprocess.TimeoutExpired):
            self._client("create")
            return True
        return False

    def _poll_leader(self) -> bool:
        for port in self._ports:
            self.address = f"127.0.0.1:{port}"
            with contextlib.suppress(Refused, subprocess.TimeoutExpired):
                leader = self._client("leader").split()[0]
                if leader.startswith("n"):
                    self.address = f"127.0.0.1:{leader[1:]}"
                    return True
        return False

    def run(self, case: Case, tag: str, seconds: int) -> Load:
        return load.go_client(self.programs / "nats", self.address, case, tag, seconds)

    def store(self, number: int, content: str) -> None:
        self.store_all({number: content})

    def store_all(self, contents: Mapping[int, str]) -> None:
        self._client("store", lines="".join(f"{number} {content}\n" for number, content in contents.items()))

    def fetch(self, number: int) -> str | None:
        return self._client("fetch", "-key", str(number))

    def writes_made(self) -> int | None:
        return int(self._client("leader").split()[1])

    def version(self) -> str:
        return first_line(str(self._program("nats-server")), "--version")


class Redis(WithChildren):
    name = "redis"
    about = "one server and one replica, AOF with fsync always, WAIT 1 after each write; no consensus"
    operations = ("put", "stale", "mix")

    def missing(self) -> str | None:
        return package_missing("redis-server", "redis-server") or go_missing("redis", self.programs)

    def start(self, directory: Path) -> None:
        self._children = Children(directory)
        first, second = free_ports(2)
        self.address = f"127.0.0.1:{first}"
        for name, port, extra in (
            ("r1", first, ()),
            ("r2", second, ("--replicaof", f"127.0.0.1 {first}")),
        ):
            (directory / name).mkdir()
            self._children.start(
                name,
                [
                    *("redis-server", "--port", str(port), "--bind", "127.0.0.1"),
                    *("--dir", str(directory / name)),
                    *("--appendonly", "yes", "--appendfsync", "always", "--save", "", *extra),
                    *("--repl-diskless-sync-delay", "0", "--daemonize", "no"),
                ],
            )
        self._children.wait_until(self._replicates, "replicating")

    def _replicates(self) -> bool:
        with contextlib.suppress(OSError, Refused):
            return "state=online" in self._info("replication")
        return False

    def _command(self, *arguments: str) -> str | None:
        host, _, port = self.address.partition(":")
        with socket.create_connection((host, int(port)), timeout=TIMEOUT_SECONDS) as connection:
            text = f"*{len(arguments)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in arguments)
            connection.sendall(text.encode())
            with connection.makefile("rb") as responses:
                line = responses.readline().decode().strip()
                if line.startswith("-") or not line:
                    raise Refused(f"redis {arguments[0]}: {line}")
                if not line.startswith("$"):
                    return line[1:]
                size = int(line[1:])
                return None if size < 0 else responses.read(size).decode()

    def _info(self, section: str) -> str:
        return self._command("INFO", section) or ""

    def run(self, case: Case, tag: str, seconds: int) -> Load:
        return load.go_client(self.programs / "redis", self.address, case, tag, seconds)

    def store(self, number: int, content: str) -> None:
        self._command("SET", key(number), content)

    def fetch(self, number: int) -> str | None:
        return self._command("GET", key(number))

    def writes_made(self) -> int | None:
        for line in self._info("commandstats").splitlines():
            if line.startswith("cmdstat_set:calls="):
                return int(line.split("=")[1].split(",")[0])
        return 0

    def version(self) -> str:
        return first_line("redis-server", "--version")


class PlainPySyncObj(WithChildren):
    name = "pysyncobj"
    about = "three nodes of stock PySyncObj behind Python's own HTTP server, nothing fsynced"
    operations = ("put", "stale", "mix")

    def start(self, directory: Path) -> None:
        self._children = Children(directory)
        self._ports = ports = free_ports(3)
        for port in ports:
            addresses = [f"127.0.0.1:{each + 1}" for each in ports if each != port]
            self._children.start(
                f"p{port}",
                [
                    *(sys.executable, "-P", str(Path(__file__).with_name("plain_pysyncobj.py")), str(port)),
                    *(f"127.0.0.1:{port + 1}", str(directory / f"journal-{port}"), *addresses),
                ],
            )
        self._children.wait_until(self._accepts_writes, "accepting writes")

    def _accepts_writes(self) -> bool:
        """PySyncObj reports a leader some time before it accepts writes."""
        if self._poll_leader():
            with contextlib.suppress(Refused):
                self.store(0, "ready")
                return True
        return False

    def _poll_leader(self) -> bool:
        for port in self._ports:
            with contextlib.suppress(Refused):
                if http_request(f"127.0.0.1:{port}", "GET", "/leader") == b"yes":
                    self.address = f"127.0.0.1:{port}"
                    return True
        return False

    def run(self, case: Case, tag: str, seconds: int) -> Load:
        return load.wrk(f"http://{self.address}", requests("plain", case, tag), case, seconds)

    def store(self, number: int, content: str) -> None:
        http_request(self.address, "POST", f"/{key(number)}", content)

    def fetch(self, number: int) -> str | None:
        return http_request(self.address, "GET", f"/{key(number)}").decode()


SYSTEMS: dict[str, type[System]] = {
    each.name: each
    for each in (
        *(Raftkv, RaftkvGrpc, EtcdGateway, EtcdGrpc, Redis, PlainPySyncObj),
        *(Ceiling, ParserCeiling, RaftkvInMemory, RaftkvWithTokens, RaftkvSecured, RaftkvGuarded),
        *(RaftkvEncrypted, RaftkvWithLeases, EtcdSecured, Consul, Nats),
    )
}
