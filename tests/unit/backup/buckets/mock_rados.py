"""A stand-in for the `rados` module, with one pool in memory. `tests/contract/` uses the real one."""

from __future__ import annotations

import errno
import json
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from types import SimpleNamespace


class Error(Exception):
    def __init__(self, message: str, code: int) -> None:
        super().__init__(message)
        self.errno = code


class Binding:
    """`before` is called with the name of each request, and may raise or change the pool."""

    LIBRADOS_CREATE_EXCLUSIVE = LIBRADOS_CMPXATTR_OP_EQ = 1
    Error = Error
    ObjectExists = type("ObjectExists", (Error,), {})
    ObjectNotFound = type("ObjectNotFound", (Error,), {})
    TimedOut = type("TimedOut", (Error,), {})

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.omaps: dict[str, dict[str, bytes]] = {}
        self.handles: list[Handle] = []
        self.fsid = "first"
        self.pool_id = 1  # A change means that the pool was renamed, and another has taken its name.
        self.monitor = ""  # its address, once it has left that of the configuration
        self.before: Callable[[str], object] = lambda request: None

    def Rados(self, conffile: str, rados_id: str, conf: dict[str, str]) -> Handle:
        self.handles.append(Handle(self, conf))
        return self.handles[-1]

    def WriteOpCtx(self) -> nullcontext[Operation]:
        return nullcontext(Operation())

    ReadOpCtx = WriteOpCtx

    def fail(self, request: str, code: int) -> None:
        def before(current: str) -> None:
            if current == request:
                raise Error(f"{request} failed", code)

        self.before = before


class Operation:
    def __init__(self) -> None:
        self.is_exclusive = False
        self.data: bytes | None = None
        self.expected: dict[str, bytes] = {}
        self.entries: dict[str, bytes] = {}
        self.removed: tuple[str, ...] = ()
        self.after = ""
        self.page: list[tuple[str, bytes]] = []

    def new(self, flag: int) -> None:
        self.is_exclusive = True

    def write_full(self, data: bytes) -> None:
        self.data = data

    def omap_cmp(self, key: str, value: str, comparison: int) -> None:
        self.expected[key] = value.encode()


class Handle:
    """Both a connection and its ioctx. `events` lists the calls that set it up and end it."""

    def __init__(self, pool: Binding, options: dict[str, str]) -> None:
        self._pool = pool
        self.options = options
        self.events: list[str] = []

    def connect(self) -> None:
        self._pool.before("connect")
        if self._pool.monitor not in self.options.get("mon_host", ""):
            raise Binding.TimedOut("no monitor", errno.ETIMEDOUT)
        self.events.append("connect")

    def mon_command(self, command: str, data: bytes) -> tuple[int, bytes, str]:
        assert "shutdown" not in self.events
        if not self._pool.monitor:
            return -errno.ETIMEDOUT, b"", ""
        monitor = {"public_addrs": {"addrvec": [{"type": "v2", "addr": self._pool.monitor}]}}
        return 0, json.dumps({"mons": [monitor]}).encode(), ""

    def open_ioctx(self, pool: str) -> Handle:
        self._name, self._id = pool, self._pool.pool_id
        return self

    def get_fsid(self) -> str:
        return self._pool.fsid

    def get_pool_id(self) -> int:
        return self._id

    def set_namespace(self, namespace: str) -> None:
        self.events.append(f"namespace {namespace}")

    def set_osdmap_full_try(self) -> None:
        self.events.append("full_try")

    def close(self) -> None:
        self.events.append("close")

    def shutdown(self) -> None:
        self.events.append("shutdown")

    def get_pool_name(self) -> str:
        if self._pool.pool_id is None:
            raise Binding.ObjectNotFound("the pool was deleted", errno.ENOENT)
        return self._name if self._id == self._pool.pool_id else "renamed"

    def _object(self, request: str, name: str) -> bytes:
        self._pool.before(request)
        if name not in self._pool.objects:
            raise Binding.ObjectNotFound(name, errno.ENOENT)
        return self._pool.objects[name]

    def read(self, name: str, size: int, offset: int) -> bytes:
        return self._object("read", name)[offset : offset + size]

    def stat(self, name: str) -> tuple[int, None]:
        return len(self._object("stat", name)), None

    def write_full(self, name: str, data: bytes) -> None:
        self._pool.before("write")
        self._pool.objects[name] = data

    def remove_object(self, name: str) -> None:
        self._object("remove", name)
        del self._pool.objects[name]
        self._pool.omaps.pop(name, None)

    def list_objects(self) -> Iterator[SimpleNamespace]:
        for name in self._pool.objects:
            self._pool.before("list")
            yield SimpleNamespace(key=name)
        self._pool.before("end of list")

    def set_omap(self, operation: Operation, keys: tuple[str, ...], values: tuple[bytes, ...]) -> None:
        operation.entries = dict(zip(keys, values, strict=True))

    def remove_omap_keys(self, operation: Operation, keys: tuple[str, ...]) -> None:
        operation.removed = keys

    def get_omap_vals(self, operation: Operation, after: str, prefix: str, count: int) -> tuple[list, int]:
        operation.after = after
        return operation.page, 0

    def operate_read_op(self, operation: Operation, name: str) -> None:
        """Returns short pages, as an OSD may."""
        self._object("read omap", name)
        entries = sorted(self._pool.omaps.get(name, {}).items())
        operation.page += [(key, value) for key, value in entries if key > operation.after][:2]

    def operate_write_op(self, operation: Operation, name: str) -> None:
        self._pool.before("operate")
        objects, omap = self._pool.objects, self._pool.omaps.get(name, {})
        if operation.is_exclusive and name in objects:
            raise Binding.ObjectExists(name, errno.EEXIST)
        if not operation.expected.items() <= omap.items():
            raise Error(name, errno.ECANCELED if name in objects else errno.ENOENT)
        objects[name] = objects.get(name, b"") if operation.data is None else operation.data
        kept = {key: value for key, value in omap.items() if key not in operation.removed}
        self._pool.omaps[name] = kept | operation.entries
