"""The procedures of `docs/deploy/ceph.md`, on a real Ceph and real nodes under writes."""

from __future__ import annotations

import json
import os
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from raftkv.backup.buckets.rados import Location, RadosBucket
from raftkv.errors import StoreUnavailable
from tests.cluster.manual import quoted
from tests.cluster.store_site import COLD_BYTES, Site, running, under_writes
from tests.support.ceph import Ceph, running_ceph
from tests.support.waiting import wait_until

pytestmark = pytest.mark.soak


def test_a_pool_and_a_user_are_set_up_and_used(
    tmp_path: Path, ceph: Ceph, monkeypatch: pytest.MonkeyPatch
) -> None:
    def as_administrator(line: str, user: str) -> None:
        """The test's Ceph has a pool and a user of the page's names already."""
        names = {"raftkv-mirror": "manual-mirror", "client.raftkv": f"client.{user}", "raftkv": "manual"}
        environment = {**os.environ, "CEPH_CONF": str(ceph.directory / "ceph.conf")}
        subprocess.run(["bash", "-c", quoted(line, names)], cwd=tmp_path, env=environment, check=True)

    for line in (
        "ceph osd pool create raftkv",
        "ceph osd pool application enable raftkv raftkv",
        "ceph auth get-or-create client.raftkv mon 'allow r' osd 'allow rwx pool=raftkv' "
        "> ceph.client.raftkv.keyring",
        "ceph auth caps client.raftkv mon 'allow r' "
        "osd 'allow rwx pool=raftkv, allow rwx pool=raftkv-mirror'",
    ):
        as_administrator(line, "manual")
    ceph.admin("osd", "pool", "create", "manual-mirror")
    for line in (
        "ceph-authtool --create-keyring ceph.client.raftkv.keyring --name client.raftkv --gen-key "
        "--cap mon 'allow r' --cap osd 'allow rwx pool=raftkv'",
        "ceph auth import -i ceph.client.raftkv.keyring",
    ):
        as_administrator(line, "imported")
    keyring = tmp_path / "ceph.client.manual.keyring"
    for name, value in {"CONF": ceph.conf, "KEYRING": keyring, "USER": "manual"}.items():
        monkeypatch.setenv(f"RAFTKV_CEPH_{name}", str(value))
    store, mirror = "rados://manual/prod", "rados://manual-mirror/prod"

    with running(tmp_path) as site, under_writes(site):
        for user in ("manual", "imported"):
            credentials = f"{tmp_path}/ceph.client.{user}.keyring&user={user}"
            checked = site.manual(
                "raftkv doctor --snapshots "
                "'rados://raftkv/prod?conf=/etc/ceph/ceph.conf&keyring=/etc/raftkv/ceph.client.raftkv.keyring'",
                names={
                    "rados://raftkv/prod": store,
                    "/etc/ceph/ceph.conf": ceph.conf,
                    "/etc/raftkv/ceph.client.raftkv.keyring": credentials,
                },
                code=None,
            )
            assert "the probe's objects are gone" in checked
        site.serve(
            "raftkv serve … --snapshots 'rados://raftkv/prod?conf=…&keyring=…&user=raftkv'",
            {
                "rados://raftkv/prod": store,
                "conf=…": f"conf={ceph.conf}",
                "keyring=…": f"keyring={keyring}",
                "user=raftkv'": f"user=manual' --mirror {mirror}",
            },
        )
        wait_until(lambda: "is finished" in site.raftkv("backup", "status", "--from", store, code=None))
        for number in range(5):
            site.put(f"kept/{number}")
            site.manual("raftkv backup create")
        site.wait_mirrored(mirror)
        site.manual("raftkv snapshot prune --keep 3", "--yes")
        site.manual("raftkv snapshot prune --keep N --from URL", "--yes", names={"N": 2, "URL": store})
        assert len(site.raftkv("snapshot", "list", "--from", store, "-o", "json").splitlines()) == 2
        for url in (store, mirror):
            assert "sound" in site.raftkv("backup", "verify", "--from", url)
        second = ("--snapshots", "rados://manual/prod-2", "--data-dir", tmp_path / "restored")
        assert "values: copied" in site.raftkv("backup", "restore", "--from", store, *second)


def test_backups_go_on_while_all_monitors_are_replaced(tmp_path: Path) -> None:
    with running_ceph() as ceph, Site(tmp_path, 3) as site:
        minimal = quoted("ceph config generate-minimal-conf > ceph.conf", {})
        ceph.conf.write_text(ceph.admin(*minimal.split()[1:3]))
        store, mirror = ceph.url(ceph.new_location()), ceph.url(ceph.new_location())
        site.flags = dict.fromkeys(site.names, site.flags_for(store, mirror, "--drill-interval", "20s"))
        site.start_all()
        site.wait_ready()
        wait_until(lambda: site.status("n1").get("scrub"))
        with under_writes(site):
            for size in (1 << 20, 5 << 20):  # Each needs a connection with a longer timeout.
                ceph.replace_monitor()
                site.put(f"large/{size}", size)
                site.raftkv("backup", "create")
            with site.client() as client:
                client.transfer_leadership()

        def drills() -> int:
            return sum(site.status(name)["drill"]["successes"] for name in site.names)

        before = drills()
        site.raftkv("backup", "create")
        wait_until(lambda: drills() > before)
        site.is_well()
        assert any("ceph_conf_outdated" in site.log_path(name).read_text() for name in site.names)
        ceph.conf.write_text(ceph.endpoints)
        site.wait_mirrored(mirror)
        for url in (store, mirror):
            assert "sound" in site.raftkv("backup", "verify", "--from", url)


