"""Follows docs/deploy/high-availability.md on a deployed cluster, command by command, on local addresses."""

import asyncio
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from cluster.diagnosis.old_members import ask_old_members
from cluster.local import find_base_port
from raftkv.model import Member
from raftkv.node.copies import Original, load_original, mark_as_copy
from tests.deployed.cluster import STEADY, DeployedCluster, deployed
from tests.documentation.examples import sections
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_settled, wait_until

DOCS = Path(__file__).parents[2] / "docs"
MAIN_SITE = ("n1", "n2", "n3")


class Sites(DeployedCluster):
    def __init__(self, directory):
        super().__init__(directory, STEADY, nodes=4, base_port=find_base_port(4))
        recovery = sections((DOCS / "operate/disaster-recovery.md").read_text())["Recover other deployments"]
        text = (DOCS / "deploy/high-availability.md").read_text() + recovery
        blocks = re.findall(r"```sh\n(.*?)```", text.replace("\\\n", ""), re.DOTALL)
        self.lines = re.sub(r"\s*&&\s*", "\n", "".join(blocks)).splitlines()
        self.serving = {}  # the page's flags for each node
        self.places = {"/var/lib/raftkv": str(self.node_dir("n4")), "/srv": str(directory)}
        self.place("10.1.0.4", "n4")

    def place(self, host, name):
        self.places[f"{host}:8400"] = self.api_url(name).removeprefix("https://")
        self.places[f"{host}:8401"] = self.raft_address(name)

    def words(self, line=None):
        """Returns the arguments of the page's next command. For `serve`, those are its flags."""
        line = re.sub("|".join(self.places), lambda found: self.places[found[0]], line or self.lines.pop(0))
        return shlex.split(line.removeprefix("raftkv ").removeprefix("serve …"))

    def follow(self, *words):
        result = self.run(*(words or self.words()))
        assert result.returncode == 0, result.stderr
        return result.stdout + result.stderr

    def command(self, name, flags=None):
        usual, flags = shlex.join(super().command(name)), flags or self.serving.get(name, [])
        if "--member" in flags:
            usual = re.sub(r" --member[ =]\S+", "", usual)
        return [*shlex.split(usual), *flags]

    def roles(self, at):
        quorum = self.status(at)["quorum"]
        return tuple(quorum["voters"]), tuple(quorum["learners"])


@pytest.mark.pre_release
def test_a_cluster_is_placed_rehearses_loses_its_main_site_and_returns(tmp_path, monkeypatch):
    monkeypatch.setattr("cluster.commands.diagnosis.doctor.SAMPLE_SECONDS", 0)
    with Sites(tmp_path) as sites:
        sites.serving = dict.fromkeys(MAIN_SITE, sites.words()) | {"n4": sites.words()}
        sites.start_all()
        wait_settled(sites)
        shop = sites.add_team("shop")
        with sites.client(shop) as application:
            revision = application.put("shop/cart", "tea").revision
            sites.follow()
            status = sites.follow("status")
            assert "zone: n1 east-1, n2 east-1, n3 east-1, n4 west" in status
            assert "leader priority: n1 50, n2 50, n3 50, n4 0" in status
            wait_until(lambda: "east-1; if it is lost, recover from n4" in sites.run("doctor").stdout)
            wait_until(lambda: sites.status("n4")["revision"] >= revision)
            rehearse(sites, application)
            recover(sites, application)
            go_back(sites)
            assert not sites.lines

            sites.kill("n2")
            sites.follow("member", "replace", "n2", "--by", "n4", "--yes")
            sites.kill("n3")
            assert application.get("shop/cart").value == b"coffee and cake"


