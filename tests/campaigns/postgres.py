"""PostgreSQL under Patroni on raftkv, each database and each node in a network namespace of its own.

A fault treats a database as a machine: everything in its namespace is killed or paused at once. PostgreSQL
refuses to run as root, so Patroni runs as Debian's user `postgres`.
"""

from __future__ import annotations

import contextlib
import json
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from cluster.local import get
from tests.campaigns import network
from tests.campaigns.network import Network
from tests.support.local_cluster import LocalCluster

PORT = 5432
REST_PORT = 8008
POLL_SECONDS = 0.1
END_SECONDS = 20.0  # for killed processes to be gone, on a busy machine
# Patroni's recommended minimum: loop_wait + 2 * retry_timeout <= ttl.
TIMES = {"ttl": 20, "loop_wait": 2, "retry_timeout": 9}


def unavailable() -> str | None:
    """Returns why this can't run on this machine, or None if it can."""
    missing = [program for program in ("patroni", "pg_lsclusters") if shutil.which(program) is None]
    if missing:
        return f"not installed: {', '.join(missing)} (apt install postgresql patroni)"
    return network.unavailable()


def patroni_release() -> tuple[int, ...]:
    """Returns the version of the first Patroni in PATH."""
    output = subprocess.run(["patroni", "--version"], capture_output=True, text=True, check=True).stdout
    return tuple(int(number) for number in output.split()[-1].split(".")[:3])


class Databases:
    """Starts, kills and pauses databases. Their data is in `directory`, which `postgres` owns."""

    def __init__(self, directory: Path, links: Network, names: Sequence[str], stores: Sequence[str]) -> None:
        self.names = tuple(names)
        self._directory = directory
        self._links = links
        self._stores = stores
        self._user = pwd.getpwnam("postgres")
        self._patronis: dict[str, subprocess.Popen[bytes]] = {}
        os.chown(directory, self._user.pw_uid, self._user.pw_gid)

    def host(self, name: str) -> str:
        return self._links.addresses[name]

    def start(self, name: str) -> None:
        """Starts Patroni, which starts PostgreSQL in the background."""
        settings = self._directory / f"{name}.yml"
        settings.write_text(json.dumps(self._settings(name)))  # JSON is valid YAML.
        user = ["--setuid", str(self._user.pw_uid), "--setgid", str(self._user.pw_gid)]
        with self.log_path(name).open("ab") as log:
            self._patronis[name] = subprocess.Popen(
                [*self._links.command_prefix(name), *user, "patroni", str(settings)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._directory,
                env={"PATH": os.environ["PATH"], "HOME": str(self._directory), "LC_ALL": "C.UTF-8"},
                start_new_session=True,
            )

    def log_path(self, name: str) -> Path:
        return self._directory / f"{name}.log"

    def kill(self, name: str) -> None:
        """Kills every process in the namespace, and waits until all are gone."""
        deadline = time.monotonic() + END_SECONDS
        while pids := self._pids(name):
            assert time.monotonic() < deadline, f"{name}: {pids} outlive SIGKILL"
            _signal(pids, signal.SIGKILL)
            time.sleep(POLL_SECONDS)
        self._patronis.pop(name).wait()

    def pause(self, name: str) -> None:
        _signal(self._pids(name), signal.SIGSTOP)

    def pause_patroni(self, name: str) -> None:
        """Pauses Patroni only, so PostgreSQL keeps running and cannot be demoted."""
        _signal([self._patronis[name].pid], signal.SIGSTOP)

    def resume(self, name: str) -> None:
        _signal(self._pids(name), signal.SIGCONT)

    def has_standby(self) -> bool:
        """Returns whether raftkv lists a synchronous standby. Patroni promotes no other replica."""
        urls = (f"http://{self.host(name)}:{REST_PORT}/synchronous" for name in self.names)
        return any(get(url)[0] == 200 for url in urls)

    def close(self) -> None:
        for name in tuple(self._patronis):
            self.kill(name)

    def _pids(self, name: str) -> list[int]:
        result = subprocess.run(
            ["ip", "netns", "pids", self._links.namespace(name)], capture_output=True, text=True, check=True
        )
        return [int(pid) for pid in result.stdout.split()]

    def _settings(self, name: str) -> dict[str, Any]:
        host = self.host(name)
        programs = max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: int(path.parent.name))
        return {
            "scope": "campaign",
            "name": name,
            "etcd3": {"hosts": list(self._stores)},
            "restapi": {"listen": f"{host}:{REST_PORT}", "connect_address": f"{host}:{REST_PORT}"},
            "bootstrap": {
                "dcs": {**TIMES, "synchronous_mode": True, "postgresql": {"use_pg_rewind": True}},
                "initdb": [{"encoding": "UTF8"}, {"locale": "C.UTF-8"}, "no-sync"],
            },
            "postgresql": {
                "listen": f"{host}:{PORT}",
                "connect_address": f"{host}:{PORT}",
                "bin_dir": str(programs),
                "data_dir": str(self._directory / name),
                "pgpass": str(self._directory / f"{name}.pgpass"),
                "authentication": {
                    "superuser": {"username": "postgres", "password": "postgres"},
                    "replication": {"username": "replicator", "password": "replicator"},
                },
                "parameters": {"unix_socket_directories": "", "shared_buffers": "16MB"},
                "pg_hba": ["host all all samenet trust", "host replication replicator samenet trust"],
                "remove_data_directory_on_rewind_failure": True,
                "remove_data_directory_on_diverged_timelines": True,
            },
        }


def _signal(pids: Sequence[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


@contextmanager
def databases_on_raftkv(count: int) -> Iterator[tuple[LocalCluster, Databases, Network]]:
    """Yields three ready nodes and freshly started databases, with the calling thread in their network.

    The logs are kept if the block raises.
    """
    stores = ("n1", "n2", "n3")
    names = [f"db{number}" for number in range(1, count + 1)]
    directory = Path(tempfile.mkdtemp(prefix="raftkv-postgres-"))
    with ExitStack() as stack:
        links = stack.enter_context(Network([*stores, *names]))
        stack.enter_context(links.entered())
        prefixes = {name: links.command_prefix(name) for name in stores}
        cluster = stack.enter_context(
            LocalCluster(directory / "raftkv", hosts=links.addresses, command_prefix=prefixes)
        )
        cluster.start_all()
        cluster.wait_ready()
        endpoints = [f"{cluster.host(name)}:{cluster.api_port(name)}" for name in stores]
        databases = stack.enter_context(contextlib.closing(Databases(directory, links, names, endpoints)))
        for name in names:
            databases.start(name)
        try:
            yield cluster, databases, links
        except BaseException as error:
            error.add_note(f"The logs and data are in {directory}")
            raise
    shutil.rmtree(directory)
