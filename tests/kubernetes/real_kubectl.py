"""Checks what the simulation of `raftkv kubernetes recover` assumes about kubectl and the API server.

No kubelet runs, so pods stay pending. `tests/etcd/test_kubernetes.py` calls this with its control plane,
because starting another would take longer than the checks.
"""

import json
import os
from unittest.mock import patch

import pytest

from cluster.kubernetes.helper_pods import HelperPods
from cluster.kubernetes.kubectl import Conflict, Denied, Kubectl, OverQuota
from cluster.kubernetes.plan import RecoveryError
from cluster.kubernetes.pod_watcher import PodWatcher
from cluster.kubernetes.record import ProgressRecord
from cluster.kubernetes.workload import Workload
from tests.chart.rendering import NAMESPACE, container, objects, one
from tests.kubernetes import SEARCH_PATH
from tests.kubernetes.machines import run, wait_until


def check_kubectl(admin_config, directory):
    config = json.loads(admin_config.read_text())
    config["users"].append({"name": "operator", "user": config["users"][0]["user"] | {"as": "operator"}})
    context = {"cluster": "it", "user": "operator", "namespace": NAMESPACE}
    config["contexts"].append({"name": "operator", "context": context})
    (file := directory / "kubeconfig").write_text(json.dumps(config))
    with patch.dict(os.environ, PATH=SEARCH_PATH, KUBECONFIG=str(file), HOME=str(directory)):
        admin, operator = Kubectl(None, NAMESPACE), Kubectl("operator", None)
        admin.save(manifest("Namespace", NAMESPACE))
        run(
            "kubectl",
            "-n",
            NAMESPACE,
            "create",
            "rolebinding",
            "edit",
            "--clusterrole=edit",
            "--user=operator",
        )
        wait_until(
            "the role applies", lambda: run("kubectl", "--context=operator", "auth", "can-i", "create", "pod")
        )
        only_the_version_that_was_read_is_replaced(operator)
        only_the_claim_that_was_read_is_deleted(operator)
        a_volume_is_retained_except_in_a_dry_run(admin, operator)
        chart = objects()
        operator.save(one(chart, "ServiceAccount"))
        statefulset = one(chart, "StatefulSet")
        statefulset["spec"]["replicas"] = 0
        workload = Workload(operator.save(statefulset))
        helpers_fit_the_namespaces_limits(admin, PodWatcher(operator, workload, print))
        a_machine_is_judged_by_its_node_if_that_is_readable(admin, operator, workload)


def manifest(kind, name, **fields):
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}


def only_the_version_that_was_read_is_replaced(kubectl):
    new = manifest("ConfigMap", "record", data={"run": "1"})
    first = kubectl.save(new)
    second = kubectl.save(first | {"data": {"run": "2"}})
    for stale in (new, first):
        with pytest.raises(Conflict):
            kubectl.save(stale)
    assert kubectl.get("configmap/record", "configmap/missing") == [second]


def only_the_claim_that_was_read_is_deleted(kubectl):
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}}
    first = kubectl.save(claim := manifest("PersistentVolumeClaim", "data", spec=spec))
    kubectl.delete(first)
    wait_until("the claim is gone", lambda: not kubectl.get("persistentvolumeclaim/data"))
    kubectl.delete(first)
    kubectl.save(claim)
    kubectl.delete(first)
    (second,) = kubectl.get("persistentvolumeclaim/data")
    assert "deletionTimestamp" not in second["metadata"]


def a_volume_is_retained_except_in_a_dry_run(admin, operator):
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "1Gi"},
        "csi": {"driver": "none", "volumeHandle": "none"},
        "persistentVolumeReclaimPolicy": "Delete",
    }
    admin.save(manifest("PersistentVolume", "disk", spec=spec))
    with pytest.raises(Denied):
        operator.retain("disk", dry_run=True)
    for dry_run, policy in ((True, "Delete"), (False, "Retain")):
        admin.retain("disk", dry_run=dry_run)
        assert admin.get("persistentvolume/disk")[0]["spec"]["persistentVolumeReclaimPolicy"] == policy
    admin.retain("missing")  # A volume that is gone does not block a recovery.


def helpers_fit_the_namespaces_limits(admin, watcher):
    kubectl, workload = watcher.kubectl, watcher.workload
    admin.save(
        manifest("LimitRange", "least", spec={"limits": [{"type": "Container", "min": {"memory": "100Mi"}}]})
    )
    admin.save(manifest("ResourceQuota", "one-pod", spec={"hard": {"limits.memory": "1Gi"}}))
    wait_until("the quota applies", lambda: admin.get("resourcequota/one-pod")[0]["status"])
    helpers = HelperPods(watcher, ProgressRecord(kubectl, workload))
    for member in ("kv-raftkv-0", "kv-raftkv-1"):
        assert helpers.mount(member, "disk", timeout_s=0, is_needed=False), "its claim does not exist"
        ((name, pod),) = (pods := watcher.pods()).items()
        assert helpers.mounting(member, pods) == [pod]
        assert container(pod)["resources"]["requests"]["memory"] == "128Mi"
    with pytest.raises(OverQuota, match=r"requested: limits\.memory=1Gi"):
        kubectl.save(workload.helper_manifests("", "")[-1])
    with pytest.raises(RecoveryError, match="does not have a host"):
        kubectl.run_agent(name, "", 120)
    helpers.close()
    watcher.wait_until_gone([pod])

    assert not watcher.eviction_of(pod)
    subject = {"kind": "Pod", "name": name, "namespace": NAMESPACE}
    admin.save(manifest("Event", "preempted", involvedObject=subject, reason="Preempted", message="by a pod"))
    assert watcher.eviction_of(pod) == "Preempted: by a pod"


def a_machine_is_judged_by_its_node_if_that_is_readable(admin, operator, workload):
    silent = {"type": "Ready", "status": "Unknown", "message": "Kubelet stopped posting node status."}
    admin.save(manifest("Node", "silent", status={"conditions": [silent]}))
    pod = manifest("Pod", "member", spec={"nodeName": "silent"}, status={})
    assert PodWatcher(admin, workload, print).machine_problem(pod) == silent["message"]
    assert not PodWatcher(operator, workload, print).machine_problem(pod)
    run("kubectl", "delete", "node", "silent")
