#!/usr/bin/env python3
"""The chart on a real Kubernetes, which keeps everything in raftkv.

    scripts/kubernetes.py walk               starts them, runs every scenario, ends them
    scripts/kubernetes.py walk restored      the same with this one alone
    scripts/kubernetes.py up                 only starts them, until Ctrl-C; says how to use kubectl

Three nodes of raftkv are the API server's only store. During the walk, their leader is killed again and
again. Three machines run the pods: see tests/kubernetes. All of it has a network of its own and ends with the
script; files and logs stay in --directory. Needs root, and what `scripts/test` installs.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import re
import shutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from installed import ROOT

from cluster.local import LocalCluster, find_base_port
from raftkv.client import Client
from tests.campaigns.network import Network
from tests.chart.rendering import CHART, objects, one
from tests.docker import running_docker
from tests.kubernetes import control_plane, machines, missing, program
from tests.kubernetes.control_plane import ControlPlane
from tests.kubernetes.machines import PAUSE_IMAGE, Failed, Machines, run, wait_until

LEADER_LIVES_S = 20.0
AT_ONCE = ("--grace-period=0", "--force", "--ignore-not-found")
MONITORING = {"monitoring": {"serviceMonitor": {"enabled": True}, "prometheusRule": {"enabled": True}}}


# --- the situations --------------------------------------------------------------------------------------


def walk(kubernetes: Machines, chosen: Collection[str]) -> None:
    """`chosen`: names of situations; empty for all."""
    of_one = [play for name, play in OF_ONE_RELEASE.items() if not chosen or name in chosen]
    if of_one:
        kv = Release(kubernetes, "kv")
        say("install, without a flag, and helm test")
        kv.helm("install")
        kv.expect(3)
        with counted(kv):
            kv.test()
        for play in of_one:
            play(kv)
        kv.uninstall()
    for name, play_anew in OF_THEIR_OWN.items():
        if not chosen or name in chosen:
            play_anew(kubernetes)
    say("all of it went well")


def losses(kv: Release) -> None:
    """Tests unplanned losses of pods and machines."""
    kubernetes = kv.kubernetes

    say("a container is killed")
    with counted(kv):
        kubernetes.task("kill", kv.pod(1), "raftkv", "--signal", "SIGKILL")
        restarts = ("get", "pod", kv.pod(1), "-o", "jsonpath={.status.containerStatuses[0].restartCount}")
        wait_until("it is restarted", lambda: kubernetes.kubectl(*restarts) == "1")
        kv.expect(3)

    say("the leader's pod is deleted at once, and the name of a pod that is gone resolves slowly")
    with counted(kv), kubernetes.slow_names(f"{kv.name}-raftkv-peers.default.svc.cluster.local"):
        kubernetes.kubectl("delete", "pod", kv.leader(), *AT_ONCE)
        kv.expect(3)

    say("two pods are deleted at once, the leader's among them")
    leader = kv.leader()
    other = next(name for name in kv.members() if name != leader)
    with counted(kv, gap_seconds_max=60):  # writes are unavailable until one of them is back
        kubernetes.kubectl("delete", "pod", leader, other, *AT_ONCE)
        kv.expect(3)

    say("two of three machines are drained at once: one pod goes after the other")
    with counted(kv):
        kubernetes.kubectl("drain", *kubernetes.names[:2], "--ignore-daemonsets", "--delete-emptydir-data")
        kv.expect(3)
        kubernetes.kubectl("uncordon", *kubernetes.names[:2])


def changes(kv: Release) -> None:
    """Makes operator changes under load, and reverts each with `helm rollback`."""
    steps: tuple[tuple[str, dict[str, Any], int], ...] = (
        ("to 5 members", {"replicas": 5}, 5),
        ("a setting", {"config": {"log_format": "json"}}, 3),
        ("to 1 member", {"replicas": 1}, 1),
    )
    for what, values, members in steps:
        say(f"{what}, and rolled back")
        with counted(kv):
            before = kv.revision()
            kv.helm("upgrade", values)
            kv.expect(members)
            kv.rollback(before)
            kv.expect(3)


def refusals(kv: Release) -> None:
    """Tests harmful changes. Helm must reject each with a reason and a remedy."""
    kubernetes = kv.kubernetes

    say("to 1 member while the one that would stay is away: no pod stops")
    with counted(kv):
        kubernetes.task("pause", kv.pod(0), "raftkv")
        output = fails(lambda: kv.helm("upgrade", {"replicas": 1, "membership": {"timeoutSeconds": 90}}))
        assert "Don't stop any node: it may still vote" in output, output
        kv.expect(3)  # the kubelet starts it anew

    say("settings that a node would refuse: no pod gets them")
    with counted(kv):
        fails(lambda: kv.helm("upgrade", {"config": {"election_timeout_ms_min": 5000}}))
        output = kubernetes.kubectl("logs", f"job/{kv.name}-raftkv-membership", "-c", "settings")
        assert "(1000) must be greater than" in output, output
        kv.expect(3)


def outage(kv: Release) -> None:
    say("all pods are gone: the chart's own rules say so")
    scale = ("scale", "statefulset", f"{kv.name}-raftkv")
    with prometheus(kv) as firing:
        assert firing() == set()
        kv.kubernetes.kubectl(*scale, "--replicas=0")
        wait_until("the alert", lambda: "RaftkvUnavailable" in firing())
        kv.kubernetes.kubectl(*scale, "--replicas=3")
        kv.expect(3)
        wait_until("no alert", lambda: not firing())


def returns(kv: Release) -> None:
    kubernetes = kv.kubernetes
    say("uninstalled, and installed again on the same volumes")
    counter = kv.raftkv("kv", "get", "counter")
    kv.uninstall()
    kv.helm("install")
    kv.expect(3)
    assert kv.raftkv("kv", "get", "counter", ordinal=1) == counter

    say("a volume is lost, and its member replaces itself")
    volume = kubernetes.kubectl("get", "pvc", f"data-{kv.pod(2)}", "-o", "jsonpath={.spec.volumeName}")
    kubernetes.kubectl("delete", "pod", kv.pod(2), *AT_ONCE)
    shutil.rmtree(kubernetes.directory / "volumes" / volume / "node")
    kv.expect(3)
    assert kv.raftkv("kv", "get", "counter", ordinal=2) == counter


def secured(kubernetes: Machines) -> None:
    say("TLS on both ports, and tokens: install, helm test, to 5 and back, a rolling restart")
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


def restored(kubernetes: Machines) -> None:
    say("one member, to three and back; a snapshot, restored into another release")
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


OF_ONE_RELEASE: dict[str, Callable[[Release], None]] = {
    "losses": losses,
    "changes": changes,
    "refusals": refusals,
    "outage": outage,
    "returns": returns,
}
OF_THEIR_OWN: dict[str, Callable[[Machines], None]] = {"secured": secured, "restored": restored}


def say(what: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {what}", flush=True)


def fails(action: Callable[[], Any]) -> str:
    """Returns the output of the failed command."""
    try:
        action()
    except Failed as failed:
        return str(failed)
    raise Failed("something went well that must not")


# --- a release -------------------------------------------------------------------------------------------


class Release:
    """One release of the chart."""

    def __init__(self, kubernetes: Machines, name: str) -> None:
        self.kubernetes = kubernetes
        self.name = name

    def helm(self, action: str, values: dict[str, Any] | None = None) -> None:
        """`install` or `upgrade`."""
        with timed(f"helm {action}"):
            words = ("upgrade", "--install", self.name, CHART, "--wait", "--timeout=5m")
            self.kubernetes.helm(*words, values=values or {})

    def revision(self) -> str:
        return str(json.loads(self.kubernetes.helm("status", self.name, "-o", "json"))["version"])

    def rollback(self, revision: str) -> None:
        with timed("helm rollback"):
            self.kubernetes.helm("rollback", self.name, revision, "--wait", "--timeout=5m")

    def test(self) -> None:
        with timed("helm test"):
            self.kubernetes.helm("test", self.name)

    def uninstall(self) -> None:
        """Returns when its pods are gone."""
        with timed("helm uninstall"):
            self.kubernetes.helm("uninstall", self.name, "--wait", "--timeout=5m")
            # Helm leaves the job of a hook that has failed, for its log.
            job = f"{self.name}-raftkv-membership"
            self.kubernetes.kubectl("delete", "job", job, "--ignore-not-found")
            wait_until("no pods", lambda: not self.kubernetes.kubectl("get", "pods", "-o", "name"))

    def pod(self, ordinal: int) -> str:
        return f"{self.name}-raftkv-{ordinal}"

    def raftkv(self, *words: str, ordinal: int = 0) -> str:
        return self.kubernetes.kubectl("exec", self.pod(ordinal), "-c", "raftkv", "--", "raftkv", *words)

    def members(self) -> dict[str, str]:
        """Roles by name."""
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
def timed(what: str) -> Iterator[None]:
    began = time.monotonic()
    yield
    print(f"    {what}: {time.monotonic() - began:.1f} s", flush=True)


@contextlib.contextmanager
def counted(release: Release, *, gap_seconds_max: float = 5.0) -> Iterator[None]:
    """Increments a counter through the client Service in the background. Each result must be one more than
    the last, and no gap may exceed the bound."""
    ended = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        counting = pool.submit(asyncio.run, count(release.url(), ended))
        try:
            yield
        finally:
            ended.set()
    done, wrong, longest = counting.result()
    print(f"    {done} increments, {wrong} out of sequence, longest gap {longest:.2f} s", flush=True)
    if wrong or longest > gap_seconds_max:
        raise Failed("writes were lost, doubled or held up")


async def count(url: str, ended: threading.Event) -> tuple[int, int, float]:
    """Increments, under idempotency keys; how many were out of sequence; the longest time between two."""
    done, wrong, longest = 0, 0, 0.0
    async with Client(url, timeout_s=60) as client:
        last = (await client.incr("counter")).value
        answered = time.monotonic()
        while not ended.is_set():
            value = (await client.incr("counter")).value
            wrong += value != last + 1
            last, done = value, done + 1
            longest, answered = max(longest, time.monotonic() - answered), time.monotonic()
            await asyncio.sleep(0.005)
    return done, wrong, longest


@contextlib.contextmanager
def prometheus(release: Release) -> Iterator[Callable[[], set[str]]]:
    """Runs a Prometheus with the release's pods and rules, as the operator would. Provides the firing
    alerts."""
    kubernetes = release.kubernetes
    among = objects(MONITORING, name=release.name, namespace="default")
    (endpoint,) = one(among, "ServiceMonitor")["spec"]["endpoints"]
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
    rules.write_text(json.dumps(one(among, "PrometheusRule")["spec"]))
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
    words = (program("prometheus"), f"--config.file={config}", storage, "--web.listen-address=127.0.0.1:9090")
    kubernetes.start("prometheus", *words)

    def ask(path: str) -> Any:
        return json.loads(run("curl", "-sf", f"http://127.0.0.1:9090/api/v1/{path}"))["data"]

    def firing() -> set[str]:
        return {each["labels"]["alertname"] for each in ask("alerts")["alerts"] if each["state"] == "firing"}

    wait_until("all pods are scraped", lambda: len(ask("targets?state=active")["activeTargets"]) == 3)
    yield firing
    kubernetes.stop("prometheus")


# --- starting it all -------------------------------------------------------------------------------------


@contextlib.contextmanager
def leaders_killed(store: LocalCluster) -> Iterator[None]:
    """Kills the leader again and again, once the last one is back."""
    ended = threading.Event()

    def kill() -> int:
        killed = 0
        while not ended.wait(LEADER_LIVES_S):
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
            ended.set()
    say(f"Kubernetes lost the leader of its store {killing.result()} times")


def save_images(file: Path) -> None:
    """That of raftkv, and the one that holds a pod's network."""
    version = re.findall(r'^version = "(.*)"$', (ROOT / "pyproject.toml").read_text(), re.MULTILINE)[0]
    with running_docker() as docker:
        image = docker.build_image()
        pause = f'FROM {image}\nENTRYPOINT ["sleep", "infinity"]\n'
        docker.shell("sh", "-c", f"echo '{pause}' | $RAFTKV_DOCKER build --tag {PAUSE_IMAGE} -")
        docker.run("save", "--output", str(file), f"raftkv:{version}", PAUSE_IMAGE)


