"""One fixed workload gets the same responses, and is counted in the same way, as with the latest release."""

from __future__ import annotations

import json
import os
import re
import subprocess
import time
from pathlib import Path
from typing import Any

import pytest

from raftkv.client import SyncClient
from tests.releases.comparison import assert_compatible
from tests.releases.history import LATEST, TODAY, Build, MixedCluster, checkout
from tests.releases.removals import DELIBERATE
from tests.releases.workload import commands, etcd, library, metrics, rest, situations, sweeps
from tests.support.waiting import HANG_S, wait_settled

pytestmark = pytest.mark.needs("git history")

# The results of the latest release that were changed on purpose, as patterns for the differences in each
# part. Each has its reason here, and an entry in the changelog. A new release empties the lists.
NO_STORE = r"> cache-control > was .*no-cache.*, is .*no-store"  # A browser returned stale bodies.
CORRECTED: dict[str, list[str]] = {
    "rest": [NO_STORE],
    "etcd": [],
    # These series were always 0.
    "metrics": [r"raftkv_worker\w+\{\} is gone", r"raftkv_not_ready\{reason=leader_url\} is gone"],
    "process": [],
    "refusals": [NO_STORE],
    "operations": [NO_STORE],
    "without a quorum": [NO_STORE],
    "limits": [NO_STORE],
    "commands": [
        r"^backup export .* > stdout > length > ",  # An export ends with its checksum.
        # An undo needs --yes in a script. A pipe gets whole values, and with --keys-only nothing but keys.
        r"> undo > .* --yes ",
        r"^kv export .* --format properties > stdout > ",  # It begins with a comment.
        r"^kv txn txn.json > exit > was 0, is 4",  # Its failure branch only reads.
        r"^kv list > stdout > .*…",
        r"^kv list c/ --keys-only > stdout",
        r"^etcd-config -- --name n1 --unknown-flag > stdout > ",  # It has a line for `auth`.
    ],
    "library": [r"^c\.export_lines\(.* > returns > 0 > "],  # Its first line announces that.
}
# What the workload does not reach, and why. The tests below require everything else of the latest release.
UNREACHED_ROUTES = {
    "POST /v1/cluster/members/{id}/promote": "It needs a fourth node.",
    "POST /v1/cluster/members/{id}/replace": "It needs a fourth node.",
}
UNREACHED_HEADERS = {"Raftkv-Predecessors": "It needs a restored cluster."}
UNPROVOKED = {
    "They need a race.": "change_in_flight draining in_flight leader_changed overloaded result_unavailable "
    "transfer_failed",
    "They need a fault of the machine or the store.": "disk_space_low internal memory_low not_audited "
    "snapshot_damaged store_unavailable value_lost",
    "They need much data or time.": "idempotency_expired request_timeout too_many_leases too_many_roles "
    "too_many_quotas too_many_tokens value_not_inline",
    "The workload's HTTP client can't send this.": "http_version",
}
# A busy machine must cause neither an election nor a timeout.
PATIENT = ["--election-timeout-ms-min=5000", "--election-timeout-ms-max=6000", "--timeout-seconds=60"]

# The commands meet a lock and an election that another client holds.
HOLD = """
POST /v1/locks/held | {"ttl": "1d"}
POST /v1/elections/held | {"ttl": "1d", "value": "another"}
"""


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
            observed["refusals"] = rest.observe(cluster, sweeps.refusals())
            short = [lease for lease in client.leases() if lease["ttl_ms"] < 3_600_000]
            assert not short, "an expiry would change the revision at an arbitrary time"
        observed["library"] = run_program(build, "library", cluster, store)
        rest.observe(cluster, HOLD)
        observed["commands"] = run_program(build, "commands", cluster, store, "STEPS")
        observed["operations"] = rest.observe(cluster, situations.OPERATIONS)
        assert cluster.leader() == "n1", "an election has disturbed the workload"
        observed["process"] = {
            "audit log": audit,
            "exit code after SIGTERM": cluster.stop("n3", HANG_S),
            "fields of every line in the log": common_fields(cluster.log_path("n3")),
        }
        observed["without a quorum"] = {
            **situations.observe_stall(cluster),
            **rest.observe(cluster, situations.LEADERLESS + sweeps.without_leader()),
            **run_program(build, "commands", cluster, store, "LEADERLESS"),
        }
    observed["limits"] = situations.observe_limits(build, directory / "limits")

    text = json.dumps(observed).replace(str(directory), "DIRECTORY")
    for name in cluster.names:
        text = text.replace(cluster.api_url(name), f"URL of {name}")
        text = text.replace(cluster.raft_address(name), f"address of {name}")
    return json.loads(text)


