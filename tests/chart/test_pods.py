"""Runs the chart's pods, jobs and probes as real processes. `pods.py` emulates Kubernetes."""

from __future__ import annotations

import base64
import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.campaigns.network import HUB_ADDRESS
from tests.chart.pods import Namespace
from tests.chart.rendering import NAME
from tests.support.ceph import running_ceph
from tests.support.local_cluster import LocalCluster

pytestmark = pytest.mark.needs("namespaces")

VALUES = {"leaveSeconds": 0, "auth": {"enabled": False}}


@pytest.fixture
def namespace(tmp_path: Path) -> Iterator[Namespace]:
    with Namespace(tmp_path) as namespace:
        yield namespace


def names(count: int) -> set[str]:
    return {f"{NAME}-{ordinal}" for ordinal in range(count)}


def put(namespace: Namespace, ordinal: int, key: str, value: bytes) -> None:
    status, body = namespace.get(f"{namespace.url(ordinal)}/v1/kv/{key}", "PUT", value)
    assert status in (200, 201), body


@pytest.mark.pre_release
def test_install_kill_scale_upgrade_and_reinstall(namespace: Namespace) -> None:
    namespace.install(VALUES)
    namespace.wait_ready()
    namespace.wait(lambda: set(namespace.members()) == names(3))
    put(namespace, 2, "first", b"1")
    namespace.wait(lambda: all(namespace.probe(ordinal, "startup") == 200 for ordinal in range(3)))
    assert [namespace.probe(ordinal, "liveness") for ordinal in range(3)] == [200] * 3
    assert "deleted" in namespace.run_test()

    namespace.kill(0)
    namespace.wait(lambda: namespace.restarts[0] == 1)
    namespace.wait_ready()

    namespace.upgrade({**VALUES, "replicas": 5})
    namespace.wait(
        lambda: set(namespace.members()) == names(5) and "learner" not in namespace.members().values()
    )
    namespace.wait_ready()
    put(namespace, 4, "second", b"2")

    namespace.upgrade(VALUES)
    namespace.wait(lambda: set(namespace.members()) == names(3))
    put(namespace, 0, "third", b"3")

    changed = {**VALUES, "config": {"log_format": "json"}}
    namespace.upgrade(changed)  # triggers a rolling restart
    namespace.wait(lambda: set(namespace.members()) == names(3))

    disk = (namespace.volume(4) / "node" / "identity.json").read_bytes()
    namespace.upgrade({**changed, "replicas": 5})  # reuses the volumes of the removed members
    namespace.wait(
        lambda: set(namespace.members()) == names(5) and "learner" not in namespace.members().values()
    )
    namespace.wait_ready()
    assert (namespace.volume(4) / "node" / "identity.json").read_bytes() == disk
    assert namespace.get(f"{namespace.url(4)}/v1/kv/third") == (200, b"3")

    namespace.uninstall()
    namespace.install({**changed, "replicas": 5})
    namespace.wait_ready()
    for ordinal, (key, value) in enumerate({"first": b"1", "second": b"2", "third": b"3"}.items()):
        assert namespace.get(f"{namespace.url(ordinal)}/v1/kv/{key}") == (200, value)


@pytest.mark.soak
def test_scaling_without_an_upgrade_does_not_change_membership(
    namespace: Namespace,
) -> None:
    namespace.install(VALUES)
    namespace.wait_ready()
    namespace.scale_without_upgrade(4)
    namespace.wait(lambda: namespace.restarts[3] >= 1)
    assert "--name kv-raftkv-3 is not among the members" in namespace.log(3)
    namespace.wait(lambda: set(namespace.members()) == names(3))
    namespace.upgrade({**VALUES, "replicas": 4})
    namespace.wait(lambda: namespace.members().get(f"{NAME}-3") in ("follower", "leader"))

    namespace.scale_without_upgrade(3)
    namespace.wait_ready()
    namespace.wait(lambda: set(namespace.members()) == names(4))  # it is still a member
    put(namespace, 0, "still", b"there")
    namespace.upgrade({**VALUES, "replicas": 4})
    namespace.wait_ready()
    assert namespace.get(f"{namespace.url(3)}/v1/kv/still") == (200, b"there")


def test_member_with_a_lost_volume_is_replaced_automatically(namespace: Namespace) -> None:
    namespace.install(VALUES)
    namespace.wait_ready()
    put(namespace, 0, "kept", b"1")
    namespace.uninstall()
    namespace.delete_volume(1)
    namespace.install(VALUES)
    namespace.wait(lambda: namespace.members().get(f"{NAME}-1") in ("follower", "leader"))
    namespace.wait_ready()
    assert namespace.get(f"{namespace.url(1)}/v1/kv/kept") == (200, b"1")


@pytest.mark.soak
def test_unreachable_cluster_does_not_block_an_upgrade(namespace: Namespace) -> None:
    single = {**VALUES, "replicas": 1}
    namespace.install(single)
    namespace.wait_ready()
    namespace.scale_without_upgrade(0)
    namespace.upgrade({**single, "membership": {"timeoutSeconds": 10}})
    namespace.wait_ready()


