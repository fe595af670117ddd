"""Messages between members over TCP. The thin shell around `handshake.py` and `frames.py`.

Every member dials every other, and **a dialed connection carries its dialer's messages only**: links are
one-way and first in, first out. Within the life of one connection nothing is lost or reordered; when it
breaks, what was on its way may or may not have arrived. `on_connected(peer)` says that this node's own
connection to the peer stands, `on_disconnected(peer)` that it no longer does, always in turns; what was
sent between two such pairs is all that can have arrived.

Invariants:
- Nothing from a connection reaches the node before the handshake is over, and nothing but frames that
  its peer made, in their order. What breaks this rule closes the connection with a WARNING and changes
  nothing.
- At most one connection from each peer is heard: a newer one replaces it, and what the older one still
  held is dropped.
- Everything is bounded: unauthenticated connections by number and by a deadline, frames by
  `frame_bytes_max`, what waits for a slow peer by `backlog_bytes_max`. Beyond the last, the connection is
  cut rather than single messages dropped, so that the line above stays true.

A peer that vanishes without a FIN is noticed by TCP_USER_TIMEOUT (`peer_timeout_ms`): bytes that stay
unacknowledged, or a window that stays shut, for that long end the connection. A peer that comes back is
reached at once in most cases, since its own call here wakes this node's dialer.

All callbacks run on the loop's thread.

The cluster's secret can be replaced meanwhile (`set_secrets`). A connection whose secret is no longer
accepted is closed. One whose secret is still accepted, but not the newest, stays until another connection
under the newest secret has taken its place.

With `credentials` both ends speak TLS, show a certificate and verify the other's; the handshake goes on
inside. Then a peer is who it says only if its certificate says so too: the name in its hello (or, called,
the name that was dialed) has to be in there, as `net.tls.credentials.names_member` has it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import random
import socket
import ssl
import struct
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from importlib import metadata
from types import TracebackType
from typing import cast

from raftkv.errors import ConfigError
from raftkv.model import Member
from raftkv.net.addresses import both_families
from raftkv.net.resolver import Resolver
from raftkv.net.throttled_log import ThrottledLog
from raftkv.net.tls.credentials import PEER_SUFFIX, Credentials, names_member, peer_names
from raftkv.net.tls.port import SHUTDOWN_S, SecurePort, open_port, reason_of
from raftkv.peers.forming import Control, decode_control, encode_control
from raftkv.peers.frames import KIND_CONTROL, KIND_RAFT, FrameError, Opener, Sealer
from raftkv.peers.handshake import (
    NONCE_BYTES,
    SECRET_BYTES_MIN,
    Acceptor,
    Dialer,
    Established,
    HandshakeFailed,
    Hello,
    Refusal,
    Refused,
    Send,
    Standing,
    judge,
)
from raftkv.raft import messages
from raftkv.raft.messages import Message

logger = logging.getLogger(__name__)

RELEASE = metadata.version("raftkv")

# Larger frames go to the socket as two buffers, header and payload: joining them would cost more.
_JOIN_BYTES_MAX = 64 * 1024

# struct tcp_info in linux/tcp.h: tcpi_min_rtt, the least of the last five minutes, in microseconds. Not the
# smoothed one: links are one-way, so it includes the receiver's delayed acknowledgements.
_TCP_MIN_ROUND_TRIP = struct.Struct("=148xI")
# The first bytes of a TLS handshake, and of an alert in answer to one.
_TLS_STARTS = (b"\x16\x03", b"\x15\x03")
# Between attempts to replace a connection under an older secret. Each one costs the peer a line in its log
# until it knows the newest.
RENEW_SECONDS = 2.0
_SECRET_GONE = "the secret that it was made with is no longer accepted"
_SPEAKS_TLS = (
    "the other end speaks TLS and this node's raft port does not: give --peer-tls-cert, --peer-tls-key and "
    "--peer-tls-ca to both, or to neither"
)


@dataclass(frozen=True, slots=True)
class Limits:
    """Bounds and delays of the raft port. The defaults suit members within one region."""

    frame_bytes_max: int = 64 * 1024 * 1024  # the largest batch of entries or part of a snapshot, with slack
    backlog_bytes_max: int = 256 * 1024 * 1024  # a few of the largest frames; the engine stops far below
    handshake_seconds_max: float = 5.0
    connect_seconds_max: float = 1.0  # then it dials again: the kernel's own retries come ever later
    unauthenticated_connections_max: int = 128  # beyond it an old one is closed; each member needs one
    reconnect_seconds_min: float = 0.05
    reconnect_seconds_max: float = 1.0
    peer_timeout_ms: int = 2000  # a few election timeouts


@dataclass(frozen=True, slots=True)
class Callbacks:
    """What the transport tells the node. Each callback runs on the loop and must not block. A message comes
    with the Hello of the connection that brought it."""

    on_message: Callable[[Hello, Message], None]
    on_control: Callable[[Hello, Control], None]
    on_connected: Callable[[Hello], None]
    on_disconnected: Callable[[str], None]
    # The member that this node calls by that name refuses it. Called at each attempt.
    on_refused: Callable[[str, Refused], None]
    on_called: Callable[[Hello], None] = lambda _: None  # a peer's own connection to this node is up
    on_part: Callable[[Hello], None] = lambda _: None  # more has come of a message that is not complete yet


class Transport:
    """`async with Transport(...) as transport:` listens, and dials the members from `set_members`."""

    def __init__(
        self,
        *,
        listen: tuple[str, int],
        secrets: Sequence[bytes],
        standing: Callable[[], Standing],
        callbacks: Callbacks,
        limits: Limits | None = None,
        credentials: Credentials | None = None,
        legacy_secret: bytes | None = None,
    ) -> None:
        """`standing` is called at each handshake, so that a node that forms or changes needs no restart. For
        `secrets` see `set_secrets`. `legacy_secret` is how an earlier release reads the same secret file. It
        is tried last, and accepted until the secrets change or `drop_legacy_secret` is called."""
        for secret in secrets:
            if len(secret) < SECRET_BYTES_MIN:
                raise ConfigError(
                    f"the cluster secret has {len(secret)} bytes, at least {SECRET_BYTES_MIN} are needed: "
                    "put 32 random bytes (or their hex) in the secret file of every node"
                )
        self._listen = listen
        self._configured_secrets = tuple(secrets)
        self._secrets = (*secrets, legacy_secret) if legacy_secret else tuple(secrets)
        self._standing = standing
        self._callbacks = callbacks
        self._limits = limits or Limits()
        self._credentials = credentials
        self._random = random.Random()
        self._callers: dict[str, _Caller] = {}
        self._accepted: dict[str, _Accepted] = {}
        self._strangers: dict[_Accepted, None] = {}  # unauthenticated, oldest first
        self._leaving: dict[_Accepted, None] = {}  # rejected, but still sending a refusal or closing TLS
        self._throttled_log = ThrottledLog(logger)
        self._resolver = Resolver()
        self._encoded_message: Message | None = None
        self._encoded: bytes | bytearray = b""
        self._tasks = asyncio.TaskGroup()
        self._server: asyncio.Server | SecurePort | None = None

    # --- life ---

    async def __aenter__(self) -> Transport:
        """Raises ConfigError if the address can't be listened on."""
        host, port = self._listen
        try:
            self._server = await self._open(host, port)
        except OSError as error:
            reason = os.strerror(error.errno) if error.errno else str(error)
            raise ConfigError(f"--raft {host}:{port}: can't listen there: {reason}") from error
        await self._tasks.__aenter__()
        return self

    async def _open(self, host: str, port: int) -> asyncio.Server | SecurePort:
        backlog = 1024
        if self._credentials is None:
            loop = asyncio.get_running_loop()
            return await loop.create_server(
                lambda: _Accepted(self), both_families(host), port, backlog=backlog
            )
        return open_port(
            host,
            port,
            self._credentials,
            lambda: _Accepted(self),
            backlog=backlog,
            handshake_seconds_max=self._limits.handshake_seconds_max,
            shaking_max=self._limits.unauthenticated_connections_max,
            connections_max=4 * self._limits.unauthenticated_connections_max,
        )

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._server is not None
        self._server.close()
        for caller in self._callers.values():
            caller.stop()
        for connection in [*self._accepted.values(), *self._strangers, *self._leaving]:
            connection.abort()
        try:
            if isinstance(error, asyncio.CancelledError):  # perhaps from the group, after a task failed
                await self._tasks.__aexit__(kind, error, trace)
            else:  # the body's error propagates as it is, not wrapped in a group
                await self._tasks.__aexit__(None, None, None)
        finally:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(1.0):
                    await self._server.wait_closed()

    @property
    def address(self) -> tuple[str, int]:
        """The address that it listens on. If port 0 was asked for, this has the real one."""
        assert self._server is not None
        if isinstance(self._server, SecurePort):
            return self._server.address
        host, port = self._server.sockets[0].getsockname()[:2]
        return host, port

    def set_members(self, members: Iterable[Member]) -> None:
        """Dials exactly these members from now on, except this node itself. Closes connections that no longer
        pass `admit`: call it after each change of `standing`."""
        me = self._standing().identity.name
        wanted = {member.name: member.peer for member in members if member.name != me}
        for name, caller in list(self._callers.items()):
            if wanted.get(name) != caller.address:
                del self._callers[name]
                caller.stop()
        for name, address in wanted.items():
            if name not in self._callers:
                caller = _Caller(self, name, address)
                self._callers[name] = caller
                caller.task = self._tasks.create_task(caller.run(), name=f"raft dialer of {name}")
        for accepted in list(self._accepted.values()):
            if accepted.peer is not None and self._judge(accepted.peer) is not None:
                accepted.abort()
        for caller in self._callers.values():
            caller.judge_again()

    def set_secrets(self, secrets: Sequence[bytes]) -> None:
        """Accepts exactly these from now on, the newest first. This node calls with the newest, and with an
        older one if the peer doesn't know that yet."""
        if tuple(secrets) != self._configured_secrets:
            self._configured_secrets = tuple(secrets)
            self._use_configured_secrets()

    def drop_legacy_secret(self) -> None:
        if self._secrets != self._configured_secrets:
            self._use_configured_secrets()

    def _use_configured_secrets(self) -> None:
        self._secrets = self._configured_secrets
        for accepted in list(self._accepted.values()):
            if accepted.secret not in self._secrets:
                accepted.reject(_SECRET_GONE)
        for caller in self._callers.values():
            caller.secrets_changed()

    @property
    def secrets_accepted(self) -> int:
        return len(self._configured_secrets)

    def uses_old_secret(self, peer: str) -> bool:
        """Whether a connection from or to the peer stands under another secret than the newest."""
        caller, accepted = self._callers.get(peer), self._accepted.get(peer)
        link = caller.link if caller is not None else None
        return any(each is not None and each.secret != self._secrets[0] for each in (link, accepted))

    # --- sending ---

    def send(self, peer: str, message: Message) -> bool:
        """False: the message is lost, since the peer is not connected or was cut off for its backlog. True
        does not promise delivery."""
        if message is not self._encoded_message:  # the engine sends one object to several peers in a row
            self._encoded_message, self._encoded = message, messages.encode_behind(b"\x01", message)
        return self._send(peer, self._encoded)

    def send_control(self, peer: str, control: Control) -> bool:
        return self._send(peer, b"\x00" + encode_control(control))

    def _send(self, peer: str, payload: bytes | bytearray) -> bool:
        assert len(payload) <= self._limits.frame_bytes_max
        caller = self._callers.get(peer)
        return caller is not None and caller.send(payload)

    def connected(self, peer: str) -> bool:
        caller = self._callers.get(peer)
        return caller is not None and caller.link is not None

    def backlog_bytes(self, peer: str) -> int:
        """Bytes accepted by `send` that the kernel has not taken yet."""
        caller = self._callers.get(peer)
        return caller.backlog_bytes() if caller is not None else 0

    def links(self) -> Iterator[tuple[str, float | None, int]]:
        """For each connected peer: its name, the network's round trip in seconds if the kernel knows it, and
        `backlog_bytes`."""
        for name, caller in self._callers.items():
            if caller.link is not None and caller.link.transport is not None:
                connection = caller.link.transport.get_extra_info("socket")
                yield name, round_trip_seconds(connection), caller.backlog_bytes()

    def problem(self, peer: str) -> str:
        """Why this node's connection to the peer is down, for operators; "" if it is up."""
        caller = self._callers.get(peer)
        return caller.problem if caller is not None else "not a member"

    # --- called by the connections ---

    def _judge(self, hello: Hello) -> Refusal | None:
        return judge(hello, self._standing())

    def _judge_certificate(self, transport: asyncio.Transport | None, name: str) -> Refusal | None:
        """None if the certificate at the other end belongs to member `name`."""
        if self._credentials is None:
            return None
        names = peer_names(transport.get_extra_info("ssl_object")) if transport is not None else ()
        if names_member(names, name):
            return None
        return Refusal(
            "wrong_certificate",
            f"the certificate shown is not that of {name}: it names {', '.join(names) or 'nobody'}, allowed "
            f"are {name} and {name}{PEER_SUFFIX}; give {name} a certificate of its own as --peer-tls-cert",
        )

    def _introduce(self, peer: str) -> Hello:
        return self._standing().hello(target=peer, release=RELEASE)

    def _stranger_came(self, connection: _Accepted) -> None:
        if len(self._strangers) >= self._limits.unauthenticated_connections_max:
            # That of the address with most of them, so that a flood pushes out no member.
            ((host, _),) = Counter(each.host for each in self._strangers).most_common(1)
            oldest = next(each for each in self._strangers if each.host == host)
            oldest.reject("too many connections wait for their handshake; this is the oldest")
        self._strangers[connection] = None

    def _peer_called(self, connection: _Accepted, hello: Hello) -> None:
        self._strangers.pop(connection, None)
        older = self._accepted.get(hello.name)
        self._accepted[hello.name] = connection
        if older is not None:
            older.abort()
        caller = self._callers.get(hello.name)
        if caller is not None:
            caller.wake()
        self._callbacks.on_called(hello)

    def _leaves(self, connection: _Accepted) -> None:
        """Whoever does not end its side of TLS keeps its place for SHUTDOWN_S: not too many at once, or no
        member would get one."""
        self._leaving[connection] = None
        if len(self._leaving) > self._limits.unauthenticated_connections_max:
            oldest = next(iter(self._leaving))
            del self._leaving[oldest]
            oldest.abort()

    def _accepted_gone(self, connection: _Accepted) -> None:
        self._strangers.pop(connection, None)
        if connection.peer is not None and self._accepted.get(connection.peer.name) is connection:
            del self._accepted[connection.peer.name]


