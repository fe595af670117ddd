"""One fixed workload gets the same responses, and is counted in the same way, as with the latest release."""

from __future__ import annotations

import json
import os
import subprocess
import time
from pathlib import Path
from typing import Any

import pytest

from raftkv.client import SyncClient
from tests.releases.comparison import assert_compatible
from tests.releases.history import RELEASES, TODAY, Build, MixedCluster, checkout
from tests.releases.workload import etcd, metrics, rest
from tests.waiting import HANG_S, wait_settled

pytestmark = pytest.mark.needs("git history")

# The results of the latest release that were wrong, as patterns for the differences in each part. Each has
# its reason here, and a row in docs/upgrading.md. A new release empties the lists.
CORRECTED: dict[str, list[str]] = {
    "rest": [],
    "etcd": [],
    "metrics": [],
    "process": [],
    "commands": [],
    "library": [],
}
# A busy machine must cause neither an election nor a timeout.
PATIENT = ["--election-timeout-ms-min=5000", "--election-timeout-ms-max=6000", "--timeout-seconds=60"]


def run_workload(build: Build, directory: Path) -> dict[str, Any]:
    store, began_s = (directory / "store").as_uri(), time.monotonic()
    with MixedCluster(directory, build, auth=True, extra_args=[*PATIENT, "--snapshots", store]) as cluster:
        cluster.own_args["n1"] = ["--audit-file", str(directory / "audit")]
        cluster.own_args["n3"] = ["--log-format", "json"]
        cluster.start_all()
        wait_settled(cluster)
        cluster.wait_level()
        with SyncClient(cluster.api_urls(), token=cluster.token, timeout_s=100) as client:
            client.transfer_leadership("n1")
            wait_settled(cluster)
            before = {node: metrics.scrape(cluster, node) for node in ("n1", "n2")}
            observed = {"rest": rest.observe(cluster), "etcd": etcd.observe(cluster)}
            audit = rest.observe_audit(directory / "audit")
            observed["metrics"] = {
                **{
                    node: metrics.observe(before[node], metrics.scrape(cluster, node), began_s)
                    for node in before
                },
                "with a watch": metrics.observe_watch(cluster),
                "after a snapshot": metrics.observe_snapshot(cluster, client, began_s),
            }
        observed |= {part: run_program(build, part, cluster, store) for part in ("library", "commands")}
        assert cluster.leader() == "n1", "an election has disturbed the workload"
        observed["process"] = {
            "audit log": audit,
            "exit code after SIGTERM": cluster.stop("n3", HANG_S),
            "fields of every line in the log": common_fields(cluster.log_path("n3")),
        }

    text = json.dumps(observed).replace(str(directory), "DIRECTORY")
    for name in cluster.names:
        text = text.replace(cluster.api_url(name), f"URL of {name}")
        text = text.replace(cluster.raft_address(name), f"address of {name}")
    return json.loads(text)


def common_fields(log: Path) -> list[str]:
    return sorted(set.intersection(*(set(json.loads(line)) for line in log.read_text().splitlines())))


def run_program(build: Build, part: str, cluster: MixedCluster, store: str) -> dict[str, Any]:
    (directory := cluster.data_dir / part).mkdir()
    environment = {
        **os.environ,
        "RAFTKV_ENDPOINTS": ",".join(cluster.api_urls()),
        "RAFTKV_TOKEN_FILE": str(cluster.token_path),
        "XDG_CONFIG_HOME": str(directory),
        "STORE": store,
    }
    command = build.python("-m", f"tests.releases.workload.{part}", "observed.json")
    subprocess.run(command, cwd=directory, env=environment, stdin=subprocess.DEVNULL, check=True)
    return json.loads((directory / "observed.json").read_text())


@pytest.fixture(scope="module")
def observed(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    builds = checkout(RELEASES[-1]), TODAY
    return [run_workload(build, tmp_path_factory.mktemp("workload")) for build in builds]


@pytest.mark.parametrize("part", CORRECTED)
def test_the_workload_has_the_results_of_the_latest_release(
    observed: list[dict[str, Any]], part: str
) -> None:
    released, today = observed
    assert_compatible(released[part], today[part], CORRECTED[part])
