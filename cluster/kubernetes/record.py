"""Keeps the progress of a recovery in a ConfigMap.

If two runs overlap, the later one takes over. A lock would need a timeout to outlast a killed run, and would
not stop the commands that it has left running in pods. Instead, a run names itself in the progress record,
and deletes all other helpers. Data changes only through a helper, and only after a check of that record.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from cluster.kubernetes.kubectl import Conflict, Kubectl, Object
from cluster.kubernetes.plan import RecoveryError, RecoveryProgress, Rejected
from cluster.kubernetes.workload import Workload


class ProgressRecord:
    """`progress` is what this run has last read or saved. The methods raise RecoveryError."""

    def __init__(self, kubectl: Kubectl, workload: Workload) -> None:
        self._kubectl = kubectl
        self._workload = workload
        self.progress, self._version = _progress_in(kubectl.get(f"configmap/{workload.progress_map}"))

    def take_over(self) -> None:
        run = secrets.token_hex(8)
        if self.progress.stage == "finished":
            self.update(run=run, stage="begun", retained={})
        else:
            self.update(run=run)

    def update(self, **fields: object) -> None:
        progress = replace(self.progress, **fields)
        try:
            saved = self._kubectl.save(self._workload.progress_manifest(progress, self._version))
        except Conflict as error:
            self.check_ownership()
            raise RecoveryError(f"the progress can't be saved: {error}") from error
        self.progress, self._version = _progress_in([saved])

    def check_ownership(self) -> None:
        """Fails if another run has taken over, or the StatefulSet has changed, since this run began."""
        workload = self._workload
        found = self._kubectl.get(f"statefulset/{workload.name}", f"configmap/{workload.progress_map}")
        progress, version = _progress_in(found)
        if version and (progress.run, progress.stage) != (self.progress.run, self.progress.stage):
            raise RecoveryError("another run of this command has taken over. Let it finish")
        if self._version and not version:
            raise RecoveryError(
                f"the ConfigMap {workload.progress_map} was deleted. {workload.suspend_advice}"
            )
        if not any(each.get("spec") == workload.statefulset["spec"] for each in found):
            raise RecoveryError(f"the StatefulSet was changed during the recovery. {workload.suspend_advice}")


def _progress_in(objects: Sequence[Object]) -> tuple[RecoveryProgress, str]:
    """Also returns the version of the ConfigMap, or "" if there is none."""
    for each in objects:
        if each["kind"] == "ConfigMap":
            try:
                version = each["metadata"]["resourceVersion"]
                return msgspec.json.decode(each["data"]["progress"], type=RecoveryProgress), version
            except (KeyError, msgspec.DecodeError):
                raise Rejected(
                    f"the ConfigMap {each['metadata']['name']} is not a progress record: rename it"
                ) from None
    return RecoveryProgress(), ""
