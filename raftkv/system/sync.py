"""Makes a file or a directory durable, as strongly as the journal's syncs do."""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path


def sync_fully(descriptor: int) -> None:
    """On macOS, fsync leaves the data in the drive's cache, and only F_FULLFSYNC empties that. Network file
    systems reject it, and their fsync is the strongest that they have."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY):
                raise
        else:
            return
    os.fsync(descriptor)


def replace_file(path: Path, content: bytes) -> None:
    """Replaces the file atomically and durably."""
    temporary = path.with_name(path.name + ".tmp")
    with open(temporary, "wb") as handle:
        handle.write(content)
        handle.flush()
        sync_fully(handle.fileno())
    os.rename(temporary, path)
    sync_directory(path.parent)
    sync_directory(path.parent.parent)  # the directory itself may be new


def sync_directory(directory: Path) -> None:
    handle = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_fully(handle)
    finally:
        os.close(handle)
