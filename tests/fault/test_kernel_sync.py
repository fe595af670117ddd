"""Compares the results of threadless kernel syncs with those of fdatasync."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv.storage.journal.kernel_sync import KernelSync
from tests.fault.journal_workload import Loop

PAGE = bytes(4096)


@pytest.fixture
def full_device(tmp_path: Path) -> Iterator[int]:
    """A block device, open for writing, whose writes fail because its backing store is full."""
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256k", "tmpfs", tmp_path], check=True)
    device = ""
    try:
        with (tmp_path / "disk").open("wb") as disk:
            disk.truncate(8 << 20)
        result = subprocess.run(
            ["losetup", "--find", "--show", tmp_path / "disk"], capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, result.stderr
        device = result.stdout.strip()
        (tmp_path / "filling").write_bytes(bytes(shutil.disk_usage(tmp_path).free))
        descriptor = os.open(device, os.O_RDWR)
        yield descriptor
        os.close(descriptor)
    finally:
        if device:
            subprocess.run(["losetup", "--detach", device], check=True)
        subprocess.run(["umount", tmp_path], check=True)


@pytest.mark.needs("mounts", "losetup")
def test_a_disk_error_is_reported_once_as_by_fdatasync(full_device: int) -> None:
    loop = Loop()
    kernel_sync = KernelSync.open(loop)
    assert kernel_sync is not None
    results: list[OSError | None] = []

    def sync() -> OSError | None:
        assert kernel_sync.begin(full_device, results.append)
        loop.wait()
        return results.pop()

    os.pwrite(full_device, PAGE, 1 << 20)
    error = sync()
    assert error is not None
    assert error.errno == errno.EIO
    assert sync() is None  # fsyncgate: a retry would falsely succeed
    os.pwrite(full_device, PAGE, 2 << 20)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        os.fdatasync(full_device)
    os.fdatasync(full_device)
    kernel_sync.close()


@pytest.mark.needs("linux")
def test_an_unsupported_kernel_sync_fails_immediately() -> None:
    kernel_sync = KernelSync.open(Loop())
    assert kernel_sync is not None
    reading, writing = os.pipe()
    assert not kernel_sync.begin(writing, lambda _: None)
    os.close(reading)
    os.close(writing)
    kernel_sync.close()
