"""Drives `raftkv kubernetes recover` in `simulation.py`, which checks its properties after every change."""

import random
import re
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import count
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from cluster.commands.confirmation import Unconfirmed
from cluster.commands.members import kubernetes as command
from cluster.kubernetes import agent, plan
from cluster.kubernetes.helper_pods import HelperPods
from cluster.kubernetes.kubectl import Denied
from cluster.kubernetes.plan import RecoveryError, Rejected, Request
from cluster.kubernetes.pod_watcher import PodWatcher
from cluster.kubernetes.procedure import Procedure
from cluster.kubernetes.workload import Workload, node_container
from tests.campaigns.careless_operator.simulation import STORE, Simulation, member_of
from tests.chart.rendering import NAME
from tests.model.history import Violation
from tests.support.seeds import seeds

DEFAULT = Request()
TO_REVISION_3 = Request(point=("--to-revision=3",))
DISASTERS = (
    *(f"{extent} {how}" for extent in ("member", "quorum", "all") for how in ("wiped", "damaged", "broken")),
    *("stale_survivor wiped", "stale_backup broken", "single broken", "five wiped", "mistake none"),
    "heartbeat wiped",
)


class Killed(BaseException):
    pass


def recover(world, request=DEFAULT, *, name=NAME, token="", dry_run=False, yes=True):
    with closing(Procedure(world, name, token=token, volume_timeout_s=180, report=print)) as procedure:
        command.run(procedure, request, dry_run=dry_run, yes=yes)


def killed(world, request, is_due):
    """Kills the command before the first change at which `is_due()`. Returns False if it finished first."""
    is_dead = False

    def before_request(is_change):
        nonlocal is_dead
        if is_dead := is_dead or (is_change and is_due()):
            raise Killed

    world.before_request = before_request
    with suppress(Killed):
        recover(world, request)
    world.before_request = lambda _: None
    return is_dead


def after_steps(number):
    steps = count()
    return lambda: next(steps) == number


def strike(disaster, seed=0):
    """Returns a cluster after the disaster, and the request that recovers it."""
    extent, how = disaster.split()
    replicas = {"single": 1, "five": 5}.get(extent, 3)
    world = Simulation(seed, replicas=replicas, persistence={"replaceLost": seed % 2 == 1})
    ordinals = world.rng.sample(range(replicas), replicas)
    if extent == "mistake":
        world.waived = range(4, sys.maxsize)
        return world, TO_REVISION_3
    if extent in ("stale_survivor", "five"):
        world.lose("broken", ordinals[-1])
    world.backs_up = extent not in ("stale_backup", "five")
    world.settle()
    world.disk(world.pods[ordinals[-1]]).is_broken = False
    world.lose(how, *ordinals[: {"member": 1, "all": 3, "heartbeat": 3, "five": 3}.get(extent, 2)])
    world.backs_up, world.may_bootstrap, world.takes_writes = True, True, disaster != "all wiped"
    world.settle()
    world.may_bootstrap = False
    if extent == "heartbeat":
        original, accidental = world.served
        world.waived = range(accidental.backup[1], sys.maxsize)
        return world, Request(original.id, ("--id=latest",), discarded=(accidental.id,))
    return world, DEFAULT


def check_recovered(world, request=DEFAULT):
    ((cluster, members),) = world.serving().items()
    assert sorted(members) == world.pods
    assert 3 in cluster.backup
    assert (4 in cluster.backup) == (request != TO_REVISION_3)
    assert not any(world.disk(pod).is_held for pod in world.pods)
    world.changes.clear()
    recover(world, request)
    assert not world.changes


@pytest.mark.parametrize("disaster", DISASTERS)
def test_the_command_is_killed_at_every_step(disaster):
    for step in count():
        world, request = strike(disaster, seeds(1)[0] + step)
        earlier = len(world.served)
        was_killed = killed(world, request, after_steps(step))
        world.apply(**world.values)
        if step % 3:
            world.settle()
        recover(world, request)
        check_recovered(world, request)
        assert len(world.served) == earlier + (not disaster.startswith("member"))
        if not was_killed and step > 10:
            break


