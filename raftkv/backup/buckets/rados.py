"""A `Bucket` in Ceph RADOS: `rados://pool/namespace`. The only file that imports `rados`.

    <name>           one object per name, written completely. A register also has its version in its omap: one
                     write operation compares the version, sets the next one and writes the data
    raftkv.index     format 1: an object without data, with an omap instead of registers

In Ceph, an *omap* is an object's key-value metadata, an *OSD* is a storage daemon, and an *ioctx* is an open
pool. A *handle* is one connection to Ceph.

The binding is Debian's `python3-rados`, tested with 16.2, 18.2 and 20.2. Its pitfalls, and the workarounds:

- `list_objects` ends early after any error, and says nothing. So `Bucket.names` does not promise a complete
  list.
- A timeout applies to a whole operation, however well it progresses, and belongs to the handle. So large
  transfers use handles of their own, which also keeps small requests from queueing behind them.
- An open handle follows changes of the monitors, but a new one knows only those in the configuration. If none
  of them responds, it gets the current ones from an open handle.
- `read` returns 8192 bytes unless it gets a length.
- An omap read returns at most `osd_max_omap_entries_per_request` entries, and does not say that there are
  more. Only an empty page marks the end.
- An ioctx is bound to its pool's id. It follows a pool that is renamed, and once the pool is deleted, every
  object seems missing. So a result counts only if the pool still has its name afterwards.
- An idle handle does not learn of such changes, nor of a configuration that now names another Ceph cluster.
  So a bucket gives up every handle that leads elsewhere than its newest one.
- A write that timed out may happen later. Each attempt to upload a snapshot has its own object names, log
  ranges are created exclusively, and registers use compare-and-swap, so such late writes do no harm.
- `rados.OSError` is not the builtin one. `rados.Error` is caught.
- A handle hangs in a forked child. It is used only in the process that made it.
- `open_ioctx` on a missing pool hangs while the monitor is down, despite every timeout. Connecting has its
  own thread, which is abandoned after a while.
- An error is little more than an errno, which can mean one thing while connecting and another later.
"""

from __future__ import annotations

import base64
import contextlib
import errno
import json
import logging
import os
import re
import secrets
import threading
import time
import weakref
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future, wait
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn
from urllib.parse import parse_qs, unquote, urlencode, urlsplit

from raftkv.backup.buckets.bucket import Register, run_concurrently, version_of
from raftkv.backup.buckets.progress import is_monitored, probed_by
from raftkv.backup.buckets.timeouts import FACTORS, MEASURED_BYTES_MIN, AdaptiveTimeout, long_listing
from raftkv.errors import ConfigError, MissingDriver, SnapshotMissing, StoreUnavailable, without_credentials
from raftkv.system.text_files import name_of, without_name
from raftkv.system.threads import DaemonExecutor

log = logging.getLogger("raftkv.backup")

PACKAGE: Final = "python3-rados"
VERSION: Final = "version"  # the omap key of a register's version
LOADS_MAX: Final = 5  # attempts to read a register whose version and data change between the two reads
INDEX_OBJECT_OF_FORMAT_1: Final = "raftkv.index"
OMAP_PAGE_ENTRIES: Final = 1024

# The first read of an object whose size is unknown. Most registers are smaller.
FIRST_READ_BYTES: Final = 16 << 10
READ_BYTES: Final = (8 << 20) + 1  # so that one read gets an object of 8 MiB, and shows that it ends there

DEFAULT_CONF: Final = "/etc/ceph/ceph.conf"
DEFAULT_USER: Final = "raftkv"

_OPTIONS: Final = ("conf", "keyring", "user")
_KEY: Final = re.compile(rb"^\s*key\s*=\s*(\S+)", re.MULTILINE)
_BARE_KEY: Final = re.compile(rb"([A-Za-z0-9+/]{20,}=*)\s*")
_ROOK_ENDPOINT: Final = re.compile(r"[\w.-]+=((?:[\w.-]+|\[[0-9a-fA-F:.]+\]):[0-9]+)")
_AES256K: Final = b"\x02\x00"

