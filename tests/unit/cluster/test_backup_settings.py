"""A local cluster that restarts without options backs up to the same store, in the same way."""

import json
import os
import shutil

import click
import pytest

from cluster.local.backup_settings import choose_backups, have_backups_ended, save_backups, trial_ceph_dir


@pytest.fixture
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # The S3 and Ceph servers of other tests set these until the end of the run, and so may a developer.
    for name in [name for name in os.environ if name.startswith(("AWS_", "RAFTKV_", "CEPH_"))]:
        monkeypatch.delenv(name)
    (tmp_path / "data/n1").mkdir(parents=True)
    (tmp_path / "data/n1/identity.json").touch()
    return tmp_path / "data"


def start(data, url=None, *, key_file=None, reuses_store=True, **variables):
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        chosen = choose_backups(
            data, url=url, key_file=key_file, needs_store=False, reuses_store=reuses_store
        )
    save_backups(data, chosen)
    return chosen


def test_the_endpoint_is_saved_with_its_store_but_no_secret_is(data):
    first = start(data, "s3://a/b", AWS_ENDPOINT_URL="http://127.0.0.1:1", AWS_SECRET_ACCESS_KEY="hunter2")
    assert "hunter2" not in (data / "backups.json").read_text()
    assert start(data) == first
    assert start(data, AWS_ENDPOINT_URL="moved").variables["AWS_ENDPOINT_URL"] == "moved"
    assert "moved" not in start(data, "s3://other/b").variables.values()


def test_only_a_run_without_the_store_counts_as_its_end(data, tmp_path):
    start(data, "file:///store")
    assert not have_backups_ended(data)
    copy = data.rename(tmp_path / "copy")
    assert not have_backups_ended(copy)
    start(copy, reuses_store=False)
    assert have_backups_ended(copy)


def test_a_store_keeps_its_key_while_it_is_not_in_use(data, tmp_path):
    first = start(data, "file:///store", key_file=tmp_path / "keys")
    assert not start(data, "file:///mistyped").key_file
    start(data, reuses_store=False)
    assert start(data, "file:///store") == first


def test_the_settings_of_release_0_7_0_are_read(data):
    saved = {"url": "file:///store", "key_file": "/keys", "has_key": True, "data_dir": str(data.resolve())}
    (data / "backups.json").write_text(json.dumps(saved))
    assert start(data) == ("file:///store", "/keys", {})


def test_a_store_inside_the_directory_is_saved_too(data):
    assert start(data, (data / "store").as_uri()) == start(data)
    assert start(data, reuses_store=False) is None
    assert start(data) is None


def test_offloaded_values_keep_their_key(data, tmp_path):
    (data / "store/objects").mkdir(parents=True)
    first = start(data, key_file=tmp_path / "keys")
    assert start(data, reuses_store=False) == first
    moved = data.rename(tmp_path / "moved")
    assert start(moved) == first._replace(url=(moved / "store").as_uri())


def test_a_copied_directory_stays_out_of_the_original_store(data, tmp_path):
    start(data, "file:///store")
    copy = shutil.copytree(data, tmp_path / "copy")
    with pytest.raises(click.UsageError, match="must not use that store"):
        start(copy)
    assert start(copy, "file:///another") == start(copy) != start(data)


def test_only_a_ceph_that_the_script_created_is_started_again(data, tmp_path):
    (tmp_path / "ceph").mkdir()
    start(data, "rados://raftkv/dev", RAFTKV_CEPH_CONF="ceph/ceph.conf")
    assert trial_ceph_dir(data) is None
    (tmp_path / "ceph/created").touch()
    assert trial_ceph_dir(data) == tmp_path / "ceph"
    start(data, reuses_store=False)
    assert trial_ceph_dir(data) is None