@pytest.mark.parametrize(
    "seed", [*seeds(56), *(pytest.param(-each, marks=pytest.mark.soak) for each in seeds(1500))]
)
def test_two_commands_run_at_once_while_the_manifests_are_applied(seed):
    rng = random.Random(str(seed))
    world, request = strike(DISASTERS[seed % len(DISASTERS)], rng.getrandbits(32))
    earlier = len(world.served)
    # Only one thread runs at a time, so a seed repeats exactly.
    turns, finished, own = [threading.Semaphore(1), threading.Semaphore(0)], set(), threading.local()
    switch_chance, meddle_chance = rng.choice((0.01, 0.03, 0.3)), rng.choice((0, 0.02))

    def before_request(_is_change):
        if rng.random() < meddle_chance:
            meddle(world, rng)
        if not finished and rng.random() < switch_chance:
            turns[1 - own.number].release()
            turns[own.number].acquire()

    def run(number):
        own.number = number
        turns[number].acquire()
        try:
            with suppress(RecoveryError):
                recover(world, request)
        finally:
            finished.add(number)
            turns[1 - number].release()

    world.before_request = before_request
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(run, (0, 1)))
    killed(world, request, after_steps(rng.randrange(40)))
    recover(world, request)
    check_recovered(world, request)
    assert len(world.served) <= earlier + 1


def meddle(world, rng):
    """Applies changed manifests, prunes a helper, or restarts a member."""
    if rng.random() < 0.3:
        world.apply(**world.values | {"leaveSeconds": rng.randrange(2)})
    else:
        pods = [*world.helpers(), *(world.objects[f"pod/{pod}"] for pod in world.pods)]
        rng.choice(pods)["metadata"]["deletionTimestamp"] = "now"


def test_the_seed_is_lost_at_every_step():
    for step in count():
        world = Simulation(step)
        world.lose("damaged", 1, 2)
        if not killed(world, DEFAULT, after_steps(step)):
            break
        world.lose("damaged", 0)
        recover(world)
        check_recovered(world)


def test_the_lost_majority_returns_at_every_step_until_the_new_cluster_is_written():
    for step in count():
        world, _ = strike("quorum broken", step)

        def bring_back(is_change, world=world, is_due=after_steps(step)):  # noqa: B008
            if is_change and is_due() and not any(each.startswith("build") for each in world.changes):
                for disk in world.disks.values():
                    disk.is_broken = False
                world.settle()

        world.before_request = bring_back
        with suppress(RecoveryError):
            recover(world)
        recover(world)
        check_recovered(world)
        if any(disk.is_broken for disk in world.disks.values()):
            break
        assert len(world.served) == 1


@pytest.mark.parametrize(
    ("violation", "disaster", "owner", "name", "bug"),
    [
        ("no loss", "stale_survivor wiped", plan, "_is_ahead", lambda *_: False),
        ("no loss", "member broken", Simulation, "retain", lambda *_, **__: None),
        ("no loss", "mistake none", Procedure, "_delete", lambda *_: None),
        (
            "own objects",
            "member damaged",
            Workload,
            "is_helper",
            lambda _, pod: "database" in str(pod["metadata"]),
        ),
    ],
)
def test_the_campaign_finds_a_planted_bug(monkeypatch, violation, disaster, owner, name, bug):
    world, request = strike(disaster)
    monkeypatch.setattr(owner, name, bug)
    monkeypatch.setattr(HelperPods, "mounting", lambda *_: [])
    with pytest.raises(Violation) as found:
        recover(world, request)
    assert found.value.kind == violation


def rejected(world, message, request=DEFAULT, kind=Rejected, **options):
    world.changes.clear()
    with pytest.raises(kind, match=message):
        recover(world, request, **options)
    assert not world.changes


@pytest.mark.parametrize("disaster", DISASTERS)
def test_nothing_changes_without_consent(disaster):
    world, request = strike(disaster)
    recover(world, request, dry_run=True)
    assert not world.changes
    rejected(world, "--yes", request, kind=Unconfirmed, yes=False)
    world.settle()
    assert not world.helpers()
    assert not any(disk.is_retained for disk in world.disks.values())


def test_a_new_shell_continues_a_restore_without_its_options():
    world, request = strike("mistake none")
    killed(world, request, lambda: f"build {NAME}-0" in world.changes)
    recover(world)
    check_recovered(world, request)


