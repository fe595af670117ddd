"""Configures the destination and format of the log.

An event is one line: either `time LEVEL logger event key=value …`, or a JSON object with a field per key.

The code logs both the same way, as in `log.info("job_recovered job=%s", job)`. For JSON, the first word
becomes the event, and each `name=` before a placeholder becomes a field (`values_of`).
"""

from __future__ import annotations

import json
import logging
import re
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, TextIO

import msgspec

from raftkv.access.audit import AuditFile
from raftkv.access.redaction import Redacting, redacted
from raftkv.errors import ConfigError
from raftkv.server.log_writer import non_blocking
from raftkv.server.systemd import is_journal, with_priority

_TIME_FORMAT = "%Y-%m-%dT%H:%M:%S"  # in UTC; the milliseconds and a Z follow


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


def _formatter(log_format: str, node: str) -> logging.Formatter:
    return _JsonLines(node) if log_format == "json" else _TextLines()


class _ForJournal(Redacting):
    def format(self, record: logging.LogRecord) -> str:
        return with_priority(super().format(record), record.levelno)


class _TextLines(logging.Formatter):
    def __init__(self) -> None:
        super().__init__("%(asctime)s.%(msecs)03dZ %(levelname)s %(name)s %(message)s", _TIME_FORMAT)

    converter = staticmethod(time.gmtime)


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
            f'data_access who={who} what="{what}" writes={written} reads={read} '
            f"status={status} revision={revision} request_id={request_id}"
        )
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
    return text if text.isascii() else json.dumps(value)


# Matches a placeholder in a log format string, and captures the `name=` before it.
_VALUE = re.compile(r"""(?:(\w+)=)?["']?%[-#0 +]*\d*(?:\.\d+)?[sdrxfg]""")


class _JsonLines(logging.Formatter):
    def __init__(self, node: str) -> None:
        super().__init__()
        self._node = node

    def format(self, record: logging.LogRecord) -> str:
        message = record.getMessage()
        ours = record.name.partition(".")[0] == "raftkv"
        timestamp = time.strftime(_TIME_FORMAT, time.gmtime(record.created))
        line = {
            "time": f"{timestamp}.{int(record.msecs):03d}Z",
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
    """Returns the event's values by name. Values without a JSON type are converted to strings."""
    if not isinstance(record.args, tuple):
        return {}
    names = (match[1] for match in _VALUE.finditer(str(record.msg)))
    return {
        name: value if isinstance(value, str | int | float | None) else str(value)
        for name, value in zip(names, record.args, strict=False)
        if name is not None
    }
