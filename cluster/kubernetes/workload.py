"""Reads the chart's StatefulSet, and derives the command's own objects from it. PURE.

Everything comes from the live object rather than from Helm, so it does not matter how it was installed.
"""

from __future__ import annotations

import copy
import re
import string
from decimal import Decimal
from typing import Literal

import msgspec

from cluster.kubernetes.kubectl import Object
from cluster.kubernetes.plan import RecoveryPlan, RecoveryProgress, Rejected

HELPER_SECONDS_MAX = 24 * 3600  # The helpers of a command that was killed end after this long.
DRILL_MEMORY_FACTOR = 2  # A drill runs a node beside the state that it has read.
_COMPONENT = "app.kubernetes.io/component"
# The requests to try for a helper. A member's machine may have room for only the smallest.
_REQUEST_STEPS = tuple({"cpu": f"{50 << step}m", "memory": f"{64 << step}Mi"} for step in range(7))
_UNITS = {"m": 1e-3, "k": 1e3, "M": 1e6, "G": 1e9, "Ki": 2.0**10, "Mi": 2.0**20, "Gi": 2.0**30}

Operation = Literal[
    "ask",
    "examine",
    "backups",
    "drill",
    "build",
    "admit",
    "replace",
    "pending",
    "hold",
    "commit",
    "clear",
    "release",
]


class Call(msgspec.Struct, frozen=True):
    """A request to the agent about the member `pod`."""

    operation: Operation
    pod: str
    members: tuple[str, ...]
    mirror: str = ""
    token: str = ""
    plan: RecoveryPlan | None = None


def node_container(pod: Object) -> Object:
    """Returns {} for a pod or a template of another application."""
    return next((each for each in pod["spec"]["containers"] if each["name"] == "raftkv"), {})


def variables_of(pod: Object) -> dict[str, Object]:
    return {each["name"]: each for each in node_container(pod).get("env", ())}


def choose_statefulset(statefulsets: list[Object], name: str) -> Object:
    """`name` is that of the StatefulSet, or else of its release. Raises Rejected."""
    own = {
        each["metadata"]["name"]: each for each in statefulsets if node_container(each["spec"]["template"])
    }
    if name in own:
        return own[name]
    released = [
        each
        for each in own.values()
        if each["metadata"].get("labels", {}).get("app.kubernetes.io/instance") == name
    ]
    if len(released) != 1:
        raise Rejected(
            f"{name!r} identifies no raftkv StatefulSet. This namespace has {', '.join(own) or 'none'}. "
            "Check the name, --namespace and the kubectl context"
        )
    return released[0]


