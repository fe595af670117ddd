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
REQUESTS_AT_ONCE = 8
WEAK, NOT_CHECKED = 1, 2  # exit codes


class NoResponse(Exception):
    """The vulnerability lookup failed, so the result is unknown."""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        prog="scripts/vulnerabilities",
    )
    parser.add_argument(
        "bills", nargs="+", type=Path, metavar="FILE", help="such as dist/raftkv-0.1.0-amd64.cdx.json"
    )
    parser.add_argument("--index", default="https://pypi.org", help="where PyPI's JSON API answers")
    options = parser.parse_args()
    found, unanswered = set(), set()
    for bill in options.bills:
        addresses = [each["purl"] for each in json.loads(bill.read_text())["components"]]
        for look in (vulnerable_in_debian, partial(vulnerable_in_python, index=options.index)):
            try:
                found |= set(look(addresses))
            except (NoResponse, debian.AptError) as error:
                unanswered.add(f"NOT CHECKED: {error}")
    for line in (*sorted(found), *sorted(unanswered)):
        print(line)
    if not found and not unanswered:
        print("no known vulnerability")
    sys.exit(WEAK if found else NOT_CHECKED if unanswered else 0)


def vulnerable_in_debian(addresses: Sequence[str]) -> list[str]:
    """A line for each package that Debian has fixed since."""
    status, machines = [], set()
    for kind, name, version, qualities in map(parsed, addresses):
        if kind == "deb/debian":
            status.append(debian.installed(name, version, qualities["arch"]))
            machines.add(qualities["arch"])
    (machine,) = machines - {"all"}
    packages = debian.Packages(debian.CACHE, machine, None, status="\n".join(status))
    return [
        f"Debian has fixed {line}. Take a newer SNAPSHOT in scripts/image_build/debian.py"
        for line in packages.newer()
        if "Debian-Security" in line
    ]


def vulnerable_in_python(addresses: Sequence[str], index: str) -> list[str]:
    """Returns a line for each vulnerability that PyPI knows. Raises NoResponse if a look-up fails."""
    packages = [(name, version) for kind, name, version, _ in map(parsed, addresses) if kind == "pypi"]

    def ask(package: tuple[str, str]) -> list[str]:
        name, version = package
        try:
            with urllib.request.urlopen(f"{index}/pypi/{name}/{version}/json", timeout=TIMEOUT_S) as response:
                return told_by_pypi(name, version, json.load(response))
        except OSError as error:
            raise NoResponse(f"{index} doesn't answer about {name} {version}: {error}") from error

    with ThreadPoolExecutor(REQUESTS_AT_ONCE) as pool:
        return [line for lines in pool.map(ask, packages) for line in lines]


def told_by_pypi(name: str, version: str, response: Mapping[str, Any]) -> list[str]:
    return [
        f"{name} {version} has {' '.join([each['id'], *each['aliases']])}. "
        f"Fixed in: {', '.join(each['fixed_in']) or 'no version yet'}. "
        f"Run scripts/lock --upgrade-package {name}"
        for each in response.get("vulnerabilities", ())
        if not each.get("withdrawn")
    ]


def parsed(address: str) -> tuple[str, str, str, dict[str, str]]:
    """(kind, name, version, qualities) of a package URL, pkg:deb/debian/libc6@2.36-9?arch=amd64."""
    parts = urlsplit(address)
    kind, _, rest = parts.path.rpartition("/")
    name, _, version = rest.rpartition("@")
    qualities = {key: each[0] for key, each in parse_qs(parts.query).items()}
    return kind, unquote(name), unquote(version), qualities


if __name__ == "__main__":
    main()
