"""Runs the documentation's examples verbatim, except for the ports.

Each page starts in its own copy of the folder in which a reader has followed README.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from cluster.local.processes import supervisors_in
from tests.cluster.readme import walk_in_checkout
from tests.documentation.examples import examples
from tests.documentation.walk import FIRST_STEPS, PATH, START_CLUSTER, Walk

DOCS = Path(__file__).parents[2] / "docs"
# Other tests cover these pages. The tutorial, Ceph and k6 need a checkout (test_readme.py). The page that
# starts etcd needs the default ports (tests/etcd/test_moving.py). Embedded nodes need no cluster
# (tests/embedded/test_page.py). The production page needs several hosts (test_init_hosts.py), Compose needs
# Docker (test_container.py), and Helm a whole Kubernetes (scripts/campaigns/kubernetes.py).
ELSEWHERE = {
    "reference/http-api.md",  # test_api_examples.py
    "deploy/docker.md",
    "guide/embed-in-python.md",
    "deploy/kubernetes-helm.md",
    "operate/kubernetes-maintenance.md",  # tests/campaigns/test_runbook_pods.py
    "performance/load-testing.md",
    "etcd/migrate.md",
    "guide/replicated-objects.md",
    "reference/replicated-objects.md",
    "deploy/systemd.md",
    "operate/recovery-kubernetes.md",  # tests/campaigns/test_runbook_pods.py
    "operate/recovery-systemd.md",
    "operate/systemd-maintenance.md",
    "getting-started/tutorial.md",
}
# To save starting a cluster for a few examples, these pages run after a related one, in its cluster.
FOLLOWED_BY = {
    "guide/python-client.md": ("guide/client-in-production.md", "reference/http-api-behavior.md"),
    "guide/import-export.md": ("guide/command-line.md",),
    "operate/monitoring.md": ("operate/credential-rotation.md",),
}
PAGES = [
    page
    for page in sorted(str(path.relative_to(DOCS)) for path in DOCS.rglob("*.md"))
    if page not in ELSEWHERE.union(*FOLLOWED_BY.values()) and any(examples((DOCS / page).read_text()))
]


def test_pages_with_examples_exist() -> None:
    assert {"guide/watches-leases-locks.md", "guide/http-api.md", *FOLLOWED_BY} <= set(PAGES)


@pytest.fixture(scope="module")
def after_readme(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, int]:
    """Returns the data that README's first steps leave, and the base port that its members have recorded."""
    directory = tmp_path_factory.mktemp("readme")
    with walk_in_checkout(directory) as walk:
        walk.run_page(FIRST_STEPS)
    return directory / "raftkv-data", walk.base_port


@pytest.mark.parametrize("page", PAGES)
def test_every_example_prints_its_documented_output(
    page: str, after_readme: tuple[Path, int], tmp_path: Path
) -> None:
    text = (DOCS / page).read_text()
    data, base_port = after_readme
    shutil.copytree(data, tmp_path / data.name, ignore=shutil.ignore_patterns("reserve"))
    with Walk(tmp_path, environment={"PATH": PATH}, base_port=base_port) as walk:
        if next(examples(text)).text != "raftkv down":  # Starting it only for that would be wasted time.
            walk.run_page(START_CLUSTER)
        assert walk.run_page(text) > 0
        for name in FOLLOWED_BY.get(page, ()):
            assert walk.run_page((DOCS / name).read_text()) > 0
        running = {folder.name for folder in tmp_path.iterdir() if supervisors_in(folder)}
        assert running <= {data.name}, "the page must stop its own clusters, or the next one lacks the ports"
