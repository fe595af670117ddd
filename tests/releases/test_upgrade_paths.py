"""Real clusters of releases that cannot share a cluster with today's code are upgraded as the manual says.

Either all nodes stop and start on the new release, or they pass through a release that has `LEVEL_MIN`.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from cluster.cli import cli
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.layout.store import BackupStore
from raftkv.client import SyncClient
from raftkv.levels import LEVEL_MIN
from tests.cluster.advice import Operator
from tests.releases.archives import raftkv
from tests.releases.history import RELEASES, TODAY, Build, MixedCluster, Release, checkout, release_of
from tests.support.waiting import HANG_S, wait_until

pytestmark = pytest.mark.needs("git history")

TOO_OLD = release_of("0.10.0")
INTERMEDIATE = release_of("0.11.0")  # It can share a cluster with both `TOO_OLD` and today's code.
NEVER_CAMPAIGNS = ["--election-timeout-ms-min", "60000", "--election-timeout-ms-max", "61000"]


class OldCluster(MixedCluster):
    """Remembers the acknowledged writes. It sends plain HTTP, since today's client needs newer nodes."""

    def __init__(self, directory: Path, release: Release) -> None:
        self.store = (directory / "store").as_uri()
        super().__init__(directory / "nodes", checkout(release), extra_args=["--snapshots", self.store])
        self.keys: list[str] = []

    def write(self, name: str) -> None:
        key = f"kept/{len(self.keys):03}"
        request = urllib.request.Request(f"{self.api_url(name)}/v1/kv/{key}", key.encode(), method="PUT")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        def is_acknowledged() -> bool:
            try:
                opener.open(request, timeout=HANG_S).close()
            except urllib.error.HTTPError as error:
                error.close()
                return False
            except OSError:
                return False
            return True

        wait_until(is_acknowledged, f"{name} accepts no write")
        self.keys.append(key)

    def restart_on(self, build: Build, *names: str) -> None:
        """Stops all these nodes before it starts any."""
        for name in names:
            self.stop(name, HANG_S)
        for name in names:
            self.builds[name] = build
            self.start(name)

    def assert_upgraded(self) -> None:
        """Every node is at today's level, and has every key and the same hash of its state."""
        self.wait_ready()
        wait_until(lambda: self.levels() == {TODAY.level}, "the level does not rise")
        for name in self.names:
            self.write(name)
        for name in self.names:
            with SyncClient(self.api_url(name), timeout_s=100) as client:
                items = client.list("kept/")
                assert {item.key: item.value for item in items} == {key: key.encode() for key in self.keys}
        wait_until(self._hashes_agree, "the members' hashes differ")

    def _hashes_agree(self) -> bool:
        states = {(each["applied_index"], each["agreement"]["hash"]) for each in self.statuses().values()}
        return len(states) == 1 and all(states.pop())


@contextmanager
def running(directory: Path, release: Release) -> Iterator[OldCluster]:
    with OldCluster(directory, release) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        cluster.wait_level()
        cluster.write(cluster.wait_leader())  # A follower of the first release would redirect.
        yield cluster


@pytest.mark.parametrize(
    "release",
    [
        pytest.param(each, marks=() if each.version == "0.5.0" else pytest.mark.pre_release)
        for each in RELEASES
    ],
    ids=str,
)
def test_a_majority_of_a_killed_cluster_starts_on_the_new_release(release: Release, tmp_path: Path) -> None:
    with running(tmp_path, release) as cluster:
        leader = cluster.wait_leader()
        checkout(release).raftkv("snapshot", "create", "--endpoints", cluster.api_url(leader))
        for _ in range(20):
            cluster.write(leader)
        cluster.kill_all()

        cluster.restart_on(TODAY, "n1", "n2")
        cluster.write("n2")
        # A follower may relay the leader's response before it has applied the entries before that write.
        wait_until(lambda: cluster.status("n2")["protocol_level"] == LEVEL_MIN)

        cluster.restart_on(TODAY, "n3")
        cluster.assert_upgraded()
        cluster.stop_all()

    raftkv("backup", "verify", "--strict", "--from", cluster.store)
    exported = map(json.loads, raftkv("backup", "export", "--from", cluster.store).splitlines())
    assert [item["key"] for item in exported if "key" in item] == cluster.keys


