"""A `Bucket` in Ceph RADOS: `rados://pool/namespace`. The only file that imports `rados`.

    <name>           one object per name, written completely. A register also has its version in its omap: one
                     write operation compares the version, sets the next one and writes the data
    raftkv.index     format 1: an object without data, with an omap instead of registers

The binding is Debian's `python3-rados`, tested with 16.2 and 18.2. Its pitfalls, and the workarounds:

- `list_objects` hides errors and returns nothing. No decision depends on a listing.
- `aio_flush` doesn't report failed writes. The result of each completion is checked.
- `read` returns 8192 bytes unless it gets a length.
- An omap read returns at most `osd_max_omap_entries_per_request` entries, and does not say that there are
  more. Only an empty page marks the end.
- `rados.OSError` is not the builtin one. `rados.Error` is caught.
- A handle hangs in a forked child. It is used only in the process that made it.
- `open_ioctx` on a missing pool hangs while the monitor is down, despite every timeout. Connecting has its
  own thread, which is abandoned after a while.
- An ioctx is bound to its pool's id. Once the pool is deleted, every object seems missing, even if a new pool
  has that name. So a missing object is believed only while the pool exists.
- A write that timed out may happen later. Object names are unique to an attempt, and registers use
  compare-and-swap, so late writes do no harm.
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn

from raftkv.backup.bucket import Register, version_of
from raftkv.backup.rados_errors import explain
from raftkv.backup.rados_location import DEFAULT_CONF, Location, is_bare_key
from raftkv.errors import ConfigError, SnapshotMissing, StoreUnavailable

PACKAGE: Final = "python3-rados"
VERSION: Final = "version"  # the omap key of a register's version
LOADS_MAX: Final = 5  # attempts to read a register whose version and data change between the two reads
INDEX_OBJECT_OF_FORMAT_1: Final = "raftkv.index"
OMAP_PAGE_ENTRIES: Final = 1024

# Limits for operations in flight. Four saturate the link to one OSD. 32 MiB bounds the memory; the library
# itself blocks only at 100 MB.
IN_FLIGHT_MAX: Final = 6
IN_FLIGHT_BYTES_MAX: Final = 32 << 20
READ_BYTES: Final = (8 << 20) + 1  # larger than any object that raftkv writes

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


class _Job(NamedTuple):
    """An asynchronous operation on one object. `submit` starts it, and returns the binding's completion."""

    name: str
    size: int  # the bytes that it holds while it is in flight
    submit: Callable[[], Any]


def load_binding() -> Any:
    """Imports `rados`, or raises a ConfigError that names the package to install."""
    try:
        import rados
    except ImportError as error:
        raise ConfigError(
            f"a rados:// store needs Debian's binding to Ceph, and this Python can't load it ({error}). On "
            f"Debian: apt-get install {PACKAGE}, which fits only /usr/bin/python3. Then install raftkv with "
            "pipx's --python /usr/bin/python3 --system-site-packages, or in a checkout run scripts/venv again"
        ) from error
    return rados


