"""The connection to Ceph that the threads of one `RadosBucket` share.

It connects on first use, and again after an error that may have broken its handle. Other threads may still be
using that handle, and shutting it down would drop their operations. So a handle counts its users, and once it
has been replaced, the last of them closes it.

The binding's pitfalls, and the workarounds:

- `rados.OSError` is not the builtin one. `rados.Error` is caught.
- A handle hangs in a forked child. It is used only in the process that made it.
- `open_ioctx` on a missing pool hangs while the monitor is down, despite every timeout. Connecting has its
  own thread, which is abandoned after a while.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterator
from typing import Any, Final, NoReturn

from raftkv.backup.rados_errors import explain
from raftkv.backup.rados_location import DEFAULT_CONF, Location, is_bare_key
from raftkv.errors import StoreUnavailable

# Ceph's defaults for the first three are 300 s, infinite and infinite. With objecter_timeout at its default
# of 10 s, a handle never recovered after an OSD was killed and came back; with these values it took 1.1 to
# 1.5 s.
OPTIONS: Final = {
    "client_mount_timeout": "5",
    "rados_mon_op_timeout": "5",
    "rados_osd_op_timeout": "15",
    "objecter_timeout": "1",
    "objecter_tick_interval": "0.5",
    # Errors are returned to the caller. The library's own log lines would mix with the node's.
    "log_to_stderr": "false",
    "err_to_stderr": "false",
}
CONNECT_S: Final = 12.0  # the sum of the first two timeouts above, plus a margin


class Connection:
    """Lends the current handle to each operation. `rados` is the binding's module."""

    def __init__(self, rados: Any, location: Location) -> None:
        self._rados = rados
        self._location = location
        self._lock = threading.Lock()  # guards `_handle`, `_connecting`, and each handle's `users`
        self._pid = os.getpid()
        self._handle: _Handle | None = None
        self._connecting: threading.Thread | None = None  # the last attempt, so that hung ones don't pile up

    @contextlib.contextmanager
    def io(self) -> Iterator[Any]:
        """Yields the ioctx, and converts the binding's errors to StoreUnavailable."""
        assert self._pid == os.getpid(), "a rados handle hangs in a child of fork"
        handle = self._acquire()
        try:
            yield handle.io
        except (self._rados.Error, OperationFailed) as error:
            if explain(error, self._location, connecting=False).reconnects:
                self._drop(handle)
            self._raise_unavailable(error, connecting=False)
        finally:
            self._release(handle)

    def close(self) -> None:
        with self._lock:
            handle, self._handle = self._handle, None
            idle = handle is not None and handle.users == 0
        if handle is not None and idle:
            handle.close()

    def _acquire(self) -> _Handle:
        with self._lock:
            if self._handle is None:
                self._handle = self._connect()
            self._handle.users += 1
            return self._handle

    def _release(self, handle: _Handle) -> None:
        """Releases the handle. The last user of a dropped handle closes it in a thread, as that may block."""
        with self._lock:
            handle.users -= 1
            is_last = handle.users == 0 and handle is not self._handle
        if is_last:
            threading.Thread(target=handle.close, name="raftkv-rados-close", daemon=True).start()

    def _connect(self) -> _Handle:
        """Connects in a thread that can be abandoned, since the binding may hang. The caller holds
        the lock."""
        if self._connecting is not None and self._connecting.is_alive():
            raise StoreUnavailable(
                f"{self._location.url}: an earlier connect still hangs: is the Ceph monitor up, and is "
                f"there a pool {self._location.pool}?",
                reason="timed_out",
            )
        result: list[_Handle | BaseException] = []
        abandoned = threading.Event()

        def work() -> None:
            try:
                handle = _Handle(self._rados, self._location)
            except BaseException as error:  # noqa: BLE001 (the waiting thread raises it)
                result.append(error)
                return
            result.append(handle)
            if abandoned.is_set():
                handle.close()

        self._connecting = threading.Thread(target=work, name="raftkv-rados-connect", daemon=True)
        self._connecting.start()
        self._connecting.join(CONNECT_S)
        if not result:
            abandoned.set()
            raise StoreUnavailable(
                f"{self._location.url}: no connection within {CONNECT_S:g} s: is the Ceph monitor up?",
                reason="timed_out",
            )
        (outcome,) = result
        if isinstance(outcome, self._rados.Error):
            self._raise_unavailable(outcome, connecting=True)
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    def _drop(self, handle: _Handle) -> None:
        """Makes the next operation reconnect. Those in progress keep the old handle until they end."""
        with self._lock:
            if self._handle is handle:
                self._handle = None

    def _raise_unavailable(self, error: Exception, *, connecting: bool) -> NoReturn:
        action = "connecting: " if connecting else ""
        reason, advice, _ = explain(error, self._location, connecting=connecting)
        raise StoreUnavailable(f"{self._location.url}: {action}{advice} [{error}]", reason=reason) from error


class OperationFailed(Exception):
    """An asynchronous operation has failed, which the binding reports only as a return value."""

    def __init__(self, code: int, name: str) -> None:
        super().__init__(f"errno {code}, object {name}")
        self.errno = code


class _Handle:
    """A connection and its ioctx. `users` counts the operations in progress. The constructor may block for
    seconds, and raises rados.Error or StoreUnavailable.
    """

    def __init__(self, rados: Any, location: Location) -> None:
        self.users = 0
        options = dict(OPTIONS)
        _check_readable("conf", location.conf)
        if location.keyring is not None:
            # If the keyring is missing, the library disables authentication, and Ceph's rejection hides the
            # real cause.
            _check_readable("keyring", location.keyring)
            # Rook hands out a key without the keyring around it.
            options["keyfile" if is_bare_key(location.keyring) else "keyring"] = location.keyring
        self._cluster = rados.Rados(
            conffile=location.conf or DEFAULT_CONF, rados_id=location.user, conf=options
        )
        try:
            self._cluster.connect()
            self.io = self._cluster.open_ioctx(location.pool)
        except BaseException:
            self._cluster.shutdown()
            raise
        self.io.set_namespace(location.namespace)
        # Without this, writes and deletes on a full pool block until they time out, so nobody could even free
        # space there.
        self.io.set_osdmap_full_try()

    def close(self) -> None:
        self.io.close()
        self._cluster.shutdown()


def _check_readable(name: str, path: str | None) -> None:
    try:
        if path is not None:
            open(path, "rb").close()
    except OSError as error:
        raise StoreUnavailable(
            f"{name} {path}: {error.strerror}: give the file's path in the URL (?{name}=PATH) or in "
            f"RAFTKV_CEPH_{name.upper()}, readable for this user",
            reason=f"no_{name}",
        ) from error
