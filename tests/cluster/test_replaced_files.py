"""A running node keeps its own code when another version is installed under it."""

import shutil
import subprocess
from urllib.request import urlopen

import pytest

from raftkv.client import SyncClient
from tests.releases.history import ROOT, TODAY, Build, MixedCluster
from tests.support.waiting import HANG_S, wait_until

METADATA = "raftkv.dist-info/METADATA"


@pytest.fixture
def build(tmp_path):
    site = tmp_path / "site"
    for package in ("raftkv", "cluster"):
        shutil.copytree(ROOT / package, site / package)
    (site / METADATA).parent.mkdir()
    (site / METADATA).write_text("Name: raftkv\nVersion: 1.0\n")
    return Build(site, TODAY.level)


def test_a_node_serves_its_own_version_until_it_is_restarted(build, tmp_path):
    settings = ["--snapshots", (tmp_path / "store").as_uri(), "--drill-interval", "1s"]
    with MixedCluster(tmp_path / "data", build, nodes=1, extra_args=settings) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        (build.root / METADATA).write_text("Name: raftkv\nVersion: 2.0\n")
        wait_until(lambda: "drill_skipped" in cluster.log_path("n1").read_text(), "a skipped drill")
        for file in (build.root / "raftkv").rglob("*.*"):
            file.write_text("raise SystemExit('version 2.0')")

        for path in ("/openapi.json", "/docs", "/", "/console/main.js", "/metrics", "/v1/status"):
            with urlopen(cluster.api_url("n1") + path, timeout=HANG_S) as response:
                assert b"SystemExit" not in response.read(), path
        with SyncClient(cluster.api_urls()) as client:
            client.put("key", "value")
        assert cluster.statuses()["n1"]["version"] == "1.0"
        assert cluster.stop("n1", HANG_S) == 0


@pytest.mark.parametrize(("installed", "error"), [("1.0", ""), ("2.0", "but 2.0 is installed: restart it")])
def test_a_late_import_needs_the_same_version(build, installed, error):
    code = f"""
import pathlib, sys
from raftkv.system.build import SameVersionImports
sys.meta_path.insert(0, SameVersionImports())
pathlib.Path(sys.argv[1]).write_text("Name: raftkv\\nVersion: {installed}")
import raftkv.levels
"""
    result = subprocess.run(build.python("-c", code, build.root / METADATA), capture_output=True, text=True)
    assert bool(result.returncode) == bool(error), result.stderr
    assert error in result.stderr
