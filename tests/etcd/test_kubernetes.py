"""Kubernetes with raftkv as its only store, whose leader is killed repeatedly."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from cluster.local import find_base_port
from raftkv.client import BadRequest, Client
from tests.campaigns.network import Network
from tests.documentation.walk import START_CLUSTER, Walk
from tests.kubernetes import SEARCH_PATH
from tests.kubernetes.control_plane import ADMIN, ControlPlane
from tests.kubernetes.real_kubectl import check_kubectl
from tests.support.local_cluster import LocalCluster

EXAMPLE = f"""```sh
'{Path(__file__).parents[2]}/docs/examples/kube-apiserver.sh'
```
```output
configmap/greeting created
key …
/registry/configmaps/default/greeting …
hello
```
"""

PODS_MAX = 500
MACHINES = 5
CONCURRENCY = 32
PAGE_MAX = 300
HEARTBEAT_S = 10.0
TIMEOUT_S = 600.0
DEFAULT = "/api/v1/namespaces/default"
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
MERGE = "application/merge-patch+json"
LABELS = {"app": "trial"}

pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("kubernetes"),
]


@pytest.mark.parametrize(
    ("config_maps", "pods"),
    [
        pytest.param(320, 40, marks=pytest.mark.pre_release),
        pytest.param(2000, PODS_MAX, marks=pytest.mark.soak),
    ],
)
async def test_kubernetes_runs_on_raftkv_and_survives_leader_loss(
    config_maps: int, pods: int, tmp_path: Path
) -> None:
    ca = tmp_path / "nodes" / "tls" / "ca.pem"
    with LocalCluster(
        tmp_path / "nodes",
        base_port=find_base_port(),
        tls=True,
        auth=True,
        extra_args=["--tls-client-ca", str(ca)],
    ) as nodes:
        nodes.start_all()
        nodes.wait_ready()
        async with (
            asyncio.timeout(TIMEOUT_S),
            Client(nodes.api_urls(), token=nodes.token, tls=nodes.client_tls) as raftkv,
        ):
            own = [
                (role, prefix) for role in ("read", "write") for prefix in ("/registry/", "compact_rev_key")
            ]
            await raftkv.create_token("kubernetes", own, identity=("certificate", "client"))
        async with (
            asyncio.timeout(TIMEOUT_S),
            ControlPlane(tmp_path / "kubernetes", nodes.api_urls(), nodes.tls_dir) as kubernetes,
            Client(nodes.api_urls(), token=nodes.token, tls=nodes.client_tls) as raftkv,
        ):
            await service_accounts(kubernetes, tmp_path)
            await asyncio.to_thread(check_kubectl, kubernetes.admin, tmp_path)
            await check_config_maps(config_maps, kubernetes, nodes, raftkv)
            await run_deployment(pods, kubernetes, nodes, raftkv)


@pytest.mark.soak
def test_the_documented_kubernetes_setup_survives_leader_loss(tmp_path: Path) -> None:
    """Runs in a network namespace, where the API server's port is free."""
    path = os.pathsep.join([str(Path(sys.executable).parent), SEARCH_PATH])
    with Network([]) as links, links.entered(), Walk(tmp_path, environment={"PATH": path}) as walk:
        assert walk.run_page(START_CLUSTER + EXAMPLE) == 2


async def service_accounts(kubernetes: ControlPlane, directory: Path) -> None:
    """A second raftkv authenticates service accounts, and fetches only keys from the API server."""
    issuer, path = "https://kubernetes.default.svc", f"{DEFAULT}/serviceaccounts/default/token"
    output_path = directory / "shown"
    output_path.write_text(ADMIN)
    arguments = [
        "--issuer",
        f"{issuer}={kubernetes.url}/openid/v1/jwks",
        "--issuer-token-file",
        str(output_path),
    ]
    arguments += ["--issuer-ca", str(directory / "kubernetes" / "ca.pem")]
    tokens = [
        (await kubernetes.request("POST", path, {"spec": {"audiences": audiences}}))["status"]["token"]
        for audiences in (["raftkv"], None)
    ]
    with LocalCluster(
        directory / "guarded", nodes=1, base_port=find_base_port(), auth=True, extra_args=arguments
    ) as guarded:
        guarded.start_all()
        guarded.wait_ready()
        async with Client(guarded.api_urls(), token=guarded.token) as admin:
            identity = (issuer, "system:serviceaccount:default:default")
            await admin.create_token("pod", [("write", "pods/")], identity=identity)
        async with Client(guarded.api_urls(), token=tokens[0]) as pod:
            await pod.put("pods/1", "here")
        async with Client(guarded.api_urls(), token=tokens[1]) as for_the_api_server:
            with pytest.raises(BadRequest, match="Audience"):
                await for_the_api_server.put("pods/1", "here")


async def check_config_maps(
    count: int, kubernetes: ControlPlane, nodes: LocalCluster, raftkv: Client
) -> None:
    """Config maps are written, listed in pages and watched. Each appears once, in the same order."""
    names = {f"settings-{number:04}" for number in range(count)}
    before = (await kubernetes.request("GET", f"{DEFAULT}/configmaps"))["metadata"]["resourceVersion"]
    watch_task = asyncio.create_task(watched_revisions(kubernetes, f"{DEFAULT}/configmaps", before, names))
    waiting = sorted(names, reverse=True)

    async def write() -> None:
        while waiting:
            name = waiting.pop()
            if len(waiting) == count // 2:
                replace_leader(nodes)
            response = await kubernetes.request(
                "POST", f"{DEFAULT}/configmaps", {"metadata": {"name": name}, "data": {"name": name}}
            )
            assert response.get("data") == {"name": name} or response["reason"] == "AlreadyExists", response

    async with asyncio.TaskGroup() as group:
        for _ in range(CONCURRENCY):
            group.create_task(write())
    listed = {}
    async for page in kubernetes.pages(f"{DEFAULT}/configmaps", PAGE_MAX):
        assert len(page) <= PAGE_MAX
        listed |= {item["metadata"]["name"]: item["metadata"]["resourceVersion"] for item in page}
    assert names <= listed.keys()
    revisions = await watch_task
    assert revisions == {name: listed[name] for name in names}
    assert list(revisions.values()) == sorted(revisions.values(), key=int)
    stored = [item.key async for item in raftkv.export("/registry/configmaps/default/settings-")]
    assert len(stored) == count


