"""Makes one authenticated connection to an address: name resolution, TCP, TLS and the handshake.

A proxy accepts a connection at once, so silence may mean a lost attempt as well as a slow one. New attempts
are therefore started beside the earlier ones. The first to get a response ends the others, because the peer
would keep only the last to finish.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from dataclasses import dataclass

from raftkv.net.resolver import Resolver
from raftkv.net.tls.credentials import Credentials
from raftkv.net.tls.port import SHUTDOWN_S, reason_of
from raftkv.peers.context import PeerContext
from raftkv.peers.handshake import Established, Refused
from raftkv.peers.outbound_connection import OutboundConnection
from raftkv.peers.sockets import split_address


@dataclass(frozen=True, slots=True)
class Unreachable:
    """There is no connection to the peer. `reason` is for operators."""

    reason: str


class Dialing:
    """Dials the member `name`. `on_closed_port` is called with an address at which nothing listens."""

    def __init__(
        self,
        context: PeerContext,
        name: str,
        *,
        tasks: asyncio.TaskGroup,
        resolver: Resolver,
        on_closed_port: Callable[[str], None],
    ) -> None:
        self._context = context
        self._name = name
        self._tasks = tasks
        self._resolver = resolver
        self._on_closed_port = on_closed_port

    async def open(self, address: str, secret: bytes) -> OutboundConnection | Refused | Unreachable:
        """Returns the outcome of the first attempt that ends, and closes all others."""
        attempts: dict[OutboundConnection, asyncio.Task[Established | Refused | Unreachable]] = {}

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
                await asyncio.wait(attempts.values(), timeout=pause_s, return_when=asyncio.FIRST_COMPLETED)
            first = next(link for link, task in attempts.items() if task.done())
            outcome = attempts[first].result()
            if not isinstance(outcome, Established):
                return outcome
            established = first
            return established
        finally:
            keep_only(established)

    async def _dial(self, link: OutboundConnection, address: str) -> Established | Refused | Unreachable:
        """Makes one attempt."""
        limits = self._context.limits
        credentials = self._context.credentials
        try:
            # With TLS, `link` takes over only once that is up, or it would greet in plain text.
            transport = await self._connect(link if credentials is None else asyncio.Protocol(), address)
            async with asyncio.timeout(limits.handshake_seconds_max):
                if credentials is not None:
                    await self._start_tls(transport, link, credentials)
                await asyncio.wait((link.ready, link.lost), return_when=asyncio.FIRST_COMPLETED)
        except TimeoutError:
            return Unreachable(f"no response from {address} in time")
        except ConnectionRefusedError:
            self._on_closed_port(address)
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
        link.tls_started(secured, tcp_transport=transport)