class _Accepted(asyncio.Protocol):
    """An incoming connection: first unauthenticated, then one that brings a peer's frames."""

    def __init__(self, owner: Transport) -> None:
        self._owner = owner
        self._transport: asyncio.Transport | None = None
        self._deadline: asyncio.TimerHandle | None = None
        self._address = "?"
        self._closed = False
        self._opener: Opener | None = None
        self._since = asyncio.get_running_loop().time()  # before the TLS handshake, if there is one
        self.peer: Hello | None = None
        self.secret = b""
        self._handshake = Acceptor(
            secrets=owner._secrets,
            nonce=os.urandom(NONCE_BYTES),
            introduce=owner._introduce,
            judge=self._judge,
        )

    def _judge(self, hello: Hello) -> Refusal | None:
        owner = self._owner
        return owner._judge_certificate(self._transport, hello.name) or owner._judge(hello)

    @property
    def host(self) -> str:
        """The other end's address, without the port."""
        return self._address.rpartition(":")[0]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transports don't subclass it
        self._address = _address_text(transport.get_extra_info("peername"))
        _tune(self._transport, self._owner._limits)
        self._deadline = asyncio.get_running_loop().call_at(
            self._since + self._owner._limits.handshake_seconds_max,
            self.reject,
            "no handshake within its deadline",
        )
        self._owner._stranger_came(self)

    def data_received(self, data: bytes) -> None:
        if self._closed:
            return
        if self._opener is None:
            self._shake_hands(data)
            return
        try:
            self._hear(self._opener, data)
        except FrameError as error:
            self.reject(str(error))

    def _shake_hands(self, data: bytes) -> None:
        assert self._transport is not None
        try:
            events = self._handshake.feed(data)
        except HandshakeFailed as error:
            self._transport.write(error.reply)
            self.reject(_SPEAKS_TLS if data.startswith(_TLS_STARTS) else str(error))
            return
        for event in events:
            match event:
                case Send():
                    self._transport.write(event.data)
                case Established():
                    self._established(event)
                case Refused():
                    self.reject(event.refusal.reason, name=event.peer.name)

    def _established(self, event: Established) -> None:
        if event.secret not in self._owner._secrets:  # since a moment ago
            self.reject(_SECRET_GONE, name=event.peer.name)
            return
        self.peer, self.secret = event.peer, event.secret
        frame_bytes_max = self._owner._limits.frame_bytes_max
        self._opener = Opener(event.frame_key, event.frame_form, frame_bytes_max=frame_bytes_max)
        if self._deadline is not None:
            self._deadline.cancel()
        self._owner._peer_called(self, event.peer)

    def _hear(self, opener: Opener, data: bytes) -> None:
        """Passes each message to its callback. If a callback closes this connection, the rest is dropped."""
        assert self.peer is not None
        callbacks = self._owner._callbacks
        for payload in opener.feed(data):
            if self._closed:
                return
            kind = payload[0]
            try:
                if kind == KIND_RAFT:
                    message = messages.decode(payload[1:])
                elif kind == KIND_CONTROL:
                    control = decode_control(payload[1:])
                else:
                    raise ValueError(f"a frame of unknown kind {kind}")
            except ValueError as error:
                raise FrameError(str(error)) from error
            if kind == KIND_RAFT:
                callbacks.on_message(self.peer, message)
            else:
                callbacks.on_control(self.peer, control)
        if opener.buffered_bytes and not self._closed:
            callbacks.on_part(self.peer)

    def connection_lost(self, error: Exception | None) -> None:
        self._closed = True
        if self._deadline is not None:
            self._deadline.cancel()
        self._owner._accepted_gone(self)
        self._owner._leaving.pop(self, None)

    def reject(self, reason: str, *, name: str = "") -> None:
        """Closes the connection and logs why. Data that was written before, such as a refusal, is still sent.
        `name` is the peer's, if it has proven the secret."""
        if self._closed:
            return
        if self.peer is not None:
            name = self.peer.name
        self._owner._throttled_log.note(
            name or self.host,
            'connection_rejected address=%s peer=%s reason="%s"',
            self._address,
            name or "?",
            reason,
        )
        self._closed = True
        self._owner._accepted_gone(self)
        self._owner._leaves(self)
        assert self._transport is not None
        self._transport.close()

    def abort(self) -> None:
        self._closed = True
        self._owner._accepted_gone(self)
        assert self._transport is not None
        self._transport.abort()


