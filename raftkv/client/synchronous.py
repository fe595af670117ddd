"""The client for code without an event loop. It runs a `Client` on a thread with a loop.

Each call is made from the asynchronous one: `get = _blocking(Client.get)`. The wrappers keep the signature
for type checkers, and the docstring for `help()`, without its `await`s.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import re
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager, suppress
from functools import wraps
from queue import SimpleQueue
from types import TracebackType
from typing import Any, Concatenate, Final, Generic, ParamSpec, Self, TypeVar

from raftkv.client.asynchronous import Client
from raftkv.client.connections import CLOSED
from raftkv.client.mirror import Mirror, Snapshot
from raftkv.client.queues import Queue

# The garbage collector may end a client in a thread that holds a lock, such as that of a log. Without a
# deadline, both threads would wait for ever if the client's own needs that lock.
CLOSE_S: Final = 5.0
TOGETHER_S: Final = 0.005  # of a list or an export: little to wait, and little to keep in memory

P = ParamSpec("P")
T = TypeVar("T")


class _LoopThread:
    """A thread with an event loop, for calls from other threads.

    It starts with the first call. So a client that a module makes when it is imported also works in the
    processes that are forked from there. It ends with `close`, or when nobody has the client any more.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._process = 0  # which has the thread; `is_alive` can be wrong once a signal has interrupted it
        self._end: Callable[[], object] = lambda: None
        self._closed = False
        # No call may begin after `close`: it would never end. The handler of a signal may make a call, or
        # close the client, while the thread that it interrupts has the lock.
        self._lock = threading.RLock()

    def run(self, call: Coroutine[Any, Any, T]) -> T:
        """The call's result. An interrupt here cancels the call there."""
        begun: list[asyncio.Task[T]] = []
        # A `Future` has a lock. If the handler of a signal interrupted a thread that has it, and called the
        # client, the loop would wait for that lock, and the handler for the loop.
        ended: SimpleQueue[None] = SimpleQueue()

        def begin() -> None:
            begun.append(asyncio.get_running_loop().create_task(call))
            begun[0].add_done_callback(lambda _: ended.put(None))

        try:
            loop = self._call_soon(begin)
        except RuntimeError:
            call.close()
            raise
        try:
            ended.get()
        except BaseException:
            with suppress(RuntimeError):  # the loop has ended, and all calls with it
                loop.call_soon_threadsafe(lambda: begun[0].cancel())
            raise
        try:
            return begun.pop().result()
        except asyncio.CancelledError:
            raise RuntimeError(CLOSED) from None

    def _call_soon(self, begin: Callable[[], None]) -> asyncio.AbstractEventLoop:
        """Calls it on the loop, which it returns."""
        if self._thread is threading.current_thread():
            raise RuntimeError("the client's own thread would wait for itself; use another client there")
        if self._process not in (0, os.getpid()) and not self._closed:
            raise RuntimeError("this client was used before the process was forked; make another one")
        with self._lock:
            if self._closed:
                raise RuntimeError(CLOSED)
            if self._loop is None:
                loop = asyncio.new_event_loop()
                thread = threading.Thread(target=_run, args=(loop,), name="raftkv-client", daemon=True)
                thread.start()
                self._process = os.getpid()
                self._end = weakref.finalize(self, _end, self._client, loop, thread, self._process)
                self._thread = thread
                self._loop = loop  # last: an interrupt before would leave a loop that doesn't run
            with suppress(RuntimeError):  # it is closed
                self._loop.call_soon_threadsafe(begin)
            if self._closed:  # by the handler of a signal, just now
                raise RuntimeError(CLOSED)
            return self._loop

    def close(self) -> None:
        with self._lock:
            self._closed = True
        self._end()


def _run(loop: asyncio.AbstractEventLoop) -> None:
    loop.run_forever()
    loop.close()


def _end(client: Client, loop: asyncio.AbstractEventLoop, thread: threading.Thread, process: int) -> None:
    if process == os.getpid() and not loop.is_closed():
        asyncio.run_coroutine_threadsafe(_end_all(client), loop)
        if thread is not threading.current_thread():
            thread.join(CLOSE_S)


async def _end_all(client: Client) -> None:
    """Closes the connections, ends all calls, also those of other threads, and stops the loop."""
    try:
        await client.close()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
    finally:
        asyncio.get_running_loop().stop()


