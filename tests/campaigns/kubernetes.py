"""Tests the Helm chart on a real Kubernetes cluster that uses raftkv as its own store.

    kubernetes.py walk               starts the cluster, runs every scenario, and stops it
    kubernetes.py walk restored      the same, with only this scenario
    kubernetes.py up                 runs the cluster until Ctrl-C, and prints the kubectl command

Three raftkv nodes are the API server's only store, and `walk` kills their leader repeatedly. Three machines
run the pods: see tests/kubernetes. Everything runs in a private network namespace and stops with the script.
Files and logs stay in --directory. Needs root, and the programs that `scripts/test` installs.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import shlex
import shutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from cluster.local import find_base_port
from raftkv.client import Client
from tests.campaigns.network import Network
from tests.chart.rendering import CHART, objects, one
from tests.documentation.examples import examples
from tests.documentation.walk import section
from tests.kubernetes import control_plane, machines, missing, program
from tests.kubernetes.control_plane import ControlPlane
from tests.kubernetes.machines import Failed, Machines, run, save_images, wait_until
from tests.support.local_cluster import LocalCluster

ROOT = Path(__file__).resolve().parents[2]
KILL_INTERVAL_S = 20.0
FORCE = ("--grace-period=0", "--force", "--ignore-not-found")
MONITORING = {"monitoring": {"serviceMonitor": {"enabled": True}, "prometheusRule": {"enabled": True}}}


# --- the scenarios ---------------------------------------------------------------------------------------


def walk(kubernetes: Machines, chosen: Collection[str]) -> None:
    """Runs the named scenarios, or all of them if `chosen` is empty."""
    shared = [scenario for name, scenario in SHARED_RELEASE_SCENARIOS.items() if not chosen or name in chosen]
    if shared:
        kv = Release(kubernetes, "kv")
        log("install, and helm test")
        kv.helm("install")
        kv.expect(3)
        with under_load(kv):
            kv.test()
        for scenario in shared:
            scenario(kv)
        kv.uninstall()
    for name, standalone in STANDALONE_SCENARIOS.items():
        if not chosen or name in chosen:
            standalone(kubernetes)
    log("all scenarios passed")


def losses(kv: Release) -> None:
    """Tests unplanned losses of pods and machines."""
    kubernetes = kv.kubernetes

    log("a container is killed")
    with under_load(kv):
        kubernetes.task("kill", kv.pod(1), "raftkv", "--signal", "SIGKILL")
        restarts = ("get", "pod", kv.pod(1), "-o", "jsonpath={.status.containerStatuses[0].restartCount}")
        wait_until("it is restarted", lambda: kubernetes.kubectl(*restarts) == "1")
        kv.expect(3)

    log("the leader's pod is force-deleted, and its name resolves slowly")
    with under_load(kv), kubernetes.slow_names(f"{kv.name}-raftkv-peers.default.svc.cluster.local"):
        kubernetes.kubectl("delete", "pod", kv.leader(), *FORCE)
        kv.expect(3)

    log("two pods are force-deleted, including the leader's")
    leader = kv.leader()
    other = next(name for name in kv.members() if name != leader)
    with under_load(kv, gap_seconds_max=60):  # writes are unavailable until one of them is back
        kubernetes.kubectl("delete", "pod", leader, other, *FORCE)
        kv.expect(3)

    log("two of three machines are drained together: the pods are evicted one at a time")
    with under_load(kv):
        kubernetes.kubectl("drain", *kubernetes.names[:2], "--ignore-daemonsets", "--delete-emptydir-data")
        kv.expect(3)
        kubernetes.kubectl("uncordon", *kubernetes.names[:2])


def changes(kv: Release) -> None:
    """Makes operator changes under load, and reverts each with `helm rollback`."""
    steps: tuple[tuple[str, dict[str, Any], int], ...] = (
        ("scale to 5 members", {"replicas": 5}, 5),
        ("change a setting", {"config": {"log_format": "json"}}, 3),
        ("scale to 1 member", {"replicas": 1}, 1),
    )
    for step, values, members in steps:
        log(f"{step}, and roll back")
        with under_load(kv):
            before = kv.revision()
            kv.helm("upgrade", values)
            kv.expect(members)
            kv.rollback(before)
            kv.expect(3)


def refusals(kv: Release) -> None:
    """Tests harmful changes. Helm must reject each with a reason and a remedy."""
    kubernetes = kv.kubernetes

    log("scale to 1 member while that member is down: no pod stops")
    with under_load(kv):
        kubernetes.task("pause", kv.pod(0), "raftkv")
        output = fails(lambda: kv.helm("upgrade", {"replicas": 1, "membership": {"timeoutSeconds": 90}}))
        assert "Don't stop any node: it may still vote" in output, output
        kv.expect(3)  # the kubelet restarts it

    log("invalid settings: no pod receives them")
    with under_load(kv):
        fails(lambda: kv.helm("upgrade", {"config": {"election_timeout_ms_min": 5000}}))
        output = kubernetes.kubectl("logs", f"job/{kv.name}-raftkv-membership", "-c", "settings")
        assert "(1000) must be greater than" in output, output
        kv.expect(3)


def outage(kv: Release) -> None:
    log("all pods are gone: the chart's alert fires")
    scale = ("scale", "statefulset", f"{kv.name}-raftkv")
    with prometheus(kv) as firing:
        assert firing() == set()
        kv.kubernetes.kubectl(*scale, "--replicas=0")
        wait_until("the alert", lambda: "RaftkvUnavailable" in firing())
        kv.kubernetes.kubectl(*scale, "--replicas=3")
        kv.expect(3)
        wait_until("no alert", lambda: not firing())


def reinstall(kv: Release) -> None:
    kubernetes = kv.kubernetes
    log("uninstall, and reinstall on the same volumes")
    counter = kv.raftkv("kv", "get", "counter")
    kv.uninstall()
    kv.helm("install")
    kv.expect(3)
    assert kv.raftkv("kv", "get", "counter", ordinal=1) == counter

    log("a volume is lost, and its member replaces itself")
    volume = kubernetes.kubectl("get", "pvc", f"data-{kv.pod(2)}", "-o", "jsonpath={.spec.volumeName}")
    kubernetes.kubectl("delete", "pod", kv.pod(2), *FORCE)
    shutil.rmtree(kubernetes.directory / "volumes" / volume / "node")
    kv.expect(3)
    assert kv.raftkv("kv", "get", "counter", ordinal=2) == counter


def manual(kubernetes: Machines) -> None:
    programs: dict[str, Callable[..., str]] = {"helm": kubernetes.helm, "kubectl": kubernetes.kubectl}
    for example in examples(section("docs/deploy/kubernetes-helm.md", "Install")):
        log(example.text)
        name, *arguments = shlex.split(example.text)
        with contextlib.chdir(ROOT):
            print(programs[name](*arguments), flush=True)
    release = Release(kubernetes, "kv")
    release.expect(3)
    release.uninstall()


def scaled(kubernetes: Machines) -> None:
    log("3 to 5 to 3 members, removing the leader: a client without retries sees no failure")
    release = Release(kubernetes, "scaled")
    release.helm("install")
    release.expect(3)
    release.test()
    with without_retries(release):
        release.helm("upgrade", {"replicas": 5})
        release.expect(5)
        release.raftkv("member", "transfer-leader", "--to", release.pod(3))
        release.helm("upgrade", {"replicas": 3})
        wait_until("the removed pods are gone", lambda: len(release.pods()) == 3)
        release.expect(3)
    release.uninstall()


def applied(kubernetes: Machines) -> None:
    release, job = Release(kubernetes, "applied"), "job/applied-raftkv-membership"
    kubernetes.kubectl(
        "create", "secret", "generic", "applied", f"--from-literal=secret={os.urandom(32).hex()}"
    )

    def rendered(replicas: int, *flags: str) -> str:
        values = {
            "replicas": replicas,
            "clusterSecret": {"existingSecret": "applied"},
            "auth": {"enabled": False},
        }
        return kubernetes.helm("template", release.name, CHART, *flags, values=values)

    log("kubectl apply of the whole chart, with 1 and then 3 members")
    for replicas in (1, 3):
        kubernetes.kubectl("apply", "-f", "-", input=rendered(replicas))
        release.expect(replicas)
        wait_until("the job has expired", lambda: not kubernetes.kubectl("get", job, "--ignore-not-found"))

    log("kubectl apply in the manual's order, to 2 members and then 1")
    for replicas in (2, 1):
        with without_retries(release):
            hook = rendered(replicas, "--api-versions=batch/v1/Job", "--show-only=templates/membership.yaml")
            kubernetes.kubectl("replace", "--force", "-f", "-", input=hook)
            kubernetes.kubectl("wait", job, "--for=condition=complete", "--timeout=5m")
            # A slow pipeline leaves it to the readiness probe to take the member out of the Service.
            restarted = "--for=jsonpath={.status.containerStatuses[0].lastState.terminated.exitCode}=1"
            kubernetes.kubectl("wait", f"pod/{release.pod(replicas)}", restarted, "--timeout=5m")
            kubernetes.kubectl("apply", "-f", "-", input=rendered(replicas, "--no-hooks"))
            release.expect(replicas)
    kubernetes.kubectl("delete", "--ignore-not-found", "-f", "-", input=rendered(1))


def secured(kubernetes: Machines) -> None:
    log("TLS on both ports, and tokens: install, helm test, to 5 and back, a rolling restart")
    release = Release(kubernetes, "secured")
    values: dict[str, Any] = {
        "auth": {"enabled": True},
        "tls": {"enabled": True},
        "peerTls": {"enabled": True},
    }
    release.helm("install", values)
    release.expect(3)
    release.raftkv("kv", "put", "greeting", "hello")
    release.test()
    for replicas in (5, 3):
        release.helm("upgrade", {**values, "replicas": replicas})
        release.expect(replicas)
    release.helm("upgrade", {**values, "podAnnotations": {"example.org/restarted": "yes"}})
    release.expect(3)
    assert release.raftkv("kv", "get", "greeting", ordinal=2) == "hello"
    release.uninstall()


def maintained(kubernetes: Machines) -> None:
    log("renew the certificates, and roll back: the running pods load them")
    release = Release(kubernetes, "kept")
    release.helm("install", {"tls": {"enabled": True}, "peerTls": {"enabled": True}})
    release.raftkv("kv", "put", "greeting", "hello")

    def expiries() -> set[str]:
        status = "import json, raftkv.client as c; print(json.dumps(c.SyncClient().status()['security']))"
        outputs = (
            kubernetes.kubectl("exec", release.pod(n), "--", "python3", "-c", status) for n in range(3)
        )
        certificates = [each for output in outputs for each in json.loads(output)["certificates"]]
        return {each["not_after"] for each in certificates if not each["use"].endswith("ca")}

    def pod_ids() -> str:
        return kubernetes.kubectl("get", "pods", "-o", "jsonpath={.items[*].metadata.uid}")

    def change(*values: str) -> None:
        settings = (f"--set={value}" for value in values)
        kubernetes.helm("upgrade", release.name, CHART, "--reuse-values", "--wait", *settings)

    before, pods, revision = expiries(), pod_ids(), release.revision()
    change("tls.renewal=2036-01-31", "peerTls.renewal=2036-01-31")
    wait_until("every node has new certificates", lambda: not expiries() & before)
    release.rollback(revision)
    wait_until("every node has the old certificates", lambda: expiries() == before)
    assert pod_ids() == pods

    log("rotate the cluster's secret in two upgrades")
    read_secret = ("exec", release.pod(0), "--", "cat", "/etc/raftkv/cluster-secret")
    new = os.urandom(32).hex()
    for name, text in (("both", f"{new}\n{kubernetes.kubectl(*read_secret)}"), ("new", new)):
        kubernetes.kubectl("create", "secret", "generic", name, f"--from-literal=secret={text}")
        change(f"clusterSecret.existingSecret={name}")
        release.expect(3)
    assert kubernetes.kubectl(*read_secret) == new

    log("replace the certificates and their CAs, with a stop")
    kubernetes.kubectl("delete", "statefulset", "kept-raftkv", "--cascade=orphan")
    kubernetes.kubectl("delete", "pod", "-l", "app.kubernetes.io/instance=kept")
    names = (f"kept-raftkv-{name}" for name in ("tls", "tls-ca", "peer-tls", "peer-tls-ca"))
    kubernetes.kubectl("delete", "secret", *names)
    change()
    release.expect(3)
    assert not expiries() & before
    assert release.raftkv("kv", "get", "greeting", ordinal=2) == "hello"
    release.uninstall()


def restored(kubernetes: Machines) -> None:
    log("one member, to three and back; a snapshot, restored into another release")
    values = {
        "snapshots": {"url": "file:///snapshots"},
        "extraVolumes": [
            {"name": "snapshots", "hostPath": {"path": str(kubernetes.make_directory("shared"))}}
        ],
        "extraVolumeMounts": [{"name": "snapshots", "mountPath": "/snapshots"}],
    }
    first = Release(kubernetes, "one")
    first.helm("install", {**values, "replicas": 1})
    first.raftkv("kv", "put", "greeting", "hello")
    for replicas in (3, 1):
        first.helm("upgrade", {**values, "replicas": replicas})
        first.expect(replicas)
    first.raftkv("snapshot", "create")
    snapshot = json.loads(first.raftkv("snapshot", "list", "-o", "json").splitlines()[0])["id"]
    first.uninstall()
    second = Release(kubernetes, "restored")
    restore = {"enabled": True, "snapshot": snapshot, "newClusterId": os.urandom(16).hex()}
    second.helm("install", {**values, "restore": restore})
    second.expect(3)
    assert second.raftkv("kv", "get", "greeting", ordinal=1) == "hello"
    second.uninstall()


SHARED_RELEASE_SCENARIOS: dict[str, Callable[[Release], None]] = {
    "losses": losses,
    "changes": changes,
    "refusals": refusals,
    "outage": outage,
    "returns": reinstall,
}
STANDALONE_SCENARIOS: dict[str, Callable[[Machines], None]] = {
    "manual": manual,
    "scaled": scaled,
    "applied": applied,
    "secured": secured,
    "maintained": maintained,
    "restored": restored,
}


def log(message: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {message}", flush=True)


def fails(action: Callable[[], Any]) -> str:
    """Returns the output of the failed command."""
    try:
        action()
    except Failed as failed:
        return str(failed)
    raise Failed("the command succeeded, but should have failed")


# --- a release -------------------------------------------------------------------------------------------


class Release:
    """One release of the chart."""

    def __init__(self, kubernetes: Machines, name: str) -> None:
        self.kubernetes = kubernetes
        self.name = name

    def helm(self, action: str, values: dict[str, Any] | None = None) -> None:
        """Installs or upgrades the release. `action` only labels the timing. It is open unless `values` say
        otherwise, because the clients of the scenarios have no token."""
        with timed(f"helm {action}"):
            arguments = ("upgrade", "--install", self.name, CHART, "--wait", "--timeout=5m")
            self.kubernetes.helm(*arguments, values={"auth": {"enabled": False}, **(values or {})})

    def revision(self) -> str:
        return str(json.loads(self.kubernetes.helm("status", self.name, "-o", "json"))["version"])

    def rollback(self, revision: str) -> None:
        with timed("helm rollback"):
            self.kubernetes.helm("rollback", self.name, revision, "--wait", "--timeout=5m")

    def test(self) -> None:
        with timed("helm test"):
            self.kubernetes.helm("test", self.name, "--logs")

    def uninstall(self) -> None:
        """Uninstalls the release and waits until its pods are gone."""
        with timed("helm uninstall"):
            self.kubernetes.helm("uninstall", self.name, "--wait", "--timeout=5m")
            # Helm keeps the job of a failed hook, for its log.
            job = f"{self.name}-raftkv-membership"
            self.kubernetes.kubectl("delete", "job", job, "--ignore-not-found")
            self.kubernetes.kubectl("delete", "pod", f"{self.name}-raftkv-test", "--ignore-not-found")
            wait_until("no pods", lambda: not self.kubernetes.kubectl("get", "pods", "-o", "name"))

    def pods(self) -> list[str]:
        selector = f"app.kubernetes.io/instance={self.name},app.kubernetes.io/component=node"
        return self.kubernetes.kubectl("get", "pods", "-l", selector, "-o", "name").split()

    def pod(self, ordinal: int) -> str:
        return f"{self.name}-raftkv-{ordinal}"

    def raftkv(self, *arguments: str, ordinal: int = 0) -> str:
        return self.kubernetes.kubectl("exec", self.pod(ordinal), "-c", "raftkv", "--", "raftkv", *arguments)

    def members(self) -> dict[str, str]:
        """Returns each member's role by name."""
        listed = self.raftkv("member", "list", "-o", "json")
        return {each["name"]: each["role"] for each in json.loads(listed)["members"]}

    def expect(self, members: int) -> None:
        """Expects this many voters, all ready, with one leader."""

        def holds() -> bool:
            self.raftkv("cluster", "health")
            return sorted(self.members().values()) == ["follower"] * (members - 1) + ["leader"]

        wait_until(f"{members} voters, all ready", holds)

    def leader(self) -> str:
        return next(name for name, role in self.members().items() if role == "leader")

    def url(self) -> str:
        service = ("get", "service", f"{self.name}-raftkv", "-o", "jsonpath={.spec.clusterIP}")
        return f"http://{self.kubernetes.kubectl(*service)}:8400"


