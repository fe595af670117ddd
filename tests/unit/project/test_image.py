"""The image's files agree with the rest of the project, and its health check works."""

from __future__ import annotations

import asyncio
import gzip
import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import tarfile
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml
from click.testing import CliRunner

from cluster.cli import cli
from cluster.commands.diagnosis.probe import local_address
from scripts.image_build import vulnerabilities
from scripts.image_build.archive import Image, configuration, write_image, write_layer
from scripts.image_build.debian import SNAPSHOT, sources, upgrades
from scripts.image_build.sbom import debian_components
from scripts.image_build.vulnerabilities import parsed, vulnerable_in_python
from tests.unit.fake_node import FakeNode, Reply

ROOT = Path(__file__).parents[3]
DOCKERFILE = (ROOT / "cluster" / "Dockerfile").read_text()


def test_the_image_is_labelled_with_the_version_of_the_package() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert 'image.version="$VERSION"' in DOCKERFILE
    assert f'image.description="{project["description"]}"' in DOCKERFILE


def test_every_build_pins_packages_to_one_date() -> None:
    assert re.search(r"^ARG BASE=debian:\S+@sha256:[0-9a-f]{64}\nFROM \$BASE ", DOCKERFILE, re.MULTILINE)
    addresses = re.findall(r"http://\S+", sources(SNAPSHOT))
    assert addresses == [
        f"http://snapshot.debian.org/archive/{name}/{SNAPSHOT}"
        for name in ("debian", "debian", "debian-security")
    ]
    assert "http://deb.debian.org/debian-security trixie-security main\n" in sources(None)


def test_scripts_image_reads_the_configuration_that_docker_build_reads() -> None:
    config = configuration(DOCKERFILE, {"VERSION": "1.2.3", "REVISION": "abc", "CREATED": "today"})
    assert config["Labels"]["org.opencontainers.image.version"] == "1.2.3"
    assert config["Labels"]["org.opencontainers.image.revision"] == "abc"
    assert config["Labels"]["org.opencontainers.image.description"].endswith("with a plain HTTP API")
    assert "RAFTKV_API=0.0.0.0:8400" in config["Env"]
    assert config["User"] == "10001:10001"
    assert config["WorkingDir"] == "/var/lib/raftkv"
    assert config["Volumes"] == {"/var/lib/raftkv": {}}
    assert config["ExposedPorts"] == {"8400/tcp": {}, "8401/tcp": {}, "8402/tcp": {}}
    assert config["Entrypoint"] == ["tini", "--", "raftkv"]
    assert config["Cmd"] == ["serve"]
    check = config["Healthcheck"]
    assert check["Test"] == ["CMD", "raftkv", "probe", "livez"]
    assert (check["Interval"], check["StartPeriod"], check["Retries"]) == (10 * 10**9, 30 * 10**9, 3)
    assert check["Timeout"] == 30 * 10**9, "a busy host takes several seconds to start the probe"


def test_an_unknown_dockerfile_instruction_is_an_error() -> None:
    with pytest.raises(ValueError, match="RUN is not supported"):
        configuration("FROM scratch\nRUN rm -r /tmp\n", {})


@pytest.mark.parametrize("compressed", [False, True])
def test_archive_has_every_platform_and_is_reproducible(tmp_path: Path, compressed: bool) -> None:
    root = tmp_path / "root"
    (root / "data").mkdir(parents=True)
    (root / "hello").write_text("hello")
    files = []
    for time in (1, 2):
        os.utime(root / "hello", (time, time))
        images = []
        for machine in ("amd64", "arm64"):
            layer = tmp_path / f"{machine}.tar"
            write_layer(root, layer, owners={"data": 7}, modified=0)
            images.append(Image(machine, {"User": "7"}, [layer]))
        files.append(tmp_path / f"{time}.tar")
        write_image(files[-1], "kv:1", images, created="today", compressed=compressed)
    assert files[0].read_bytes() == files[1].read_bytes()

    with tarfile.open(files[0]) as tar:

        def read(name: str) -> bytes:
            file = tar.extractfile(name)
            assert file is not None
            return file.read()

        def blob(descriptor: Any) -> bytes:
            content = read(f"blobs/{descriptor['digest'].replace(':', '/')}")
            assert descriptor["digest"] == f"sha256:{hashlib.sha256(content).hexdigest()}"
            assert descriptor["size"] == len(content)
            return content

        (index_entry,) = json.loads(read("index.json"))["manifests"]
        assert index_entry["annotations"]["org.opencontainers.image.ref.name"] == "1"
        manifests = json.loads(blob(index_entry))["manifests"]
        assert [manifest["platform"]["architecture"] for manifest in manifests] == ["amd64", "arm64"]
        for descriptor in manifests:
            manifest = json.loads(blob(descriptor))
            content = blob(manifest["layers"][0])
            plain = gzip.decompress(content) if compressed else content
            image_config = json.loads(blob(manifest["config"]))
            assert image_config["rootfs"]["diff_ids"] == [f"sha256:{hashlib.sha256(plain).hexdigest()}"]
            with tarfile.open(fileobj=io.BytesIO(plain)) as layer_files:
                assert layer_files.getmember("data").uid == 7
                assert layer_files.getmember("hello").uid == 0
        tags = [entry["RepoTags"] for entry in json.loads(read("manifest.json"))]
        assert tags == [["kv:1"], ["kv:1-arm64"]]


