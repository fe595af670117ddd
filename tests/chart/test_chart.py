"""Lints, renders and packages the chart with Helm's engine over many sets of values, without Kubernetes.

The output must match the schemas of every supported Kubernetes version and have the expected content.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tarfile
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import helm_python
import kubernetes_validate
import pytest
import yaml
from click.testing import CliRunner
from cryptography import x509

from cluster.cli import cli
from raftkv.config.kinds import MEMBERS_MAX
from raftkv.config.setting import Setting
from raftkv.config.settings import SETTING_BY_NAME, SETTINGS
from raftkv.model import Membership, Predecessor
from raftkv.node.peers.identity import adopt
from tests.chart.rendering import CHART, NAME, container, objects, one, pod_of, render, secret_bytes
from tests.chart.schemas import VERSIONS, cache_schemas
from tests.kubernetes import program

__all__ = ["cache_schemas"]

ROOT = CHART.parents[1]
# These kinds belong to optional operators, so Kubernetes has no schema for them.
CUSTOM_RESOURCE_KINDS = {"ServiceMonitor", "PrometheusRule", "HTTPRoute"}

TLS = {"tls": {"enabled": True, "clientCertificates": True}, "peerTls": {"enabled": True}}
TOKENS = {"auth": {"enabled": True}}
AWS = [{"name": "AWS_REGION", "value": "eu-central-1"}]
CEPH = {"snapshots": {"url": "rados://raftkv/prod", "ceph": {"existingSecret": "ceph"}}}
ENCRYPTED = {"snapshots": {**CEPH["snapshots"], "encryption": {"existingSecret": "keys", "volumes": True}}}
RESTORE = {
    **CEPH,
    "restore": {
        "enabled": True,
        "snapshot": "0000000000000637-00000001-r63666-20261123T175822.430Z-2f5d1edc",
        "toRevision": 1_000_000,
        "newClusterId": "0123456789abcdef" * 2,
    },
}
MONITORING = {
    "monitoring": {
        "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
        "prometheusRule": {"enabled": True},
        "dashboards": {"enabled": True},
    }
}
EVERY_OPTION = {
    "nameOverride": "store",
    "imagePullSecrets": [{"name": "registry"}],
    "image": {
        "repository": "registry.example:5000/team/raftkv",
        "tag": "1.2.3",
        "digest": f"sha256:{'0123456789abcdef' * 4}",
        "pullPolicy": "Always",
    },
    "config": {"log_format": "json", "value_bytes_max": 4_000_000, "snapshot_interval_seconds": "60"},
    "ipFamilyPolicy": "RequireDualStack",
    "ipFamilies": ["IPv6", "IPv4"],
    "service": {
        "type": "LoadBalancer",
        "port": 80,
        "nodePort": 30080,
        "annotations": {"example.org/internal": "true"},
        "loadBalancerSourceRanges": ["10.0.0.0/8"],
    },
    "persistence": {
        "storageClass": "fast",
        "whenScaled": "Delete",
        "annotations": {"example.org/backup": "no"},
    },
    "clusterSecret": {"existingSecret": "cluster", "key": "password"},
    "auth": {"enabled": False},
    "tls": {"enabled": False},
    "networkPolicy": {
        "clients": [{"namespaceSelector": {"matchLabels": {"team": "a"}}}],
        "monitoring": [{"namespaceSelector": {"matchLabels": {"name": "monitoring"}}}],
        "egress": [{"to": [{"ipBlock": {"cidr": "10.0.0.7/32"}}]}],
    },
    "serviceAccount": {"name": "store", "annotations": {"example.org/role": "none"}},
    "antiAffinity": "hard",
    "zoneSpread": "hard",
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"key": "dedicated", "operator": "Exists", "effect": "NoSchedule"}],
    "priorityClassName": "high",
    "podLabels": {"team": "a"},
    "podAnnotations": {"example.org/a": "b"},
    "commonLabels": {"team": "a", "cost-center": "42"},
    "commonAnnotations": {"example.org/owner": "platform"},
    "podSpec": {"runtimeClassName": "gvisor", "dnsConfig": {"options": [{"name": "ndots", "value": "2"}]}},
    "minReadySeconds": 10,
    "extraContainers": [{"name": "shipper", "image": "shipper:1"}],
    "extraInitContainers": [{"name": "wait", "image": "wait:1"}],
    "extraObjects": [
        {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": "{{ .Release.Name }}-more"},
            "data": {"a": "b"},
        }
    ],
    "ingress": {
        "enabled": True,
        "className": "nginx",
        "hosts": ["kv.example.org"],
        "tlsSecret": "kv-certificate",
    },
    "gateway": {"enabled": True, "parentRefs": [{"name": "public"}], "hostnames": ["kv.example.org"]},
    "extraEnv": [{"name": "TZ", "value": "UTC"}],
    "extraVolumes": [{"name": "shared", "persistentVolumeClaim": {"claimName": "shared"}}],
    "extraVolumeMounts": [{"name": "shared", "mountPath": "/shared"}],
}
OFF = {
    "podDisruptionBudget": {"enabled": False},
    "networkPolicy": {"enabled": False},
    "serviceAccount": {"create": False},
    "membership": {"enabled": False},
    "antiAffinity": "off",
    "zoneSpread": "off",
}
MATRIX: dict[str, Mapping[str, Any]] = {
    "defaults": {},
    **{f"{replicas} replicas": {"replicas": replicas} for replicas in range(1, MEMBERS_MAX + 1)},
    "tls": TLS,
    "tls from secrets": {
        "tls": {"enabled": True, "existingSecret": "mine"},
        "peerTls": {"enabled": True, "existingSecret": "theirs"},
    },
    "tokens": TOKENS,
    "tokens from a secret": {"auth": {"enabled": True, "existingSecret": "mine", "key": "admin"}},
    "ceph": CEPH,
    "drill": {**CEPH, "drill": {"enabled": True}},
    "encrypted backups": {**ENCRYPTED, "drill": {"enabled": True}},
    "s3": {"snapshots": {"url": "s3://raftkv/prod"}, "drill": {"enabled": True}, "extraEnv": AWS},
    "restore": RESTORE,
    "monitoring": MONITORING,
    "every option": EVERY_OPTION,
    "all off": OFF,
    "all": {**EVERY_OPTION, **TLS, **TOKENS, **RESTORE, **MONITORING, "replicas": 5},
}
for_all_values = pytest.mark.parametrize("values", [*MATRIX.values()], ids=[*MATRIX])


# --- Linting and schema validation ---------------------------------------------------------------------


@for_all_values
def test_helm_lint_passes(values: Mapping[str, Any]) -> None:
    report = helm_python.lint(CHART, dict(values), strict=True)
    assert (report["messages"], report["errors"]) == ([], [])


@pytest.mark.parametrize("version", VERSIONS)
def test_manifests_match_the_kubernetes_schemas(version: str) -> None:
    seen = set[str]()
    for values in MATRIX.values():
        for manifest in objects(values):
            text = json.dumps(manifest, sort_keys=True)
            if text not in seen and manifest["kind"] not in CUSTOM_RESOURCE_KINDS:
                kubernetes_validate.validate(manifest, version, strict=True)
            seen.add(text)
    assert len(seen) > 50


def test_schema_validation_rejects_a_misspelled_field() -> None:
    statefulset = one(objects(), "StatefulSet")
    statefulset["spec"]["podManagmentPolicy"] = "Parallel"
    with pytest.raises(kubernetes_validate.ValidationError, match="podManagmentPolicy"):
        kubernetes_validate.validate(statefulset, VERSIONS[-1], strict=True)


def test_tested_kubernetes_versions_match_the_chart() -> None:
    oldest = yaml.safe_load((CHART / "Chart.yaml").read_text())["kubeVersion"]
    assert oldest == f">={VERSIONS[0]}.0-0"
    assert {"1.25", "1.30", "1.37"} <= set(VERSIONS)


def test_packaged_chart_is_self_contained(tmp_path: Path) -> None:
    archive = helm_python.package(CHART, destination=tmp_path)
    with tarfile.open(archive) as tar:
        names = {name.removeprefix("raftkv/") for name in tar.getnames()}
    assert {"files/alerts.yml", "files/dashboard.json", "values.schema.json", "README.md"} <= names
    with helm_python.Chart.load(archive) as chart:
        for values in MATRIX.values():
            manifests = chart.render(dict(values), name="kv", namespace="prod")
            assert set(manifests) == set(render(values))


def test_chart_version_matches_the_release() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert chart["appVersion"] == project["version"]
    assert container(pod_of(objects()))["image"] == f"raftkv:{project['version']}"
    (image,) = yaml.safe_load(chart["annotations"]["artifacthub.io/images"])
    assert image["image"] == f"raftkv:{project['version']}"


# --- Invalid values ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"replicas": 0}, "'/replicas': minimum: got 0, want 1"),
        ({"replicas": 10}, "'/replicas': maximum: got 10, want 9"),
        ({"replicas": "three"}, "'/replicas': got string, want integer"),
        ({"replicas": 2.5}, "'/replicas': got number, want integer"),
        ({"replica": 5}, "additional properties 'replica' not allowed"),
        ({"service": {"type": "ExternalName"}}, "'/service/type': value must be one of 'ClusterIP'"),
        ({"service": {"port": 70000}}, "'/service/port': maximum: got 70,000, want 65,535"),
        ({"service": {"port": 2379}}, "service.port and service.grpcPort are both 2379"),
        ({"service": {"nodePort": 30000}}, "service.nodePort is 30000, and service.type is ClusterIP"),
        ({"persistence": {"size": "ten"}}, "'/persistence/size': 'ten' does not match"),
        ({"persistence": {"whenScaled": "delete"}}, "value must be one of 'Retain', 'Delete'"),
        ({"image": {"tag": "a b"}}, "'/image/tag': 'a b' does not match"),
        ({"antiAffinity": "preferred"}, "value must be one of 'soft', 'hard', 'off'"),
        ({"config": {"data_dir": "/elsewhere"}}, "additional properties 'data_dir' not allowed"),
        ({"config": {"log_formt": "json"}}, "additional properties 'log_formt' not allowed"),
        ({"config": {"log_format": "jsn"}}, "'/config/log_format': value must be one of 'text', 'json'"),
        ({"config": {"value_bytes_max": "9 XB"}}, "'/config/value_bytes_max': '9 XB' does not match"),
        ({"config": {"value_bytes_max": 1 << 40}}, "'/config/value_bytes_max': maximum"),
        ({"config": {"archive_interval": "often"}}, "'/config/archive_interval': 'often' does not match"),
        ({"tls": {"enabled": "yes"}}, "'/tls/enabled': got string, want null or boolean"),
        ({"tls": {"existingSecret": "Not A Name"}}, "'/tls/existingSecret'"),
        (
            {"snapshots": {"url": "s3://key:secret@bucket"}},
            "'/snapshots/url': 's3://key:secret@bucket' does not",
        ),
        ({"snapshots": {"url": "rados://raftkv/prod"}}, "name a Secret with ceph.conf and keyring"),
        ({"restore": {"newClusterId": "12"}}, "'/restore/newClusterId': '12' does not match"),
        ({"restore": {"enabled": True}}, "restore.newClusterId is empty"),
        ({"restore": {**RESTORE["restore"], "newClusterId": ""}}, "give 32 hex digits"),
        ({"restore": RESTORE["restore"]}, "give the store to restore from"),
        ({"leaveSeconds": -1}, "'/leaveSeconds': minimum"),
        ({"monitoring": {"prometheusRule": {"enable": True}}}, "additional properties 'enable' not allowed"),
        ({"podLabels": {"a": 1}}, "'/podLabels/a': got number, want string"),
    ],
    ids=str,
)
def test_invalid_value_is_rejected_with_a_reason(values: Mapping[str, Any], message: str) -> None:
    with pytest.raises(helm_python.HelmError) as refused:
        render(values)
    assert message in str(refused.value)


# --- Rendered objects ----------------------------------------------------------------------------------


@pytest.mark.parametrize(("replicas", "max_unavailable"), [*enumerate([0, 0, 1, 1, 2, 2, 3, 3, 4], start=1)])
def test_disruption_budget_preserves_quorum(replicas: int, max_unavailable: int) -> None:
    manifests = objects({"replicas": replicas})
    assert one(manifests, "PodDisruptionBudget")["spec"]["maxUnavailable"] == max_unavailable
    assert replicas - max_unavailable > replicas / 2, "a majority must remain"
    assert replicas - max_unavailable - 1 <= replicas / 2, "the budget must not require more than a majority"


@for_all_values
def test_selectors_match_only_member_pods(values: Mapping[str, Any]) -> None:
    manifests = objects(values)
    labels = pod_of(manifests)["metadata"]["labels"]
    others = [
        one(manifests, "Pod")["metadata"]["labels"],
        *(
            manifest["spec"]["template"]["metadata"]["labels"]
            for manifest in manifests
            if manifest["kind"] == "Job"
        ),
    ]
    selectors = [manifest["spec"]["selector"] for manifest in manifests if manifest["kind"] == "Service"]
    for kind in ("PodDisruptionBudget", "StatefulSet"):
        selectors += [
            manifest["spec"]["selector"]["matchLabels"] for manifest in manifests if manifest["kind"] == kind
        ]
    selectors += [
        manifest["spec"]["podSelector"]["matchLabels"]
        for manifest in manifests
        if manifest["kind"] == "NetworkPolicy"
    ]
    assert len(selectors) >= 3
    for selector in selectors:
        assert selector.items() <= labels.items()
        assert all(not selector.items() <= other.items() for other in others)


@for_all_values
def test_every_port_declares_its_protocol(values: Mapping[str, Any]) -> None:
    def ports(value: Any) -> list[Mapping[str, Any]]:
        match value:
            case {"ports": list(own), **rest}:
                return [*own, *ports(rest)]
            case dict():
                return [port for child in value.values() for port in ports(child)]
            case list():
                return [port for child in value for port in ports(child)]
        return []

    declared = [port for manifest in objects(values) for port in ports(manifest)]
    assert len(declared) >= 7
    assert [port for port in declared if "protocol" not in port] == []


@for_all_values
def test_containers_run_with_least_privilege(values: Mapping[str, Any]) -> None:
    manifests = objects(values)
    templates = [pod_of(manifests)["spec"], one(manifests, "Pod")["spec"]]
    templates += [manifest["spec"]["template"]["spec"] for manifest in manifests if manifest["kind"] == "Job"]
    for spec in templates:
        assert spec["automountServiceAccountToken"] is False
        assert spec["enableServiceLinks"] is False
        security = spec["securityContext"]
        assert (security["runAsNonRoot"], security["runAsUser"], security["fsGroup"]) == (True, 10001, 10001)
        assert security["seccompProfile"] == {"type": "RuntimeDefault"}
        chart_containers = [
            entry
            for entry in (*spec.get("initContainers", ()), *spec["containers"])
            if "raftkv" in entry["image"]
        ]
        assert chart_containers
        for entry in chart_containers:
            assert entry["securityContext"] == {
                "allowPrivilegeEscalation": False,
                "readOnlyRootFilesystem": True,
                "capabilities": {"drop": ["ALL"]},
            }
            names = [variable["name"] for variable in entry.get("env", ())]
            assert len(names) == len(set(names)), "server-side apply rejects duplicate names"
            assert {"requests", "limits"} <= set(entry["resources"])
            assert "cpu" not in entry["resources"]["limits"], "a throttled node loses leadership"
    accounts = [manifest for manifest in manifests if manifest["kind"] == "ServiceAccount"]
    assert all(account["automountServiceAccountToken"] is False for account in accounts)


def test_members_resolve_each_other_before_they_are_ready() -> None:
    manifests = objects()
    headless = one(manifests, "Service", f"{NAME}-peers")["spec"]
    assert (headless["clusterIP"], headless["publishNotReadyAddresses"]) == ("None", True)
    statefulset = one(manifests, "StatefulSet")["spec"]
    assert statefulset["serviceName"] == f"{NAME}-peers"
    assert statefulset["podManagementPolicy"] == "Parallel"
    assert "publishNotReadyAddresses" not in one(manifests, "Service", NAME)["spec"]


def settings_of(values: Mapping[str, Any]) -> dict[str, str]:
    """Returns the flags of `raftkv serve`, keyed by setting name."""
    command, *flags = container(pod_of(objects(values)))["args"]
    assert command == "serve"
    pairs = [flag.removeprefix("--").partition("=") for flag in flags]
    return {name.replace("-", "_"): value for name, _, value in pairs}


def environment_of(values: Mapping[str, Any]) -> dict[str, Any]:
    return {variable["name"]: variable for variable in container(pod_of(objects(values)))["env"]}


def members_of(values: Mapping[str, Any]) -> list[str]:
    source = environment_of(values)["RAFTKV_MEMBER"]["valueFrom"]["configMapKeyRef"]
    text: str = one(objects(values), "ConfigMap", source["name"])["data"][source["key"]]
    return text.split()


@for_all_values
def test_node_accepts_every_rendered_setting(values: Mapping[str, Any]) -> None:
    SETTING_BY_NAME["member"].parse(members_of(values))
    for name, value in settings_of(values).items():
        setting = SETTING_BY_NAME[name]
        if setting.switch:
            assert value == ""
        else:
            setting.parse([value] if setting.repeated else value)
    for name, variable in environment_of(values).items():
        setting = SETTING_BY_NAME.get(name.removeprefix("RAFTKV_").lower())
        if setting is not None and "value" in variable:
            setting.parse(variable["value"])


def test_settings_are_passed_through_verbatim() -> None:
    config = {
        "value_bytes_max": 4_000_000,
        "log_format": "json",
        "archive_interval": 0.5,
        "audit_file": 'a "b"',
    }
    settings = settings_of({"config": config})
    assert {name: settings[name] for name in config} == {name: str(value) for name, value in config.items()}


@pytest.mark.parametrize("setting", SETTINGS, ids=lambda setting: setting.name)
def test_schema_covers_every_setting_not_managed_by_the_chart(setting: Setting) -> None:
    everything = {**TLS, **TOKENS, **ENCRYPTED, "resources": {"limits": None}}
    environment = {f"RAFTKV_{setting.name.upper()}"} & set(environment_of(everything))
    never_set = ("join", "extra_api", "peer_tls_client_cert", "peer_tls_client_key")
    if environment or setting.name in settings_of(everything) or setting.name in never_set:
        with pytest.raises(
            helm_python.HelmError, match=f"additional properties '{setting.name}' not allowed"
        ):
            render({"config": {setting.name: setting.example}})
    else:
        example = True if setting.switch else [setting.example] if setting.repeated else setting.example
        store = {"url": "rados://raftkv/backups", "ceph": {"existingSecret": "ceph"}}
        needs_store = setting.name in ("values_in_store", "mirror", "auto_restore")
        render({"config": {setting.name: example}, **({"snapshots": store} if needs_store else {})})
        if setting.default is not None:
            default = setting.default
            if isinstance(default, tuple) and not setting.repeated:  # parsed from text
                default = setting.kind.format(default)
            render({"config": {setting.name: default}})


def test_a_bare_key_and_monitors_stand_in_for_the_files_of_ceph() -> None:
    ceph = {"existingSecret": "rook", "secretKey": "raftkv", "monitors": ["10.0.0.1:6789", "10.0.0.2:6789"]}
    rendered = render({"snapshots": {"url": "rados://raftkv/prod", "ceph": ceph}})
    text = str(rendered)
    assert "mon_host = 10.0.0.1:6789,10.0.0.2:6789" in text
    assert (text.count("ceph/keyring"), text.count("ceph/ceph.conf")) == (2, 2)  # a variable and a file each


def test_list_setting_repeats_its_flag() -> None:
    values = {"config": {"allow_host": ["a.example", "b.example"]}}
    flags = container(pod_of(objects(values)))["args"]
    assert {"--allow-host=a.example", "--allow-host=b.example"} <= set(flags)


def test_boolean_setting_is_a_bare_flag_or_omitted() -> None:
    def flags(*, on: bool) -> list[str]:
        arguments: list[str] = container(pod_of(objects({"config": {"audit_required": on}})))["args"]
        return [flag for flag in arguments if "audit" in flag]

    assert flags(on=True) == ["--audit-required"]
    assert flags(on=False) == []


@pytest.mark.parametrize(
    ("limit", "config", "expected"),
    [
        ("1Gi", {}, str((1 << 30) * 9 // 10)),
        ("1.5G", {}, "1350000000"),
        (1 << 30, {}, str((1 << 30) * 9 // 10)),
        ("1Gi", {"memory_bytes_max": "700MiB"}, "700MiB"),
        ("256Mi", {}, None),  # below a node's minimum
        (None, {}, None),
    ],
)
def test_node_memory_fits_the_container_limit(
    limit: str | int | None, config: Mapping[str, Any], expected: str | None
) -> None:
    values = {"resources": {"limits": {"memory": limit}}, "config": config}
    assert settings_of(values).get("memory_bytes_max") == expected


@pytest.mark.parametrize(
    "values",
    [
        {**CEPH, "config": {"drill_interval": "24h"}},
        {**TOKENS, "config": {"audit": "writes", "audit_file": "/a/log", "audit_key_file": "/a/key"}},
        yaml.safe_load((CHART / "examples" / "service-accounts.yaml").read_text()),
    ],
    ids=["drill", "audit", "service accounts"],
)
def test_dependent_settings_do_not_block_an_upgrade(values: Mapping[str, Any]) -> None:
    """The job validates them beforehand, without the nodes' volumes."""
    check = container(one(objects(values), "Job")["spec"]["template"], "settings")
    environment = {variable["name"]: variable["value"] for variable in check["env"]}
    result = CliRunner(env=environment).invoke(cli, check["args"])
    assert (result.exit_code, result.output) == (0, "the settings are valid\n")