def test_a_restore_that_stopped_nothing_is_not_continued_later(capsys):
    world = Simulation()
    killed(world, TO_REVISION_3, lambda: f"hold {NAME}-0" in world.changes)
    world.settle()
    world.lose("damaged", 1, 2)
    recover(world)
    check_recovered(world)
    assert "did not take place" in capsys.readouterr().out


def test_deleting_the_record_abandons_a_restore():
    world = Simulation()
    killed(world, TO_REVISION_3, lambda: f"build {NAME}-0" in world.changes)
    del world.objects[f"configmap/{NAME}-recovery"]
    recover(world)
    check_recovered(world)


def test_a_failed_drill_stops_nothing_and_a_failed_restore_restarts_the_members():
    world = Simulation()
    world.failing_operations = {"drill"}
    rejected(world, "drill has failed", TO_REVISION_3, RecoveryError)
    world.failing_operations = {"build"}
    with pytest.raises(RecoveryError, match="build has failed"):
        recover(world, TO_REVISION_3)
    world.settle()
    assert len(world.serving()[world.clusters[0]]) == 3


@pytest.mark.parametrize("accepts", [False, True])
def test_a_leftover_cluster_id_does_not_discard_its_successor(accepts):
    world, _ = strike("quorum wiped")
    recover(world)
    first, second = world.served
    rejected(world, "specify a restore point", Request(first.id))
    world.lose("damaged", 0, 1, 2)
    revision = second.backup[-1]
    rejected(world, f"--accept-loss {revision}", Request(first.id, accept_loss=revision - 1))
    world.waived = second.backup[len(first.backup) :] if accepts else ()
    recover(world, Request(first.id, accept_loss=revision) if accepts else DEFAULT)
    assert (revision in world.served[-1].backup) != accepts


def test_an_unreadable_store_stops_a_recovery_but_not_a_repair():
    world, _ = strike("member damaged")
    world.is_store_readable = False
    recover(world)
    world.lose("wiped", 0, 1)
    rejected(world, f"--lost-store {STORE}")
    recover(world, Request(lost_stores=(STORE,)))
    check_recovered(world)


def test_an_empty_cluster_is_not_called_healthy_while_the_store_is_unreadable():
    world, _ = strike("all wiped")
    world.is_store_readable = False
    rejected(world, "not mounted")


def test_writes_to_an_accidental_cluster_are_not_discarded(monkeypatch):
    world, _ = strike("all wiped")
    monkeypatch.setattr(command, "confirm", lambda *_, **__: setattr(world, "takes_writes", True))
    with pytest.raises(Rejected, match="is missing the writes"):
        recover(world)
    original, accidental = world.served
    rejected(world, f"--cluster {original.id} --id latest")
    rejected(world, "--accept-loss", Request(original.id, ("--id=latest",)))
    world.waived = range(accidental.backup[1], 1000)
    recover(world, Request(original.id, ("--id=latest",), accept_loss=1000))
    check_recovered(world)


def follow_advice(world, monkeypatch, choice):
    """Runs the command, and then again with the options that it has printed for the `choice`."""
    monkeypatch.setattr(command, "Kubectl", lambda *_: world)
    world.changes.clear()
    first = CliRunner().invoke(command.recover, [NAME, "--yes"], catch_exceptions=False)
    assert (first.exit_code, world.changes) == (2, [])
    world.settle()
    options = re.search(rf"{choice}.* add (--[-\w ]+)", first.stderr)[1].split()
    second = CliRunner().invoke(command.recover, [NAME, "--yes", *options], catch_exceptions=False)
    assert second.exit_code == 0, second.output


def test_the_advice_restores_the_backup_while_clients_write_to_an_accidental_cluster(monkeypatch):
    world, _ = strike("heartbeat wiped")
    follow_advice(world, monkeypatch, "To restore")
    check_recovered(world)


def test_a_deliberate_fresh_start_is_confirmed_only_once(monkeypatch):
    world, _ = strike("heartbeat wiped")
    fresh = world.served[-1]
    recover(world, Request(fresh.id), dry_run=True)
    follow_advice(world, monkeypatch, "To keep")
    world.lose("damaged", 0)
    recover(world)
    recover(world)
    assert len(world.serving()[fresh]) == 3


