"""Writes to stdout and stderr without blocking the caller.

A write blocks when the reader of a pipe stalls (journald, a log driver, `| tee`) or when a log file's disk
hangs. On the event loop, that would stop heartbeats, requests and signal handlers. So a daemon thread
writes, and lines are dropped and counted when its queue is full. O_NONBLOCK is no alternative: it has no
effect on files, and it is shared with every other process that writes to the same pipe or terminal.
"""

from __future__ import annotations

import atexit
import io
import logging
import os
import queue
import select
import threading
import time
from contextlib import suppress
from typing import Final, TextIO

log = logging.getLogger("raftkv.server")

QUEUED_BYTES_MAX: Final = 4 << 20
DRAIN_S: Final = 2.0  # how long an exiting process waits for a stalled reader


_writers: dict[TextIO, LogWriter] = {}


def non_blocking(stream: TextIO) -> LogWriter | TextIO:
    """Returns the stream's writer, starting it if needed. An in-memory stream is returned unchanged."""
    try:
        descriptor = stream.fileno()
    except io.UnsupportedOperation:
        return stream
    if stream not in _writers:
        _writers[stream] = LogWriter(descriptor)
    return _writers[stream]


def print_line(stream: TextIO, line: str) -> None:
    """Prints through the stream's writer if `non_blocking` has started one, and directly otherwise."""
    if stream in _writers:
        _writers[stream].write(line + "\n")
    else:
        with suppress(OSError):
            print(line, file=stream, flush=True)


@atexit.register
def drain() -> None:
    """Waits up to `DRAIN_S` for queued lines to be written. Call it before `os._exit`."""
    deadline = time.monotonic() + DRAIN_S
    for writer in list(_writers.values()):
        writer.drain(deadline - time.monotonic())


class LogWriter:
    """Queues lines from any thread, and writes them on its own. The lock guards the two counters.

    Each call of `write` must pass whole lines, so that those of several processes don't interleave.
    """

    def __init__(self, descriptor: int, queued_bytes_max: int = QUEUED_BYTES_MAX) -> None:
        self._descriptor = descriptor
        self._queued_bytes_max = queued_bytes_max
        # An event is a marker from `drain`. The thread sets it once it has handled the lines before it.
        self._queue: queue.SimpleQueue[bytes | threading.Event] = queue.SimpleQueue()
        self._lock = threading.RLock()  # reentrant, because a finalizer may log during `write`
        self._queued_bytes = 0  # including the line that is being written
        self._dropped = 0  # lines lost since the last warning, which waits until the queue is empty
        threading.Thread(target=self._run, name="raftkv-log", daemon=True).start()

    def write(self, text: str, /) -> None:
        line = text.encode(errors="backslashreplace")
        with self._lock:
            if self._queued_bytes >= self._queued_bytes_max:
                self._dropped += 1
                return
            self._queued_bytes += len(line)
        self._queue.put(line)

    def drain(self, timeout_s: float) -> bool:
        """Returns whether everything queued so far was written in time."""
        written = threading.Event()
        self._queue.put(written)
        return written.wait(timeout_s)

    def _run(self) -> None:
        while True:
            item = self._queue.get()
            if isinstance(item, threading.Event):
                item.set()
                continue
            written = self._write_all(item)
            dropped = 0
            with self._lock:
                self._queued_bytes -= len(item)
                if not written:
                    self._dropped += 1
                elif not self._queued_bytes:
                    dropped, self._dropped = self._dropped, 0
            if dropped:
                log.warning("log_lines_dropped count=%d", dropped)

    def _write_all(self, data: bytes) -> bool:
        """Blocks until the data is written. Returns False if it can't be."""
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:  # another process has set O_NONBLOCK
                select.select([], [self._descriptor], [])
            except OSError:  # the reader is gone, or the disk is full
                return False
        return True
