"""What a node tells systemd: its state, as in sd_notify(3), and its log's priorities, as in sd-daemon(3)."""

from __future__ import annotations

import logging
import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import TextIO

# The priorities of syslog(3), by the lowest level that gets them.
_PRIORITIES = {logging.CRITICAL: 2, logging.ERROR: 3, logging.WARNING: 4, logging.INFO: 6, logging.NOTSET: 7}


def notify(*assignments: str) -> None:
    """Sends assignments such as `READY=1` to the service manager, if there is one. Never blocks."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address.startswith(("/", "@")):
        return
    if address.startswith("@"):  # stands for the zero byte of an abstract socket
        address = "\0" + address[1:]
    # A line break inside a status would begin another assignment.
    message = "\n".join(" ".join(assignment.split()) for assignment in assignments)
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.setblocking(False)
        manager.sendto(message.encode(), address)


def host_is_booting() -> bool:
    """Whether the boot waits for this start. If so, the systemd unit that `raftkv init` generates has created
    a marker file."""
    directory = _start_directory()
    return directory is not None and os.path.exists(directory / "booting")


def exit_code_for_retry() -> int:
    """The exit code of a node that lacks something which its host may still get, such as an address.

    It is normally 2, as for an invalid setting. Under the systemd unit that `raftkv init` generates, it is 75
    (EX_TEMPFAIL). That unit must tell the two cases apart, or it would restart a node with an invalid setting
    for ever, and never show as failed.
    """
    return 2 if _start_directory() is None else os.EX_TEMPFAIL


def _start_directory() -> Path | None:
    """Returns the runtime directory that only the systemd unit from `raftkv init` provides, or None under any
    other supervisor.
    """
    directories = map(Path, os.environ.get("RUNTIME_DIRECTORY", "").split(":"))
    return next((directory for directory in directories if directory.name == "raftkv-start"), None)


def is_journal(stream: TextIO) -> bool:
    """Whether the stream goes to journald. JOURNAL_STREAM must match the stream, because a child with another
    stderr inherits the variable."""
    try:
        status = os.fstat(stream.fileno())
    except (OSError, ValueError):
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def with_priority(text: str, level: int) -> str:
    """Prefixes every line, because each becomes an entry of the journal. journald removes the prefix."""
    prefix = next(f"<{priority}>" for lowest, priority in _PRIORITIES.items() if level >= lowest)
    return prefix + text.replace("\n", f"\n{prefix}")
