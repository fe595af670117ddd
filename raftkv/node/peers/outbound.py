"""Outbound peer connections, over which this node sends messages.

A `Connector` keeps one connection to one peer. Its task dials, uses the `OutboundConnection` until that ends,
backs off, and starts over.

A peer is dialed at its recorded address first. If it is not there, the connector tries where it may have
moved, because recording a new address needs a leader, and electing one may need that peer.

While the cluster secret is rotated, an attempt that completes no handshake moves on to the next secret. A
connection under an older one is replaced in the background as soon as the peer knows the newest.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import ssl
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from time import monotonic
from typing import cast

from raftkv.net.resolver import Resolver
from raftkv.net.tls.credentials import Credentials
from raftkv.net.tls.port import SHUTDOWN_S, reason_of
from raftkv.node.peers.admission import Hello
from raftkv.node.peers.context import (
    SECRET_REVOKED,
    Limits,
    PeerContext,
    describe_failure,
    logger,
    set_socket_options,
    split_address,
)
from raftkv.node.peers.frames import FrameError, Opener, Sealer, reverse_key
from raftkv.node.peers.handshake import NONCE_BYTES, Dialer, Established, HandshakeFailed, Rejected, Send
from raftkv.node.peers.pings import PING, PONG, STALL_TIMEOUTS_MAX, Pings
from raftkv.system.futures import wait_for_any

# The delay between attempts to move a connection to the newest secret. Until the peer knows that secret, each
# attempt adds a line to its log.
RENEW_SECONDS = 2.0

# A refused connection shows that a leader has exited, and starts an election early. But a dying process
# closes its sockets one by one, so the first redial may not be refused yet. After a lost connection, the
# backoff therefore starts this many doublings below its usual minimum.
_QUICK_DIALS = 4
_DOUBLINGS_MAX = 16  # This only bounds the exponent. `Limits` bounds the delay itself.
# This bounds `_duplicates`: a clone of a member that restarts in a loop is a new process each time.
_DUPLICATES_MAX = 16
# A larger payload is written separately from its header, which is cheaper than copying it.
_JOIN_BYTES_MAX = 64 * 1024


@dataclass(frozen=True, slots=True)
class Unreachable:
    """There is no connection to the peer. `reason` is for operators."""

    reason: str


class Connector:
    """Keeps one connection to one peer until `stop`. `problem` says why it is down, or is empty.

    `other_addresses` returns where the peer may have moved. `on_linked` is called before the node learns of a
    new connection, and `on_closed_port` whenever nothing listens at the peer's address. `is_sending` returns
    whether a large message of the peer is arriving.
    """

    def __init__(
        self,
        context: PeerContext,
        name: str,
        address: str,
        *,
        tasks: asyncio.TaskGroup,
        resolver: Resolver,
        rng: random.Random,
        other_addresses: Callable[[], Iterable[str]],
        on_linked: Callable[[], None],
        on_closed_port: Callable[[], None],
        is_sending: Callable[[], bool],
    ) -> None:
        self._is_sending = is_sending
        self._other_addresses = other_addresses
        self._on_linked = on_linked
        self._on_closed_port = on_closed_port
        self._context = context
        self._tasks = tasks
        self._resolver = resolver
        self._backoff = _Backoff(context.limits, rng)
        self._name = name
        self._address = address  # as the membership records it
        self._found_at = address  # where the peer last responded
        self.link: OutboundConnection | None = None  # None unless authenticated
        self.problem = "not connected yet"
        self._duplicates: dict[str, float] = {}  # when each other process first connected in the peer's name
        self._secret_index = 0  # Selects the secret to dial with.
        self._renewal: asyncio.Task[None] | None = None  # runs `_renew_link`
        self._renewed: OutboundConnection | None = None  # authenticated, and about to replace `link`
        self._task: asyncio.Task[None] | None = tasks.create_task(self._run(), name=f"raft dialer of {name}")

    async def _run(self) -> None:
        while True:
            renewed, self._renewed = self._renewed, None
            began_at = monotonic()
            found = renewed if renewed is not None else await self._find_peer()
            dialing_s = monotonic() - began_at
            reason = found.reason if isinstance(found, Unreachable) else await self._use(found)
            if self._renewed is None:  # Otherwise the connection ended only to be replaced.
                self._record_problem(reason)
                await self._backoff.pause(dialing_s)

    async def _find_peer(self) -> OutboundConnection | Unreachable:
        """Returns an authenticated connection, or why there is none to the recorded address."""
        secrets = self._context.secrets
        secret = secrets[self._secret_index % len(secrets)]
        outcome = await self._open(self._address, secret)
        if isinstance(outcome, OutboundConnection):
            return outcome
        if isinstance(outcome, Rejected) and outcome.peer.name == self._name:
            return self._report_rejection(outcome)
        # Nobody responds at the recorded address, or another node does.
        for address in dict.fromkeys(self._other_addresses()):
            if address != self._address:
                link = await self._open(address, secret)
                if isinstance(link, OutboundConnection):
                    return link
        if isinstance(outcome, Rejected):
            return self._report_rejection(outcome)
        self._secret_index += 1  # perhaps the peer knows only the next one
        return outcome

    async def _open(self, address: str, secret: bytes) -> OutboundConnection | Rejected | Unreachable:
        """Dials one address, and remembers it if the peer is there.

        A proxy accepts a connection at once, so an attempt without a response may be either lost or slow. New
        attempts are therefore started in parallel with the earlier ones. The first to get a response ends the
        others, because the peer would keep only the last to finish.
        """
        attempts: dict[OutboundConnection, asyncio.Task[Established | Rejected | Unreachable]] = {}

        def keep_only(kept: OutboundConnection | None) -> None:
            for link in [link for link in attempts if link is not kept]:
                attempts.pop(link).cancel()
                link.end("closed")

        established = None
        try:
            while not any(task.done() for task in attempts.values()):
                if not any(link.has_responded for link in attempts):
                    link = OutboundConnection(self._context, self._name, address, secret, keep_only)
                    attempts[link] = self._tasks.create_task(self._dial(link, address))
                pause_s = self._context.limits.redial_seconds
                await wait_for_any(attempts.values(), pause_s)
            first = next(link for link, task in attempts.items() if task.done())
            outcome = attempts[first].result()
            if not isinstance(outcome, Established):
                return outcome
            established, self._found_at = first, address
            return established
        finally:
            keep_only(established)
            attempts.clear()  # A link refers to this through its callback, and must not keep itself alive.

    async def _dial(self, link: OutboundConnection, address: str) -> Established | Rejected | Unreachable:
        """Makes one attempt: name resolution, TCP, TLS and the handshake."""
        limits = self._context.limits
        credentials = self._context.credentials
        try:
            # With TLS, `link` takes over only once that is up, or it would greet in plain text.
            transport = await self._connect(link if credentials is None else asyncio.Protocol(), address)
            async with asyncio.timeout(limits.handshake_seconds_max):
                if credentials is not None:
                    await self._start_tls(transport, link, credentials)
                await wait_for_any((link.ready, link.lost))
        except TimeoutError:
            return Unreachable(f"no response from {address} in time")
        except ConnectionRefusedError:
            if address == self._found_at:  # Any other is only a guess, and says nothing about the peer.
                self._on_closed_port()
            return Unreachable(f"can't connect to {address}: connection refused")
        except (ssl.SSLError, ConnectionError) as error:
            return Unreachable(f"can't connect to {address}: {reason_of(error)}")
        except OSError as error:  # after ssl.SSLError, which is one
            return Unreachable(f"can't connect to {address}: {error.strerror or error}")
        return link.ready.result() if link.ready.done() else Unreachable(link.lost.result())

    async def _connect(self, protocol: asyncio.BaseProtocol, address: str) -> asyncio.Transport:
        """Connects to the first of the host's addresses that responds. Raises OSError."""
        loop = asyncio.get_running_loop()
        host, port = split_address(address)
        candidates = await self._resolver.resolve(host)
        for number, resolved in enumerate(candidates, 1):
            try:
                async with asyncio.timeout(self._context.limits.connect_seconds_max):
                    transport, _ = await loop.create_connection(lambda: protocol, resolved["host"], port)
                return transport
            except OSError:
                if number == len(candidates):
                    raise
        raise OSError(f"{host} has no address")

    async def _start_tls(
        self, transport: asyncio.Transport, link: OutboundConnection, credentials: Credentials
    ) -> None:
        """Starts TLS on an open connection. This is safe because the other end never speaks first."""
        if transport.is_closing():  # the loop would not notice before the deadline
            raise ConnectionResetError("the other end closed the connection")
        secured = await asyncio.get_running_loop().start_tls(
            transport,
            link,
            credentials.client,
            server_hostname=self._name,
            ssl_handshake_timeout=self._context.limits.handshake_seconds_max,
            ssl_shutdown_timeout=SHUTDOWN_S,
        )
        assert secured is not None
        link.tls_started(secured, tcp_transport=transport)

    async def _use(self, link: OutboundConnection) -> str:
        """Sends over an authenticated connection until it ends, and returns why it did."""
        loop = asyncio.get_running_loop()
        connected_at = loop.time()
        try:
            # The peer confirms arriving bytes only after the first ping. Without that, a large first message
            # would look like a dead connection.
            link.ping()
            self._connected(link)
            reason = await link.watch(self._is_sending)
        finally:
            link.end("closed")
            self._disconnected()
        # The backoff is reset only after a connection that lasted. Otherwise, two nodes with the same name
        # would keep displacing each other in a tight loop.
        if loop.time() - connected_at > self._context.limits.reconnect_seconds_max:
            self._backoff.restart()
        return reason

    def secrets_changed(self) -> None:
        self._secret_index = 0
        if self.link is not None and self.link.secret not in self._context.secrets:
            self.link.end(SECRET_REVOKED)
        self._renew_if_outdated()

    def _renew_if_outdated(self) -> None:
        if self._uses_old_secret() and (self._renewal is None or self._renewal.done()):
            name = f"raft dialer of {self._name} with the newest secret"
            self._renewal = self._tasks.create_task(self._renew_link(), name=name)

    async def _renew_link(self) -> None:
        """Replaces a connection under an older secret as soon as the peer knows the newest.

        Until then, the old connection carries the messages, because two attempts may outlast an election
        timeout.
        """
        while self._uses_old_secret():
            link = await self._open(self._found_at, self._context.secrets[0])
            if isinstance(link, OutboundConnection):
                self._secret_index = 0
                self._renewed = link
                if self.link is not None:
                    self.link.end("replaced by a connection under the newest secret")
                self.wake()
                return
            await asyncio.sleep(RENEW_SECONDS)

    def _uses_old_secret(self) -> bool:
        return self.link is not None and self.link.secret != self._context.secrets[0]

    def _connected(self, link: OutboundConnection) -> None:
        """Puts the connection to use and tells the node, unless it has become unusable meanwhile."""
        if link.lost.done():
            return
        if link.secret not in self._context.secrets:  # revoked during the handshake
            link.end(SECRET_REVOKED)
            return
        self.link, peer = link, link.peer
        self._renew_if_outdated()
        self.problem = ""
        logger.info("peer_connected peer=%s address=%s release=%s", self._name, self._found_at, peer.release)
        self._on_linked()
        self._context.callbacks.on_connected(peer)

    def _disconnected(self) -> None:
        if self.link is not None:
            self.link = None
            self._context.callbacks.on_disconnected(self._name)

    def _report_rejection(self, outcome: Rejected) -> Unreachable:
        """Tells the node if it is the one that was rejected, and describes the rejection."""
        reason = outcome.rejection.reason
        if outcome.by_peer:
            self._context.callbacks.on_rejected_by_peer(self._name, outcome)
            return Unreachable(f"{self._name} refuses this node: {reason}")
        return Unreachable(f"this node refuses {self._name}: {reason}")

    def _record_problem(self, problem: str) -> None:
        """Logs a problem when it changes, not at each attempt."""
        if problem != self.problem:
            self.problem = problem
            logger.warning(
                'peer_unreachable peer=%s address=%s reason="%s"', self._name, self._address, problem
            )

    def adopt_address(self, address: str) -> bool:
        """Accepts the address that the membership records, if it is unchanged or the peer is already
        connected there. Returns False for any other address, which needs a new connector.
        """
        if self.link is not None and address == self._found_at:
            self._address = address
        return address == self._address

    def note_duplicate(self, duplicate: Hello) -> bool:
        """Notes that another process connects in the peer's name, and returns whether both are proven to run.

        That is so if the connected process has responded between the duplicate's first connection and this
        one.
        """
        if self.link is None:
            return False
        if duplicate.process not in self._duplicates:
            if len(self._duplicates) >= _DUPLICATES_MAX:
                self._duplicates.clear()
            self._duplicates[duplicate.process] = monotonic()
        return self.link.pings.alive_after > self._duplicates[duplicate.process]

    def recheck_peer(self) -> None:
        """Closes the connection if the peer would no longer be admitted."""
        if self.link is not None:
            rejection = self._context.check_peer(self.link.peer)
            if rejection is not None:
                self.link.end(f"this node refuses {self._name}: {rejection.reason}")

    def wake(self) -> None:
        """Ends the backoff, so that the next attempt starts now."""
        self._backoff.skip()

    def stop(self) -> None:
        for task in (self._task, self._renewal):
            if task is not None:
                task.cancel()
        self._task = self._renewal = None  # A cancelled task keeps its frames, and with them the connection.
        if self._renewed is not None:
            self._renewed.end("closed")


