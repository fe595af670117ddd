"""Hosts, and the TCP behavior between them that a program can observe.

Written data waits in the sender's process until the receive window has room. It then arrives in order after a
delay, or after a retransmission if the path was cut, and waits at the receiver until its process reads it.

Each end of a connection learns about the other only from what arrives:

- When a process exits, its kernel sends a FIN, or a reset if data was unread.
- When a host loses power, nothing is sent. After it restarts, it resets unknown connections.
- When a path is cut in one or both directions, data and acknowledgements wait. An end that set
  TCP_USER_TIMEOUT gives up after that time, and any other waits forever.
- When a middlebox drops a connection, its path is effectively cut for good.
- Behind a proxy, connecting always succeeds and TCP_USER_TIMEOUT never fires. After an outage, the proxy's
  next retransmission may take as long again, because its interval has been doubling.

All connections on a path with a `Link` share its bandwidth and its queue.

All randomness comes from one generator. Every arrival is hashed into `digest`, which identifies the run.
"""

from __future__ import annotations

import asyncio
import errno
import math
import os
import random
import socket
import struct
import zlib
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from tests.sim.disk import MemoryDisk
from tests.sim.scheduler import Scheduler

if TYPE_CHECKING:
    from pathlib import Path

    from tests.sim.program.process import Process

Address = tuple[str, int]
DELAY_S = (0.0001, 0.002)
WINDOW_BYTES = 256 << 10  # In flight or unread. The sender buffers the rest.
WRITE_BUFFER_BYTES = 64 << 10  # asyncio's default high-water mark.
RETRANSMIT_S = (0.05, 0.8)  # From the healing of a path to the next retransmission.
SYN_RETRANSMIT_S = 1.0  # The first SYN retransmission. The delay doubles each time.
QUEUE_S = 0.1  # TCP keeps about this much waiting at a `Link`, and the rest at the sender.
BUSY_S_MAX = 0.001  # How long one iteration of the loop takes on a busy host.

NORMAL_SPEED = (1.0, math.inf)  # (delay factor, bytes per second)

FIN = object()
RESET = object()


@dataclass(slots=True)
class Link:
    """One direction of a path whose bandwidth is limited for good."""

    bytes_per_s: float
    free_at: float = 0.0  # When everything in its queue will have left.
    carried_bytes: int = 0


class Clock:
    """A host's monotonic clock. It may drift from virtual time and jump forward."""

    def __init__(self, scheduler: Scheduler, rng: random.Random) -> None:
        self._scheduler = scheduler
        self._rate = rng.choice((1.0, rng.uniform(0.95, 1.05)))
        self._ahead_s = rng.uniform(1.0, 100_000.0)

    def __call__(self) -> float:
        return self._scheduler.now * self._rate + self._ahead_s

    def virtual_time_of(self, reading: float) -> float:
        """Returns the virtual time at which this clock shows `reading`."""
        return (reading - self._ahead_s) / self._rate

    def jump(self, seconds: float) -> None:
        self._ahead_s += seconds