def common_fields(log: Path) -> list[str]:
    return sorted(set.intersection(*(set(json.loads(line)) for line in log.read_text().splitlines())))


def run_program(
    build: Build, part: str, cluster: MixedCluster, store: str, *arguments: str
) -> dict[str, Any]:
    (directory := cluster.data_dir / part).mkdir(exist_ok=True)
    urls = [cluster.api_url(name) for name in cluster.names if cluster.alive(name)]
    environment = {
        **os.environ,
        "RAFTKV_ENDPOINTS": ",".join(urls),
        "NODE": urls[0].removeprefix("http://"),
        "RAFTKV_TOKEN_FILE": str(cluster.token_path),
        "XDG_CONFIG_HOME": str(directory),
        "STORE": store,
    }
    command = build.python("-m", f"tests.releases.workload.{part}", "observed.json", *arguments)
    subprocess.run(command, cwd=directory, env=environment, stdin=subprocess.DEVNULL, check=True)
    return json.loads((directory / "observed.json").read_text())


@pytest.fixture(scope="module")
def observed(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    builds = checkout(LATEST), TODAY
    return [run_workload(build, tmp_path_factory.mktemp("workload")) for build in builds]


@pytest.mark.parametrize("part", CORRECTED)
def test_the_workload_has_the_results_of_the_latest_release(
    observed: list[dict[str, Any]], part: str
) -> None:
    released, today = observed
    assert_compatible(released[part], today[part], CORRECTED[part])


def responses_to(released: dict[str, Any]) -> list[tuple[str, dict[str, Any]]]:
    parts = ("rest", "refusals", "operations", "without a quorum", "limits")
    return [(step, each) for part in parts for step, each in released[part].items() if "headers" in each]


def test_every_route_succeeds(observed: list[dict[str, Any]]) -> None:
    missing = []
    for route in sweeps.ROUTES:
        pattern = re.compile(re.sub(r"\{\w+\}", r"[^ ?]+", route) + r"($|[ ?])")
        found = [each for step, each in responses_to(observed[0]) if pattern.match(step)]
        if not any(each["status"] < 300 for each in found):
            missing.append(route)
    assert missing == list(UNREACHED_ROUTES)


def test_every_parameter_and_header_is_used(observed: list[dict[str, Any]]) -> None:
    responses = responses_to(observed[0])
    accepted = " ".join(step for step, each in responses if each["status"] < 400 and "=-1 |" not in step)
    received = {header for _, each in responses for header in each["headers"]}
    missing = set()
    for operation in sweeps.ROUTES.values():
        for place, name in map(str.split, operation["parameters"]):
            if place != "path" and not re.search(rf"[?&]{name}\b|\| {name}:", accepted):
                missing.add(name)
        for response in operation["responses"].values():
            missing |= {header for header in response["headers"] if header.lower() not in received}
    assert missing == set(UNREACHED_HEADERS)


def test_every_error_code_is_provoked(observed: list[dict[str, Any]]) -> None:
    documented = {
        code
        for operation in sweeps.ROUTES.values()
        for response in operation["responses"].values()
        for code in response["codes"]
    }
    text = json.dumps([each for _, each in responses_to(observed[0])])
    provoked = set(re.findall(r'"code": "\\"(\w+)', text))
    assert documented - provoked == {code for codes in UNPROVOKED.values() for code in codes.split()}


def test_every_command_and_client_method_is_called() -> None:
    groups = {name.rpartition(" ")[0] for name in sweeps.SURFACE["commands"]}
    commands_kept = (
        name
        for name in sweeps.SURFACE["commands"].keys() - groups
        if not any(re.search(pattern, f"commands > {name} is gone") for pattern in DELIBERATE)
    )
    names = (name.removeprefix("raftkv ") for name in commands_kept)
    assert not [
        name for name in names if not re.search(rf"(?m)(^|\? |head |settings |= ){name}\b", commands.STEPS)
    ]
    members = sweeps.SURFACE["client"]["SyncClient"]
    methods = (name for name in members if name.startswith(".") and "accepts" in members[name])
    # `run` takes a coroutine function, which an expression can't define.
    assert [name for name in methods if f"{name}(" not in library.STEPS] == [".run"]