class Workload:
    def __init__(self, statefulset: Object) -> None:
        self.statefulset = statefulset
        self.name: str = statefulset["metadata"]["name"]
        self.namespace: str = statefulset["metadata"]["namespace"]
        self.template: Object = statefulset["spec"]["template"]
        self.pods = [f"{self.name}-{ordinal}" for ordinal in range(statefulset["spec"]["replicas"])]
        self.check_version(self.template)
        variables, arguments = variables_of(self.template), node_container(self.template)["args"]
        self.members_map: str = variables["RAFTKV_MEMBER"]["valueFrom"]["configMapKeyRef"]["name"]
        self.progress_map: str = variables["RAFTKV_JOIN"]["valueFrom"]["configMapKeyRef"]["name"]
        self.needs_token = "--auth=tokens" in arguments and not {"RAFTKV_TOKEN_FILE", "RAFTKV_TOKEN"} & set(
            variables
        )
        mirrors = (each.removeprefix("--mirror=") for each in arguments if each.startswith("--mirror="))
        self.mirror: str = next(mirrors, "")  # The agent inherits variables, but not flags.
        rolling = statefulset["spec"].get("updateStrategy", {}).get("rollingUpdate", {})
        self._partition: int = rolling.get("partition") or 0
        self._selector: dict[str, str] = statefulset["spec"]["selector"]["matchLabels"]
        # Labels only narrow a search, because other objects may have them too. Names and owners decide.
        self.labels = {name: value for name, value in self._selector.items() if name != _COMPONENT}

    @property
    def has_paused_upgrade(self) -> bool:
        status = self.statefulset.get("status", {})
        return bool(self._partition) and status.get("currentRevision") != status.get("updateRevision")

    def held_back(self, pods: dict[str, Object]) -> list[str]:
        """Returns the members that a paused upgrade keeps on another image, or may, if their pod is gone."""
        image = node_container(self.template)["image"]
        paused = self.pods[: self._partition] if self.has_paused_upgrade else []
        return [pod for pod in paused if pod not in pods or node_container(pods[pod]).get("image") != image]

    @staticmethod
    def check_version(pod: Object) -> None:
        if "valueFrom" not in variables_of(pod).get("RAFTKV_JOIN", {}):
            raise Rejected(
                "this command requires that all pods have chart version 0.11.0 or later. For an older chart, "
                "follow the recovery procedure in the manual of its release"
            )

    def spare_of(self, claim: Object) -> str:
        """Returns the pod that would use this claim after scaling up, or ""."""
        match = re.fullmatch(rf"data-({re.escape(self.name)}-\d+)", claim["metadata"]["name"])
        return match[1] if match and match[1] not in self.pods else ""

    def is_helper(self, pod: Object) -> bool:
        return bool(pod["metadata"].get("labels", {}).get("raftkv/recovery-of") == self.name)

    def progress_manifest(self, progress: RecoveryProgress, version: str) -> Object:
        """The pods read `join` as `--join`, so empty volumes bootstrap no cluster during a recovery."""
        data = {"progress": msgspec.json.encode(progress).decode()}
        data |= {} if progress.stage == "finished" else {"join": "true"}
        metadata = self._metadata(name=self.progress_map) | ({"resourceVersion": version} if version else {})
        return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}

    def helper_manifests(self, pod: str, machine: str, *, is_drill: bool = False) -> list[Object]:
        """Returns an idle copy of a member's pod in several sizes, the preferred one first. Without `pod`, it
        mounts no member's volume. `machine` is where the volume is attached, if anywhere.

        The API server decides which size is allowed, because a LimitRange is only one of many policies.
        A helper needs a member's limits to load its data, but can request little: it does so only while the
        node is stopped, whose request is then unused. A member's own size is certain to be allowed.
        """
        like_member = self._helper_manifest(pod, machine)
        sizes = (
            [_sized_for_drill(like_member, factor) for factor in (DRILL_MEMORY_FACTOR, 1)] if is_drill else []
        )
        sizes += [*(_requesting_at_most(step, like_member) for step in _REQUEST_STEPS), like_member]
        return [size for position, size in enumerate(sizes) if size not in sizes[:position]]

    @property
    def options_to_make_room(self) -> str:
        """The options of `kubectl set resources` with which one more pod fits into the members' total."""
        share, options = len(self.pods) / (len(self.pods) + 1), []
        for kind, amounts in _cpu_and_memory(node_container(self.template)).items():
            reduced = [
                f"{name}={int(_amount(amounts[name]) * share / _UNITS[unit])}{unit}"
                for name, unit in (("cpu", "m"), ("memory", "Mi"))
                if name in amounts
            ]
            options += [f"--{kind}={','.join(reduced)}"] if reduced else []
        return " ".join(options)

    def _helper_manifest(self, pod: str, machine: str) -> Object:
        template = copy.deepcopy(self.template)
        spec, container = template["spec"], node_container(template)
        for each in spec["containers"]:
            for field in ("ports", "startupProbe", "readinessProbe", "livenessProbe", "lifecycle"):
                each.pop(field, None)
        del container["args"]
        container["command"] = ["tini", "--", "sleep", str(HELPER_SECONDS_MAX)]
        container["workingDir"] = "/"  # The default is on the volume, which may be broken.
        # The user's own containers may give access to the store, but must not touch a running node's data.
        for kind in ("initContainers", "containers"):
            spec[kind] = [
                each
                for each in spec.get(kind, ())
                if each is container or all(mount["name"] != "data" for mount in each.get("volumeMounts", ()))
            ]
        spec["activeDeadlineSeconds"] = HELPER_SECONDS_MAX  # A sidecar never exits by itself.
        spec.pop("topologySpreadConstraints", None)
        spec["affinity"] = {
            kind: rule for kind, rule in spec.get("affinity", {}).items() if kind == "nodeAffinity"
        }
        # A claim for the backup store may attach to only one machine.
        if any("persistentVolumeClaim" in volume for volume in spec["volumes"]):
            beside = {
                "topologyKey": "kubernetes.io/hostname",
                "labelSelector": {"matchLabels": self._selector},
            }
            rules = [{"weight": 100, "podAffinityTerm": beside}]
            spec["affinity"]["podAffinity"] = {"preferredDuringSchedulingIgnoredDuringExecution": rules}
        data = {"persistentVolumeClaim": {"claimName": f"data-{pod}"}} if pod else {"emptyDir": {}}
        spec["volumes"] = [each for each in spec["volumes"] if each["name"] != "tmp"]
        spec["volumes"] += [{"name": "tmp", "emptyDir": {}}, {"name": "data", **data}]
        # With a grace period of 0, the object would disappear while its processes still run.
        spec |= {"restartPolicy": "Never", "terminationGracePeriodSeconds": 1}
        spec |= {"nodeName": machine} if machine else {}
        # The NetworkPolicy admits these labels as a client, but no Service selects them.
        labels = template["metadata"]["labels"] | {_COMPONENT: "recovery", "raftkv/recovery-of": self.name}
        annotations = template["metadata"].get("annotations", {}) | {"raftkv/volume-of": pod}
        metadata = self._metadata(
            generateName=f"{self.name}-recovery-", labels=labels, annotations=annotations
        )
        return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}

    def _metadata(self, **fields: object) -> Object:
        """An owned object is deleted with the StatefulSet, and GitOps controllers don't prune it."""
        owner = {"apiVersion": "apps/v1", "kind": "StatefulSet", "name": self.name}
        owner["uid"] = self.statefulset["metadata"]["uid"]
        return {"namespace": self.namespace, "ownerReferences": [owner], **fields}

    @property
    def suspend_advice(self) -> str:
        metadata = self.statefulset["metadata"]
        marks = metadata.get("labels", {}) | metadata.get("annotations", {})
        for group, kind in (("helm", "helmrelease"), ("kustomize", "kustomization")):
            if name := marks.get(f"{group}.toolkit.fluxcd.io/name"):
                namespace = marks.get(f"{group}.toolkit.fluxcd.io/namespace", self.namespace)
                return f"Suspend Flux with `flux suspend {kind} {name} --namespace {namespace}`"
        if tracked := marks.get("argocd.argoproj.io/tracking-id") or marks.get("argocd.argoproj.io/instance"):
            application = tracked.partition(":")[0].replace("_", "/")
            return f"Suspend Argo CD with `argocd app set {application} --sync-policy none`"
        return f"Suspend any GitOps controller or pipeline that applies the StatefulSet {self.name}"


