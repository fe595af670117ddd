"""HAProxy in front of a local cluster, with its plain `option httpchk` and without any retry."""

from __future__ import annotations

import csv
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass

from cluster.local import find_base_port
from cluster.local.nodes import get
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_until

PROGRAM = shutil.which("haproxy") or "/usr/sbin/haproxy"
NOTICES_WITHIN_S = 2  # It needs two checks, 250 ms apart. The rest is for a busy machine.

CONFIGURATION = """
defaults
    retries 0
    timeout connect 5s
    timeout check 5s
    timeout client 1m
    timeout server 1m
    default-server check inter 250ms fall 2 rise 1
listen http
    bind 127.0.0.1:{http_port}
    mode http
    option httpchk
{servers}
listen grpc
    bind 127.0.0.1:{grpc_port}
    mode tcp
    option httpchk
{servers}
listen statistics
    bind 127.0.0.1:{statistics_port}
    mode http
    stats enable
    stats uri /
"""


@dataclass(frozen=True, slots=True)
class Haproxy:
    http_port: int
    grpc_port: int
    statistics_port: int

    def uses(self, name: str) -> bool:
        """Whether both of its listeners count this node as up."""
        _, body = get(f"http://127.0.0.1:{self.statistics_port}/;csv")
        rows = csv.DictReader(body.decode().splitlines())
        return [row["status"] for row in rows if row["svname"] == name] == ["UP", "UP"]


@contextmanager
def haproxy_for(cluster: LocalCluster) -> Iterator[Haproxy]:
    port = find_base_port(1)
    proxy = Haproxy(http_port=port, grpc_port=port + 1, statistics_port=port + 2)
    servers = "\n".join(f"    server {name} 127.0.0.1:{cluster.api_port(name)}" for name in cluster.names)
    path = cluster.data_dir / "haproxy.cfg"
    path.write_text(CONFIGURATION.format(servers=servers, **asdict(proxy)))
    with path.with_suffix(".log").open("wb") as log:
        process = subprocess.Popen([PROGRAM, "-db", "-f", path], stdout=log, stderr=log)
    try:
        wait_until(lambda: process.poll() is not None or all(map(proxy.uses, cluster.names)))
        assert process.poll() is None, path.with_suffix(".log").read_text()
        yield proxy
    finally:
        process.kill()
        process.wait()
