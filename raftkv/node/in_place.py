"""Lets `cluster recover` reuse a surviving member's data directory, so its settings stay valid. Blocks.

That directory may be a mount point, so it can't be renamed. Instead:

1. The old data is copied to `before-recovery-N` inside it, with hard links where possible.
2. The directory is marked as an unfinished restore, which no node starts on, and is cleared.
3. `restore.py` writes the new cluster, and removes the mark.

A crash before step 2 leaves the old member intact. After step 2, the next recovery attempt reads the copy. If
the node is started before such an attempt, it puts the copy back, so that an abandoned recovery changes
nothing.
"""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from raftkv.errors import Fatal
from raftkv.node import copies, rollback_detection, succession
from raftkv.node.peers import identity
from raftkv.system.sync import replace_file, sync_directory

_PREFIX: Final = "before-recovery-"
_LOCK: Final = "recovery.lock"
# These describe the old member, and must not carry over to the new one.
_FILES: Final = (
    identity.FILE,  # its name, and the IDs of its disk and its cluster
    copies.FILE,  # if its cluster was a test copy, the addresses of the original
    rollback_detection.FILE,  # how far each member's log had reached
    succession.FILE,  # whether another cluster has replaced its own
)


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


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Keeps the node from starting while a recovery is running. Raises Fatal."""
    with ExitStack() as stack:
        try:
            descriptor = os.open(directory / _LOCK, os.O_RDWR | os.O_CREAT, 0o600)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Fatal(f"a recovery of {directory} is running: wait until it has finished") from None
        except OSError as error:
            raise Fatal(f"can't lock {directory} for a recovery: {error}") from error
        with suppress(OSError):  # Root may run this, but the node's account needs the file too.
            os.fchown(descriptor, directory.stat().st_uid, -1)
        yield


def hold_file(directory: Path) -> Path:
    """No node starts while this file exists. It is beside the directory, so that `raftkv kubernetes recover`
    can replace that as a whole."""
    return Path(f"{directory}.hold")


def check_not_running(directory: Path) -> None:
    """Raises Fatal during a recovery, which would discard whatever the node wrote. Repeat it while holding
    the journal's lock, because that excludes any recovery that begins later."""
    if os.path.isfile(hold_file(directory)):
        raise Fatal(
            f"`raftkv kubernetes recover` has stopped this node ({hold_file(directory)}). If that command "
            "was interrupted, run it again"
        )
    if os.path.exists(directory / _LOCK):
        with locked(directory):
            pass


def put_back(directory: Path) -> None:
    """Undoes an interrupted recovery, if there is one. This is safe because the new cluster has never run.
    Raises Fatal."""
    if not os.path.exists(directory / identity.UNFINISHED) or not _last_number(directory):
        return
    with locked(directory):
        if old_data_in(directory) == directory:  # The recovery has just finished.
            return
        kept = set_aside(directory)
        try:
            _link_data(kept, directory)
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
