"""Checks the lock files against their requirements, without a package index."""

from __future__ import annotations

import json
import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.support.packages import requirements_of

ROOT = Path(__file__).parents[3]
LOCKS = ROOT / "scripts" / "requirements"

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
NODE = PYPROJECT["project"]["dependencies"]
EXTRAS = PYPROJECT["project"]["optional-dependencies"]
GROUPS = PYPROJECT["dependency-groups"]
REQUIREMENTS = {
    "node": [*NODE, *EXTRAS["otel"], *EXTRAS["s3"]],
    "test": [*NODE, *requirements_of("test")],
    "dev": [*NODE, *requirements_of("dev")],
    "install": [*GROUPS["install"], *PYPROJECT["build-system"]["requires"]],
    "image": GROUPS["image"],
    "compile": GROUPS["compile"],
}

on_every_machine = pytest.mark.parametrize(
    "machine",
    [
        {"python_version": python, "python_full_version": f"{python}.2", "platform_machine": machine}
        for python in ("3.11", "3.12", "3.13", "3.14", "3.15")
        for machine in ("x86_64", "aarch64")
    ],
    ids=lambda machine: f"{machine['python_version']}-{machine['platform_machine']}",
)


def applicable(requirements: list[str], machine: dict[str, str]) -> list[Requirement]:
    """Returns the requirements that pip would install on the machine."""
    parsed = map(Requirement, requirements)
    return [
        requirement
        for requirement in parsed
        if requirement.marker is None or requirement.marker.evaluate(machine)
    ]


def locked(name: str, machine: dict[str, str]) -> dict[str, str]:
    """Maps each package to its locked version."""
    lines = re.findall(r"^\w\S+==[^\\\n]+", (LOCKS / f"{name}.txt").read_text(), re.MULTILINE)
    return {requirement.name: str(requirement.specifier)[2:] for requirement in applicable(lines, machine)}


def test_protobuf_is_no_older_than_the_generated_code() -> None:
    (version,) = re.findall(
        r"Protobuf Python Version: (\S+)", (ROOT / "raftkv/api/etcd/messages_pb2.py").read_text()
    )
    assert any(requirement.startswith(f"protobuf>={version},") for requirement in NODE)


def test_client_dependencies_are_a_subset_of_raftkv_dependencies() -> None:
    client = tomllib.loads((ROOT / "raftkv" / "client" / "pyproject.toml").read_text())
    assert set(client["project"]["dependencies"]) < set(NODE)
    assert client["build-system"]["requires"] == ["hatchling>=1.27"]


@on_every_machine
@pytest.mark.parametrize("name", REQUIREMENTS)
def test_pyproject_allows_the_locked_versions(name: str, machine: dict[str, str]) -> None:
    versions = locked(name, machine)
    mismatches = [
        f"{requirement}, locked: {versions.get(requirement.name)}"
        for requirement in applicable(REQUIREMENTS[name], machine)
        if requirement.name not in versions or not requirement.specifier.contains(versions[requirement.name])
    ]
    assert mismatches == [], "run scripts/generate/lock"


@on_every_machine
def test_the_image_pins_the_same_versions_as_the_tests(machine: dict[str, str]) -> None:
    assert (
        locked("node", machine).items() <= locked("test", machine).items() <= locked("dev", machine).items()
    )
    assert locked("compile", machine)["mypy"] == locked("dev", machine)["mypy"]


@pytest.mark.parametrize("name", ["node", "dev"])
def test_intel_macs_get_a_cryptography_that_has_a_wheel_for_them(name: str) -> None:
    def major(platform: str, machine: str) -> int:
        versions = locked(name, {"sys_platform": platform, "platform_machine": machine})
        return int(versions["cryptography"].partition(".")[0])

    assert major("darwin", "x86_64") < 49 <= major("darwin", "arm64") == major("linux", "x86_64")


@pytest.mark.parametrize("name", REQUIREMENTS)
def test_each_package_has_a_hash_and_no_url(name: str) -> None:
    text = (LOCKS / f"{name}.txt").read_text()
    assert "://" not in text
    packages = re.split(r"^(?=\w\S+==)", text, flags=re.MULTILINE)[1:]
    assert packages
    assert [package for package in packages if "--hash=sha256:" not in package] == []


def test_newman_dependencies_are_locked() -> None:
    folder = ROOT / "loadtest" / "postman"
    packages = json.loads((folder / "package-lock.json").read_text())["packages"]
    required = json.loads((folder / "package.json").read_text())["dependencies"]
    assert packages.pop("")["dependencies"] == required
    assert [name for name, package in packages.items() if "integrity" not in package] == []
    assert [name for name, package in packages.items() if "resolved" in package] == []
