"""Runs the documentation's examples verbatim, except for the ports. Each page gets its own cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.local import find_base_port
from tests.documentation.examples import examples
from tests.documentation.walk import NODES, PATH, START_CLUSTER, UP, Walk

DOCS = Path(__file__).parents[2] / "docs"
# Other tests cover these pages. The tutorial, Ceph and k6 need a checkout (test_readme.py). Patroni needs
# PostgreSQL and its user (tests/etcd/test_patroni.py). Pages that start etcd or Kubernetes need the default
# ports (tests/etcd/test_moving.py and test_kubernetes.py). Embedded nodes need no cluster
# (tests/embedded/test_page.py). The production page needs several hosts (test_init_hosts.py), Compose needs
# Docker (test_container.py), and Helm a whole Kubernetes (scripts/campaigns/kubernetes.py).
ELSEWHERE = {
    "ceph.md",
    "containers.md",
    "embedded.md",
    "kubernetes.md",
    "kubernetes-on-raftkv.md",
    "load-testing.md",
    "moving-from-etcd.md",
    "objects.md",
    "objects-reference.md",
    "patroni.md",
    "production.md",
    "tutorial.md",
}
PAGES = [
    page
    for page in sorted(DOCS.glob("*.md"))
    if page.name not in ELSEWHERE and any(examples(page.read_text()))
]


def test_pages_with_examples_exist() -> None:
    assert {"coordination.md", "http.md", "client.md"} <= {page.name for page in PAGES}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_every_example_prints_its_documented_output(page: Path, tmp_path: Path) -> None:
    text = page.read_text()
    starts = any(UP.match(example.text) for example in examples(text))
    with Walk(tmp_path, environment={"PATH": PATH}, base_port=find_base_port(NODES)) as walk:
        assert walk.run_page(text if starts else START_CLUSTER + text) > 0
