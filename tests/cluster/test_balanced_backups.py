"""`backup create DIR` works through a load balancer, which may send each request to another node."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from cluster.backups.freshness import ChosenNode
from cluster.cli import cli
from cluster.commands.backups import backup
from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.support.local_cluster import LocalCluster
from tests.support.needs import find_program
from tests.support.waiting import HANG_S, wait_until

HAPROXY = """
global
    maxconn 100
listen raftkv
    bind 127.0.0.1:{port}
    mode {mode}
    balance roundrobin
    timeout connect 1m
    timeout client 1m
    timeout server 1m
"""


class HiddenCluster(LocalCluster):
    """Its members announce client URLs at which nothing listens, as if a firewall were in between."""

    def command(self, name: str) -> list[str]:
        words = super().command(name)
        for member in self.names:
            unused = f",http://127.0.0.1:{self.api_port(member) + 5}"
            words = [word.replace(f",{self.api_url(member)}", unused) for word in words]
        return words


@pytest.fixture(scope="module", params=["no store", "store"])
def cluster(request: pytest.FixtureRequest, tmp_path_factory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("balanced")
    arguments = [f"--snapshots={(directory / 'store').as_uri()}"] if request.param == "store" else []
    with HiddenCluster(directory / "nodes", base_port=find_base_port(), extra_args=arguments) as cluster:
        cluster.start_all()
        cluster.wait_ready(timeout_s=HANG_S)
        yield cluster


@pytest.fixture(params=["tcp", "http"])
def url(request: pytest.FixtureRequest, cluster: LocalCluster, tmp_path: Path) -> Iterator[str]:
    port = find_base_port(1)
    servers = "".join(f"    server {name} 127.0.0.1:{cluster.api_port(name)}\n" for name in cluster.names)
    (config := tmp_path / "proxy.conf").write_text(HAPROXY.format(port=port, mode=request.param) + servers)

    def listens() -> bool:
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return True
        return False

    with subprocess.Popen([find_program("haproxy"), "-db", "-f", config]) as proxy:
        try:
            wait_until(listens)
            yield f"http://127.0.0.1:{port}"
        finally:
            proxy.kill()


@pytest.mark.needs("haproxy")
def test_each_copy_has_the_latest_write(url: str, tmp_path: Path) -> None:
    copies = str(tmp_path / "copies")
    for number in range(2):
        with SyncClient(url, timeout_s=60) as client:
            client.put("app", f"live {number}")

        created = CliRunner().invoke(cli, ["backup", "create", copies, "--endpoints", url])

        assert created.exit_code == 0, created.output
        assert f"live {number}" in CliRunner().invoke(cli, ["backup", "export", "--from", copies]).stdout


@pytest.mark.needs("haproxy")
def test_a_snapshot_is_downloaded_from_the_node_that_has_it(url: str, tmp_path: Path) -> None:
    with SyncClient(url, timeout_s=60) as client:
        client.put("app", "new")
        name = client.create_snapshot(on_progress=lambda _: None, timeout_s=10)["id"]

    result = CliRunner().invoke(cli, ["backup", "download", name, str(tmp_path / "copy"), "--endpoints", url])

    assert result.exit_code == 0, result.output


@pytest.mark.parametrize(("revisions", "is_stale"), [([8, 9], False), ([8] * 5, True)])
def test_a_snapshot_of_a_lagging_node_never_counts_as_current(monkeypatch, revisions, is_stale) -> None:
    snapshots = iter({"id": str(revision), "revision": revision} for revision in revisions)
    monkeypatch.setattr(backup, "_take_snapshot", lambda *_, **__: next(snapshots))
    client = SimpleNamespace(revision=lambda: 9)

    name, warning = backup._take_local_snapshot(client, ChosenNode("proxy", "", {}))

    assert (name, "had reached 9" in warning) == (str(revisions[-1]), is_stale)
