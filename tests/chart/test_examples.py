"""The chart's examples, each rendered by its intended tool: Helm, Argo CD or Flux."""

from __future__ import annotations

import copy
import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from tests.chart.rendering import CHART, NAME, Object, container, objects, one, pod_of, render
from tests.chart.test_chart import VERSIONS, schemas_are_read_once  # noqa: F401  # a fixture

FILES = sorted((CHART / "examples").glob("*.yaml"))
# Built-in API versions. The schemas of the others come with their operators.
BUILT_IN = {"v1", "apps/v1", "batch/v1", "networking.k8s.io/v1", "policy/v1"}


def values_in(path: Path) -> Mapping[str, Any]:
    document: dict[str, Any] = yaml.safe_load(path.read_text())
    match document.get("kind"):
        case "Application":
            document = document["spec"]["source"]["helm"]["valuesObject"]
        case "HelmRelease":
            document = document["spec"]["values"]
    return document


VALUES = {path.stem: values_in(path) for path in FILES}
by_example = pytest.mark.parametrize("name", VALUES)


def pods(among: list[Object]) -> Iterator[Object]:
    """The spec of every pod that these objects are or make."""
    for manifest in among:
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


@by_example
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
    """It runs Helm's hooks for installing and for upgrading before every sync, the first one too. Nothing of
    the chart is there by then. It leaves out those for a rollback and for `helm test`."""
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
    assert "volumes" not in spec


def hooks_of(manifest: Object) -> str:
    return str(manifest["metadata"].get("annotations", {}).get("helm.sh/hook", ""))


def test_flux_reconciliation_is_idempotent() -> None:
    installed = objects(VALUES["flux"], there=[], is_install=True)
    upgraded = objects(VALUES["flux"], there=copy.deepcopy(installed), is_upgrade=True)
    assert upgraded == installed


def test_a_dual_stack_cluster_listens_on_both_families() -> None:
    among = objects(VALUES["dual-stack"])
    for name in (NAME, f"{NAME}-peers"):
        service = one(among, "Service", name)["spec"]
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


def test_streams_pass_an_ingress_and_a_gateway() -> None:
    for name in (NAME, f"{NAME}-grpc"):
        ingress = one(objects(VALUES["tokens"]), "Ingress", name)
        nginx = {key.partition("/")[2]: value for key, value in ingress["metadata"]["annotations"].items()}
        assert nginx["proxy-buffering"] == "off"
        assert int(nginx["proxy-read-timeout"]) >= 3600
    for rule in one(objects(VALUES["dual-stack"]), "HTTPRoute")["spec"]["rules"]:
        assert set(rule["timeouts"].values()) == {"0s"}, "none"
