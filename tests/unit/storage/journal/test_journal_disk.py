"""What the journal knows about its files in a real directory."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.storage.journal import disk
from raftkv.storage.journal.disk import OsDisk
from raftkv.storage.journal.wal import Wal


@pytest.mark.parametrize(
    "statx",
    [disk._statx, None, lambda *_: -1, lambda *_: 0],
    ids=["available", "missing", "forbidden", "without a link count"],
)
def test_sync_fails_once_the_file_is_deleted(tmp_path: Path, monkeypatch, statx) -> None:
    monkeypatch.setattr(disk, "_statx", statx)
    directory = OsDisk(tmp_path)
    file = directory.create("segment")
    file.sync()

    (tmp_path / "segment").unlink()

    with pytest.raises(FileNotFoundError):
        file.sync()
    file.close()
    directory.close()


def test_disk_bytes_follows_new_and_deleted_segments(tmp_path: Path) -> None:
    segment_bytes = 4096
    wal = Wal.open(OsDisk(tmp_path), segment_bytes)
    for index in range(1, 41):
        wal.add(b"x" * 500, index, 1)
        if index == 30:
            wal.compact(25, 1)
        while (batch := wal.cut()) is not None:
            wal.write(batch)
            wal.synced(batch)
        actual = sum(path.stat().st_size for path in tmp_path.iterdir())
        # Without preallocation, a segment counts with its first frame only.
        assert wal.disk_bytes == actual if hasattr(disk.os, "posix_fallocate") else wal.disk_bytes <= actual
    wal.close()
