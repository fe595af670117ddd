"""What an upgrade keeps of the running release: its protections, its CA, and the pods that it leaves out."""

from __future__ import annotations

import random
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import helm_python
import pytest
import yaml
from cryptography import x509

from raftkv.config.kinds import MEMBERS_MAX
from tests.chart.rendering import CHART, NAME, Object, container, objects, one, pod_of, render, secret_bytes
from tests.support.seeds import seeds

KEY, VOLUMES = "snapshots.encryption.existingSecret", "snapshots.encryption.volumes"
ON = {
    "tls.enabled": True,
    "tls.clientCertificates": True,
    "peerTls.enabled": True,
    "snapshots.url": "s3://backups/prod",
    KEY: "keys",
    VOLUMES: True,
}
OFF = {name: False if value is True else "" for name, value in ON.items()}
OWN_CERTIFICATES = {
    "tls.existingSecret": "api",
    "peerTls.existingSecret": "peers",
}  # Generating keys is slow.


def nested(settings: dict[str, Any]) -> Object:
    values: Object = {}
    for name, value in (OWN_CERTIFICATES | settings).items():
        *parents, key = name.split(".")
        table = values
        for parent in parents:
            table = table.setdefault(parent, {})
        table[key] = value
    return values


def omissions(old: dict[str, Any], new: dict[str, Any]) -> set[str]:
    """Returns the values for which the chart rejects the upgrade."""
    try:
        render(nested(new), existing=objects(nested(old)), is_upgrade=True)
    except helm_python.HelmError as error:
        (names,) = re.findall("omits (.*), which the running", str(error))
        return set(names.split(", "))
    return set()


@pytest.mark.parametrize("name", ON)
def test_a_protection_is_disabled_only_explicitly(name: str) -> None:
    others = {each: value for each, value in ON.items() if each != name}
    assert omissions(ON, others) == omissions(ON, others | {name: None}) == {name}
    assert not omissions(ON, others | {name: OFF[name]})
    assert not omissions(others, others)


@pytest.mark.parametrize("seed", seeds(20))
def test_a_forgetful_operator_is_told_exactly_what_would_be_lost(seed: int) -> None:
    rng = random.Random(seed)
    old, new = ({name: rng.choice((ON, ON, OFF))[name] for name in rng.sample(list(ON), 5)} for _ in "ab")
    lost = {name for name in old.keys() - new.keys() if old[name]}
    if not old.get("tls.enabled") or new.get("tls.enabled") is False:
        lost.discard("tls.clientCertificates")
    if new.get("snapshots.url") == "" and not old.get(VOLUMES):
        lost.discard(KEY)
    assert omissions(old, new) == lost
    assert not omissions(old, new | {name: OFF[name] for name in lost})


def test_the_rejection_explains_why_reusing_values_may_not_be_enough() -> None:
    with pytest.raises(helm_python.HelmError, match=r"--reuse-values, .* a failed upgrade"):
        render(existing=objects(nested(ON)), is_upgrade=True)


def test_disabling_a_feature_also_disables_what_only_serves_it() -> None:
    assert not omissions({"tls.enabled": True, "tls.clientCertificates": True}, {"tls.enabled": False})
    backups = {"snapshots.url": "s3://backups/prod", KEY: "keys"}
    assert not omissions(backups, {"snapshots.url": ""})
    assert omissions(backups | {VOLUMES: True}, {"snapshots.url": "", VOLUMES: True}) == {KEY}


def test_a_mirror_ends_only_by_name_or_with_its_store() -> None:
    store = {"snapshots.url": "s3://backups/prod"}
    mirrored = store | {"config.mirror": "s3://mirror/prod"}
    assert omissions(mirrored, store) == {"config.mirror"}
    for new in (mirrored, store | {"config.mirror": ""}, {"snapshots.url": ""}):
        assert not omissions(mirrored, new)
    assert not omissions(store | {"config.mirror": ""}, store)
    beside_file = objects(nested(store | {"config.mirror": ""} | variable("RAFTKV_CONFIG", "/own.toml")))
    assert {"name": "RAFTKV_MIRROR", "value": "none"} in container(pod_of(beside_file))["env"]


