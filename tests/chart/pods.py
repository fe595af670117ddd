"""Runs the rendered chart as real processes, without Kubernetes.

Each pod has a network namespace, a new address whenever it is recreated, /etc/hosts entries for the Services,
its volumes at the template's mount paths, and a read-only root file system.

`Namespace` emulates pre-upgrade hooks, the `Parallel` pod management policy, rolling updates from the highest
ordinal, container restarts, preStop before SIGTERM, and volumes that are retained by name. It does not
emulate images (the container's `raftkv` is this checkout's), non-root users, kubelet probes or scheduling.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Self

from tests.campaigns.network import SUBNET, Network
from tests.chart.rendering import NAME, NAMESPACE, Object, container, objects, one, pod_of, secret_bytes
from tests.support.waiting import HANG_S

PODS_MAX = 5
# In a new mount namespace, mounts files over /etc, the pod's volume, and a volume shared by all pods. The
# rest of the disk is read-only.
_ENTER = """
set -e
mount -t overlay overlay -o "lowerdir=$FILES:/etc" /etc
mount --bind "$HOSTS" /etc/hosts
mount --bind "$SHARED" "$SHARED"
if [ "$VOLUME" ]; then
  mkdir -p "$VOLUME"
  exec 9<"$VOLUME"
  mount -t tmpfs tmpfs /var/lib
  mkdir /var/lib/raftkv
  mount --bind /proc/self/fd/9 /var/lib/raftkv
  exec 9<&-