class OutboundConnection(asyncio.Protocol):
    """One connection to the member `name`: first the handshake, then frames out and pongs back. `on_response`
    is called when the peer's first bytes arrive.

    If a slow peer's backlog exceeds `backlog_bytes_max`, the connection is closed instead of dropping single
    messages, so that it never has gaps. It is also closed if the peer does not respond to pings (`pings.py`).

    Two futures hold its state. `ready` gets the outcome of the handshake. `lost` gets the reason why the
    connection has ended, which may happen before that.
    """

    def __init__(
        self,
        context: PeerContext,
        name: str,
        address: str,
        secret: bytes,
        on_response: Callable[[OutboundConnection], None],
    ) -> None:
        self._context = context
        self._name = name
        self._address = address
        self._on_response = on_response
        self.secret = secret
        self.has_responded = False  # whether any byte has arrived
        self.pings = Pings(monotonic())

        # These are None until the socket is connected.
        self.transport: asyncio.Transport | None = None
        self._tcp_transport: asyncio.Transport | None = None  # the one under TLS; it stays None without TLS

        # These are None until the handshake has succeeded.
        self.sealer: Sealer | None = None
        self._pongs: Opener | None = None

        loop = asyncio.get_running_loop()
        self.ready: asyncio.Future[Established | Rejected] = loop.create_future()
        self.lost: asyncio.Future[str] = loop.create_future()
        self._handshake = Dialer(
            secret=secret,
            nonce=os.urandom(NONCE_BYTES),
            hello=context.hello(name),
            check_admission=context.check_peer,
        )

    @property
    def peer(self) -> Hello:
        """Who is at the other end. It is known once the connection is `ready`."""
        return self.ready.result().peer

    def tls_started(self, transport: asyncio.Transport, *, tcp_transport: asyncio.Transport) -> None:
        """Takes over a secured connection. Both transports buffer bytes, so both count as backlog."""
        self._tcp_transport = tcp_transport
        self.connection_made(transport)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if self.lost.done():  # abandoned while connecting
            self.transport.abort()
            return
        set_socket_options(self.transport, self._context.limits.peer_timeout_ms)
        rejection = self._context.check_certificate(self.transport, self._name, self._address)
        if rejection is not None:  # before this node sends anything
            self.end(f"this node refuses {self._name}: {rejection.reason}")
            return
        self.transport.set_write_buffer_limits(high=self._context.limits.backlog_bytes_max)
        self.transport.write(self._handshake.greeting)

    def send_encrypted(self, kind: bytes, body: bytes) -> bool:
        """Like `send`, for a frame whose body may hold a client's credentials."""
        return self.sealer is not None and self.send(kind + self.sealer.encrypt(body))

    def send(self, payload: bytes | bytearray) -> bool:
        """Sends one frame. Returns False if the connection is not established, or has ended, perhaps just
        now because of its backlog."""
        if self.sealer is None or self.transport is None or self.lost.done():
            return False
        if self.backlog_bytes() > self._context.limits.backlog_bytes_max:
            self.end("the peer reads its messages too slowly: disconnected because of its backlog")
            return False
        header = self.sealer.seal(payload)
        if len(payload) <= _JOIN_BYTES_MAX:
            self.transport.write(header + payload)
        else:
            self.transport.writelines((header, payload))
        return True

    def backlog_bytes(self) -> int:
        """Returns the number of bytes that the kernel has not accepted yet."""
        size = 0 if self.transport is None else self.transport.get_write_buffer_size()
        return size if self._tcp_transport is None else size + self._tcp_transport.get_write_buffer_size()

    def data_received(self, data: bytes) -> None:
        assert self.transport is not None
        if self.lost.done():
            return
        if self.ready.done():
            self._read_pongs(data)
            return
        if not self.has_responded:
            self.has_responded = True
            self._on_response(self)
        try:
            events = self._handshake.feed(data)
        except HandshakeFailed as error:
            self.end(describe_failure(error, data))
            return
        for event in events:
            match event:
                case Send():
                    self.transport.write(event.data)
                case Established():
                    self._established(self.transport, event)
                case Rejected():
                    self.ready.set_result(event)

    def _established(self, transport: asyncio.Transport, event: Established) -> None:
        self.sealer = Sealer(event.frame_key)
        self._pongs = Opener(reverse_key(event.frame_key), frame_bytes_max=len(PONG))
        # From now on pings detect a dead peer, so the kernel need not give up on a slow one.
        set_socket_options(transport, STALL_TIMEOUTS_MAX * self._context.limits.peer_timeout_ms)
        self.ready.set_result(event)

    async def watch(self, is_sending: Callable[[], bool]) -> str:
        """Keeps pinging the peer until the connection ends, and returns why it did.

        `is_sending` returns whether a large message of the peer is arriving, which may delay its pongs.
        """
        while not self.lost.done():
            await wait_for_any((self.lost,), self._context.limits.ping_seconds)
            is_excused = self.pings.may_be_congested and is_sending()
            if self.pings.is_silent and not is_excused:
                self.end("the connection is open, but the peer does not respond")
            else:
                self.ping()
        return await self.lost

    def ping(self) -> None:
        self.pings.sent(monotonic())
        self._write_ping()

    def probe(self) -> bool:
        """Sends an extra ping, and returns whether the peer has responded to the latest ones."""
        now = monotonic()
        self.pings.probed(now)
        self._write_ping()
        return self.pings.is_prompt(now)

    def round_trip_s(self) -> float | None:
        """Returns the round trip of the pings, or None until it has been measured."""
        return self.pings.round_trip_s

    def _write_ping(self) -> None:
        assert self.transport is not None
        assert self.sealer is not None
        if not self.transport.is_closing():
            self.transport.write(self.sealer.seal(PING) + PING)

    def _read_pongs(self, data: bytes) -> None:
        try:
            if self._pongs is None:
                raise FrameError("it was sent no ping")
            for payload in self._pongs.feed(data):
                self.pings.received(bytes(payload), monotonic())
        except FrameError as error:
            self.end(f"the peer sent bytes on a connection that it may only read from: {error}")

    def connection_lost(self, error: Exception | None) -> None:
        if self.ready.done():
            self.end(f"connection lost ({error or 'closed by the peer'})")
        elif isinstance(error, ssl.SSLError):
            self.end(reason_of(error))
        elif self.has_responded:
            self.end(
                "the peer closed the connection during the handshake: unless it was stopping, check that its "
                "secret matches this node's. See the peer's log for details"
            )
        else:  # The secret is used only after the peer's greeting, so it can't be the cause.
            self.end(
                "the peer closed the connection without responding, perhaps because it is stopping. If this "
                "persists, check that the address is a raftkv raft port, and that both nodes or neither use "
                "TLS"
            )

    def end(self, reason: str) -> None:
        """Closes the connection at once. Only the first reason is kept."""
        if not self.lost.done():
            self.lost.set_result(reason)
        if self.transport is not None:
            self.transport.abort()


class _Backoff:
    """The pause between two attempts. It doubles each time, and has jitter."""

    def __init__(self, limits: Limits, rng: random.Random) -> None:
        self._limits = limits
        self._rng = rng
        self._doublings = 0  # How often the shortest pause is doubled. It is negative after `restart`.
        self._skipped = asyncio.Event()

    async def pause(self, spent_s: float) -> None:
        """Waits for the next attempt. The time that was spent on the last one counts toward that."""
        limits = self._limits
        delay_s = min(limits.reconnect_seconds_max, limits.reconnect_seconds_min * 2.0**self._doublings)
        self._doublings = min(self._doublings + 1, _DOUBLINGS_MAX)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(delay_s * self._rng.uniform(0.5, 1.0) - spent_s):
                await self._skipped.wait()
        self._skipped.clear()

    def skip(self) -> None:
        """Ends the current pause, or else the next one, at once."""
        self._skipped.set()

    def restart(self) -> None:
        self._doublings = -_QUICK_DIALS
        self.skip()