@pytest.mark.parametrize(("status", "is_advised"), [({}, True), ({"readyReplicas": 1}, False)])
def test_an_upgrade_says_how_to_replace_the_pods_only_if_none_is_ready(status, is_advised) -> None:
    running = [one(objects(), "StatefulSet", NAME) | {"status": status}]
    notes = render(existing=running, is_upgrade=True)["raftkv/templates/NOTES.txt"]
    assert ("kubectl delete pod" in notes) == is_advised


@pytest.mark.parametrize(
    ("get", "deletes"), [("true", True), ("echo 0", True), ("echo 1", False), ("false", False)]
)
def test_that_command_spares_ready_pods_when_it_is_run_later(get: str, deletes: bool) -> None:
    notes = render(existing=objects(), is_upgrade=True)["raftkv/templates/NOTES.txt"]
    command = re.search(r"READY=.*\n.*", notes)[0]
    kubectl = f'kubectl() {{ if [ "$1" = delete ]; then echo deleted; else {get}; fi; }}'
    done = subprocess.run(["sh", "-c", f"{kubectl}\n{command}"], capture_output=True, text=True, check=False)
    assert (done.stdout == "deleted\n") == deletes


def test_a_store_in_extra_env_counts_but_one_in_a_sidecar_does_not() -> None:
    env = [{"name": "RAFTKV_SNAPSHOTS", "valueFrom": {"secretKeyRef": {"name": "store", "key": "url"}}}]
    assert not omissions({"extraEnv": env}, {"extraEnv": env})
    assert omissions({"extraEnv": env}, {}) == {"snapshots.url"}
    assert not omissions({"extraContainers": [{"name": "sidecar", "env": env}]}, {})


@pytest.mark.parametrize(
    ("name", "variable", "value"),
    [
        ("tls.enabled", "RAFTKV_TLS_CERT", "/own/tls.crt"),
        ("tls.clientCertificates", "RAFTKV_TLS_CLIENT_CA", "/own/ca.crt"),
        ("peerTls.enabled", "RAFTKV_PEER_TLS_CERT", "/own/peer.crt"),
        (KEY, "RAFTKV_BACKUP_KEY", "key"),
        (KEY, "RAFTKV_BACKUP_KEY_FILE", "/own/keys"),
        (VOLUMES, "RAFTKV_ENCRYPT_DATA_DIR", "true"),
    ],
)
def test_a_variable_in_extra_env_is_equivalent_to_its_value(name: str, variable: str, value: str) -> None:
    others = {each: ON[each] for each in ON if each != name}
    with_variable = others | {"extraEnv": [{"name": variable, "value": value}]}
    assert omissions(with_variable, others) == {name}
    assert not omissions(with_variable, others | {name: OFF[name]})
    assert not omissions(ON, with_variable)


def test_a_variable_that_enables_nothing_can_be_removed() -> None:
    off = {"RAFTKV_BACKUP_KEY_FILE": "none", "RAFTKV_ENCRYPT_DATA_DIR": "false", "RAFTKV_SNAPSHOTS": ""}
    assert not omissions({"extraEnv": [{"name": name, "value": value} for name, value in off.items()]}, {})


def auth_of(new: dict[str, Any], old: dict[str, Any] | None = None, **options: Any) -> list[str]:
    """Returns the nodes' `--auth` flags after an upgrade from `old`."""
    if old is not None:
        options = {"existing": objects(nested(old)), "is_upgrade": True}
    arguments = container(pod_of(objects(nested(new), **options)))["args"]
    return [each.removeprefix("--auth=") for each in arguments if each.startswith("--auth=")]


def variable(name: str, value: str) -> dict[str, Any]:
    return {"extraEnv": [{"name": name, "value": value}]}


def test_a_new_release_has_tokens_and_keeps_them() -> None:
    own_secret = {"clusterSecret.existingSecret": "own"}
    assert auth_of({}) == auth_of(own_secret, existing=[]) == ["tokens"]
    assert auth_of({}, {}) == auth_of({}, {"auth.enabled": True}) == ["tokens"]
    assert auth_of({"auth.existingSecret": "rotated"}, {}) == ["tokens"]
    assert auth_of({"auth.enabled": False}, {}) == ["off"]


@pytest.mark.parametrize("old", [{"auth.existingSecret": "own"}, variable("RAFTKV_AUTH", "tokens")])
def test_an_upgrade_does_not_swap_a_forgotten_token_for_a_generated_one(old: dict[str, Any]) -> None:
    assert omissions(old, {}) == {"auth.enabled"}
    assert not omissions(old, old)


