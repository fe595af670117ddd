"""Hosts, and TCP between them as far as programs can tell.

    write ─► what the window has no room for waits in the sender's process
          ─► on its way: in order, after a delay; where the path is cut, until the kernel's repeats get
          through ─► at the other host: until the process there runs and reads

A connection has two ends, and each learns of the other's fate by what arrives, or not at all:

- a process ends: its kernel says farewell (a reset where something was unread);
- a host loses power: nobody says anything. Once it is up again it resets what it doesn't know;
- a path is cut, in one direction or both: data waits, and so do acknowledgements. An end that asked for a
  TCP_USER_TIMEOUT gives up after that time; one that did not waits for ever;
- a connection is forgotten by something between the hosts: as if its path was cut, for good.

Everything random comes from one generator, and each arrival goes into `digest`: same digest, same run.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import math
import os
import random
import socket
import struct
import zlib
from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from tests.sim.disk import MemoryDisk
from tests.sim.scheduler import Scheduler

if TYPE_CHECKING:
    from pathlib import Path

    from tests.sim.program.process import Process
    from tests.sim.program.workers import Socket

Address = tuple[str, int]
DELAY_S = (0.0001, 0.002)
WINDOW_BYTES = 256 << 10  # on their way or unread: beyond, the sender keeps the rest
WRITE_BUFFER_BYTES = 64 << 10  # asyncio's default: beyond, a protocol is asked to pause
REPEAT_S = (0.05, 0.8)  # from a path's healing to the kernel's next repeat
ACCEPT_AGAIN_S = 0.05  # For a connection to a socket whose worker is starting.
CONNECT_REPEAT_S = 1.0  # of a SYN, then twice as long each time

AS_USUAL = (1.0, math.inf)  # how slow a path is: a factor of the delay, and bytes a second

FAREWELL = object()
RESET = object()


class Clock:
    """A host's monotonic clock: it may run at another rate than the world, and jump forward."""

    def __init__(self, scheduler: Scheduler, rng: random.Random) -> None:
        self._scheduler = scheduler
        self._rate = rng.choice((1.0, rng.uniform(0.95, 1.05)))
        self._ahead_s = rng.uniform(1.0, 100_000.0)

    def __call__(self) -> float:
        return self._scheduler.now * self._rate + self._ahead_s

    def moment_of(self, reading: float) -> float:
        """The world's time when it shows that."""
        return (reading - self._ahead_s) / self._rate

    def jump(self, seconds: float) -> None:
        self._ahead_s += seconds


class Host:
    """A machine: what survives its processes. Its directories are real ones, but for those of the journal and
    of the snapshots: these stand for a `MemoryDisk`, which knows what a power cut leaves."""

    def __init__(self, network: Network, name: str, address: str, rng: random.Random) -> None:
        self.network = network
        self.name = name
        self.address = address
        self.clock = Clock(network.scheduler, rng)
        self.up = True
        self.store_slowness = 1.0
        self.slowness = 1.0  # of its disks
        self.busy = False  # Its processes take time for their work.
        self.disk_free = 1 << 36
        self.kernel_syncs = len(network.hosts) % 2 == 0  # every other machine syncs without a thread
        self.disks: dict[str, MemoryDisk] = {}
        self.files: list[Socket] = []  # By their numbers.
        self._rng = rng

    def disk(self, directory: Path) -> MemoryDisk:
        """A file in the directory names it. So it goes where the directory goes, and with it."""
        directory.mkdir(parents=True, exist_ok=True)
        for name in os.listdir(directory):
            return self.disks[name]
        name = f"disk-{len(self.disks)}"
        (directory / name).touch()
        self.disks[name] = MemoryDisk(self._rng)
        return self.disks[name]


class Listener:
    """As asyncio's `Server`, for one address; its own socket as well."""

    def __init__(self, process: Process, factory: Callable[[], asyncio.Protocol], address: Address) -> None:
        self.process = process
        self.factory = factory
        self.address = address
        self.sockets = (self,)
        self.closed = False

    def getsockname(self) -> Address:
        return self.address

    def setsockopt(self, level: int, name: int, value: Any) -> None:
        """Only about how much the kernel buffers: `window_bytes` stands for that."""

    def accept(self, end: End) -> None:
        """In the process, which may be a while after the connection was made."""
        end.attach(self.factory())

    def close(self) -> None:
        self.closed = True
        self.process.host.network.listeners.pop(self.address, None)

    async def wait_closed(self) -> None: ...


