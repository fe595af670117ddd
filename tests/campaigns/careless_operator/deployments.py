"""Each action of `plan.py` is a method, which returns once every node either responds or has stopped."""

import json
import os
import re
import signal
import ssl
import time
from contextlib import closing, suppress
from http.client import HTTPException, HTTPSConnection
from pathlib import Path

from tests.campaigns.careless_operator.plan import NODES
from tests.chart.pods import Namespace, Pod
from tests.chart.rendering import NAME, objects, one, pod_of
from tests.cluster.workstations import FOUNDERS
from tests.documentation.runbook import steps
from tests.support.waiting import HANG_S, wait_until

ACCEPT_ANY_LOSS = f"--accept-loss={10**15}"
POD_START_SPREAD_S = 10  # Pods that are deleted together return within this time of each other.
READY_S = 8  # A rolling update is taken to be stuck after this long.


class Deployment:
    """`requests` has the new request, if any, that each node has acted on during the current step."""

    def is_live(self, node):
        return self.http(node, "/livez")[0] == 200

    def is_ready(self, node):
        return self.http(node, "/readyz")[0] == 200

    def cluster_on_disk(self, node):
        file = self.data_dir(node) / "identity.json"
        if not file.exists() or file.with_name("restore-unfinished").exists():
            return ""
        return (json.loads(file.read_text())["founding"] or {}).get("cluster", "")


class Pods(Deployment, Namespace):
    """Unlike `Namespace`, it has machines that are down, and init containers that run concurrently.

    `edit` changes the JSON of the rendered chart.
    """

    def __init__(self, directory, *, has_store, values, edit):
        super().__init__(directory)
        self.store = f"file://{self.shared}/store" if has_store else ""
        self.requests = {}
        self._edit = edit
        self._values = {
            "auth": {"enabled": False},
            **values,
            "leaveSeconds": 0,
            "snapshots": {"url": self.store},
            "membership": {"timeoutSeconds": 60},
        }
        self._history = []  # the values and the objects of each Helm revision
        self._undecided = {}  # the requests, by `recover.attempt`

    def deploy(self):
        self.install(self._values)
        self._history.append((self._values, self._objects))
        self.wait_ready()

    def data_dir(self, node):
        return self.volume(node) / "node"

    def http(self, node, path, method="GET"):
        return self.get(self.url(node) + path, method, b"x" if method == "PUT" else None)

    def stop(self, step):
        if pod := self._pods.pop(step.node, None):
            _kill(pod)

    def start(self, step):
        if not self.is_live(step.node):
            self._recreate(step.node)
            self._update_pods()

    def recover(self, step):
        if not (lost := self.cluster_on_disk(step.node)):
            return
        attempt = len(self._history)
        # No other pod is starting unless all were deleted, so waiting would only slow the campaign down.
        arguments = ["--wait=0s"] * (step.deletes != "all") + [ACCEPT_ANY_LOSS] * step.accepts_loss
        request = {"cluster": lost, "survivor": step.node, "attempt": attempt, "extraArgs": arguments}
        if not self._helm_upgrade({"recover": request}, hooks=step.hooks):
            return
        self._undecided[attempt] = step
        if step.node in self._pods and step.deletes != "none":
            others = [node for node in self._pods if node != step.node and step.deletes == "all"]
            self._delete([step.node, *others])
            self._begin(step.node)
            if others:
                _holds_within(POD_START_SPREAD_S, lambda: self._pods[step.node].process.ended is not None)
                self._recreate(*others)
            if step.interrupt_after_s:
                time.sleep(step.interrupt_after_s)
                self.stop(step)
                return
            self._finish(step.node)
        self._update_pods()

    def add_others(self, step):
        if not self.is_ready(step.node):
            return
        health = self.execute(step.node, "sh", "-c", "raftkv cluster health -o json || true")
        if '"voters":1,' not in health:
            return
        others = [node for node in NODES if node != step.node]
        self._delete([node for node in others if node in self._pods])
        for node in others:
            self.volume(node).rename(f"{self.volume(node)}-retained-{len(self._history)}")
        self._recreate(*others)
        self.clear(step)
        self.wait(lambda: sorted(self.members().values()) == ["follower", "follower", "leader"])

    def upgrade(self, step):
        self._helm_upgrade({"podAnnotations": {"revision": str(len(self._history))}}, hooks=step.hooks)
        self._update_pods()

    def clear(self, _step):
        self._helm_upgrade({"recover": {}}, hooks=True)
        self._update_pods()

    def roll_back(self, step):
        self._release(*self._history[-2:][0], hooks=step.hooks)
        self._update_pods()

    def _helm_upgrade(self, changes, *, hooks):
        values = self._values | changes
        rendered = json.dumps(objects(values, is_upgrade=True, existing=self._existing))
        return self._release(values, json.loads(self._edit(rendered)), hooks=hooks)

    def _release(self, values, manifests, *, hooks):
        if hooks:
            try:
                self.run_job(self._objects, one(manifests, "Job")["spec"]["template"])
            except AssertionError as failure:
                if "Traceback" in str(failure):
                    raise
                print(f"    the hook failed: {failure}")
                return False
        self._values = values
        self._history.append((values, manifests))
        self._apply(manifests)
        return True

    def _update_pods(self):
        """Continues the rolling update as far as the first pod that is not ready."""
        outdated = {node for node, pod in self._pods.items() if pod._template != pod_of(self._objects)}
        for node in reversed(NODES):
            if node in outdated:
                outdated.remove(node)
                self._recreate(node)
            if not (outdated and self.is_live(node) and _holds_within(READY_S, self.is_ready, node)):
                return

    def _recreate(self, *nodes):
        self._delete([node for node in nodes if node in self._pods])
        for node in nodes:
            self._begin(node)
        for node in nodes:
            self._finish(node)

    def _begin(self, node):
        template = pod_of(self._objects)
        pod = self._pods[node] = Pod(self, f"{NAME}-{node}", self._slots[node], self.volume(node), template)
        pod.write_files(self._objects, self._secrets)
        for init in template["spec"].get("initContainers", ()):
            pod.process = pod._run(init)
        if (request := self._undecided.get(self._attempt)) and request.node == node:
            self.requests[node] = request

    def _finish(self, node):
        pod = self._pods[node]
        assert pod.process is None or pod.process.wait(HANG_S) == 0, self.log(node)
        assert "Traceback" not in self.log(node), self.log(node)
        if (request := self._undecided.get(self._attempt)) and request.node == node:
            del self._undecided[self._attempt]
            print(f"    {self.log(node).splitlines()[-1]}")
        pod.process = pod._run(pod._main)
        wait_until(lambda: pod.process.ended is not None or self.is_live(node))

    @property
    def _attempt(self):
        return self._values.get("recover", {}).get("attempt")