@pytest.mark.parametrize("old", [{"auth.enabled": False}, variable("RAFTKV_AUTH", "off")])
def test_an_open_release_is_upgraded_only_with_a_choice(old: dict[str, Any]) -> None:
    with pytest.raises(helm_python.HelmError, match=r"auth\.enabled=true .* auth\.enabled=false"):
        auth_of({}, old)
    assert auth_of({"auth.enabled": True}, old) == ["tokens"]
    assert auth_of({"auth.enabled": False}, old) == ["off"]


@pytest.mark.parametrize(
    ("values", "options"),
    [
        ({"clusterSecret.existingSecret": "own"}, {}),
        ({}, {"is_upgrade": True}),
    ],
)
def test_a_release_that_the_chart_cannot_see_needs_a_choice(values: Object, options: Object) -> None:
    with pytest.raises(helm_python.HelmError, match="without cluster access"):
        auth_of(values, **options)
    assert auth_of(values | {"auth.enabled": True}, **options) == ["tokens"]
    assert auth_of(values | {"auth.enabled": False}, **options) == ["off"]


@pytest.mark.parametrize("name", ["RAFTKV_AUTH", "RAFTKV_CONFIG"])
def test_no_flag_overrides_the_authentication_of_extra_env(name: str) -> None:
    assert auth_of({"auth.enabled": False} | variable(name, "tokens")) == []


@pytest.mark.parametrize("kind", ["NodePort", "LoadBalancer"])
def test_a_service_that_leaves_kubernetes_needs_a_choice_of_tls(kind: str) -> None:
    with pytest.raises(helm_python.HelmError, match=r"tls\.enabled=true .* tls\.enabled=false"):
        objects(nested({"service.type": kind}))
    for choice in ({"tls.enabled": True}, {"tls.enabled": False}, variable("RAFTKV_TLS_CERT", "/own")):
        assert one(objects(nested({"service.type": kind} | choice)), "Service", NAME)["spec"]["type"] == kind


@pytest.mark.parametrize(
    ("value", "name", "off"),
    [
        ({"snapshots.url": ""}, "RAFTKV_SNAPSHOTS", "none"),
        ({"config.mirror": ""}, "RAFTKV_MIRROR", "none"),
        ({"snapshots.url": "none"}, "RAFTKV_SNAPSHOTS", "none"),
        ({"config.mirror": "none"}, "RAFTKV_MIRROR", "none"),
        ({KEY: ""}, "RAFTKV_BACKUP_KEY_FILE", "none"),
        ({VOLUMES: False}, "RAFTKV_ENCRYPT_DATA_DIR", "false"),
    ],
)
def test_only_an_explicit_value_tells_the_nodes_to_end_a_protection(
    value: Object, name: str, off: str
) -> None:
    def told(values: dict[str, Any]) -> list[str]:
        variables = container(pod_of(objects(nested(values))))["env"]
        return [each["value"] for each in variables if each["name"].startswith(name.removesuffix("_FILE"))]

    assert (told({}), told(value)) == ([], [off])
    assert told(value | variable(name.removesuffix("_FILE"), "own")) == ["own"]
    assert "none" not in told(value | {"image.tag": "0.11.0"})


@pytest.mark.parametrize("folder", ["templates", "templates/web/api", "templates/services/web/api/v1"])
def test_the_templates_of_users_never_see_null(tmp_path: Path, folder: str) -> None:
    text = '{{ ternary "https" "http" .Values.tls.enabled }}-{{ len .Values.snapshots.url }}'
    extra = {"apiVersion": "v1", "kind": "ConfigMap", "data": {"url": text}}
    assert "http-0" in render({"extraObjects": [extra]})["raftkv/templates/extra.yaml"]

    shutil.copytree(CHART, tmp_path / "charts/raftkv")
    (tmp_path / "Chart.yaml").write_text("{apiVersion: v2, name: app, version: 1.0.0}")
    (tmp_path / folder).mkdir(parents=True)
    (tmp_path / folder / "url.yaml").write_text(text.replace(".Values", ".Values.raftkv"))
    with helm_python.Chart.load(tmp_path) as parent:
        assert parent.render({}, name="kv", namespace="prod")[f"app/{folder}/url.yaml"] == "http-0"


def with_names(existing: list[Object], *names: str, **tls: str) -> list[Object]:
    return objects({"tls": {"enabled": True, "extraNames": names, **tls}}, existing=existing)


