"""Cluster bootstrap: how the initial members agree on a new cluster, exactly once. No I/O.

A node has *formed* once the cluster's first, or *founding*, membership is on its disk.

Every initial member must be present and empty. A majority would not do, because a node with a wiped disk and
a late starter could then bootstrap a second cluster beside the first. The member with the smallest name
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
Its new instance bootstraps nothing without a Ready from every member, sent to that instance on its current
connection. A member that has persisted X is not empty, and sends no Ready. A member that has sent a Ready
receives nothing more from the coordinator's old instance, because the transport replaces a peer's older
connection and discards what it still held. And X spreads only from members that have it on disk. `round` ties
a Ready to the coordinator's current connection, so a member that has restarted must send it again. If every
member that knew X loses its disk too, X is gone; this module cannot prevent that.

A node that is added to an existing cluster learns of it in the same way. Any connected member that knows its
disk to be the one that was added sends Found with the founding and the current membership. The node's log
then begins with the founding entry, like every other, and Raft delivers the rest. With `joining`, a node only
waits for this and takes no part in a bootstrap.

A member's Ready also says what it has found in its backup store, and the coordinator proceeds only if all
agree. So one member with an unmounted store, or without one, can't make the cluster start empty. If there is
a backup, the members wait (`node/empty_store.py`). With `auto_restore`, each instead restores it before its
Persist, the coordinator first (`node/auto_restore.py`).

No member may join a restored cluster with an empty log, because a majority of those could elect a leader
without the data. That danger ends when the cluster commits a later membership, which shows that a majority
has the data. A member that is still empty then joins like one that was added.

Crashes: a member's only durable step is Persist, which is atomic, and it reveals the cluster (through
`identity`, Found or Confirmed) only afterwards. If it restarts before that step, it is still empty and starts
over under the same instance. If it restarts after it, it has formed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from raftkv.errors import ConfigError
from raftkv.model import Identity, Member, Membership
from raftkv.node.peers.admission import Hello
from raftkv.raft import protocol


class Undecided(msgspec.Struct, frozen=True, tag=True):
    """A member can neither restore nor start empty, as long as its check of the store has not passed."""


class NoBackup(msgspec.Struct, frozen=True, tag=True):
    """A member would start empty, because it has found no backup or has no backup store."""


class HasBackup(msgspec.Struct, frozen=True, tag=True):
    """A member would restore from the backup store with this ID."""

    store: str


Finding = Undecided | NoBackup | HasBackup
UNDECIDED: Final = Undecided()
NO_BACKUP: Final = NoBackup()


class _Control(msgspec.Struct, frozen=True, array_like=True, tag_field="t"):
    pass


class Probe(_Control, frozen=True, tag="a"):
    """The coordinator asks whether the receiver is empty and connected to it."""

    round: str


class Ready(_Control, frozen=True, tag="r"):
    """The response to Probe from a member that is empty. It repeats the `round`.

    `encoded_finding` is the ID of the store for HasBackup, "" for NoBackup, and None for Undecided.
    """

    round: str
    encoded_finding: str | None = ""

    @classmethod
    def of(cls, round: str, finding: Finding) -> Ready:
        if isinstance(finding, HasBackup):
            return cls(round, finding.store)
        return cls(round, "" if finding == NO_BACKUP else None)

    @property
    def finding(self) -> Finding:
        if self.encoded_finding is None:
            return UNDECIDED
        return HasBackup(self.encoded_finding) if self.encoded_finding else NO_BACKUP


class Found(_Control, frozen=True, tag="f"):
    """The cluster is bootstrapped, and the sender has its founding `membership` on disk.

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
    """Write the membership to disk (`join_cluster` in `node/data_directory.py`), then call `persisted()`.

    `joined` is the membership that added this node, if it is not an initial member.
    """

    membership: Membership
    joined: Membership | None = None