# Ceph's defaults for the first two are 300 s and infinite. With objecter_timeout at its default
# of 10 s, a handle never recovered after an OSD was killed and came back; with these values it took 1.1 to
# 1.5 s.
OPTIONS: Final = {
    "client_mount_timeout": "5",
    "rados_mon_op_timeout": "5",
    "objecter_timeout": "1",
    "objecter_tick_interval": "0.5",
    # Errors are returned to the caller. The library's own log lines would mix with the node's.
    "log_to_stderr": "false",
    "err_to_stderr": "false",
}
OPERATION_S: Final = 15.0  # the timeout of a small request to an OSD; Ceph's default is infinite
CONNECT_S: Final = 17.0  # two attempts and the request for the monitors between them, plus a margin
FIRST_PROBE_S: Final = 0.5  # Reads wait no longer for it, since it hangs if its object is blocked.
_KEY_IN_URL: Final = re.compile(r":A[\w+/%=]{39,}@")  # A Ceph key has at least 28 bytes, in base64.


@dataclass(frozen=True, slots=True)
class Location:
    """A pool and a Ceph user. `conf` defaults to /etc/ceph/ceph.conf, and `keyring` to the one it names.
    `monitors` replaces its `mon_host`."""

    pool: str
    namespace: str = ""
    conf: str | None = None
    keyring: str | None = None
    user: str = DEFAULT_USER
    monitors: str = ""

    @classmethod
    def parse(cls, url: str, environment: Mapping[str, str]) -> Location:
        """Parses `rados://POOL[/NAMESPACE][?conf=…&keyring=…&user=…]`. Missing options come from
        RAFTKV_CEPH_CONF, RAFTKV_CEPH_KEYRING and RAFTKV_CEPH_USER. Raises ConfigError.
        """
        # A key in the URL becomes part of the pool's name, which alarms quote. No such pool exists, but a
        # node must still start, as it does with any other wrong name.
        url = _KEY_IN_URL.sub(":REDACTED@", url)
        parts = urlsplit(url)
        query = parse_qs(parts.query)
        namespace = unquote(parts.path.strip("/"))
        shown = without_credentials(url).partition("?")[0]  # An unknown option may be a key.
        if parts.scheme != "rados" or not parts.netloc or "/" in namespace:
            raise ConfigError(f"{shown}: not of the form rados://POOL/NAMESPACE?conf=…&keyring=…&user=…")
        if unknown := query.keys() - {*_OPTIONS, "monitors"}:  # see `with_current_monitors`
            raise ConfigError(f"{shown}: unknown option {sorted(unknown)[0]!r}; allowed: conf, keyring, user")
        options = {name: values[0] for name, values in query.items()}
        for name in _OPTIONS:
            value = options.get(name) or environment.get(f"RAFTKV_CEPH_{name.upper()}")
            if value:
                options[name] = value
        options["user"] = options.get("user", DEFAULT_USER).removeprefix("client.")
        return cls(unquote(parts.netloc), namespace, **options)

    @property
    def url(self) -> str:
        return f"rados://{self.pool}/{self.namespace}".rstrip("/")

    @property
    def url_with_options(self) -> str:
        """The URL for a command that has neither this process's settings nor its working directory."""
        paths = {"conf": self.conf, "keyring": self.keyring}
        options = {name: os.path.abspath(path) for name, path in paths.items() if path}
        if self.user != DEFAULT_USER:
            options["user"] = self.user
        return f"{self.url}?{urlencode(options, safe='/')}" if options else self.url


def load_binding() -> Any:
    """Imports `rados`, or raises MissingDriver, which names the package to install."""
    try:
        import rados
    except ImportError as error:
        raise MissingDriver(
            "a rados:// store requires Debian's Python binding for Ceph, and this Python can't load it "
            f"({error}). On Debian: apt-get install {PACKAGE}, which works only with the minor version of "
            "/usr/bin/python3. Then reinstall raftkv for that Python. In a checkout: "
            "`PYTHON=/usr/bin/python3 scripts/venv`. With pipx: uninstall it, and install it with "
            "--python /usr/bin/python3 --system-site-packages. For pyenv and uv, see "
            "docs/getting-started/install.md"
        ) from error
    return rados


