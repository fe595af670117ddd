"""The blocking client. It runs a `Client` on an event loop in a background thread.

Each method wraps the asynchronous one: `get = _reading(Client.get)`. The wrappers keep the signature for
type checkers, and the docstring for `help()`, without its `await`s.

There is one wrapper for each shape of method: coroutines, iterators and context managers. Each also says how
long its caller may have to wait, so that `loop_thread.py` can tell a long call from a blocked loop.
"""

from __future__ import annotations

import asyncio
import inspect
import io
import os
import re
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from functools import wraps
from typing import Any, Concatenate, Final, Generic, ParamSpec, Self, TypeVar

from raftkv.client.asynchronous import Client
from raftkv.client.downloads import BLOCK_BYTES, ValueReader
from raftkv.client.loop_thread import Limit, LoopThread
from raftkv.client.mirror import Mirror, Snapshot
from raftkv.client.queues import Queue

BATCH_WINDOW_S: Final = 0.005  # the batching window for listings and exports; bounds latency and memory

P = ParamSpec("P")
T = TypeVar("T")


class _Synchronous:
    """Wraps an asynchronous object and the thread that it runs on."""

    def __init__(self, asynchronous: Any, thread: LoopThread) -> None:
        self._asynchronous = asynchronous
        self._thread = thread

    def run(self, call: Coroutine[Any, Any, T]) -> T:
        return self._thread.run(call)

    def _run_in_time(
        self, call: Coroutine[Any, Any, T], timeout_s: float | None = None, *, writes: bool = False
    ) -> T:
        """Runs a call that has a timeout, by default the client's."""
        return self._thread.run_within(
            call, Limit(self._thread.timeout_s if timeout_s is None else timeout_s, writes)
        )

    def _iterate(
        self, items: AsyncIterator[T], batch_window_s: float, limit: Limit | None = None
    ) -> Iterator[T]:
        """Fetches items on demand, batching those that arrive within `batch_window_s`. On a busy machine each
        handoff between threads takes a millisecond or more."""

        async def fetch(ready: list[T]) -> bool:
            """Adds one batch to `ready`. Returns False once there are no more items."""
            clock = asyncio.get_running_loop().time
            until = clock() + batch_window_s
            async for item in items:
                ready.append(item)
                if clock() >= until:
                    return True
            return False

        more = True
        while more:
            ready: list[T] = []
            try:
                call = fetch(ready)
                more = self.run(call) if limit is None else self._thread.run_within(call, limit)
            except Exception:  # the items before an error are still valid
                yield from ready
                raise
            yield from ready

    @contextmanager
    def _enter(self, block: AbstractAsyncContextManager[T], wait_s: float | None) -> Iterator[T]:
        """Adapts an asynchronous context manager to a `with` block. Entering it takes up to `wait_s`, and
        None means any time."""
        wrapper = _Block(block)
        try:
            yield self.run(wrapper.enter()) if wait_s is None else self._run_in_time(wrapper.enter(), wait_s)
            self._thread.finish(wrapper.leave(None))
        except BaseException as error:
            self._thread.finish(wrapper.leave(error), quietly=True)
            raise


class _Block(Generic[T]):
    """Drives an asynchronous context manager from another thread. A signal such as Ctrl-C can interrupt that
    thread at any moment, so it may not know whether the loop has entered the block. `leave` is always safe.
    """

    def __init__(self, block: AbstractAsyncContextManager[T]) -> None:
        self._block = block
        self._mutex = asyncio.Lock()  # makes `leave` wait until `enter` has succeeded or failed
        self._entering: asyncio.Task[Any] | None = None
        self._entered = False

    async def enter(self) -> T:
        self._entering = asyncio.current_task()
        async with self._mutex:
            inside = await self._block.__aenter__()
            self._entered = True
            return inside

    async def leave(self, error: BaseException | None) -> None:
        if self._entering is not None and not self._entering.cancelling():
            self._entering.cancel()
        async with self._mutex:
            if self._entered:
                self._entered = False
                await self._block.__aexit__(
                    type(error) if error else None, error, getattr(error, "__traceback__", None)
                )


def _blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]], *, writes: bool
) -> Callable[Concatenate[_Synchronous, P], T]:
    """Wraps a coroutine that has a timeout. With `writes`, an overdue call has an unknown outcome."""

    def call(self: _Synchronous, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._run_in_time(
            method(self._asynchronous, *args, **kwargs), _timeout_of(kwargs), writes=writes
        )

    return _copy_metadata(method, call)


def _reading(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_Synchronous, P], T]:
    """Wraps a coroutine that has a timeout and changes nothing."""
    return _blocking(method, writes=False)


def _writing(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_Synchronous, P], T]:
    """Wraps a coroutine that has a timeout and may change something."""
    return _blocking(method, writes=True)


def _calling_back(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_Synchronous, P], T]:
    """Wraps a method that runs its caller's code on the loop, which may take any time."""

    def call(self: _Synchronous, /, *args: P.args, **kwargs: P.kwargs) -> T:
        self._thread.check_running()
        return self.run(method(self._asynchronous, *args, **kwargs))

    return _copy_metadata(method, call)