def rolled_back(*, takes_writes):
    world = Simulation()
    world.waived, world.takes_writes = range(world.served[0].backup[-1] + 1, sys.maxsize), takes_writes
    for pod in world.pods:
        world.disk(pod).data.log = [1, 2]
    world.settle()
    return world


@pytest.mark.parametrize("takes_writes", [True, False])
def test_the_advice_restores_the_backup_after_a_rollback(monkeypatch, takes_writes):
    world = rolled_back(takes_writes=takes_writes)
    follow_advice(world, monkeypatch, "To restore")
    check_recovered(world)


def test_a_rollback_that_shows_only_when_the_members_start_is_no_success(monkeypatch):
    world = rolled_back(takes_writes=True)
    world.running.clear()
    for pod in world.pods:
        world.disk(pod).is_held = True
    with pytest.raises(RecoveryError, match="serving, but is missing writes"):
        recover(world)
    follow_advice(world, monkeypatch, "To restore")
    check_recovered(world)


def test_a_backup_that_advances_during_the_examination_is_no_rollback():
    world = Simulation()
    world.before_request = lambda _: world.settle()
    check_recovered(world)


def test_a_recovery_is_unfinished_while_a_full_disk_rejects_writes(capsys):
    world, _ = strike("quorum damaged")
    leader, follower, _ = world.pods
    world.shortages = {leader: ("disk",)}
    for _ in range(2):
        with pytest.raises(RecoveryError, match=r"(?s)lack of disk space.*rm -rf"):
            recover(world)
    assert "Recovered" not in capsys.readouterr().out
    world.shortages = {leader: ("quota",), follower: ("disk",)}
    recover(world)
    assert f"{follower} has no capacity" in capsys.readouterr().out
    check_recovered(world)


def test_only_an_unusable_volume_needs_more_than_namespace_permissions():
    world, _ = strike("quorum damaged")
    world.may_retain = False
    recover(world)
    world.lose("broken", 0)
    rejected(world, "can't be retained")


def test_a_pod_on_a_silent_machine_is_not_taken_for_lost():
    world = Simulation()
    world.dead_machines = {world.objects[f"pod/{pod}"]["spec"]["nodeName"] for pod in world.pods[:2]}
    rejected(world, "kubectl delete node machine-")


def test_no_helper_is_put_on_a_machine_that_is_not_ready():
    world, _ = strike("member damaged")
    for name in world.pods:
        world.objects[f"pod/{name}"]["status"]["conditions"] = [{"type": "Ready", "status": "False"}]
    forbid_pods(world, lambda pod: "nodeName" in pod["spec"])
    rejected(world, "node controller .*kubectl delete node machine-")
    del world.save
    for name in world.pods:
        world.objects[f"pod/{name}"]["status"]["conditions"][0]["reason"] = "ContainersNotReady"
    recover(world)
    check_recovered(world)


@pytest.mark.parametrize(
    ("reason", "expected"),
    [
        ("DeletionByTaintManager", "its message.*delete node"),
        ("PreemptionByScheduler", "its message$"),
        ("", "GitOps"),
    ],
)
def test_kubernetes_explains_why_a_helper_was_deleted(reason, expected):
    world, _ = strike("member broken")
    condition = {"type": "DisruptionTarget", "status": "True", "reason": reason, "message": "its message"}

    def evict(_is_change):
        for helper in world.helpers()[1:]:
            helper["metadata"]["deletionTimestamp"] = "now"
            helper["status"]["conditions"] = [condition] * bool(reason)

    world.before_request = evict
    rejected(world, expected, kind=RecoveryError)


def test_a_pod_whose_claim_is_being_deleted_is_not_stopped():
    world = Simulation()
    world.objects[f"persistentvolumeclaim/data-{NAME}-1"]["metadata"]["deletionTimestamp"] = "now"
    rejected(world, "is being deleted", TO_REVISION_3)


def test_volumes_from_scaling_down_are_never_overlooked():
    world = Simulation()
    world.apply(replicas=1)
    for ordinal in (1, 2):
        world.delete(world.objects[f"pod/{NAME}-{ordinal}"])
    world.settle()
    rejected(world, "previous number of replicas")
    recover(world, Request(point=("--id=latest",)))
    assert world.disk(f"{NAME}-2").data.cluster is None