@contextlib.contextmanager
def timed(step: str) -> Iterator[None]:
    started = time.monotonic()
    yield
    print(f"    {step}: {time.monotonic() - started:.1f} s", flush=True)


@contextlib.contextmanager
def under_load(release: Release, *, gap_seconds_max: float = 5.0) -> Iterator[None]:
    """Increments a counter through the client Service in the background. Each result must be one more than
    the last, and no gap may exceed the bound."""
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        counting = pool.submit(asyncio.run, count(release.url(), stop))
        try:
            yield
        finally:
            stop.set()
    done, wrong, longest = counting.result()
    print(f"    {done} increments, {wrong} out of sequence, longest gap {longest:.2f} s", flush=True)
    if wrong or longest > gap_seconds_max:
        raise Failed("writes were lost, duplicated or delayed")


@contextlib.contextmanager
def without_retries(release: Release) -> Iterator[None]:
    """Writes through the client Service in the background, each time on a new connection. None may fail."""
    stop, url = threading.Event(), f"{release.url()}/v1/kv/plain"

    def write() -> int:
        done = 0
        while not stop.wait(0.1):
            run("curl", "-sS", "--fail-with-body", "--noproxy", "*", "-m", "30", "-X", "PUT", "-d", "x", url)
            done += 1
        return done

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
    print(f"    {writing.result()} writes without a failure", flush=True)