def test_build_context_contains_only_listed_files() -> None:
    lines = (ROOT / ".dockerignore").read_text().splitlines()
    rules = [line for line in lines if line and not line.startswith("#")]
    assert rules[0] == "*"
    assert {rule for rule in rules if rule.startswith("!")} == {
        "!pyproject.toml",
        "!README.md",
        "!LICENSE",
        "!raftkv",
        "!cluster",
        "!scripts/ceph-dev.sh",
        "!scripts/requirements",
        "!scripts/image_build",
        "!scripts/wheel_build",
    }


def test_no_two_services_of_the_compose_file_build_the_same_image() -> None:
    services = yaml.safe_load((ROOT / "docker-compose.cluster.yml").read_text())["services"].values()
    built = [service["image"] for service in services if "build" in service]
    assert len(built) == len(set(built)) == 3


def test_grafana_is_provisioned_with_the_dashboard_and_the_prometheus_of_the_compose_file() -> None:
    """Grafana's image is not available everywhere, so this checks the files that it would read."""
    compose = yaml.safe_load((ROOT / "docker-compose.cluster.yml").read_text())
    mounts = dict(volume.split(":")[:2] for volume in compose["services"]["grafana"]["volumes"])
    provisioning = ROOT / "cluster" / "monitoring" / "grafana" / "provisioning"
    assert mounts[f"./{provisioning.relative_to(ROOT)}"] == "/etc/grafana/provisioning"
    (source,) = yaml.safe_load((provisioning / "datasources" / "prometheus.yml").read_text())["datasources"]
    assert source["url"] == "http://prometheus:9090"
    assert "prometheus" in compose["services"]
    (provider,) = yaml.safe_load((provisioning / "dashboards" / "raftkv.yml").read_text())["providers"]
    dashboard = mounts["./cluster/monitoring/dashboard.json"]
    assert dashboard.startswith(provider["options"]["path"] + "/")
    assert json.loads((ROOT / "cluster" / "monitoring" / "dashboard.json").read_text())["panels"]


# --- raftkv probe ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("environment", "address"),
    [
        ({}, ("127.0.0.1", 8400)),
        ({"RAFTKV_API": ":8410"}, ("127.0.0.1", 8410)),
        ({"RAFTKV_API": "0.0.0.0:8400", "RAFTKV_OPS_LISTEN": "0.0.0.0:8402"}, ("127.0.0.1", 8402)),
        ({"RAFTKV_OPS_LISTEN": "[::]:8402"}, ("::1", 8402)),
        ({"RAFTKV_API": "10.0.0.1:8400"}, ("10.0.0.1", 8400)),
    ],
)
def test_probe_queries_the_node_configured_in_its_environment(
    environment: dict[str, str], address: tuple[str, int]
) -> None:
    assert local_address(environment) == address


async def run_probe(reply: Reply) -> int:
    async with FakeNode(reply) as node:
        address = node.url.removeprefix("http://")
        run = CliRunner().invoke
        result = await asyncio.to_thread(run, cli, ["probe", "readyz", "--address", address])
        assert node.requests[0].target == "/readyz"
        return result.exit_code


async def test_probe_exits_0_only_for_200() -> None:
    assert await run_probe(Reply(200, b"{}")) == 0
    assert await run_probe(Reply(503, b'{"status": "not_ready"}')) == 1
    assert await run_probe(Reply(200, b"<p>Welcome</p>", is_from_node=False)) == 1


def test_probe_fails_if_nothing_listens(unused_tcp_port: int) -> None:
    result = CliRunner().invoke(cli, ["probe", "livez", "--address", f"127.0.0.1:{unused_tcp_port}"])
    assert result.exit_code == 1
    assert "no response from 127.0.0.1" in result.output


def test_probe_rejects_an_invalid_address() -> None:
    result = CliRunner().invoke(cli, ["probe", "livez", "--address", "nowhere"])
    assert result.exit_code == 2
    assert "HOST:PORT" in result.output


# --- the bill of materials -------------------------------------------------------------------------------

STATUS = """\
Package: tini
Status: install ok installed
Maintainer: Somebody <somebody@example.org>
Architecture: amd64
Version: 0.19.0-1
Description: tiny but valid init
 Version: no field, but text

Package: gone
Status: deinstall ok config-files
Architecture: amd64
Version: 1
"""


def test_the_bill_of_materials_has_the_installed_debian_packages() -> None:
    (tini,) = debian_components(STATUS)
    assert tini["purl"] == "pkg:deb/debian/tini@0.19.0-1?arch=amd64&distro=debian-13"