class _Synchronous:
    """Something asynchronous, and the thread whose loop it runs on."""

    def __init__(self, asynchronous: Any, thread: _LoopThread) -> None:
        self._asynchronous = asynchronous
        self._thread = thread

    def run(self, call: Coroutine[Any, Any, T]) -> T:
        return self._thread.run(call)

    def _iterate(self, items: AsyncIterator[T], together_s: float) -> Iterator[T]:
        """Fetches an item when it is asked for, and with it those that follow within `together_s`. On a busy
        machine it takes a millisecond or more to hand anything from one thread to the other."""

        async def fetch() -> bool:
            clock = asyncio.get_running_loop().time
            until = clock() + together_s
            async for item in items:
                ready.append(item)
                if clock() >= until:
                    return True
            return False

        more = True
        while more:
            ready: list[T] = []
            try:
                more = self.run(fetch())
            except Exception:  # what came before an error is as good as the rest
                yield from ready
                raise
            yield from ready

    @contextmanager
    def _enter(self, block: AbstractAsyncContextManager[T]) -> Iterator[T]:
        """An asynchronous block around one that is not."""
        around = _Block(block)
        try:
            yield self.run(around.enter())
            self.run(around.leave(None))
        except BaseException as error:
            self.run(around.leave(error))
            raise


class _Block(Generic[T]):
    """An asynchronous block for code in another thread. Ctrl-C, or another signal's error, can interrupt that
    thread at any moment. So it may not know that the loop has entered or left the block, and calls `leave`
    anyway."""

    def __init__(self, block: AbstractAsyncContextManager[T]) -> None:
        self._block = block
        self._turn = asyncio.Lock()
        self._entering: asyncio.Task[Any] | None = None
        self._entered = False

    async def enter(self) -> T:
        self._entering = asyncio.current_task()
        async with self._turn:
            inside = await self._block.__aenter__()
            self._entered = True
            return inside

    async def leave(self, error: BaseException | None) -> None:
        if self._entering is not None and not self._entering.cancelling():
            self._entering.cancel()
        async with self._turn:
            if self._entered:
                self._entered = False
                await self._block.__aexit__(
                    type(error) if error else None, error, getattr(error, "__traceback__", None)
                )


# --- from an asynchronous method to one that waits ---------------------------------------------------------