class Host:
    """A machine, with the state that survives its processes.

    Its directories are real, except that the journal and the snapshots are on a `MemoryDisk`, which models
    power cuts.
    """

    def __init__(self, network: Network, name: str, address: str, rng: random.Random) -> None:
        self.network = network
        self.name = name
        self.address = address
        self.clock = Clock(network.scheduler, rng)
        self.up = True
        self.store_slowness = 1.0
        self.slowness = 1.0  # Multiplies the latency of its disks.
        self.sync_s = 0.0  # Added to each job of the journal.
        self.lookup_s = 0.0  # Added to each lookup of a name.
        self.has_proxy = False  # Its connections to other such hosts pass through it.
        self.reaches_store = True
        self.blocked_port = 0  # A firewall drops new connections to it.
        self.hangs_until = 0.0  # Until this time, no job of the journal ends.
        self.memory_bytes = 1 << 33
        self.memory_available = self.memory_bytes  # What other programs leave of it.
        self.cgroup_bytes = 0  # A limit for its node alone, unless it is 0.
        self.data_memory_bytes: Callable[[], int] = lambda: 0  # What its node's data takes of that.
        self.reads_memory = True  # If False, the attempt raises an error that no code expects.
        self.busy = False  # Its processes take time for their work.
        self.busy_s_max = BUSY_S_MAX
        self.volume_bytes = 1 << 36
        self.foreign_bytes = 0  # What other programs use of the volume.
        self.kernel_syncs = len(network.hosts) % 2 == 0  # Every other host has asynchronous syncs.
        self.disks: dict[str, MemoryDisk] = {}
        self.uploads: list[list[float]] = []  # When each transfer to the store began and ended.
        self._rng = rng

    @property
    def disk_free(self) -> int:
        used_bytes = sum(disk.used_bytes for disk in self.disks.values())
        return max(0, self.volume_bytes - self.foreign_bytes - used_bytes)

    @disk_free.setter
    def disk_free(self, free_bytes: int) -> None:
        """Lets other programs take or return space, as far as they have any."""
        used_bytes = sum(disk.used_bytes for disk in self.disks.values())
        self.foreign_bytes = max(0, self.volume_bytes - used_bytes - free_bytes)

    def draw_size(self, rng: random.Random) -> None:
        """Machines differ, although each has enough."""
        self.memory_available = self.memory_bytes = 1 << rng.choice((29, 31, 33))
        self.volume_bytes = 1 << rng.choice((30, 33, 36))

    def cure(self) -> None:
        """Ends what makes the host unfit."""
        self.slowness = self.store_slowness = 1.0
        self.sync_s = self.hangs_until = 0.0
        self.memory_available, self.foreign_bytes = self.memory_bytes, 0
        self.reaches_store = self.reads_memory = True
        self.blocked_port = self.cgroup_bytes = 0

    def disk(self, directory: Path) -> MemoryDisk:
        """Returns the directory's disk. A marker file names it, so it is moved and deleted with the
        directory.
        """
        directory.mkdir(parents=True, exist_ok=True)
        for name in os.listdir(directory):
            return self.disks[name]
        name = f"disk-{len(self.disks)}"
        (directory / name).touch()
        self.disks[name] = MemoryDisk(self._rng)
        self.disks[name].shared_free_bytes = lambda: self.disk_free
        return self.disks[name]


