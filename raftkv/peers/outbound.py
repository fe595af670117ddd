"""Outbound peer connections, over which this node sends messages.

A `Connector` keeps one connection to one peer, and reconnects with backoff. If a slow peer's backlog exceeds
`backlog_bytes_max`, the connection is closed instead of dropping single messages, so that a connection never
has gaps. It is also closed if the peer does not respond to pings (`pings.py`).

A peer is dialed at its recorded address first. If it is not there, the connector tries where it may have
moved, because recording a new address needs a leader, and electing one may need that peer.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import ssl
from collections.abc import Callable, Iterable
from time import monotonic
from typing import cast

from raftkv.levels import WITH_PINGS
from raftkv.net.resolver import Resolver
from raftkv.net.tls.credentials import Credentials
from raftkv.net.tls.port import SHUTDOWN_S, reason_of
from raftkv.peers.admission import Hello
from raftkv.peers.context import SECRET_REVOKED, PeerContext, describe_failure, logger
from raftkv.peers.frames import FrameError, Opener, Sealer, reverse_key
from raftkv.peers.handshake import NONCE_BYTES, Dialer, Established, HandshakeFailed, Refused, Send
from raftkv.peers.pings import PING, PONG, STALL_TIMEOUTS_MAX, Pings
from raftkv.peers.sockets import round_trip_seconds, set_socket_options, split_address

# The delay between attempts to move a connection to the newest secret. Until the peer knows that secret, each
# attempt adds a line to its log.
RENEW_SECONDS = 2.0

# A larger payload is written separately from its header, which is cheaper than copying it.
_JOIN_BYTES_MAX = 64 * 1024
# A dying process closes its sockets one by one, so the first dial may come too early to show that it is gone.
# Failover waits for that, so the backoff after a lost connection starts this many doublings lower.
_QUICK_DIALS = 4
_RIVALS_MAX = 16  # A clone that is restarted in a loop is a new process each time.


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
        self._rng = rng
        self._name = name
        self.address = address  # as the membership records it
        self.found_at = address  # where the peer last responded
        self.link: OutboundConnection | None = None  # None unless authenticated
        self.peer: Hello | None = None  # It is set exactly while `link` is.
        self.problem = "not connected yet"
        self._woken = asyncio.Event()
        self._rivals: dict[str, float] = {}  # when each other process first called in the peer's name
        self._failures = 0  # the exponent of the backoff; negative after a stable connection was lost
        self._secret_index = 0  # of the secret to dial with
        self._renewal: asyncio.Task[None] | None = None  # runs `_renew_link`
        self._renewed: OutboundConnection | None = None  # authenticated, and about to replace `link`
        self._task = tasks.create_task(self._run(), name=f"raft dialer of {name}")

    async def _run(self) -> None:
        while True:
            link, self._renewed = self._renewed, None
            began_at = monotonic()
            found = link or await self._find_peer()
            dialing_s = monotonic() - began_at
            reason = found if isinstance(found, str) else await self._use(found)
            if self._renewed is None:
                self._record_problem(reason)
                await self._back_off(dialing_s)

    async def _find_peer(self) -> OutboundConnection | str:
        """Returns an authenticated connection, or why there is none to the recorded address."""
        secrets = self._context.secrets
        secret = secrets[self._secret_index % len(secrets)]
        outcome = await self._open(self.address, secret)
        if isinstance(outcome, OutboundConnection):
            return outcome
        if isinstance(outcome, Refused) and outcome.peer.name == self._name:
            return self._refused(outcome)
        for address in dict.fromkeys(self._other_addresses()):
            if address != self.address:
                link = await self._open(address, secret)
                if isinstance(link, OutboundConnection):
                    return link
        if isinstance(outcome, Refused):
            return self._refused(outcome)
        self._secret_index += 1  # perhaps the peer knows only the next one
        return outcome

    async def _open(self, address: str, secret: bytes) -> OutboundConnection | Refused | str:
        """Dials again and again until the peer responds, without giving up the earlier attempts.

        A proxy accepts a connection at once, so silence may mean a lost attempt as well as a slow one. The
        first to get a response ends the others, because the peer would keep only the last to finish.
        """
        attempts: dict[OutboundConnection, asyncio.Task[Established | Refused | str]] = {}

        def keep_only(kept: OutboundConnection | None) -> None:
            for link in [link for link in attempts if link is not kept]:
                attempts.pop(link).cancel()
                link.end("closed")

        established = None
        try:
            while not (ended := [link for link, task in attempts.items() if task.done()]):
                if not any(link.has_responded for link in attempts):
                    link = OutboundConnection(self._context, self._name, address, secret, keep_only)
                    attempts[link] = self._tasks.create_task(self._dial(link, address))
                pause_s = self._context.limits.redial_seconds
                await asyncio.wait(attempts.values(), timeout=pause_s, return_when=asyncio.FIRST_COMPLETED)
            outcome = attempts[ended[0]].result()
            if not isinstance(outcome, Established):
                return outcome
            established = ended[0]
            self.found_at = address
            return established
        finally:
            keep_only(established)

    async def _use(self, link: OutboundConnection) -> str:
        """Sends over an authenticated connection until it ends, and returns why it did."""
        loop = asyncio.get_running_loop()
        connected_at = loop.time()
        try:
            link.ping()  # Without it, a large first message would get no receipts.
            self._connected(link, link.ready.result().peer)
            reason = await link.watch(self._is_sending)
        finally:
            link.end("closed")
            self._disconnected()
        # Only a stable connection is dialed again at once, or two nodes with one name would thrash.
        if loop.time() - connected_at > self._context.limits.reconnect_seconds_max:
            self._failures = -_QUICK_DIALS
            self.wake()
        return reason

    async def _dial(self, link: OutboundConnection, address: str) -> Established | Refused | str:
        """Returns the result of the handshake, or a description of the failure."""
        limits = self._context.limits
        credentials = self._context.credentials
        try:
            transport = await self._connect(link if credentials is None else asyncio.Protocol(), address)
            async with asyncio.timeout(limits.handshake_seconds_max):
                if credentials is not None:
                    await self._start_tls(transport, link, credentials)
                await asyncio.wait((link.ready, link.lost), return_when=asyncio.FIRST_COMPLETED)
        except TimeoutError:
            return f"no response from {address} in time"
        except ConnectionRefusedError:
            if address == self.found_at:
                self._on_closed_port()
            return f"can't connect to {address}: connection refused"
        except (ssl.SSLError, ConnectionError) as error:
            return f"can't connect to {address}: {reason_of(error)}"
        except OSError as error:  # after ssl.SSLError, which is one
            return f"can't connect to {address}: {error.strerror or error}"
        return link.ready.result() if link.ready.done() else link.lost.result()

    async def _connect(self, protocol: asyncio.BaseProtocol, address: str) -> asyncio.Transport:
        """Connects to the first of the host's addresses that responds. Raises OSError."""
        loop = asyncio.get_running_loop()
        host, port = split_address(address)
        problem = OSError(f"{host} has no address")
        for resolved in await self._resolver.resolve(host):
            try:
                async with asyncio.timeout(self._context.limits.connect_seconds_max):
                    transport, _ = await loop.create_connection(lambda: protocol, resolved["host"], port)
                return transport
            except OSError as error:
                problem = error
        raise problem

    async def _start_tls(
        self, transport: asyncio.Transport, link: OutboundConnection, credentials: Credentials
    ) -> None:
        """Starts TLS on an open connection. This is safe because the other end never speaks first."""
        if transport.is_closing():  # the loop would not notice before the deadline
            raise ConnectionResetError("the other end hung up")
        secured = await asyncio.get_running_loop().start_tls(
            transport,
            link,
            credentials.client,
            server_hostname=self._name,
            ssl_handshake_timeout=self._context.limits.handshake_seconds_max,
            ssl_shutdown_timeout=SHUTDOWN_S,
        )
        assert secured is not None
        link.tcp_transport = transport
        link.connection_made(secured)

    def secrets_changed(self) -> None:
        self._secret_index = 0
        if self.link is not None and self.link.secret not in self._context.secrets:
            self.link.end(SECRET_REVOKED)
        self._renew()

    def _renew(self) -> None:
        if self._uses_old_secret() and (self._renewal is None or self._renewal.done()):
            name = f"raft dialer of {self._name} with the newest secret"
            self._renewal = self._tasks.create_task(self._renew_link(), name=name)

    async def _renew_link(self) -> None:
        """Replaces a connection under an older secret as soon as the peer knows the newest.

        Until then, the old connection carries the messages, because two attempts may outlast an election
        timeout.
        """
        while self._uses_old_secret():
            link = await self._open(self.found_at, self._context.secrets[0])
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

    def _connected(self, link: OutboundConnection, peer: Hello) -> None:
        if link.lost.done():
            return
        if link.secret not in self._context.secrets:  # revoked during the handshake
            link.end(SECRET_REVOKED)
            return
        self.link, self.peer = link, peer
        self._renew()
        self.problem = ""
        logger.info("peer_connected peer=%s address=%s release=%s", self._name, self.found_at, peer.release)
        self._on_linked()
        self._context.callbacks.on_connected(peer)

    def _disconnected(self) -> None:
        if self.link is not None:
            self.link = self.peer = None
            self._context.callbacks.on_disconnected(self._name)

    def _refused(self, outcome: Refused) -> str:
        reason = outcome.refusal.reason
        if outcome.by_peer:
            self._context.callbacks.on_refused(self._name, outcome)
            return f"{self._name} refuses this node: {reason}"
        return f"this node refuses {self._name}: {reason}"

    def _record_problem(self, problem: str) -> None:
        """Logs a problem when it changes, not at each attempt."""
        if problem != self.problem:
            self.problem = problem
            logger.warning(
                'peer_unreachable peer=%s address=%s reason="%s"', self._name, self.address, problem
            )

    async def _back_off(self, waited_s: float) -> None:
        """Waits with exponential backoff and jitter, or until `wake` is called."""
        limits = self._context.limits
        delay_s = min(limits.reconnect_seconds_max, limits.reconnect_seconds_min * 2.0**self._failures)
        self._failures = min(self._failures + 1, 16)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(delay_s * self._rng.uniform(0.5, 1.0) - waited_s):
                await self._woken.wait()
        self._woken.clear()

    def send(self, payload: bytes | bytearray, *, encrypted: bytes = b"") -> bool:
        """Sends a frame of `payload`, followed by `encrypted` in encrypted form."""
        link = self.link
        if link is None or link.sealer is None or link.transport is None or link.lost.done():
            return False
        if link.backlog_bytes() > self._context.limits.backlog_bytes_max:
            link.end("the peer reads its messages too slowly: disconnected because of its backlog")
            return False
        if encrypted:
            payload = payload + link.sealer.encrypt(encrypted)
        header = link.sealer.seal(payload)
        if len(payload) <= _JOIN_BYTES_MAX:
            link.transport.write(header + payload)
        else:
            link.transport.writelines((header, payload))
        return True

    def backlog_bytes(self) -> int:
        return self.link.backlog_bytes() if self.link is not None else 0

    def runs_beside(self, rival: Hello) -> bool:
        """Returns whether the connected process has responded since `rival` first called in its name. As
        `rival` is calling again, the two then run at the same time."""
        if self.link is None:
            return False
        if rival.process not in self._rivals:
            if len(self._rivals) >= _RIVALS_MAX:
                self._rivals.clear()
            self._rivals[rival.process] = monotonic()
            self.link.challenge()
        return self.link.pings.alive_after > self._rivals[rival.process]

    def recheck_peer(self) -> None:
        if self.link is not None and self.peer is not None:
            refusal = self._context.check_peer(self.peer)
            if refusal is not None:
                self.link.end(f"this node refuses {self._name}: {refusal.reason}")

    def wake(self) -> None:
        self._woken.set()

    def stop(self) -> None:
        for task in (self._task, self._renewal):
            if task is not None:
                task.cancel()
        if self._renewed is not None:
            self._renewed.end("closed")


