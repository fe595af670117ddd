"""Looks for known vulnerabilities in an image, using its SBOM: see scripts/vulnerabilities.

Debian's security archive has a newer version of each package that was fixed. PyPI lists the advisories for
each version of a Python package, as "vulnerabilities" in https://docs.pypi.org/api/json/#get-a-release.
"""

from __future__ import annotations

import argparse
import json
import sys
import urllib.request
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

from scripts.image_build import debian

TIMEOUT_S = 30.0
CONCURRENT_REQUESTS = 8
EXIT_VULNERABLE, EXIT_NOT_CHECKED = 1, 2


class NoResponse(Exception):
    """The vulnerability lookup failed, so the result is unknown."""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        prog="scripts/vulnerabilities",
    )
    parser.add_argument(
        "bills",
        nargs="+",
        type=Path,
        metavar="FILE",
        help="an SBOM, such as dist/raftkv-0.1.0-amd64.cdx.json",
    )
    parser.add_argument("--index", default="https://pypi.org", help="base URL of PyPI's JSON API")
    options = parser.parse_args()
    findings, failures = set(), set()
    for sbom in options.bills:
        purls = [each["purl"] for each in json.loads(sbom.read_text())["components"]]
        for check in (vulnerable_in_debian, partial(vulnerable_in_python, index=options.index)):
            try:
                findings |= set(check(purls))
            except (NoResponse, debian.AptError) as error:
                failures.add(f"NOT CHECKED: {error}")
    for line in (*sorted(findings), *sorted(failures)):
        print(line)
    if not findings and not failures:
        print("No Debian package has a pending security update, and no Python package has a PyPI advisory.")
    print("This scan does not detect vulnerabilities that Debian has not fixed in its security archive.")
    sys.exit(EXIT_VULNERABLE if findings else EXIT_NOT_CHECKED if failures else 0)


def vulnerable_in_debian(purls: Sequence[str]) -> list[str]:
    """Returns a line for each package that has a security update."""
    status, machines = [], set()
    for kind, name, version, qualifiers in map(parsed, purls):
        if kind == "deb/debian":
            status.append(debian.installed(name, version, qualifiers["arch"]))
            machines.add(qualifiers["arch"])
    (machine,) = machines - {"all"}
    packages = debian.Packages(debian.CACHE, machine, None, status="\n".join(status))
    return [
        f"Debian has fixed {line}. Update SNAPSHOT in scripts/image_build/debian.py"
        for line in packages.newer()
        if "Debian-Security" in line
    ]


def vulnerable_in_python(purls: Sequence[str], index: str) -> list[str]:
    """Returns a line for each vulnerability that PyPI knows. Raises NoResponse if a look-up fails."""
    packages = [(name, version) for kind, name, version, _ in map(parsed, purls) if kind == "pypi"]

    def look_up(package: tuple[str, str]) -> list[str]:
        name, version = package
        try:
            with urllib.request.urlopen(f"{index}/pypi/{name}/{version}/json", timeout=TIMEOUT_S) as response:
                return describe_advisories(name, version, json.load(response))
        except OSError as error:
            raise NoResponse(f"{index} did not respond for {name} {version}: {error}") from error

    with ThreadPoolExecutor(CONCURRENT_REQUESTS) as pool:
        return [line for lines in pool.map(look_up, packages) for line in lines]


def describe_advisories(name: str, version: str, response: Mapping[str, Any]) -> list[str]:
    return [
        f"{name} {version} has {' '.join([each['id'], *each['aliases']])}. "
        f"Fixed in: {', '.join(each['fixed_in']) or 'no version yet'}. "
        f"Run scripts/generate/lock --upgrade-package {name}"
        for each in response.get("vulnerabilities", ())
        if not each.get("withdrawn")
    ]


def parsed(purl: str) -> tuple[str, str, str, dict[str, str]]:
    """Parses a URL such as pkg:deb/debian/libc6@2.36-9?arch=amd64 into (kind, name, version, qualifiers)."""
    parts = urlsplit(purl)
    kind, _, rest = parts.path.rpartition("/")
    name, _, version = rest.rpartition("@")
    qualifiers = {key: each[0] for key, each in parse_qs(parts.query).items()}
    return kind, unquote(name), unquote(version), qualifiers


if __name__ == "__main__":
    main()
