"""A cluster with kubeadm's certificates and flags moves to raftkv: see `docs/etcd/migrate.md`."""

import asyncio
import json
import os
import re
import secrets
import shutil
import subprocess
import sys
from contextlib import ExitStack

import pytest
import yaml

from cluster.private_files import write_private
from tests.campaigns import network
from tests.etcd.programs import newest
from tests.kubernetes import program
from tests.kubernetes.control_plane import ControlPlane
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.needs("kubernetes", "kubeadm", "curl", "namespaces", "go")]

NAMES = ("cp1", "cp2", "cp3")
RAFTKV = (sys.executable, "-m", "raftkv")
CERTIFICATES = ("etcd-server", "etcd-peer", "etcd-healthcheck-client", "apiserver-etcd-client")
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"


class Machine:
    """A control plane node, whose files are in one directory, and whose programs run in its namespace."""

    def __init__(self, name, directory, links):
        self.name, self.directory, self.links = name, directory / name, links
        self.pki = self.directory / "pki"
        self.manifest = self.directory / "dry-run" / "etcd.yaml"
        self.url = f"https://{links.addresses[name]}:2379"
        self.process = None
        self.pki.mkdir(parents=True)

    def run(self, *command, check=True):
        variables = {"KUBEADM_INIT_DRYRUN_DIR": str(self.manifest.parent)}
        command = [*self.links.command_prefix(self.name), *map(str, command)]
        result = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)
        assert not (check and result.returncode), result.stdout + result.stderr
        return result

    def kubeadm(self, *phase):
        peers = ",".join(f"{name}=https://{host}:2380" for name, host in self.links.addresses.items())
        etcd = {
            "dataDir": f"{self.directory}/etcd",
            "extraArgs": [{"name": "initial-cluster", "value": peers}],
        }
        documents = (
            {
                "kind": "InitConfiguration",
                "nodeRegistration": {"name": self.name, "criSocket": f"unix://{self.directory}/unused.sock"},
                "localAPIEndpoint": {"advertiseAddress": self.links.addresses[self.name]},
            },
            {
                "kind": "ClusterConfiguration",
                "kubernetesVersion": self.run(program("kubeadm"), "version", "-o=short").stdout.strip(),
                "certificatesDir": str(self.pki),
                "etcd": {"local": etcd},
            },
        )
        config = self.directory / "kubeadm.yaml"
        config.write_text(
            yaml.safe_dump_all({"apiVersion": "kubeadm.k8s.io/v1beta4", **it} for it in documents)
        )
        self.run(program("kubeadm"), "init", "phase", *phase, "--config", config)

    def etcdctl(self, *arguments, certificate="etcd/healthcheck-client", check=True):
        tls = (f"--cacert={self.pki}/etcd/ca.crt", f"--cert={self.pki}/{certificate}.crt")
        options = (*tls, f"--key={self.pki}/{certificate}.key", "--dial-timeout=20s", "--command-timeout=20s")
        return self.run(
            newest("etcdctl"), "--endpoints=https://127.0.0.1:2379", *options, *arguments, check=check
        )

    def administer(self, *arguments):
        """Runs etcdctl with the member's certificate, whose user has the role root."""
        return self.etcdctl(*arguments, certificate="etcd/server").stdout

    def follows(self):
        status = json.loads(self.administer("endpoint", "status", "-w", "json"))[0]["Status"]
        return status["leader"] != status["header"]["member_id"]

    def is_healthy(self):
        assert self.process.poll() is None, (self.directory / "log").read_text()[-3000:]
        return not self.run("curl", "-f", "http://127.0.0.1:2381/health", check=False).returncode

    def start(self, *command):
        with (self.directory / "log").open("ab") as log:
            command = [*self.links.command_prefix(self.name), *map(str, command)]
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def start_etcd(self):
        _, *flags = yaml.safe_load(self.manifest.read_text())["spec"]["containers"][0]["command"]
        self.start(newest("etcd"), *flags)

    def start_raftkv(self):
        self.start(*RAFTKV, "serve", "--config", self.directory / "raftkv.toml")

    def stop(self):
        if self.process is not None:
            self.process.terminate()
            self.process.wait()


def wait_healthy(machines):
    wait_until(lambda: all(machine.is_healthy() for machine in machines), "healthy members")


def install_etcd(machines):
    first = machines[0]
    first.kubeadm("certs", "etcd-ca")
    for machine in machines[1:]:
        shutil.copytree(first.pki, machine.pki, dirs_exist_ok=True)
    for machine in machines:
        for certificate in CERTIFICATES:
            machine.kubeadm("certs", certificate)
        machine.kubeadm("etcd", "local", "--dry-run")
    for machine in machines:
        machine.start_etcd()
    wait_healthy(machines)
    # The snapshot job has the member's certificate, whose common name is the machine's.
    for user in ("root", "kube-apiserver-etcd-client", *NAMES):
        first.etcdctl("user", "add", f"{user}:password")
        first.etcdctl("user", "grant-role", user, "root")
    first.etcdctl("auth", "enable")


