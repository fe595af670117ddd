"""Creates and deletes the helper pods of one run."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from cluster.kubernetes.deployment import POD_SECONDS_MAX, Deployment, describe, is_terminating
from cluster.kubernetes.kubectl import NotYet, Object
from cluster.kubernetes.plan import RecoveryError
from cluster.kubernetes.record import ProgressRecord
from cluster.kubernetes.workload import HELPER_SECONDS_MAX

NO_VOLUME = ""  # in place of a member's name, selects the helper that mounts no member's volume


@dataclass(slots=True)
class _Helper:
    pod: Object
    created_at_s: float
    has_started: bool = False

    @property
    def name(self) -> str:
        return str(self.pod["metadata"]["name"])


class HelperPods:
    """A helper is identified by the `member` whose volume it mounts. The methods raise RecoveryError."""

    def __init__(self, deployment: Deployment, record: ProgressRecord) -> None:
        self._deployment = deployment
        self._kubectl = deployment.kubectl
        self._workload = deployment.workload
        self._record = record
        self._helpers: dict[str, _Helper] = {}

    def create(self, member: str) -> None:
        """Does nothing if the helper exists, and does not wait for it to start."""
        if member in self._helpers:
            return
        try:
            machine = self.machine_of(member) if member else ""
            pod = self._kubectl.save(self._workload.helper_manifest(member, machine))
        except RecoveryError as error:
            if member or "forbidden" not in str(error):
                raise
            # A LimitRange or a quota may allow no more, and only a large drill needs more.
            self._deployment.report(f"retrying with the memory limit of a member: {error}")
            pod = self._kubectl.save(self._workload.helper_manifest(member, "", memory_factor=1))
        self._helpers[member] = _Helper(pod, self._kubectl.now_s())

    def wait_until_running(self, member: str, seconds_max: float = POD_SECONDS_MAX) -> None:
        helper = self._helpers[member]

        def check_running() -> None:
            pod = self.read(member)
            if pod["status"]["phase"] != "Running":
                raise NotYet(describe(pod))

        if not helper.has_started:
            purpose = f"mount the volume of {member}" if member else "start"
            self._deployment.wait(f"the pod {helper.name} to {purpose}", check_running, seconds_max)
            helper.has_started = True

    def run_agent(self, member: str, call: str) -> str:
        self.wait_until_running(member)
        try:
            return self._kubectl.run_agent(self._helpers[member].name, call, HELPER_SECONDS_MAX)
        except RecoveryError:
            self.read(member)  # If the helper is gone, that is the better explanation.
            raise

    def read(self, member: str) -> Object:
        """Returns the helper's current state. Fails if it has ended."""
        name = self._helpers[member].name
        found = self._kubectl.get(f"pod/{name}")
        if not found or is_terminating(found[0]):
            self._record.check_ownership()
            raise RecoveryError(f"the command's pod {name} was deleted. {self._workload.suspend_advice}")
        if found[0]["status"]["phase"] in ("Failed", "Succeeded"):
            raise RecoveryError(f"the command's pod {name} has ended: {describe(found[0])}")
        return found[0]

    def age_s(self, member: str) -> float:
        return self._kubectl.now_s() - self._helpers[member].created_at_s

    def delete(self, members: Collection[str]) -> None:
        for member in sorted(self._helpers.keys() & members):
            self._kubectl.delete(self._helpers[member].pod)
            del self._helpers[member]

    def release_volumes(self) -> None:
        self.delete(self._helpers.keys() - {NO_VOLUME})

    def close(self) -> None:
        for helper in self._helpers.values():
            try:
                self._kubectl.delete(helper.pod)
            except RecoveryError as error:
                self._deployment.report(f"delete the pod {helper.name}, which is left over: {error}")

    def of_other_runs(self) -> list[Object]:
        own = {helper.name for helper in self._helpers.values()}
        pods = self._deployment.pods()
        return [pod for name, pod in pods.items() if self._workload.is_helper(pod) and name not in own]

    def mounting(self, member: str, pods: dict[str, Object]) -> list[Object]:
        """Selects the helpers of any run that mount the member's volume."""
        helpers = filter(self._workload.is_helper, pods.values())
        return [pod for pod in helpers if pod["metadata"]["annotations"]["raftkv/volume-of"] == member]

    def machine_of(self, member: str) -> str:
        """An earlier run's helper may keep the volume attached to a machine that the member has left."""
        pods = self._deployment.pods()
        users = [pod for pod in self.mounting(member, pods) if pod["status"]["phase"] == "Running"]
        return next((pod["spec"].get("nodeName", "") for pod in (*users, pods.get(member)) if pod), "")
