"""CoreDNS, Traefik and `etcdctl lock` run over TLS, configured as in the manual, on data that etcd wrote."""

import asyncio
import re
import shlex
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest
from click.testing import CliRunner

from cluster.cli import cli
from cluster.local import PORTS_PER_NODE, find_base_port
from tests.etcd.peers import real_etcd
from tests.support.local_cluster import LocalCluster
from tests.support.needs import find_program
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.needs("etcd", "etcdctl", "coredns", "traefik")]

MANUAL = Path(__file__).parents[2] / "docs/etcd/compatibility.md"
ADDRESS = "192.0.2.7"


def etcdctl(*arguments: str) -> None:
    subprocess.run(["etcdctl", "--dial-timeout=60s", "--command-timeout=60s", *arguments], check=True)


def publish(name: str, *options: str) -> None:
    """Writes a record for CoreDNS, and a route for Traefik."""
    etcdctl(*options, "put", f"/skydns/test/example/{name}", f'{{"host": "{ADDRESS}"}}')
    etcdctl(*options, "put", f"traefik/http/routers/{name}/rule", f"Path(`/{name}`)")
    etcdctl(*options, "put", f"traefik/http/routers/{name}/service", "ping@internal")


def resolves(port: int, name: str) -> bool:
    labels = b"".join(bytes([len(label)]) + label.encode() for label in (name, "example", "test", ""))
    query = struct.pack(">6H", 1, 0, 1, 0, 0, 0) + labels + struct.pack(">2H", 1, 1)  # RFC 1035 §4.1, type A
    with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(2)
        client.sendto(query, ("127.0.0.1", port))
        return client.recv(512).endswith(socket.inet_aton(ADDRESS))
    return False


def routes(port: int, name: str) -> bool:
    with suppress(OSError), closing(HTTPConnection("127.0.0.1", port, timeout=10)) as client:
        client.request("GET", f"/{name}")
        return client.getresponse().status == 200
    return False


def documented(program: str, cluster: LocalCluster) -> str:
    """Returns the block under the program's heading, with the cluster's addresses."""
    block = MANUAL.read_text().split(f"### {program}\n")[1].split("```")[1].partition("\n")[2]
    return re.sub(r"(n\d):8400", lambda node: f"127.0.0.1:{cluster.api_port(node[1])}", block)


@contextmanager
def running(folder: Path, program: str, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    command = [find_program(program), *arguments]
    with subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


async def save_from_etcd(file: Path) -> None:
    async with real_etcd(file.parent) as port:
        await asyncio.to_thread(publish, "moved", f"--endpoints=127.0.0.1:{port}")
        await asyncio.to_thread(etcdctl, f"--endpoints=127.0.0.1:{port}", "snapshot", "save", str(file))


def test_programs_work_after_a_move_and_through_the_loss_of_each_node(tmp_path: Path) -> None:
    asyncio.run(save_from_etcd(tmp_path / "etcd.db"))
    base_port = find_base_port(4)
    dns_port, web_port = base_port + 3 * PORTS_PER_NODE, base_port + 3 * PORTS_PER_NODE + 1
    with LocalCluster(tmp_path / "raftkv", base_port=base_port, tls=True) as cluster, ExitStack() as stack:
        members = [f"--member={n}={cluster.raft_address(n)},{cluster.api_url(n)}" for n in cluster.names]
        restore = ["backup", "restore", f"--from={tmp_path}/etcd.db", f"--data-dir={cluster.data_dir}"]
        result = CliRunner().invoke(cli, [*restore, *members])
        assert result.exit_code == 0, result.output
        cluster.start_all()
        cluster.wait_ready()
        folder = cluster.tls_dir

        def start(*command: str) -> subprocess.Popen[bytes]:
            return stack.enter_context(running(folder, *command))

        def wait_until_served(name: str) -> None:
            wait_until(lambda: resolves(dns_port, name))
            wait_until(lambda: routes(web_port, name))

        (folder / "Corefile").write_text(documented("CoreDNS", cluster).replace("{", "{\nbind 127.0.0.1", 1))
        start("coredns", f"-dns.port={dns_port}")
        (folder / "traefik.yml").write_text(
            documented("Traefik", cluster)
            + f"entryPoints: {{web: {{address: '127.0.0.1:{web_port}'}}}}\n"
            + "ping: {manualRouting: true, entryPoint: web}\n"
            + "global: {checkNewVersion: false, sendAnonymousUsage: false}\n"
        )
        start("traefik", "--configFile=traefik.yml")
        wait_until_served("moved")

        # The job notes its fencing token, and holds the lock until its turn is ended.
        tokens, job = folder / "tokens", folder / "job"
        job.write_text("#!/bin/sh\necho $ETCD_LOCK_REV >>tokens\nwhile [ ! -e done ]; do sleep 0.2; done\n")
        job.chmod(0o700)
        stack.callback((folder / "done").touch)
        lock = shlex.split(documented("Run a job with etcdctl lock", cluster).replace("\\\n", ""))
        holder = start(*lock)
        wait_until(tokens.exists)
        waiter = start(*lock)

        for name in cluster.names:  # One of them leads.
            cluster.kill(name)
            cluster.start(name)
            cluster.wait_ready()
            publish(name, f"--endpoints={cluster.api_url(name)}", f"--cacert={folder}/ca.pem")
            wait_until_served(name)
        assert len(tokens.read_text().split()) == 1
        (folder / "done").touch()
        assert (holder.wait(120), waiter.wait(120)) == (0, 0)
        first, second = map(int, tokens.read_text().split())
        assert first < second < 10**14