async def play(directory: Path, images: Path, action: str, chosen: Collection[str]) -> None:
    with LocalCluster(directory / "store", base_port=find_base_port(), tls=True) as store:
        store.start_all()
        store.wait_ready()
        async with ControlPlane(directory / "control", store.api_urls(), store.tls_dir) as control:
            with Machines(directory / "machines", control.admin, images) as kubernetes:
                if action == "walk":
                    with leaders_killed(store):
                        await asyncio.to_thread(walk, kubernetes, chosen)
                else:
                    here = f"nsenter --net=/proc/{os.getpid()}/ns/net"
                    print(f"{here} {program('kubectl')} --kubeconfig {control.admin} get nodes", flush=True)
                    await asyncio.Event().wait()


def main(words: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("action", choices=("walk", "up"))
    parser.add_argument(
        "situations",
        nargs="*",
        metavar="SITUATION",
        help=f"only these: {', '.join((*OF_ONE_RELEASE, *OF_THEIR_OWN))}",
    )
    parser.add_argument("--directory", type=Path, default=ROOT / "build/kubernetes")
    chosen = parser.parse_args(words)
    if unknown := set(chosen.situations).difference(OF_ONE_RELEASE, OF_THEIR_OWN):
        parser.error(f"no such situation: {', '.join(sorted(unknown))}")
    if absent := [*control_plane.MISSING, *machines.MISSING, *missing("helm", "prometheus", "curl")]:
        sys.exit(f"not installed: {', '.join(absent)}. scripts/test installs them")
    directory = chosen.directory.resolve()
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    images = directory / "images.tar"
    save_images(images)
    with Network([]) as network, network.entered(), contextlib.suppress(KeyboardInterrupt):
        asyncio.run(play(directory, images, chosen.action, chosen.situations))
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failed as failed:
        sys.exit(str(failed))
