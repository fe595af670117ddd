"""The load generator for Python programs: raftkv's client, or aetcd and etcd-sdk-python for etcd.

    python -m loadtest.bench.python_load raftkv|etcd HOST:PORT tasks|threads

Like the generator in go/load, it reads one order per line, and responds to each with a `load.PythonReport`.
Every client has its default settings, and runs on the standard event loop. The two etcd clients can't be
imported together, so one process runs either tasks or threads.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from typing import Any, Final

from loadtest.bench.cases import LISTED_KEYS, VALUE_BYTES
from raftkv.client import Client, SyncClient

VALUE: Final = b"v" * VALUE_BYTES
PREFIX: Final = "python/"
KEYS: Final = [f"{PREFIX}{number}" for number in range(LISTED_KEYS)]
WATCHED_CHANGES: Final = 2000


class Raftkv:
    def __init__(self, address: str) -> None:
        self.blocking, self._client = SyncClient(f"http://{address}"), Client(f"http://{address}")
        self.put, self.get = self._client.put, self._client.get

    def list(self) -> Iterable[object]:
        return self.blocking.list(PREFIX)

    async def watch(self) -> tuple[AsyncIterator[object], Callable[[], Awaitable[None]]]:
        changes = self._client.watch(prefix=PREFIX, after=await self._client.revision())
        return changes, changes.aclose


class Etcd:
    def __init__(self, address: str, *, in_tasks: bool) -> None:
        host, port = address.split(":")
        if in_tasks:
            self._client = import_module("aetcd").Client(host, int(port))
        else:
            self.blocking = import_module("pyetcd").client(host, int(port))

    def put(self, key: str, value: bytes) -> Any:
        return self._client.put(key.encode(), value)

    def get(self, key: str) -> Any:
        return self._client.get(key.encode())

    def list(self) -> Any:
        return self.blocking.get_prefix(PREFIX)

    async def watch(self) -> Any:
        watch = await self._client.watch_prefix(PREFIX.encode())
        return aiter(watch), watch.cancel


System = Raftkv | Etcd


async def in_tasks(system: System, operation: str, clients: int, until: float) -> int:
    async def repeat(key: str) -> int:
        count = 0
        while not count or time.monotonic() < until:
            await (system.put(key, VALUE) if operation == "put" else system.get(key))
            count += 1
        return count

    return sum(await asyncio.gather(*map(repeat, KEYS[:clients])))


def in_threads(system: System, operation: str, clients: int, until: float) -> int:
    def repeat(key: str) -> int:
        count = 0
        while not count or time.monotonic() < until:
            _call(system, operation, key)
            count += 1
        return count

    with ThreadPoolExecutor(clients) as threads:
        return sum(threads.map(repeat, KEYS[:clients]))


def get_while_computing(system: System, clients: int, until: float) -> int:
    """As in a threaded web server, another thread takes the GIL whenever the client releases it."""
    with ThreadPoolExecutor(1) as thread:
        count = thread.submit(in_threads, system, "get", clients, until)
        while time.monotonic() < until:
            pass
        return count.result()


def _call(system: System, operation: str, key: str) -> None:
    client = system.blocking
    match operation:
        case "put":
            client.put(key, VALUE)
        case "get":
            client.get(key)
        case "list":
            assert sum(1 for _ in system.list()) == len(KEYS)
        case "lock":
            with client.lock("mutex"):
                pass
        case "queue":
            client.queue("queue").put(VALUE)
            with client.queue("queue").take():
                pass
        case _:
            raise ValueError(f"unknown operation {operation!r}")


async def write(system: System, count: int, clients: int) -> None:
    async def every_nth(first: int) -> None:
        for number in range(first, count, clients):
            await system.put(KEYS[number % len(KEYS)], VALUE)

    await asyncio.gather(*map(every_nth, range(clients)))


async def write_and_watch(system: System, clients: int) -> int:
    """Ends once a watch has delivered every change."""
    changes, close = await system.watch()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(write(system, WATCHED_CHANGES, clients))
        for _ in range(WATCHED_CHANGES):
            await anext(changes)
    await close()
    return WATCHED_CHANGES


async def main(kind: str, address: str, style: str) -> None:
    """The process with tasks writes the keys, so it must get the first order."""
    system = Raftkv(address) if kind == "raftkv" else Etcd(address, in_tasks=style == "tasks")
    if style == "tasks":
        await system.put(KEYS[0], VALUE)  # This connects.
        await write(system, len(KEYS), clients=64)
    while line := await asyncio.to_thread(sys.stdin.readline):
        order, began, cpu_before_s = json.loads(line), time.monotonic(), time.process_time()
        operation, clients, until = order["operation"], order["clients"], began + order["seconds"]
        if operation == "watch":
            count = await write_and_watch(system, clients)
        elif operation == "busy get":
            thread_cpu_before_s = time.thread_time()
            count = get_while_computing(system, clients, until)
            cpu_before_s += time.thread_time() - thread_cpu_before_s  # The computation is not the client's.
        elif style == "tasks":
            count = await in_tasks(system, operation, clients, until)
        else:
            count = in_threads(system, operation, clients, until)
        times = {"seconds": time.monotonic() - began, "client_cpu_s": time.process_time() - cpu_before_s}
        print(json.dumps({"requests": count, **times}), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