class Hosts(Deployment):
    """Runs the commands of the runbook, and ignores their failures."""

    def __init__(self, admin, *, has_store):
        self.store = (admin.path / "hosts/backup").as_uri() if has_store else ""
        self.requests = {}
        self._admin = admin
        self._down = set()
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname = False  # Only the hosts can resolve each other's names.
        self._recover, self._add_others = (
            each.text for each in steps("Recover from quorum loss", "With systemd")
        )

    def deploy(self):
        store = "--snapshots file:///mnt/backup" if self.store else ""
        self._admin.run(f"raftkv init --dir prod {store} kv{{1,2,3}}.example.com")
        self._admin.install()
        self._admin.wait_healthy(3)
        self._tls.load_verify_locations(self._admin.path / "prod/ca.pem")

    def data_dir(self, node):
        return self._host(node).root / "var/lib/raftkv"

    def http(self, node, path, method="GET"):
        address = re.search(rf"(\S+) {FOUNDERS[node]}\.", (self._admin.path / "hosts/hosts").read_text())[1]
        token = (self._admin.path / "prod/admin-token").read_text().strip()
        with (
            suppress(OSError, HTTPException),
            closing(HTTPSConnection(address, 8400, timeout=10, context=self._tls)) as connection,
        ):
            connection.request(
                method, path, b"x" if method == "PUT" else None, {"Authorization": f"Bearer {token}"}
            )
            response = connection.getresponse()
            return response.status, response.read()
        return 0, b""

    def stop(self, step):
        self._host(step.node).cut_power()
        self._down.add(step.node)

    def start(self, step):
        if step.node in self._down:
            self._down.remove(step.node)
            self._host(step.node).boot()
        self._run(f"ssh {FOUNDERS[step.node]}.example.com 'systemctl start --no-block raftkv'")

    def recover(self, step):
        self.requests[step.node] = step
        command = (
            self._recover.replace("kv3", FOUNDERS[step.node]) + f" {ACCEPT_ANY_LOSS}" * step.accepts_loss
        )
        if step.interrupt_after_s:
            self._admin.run(f"{command} &")
            time.sleep(step.interrupt_after_s)
            self.stop(step)
            command = "wait"
        self._run(command)

    def add_others(self, step):
        others = " ".join(FOUNDERS[node] for node in NODES if node != step.node)
        self._run(self._add_others.replace("kv1 kv2", others))

    def upgrade(self, step):
        self._run(f"prod/{FOUNDERS[step.node]}/install.sh")

    roll_back = clear = upgrade  # A host stores no request, so these only install its folder again.

    def _host(self, node):
        return self._admin.machines[FOUNDERS[node]]

    def _run(self, command):
        code, output, errors = self._admin.shell.run(command, 3 * HANG_S)
        assert "Traceback" not in output + errors, output + errors
        print(f"    exit code {code}: {(output + errors)[-300:]!r}")
        wait_until(lambda: all(map(self._is_settled, set(NODES) - self._down)))

    def _is_settled(self, node):
        if self.is_live(node):
            return True
        state = self._host(node).output("systemctl show --value -p ActiveState -p Job raftkv")
        return state in ("failed", "inactive")


def _holds_within(seconds, condition, *arguments):
    deadline = time.monotonic() + seconds
    wait_until(lambda: time.monotonic() > deadline or condition(*arguments))
    return condition(*arguments)


def _kill(pod):
    """Also kills the commands that the shell of an init container has started."""
    if pod.process.ended is None:
        pod.signal(signal.SIGSTOP)
        pid = pod.process.pid
        with suppress(OSError):
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                os.kill(int(child), signal.SIGKILL)
    pod.kill()