def test_scaling_restarts_no_pod_but_changing_settings_does() -> None:
    """Settings live only in the pod template, so a recreated pod gets those of its own revision."""
    three, five = objects({"replicas": 3}), objects({"replicas": 5})
    assert pod_of(three) == pod_of(five)
    assert len(members_of({"replicas": 5})) == 5
    changed = objects({"config": {"log_format": "json"}})
    assert pod_of(changed) != pod_of(three)
    for before, after in zip(three, changed, strict=True):
        # The job checks the settings before any pod gets them.
        assert before["kind"] in ("StatefulSet", "Secret", "Job") or before == after


def test_member_is_named_after_its_pod() -> None:
    manifests = objects({"replicas": 2})
    members = members_of({"replicas": 2})
    assert members[1] == (
        f"{NAME}-1={NAME}-1.{NAME}-peers.prod.svc:8401,http://{NAME}-1.{NAME}-peers.prod.svc:8400"
    )
    assert (
        environment_of({"replicas": 2})["RAFTKV_NAME"]["valueFrom"]["fieldRef"]["fieldPath"]
        == "metadata.name"
    )
    assert one(manifests, "StatefulSet")["metadata"]["name"] == NAME


@pytest.mark.parametrize("release", ["kv", "raftkv", "my-raftkv-store", "x" * 53])
def test_names_leave_room_for_kubernetes_suffixes(release: str) -> None:
    for manifest in objects(MONITORING, name=release):
        name = manifest["metadata"]["name"]
        assert re.fullmatch(r"[a-z0-9]([a-z0-9-]*[a-z0-9])?", name)
        assert len(name) <= {"StatefulSet": 52, "Secret": 253}.get(manifest["kind"], 63)


