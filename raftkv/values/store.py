"""The event loop's access to the objects that hold values.

A call to the store blocks, possibly forever, so it runs in a thread. There are three pools with a fixed
number of threads each. A paused store therefore cannot take the threads of the journal or of snapshots, and
large transfers and background work cannot delay cold reads.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar

from raftkv.backup.store import BackupStore
from raftkv.errors import NotReady, StoreUnavailable, ValueLost
from raftkv.model import Membership
from raftkv.system.futures import callback_for
from raftkv.values.cache import Cache
from raftkv.values.objects import Objects

T = TypeVar("T")

# Runs a job in the daemon thread with the given name, and passes its result or exception to the callback.
Run = Callable[[str, Callable[[], Any], Callable[[Any], None]], None]

VALUES_LEVEL: Final = 5  # the protocol level (`raft/protocol.py`) that has references
CALL_S: Final = 20.0  # longer than any store's own timeout
READ_THREADS: Final = 8
TRANSFER_THREADS: Final = 4  # Each holds up to three copies of a part.
BACKGROUND_THREADS: Final = 3  # One each to pack values, collect garbage and scrub.


class ValueStore:
    """`membership` returns the committed membership, or None before the cluster has formed. `enabled` is this
    node's `--values-in-store`. A node reads references with or without it."""

    def __init__(
        self,
        store: BackupStore,
        run: Run,
        membership: Callable[[], Membership | None],
        *,
        enabled: bool = False,
        cache_bytes_max: int = 256 << 20,
    ) -> None:
        self.enabled = enabled
        self.suspects: set[int] = set()  # objects that a read found missing or damaged, for the scrub
        self._store = store
        self._membership = membership
        self.reads = Pool("values-read", READ_THREADS, run, self._bind)
        self.transfers = Pool("values-transfer", TRANSFER_THREADS, run, self._bind)
        self.background = Pool("values-background", BACKGROUND_THREADS, run, self._bind)
        self.cache = Cache(self.reads.submit, cache_bytes_max)
        self._known: Membership | None = None  # for the threads, which must not read the engine's state

    @property
    def url(self) -> str:
        return self._store.url

    @property
    def members(self) -> tuple[str, ...]:
        membership = self._membership()
        return () if membership is None else membership.names

    @property
    def ready(self) -> bool:
        """Whether objects may be written: the cluster supports references, and has recorded this store."""
        membership = self._membership()
        if membership is None or membership.level < VALUES_LEVEL:
            return False
        return membership.store is not None and membership.store.url == self.url

    def check_identity(self, objects: Objects) -> None:
        """A job for a pool. Raises StoreUnavailable unless the store is the one that the cluster recorded."""
        membership = self._known
        if membership is None or membership.store is None:
            raise StoreUnavailable(
                f"the cluster has not recorded the store {self.url} yet", reason="not_ready"
            )
        self._store.check(objects.cluster, membership.store)

    def _bind(self, job: Callable[[Objects], T]) -> Callable[[], T]:
        self._known = self._membership()
        return partial(self._call, job)

    def _call(self, job: Callable[[Objects], T]) -> T:
        """Runs in a pool's thread."""
        membership = self._known
        if membership is None:
            raise NotReady("the cluster has not formed yet")
        objects = Objects(self._store.bucket, membership.cluster)
        try:
            return job(objects)
        except ValueLost as error:
            if error.reason == "missing":  # In a directory that is not mounted, everything seems missing.
                self.check_identity(objects)
            self.suspects.add(error.number)
            raise


class Pool:
    """A fixed number of threads, which start on demand. Jobs start in the order of their submission. Callers
    bound the queue, since each of them waits for its jobs."""

    def __init__(self, name: str, threads: int, run: Run, bind: Callable[[Any], Callable[[], Any]]) -> None:
        self._idle = [f"{name}-{number}" for number in reversed(range(threads))]
        self._queue: OrderedDict[asyncio.Future[Any], Callable[[], Any]] = OrderedDict()
        self._run = run
        self._bind = bind

    def submit(self, job: Callable[[Objects], T], *, timeout_s: float = CALL_S) -> asyncio.Future[T]:
        """Returns the future result of `job`, which fails with StoreUnavailable after `timeout_s`. A job that
        times out or is cancelled never starts, but if it has started, it runs to its end."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()
        timer = loop.call_later(timeout_s, _time_out, future, timeout_s)
        future.add_done_callback(partial(self._forget, timer))
        self._queue[future] = self._bind(job)
        self._start_jobs()
        return future

    def _start_jobs(self) -> None:
        while self._idle and self._queue:
            future, job = self._queue.popitem(last=False)
            if not future.done():
                thread = self._idle.pop()
                self._run(thread, job, partial(self._finished, thread, future))

    def _finished(self, thread: str, future: asyncio.Future[Any], result: Any) -> None:
        self._idle.append(thread)
        callback_for(future)(result)
        self._start_jobs()

    def _forget(self, timer: asyncio.TimerHandle, future: asyncio.Future[Any]) -> None:
        timer.cancel()
        self._queue.pop(future, None)


def _time_out(future: asyncio.Future[Any], timeout_s: float) -> None:
    error = StoreUnavailable(f"the store has not responded for {timeout_s:g} s", reason="timed_out")
    callback_for(future)(error)
