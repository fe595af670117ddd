"""A Kubernetes cluster moves from etcd 3.7 to raftkv and back by snapshot files."""

import asyncio
import json
import subprocess

import pytest
from click.testing import CliRunner

from cluster.cli import cli
from cluster.local import find_base_port
from tests.etcd.peers import real_etcd
from tests.etcd.programs import newest
from tests.kubernetes import program
from tests.kubernetes.control_plane import ControlPlane
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S

pytestmark = [
    pytest.mark.soak,
    pytest.mark.needs("kubernetes", "etcd"),
]

DEFAULT = "/api/v1/namespaces/default"
CONFIG_MAPS = 200
PODS = 10
# The control plane itself replaces or changes these when it restarts.
VOLATILE = {"leases.coordination.k8s.io", "events", "events.events.k8s.io", "componentstatuses"}


async def output(*command):
    result = await asyncio.to_thread(subprocess.run, list(map(str, command)), capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return result.stdout


async def objects(kubernetes):
    """Returns every object of every resource, by UID."""
    kubectl = (
        program("kubectl"),
        f"--kubeconfig={kubernetes.admin}",
        f"--cache-dir={kubernetes.admin.parent}",
    )
    resources = set((await output(*kubectl, "api-resources", "--verbs=list", "-o=name")).split()) - VOLATILE
    listed = json.loads(await output(*kubectl, "get", ",".join(sorted(resources)), "-A", "-o=json"))
    return {item["metadata"]["uid"]: item for item in listed["items"]}


async def create_objects(kubernetes, name):
    """Creates config maps, a secret and a deployment, and waits until the controllers have added its pods."""
    labels = {"app": name}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main", "image": "none"}]}}
    deployment = {"replicas": PODS, "selector": {"matchLabels": labels}, "template": template}
    for path, suffix, body in (
        *((f"{DEFAULT}/configmaps", number, {"data": {"n": str(number)}}) for number in range(CONFIG_MAPS)),
        (f"{DEFAULT}/secrets", 0, {"data": {"binary": "AP8="}}),
        ("/apis/apps/v1/namespaces/default/deployments", 0, {"spec": deployment}),
    ):
        created = await kubernetes.request("POST", path, {"metadata": {"name": f"{name}-{suffix}"}, **body})
        assert created["kind"] != "Status" or created["reason"] == "AlreadyExists", created
    pods = f"{DEFAULT}/pods?labelSelector=app%3D{name}"
    async with asyncio.timeout(HANG_S):
        while len((await kubernetes.request("GET", pods))["items"]) < PODS:  # noqa: ASYNC110  # polling is simpler
            await asyncio.sleep(0.2)


def stable_fields(actual):
    """Returns the objects without what controllers may update at any time."""
    return {
        uid: {**item, "status": None, "metadata": {**item["metadata"], "resourceVersion": None}}
        if "status" in item
        else item
        for uid, item in actual.items()
    }


async def test_kubernetes_has_all_of_its_objects_after_each_move(tmp_path):
    etcd, etcdctl, etcdutl = [
        await asyncio.to_thread(newest, name) for name in ("etcd", "etcdctl", "etcdutl")
    ]
    expected = {}

    async def use(name, ports):
        """Checks the objects on this store, adds some, and saves a snapshot after Kubernetes has stopped."""
        urls = [f"http://127.0.0.1:{port}" for port in ports]
        async with ControlPlane(tmp_path / f"kubernetes-{name}", urls) as kubernetes:
            actual = stable_fields(await objects(kubernetes))
            assert {uid: actual.get(uid) for uid in expected} == expected
            await create_objects(kubernetes, name)
            actual = stable_fields(await objects(kubernetes))
            assert len(actual) > len(expected) + CONFIG_MAPS + PODS
            expected.update(actual)
        print(f"{name}: {len(expected)} objects")
        await output(etcdctl, f"--endpoints={urls[0]}", "snapshot", "save", tmp_path / f"{name}.db")

    for name in ("first", "last"):
        (tmp_path / name).mkdir()
    async with real_etcd(tmp_path / "first", etcd) as port:
        await use("first", [port])

    base = find_base_port()
    restore = [
        "backup",
        "restore",
        f"--from={tmp_path}/first.db",
        f"--data-dir={tmp_path}/raftkv",
        f"--base-port={base}",
    ]
    result = CliRunner().invoke(cli, restore)
    assert result.exit_code == 0, result.output
    with LocalCluster(tmp_path / "raftkv", base_port=base) as cluster:
        cluster.start_all()
        await asyncio.to_thread(cluster.wait_ready)
        await use("raftkv", map(cluster.api_port, cluster.names))

    await output(etcdutl, "snapshot", "restore", tmp_path / "raftkv.db", f"--data-dir={tmp_path}/last/etcd")
    async with real_etcd(tmp_path / "last", etcd) as port:
        await use("last", [port])