def test_names_that_look_like_other_yaml_types_stay_strings() -> None:
    """Without quotes, the namespace `no` is false, and the release 42 a number."""
    names = {"clusterSecret": {"existingSecret": "123", "key": "on"}, "priorityClassName": "1e3"}
    for manifest in objects({**MATRIX["all"], **names}, name="42", namespace="no"):
        assert manifest["metadata"].get("namespace", "no") == "no"
        if manifest["kind"] not in CUSTOM_RESOURCE_KINDS:
            kubernetes_validate.validate(manifest, VERSIONS[-1], strict=True)


def test_generated_secrets_outlive_the_release() -> None:
    secrets = [manifest for manifest in objects({**TLS, **TOKENS}) if manifest["kind"] == "Secret"]
    assert len(secrets) == 4
    for secret in secrets:
        assert secret["metadata"]["annotations"]["helm.sh/resource-policy"] == "keep"
        assert secret["immutable"] is True, "Argo CD cannot look them up and would replace them"
    cluster = one(secrets, "Secret", NAME)
    assert len(secret_bytes(cluster, "secret")) == 48
    regenerated = one(objects(), "Secret", NAME)
    assert secret_bytes(regenerated, "secret") != secret_bytes(cluster, "secret"), "the secret must be random"


def test_existing_secrets_survive_upgrade_and_reinstall() -> None:
    values = {**TLS, **TOKENS}
    first = objects(values, existing=[])
    for options in ({"is_upgrade": True}, {"is_install": True}):
        rerendered = [
            manifest
            for manifest in objects(values, existing=first, **options)
            if manifest["kind"] == "Secret"
        ]
        assert len(rerendered) == 6  # each certificate's CA has one too
        assert rerendered == [manifest for manifest in first if manifest["kind"] == "Secret"]
    other_namespace = one(objects(values, existing=first, namespace="other"), "Secret", NAME)
    assert other_namespace["metadata"]["namespace"] == "other"