class Network:
    def __init__(self, scheduler: Scheduler, rng: random.Random) -> None:
        self.scheduler = scheduler
        self.hosts: dict[str, Host] = {}  # by address
        self.listeners: dict[Address, Listener] = {}
        self.shared: dict[Address, dict[Socket, Process]] = {}  # With SO_REUSEPORT, and who opened each.
        self.pids = itertools.count(100_000)
        self.connections: dict[End, None] = {}  # by the end that dialed, while one of the two is open
        self.digest = 0
        self.digesting = True
        self.window_bytes = WINDOW_BYTES
        self.distance_s: dict[tuple[str, str], float] = {}  # Added to the delay of a path. It is no fault.
        self.observe: Callable[[End, bytes], None] | None = None
        self._rng = rng
        self._cuts: dict[tuple[str, str], int] = {}  # (from, to), by name -> how many faults cut it
        self._cut_since: dict[tuple[str, str], float] = {}
        self._slow: dict[
            tuple[str, str], tuple[float, float]
        ] = {}  # -> (factor of the delay, bytes a second)
        self._ports = 40_000

    def add_host(self, name: str, address: str, rng: random.Random) -> Host:
        host = self.hosts[address] = Host(self, name, address, rng)
        return host

    # --- faults ---------------------------------------------------------------------------------------------

    def cut(self, paths: Iterable[tuple[str, str]]) -> None:
        """Nothing that is sent from the first to the second of a pair arrives, until it is healed as
        often."""
        fresh = []
        for path in paths:
            self._cuts[path] = self._cuts.get(path, 0) + 1
            if self._cuts[path] == 1:
                self._cut_since[path] = self.scheduler.now
                fresh.append(path)
        for end in self._ends():
            if (end.host.name, end.peer.host.name) in fresh or (end.peer.host.name, end.host.name) in fresh:
                end.expect_silence()

    def heal(self, paths: Iterable[tuple[str, str]]) -> None:
        for path in paths:
            self._cuts[path] -= 1
            if self._cuts[path] == 0:
                del self._cuts[path], self._cut_since[path]
        self._repeat_soon()

    def power_on(self, host: Host) -> None:
        host.up = True
        self._repeat_soon()

    def _repeat_soon(self) -> None:
        for end in self._ends():
            if end.delayed and not end.is_out_of_reach:
                self.scheduler.after(self._rng.uniform(*REPEAT_S), None, end.repeat)

    def slow_down(self, paths: Iterable[tuple[str, str]], factor: float, bytes_per_second: float) -> None:
        self._slow |= dict.fromkeys(paths, (factor, bytes_per_second))

    def speed_up(self, paths: Iterable[tuple[str, str]] | None = None) -> None:
        """None: all. What was on its way at the slow rate arrives now."""
        fast = {path for path in (list(self._slow) if paths is None else paths) if self._slow.pop(path, None)}
        for end in self._ends():
            if (end.host.name, end.peer.host.name) in fast:
                end.last_arrival, end.journey = self.scheduler.now, end.journey + 1
                for what in end.under_way:
                    self._send_on_its_way(end, what)

    def reset(self, end: End) -> None:
        """Something between the hosts ends the connection, and tells both."""
        self.carry(end, RESET)
        self.carry(end.peer, RESET)

    def forget(self, end: End) -> None:
        """The same, and tells nobody."""
        for each in (end, end.peer):
            each.forgotten_at = self.scheduler.now
            each.expect_silence()

    def drop_connections_to(self, port: int) -> None:
        """Both ends learn of it at once, also of a connection that was forgotten."""
        for end in [
            end for dialed in self.connections if dialed.names[1][1] == port for end in (dialed, dialed.peer)
        ]:
            end.forgotten_at = None
            end.repeat()
            end.arrive(RESET)

    def end_process(self, process: Process, *, power_cut: bool) -> None:
        for address in [at for at, listener in self.listeners.items() if listener.process is process]:
            del self.listeners[address]
        for end in self._ends():
            if end.process is process:
                end.close_socket(silently=power_cut)
                # A turn of the API leads back to its connection, and is hidden from the collector.
                getattr(end.get_protocol(), "_turns", []).clear()

    @property
    def remote_connections(self) -> list[End]:
        """Those between two hosts, by the end that dialed."""
        return [end for end in self.connections if end.host is not end.peer.host]

    def _ends(self) -> list[End]:
        return [end for dialed in self.connections for end in (dialed, dialed.peer)]

    # --- paths ----------------------------------------------------------------------------------------------

    def is_cut(self, source: Host, target: Host) -> bool:
        return (source.name, target.name) in self._cuts

    def cut_since(self, one: Host, other: Host) -> float | None:
        """In either direction."""
        pairs = ((one.name, other.name), (other.name, one.name))
        return min((self._cut_since[pair] for pair in pairs if pair in self._cut_since), default=None)

    def delay_s(self, source: Host, target: Host) -> float:
        delay = DELAY_S[0] + self._rng.random() * (DELAY_S[1] - DELAY_S[0])
        if source is target:
            return delay / 20
        path = source.name, target.name
        return delay * self._slow.get(path, AS_USUAL)[0] + self.distance_s.get(path, 0.0)

    def carry(self, source: End, what: Any) -> None:
        """To the other end, behind all that went there before."""
        source._sent_at = self.scheduler.now
        source.under_way.append(what)
        self._send_on_its_way(source, what)

    def _send_on_its_way(self, source: End, what: Any) -> None:
        now, target = self.scheduler.now, source.peer.host
        at = max(now + self.delay_s(source.host, target), source.last_arrival + 1e-7)
        if self._slow and type(what) is bytes:
            at += len(what) / self._slow.get((source.host.name, target.name), AS_USUAL)[1]
        source.last_arrival = at
        self.scheduler.after(at - now, None, self._deliver, source, source.journey)

    def _deliver(self, source: End, journey: int) -> None:
        if journey == source.journey:
            source.peer.arrive(source.under_way.popleft())

    def note(self, end: End, what: Any) -> None:
        """What arrived somewhere."""
        data = what if type(what) is bytes else b""
        if self.digesting:
            self.digest = hash((self.digest, self.scheduler.now, end.port, zlib.crc32(data)))
        if self.observe is not None:
            self.observe(end, data)

    # --- connecting -----------------------------------------------------------------------------------------

    def listen(self, process: Process, factory: Callable[[], asyncio.Protocol], address: Address) -> Listener:
        if address in self.listeners:
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        listener = self.listeners[address] = Listener(process, factory, address)
        return listener

    def dial(
        self,
        process: Process,
        address: Address,
        connected: asyncio.Future[End],
        repeat_s: float = CONNECT_REPEAT_S,
    ) -> None:
        """Sends a SYN, again and again while nobody answers."""
        if connected.done() or not process.alive:
            return
        target = self.hosts[address[0]]
        if not target.up or self.cut_since(process.host, target) is not None:
            self.scheduler.after(repeat_s, None, self.dial, process, address, connected, 2 * repeat_s)
        else:
            delay_s = self.delay_s(process.host, target)
            self.scheduler.after(delay_s, None, self._answer, process, address, connected)

    def _answer(self, process: Process, address: Address, connected: asyncio.Future[End]) -> None:
        """The other kernel answers, whatever its process does."""
        target = self.hosts[address[0]]
        listener = self.listeners.get(address)
        back_s = self.delay_s(target, process.host)
        if sockets := [each for each, owner in self.shared.get(address, {}).items() if owner.alive]:
            listener = self._rng.choice(sockets).listener
            if listener is None or listener.closed or not listener.process.alive:
                self.scheduler.after(ACCEPT_AGAIN_S, None, self.dial, process, address, connected)
                return
        if listener is None:
            refused = ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
            self.scheduler.after(back_s, None, process.wake, _settle, connected, refused)
            return
        self._ports += 1
        end, other = End(process, self._ports), End(listener.process, -self._ports)
        end.peer, other.peer = other, end
        end.names = ((process.host.address, self._ports), address)
        other.names = (address, (process.host.address, self._ports))
        self.connections[end] = None
        listener.process.wake(listener.accept, other)
        self.scheduler.after(back_s, None, self._connected, end, connected)

    def _connected(self, end: End, connected: asyncio.Future[End]) -> None:
        if end.process.alive and not connected.done():
            end.process.wake(_settle, connected, end)
        else:
            end.close_socket()


