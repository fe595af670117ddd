"""The connections to other members: joining a cluster, admitting peers, and delivering their messages.

`Forming` bootstraps the cluster, `KnownMembers` decides which peers may connect, and `Transport` owns the
connections. `Links` keeps the three in sync, and passes their events to the engine.

The links exist before the engine does, because a cluster forms over them. Until `attach`, they drop Raft's
messages, which is safe because any message may be lost.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from raftkv.errors import Fatal, ReleaseTooOld
from raftkv.levels import WITH_DECODED_SECRET
from raftkv.model import Member, Membership
from raftkv.net.tls.credentials import Credentials
from raftkv.node.commit_delay import CommitDelay
from raftkv.node.data_directory import DataDirectory
from raftkv.node.refusals import Refusals, exclusion_error
from raftkv.node.settings import NodeSettings
from raftkv.node.threads import Executors
from raftkv.node.witness import Witness
from raftkv.peers.admission import AdmissionState, Hello
from raftkv.peers.forming import Action, Formed, Forming, Persist, SendControl
from raftkv.peers.identity import draw_id
from raftkv.peers.known_members import KnownMembers
from raftkv.peers.transport import Callbacks, Transport
from raftkv.peers.tunnel import Accept, Tunnel
from raftkv.raft import protocol
from raftkv.raft.engine import Engine
from raftkv.raft.messages import Forward, Marks, Message, Removed
from raftkv.system.clock import now_s

log = logging.getLogger("raftkv.node")


RELAY_S_MAX = 5.0  # the default timeout of a request


@dataclass(frozen=True, slots=True)
class _Running:
    """The parts that exist only once the cluster has formed."""

    engine: Engine
    witness: Witness


class Links:
    """Connects this node to its peers, and passes what they send to the part that handles it.

    `on_formed` is called once the disk belongs to a cluster, and must build an engine and `attach` it.
    `on_members` is called when the membership changes, and `on_fatal` when the node must stop. After
    `on_removed`, it may finish its requests first.

    Only the event loop uses it, so it needs no lock.
    """

    def __init__(
        self,
        settings: NodeSettings,
        disk: DataDirectory,
        executors: Executors,
        *,
        credentials: Credentials | None,
        accept_stream: Accept,
        on_formed: Callable[[Membership], None],
        on_members: Callable[[], None],
        on_fatal: Callable[[Fatal], None],
        on_removed: Callable[[Fatal], None],
    ) -> None:
        """`credentials` enable peer TLS. `accept_stream` serves the streams that peers open in the tunnel."""
        members, joining = settings.members, settings.joining
        self.known = KnownMembers(
            members, disk.stored.joined, joining=joining, name=disk.stored.identity.name
        )
        self.known.learn(disk.opened.membership)
        self._name = disk.stored.identity.name
        self._disk = disk
        self._executors = executors
        self._on_formed = on_formed
        self._on_members = on_members
        self._on_fatal = on_fatal
        self._on_removed = on_removed
        self._waits_for: tuple[str, ...] = ()  # as last logged
        self._running: _Running | None = None  # None until `attach`
        self._forming = Forming(
            disk.stored.identity, members, founding=disk.stored.founding, draw=draw_id, joining=joining
        )
        self._refusals = Refusals(
            self.known,
            self._forming,
            joining=joining,
            limits=settings.transport,
            engine=lambda: None if self._running is None else self._running.engine,
            on_fatal=on_fatal,
        )
        self._commits = CommitDelay(
            lambda peer, message: self.transport.send(peer, message),
            now_s,
            asyncio.get_running_loop().call_later,
        )
        self.send = self._commits.send  # sends a Raft message to a peer
        self.tunnel = Tunnel(
            send=lambda peer, segment: self.transport.send_segment(peer, segment),
            round_trip_s=lambda peer: self.transport.round_trip_s(peer) or 0.0,
            accept=accept_stream,
        )
        self.transport = Transport(
            listen=settings.listen,
            secrets=settings.secrets,
            legacy_secret=settings.legacy_secret,
            admission_state=self._admission_state,
            callbacks=Callbacks(
                on_message=self._on_message,
                on_part=self._on_part,
                on_segment=lambda peer, segment: self.tunnel.receive(peer.name, segment),
                on_control=lambda sender, control: self._act(self._forming.receive(sender, control)),
                on_connected=self._on_connected,
                on_disconnected=self._on_disconnected,
                on_refused=self._refusals.on_refused,
                on_called=self._on_called,
                on_gone=self._on_gone,
            ),
            limits=settings.transport,
            credentials=credentials,
        )
        self._addresses = _Addresses(self.transport, self.tunnel)

    def start(self) -> None:
        """Starts dialing peers and forming the cluster. The transport must already be listening."""
        self.transport.set_members(self.known.dialed)
        self._act(self._forming.start())

    def attach(self, engine: Engine) -> None:
        """Passes all events to `engine` from now on, beginning with the connections that exist already."""
        witness = Witness(engine.core, self._disk.marks, self._disk.path, self._executors, self.send)
        self._running = _Running(engine, witness)
        self.membership_changed()
        for peer in self.known.reached:  # including peers that are not in its log yet
            engine.peer_connected(peer)

    @property
    def cluster(self) -> str:
        """The cluster id, or "" if this node is not part of a cluster yet."""
        return self._forming.identity.cluster

    def not_formed(self) -> str:
        """Returns a message that names the members this node is waiting for."""
        waiting = "; ".join(self._forming.waiting_for(self.transport.problem))
        return f"the cluster has not formed yet: {self._name} waits for {waiting}"

    def tick(self) -> None:
        if self._addresses.postponed_until is not None:
            self._addresses.update(self.known.dialed)
        if self._running is None:
            self._log_waiting()
        else:
            self._running.witness.tick()

    def _log_waiting(self) -> None:
        waits_for = self._forming.waiting_for(self.transport.problem)
        if waits_for != self._waits_for:
            self._waits_for = waits_for
            log.info("node_waits node=%s for=%s", self._name, "; ".join(waits_for))

    def _act(self, actions: Sequence[Action]) -> None:
        """Carries out what `Forming` has decided, which does no I/O itself."""
        for action in actions:
            match action:
                case SendControl():
                    self.transport.send_control(action.peer, action.control)
                case Persist():
                    self._persist(action)
                case Formed():
                    if self._running is None:
                        self.known.joined(self._disk.stored.joined)
                        self.known.learn(action.membership)
                        self._on_formed(action.membership)

    def _persist(self, action: Persist) -> None:
        def persisted(result: Any) -> None:
            if isinstance(result, BaseException):
                fatal = result if isinstance(result, Fatal) else Fatal(f"can't found the cluster: {result}")
                self._on_fatal(fatal)
            elif not self._executors.is_stopped:  # Nothing would stop an engine that started after a halt.
                self._act(self._forming.persisted())

        self._executors.run("journal", lambda: self._disk.join_cluster(action), persisted)

    def _admission_state(self) -> AdmissionState:
        return self.known.admission_state(self._forming.identity)

    def membership_changed(self) -> None:
        """Call this when a new membership takes effect or is committed."""
        if self._running is not None:
            self._adopt_membership(self._running.engine)
        self._on_members()
        self._addresses.update(self.known.dialed)
        committed = self.known.committed
        if committed is not None:
            self._act(self._forming.membership_committed(committed))

    def _adopt_membership(self, engine: Engine) -> None:
        """Admits peers by the engine's membership, and stops the node if its level is too new."""
        try:
            protocol.check_level(engine.membership, self._name)
        except ReleaseTooOld as error:
            self._on_fatal(error)
        self.known.take_effect(engine.membership, departing=engine.core.members.departing)
        if engine.membership.level >= WITH_DECODED_SECRET:
            self.transport.drop_legacy_secret()
        self.known.learn(engine.core.committed_membership)

    def _on_message(self, peer: Hello, message: Message) -> None:
        if type(message) is Forward:
            self._commits.forwarded(peer.name)
        if self._running is None:
            return
        engine = self._running.engine
        if type(message) is Marks:
            engine.handle(partial(self._running.witness.on_marks, message))
        elif type(message) is Removed:
            if peer.name == engine.core.leader:  # Only a leader speaks for a majority.
                self._on_removed(exclusion_error(self._name, message.membership, "unknown_name"))
        else:
            engine.receive(peer.name, peer.instance, message)

    def _on_part(self, peer: Hello) -> None:
        if self._running is not None:
            self._running.engine.part_received(peer.name)

    def _on_called(self, peer: Hello) -> None:
        """The peer's connection to this node was admitted."""
        self.tunnel.reset(peer.name)  # Its previous connection may have lost segments.
        if self.known.inbound_connected(peer):
            self.membership_changed()

    def _on_connected(self, peer: Hello) -> None:
        """This node's connection to the peer was admitted."""
        self._refusals.on_admitted()
        if self._running is not None:
            self._running.witness.tell(peer.name)  # This must be the first message.
        if self.known.outbound_connected(peer):
            self.membership_changed()
        self._act(self._forming.peer_connected(peer))
        if self._running is not None:
            self._running.engine.peer_connected(peer.name)

    def _on_disconnected(self, peer: str) -> None:
        self.tunnel.reset(peer)
        self.known.outbound_disconnected(peer)
        self._forming.peer_disconnected(peer)
        if self._running is not None:
            self._running.engine.peer_disconnected(peer)

    def _on_gone(self, peer: str) -> None:
        if self._running is not None:
            self._running.engine.peer_gone(peer)


class _Addresses:
    """Tells the transport where to dial the members.

    A new address ends the connection to the old one. So that waits, for at most `RELAY_S_MAX`, while the
    member relays a request, which may be the very one that changed its address.
    """

    def __init__(self, transport: Transport, tunnel: Tunnel) -> None:
        self.postponed_until: float | None = None  # While it is set, `update` must be repeated.
        self._transport = transport
        self._tunnel = tunnel
        self._dialed: dict[str, str] = {}  # the address that the transport has for each member

    def update(self, members: Sequence[Member]) -> None:
        if self.postponed_until is None:
            self.postponed_until = now_s() + RELAY_S_MAX
        wanted = {member.name: member.peer for member in members}
        moved = {name for name in wanted.keys() & self._dialed.keys() if wanted[name] != self._dialed[name]}
        relaying = {peer for peer, _ in self._tunnel.streams}
        if moved.isdisjoint(relaying) or now_s() >= self.postponed_until:
            self.postponed_until = None
            self._dialed = wanted
            self._transport.set_members(members)
