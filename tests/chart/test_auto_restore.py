"""The chart passes `config.auto_restore` on, and its probes let a restore take any time."""

import pytest

from tests.chart.rendering import objects, one


@pytest.mark.parametrize(("is_on", "path"), [(True, "/livez"), (False, "/startupz")])
def test_the_startup_probe_does_not_wait_for_a_restore(is_on: bool, path: str) -> None:
    values = {"snapshots": {"url": "file:///store"}, "config": {"auto_restore": is_on}}
    container = one(objects(values), "StatefulSet")["spec"]["template"]["spec"]["containers"][0]
    assert ("--auto-restore" in container["args"]) == is_on
    assert container["startupProbe"]["httpGet"]["path"] == path
    assert container["readinessProbe"]["httpGet"]["path"] == "/readyz"
