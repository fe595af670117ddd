"""The chart's examples, each rendered by its intended tool: Helm, Argo CD or Flux."""

from __future__ import annotations

import copy
import json
from collections.abc import Iterator, Mapping
from typing import Any

import kubernetes_validate
import pytest

from tests.chart.example_values import VALUES
from tests.chart.rendering import NAME, Object, container, objects, one, pod_of, render
from tests.chart.schemas import (
    VERSIONS,  # a fixture
    cache_schemas,  # noqa: F401  # a fixture
)

# Built-in API versions. The schemas of the others come with their operators.
BUILT_IN = {"v1", "apps/v1", "batch/v1", "networking.k8s.io/v1", "policy/v1"}


for_all_examples = pytest.mark.parametrize("name", VALUES)


def pods(manifests: list[Object]) -> Iterator[Object]:
    """Yields the spec of every pod that these objects define."""
    for manifest in manifests:
        match manifest["kind"]:
            case "Pod":
                yield manifest["spec"]
            case "StatefulSet" | "Job":
                yield manifest["spec"]["template"]["spec"]
            case "CronJob":
                yield manifest["spec"]["jobTemplate"]["spec"]["template"]["spec"]


def test_every_common_case_has_an_example() -> None:
    assert {"one-zone", "three-zones", "tls", "tokens", "external-secrets", "service-accounts"} <= set(VALUES)
    assert {"dual-stack", "argo-cd", "flux", "istio", "openshift", "restricted"} <= set(VALUES)


@pytest.mark.parametrize("version", VERSIONS[-5:])
def test_examples_match_the_newest_schemas(version: str) -> None:
    seen = set[str]()
    for name, values in VALUES.items():
        for manifest in objects(values):
            text = json.dumps(manifest, sort_keys=True)
            if text not in seen and manifest["apiVersion"] in BUILT_IN:
                kubernetes_validate.validate(manifest, version, strict=True)
            seen.add(text)
        assert one(objects(values), "StatefulSet"), name


@for_all_examples
def test_examples_are_admitted_to_a_restricted_namespace(name: str) -> None:
    """Checks the rules of the Pod Security Standard `restricted`."""
    for spec in pods(objects(VALUES[name])):
        assert spec["securityContext"]["runAsNonRoot"] is True
        assert spec["securityContext"]["seccompProfile"]["type"] == "RuntimeDefault"
        assert not {"hostNetwork", "hostPID", "hostIPC"} & set(spec)
        allowed = {"name", "projected", "emptyDir", "secret", "configMap", "persistentVolumeClaim"}
        assert all(set(volume) <= allowed for volume in spec.get("volumes", ()))
        for entry in (*spec.get("initContainers", ()), *spec["containers"]):
            assert entry["securityContext"]["allowPrivilegeEscalation"] is False
            assert entry["securityContext"]["capabilities"] == {"drop": ["ALL"]}


def test_openshift_assigns_user_and_group_ids() -> None:
    for spec in pods(objects(VALUES["openshift"])):
        assert set(spec["securityContext"]) == {"runAsNonRoot", "fsGroupChangePolicy", "seccompProfile"}


def test_argo_cd_rendering_is_deterministic() -> None:
    first, second = (render(VALUES["argo-cd"]) for _ in range(2))
    assert first == second


def test_argo_cd_presync_hooks_have_their_dependencies() -> None:
    """Argo CD runs Helm's install and upgrade hooks before every sync, including the first.

    None of the chart's objects exist at that point. It skips rollback and test hooks.
    """
    before = [
        manifest
        for manifest in objects(VALUES["argo-cd"])
        if {"pre-install", "pre-upgrade"} & set(hooks_of(manifest).split(","))
    ]
    assert [manifest["kind"] for manifest in before] == ["Job"]
    (spec,) = pods(before)
    assert spec["serviceAccountName"] == "default"
    (job,) = spec["containers"]
    references = [
        variable["valueFrom"]["configMapKeyRef"] for variable in job["env"] if "valueFrom" in variable
    ]
    assert [reference["optional"] for reference in references] == [True]
    assert all(source["secret"]["optional"] for source in spec["volumes"][0]["projected"]["sources"])


def hooks_of(manifest: Object) -> str:
    return str(manifest["metadata"].get("annotations", {}).get("helm.sh/hook", ""))


def test_flux_reconciliation_is_idempotent() -> None:
    installed = objects(VALUES["flux"], existing=[], is_install=True)
    upgraded = objects(VALUES["flux"], existing=copy.deepcopy(installed), is_upgrade=True)
    assert upgraded == installed


def test_a_dual_stack_cluster_listens_on_both_families() -> None:
    manifests = objects(VALUES["dual-stack"])
    for name in (NAME, f"{NAME}-peers"):
        service = one(manifests, "Service", name)["spec"]
        assert (service["ipFamilyPolicy"], service["ipFamilies"]) == ("PreferDualStack", ["IPv6", "IPv4"])
    for values, address in (
        (VALUES["dual-stack"], "[::]:8401"),
        ({"ipFamilyPolicy": "PreferDualStack"}, "[::]:8401"),
        ({}, "0.0.0.0:8401"),
    ):
        environment = {
            variable["name"]: variable.get("value") for variable in container(pod_of(objects(values)))["env"]
        }
        assert environment["RAFTKV_RAFT"] == address


def test_an_image_can_be_pinned() -> None:
    image = container(pod_of(objects(VALUES["restricted"])))["image"]
    assert image.startswith("registry.example/platform/raftkv:")
    assert image.endswith(f"@sha256:{'0123456789abcdef' * 4}")


def test_ingress_and_gateway_support_streaming() -> None:
    for name in (NAME, f"{NAME}-grpc"):
        ingress = one(objects(VALUES["tokens"]), "Ingress", name)
        nginx = {key.partition("/")[2]: value for key, value in ingress["metadata"]["annotations"].items()}
        assert nginx["proxy-buffering"] == "off"
        assert int(nginx["proxy-read-timeout"]) >= 3600
    for rule in one(objects(VALUES["dual-stack"]), "HTTPRoute")["spec"]["rules"]:
        assert set(rule["timeouts"].values()) == {"0s"}, "none"


def api_protocols(values: Mapping[str, Any]) -> list[str | None]:
    services = (manifest for manifest in objects(values) if manifest["kind"] == "Service")
    ports = (port for service in services for port in service["spec"]["ports"])
    return [port.get("appProtocol") for port in ports if port["targetPort"] == "api"]


def test_no_service_tells_a_mesh_that_the_port_of_grpc_has_only_http_1() -> None:
    assert api_protocols({}) == [None, None, "kubernetes.io/h2c"]
    assert api_protocols(VALUES["istio"]) == ["kubernetes.io/h2c"] * 3