@pytest.mark.parametrize(("port", "name"), [("tls", f"{NAME}-tls"), ("peerTls", f"{NAME}-peer-tls")])
def test_a_renewal_keeps_the_ca_and_the_pods_and_can_be_rolled_back(port: str, name: str) -> None:
    plain, renewing = {port: {"enabled": True}}, {port: {"enabled": True, "renewal": "2036-01-31"}}
    first = objects(plain, existing=[])
    second = objects(renewing, existing=first, is_upgrade=True)
    without_secret = [manifest for manifest in first if manifest["metadata"]["name"] != name]
    old = one(first, "Secret", name)
    for manifests in (second, objects(plain, existing=without_secret, is_upgrade=True)):
        new = one(manifests, "Secret", name)
        assert new["data"]["tls.crt"] != old["data"]["tls.crt"]
        assert new["data"]["ca.crt"] == old["data"]["ca.crt"]
        authority = x509.load_pem_x509_certificate(secret_bytes(old, "ca.crt"))
        x509.load_pem_x509_certificate(secret_bytes(new, "tls.crt")).verify_directly_issued_by(authority)
        assert "immutable" not in {**old, **new}
        assert pod_of(manifests) == pod_of(first)
    for values in (renewing, plain):
        later = objects(values, existing=second, is_upgrade=True)
        assert one(later, "Secret", name) == one(second, "Secret", name)


