"""A sample of the network faults. The soak covers every route and node, and enforces recovery times."""

from pathlib import Path

import pytest

from tests.applications.network import applications_behind, examples_behind, partitioned_node, paused_node

pytestmark = pytest.mark.needs("curl", "jq", "haproxy", "mounts", "namespaces")


@pytest.mark.pre_release
def test_every_example_leaves_a_broken_node_behind_one_address(tmp_path: Path) -> None:
    with examples_behind("service", tmp_path) as site:
        for fault, node in ((partitioned_node, "n1"), (paused_node, "n2")):
            assert site.apply(fault, node).keys() == set(applications_behind("service"))