def move(machines, directory):
    members, snapshot = directory / "members.json", directory / "etcd.db"
    members.write_text(machines[0].administer("member", "list", "-w", "json"))
    write_private(directory / "secret", secrets.token_hex(32).encode())
    for machine in machines:
        files = ("--file", machine.manifest, "--member-list", members, "--secret-file", directory / "secret")
        (machine.directory / "raftkv.toml").write_text(machine.run(*RAFTKV, "etcd-config", *files).stdout)
    leader, *followers = sorted(machines, key=Machine.follows)
    for machine in followers:
        machine.stop()
    leader.administer("snapshot", "save", snapshot)
    leader.stop()
    restore = ("backup", "restore", "--from", snapshot, "--new-cluster-id", secrets.token_hex(16))
    for machine in machines:
        machine.run(*RAFTKV, *restore, "--config", machine.directory / "raftkv.toml")
    for machine in machines:
        machine.start_raftkv()
    wait_healthy(machines)


def scrape(machine):
    pair = machine.pki / "etcd/healthcheck-client"
    tls = ("--cacert", machine.pki / "etcd/ca.crt", "--cert", f"{pair}.crt", "--key", f"{pair}.key")
    return machine.run("curl", "-f", *tls, f"{machine.url}/metrics").stdout


def count_watches(machines):
    pattern = re.compile(r"^etcd_debugging_mvcc_watcher_total (\d+)", re.MULTILINE)
    return sum(int(pattern.search(scrape(machine))[1]) for machine in machines)


def assert_monitoring_works(machines):
    """Runs the manifest's probes, a metrics scrape and a snapshot job. It is the same for both servers."""
    for machine in machines:
        container = yaml.safe_load(machine.manifest.read_text())["spec"]["containers"][0]
        ports = {port["name"]: port["containerPort"] for port in container.get("ports", ())}
        for kind in ("startupProbe", "livenessProbe", "readinessProbe"):
            probe = container[kind]["httpGet"]
            port = ports.get(probe["port"], probe["port"])
            machine.run("curl", "-f", f"http://{probe['host']}:{port}{probe['path']}")
        machine.administer("endpoint", "health")
        assert "permission denied" in machine.etcdctl("get", "key", check=False).stderr
        assert "etcd_server_has_leader 1\n" in scrape(machine)
    first = machines[0]
    first.administer("snapshot", "save", first.directory / "job.db")
    first.run(newest("etcdutl"), "snapshot", "status", first.directory / "job.db")
    first.etcdctl("--user=root:password", "put", "key", "value")
    members = json.loads(first.administer("member", "list", "-w", "json"))["members"]
    assert {member["name"]: member["peerURLs"] for member in members} == {
        name: [f"https://{host}:2380"] for name, host in first.links.addresses.items()
    }


def assert_health_checks_need_no_user(machine):
    for command in ("endpoint health", "endpoint status", "alarm list", "member list"):
        machine.etcdctl(*command.split())


def restart_in_turn(machines):
    for machine in machines:
        machine.stop()
        machine.start_raftkv()
        wait_healthy(machines)


async def is_watched(kubernetes, name):
    """Creates an object, and waits for the API server's watch of the store to deliver it."""
    created = await kubernetes.request("POST", CONFIG_MAPS, {"metadata": {"name": name}})
    version = created["metadata"]["resourceVersion"]
    listed = await kubernetes.request("GET", f"{CONFIG_MAPS}?resourceVersion={version}")
    return name in [item["metadata"]["name"] for item in listed["items"]]


async def test_etcd_is_replaced_under_a_running_api_server(tmp_path):
    for name in ("etcd", "etcdctl", "etcdutl"):
        newest(name)  # Inside the namespace, Go could not download them.
    with network.Network(NAMES) as links, links.entered(), ExitStack() as stack:
        machines = [Machine(name, tmp_path, links) for name in NAMES]
        for machine in machines:
            stack.callback(machine.stop)
        await asyncio.to_thread(install_etcd, machines)
        (tls := tmp_path / "tls").mkdir()
        client = "apiserver-etcd-client"
        for name, source in (
            ("ca.pem", "etcd/ca.crt"),
            ("client.pem", f"{client}.crt"),
            ("client.key", f"{client}.key"),
        ):
            (tls / name).symlink_to(machines[0].pki / source)

        async with ControlPlane(
            tmp_path / "kubernetes", [machine.url for machine in machines], tls
        ) as kubernetes:
            assert await is_watched(kubernetes, "before")
            await asyncio.to_thread(assert_monitoring_works, machines)
            watches = await asyncio.to_thread(count_watches, machines)
            await asyncio.to_thread(move, machines, tmp_path)
            assert await is_watched(kubernetes, "after")
            assert (await kubernetes.request("GET", f"{CONFIG_MAPS}/before"))["kind"] == "ConfigMap"
            await asyncio.to_thread(assert_monitoring_works, machines)
            await asyncio.to_thread(assert_health_checks_need_no_user, machines[0])

            # The move itself makes the API server list everything again, because the history is not moved.
            # Each of its watches notices that only when it has reconnected.
            await asyncio.to_thread(wait_until, lambda: count_watches(machines) >= watches)
            with (tmp_path / "kubernetes" / "kube-apiserver.log").open() as log:
                log.read()
                await asyncio.to_thread(restart_in_turn, machines)
                assert await is_watched(kubernetes, "restarted")
                failed = [line for line in log if "watch chan error" in line or "Failed to watch" in line]
            assert failed == []
