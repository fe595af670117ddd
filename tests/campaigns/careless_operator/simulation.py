"""Kubernetes and raftkv in memory, behind the interface of `Kubectl`, so that a recovery takes milliseconds.

The command and the rendered chart are real. The simulated nodes and the agent have none of the real ones'
safeguards against split brain or lost writes, so the command alone must keep these properties:

    one cluster    Two clusters never serve together, and one that was replaced never serves again.
    not empty      The command never lets the pods bootstrap a cluster.
    no loss        A new cluster has every acknowledged write that is still readable, unless it is `waived`.
                   No volume is erased, and no data directory changes under a running node.
    own objects    Only the members' pods and claims, the helpers and the progress record change.
"""

import math
import random
from dataclasses import dataclass, field
from itertools import count

import msgspec

from cluster.kubernetes.kubectl import Conflict, Denied, NotYet, OverQuota
from cluster.kubernetes.plan import Backup, RecoveryError, Rejected, Stores, Verdict, Volume
from cluster.kubernetes.workload import Call, variables_of
from tests.chart.rendering import NAME, NAMESPACE, objects, one
from tests.model.history import Violation

STORE = "file:///backups"
CLAIM = "PersistentVolumeClaim"


@dataclass(eq=False)
class Cluster:
    id: str
    members: dict  # each member's `Data`, or None until it has joined and votes
    predecessors: tuple = ()
    backup: list | None = None

    def has_diverged(self, log):
        return self.backup is not None and log[: len(self.backup)] != self.backup


@dataclass(eq=False)
class Data:
    cluster: Cluster | None = None
    log: list = field(default_factory=list)  # revisions
    is_damaged: bool = False


@dataclass
class Disk:
    data: Data = field(default_factory=Data)
    partial: Data | None = None
    is_held: bool = False
    is_broken: bool = False
    is_retained: bool = False


def position(cluster, log):
    return {
        "cluster": cluster.id,
        "predecessors": cluster.predecessors,
        "revision": log[-1],
        "has_writes": len(log) > 1,
        "log_end": (1, len(log) + 1),
    }