class _Link(asyncio.Protocol):
    """An outgoing connection. `ready` is done after the handshake, `lost` when the connection has ended."""

    def __init__(self, owner: Transport, name: str, secret: bytes) -> None:
        self._owner = owner
        self.secret = secret
        self.transport: asyncio.Transport | None = None
        self.beneath: asyncio.Transport | None = None  # the TCP transport under TLS, if there is TLS
        self.sealer: Sealer | None = None
        loop = asyncio.get_running_loop()
        self.ready: asyncio.Future[Established | Refused] = loop.create_future()
        self.lost: asyncio.Future[str] = loop.create_future()
        self._handshake = Dialer(
            secret=secret,
            nonce=os.urandom(NONCE_BYTES),
            hello=owner._introduce(name),
            judge=owner._judge,
        )
        self._name = name

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if self.lost.done():  # given up meanwhile
            self.transport.abort()
            return
        _tune(self.transport, self._owner._limits)
        refusal = self._owner._judge_certificate(self.transport, self._name)
        if refusal is not None:  # before this node sends anything
            self.end(f"this node refuses {self._name}: {refusal.reason}")
            return
        self.transport.set_write_buffer_limits(high=self._owner._limits.backlog_bytes_max)
        self.transport.write(self._handshake.greeting)

    def backlog_bytes(self) -> int:
        """The bytes that the kernel has not taken yet."""
        sizes = [each.get_write_buffer_size() for each in (self.transport, self.beneath) if each is not None]
        return sum(sizes)

    def data_received(self, data: bytes) -> None:
        assert self.transport is not None
        if self.lost.done():
            return
        if self.ready.done():
            self.end("the peer sent bytes on a connection that is not its own to speak on")
            return
        try:
            events = self._handshake.feed(data)
        except HandshakeFailed as error:
            self.end(_SPEAKS_TLS if data.startswith(_TLS_STARTS) else str(error))
            return
        for event in events:
            match event:
                case Send():
                    self.transport.write(event.data)
                case Established():
                    self.sealer = Sealer(event.frame_key, event.frame_form)
                    self.ready.set_result(event)
                case Refused():
                    self.ready.set_result(event)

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


