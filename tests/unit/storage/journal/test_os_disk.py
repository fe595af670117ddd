"""The real disk keeps the contract that the journal's tests assume of the simulated one."""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv.storage.journal.disk import NoInodes, OsDisk, sync_data


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[OsDisk]:
    with closing(OsDisk(tmp_path)) as disk:
        yield disk
    disk.close()  # A second time has no effect.


def failing(code: int):
    def fail(*_: object) -> None:
        raise OSError(code, os.strerror(code), "file")

    return fail


def test_a_file_is_private_is_never_overwritten_and_can_be_continued(disk: OsDisk, tmp_path: Path) -> None:
    with closing(disk.create("a")) as file:
        file.write(0, b"abcdef")
        assert not file.begin_sync(print)
    file.close()
    with pytest.raises(FileExistsError):
        disk.create("a")
    with closing(disk.reopen("a")) as file:
        file.write(2, b"X")
    assert (disk.read("a"), disk.read("a", 2, 1)) == (b"abXdef", b"bX")
    assert stat.S_IMODE((tmp_path / "a").stat().st_mode) == 0o600


def test_a_short_write_is_continued_and_one_without_progress_fails(disk: OsDisk, monkeypatch) -> None:
    pwrite, step = os.pwrite, 1
    monkeypatch.setattr(
        os, "pwrite", lambda descriptor, data, offset: pwrite(descriptor, data[:step], offset)
    )
    with closing(disk.create("a")) as file:
        file.write(1, b"abcd")
        step = 0
        with pytest.raises(OSError, match=rf"Errno {errno.EIO}.* wrote nothing"):
            file.write(0, b"x")
    assert disk.read("a") == b"\0abcd"


def test_a_lack_of_preallocation_is_told_from_a_lack_of_space(disk: OsDisk, monkeypatch) -> None:
    with closing(disk.create("a")) as file:
        assert file.preallocate(512) == (disk.read("a") == bytes(512)) == hasattr(os, "posix_fallocate")
        monkeypatch.setattr(os, "posix_fallocate", failing(errno.ENOSPC), raising=False)
        with pytest.raises(OSError, match="No space"):
            file.preallocate(512)
        monkeypatch.setattr(os, "posix_fallocate", failing(errno.EOPNOTSUPP))
        assert not file.preallocate(512)
        monkeypatch.delattr(os, "posix_fallocate")
        assert not file.preallocate(512)


@pytest.mark.parametrize(
    ("code", "inodes", "free", "kind"),
    [
        (errno.ENOSPC, 9, 0, NoInodes),
        (errno.ENOSPC, 9, 1, OSError),
        (errno.ENOSPC, 0, None, OSError),
        (errno.EIO, 9, 0, OSError),
    ],
)
def test_a_lack_of_inodes_is_told_from_other_errors(
    disk: OsDisk, monkeypatch, code, inodes, free, kind
) -> None:
    stats = SimpleNamespace(f_files=inodes, f_favail=free or 0, f_bavail=3, f_frsize=512)
    with monkeypatch.context() as patch:
        patch.setattr(os, "statvfs", lambda descriptor: os.fstat(descriptor) and stats)
        patch.setattr(os, "open", failing(code))
        assert (disk.free_bytes(), disk.free_inodes()) == (1536, free)
        with pytest.raises(kind, match="'file'") as error:
            disk.create("a")
    assert (error.type, error.value.errno) == (kind, code)


def test_a_file_is_lost_only_if_someone_else_has_deleted_or_replaced_it(disk: OsDisk, tmp_path: Path) -> None:
    for name in "abcde":
        disk.create(name).close()
    for name in "xy":
        (tmp_path / name).touch()
    disk.unlink("a")
    disk.rename("b", "renamed")
    disk.rename("x", "c")
    assert disk.lost_files() == []
    (tmp_path / "renamed").unlink()
    (tmp_path / "y").rename(tmp_path / "d")
    assert sorted(disk.lost_files()) == ["d", "renamed"]


def test_a_sync_by_the_kernel_reports_its_error_or_a_deleted_file(tmp_path: Path) -> None:
    results, outcomes = [None, OSError(errno.EIO, ""), None], []

    def begin(descriptor: int, done) -> bool:
        os.fsync(descriptor)
        done(results.pop())
        return True

    with closing(OsDisk(tmp_path, SimpleNamespace(begin=begin))) as disk, closing(disk.create("a")) as file:
        for _ in range(2):
            assert file.begin_sync(outcomes.append)
        (tmp_path / "a").unlink()
        file.begin_sync(outcomes.append)
    assert [error and error.errno for error in outcomes] == [None, errno.EIO, errno.ENOENT]


def test_the_name_of_each_new_directory_is_synced(tmp_path: Path, monkeypatch) -> None:
    synced = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor).st_ino))
    with closing(OsDisk(tmp_path / "a/b")) as disk:
        disk.sync_directory()
    assert synced == [(tmp_path / name).stat().st_ino for name in ("", "a", "a/b")]


def test_without_fdatasync_the_cache_of_the_drive_is_emptied(monkeypatch) -> None:
    calls = []
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", lambda *arguments: calls.append(arguments))
    sync_data(7)
    assert calls == [(7, fcntl.F_FULLFSYNC)]
