"""The checks that stop a recovery. `tests/campaigns/careless_operator` simulates whole recoveries."""

from contextlib import nullcontext
from unittest.mock import Mock

import msgspec
import pytest

from cluster.kubernetes.plan import RecoveryError, Request, Verdict, Volume
from cluster.kubernetes.procedure import Procedure
from cluster.kubernetes.record import ProgressRecord
from tests.unit.cluster.kubernetes.situations import A5, A8, situation_of


class Release:
    """The objects that concurrent runs share. It stands in for both `Kubectl` and `Workload`."""

    name = progress_map = "kv"

    def __init__(self):
        self.statefulset = {"kind": "StatefulSet", "spec": {}}
        self._records = []

    def progress_manifest(self, progress, version):
        return {"kind": "ConfigMap", "data": {"progress": msgspec.json.encode(progress)}}

    def save(self, manifest):
        self._records.append(manifest | {"metadata": {"resourceVersion": str(len(self._records))}})
        return self._records[-1]

    def get(self, *names):
        return [self.statefulset, *self._records[-1:]]


@pytest.mark.parametrize("stage", ["begun", "stopped"])
def test_only_the_run_that_took_over_last_may_continue(stage):
    release = Release()
    earlier = ProgressRecord(release, release)
    earlier.take_over()
    earlier.update(stage=stage)

    later = ProgressRecord(release, release)
    earlier.check_ownership()  # Reading the record, as a preview does, takes nothing over.

    later.take_over()
    assert later.progress.stage == stage
    later.check_ownership()
    with pytest.raises(RecoveryError, match="another run"):
        earlier.check_ownership()


@pytest.mark.parametrize(
    ("has_diverged", "backups", "accept_loss", "succeeds"),
    [
        (False, [A8], None, True),
        (True, [A8], None, False),
        (True, [A8], 7, False),
        (True, [A8], 8, True),
        (True, [], 8, False),
    ],
)
def test_a_diverged_cluster_is_a_success_only_if_that_loss_was_accepted(
    has_diverged, backups, accept_loss, succeeds
):
    leader = Volume(
        pod="0", state="serving", verdict=Verdict(is_leader=True, has_diverged=has_diverged), **A5
    )
    procedure = Mock(workload=Mock(pods=["0"]), _ask=lambda pod: leader)
    plan = Mock(cluster="A", request=Request(accept_loss=accept_loss))
    with nullcontext() if succeeds else pytest.raises(RecoveryError, match="missing writes"):
        Procedure._check_verdicts(procedure, plan, situation_of([A5] * 3, *backups))
