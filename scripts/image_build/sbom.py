"""Lists the image's Python and Debian packages as a CycloneDX 1.6 document."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from importlib.metadata import Distribution, distributions
from pathlib import Path
from typing import Any
from urllib.parse import quote

DISTRIBUTION = "debian-12"
NAME_OF_REQUIREMENT = re.compile(r"[\w.-]+")
LICENSE_CHARACTERS_MAX = 80  # some packages have the whole text where others have the name


def bill_of_materials(status: str, sites: Sequence[Path], created: str) -> str:
    """`status` is dpkg's file of installed packages, `sites` are the folders of Python's."""
    python = python_components(sites)
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {"timestamp": created, "component": {**python.pop("raftkv"), "type": "application"}},
        "components": [*python.values(), *debian_components(status)],
        "dependencies": dependencies(sites),
    }
    return json.dumps(document, indent=1)


def python_components(sites: Sequence[Path]) -> dict[str, dict[str, Any]]:
    """By name."""
    return {_name(each): _python_component(each) for each in _installed(sites)}


def dependencies(sites: Sequence[Path]) -> list[dict[str, Any]]:
    """Which of Python's packages needs which. An extra that is installed counts."""
    addresses = {_name(each): _address(each) for each in _installed(sites)}
    return [
        {
            "ref": _address(each),
            "dependsOn": sorted({addresses[name] for name in _needs(each) if name in addresses}),
        }
        for each in _installed(sites)
    ]


def debian_components(status: str) -> Iterator[dict[str, Any]]:
    """One for each installed package in dpkg's status file, which has paragraphs of `Field: value` lines."""
    for paragraph in status.split("\n\n"):
        lines = (line.partition(": ") for line in paragraph.splitlines() if not line.startswith(" "))
        fields = {name: value for name, _, value in lines}
        if fields.get("Status") != "install ok installed":
            continue
        name, version, machine = fields["Package"], fields["Version"], fields["Architecture"]
        address = f"pkg:deb/debian/{quote(name)}@{quote(version)}?arch={machine}&distro={DISTRIBUTION}"
        yield {
            "type": "library",
            "bom-ref": address,
            "name": name,
            "version": version,
            "purl": address,
            "supplier": {"name": fields.get("Maintainer", "unknown")},
        }


def _installed(sites: Sequence[Path]) -> Sequence[Distribution]:
    return sorted(distributions(path=[str(site) for site in sites]), key=_name)


def _normal(name: str) -> str:
    """Normalizes a name as package indexes do."""
    return re.sub(r"[-_.]+", "-", name).lower()


def _name(package: Distribution) -> str:
    return _normal(package.metadata["Name"])


def _address(package: Distribution) -> str:
    return f"pkg:pypi/{_name(package)}@{package.version}"


def _needs(package: Distribution) -> Iterator[str]:
    for requirement in package.requires or ():
        if found := NAME_OF_REQUIREMENT.match(requirement):
            yield _normal(found.group())


def _python_component(package: Distribution) -> dict[str, Any]:
    fields: Mapping[str, Any] = package.metadata.json
    component: dict[str, Any] = {
        "type": "library",
        "bom-ref": _address(package),
        "name": _name(package),
        "version": package.version,
        "description": fields.get("summary", ""),
        "purl": _address(package),
    }
    if expression := fields.get("license_expression"):
        component["licenses"] = [{"expression": expression}]
    elif names := _licenses(fields):
        component["licenses"] = [{"license": {"name": name}} for name in names]
    return component


def _licenses(fields: Mapping[str, Any]) -> list[str]:
    told = fields.get("license", "").strip()
    if told and "\n" not in told and len(told) <= LICENSE_CHARACTERS_MAX:
        return [told]
    labels = (label.split(" :: ") for label in fields.get("classifier", ()))
    return [label[-1] for label in labels if label[0] == "License"]