class RadosBucket:
    """Maps each operation of a bucket to RADOS. Threads may share it."""

    def __init__(self, location: Location) -> None:
        self._rados = load_binding()
        self._location = location
        self.url_with_options = location.url_with_options  # The working directory may be deleted later.
        self._timeouts = AdaptiveTimeout(OPERATION_S)
        newest = _NewestPool()
        self._connections = {
            each: Connection(self._rados, location, each * OPERATION_S, newest) for each in FACTORS
        }
        # On any other handle, a probe's response could queue behind the read that it asks about.
        self._probes = Connection(self._rados, location, OPERATION_S, newest)
        self._first_probe: Future[None] | None = None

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
        for connection in (*self._connections.values(), self._probes):
            connection.close()

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        def write_one(name: str, data: bytes) -> None:
            with self._io(len(data)) as io:
                io.write_full(name, data)

        run_concurrently(partial(write_one, name, data) for name, data in objects)

    def create(self, name: str, data: bytes) -> None:
        with self._io(len(data)) as io, self._rados.WriteOpCtx() as operation:
            operation.new(self._rados.LIBRADOS_CREATE_EXCLUSIVE)
            operation.write_full(data)
            try:
                io.operate_write_op(operation, name)
            except self._rados.ObjectExists as error:
                raise FileExistsError(f"object {name} already exists in {self.url}") from error

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        if size is not None:
            if size >= MEASURED_BYTES_MIN and is_monitored():
                self._prepare_probes(name)
            with probed_by(partial(self._probe, name, offset)), self._reading(name, size) as io:
                return bytes(io.read(name, size, offset)) if size else b""
        with self._reading(name, FIRST_READ_BYTES) as io:
            if len(start := bytes(io.read(name, FIRST_READ_BYTES, offset))) < FIRST_READ_BYTES:
                return start
            stored_bytes, _ = io.stat(name)
        with self._reading(name, stored_bytes - offset) as io:  # from the start, since it may have changed
            parts = [bytes(io.read(name, READ_BYTES, offset))]
            while len(parts[-1]) == READ_BYTES:  # a shorter part is the last one
                offset += READ_BYTES
                parts.append(bytes(io.read(name, READ_BYTES, offset)))
            return b"".join(parts)

    def _prepare_probes(self, name: str) -> None:
        """Connecting takes many round trips. Once a read fills a slow link, they would take so long that it
        seems blocked. It does no harm if two threads both send a first probe."""
        if self._first_probe is None:
            self._first_probe = DaemonExecutor(1, "raftkv-rados-probe").submit(self._probe, name, 0)
        wait([self._first_probe], FIRST_PROBE_S)

    def _probe(self, name: str, offset: int) -> None:
        with self._probes.io() as io, contextlib.suppress(self._rados.ObjectNotFound):
            io.read(name, 1, offset)

    @contextlib.contextmanager
    def _reading(self, name: str, size: int) -> Iterator[Any]:
        with self._io(size) as io:
            try:
                yield io
            except self._rados.ObjectNotFound as error:
                raise SnapshotMissing(f"there is no {name!r} in {self.url}") from error

    def remove(self, names: Iterable[str]) -> None:
        def remove_one(name: str) -> None:
            with self._io() as io, contextlib.suppress(self._rados.ObjectNotFound):
                io.remove_object(name)

        run_concurrently(partial(remove_one, name) for name in names)

    def names(self, prefix: str) -> list[str]:
        """Raises StoreUnavailable if the listing times out.

        After a timeout, the binding ends the iteration without an error. A long wait after the last entry
        therefore suggests a timeout, but a healthy pool can also take that long to scan its remaining
        placement groups. Iterating again tells the two apart: a complete listing ends immediately, and an
        interrupted one repeats its request.
        """
        names = []
        with self._io() as io, long_listing():  # Keeps a slow listing from being reported as a hang.
            entries = io.list_objects()
            for _ in range(2):
                heard_at = time.monotonic()
                for name in _decoded_names(entries):
                    heard_at = time.monotonic()
                    if name is not None and name.startswith(prefix):
                        names.append(name)
                # Ceph's timer runs on a coarse clock, so by ours a timeout can fire slightly early.
                if time.monotonic() - heard_at < OPERATION_S / 2:
                    return sorted(names)
            raise self._rados.TimedOut("the listing is incomplete", errno.ETIMEDOUT)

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
        with self._io(len(data)) as io, self._rados.WriteOpCtx() as operation:
            if version is None:
                operation.new(self._rados.LIBRADOS_CREATE_EXCLUSIVE)
            else:
                operation.omap_cmp(VERSION, version, self._rados.LIBRADOS_CMPXATTR_OP_EQ)
            io.set_omap(operation, (VERSION,), (new.encode(),))
            operation.write_full(data)
            try:
                io.operate_write_op(operation, name)
            except self._rados.Error as error:
                # The register has another version, exists although it should not, or is gone.
                if error.errno in (errno.ECANCELED, errno.EEXIST, errno.ENOENT):
                    return None
                raise
        return new

    def _omap_page(self, io: Any, name: str, after: str = "") -> dict[str, bytes]:
        with self._rados.ReadOpCtx() as operation, contextlib.suppress(self._rados.ObjectNotFound):
            pairs, _ = io.get_omap_vals(operation, after, "", OMAP_PAGE_ENTRIES)
            io.operate_read_op(operation, name)
            return {key: bytes(value) for key, value in pairs}
        return {}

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
        with self._io() as io, self._rados.WriteOpCtx() as operation:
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
    def _io(self, size: int = 0) -> Iterator[Any]:
        """Yields an ioctx whose timeout suffices for a transfer of `size` bytes."""
        with self._timeouts.transfer(size) as factor, self._connections[factor].io() as io:
            yield io


