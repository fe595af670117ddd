"""The operating system as a simulated process sees it: clocks, randomness, threads, directories, exit.

raftkv and its libraries reach these through a few standard library functions, and the disk through `OsDisk`.
`install` replaces them with versions that dispatch to the running simulated process, or to the real system if
there is none. Patching at this boundary means that the simulated program is the one that ships, and that new
code is simulated automatically.

Modules bind names like `time.monotonic` on import, so `install` must run before raftkv is imported.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import functools
import hashlib
import math
import os
import random
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tests.sim.disk import sync_at_once

if TYPE_CHECKING:
    from tests.sim.program.process import Process

running: Process | None = None  # The simulated process that is executing, on any of its threads.


class Exited(BaseException):
    """Raised by `os._exit`, so that no more of the process runs."""


def install() -> None:
    """Installs the patches. Call this before importing raftkv."""
    if time.monotonic is _monotonic:
        return
    assert "raftkv" not in sys.modules, "raftkv was imported too early"
    time.monotonic = time.perf_counter = _monotonic
    time.process_time = lambda real=time.process_time: real() if running is None else 0.0
    time.time = _time
    time.time_ns = lambda: int(_time() * 1e9)
    time.clock_gettime = lambda number: _monotonic()
    os.urandom = random._urandom = _urandom  # type: ignore[attr-defined]
    random.Random.seed = _seed  # type: ignore[method-assign]
    os._exit = _exit  # type: ignore[assignment]
    hashlib.scrypt = _scrypt  # type: ignore[assignment]
    threading.Thread.start = _start_thread  # type: ignore[method-assign]
    concurrent.futures.ThreadPoolExecutor = Executor  # type: ignore[assignment,misc]
    asyncio.set_event_loop(None)  # Otherwise finalizers of a dead process would create a real loop.
    _install_in_libraries()


def _install_in_libraries() -> None:
    from asyncio import taskgroups

    import aiohappyeyeballs
    from aiohttp import connector

    from raftkv.access import hasher
    from raftkv.api.http import app
    from raftkv.api.rest.keyspace import large_values
    from raftkv.kv import collector
    from raftkv.node import measures, threads
    from raftkv.node.peers import transport
    from raftkv.service import resources
    from raftkv.storage.journal.disk import OsDisk
    from raftkv.storage.journal.kernel_sync import KernelSync
    from raftkv.system import watched_files

    hasher.DaemonExecutor = Executor  # type: ignore[attr-defined,assignment]
    for module in (taskgroups, connector, app, transport):
        module.set = OrderedSet  # type: ignore[attr-defined]
    aiohappyeyeballs.start_connection = _start_connection  # type: ignore[assignment]
    large_values.write_object = _timed_upload(large_values.write_object)
    OsDisk.__new__ = _open_disk  # type: ignore[assignment,method-assign]
    KernelSync.open = _open_kernel_sync  # type: ignore[assignment,method-assign]
    collector.freeze_startup_objects = lambda: None
    # Its thread would block forever, and no file changes here.
    watched_files.Watcher.start = lambda self: None
    threads.ExecutorThread = ExecutorThread  # type: ignore[assignment,misc]  # runs without a real thread
    resources.disk_free = lambda path: _running().host.disk_free
    resources.memory_pools = _memory_pools
    resources.memory_resident = lambda root=None: 1 << 27
    measures.disk_usage = lambda path: (_running().host.disk_free, 1 << 40)


def _timed_upload(transfer: Callable[..., Any]) -> Callable[..., Any]:
    """Records the time of each transfer, which the deadline oracle subtracts from that of the request."""

    async def timed(*arguments: Any, **kwargs: Any) -> Any:
        process = _running()
        interval = [process.scheduler.now, math.inf]
        process.host.uploads.append(interval)
        try:
            return await transfer(*arguments, **kwargs)
        finally:
            interval[1] = process.scheduler.now

    return timed


def _memory_pools(root: object) -> list[Any]:
    from raftkv.system.cgroups import MemoryPool

    host = _running().host
    if not host.reads_memory:
        raise ValueError("/proc/meminfo has an unknown format")
    pools = [(host.memory_bytes, host.memory_available), (host.cgroup_bytes, host.cgroup_bytes)]
    return [MemoryPool(size, max(0, left - host.data_memory_bytes())) for size, left in pools if size]


class OrderedSet(dict[Any, None]):
    """A deterministic replacement for `set`, whose order depends on the addresses of its objects."""

    def add(self, item: Any) -> None:
        self[item] = None

    def discard(self, item: Any) -> None:
        self.pop(item, None)

    def pop(self, *key: Any) -> Any:
        return super().pop(*key) if key else self.popitem()[0]

    remove = dict.__delitem__


def _running() -> Process:
    assert running is not None
    return running


@contextlib.contextmanager
def closed_generators() -> Iterator[None]:
    """Closes abandoned async generators in their process's next turn, as asyncio does."""

    def close(generator: Any) -> None:
        if running is not None and running.alive:
            running.call_soon(running.create_task, generator.aclose())

    hooks = sys.get_asyncgen_hooks()
    sys.set_asyncgen_hooks(finalizer=close)
    try:
        yield
    finally:
        sys.set_asyncgen_hooks(*hooks)