def test_an_earlier_charts_immutable_certificate_stays_and_its_renewal_is_explained() -> None:
    earlier = objects(TLS)
    name = f"{NAME}-tls"
    assert one(objects(TLS, existing=earlier, is_upgrade=True), "Secret", name) == one(
        earlier, "Secret", name
    )
    with pytest.raises(helm_python.HelmError, match=r"is immutable.*UPGRADING\.md"):
        render({**TLS, "tls": {**TLS["tls"], "renewal": 1}}, existing=earlier, is_upgrade=True)


def test_an_install_without_an_image_says_how_to_get_one() -> None:
    def warns(**image: str) -> bool:
        notes = render({"image": image}, is_install=True)["raftkv/templates/NOTES.txt"]
        return "--set image.repository=REGISTRY/raftkv" in notes

    assert warns()
    assert not warns(repository="registry.example/raftkv")
    assert not warns(pullPolicy="Never")


def test_the_chart_looks_up_only_what_the_administrator_of_a_namespace_may_read() -> None:
    """Helm fails the whole install if a lookup is forbidden."""
    templates = "".join(path.read_text() for path in CHART.rglob("templates/**/*.*"))
    kinds = re.findall(r'include "raftkv.existing" .*?"kind" (\S+)', templates)
    assert len(kinds) == templates.count('include "raftkv.existing"') > 0
    assert {kind.strip('"') for kind in kinds} <= {
        "ConfigMap",
        "Job",
        "PersistentVolumeClaim",
        "Secret",
        "StatefulSet",
    }


def test_a_released_chart_names_the_published_image(tmp_path: Path) -> None:
    command = [
        sys.executable,
        ROOT / "scripts/generate/chart.py",
        "--package",
        tmp_path,
        "registry.example/a/raftkv",
    ]
    subprocess.run(command, check=True)
    (archive,) = tmp_path.glob("raftkv-*.tgz")
    with helm_python.Chart.load(archive) as chart:
        text = chart.render({}, name="kv", namespace="prod")["raftkv/templates/statefulset.yaml"]
    assert 'image: "registry.example/a/raftkv:' in text


def test_certificates_cover_the_service_names() -> None:
    manifests = objects(TLS)
    for name, wanted in (
        (f"{NAME}-tls", {f"{NAME}.prod.svc", f"*.{NAME}-peers.prod.svc", "localhost"}),
        (f"{NAME}-peer-tls", {f"{NAME}-{ordinal}.raftkv" for ordinal in range(MEMBERS_MAX)}),
    ):
        secret = one(manifests, "Secret", name)
        certificate = x509.load_pem_x509_certificate(secret_bytes(secret, "tls.crt"))
        authority = x509.load_pem_x509_certificate(secret_bytes(secret, "ca.crt"))
        certificate.verify_directly_issued_by(authority)
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        assert wanted <= set(names.get_values_for_type(x509.DNSName))


def test_job_renders_independently_of_cluster_state() -> None:
    """`helm rollback` runs the job that an earlier revision rendered, and Argo CD has no `lookup`."""
    three = objects({"replicas": 3})
    for replicas in (1, 3, 5):
        jobs = [
            one(objects({"replicas": replicas}, existing=existing, is_upgrade=bool(existing)), "Job")
            for existing in (None, [], three)
        ]
        assert jobs[0] == jobs[1] == jobs[2]
        arguments = jobs[0]["spec"]["template"]["spec"]["containers"][0]["args"]
        assert sum(argument.startswith("--member=") for argument in arguments) == replicas


def test_job_does_not_depend_on_chart_resources() -> None:
    """Argo CD runs it before the first sync."""
    manifests = objects({**TLS, **TOKENS, **CEPH})
    spec = one(manifests, "Job")["spec"]["template"]["spec"]
    assert spec["serviceAccountName"] == "default", "it exists in every namespace"
    sources = [source for volume in spec["volumes"] for source in volume["projected"]["sources"]]
    references = [source["secret"] for source in sources]
    (container,) = spec["containers"]
    references += [
        variable["valueFrom"]["configMapKeyRef"] for variable in container["env"] if "valueFrom" in variable
    ]
    assert len(references) == 3
    assert all(reference["optional"] for reference in references)
    assert one(objects(OFF), "StatefulSet")["spec"]["template"]["spec"]["serviceAccountName"] == "default"


