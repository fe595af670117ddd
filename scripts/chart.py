#!/usr/bin/env python3
"""Writes the parts of helm/raftkv that are generated. Run it after changing their sources.

scripts/chart.py            writes them
scripts/chart.py --check    lists those that are out of date

    files/                the alert rules and the dashboard: a chart can only use its own files
    values.schema.json    what `config` may hold, from the settings of `raftkv serve`
    Chart.yaml            the icon, from icon.svg, and the version, from pyproject.toml
    README.md             the table of values, from values.yaml: a value's comment is the one above it
"""

from __future__ import annotations

import base64
import json
import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import installed
import yaml

from raftkv.config.deprecated import DEPRECATED
from raftkv.config.settings import SETTINGS

ROOT = installed.ROOT
CHART = ROOT / "helm" / "raftkv"
# The chart sets these itself, from other values.
OWN_SETTINGS = {
    "name",
    "data_dir",
    "api",
    "raft",
    "ops_listen",
    "member",
    "join",
    "rejoin",
    "replace_lost",
    "secret_file",
    "drain_seconds",
    "auth",
    "bootstrap_token_file",
    "tls_cert",
    "tls_key",
    "tls_client_ca",
    "tls_ca",
    "peer_tls_cert",
    "peer_tls_key",
    "peer_tls_ca",
    "snapshots",
    "backup_key_file",
    "encrypt_data_dir",
    "ceph_conf",
    "ceph_keyring",
    "ceph_user",
}
_KEY = re.compile(r"( *)([A-Za-z]+):.*")
_COMMENT = re.compile(r" *# ?(.*)")


def main(words: list[str]) -> int:
    stale = [path for path, text in made() if path.read_text() != text]
    if words == ["--check"]:
        for path in stale:
            print(f"{path.relative_to(ROOT)} is not what scripts/chart.py makes: run it", file=sys.stderr)
        return int(bool(stale))
    for path, text in made():
        path.write_text(text)
    return 0


def made() -> Iterator[tuple[Path, str]]:
    """Each file with the text that it should have."""
    for name in ("alerts.yml", "dashboard.json"):
        yield CHART / "files" / name, (ROOT / "cluster" / "monitoring" / name).read_text()
    icon = base64.b64encode((CHART / "icon.svg").read_bytes()).decode()
    chart = (CHART / "Chart.yaml").read_text()
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    chart = re.sub(r'(?m)(^version: |^appVersion: "|image: raftkv:)[^"\n]+', rf"\g<1>{version}", chart)
    yield CHART / "Chart.yaml", re.sub(r"(?<=;base64,).*", icon, chart)
    schema = (CHART / "values.schema.json").read_text()
    yield (
        CHART / "values.schema.json",
        re.sub(r'(?<=\n    "config": ).*?(?=,\n    "\w)', lambda _: config_schema(), schema, flags=re.DOTALL),
    )
    table = values_table((CHART / "values.yaml").read_text())
    readme = (CHART / "README.md").read_text()
    yield CHART / "README.md", re.sub(r"\| value \|(.*\n)*", lambda _: table + "\n", readme)


# --- the settings ----------------------------------------------------------------------------------------


def config_schema() -> str:
    """One setting a line."""
    lines = [
        f'        "{setting.name}": {json.dumps({"description": setting.help, **setting.kind.schema})}'
        for setting in (*SETTINGS, *DEPRECATED)
        if setting.name not in OWN_SETTINGS
    ]
    return (
        '{\n      "description": "Made by scripts/chart.py.",\n      "type": "object",\n'
        '      "additionalProperties": false,\n      "properties": {\n'
        + ",\n".join(lines)
        + "\n      }\n    }"
    )


# --- the values ------------------------------------------------------------------------------------------


def values_table(text: str) -> str:
    """Raises AssertionError for a value without a comment."""
    values = yaml.safe_load(text)
    rows = ["| value | default | what |", "|---|---|---|"]
    path: list[str] = []
    comment: list[str] = []
    told: list[str] = []  # a value with parts that has one comment for all of them
    for line in text.splitlines():
        if found := _COMMENT.fullmatch(line):
            comment.append(found[1])
            continue
        if found := _KEY.fullmatch(line):
            path = [*path[: len(found[1]) // 2], found[2]]
            within = bool(told) and path[: len(told)] == told
            value = _at(values, path)
            if comment:
                told = path
                rows.append(_row(path, value, comment))
            else:
                assert within or (isinstance(value, dict) and value), f"{'.'.join(path)} has no comment"
        comment = []
    return "\n".join(rows)


def _at(values: Any, path: list[str]) -> Any:
    for name in path:
        values = values[name]
    return values


def _row(path: list[str], value: Any, comment: list[str]) -> str:
    default = json.dumps(value, separators=(", ", ": "))
    return f"| `{'.'.join(path)}` | `{default}` | {' '.join(comment)} |".replace("||", "\\|\\|")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