def _settle(future: asyncio.Future[End], outcome: End | Exception) -> None:
    if future.done():
        if isinstance(outcome, End):
            outcome.close_socket()
    elif isinstance(outcome, Exception):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)


class End(asyncio.Transport):
    """One end of a connection: the transport that its protocol sees, and the socket below it."""

    __slots__ = (
        "_attached",
        "_closing",
        "_farewell_said",
        "_inbox",
        "_lingers",
        "_protocol",
        "_read_is_due",
        "_reading_paused",
        "_sent_at",
        "_unsent",
        "_write_limit",
        "_writing_paused",
        "delayed",
        "forgotten_at",
        "gone",
        "held_bytes",
        "host",
        "journey",
        "last_arrival",
        "names",
        "peer",
        "port",
        "process",
        "silent",
        "timeout_s",
        "under_way",
    )
    family, type, proto = socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP

    def __init__(self, process: Process, port: int) -> None:
        super().__init__()
        self.process = process
        self.host = process.host
        self.port = port  # a number of its own
        self.peer: End
        self.names: tuple[Address, Address]
        self.gone = False  # the socket is closed
        self.silent = False  # and nobody was told: its host lost power
        self.held_bytes = 0  # on their way here, or unread
        self.delayed: list[Any] = []  # sent, and kept from arriving by a cut
        self.last_arrival = 0.0  # of what this end sent, at the other
        self.under_way: deque[Any] = deque()
        self.journey = 0  # another one where what is under way became quicker
        self.forgotten_at: float | None = None
        self.timeout_s = 0.0
        self._protocol: Any = None
        self._attached = False
        self._inbox: deque[Any] = deque()
        self._read_is_due = False
        self._reading_paused = False
        self._closing = False
        self._farewell_said = False
        self._lingers = True  # else closing is a reset
        self._sent_at = process.scheduler.now
        self._unsent: deque[Any] = deque()  # in the process: the kernel has no room for it
        self._writing_paused = False
        self._write_limit = WRITE_BUFFER_BYTES

    def __repr__(self) -> str:
        return f"{self.host.name}:{self.names[0][1]}-{self.peer.host.name}:{self.names[1][1]}"

    # --- the socket: what happens whether or not its process runs ------------------------------------------

    @property
    def is_out_of_reach(self) -> bool:
        return not self.host.up or self.host.network.is_cut(self.peer.host, self.host)

    def arrive(self, what: Any) -> None:
        network = self.host.network
        if self.forgotten_at is not None:
            return
        if self.delayed or self.is_out_of_reach:
            self.delayed.append(what)
            return
        network.note(self, what)
        if not self.gone:
            self._inbox.append(what)
            self._read_soon()
        elif type(what) is bytes:
            network.carry(self, RESET)

    def repeat(self) -> None:
        """What a cut kept back arrives, unless there is another one."""
        delayed, self.delayed = self.delayed, []
        for what in delayed:
            self.arrive(what)

    def close_socket(self, *, silently: bool = False) -> None:
        if self.gone:
            return
        self.gone = True
        self._closing = True
        self._unsent.clear()
        network = self.host.network
        if self.peer.gone:
            network.connections.pop(self, None)
            network.connections.pop(self.peer, None)
        if silently:
            self.silent = True
            self.peer.expect_silence()
        elif not self._lingers or any(type(each) is bytes for each in self._inbox):
            network.carry(self, RESET)
        elif not self._farewell_said:
            network.carry(self, FAREWELL)

    def expect_silence(self) -> None:
        """The other end may never be heard of again: gives up after a while, if it was asked to."""
        if self.timeout_s and not self.gone:
            network = self.host.network
            seconds = self.timeout_s * network._rng.uniform(1.0, 1.5)
            network.scheduler.after(seconds, None, self._give_up, self._silent_since())

    def _give_up(self, since: float | None) -> None:
        if since is not None and not self.gone and self._silent_since() == since:
            self.process.wake(self._lose, TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT)))

    def _silent_since(self) -> float | None:
        if self.forgotten_at is not None:
            return self.forgotten_at
        return 0.0 if self.peer.silent else self.host.network.cut_since(self.host, self.peer.host)

    def setsockopt(self, level: int, name: int, value: Any) -> None:
        if (level, name) == (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT):
            self.timeout_s = value / 1000
        elif (level, name) == (socket.SOL_SOCKET, socket.SO_LINGER):
            self._lingers = False

    def getsockopt(self, level: int, name: int, size: int) -> bytes:
        """TCP_INFO has one field here: milliseconds since data was sent, or since the connection stands."""
        if (level, name) == (socket.SOL_SOCKET, socket.SO_PEERCRED):
            return struct.pack("3i", self.peer.process.pid, 0, 0)
        if (level, name) != (socket.IPPROTO_TCP, socket.TCP_INFO):
            raise OSError(errno.ENOPROTOOPT, os.strerror(errno.ENOPROTOOPT))
        quiet_ms = int((self.host.network.scheduler.now - self._sent_at) * 1000)
        return struct.pack("=44xI", quiet_ms).ljust(size, b"\0")

    # --- the transport: what the process does ---------------------------------------------------------------

    def attach(self, protocol: Any) -> None:
        self._attached = True
        self._protocol = protocol
        protocol.connection_made(self)
        self._read_soon()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        match name:
            case "socket":
                return self
            case "sockname":
                return self.names[0]
            case "peername":
                return self.names[1]
        return default

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    def get_protocol(self) -> Any:
        return self._protocol

    def is_closing(self) -> bool:
        return self._closing

    # reading

    def _read_soon(self) -> None:
        if (
            self._inbox
            and self._attached
            and not (self._read_is_due or self._reading_paused or self._closing)
        ):
            self._read_is_due = True
            self.process.wake(self._read)

    def _read(self) -> None:
        """All that is there, as one piece where it is data."""
        self._read_is_due = False
        inbox = self._inbox
        while inbox and not self._reading_paused and not self._closing:
            what = inbox.popleft()
            if type(what) is bytes:
                if inbox and type(inbox[0]) is bytes:
                    pieces = [what]
                    while inbox and type(inbox[0]) is bytes:
                        pieces.append(inbox.popleft())
                    what = b"".join(pieces)
                self._make_room(len(what))
                self._protocol.data_received(what)
            elif what is FAREWELL:
                if not self._protocol.eof_received():
                    self.close()
            else:
                self._lose(ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET)))

    def _make_room(self, size: int) -> None:
        self.held_bytes -= size
        peer = self.peer
        if peer._unsent:
            network = self.host.network
            network.scheduler.after(
                network.delay_s(self.host, peer.host), None, peer.process.wake, peer._write
            )

    def pause_reading(self) -> None:
        self._reading_paused = True

    def resume_reading(self) -> None:
        self._reading_paused = False
        self._read_soon()

    def is_reading(self) -> bool:
        return not self._reading_paused and not self._closing

    # writing

    def write(self, data: Any) -> None:
        if self._closing or not data:
            return
        peer, network = self.peer, self.host.network
        if self._unsent or peer.held_bytes + len(data) > network.window_bytes:
            self._unsent.append(bytes(data))
            self._write()
            return
        peer.held_bytes += len(data)
        network.carry(self, bytes(data))

    def writelines(self, pieces: Iterable[Any]) -> None:
        self.write(b"".join(pieces))

    def _write(self) -> None:
        """What the window has room for."""
        unsent, peer, network = self._unsent, self.peer, self.host.network
        while unsent:
            room = network.window_bytes - peer.held_bytes
            if unsent[0] is FAREWELL:
                network.carry(self, unsent.popleft())
            elif room <= 0:
                break
            else:
                piece = unsent[0][:room]
                rest = unsent.popleft()[room:]
                if rest:
                    unsent.appendleft(rest)
                peer.held_bytes += len(piece)
                network.carry(self, piece)
        size = self.get_write_buffer_size()
        if self._closing and not size:
            self._lose(None)
        elif size > self._write_limit and not self._writing_paused:
            self._writing_paused = True
            self._protocol.pause_writing()
        elif size <= self._write_limit // 4 and self._writing_paused:
            self._writing_paused = False
            self._protocol.resume_writing()

    def get_write_buffer_size(self) -> int:
        return sum(len(each) for each in self._unsent if each is not FAREWELL)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._write_limit = WRITE_BUFFER_BYTES if high is None else high

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        if not self._closing and not self._farewell_said:
            self._farewell_said = True
            self._unsent.append(FAREWELL)
            self._write()

    # the end

    def close(self) -> None:
        """What was written still goes out."""
        if not self._closing:
            self._closing = True
            if not self._unsent:
                self.process.call_soon(self._lose, None)

    def abort(self) -> None:
        if not self.gone:
            self._closing = True
            self._unsent.clear()
            self.process.call_soon(self._lose, None)

    def _lose(self, error: Exception | None) -> None:
        if self.gone:
            return
        self._closing = True
        self._protocol.connection_lost(error)
        self.close_socket()