def test_no_sidecar_outlives_a_job() -> None:
    manifests = objects()
    for metadata in (
        one(manifests, "Job")["spec"]["template"]["metadata"],
        one(manifests, "Pod")["metadata"],
    ):
        assert metadata["labels"]["sidecar.istio.io/inject"] == "false"
        assert metadata["annotations"]["linkerd.io/inject"] == "disabled"


def test_a_restore_can_choose_one_of_several_clusters_in_the_store() -> None:
    values = {**CEPH, "restore": {"enabled": True, "newClusterId": "ab" * 16, "cluster": "b19c"}}
    (restore,) = one(objects(values), "StatefulSet")["spec"]["template"]["spec"]["initContainers"]
    assert "--cluster=b19c" in [*restore["command"], *restore.get("args", ())]


@pytest.mark.parametrize("copy", [False, True])
def test_a_restore_can_be_declared_a_copy(copy: bool) -> None:
    values = {**CEPH, "restore": {"enabled": True, "newClusterId": "ab" * 16, "copy": copy}}
    (restore,) = one(objects(values), "StatefulSet")["spec"]["template"]["spec"]["initContainers"]
    assert ("--copy" in restore["command"]) == copy


def test_membership_does_not_change_during_a_restore() -> None:
    existing = objects({**RESTORE, "replicas": 3})
    assert objects({**RESTORE, "replicas": 3}, existing=existing)
    with pytest.raises(helm_python.HelmError, match="replicas go from 3 to 5"):
        render({**RESTORE, "replicas": 5}, existing=existing)


def test_existing_secret_is_used_instead_of_a_generated_one() -> None:
    manifests = objects(
        {
            "clusterSecret": {"existingSecret": "a"},
            "auth": {"enabled": True, "existingSecret": "b"},
            "tls": {"enabled": True, "existingSecret": "c"},
            "peerTls": {"enabled": True, "existingSecret": "d"},
        }
    )
    assert [manifest for manifest in manifests if manifest["kind"] == "Secret"] == []
    (files,) = (volume for volume in pod_of(manifests)["spec"]["volumes"] if volume["name"] == "files")
    used = [source["secret"]["name"] for source in files["projected"]["sources"] if "secret" in source]
    assert used == ["a", "b", "c", "d"]


def test_only_members_can_reach_the_raft_port() -> None:
    manifests = objects({"networkPolicy": EVERY_OPTION["networkPolicy"]})
    rules = {rule["ports"][0]["port"]: rule for rule in one(manifests, "NetworkPolicy")["spec"]["ingress"]}
    assert set(rules) == {"api", "raft", "ops"}
    (members,) = rules["raft"]["from"]
    assert members["podSelector"]["matchLabels"]["app.kubernetes.io/component"] == "node"
    own, *others = rules["api"]["from"]
    job = one(manifests, "Job")["spec"]["template"]["metadata"]["labels"]
    assert own["podSelector"]["matchLabels"].items() <= job.items(), "membership changes need it"
    assert others == EVERY_OPTION["networkPolicy"]["clients"]
    assert rules["ops"]["from"] == EVERY_OPTION["networkPolicy"]["monitoring"]


def test_only_prometheus_can_reach_the_metrics_port() -> None:
    def sources(**values: Any) -> dict[str, Any]:
        policy = one(objects({"networkPolicy": values}), "NetworkPolicy")
        return {rule["ports"][0]["port"]: rule.get("from") for rule in policy["spec"]["ingress"]}

    (prometheus,) = sources()["ops"]
    assert prometheus["podSelector"]["matchLabels"] == {"app.kubernetes.io/name": "prometheus"}
    assert "ops" not in sources(monitoring=[]), "a rule without sources allows all traffic"


def test_member_egress_can_be_restricted() -> None:
    def policy(**values: Any) -> Any:
        return one(objects({"networkPolicy": values}), "NetworkPolicy")["spec"]

    assert policy()["policyTypes"] == ["Ingress"]
    assert "egress" not in policy()
    store = {"to": [{"ipBlock": {"cidr": "10.0.0.7/32"}}], "ports": [{"port": 443, "protocol": "TCP"}]}
    members, names, *others = policy(egress=[store])["egress"]
    assert members["to"] == policy()["ingress"][0]["from"]
    assert {port["port"] for port in names["ports"]} == {53}
    assert others == [store]
    assert policy(egress=[])["policyTypes"] == ["Ingress", "Egress"]


def test_job_mounts_a_private_key_only_for_client_authentication() -> None:
    def keys(**tls: bool) -> set[str]:
        spec = one(objects({"auth": {"enabled": False}, "tls": {"enabled": True, **tls}}), "Job")["spec"][
            "template"
        ]["spec"]
        (source,) = spec["volumes"][0]["projected"]["sources"]
        return {item["key"] for item in source["secret"]["items"]}

    assert keys() == {"ca.crt"}
    assert "tls.key" in keys(clientCertificates=True)


def test_nodes_need_no_admin_token_after_bootstrap() -> None:
    values = {"auth": {"enabled": True, "inPods": False}, "persistence": {"replaceLost": False}}
    manifests = objects(values)
    assert "admin-token" not in json.dumps(pod_of(manifests))
    assert "lifecycle" not in container(pod_of(manifests))
    assert "admin-token" in json.dumps(one(manifests, "Job")), "the job changes the membership"
    with pytest.raises(helm_python.HelmError, match=r"auth\.inPods"):
        objects({"auth": values["auth"]})


def test_volumes_are_retained_and_grace_period_covers_shutdown() -> None:
    spec = one(objects({"leaveSeconds": 7}), "StatefulSet")["spec"]
    assert spec["persistentVolumeClaimRetentionPolicy"] == {"whenScaled": "Retain", "whenDeleted": "Retain"}
    assert settings_of({"leaveSeconds": 7})["drain_seconds"] == "7s"
    assert spec["template"]["spec"]["terminationGracePeriodSeconds"] > 7 + 10


def test_membership_job_runs_only_before_pods_change() -> None:
    job = one(objects(), "Job")
    assert job["metadata"]["annotations"]["helm.sh/hook"] == "pre-upgrade,pre-rollback"