@dataclass(frozen=True, slots=True)
class Formed:
    """The cluster has formed and its membership is on this node's disk, so the engine can start."""

    membership: Membership


Action = SendControl | Persist | Formed


class _ReceivedProbe(NamedTuple):
    instance: str  # the coordinator's
    round: str


@dataclass(slots=True)
class _Empty:
    """The node knows of no cluster, and so may help to bootstrap one."""

    # On the coordinator: the round that was sent on each current connection, and each response's finding.
    rounds: dict[str, str] = field(default_factory=dict)
    ready: dict[str, Finding] = field(default_factory=dict)
    # On the others: the latest probe. It is kept, because the connection for the response may come later.
    probe: _ReceivedProbe | None = None
    finding: Finding = UNDECIDED  # With a backup store: the latest inspection's result.
    offered: Membership | None = None  # a restored cluster that this node joins once it has the state too
    staged: Membership | None = None  # the cluster whose state this node has restored


@dataclass(slots=True)
class _Persisting:
    """The node is writing the initial membership, which no peer may learn yet."""

    founding: Membership
    current: Membership  # the newest one known to be committed


@dataclass(slots=True)
class _Durable:
    """The node has formed: the initial membership is on its disk."""

    founding: Membership
    current: Membership  # the newest one known to be committed