fi
mount -o remount,bind,ro /
exec "$@"
"""


class Process:
    """A container's process, in the pod's network namespace."""

    def __init__(
        self, prefix: list[str], command: list[str], environment: Mapping[str, str], log: Path
    ) -> None:
        self.log = log
        with log.open("ab") as out:
            self._process = subprocess.Popen(
                [*prefix, "unshare", "--mount", "/bin/sh", "-c", _ENTER, "sh", *command],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                env=dict(environment),
            )

    @property
    def ended(self) -> int | None:
        return self._process.poll()

    @property
    def pid(self) -> int:
        return self._process.pid

    def signal(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    def wait(self, timeout_s: float) -> int:
        try:
            return self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
            raise AssertionError(
                f"still running after {timeout_s} s:\n{self.log.read_text()[-2000:]}"
            ) from None


class Namespace:
    """A release of the chart and the environment for its pods. Use it as a context manager."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        # Interface names must be short. The last one is for jobs and tests.
        self._slots = [f"p{number}" for number in range(PODS_MAX)]
        self.network = Network([*self._slots, "job"])
        self._objects: list[Object] = []
        self._secrets: dict[str, Object] = {}  # these survive an upgrade and an uninstall
        self.config_maps: dict[str, Object] = {}  # those that are no part of the release
        self._pods: dict[int, Pod] = {}
        self._addresses_assigned = 0
        self.hosts = directory / "hosts"  # shared by all pods, updated in place
        self.shared = directory / "shared"
        self.shared.mkdir()
        self.restarts: dict[int, int] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for pod in self._pods.values():
            pod.kill()
        self.network.close()

    # --- Operator actions ---------------------------------------------------------------------------

    def install(self, values: Mapping[str, Any]) -> None:
        """Emulates `helm install`."""
        self._apply(objects(values, is_install=True, existing=self._existing))
        self._scale()

    def upgrade(self, values: Mapping[str, Any], *, wait_s: float = HANG_S) -> None:
        """Emulates `helm upgrade`: runs hooks, then replaces pods. Raises AssertionError if a hook fails."""
        self._apply_revision(objects(values, is_upgrade=True, existing=self._existing), "pre-upgrade", wait_s)

    def rollback(self, values: Mapping[str, Any], *, wait_s: float = HANG_S) -> None:
        """Emulates `helm rollback` to the installed revision as it was rendered then, including hooks."""
        self._apply_revision(objects(values, is_install=True, existing=[]), "pre-rollback", wait_s)

    def _apply_revision(self, after: list[Object], hook: str, wait_s: float) -> None:
        before = self._objects
        for job in (manifest for manifest in after if manifest["kind"] == "Job"):
            assert hook in job["metadata"]["annotations"]["helm.sh/hook"]
            self.run_job(before, job["spec"]["template"])
        self._apply(after)
        self._scale()
        if pod_of(before) != pod_of(after):
            self._roll(wait_s)

    def apply(self, manifest: Object) -> None:
        """Emulates `kubectl apply` of a Secret or a ConfigMap. Running pods see its new content."""
        kept = self._secrets if manifest["kind"] == "Secret" else self.config_maps
        kept[manifest["metadata"]["name"]] = manifest
        self._apply(self._objects)

    def uninstall(self) -> None:
        """Emulates `helm uninstall`: deletes all pods at once, and keeps volumes and Secrets."""
        self._delete([*self._pods])
        self._objects = []

    def scale_without_upgrade(self, replicas: int) -> None:
        """Emulates `kubectl scale`, which runs no hook."""
        one(self._objects, "StatefulSet")["spec"]["replicas"] = replicas
        self._scale()

    def kill(self, ordinal: int) -> None:
        """Sends SIGKILL to the container's process, which is then restarted."""
        self._pods[ordinal].kill()

    def pause(self, ordinal: int) -> None:
        """Pauses the pod until `resume` is called."""
        self._pods[ordinal].signal(signal.SIGSTOP)

    def resume(self, ordinal: int) -> None:
        self._pods[ordinal].signal(signal.SIGCONT)

    def delete_pod(self, ordinal: int) -> None:
        """Emulates `kubectl delete pod`: terminates the pod gracefully and recreates it."""
        self._delete([ordinal])
        self._create(ordinal)

    def delete_volume(self, ordinal: int) -> None:
        shutil.rmtree(self.volume(ordinal))

    def run_test(self) -> str:
        """Emulates `helm test` and returns the output."""
        return self.run_job(self._objects, one(self._objects, "Pod"))

    def execute(self, ordinal: int, *command: str) -> str:
        """Emulates `kubectl exec` and returns the output. Raises AssertionError on failure."""
        return self._pods[ordinal].execute(list(command))

    # --- Queries ------------------------------------------------------------------------------------

    def volume(self, ordinal: int) -> Path:
        return self.directory / "volumes" / f"data-{NAME}-{ordinal}"

    def log(self, ordinal: int) -> str:
        return (self.directory / f"{NAME}-{ordinal}.log").read_text()

    def url(self, ordinal: int, port: int = 8400) -> str:
        return f"http://{self.network.addresses[self._slots[ordinal]]}:{port}"

    def probe(self, ordinal: int, kind: str) -> int:
        """Returns the status of the pod's startup, readiness or liveness probe, or 0 for no response."""
        main = container(pod_of(self._objects))
        get = main[f"{kind}Probe"]["httpGet"]
        (port,) = (port["containerPort"] for port in main["ports"] if port["name"] == get["port"])
        assert get["scheme"] == "HTTP"
        return self.get(self.url(ordinal, port) + get["path"])[0]

    def get(self, url: str, method: str = "GET", body: bytes | None = None) -> tuple[int, bytes]:
        with self.network.entered():
            try:
                request = urllib.request.Request(url, data=body, method=method)
                with urllib.request.urlopen(request, timeout=5) as response:
                    return response.status, response.read()
            except urllib.error.HTTPError as error:
                with error:
                    return error.code, error.read()
            except OSError:
                return 0, b""

    def members(self) -> dict[str, str]:
        """Returns each member's name and role according to the leader, or {} if there is no leader."""
        for ordinal in self._pods:
            status, body = self.get(self.url(ordinal) + "/v1/cluster")
            members = json.loads(body)["members"] if status == 200 else ()
            roles = {member["name"]: member["role"] for member in members}
            if roles.get(f"{NAME}-{ordinal}") == "leader":
                return roles
        return {}

    def listed(self, ordinal: int) -> set[str]:
        """Returns the members that `raftkv member list` prints in that pod."""
        return set(
            re.findall(rf"^({NAME}-\d+)\t", self.execute(ordinal, "raftkv", "member", "list"), re.MULTILINE)
        )

    def wait(self, condition: Callable[[], bool], timeout_s: float = HANG_S) -> None:
        """Waits until `condition` holds, restarting containers that exit in the meantime."""
        deadline = time.monotonic() + timeout_s
        while not condition():
            self._restart_ended()
            if time.monotonic() > deadline:
                logs = "\n".join(f"{pod}: {self.log(pod)[-1500:]}" for pod in self._pods)
                raise AssertionError(f"timed out after {timeout_s} s; members {self.members()}\n{logs}")
            time.sleep(0.05)

    def wait_ready(self, timeout_s: float = HANG_S) -> None:
        self.wait(lambda: all(self.probe(pod, "readiness") == 200 for pod in self._pods), timeout_s)

    # --- Kubernetes emulation -----------------------------------------------------------------------

    def _apply(self, manifests: list[Object]) -> None:
        self._objects = manifests
        self._retain_secrets(manifests)
        for pod in self._pods.values():
            pod.write_files(manifests, self._secrets)

    @property
    def _existing(self) -> list[Object]:
        """Returns what Helm's `lookup` finds: the release's objects and Secrets left by an earlier one."""
        return [*self._objects, *self._secrets.values()]

    def _retain_secrets(self, manifests: list[Object]) -> None:
        for manifest in manifests:
            if manifest["kind"] == "Secret":
                existing = self._secrets.setdefault(manifest["metadata"]["name"], manifest)
                assert existing["data"] == manifest["data"], "an existing Secret was regenerated"

    @property
    def replicas(self) -> int:
        count: int = one(self._objects, "StatefulSet")["spec"]["replicas"]
        return count

    def _scale(self) -> None:
        self._delete([pod for pod in self._pods if pod >= self.replicas])
        for ordinal in range(self.replicas):
            if ordinal not in self._pods:
                self._create(ordinal)

    def _roll(self, wait_s: float) -> None:
        for ordinal in reversed(range(self.replicas)):
            self.delete_pod(ordinal)
            self.wait(lambda ordinal=ordinal: self.probe(ordinal, "readiness") == 200, wait_s)  # type: ignore[misc]

    def _create(self, ordinal: int) -> None:
        self.restarts.setdefault(ordinal, 0)
        self._assign_address(self._slots[ordinal])
        pod = Pod(
            self, f"{NAME}-{ordinal}", self._slots[ordinal], self.volume(ordinal), pod_of(self._objects)
        )
        pod.write_files(self._objects, self._secrets)
        self._pods[ordinal] = pod
        pod.start()

    def _assign_address(self, slot: str) -> None:
        """Gives a recreated pod a new address, which resolves everywhere immediately."""
        self._addresses_assigned += 1
        address = f"{SUBNET}.{100 + self._addresses_assigned}"
        inside = [*self.network.command_prefix(slot), "ip", "addr"]
        subprocess.run([*inside, "flush", "dev", "eth0"], check=True)
        subprocess.run([*inside, "add", f"{address}/24", "dev", "eth0"], check=True)
        self.network.addresses[slot] = address
        self.hosts.write_text(self._hosts_entries())

    def _delete(self, ordinals: list[int]) -> None:
        """Deletes the pods concurrently, as the `Parallel` policy does."""
        with ThreadPoolExecutor(PODS_MAX) as pool:
            for _ in pool.map(lambda pod: self._pods[pod].end(), ordinals):
                pass
        for ordinal in ordinals:
            del self._pods[ordinal]

    def _restart_ended(self) -> None:
        for ordinal, pod in self._pods.items():
            if pod.restart_if_ended():
                self.restarts[ordinal] += 1

    def _hosts_entries(self) -> str:
        """Returns the Services' DNS names: one per pod, and one for clients that resolves to any pod."""
        addresses = [self.network.addresses[slot] for slot in self._slots]
        lines = ["127.0.0.1 localhost"]
        lines += [
            f"{address} {NAME}-{ordinal}.{NAME}-peers.{NAMESPACE}.svc"
            for ordinal, address in enumerate(addresses)
        ]
        lines += [f"{addresses[ordinal]} {NAME}.{NAMESPACE}.svc" for ordinal in range(self.replicas)]
        return "\n".join(lines) + "\n"

    def run_job(self, manifests: list[Object], template: Object) -> str:
        """Runs a pod to completion and returns its output. Raises AssertionError if it fails."""
        pod = Pod(self, "job", "job", None, template)
        pod.write_files(manifests, self._secrets)
        pod.start()
        assert pod.process is not None
        code = pod.process.wait(HANG_S)
        output = pod.process.log.read_text()
        pod.process.log.unlink()
        assert code == 0, output
        return output