def test_extra_names_change_the_certificate_but_not_the_ca_or_the_pods() -> None:
    first = with_names([])
    authority = secret_bytes(one(first, "Secret", f"{NAME}-tls"), "ca.crt")

    def names_in(manifests: list[Object]) -> set[tuple[type, str]]:
        secret = one(manifests, "Secret", f"{NAME}-tls")
        assert secret_bytes(secret, "ca.crt") == authority
        certificate = x509.load_pem_x509_certificate(secret_bytes(secret, "tls.crt"))
        certificate.verify_directly_issued_by(x509.load_pem_x509_certificate(authority))
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return {(type(name), str(name.value)) for name in names}

    hosts, addresses = ("*.example.org", "192.0.2.10.example"), ("192.0.2.10", "2001:db8::1")
    added = {(x509.DNSName, each) for each in hosts} | {(x509.IPAddress, each) for each in addresses}
    second = with_names(first, *hosts, *addresses)
    assert names_in(second) == names_in(first) | added
    assert pod_of(second) == pod_of(first)
    assert with_names(second, *addresses, *hosts) == second
    assert names_in(with_names(second)) == names_in(first)


def test_extra_names_alone_never_replace_a_lost_ca() -> None:
    existing = [each for each in with_names([]) if each["metadata"]["name"] != f"{NAME}-tls-ca"]
    assert with_names(existing) == existing
    with pytest.raises(helm_python.HelmError, match="does not contain the CA"):
        with_names(existing, "kv.example")
    assert one(with_names(existing, "kv.example", renewal="1"), "Secret", f"{NAME}-tls-ca")


@pytest.mark.parametrize("name", ["https://kv.example", "192.0.2.10:8400", "192.0.2.300", "a,b"])
def test_an_invalid_extra_name_is_rejected(name: str) -> None:
    with pytest.raises(helm_python.HelmError, match=re.escape(name)):
        with_names([], name)


def test_extra_names_are_not_silently_ignored_for_an_own_certificate() -> None:
    with pytest.raises(helm_python.HelmError, match="your own certificate"):
        with_names([], "kv.example", existingSecret="api")


def test_the_cert_manager_example_already_names_every_future_member() -> None:
    manifests = objects(yaml.safe_load((CHART / "examples/tls.yaml").read_text()))
    names = one(manifests, "Certificate", "kv-peer-tls")["spec"]["dnsNames"]
    assert names == [f"{NAME}-{ordinal}.raftkv" for ordinal in range(MEMBERS_MAX)]


def test_a_copy_in_a_repository_that_ignores_dependencies_renders(tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "raftkv", ignore=shutil.ignore_patterns("charts"))
    with helm_python.Chart.load(tmp_path / "raftkv") as copy:
        assert copy.render({}, name="kv", namespace="prod").keys() == render({}).keys()


PARTITION = {"rollingUpdate": {"partition": 1}}
ROLLING, ON_DELETE = {"type": "RollingUpdate"}, {"type": "OnDelete"}


@pytest.mark.parametrize(
    ("given", "recovers", "rendered", "warning"),
    [
        ({}, False, ROLLING, ""),
        (None, False, ROLLING, ""),  # as after --reuse-values from a chart without this value
        ({"type": None, **PARTITION}, False, ROLLING | PARTITION, f"pods before {NAME}-1 keep"),
        ({"rollingUpdate": {"partition": 0}}, False, ROLLING | {"rollingUpdate": {"partition": 0}}, ""),
        (ON_DELETE | PARTITION, False, ON_DELETE, "until you delete it"),
        (PARTITION, True, ROLLING | {"rollingUpdate": {"partition": 0}}, ""),
        (ON_DELETE, True, ON_DELETE, "until you delete it"),
    ],
)
def test_an_update_strategy_is_rendered_and_the_notes_say_which_pods_it_leaves_out(
    given: Object | None, recovers: bool, rendered: Object, warning: str
) -> None:
    values = {"updateStrategy": given, "recover": {"cluster": "ab" * 16 * recovers}}
    assert one(objects(values), "StatefulSet")["spec"]["updateStrategy"] == rendered
    assert pod_of(objects(values)) == pod_of(objects({"recover": values["recover"]}))
    notes = render(values)["raftkv/templates/NOTES.txt"]
    assert warning in notes
    assert ("updateStrategy" in notes) == bool(warning)
