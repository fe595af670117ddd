"""Creates and deletes the helper pods of one run.

A helper is kept for reuse, because a pod is slow to start. It has no state of its own, however, and no step
needs two at the same time. If a quota allows no more, one is therefore deleted to make room for the next. So
a run that can create its first helper, before it has changed anything, has enough room to finish.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass

from cluster.kubernetes.kubectl import Denied, NotYet, Object, OverQuota
from cluster.kubernetes.plan import RecoveryError, Rejected
from cluster.kubernetes.pod_watcher import POD_SECONDS_MAX, PodWatcher, describe, is_terminating
from cluster.kubernetes.record import ProgressRecord
from cluster.kubernetes.workload import HELPER_SECONDS_MAX

# In place of a member's name, these select a helper that needs no member's volume.
NO_VOLUME = ""
DRILL = "drill"  # with more memory

MACHINE_SECONDS_MAX = 90  # Kubernetes takes about a minute to remove the pods of a deleted node.
QUOTA_SECONDS_MAX = 30  # for a quota to stop counting a deleted pod
REMOUNT_SECONDS_MAX = 60  # for a volume that has already used up its timeout with another helper
# The scheduler's reasons that mean that the volume or its machine no longer exists.
_GONE = re.compile(r"volume node affinity conflict|match PersistentVolume's node affinity|non-existent p")


@dataclass(slots=True)
class Helper:
    pod: Object
    created_at_s: float
    has_started: bool = False

    @property
    def name(self) -> str:
        return str(self.pod["metadata"]["name"])


class _NotStarted(NotYet):
    def __init__(self, message: str, pod: Object) -> None:
        super().__init__(message)
        self.pod = pod


class HelperPods:
    """A helper is identified by the `member` whose volume it mounts. The methods raise RecoveryError."""

    def __init__(self, watcher: PodWatcher, record: ProgressRecord) -> None:
        self._watcher = watcher
        self._kubectl = watcher.kubectl
        self._workload = watcher.workload
        self._record = record
        self._helpers: dict[str, Helper] = {}
        self._unmountable: set[str] = set()  # members
        self._deleted: list[Object] = []  # These pods may still count against a quota.
        self._freed_at_s = self._kubectl.now_s()  # The previous run may have just deleted its helpers.

    def prepare(self, members: Collection[str]) -> None:
        """Lets as many helpers start in parallel as the quota allows."""
        with suppress(OverQuota):
            for member in members:
                self._create(member, makes_room=False)

    def start(self, member: str) -> Helper:
        """Returns a running helper."""
        started = [helper for helper in self._helpers.values() if helper.has_started]
        if member == NO_VOLUME and started:
            return self._helpers.get(NO_VOLUME, started[0])
        return self._start(member, POD_SECONDS_MAX)

    def mount(self, member: str, volume: str, timeout_s: float, *, is_needed: bool) -> str:
        """Returns why the member's PersistentVolume can't be mounted, or "" if it can. If its data may be
        needed, any reason that is not known to concern the volume itself stops the command."""
        if member in self._unmountable:
            timeout_s = min(timeout_s, REMOUNT_SECONDS_MAX)
        try:
            self._start(member, timeout_s)
        except _NotStarted as error:
            pod = error.pod
        else:
            return ""
        if pod["status"].get("podIP"):  # A pod's network is created only after its volumes are mounted.
            return ""
        obstacle = self._watcher.obstacle_of(pod)
        if not pod["spec"].get("nodeName") and self._watcher.has_lost_machine(volume):
            obstacle = "its machine no longer exists"
        elif is_needed and obstacle and not _is_fault_of(volume, obstacle):
            raise Rejected(
                f"the volume of {member} may be intact, but no pod can start to examine it: {obstacle}\n"
                "Uncordon its machine, or remove that obstacle. If the volume is lost, "
                f"set the reclaim policy of the PersistentVolume {volume} to Retain, and "
                f"run `{self._kubectl.command} delete pvc/data-{member} pod/{member}`"
            )
        self._unmountable.add(member)
        return obstacle or describe(pod)

    def run_agent(self, member: str, call: str) -> str:
        helper = self.start(member)
        try:
            return self._kubectl.run_agent(helper.name, call, HELPER_SECONDS_MAX)
        except RecoveryError as error:
            self._refresh(helper)  # If it or its machine is gone, that is the better explanation.
            if not isinstance(error, NotYet | Rejected):  # These are the agent's own responses.
                self._check_machine(helper)
            raise

    def delete(self, members: Collection[str]) -> None:
        self._unmountable.difference_update(members)
        for member in sorted(self._helpers.keys() & members):
            self._delete(member)

    def release_volumes(self) -> None:
        self.delete(self._helpers.keys() - {NO_VOLUME})

    def close(self) -> None:
        for helper in self._helpers.values():
            try:
                self._kubectl.delete(helper.pod)
            except RecoveryError as error:
                self._watcher.report(f"delete the pod {helper.name}, which is left over: {error}")

    def of_other_runs(self) -> list[Object]:
        own = {helper.name for helper in self._helpers.values()}
        pods = self._watcher.pods()
        return [pod for name, pod in pods.items() if self._workload.is_helper(pod) and name not in own]

    def mounting(self, member: str, pods: dict[str, Object]) -> list[Object]:
        """Selects the helpers of any run that mount the member's volume."""
        helpers = filter(self._workload.is_helper, pods.values())
        return [pod for pod in helpers if pod["metadata"]["annotations"]["raftkv/volume-of"] == member]

    def _machine_of(self, member: str) -> str:
        """Returns where the member's volume is attached, or "". A helper that is bound there bypasses the
        scheduler, so that a cordon can't keep it out. This therefore checks that the machine is ready."""

        def find() -> str:
            pods = self._watcher.pods()
            # An earlier run's helper may keep the volume attached to a machine that the member has left.
            helpers = [pod for pod in self.mounting(member, pods) if pod["status"]["phase"] == "Running"]
            if (user := next(iter(helpers), pods.get(member))) is None:
                return ""
            if problem := self._watcher.machine_problem(user):
                raise NotYet(_explain_machine(user, problem))
            return str(user["spec"].get("nodeName", ""))

        if not _volume_of(member):
            return ""
        try:
            return self._watcher.wait(f"the machine of {member}", find, MACHINE_SECONDS_MAX)
        except NotYet as error:
            raise Rejected(str(error)) from error

    def _start(self, member: str, seconds_max: float) -> Helper:
        """`seconds_max` counts from the helper's creation."""
        try:
            helper = self._create(member, makes_room=True)
        except OverQuota as error:
            raise RecoveryError(self._explain_quota(error)) from error
        if helper.has_started:
            return helper

        def check_running() -> None:
            self._refresh(helper)
            if helper.pod["status"]["phase"] != "Running":
                raise NotYet(describe(helper.pod))

        purpose = f"mount the volume of {member}" if _volume_of(member) else "start"
        left_s = helper.created_at_s + seconds_max - self._kubectl.now_s()
        try:
            self._watcher.wait(f"the pod {helper.name} to {purpose}", check_running, left_s)
        except NotYet as error:
            machine = helper.pod["spec"].get("nodeName")
            if self._machine_of(member) not in ("", machine):  # The volume has moved.
                self.delete([member])
                return self._start(member, seconds_max)
            if machine and not helper.pod["status"].get("containerStatuses"):
                raise Rejected(_explain_machine(helper.pod, "its kubelet does not respond")) from None
            raise _NotStarted(str(error), helper.pod) from error
        helper.has_started = True
        return helper

    def _create(self, member: str, *, makes_room: bool) -> Helper:
        if member in self._helpers:
            return self._helpers[member]
        is_drill = member == DRILL
        sizes = self._workload.helper_manifests(
            _volume_of(member), self._machine_of(member), is_drill=is_drill
        )
        denials: list[Denied] = []
        for manifest in sizes:
            try:
                pod = self._save_within_quota(manifest) if makes_room else self._kubectl.save(manifest)
            except Denied as error:
                denials.append(error)
                continue
            if is_drill and denials:  # Only a large drill needs more.
                self._watcher.report(f"retrying with the memory limit of a member: {denials[0]}")
            self._helpers[member] = Helper(pod, self._kubectl.now_s())
            return self._helpers[member]
        raise next((error for error in denials if isinstance(error, OverQuota)), denials[-1])

    def _save_within_quota(self, manifest: Object) -> Object:
        while True:
            try:
                return self._kubectl.save(manifest)
            except OverQuota:
                if self._helpers and not self._deleted:
                    # Members are visited in turn, so the newest helper is the last to be needed again.
                    self._delete(NO_VOLUME if NO_VOLUME in self._helpers else next(reversed(self._helpers)))
                if self._deleted:
                    self._watcher.wait_until_gone(self._deleted)
                    self._deleted, self._freed_at_s = [], self._kubectl.now_s()
                elif self._kubectl.now_s() - self._freed_at_s >= QUOTA_SECONDS_MAX:
                    raise
            self._kubectl.pause()

    def _explain_quota(self, error: OverQuota) -> str:
        kubectl, workload = self._kubectl.command, self._workload
        message = (
            f"the quota has no room for the one temporary pod that this command needs: {error}\n"
            "Free the requested amount, for example by scaling down another workload in the namespace."
        )
        if options := workload.options_to_make_room:
            message += (
                " If the quota is for memory or CPU, and the data still fits, you can instead shrink the "
                "members until the recovery has finished. This restarts them all:\n"
                f"  {kubectl} set resources statefulset/{workload.name} --containers=raftkv {options}\n"
                f"  {kubectl} delete pod {' '.join(workload.pods)}\n"
                f"After the recovery, restore their size with "
                f"`{kubectl} rollout undo statefulset/{workload.name}`. "
                "Helm 4 then needs --force-conflicts the next time that you change their resources."
            )
        return message

    def _delete(self, member: str) -> None:
        self._kubectl.delete(self._helpers[member].pod)
        self._deleted.append(self._helpers.pop(member).pod)

    def _refresh(self, helper: Helper) -> None:
        """Updates `helper.pod`, and fails if it has ended."""
        found = self._kubectl.get(f"pod/{helper.name}")
        pod = helper.pod = found[0] if found else helper.pod
        if not found or is_terminating(pod):
            self._record.check_ownership()
            if found:
                self._check_machine(helper)
            if reason := self._watcher.eviction_of(pod):
                raise RecoveryError(f"the command's pod {helper.name} was evicted: {reason}")
            raise RecoveryError(
                f"the command's pod {helper.name} was deleted, and Kubernetes has recorded no reason. "
                f"{self._workload.suspend_advice}, unless its machine was drained or removed"
            )
        if pod["status"]["phase"] in ("Failed", "Succeeded"):
            raise RecoveryError(f"the command's pod {helper.name} has ended: {describe(pod)}")

    def _check_machine(self, helper: Helper) -> None:
        if problem := self._watcher.machine_problem(helper.pod):
            raise Rejected(_explain_machine(helper.pod, problem))


def _is_fault_of(volume: str, obstacle: str) -> bool:
    """The scheduler gives one reason for each machine, and doesn't say which machine has the volume. So a
    single taint anywhere may be what keeps a pod from intact data."""
    if obstacle.startswith(("MountVolume", "AttachVolume", "Multi-Attach", "Unable to attach or mount")):
        return f'"{volume}"' in obstacle or "unmounted volumes=[data]" in obstacle
    # What follows the first sentence is about preemption.
    reasons = obstacle.partition(". ")[0].split(", ")
    return all(map(_GONE.search, reasons))


def _explain_machine(pod: Object, problem: str) -> str:
    machine = pod["spec"]["nodeName"]
    return (
        f"the machine {machine} is unavailable ({problem}), and members may still be running there. Bring "
        f"it back, or make sure that it is powered off and run `kubectl delete node {machine}`"
    )


def _volume_of(member: str) -> str:
    return NO_VOLUME if member == DRILL else member