def _listing(
    method: Callable[Concatenate[Any, P], AsyncIterator[T]],
) -> Callable[Concatenate[_Synchronous, P], Iterator[T]]:
    """Wraps an iterator over items that exist already. They come in batches, each within the timeout."""

    def call(self: _Synchronous, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        limit = Limit(_timeout_of(kwargs) or self._thread.timeout_s, writes=False)
        return self._iterate(method(self._asynchronous, *args, **kwargs), BATCH_WINDOW_S, limit)

    return _copy_metadata(method, call)


def _watching(
    method: Callable[Concatenate[Any, P], AsyncIterator[T]],
) -> Callable[Concatenate[_Synchronous, P], Iterator[T]]:
    """Wraps an iterator over future events. Each is delivered at once, and may take any time to come unless
    the call has a timeout of its own."""

    def call(self: _Synchronous, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        timeout_s = _timeout_of(kwargs)
        limit = Limit(timeout_s, writes=False) if timeout_s else None
        return self._iterate(method(self._asynchronous, *args, **kwargs), batch_window_s=0.0, limit=limit)

    return _copy_metadata(method, call)


def _entering(
    method: Callable[Concatenate[Any, P], AbstractAsyncContextManager[T]],
) -> Callable[Concatenate[_Synchronous, P], AbstractContextManager[T]]:
    """Wraps a context manager, such as a lock, that may wait for ever unless the call sets a limit."""

    def call(self: _Synchronous, /, *args: P.args, **kwargs: P.kwargs) -> AbstractContextManager[T]:
        return self._enter(method(self._asynchronous, *args, **kwargs), _timeout_of(kwargs))

    return _copy_metadata(method, call)


def _opening(
    method: Callable[Concatenate[Any, P], AbstractAsyncContextManager[ValueReader]],
) -> Callable[Concatenate[_Synchronous, P], AbstractContextManager[ValueFile]]:
    """Wraps `Client.open`, so that its block gets an ordinary file."""

    @contextmanager
    def call(self: _Synchronous, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[ValueFile]:
        block = method(self._asynchronous, *args, **kwargs)
        timeout_s = _timeout_of(kwargs) or self._thread.timeout_s
        with self._enter(block, timeout_s) as reader, ValueFile(reader, self._thread) as file:
            yield file

    return _copy_metadata(method, call)


def _converting(
    method: Callable[Concatenate[Any, P], Any], kind: Callable[[Any, LoopThread], T]
) -> Callable[Concatenate[_Synchronous, P], T]:
    """Wraps a method that does no I/O but returns an asynchronous object, which `kind` makes blocking."""

    def call(self: _Synchronous, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return kind(method(self._asynchronous, *args, **kwargs), self._thread)

    return _copy_metadata(method, call)


def _timeout_of(kwargs: dict[str, Any]) -> float | None:
    """Returns a call's own time limit, if it has one. The call itself rejects an invalid one."""
    seconds = kwargs.get("timeout_s", kwargs.get("wait_s"))
    return seconds if isinstance(seconds, int | float) and seconds >= 0 else None


def _copy_metadata(method: Callable[..., Any], call: Callable[P, T]) -> Callable[P, T]:
    """Copies the method's name, signature and docstring, removing `async` and `await` from the examples."""
    call = wraps(method)(call)
    signature = inspect.signature(method)
    returned = str(signature.return_annotation).removeprefix("Async")
    # `inspect` reads this attribute, which functions do not declare.
    call.__signature__ = signature.replace(return_annotation=returned)  # type: ignore[attr-defined]
    text = re.sub(r"(?<!\w)\(await (.*?\))\)", r"\1", method.__doc__ or "")  # (await f()).x becomes f().x
    call.__doc__ = text.replace("await ", "").replace("async ", "")
    return call


def _with_signature_of(
    method: Callable[Concatenate[Any, P], None],
) -> Callable[[Callable[..., None]], Callable[Concatenate[Any, P], None]]:
    """Like `wraps`, but type checkers also see the parameters of `method`."""
    return wraps(method)


class ValueFile(io.BufferedReader):
    """A `ValueReader` as an ordinary binary file, for `shutil`, `zipfile` and the like."""

    def __init__(self, reader: ValueReader, thread: LoopThread) -> None:
        super().__init__(_RawValue(reader, thread), min(reader.size + 1, BLOCK_BYTES))
        self.size = reader.size
        self.content_type = reader.content_type
        self.revision = reader.revision
        self.sha256 = reader.sha256


class _RawValue(io.RawIOBase):
    """The unbuffered file below a `ValueFile`. Each read is one call on the client's thread."""

    def __init__(self, reader: ValueReader, thread: LoopThread) -> None:
        self._reader = reader
        self._limit = Limit(reader._timeout_s or thread.timeout_s, writes=False)  # for each read
        self._thread = thread

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def readall(self) -> bytes:
        return self._read(-1)

    def _read(self, size: int) -> bytes:
        return self._thread.run_within(self._reader.read(size), self._limit)

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        reader = self._reader
        origins = {os.SEEK_SET: 0, os.SEEK_CUR: reader.tell(), os.SEEK_END: reader.size}
        reader.seek(origins[whence] + offset)
        return reader.tell()


class SyncQueue(_Synchronous):
    """A `Queue` for code without an event loop."""

    put = _writing(Queue.put)
    take = _entering(Queue.take)
    jobs = _listing(Queue.jobs)
    retry = _writing(Queue.retry)
    delete = _writing(Queue.delete)


class SyncMirror(_Synchronous):
    """A `Mirror` for code without an event loop. The client's thread keeps it up to date."""

    _asynchronous: Mirror

    def __enter__(self) -> Self:
        self._run_in_time(self._asynchronous.__aenter__())
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._thread.finish(self._asynchronous.__aexit__(*exc_info), quietly=True)

    @property
    def ready(self) -> bool:
        return self._asynchronous.ready

    @property
    def current(self) -> Snapshot:
        return self._asynchronous.current

    @property
    def age_s(self) -> float:
        return self._asynchronous.age_s

    @property
    def error(self) -> Exception | None:
        return self._asynchronous.error

    wait = _reading(Mirror.wait)
    updates = _watching(Mirror.updates)


class SyncClient(_Synchronous):
    """A thread-safe client for code without an event loop. It has the same methods as `Client`.

    with SyncClient("http://127.0.0.1:8400,http://127.0.0.1:8410") as client:
        client.put("hello", "world")
        print(client.get("hello").value)  # b'world'
    """

    _asynchronous: Client

    @_with_signature_of(Client.__init__)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        client = Client(*args, **kwargs)
        super().__init__(client, LoopThread(client))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes all connections. Calls that other threads are waiting for raise RuntimeError."""
        self._thread.close()

    @property
    def endpoints(self) -> tuple[str, ...]:
        return self._asynchronous.endpoints

    @property
    def client_id(self) -> str:
        """The prefix of this client's idempotency keys."""
        return self._asynchronous.client_id

    @property
    def leader(self) -> str | None:
        """The URL of the last known leader."""
        return self._asynchronous.leader

    @property
    def node(self) -> str:
        """The URL of the node that served the last read and will get the next one."""
        return self._asynchronous.node

    get = _reading(Client.get)
    get_json = _reading(Client.get_json)
    get_item = _reading(Client.get_item)
    open = _opening(Client.open)
    put = _writing(Client.put)
    put_json = _writing(Client.put_json)
    delete = _writing(Client.delete)
    append = _writing(Client.append)
    touch = _writing(Client.touch)
    incr = _writing(Client.incr)

    list = _listing(Client.list)
    delete_prefix = _writing(Client.delete_prefix)
    txn = _writing(Client.txn)
    batch = _calling_back(Client.batch)  # `on_result` is called on the client's own thread
    export = _listing(Client.export)
    export_lines = _listing(Client.export_lines)

    watch = _watching(Client.watch)
    changed = _reading(Client.changed)
    revision = _reading(Client.revision)
    mirror = _converting(Client.mirror, SyncMirror)

    grant_lease = _writing(Client.grant_lease)
    keep_lease = _writing(Client.keep_lease)
    end_lease = _writing(Client.end_lease)
    leases = _reading(Client.leases)
    lease = _reading(Client.lease)
    lock = _entering(Client.lock)
    lock_holder = _reading(Client.lock_holder)
    election = _entering(Client.election)
    leader_of = _reading(Client.leader_of)

    queue = _converting(Client.queue, SyncQueue)

    status = _reading(Client.status)
    cluster = _reading(Client.cluster)
    limits = _reading(Client.limits)
    metrics = _reading(Client.metrics)
    check_ready = _reading(Client.check_ready)
    values_in_store = _reading(Client.values_in_store)
    set_values_in_store = _writing(Client.set_values_in_store)
    add_member = _writing(Client.add_member)
    remove_member = _writing(Client.remove_member)
    promote_member = _writing(Client.promote_member)
    transfer_leadership = _writing(Client.transfer_leadership)
    create_token = _writing(Client.create_token)
    tokens = _reading(Client.tokens)
    revoke_token = _writing(Client.revoke_token)
    roles = _reading(Client.roles)
    set_role = _writing(Client.set_role)
    delete_role = _writing(Client.delete_role)

    snapshots = _reading(Client.snapshots)
    create_snapshot = _writing(Client.create_snapshot)
    start_snapshot = _writing(Client.start_snapshot)
    verify_snapshot = _reading(Client.verify_snapshot)
    snapshot = _reading(Client.snapshot)
    snapshot_manifest = _reading(Client.snapshot_manifest)
    snapshot_chunk = _reading(Client.snapshot_chunk)
    delete_snapshot = _writing(Client.delete_snapshot)