class OutboundConnection(asyncio.Protocol):
    """One outbound connection. `ready` is done after the handshake, and `lost` once it has ended.
    `on_response` is called when the peer's first bytes arrive."""

    def __init__(
        self,
        context: PeerContext,
        name: str,
        address: str,
        secret: bytes,
        on_response: Callable[[OutboundConnection], None],
    ) -> None:
        self.has_responded = False
        self.pings = Pings(monotonic())
        self._on_response = on_response
        self._pongs: Opener | None = None  # None during the handshake, and if the peer knows no pings
        self._context = context
        self._address = address
        self.secret = secret
        self.transport: asyncio.Transport | None = None
        self.tcp_transport: asyncio.Transport | None = None  # the TCP transport under TLS, if there is TLS
        self.sealer: Sealer | None = None  # None until the handshake has succeeded
        loop = asyncio.get_running_loop()
        self.ready: asyncio.Future[Established | Refused] = loop.create_future()
        self.lost: asyncio.Future[str] = loop.create_future()
        self._handshake = Dialer(
            secret=secret,
            nonce=os.urandom(NONCE_BYTES),
            hello=context.hello(name),
            check_admission=context.check_peer,
        )
        self._name = name

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if self.lost.done():  # abandoned while connecting
            self.transport.abort()
            return
        set_socket_options(self.transport, self._context.limits.peer_timeout_ms)
        refusal = self._context.check_certificate(self.transport, self._name, self._address)
        if refusal is not None:  # before this node sends anything
            self.end(f"this node refuses {self._name}: {refusal.reason}")
            return
        self.transport.set_write_buffer_limits(high=self._context.limits.backlog_bytes_max)
        self.transport.write(self._handshake.greeting)

    def backlog_bytes(self) -> int:
        """Returns the number of bytes that the kernel has not accepted yet."""
        size = 0 if self.transport is None else self.transport.get_write_buffer_size()
        return size if self.tcp_transport is None else size + self.tcp_transport.get_write_buffer_size()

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
                    self.sealer = Sealer(event.frame_key, event.frame_form)
                    if event.peer.protocol >= WITH_PINGS:
                        self._pongs = Opener(reverse_key(event.frame_key), frame_bytes_max=len(PONG))
                        # From now on pings detect a dead peer, so the kernel need not give up on a slow one.
                        timeout_ms = STALL_TIMEOUTS_MAX * self._context.limits.peer_timeout_ms
                        set_socket_options(self.transport, timeout_ms)
                    self.ready.set_result(event)
                case Refused():
                    self.ready.set_result(event)

    async def watch(self, is_sending: Callable[[], bool]) -> str:
        """Keeps pinging the peer until the connection ends, and returns why it did."""
        while self._pongs is not None and not self.lost.done():
            await asyncio.wait((self.lost,), timeout=self._context.limits.ping_seconds)
            if self.pings.is_silent and not (self.pings.may_be_crowded_out and is_sending()):
                self.end("the connection is open, but the peer does not respond")
            else:
                self.ping()
        return await self.lost

    def ping(self) -> None:
        if self._pongs is not None:
            self.pings.sent(monotonic())
            self._write_ping()

    def probe(self) -> bool:
        """Sends an extra ping, and returns whether the peer has responded to the latest ones."""
        if self._pongs is None:
            return False
        now = monotonic()
        self.pings.probed(now)
        self._write_ping()
        return self.pings.is_prompt(now)

    def challenge(self) -> None:
        """Makes the peer show that it is alive. Without pings, only a new handshake can do that."""
        if self._pongs is None:
            self.end("another process has called in its name, so it is dialed again")

    def round_trip_s(self) -> float | None:
        """Without a pong there is only the kernel's figure, which ends at the first proxy."""
        seconds = self.pings.round_trip_s
        if seconds is None and self.transport is not None and not self.transport.is_closing():
            return round_trip_seconds(self.transport.get_extra_info("socket"))
        return seconds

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
        else:
            self.end(
                "the peer closed the connection during the handshake: is its secret this node's, is it a "
                "raftkv raft port, and do both speak TLS or neither? Its log says more"
            )

    def end(self, reason: str) -> None:
        if not self.lost.done():
            self.lost.set_result(reason)
        if self.transport is not None:
            self.transport.abort()
