"""A secret that a command has generated survives a power failure, together with its name."""

import errno
import os
import sys
from pathlib import Path

import pytest

from cluster import private_files
from tests.cluster.commands import run_text


@pytest.fixture
def synced(monkeypatch, tmp_path):
    """Maps each inode to what its latest sync made durable: the size of a file, or a directory's names."""
    durable, sync = {}, private_files.sync_fully

    def record(descriptor: int) -> None:
        sync(descriptor)
        status = os.fstat(descriptor)
        try:
            durable[status.st_ino] = set(os.listdir(descriptor))
        except NotADirectoryError:
            durable[status.st_ino] = status.st_size

    monkeypatch.setattr("raftkv.system.sync.sync_fully", record)
    monkeypatch.setattr(private_files, "sync_fully", record)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.chdir(tmp_path)
    return durable


def assert_durable(root: Path, synced) -> None:
    paths = list(root.rglob("*"))
    assert paths
    for path in paths:
        assert path.name in synced.get(path.parent.stat().st_ino, ()), path
        assert path.is_dir() or synced.get(path.stat().st_ino) == path.stat().st_size > 0, path


@pytest.mark.parametrize(
    "line",
    [
        "init --dir new/cluster 127.0.0.1 127.0.0.2 127.0.0.3",
        "certs dev --out new/certs --member n1",
        "context add dev --endpoints 127.0.0.1:1",
    ],
)
def test_generated_files_are_synced(tmp_path, synced, line) -> None:
    done = run_text(*line.split())
    assert done.returncode == 0, done.stderr
    assert_durable(tmp_path, synced)


def test_a_new_token_is_synced(tmp_path, synced, monkeypatch) -> None:
    token = {"id": "1", "name": "app", "grants": [], "token": "secret"}
    monkeypatch.setattr("raftkv.client.SyncClient.create_token", lambda *_, **__: token)
    done = run_text("token", "create", "app", "--read=a", "--out=token", "--endpoints=127.0.0.1:1")
    assert done.returncode == 0, done.stderr
    assert_durable(tmp_path, synced)


def test_a_printed_secret_is_synced(tmp_path, synced, monkeypatch) -> None:
    with open("key", "w") as file, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", file)
        private_files.print_secret("secret")
    assert synced == {os.stat("key").st_ino: len("secret\n")}


def failing_with(number: int):
    def fail(_) -> None:
        raise OSError(number, os.strerror(number))

    return fail


@pytest.mark.parametrize("number", [errno.EACCES, errno.EINVAL])
def test_a_directory_that_cannot_be_synced_is_still_written(tmp_path, monkeypatch, number) -> None:
    monkeypatch.setattr(private_files, "sync_directory", failing_with(number))
    private_files.replace_private(tmp_path / "secret", b"new")
    assert (tmp_path / "secret").read_bytes() == b"new"


def test_a_failed_replacement_keeps_only_the_old_file(tmp_path, monkeypatch) -> None:
    private_files.write_private(tmp_path / "secret", b"old")
    monkeypatch.setattr(private_files, "sync_fully", failing_with(errno.EIO))
    with pytest.raises(OSError, match="Input/output"):
        private_files.replace_private(tmp_path / "secret", b"new")
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"old"]


def test_a_replacement_removes_the_secret_that_a_killed_one_has_left(tmp_path) -> None:
    (tmp_path / "secret.new").write_bytes(b"left")
    private_files.replace_private(tmp_path / "secret", b"new")
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"new"]