# --- known vulnerabilities ----------------------------------------------------------------------------------

# As returned by PyPI's JSON API in October 2024.
PYPI_RESPONSE = {
    "info": {"name": "aiohttp", "version": "3.9.1"},
    "vulnerabilities": [
        {
            "aliases": ["CVE-2024-23334", "GHSA-5h86-8mv2-jq9f"],
            "details": "aiohttp is an asynchronous HTTP client/server framework for asyncio and Python.",
            "fixed_in": ["3.9.2"],
            "id": "PYSEC-2024-24",
            "link": "https://osv.dev/vulnerability/PYSEC-2024-24",
            "source": "osv",
            "summary": None,
            "withdrawn": None,
        },
        {"aliases": [], "fixed_in": [], "id": "PYSEC-0", "withdrawn": "2024-02-01T00:00:00Z"},
    ],
}
BILL = {
    "components": [{"purl": "pkg:pypi/aiohttp@3.9.1"}, {"purl": "pkg:deb/debian/tini@0.19.0-1?arch=amd64"}]
}


async def test_known_pypi_vulnerability_is_reported_with_advice() -> None:
    async with FakeNode(Reply(200, json.dumps(PYPI_RESPONSE).encode())) as index:
        addresses = [component["purl"] for component in BILL["components"]]
        (line,) = await asyncio.to_thread(vulnerable_in_python, addresses, index.url)
        assert index.requests[0].target == "/pypi/aiohttp/3.9.1/json"
    assert line == (
        "aiohttp 3.9.1 has PYSEC-2024-24 CVE-2024-23334 GHSA-5h86-8mv2-jq9f. Fixed in: 3.9.2. "
        "Run scripts/generate/lock --upgrade-package aiohttp"
    )


def test_unchecked_packages_are_not_reported_as_safe(
    tmp_path: Path, unused_tcp_port: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(vulnerabilities, "vulnerable_in_debian", lambda _: [])  # it queries Debian's archive
    (tmp_path / "bill.json").write_text(json.dumps(BILL))
    index = f"http://127.0.0.1:{unused_tcp_port}"
    monkeypatch.setattr("sys.argv", ["vulnerabilities", "--index", index, str(tmp_path / "bill.json")])
    with pytest.raises(SystemExit) as caught:
        vulnerabilities.main()
    assert caught.value.code == 2
    assert f"NOT CHECKED: {index} did not respond" in capsys.readouterr().out


def test_a_scan_without_findings_states_what_it_cannot_detect(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setattr(vulnerabilities, "vulnerable_in_debian", lambda _: [])
    (tmp_path / "bill.json").write_text(json.dumps({"components": BILL["components"][1:]}))
    monkeypatch.setattr("sys.argv", ["vulnerabilities", str(tmp_path / "bill.json")])
    with pytest.raises(SystemExit) as caught:
        vulnerabilities.main()
    assert caught.value.code == 0
    assert "Debian has not fixed" in capsys.readouterr().out


def test_only_a_package_with_a_newer_version_is_out_of_date() -> None:
    planned = """\
Inst libssl3 [3.0.17-1~deb12u1] (3.0.22-1~deb12u2 Debian-Security:12/oldstable-security [amd64])
Inst libexpat1 [2.5.0-1+deb12u6] (2.5.0-1+deb12u6 Debian-Security:12/oldstable-security [amd64])
Conf libssl3 (3.0.22-1~deb12u2 Debian-Security:12/oldstable-security [amd64])
"""
    (line,) = upgrades(planned)
    assert line.startswith("libssl3 [3.0.17-1~deb12u1] (3.0.22-1~deb12u2 Debian-Security:")


def test_package_url_round_trips() -> None:
    (tini,) = debian_components(STATUS.replace("0.19.0-1", "1:0.19+b3"))
    assert parsed(tini["purl"]) == (
        "deb/debian",
        "tini",
        "1:0.19+b3",
        {"arch": "amd64", "distro": "debian-13"},
    )


@pytest.mark.parametrize("has_proxy", [True, False])
def test_a_build_on_debian_trusts_the_additional_authorities(tmp_path, has_proxy):
    for directory in ("scripts", "cluster/images/build-ca"):
        (tmp_path / directory).mkdir(parents=True)
    for name in ("scripts/image", "pyproject.toml"):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "system.pem").write_text("system\n")
    if has_proxy:
        (tmp_path / "cluster/images/build-ca/proxy.crt").write_text("proxy\n")
    # This poses as Debian 12, and stops the script before it installs anything.
    script = """grep() { :; }; hash() { :; }
        /usr/bin/python3() { [ "$2" != venv ] || { cat "$PIP_CERT" "$SSL_CERT_FILE"; exit; }; }
        RAFTKV_DOCKER=true PIP_CERT=system.pem SSL_CERT_FILE=system.pem; source scripts/image"""
    trusted = subprocess.check_output(["bash", "-c", script], cwd=tmp_path, text=True)
    assert trusted.split() == (["system", "proxy"] if has_proxy else ["system"]) * 2
