"""The format of the log, and a writer for stdout and stderr that never blocks its caller.

An event is one line: either `time LEVEL logger event key=value …`, or a JSON object with a field per key.

The code logs both the same way, as in `log.info("job_recovered job=%s", job)`. For JSON, the first word
becomes the event, and each `name=` before a placeholder becomes a field (`values_of`).

A write blocks when the reader of a pipe stalls (journald, a log driver, `| tee`) or when a log file's disk
hangs. On the event loop, that would stop heartbeats, requests and signal handlers. So a daemon thread
writes, and lines are dropped and counted when its queue is full. O_NONBLOCK is no alternative: it has no
effect on files, and it is shared with every other process that writes to the same pipe or terminal.
"""

from __future__ import annotations

import atexit
import io
import json
import logging
import os
import queue
import selectors
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TextIO

import msgspec

from raftkv.access.audit import AuditFile
from raftkv.access.log_text import event_fields, event_text, field_text, printable
from raftkv.access.redaction import Redacting, redacted
from raftkv.errors import ConfigError
from raftkv.server.systemd import is_journal, with_priority

log = logging.getLogger("raftkv.server")

_TIME_FORMAT = "%Y-%m-%dT%H:%M:%S"  # in UTC; the milliseconds and a Z follow
QUEUED_BYTES_MAX: Final = 4 << 20
DRAIN_S: Final = 2.0  # how long an exiting process waits for a stalled reader

_writers: dict[TextIO, LogWriter] = {}


def configure_log(
    log_format: str, level: str, node: str, stream: TextIO, secrets: Iterable[bytes] = ()
) -> None:
    """Logs to `stream` without ever blocking. Tokens and `secrets` are redacted."""
    handler = logging.StreamHandler(non_blocking(stream))
    formatter = _ForJournal if is_journal(stream) else Redacting
    handler.setFormatter(formatter(_formatter(log_format, node), secrets))
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
    # botocore's debug lines have session tokens, and hpack has one for each header.
    for library in ("aiohttp", "boto3", "botocore", "hpack", "urllib3"):
        logging.getLogger(library).setLevel(logging.WARNING)
    logging.getLogger("raftkv.audit").setLevel(logging.INFO)  # regardless of the log level


def hide_in_log(secrets: Iterable[bytes]) -> None:
    """Adds `secrets` to what is redacted from the log."""
    for handler in logging.getLogger().handlers:
        if isinstance(handler.formatter, Redacting):
            handler.formatter.hide(secrets)


def audit_to_file(path: Path, log_format: str, node: str) -> AuditFile:
    """Opens the file for a node's audit events. Raises ConfigError."""
    try:
        return AuditFile(path, Redacting(_formatter(log_format, node)), _AccessLines(log_format, node))
    except OSError as error:
        raise ConfigError(f"--audit-file {path}: cannot be written: {error.strerror}") from error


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
                with selectors.DefaultSelector() as selector:
                    selector.register(self._descriptor, selectors.EVENT_WRITE)
                    selector.select()
            except OSError:  # the reader is gone, or the disk is full
                return False
        return True


def _formatter(log_format: str, node: str) -> logging.Formatter:
    return _JsonLines(node) if log_format == "json" else _TextLines()


class _ForJournal(Redacting):
    def format(self, record: logging.LogRecord) -> str:
        return with_priority(super().format(record), record.levelno)


class _TextLines(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        if isinstance(record.args, tuple) and _is_ours(record):
            message = event_text(str(record.msg), record.args)
        else:
            message = printable(record.getMessage())
        lines = [f"{_time_of(record)} {record.levelname} {record.name} {message}"]
        if record.exc_info:  # Indented, so that the text of an exception can't pass for an event.
            lines += map(printable, self.formatException(record.exc_info).split("\n"))
        return "\n  ".join(lines)


def _is_ours(record: logging.LogRecord) -> bool:
    return record.name.partition(".")[0] == "raftkv"


def _time_of(record: logging.LogRecord) -> str:
    return f"{time.strftime(_TIME_FORMAT, time.gmtime(record.created))}.{int(record.msecs):03d}Z"


class _AccessLines:
    """A fast path for `data_access`, the most frequent event. It produces the same lines as the
    formatters."""

    def __init__(self, log_format: str, node: str) -> None:
        self._node = node
        self._is_json = log_format == "json"
        self._second, self._timestamp = 0, ""  # The time is formatted only once per second.

    def __call__(
        self,
        who: str,
        what: str,
        writes: Sequence[str],
        reads: Sequence[str],
        status: int,
        revision: int,
        request_id: str,
        is_dry_run: bool = False,
    ) -> str:
        now = time.time()
        second = int(now)
        if second != self._second:
            self._second = second
            self._timestamp = time.strftime(_TIME_FORMAT, time.gmtime(second))
        timestamp = f"{self._timestamp}.{int((now - second) * 1000):03d}Z"
        written = _as_json(writes) if writes else "[]"
        read = _as_json(reads) if reads else "[]"
        line = (
            f'data_access who={field_text(who)} what="{what}" writes={written} reads={read} '
            f"status={status} revision={revision} request_id={field_text(request_id)}"
        )
        if is_dry_run:
            line += " dry_run=true"
        if not self._is_json:
            line = f"{timestamp} INFO raftkv.audit {line}"
        else:
            line = _as_json(
                {
                    "who": who,
                    "what": what,
                    "writes": writes,
                    "reads": reads,
                    "status": status,
                    "revision": revision,
                    "request_id": request_id,
                    **({"dry_run": True} if is_dry_run else {}),
                    "time": timestamp,
                    "level": "INFO",
                    "logger": "raftkv.audit",
                    "node": self._node,
                    "event": "data_access",
                    "message": line,
                }
            )
        return redacted(line) if "rkv_" in line else line  # a key may contain a token


def _as_json(value: object) -> str:
    """Encodes as ASCII, so that a key can't end the line, start another field or control a terminal."""
    text = msgspec.json.encode(value).decode()
    return text if text.isascii() and "\x7f" not in text else json.dumps(value)


class _JsonLines(logging.Formatter):
    def __init__(self, node: str) -> None:
        super().__init__()
        self._node = node

    def format(self, record: logging.LogRecord) -> str:
        message = record.getMessage()
        ours = _is_ours(record)
        line = {
            "time": _time_of(record),
            "level": record.levelname,
            "logger": record.name,
            "node": self._node,
            "event": message.partition(" ")[0] if ours else record.name,
            "message": message,
        }
        if ours:
            line = values_of(record) | line
        if record.exc_info:
            line["error"] = self.formatException(record.exc_info)
        return json.dumps(line)


def values_of(record: logging.LogRecord) -> dict[str, Any]:
    """Returns the event's values by name. An audit event is already rendered, and carries them separately."""
    values = record.args if isinstance(record.args, tuple) else ()
    return getattr(record, "audit_fields", None) or event_fields(str(record.msg), values)
