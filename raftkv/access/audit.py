"""The audit log (`raftkv.audit`): administrative actions, denials and, optionally, key accesses.

    admin_action   who=ID:NAME what="METHOD TEMPLATE" status=201 revision=57 request_id=… [target=…]
    denied         who=ID:NAME or "-"  what="METHOD TEMPLATE" code=forbidden request_id=… suppressed=0
    data_access    who=ID:NAME what="METHOD TEMPLATE" writes=["a"] reads=[] status=200 revision=57 …

`what` is the route's template. Only `data_access` has keys, and only the audit file has that event. `target`
is a token's id, a member's name, a snapshot's id or a quota's prefix.

The node that serves or denies a request records it, so a request that a follower relays to the leader is
recorded by the leader. Leaving that to the follower would be unsafe: a client could then avoid the audit by
claiming that its request was relayed.

Every action is logged. Anyone can cause denials and fill the disk, so they are limited to
`DENIALS_PER_SECOND` per token, and for all anonymous callers together. One caller therefore can't crowd out
another's denials. `suppressed` counts the same caller's denials that were dropped.
"""

from __future__ import annotations

import hmac
import logging
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Final, Literal, Protocol

from raftkv.access.log_text import event_fields, event_text
from raftkv.errors import NotAudited, RaftkvError
from raftkv.kv.operations.operation import KeyRole
from raftkv.kv.prefixes import beginning
from raftkv.kv.tokens import Token

log = logging.getLogger("raftkv.audit")
server_log = logging.getLogger("raftkv.server")

Recorded = Literal["admin", "writes", "all"]

DENIALS_PER_SECOND = 10
NOBODY = "-"

WAITING_MAX: Final = 10_000  # queued lines; if auditing is required, further requests are rejected
# Further lines are dropped. The margin is for requests that were already admitted.
QUEUED_MAX: Final = 2 * WAITING_MAX
BATCH_LINES_MAX: Final = 1_000  # lines in one write
BATCH_S: Final = 0.02  # how long lines are collected before a write
RETRY_S: Final = 1.0


class Audit:
    """The audit log of one node.

    `recorded` selects which keys go to `file`: none, those written, or those read as well. With a `key`, only
    their HMAC-SHA256 is written. With `required`, a request that can't be recorded is rejected."""

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        *,
        file: AuditFile | None = None,
        recorded: Recorded = "admin",
        key: bytes | None = None,
        required: bool = False,
    ) -> None:
        self.file = file
        self.writes = recorded != "admin"  # whether written keys are recorded
        self._records_reads = recorded == "all"
        self._hmac_key = key
        self._required = required
        self._clock = clock
        self._second = 0  # the second in which the last denial occurred
        self._logged_denials: Counter[str] = Counter()  # the count in this second, by caller
        self._suppressed: Counter[str] = Counter()  # the count since each caller's last logged denial
        # All denials by error code, including those that were not logged.
        self.denials: Counter[str] = Counter()
        self.actions = 0  # the administrative requests that were recorded

    @property
    def failure(self) -> str:
        """Why the audit file can't be written. Empty if it can, or if there is none."""
        return "" if self.file is None else self.file.failure

    def check(self) -> None:
        """Call this before any action that must be recorded. Raises NotAudited."""
        file = self.file
        if self._required and file is not None and (file.failure or file.is_full):
            raise NotAudited(
                "this request must be audited, and this node can't write its audit file "
                f"({file.failure or 'the disk is too slow'}); the request was not executed. Try another node"
            )

    def check_touched(self, touched: AccessedKeys) -> None:
        """Like `check`, but only if the request uses keys that are recorded."""
        if touched.writes or (self._records_reads and touched.reads):
            self.check()

    def touched(
        self, who: str, what: str, touched: AccessedKeys, *, status: int, revision: int, request_id: str
    ) -> None:
        """Records the keys of a completed request, whether or not it succeeded."""
        file = self.file
        writes = touched.writes
        reads = touched.reads if self._records_reads else ()
        if file is None or not (writes or reads):
            return
        line = file.access_line(
            who,
            what,
            writes=self.render_keys(writes),
            reads=self.render_keys(reads),
            status=status,
            revision=revision,
            request_id=request_id,
            is_dry_run=touched.is_dry_run,
        )
        file.add(line)

    def render_keys(self, keys: Collection[bytes]) -> Sequence[str]:
        """Returns the keys or prefixes as they may appear in a record."""
        if not keys:
            return ()
        if self._hmac_key is not None:
            return [hmac.digest(self._hmac_key, key, "sha256").hex() for key in keys]
        return [key.decode(errors="backslashreplace") for key in keys]

    def done(
        self, who: str, what: str, *, status: int, revision: int, request_id: str | None, target: str = ""
    ) -> None:
        """Records a completed administrative request, whether or not it succeeded."""
        self.actions += 1
        event = 'admin_action who=%s what="%s" status=%d revision=%d request_id=%s'
        values = (who, what, status, revision, request_id)
        if target:
            self.record(logging.INFO, event + " target=%s", *values, target)
        else:
            self.record(logging.INFO, event, *values)

    def denied(self, who: str, what: str, error: RaftkvError, request_id: str | None) -> None:
        """Counts a denial, and records it unless the caller has had too many in this second."""
        self.denials[error.code] += 1
        second = int(self._clock())
        if second != self._second:
            self._second = second
            self._logged_denials.clear()
        if self._logged_denials[who] >= DENIALS_PER_SECOND:
            self._suppressed[who] += 1
            return
        self._logged_denials[who] += 1
        self.record(
            logging.WARNING,
            'denied who=%s what="%s" code=%s request_id=%s suppressed=%d',
            who,
            what,
            error.code,
            request_id,
            self._suppressed.pop(who, 0),
        )

    def record(self, level: int, event: str, *values: object) -> None:
        """Writes an event to the log and to the audit file. The file is not a handler of the logger, because
        the nodes of one process share their loggers, and an application may have turned them off."""
        # It is rendered here, because an embedded node logs through its application's formatter.
        text, extra = event_text(event, values), {"audit_fields": event_fields(event, values)}
        log.log(level, text, extra=extra)
        if self.file is not None:
            self.file.handle(log.makeRecord(log.name, level, __file__, 0, text, (), None, extra=extra))