@pytest.mark.soak
def test_rollback_removes_no_voters_while_the_remaining_member_is_down(namespace: Namespace) -> None:
    single = {**VALUES, "replicas": 1}
    namespace.install(single)
    namespace.wait_ready()
    namespace.upgrade({**single, "replicas": 3})
    namespace.wait(lambda: sorted(namespace.members().values()) == ["follower", "follower", "leader"])
    namespace.pause(0)
    with pytest.raises(AssertionError, match="Don't stop any node: it may still vote"):
        namespace.rollback({**single, "membership": {"timeoutSeconds": 10}})
    namespace.resume(0)
    namespace.wait_ready()
    namespace.wait(lambda: set(namespace.members()) == names(3))
    namespace.rollback(single)
    namespace.wait(lambda: namespace.members() == {f"{NAME}-0": "leader"})


def test_invalid_setting_changes_no_pod(namespace: Namespace) -> None:
    """The schema validates each setting alone, not their combination."""
    namespace.install({**VALUES, "replicas": 1})
    namespace.wait_ready()
    with pytest.raises(AssertionError, match=r"--election-timeout-ms-max \(1000\) must be greater"):
        namespace.upgrade({**VALUES, "replicas": 1, "config": {"election_timeout_ms_min": 5000}})
    assert namespace.probe(0, "readiness") == 200
    assert "signal_received" not in namespace.log(0)


@pytest.mark.soak
def test_tokens_are_turned_on_by_an_upgrade(namespace: Namespace) -> None:
    namespace.install(VALUES)
    namespace.wait_ready()
    namespace.upgrade({**VALUES, "auth": {"enabled": True}})
    namespace.wait_ready()
    assert "deleted" in namespace.run_test()


@pytest.mark.pre_release
def test_scaling_fails_while_the_cluster_rejects_the_job(namespace: Namespace) -> None:
    single = {**VALUES, "replicas": 1}
    namespace.install(single)
    namespace.wait_ready()
    with pytest.raises(AssertionError, match="Enable tokens or TLS in one upgrade"):
        namespace.upgrade({**VALUES, "replicas": 2, "tls": {"enabled": True}})
    for path, body in (
        ("user/add", {"name": "root", "password": "a password"}),
        ("role/add", {"name": "root"}),
        ("user/grant", {"user": "root", "role": "root"}),
        ("enable", {}),
    ):
        assert (
            namespace.get(f"{namespace.url(0)}/v3/auth/{path}", "POST", json.dumps(body).encode())[0] == 200
        )
    with pytest.raises(AssertionError, match=r"auth\.existingSecret"):
        namespace.upgrade({**VALUES, "replicas": 2})

    root = json.dumps({"name": "root", "password": "a password"}).encode()
    token = json.loads(namespace.get(f"{namespace.url(0)}/v3/auth/authenticate", "POST", root)[1])["token"]
    create = ("raftkv", "token", "create", "helm", "--admin", "", "--yes", "-o", "json")
    token = json.loads(namespace.execute(0, "env", f"RAFTKV_TOKEN={token}", *create))["token"]
    data = {"token": base64.b64encode(token.encode()).decode()}
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "kv-token"}, "data": data}
    with_token = {**single, "extraObjects": [secret], "auth": {"enabled": True, "existingSecret": "kv-token"}}
    namespace.upgrade(with_token)
    namespace.upgrade({**with_token, "replicas": 2})
    namespace.wait_ready()
    assert namespace.listed(1) == names(2)


def test_single_member_scales_to_three_and_back(namespace: Namespace) -> None:
    namespace.install({**VALUES, "replicas": 1})
    namespace.wait_ready()
    put(namespace, 0, "first", b"1")
    namespace.upgrade({**VALUES, "replicas": 3})
    namespace.wait(lambda: sorted(namespace.members().values()) == ["follower", "follower", "leader"])
    namespace.wait_ready()
    namespace.delete_pod(0)  # a leader transfers leadership first
    namespace.wait_ready()
    namespace.upgrade({**VALUES, "replicas": 1})
    namespace.wait(lambda: namespace.members() == {f"{NAME}-0": "leader"})
    assert namespace.get(f"{namespace.url(0)}/v1/kv/first") == (200, b"1")


@pytest.mark.pre_release
def test_tls_and_tokens_work_from_install_through_scaling(namespace: Namespace) -> None:
    values = {
        **VALUES,
        "tls": {"enabled": True, "clientCertificates": True},
        "peerTls": {"enabled": True},
        "auth": {"enabled": True},
    }
    namespace.install(values)
    namespace.wait_ready()
    assert "deleted" in namespace.run_test()
    namespace.upgrade({**values, "replicas": 4})
    namespace.wait_ready()
    assert namespace.listed(3) == names(4)
    for ordinal in range(4):  # three of them forward it over mutual TLS
        assert "revision" in namespace.execute(ordinal, "raftkv", "kv", "put", f"from {ordinal}", "x")
    namespace.delete_pod(3)
    namespace.wait_ready()
    namespace.upgrade(values)
    assert namespace.listed(0) == names(3)
    assert namespace.get(f"{namespace.url(0)}/v1/kv/a")[0] == 0, "plain HTTP must be rejected"
    for ordinal in range(3):
        assert "security_off" not in namespace.log(ordinal)
        assert "can be read by others" not in namespace.log(ordinal)