def _decoded_names(entries: Iterable[Any]) -> Iterator[str | None]:
    """Yields None for an object whose name is not UTF-8, which is another application's. The binding raises
    an error for it, but has moved past it by then."""
    while True:
        try:
            yield from (entry.key for entry in entries)
            return
        except UnicodeDecodeError:
            yield None


def _has_bare_key(location: Location) -> bool:
    """Whether the keyring file has only a key in base64, without a keyring's sections around it."""
    try:
        return bool(location.keyring and _BARE_KEY.fullmatch(Path(location.keyring).read_bytes()))
    except OSError:
        return False


def rook_monitors(conf: str) -> str:
    """Returns the addresses if the file is Rook's list `a=ADDRESS,b=ADDRESS`, or "" for a `ceph.conf`."""
    entries = Path(conf).read_text("utf-8-sig", errors="replace").strip().split(",")
    addresses = [match[1] for match in map(_ROOK_ENDPOINT.fullmatch, entries) if match]
    return ",".join(addresses) if len(addresses) == len(entries) else ""


def with_current_monitors(url: str, environment: Mapping[str, str]) -> str:
    """Adds the current addresses of Ceph's monitors to a store's URL, for use by another process. That
    process has no open handle from which to learn them. Blocks.
    """
    if url.startswith("rados://") and (monitors := _current_monitors(Location.parse(url, environment))):
        return f"{url}{'&' if '?' in url else '?'}{urlencode({'monitors': monitors})}"
    return url


def has_new_key_type(keyring: str | None) -> bool:
    """Whether a key has the type aes256k. A key is in base64, and begins with its type as a u16."""
    try:
        text = Path(keyring).read_bytes() if keyring else b""
        keys = _KEY.findall(text) or _BARE_KEY.findall(text)
        return any(base64.b64decode(key)[:2] == _AES256K for key in keys)
    except (OSError, ValueError):
        return False


@dataclass(slots=True)
class _NewestPool:
    """Where the newest handle of a bucket leads: the ids of its Ceph cluster and of its pool."""

    ids: tuple[str, int] | None = None


