"""Three real nodes with a mirror and tiered storage are rolled back, on a replicated Ceph and on S3.

However the rollback is hidden from the comparison, the later history must stay untouched and restorable.
Without a rollback, backups must resume unaided after the same events.
"""

import os
import shutil
import tempfile
from collections.abc import Callable
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from raftkv.backup.buckets.urls import open_bucket
from raftkv.backup.comparison import StoreContents
from raftkv.backup.layout.store import BackupStore
from tests.campaigns.replicated_ceph.ceph import NAMESPACE, ReplicatedCeph
from tests.cluster.advice import STEADY, operating
from tests.support.s3 import running_s3
from tests.support.waiting import HANG_S, wait_until

pytestmark = pytest.mark.soak

SHORT_JOURNAL = ("--archive-backlog-bytes-max=0", "--snapshot-log-bytes-max=64KiB")
TIERED = ("--values-in-store", "--value-bytes-max=65536")
LARGE_VALUE = b"large" * 20_000


@dataclass
class Backend:
    new_url: Callable[[], str]
    set_paused: Callable[[bool], object]

    @contextmanager
    def outage(self):
        self.set_paused(True)
        try:
            yield
        finally:
            self.set_paused(False)


@pytest.fixture(
    scope="module",
    params=[
        pytest.param("ceph", marks=pytest.mark.needs("ceph")),
        pytest.param("s3", marks=pytest.mark.needs("weed")),
    ],
)
def backend(request):
    with tempfile.TemporaryDirectory(prefix="raftkv-", dir="/tmp") as root:  # Sockets need a short path.
        if request.param == "s3":
            with running_s3(Path(root)) as server:
                yield Backend(server.new_url, server.set_paused)
            return
        with closing(ReplicatedCeph(Path(root) / "ceph")) as ceph:
            ceph.create()
            url = ceph.authorize("raftkv", "rw", whole_pool=True)

            def new_url():
                return url.replace(f"/{NAMESPACE}?", f"/test{os.urandom(4).hex()}?")

            yield Backend(
                new_url, lambda paused: ceph.command("osd set" if paused else "osd unset", key="pause")
            )


def contents(url, cluster_id):
    with closing(open_bucket(url, os.environ)) as bucket:
        found = StoreContents.read(BackupStore(bucket), cluster_id)
        return sorted(bucket.names("")), found.catalogue, found.newest


class Site:
    def __init__(self, operator, backend, stores, options):
        self.operator, self.cluster, self.backend = operator, operator.cluster, backend
        self.stores, self._options = stores, options

    def start(self, *, with_stores=True):
        store, mirror = self.stores
        flags = ("--snapshots", store, "--mirror", mirror, *TIERED, *self._options)
        flags = flags if with_stores else ("--snapshots=none",)
        self.cluster.flags = dict.fromkeys(self.cluster.names, (*flags, *SHORT_JOURNAL, *STEADY))
        self.cluster.start_all()
        self.cluster.wait_ready(timeout_s=HANG_S)

    def restart(self, **options):
        self.cluster.kill_all()
        self.start(**options)

    def status(self):
        return wait_until(lambda: self.cluster.status(self.cluster.wait_leader(HANG_S)))

    def put(self, key, value=b"small"):
        with self.operator.client() as client:
            client.put(key, value)

    def outgrow_journal(self):
        """Writes until no node's journal has an entry from before."""
        index = self.status()["commit_index"]

        def is_compacted():
            self.put("filler", os.urandom(20_000))
            return all(
                each and each["journal"]["first_index"] > index for each in self.cluster.statuses().values()
            )

        wait_until(is_compacted, "the journal was not compacted")

    def has_key(self, url, key):
        return f'"{key}"' in self.operator.run("backup", "export", "--prefix", key, "--from", url)

    def wait_backed_up(self, key):
        """Writes a large value, and then the key."""
        wait_until(lambda: (self.status()["values"] or {}).get("mode") == "on", "tiered storage is off")
        self.put(f"large/{key}", LARGE_VALUE)
        self.put(key)
        with self.operator.client() as client:
            client.create_snapshot()
        status = self.status()

        def is_mirrored():
            _, catalogue, _ = contents(self.stores[1], status["cluster_id"])
            return any(each.index >= status["archive"]["index"] for each in catalogue.snapshots)

        wait_until(is_mirrored, "the mirror is behind")
        assert all(self.has_key(url, key) for url in self.stores)


def restarts(site):
    site.start()
    site.outgrow_journal()
    site.restart()


def outage_with_elections(site):
    """No leader sees the stores before the journal has dropped their last entry."""
    with site.backend.outage():
        site.start()
        for _ in range(2):
            site.cluster.kill(leader := site.cluster.wait_leader(HANG_S))
            site.cluster.start(leader)
            site.outgrow_journal()
        site.restart()


def run_without_backups(site):
    site.start(with_stores=False)
    site.outgrow_journal()
    site.restart()


@pytest.mark.parametrize("is_rolled_back", [True, False], ids=["rolled back", "healthy"])
@pytest.mark.parametrize(
    ("events", "options"),
    [
        (restarts, ()),
        (outage_with_elections, ()),
        (outage_with_elections, ("--archive-interval=0",)),
        (run_without_backups, ()),
    ],
    ids=["restarts", "outage", "outage without a log", "no backups"],
)
def test_only_a_rollback_suspends_backups(tmp_path, backend, events, options, is_rolled_back):
    with operating(tmp_path, nodes=3) as operator:
        site, cluster = (
            Site(operator, backend, [backend.new_url(), backend.new_url()], options),
            operator.cluster,
        )
        site.restart()
        site.wait_backed_up("shared")
        cluster.kill_all()
        shutil.copytree(cluster.data_dir, tmp_path / "copy")
        site.start()
        site.wait_backed_up("later")
        cluster_id = site.status()["cluster_id"]
        cluster.kill_all()
        before = {url: contents(url, cluster_id) for url in site.stores}
        for name in cluster.names if is_rolled_back else ():
            shutil.rmtree(cluster.node_dir(name))
            (tmp_path / "copy" / name).rename(cluster.node_dir(name))

        events(site)

        if is_rolled_back:
            wait_until(lambda: site.status()["archive"]["diverged"], "the rollback was not noticed")
            site.stores = [backend.new_url(), backend.new_url()]
            site.restart()
        site.wait_backed_up("resumed")
        operator.finds_all_well()
        with operator.client() as client:
            assert client.get("large/shared").value == LARGE_VALUE
        assert site.has_key(site.stores[0], "later") != is_rolled_back
        for url in before if is_rolled_back else ():
            assert contents(url, cluster_id) == before[url]
            assert site.has_key(url, "later")