def rehearse(sites, application):
    port = find_base_port(1)
    sites.places |= {"10.1.0.4:8500": f"127.0.0.1:{port}", "10.1.0.4:8501": f"127.0.0.1:{port + 1}"}
    sites.stop("n4")
    assert "It is a copy" in sites.follow()
    subprocess.run(sites.words(), check=True)  # The page starts the copy only if it exists.
    serve, read = sites.words(), sites.words()

    # The commands of the real recovery, run by mistake, do no harm either.
    assert "the majority is not lost" in sites.follow(*sites.words(sites.lines[0]))
    mistake = sites.command("n4", sites.words(sites.lines[1]))
    assert (
        "Give it other ports" in subprocess.run(mistake, capture_output=True, text=True, timeout=100).stderr
    )
    # Behind a forwarded port, the copy's address would match none. It stops when a member dials it.
    directory = Path(f"{sites.node_dir('n4')}-new")
    mark_as_copy(directory, Original(load_original(directory).cluster, ()))
    assert (
        "for n4, as its member" in subprocess.run(mistake, capture_output=True, text=True, timeout=100).stderr
    )
    shutil.rmtree(directory)

    sites.follow("backup", "create")
    where = (f"--data-dir={sites.data_dir}/staging", *sites.words(sites.lines[0])[-2:])
    assert "won't start there" in sites.follow("backup", "restore", "--copy", "--from", sites.store, *where)

    sites.start("n4")
    with subprocess.Popen(sites.command("n4", serve)) as copy:
        try:
            revision = application.put("shop/cart", "coffee").revision
            assert sites.run(*read, "--timeout", "100").stdout == "tea"
            sites.wait_ready()
            both = sites.run("cluster", "health", "--endpoints", f"{sites.api_url('n1')},{read[-1]}")
            assert both.returncode == 1
            assert f"n4 at {read[-1]} belongs to another cluster" in both.stdout
        finally:
            copy.kill()
    wait_until(lambda: sites.status("n4")["revision"] >= revision)


def recover(sites, application):
    sites.kill_all()
    assert "no old member appears to be serving" in sites.follow()
    sites.serving["n4"] = sites.words()
    sites.start("n4")
    application.append("shop/cart", " and cake")


def go_back(sites):
    for name in MAIN_SITE:
        sites.start(name)
    wait_until(lambda: sites.running() == ["n4"], "the old members to stop")
    add, serve = sites.lines.pop(0), sites.words()
    for name in MAIN_SITE:
        sites.node_dir(name).rename(f"{sites.node_dir(name)}-old")
        sites.place("10.0.0.1", name)
        sites.follow(*sites.words(add.replace("n1", name)))
        sites.serving[name] = serve
        sites.start(name)
        wait_until(lambda: not sites.roles(at="n4")[1], f"{name} to vote")
    wait_settled(sites)
    sites.follow()
    wait_until(lambda: sites.roles(at="n4") == (MAIN_SITE, ("n4",)))


def test_a_cluster_that_wants_a_client_certificate_is_not_taken_for_lost(tmp_path):
    with deployed(tmp_path, nodes=1) as cluster:
        cluster.stop("n1")
        disk = shutil.copytree(cluster.node_dir("n1"), tmp_path / "disk")
        cluster.settings["tls_client_ca"] = cluster.tls_dir / "ca.pem"
        cluster.start("n1")
        certificate = ("--cert-file", cluster.tls_dir / "n1.pem", "--key-file", cluster.tls_dir / "n1.key")
        wait_until(lambda: cluster.run("status", *certificate).returncode == 0)

        def recover(into, *flags):
            member = f"--member=n1={cluster.raft_address('n1')},{cluster.api_url('n1')}"
            words = ("--unsafe", f"--from={disk}", f"--data-dir={tmp_path / into}", member, *flags)
            return cluster.run("cluster", "recover", *words)

        assert "specify --cert-file" in recover("refused").stderr
        assert not (tmp_path / "refused").exists()
        assert "It is a copy" in recover("copy", *certificate).stdout
        assert "will stop those" in recover("successor", "--assume-lost").stderr


@pytest.mark.parametrize("tls", [False, True])
def test_a_member_that_is_reached_only_at_its_raft_port_is_not_taken_for_lost(tmp_path, tls):
    with LocalCluster(tmp_path, nodes=1, base_port=find_base_port(1), tls=tls) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        member = Member("n1", cluster.raft_address("n1"), f"http://127.0.0.1:{find_base_port(1)}")
        old = Original(cluster.status("n1")["cluster_id"], (member,))
        assert list(asyncio.run(ask_old_members(old)).unclear) == ["n1"]
        cluster.kill("n1")
        assert list(asyncio.run(ask_old_members(old)).failures) == ["n1"]