async def watched_revisions(
    kubernetes: ControlPlane, path: str, revision: str, names: set[str]
) -> dict[str, str]:
    """Returns the revision of each object, in the order in which the watch reported them."""
    revisions: dict[str, str] = {}
    async for event in kubernetes.watch(path, revision):
        name = event["object"]["metadata"]["name"]
        if name in names:
            assert event["type"] == "ADDED"
            assert name not in revisions
            revisions[name] = event["object"]["metadata"]["resourceVersion"]
            if len(revisions) == len(names):
                break
    return revisions


async def run_deployment(count: int, kubernetes: ControlPlane, nodes: LocalCluster, raftkv: Client) -> None:
    """Controllers create pods and the scheduler assigns them, even when raftkv loses its leader."""
    container = {"name": "main", "image": "none"}
    deployment = {
        "metadata": {"name": "trial"},
        "spec": {
            "replicas": count,
            "selector": {"matchLabels": LABELS},
            "template": {"metadata": {"labels": LABELS}, "spec": {"containers": [container]}},
        },
    }
    async with machines(kubernetes):
        response = await kubernetes.request("POST", DEPLOYMENTS, deployment)
        assert response["kind"] == "Deployment", response
        await until_ready(kubernetes, at_least=count // 5)
        replace_leader(nodes)
        await until_ready(kubernetes, at_least=count)
        await kubernetes.request("PATCH", f"{DEPLOYMENTS}/trial", {"spec": {"replicas": 0}}, MERGE)
        replace_leader(nodes)
        while (await kubernetes.request("GET", f"{DEFAULT}/pods?limit=1"))["items"]:  # noqa: ASYNC110  # no event to wait for
            await asyncio.sleep(0.2)
    assert [item.key async for item in raftkv.export("/registry/pods/default/")] == []


async def until_ready(kubernetes: ControlPlane, *, at_least: int) -> None:
    while True:
        status = (await kubernetes.request("GET", f"{DEPLOYMENTS}/trial"))["status"]
        if status.get("readyReplicas", 0) >= at_least:
            return
        await asyncio.sleep(0.2)


def replace_leader(nodes: LocalCluster) -> None:
    """The killed leader rejoins as a follower."""
    leader = nodes.wait_leader()
    nodes.kill(leader)
    nodes.start(leader)


# --- fake kubelets, which only report status -------------------------------------------------------------


@asynccontextmanager
async def machines(kubernetes: ControlPlane) -> AsyncIterator[None]:
    names = [f"machine-{number}" for number in range(MACHINES)]
    for name in names:
        await kubernetes.request("POST", "/api/v1/nodes", {"metadata": {"name": name}})
        size = {"cpu": "64", "memory": "256Gi", "pods": str(PODS_MAX)}
        await heartbeat(kubernetes, name, {"capacity": size, "allocatable": size})
    tasks = [
        asyncio.create_task(run_pods(kubernetes)),
        asyncio.create_task(send_heartbeats(kubernetes, names)),
    ]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            assert isinstance(result, asyncio.CancelledError), result


async def send_heartbeats(kubernetes: ControlPlane, names: list[str]) -> None:
    while True:
        await asyncio.sleep(HEARTBEAT_S)
        for name in names:
            await heartbeat(kubernetes, name, {})


async def heartbeat(kubernetes: ControlPlane, name: str, extra: dict[str, Any]) -> None:
    now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    ready = {"type": "Ready", "status": "True", "reason": "KubeletReady", "lastHeartbeatTime": now}
    done = await kubernetes.request(
        "PATCH", f"/api/v1/nodes/{name}/status", {"status": {**extra, "conditions": [ready]}}, MERGE
    )
    assert done["kind"] == "Node", done


async def run_pods(kubernetes: ControlPlane) -> None:
    """Advances each scheduled pod by one step."""
    done: set[tuple[str, str]] = set()
    response = await kubernetes.request("GET", f"{DEFAULT}/pods")
    assert response["items"] == []
    async with asyncio.TaskGroup() as group:
        semaphore = asyncio.Semaphore(CONCURRENCY)
        async for event in kubernetes.watch(f"{DEFAULT}/pods", response["metadata"]["resourceVersion"]):
            pod = event["object"]
            step = "end" if "deletionTimestamp" in pod["metadata"] else "run"
            key = (step, pod["metadata"]["uid"])
            if event["type"] != "DELETED" and "nodeName" in pod["spec"] and key not in done:
                done.add(key)
                group.create_task(advance(kubernetes, pod["metadata"]["name"], step, semaphore))


async def advance(kubernetes: ControlPlane, name: str, step: str, semaphore: asyncio.Semaphore) -> None:
    async with semaphore:
        if step == "end":
            await kubernetes.request("DELETE", f"{DEFAULT}/pods/{name}?gracePeriodSeconds=0")
        else:
            ready = [{"type": kind, "status": "True"} for kind in ("Ready", "ContainersReady")]
            status = {"phase": "Running", "conditions": ready}
            await kubernetes.request("PATCH", f"{DEFAULT}/pods/{name}/status", {"status": status}, MERGE)
