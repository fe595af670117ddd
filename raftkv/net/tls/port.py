"""A listening socket that speaks TLS.

asyncio's own server lacks two things: it can't change its certificate without a new socket, and it doesn't
report failed handshakes.

Invariants:
- `connection_made` of a protocol is called only after its client has completed the handshake.
- Only a few handshakes begin per loop iteration, and only for clients that have sent data.
- Handshakes are limited in time and number. At the limit, the oldest one is closed, since honest clients
  need only milliseconds. It is taken from the host with the most handshakes in progress, so that a flood from
  one host evicts its own handshakes. Only the first ADDRESSES_COMPARED hosts are compared.
- A failed handshake is closed, counted and logged with its reason. A client that hangs up without having sent
  a byte has not begun one: that is how load balancers check a port.
- At most `connections_max` sockets are open, including those that are closing: a slow client must not exhaust
  the process's file descriptors.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import ssl
from collections.abc import Callable
from functools import partial
from itertools import islice

from raftkv.net.throttled_log import ThrottledLog
from raftkv.net.tls.credentials import Credentials
from raftkv.system.futures import wake

log = logging.getLogger("raftkv.tls")

ACCEPTS_MAX = 128  # per loop iteration, so that a flood leaves time for other work
# A handshake blocks the loop for up to 5 ms with a long RSA key or secp384r1. After an election, hundreds of
# clients connect at once, and the new leader must still send its heartbeats.
HANDSHAKES_PER_ITERATION = 4
# To find the host with the most handshakes, only this many hosts are compared, since comparing thousands
# would cost more than a handshake.
ADDRESSES_COMPARED = 64
SHORTEST_S = 0.001  # the shortest timeout, since asyncio rejects 0
OUT_OF_FILES = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
OUT_OF_FILES_PAUSE_S = 1.0
# Scans for closed sockets (`_forget_closed`) are spaced by this time for each allowed connection beyond
# `SOCKETS_FEW`. Scanning then takes about 1/200 of the event loop's time.
SWEEP_SECONDS_PER_SOCKET = 2e-5
SOCKETS_FEW = 1000
# How long a closing connection waits for the other end to close TLS as well.
SHUTDOWN_S = 2.0

# OpenSSL's reason -> what went wrong, and what to do.
_REASONS = {
    "HTTP_REQUEST": "plain HTTP on a port that speaks TLS: use https://",
    "WRONG_VERSION_NUMBER": "plain text on a port that speaks TLS",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "no certificate, and this port requires one",
    "UNSUPPORTED_PROTOCOL": "a version of TLS below 1.2",
    "VERSION_TOO_LOW": "a version of TLS below 1.2",
    "TLSV1_ALERT_UNKNOWN_CA": "the other end does not trust the CA of this node's certificate",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the other end reports that this node's certificate has expired",
    "SSLV3_ALERT_BAD_CERTIFICATE": "the other end refuses this node's certificate",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "the other end refuses this node's certificate",
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": "the other end refuses this node's certificate for this use",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "the other end requires a certificate, and this node presented none",
    "TLSV1_ALERT_PROTOCOL_VERSION": "the other end does not support this version of TLS",
}


def reason_of(error: BaseException) -> str:
    """Describes why a handshake failed or a connection ended."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the certificate was refused: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        reason = error.reason or str(error)
        return _REASONS.get(reason, f"TLS: {reason.lower().replace('_', ' ')}")
    # At the deadline, uvloop raises the first of these and asyncio the second.
    if isinstance(error, ConnectionAbortedError | TimeoutError):
        return "no TLS handshake within its deadline"
    if isinstance(error, ConnectionRefusedError):
        return "nobody listens there"
    if isinstance(error, ConnectionError):
        return "the other end closed the connection during the TLS handshake"
    return str(error) or type(error).__name__