class Connection:
    """Lends the current handle to each operation. `rados` is the binding's module.

    It connects on first use, and again after an error that may have broken its handle. Other threads may
    still be using that handle, and shutting it down would drop their operations. So a handle counts its
    users, and once it has been replaced, the last of them closes it. It stays open until then, because it
    may be the only one that knows where the monitors are.
    """

    def __init__(
        self, rados: Any, location: Location, timeout_s: float, newest: _NewestPool | None = None
    ) -> None:
        self._rados = rados
        self._newest = newest or _NewestPool()
        self._timeout_s = timeout_s
        self._location = location
        self._lock = threading.Lock()  # guards `_handle` and `_connecting`
        self._pid = os.getpid()
        self._handle: _Handle | None = None
        self._connecting: Future[_Handle] | None = None  # the last attempt, so that hung ones don't pile up

    @contextlib.contextmanager
    def io(self) -> Iterator[Any]:
        """Yields the ioctx, and converts the binding's errors to StoreUnavailable."""
        assert self._pid == os.getpid(), "a rados handle hangs in a child of fork"
        handle = self._acquire()
        try:
            try:
                yield handle.io
            finally:  # That an object is missing, or exists already, is a result too.
                self._check_pool(handle)
        except self._rados.Error as error:
            if explain(error, self._location, connecting=False).reconnects:
                handle.is_suspect = True
            self._raise_unavailable(error, connecting=False)
        finally:
            handle.release()

    def _leads_to_pool(self, handle: _Handle) -> bool:
        """Sends no request: a handle has a map of the pools, which OSDs update along with their responses."""
        with contextlib.suppress(self._rados.Error):  # The pool has been deleted.
            return handle.pool_ids == self._newest.ids and handle.io.get_pool_name() == self._location.pool
        return False

    def _check_pool(self, handle: _Handle) -> None:
        if not self._leads_to_pool(handle):
            raise StoreUnavailable(
                f"{self._location.url}: pool {self._location.pool} has been renamed, replaced or deleted. "
                "The next attempt uses the pool that has this name now",
                reason="no_pool",
            )

    def close(self) -> None:
        with self._lock:
            handle, self._handle = self._handle, None
        if handle is not None:
            handle.release(waits=True)

    def _acquire(self) -> _Handle:
        with self._lock:
            if self._handle is None or self._handle.is_suspect or not self._leads_to_pool(self._handle):
                replaced, self._handle = self._handle, self._connect()
                self._newest.ids = self._handle.pool_ids
                if replaced is not None:
                    replaced.release()
            self._handle.borrow()
            return self._handle

    def _connect(self) -> _Handle:
        """Connects in a thread that can be abandoned, since the binding may hang. The caller holds
        the lock."""
        if self._connecting is not None and not self._connecting.done():
            raise StoreUnavailable(
                f"{self._location.url}: an earlier connection attempt is still blocked: is the Ceph monitor "
                f"up, and does pool {self._location.pool} exist?",
                reason="timed_out",
            )
        attempt = self._connecting = DaemonExecutor(1, "raftkv-rados-connect").submit(self._open_handle)
        if not wait([attempt], CONNECT_S).done:
            attempt.add_done_callback(_release_abandoned)
            raise StoreUnavailable(
                f"{self._location.url}: no connection within {CONNECT_S:g} s: is the Ceph monitor up?",
                reason="timed_out",
            )
        try:
            return attempt.result()
        except self._rados.Error as error:
            self._raise_unavailable(error, connecting=True)

    def _open_handle(self) -> _Handle:
        """Tries the monitors in the configuration first, because an administrator may have pointed it to
        another Ceph cluster. If none is found there, tries those that an open handle knows.
        """
        location = self._location
        try:
            return _Handle(self._rados, location, self._timeout_s)
        except self._rados.Error as error:
            found_no_monitor = explain(error, location).reason in ("timed_out", "no_conf")
            if not (found_no_monitor and (monitors := _current_monitors(location))):
                raise
        handle = _Handle(self._rados, replace(location, monitors=monitors), self._timeout_s)
        log.warning("ceph_conf_outdated conf=%s mon_host=%s", location.conf or DEFAULT_CONF, monitors)
        return handle

    def _raise_unavailable(self, error: Exception, *, connecting: bool) -> NoReturn:
        action = "connecting: " if connecting else ""
        reason, advice, _ = explain(error, self._location, connecting=connecting)
        raise StoreUnavailable(f"{self._location.url}: {action}{advice} [{error}]", reason=reason) from error


def _release_abandoned(attempt: Future[_Handle]) -> None:
    if attempt.exception() is None:
        attempt.result().release()