class Forming:
    """The bootstrap state machine: `_Empty`, then `_Persisting`, then `_Durable`, and never back. Each event
    returns the actions to take, in order.

    It lives as long as the node, because a formed node still informs members that start late. `founding` is
    the membership that was on disk at startup, if any. `generate` returns 32 unpredictable hex digits.
    """

    def __init__(
        self,
        identity: Identity,
        initial_members: tuple[Member, ...],
        *,
        founding: Membership | None,
        generate: Callable[[], str],
        joining: bool = False,
        has_store: bool = False,
        auto_restore: bool = False,
    ) -> None:
        self._inspects_store = has_store or auto_restore
        self._auto_restore = auto_restore
        self._identity = identity
        self._joining = joining
        self._initial = tuple(sorted(initial_members, key=lambda member: member.name))
        self._names = tuple(member.name for member in self._initial)
        if founding is None:
            _check_members(identity.name, self._names)
        self._generate = generate
        self._state: _Empty | _Persisting | _Durable = (
            _Empty() if founding is None else _Durable(founding, current=founding)
        )
        self._connected: dict[str, Hello] = {}  # the peers with an outbound connection
        self._formed_peers: set[str] = set()  # the peers that are known to have a cluster on disk

    @property
    def identity(self) -> Identity:
        """The identity that peers may see. It names the cluster only once that is on disk."""
        if not isinstance(self._state, _Durable):
            return self._identity
        return Identity(self._identity.name, self._identity.instance, self._state.founding.cluster)

    @property
    def membership(self) -> Membership | None:
        """The initial membership, once it is on disk."""
        return self._state.founding if isinstance(self._state, _Durable) else None

    @property
    def _coordinator(self) -> str:
        return self._names[0]

    @property
    def _coordinates(self) -> bool:
        return not self._joining and self._coordinator == self._identity.name

    @property
    def is_empty(self) -> bool:
        return isinstance(self._state, _Empty)

    @property
    def connected_disks(self) -> dict[str, str]:
        """The instance of this node and of each connected peer, by name."""
        peers = {name: peer.instance for name, peer in self._connected.items()}
        return {self._identity.name: self._identity.instance, **peers}

    @property
    def all_are_empty(self) -> bool:
        """Whether every initial member is connected and has no cluster. Only then does the store matter."""
        all_are_present = self.connected_disks.keys() == set(self._names)
        return self.is_empty and all_are_present and not self._joining and not self._formed_peers

    @property
    def wanted_restore(self) -> Membership | None:
        """The cluster whose state this node must restore now, after which it calls `restored`. On the
        coordinator, its ID is empty, because the restore chooses that."""
        state = self._state
        if not isinstance(state, _Empty):
            return None
        proposed = self._proposed(state)
        all_would_restore = proposed is not None and isinstance(self._agreed_finding(state), HasBackup)
        return proposed if all_would_restore else state.offered

    @property
    def restoring_peers(self) -> Collection[str]:
        """The connected peers that have yet to restore the cluster that this node has formed."""
        state = self._state
        if not isinstance(state, _Durable) or not _needs_restore(state.founding, state.current):
            return ()
        return self._connected.keys() - self._formed_peers

    def inspected(self, finding: Finding) -> tuple[Action, ...]:
        """Handles the result of inspecting the backup store while `all_are_empty`."""
        state = self._state
        if not isinstance(state, _Empty):
            return ()
        state.finding = finding
        return (*self._send_ready(state), *self._found_if_all_ready(state))

    def restored(self, founding: Membership) -> tuple[Action, ...]:
        """Handles the completion of a `wanted_restore`, whose state Persist can now install."""
        state = self._state
        if not isinstance(state, _Empty):
            return ()
        state.staged = founding
        return self._persist(founding) if founding == state.offered else self._found_if_all_ready(state)

    def start(self) -> tuple[Action, ...]:
        """Handles the node's start. A sole member bootstraps its cluster at once."""
        if isinstance(self._state, _Empty):
            return self._found_if_all_ready(self._state)
        return (Formed(self._state.founding),) if isinstance(self._state, _Durable) else ()

    def peer_connected(self, peer: Hello) -> tuple[Action, ...]:
        """Handles a new outbound connection, on which the peer introduced itself as `peer`."""
        state = self._state
        self._connected[peer.name] = peer
        if isinstance(state, _Empty):
            state.ready.pop(peer.name, None)
        if peer.cluster:
            self._formed_peers.add(peer.name)
            return ()
        self._formed_peers.discard(peer.name)
        if isinstance(state, _Empty) and self._is_offer_void(state):
            state.offered = None
        match state:
            case _Durable():
                return self._send_found(state, [peer.name])
            case _Empty() if self._coordinates:
                state.rounds[peer.name] = self._generate()
                return (SendControl(peer.name, Probe(state.rounds[peer.name])),)
            case _Empty() if peer.name == self._coordinator:
                return self._send_ready(state)
        return ()

    def peer_disconnected(self, name: str) -> None:
        self._connected.pop(name, None)
        if isinstance(self._state, _Empty):
            self._state.rounds.pop(name, None)
            self._state.ready.pop(name, None)
            self._state.finding = UNDECIDED  # The store may change before all members are present again.

    def membership_committed(self, membership: Membership) -> tuple[Action, ...]:
        """Handles a newly committed membership, whose new members may already be connected."""
        state = self._state
        if isinstance(state, _Empty):
            return ()
        state.current = membership
        return self._send_found(state, sorted(self._connected)) if isinstance(state, _Durable) else ()

    def receive(self, sender: Hello, control: Control) -> tuple[Action, ...]:
        """Handles a control message. `sender` is the Hello of the connection that it arrived on."""
        state = self._state
        match control:
            case Probe() if isinstance(state, _Empty):
                return self._receive_probe(state, sender, control)
            case Ready() if isinstance(state, _Empty):
                return self._receive_ready(state, sender, control)
            case Found():
                return self._receive_found(sender, control)
            case Confirmed():
                self._formed_peers.add(sender.name)
        return ()

    def persisted(self) -> tuple[Action, ...]:
        """Handles the completion of Persist."""
        assert isinstance(self._state, _Persisting)
        self._state = state = _Durable(self._state.founding, self._state.current)
        peers = sorted(self._connected)
        confirmed = [SendControl(name, Confirmed(state.founding.cluster)) for name in peers]
        return (Formed(state.founding), *self._send_found(state, peers), *confirmed)

    def _is_offer_void(self, state: _Empty) -> bool:
        """Whether the members that had restored the offered cluster have lost their disks again. This node
        would be its only member with data, whereas together they can start over."""
        offered = state.offered
        return offered is not None and self.all_are_empty and dict(offered.instances) != self.connected_disks

    def _is_connected_to(self, name: str, instance: str) -> bool:
        return name in self._connected and self._connected[name].instance == instance

    def _receive_probe(self, state: _Empty, sender: Hello, probe: Probe) -> tuple[Action, ...]:
        if sender.name != self._coordinator or self._joining:
            return ()
        state.probe = _ReceivedProbe(sender.instance, probe.round)
        return self._send_ready(state)

    def _send_ready(self, state: _Empty) -> tuple[Action, ...]:
        """Responds to the latest probe, but only to the instance of the coordinator that sent it."""
        if state.probe is None or not self._is_connected_to(self._coordinator, state.probe.instance):
            return ()
        return (SendControl(self._coordinator, Ready.of(state.probe.round, self._own_finding(state))),)

    def _own_finding(self, state: _Empty) -> Finding:
        if state.offered is not None:
            return UNDECIDED  # It is about to join that cluster, so it must not agree to another.
        return state.finding if self._inspects_store else NO_BACKUP

    def _agreed_finding(self, state: _Empty) -> Finding:
        own = self._own_finding(state)
        return own if all(finding == own for finding in state.ready.values()) else UNDECIDED

    def _receive_ready(self, state: _Empty, sender: Hello, ready: Ready) -> tuple[Action, ...]:
        """Counts a Ready only if it responds to the probe on the current connection."""
        is_current = state.rounds.get(sender.name) == ready.round
        if not is_current or not self._is_connected_to(sender.name, sender.instance):
            return ()
        state.ready[sender.name] = ready.finding
        return self._found_if_all_ready(state)

    def _found_if_all_ready(self, state: _Empty) -> tuple[Action, ...]:
        """On the coordinator, bootstraps the cluster once all members are ready and none has one already."""
        proposed, staged = self._proposed(state), state.staged
        if proposed is None:
            return ()
        all_restore = all(peer.auto_restore for peer in self._connected.values())
        if staged is not None and staged.instances == proposed.instances and all_restore:
            return self._persist(staged)
        state.staged = None  # The next restore overwrites it.
        if self._agreed_finding(state) != NO_BACKUP:
            return ()
        return self._persist(msgspec.structs.replace(proposed, cluster=self._generate()))

    def _proposed(self, state: _Empty) -> Membership | None:
        """Returns the founding membership without an ID, if this node coordinates and all have responded."""
        own = self._identity
        all_are_ready = {*state.ready, own.name} == set(self._names)
        if not self._coordinates or not all_are_ready or self._formed_peers:
            return None
        peers = [self._connected[name] for name in state.ready]
        instances = sorted([(own.name, own.instance), *((peer.name, peer.instance) for peer in peers)])
        level = min([protocol.PROTOCOL, *(peer.protocol for peer in peers)])
        return Membership("", self._initial, tuple(instances), level=level)

    def _persist(self, founding: Membership) -> tuple[Action, ...]:
        self._state = _Persisting(founding, current=founding)
        return (Persist(founding),)

    def _receive_found(self, sender: Hello, found: Found) -> tuple[Action, ...]:
        """Joins the sender's cluster, provided that it names both this node's disk and the sender's. A node
        that has formed that cluster already confirms it, so that the sender stops offering it."""
        founding, current = found.membership, found.current or found.membership
        own, state = self._identity, self._state
        if current.instance(own.name) != own.instance or current.instance(sender.name) != sender.instance:
            return ()
        if not isinstance(state, _Empty) and state.founding.cluster != founding.cluster:
            return ()
        self._formed_peers.add(sender.name)
        match state:
            case _Empty() if _needs_restore(founding, current):
                state.offered = founding
            case _Empty():
                self._state = _Persisting(founding, current)
                return (Persist(founding, joined=None if current == founding else current),)
            case _Durable() if sender.name in self._connected:
                return (SendControl(sender.name, Confirmed(founding.cluster)),)
        return ()

    def _send_found(self, state: _Durable, peers: list[str]) -> tuple[Action, ...]:
        """Tells these connected peers about the cluster, if they have none and their disks are members."""
        found = Found(state.founding, None if state.current == state.founding else state.current)
        return tuple(
            SendControl(name, found)
            for name in peers
            if name not in self._formed_peers
            and state.current.instance(name) == self._connected[name].instance
            and (self._connected[name].auto_restore or not _needs_restore(state.founding, state.current))
        )

    def waiting_for(self, problem: Callable[[str], str]) -> tuple[str, ...]:
        """Describes each thing that this node is waiting for. Returns () once it has formed.

        `problem(peer)` says why the connection to a peer is down (`Transport.problem`).
        """
        if isinstance(self._state, _Durable):
            return ()
        if isinstance(self._state, _Persisting):
            return ("its own disk, to write the membership",)
        if self._joining:
            wait = f"a cluster that it is added to (raftkv member add {self._identity.name} …)"
            if self._auto_restore:
                wait += ". If every member has lost its data, --auto-restore needs all to run without --join"
            return (wait,)
        waits = []
        for name in self._names:
            if name == self._identity.name:
                continue
            if name not in self._connected:
                waits.append(f"{name}: {problem(name) or 'not connected'}")
            elif name in self._formed_peers and self._state.offered is not None:
                return ("its automatic restore to finish",)
            elif name in self._formed_peers:
                waits.append(
                    f"{name}: has formed a cluster already, and should send this node its membership"
                    + self._option_advice(name)
                )
            elif disagreement := self._disagreement(self._state, name):
                waits.append(f"{name}: {disagreement}")
            elif self._coordinates and name not in self._state.ready:
                waits.append(f"{name}: has not connected back to this node yet")
        if not waits and self._own_finding(self._state) == UNDECIDED:
            return ("its check of the backup store",)
        if not waits and self._coordinates:
            return ("its automatic restore to finish",)
        has_backup = isinstance(self._state.finding, HasBackup)
        task = "restore the backup. Its log has the details" if has_backup else "bootstrap the cluster"
        return tuple(waits) or (f"{self._coordinator}, the coordinator, to {task}",)

    def _option_advice(self, name: str) -> str:
        if self._auto_restore or not self._connected[name].auto_restore:
            return ""
        return ". If that cluster is being restored, start this node with --auto-restore too"

    def _disagreement(self, state: _Empty, name: str) -> str:
        """Says how a connected, empty peer differs from this node about the backup, or returns ""."""
        own, restores = self._own_finding(state), self._connected[name].auto_restore
        if isinstance(own, HasBackup) and not restores:
            return (
                "there is a backup to restore, but it runs without --auto-restore. Start every member with "
                "that option"
            )
        if restores and not self._auto_restore and state.ready.get(name) != NO_BACKUP:
            return "it has --auto-restore. If there is a backup, start this node with that option too"
        if own == UNDECIDED or state.ready.get(name, own) == own:
            return ""
        if state.ready[name] == UNDECIDED:
            return "its check of the backup store has not passed yet. Its log has the details"
        return "it finds other backups than this node. Give both the same --snapshots, and mount that store"


def _needs_restore(founding: Membership, current: Membership) -> bool:
    """Whether an empty disk that the membership names must restore the state itself."""
    return bool(founding.predecessors) and current == founding


def _check_members(name: str, names: tuple[str, ...]) -> None:
    if name not in names:
        raise ConfigError(
            f"the members are {', '.join(names) or 'none'}, but this node is called {name}: "
            f"add --member {name}=…, or correct --name"
        )
    if len(set(names)) != len(names):
        raise ConfigError(
            f"the members {', '.join(names)} contain a duplicate: give each --member a unique name"
        )