@pytest.mark.pre_release
def test_empty_volumes_are_restored_from_a_snapshot_only_once(namespace: Namespace, tmp_path: Path) -> None:
    store = f"file://{namespace.shared}/store"
    with LocalCluster(
        tmp_path / "old", nodes=1, base_port=find_base_port(1), extra_args=["--snapshots", store]
    ) as old:
        old.start_all()
        old.wait_ready()
        with SyncClient(old.api_urls()) as client:
            client.put("kept", b"1")
            snapshot = client.create_snapshot()["id"]
            client.put("later", b"2")
    restore = {"enabled": True, "from": store, "snapshot": snapshot, "newClusterId": "ab" * 16}
    unfinished = namespace.volume(1) / "node" / "restore-unfinished"
    unfinished.parent.mkdir(parents=True)
    unfinished.write_text("cut short")  # left by a node that crashed during a restore

    namespace.install({**VALUES, "snapshots": {"url": ""}, "restore": restore})
    namespace.wait_ready()
    assert namespace.get(f"{namespace.url(1)}/v1/kv/kept") == (200, b"1")
    assert namespace.get(f"{namespace.url(2)}/v1/kv/later")[0] == 404
    assert json.loads(namespace.get(f"{namespace.url(2)}/v1/status")[1])["cluster_id"] == "ab" * 16
    put(namespace, 0, "new", b"3")

    namespace.delete_pod(0)
    namespace.wait_ready()
    assert "holds a member's data already" in namespace.log(0)
    assert namespace.get(f"{namespace.url(0)}/v1/kv/new") == (200, b"3")

    namespace.uninstall()
    namespace.delete_volume(2)
    namespace.install({**VALUES, "snapshots": {"url": ""}, "restore": restore})
    namespace.wait(lambda: namespace.restarts[2] >= 1)
    assert "was restored already" in namespace.log(2)
    assert "the volume stays empty" in namespace.log(2)
    assert "the disk of kv-raftkv-2 is empty" in namespace.log(2)
    namespace.wait(lambda: namespace.get(f"{namespace.url(1)}/v1/kv/new") == (200, b"3"))
    namespace.wait_ready()

    namespace.uninstall()
    for ordinal in range(3):
        namespace.delete_volume(ordinal)
    namespace.install({**VALUES, "snapshots": {"url": ""}, "restore": restore})
    for url in (f"{namespace.url(ordinal)}/readyz" for ordinal in range(3)):
        namespace.wait(lambda url=url: b"a cluster that it is added to" in namespace.get(url)[1])
    assert "restore.newClusterId is used up" in namespace.log(0)


@pytest.mark.soak
@pytest.mark.needs("ceph")
def test_pods_follow_the_monitors_that_rook_lists(namespace: Namespace) -> None:
    secret, endpoints = "rook-ceph-client-raftkv", "rook-ceph-mon-endpoints"
    rook = {"existingSecret": secret, "secretKey": "raftkv", "monitorsConfigMap": endpoints}

    def list_monitors() -> None:
        data = {"data": ceph.endpoints, "mapping": '{"node":{}}', "maxMonId": "0"}
        namespace.apply({"kind": "ConfigMap", "metadata": {"name": endpoints}, "data": data})

    def back_up(key: str, size: int) -> None:
        put(namespace, 0, key, os.urandom(size))
        assert "now in rados://raftkv/prod" in namespace.execute(0, "raftkv", "backup", "create")

    with namespace.network.entered(), running_ceph(HUB_ADDRESS) as ceph:
        key = base64.b64encode(ceph.keyring.read_bytes().split()[-1]).decode()
        namespace.apply(
            {"kind": "Secret", "metadata": {"name": secret}, "data": {"raftkv": key, "userKey": key}}
        )
        list_monitors()
        namespace.install(
            {**VALUES, "replicas": 1, "snapshots": {"url": "rados://raftkv/prod", "ceph": rook}}
        )
        namespace.wait_ready()
        back_up("before", 1)

        ceph.replace_monitor()
        list_monitors()

        back_up("after", 1_000_000)
        verified = namespace.execute(0, "raftkv", "backup", "verify", "--from", "rados://raftkv/prod")
        assert ("sound: 2 keys" in verified, namespace.restarts) == (True, {0: 0})
        assert "ceph_conf_outdated" not in namespace.log(0)
        namespace.delete_pod(0)
        namespace.wait_ready()
        back_up("restarted", 1)
