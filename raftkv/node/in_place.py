"""Lets a recovery reuse the survivor's data directory, so that the node's settings can stay. Blocks.

That directory may be a mount point, so it can't be renamed. Instead:

1. The old data is copied to `before-recovery-N` inside it, with hard links where possible.
2. The directory is marked as an unfinished restore, which no node starts on, and is cleared.
3. `restore.py` writes the new cluster, and removes the mark.

A crash before step 2 leaves the old member intact. After it, the next attempt reads the copy. An attempt
that is rejected puts the copy back, so that the old member can start again.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Final

from raftkv.errors import Fatal
from raftkv.node import copies, rollback_detection, succession
from raftkv.node.restore import set_owner
from raftkv.peers import identity
from raftkv.system.sync import replace_file, sync_directory

_PREFIX: Final = identity.BEFORE_RECOVERY
_FILES: Final = (identity.FILE, copies.FILE, rollback_detection.FILE, succession.FILE)


def old_data_in(directory: Path) -> Path:
    """Returns the directory itself, or the copy of its data if a recovery was interrupted."""
    if (directory / identity.UNFINISHED).exists() and (number := _last_number(directory)):
        return directory / f"{_PREFIX}{number}"
    return directory


def set_aside(directory: Path) -> Path:
    """Prepares the directory for a restore, and returns where its old data is. Raises Fatal."""
    try:
        kept = old_data_in(directory)
        if kept == directory:
            kept = _keep(directory)
        identity.begin_restore(directory, [directory])
        for name in _FILES:
            (directory / name).unlink(missing_ok=True)
    except OSError as error:
        raise Fatal(f"can't set the old data in {directory} aside: {error}") from error
    return kept


def put_back(directory: Path) -> None:
    """Undoes an unfinished recovery, if there is one. Its cluster has never run. Raises Fatal."""
    if old_data_in(directory) == directory:
        return
    kept = set_aside(directory)
    try:
        _link_data(kept, directory)
        set_owner(directory, directory.stat())
        identity.end_restore(directory)
        shutil.rmtree(kept)  # The node will write to the files that this copy shares.
    except OSError as error:
        raise Fatal(f"can't move the old data in {kept} back: {error}") from error


def _last_number(directory: Path) -> int:
    suffixes = (path.name.removeprefix(_PREFIX) for path in directory.glob(f"{_PREFIX}*"))
    return max(map(int, filter(str.isdecimal, suffixes)), default=0)


def _keep(directory: Path) -> Path:
    partial = directory / f"{_PREFIX}partial"
    shutil.rmtree(partial, ignore_errors=True)
    _link_data(directory, partial)
    kept = partial.rename(directory / f"{_PREFIX}{_last_number(directory) + 1}")
    sync_directory(directory)
    return kept


def _link_data(source: Path, target: Path) -> None:
    for name in identity.DATA_DIRECTORIES:
        shutil.copytree(source / name, target / name, copy_function=_link)
        sync_directory(target / name)
    for name in _FILES:
        if (source / name).exists():
            _link(source / name, target / name)
    sync_directory(target)


def _link(source: str | Path, target: str | Path) -> None:
    try:
        os.link(source, target)
    except OSError:
        replace_file(Path(target), Path(source).read_bytes())
