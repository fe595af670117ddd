"""A `Bucket` in Ceph RADOS: `rados://pool/namespace`. The only file that imports `rados`.

    <name>           one object per name, written completely. A register also has its version in its omap: one
                     write operation compares the version, sets the next one and writes the data
    raftkv.index     format 1: an object without data, with an omap instead of registers

The binding is Debian's `python3-rados`, tested with 16.2 and 18.2. Its pitfalls, and the workarounds:

- `list_objects` hides errors and returns nothing. So `Bucket.names` does not promise a complete list.
- `aio_flush` doesn't report failed writes. The result of each completion is checked.
- `read` returns 8192 bytes unless it gets a length.
- An omap read returns at most `osd_max_omap_entries_per_request` entries, and does not say that there are
  more. Only an empty page marks the end.
- An ioctx is bound to its pool's id. Once the pool is deleted, every object seems missing, even if a new pool
  has that name. So a missing object is believed only while the pool exists.
- A write that timed out may happen later. Each attempt to upload a snapshot has its own object names, log
  ranges are created exclusively, and registers use compare-and-swap, so such late writes do no harm.

`rados_connection.py` has the pitfalls of connecting.
"""

from __future__ import annotations

import contextlib
import errno
import secrets
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from raftkv.backup.bucket import Register, version_of
from raftkv.backup.rados_connection import Connection, OperationFailed
from raftkv.backup.rados_location import Location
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
READ_BYTES: Final = (8 << 20) + 1  # so that one read gets an object of 8 MiB, and shows that it ends there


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
    """Maps each operation of a bucket to RADOS. Its only state is the connection, which threads may share."""

    def __init__(self, location: Location) -> None:
        self._rados = load_binding()
        self._location = location
        self._connection = Connection(self._rados, location)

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
        self._connection.close()

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        with self._io() as io:
            _pipelined(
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
            jobs = (_Job(name, size=0, submit=partial(io.aio_remove, name)) for name in names)
            _pipelined(jobs, ignored=(errno.ENOENT,))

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
                # The register has another version, exists although it should not, or is gone.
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

    def _io(self) -> contextlib.AbstractContextManager[Any]:
        return self._connection.io()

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


def _pipelined(jobs: Iterable[_Job], *, ignored: tuple[int, ...] = ()) -> None:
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
            raise OperationFailed(-code, name)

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
