"""The chart works with the values and the image of the latest release, and rejects removed values."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

import click
import helm_python
import pytest
import yaml

from cluster.cli import cli
from tests.chart.rendering import objects, pod_of
from tests.releases.deployments import CEPH, VALUES
from tests.releases.history import LATEST


def test_the_default_values_of_the_latest_release_render() -> None:
    values = yaml.safe_load((LATEST.golden / "values.yaml").read_text())
    assert pod_of(objects(values))["spec"]["containers"]


@pytest.mark.parametrize(
    ("group", "name", "value"),
    [
        ("config", "snapshots_kept", 1000),
        ("config", "snapshots_age_seconds_max", 86400),
        ("config", "workers", 2),
        ("restore", "until", "2001-01-01T00:00:00Z"),
    ],
)
def test_a_removed_value_fails_the_upgrade(group: str, name: str, value: Any) -> None:
    """If the chart ignored a retention setting, the leader would delete backups that it used to keep."""
    with pytest.raises(helm_python.HelmError, match=name):
        objects({group: {name: value}}, is_upgrade=True)


def test_the_chart_runs_only_commands_that_today_and_the_latest_release_have() -> None:
    """A rollback may change only the image."""
    released = json.loads((LATEST.golden / "surface.json").read_text())["commands"]
    drill = {"snapshots": CEPH, "restore": {"drill": True, "copy": True}}
    recover = {"recover": {"cluster": "ab" * 16}}
    calls = [
        call for values in (*VALUES.values(), drill, recover) for call in calls_of_raftkv(objects(values))
    ]
    names = set()
    for words in calls:
        name, command = "raftkv", cli
        while isinstance(command, click.Group):
            word = words.pop(0)
            assert word in command.list_commands(click.Context(command)), f"{name} {word}"
            name, command = f"{name} {word}", command.get_command(click.Context(command), word)
        flags = {word.partition("=")[0] for word in words if word.startswith("--")}
        assert flags <= {flag for parameter in command.params for flag in parameter.opts}, name
        assert flags <= {form.split()[0] for form in released[name]["accepts"]}, name
        names.add(name.removeprefix("raftkv "))
    assert names >= {"serve", "member reconcile", "backup drill", "backup restore", "cluster recover"}


def calls_of_raftkv(value: Any) -> Iterator[list[str]]:
    """Yields the arguments of each container that runs raftkv, directly or in a line of its script."""
    if isinstance(value, dict) and "image" in value:
        if "command" not in value:
            yield value["args"]
            return
        script, *arguments = value["command"][2:]
        for line in re.findall(r"(?m)^ *raftkv (\w+ \w+ .*)", script):
            yield line.split() + (arguments if '"$@"' in line else [])
    elif isinstance(value, dict | list):
        for child in value.values() if isinstance(value, dict) else value:
            yield from calls_of_raftkv(child)