class AccessedKeys:
    """Collects the keys and prefixes that a request reads and writes. The request checks its permission for
    each of them, so this poses as a caller that passes every check."""

    def __init__(self) -> None:
        # Sets that keep the order of the request.
        self.reads: dict[bytes, None] = {}
        self.writes: dict[bytes, None] = {}
        self.is_dry_run = False  # The writes have a condition that can never hold.

    def may(self, role: KeyRole, key: bytes) -> bool:
        return True

    def may_all(self, role: KeyRole, prefix: bytes) -> bool:
        """Always False. True would let an operation skip a check, whose keys would then go unrecorded."""
        return False

    def check_key(self, role: KeyRole, key: bytes) -> None:
        (self.reads if role == "read" else self.writes)[key] = None

    check_range = check_key

    def check_between(self, role: KeyRole, start: bytes, end: bytes | None) -> None:
        self.check_key(role, beginning(start, end))

    def check_writes(self) -> None: ...
    def check_admin(self) -> None: ...
    def check_cluster(self) -> None: ...
    def check_operator(self) -> None: ...
    def check_token(self, token: Token) -> None: ...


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
        is_dry_run: bool,
    ) -> str: ...


class AuditFile(logging.Handler):
    """A queue of lines, which the event loop fills and a thread of its own appends to `path`, so that a slow
    disk delays no request. The thread gets formatted lines, because formatting them there would hold the GIL
    and block the event loop anyway.

    Lines that can't be written stay in memory and are retried every second. If the file is moved away, as
    logrotate does, the next write creates a new one. `failure` says why the last write failed, or is empty.
    Call `stop` on shutdown."""

    def __init__(self, path: Path, formatter: logging.Formatter, access_line: AccessFormatter) -> None:
        """Opens the file, and starts the thread. Raises OSError."""
        super().__init__()
        self.setFormatter(formatter)
        self.path = path
        self.access_line = access_line
        self.failure = ""
        self._file = _open(path)
        # Two threads share it without a lock: the loop only appends, and the writer only takes the front.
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
            server_log.error("audit_not_written path=%s reason=%s", self.path, failure)
        elif self.failure and not failure:
            server_log.info("audit_written_again path=%s lost=%d", self.path, self._lost)
            self._lost = 0
        self.failure = failure


def unwritten(text: bytes, written: int) -> bytes:
    """Returns what remains after a partial write. A truncated line is repeated in full on a new line."""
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
