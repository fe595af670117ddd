"""Files that a node reloads when they change: certificates and secret keys.

A thread reads them, because a file system can hang, and the event loop applies the result. If a new file is
invalid, the old content stays in use and `problem` says why.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from raftkv.errors import ConfigError

log = logging.getLogger("raftkv.files")

POLL_SECONDS = 1.0  # between checks of the files
_STOP_WAIT_S = 1.0  # A read that hangs must not hold up a shutdown.


class Watched(Protocol):
    """What a `Watcher` keeps up to date."""

    def poll(self, *, at_once: bool = False) -> Any:
        """Returns the new content, a ConfigError, or None if nothing changed. With `at_once`, it reads the
        files in any case. It runs on a thread, so it must not modify anything that the event loop uses."""

    def take(self, outcome: Any) -> None:
        """Applies the result of `poll`. Runs on the event loop."""

    def warn_if_due(self, now_s: float) -> None:
        """Logs a warning if the content expires soon. Runs on the event loop after each check."""


class _Stamp(NamedTuple):
    """Changes with a file's content, and with its permissions, which may have blocked the last read."""

    modified_ns: int
    status_changed_ns: int
    inode: int
    size: int


class Changes:
    """Detects whether files have changed since they were last read. Related files are rarely written
    atomically, so a change must be stable across two checks, unless `at_once` is set.
    """

    def __init__(self, paths: Sequence[Path], *, is_current: bool = True) -> None:
        """With `is_current`, the caller reads the files next. Otherwise they start out as changed."""
        self._paths = paths
        self._seen = self._stamps()  # as of the last check
        self._read = self._seen if is_current else None  # as of the last read, if that is known

    def consume(self, *, at_once: bool) -> bool:
        """Returns whether the files should be read now, and if so marks them as read."""
        stamps = self._stamps()
        is_stable_change = stamps == self._seen and stamps != self._read
        self._seen = stamps
        if not (at_once or is_stable_change):
            return False
        self._read = stamps
        return True

    def _stamps(self) -> tuple[_Stamp | None, ...]:
        return tuple(_stamp(path) for path in self._paths)


def _stamp(path: Path) -> _Stamp | None:
    """Returns None if the file is missing or out of reach."""
    try:
        status = path.stat()
    except OSError:
        return None
    return _Stamp(status.st_mtime_ns, status.st_ctime_ns, status.st_ino, status.st_size)


class Keys:
    """The secret keys in one file. All are accepted, and the first, the newest, is used for new data."""

    def __init__(
        self, use: str, path: Path, current: tuple[bytes, ...], read: Callable[[Path], tuple[bytes, ...]]
    ) -> None:
        """`use` names the keys in the log, and `current` holds those that were read at startup. `read`
        may raise ConfigError."""
        self.use = use
        self.current = current
        self.problem = ""  # why the latest reload failed; "" unless it did
        self._subscribers: list[Callable[[tuple[bytes, ...]], None]] = []
        self._path = path
        self._read = read
        self._changes = Changes([path], is_current=False)  # it may have changed since it was read

    def subscribe(self, on_change: Callable[[tuple[bytes, ...]], None]) -> None:
        """Calls `on_change` with the new keys after each later change, on the event loop."""
        self._subscribers.append(on_change)

    def poll(self, *, at_once: bool = False) -> tuple[bytes, ...] | ConfigError | None:
        if not self._changes.consume(at_once=at_once):
            return None
        try:
            return self._read(self._path)
        except ConfigError as error:
            return error

    def take(self, outcome: tuple[bytes, ...] | ConfigError) -> None:
        if isinstance(outcome, ConfigError):
            self.problem = str(outcome)
            log.error('keys_reload_failed use=%s reason="%s" kept=the_old_ones', self.use, outcome)
            return
        self.problem = ""
        if outcome != self.current:
            self.current = outcome
            log.info("keys_reloaded use=%s keys=%d", self.use, len(outcome))
            for changed in self._subscribers:
                changed(outcome)

    def warn_if_due(self, now_s: float) -> None:
        """Keys don't expire."""


class Watcher:
    """Checks the files once a second, and at once when `poll_now` is called (on SIGHUP). Create it on
    the event loop that applies the changes."""

    def __init__(self, watched: Sequence[Watched], *, poll_seconds: float = POLL_SECONDS) -> None:
        self._watched = tuple(watched)
        self._poll_seconds = poll_seconds
        self._loop = asyncio.get_running_loop()
        self._wake = threading.Event()
        self._force = False  # whether the next check reads the files even if they look unchanged
        self._stopping = False
        # A daemon thread, so that a hanging file system can't keep the process from ending.
        self._thread = threading.Thread(target=self._run, name="raftkv-files", daemon=True)

    def start(self) -> None:
        self._warn()
        self._thread.start()

    def poll_now(self) -> None:
        self._force = True
        self._wake.set()

    def stop(self) -> None:
        self._stopping = True
        self._wake.set()
        self._thread.join(timeout=_STOP_WAIT_S)

    def _run(self) -> None:
        while not self._stopping:
            self._wake.wait(self._poll_seconds)
            self._wake.clear()
            at_once, self._force = self._force, False
            outcomes = [(watched, _poll(watched, at_once=at_once)) for watched in self._watched]
            if not self._stopping:
                try:
                    self._loop.call_soon_threadsafe(self._apply, outcomes)
                except RuntimeError:  # the loop has closed
                    return

    def _apply(self, outcomes: list[tuple[Watched, Any]]) -> None:
        for watched, outcome in outcomes:
            if outcome is not None:
                watched.take(outcome)
        self._warn()

    def _warn(self) -> None:
        for watched in self._watched:
            watched.warn_if_due(self._loop.time())


def _poll(watched: Watched, *, at_once: bool) -> Any:
    """Calls `Watched.poll` and converts any exception to a ConfigError. A file may vanish during the read,
    and libraries raise many types of errors. The thread must survive them, or reloading would stop.
    """
    try:
        return watched.poll(at_once=at_once)
    except Exception as error:  # noqa: BLE001 (the error is logged and shown in the status)
        return ConfigError(f"the changed files can't be read: {error}")
