"""Observes the live objects of one StatefulSet, and waits for them to change."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeVar

from cluster.kubernetes.kubectl import Denied, Kubectl, NotYet, Object
from cluster.kubernetes.workload import Workload

POD_SECONDS_MAX = 600  # to pull an image and start a pod, or to stop one
QUIET_SECONDS = 20  # A longer wait is explained.
_EVICTION_EVENTS = ("Evicted", "Preempted", "TaintManagerEviction")
_PREPARING = ("Pending", "ContainerCreating", "PodInitializing")  # Only events say what is taking so long.
_MACHINE_LABEL = re.compile(r"\b(host|node)-?(name|id)?$")  # Each storage driver has its own.

_Result = TypeVar("_Result")


@dataclass(frozen=True, slots=True)
class PodWatcher:
    kubectl: Kubectl
    workload: Workload
    report: Callable[[str], None]

    def pods(self) -> dict[str, Object]:
        """Returns the members' pods and the helpers of all runs, by name."""
        return {pod["metadata"]["name"]: pod for pod in self.kubectl.select("pod", self.workload.labels)}

    def machine_problem(self, pod: Object) -> str:
        """Returns Kubernetes' reason why the pod's machine is not ready, or "" if none is known."""
        if not (machine := pod["spec"].get("nodeName")):
            return ""
        with suppress(Denied):
            if not (nodes := self.kubectl.get(f"node/{machine}")):
                return "its node was deleted, and its pods will follow"
            ready = _condition(nodes[0], "Ready")
            return "" if ready.get("status") == "True" else str(ready.get("message", "it has no status"))
        # Namespace permissions show only what the node controller has done to the pod. It withdraws its
        # readiness without a reason, which a kubelet never does, and evicts it a few minutes later.
        ready, disruption = _condition(pod, "Ready"), _condition(pod, "DisruptionTarget")
        if ready.get("status") == "False" and not ready.get("reason"):
            return f"the node controller has marked the pod {pod['metadata']['name']} as not ready"
        if is_terminating(pod) and disruption.get("reason") == "DeletionByTaintManager":
            return str(disruption["message"])
        return ""

    def has_lost_machine(self, volume: str) -> bool:
        """Whether the PersistentVolume is known to be tied to a machine that no longer exists. A volume in a
        zone outlives the zone's machines. Any label may have the value, since drivers add theirs late."""
        with suppress(Denied):
            for each in self.kubectl.get(f"persistentvolume/{volume}"):
                terms = each["spec"].get("nodeAffinity", {}).get("required", {}).get("nodeSelectorTerms")
                machines = [node["metadata"].get("labels", {}).values() for node in self.kubectl.get("node")]
                if terms and machines:
                    return not any(_may_match(term, labels) for term in terms for labels in machines)
        return False

    def eviction_of(self, pod: Object) -> str:
        """Returns Kubernetes' reason for evicting the pod, or "". Events outlast the pod."""
        if (disruption := _condition(pod, "DisruptionTarget")).get("status") == "True":
            return str(disruption.get("message") or disruption["reason"])
        with suppress(Denied):
            for event in self._events_of(pod):
                if event.get("reason") in _EVICTION_EVENTS:
                    return f"{event['reason']}: {event['message']}"
        return ""

    def obstacle_of(self, pod: Object) -> str:
        """Returns what keeps a pod from starting. "" means that its kubelet reports no failure, and so is
        still at its first step, which is to wait for the volumes."""
        if not pod["spec"].get("nodeName") or describe(pod) not in _PREPARING:
            return describe(pod)
        try:
            events = self._events_of(pod)
        except Denied as error:
            return f"its events can't be read: {error}"
        failures = [e for e in events if e.get("type") == "Warning" and e.get("reason") != "FailedScheduling"]
        failures.sort(key=lambda event: event.get("lastTimestamp") or "")
        return str(failures[-1]["message"]) if failures else ""

    def _events_of(self, pod: Object) -> list[Object]:
        return self.kubectl.get("event", f"--field-selector=involvedObject.name={pod['metadata']['name']}")

    def wait_until_gone(self, objects: Sequence[Object]) -> None:
        """No deletion is ever forced, so the processes of a pod that is gone have ended."""
        names = {
            each["metadata"]["uid"]: f"{each['kind'].lower()}/{each['metadata']['name']}" for each in objects
        }

        def check_gone() -> None:
            current = {each["metadata"]["uid"] for each in self.kubectl.get(*names.values())}
            if left := [name for uid, name in names.items() if uid in current]:
                raise NotYet(f"{', '.join(left)} is terminating. If its machine is lost, delete that node")

        if names:
            self.wait("a deletion", check_gone, POD_SECONDS_MAX)

    def wait(self, goal: str, attempt: Callable[[], _Result], seconds_max: float) -> _Result:
        """Repeats `attempt` while it raises NotYet."""
        started_at, reported = self.kubectl.now_s(), ""
        while True:
            try:
                return attempt()
            except NotYet as reason:
                waited_s = self.kubectl.now_s() - started_at
                if waited_s >= seconds_max:
                    raise NotYet(f"timed out waiting for {goal}: {reason}") from reason
                if waited_s > QUIET_SECONDS and reported != str(reason):
                    reported = str(reason)
                    self.report(f"waiting up to {seconds_max - waited_s:.0f} s for {goal}: {reason}")
            self.kubectl.pause()


def is_terminating(manifest: Object) -> bool:
    return "deletionTimestamp" in manifest["metadata"]


def node_status(pod: Object) -> Object:
    return next(
        (each for each in pod.get("status", {}).get("containerStatuses", ()) if each["name"] == "raftkv"), {}
    )


def describe(pod: Object | None) -> str:
    """Returns Kubernetes' reason why a pod is not ready."""
    if pod is None:
        return "the pod does not exist"
    status = pod["status"]
    unmet = [each for each in status.get("conditions", ()) if each["status"] == "False"]
    details = (status, *node_status(pod).get("state", {}).values(), *unmet)
    return str(
        next(filter(None, (each.get("message") or each.get("reason") for each in details)), status["phase"])
    )


def _may_match(term: Object, labels: Collection[str]) -> bool:
    rules = [rule for rule in term.get("matchExpressions", ()) if _MACHINE_LABEL.search(rule["key"])]
    return all(set(labels) & set(rule["values"]) for rule in rules if rule["operator"] == "In")


def _condition(manifest: Object, kind: str) -> Object:
    return next((each for each in manifest["status"].get("conditions", ()) if each.get("type") == kind), {})
