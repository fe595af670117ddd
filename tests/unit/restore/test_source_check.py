"""A restore from a download or a mirror compares it with the cluster's backup store."""

import itertools
import shutil
import sys
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster.local import NodeFailed
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.errors import StoreUnavailable
from raftkv.model import StoreIdentity
from raftkv.raft.membership import encode_membership
from raftkv.restore import restore, source_check
from tests.unit.backup_samples import TERM, Source
from tests.unit.cluster.commands.running import run
from tests.unit.restore.branches import Backups
from tests.unit.snapshot_samples import MEMBERSHIP


class Site:
    """The store, a download and a copy of the store's files all end at entry 4. Entry 5 is a no-op."""

    def __init__(self, directory, url=None):
        self.source, self.numbers = (
            Source(directory, bucket=DirectoryBucket(directory / "store")),
            itertools.count(),
        )
        store = StoreIdentity(url or self.source.store.url, self.source.store.id())
        self.source.log[3] = (TERM, encode_membership(replace(MEMBERSHIP, store=store)))
        self.newest = self.source.archive(4)
        assert run("backup", "download", "latest", "download", "--from=store").exit_code == 0
        shutil.copytree("store", "copy")

    def write(self, last):
        self.newest = self.source.add(self.newest, last)
        return self.source.machine(last).revision

    def restore(self, source, *flags, code=0):
        new = (f"--data-dir=data-{next(self.numbers)}", "--member=n1=127.0.0.1:1,http://127.0.0.1:2")
        result = run("backup", "restore", f"--from={source}", *new, *flags)
        assert result.exit_code == code, result.output
        return result.stderr


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Site(tmp_path)


@pytest.mark.parametrize("source", ["download", "copy"])
def test_later_writes_in_the_clusters_store_need_consent(site, source):
    assert site.restore(source) == ""
    site.write(5)
    site.restore(source)
    revision = site.write(9)
    assert f"--from {site.source.store.url} " in site.restore(source, code=2)
    site.restore(source, "--strict", code=2)
    site.restore(source, f"--accept-loss={revision - 1}", code=2)
    site.restore(source, f"--accept-loss={revision}")


def test_a_restore_that_gets_what_it_asks_for_is_not_stopped(site):
    site.write(9)
    for flags in (("--copy",), ("--to-index=4",), ("--no-strict",)):
        assert site.restore("download", *flags) == ""
    assert site.restore("store", "--snapshots=copy") == ""


def test_a_missing_store_is_reported_and_can_be_named(site, monkeypatch):
    site.write(9)
    shutil.move("store", "elsewhere")
    warning = site.restore("download")
    assert "could not be compared" in warning
    assert "raftkv backup status" in warning
    assert site.restore("elsewhere") == ""
    site.restore("download", "--snapshots=elsewhere", code=2)
    monkeypatch.setenv("RAFTKV_SNAPSHOTS", "elsewhere")
    site.restore("download", code=2)


def test_an_unreachable_store_for_the_new_cluster_needs_consent(site, monkeypatch):
    lost = Mock(url="rados://raftkv/lost", spec=["url", "close", "names", "load"])
    lost.names.side_effect = lost.load.side_effect = StoreUnavailable("no response", reason="timed_out")
    monkeypatch.setattr(
        restore, "open_bucket", lambda at, *_: lost if at == lost.url else DirectoryBucket.at(at)
    )
    message = site.restore("download", f"--snapshots={lost.url}", code=2)
    accepted = message.partition("--accept-loss ")[2].split()[0]
    site.restore("download", f"--snapshots={lost.url}", f"--accept-loss={accepted}")


def test_a_store_whose_driver_is_missing_here_needs_only_consent(site, monkeypatch):
    monkeypatch.setitem(sys.modules, "rados", None)
    message = site.restore("download", "--snapshots=rados://raftkv/new", code=2)
    assert "python3-rados" in message
    accepted = message.partition("--accept-loss ")[2].split()[0]
    site.restore("download", "--snapshots=rados://raftkv/new", f"--accept-loss={accepted}")