@pytest.mark.soak
@pytest.mark.advice("other_protocol")
@pytest.mark.parametrize(
    ("first", "way"), [("n1", "through 0.11.0"), ("n3", "stop all nodes"), ("n2", "roll back first")]
)
def test_a_node_that_skips_a_release_is_refused_and_both_ways_work(
    first: str, way: str, tmp_path: Path
) -> None:
    with running(tmp_path, TOO_OLD) as cluster:
        others = [name for name in cluster.names if name != first]
        cluster.stop(first, HANG_S)
        cluster.write(others[0])
        before = durable_state(cluster.node_dir(first))

        cluster.restart_on(TODAY, first)
        refusal = wait_until(partial(logged, cluster, first, "refused_by_peer"), "no refusal is logged")
        for words in ("release 0.10.0 (protocol level 12)", "run 0.11.0 on every member", "stop all members"):
            assert words in refusal
        for name in others:
            cluster.write(name)
        wait_until(lambda: b"stop all members" in cluster.get(first, "/readyz").body, "/readyz has no advice")
        for command, exit_code in (("status", 5), ("doctor", 1), ("cluster health", 2)):
            result = CliRunner().invoke(cli, [*command.split(), "--endpoints", cluster.api_url(others[0])])
            assert (result.exit_code, type(result.exception)) == (exit_code, SystemExit), command
            assert "it runs raftkv 0.10.0" in result.output, command
        listed = raftkv("member", "list", "--endpoints", ",".join(cluster.api_urls()))  # for install.sh
        assert [line.split("\t")[0] for line in listed.splitlines()[1:]] == list(cluster.names)
        cluster.stop(first, HANG_S)
        assert durable_state(cluster.node_dir(first)) == before

        if way == "roll back first":
            cluster.restart_on(checkout(TOO_OLD), first)
            cluster.wait_ready()
            cluster.write(first)
        if way != "through 0.11.0":
            cluster.restart_on(TODAY, *cluster.names)
        else:
            for build in (checkout(INTERMEDIATE), TODAY):
                for name in (first, *others):
                    cluster.restart_on(build, name)
                    cluster.wait_ready()
                    cluster.write(name)
                cluster.wait_level()
        cluster.assert_upgraded()


def logged(cluster: MixedCluster, name: str, words: str) -> str:
    return next(
        (line for line in cluster.last_log_lines(name, 1000, only_last_run=True) if words in line), ""
    )


def durable_state(directory: Path) -> dict[str, Any]:
    """Describes a member's identity, snapshots, vote and log. Every start rewrites the journal's files."""
    segments = json.loads(raftkv("journal", "inspect", directory, "-o", "json"))["segments"]
    records = [record for each in segments for frame in each["frames"] for record in frame["records"]]
    return {
        "files": {
            path: path.read_bytes() for path in (directory / "identity.json", *directory.glob("snapshots/*"))
        },
        "vote": [record for record in records if record["kind"] == "hard_state"][-1],
        "log": {record["index"]: record["term"] for record in records if {"index", "term"} <= record.keys()},
    }


def test_a_node_is_not_ready_under_a_leader_whose_level_is_too_low(tmp_path: Path) -> None:
    """The leader raises the level only once every member supports it, and n3 is down on the old release."""
    with running(tmp_path, TOO_OLD) as cluster:
        cluster.stop("n3", HANG_S)
        cluster.own_args["n1"] = NEVER_CAMPAIGNS
        cluster.stop("n1", HANG_S)
        cluster.restart_on(checkout(INTERMEDIATE), "n2")
        cluster.restart_on(TODAY, "n1")
        cluster.write("n2")
        wait_until(lambda: (cluster.status("n1") or {}).get("leader") == "n2", "n1 does not follow n2")

        status, body = cluster.get("n1", "/readyz")
        assert status == 503
        assert f"protocol level {TOO_OLD.level}" in body.decode()
        assert "run 0.11.0 on every member" in body.decode()

        cluster.restart_on(TODAY, "n3")
        cluster.wait_ready()
        cluster.write("n1")
        cluster.own_args.clear()
        cluster.restart_on(TODAY, "n1")
        cluster.wait_ready()
        cluster.restart_on(TODAY, "n2")
        cluster.assert_upgraded()