async def count(url: str, stop: threading.Event) -> tuple[int, int, float]:
    """Returns the number of increments, how many were out of sequence, and the longest gap in seconds."""
    done, wrong, longest = 0, 0, 0.0
    async with Client(url, timeout_s=60) as client:
        last = (await client.incr("counter")).value
        last_response = time.monotonic()
        while not stop.is_set():
            value = (await client.incr("counter")).value
            wrong += value != last + 1
            last, done = value, done + 1
            longest, last_response = max(longest, time.monotonic() - last_response), time.monotonic()
            await asyncio.sleep(0.005)
    return done, wrong, longest


@contextlib.contextmanager
def prometheus(release: Release) -> Iterator[Callable[[], set[str]]]:
    """Runs Prometheus as the operator would, and yields a function that returns the firing alerts."""
    kubernetes = release.kubernetes
    rendered = objects(MONITORING, name=release.name, namespace="default")
    (endpoint,) = one(rendered, "ServiceMonitor")["spec"]["endpoints"]
    (instance,) = endpoint["relabelings"]
    label = "__meta_kubernetes_service_label_app_kubernetes_io"
    keep = {
        "action": "keep",
        "source_labels": [f"{label}_component", "__meta_kubernetes_endpoint_port_name"],
        "regex": f"peers;{endpoint['port']}",
    }
    scrape = {
        "job_name": "pods",
        "kubernetes_sd_configs": [{"role": "endpoints", "kubeconfig_file": str(kubernetes.admin)}],
        "relabel_configs": [
            keep,
            {"source_labels": ["__meta_kubernetes_namespace"], "target_label": "namespace"},
            {"source_labels": [f"{label}_instance"], "target_label": "job"},
            {"source_labels": instance["sourceLabels"], "target_label": instance["targetLabel"]},
        ],
    }
    rules, config = kubernetes.directory / "rules.yml", kubernetes.directory / "prometheus.yml"
    rules.write_text(json.dumps(one(rendered, "PrometheusRule")["spec"]))
    config.write_text(
        json.dumps(
            {
                "global": {"scrape_interval": "5s", "evaluation_interval": "5s"},
                "rule_files": [str(rules)],
                "scrape_configs": [scrape],
            }
        )
    )
    storage = f"--storage.tsdb.path={kubernetes.directory}/prometheus"
    arguments = (
        program("prometheus"),
        f"--config.file={config}",
        storage,
        "--web.listen-address=127.0.0.1:9090",
    )
    kubernetes.start("prometheus", *arguments)

    def query(path: str) -> Any:
        return json.loads(run("curl", "-sf", f"http://127.0.0.1:9090/api/v1/{path}"))["data"]

    def firing() -> set[str]:
        return {
            each["labels"]["alertname"] for each in query("alerts")["alerts"] if each["state"] == "firing"
        }

    wait_until("all pods are scraped", lambda: len(query("targets?state=active")["activeTargets"]) == 3)
    yield firing
    kubernetes.stop("prometheus")