class _Handle:
    """A connection and its ioctx. Its users are its creator and the operations in progress. The constructor
    may block for seconds, and raises rados.Error or StoreUnavailable.
    """

    def __init__(self, rados: Any, location: Location, timeout_s: float) -> None:
        self._rados = rados
        self._users = 1
        self.is_suspect = False  # whether an error may have broken it
        self.origin = os.getpid(), location.conf
        self.opened_at = time.monotonic()
        options = {**OPTIONS, "rados_osd_op_timeout": str(round(timeout_s))}
        _check_readable("conf", location.conf)
        if location.keyring is not None:
            # If the keyring is missing, the library disables authentication, and Ceph's rejection hides the
            # real cause.
            _check_readable("keyring", location.keyring)
            # Rook, the Kubernetes operator for Ceph, provides a bare key instead of a keyring.
            options["keyfile" if _has_bare_key(location) else "keyring"] = location.keyring
        listed = rook_monitors(location.conf) if location.conf else ""
        if monitors := location.monitors or listed:
            options["mon_host"] = monitors
        # librados applies the options for its log only after it has read a file. Without one, it would print
        # any key that it can't decode to stderr.
        conf = os.devnull if listed else location.conf or DEFAULT_CONF
        was_blocking = _stderr_was_blocking()
        try:
            self._cluster = rados.Rados(conffile=conf, rados_id=location.user, conf=options)
        finally:
            if was_blocking:
                os.set_blocking(2, True)
        try:
            self._cluster.connect()
            self.io = self._cluster.open_ioctx(location.pool)
            self.pool_ids: tuple[str, int] = self._cluster.get_fsid(), self.io.get_pool_id()
        except BaseException:
            self._cluster.shutdown()
            raise
        self.io.set_namespace(location.namespace)
        # Without this, writes and deletes on a full pool block until they time out, so nobody could even free
        # space there.
        self.io.set_osdmap_full_try()
        with _handles_lock:
            _open_handles.add(self)

    def borrow(self) -> None:
        with _handles_lock:
            self._users += 1

    def release(self, *, waits: bool = False) -> None:
        """The last user closes the handle. That may block, so it is left to a thread unless `waits`."""
        with _handles_lock:
            self._users -= 1
            if self._users:
                return
            _open_handles.discard(self)
        if waits:
            self._close()
        else:
            threading.Thread(target=self._close, name="raftkv-rados-close", daemon=True).start()

    def _close(self) -> None:
        self.io.close()
        self._cluster.shutdown()

    def monitors(self) -> str:
        """Returns the monitors in the form of `mon_host`, or "" if none responds."""
        try:
            code, output, _ = self._cluster.mon_command('{"prefix": "mon dump", "format": "json"}', b"")
        except self._rados.Error:
            return ""
        if code != 0:
            return ""
        vectors = (monitor["public_addrs"]["addrvec"] for monitor in json.loads(output)["mons"])
        addresses = (",".join(f"{each['type']}:{each['addr']}" for each in vector) for vector in vectors)
        return ",".join(f"[{each}]" for each in addresses)


# All buckets share these handles. A follower may first open its mirror long after the monitors have changed,
# and must then learn their addresses from another bucket's handle.
_open_handles: Final[weakref.WeakSet[_Handle]] = weakref.WeakSet()
_handles_lock: Final = threading.RLock()  # guards that set, and each handle's count of users


def _current_monitors(location: Location) -> str:
    """Asks the newest handle that was opened with the same configuration. Returns "" if there is none."""
    with _handles_lock:
        related = (each for each in _open_handles if each.origin == (os.getpid(), location.conf))
        if (handle := max(related, key=lambda each: each.opened_at, default=None)) is None:
            return ""
        handle.borrow()
    try:
        return handle.monitors()
    finally:
        handle.release()


@cache
def _stderr_was_blocking() -> bool:
    """librados makes stderr non-blocking if it is a pipe. After `2>&1`, that is stdout too, and output
    would be lost whenever the pipe is full."""
    with contextlib.suppress(OSError):
        return os.get_blocking(2)
    return False


def _check_readable(name: str, path: str | None) -> None:
    try:
        if path is not None:
            open(path, "rb").close()
    except OSError as error:
        raise StoreUnavailable(
            f"{name} {name_of(Path(str(path)))}: {error.strerror}: specify the path in the URL "
            f"(?{name}=PATH) or in RAFTKV_CEPH_{name.upper()}, and make the file readable by this user",
            reason=f"no_{name}",
        ) from without_name(error)


class Handling(NamedTuple):
    """How to report an error, and whether to reconnect.

    After most errors, including a timeout, the handle is replaced. An old one keeps its blocklisted
    address and its former capabilities. If all daemons have new addresses, it never finds them."""

    reason: str  # It becomes `StoreUnavailable.reason`.
    advice: str
    reconnects: bool = True


