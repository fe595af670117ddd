"""Cluster bootstrap: how the initial members agree on a new cluster, exactly once. No I/O.

Every initial member must be present and empty. A majority would not do, because a node with a wiped disk and
a late starter could then found a second cluster beside the first. The member with the smallest name
coordinates:

    coordinator                                              every other member, while it is empty
      once connected to the peer:  Probe(round)        ─►
                                                       ◄─    Ready(round)
      with a Ready from every member, each for its
      current connection: picks a cluster ID, Persist
      persisted(): Formed, Found(membership) to all    ─►    Persist; persisted(): Formed
                                                       ◄─    Confirmed(cluster)

Every member that has formed sends Found to any unformed peer whose instance the membership names. So a
coordinator that crashes halfway leaves nobody behind.

Why there is never a second cluster: suppose that a coordinator persists cluster X and then loses its disk.
Its new instance founds nothing without a Ready from every member, sent to that instance on its current
connection. A member that X has reached is not empty, and sends none. A member that has sent one receives
nothing more from the old instance, because the transport replaces a peer's older connection and discards what
it still held. And X spreads only from members that have it on disk. `round` ties a Ready to the coordinator's
current connection, so a member that has restarted must send it again. If every member that knew X loses its
disk too, X is gone; this module cannot prevent that.

A node that is added to an existing cluster learns of it in the same way. Any connected member that knows its
disk to be the one that was added sends Found with the founding and the current membership. The node's log
then begins with the founding entry, like every other, and Raft delivers the rest. With `joining`, a node only
waits for this and takes no part in a bootstrap.

Crashes: a member's only durable step is Persist, which is atomic, and it reveals the cluster (through
`identity`, Found or Confirmed) only afterwards. If it restarts before that step, it is still empty and starts
over under the same instance. If it restarts after it, it has formed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

import msgspec

from raftkv.errors import ConfigError
from raftkv.model import Identity, Member, Membership
from raftkv.peers.admission import Hello
from raftkv.raft import protocol


class _Control(msgspec.Struct, frozen=True, array_like=True, tag_field="t"):
    pass


class Probe(_Control, frozen=True, tag="a"):
    """The coordinator asks whether the receiver is empty and connected to it."""

    round: str


class Ready(_Control, frozen=True, tag="r"):
    """The response to Probe from a member that is empty. It repeats the `round`."""

    round: str


class Found(_Control, frozen=True, tag="f"):
    """The cluster is founded, and the sender has its founding `membership` on disk.

    `current` is the latest membership that the sender knows to be committed, if that is a different one.
    """

    membership: Membership
    current: Membership | None = None


class Confirmed(_Control, frozen=True, tag="c"):
    """The sender has this cluster's membership on its disk."""

    cluster: str


Control = Probe | Ready | Found | Confirmed

_controls: msgspec.msgpack.Decoder[Control] = msgspec.msgpack.Decoder(Control)


def encode_control(control: Control) -> bytes:
    return msgspec.msgpack.encode(control)


def decode_control(payload: bytes | memoryview) -> Control:
    """Raises ValueError for anything but one well-formed control message."""
    try:
        return _controls.decode(payload)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ValueError(f"not a control message of this protocol version: {error}") from error


@dataclass(frozen=True, slots=True)
class SendControl:
    """Send `control` to the peer. It may be lost if the connection breaks."""

    peer: str
    control: Control


@dataclass(frozen=True, slots=True)
class Persist:
    """Write the membership to disk atomically (`identity.record_founding`), then call `persisted()`.

    `joined` is the membership that added this node, if it is not a founder.
    """

    membership: Membership
    joined: Membership | None = None


@dataclass(frozen=True, slots=True)
class Formed:
    """The cluster has formed and its membership is on this node's disk, so the engine can start."""

    membership: Membership


Action = SendControl | Persist | Formed


class _State(Enum):
    """A node only moves down this list."""

    EMPTY = auto()  # It knows of no cluster, and so may help to found one.
    PERSISTING = auto()  # It is writing the founding membership, which no peer may learn yet.
    FORMED = auto()  # That membership is on its disk.


class _ReceivedProbe(NamedTuple):
    instance: str  # the coordinator's
    round: str


