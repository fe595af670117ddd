"""The chart accepts the values of the latest release, and rejects those that were removed."""

from __future__ import annotations

from typing import Any

import helm_python
import pytest
import yaml

from tests.chart.rendering import objects, pod_of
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