_FULL: Final = Handling(
    "full",
    "pool {pool} is full: free some space, raise its quota, or shorten the retention (--backup-window)",
    reconnects=False,
)
_TIMED_OUT: Final = Handling(
    "timed_out", "Ceph did not respond in time: are its monitors and OSDs up? (`ceph -s`)"
)
_TOO_LARGE: Final = Handling(
    "too_large", "osd_max_write_size and osd_max_object_size must allow objects of 9 MiB", reconnects=False
)
_WRONG_KEY: Final = Handling(
    "wrong_key",
    "Ceph rejected the key for client.{user}: `ceph auth get client.{user}` shows the correct key; keyring: "
    "{keyring}",
)
_ERRORS: Final = {
    **dict.fromkeys((errno.ETIMEDOUT, errno.EINTR, errno.EAGAIN, errno.ENOTCONN, errno.ENXIO), _TIMED_OUT),
    **dict.fromkeys((errno.ENOSPC, errno.EDQUOT), _FULL),
    **dict.fromkeys((errno.EFBIG, errno.EMSGSIZE), _TOO_LARGE),
    errno.ESHUTDOWN: Handling(
        "blocklisted", "Ceph has blocklisted this client: if this persists, see `ceph osd blocklist ls`"
    ),
    errno.EIO: Handling(
        "io", "an OSD can't read or write the object: see `ceph health detail`", reconnects=False
    ),
    errno.ENOENT: Handling(
        "no_pool",
        "there is no pool {pool}: create it with `ceph osd pool create {pool}`, or if it was renamed, put "
        "its new name in the URL",
    ),
    errno.EOPNOTSUPP: Handling(
        "erasure_coded",
        "pool {pool} is erasure-coded, so it has no omap, which a backup store requires. Use a replicated "
        "pool, or access this pool through the Ceph S3 gateway (s3://)",
    ),
    # Only an administrator can see the user's other capabilities, so a complete command would remove them.
    errno.EPERM: Handling(
        "no_caps",
        "client.{user} may not use {place}: it needs mon 'allow r' and osd 'allow rwx {scope}', or 'allow r "
        "{scope}' for a restore. `ceph auth caps` replaces all capabilities, so repeat those that `ceph auth "
        "get client.{user}` shows",
    ),
    errno.EACCES: _WRONG_KEY,
}
# These mean something else before there is a connection.
_CONNECT_ERRORS: Final = {
    errno.ENOENT: Handling(
        "no_conf",
        "{conf} or its keyring can't be found: set ?conf= and ?keyring= in the URL, or export "
        "RAFTKV_CEPH_CONF and RAFTKV_CEPH_KEYRING",
    ),
    errno.EINVAL: Handling("no_conf", "{conf} is malformed, or lists no monitor that can be resolved"),
    errno.ETIMEDOUT: Handling(
        "timed_out",
        "Ceph did not respond in time: are its monitors up (`ceph -s`), and does {conf} list them?",
    ),
    errno.EIO: Handling("bad_keyring", "the keyring can't be read: {keyring}"),
    errno.EOPNOTSUPP: _WRONG_KEY,
}
_NEW_KEY_TYPE: Final = Handling(
    "bad_keyring",
    "the key in {keyring} has the key type aes256k, which this librados is too old to read. Install "
    "python3-rados 19.2.6, 20.2.4 or later, or build the image with `scripts/image --debian testing`: see "
    "docs/reference/ceph.md#support-for-aes256k-keys",
)
_BARE_NEW_KEY: Final = (
    "the key in {keyring} has the key type aes256k, which needs python3-rados 19.2.6, 20.2.4 or later. If "
    "yours is older, upgrade it, or build the image with `scripts/image --debian testing`"
)


def explain(error: Exception, location: Location, *, connecting: bool = True) -> Handling:
    """Looks the error up, and fills in the advice."""
    code, pool, namespace = getattr(error, "errno", 0), location.pool, location.namespace
    is_connected = not connecting or "opening pool" in str(error)  # That step follows the connection.
    table = _ERRORS if is_connected else _ERRORS | _CONNECT_ERRORS
    handling = table.get(code, Handling("error", f"Ceph returned error {code}"))
    if handling.reason == "bad_keyring" and has_new_key_type(location.keyring):
        handling = _NEW_KEY_TYPE
    elif code == errno.EINVAL and not is_connected and _has_bare_key(location):
        # librados reports a bare key that it can't decode in the same way as a malformed configuration.
        suspect = _BARE_NEW_KEY if has_new_key_type(location.keyring) else "check the key in {keyring}"
        handling = handling._replace(advice=f"{suspect}. Otherwise {handling.advice}")
    conf = location.conf or DEFAULT_CONF
    advice = handling.advice.format(
        pool=pool,
        user=location.user,
        conf=conf,
        keyring=location.keyring or f"as {conf} says",
        place=f"pool {pool}, namespace {namespace}" if namespace else f"pool {pool}",
        scope=f"pool={pool} namespace={namespace}" if namespace else f"pool={pool}",
    )
    return handling._replace(advice=advice)
