"""What `--workers` needs from the operating system: child processes, Unix sockets and a shared port.

The node and its workers run their real code, each on its own event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import Any

from raftkv.server import worker_main
from tests.sim.program import system
from tests.sim.program.network import Address, Listener
from tests.sim.program.process import Process

START_S = 0.05  # For the interpreter to start.


class Socket:
    """A socket that listens, or is about to connect. A worker inherits one by its file number."""

    def __init__(self, family: int) -> None:
        self.family = family
        self.address: Address
        self.listener: Listener | None = None  # Connections wait until a process accepts them.
        self._owner = system.running
        self._host = self._owner.host

    @staticmethod
    def open(family: int = socket.AF_INET, *_: int, fileno: int | None = None) -> Socket:
        return Socket(family) if fileno is None else system.running.host.files[fileno]

    def fileno(self) -> int:
        self._host.files.append(self)
        return len(self._host.files) - 1

    def bind(self, address: Any) -> None:
        """A Unix socket is a port on the same host, and its name is that port's number."""
        self.address = (self._host.address, self._owner.pid) if self.family == socket.AF_UNIX else address

    def connect(self, name: bytes) -> None:
        self.address = self._host.address, int(name)

    def getsockname(self) -> Any:
        return b"%d" % self.address[1] if self.family == socket.AF_UNIX else self.address

    def listen(self, backlog: int) -> None:
        self._host.network.shared.setdefault(self.address, {})[self] = self._owner

    def close(self) -> None:
        for sockets in self._host.network.shared.values():
            sockets.pop(self, None)

    def setsockopt(self, *_: object) -> None: ...
    def setblocking(self, _: bool) -> None: ...

    def __enter__(self) -> Socket:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Child:
    """Stands in for a worker's `asyncio.subprocess.Process`."""

    def __init__(self, parent: Process) -> None:
        self.process = parent.fork(on_end=self._ended)
        self.pid = self.process.pid
        self.returncode: int | None = None
        self._parent = parent
        self._exited: asyncio.Future[None] = parent.create_future()

    @staticmethod
    async def start(*_: object, **__: object) -> Child:
        return Child(system.running)

    async def communicate(self, stdin: bytes) -> None:
        self.process.start(self._main(stdin))
        await self._exited

    async def _main(self, stdin: bytes) -> None:
        await asyncio.sleep(START_S)
        with contextlib.suppress(ConnectionError):  # The node has ended meanwhile.
            await worker_main.run(worker_main.decoded(stdin))

    def send_signal(self, number: int) -> None:
        self.process.signal(number)

    def kill(self) -> None:
        self.process.exit(-9)

    def _ended(self, process: Process, code: int) -> None:
        self.returncode = code
        process.kill()
        process.host.network.end_process(process, power_cut=not process.host.up)
        self._parent.wake(lambda: self._exited.done() or self._exited.set_result(None))