class SecurePort:
    """Accepts TLS connections on a listening socket, and calls `protocol_factory` for the protocol of each.

    It allows `handshakes_max` concurrent handshakes and `connections_max` open connections in total. A
    closing connection waits `shutdown_seconds_max` for the peer to read the remaining data and close TLS.

    It accepts from its creation on, and is used only on the event loop on which it was created.
    """

    def __init__(
        self,
        listening: socket.socket,
        credentials: Credentials,
        protocol_factory: Callable[[], asyncio.Protocol],
        *,
        handshake_seconds_max: float,
        shutdown_seconds_max: float = SHUTDOWN_S,
        handshakes_max: int,
        connections_max: int,
        sockets: set[socket.socket] | None = None,
    ) -> None:
        listening.setblocking(False)
        self._listening = listening
        self._credentials = credentials
        self._protocol_factory = protocol_factory
        self._handshake_seconds_max = handshake_seconds_max
        self._shutdown_seconds_max = shutdown_seconds_max
        self._handshakes_max = handshakes_max
        self._connections_max = connections_max
        # The accepted sockets, including those that have closed since the last sweep. Ports that are given
        # the same `sockets` share one limit.
        self._open = set[socket.socket]() if sockets is None else sockets
        self._swept_at = 0.0
        self._loop = asyncio.get_running_loop()
        self._handshakes = _Handshakes()
        self._ready: dict[asyncio.Future[None], None] = {}  # handshakes that are waiting to begin
        self._grant_is_scheduled = False  # `_grant_permits` will run
        self._throttled_log = ThrottledLog(log)
        self._resume: asyncio.TimerHandle | None = None  # accepts again after running out of files
        self._loop.add_reader(listening, self._accept)

    @property
    def address(self) -> tuple[str, int]:
        host, port = self._listening.getsockname()[:2]
        return host, port

    @property
    def handshakes(self) -> int:
        """The number of handshakes in progress."""
        return len(self._handshakes.addresses)

    def close(self) -> None:
        """Stops listening and ends handshakes. Established connections belong to their protocols."""
        if self._listening.fileno() < 0:
            return
        self._loop.remove_reader(self._listening)
        if self._resume is not None:
            self._resume.cancel()
        self._listening.close()
        for task in list(self._handshakes.addresses):
            task.cancel()

    async def wait_closed(self) -> None:
        if self.handshakes:
            await asyncio.wait(list(self._handshakes.addresses))

    def _accept(self) -> None:
        for _ in range(ACCEPTS_MAX):
            try:
                connection, peer = self._listening.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as error:
                if error.errno not in OUT_OF_FILES:
                    raise
                log.error("accept_failed use=%s reason=%r", self._credentials.use, error.strerror)
                self._loop.remove_reader(self._listening)
                self._resume = self._loop.call_later(
                    OUT_OF_FILES_PAUSE_S, self._loop.add_reader, self._listening, self._accept
                )
                return
            host, port = peer[:2]
            self._begin(connection, f"{host}:{port}")

    def _begin(self, connection: socket.socket, address: str) -> None:
        """Starts the handshake of a new connection. At a limit, another handshake must make room for it."""
        connection.setblocking(False)
        self._forget_closed()
        if len(self._open) >= self._connections_max or self.handshakes >= self._handshakes_max:
            oldest = self._handshakes.next_to_evict()
            if oldest is None:
                self._rejected(address, "too many connections are open")
                connection.close()
                return
            self._rejected(
                self._handshakes.addresses[oldest], "too many TLS handshakes in progress; closing the oldest"
            )
            self._handshakes.discard(oldest)
            oldest.cancel()
        self._open.add(connection)
        task = self._loop.create_task(self._handshake(connection, address))
        self._handshakes.add(task, address)
        task.add_done_callback(partial(self._ended, connection))

    def _forget_closed(self) -> None:
        """Stops counting closed sockets against `connections_max`.

        The port is not told when a connection closes. So at the limit it sweeps `_open` for closed sockets.
        The longer a sweep takes, the more rarely it runs, and closed sockets count until the next one.
        """
        now = self._loop.time()
        waited = now - self._swept_at >= SWEEP_SECONDS_PER_SOCKET * (self._connections_max - SOCKETS_FEW)
        if len(self._open) >= self._connections_max and waited:
            self._swept_at = now
            self._open -= {sock for sock in self._open if sock.fileno() < 0}

    def _ended(self, connection: socket.socket, task: asyncio.Task[None]) -> None:
        self._handshakes.discard(task)
        if task.cancelled():  # perhaps before `_handshake` began
            connection.close()

    async def _handshake(self, connection: socket.socket, address: str) -> None:
        try:
            remaining_s = await self._first_bytes(connection)
            if _has_hung_up(connection):
                connection.close()
                return
            await self._wait_for_permit()
            await self._loop.connect_accepted_socket(
                self._protocol_factory,
                connection,
                ssl=self._credentials.server,
                ssl_handshake_timeout=remaining_s,
                ssl_shutdown_timeout=self._shutdown_seconds_max,
            )
        except OSError as error:  # ssl.SSLError and a missed deadline are OSErrors too
            self._rejected(address, reason_of(error))
            connection.close()

    async def _first_bytes(self, connection: socket.socket) -> float:
        """Waits until the client has sent something. Returns the time that is left for its handshake. Raises
        TimeoutError."""
        until = self._loop.time() + self._handshake_seconds_max
        sent: asyncio.Future[None] = self._loop.create_future()
        self._loop.add_reader(connection, wake, sent)
        try:
            async with asyncio.timeout_at(until):
                await sent
        finally:
            self._loop.remove_reader(connection)
        return max(until - self._loop.time(), SHORTEST_S)

    async def _wait_for_permit(self) -> None:
        """Returns when a handshake may begin."""
        permit: asyncio.Future[None] = self._loop.create_future()
        self._ready[permit] = None
        if not self._grant_is_scheduled:
            self._grant_is_scheduled = True
            self._loop.call_soon(self._grant_permits)
        try:
            await permit
        finally:
            self._ready.pop(permit, None)  # a connection that was closed meanwhile leaves the queue

    def _grant_permits(self) -> None:
        """Lets the next few handshakes begin, and runs again in the next iteration if more are waiting."""
        for permit in list(islice(self._ready, HANDSHAKES_PER_ITERATION)):
            del self._ready[permit]
            wake(permit)
        self._grant_is_scheduled = bool(self._ready)
        if self._grant_is_scheduled:
            self._loop.call_soon(self._grant_permits)

    def _rejected(self, address: str, reason: str) -> None:
        self._credentials.count_rejection()
        self._throttled_log.note(
            _host(address),
            'tls_refused use=%s address=%s reason="%s"',
            self._credentials.use,
            address,
            reason,
        )


