"""The procedures of `docs/ceph.md`, on a real Ceph and real nodes under writes."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.ceph import Ceph
from tests.cluster.manual import follows, quoted
from tests.cluster.store_site import running, under_writes
from tests.waiting import wait_until

pytestmark = pytest.mark.soak


@follows("ceph.md: Set it up", "ceph.md: Keys of type aes256k", "ceph.md: When something fails")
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
        "ceph auth get-or-create client.raftkv mon 'allow r' osd 'allow rwx pool=raftkv namespace=prod' "
        "> ceph.client.raftkv.keyring",
        "ceph auth caps client.raftkv mon 'allow r' "
        "osd 'allow rwx pool=raftkv namespace=prod, allow rwx pool=raftkv-mirror namespace=prod'",
    ):
        as_administrator(line, "manual")
    ceph.admin("osd", "pool", "create", "manual-mirror")
    for line in (
        "ceph-authtool --create-keyring ceph.client.raftkv.keyring --name client.raftkv --gen-key "
        "--cap mon 'allow r' --cap osd 'allow rwx pool=raftkv namespace=prod'",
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
        site.manual("raftkv snapshot prune --keep 3")
        site.manual("raftkv snapshot prune --from URL", "--keep", 2, names={"URL": store})
        assert len(site.raftkv("snapshot", "list", "--from", store, "-o", "json").splitlines()) == 2
        for url in (store, mirror):
            assert "sound" in site.raftkv("backup", "verify", "--from", url)