class Simulation:
    command = "kubectl"
    context = ""

    def __init__(self, seed=0, **values):
        self.rng = random.Random(seed)
        self.before_request = lambda is_change: None
        self.objects, self.disks, self.clusters, self.served = {}, {}, [], []
        self.running = {}  # whether each running node has --join
        self.waived = range(0)
        self.dead_machines = set()
        self.helpers_max = math.inf  # a quota
        self.shortages = {}  # by pod
        self.backs_up = self.takes_writes = self.may_bootstrap = self.may_retain = self.is_store_readable = (
            True
        )
        self.failing_operations = set()
        self.changes = []
        self._ids, self._revisions, self._now_s = count(1), count(2), 0
        self._foreign = set()
        self.apply(**values)
        # Another chart of the release, and objects with this chart's own labels, such as a backup claim.
        labels = self.statefulset["spec"]["selector"]["matchLabels"]
        for kind, name in (
            ("Pod", "database-0"),
            (CLAIM, "data-database-0"),
            (CLAIM, f"data-{NAME}-0-backup"),
        ):
            self._foreign.add(key_of(self._add(kind, name, labels, {"volumeName": name})))
        self.settle()
        self.may_bootstrap = False

    def apply(self, **values):
        self.values = values
        manifests = objects({"snapshots": {"url": STORE}, **values})
        self.statefulset = one(manifests, "StatefulSet")
        for each in (self.statefulset, one(manifests, "ConfigMap")):
            each["metadata"]["uid"] = key_of(each)
            self.objects[key_of(each)] = each
            self._foreign.add(key_of(each))
        self.pods = [f"{NAME}-{ordinal}" for ordinal in range(self.statefulset["spec"]["replicas"])]

    def disk(self, pod):
        return self.disks[self.objects[f"{CLAIM.lower()}/data-{pod}"]["spec"]["volumeName"]]

    def lose(self, how, *ordinals):
        """`how` is "wiped", "damaged" or "broken"."""
        for pod in (self.pods[each] for each in ordinals):
            self.running.pop(pod, None)
            if how == "broken":
                self.disk(pod).is_broken = True
            else:
                self.disk(pod).data = Data(is_damaged=how == "damaged")

    def helpers(self):
        return [each for key, each in self.objects.items() if key.startswith(f"pod/{NAME}-recovery-")]

    def serving(self):
        """Returns the running members of each cluster that has a majority."""
        found = {}
        for cluster in self.clusters:
            voters = {pod: data for pod, data in cluster.members.items() if data}
            up = {
                pod: data
                for pod, data in voters.items()
                if pod in self.running and self.disk(pod).data is data
            }
            if 2 * len(up) > len(voters):
                found[cluster] = up
        return found

    def settle(self):
        for _ in range(4):
            self._tick(1)

    def get(self, *names):
        self._request()
        if names[0].startswith("node/"):
            raise Denied("nodes are outside of the namespace")
        return copied(
            [each for key, each in self.objects.items() if key in names or key.split("/")[0] in names]
        )

    def select(self, kind, labels):
        return [each for each in self.get(kind) if labels.items() <= each["metadata"]["labels"].items()]

    def save(self, manifest):
        self._request(is_change=True)
        if manifest["kind"] == "Pod" and len(self.helpers()) >= self.helpers_max:
            raise OverQuota("the pod is forbidden: exceeded quota")
        manifest = copied(manifest)
        metadata = manifest["metadata"]
        metadata.setdefault("name", f"{metadata.get('generateName')}{next(self._ids)}")
        existing = self.objects.get(key_of(manifest), {"metadata": {}})["metadata"]
        self._note_change(manifest)
        if existing.get("resourceVersion") != metadata.get("resourceVersion"):
            raise Conflict("the object has been modified")
        metadata["uid"] = metadata["resourceVersion"] = str(next(self._ids))
        self.objects[key_of(manifest)] = manifest | {"status": {"phase": "Pending"}}
        return copied(self.objects[key_of(manifest)])

    def delete(self, manifest):
        self._request(is_change=True)
        self._note_change(manifest)
        current = self.objects.get(key_of(manifest))
        if current and current["metadata"]["uid"] == manifest["metadata"]["uid"]:
            current["metadata"]["deletionTimestamp"] = "now"

    def retain(self, volume, *, dry_run=False):
        self._request(is_change=not dry_run)
        if not self.may_retain:
            raise RecoveryError("forbidden")
        self.disks[volume].is_retained |= not dry_run

    def run_agent(self, pod, text, _seconds_max):
        call = msgspec.json.decode(text, type=Call)
        is_change = call.operation not in ("ask", "examine", "backups", "drill", "pending")
        self._request(is_change=is_change)
        if self.objects.get(f"pod/{pod}", {}).get("status", {}).get("phase") != "Running":
            raise RecoveryError(f"{pod} is not running")
        if (
            call.operation in self.failing_operations
            or self.objects[f"pod/{pod}"]["spec"].get("nodeName") in self.dead_machines
        ):
            raise RecoveryError(f"the {call.operation} has failed")
        self.changes += [f"{call.operation} {call.pod}"] * is_change
        return msgspec.json.encode(getattr(self, f"_{call.operation}")(call)).decode()

    def now_s(self):
        return self._now_s

    def pause(self):
        self._now_s += 60
        self._tick(1)

    def _request(self, *, is_change=False):
        self.before_request(is_change)
        if is_change:
            self._tick(0.5)

    def _note_change(self, manifest):
        if key_of(manifest) in self._foreign:
            raise Violation("own objects", f"{key_of(manifest)} was changed")
        if not key_of(manifest).startswith(f"pod/{NAME}-recovery-"):
            self.changes.append(key_of(manifest))

    def _ask(self, call):
        return self._examine(call) if call.pod in self.running and self.disk(call.pod).data.cluster else None

    def _examine(self, call):
        disk = self.disk(call.pod)
        data, cluster = disk.data, disk.data.cluster
        if cluster is None:
            return Volume(pod=call.pod, state="damaged" if data.is_damaged else "empty", is_held=disk.is_held)
        state = "leaderless" if call.pod in self.running else "stopped"
        serving, verdict = self.serving().get(cluster, ()), None
        if call.pod in serving:
            leads = call.pod == min(serving)
            verdict = Verdict(
                is_leader=leads,
                has_diverged=leads and cluster.has_diverged(data.log),
                shortages=self.shortages.get(call.pod, ()),
            )
        return Volume(
            pod=call.pod,
            state="serving" if call.pod in serving else state,
            verdict=verdict,
            is_held=disk.is_held,
            voters=tuple(pod for pod, each in cluster.members.items() if each),
            members=tuple(cluster.members),
            **position(cluster, data.log),
        )

    def _backups(self, _call):
        if not self.is_store_readable:
            return Stores(unreadable={STORE: "it is not mounted"})
        stored = (position(each, each.backup) for each in self.clusters if each.backup)
        return Stores(tuple(Backup(url=STORE, time="noon", is_local=True, **each) for each in stored))

    def _drill(self, call):
        self._tick(1)  # Clients go on writing.
        self._check_consent(call.plan)
        return "read and verified"

    def _check_consent(self, plan):
        """The commands in a pod know only revisions, so each discarded cluster must be covered by one."""
        for cluster in self.clusters:
            if cluster.id in plan.request.discarded and not plan.request.accepts(cluster.backup[-1]):
                raise Rejected(f"add --accept-loss {cluster.backup[-1]}")

    def _build(self, call):
        disk, plan = self._stopped_disk(call), call.plan
        self._check_consent(plan)
        (old,) = (each for each in self.clusters if each.id == plan.cluster)
        log = disk.data.log if plan.action == "recover" else old.backup
        for option in plan.request.point:
            log = [each for each in log if option == "--id=latest" or each <= int(option.split("=")[1])]
        disk.partial = Data(log=list(log))
        disk.partial.cluster = self._new_cluster({call.pod: disk.partial}, (old.id, *old.predecessors))
        return disk.partial.cluster.id, ""

    def _hold(self, call):
        self.disk(call.pod).is_held = True

    def _release(self, call):
        self.disk(call.pod).is_held, self.disk(call.pod).partial = False, None

    def _commit(self, call):
        disk = self._stopped_disk(call)
        logs = [each.data.log for each in self.disks.values() if not each.is_broken]
        logs += [each.backup for each in self.clusters if each.backup and self.is_store_readable]
        if lost := {each for log in logs for each in log if each not in self.waived} - set(disk.partial.log):
            raise Violation("no loss", f"the new cluster is missing {sorted(lost)}")
        disk.data, disk.partial = disk.partial, None

    def _clear(self, call):
        disk = self._stopped_disk(call)
        if any(disk.data in each.members.values() for each in self.served[-1:]):
            raise Violation("no loss", f"{call.pod} was emptied while it was a voter")
        disk.data = Data()

    def _stopped_disk(self, call):
        if call.pod in self.running or not self.disk(call.pod).is_held:
            raise Violation("no loss", f"the node of {call.pod} could run during the {call.operation}")
        return self.disk(call.pod)

    def _admit(self, call):
        if call.pod in self._pending(call):
            self._replace(call)

    def _replace(self, call):
        self._leader(call).members[call.pod] = None

    def _pending(self, call):
        return [pod for pod in self.pods if pod not in self.serving()[self._leader(call)]]

    def _leader(self, call):
        for cluster in self.serving():
            if cluster.id == call.plan.cluster:
                return cluster
        raise NotYet("the cluster has no leader")

    def _tick(self, chance):
        """Each pending event happens with this chance."""
        for key, each in list(self.objects.items()):
            if "deletionTimestamp" in each["metadata"] and self.rng.random() < chance:
                self._finalize(key, each)
        for pod in self.pods:
            self._create(pod)
        for key, each in self.objects.items():
            if each["kind"] == "Pod" and key not in self._foreign and self.rng.random() < chance:
                self._start(each)
        self._run_nodes()
        ready = {pod for members in self.serving().values() for pod in members}
        for pod in self.pods:
            state = {"running" if pod in self.running else "waiting": {}}
            status = {"name": "raftkv", "ready": pod in ready, "started": pod in ready, "state": state}
            self.objects[f"pod/{pod}"]["status"]["containerStatuses"] = [status]

    def _finalize(self, key, manifest):
        name = manifest["metadata"]["name"]
        if manifest["kind"] == CLAIM:
            if any(each["spec"].get("nodeName") for each in self._users(name.removeprefix("data-"))):
                return
            if not self.disks[manifest["spec"]["volumeName"]].is_retained:
                raise Violation("no loss", f"the volume of {name} was erased")
        elif manifest["spec"].get("nodeName") in self.dead_machines:
            return
        self.running.pop(name, None)
        del self.objects[key]

    def _users(self, pod):
        return [each for each in self.objects.values() if each["kind"] == "Pod" and member_of(each) == pod]

    def _create(self, pod):
        template = self.statefulset["spec"]["template"]
        if f"{CLAIM.lower()}/data-{pod}" not in self.objects:
            self.disks[volume := f"volume-{next(self._ids)}"] = Disk()
            self._add(CLAIM, f"data-{pod}", template["metadata"]["labels"], {"volumeName": volume})
        if f"pod/{pod}" not in self.objects:
            container = {"name": "raftkv", "env": [variables_of(template)["RAFTKV_JOIN"]]}
            self._add("Pod", pod, template["metadata"]["labels"], {"containers": [container]})

    def _add(self, kind, name, labels, spec):
        metadata = {"name": name, "namespace": NAMESPACE, "uid": str(next(self._ids)), "labels": labels}
        manifest = {"kind": kind, "metadata": metadata, "spec": spec, "status": {"phase": "Pending"}}
        self.objects[key_of(manifest)] = manifest
        return manifest

    def _start(self, manifest):
        """Each new pod gets another machine, and a volume attaches to only one machine at a time."""
        pod, status = member_of(manifest), manifest["status"]
        if pod and "deletionTimestamp" in self.objects[f"{CLAIM.lower()}/data-{pod}"]["metadata"]:
            return
        machine = manifest["spec"].setdefault("nodeName", f"machine-{manifest['metadata']['uid']}")
        if machine in self.dead_machines:
            return
        status.setdefault("containerStatuses", [{"name": "raftkv"}])
        if pod and status["phase"] != "Running":
            attached = {
                each["spec"]["nodeName"] for each in self._users(pod) if each["status"]["phase"] == "Running"
            }
            if self.disk(pod).is_broken or attached - {machine}:
                return
        status.update(phase="Running", podIP="10.0.0.1")
        if pod == manifest["metadata"]["name"] and pod not in self.running:
            disk, join = self.disk(pod), variables_of(manifest)["RAFTKV_JOIN"]["valueFrom"]["configMapKeyRef"]
            if not (disk.is_held or disk.is_broken or disk.data.is_damaged):
                self.running[pod] = join["key"] in self.objects.get(f"configmap/{join['name']}", {}).get(
                    "data", ()
                )

    def _run_nodes(self):
        nodes = {pod: self.disk(pod).data for pod in self.running}
        if len(nodes) == len(self.pods) and not any(
            self.running[pod] or data.cluster for pod, data in nodes.items()
        ):
            if not self.may_bootstrap:
                raise Violation("not empty", "the pods have bootstrapped a cluster")
            cluster = self._new_cluster(dict(nodes), ())
            for data in nodes.values():
                data.cluster, data.log = cluster, [1]
        for cluster, members in self.serving().items():
            if cluster in self.served[:-1]:
                raise Violation(
                    "one cluster", f"{cluster.id} serves after {self.served[-1].id} has replaced it"
                )
            self.served += [cluster] * (cluster not in self.served)
            replaces_lost = self.values.get("persistence", {}).get("replaceLost", True)
            for pod, data in nodes.items():
                is_admitted = pod in cluster.members and (
                    cluster.members[pod] is None or (replaces_lost and not data.cluster)
                )
                if is_admitted and data.cluster in (None, cluster):
                    data.cluster, cluster.members[pod], members[pod] = cluster, data, data
            log = max((each.log for each in members.values()), key=len)
            log = [*log, next(self._revisions)] if self.takes_writes else log
            for data in members.values():
                data.log = log
            if self.backs_up and not cluster.has_diverged(log):
                cluster.backup = log

    def _new_cluster(self, members, predecessors):
        self.clusters.append(Cluster(f"{len(self.clusters):02}" * 16, members, predecessors))
        return self.clusters[-1]


def key_of(manifest):
    return f"{manifest['kind'].lower()}/{manifest['metadata']['name']}"


def member_of(pod):
    """Returns the member whose volume this pod mounts, or ""."""
    for volume in pod["spec"].get("volumes", ()):
        if volume["name"] == "data":
            return volume.get("persistentVolumeClaim", {}).get("claimName", "").removeprefix("data-")
    return pod["metadata"]["name"]


def copied(value):
    return msgspec.json.decode(msgspec.json.encode(value))
