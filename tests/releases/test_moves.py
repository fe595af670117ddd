"""Today's code copies every release's store whole, and finishes a move that a release has begun."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest

from raftkv.client import SyncClient
from tests.releases.archives import assert_has_every_value, extract, raftkv
from tests.releases.history import RELEASES, TODAY, MixedCluster, Release, checkout
from tests.releases.stored_values import settings, start_and_write_values
from tests.support.waiting import wait_until

WITH_MOVES = RELEASES[3:]  # Earlier ones switched at once, and copied nothing.


def status_of(store: Path) -> dict:
    return json.loads(raftkv("backup", "status", "--from", store.as_uri(), "-o", "json"))


@pytest.mark.soak
@pytest.mark.needs("git history")
@pytest.mark.parametrize("stage", ["copying", "switched"])
@pytest.mark.parametrize("release", WITH_MOVES, ids=str)
def test_a_move_that_a_release_began_is_finished(release: Release, stage: str, tmp_path: Path) -> None:
    old, new, mirror = (tmp_path / name for name in ("store", "new", "mirror"))
    with MixedCluster(tmp_path, checkout(release), nodes=1) as cluster:
        cluster.own_args["n1"] = settings(tmp_path)
        start_and_write_values(cluster)
        before = status_of(old)
        cluster.own_args["n1"] = settings(tmp_path, store="new")
        (stop_while_copying if stage == "copying" else stop_after_the_switch)(cluster)
        assert list(new.glob("objects/values.*"))
        assert not status_of(new)["move_finished"]

        cluster.builds["n1"] = TODAY
        assert_has_every_value(cluster)
        wait_until(lambda: status_of(new)["move_finished"], "the move")
        shutil.rmtree(old)
        wait_mirrored(cluster, mirror)

    for store in (new, mirror):
        (span,) = status_of(store)["restorable"]
        assert span["from"] == before["restorable"][0]["from"]
        for snapshot in (*before["bytes_of"], "latest"):
            raftkv("backup", "verify", snapshot, "--from", store.as_uri())


@pytest.mark.soak
@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_the_store_of_a_release_is_mirrored_whole(
    release: Release, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, mirror = (
        extract(release.golden / "plain.tar.xz", tmp_path, monkeypatch) / "store",
        tmp_path / "mirror",
    )
    before = status_of(store)
    arguments = ["--snapshots", store.as_uri(), "--mirror", mirror.as_uri()]
    with MixedCluster(tmp_path, TODAY, nodes=1, auth=True, extra_args=arguments) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        wait_until(lambda: cluster.status("n1")["mirror"]["lag_s"] is not None, "the mirror")

    for copy in (store, mirror):
        after = status_of(copy)
        assert after["restorable"][0]["from"] == before["restorable"][0]["from"]
        assert (len(after["restorable"]), after["damaged"]) == (len(before["restorable"]), {})
    for snapshot in status_of(store)["bytes_of"].keys() & before["bytes_of"].keys():
        raftkv("backup", "verify", snapshot, "--from", mirror.as_uri())


def wait_mirrored(cluster: MixedCluster, mirror: Path) -> None:
    with SyncClient(cluster.api_urls(), timeout_s=100) as client:
        snapshot = client.create_snapshot()["id"]
    wait_until(lambda: list(mirror.glob(f"objects/*{snapshot}*.manifest")), "the mirror")
    wait_until(lambda: not any(status["alarms"] for status in cluster.statuses().values()), "an alarm stays")


def stop_while_copying(cluster: MixedCluster) -> None:
    """The move can't switch while no store has the values of some key."""
    cluster.stop("n1")
    largest = max(cluster.data_dir.glob("store/objects/values.*"), key=lambda path: path.stat().st_size)
    hidden = {path: path.read_bytes() for path in cluster.data_dir.glob(f"*/objects/{largest.name}")}
    for path in hidden:
        path.unlink()
    cluster.start("n1")
    cluster.wait_ready()
    wait_until(lambda: "the values of" in cluster.status("n1")["store_move"]["error"])
    cluster.kill("n1")
    for path, data in hidden.items():
        path.write_bytes(data)


def stop_after_the_switch(cluster: MixedCluster) -> None:
    """The last step of a move marks the old store. It hangs if a pipe takes the place of that mark."""
    cluster.stop("n1")
    (catalogue,) = cluster.data_dir.glob("store/**/*.catalogue")
    os.mkfifo(mark := catalogue.with_suffix(".superseded"))
    cluster.start("n1")
    cluster.wait_ready()
    wait_until(lambda: cluster.status("n1")["store_move"]["store"].endswith("/new"))
    cluster.kill("n1")
    mark.unlink()
