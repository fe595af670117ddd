"""Each test makes real members refuse each other, does what the refusal says, and checks that the cluster is
whole."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from cluster.local import find_base_port
from cluster.private_files import write_private
from tests.cluster.advice import Operator, operating
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S, wait_until

advice = pytest.mark.advice
pytestmark = pytest.mark.soak

Mistake = Callable[[LocalCluster, str], str]  # changes the command line of n3


class Founders(LocalCluster):
    mistake: Mistake | None = None

    def command(self, name: str) -> list[str]:
        words = super().command(name)
        return self.mistake(self, " ".join(words)).split() if self.mistake and name == "n3" else words

    def logs(self) -> str:
        return "".join(self.log_path(name).read_text() for name in self.names)


def swapped_addresses(cluster: LocalCluster, line: str) -> str:
    return line.replace(" n1=", " n0=").replace(" n2=", " n1=").replace(" n0=", " n2=")


def anothers_name(cluster: LocalCluster, line: str) -> str:
    line = line.replace(" n1=", " n0=").replace(" n3=", " n1=").replace(" n0=", " n3=")
    return f"{line} --name n1 --data-dir {cluster.data_dir / 'misnamed'}"


def another_url(cluster: LocalCluster, line: str) -> str:
    return line.replace(cluster.api_url("n1"), cluster.api_url("n1").replace("127.0.0.1", "localhost"))


def another_secret(cluster: LocalCluster, line: str) -> str:
    write_private(cluster.data_dir / "other-secret", b"ab" * 32)
    return f"{line} --secret-file {cluster.data_dir / 'other-secret'}"


def anothers_certificate(cluster: LocalCluster, line: str) -> str:
    return f"{line} --peer-tls-cert {cluster.tls_dir / 'n1.pem'} --peer-tls-key {cluster.tls_dir / 'n1.key'}"


@advice("own_name", "wrong_target", "other_members", "joining", "config")
@pytest.mark.parametrize(
    ("mistake", "remedy"),
    [
        (anothers_name, "give each node a unique name"),
        (swapped_addresses, "correct the raft address of n1"),
        (another_url, "give every node the same names, raft addresses and client URLs"),
        (lambda cluster, line: f"{line} --join", "n3 was started with --join"),
        (another_secret, "give every node the same secret file"),
        (anothers_certificate, "the certificate of n3 must have n3.raftkv or n3 as a DNS name"),
    ],
)
def test_a_founder_is_restarted_with_the_right_settings(
    tmp_path: Path, mistake: Mistake, remedy: str
) -> None:
    with Founders(tmp_path, base_port=find_base_port(), tls=mistake is anothers_certificate) as cluster:
        cluster.mistake = mistake
        cluster.start_all()
        wait_until(lambda: remedy in cluster.logs())
        cluster.stop("n3")
        cluster.mistake = None
        cluster.start_all()
        cluster.wait_ready()
        Operator(cluster).finds_all_well()


@pytest.fixture(scope="module")
def operator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    with operating(tmp_path_factory.mktemp("refusals"), nodes=3) as operator:
        yield operator


@advice("other_cluster")
def test_a_node_on_the_directory_of_another_cluster_gets_its_own(operator: Operator, tmp_path: Path) -> None:
    cluster = operator.cluster
    with operating(tmp_path, nodes=3) as other:
        foreign = other.cluster.node_dir("n3")
    cluster.stop("n3")
    cluster.flags["n3"] = ("--data-dir", foreign)
    cluster.start("n3")
    operator.sees_logged("n3", "correct the members or the data directory")
    cluster.flags["n3"] = ()
    operator.restart("n3")
    operator.finds_all_well()


@advice("other_instance")
def test_a_replaced_member_is_started_with_its_new_directory(operator: Operator, tmp_path: Path) -> None:
    cluster = operator.cluster
    cluster.stop("n3")
    shutil.copytree(cluster.node_dir("n3"), tmp_path / "former")
    operator.readmit("n3")
    operator.finds_all_well()
    cluster.stop("n3")
    cluster.flags["n3"] = ("--data-dir", tmp_path / "former")
    operator.start_fails("n3", "keep it away from the node")
    cluster.flags["n3"] = ()
    cluster.start("n3")
    operator.finds_all_well()


@advice("duplicate")
def test_a_clone_is_deleted(operator: Operator, tmp_path: Path) -> None:
    cluster, port = operator.cluster, find_base_port(1)
    cluster.stop("n3")
    shutil.copytree(cluster.node_dir("n3"), tmp_path / "copy")
    cluster.start("n3")
    operator.finds_all_well()
    elsewhere = (
        "--data-dir",
        tmp_path / "copy",
        "--api",
        f"127.0.0.1:{port}",
        "--raft",
        f"127.0.0.1:{port + 1}",
    )
    clone = subprocess.run(
        [*cluster.command("n3"), *elsewhere], capture_output=True, text=True, timeout=HANG_S
    )
    assert (clone.returncode, "stop it and delete the copy" in clone.stderr) == (1, True)
    shutil.rmtree(tmp_path / "copy")
    operator.finds_all_well()