# --- clocks ------------------------------------------------------------------------------------------------

real_monotonic, _real_time = time.monotonic, time.time
EPOCH_S = 1_800_000_000.0  # The wall clock at the start of every run.


def _monotonic() -> float:
    return real_monotonic() if running is None else running.clock()


def _time() -> float:
    return _real_time() if running is None else EPOCH_S + running.scheduler.now


# --- randomness --------------------------------------------------------------------------------------------

_real_urandom, _real_seed = os.urandom, random.Random.seed


def _urandom(size: int) -> bytes:
    return _real_urandom(size) if running is None else running.entropy.randbytes(size)


def _seed(self: random.Random, a: Any = None, version: int = 2) -> None:
    if a is None and running is not None:
        a = running.entropy.getrandbits(64)
    _real_seed(self, a, version)


def _scrypt(password: bytes, *, salt: bytes, dklen: int, **_: int) -> bytes:
    """A cheap stand-in for scrypt, which is slow by design."""
    return hashlib.blake2b(password, salt=salt[:16], digest_size=dklen).digest()


# --- process exit ------------------------------------------------------------------------------------------

_real_exit = os._exit


def _exit(code: int) -> None:
    if running is None:
        _real_exit(code)
    _running().exit(code)
    raise Exited(code)


# --- threads -----------------------------------------------------------------------------------------------

_real_start = threading.Thread.start


def _start_thread(thread: threading.Thread) -> None:
    """Runs the thread as a single job. A thread that blocks needs a stand-in like `ExecutorThread`."""
    if running is None:
        _real_start(thread)
    else:
        running.start_job(thread.name if thread.name.startswith("lookup ") else "", thread.run)


class Executor(concurrent.futures.Executor):
    """A single-threaded executor whose jobs run one after another in virtual time."""

    def __init__(self, max_workers: int | None = None, thread_name_prefix: str = "", **_: object) -> None:
        self._process = _running()
        self._name = thread_name_prefix or "pool"

    def submit(
        self, job: Callable[..., Any], /, *arguments: Any, **kwargs: Any
    ) -> concurrent.futures.Future[Any]:
        future: concurrent.futures.Future[Any] = concurrent.futures.Future()

        def work() -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                result = job(*arguments, **kwargs)
            except Exception as error:  # noqa: BLE001  # the error is the job's result
                future.set_exception(error)
            else:
                future.set_result(result)

        self._process.start_job(self._name, work)
        return future

    def map(self, job: Callable[..., Any], *arguments: Any, **_: Any) -> Any:
        """The caller blocks on the results, so the jobs run at once."""
        return map(job, *arguments)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        if wait and not cancel_futures:
            self._process.finish_jobs(self._name)


class ExecutorThread:
    """Replaces `raftkv.node.threads.ExecutorThread`, whose thread would block forever on its queue."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._process = _running()

    def submit(self, job: Callable[[], None]) -> None:
        self._process.start_job(self._name, job)

    def close(self, wait_s: float | None = None) -> bool:
        self._process.finish_jobs(self._name)
        return True


# --- directories and connections ---------------------------------------------------------------------------


def _open_disk(_: type, directory: Path, kernel_sync: SimulatedKernelSync | None = None) -> Any:
    disk = _running().host.disk(directory)
    disk.sync_later = None if kernel_sync is None else kernel_sync.sync_later
    return disk


class SimulatedKernelSync:
    """An asynchronous sync that takes as long as one on the journal's thread."""

    def __init__(self, process: Process) -> None:
        self._process = process

    def sync_later(self, sync: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        notify = functools.partial(self._process.call_soon, done)
        self._process.start_job("raftkv-journal", lambda: sync_at_once(sync, notify))

    def close(self) -> None:
        self._process.finish_jobs("raftkv-journal")


def _open_kernel_sync(_: object) -> SimulatedKernelSync | None:
    """Returns None on the hosts whose kernel has no asynchronous sync."""
    process = _running()
    return SimulatedKernelSync(process) if process.host.kernel_syncs else None


async def _start_connection(addr_infos: list[Any], **_: object) -> Any:
    """Replaces the function that aiohttp dials with. The connection stands in for the socket."""
    return await _running().dial(*addr_infos[0][4][:2])
