"""Kubernetes worker nodes, with Service addresses and DNS.

Each machine is a kubelet and a containerd in their own mount and PID namespaces. Both therefore find their
files at the default paths, and the kernel cleans up containers and mounts when they exit. All machines share
the network of their parent process (tests/campaigns/network.py), and all pods are on its bridge:

    [pod: 10.77.0.1] ... [pod: 10.77.0.N] ── bridge: 10.77.0.254, where API server, kubelets and DNS listen

Starting them needs root. Volumes are directories on this host, so a pod finds its volume on every machine.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Self

from tests.campaigns.network import HUB_ADDRESS, SUBNET
from tests.kubernetes import SEARCH_PATH, missing, program
from tests.support.docker import ROOT, running_docker

NETWORK_PLUGINS = Path("/usr/lib/cni")
MISSING = missing("kubelet", "kube-proxy", "kubectl", "coredns", "containerd", "ctr", "runc", "unshare")
if not NETWORK_PLUGINS.exists():
    MISSING.append("containernetworking-plugins")

SERVICES = "10.96.0.0/16"  # the control plane's Service CIDR
PAUSE_IMAGE = "pause:local"  # the sandbox image that holds a pod's network namespace
VOLUMES = 32
READY_S = 240.0
RETRIES_MAX = 10  # per command; a leader is killed at most every few seconds

_STORE_UNAVAILABLE = re.compile(
    "rpc error: code = Unavailable|etcdserver: (leader changed|request timed out)"
    "|Timeout: request did not complete within requested timeout"
)

# $1 is the machine's directory. Kubelets write kernel settings for panics and memory, so those are redirected
# to files.
_MACHINE = """
set -eu
mkdir -p "$1/var/lib" "$1/var/log" "$1/run/netns"
echo 1 > "$1/kernel"
for each in vm/overcommit_memory kernel/panic kernel/panic_on_oops; do
  mount --bind "$1/kernel" "/proc/sys/$each"
done
for each in var/lib var/log run; do mount --bind "$1/$each" "/$each"; done
containerd --config "$1/containerd.toml" > "$1/containerd.log" 2>&1 &
until ctr version > /dev/null 2>&1; do sleep 0.1; done
for each in $2; do ctr --namespace k8s.io images import "$each" > /dev/null; done
exec "$3" --config "$1/kubelet.json" --kubeconfig "$4" --hostname-override "$(basename "$1")" --node-ip "$5"
"""

_CONTAINERD = f"""
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/{PAUSE_IMAGE}"
restrict_oom_score_adj = true  # not every machine lets even root lower it
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{NETWORK_PLUGINS}"
conf_dir = "DIRECTORY/network"
"""

# A query for an unknown name under SLOW gets no response, as if the upstream name server were down.
_DNS_CONFIG = """
SLOW:53 {
    bind ADDRESS
    kubernetes cluster.local {
        kubeconfig ADMIN
        ttl 1
        fallthrough
    }
    erratic {
        drop 1
    }
}
cluster.local:53 {
    bind ADDRESS
    kubernetes cluster.local {
        kubeconfig ADMIN
        ttl 1
    }
    ready 127.0.0.1:8181
}
"""


class Failed(Exception):
    """A command failed, or something did not happen in time."""


def run(*args: str | Path, **options: Any) -> str:
    """Runs a command and returns its stdout. Raises Failed."""
    result = subprocess.run(
        [str(word) for word in args], capture_output=True, text=True, check=False, **options
    )
    if result.returncode:
        raise Failed(
            f"{' '.join(map(str, args))}: exit code {result.returncode}\n{result.stdout}{result.stderr}"
        )
    return result.stdout


def wait_until(what: str, holds: Callable[[], bool], seconds: float = READY_S) -> None:
    """Polls the condition until it holds. A failed command counts as false."""
    deadline = time.monotonic() + seconds
    reason: Exception | None = None
    while True:
        try:
            if holds():
                return
        except (Failed, ValueError) as error:
            reason = error
        if time.monotonic() > deadline:
            raise Failed(f"timed out after {seconds:g} s waiting until {what}") from reason
        time.sleep(0.2)


def save_images(file: Path) -> None:
    """Saves raftkv's image and the pause image to `file`."""
    version = re.findall(r'^version = "(.*)"$', (ROOT / "pyproject.toml").read_text(), re.MULTILINE)[0]
    with running_docker() as docker:
        image = docker.build_image()
        pause = f'FROM {image}\nENTRYPOINT ["sleep", "infinity"]\n'
        docker.shell("sh", "-c", f"echo '{pause}' | $RAFTKV_DOCKER build --tag {PAUSE_IMAGE} -")
        docker.run("save", "--output", str(file), f"raftkv:{version}", PAUSE_IMAGE)