@pytest.mark.parametrize("option", ["--accept-loss=1000000", "--copy"])
@pytest.mark.parametrize(
    "url", ["radoss://raftkv/new", "rados:/raftkv/new", "file://relative/path", "rados://a/b/c", "s3://Upper"]
)
def test_no_option_and_no_missing_driver_covers_a_malformed_url(site, monkeypatch, url, option):
    monkeypatch.setitem(sys.modules, "raftkv.backup.buckets.s3", None)
    monkeypatch.setitem(sys.modules, "rados", None)
    message = site.restore("download", f"--snapshots={url}", option, code=2)
    assert "rados://POOL/NAMESPACE" in message or "s3://BUCKET/PREFIX" in message


def test_up_discards_later_writes_only_with_consent(site, monkeypatch):
    monkeypatch.setattr("cluster.commands.setup.up.check_ports_are_free", Mock())
    monkeypatch.setattr("cluster.commands.setup.up._run_cluster", Mock(return_value=0))
    revision, up = site.write(9), ("up", "--nodes=1", "--data-dir=local", "--restore-from=download")
    refused = run(*up)
    assert (refused.exit_code, f"--accept-loss {revision}" in refused.stderr) == (2, True)
    assert run(*up, f"--accept-loss={revision}").exit_code == 0


def test_a_growing_store_is_not_ahead_of_itself(site, tmp_path, monkeypatch):
    timeline = source_check.Timeline

    def after_a_write(*arguments):
        site.write(site.newest.last + 2)
        return timeline(*arguments)

    monkeypatch.setattr(source_check, "Timeline", after_a_write)
    (tmp_path / "link").symlink_to("store")
    assert site.restore("link") == ""


def test_damage_in_the_clusters_store_does_not_prevent_a_restore_from_elsewhere(site, tmp_path):
    site.source.publish(9)
    next(tmp_path.glob("store/objects/*.manifest")).unlink()
    assert "could not be compared" in site.restore("download", "--snapshots=store")


@pytest.mark.parametrize(
    ("url", "endpoint", "code"),
    [
        ("rados://raftkv/prod", "", 2),
        ("s3://raftkv/prod", "", 0),
        ("s3://raftkv/prod", "http://127.0.0.1:1", 2),
    ],
)
def test_a_recorded_pool_is_tried_but_not_a_bucket_of_an_unknown_provider(
    tmp_path, monkeypatch, url, endpoint, code
):
    monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
    monkeypatch.chdir(tmp_path)
    site = Site(tmp_path, url)
    site.write(9)
    monkeypatch.setattr(
        restore, "open_bucket", lambda at, *_: site.source.bucket if at == url else DirectoryBucket.at(at)
    )
    assert url in site.restore("download", code=code)
    site.restore("download", f"--snapshots={url}", code=2)


def test_a_drill_only_warns_that_a_download_is_behind(site, monkeypatch):
    def start_nodes(*_, **__):
        raise NodeFailed("the restore has finished")

    monkeypatch.setattr("cluster.backups.drill.LocalCluster", start_nodes)
    revision = site.write(9)
    stderr = run("backup", "drill", "--nodes=1", "--from=download").stderr
    assert f"has revision {revision}" in stderr
    assert "the restore has finished" in stderr


def test_a_branch_in_another_store_stops_a_restore_but_not_a_drill(site, monkeypatch, tmp_path):
    monkeypatch.setattr("cluster.backups.drill.LocalCluster", Mock(side_effect=NodeFailed("it was restored")))
    Backups(tmp_path).add("9" * 32, MEMBERSHIP.cluster)
    site.restore("download", code=2)
    for source, is_restored in (("download", True), ("store", False)):
        where = (f"--from={source}", f"--cluster={MEMBERSHIP.cluster}")
        stderr = run("backup", "drill", "--nodes=1", *where).stderr
        assert ("is a successor" in stderr, "it was restored" in stderr) == (True, is_restored)