# --- setup -----------------------------------------------------------------------------------------------


@contextlib.contextmanager
def leaders_killed(store: LocalCluster) -> Iterator[None]:
    """Repeatedly kills and restarts the store's leader in the background."""
    stop = threading.Event()

    def kill() -> int:
        killed = 0
        while not stop.wait(KILL_INTERVAL_S):
            leader = store.wait_leader()
            store.kill(leader)
            store.start(leader)
            store.wait_ready()
            killed += 1
        return killed

    with ThreadPoolExecutor(1) as pool:
        killing = pool.submit(kill)
        try:
            yield
        finally:
            stop.set()
    log(f"Kubernetes lost the leader of its store {killing.result()} times")


async def run_cluster(directory: Path, images: Path, action: str, chosen: Collection[str]) -> None:
    with LocalCluster(directory / "store", base_port=find_base_port(), tls=True) as store:
        store.start_all()
        store.wait_ready()
        async with ControlPlane(directory / "control", store.api_urls(), store.tls_dir) as control:
            with Machines(directory / "machines", control.admin, images) as kubernetes:
                if action == "walk":
                    with leaders_killed(store):
                        await asyncio.to_thread(walk, kubernetes, chosen)
                else:
                    nsenter = f"nsenter --net=/proc/{os.getpid()}/ns/net"
                    print(
                        f"{nsenter} {program('kubectl')} --kubeconfig {control.admin} get nodes", flush=True
                    )
                    await asyncio.Event().wait()


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("action", choices=("walk", "up"))
    parser.add_argument(
        "scenarios",
        nargs="*",
        metavar="SCENARIO",
        help=f"run only these: {', '.join((*SHARED_RELEASE_SCENARIOS, *STANDALONE_SCENARIOS))}",
    )
    parser.add_argument("--directory", type=Path, default=ROOT / "build/kubernetes")
    chosen = parser.parse_args(arguments)
    if unknown := set(chosen.scenarios).difference(SHARED_RELEASE_SCENARIOS, STANDALONE_SCENARIOS):
        parser.error(f"no such scenario: {', '.join(sorted(unknown))}")
    if not_installed := [*control_plane.MISSING, *machines.MISSING, *missing("helm", "prometheus", "curl")]:
        sys.exit(f"not installed: {', '.join(not_installed)}. scripts/test installs them")
    directory = chosen.directory.resolve()
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    images = directory / "images.tar"
    save_images(images)
    with Network([]) as network, network.entered(), contextlib.suppress(KeyboardInterrupt):
        asyncio.run(run_cluster(directory, images, chosen.action, chosen.scenarios))
    return 0
