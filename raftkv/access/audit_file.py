"""Writes the audit file in a thread, so that a slow disk delays no request. The thread gets formatted lines,
because formatting them there would hold the GIL and block the event loop anyway.

Lines that can't be written stay in memory and are retried every second. If the file is moved away, as
logrotate does, the next write creates a new one.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Protocol

WAITING_MAX: Final = 10_000  # queued lines; if auditing is required, further requests are rejected
QUEUED_MAX: Final = 2 * WAITING_MAX  # further lines are dropped; requests that were admitted already fit
BATCH_LINES_MAX: Final = 1_000  # lines in one write
BATCH_S: Final = 0.02  # how long lines are collected before a write
RETRY_S: Final = 1.0

log = logging.getLogger("raftkv.server")


class AccessFormatter(Protocol):
    """Formats the line of a `data_access` event, several times faster than `logging` would."""

    def __call__(
        self,
        who: str,
        what: str,
        *,
        writes: Sequence[str],
        reads: Sequence[str],
        status: int,
        revision: int,
        request_id: str,
    ) -> str: ...


class AuditFile(logging.Handler):
    """A queue of lines, which the event loop fills and a thread of its own appends to `path`. `failure` says
    why the last write failed, or is empty. Call `stop` on shutdown."""

    def __init__(self, path: Path, formatter: logging.Formatter, access_line: AccessFormatter) -> None:
        """Opens the file, and starts the thread. Raises OSError."""
        super().__init__()
        self.setFormatter(formatter)
        self.path = path
        self.access_line = access_line
        self.failure = ""
        self._file = _open(path)
        # It needs no lock: callers only append, and only the thread removes lines, from the front.
        self._waiting: list[str] = []
        self._text = b""  # the oldest lines, not yet completely written
        self._lost = 0  # lines that the full queue has dropped, until a recovery reports them
        self._wake = threading.Event()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="raftkv-audit", daemon=True)
        self._thread.start()

    @property
    def is_full(self) -> bool:
        return len(self._waiting) >= WAITING_MAX

    def emit(self, record: logging.LogRecord) -> None:
        self.add(self.format(record))

    def add(self, line: str) -> None:
        if len(self._waiting) >= QUEUED_MAX:
            self._lost += 1
            return
        self._waiting.append(line)
        if not self._wake.is_set():
            self._wake.set()

    def reopen(self) -> None:
        """Wakes the thread, which creates a new file if this one was moved away."""
        self._wake.set()

    def stop(self) -> None:
        """Has the thread write the remaining lines and end. Waits for that for at most `RETRY_S`."""
        self._stopping.set()
        self._wake.set()
        self._thread.join(timeout=RETRY_S)

    def _run(self) -> None:
        """The thread. Only it uses `_file` and `_text`, and only it sets `failure`."""
        while True:
            self._wake.wait(RETRY_S if self.failure or self._text else None)
            self._wake.clear()
            # The wait batches lines into one system call. Only a write that began after `stop` has them all.
            is_last_write = self._stopping.wait(BATCH_S)
            try:
                self._write_all()
            except OSError as error:
                self._report_failure(error.strerror or str(error))
            if is_last_write:
                os.close(self._file)
                return

    def _write_all(self) -> None:
        """Writes until no line is waiting. Raises OSError."""
        self._file = _current(self._file, self.path)
        while self._text or self._waiting:
            if not self._text:
                lines = self._waiting[:BATCH_LINES_MAX]
                self._text = "\n".join([*lines, ""]).encode()
                del self._waiting[: len(lines)]  # others only append
            written = os.write(self._file, self._text)
            self._text = unwritten(self._text, written)
        if self._lost:  # The queue can also overflow although no write fails.
            self._report_failure("the disk is too slow")
        self._report_failure("")

    def _report_failure(self, failure: str) -> None:
        """Logs when writing starts to fail, and when it recovers. An empty `failure` reports a success."""
        if failure and not self.failure:
            log.error("audit_not_written path=%s reason=%s", self.path, failure)
        elif self.failure and not failure:
            log.info("audit_written_again path=%s lost=%d", self.path, self._lost)
            self._lost = 0
        self.failure = failure


def unwritten(text: bytes, written: int) -> bytes:
    """Returns what remains after a partial write. A truncated line is repeated in full on a new line."""
    if written == len(text):
        return b""
    start = text.rfind(b"\n", 0, written) + 1
    return (b"\n" if start < written else b"") + text[start:]


def _open(path: Path) -> int:
    """Opens the file for appending. A new file is readable only by its owner."""
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)


def _current(file: int, path: Path) -> int:
    """Returns `file`, or a new descriptor if it was moved away from `path`. Raises OSError."""
    try:
        if os.path.samestat(os.fstat(file), path.stat()):
            return file
    except FileNotFoundError:
        pass
    new = _open(path)
    os.close(file)
    return new