def url_for(ceph: Ceph, user: str, namespace: str, caps: str = "allow rwx pool=raftkv namespace=twin") -> str:
    return ceph.url(Location("raftkv", namespace, str(ceph.conf), str(ceph.user(user, caps)), user))


def test_a_cluster_moves_between_two_cephs_and_survives_the_loss_of_one(tmp_path: Path, ceph: Ceph) -> None:
    """Both have the same pool and namespace, and the users have capabilities only for that namespace."""
    with running_ceph() as doomed, Site(tmp_path, 3) as site:
        lasting, lost = url_for(ceph, "twin", "twin"), url_for(doomed, "twin", "twin")

        def has_moved(url: str) -> bool:
            status = site.raftkv("backup", "status", "--from", url, code=None)
            return "is finished" in status and "same URL" in status and not site.alarms()

        site.flags = dict.fromkeys(site.names, ("--snapshots", lasting))
        site.start_all()
        site.wait_ready()
        wait_until(lambda: site.status("n1").get("scrub"))
        site.put("first")
        with under_writes(site):
            old = (
                f"--ceph-conf={ceph.conf}",
                f"--ceph-keyring={ceph.directory}/twin.keyring",
                "--ceph-user=twin",
            )
            site.restart(("--snapshots", lost, *old))
            wait_until(lambda: has_moved(lost))
            site.restart(site.flags_for(lost, lasting))
        site.wait_mirrored(lasting)

        # A large value can't be written while the store is down. Everything else can.
        for number in range(3):
            site.put(f"load/{number}", COLD_BYTES)
        with under_writes(site, COLD_BYTES):
            for number in range(3):  # No round of the mirror has time to copy all of these.
                site.put(f"just before the loss/{number}")
            doomed.run("kill-osd")
            doomed.run("kill-mon")
            site.restart(site.flags_for(lasting, "none"))
            wait_until(lambda: has_moved(lasting))
        site.put("after the loss")
        site.is_well()
        site.raftkv("backup", "create")
        staging = site.successor("staging")

    caps = "allow r pool=raftkv namespace=twin, allow rwx pool=raftkv namespace=staging"
    source, own = (url_for(ceph, "staging", namespace, caps) for namespace in ("twin", "staging"))
    member = ("--member", *staging.members, "--only", "n1", "--data-dir", staging.node_dir("n1"))
    staging.raftkv(
        "backup", "restore", "--from", source, "--snapshots", own, *member, "--new-cluster-id", "ab" * 16
    )
    staging.starts_well("--snapshots", own)


def test_an_unfound_value_is_given_up_and_comes_back_from_the_mirror(tmp_path: Path) -> None:
    with running_ceph() as ceph, Site(tmp_path, 1) as site:
        store, mirror = ceph.url(ceph.new_location()), (tmp_path / "mirror").as_uri()
        site.flags = {"n1": site.flags_for(store, mirror, "--scrub-interval", "5s")}
        site.start_all()
        site.wait_ready()
        wait_until(lambda: site.status("n1").get("scrub"))
        site.put("damaged")
        site.wait_mirrored(mirror)
        site.stop("n1")
        ceph.run("kill-osd")
        ceph.run("start-osd")  # This replays its own log, which would otherwise undo the damage.
        ceph.damage(site.values["damaged"][8192:])
        site.start("n1")

        def unfound_group() -> str:
            """`ceph health detail` needs a manager, which this Ceph lacks, so each group is asked."""
            pools = json.loads(ceph.admin("osd", "dump", "--format=json"))["pools"]
            groups = (f"{pool['pool']}.{number:x}" for pool in pools for number in range(pool["pg_num"]))
            return next(
                (g for g in groups if json.loads(ceph.admin("pg", g, "list_unfound"))["num_unfound"]), ""
            )

        line = quoted("ceph pg PG mark_unfound_lost delete", {"PG": wait_until(unfound_group)})
        ceph.admin(*line.split()[1:])
        wait_until(lambda: "object_repaired" in site.log_path("n1").read_text())
        site.is_well()
        assert "sound" in site.raftkv("backup", "verify", "--from", store)


def test_a_pool_that_is_deleted_and_created_again_is_found_without_a_restart(ceph: Ceph) -> None:
    keyring = ceph.user("reborn", "allow rwx pool=reborn")
    ceph.admin("osd", "pool", "create", "reborn", "1")
    with closing(RadosBucket(Location("reborn", "", str(ceph.conf), str(keyring), "reborn"))) as bucket:
        assert bucket.swap("register", b"", None)

        def state() -> object:
            try:
                return bucket.load("register")
            except StoreUnavailable as error:
                return error.reason

        ceph.admin("osd", "pool", "rm", "reborn", "reborn", "--yes-i-really-really-mean-it")
        wait_until(lambda: state() == "no_pool")
        ceph.admin("osd", "pool", "create", "reborn", "1")
        wait_until(lambda: state() is None)
        assert bucket.swap("register", b"", None)