@pytest.mark.parametrize(
    ("values", "advice"),
    [
        (
            {"commonAnnotations": {"argocd.argoproj.io/tracking-id": "shop:apps/StatefulSet:prod/kv"}},
            "argocd app set shop ",
        ),
        ({"commonLabels": {"helm.toolkit.fluxcd.io/name": "shop"}}, "flux suspend helmrelease shop "),
    ],
)
def test_the_controller_that_interferes_is_named(values, advice):
    world = Simulation(**values)
    world.before_request = lambda _: world.changes and world.apply(leaveSeconds=1, **values)
    with pytest.raises(RecoveryError, match=advice):
        recover(world, TO_REVISION_3)


def test_the_deployment_is_checked_first():
    world = Simulation(auth={"enabled": True, "inPods": False}, persistence={"replaceLost": False})
    rejected(world, f"has {NAME}", name="other")
    rejected(world, "--token-file")
    recover(world, name="kv", token="rkv_token")
    world.statefulset["spec"]["replicas"] = 0
    rejected(world, "kubectl scale")


def forbid_pods(world, is_forbidden):
    def save(manifest):
        if manifest["kind"] == "Pod" and is_forbidden(manifest):
            raise Denied("the pod is forbidden")
        return Simulation.save(world, manifest)

    world.save = save


def test_the_pods_that_use_up_a_quota_are_named(capsys):
    world, request = strike("mistake none")
    world.helpers_max = 3
    killed(world, request, lambda: f"build {NAME}-0" in world.changes)
    assert "delete pod" not in capsys.readouterr().out
    rejected(world, "forbidden", kind=RecoveryError)
    for name in capsys.readouterr().out.split("delete pod ")[1].split("`")[0].split():
        del world.objects[f"pod/{name}"]
    recover(world)
    check_recovered(world, request)


@pytest.mark.parametrize("helpers_max", [1, 2])
@pytest.mark.parametrize("disaster", DISASTERS)
def test_room_for_one_pod_is_enough(disaster, helpers_max):
    world, request = strike(disaster, seeds(1)[0] + helpers_max)
    world.helpers_max = 0
    rejected(world, "(?s)set resources .* --limits=memory=.*rollout undo", request, RecoveryError)
    world.helpers_max = helpers_max
    recover(world, request)
    check_recovered(world, request)


def test_a_repair_needs_no_more_memory_than_a_member():
    world = Simulation(resources={"limits": {"memory": "8Gi"}})
    forbid_pods(world, lambda pod: pod["spec"]["containers"][0]["resources"]["limits"]["memory"] != "8Gi")
    world.lose("damaged", 0)
    recover(world)
    check_recovered(world)


@pytest.mark.parametrize("lost", [(2,), (1, 2)])
def test_a_restore_is_not_continued_after_the_old_cluster_has_taken_writes(lost):
    world = Simulation()
    killed(world, TO_REVISION_3, lambda: f"build {NAME}-0" in world.changes)
    for pod in world.pods[1:]:
        world.disk(pod).is_held = False
    for helper in world.helpers():
        world.delete(helper)
    world.settle()
    assert world.serving()
    world.lose("damaged", *lost)
    recover(world)
    check_recovered(world)


ELSEWHERE = "1 node(s) didn't match PersistentVolume's node affinity"
PREEMPTION = "preemption: 0/3 nodes are available: 3 Preemption is not helpful for scheduling."


def leave_unscheduled(world, message):
    """No pod gets a machine if its volume is broken."""
    start = world._start

    def start_unless_broken(pod):
        if member_of(pod) and world.disk(member_of(pod)).is_broken:
            pod["spec"].pop("nodeName", None)
            pod["status"]["conditions"] = [{"status": "False", "message": message}]
        else:
            start(pod)

    world._start = start_unless_broken
    world.settle()


@pytest.mark.parametrize(
    "reason",
    [
        "2 node(s) were unschedulable",
        "2 Insufficient cpu",
        "2 node(s) had untolerated taint(s)",
        "2 node(s) had untolerated taint {node.kubernetes.io/disk-pressure: }",
        "2 node(s) exceed max volume count",
        "2 node(s) had a reason that a later scheduler adds",
        None,  # No scheduler is running.
    ],
)
def test_a_volume_that_no_pod_may_reach_is_not_taken_for_lost(reason):
    world, _ = strike("quorum broken")
    leave_unscheduled(world, reason and f"0/3 nodes are available: {ELSEWHERE}, {reason}. {PREEMPTION}")
    rejected(world, "may be intact(?s:.*) delete pvc/")