class RadosBucket:
    """Connects on first use, and reconnects after an error that may have broken the handle."""

    def __init__(self, location: Location) -> None:
        self._rados = load_binding()
        self._location = location
        self._lock = threading.Lock()  # guards `_handle`, `_connecting`, and each handle's `users`
        self._pid = os.getpid()
        self._handle: _Handle | None = None
        self._connecting: threading.Thread | None = None  # the last attempt, so that hung ones don't pile up

    @property
    def url(self) -> str:
        return self._location.url

    def prepare(self) -> None:
        """Raises StoreUnavailable if the pool can't hold registers. An administrator creates the pool, and
        the first write creates the namespace."""
        name = f"raftkv.check.{secrets.token_hex(4)}"
        self.swap(name, b"", None)
        self.remove([name])

    def close(self) -> None:
        with self._lock:
            handle, self._handle = self._handle, None
            idle = handle is not None and handle.users == 0
        if handle is not None and idle:
            handle.close()

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        with self._io() as io:
            self._pipelined(
                _Job(name, len(data), partial(io.aio_write_full, name, data)) for name, data in objects
            )

    def create(self, name: str, data: bytes) -> None:
        with self._io() as io, self._write_op(io) as operation:
            operation.new(self._rados.LIBRADOS_CREATE_EXCLUSIVE)
            operation.write_full(data)
            try:
                io.operate_write_op(operation, name)
            except self._rados.ObjectExists as error:
                raise FileExistsError(f"there is an object {name} in {self.url}") from error

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        with self._io() as io:
            try:
                if size is not None:
                    return bytes(io.read(name, size, offset)) if size else b""
                parts = [bytes(io.read(name, READ_BYTES, offset))]
                while len(parts[-1]) == READ_BYTES:  # a shorter part is the last one
                    offset += READ_BYTES
                    parts.append(bytes(io.read(name, READ_BYTES, offset)))
                return b"".join(parts)
            except self._rados.ObjectNotFound as error:
                self._check_pool(io)
                raise SnapshotMissing(f"there is no {name!r} in {self.url}") from error

    def remove(self, names: Iterable[str]) -> None:
        with self._io() as io:
            jobs = (_Job(name, 0, partial(io.aio_remove, name)) for name in names)
            self._pipelined(jobs, ignored=(errno.ENOENT,))

    def _pipelined(self, jobs: Iterable[_Job], *, ignored: tuple[int, ...] = ()) -> None:
        """Submits the jobs, a few in flight at a time, and checks the result of each."""
        pending: deque[tuple[str, int, Any]] = deque()  # name, size and completion, the oldest first
        pending_bytes = 0

        def has_room(size: int) -> bool:
            return len(pending) < IN_FLIGHT_MAX and pending_bytes + size <= IN_FLIGHT_BYTES_MAX

        def finish_oldest() -> None:
            nonlocal pending_bytes
            name, size, completion = pending.popleft()
            completion.wait_for_complete()
            pending_bytes -= size
            code = completion.get_return_value()
            if code < 0 and -code not in ignored:
                raise _Failed(-code, name)

        try:
            for name, size, submit in jobs:
                while pending and not has_room(size):
                    finish_oldest()
                pending.append((name, size, submit()))
                pending_bytes += size
            while pending:
                finish_oldest()
        finally:
            # Wait even after a failure: shutting a handle down drops its operations in flight.
            for _, _, completion in pending:
                completion.wait_for_complete()

    def names(self, prefix: str) -> list[str]:
        """If an OSD has trouble, the binding silently returns a shorter listing."""
        with self._io() as io:
            return sorted(entry.key for entry in io.list_objects() if entry.key.startswith(prefix))

    def load(self, name: str) -> Register | None:
        """The version and the data take two reads, between which a writer may replace both. The version is a
        hash of the data, which shows whether they belong together."""
        version, data = "", b""
        for _ in range(LOADS_MAX):
            with self._io() as io:
                version = self._omap_page(io, name).get(VERSION, b"").decode(errors="replace")
            try:
                data = self.read(name)
            except SnapshotMissing:
                return None
            if version_of(data) == version:
                break
        return Register(version, data)  # if they never match, the data is damaged, and can be replaced

    def swap(self, name: str, data: bytes, version: str | None) -> str | None:
        new = version_of(data)
        with self._io() as io, self._write_op(io) as operation:
            if version is None:
                operation.new(self._rados.LIBRADOS_CREATE_EXCLUSIVE)
            else:
                operation.omap_cmp(VERSION, version, self._rados.LIBRADOS_CMPXATTR_OP_EQ)
            io.set_omap(operation, (VERSION,), (new.encode(),))
            operation.write_full(data)
            try:
                io.operate_write_op(operation, name)
            except self._rados.Error as error:
                if error.errno in (errno.ECANCELED, errno.EEXIST, errno.ENOENT):
                    self._check_pool(io)
                    return None
                raise
        return new

    def _omap_page(self, io: Any, name: str, after: str = "") -> dict[str, bytes]:
        operation = io.create_read_op()
        try:
            pairs, _ = io.get_omap_vals(operation, after, "", OMAP_PAGE_ENTRIES)
            io.operate_read_op(operation, name)
            return {key: bytes(value) for key, value in pairs}
        except self._rados.ObjectNotFound:
            return {}
        finally:
            io.release_read_op(operation)

    def index_of_format_1(self) -> Mapping[str, bytes]:
        _, index = self._read_format_1()
        return index

    def _read_format_1(self) -> tuple[int, Mapping[str, bytes]]:
        """Returns the index's generation and its entries. All pages are of that generation."""
        with self._io() as io:
            for _ in range(LOADS_MAX):
                generation = self._generation(io)
                entries: dict[str, bytes] = {}
                while page := self._omap_page(io, INDEX_OBJECT_OF_FORMAT_1, after=max(entries, default="")):
                    entries |= page
                if self._generation(io) == generation:
                    entries.pop("generation", None)
                    return generation, entries
        raise StoreUnavailable(f"the index of {self.url} keeps changing", reason="contended")

    def _generation(self, io: Any) -> int:
        """No other key begins with "g", so the generation is the first entry of that page."""
        return int(self._omap_page(io, INDEX_OBJECT_OF_FORMAT_1, after="g").get("generation", b"0"))

    def swap_format_1(self, index: Mapping[str, bytes], expected: Mapping[str, bytes]) -> bool:
        generation, old_index = self._read_format_1()
        if old_index != expected:
            return False
        with self._io() as io, self._write_op(io) as operation:
            if generation:
                operation.omap_cmp("generation", str(generation), self._rados.LIBRADOS_CMPXATTR_OP_EQ)
            else:
                operation.new(self._rados.LIBRADOS_CREATE_EXCLUSIVE)
            entries = {**index, "generation": str(generation + 1).encode()}
            io.set_omap(operation, tuple(entries), tuple(entries.values()))
            if removed := tuple(old_index.keys() - index.keys()):
                io.remove_omap_keys(operation, removed)
            try:
                io.operate_write_op(operation, INDEX_OBJECT_OF_FORMAT_1)
            except self._rados.Error as error:
                if error.errno in (errno.ECANCELED, errno.EEXIST):
                    return False
                raise
        return True

    @contextlib.contextmanager
    def _io(self) -> Iterator[Any]:
        """Yields the ioctx, and converts the binding's errors to StoreUnavailable."""
        assert self._pid == os.getpid(), "a rados handle hangs in a child of fork"
        handle = self._acquire()
        try:
            yield handle.io
        except (self._rados.Error, _Failed) as error:
            if explain(error, self._location, connecting=False).reconnects:
                self._drop(handle)
            self._raise_unavailable(error, connecting=False)
        finally:
            self._release(handle)

    def _check_pool(self, io: Any) -> None:
        """Raises ObjectNotFound if the client's copy of the OSD map no longer has the pool."""
        io.get_pool_name()

    @contextlib.contextmanager
    def _write_op(self, io: Any) -> Iterator[Any]:
        operation = io.create_write_op()
        try:
            yield operation
        finally:
            io.release_write_op(operation)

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
                f"{self.url}: an earlier connect still hangs: is the Ceph monitor up, and is there a pool "
                f"{self._location.pool}?",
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
                f"{self.url}: no connection within {CONNECT_S:g} s: is the Ceph monitor up?",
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
        raise StoreUnavailable(f"{self.url}: {action}{advice} [{error}]", reason=reason) from error


class _Failed(Exception):
    """The error code of one operation."""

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