class _Handshakes:
    """The tasks of the handshakes in progress."""

    def __init__(self) -> None:
        self.addresses: dict[asyncio.Task[None], str] = {}  # HOST:PORT of each one's client
        # The same tasks, oldest first. No host's set is empty.
        self._by_host: dict[str, dict[asyncio.Task[None], None]] = {}

    def add(self, task: asyncio.Task[None], address: str) -> None:
        self.addresses[task] = address
        self._by_host.setdefault(_host(address), {})[task] = None

    def discard(self, task: asyncio.Task[None]) -> None:
        if task in self.addresses:
            host = _host(self.addresses.pop(task))
            del self._by_host[host][task]
            if not self._by_host[host]:
                del self._by_host[host]

    def next_to_evict(self) -> asyncio.Task[None] | None:
        """Returns the oldest handshake of the host with the most handshakes, or None if there is none."""
        if not self._by_host:
            return None
        of_busiest_host = max(islice(self._by_host.values(), ADDRESSES_COMPARED), key=len)
        return next(iter(of_busiest_host))


def _has_hung_up(connection: socket.socket) -> bool:
    """Whether a connection that is readable has ended before its first byte. HAProxy ends it with a reset."""
    try:
        return not connection.recv(1, socket.MSG_PEEK)
    except BlockingIOError:
        return False
    except ConnectionError:
        return True


def _host(address: str) -> str:
    """Strips the port."""
    return address.rpartition(":")[0]


def listening_socket(host: str, port: int, backlog: int) -> socket.socket:
    """Listens on the host's first address; `::` means every address of the machine. Raises OSError."""
    family, kind, protocol, _, address = socket.getaddrinfo(
        host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )[0]
    listening = socket.socket(family, kind, protocol)
    try:
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, host != "::")
        listening.bind(address)
        listening.listen(backlog)
    except BaseException:
        listening.close()
        raise
    return listening