@pytest.mark.parametrize(
    "message",
    [
        f"0/1 nodes are available: {ELSEWHERE}. no new claims to deallocate, {PREEMPTION}",
        f"0/3 nodes are available: 3 node(s) had volume node affinity conflict. {PREEMPTION}",
        "0/3 nodes are available: 3 node(s) unavailable due to pvc(s) bound to non-existent pv(s).",
    ],
)
def test_a_volume_that_no_machine_has_is_lost(message):
    world, _ = strike("quorum broken")
    leave_unscheduled(world, message)
    recover(world)
    check_recovered(world)


@pytest.mark.parametrize(
    ("key", "labels", "is_lost"),
    [
        ("local/node", {"local/node": "another"}, True),
        ("kubernetes.io/hostname", {"kubernetes.io/hostname": "another"}, True),
        ("local/node", {"local/node": "home"}, False),
        ("local/node", {"kubernetes.io/hostname": "home"}, False),  # Its storage driver has yet to label it.
        ("local/node", None, False),  # The operator may not list machines.
        ("topology.kubernetes.io/zone", {"topology.kubernetes.io/zone": "another"}, False),
        ("karpenter.sh/nodepool", {"karpenter.sh/nodepool": "another"}, False),
    ],
)
def test_a_taint_elsewhere_does_not_hide_that_a_machine_was_deleted(key, labels, is_lost):
    world, _ = strike("quorum broken")
    leave_unscheduled(world, f"0/2 nodes are available: {ELSEWHERE}, 1 node(s) had untolerated taint(s).")
    terms = [{"matchExpressions": [{"key": key, "operator": "In", "values": ["home"]}]}]
    get = world.get

    def get_outside_of_namespace(*names):
        if names[0].startswith("persistentvolume/"):
            return [{"spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}}]
        if names != ("node",):
            return get(*names)
        if labels is None:
            raise Denied("forbidden")
        return [{"metadata": {"labels": each}} for each in ({"role": "control-plane"}, labels)]

    world.get = get_outside_of_namespace
    if is_lost:
        recover(world)
        check_recovered(world)
    else:
        rejected(world, "may be intact")


@pytest.mark.parametrize(
    ("messages", "is_lost"),
    [
        (['MountVolume.SetUp failed for volume "{}" : no such device'], True),
        (["Unable to attach or mount volumes: unmounted volumes=[data], unattached volumes=[]"], True),
        (['Multi-Attach error for volume "backups" Volume is already used'], False),
        (['Multi-Attach error for volume "{}"', "Failed to create pod sandbox: no IP addresses"], False),
    ],
)
def test_a_kubelet_must_blame_the_volume_itself(messages, is_lost, monkeypatch):
    world, _ = strike("quorum broken")

    def events_of(_watcher, pod):
        volume = world.objects[f"persistentvolumeclaim/data-{member_of(pod)}"]["spec"]["volumeName"]
        return [{"type": "Warning", "message": each.format(volume)} for each in messages]

    monkeypatch.setattr(PodWatcher, "_events_of", events_of)
    if is_lost:
        recover(world)
        check_recovered(world)
    else:
        rejected(world, "may be intact")


def test_a_scaled_down_voter_that_no_pod_may_reach_is_not_taken_for_lost():
    world = Simulation()
    world.apply(replicas=1)
    for pod in (f"{NAME}-1", f"{NAME}-2"):
        del world.objects[f"pod/{pod}"], world.running[pod]
        world.disk(pod).is_broken = True
    leave_unscheduled(world, "0/1 nodes are available: 1 node(s) were unschedulable.")
    rejected(world, "may be intact")


@pytest.mark.parametrize(
    ("lost", "changes_image", "stops"),
    [
        ((1, 2), True, True),
        ((0,), True, True),
        ((2,), True, False),
        ((), True, False),
        ((1, 2), False, False),
    ],
)
def test_a_paused_upgrade_stops_only_a_plan_that_needs_the_old_release_to_join(lost, changes_image, stops):
    world = Simulation(updateStrategy={"rollingUpdate": {"partition": 1}})
    world.statefulset["status"] = {"currentRevision": "old", "updateRevision": "new"}
    image = "raftkv:old" if changes_image else node_container(world.statefulset["spec"]["template"])["image"]
    node_container(world.objects[f"pod/{NAME}-0"])["image"] = image
    world.lose("damaged", *lost)
    if stops:
        rejected(world, f"paused upgrade keeps {NAME}-0 .*partition=0")
    else:
        recover(world)
        check_recovered(world)


def test_a_member_is_repaired_in_a_paused_upgrade_if_another_keeps_the_old_release():
    world = Simulation(updateStrategy={"rollingUpdate": {"partition": 2}})
    world.statefulset["status"] = {"currentRevision": "old", "updateRevision": "new"}
    for pod in world.pods[:2]:
        node_container(world.objects[f"pod/{pod}"])["image"] = "raftkv:old"
    world.lose("damaged", 0)
    recover(world)
    check_recovered(world)


def test_a_member_that_does_not_catch_up_points_to_the_old_data(monkeypatch):
    world, _ = strike("member damaged")
    monkeypatch.setattr(world, "_pending", lambda _: world.pods[:1])
    with pytest.raises(RecoveryError, match="before-recovery-"):
        recover(world)


def test_a_finished_restore_says_how_to_repeat_it(capsys):
    world, request = strike("mistake none")
    recover(world, request)
    recover(world, request)
    del world.objects["configmap/" + capsys.readouterr().out.split("delete the ConfigMap ")[1].split()[0]]
    recover(world, request)
    assert len(world.served) == 3


@pytest.mark.parametrize("operation", ["drill", "build"])
@pytest.mark.parametrize("skips", [False, True])
def test_the_options_reach_the_drill_and_the_restore(monkeypatch, tmp_path, operation, skips):
    world, raftkv = Simulation(), Mock(side_effect=RecoveryError("far enough"))

    def run_agent(call):
        return agent.Agent(call).run()

    monkeypatch.setenv("RAFTKV_DATA_DIR", str(tmp_path / "node"))
    monkeypatch.setenv("RAFTKV_SNAPSHOTS", STORE)
    monkeypatch.setattr(world, f"_{operation}", run_agent)
    monkeypatch.setattr(agent, "_raftkv", raftkv)
    monkeypatch.setattr(command, "Kubectl", lambda *_: world)
    options = ["--to-time=2026-01-02T03:04:05.678Z", *["--skip-lost-values"] * skips]
    result = CliRunner().invoke(command.recover, [NAME, "--yes", *options], catch_exceptions=False)
    assert "far enough" in result.output
    assert [each for each in raftkv.call_args.args if each.startswith(("--to-", "--skip-"))] == options


def test_a_restore_uses_the_store_that_is_most_recent_after_the_members_have_stopped(monkeypatch):
    world, request = strike("mistake none")

    def with_mirror(call):
        primary, *others = Simulation._backups(world, call).backups
        term, index = primary.log_end
        mirror = replace(
            primary, url="file:///mirror", log_end=(term, index + (1 if world.serving() else -1))
        )
        return plan.Stores((primary, mirror, *others))

    monkeypatch.setattr(world, "_backups", with_mirror)
    monkeypatch.setattr(world, "_build", build := Mock(wraps=world._build))
    recover(world, request)
    assert build.call_args.args[0].plan.store == STORE


def test_a_leftover_cluster_id_does_not_weaken_the_drill(monkeypatch):
    world, request = strike("mistake none")
    monkeypatch.setattr(world, "_drill", drill := Mock(wraps=world._drill))
    recover(world, replace(request, discarded=("ab" * 16,)), dry_run=True)
    assert not drill.call_args.args[0].plan.request.accepts(1)


def test_only_the_backups_own_revision_accepts_a_rollback_that_shows_late():
    world = rolled_back(takes_writes=True)
    world.running.clear()
    for pod in world.pods:
        world.disk(pod).is_held = True
    with pytest.raises(RecoveryError, match="serving, but is missing writes"):
        recover(world, Request(accept_loss=1))
    recover(world, Request(accept_loss=world.served[0].backup[-1]))