class _Caller:
    """Keeps one connection to one peer: dials, waits for its end, dials again."""

    def __init__(self, owner: Transport, name: str, address: str) -> None:
        self._owner = owner
        self._name = name
        self.address = address
        self._endpoint = split_address(address)
        self.task: asyncio.Task[None] | None = None
        self.link: _Link | None = None  # only while authenticated
        self._peer: Hello | None = None
        self.problem = "not connected yet"
        self._woken = asyncio.Event()
        self._failures = 0
        self._secret = 0  # which of the owner's to call with
        self._renewal: asyncio.Task[None] | None = None
        self._renewed: _Link | None = None  # through its handshake, to take the place of `link`

    async def run(self) -> None:
        while True:
            reason = await self._connection()
            if self._renewed is None:
                self._note(reason)
                await self._pause()

    async def _connection(self) -> str:
        """One connection from dialing to its end; returns how it ended."""
        loop = asyncio.get_running_loop()
        secrets = self._owner._secrets
        link = self._renewed or _Link(self._owner, self._name, secrets[self._secret % len(secrets)])
        self._renewed = None
        try:
            outcome = link.ready.result() if link.ready.done() else await self._dial(link)
            if isinstance(outcome, Refused):
                return self._refused(outcome)
            if isinstance(outcome, str):
                self._secret += 1  # perhaps the peer knows only the next one
                return outcome
            since = loop.time()
            self._connected(link, outcome.peer)
            reason = await link.lost
            if loop.time() - since > self._owner._limits.reconnect_seconds_max:
                self._failures = 0  # only if it lasted: two nodes of one name would fight for ever
            return reason
        finally:
            link.end("closed")
            self._disconnected()

    async def _dial(self, link: _Link) -> Established | Refused | str:
        limits = self._owner._limits
        credentials = self._owner._credentials
        try:
            transport = await self._connect(link if credentials is None else asyncio.Protocol())
            async with asyncio.timeout(limits.handshake_seconds_max):
                if credentials is not None:
                    await self._secure(transport, link, credentials)
                await asyncio.wait((link.ready, link.lost), return_when=asyncio.FIRST_COMPLETED)
        except TimeoutError:
            return f"no answer from {self.address} in time"
        except ConnectionRefusedError:
            return f"can't connect to {self.address}: connection refused"
        except (ssl.SSLError, ConnectionError) as error:
            return f"can't connect to {self.address}: {reason_of(error)}"
        except OSError as error:  # after ssl.SSLError, which is one
            return f"can't connect to {self.address}: {error.strerror or error}"
        return link.ready.result() if link.ready.done() else link.lost.result()

    async def _connect(self, protocol: asyncio.BaseProtocol) -> asyncio.Transport:
        """Connects to the first of the host's addresses that answers. Raises OSError."""
        loop = asyncio.get_running_loop()
        host, port = self._endpoint
        problem = OSError(f"{host} has no address")
        for address in await self._owner._resolver.resolve(host):
            try:
                async with asyncio.timeout(self._owner._limits.connect_seconds_max):
                    transport, _ = await loop.create_connection(lambda: protocol, address["host"], port)
                return transport
            except OSError as error:
                problem = error
        raise problem

    async def _secure(self, transport: asyncio.Transport, link: _Link, credentials: Credentials) -> None:
        """Starts TLS on an open connection. This is safe because the other end never speaks first."""
        if transport.is_closing():  # the loop would not notice before the deadline
            raise ConnectionResetError("the other end hung up")
        secured = await asyncio.get_running_loop().start_tls(
            transport,
            link,
            credentials.client,
            server_hostname=self._name,
            ssl_handshake_timeout=self._owner._limits.handshake_seconds_max,
            ssl_shutdown_timeout=SHUTDOWN_S,
        )
        assert secured is not None
        link.beneath = transport
        link.connection_made(secured)

    def secrets_changed(self) -> None:
        self._secret = 0
        if self.link is not None and self.link.secret not in self._owner._secrets:
            self.link.end(_SECRET_GONE)
        self._renew()

    def _renew(self) -> None:
        if self._is_old() and (self._renewal is None or self._renewal.done()):
            name = f"raft dialer of {self._name} with the newest secret"
            self._renewal = self._owner._tasks.create_task(self._renew_link(), name=name)

    async def _renew_link(self) -> None:
        """Replaces a link under an older secret as soon as the peer knows the newest. The old one carries the
        messages until then: an election timeout may be shorter than two attempts."""
        while self._is_old():
            link = _Link(self._owner, self._name, self._owner._secrets[0])
            try:
                outcome = await self._dial(link)
                if isinstance(outcome, Established):
                    self._secret, self._renewed = 0, link
                    if self.link is not None:
                        self.link.end("replaced by a connection under the newest secret")
                    self.wake()
                    return
            finally:
                if self._renewed is not link:
                    link.end("closed")
            await asyncio.sleep(RENEW_SECONDS)

    def _is_old(self) -> bool:
        return self.link is not None and self.link.secret != self._owner._secrets[0]

    def _connected(self, link: _Link, peer: Hello) -> None:
        if link.lost.done():
            return
        if link.secret not in self._owner._secrets:  # since a moment ago
            link.end(_SECRET_GONE)
            return
        self.link, self._peer = link, peer
        self._renew()
        self.problem = ""
        logger.info("peer_connected peer=%s address=%s release=%s", self._name, self.address, peer.release)
        self._owner._callbacks.on_connected(peer)

    def _disconnected(self) -> None:
        if self.link is not None:
            self.link = self._peer = None
            self._owner._callbacks.on_disconnected(self._name)

    def _refused(self, outcome: Refused) -> str:
        reason = outcome.refusal.reason
        if outcome.by_peer:
            self._owner._callbacks.on_refused(self._name, outcome)
            return f"{self._name} refuses this node: {reason}"
        return f"this node refuses {self._name}: {reason}"

    def _note(self, problem: str) -> None:
        """Logs a problem when it changes, not at each attempt."""
        if problem != self.problem:
            self.problem = problem
            logger.warning(
                'peer_unreachable peer=%s address=%s reason="%s"', self._name, self.address, problem
            )

    async def _pause(self) -> None:
        """Waits before the next attempt: longer after each failure, and for a random time, so that nodes
        don't dial each other in step. `wake` ends the wait."""
        limits = self._owner._limits
        longest = min(limits.reconnect_seconds_max, limits.reconnect_seconds_min * 2.0**self._failures)
        self._failures = min(self._failures + 1, 16)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(longest * self._owner._random.uniform(0.5, 1.0)):
                await self._woken.wait()
        self._woken.clear()

    def send(self, payload: bytes | bytearray) -> bool:
        link = self.link
        if link is None or link.sealer is None or link.transport is None:
            return False
        if link.lost.done():
            return False
        if link.backlog_bytes() > self._owner._limits.backlog_bytes_max:
            link.end("the peer takes its messages too slowly: cut for its backlog")
            return False
        header = link.sealer.seal(payload)
        if len(payload) <= _JOIN_BYTES_MAX:
            link.transport.write(header + payload)
        else:
            link.transport.writelines((header, payload))
        return True

    def backlog_bytes(self) -> int:
        return self.link.backlog_bytes() if self.link is not None else 0

    def judge_again(self) -> None:
        if self.link is not None and self._peer is not None:
            refusal = self._owner._judge(self._peer)
            if refusal is not None:
                self.link.end(f"this node refuses {self._name}: {refusal.reason}")

    def wake(self) -> None:
        self._woken.set()

    def stop(self) -> None:
        for task in (self.task, self._renewal):
            if task is not None:
                task.cancel()
        if self._renewed is not None:
            self._renewed.end("closed")