def _cpu_and_memory(container: Object) -> dict[str, dict[str, str]]:
    resources = container.get("resources", {})
    return {
        kind: {name: str(size) for name, size in resources.get(kind, {}).items() if name in ("cpu", "memory")}
        for kind in ("limits", "requests")
    }


def _sized_for_drill(helper: Object, memory_factor: int) -> Object:
    helper = copy.deepcopy(helper)
    container = node_container(helper)
    resources = container["resources"] = _cpu_and_memory(container)
    if match := re.fullmatch(r"([0-9.]+)(.*)", resources["limits"].get("memory", "")):
        resources["limits"]["memory"] = f"{Decimal(match[1]) * memory_factor}{match[2]}"
    return helper


def _requesting_at_most(maximums: dict[str, str], helper: Object) -> Object:
    """The kubelet rejects a helper whose containers don't all fit beside the member's own."""
    helper = copy.deepcopy(helper)
    main = node_container(helper)
    own = main["resources"] = _cpu_and_memory(main)
    own["requests"] = maximums | own["limits"] | own["requests"]  # The namespace's default may be large.
    for container in (*helper["spec"]["initContainers"], *helper["spec"]["containers"]):
        amounts = _cpu_and_memory(container)
        for name, amount in (amounts["limits"] | amounts["requests"]).items():  # The default is the limit.
            if _amount(amount) > _amount(maximums[name]):
                container["resources"].setdefault("requests", {})[name] = maximums[name]
    return helper


def _amount(quantity: str) -> float:
    number = quantity.rstrip(string.ascii_letters)
    return float(number) * _UNITS.get(quantity.removeprefix(number), 1)