def _blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_Synchronous, P], T]:
    def call(self: _Synchronous, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self.run(method(self._asynchronous, *args, **kwargs))

    return _described_as(method, call)


def _iterating(
    method: Callable[Concatenate[Any, P], AsyncIterator[T]], *, together_s: float = 0.0
) -> Callable[Concatenate[_Synchronous, P], Iterator[T]]:
    def call(self: _Synchronous, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        return self._iterate(method(self._asynchronous, *args, **kwargs), together_s)

    return _described_as(method, call)


def _entering(
    method: Callable[Concatenate[Any, P], AbstractAsyncContextManager[T]],
) -> Callable[Concatenate[_Synchronous, P], AbstractContextManager[T]]:
    def call(self: _Synchronous, /, *args: P.args, **kwargs: P.kwargs) -> AbstractContextManager[T]:
        return self._enter(method(self._asynchronous, *args, **kwargs))

    return _described_as(method, call)


def _converting(
    method: Callable[Concatenate[Any, P], Any], kind: Callable[[Any, _LoopThread], T]
) -> Callable[Concatenate[_Synchronous, P], T]:
    def call(self: _Synchronous, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return kind(method(self._asynchronous, *args, **kwargs), self._thread)

    return _described_as(method, call)


def _described_as(method: Callable[..., Any], call: Callable[P, T]) -> Callable[P, T]:
    """With the asynchronous one's name, signature and docstring, whose examples then need no loop."""
    call = wraps(method)(call)
    signature = inspect.signature(method)
    returned = str(signature.return_annotation).removeprefix("Async")
    call.__signature__ = signature.replace(return_annotation=returned)  # type: ignore[attr-defined]
    text = re.sub(r"(?<!\w)\(await (.*?\))\)", r"\1", method.__doc__ or "")
    call.__doc__ = text.replace("await ", "").replace("async ", "")
    return call


def _taking_the_arguments_of(
    method: Callable[Concatenate[Any, P], None],
) -> Callable[[Callable[..., None]], Callable[Concatenate[Any, P], None]]:
    return wraps(method)


# --- the clients -------------------------------------------------------------------------------------------


class SyncQueue(_Synchronous):
    """A `Queue` for code without an event loop."""

    put = _blocking(Queue.put)
    take = _entering(Queue.take)
    jobs = _iterating(Queue.jobs, together_s=TOGETHER_S)
    retry = _blocking(Queue.retry)
    delete = _blocking(Queue.delete)


class SyncMirror(_Synchronous):
    """A `Mirror` for code without an event loop. The client's thread keeps it up to date."""

    _asynchronous: Mirror

    def __enter__(self) -> Self:
        self.run(self._asynchronous.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.run(self._asynchronous.__aexit__(kind, error, trace))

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

    wait = _blocking(Mirror.wait)
    updates = _iterating(Mirror.updates)


class SyncClient(_Synchronous):
    """A client for code without an event loop. It has the same calls as `Client`. Threads can share it.

    with SyncClient("http://127.0.0.1:8400,http://127.0.0.1:8410") as client:
        client.put("hello", "world")
        print(client.get("hello").value)  # b'world'
    """

    @_taking_the_arguments_of(Client.__init__)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        client = Client(*args, **kwargs)
        super().__init__(client, _LoopThread(client))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Closes all connections. Calls that other threads are waiting for raise RuntimeError."""
        self._thread.close()

    @property
    def endpoints(self) -> tuple[str, ...]:
        return self._client.endpoints

    @property
    def client_id(self) -> str:
        """The first part of the idempotency keys of its writes."""
        return self._client.client_id

    @property
    def leader(self) -> str | None:
        """The leader's URL as last heard."""
        return self._client.leader

    @property
    def node(self) -> str:
        """The URL of the node that answered the last read, and would be asked next."""
        return self._client.node

    @property
    def _client(self) -> Client:
        client: Client = self._asynchronous
        return client

    get = _blocking(Client.get)
    get_json = _blocking(Client.get_json)
    get_item = _blocking(Client.get_item)
    put = _blocking(Client.put)
    put_json = _blocking(Client.put_json)
    delete = _blocking(Client.delete)
    append = _blocking(Client.append)
    touch = _blocking(Client.touch)
    incr = _blocking(Client.incr)

    list = _iterating(Client.list, together_s=TOGETHER_S)
    delete_prefix = _blocking(Client.delete_prefix)
    txn = _blocking(Client.txn)
    batch = _blocking(Client.batch)  # `on_result` is called on the client's own thread
    export = _iterating(Client.export, together_s=TOGETHER_S)
    export_lines = _iterating(Client.export_lines, together_s=TOGETHER_S)

    watch = _iterating(Client.watch)
    changed = _blocking(Client.changed)
    revision = _blocking(Client.revision)
    mirror = _converting(Client.mirror, SyncMirror)

    grant_lease = _blocking(Client.grant_lease)
    keep_lease = _blocking(Client.keep_lease)
    end_lease = _blocking(Client.end_lease)
    leases = _blocking(Client.leases)
    lease = _blocking(Client.lease)
    lock = _entering(Client.lock)
    lock_holder = _blocking(Client.lock_holder)
    election = _entering(Client.election)
    leader_of = _blocking(Client.leader_of)

    queue = _converting(Client.queue, SyncQueue)

    status = _blocking(Client.status)
    cluster = _blocking(Client.cluster)
    limits = _blocking(Client.limits)
    metrics = _blocking(Client.metrics)
    check_ready = _blocking(Client.check_ready)
    add_member = _blocking(Client.add_member)
    remove_member = _blocking(Client.remove_member)
    promote_member = _blocking(Client.promote_member)
    transfer_leadership = _blocking(Client.transfer_leadership)
    create_token = _blocking(Client.create_token)
    tokens = _blocking(Client.tokens)
    revoke_token = _blocking(Client.revoke_token)
    roles = _blocking(Client.roles)
    set_role = _blocking(Client.set_role)
    delete_role = _blocking(Client.delete_role)

    snapshots = _blocking(Client.snapshots)
    create_snapshot = _blocking(Client.create_snapshot)
    start_snapshot = _blocking(Client.start_snapshot)
    verify_snapshot = _blocking(Client.verify_snapshot)
    snapshot = _blocking(Client.snapshot)
    snapshot_manifest = _blocking(Client.snapshot_manifest)
    snapshot_chunk = _blocking(Client.snapshot_chunk)
    delete_snapshot = _blocking(Client.delete_snapshot)