@pytest.mark.needs("helm")
@pytest.mark.parametrize(("flags", "expires"), [((), True), (("--api-versions=batch/v1/Job",), False)])
def test_membership_job_expires_only_if_no_tool_manages_hooks(flags: tuple[str, ...], expires: bool) -> None:
    command = [program("helm"), "template", CHART, "--show-only=templates/membership.yaml", *flags]
    assert ("ttlSecondsAfterFinished" in yaml.safe_load(subprocess.check_output(command))["spec"]) == expires


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, "9s"),
        ({"readinessProbe": {"periodSeconds": 30}}, "60s"),
    ],
)
def test_a_removed_member_outlasts_its_readiness_probe(values: dict[str, Any], expected: str) -> None:
    assert environment_of(values)["RAFTKV_DRAIN_REMOVED_SECONDS"]["value"] == expected


def test_a_parent_chart_can_set_its_condition() -> None:
    assert pod_of(objects({"enabled": True})) == pod_of(objects())


def test_the_test_pod_remains_for_its_log() -> None:
    assert (
        "hook-succeeded" not in one(objects(), "Pod")["metadata"]["annotations"]["helm.sh/hook-delete-policy"]
    )


def test_long_drill_names_are_valid_distinct_and_monitored() -> None:
    values = {**MONITORING, "drill": {"enabled": True}, "snapshots": {"url": "s3://bucket/kv"}}
    names = []
    for length in (39, 40, 42, 53):
        manifests = objects(values, name="x" * length)
        names.append(one(manifests, "CronJob")["metadata"]["name"])
        assert names[-1] in json.dumps(one(manifests, "PrometheusRule"))
    assert (names[0], len(set(names)), max(map(len, names))) == ("x" * 39 + "-raftkv-drill", 4, 52)


def test_kubectl_defaults_to_the_node_container() -> None:
    pod = pod_of(objects(RESTORE))
    assert len(pod["spec"]["initContainers"]) == 1
    default = pod["metadata"]["annotations"]["kubectl.kubernetes.io/default-container"]
    assert [entry["name"] for entry in pod["spec"]["containers"]] == [default]


# --- monitoring ----------------------------------------------------------------------------------------


def rules_of(values: Mapping[str, Any]) -> list[dict[str, Any]]:
    rule = one(objects(values), "PrometheusRule")
    return [entry for group in rule["spec"]["groups"] for entry in group["rules"]]


def test_alert_rules_are_scoped_to_the_release() -> None:
    original = yaml.safe_load((ROOT / "cluster" / "monitoring" / "alerts.yml").read_text())
    (group,) = original["groups"]
    for before, after in zip(group["rules"], rules_of(MONITORING), strict=True):
        selectors = re.findall(r"\b(?:raftkv_\w+|up)\b(.{0,27})", after["expr"])
        assert set(selectors) == {'{namespace="prod", job="kv"'}
        assert {**before, "expr": ""} == {**after, "expr": ""}


@pytest.mark.needs("promtool")
def test_unavailable_release_fires_only_its_own_alert(tmp_path: Path) -> None:
    monitor = one(objects(MONITORING), "ServiceMonitor")["spec"]
    assert monitor["jobLabel"] == "app.kubernetes.io/instance", "the job must be named after the release"

    def unavailable(series: dict[str, str], *, fires: bool) -> dict[str, Any]:
        labels = {"severity": "critical", "namespace": "prod", "job": "kv"}
        (rule,) = (rule for rule in rules_of(MONITORING) if rule["alert"] == "RaftkvUnavailable")
        annotations = {
            name: text.replace("{{ $labels.job }}", "kv") for name, text in rule["annotations"].items()
        }
        return {
            "interval": "30s",
            "input_series": [{"series": name, "values": values} for name, values in series.items()],
            "alert_rule_test": [
                {
                    "alertname": "RaftkvUnavailable",
                    "eval_time": "10m",
                    "exp_alerts": [{"exp_labels": labels, "exp_annotations": annotations}] if fires else [],
                }
            ],
        }

    def pods(value: int, job: str = "kv") -> dict[str, str]:
        instances = [f"{job}-{ordinal}" for ordinal in range(3)]
        return {
            f'up{{namespace="prod", job="{job}", instance="{instance}"}}': f"{value}x30"
            for instance in instances
        }

    (tmp_path / "rules.yml").write_text(yaml.safe_dump(one(objects(MONITORING), "PrometheusRule")["spec"]))
    tests = [
        unavailable({**pods(0), **pods(1, "other")}, fires=True),
        unavailable(pods(1, "other"), fires=True),
        unavailable({**pods(1), **pods(0, "other")}, fires=False),
    ]
    document = {"rule_files": ["rules.yml"], "evaluation_interval": "30s", "tests": tests}
    (tmp_path / "test.yml").write_text(json.dumps(document))
    result = subprocess.run(
        ["promtool", "test", "rules", str(tmp_path / "test.yml")], capture_output=True, text=True
    )
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.needs("promtool")
def test_failed_restore_drill_fires_an_alert(tmp_path: Path) -> None:
    values = {**MONITORING, "snapshots": {"url": "s3://backups/kv"}, "drill": {"enabled": True}}
    (tmp_path / "rules.yml").write_text(yaml.safe_dump(one(objects(values), "PrometheusRule")["spec"]))
    drill = one(objects(values), "CronJob")["metadata"]["name"]

    def drill_case(scheduled: list[int], succeeded: list[int], *, fires: bool) -> dict[str, Any]:
        """Returns the series that kube-state-metrics would export, with one value per hour."""
        series = [
            {
                "series": f'kube_cronjob_status_last_{event}_time{{namespace="prod", cronjob="{drill}"}}',
                "values": " ".join(f"{time}x11" for time in times),
            }
            for event, times in (("schedule", scheduled), ("successful", succeeded))
            if times
        ]
        firing = 'count(ALERTS{alertname="RaftkvDrillFailing", alertstate="firing"})'
        expected = [{"labels": "{}", "value": 1}] if fires else []
        checked = {"expr": firing, "eval_time": "7h", "exp_samples": expected}
        return {"interval": "5m", "input_series": series, "promql_expr_test": [checked]}

    tests = [
        drill_case([100] * 8, [200] * 8, fires=False),
        drill_case([100] * 3 + [300] * 5, [200] * 8, fires=True),
        drill_case([100] * 8, [], fires=True),
        drill_case([100] * 6 + [300] * 2, [200] * 8, fires=False),  # still running
    ]
    document = {"rule_files": ["rules.yml"], "evaluation_interval": "10m", "tests": tests}
    (tmp_path / "test.yml").write_text(json.dumps(document))
    result = subprocess.run(
        ["promtool", "test", "rules", str(tmp_path / "test.yml")], capture_output=True, text=True
    )
    assert result.returncode == 0, result.stdout + result.stderr