class Forming:
    """The bootstrap state machine. Each event returns the actions to take, in order.

    It lives as long as the node, because a formed node still informs members that start late. `founding` is
    the membership that was on disk at startup, if any. `draw` returns 32 unpredictable hex digits.
    """

    def __init__(
        self,
        identity: Identity,
        initial_members: tuple[Member, ...],
        *,
        founding: Membership | None,
        draw: Callable[[], str],
        joining: bool = False,
    ) -> None:
        self._identity = identity
        self._joining = joining
        self._initial = tuple(sorted(initial_members, key=lambda member: member.name))
        self._names = tuple(member.name for member in self._initial)
        if founding is None:
            _check_members(identity.name, self._names)
        self._draw = draw
        self._state = _State.EMPTY if founding is None else _State.FORMED
        # These two are None exactly while the node is EMPTY.
        self._founding = founding  # the first one of the cluster
        self._current = founding  # the newest membership known to be committed
        self._connected: dict[str, Hello] = {}  # the peers with an outbound connection
        self._formed_peers: set[str] = set()  # the peers that are known to have a cluster on disk
        self._rounds: dict[str, str] = {}  # on the coordinator: the round sent to each connected peer
        self._ready: dict[str, str] = {}  # on the coordinator: the instance of each peer that is ready
        self._pending_probe: _ReceivedProbe | None = None  # on the others: the latest one

    @property
    def identity(self) -> Identity:
        """The identity that peers may see. It names the cluster only once that is on disk."""
        membership = self.membership
        return (
            self._identity
            if membership is None
            else Identity(self._identity.name, self._identity.instance, membership.cluster)
        )

    @property
    def membership(self) -> Membership | None:
        """The founding membership, once it is on disk."""
        return self._founding if self._state is _State.FORMED else None

    @property
    def coordinator(self) -> str:
        return self._names[0]

    def start(self) -> tuple[Action, ...]:
        if self._state is _State.FORMED:
            assert self._founding is not None
            return (Formed(self._founding),)
        return self._form_if_complete()

    def peer_connected(self, peer: Hello) -> tuple[Action, ...]:
        """Handles a new outbound connection, on which the peer introduced itself as `peer`."""
        self._connected[peer.name] = peer
        self._ready.pop(peer.name, None)
        if peer.cluster:
            self._formed_peers.add(peer.name)
            return ()
        self._formed_peers.discard(peer.name)
        if self._state is _State.FORMED:
            return self._send_found(peer.name)
        if self._state is _State.PERSISTING or self._joining:
            return ()
        if self.coordinator == self._identity.name:
            self._rounds[peer.name] = self._draw()
            return (SendControl(peer.name, Probe(self._rounds[peer.name])),)
        return self._send_ready() if peer.name == self.coordinator else ()

    def membership_committed(self, membership: Membership) -> tuple[Action, ...]:
        """Handles a newly committed membership, whose new members may already be connected."""
        self._current = membership
        if self._state is not _State.FORMED:
            return ()
        return tuple(action for name in sorted(self._connected) for action in self._send_found(name))

    def peer_disconnected(self, name: str) -> None:
        self._connected.pop(name, None)
        self._rounds.pop(name, None)
        self._ready.pop(name, None)

    def receive(self, sender: Hello, control: Control) -> tuple[Action, ...]:
        """Handles a control message. `sender` is the Hello of the connection that it arrived on."""
        match control:
            case Probe():
                return self._receive_probe(sender, control)
            case Ready():
                return self._receive_ready(sender, control)
            case Found():
                return self._receive_found(sender, control)
            case Confirmed():
                self._formed_peers.add(sender.name)
                self._ready.pop(sender.name, None)
                return ()

    def persisted(self) -> tuple[Action, ...]:
        """Handles the completion of the last Persist."""
        assert self._founding is not None
        assert self._state is _State.PERSISTING
        self._state = _State.FORMED
        found = [action for name in sorted(self._connected) for action in self._send_found(name)]
        confirmed = [SendControl(name, Confirmed(self._founding.cluster)) for name in sorted(self._connected)]
        return (Formed(self._founding), *found, *confirmed)

    def _receive_ready(self, sender: Hello, ready: Ready) -> tuple[Action, ...]:
        """On the coordinator, counts a Ready only if it responds to the probe on the current connection."""
        connected = self._connected.get(sender.name)
        if (
            connected is None
            or connected.instance != sender.instance
            or self._rounds.get(sender.name) != ready.round
        ):
            return ()
        self._ready[sender.name] = sender.instance
        return self._form_if_complete()

    def _form_if_complete(self) -> tuple[Action, ...]:
        """On the coordinator, founds the cluster once all members are ready and none has one already."""
        if self._state is not _State.EMPTY or self.coordinator != self._identity.name or self._joining:
            return ()
        instances = {self._identity.name: self._identity.instance, **self._ready}
        if set(instances) != set(self._names) or self._formed_peers:
            return ()
        level = min([protocol.PROTOCOL, *(self._connected[name].protocol for name in self._ready)])
        self._founding = Membership(
            self._draw(), self._initial, tuple(sorted(instances.items())), level=level
        )
        self._current = self._founding
        self._state = _State.PERSISTING
        return (Persist(self._founding),)

    def _receive_probe(self, sender: Hello, probe: Probe) -> tuple[Action, ...]:
        if sender.name != self.coordinator or self._joining:
            return ()
        self._pending_probe = _ReceivedProbe(sender.instance, probe.round)
        return self._send_ready()

    def _send_ready(self) -> tuple[Action, ...]:
        """Responds only while this node is empty and is connected to the same instance that probed it."""
        connected = self._connected.get(self.coordinator)
        if self._state is not _State.EMPTY or self._pending_probe is None or connected is None:
            return ()
        instance, round_id = self._pending_probe
        return (SendControl(self.coordinator, Ready(round_id)),) if connected.instance == instance else ()

    def _receive_found(self, sender: Hello, found: Found) -> tuple[Action, ...]:
        """Joins the sender's cluster, provided that it names both this node's disk and the sender's."""
        membership, current = found.membership, found.current or found.membership
        own = self._identity
        if current.instance(own.name) != own.instance or current.instance(sender.name) != sender.instance:
            return ()
        if self._state is _State.EMPTY:
            self._formed_peers.add(sender.name)
            self._founding, self._current = membership, current
            self._state = _State.PERSISTING
            return (Persist(membership, None if current == membership else current),)
        assert self._founding is not None
        if self._founding.cluster == membership.cluster:
            self._formed_peers.add(sender.name)
            if self._state is _State.FORMED and sender.name in self._connected:
                return (SendControl(sender.name, Confirmed(membership.cluster)),)
        return ()

    def _send_found(self, name: str) -> tuple[Action, ...]:
        """Tells a peer about the cluster, if the peer has none and its disk is a member."""
        assert self._founding is not None
        assert self._current is not None
        peer = self._connected[name]
        if name in self._formed_peers or self._current.instance(name) != peer.instance:
            return ()
        current = None if self._current == self._founding else self._current
        return (SendControl(name, Found(self._founding, current)),)

    def waiting_for(self, problem: Callable[[str], str]) -> tuple[str, ...]:
        """Describes each thing that this node is waiting for. Returns () once it has formed.

        `problem(peer)` says why the connection to a peer is down (`Transport.problem`).
        """
        if self._state is _State.FORMED:
            return ()
        if self._state is _State.PERSISTING:
            return ("its own disk, to write the membership",)
        if self._joining:
            return (f"a cluster that it is added to (raftkv member add {self._identity.name} …)",)
        waits = [reason for name in self._names if (reason := self._wait_for(name, problem))]
        return tuple(waits) or (f"{self.coordinator}, which coordinates, to found the cluster",)

    def _wait_for(self, name: str, problem: Callable[[str], str]) -> str:
        if name == self._identity.name:
            return ""
        if name not in self._connected:
            return f"{name}: {problem(name) or 'not connected'}"
        if name in self._formed_peers:
            return f"{name}: has formed a cluster already, and should send this node its membership"
        if self.coordinator == self._identity.name and name not in self._ready:
            return f"{name}: has not connected back to this node yet"
        return ""


def _check_members(name: str, names: tuple[str, ...]) -> None:
    if name not in names:
        raise ConfigError(
            f"the members are {', '.join(names) or 'none'}, but this node is called {name}: "
            f"add --member {name}=…, or correct --name"
        )
    if len(set(names)) != len(names):
        raise ConfigError(f"the members {', '.join(names)} contain a duplicate")