class Pod:
    def __init__(
        self, namespace: Namespace, name: str, slot: str, volume: Path | None, template: Object
    ) -> None:
        self.process: Process | None = None
        self._namespace = namespace
        self._name = name
        self._volume = volume
        self._template = template
        self._prefix = namespace.network.command_prefix(slot)
        self._files = namespace.directory / "files" / name
        self._log = namespace.directory / f"{name}.log"

    def write_files(self, manifests: list[Object], secrets: Mapping[str, Object]) -> None:
        """Writes the projected volume and hosts file under /etc, and the files that variables refer to."""
        manifests = [*manifests, *self._namespace.config_maps.values()]
        self._maps = {
            manifest["metadata"]["name"]: manifest["data"]
            for manifest in manifests
            if manifest["kind"] == "ConfigMap"
        }
        if self.process is None:  # A running pod's overlay sees only changes within the same files.
            shutil.rmtree(self._files, ignore_errors=True)
        etc = self._files
        etc.mkdir(parents=True, exist_ok=True)
        (etc / "hosts").touch()
        for volume in self._template["spec"].get("volumes", ()):
            for source in volume.get("projected", {}).get("sources", ()):
                for path, content in _content(source, manifests, secrets).items():
                    file = etc / "raftkv" / path
                    file.parent.mkdir(parents=True, exist_ok=True)
                    if not file.exists() or file.read_bytes() != content:
                        file.write_bytes(content)
                    file.chmod(0o440)

    def start(self) -> None:
        for init in self._template["spec"].get("initContainers", ()):
            assert self._run(init).wait(HANG_S) == 0, self._log.read_text()
        self.process = self._run(self._main)

    def restart_if_ended(self) -> bool:
        assert self.process is not None
        if self.process.ended is None:
            return False
        self.process = self._run(self._main)
        return True

    def end(self) -> None:
        """Sends SIGTERM and waits for the pod's grace period."""
        assert self.process is not None
        spec = self._template["spec"]
        started = time.monotonic()
        if self.process.ended is None:
            self.process.signal(signal.SIGTERM)
        self.process.wait(spec["terminationGracePeriodSeconds"] - (time.monotonic() - started))

    def execute(self, command: list[str]) -> str:
        assert self.process is not None
        result = subprocess.run(
            ["nsenter", f"--target={self.process.pid}", "--mount", "--net", "--", *command],
            env=self._environment(self._main),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=self._template["spec"]["terminationGracePeriodSeconds"],
            check=False,
        )
        assert result.returncode == 0, result.stdout
        return result.stdout

    def signal(self, number: signal.Signals) -> None:
        assert self.process is not None
        self.process.signal(number)

    def kill(self) -> None:
        if self.process is not None and self.process.ended is None:
            self.process.signal(signal.SIGKILL)
            self.process.wait(10)

    @property
    def _main(self) -> Object:
        main: Object = self._template["spec"]["containers"][0]
        return main

    def _run(self, container: Object) -> Process:
        command = [*(container.get("command") or ["raftkv"]), *container.get("args", ())]
        return Process(self._prefix, command, self._environment(container), self._log)

    def _environment(self, container: Object) -> dict[str, str]:
        """Returns the image's environment and the container's, expanding $(NAME) as Kubernetes does."""
        values = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONDONTWRITEBYTECODE": "1",
            "PYTHONUNBUFFERED": "1",
            "HOSTNAME": self._name,
            "RAFTKV_DATA_DIR": "/var/lib/raftkv",
            "RAFTKV_API": "0.0.0.0:8400",
            "RAFTKV_RAFT": "0.0.0.0:8401",
            "RAFTKV_OPS_LISTEN": "0.0.0.0:8402",
        }
        for variable in container.get("env", ()):
            match variable:
                case {"value": str(text)}:
                    pass
                case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                    text = self._name
                case {"valueFrom": {"configMapKeyRef": {"name": name, "key": key, **rest}}}:
                    if name not in self._maps and rest == {"optional": True}:
                        continue
                    text = self._maps[name][key]
                case _:
                    raise AssertionError(f"not emulated: {variable}")
            for name, value in values.items():
                text = text.replace(f"$({name})", value)
            values[variable["name"]] = text
        return {
            **values,
            "FILES": str(self._files),
            "HOSTS": str(self._namespace.hosts),
            "SHARED": str(self._namespace.shared),
            "VOLUME": str(self._volume or ""),
        }


def _content(source: Object, manifests: list[Object], secrets: Mapping[str, Object]) -> dict[str, bytes]:
    if "configMap" in source:
        data = one(manifests, "ConfigMap", source["configMap"]["name"])["data"]
        items = source["configMap"].get("items") or [{"key": name, "path": name} for name in data]
        return {item["path"]: data[item["key"]].encode() for item in items}
    wanted = source["secret"]
    secret = secrets.get(wanted["name"])
    if secret is None:
        assert wanted.get("optional"), f"the pod would wait for the Secret {wanted['name']}"
        return {}
    return {item["path"]: secret_bytes(secret, item["key"]) for item in wanted["items"]}
