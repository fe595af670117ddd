"""Outbound peer connections, over which this node sends messages.

A `Connector` keeps one connection to one peer. Its task dials (`dialing.py`), uses the connection until that
ends (`outbound_connection.py`), backs off, and starts over.

A peer is dialed at its recorded address first. If it is not there, the connector tries where it may have
moved, because recording a new address needs a leader, and electing one may need that peer.

While the cluster secret is rotated, an attempt that completes no handshake moves on to the next secret. A
connection under an older one is replaced in the background as soon as the peer knows the newest.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable, Iterable
from time import monotonic

from raftkv.net.resolver import Resolver
from raftkv.peers.admission import Hello
from raftkv.peers.context import SECRET_REVOKED, Limits, PeerContext, logger
from raftkv.peers.dialing import Dialing, Unreachable
from raftkv.peers.handshake import Refused
from raftkv.peers.outbound_connection import OutboundConnection

# The delay between attempts to move a connection to the newest secret. Until the peer knows that secret, each
# attempt adds a line to its log.
RENEW_SECONDS = 2.0

# A dying process closes its sockets one by one, so the first dial may come too early to show that it is gone.
# Failover waits for that, so the backoff after a lost connection starts this many doublings lower.
_QUICK_DIALS = 4
_DOUBLINGS_MAX = 16  # This only bounds the exponent. `Limits` bounds the delay itself.
_RIVALS_MAX = 16  # A clone that is restarted in a loop is a new process each time.


class _Backoff:
    """The pause between two attempts. It doubles each time, and has jitter."""

    def __init__(self, limits: Limits, rng: random.Random) -> None:
        self._limits = limits
        self._rng = rng
        self._doublings = 0  # of `reconnect_seconds_min`; negative after `restart`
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


class Connector:
    """Keeps one connection to one peer until `stop`. `problem` says why it is down, or is empty.

    `other_addresses` returns where the peer may have moved. `on_linked` is called before the node learns of a
    new connection, and `on_closed_port` whenever nothing listens at the peer's address. `is_sending` returns
    whether a large message of the peer is arriving.

    Its tasks and its callers all run on the node's event loop, so it needs no lock.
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
        self._dialing = Dialing(
            context, name, tasks=tasks, resolver=resolver, on_closed_port=self._port_closed
        )
        self._backoff = _Backoff(context.limits, rng)
        self._name = name
        self._address = address  # as the membership records it
        self._found_at = address  # where the peer last responded
        self.link: OutboundConnection | None = None  # None unless authenticated
        self.problem = "not connected yet"
        self._rivals: dict[str, float] = {}  # when each other process first called in the peer's name
        self._secret_index = 0  # of the secret to dial with
        self._renewal: asyncio.Task[None] | None = None  # runs `_renew_link`
        self._renewed: OutboundConnection | None = None  # authenticated, and about to replace `link`
        self._task = tasks.create_task(self._run(), name=f"raft dialer of {name}")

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
        if isinstance(outcome, Refused) and outcome.peer.name == self._name:
            return self._report_refusal(outcome)
        # Nobody responds at the recorded address, or another node does.
        for address in dict.fromkeys(self._other_addresses()):
            if address != self._address:
                link = await self._open(address, secret)
                if isinstance(link, OutboundConnection):
                    return link
        if isinstance(outcome, Refused):
            return self._report_refusal(outcome)
        self._secret_index += 1  # perhaps the peer knows only the next one
        return outcome

    async def _open(self, address: str, secret: bytes) -> OutboundConnection | Refused | Unreachable:
        """Dials one address, and remembers it if the peer is there."""
        outcome = await self._dialing.open(address, secret)
        if isinstance(outcome, OutboundConnection):
            self._found_at = address
        return outcome

    def _port_closed(self, address: str) -> None:
        if address == self._found_at:  # Any other address is only a guess, and says nothing about the peer.
            self._on_closed_port()

    async def _use(self, link: OutboundConnection) -> str:
        """Sends over an authenticated connection until it ends, and returns why it did."""
        loop = asyncio.get_running_loop()
        connected_at = loop.time()
        try:
            link.ping()  # Without it, a large first message would get no receipts.
            self._connected(link)
            reason = await link.watch(self._is_sending)
        finally:
            link.end("closed")
            self._disconnected()
        # Only a stable connection is dialed again at once, or two nodes with one name would thrash.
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

    def _report_refusal(self, outcome: Refused) -> Unreachable:
        """Tells the node if it is the one that was refused, and describes the refusal."""
        reason = outcome.refusal.reason
        if outcome.by_peer:
            self._context.callbacks.on_refused(self._name, outcome)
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
        """Takes the address that the membership now records, if that is the old one, or the one at which the
        peer is connected. Returns False for any other, which needs a new connector."""
        if self.link is not None and address == self._found_at:
            self._address = address
        return address == self._address

    def note_rival(self, rival: Hello) -> bool:
        """Notes that another process calls in the peer's name, and returns whether both are proven to run.

        That is so if the connected process has responded between the rival's first call and this one.
        """
        if self.link is None:
            return False
        if rival.process not in self._rivals:
            if len(self._rivals) >= _RIVALS_MAX:
                self._rivals.clear()
            self._rivals[rival.process] = monotonic()
            if not self.link.has_pings:  # Then only a new handshake can show that the peer is alive.
                self.link.end("another process has called in its name, so it is dialed again")
        return self.link.pings.alive_after > self._rivals[rival.process]

    def recheck_peer(self) -> None:
        """Closes the connection if the peer would no longer be admitted."""
        if self.link is not None:
            refusal = self._context.check_peer(self.link.peer)
            if refusal is not None:
                self.link.end(f"this node refuses {self._name}: {refusal.reason}")

    def wake(self) -> None:
        """Ends the backoff, so that the next attempt starts now."""
        self._backoff.skip()

    def stop(self) -> None:
        for task in (self._task, self._renewal):
            if task is not None:
                task.cancel()
        if self._renewed is not None:
            self._renewed.end("closed")
