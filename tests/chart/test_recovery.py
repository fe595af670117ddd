"""A request for a recovery is decided once. The init container's script runs here with a fake `raftkv`."""

import json
import subprocess
import time

import click
import helm_python
import kubernetes_validate
import pytest

from cluster.kubernetes.plan import RecoveryProgress
from cluster.kubernetes.volume import VolumeFiles
from cluster.kubernetes.workload import Workload
from tests.chart.rendering import container, objects, one, pod_of
from tests.chart.schemas import VERSIONS

LOST = "ab" * 16
REQUEST = {"cluster": LOST, "survivor": 2}
KILLED = "kill -9 $PPID"


def workload_of(manifests):
    statefulset = one(manifests, "StatefulSet")
    return Workload(statefulset | {"metadata": statefulset["metadata"] | {"uid": "1"}})


@pytest.fixture
def start(tmp_path):
    """Runs the init container, and returns the arguments of the recovery, or "" if there was no attempt."""
    (tmp_path / "node").mkdir()
    attempt = tmp_path / "attempt"

    def run(manifests, outcome="exit 0", *, hours_later=0, cluster=LOST, stage="finished"):
        programs = {
            "raftkv": f'echo "$@" >{attempt}\n{outcome}',
            "date": f'[ "$1" != -r ] || exec /bin/date "$@"\n'
            f"echo $(($(/bin/date +%s) + {hours_later * 3600}))",
            "sync": "",
        }
        for name, text in programs.items():
            (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
            (tmp_path / name).chmod(0o755)
        (tmp_path / "node/identity.json").write_text(f'"cluster": "{cluster}"')
        attempt.write_text("")
        environment = {
            "PATH": f"{tmp_path}:/usr/bin:/bin",
            "RAFTKV_DATA_DIR": str(tmp_path / "node"),
            "RAFTKV_NAME": "kv-raftkv-2",
        }
        if cluster is None:
            (tmp_path / "node/identity.json").unlink()
        (init,) = pod_of(manifests)["spec"]["initContainers"]
        record = workload_of(manifests).progress_manifest(RecoveryProgress(stage=stage), "")
        for variable in init["env"]:
            source = variable.get("valueFrom", {}).get("configMapKeyRef", {})
            if source.get("name") == record["metadata"]["name"]:
                assert source["optional"]
                if source["key"] in record["data"]:
                    environment[variable["name"]] = record["data"][source["key"]]
        subprocess.run(init["command"], env=environment, check=outcome != KILLED)
        return attempt.read_text()

    return run


@pytest.fixture(params=["helm", "template"])
def requested(request):
    return objects({"recover": REQUEST}, existing=objects() if request.param == "helm" else None)


def test_a_rejection_starts_the_node_and_is_final(start, requested):
    assert "cluster recover" in start(requested, "exit 2")
    assert not start(requested)
    assert not start(objects({"recover": REQUEST, "leaveSeconds": 1}, existing=requested))
    assert start(objects({"recover": REQUEST | {"attempt": 1}}, existing=requested), "exit 2")
    assert not start(requested), "a rollback"


def test_the_previous_release_is_told_to_keep_later_writes(start):
    assert "--strict" in start(objects({"recover": REQUEST, "image": {"tag": "0.11.0"}})).split()


@pytest.mark.parametrize("hours", [0, 2])
def test_an_interrupted_attempt_is_resumed_only_within_an_hour(start, requested, hours):
    start(requested, KILLED)
    assert bool(start(requested, hours_later=hours)) == (hours == 0)


@pytest.mark.parametrize("outcome", ["exit 2", KILLED])
def test_an_upgrade_that_is_rolled_back_and_retried_is_the_same_request(start, requested, outcome):
    assert start(requested, outcome)
    first = pod_of(requested)["metadata"]["annotations"]["raftkv/recovery-request"]
    later = f"{first.partition('-')[0]}-{int(time.time()) + 2 * 3600}"
    retried = json.loads(json.dumps(requested).replace(first, later))
    assert not start(retried, hours_later=2 * (outcome == KILLED))


def test_a_request_expires_while_its_pod_is_down(start):
    assert not start(objects({"recover": REQUEST}, existing=objects()), hours_later=2)


def test_an_empty_volume_is_not_recovered_after_it_has_rejoined(start, requested):
    assert not start(requested, cluster="")
    assert not start(requested)


def test_the_drill_selects_the_same_state_as_the_restore():
    restore = {
        "enabled": True,
        "drill": True,
        "from": "file:///a",
        "cluster": "ab",
        "toRevision": 10**12,
        "acceptLoss": 10**13,
        "newClusterId": LOST,
    }
    manifests = objects({"restore": restore})
    drill = container(one(manifests, "Job", "kv-raftkv-drill")["spec"]["template"], "drill")
    options = {"--from=file:///a", "--cluster=ab", f"--to-revision={10**12}", f"--accept-loss={10**13}"}
    assert options <= set(drill["args"]) & set(container(pod_of(manifests), "restore")["command"])


def test_an_empty_mirror_only_ends_the_mirror():
    pod = pod_of(objects({"config": {"mirror": ""}}))
    container(pod, "raftkv")["env"].remove({"name": "RAFTKV_MIRROR", "value": "none"})
    assert pod == pod_of(objects())


def test_a_held_volume_is_left_to_the_command(start, requested, tmp_path):
    VolumeFiles(tmp_path / "node").hold()
    assert not start(requested)


@pytest.mark.parametrize("copy", [True, False])
def test_the_drill_of_a_copy_accepts_a_superseded_cluster(copy):
    manifests = objects({"restore": {"drill": True, "copy": copy, "from": "file:///a"}})
    drill = container(one(manifests, "Job", "kv-raftkv-drill")["spec"]["template"], "drill")
    assert ("--copy" in drill["args"]) == copy


@pytest.mark.parametrize(("limit", "expected"), [("8Gi", "16Gi"), ("1.5G", "3.0G"), (None, None)])
def test_the_commands_drill_is_sized_from_the_node_and_gets_no_traffic(limit, expected):
    manifests = objects(
        {"resources": {"limits": {"memory": limit}}, "recover": REQUEST, "antiAffinity": "hard"}
    )
    one(manifests, "StatefulSet")["metadata"]["uid"] = "1"
    helper = Workload(one(manifests, "StatefulSet")).helper_manifests("", "", is_drill=True)[0]
    assert container(helper)["resources"]["limits"].get("memory") == expected
    assert not helper["spec"]["initContainers"]
    assert not helper["spec"]["affinity"]
    assert (
        not one(manifests, "Service", "kv-raftkv")["spec"]["selector"].items()
        <= helper["metadata"]["labels"].items()
    )


@pytest.mark.parametrize("stage", ["begun", "stopped", "finished"])
def test_a_pod_that_the_command_has_emptied_restores_no_second_cluster(start, stage):
    manifests = objects({"restore": {"enabled": True, "from": "file:///a", "newClusterId": LOST}})
    assert bool(start(manifests, cluster=None, stage=stage)) == (stage == "finished")


def test_the_command_cancels_an_undecided_request(start, requested):
    assert not start(requested, stage="begun")
    assert not start(requested)
    assert start(objects({"recover": REQUEST | {"attempt": 1}}, existing=requested))


def test_a_helper_keeps_the_sidecars_that_do_not_use_the_data():
    proxy = {"name": "proxy", "image": "proxy"}
    reader = {"name": "reader", "image": "reader", "volumeMounts": [{"name": "data", "mountPath": "/d"}]}
    manifests = objects(
        {"extraContainers": [proxy | {"ports": [{"containerPort": 80, "hostPort": 80}]}, reader]}
    )
    assert workload_of(manifests).helper_manifests("", "")[0]["spec"]["containers"][1:] == [proxy]


@pytest.mark.parametrize(
    ("resources", "expected"),
    [
        ({"requests": {"cpu": "500m", "memory": "1G"}}, {"cpu": "50m", "memory": "64Mi"}),
        ({"limits": {"cpu": "1", "memory": "1Gi"}}, {"cpu": "50m", "memory": "64Mi"}),
        ({"limits": {"cpu": "10m", "memory": "65M"}}, None),  # A request must not exceed its limit.
        ({"limits": {"memory": "1Gi"}, "requests": {"memory": "1e6"}}, {"memory": "1e6"}),
    ],
)
def test_the_sidecars_of_a_helper_fit_on_the_members_machine(resources, expected):
    proxy = {"name": "proxy", "image": "proxy", "resources": resources}
    manifests = objects({"extraContainers": [proxy], "extraInitContainers": [proxy | {"name": "login"}]})
    spec = workload_of(manifests).helper_manifests("kv-raftkv-0", "machine")[0]["spec"]
    for each in (spec["containers"][1], spec["initContainers"][0]):
        assert each["resources"].get("requests") == expected
        assert each["resources"].get("limits") == resources.get("limits")


def failed_job(manifests, reason):
    conditions = [{"type": "Failed", "status": "True", "reason": reason}]
    return one(manifests, "Job") | {"status": {"failed": 1, "conditions": conditions}}


@pytest.mark.parametrize("reason", ["BackoffLimitExceeded", "DeadlineExceeded"])
def test_a_request_can_be_retried_if_its_hook_failed_without_deciding_it(reason):
    live, values = objects(), {"recover": REQUEST}
    failed = failed_job(objects(values, existing=live), reason)
    kubernetes_validate.validate(failed, VERSIONS[0], strict=True)
    job = one(objects(values, existing=[failed, *live]), "Job", failed["metadata"]["name"])["spec"]
    (rejection,) = (rule["onExitCodes"] for rule in job["podFailurePolicy"]["rules"])
    assert {"reconcile", "--yes"} <= set(container(job["template"], rejection["containerName"])["args"])
    assert rejection["values"] == [click.ClickException.exit_code]


def test_a_request_that_the_hook_has_rejected_is_not_decided_again():
    live, values = objects(), {"recover": REQUEST}
    requested = objects(values, existing=live)
    failed = failed_job(requested, "PodFailurePolicy")
    rolled_back = [failed, *live]  # The rollback's own job has replaced any of the same name.
    with pytest.raises(helm_python.HelmError, match=r"change recover\.attempt"):
        objects(values, existing=rolled_back)
    assert pod_of(objects({"recover": REQUEST | {"attempt": 1}}, existing=rolled_back))
    for unaffected in (
        objects(existing=rolled_back),
        objects(values),
        objects(values, existing=[*requested, failed]),
    ):
        assert one(unaffected, "Job")["metadata"]["name"] == "kv-raftkv-membership"


@pytest.mark.parametrize(
    ("partition", "update", "is_paused"), [(1, "b", True), (1, "a", False), (0, "b", False)]
)
def test_only_a_partition_with_two_revisions_is_a_paused_upgrade(partition, update, is_paused):
    manifests = objects({"updateStrategy": {"rollingUpdate": {"partition": partition}}})
    one(manifests, "StatefulSet")["status"] = {"currentRevision": "a", "updateRevision": update}
    assert workload_of(manifests).has_paused_upgrade == is_paused