class Machines:
    """`admin` is the control plane's kubeconfig. `images` are archives of all pod images, including
    PAUSE_IMAGE.
    """

    def __init__(self, directory: Path, admin: Path, *images: Path, count: int = 3) -> None:
        directory.mkdir()
        self.directory = directory
        self.names = [f"machine-{number + 1}" for number in range(count)]
        self.admin = admin
        self._images = images
        self._environment = {**os.environ, "PATH": SEARCH_PATH, "KUBECONFIG": str(admin)}
        self._started: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        try:
            run("ip", "route", "add", SERVICES, "dev", "bridge")
            self._start_dns()
            keep = [f"--conntrack-{limit}=0" for limit in ("max-per-core", "min")]
            keep += [f"--conntrack-tcp-timeout-{state}=0s" for state in ("established", "close-wait")]
            keep += [f"--kubeconfig={self.admin}", f"--hostname-override={self.names[0]}"]
            self.start("kube-proxy", program("kube-proxy"), *keep)
            for number, name in enumerate(self.names):
                self._start_machine(name, 10250 + number)
            self._make_volumes()
            ready = ("wait", "--for=condition=Ready", "node", *self.names, "--timeout=5s")
            wait_until("machines are ready", lambda: bool(self.kubectl(*ready)))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for process in self._started.values():
            process.kill()
            process.wait()
        wait_until("the containers have ended", self._delete_groups)

    def start(self, name: str, *args: str | Path) -> subprocess.Popen[bytes]:
        with (self.directory / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                [str(word) for word in args],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=self._environment,
                start_new_session=True,
            )
        self._started[name] = process
        return process

    def stop(self, name: str) -> None:
        process = self._started.pop(name)
        process.terminate()
        process.wait()

    def kubectl(self, *args: str | Path, input: str = "") -> str:
        return self._run_with_retries("kubectl", *args, input=input)

    def helm(self, *args: str | Path, values: Mapping[str, Any] | None = None) -> str:
        value_args = () if values is None else ("--values", "-")
        return self._run_with_retries("helm", *args, *value_args, input=json.dumps(values or {}))

    def _run_with_retries(self, name: str, *args: str | Path, input: str) -> str:
        """Retries a command that failed because the store's leader died. The API server does not retry."""
        for _ in range(RETRIES_MAX):
            try:
                return run(program(name), *args, env=self._environment, input=input)
            except Failed as failed:
                if not _STORE_UNAVAILABLE.search(str(failed)):
                    raise
        raise Failed(f"{name} {args[0]}: the API server's store does not respond")

    def task(self, action: str, pod: str, container: str, *args: str) -> None:
        """Kills or pauses a container's processes."""
        pod_object = json.loads(self.kubectl("get", "pod", pod, "-o", "json"))
        (status,) = (
            status for status in pod_object["status"]["containerStatuses"] if status["name"] == container
        )
        identity = status["containerID"].removeprefix("containerd://")
        socket = self.directory / pod_object["spec"]["nodeName"] / "run/containerd/containerd.sock"
        run("ctr", "--address", socket, "--namespace", "k8s.io", "tasks", action, *args, identity)

    @contextlib.contextmanager
    def slow_names(self, below: str) -> Iterator[None]:
        """Makes DNS queries time out for unknown names under this domain, such as those of deleted pods."""
        self.stop("coredns")
        self._start_dns(slow=below)
        try:
            yield
        finally:
            self.stop("coredns")
            self._start_dns()

    def _delete_groups(self) -> bool:
        """Deletes the cgroups that exited containers leave behind. Returns whether all are gone."""
        own_containers = {path.name for path in self.directory.glob("*/run/containerd/*.task/k8s.io/*")}
        try:
            for folder in list(Path("/sys/fs/cgroup").glob("**/k8s.io/*/")):
                if folder.name in own_containers:
                    if (state := folder / "freezer.state").exists():
                        state.write_text("THAWED")  # Frozen processes can't exit.
                    folder.rmdir()
        except OSError:  # One still has a process.
            return False
        return True

    # --- startup ------------------------------------------------------------------------------------

    def _start_dns(self, slow: str = "slow.invalid") -> None:
        file = self.directory / "Corefile"
        text = _DNS_CONFIG.replace("SLOW", slow).replace("ADDRESS", HUB_ADDRESS)
        file.write_text(text.replace("ADMIN", str(self.admin)))
        self.start("coredns", program("coredns"), "-conf", file)
        wait_until("DNS is ready", lambda: run("curl", "-s", "http://127.0.0.1:8181/ready") == "OK")

    def _start_machine(self, name: str, port: int) -> None:
        directory = self.directory / name
        (directory / "network").mkdir(parents=True)
        (directory / "containerd.toml").write_text(_CONTAINERD.replace("DIRECTORY", str(directory)))
        addresses = {
            "type": "host-local",
            "dataDir": str(self.directory / "addresses"),  # one address pool for all machines
            "ranges": [[{"subnet": f"{SUBNET}.0/24", "rangeEnd": f"{SUBNET}.250", "gateway": HUB_ADDRESS}]],
            "routes": [{"dst": "0.0.0.0/0"}],
        }
        bridge = {"type": "bridge", "bridge": "bridge", "isGateway": True, "ipam": addresses}
        network = {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]}
        (directory / "network" / "pods.conflist").write_text(json.dumps(network))
        kubelet = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "address": HUB_ADDRESS,
            "port": port,
            "healthzPort": 0,
            "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "clusterDNS": [HUB_ADDRESS],
            "clusterDomain": "cluster.local",
            "cgroupDriver": "cgroupfs",
            "cgroupsPerQOS": False,  # Kubelets that share a kernel would delete each other's cgroups.
            "enforceNodeAllocatable": [],
            "failSwapOn": False,
            "evictionHard": {"memory.available": "0%", "nodefs.available": "0%"},
            "imageGCHighThresholdPercent": 100,
        }
        (directory / "kubelet.json").write_text(json.dumps(kubelet))
        unshare = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
        args = (directory, " ".join(map(str, self._images)), program("kubelet"), self.admin, HUB_ADDRESS)
        self.start(name, *unshare, "sh", "-c", _MACHINE, "sh", *args)

    def _make_volumes(self) -> None:
        """Creates world-writable volume directories, as single-machine provisioners do."""
        default = {"storageclass.kubernetes.io/is-default-class": "true"}
        storage = {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": "local", "annotations": default},
            "provisioner": "kubernetes.io/no-provisioner",
        }
        items: list[dict[str, Any]] = [storage]
        for name in (f"volume-{number}" for number in range(VOLUMES)):
            spec = {
                "capacity": {"storage": "10Gi"},
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": "local",
                "hostPath": {"path": str(self.make_directory(name))},
            }
            kind = {"apiVersion": "v1", "kind": "PersistentVolume"}
            items.append({**kind, "metadata": {"name": name}, "spec": spec})
        listed = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
        self.kubectl("create", "-f", "-", input=listed)

    def make_directory(self, name: str) -> Path:
        """Creates a directory for a volume that all machines share."""
        directory = self.directory / "volumes" / name
        directory.mkdir(parents=True)
        directory.chmod(0o777)
        return directory