class Listener:
    """Stands in for an `asyncio.Server` on one address, and for its socket."""

    def __init__(self, process: Process, factory: Callable[[], asyncio.Protocol], address: Address) -> None:
        self.process = process
        self.factory = factory
        self.address = address
        self.sockets = (self,)
        self.closed = False

    def getsockname(self) -> Address:
        return self.address

    def setsockopt(self, level: int, name: int, value: Any) -> None:
        """Ignores buffer sizes, which `window_bytes` models instead."""

    def accept(self, end: End) -> None:
        """Runs in the listening process, possibly some time after the handshake."""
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
        self.connections: dict[End, None] = {}  # The dialing ends, until both ends are closed.
        self.digest = 0
        self.digesting = True
        self.window_bytes = WINDOW_BYTES
        # Extra latency per path. It does not count as a fault.
        self.distance_s: dict[tuple[str, str], float] = {}
        self.links: dict[tuple[str, str], Link] = {}
        self.observe: Callable[[End, bytes], None] | None = None
        self._rng = rng
        self._cuts: dict[tuple[str, str], int] = {}  # (source, target) -> number of faults that cut the path
        self._cut_since: dict[tuple[str, str], float] = {}
        self._slow: dict[
            tuple[str, str], tuple[float, float]
        ] = {}  # path -> (delay factor, bytes per second)
        self._ports = 40_000

    def add_host(self, name: str, address: str, rng: random.Random) -> Host:
        host = self.hosts[address] = Host(self, name, address, rng)
        return host

    # --- faults ---------------------------------------------------------------------------------------------

    def cut(self, paths: Iterable[tuple[str, str]]) -> None:
        """Blocks each (source, target) path. Cuts nest: a path opens when every cut of it has healed."""
        fresh = []
        for path in paths:
            self._cuts[path] = self._cuts.get(path, 0) + 1
            if self._cuts[path] == 1:
                self._cut_since[path] = self.scheduler.now
                fresh.append(path)
        for end in self._ends():
            if (end.host.name, end.peer.host.name) in fresh or (end.peer.host.name, end.host.name) in fresh:
                end.start_user_timeout()

    def heal(self, paths: Iterable[tuple[str, str]]) -> None:
        for path in paths:
            self._cuts[path] -= 1
            if self._cuts[path] == 0:
                del self._cuts[path], self._cut_since[path]
        self._retransmit_soon()

    def power_on(self, host: Host) -> None:
        host.up = True
        self._retransmit_soon()

    def _retransmit_soon(self) -> None:
        for end in self._ends():
            if end.delayed and not end.is_unreachable:
                wait_s = self._rng.uniform(*RETRANSMIT_S)
                if end.is_proxied:
                    wait_s += self._rng.uniform(0.5, 1.0) * (self.scheduler.now - end.delayed_since)
                self.scheduler.after(wait_s, None, end.retransmit)

    def slow_down(self, paths: Iterable[tuple[str, str]], factor: float, bytes_per_second: float) -> None:
        self._slow |= dict.fromkeys(paths, (factor, bytes_per_second))

    def speed_up(self, paths: Iterable[tuple[str, str]] | None = None) -> None:
        """Restores normal speed on the paths, or on all of them. Data in flight is rescheduled."""
        fast = {path for path in (list(self._slow) if paths is None else paths) if self._slow.pop(path, None)}
        for end in self._ends():
            if (end.host.name, end.peer.host.name) in fast:
                end.last_arrival, end.generation = self.scheduler.now, end.generation + 1
                for segment in end.in_flight:
                    self._schedule_delivery(end, segment)

    def reset(self, end: End) -> None:
        """Simulates a middlebox that sends a reset to both ends."""
        self.transmit(end, RESET)
        self.transmit(end.peer, RESET)

    def forget(self, end: End) -> None:
        """Simulates a middlebox that drops the connection silently."""
        for side in (end, end.peer):
            side.forgotten_at = self.scheduler.now
            side.start_user_timeout()

    def drop_connections_to(self, port: int) -> None:
        """Resets both ends at once, even of connections that were dropped silently."""
        for end in [
            end for dialed in self.connections if dialed.names[1][1] == port for end in (dialed, dialed.peer)
        ]:
            end.forgotten_at = None
            end.retransmit()
            end.arrive(RESET)

    def end_process(self, process: Process, *, power_cut: bool) -> None:
        for address in [at for at, listener in self.listeners.items() if listener.process is process]:
            del self.listeners[address]
        for end in self._ends():
            if end.process is process:
                end.close_socket(silently=power_cut)
                # Queued requests refer back to their connection, in a cycle that the garbage collector can't
                # see.
                getattr(end.get_protocol(), "_turns", []).clear()

    @property
    def remote_connections(self) -> list[End]:
        """The dialing ends of the connections between different hosts."""
        return [end for end in self.connections if end.host is not end.peer.host]

    def _ends(self) -> list[End]:
        return [end for dialed in self.connections for end in (dialed, dialed.peer)]

    # --- paths ----------------------------------------------------------------------------------------------

    def is_cut(self, source: Host, target: Host) -> bool:
        return (source.name, target.name) in self._cuts

    def cut_since(self, one: Host, other: Host) -> float | None:
        """Returns since when the path has been cut in either direction, or None."""
        pairs = ((one.name, other.name), (other.name, one.name))
        return min((self._cut_since[pair] for pair in pairs if pair in self._cut_since), default=None)

    def delay_s(self, source: Host, target: Host) -> float:
        delay = DELAY_S[0] + self._rng.random() * (DELAY_S[1] - DELAY_S[0])
        if source is target:
            return delay / 20
        path = source.name, target.name
        return delay * self._slow.get(path, NORMAL_SPEED)[0] + self.distance_s.get(path, 0.0)

    def transmit(self, source: End, segment: Any) -> None:
        """Sends the segment to the other end, after all earlier ones."""
        source._sent_at = self.scheduler.now
        link, pieces = self.links.get(source.path), [segment]
        if link is not None and type(segment) is bytes:  # A long message arrives bit by bit.
            size = int(link.bytes_per_s * QUEUE_S / 2)
            pieces = [segment[at : at + size] for at in range(0, len(segment), size)]
        for piece in pieces:
            source.in_flight.append(piece)
            self._schedule_delivery(source, piece)

    def window_of(self, source: End) -> int:
        link = self.links.get(source.path)
        if link is None:
            return self.window_bytes
        return int(link.bytes_per_s * (2 * self.distance_s.get(source.path, 0.0) + QUEUE_S))

    def _schedule_delivery(self, source: End, segment: Any) -> None:
        now, target = self.scheduler.now, source.peer.host
        leaves_at, link = now, self.links.get(source.path)
        if link is not None and type(segment) is bytes:
            leaves_at = link.free_at = max(now, link.free_at) + len(segment) / link.bytes_per_s
            link.carried_bytes += len(segment)
        at = max(leaves_at + self.delay_s(source.host, target), source.last_arrival + 1e-7)
        if self._slow and type(segment) is bytes:
            at += len(segment) / self._slow.get((source.host.name, target.name), NORMAL_SPEED)[1]
        source.last_arrival = at
        self.scheduler.after(at - now, None, self._deliver, source, source.generation)

    def _deliver(self, source: End, generation: int) -> None:
        if generation == source.generation:
            source.peer.arrive(source.in_flight.popleft())

    def record_arrival(self, end: End, segment: Any) -> None:
        """Adds an arrival to the digest."""
        data = segment if type(segment) is bytes else b""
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
        retransmit_s: float = SYN_RETRANSMIT_S,
    ) -> None:
        """Sends a SYN, and retransmits it while the target is unreachable."""
        if connected.done() or not process.alive:
            return
        target = self.hosts[address[0]]
        is_cut = self.cut_since(process.host, target) is not None
        is_lost = not target.up or is_cut or address[1] == target.blocked_port
        if process.host.has_proxy and target.has_proxy and (is_lost or address not in self.listeners):
            self._connect_to_proxy(process, address, connected, is_lost=is_lost)
        elif is_lost:
            self.scheduler.after(retransmit_s, None, self.dial, process, address, connected, 2 * retransmit_s)
        else:
            delay_s = self.delay_s(process.host, target)
            self.scheduler.after(delay_s, None, self._on_syn, process, address, connected)

    def _connect_to_proxy(
        self, process: Process, address: Address, connected: asyncio.Future[End], *, is_lost: bool
    ) -> None:
        """The proxy can't reach the target. It stays silent if its SYN is lost, and otherwise resets."""
        end = self._new_connection(process, process, address)
        end.peer.closed = True
        end.peer.forgotten_at = self.scheduler.now if is_lost else None
        self._connected(end, connected)

    def _new_connection(self, dialer: Process, acceptor: Process, address: Address) -> End:
        self._ports += 1
        end, other = End(dialer, self._ports), End(acceptor, -self._ports)
        end.peer, other.peer = other, end
        end.names = ((dialer.host.address, self._ports), address)
        other.names = (address, (dialer.host.address, self._ports))
        self.connections[end] = None
        return end

    def _on_syn(self, process: Process, address: Address, connected: asyncio.Future[End]) -> None:
        """Completes the handshake in the target's kernel, whether or not its process is running."""
        target = self.hosts[address[0]]
        listener = self.listeners.get(address)
        back_s = self.delay_s(target, process.host)
        if listener is None:
            refused = ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
            self.scheduler.after(back_s, None, process.wake, _settle, connected, refused)
            return
        end = self._new_connection(process, listener.process, address)
        listener.process.wake(listener.accept, end.peer)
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
    """One end of a connection: both the transport that its protocol sees, and the underlying socket."""

    __slots__ = (
        "_attached",
        "_closing",
        "_fin_sent",
        "_inbox",
        "_lingers",
        "_protocol",
        "_read_is_due",
        "_reading_paused",
        "_sent_at",
        "_unsent",
        "_write_limit",
        "_writing_paused",
        "closed",
        "delayed",
        "delayed_since",
        "forgotten_at",
        "generation",
        "held_bytes",
        "host",
        "in_flight",
        "last_arrival",
        "names",
        "peer",
        "port",
        "process",
        "silent",
        "timeout_s",
    )
    family, type, proto = socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP

    def __init__(self, process: Process, port: int) -> None:
        super().__init__()
        self.process = process
        self.host = process.host
        self.port = port  # Unique among all ends.
        self.peer: End
        self.names: tuple[Address, Address]
        self.closed = False  # The socket is closed.
        self.silent = False  # Its host lost power, so the peer was not notified.
        self.held_bytes = 0  # In flight to this end, or unread.
        self.delayed: list[Any] = []  # Held back by a cut.
        self.delayed_since = 0.0
        self.last_arrival = 0.0  # When the last segment sent from this end arrives.
        self.in_flight: deque[Any] = deque()
        self.generation = 0  # Incremented when the segments in flight are rescheduled.
        self.forgotten_at: float | None = None
        self.timeout_s = 0.0
        self._protocol: Any = None
        self._attached = False
        self._inbox: deque[Any] = deque()
        self._read_is_due = False
        self._reading_paused = False
        self._closing = False
        self._fin_sent = False
        self._lingers = True  # If False, closing sends a reset.
        self._sent_at = process.scheduler.now
        self._unsent: deque[Any] = deque()  # Buffered in the process until the window has room.
        self._writing_paused = False
        self._write_limit = WRITE_BUFFER_BYTES

    def __repr__(self) -> str:
        return f"{self.host.name}:{self.names[0][1]}-{self.peer.host.name}:{self.names[1][1]}"

    # --- the socket: the kernel's side, independent of the process -----------------------------------------

    @property
    def path(self) -> tuple[str, str]:
        return self.host.name, self.peer.host.name

    @property
    def is_proxied(self) -> bool:
        return self.host.has_proxy and self.peer.host.has_proxy

    @property
    def is_unreachable(self) -> bool:
        return not self.host.up or self.host.network.is_cut(self.peer.host, self.host)

    def arrive(self, segment: Any) -> None:
        network = self.host.network
        if self.forgotten_at is not None:
            return
        if self.delayed or self.is_unreachable:
            if not self.delayed:
                self.delayed_since = network.scheduler.now
            self.delayed.append(segment)
            return
        network.record_arrival(self, segment)
        if not self.closed:
            self._inbox.append(segment)
            self._read_soon()
        elif type(segment) is bytes:
            network.transmit(self, RESET)

    def retransmit(self) -> None:
        """Delivers the segments that a cut held back, unless the path is cut again."""
        delayed, self.delayed = self.delayed, []
        for segment in delayed:
            self.arrive(segment)

    def close_socket(self, *, silently: bool = False) -> None:
        if self.closed:
            return
        self.closed = True
        self._closing = True
        self._unsent.clear()
        network = self.host.network
        if self.peer.closed:
            network.connections.pop(self, None)
            network.connections.pop(self.peer, None)
        if silently:
            self.silent = True
            self.peer.start_user_timeout()
        elif not self._lingers or any(type(segment) is bytes for segment in self._inbox):
            network.transmit(self, RESET)
        elif not self._fin_sent:
            network.transmit(self, FIN)

    def start_user_timeout(self) -> None:
        """Starts the TCP_USER_TIMEOUT timer, if that option is set."""
        if self.timeout_s and not self.closed and not self.is_proxied:
            network = self.host.network
            seconds = self.timeout_s * network._rng.uniform(1.0, 1.5)
            network.scheduler.after(seconds, None, self._time_out, self._silent_since())

    def _time_out(self, since: float | None) -> None:
        if since is not None and not self.closed and self._silent_since() == since:
            self.process.wake(
                self._connection_lost, TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
            )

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
        """TCP_INFO has only one field here: milliseconds since data was last sent, or since connecting."""
        if (level, name) != (socket.IPPROTO_TCP, socket.TCP_INFO):
            raise OSError(errno.ENOPROTOOPT, os.strerror(errno.ENOPROTOOPT))
        quiet_ms = int((self.host.network.scheduler.now - self._sent_at) * 1000)
        return struct.pack("=44xI", quiet_ms).ljust(size, b"\0")

    # --- the transport: the process's side ------------------------------------------------------------------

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
        """Delivers everything that has arrived, and coalesces consecutive data."""
        self._read_is_due = False
        inbox = self._inbox
        while inbox and not self._reading_paused and not self._closing:
            segment = inbox.popleft()
            if type(segment) is bytes:
                if inbox and type(inbox[0]) is bytes:
                    pieces = [segment]
                    while inbox and type(inbox[0]) is bytes:
                        pieces.append(inbox.popleft())
                    segment = b"".join(pieces)
                self._make_room(len(segment))
                self._protocol.data_received(segment)
            elif segment is FIN:
                if not self._protocol.eof_received():
                    self.close()
            else:
                self._connection_lost(ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET)))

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
        if self._unsent or peer.held_bytes + len(data) > network.window_of(self):
            self._unsent.append(bytes(data))
            self._write()
            return
        peer.held_bytes += len(data)
        network.transmit(self, bytes(data))

    def writelines(self, pieces: Iterable[Any]) -> None:
        self.write(b"".join(pieces))

    def _write(self) -> None:
        """Sends as much buffered data as the window allows."""
        unsent, peer, network = self._unsent, self.peer, self.host.network
        while unsent:
            room = network.window_of(self) - peer.held_bytes
            if unsent[0] is FIN:
                network.transmit(self, unsent.popleft())
            elif room <= 0:
                break
            else:
                piece = unsent[0][:room]
                rest = unsent.popleft()[room:]
                if rest:
                    unsent.appendleft(rest)
                peer.held_bytes += len(piece)
                network.transmit(self, piece)
        size = self.get_write_buffer_size()
        if self._closing and not size:
            self._connection_lost(None)
        elif size > self._write_limit and not self._writing_paused:
            self._writing_paused = True
            self._protocol.pause_writing()
        elif size <= self._write_limit // 4 and self._writing_paused:
            self._writing_paused = False
            self._protocol.resume_writing()

    def get_write_buffer_size(self) -> int:
        return sum(len(segment) for segment in self._unsent if segment is not FIN)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._write_limit = WRITE_BUFFER_BYTES if high is None else high

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        if not self._closing and not self._fin_sent:
            self._fin_sent = True
            self._unsent.append(FIN)
            self._write()

    # closing

    def close(self) -> None:
        """Closes the connection after flushing the buffered data."""
        if not self._closing:
            self._closing = True
            if not self._unsent:
                self.process.call_soon(self._connection_lost, None)

    def abort(self) -> None:
        if not self.closed:
            self._closing = True
            self._unsent.clear()
            self.process.call_soon(self._connection_lost, None)

    def _connection_lost(self, error: Exception | None) -> None:
        if self.closed:
            return
        self._closing = True
        self._protocol.connection_lost(error)
        self._protocol = asyncio.Protocol()  # As in asyncio, a closed transport does not keep its protocol.
        self.close_socket()