def test_alert_runbook_links_are_configurable() -> None:
    url = "https://wiki.example/operations.html"
    drill = {"snapshots": {"url": "s3://backups/kv"}, "drill": {"enabled": True}}
    values = {"monitoring": {"prometheusRule": {"enabled": True, "runbookUrl": url}}, **drill}
    for rule in rules_of(values):
        assert rule["annotations"]["runbook_url"] == f"{url}#alert-{rule['alert'].lower()}"
        assert "runbook" not in rule["annotations"]


def test_dashboard_is_rendered_unchanged() -> None:
    dashboards = one(objects(MONITORING), "ConfigMap", f"{NAME}-dashboards")
    assert json.loads(dashboards["data"]["raftkv.json"]) == json.loads(
        (CHART / "files" / "dashboard.json").read_text()
    )
    assert dashboards["metadata"]["labels"]["grafana_dashboard"] == "1"


def test_every_pod_is_scraped_once() -> None:
    manifests = objects(MONITORING)
    monitor = one(manifests, "ServiceMonitor")
    selector = monitor["spec"]["selector"]["matchLabels"]
    services = [manifest for manifest in manifests if manifest["kind"] == "Service"]
    selected = [service for service in services if selector.items() <= service["metadata"]["labels"].items()]
    assert [service["metadata"]["name"] for service in selected] == [f"{NAME}-peers"]
    (endpoint,) = monitor["spec"]["endpoints"]
    assert endpoint["port"] in {port["name"] for port in selected[0]["spec"]["ports"]}
    assert monitor["metadata"]["labels"]["release"] == "prometheus"
    (relabeling,) = endpoint["relabelings"]
    assert relabeling["sourceLabels"] == ["__meta_kubernetes_pod_name"]
    assert relabeling["targetLabel"] == "instance"


# --- Notes and generated files -------------------------------------------------------------------------


def test_notes_describe_exposure_and_access() -> None:
    notes = render()["raftkv/templates/NOTES.txt"]
    assert 'curl -H "Authorization: Bearer $TOKEN"' in notes
    assert "WARNING: tls.enabled is false" in notes
    notes = render({**TLS, **TOKENS})["raftkv/templates/NOTES.txt"]
    assert "WARNING" not in notes
    assert 'curl --cacert ca.crt -H "Authorization: Bearer $TOKEN"' in notes
    assert "raftkv backup status" in render(CEPH)["raftkv/templates/NOTES.txt"]


def test_a_restore_with_a_generated_token_warns_that_it_needs_the_old_one() -> None:
    def notes(secret: str) -> str:
        values = {**RESTORE, "auth": {"enabled": True, "existingSecret": secret}}
        return render(values)["raftkv/templates/NOTES.txt"]

    assert "auth.existingSecret=NAME" in notes("")
    assert "auth.existingSecret=NAME" not in notes("old-token")
    assert "no member may be lost" in render({"replicas": 1})["raftkv/templates/NOTES.txt"]


def test_a_zone_or_priority_for_an_unknown_pod_gets_a_warning() -> None:
    def notes(**config: object) -> str:
        return render({"config": config})["raftkv/templates/NOTES.txt"]

    assert "n3=0 in config.leader_priority has no effect" in notes(leader_priority="kv-raftkv-0=9,n3=0")
    assert "no effect" not in notes(zone="east,kv-raftkv-2=west", leader_priority=0)


def test_generated_files_are_up_to_date() -> None:
    result = subprocess.run(
        [sys.executable, ROOT / "scripts/generate/chart.py", "--check"], capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr


def test_schema_covers_every_value() -> None:
    schema = json.loads((CHART / "values.schema.json").read_text())
    definitions = schema["definitions"]

    def check(values: Mapping[str, Any], schema: Mapping[str, Any], path: str) -> None:
        schema = definitions[schema["$ref"].rsplit("/", 1)[1]] if "$ref" in schema else schema
        properties = schema.get("properties")
        if properties is None or path == "values.config":
            return
        assert schema["additionalProperties"] is False, path
        assert set(properties) - {"global"} == set(values), path
        for name, value in values.items():
            if isinstance(value, dict):
                check(value, properties[name], f"{path}.{name}")

    check(yaml.safe_load((CHART / "values.yaml").read_text()), schema, "values")


@pytest.mark.parametrize(
    ("pod", "on_disk", "recovers"), [(2, "ab", True), (1, "ab", False), (2, "cd", False), (2, "", False)]
)
def test_only_the_survivor_of_the_lost_cluster_is_recovered(tmp_path, pod, on_disk, recovers):
    spec = pod_of(objects({"recover": {"cluster": "ab" * 16, "survivor": 2}}))["spec"]
    if on_disk:
        founding = Membership(
            on_disk * 16, (), (("n1", "0" * 32),), predecessors=(Predecessor("ab" * 16, True),)
        )
        adopt(tmp_path, "n1", founding)
    (tmp_path / "raftkv").symlink_to("/bin/echo")
    environment = {
        "PATH": f"{tmp_path}:/usr/bin:/bin",
        "RAFTKV_DATA_DIR": str(tmp_path),
        "RAFTKV_NAME": f"kv-raftkv-{pod}",
    }

    output = subprocess.check_output(spec["initContainers"][0]["command"], env=environment, text=True)

    assert ("cluster recover --unsafe --in-place" in output) == recovers
    assert "--join" in spec["containers"][0]["args"]


@pytest.mark.parametrize("feature", ["tls", "auth"])
@pytest.mark.parametrize("enabled", [True, False])
def test_scaling_is_rejected_if_the_job_could_not_connect(feature: str, enabled: bool) -> None:
    old, new = {feature: {"enabled": not enabled}}, {feature: {"enabled": enabled}}
    existing = objects(old, existing=[])
    one(existing, "StatefulSet")["status"] = {"readyReplicas": 3}
    with pytest.raises(helm_python.HelmError, match="separate upgrade"):
        render({**new, "replicas": 5}, existing=existing)
    for values in (new, {**old, "replicas": 5}, {**new, "replicas": 5, "membership": {"enabled": False}}):
        assert render(values, existing=existing)