def split_address(address: str) -> tuple[str, int]:
    """HOST:PORT or [IPV6]:PORT. Raises ConfigError."""
    host, colon, port = address.rpartition(":")
    if not colon or not host or not port.isascii() or not port.isdigit() or not 0 <= int(port) <= 65535:
        raise ConfigError(f"{address!r} is not HOST:PORT")
    return host.removeprefix("[").removesuffix("]"), int(port)


def _address_text(peername: object) -> str:
    return f"{peername[0]}:{peername[1]}" if isinstance(peername, tuple) else str(peername)


def _tune(transport: asyncio.Transport, limits: Limits) -> None:
    """Sends small messages at once, and notices a dead peer within `peer_timeout_ms`, idle or not."""
    connection = transport.get_extra_info("socket")
    seconds = max(1, limits.peer_timeout_ms // 1000)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_USER_TIMEOUT", limits.peer_timeout_ms),
        ("TCP_KEEPIDLE", seconds),
        ("TCP_KEEPINTVL", 1),
        ("TCP_KEEPCNT", seconds),
    ):
        if hasattr(socket, name):  # Linux has all; elsewhere a newer connection replaces a dead one
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def round_trip_seconds(connection: socket.socket) -> float | None:
    """The round trip of a connected TCP socket, as measured by the kernel; None if it does not say."""
    if not hasattr(socket, "TCP_INFO"):
        return None
    try:
        told = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_MIN_ROUND_TRIP.size)
        (microseconds,) = _TCP_MIN_ROUND_TRIP.unpack(told)
    except (OSError, struct.error):
        return None
    return None if microseconds in (0, 0xFFFFFFFF) else float(microseconds) / 1e6