@pytest.mark.soak
@pytest.mark.advice("release_too_old")
def test_there_is_no_way_back_once_the_level_has_risen(tmp_path: Path) -> None:
    with running(tmp_path, TOO_OLD) as cluster:
        cluster.restart_on(TODAY, *cluster.names)
        cluster.assert_upgraded()
        cluster.restart_on(checkout(TOO_OLD), "n3")
        assert cluster.wait_stopped("n3", HANG_S) == 1
        assert re.search(
            "release_too_old|written by a newer release", "\n".join(cluster.last_log_lines("n3"))
        )
        cluster.restart_on(TODAY, "n3")
        cluster.assert_upgraded()


@pytest.mark.advice("old_release")
@pytest.mark.soak
def test_a_new_member_with_an_old_release_is_upgraded(tmp_path: Path) -> None:
    with MixedCluster(tmp_path, TODAY) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        cluster.wait_level()
        operator = Operator(cluster)
        cluster.stop("n3")
        cluster.builds["n3"] = checkout(TOO_OLD)
        operator.readmit("n3")
        operator.sees_logged("n3", "upgrade n3")
        cluster.builds["n3"] = TODAY
        operator.restart("n3")
        operator.finds_all_well()


def test_disks_from_before_the_upgrade_are_noticed_after_a_run_without_backups(tmp_path: Path) -> None:
    """The node reaches the level of epochs within a term, while it has no store to compare."""
    short_journal = ["--archive-backlog-bytes-max=0", "--snapshot-log-bytes-max=64KiB"]
    flags = ["--snapshots", (tmp_path / "store").as_uri(), *short_journal]
    old = checkout(TOO_OLD)
    with MixedCluster(tmp_path / "nodes", old, nodes=1) as cluster:

        def run(build: Build, arguments: list[str], writes: int) -> None:
            cluster.builds["n1"], cluster.own_args = build, {"n1": arguments}
            cluster.start_all()
            cluster.wait_ready()
            cluster.wait_level()
            with SyncClient(cluster.api_urls(), timeout_s=60) as client:
                for _ in range(writes):
                    client.put("filler", os.urandom(5_000))
                client.create_snapshot()
            cluster.stop_all()

        run(old, flags, writes=1)
        shutil.copytree(cluster.node_dir("n1"), tmp_path / "copy")
        run(old, flags, writes=20)
        shutil.rmtree(cluster.node_dir("n1"))
        (tmp_path / "copy").rename(cluster.node_dir("n1"))
        run(TODAY, ["--snapshots=none", *short_journal], writes=80)

        cluster.own_args = {"n1": flags}
        cluster.start_all()
        cluster.wait_ready()
        wait_until(lambda: any(map(cluster.status("n1")["archive"].get, ("diverged", "uploads"))))
        assert cluster.status("n1")["archive"]["diverged"]


def test_copies_from_an_upgraded_cluster_without_a_store_have_an_epoch(tmp_path: Path) -> None:
    old, copies = checkout(TOO_OLD), tmp_path / "copies"
    with MixedCluster(tmp_path / "nodes", old, nodes=1) as cluster:
        for build in (old, TODAY):
            cluster.builds["n1"] = build
            cluster.stop_all()
            cluster.start_all()
            cluster.wait_ready()
            cluster.wait_level()

        def has_epoch() -> bool:
            command = "backup", "create", str(copies), "--endpoints", cluster.api_url("n1")
            assert CliRunner().invoke(cli, command).exit_code == 0
            catalogue = BackupStore(DirectoryBucket(copies)).catalogue(cluster.status("n1")["cluster_id"])
            return bool(catalogue.snapshots[-1].epoch)

        wait_until(has_epoch)
