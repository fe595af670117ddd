"""Mutual challenge-response authentication between members, and the rules for admitting a peer. No I/O.

Both ends hold the cluster secret. Each proves it with an HMAC-SHA256 over both nonces, so that neither a
replayed nor a reflected handshake passes. The secret itself is never sent. During a rotation, the acceptor
tries several secrets, and the connection uses the one that verifies the dialer's statement.

    dialer                                                        acceptor
      greeting  = "RAFTKV" | version u8 | role u8 'D' | nonce 32      ─────►       40 bytes
                                                                      ◄─────       greeting, role 'A'
      statement = length u16 | mac 32 | payload (length bytes)        ─────►       payload: `Hello`
                                                                      ◄─────       statement: `HelloReply`
      frames (`frames.py`)                                            ─────►       only pongs come back

    keys: base      = HMAC(secret, "raftkv raft port 1" | dialer's greeting | acceptor's greeting)
          hello     = HMAC(base, "dialer hello")          MAC of the dialer's statement, over length | payload
          reply     = HMAC(base, "acceptor answer")       MAC of the acceptor's statement, over the dialer's
                                                          whole statement | length | payload
          frames    = HMAC(base, "dialer frames")         for this connection and this direction only

All integers are little endian. Payloads are msgpack, and are decoded and checked against their schema only
after their MAC is verified. Until then, only fields at fixed offsets are read: magic, version, role, nonce,
and a length of at most `STATEMENT_BYTES_MAX`.

Reflection is prevented three ways: the role is part of the greeting, the two statements have different keys,
and a node rejects its own name and its own nonce. A relay cannot redirect a dialer either, because the hello
names its target.

The magic and the version keep their offsets in every future version, so that an older node can report that
its peer is newer. The MACs cover the version, like the rest of the greeting.

Once a peer has proven the secret, `admit` checks that it is the member that it claims to be. A refusal is
sent to the peer under the same MAC, and tells the operator what to do.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Annotated, TypeVar

import msgspec

from raftkv.model import Identity, Member, Membership
from raftkv.peers import frames
from raftkv.raft import protocol

VERSION = 1
NONCE_BYTES = 32
STATEMENT_BYTES_MAX = 16 * 1024  # nine members with the longest names and addresses take 10 KiB
_REASON_CHARACTERS_MAX = 4096
SECRET_BYTES_MIN = 16
DUPLICATE = "duplicate"  # the code of a refusal; see `check_duplicate`

_MAGIC = b"RAFTKV"
_DIALER = ord("D")
_ACCEPTOR = ord("A")
_GREETING = struct.Struct(f"<{len(_MAGIC)}sBB{NONCE_BYTES}s")
_LENGTH = struct.Struct("<H")
_MAC_BYTES = 32
_STATEMENT_HEADER_BYTES = _LENGTH.size + _MAC_BYTES


class HandshakeFailed(Exception):
    """The peer could not be authenticated, or does not speak this protocol.

    Write `reply` before closing the connection. It tells a peer of another version which one this node
    speaks.
    """

    def __init__(self, reason: str, *, reply: bytes = b"") -> None:
        super().__init__(reason)
        self.reply = reply


# --- introductions and admission ------------------------------------------------------------------------

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
_Instance = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]
_Cluster = Annotated[str, msgspec.Meta(pattern=r"\A(?:[0-9a-f]{32})?\Z")]


class Hello(msgspec.Struct, frozen=True, array_like=True):
    """How one end of a connection introduces itself.

    `target` is the node that the sender means to reach, and `me` holds the addresses that the sender was
    started with. It supports the protocols from `protocol_min` to `protocol`, and frame forms up to
    `frame_form`. `process` is a random ID of this run of the node. Older releases neither send nor read it.

    Before the cluster has formed, `cluster` is empty, `members` lists the configured members by name, and
    `joining` says that the sender waits to be added to an existing cluster. Afterwards, `membership` is the
    latest one that the sender's log has committed.
    """

    protocol: int
    release: Annotated[str, msgspec.Meta(max_length=64)]
    cluster: _Cluster
    name: _Name
    instance: _Instance
    target: _Name
    members: tuple[Member, ...] = ()
    membership: Membership | None = None
    me: Member | None = None
    joining: bool = False
    protocol_min: int = 1
    frame_form: int = 1
    process: Annotated[str, msgspec.Meta(max_length=64)] = ""


class Refusal(msgspec.Struct, frozen=True, array_like=True):
    """Why one node rejects another. `code` is stable, and `reason` tells an operator what to do.

    `proven` marks a duplicate that is more than a suspicion. Older releases neither send nor read it.
    """

    code: Annotated[str, msgspec.Meta(max_length=64)]
    reason: Annotated[str, msgspec.Meta(max_length=_REASON_CHARACTERS_MAX)]
    proven: bool = False


class HelloReply(msgspec.Struct, frozen=True, array_like=True):
    hello: Hello
    refusal: Refusal | None = None


@dataclass(frozen=True, slots=True)
class AdmissionState:
    """What a node knows when it decides whether to admit a peer.

    `membership` is the latest committed one, and overrides the configured `initial_members`. `effective` is
    the latest one in the log, committed or not. `reported` holds newer ones that peers have sent.
    `departing` has the disks of removed members that are finishing their requests.
    """

    identity: Identity
    membership: Membership | None
    initial_members: tuple[Member, ...]
    effective: Membership | None = None
    joining: bool = False
    reported: tuple[Membership, ...] = ()
    departing: frozenset[str] = frozenset()

    def hello(self, *, target: str, release: str, process: str = "") -> Hello:
        identity = self.identity
        formed = bool(identity.cluster)
        members = () if formed else tuple(sorted(self.initial_members, key=lambda m: m.name))
        own = next((member for member in self.initial_members if member.name == identity.name), None)
        return Hello(
            protocol.PROTOCOL,
            release,
            identity.cluster,
            identity.name,
            identity.instance,
            target,
            members,
            self.membership if formed else None,
            own,
            self.joining and not formed,
            protocol.PROTOCOL_MIN,
            frames.FORM,
            process,
        )


def check_admission(hello: Hello, admission_state: AdmissionState) -> Refusal | None:
    """Admits the peer if `admit` does so under any membership that may be current.

    Those are this node's own and any newer ones that peers report, so a node that was away admits the members
    that were added in the meantime. A reported membership can only admit a peer, never exclude one.
    """
    identity, committed, effective = (
        admission_state.identity,
        admission_state.membership,
        admission_state.effective,
    )
    if committed is None:
        return admit(hello, identity, None, admission_state.initial_members, joining=admission_state.joining)
    if hello.instance in admission_state.departing and hello.target == identity.name:
        return None
    own = (
        [committed] if effective is None or effective.version <= committed.version else [effective, committed]
    )
    reported = [
        membership
        for membership in (hello.membership, *admission_state.reported)
        if membership and membership.version > committed.version
    ]
    refusals = [admit(hello, identity, view, ()) for view in (*own, *reported)]
    return None if None in refusals else refusals[0]


def admit(
    hello: Hello,
    own: Identity,
    membership: Membership | None,
    initial: tuple[Member, ...],
    *,
    joining: bool = False,
) -> Refusal | None:
    """Returns None if the peer is the member that it claims to be, or else the first rule that it breaks.

    A node that has not formed yet has no `membership`. It admits every initial member, and every member of a
    cluster that includes it, which is how it learns of its cluster (`forming.py`).
    """
    own_name, peer = own.name, hello.name
    if peer == own_name:
        return Refusal(
            "own_name",
            f"a node called {peer} is dialing the node {own_name}: give each node a name of its own, and "
            "check that no member's address leads back to the node itself",
        )
    if hello.target != own_name:
        return Refusal(
            "wrong_target",
            f"{peer} dialed {hello.target} but reached {own_name}: correct the raft address of "
            f"{hello.target} in the members that {peer} was given",
        )
    if own.cluster and hello.cluster and own.cluster != hello.cluster:
        return Refusal(
            "other_cluster",
            f"{peer} belongs to cluster {hello.cluster}, {own_name} to cluster {own.cluster}: correct the "
            "members or the data directory of the one that is misconfigured",
        )
    refusal = _admit_protocol(hello, own_name, membership)
    if refusal is not None:
        return refusal
    if membership is None:
        return _admit_unformed(hello, own, initial, joining)
    return _admit_formed(hello, own_name, membership)


def _admit_protocol(hello: Hello, own_name: str, membership: Membership | None) -> Refusal | None:
    peer, oldest, newest = hello.name, hello.protocol_min, hello.protocol
    if membership is not None and newest < membership.level:
        return Refusal(
            "old_release",
            f"cluster {membership.cluster} has reached level {membership.level} of the protocol, and {peer} "
            f"speaks {newest} at most (release {hello.release}): upgrade {peer}",
        )
    if newest >= protocol.PROTOCOL_MIN and oldest <= protocol.PROTOCOL:
        return None
    behind = peer if newest < protocol.PROTOCOL_MIN else own_name
    return Refusal(
        "other_protocol",
        f"{peer} speaks the protocols {oldest} to {newest} (release {hello.release}), {own_name} "
        f"{protocol.PROTOCOL_MIN} to {protocol.PROTOCOL}: upgrade {behind}, one release after the other",
    )


def _admit_unformed(
    hello: Hello, own: Identity, initial: tuple[Member, ...], joining: bool
) -> Refusal | None:
    own_name = own.name
    if hello.membership is not None and hello.membership.instance(own_name) in ("", own.instance):
        return None
    if not hello.cluster and (joining or hello.joining):
        joiner = own_name if joining else hello.name
        return Refusal(
            "joining",
            f"{joiner} was started with --join: it waits for an existing cluster, and founds none with "
            f"{hello.name if joining else own_name}, which has not formed",
        )
    if joining:
        return Refusal(
            "not_added",
            f"{own_name} waits to be added to the cluster of {hello.name}: raftkv member add {own_name} …, "
            f"or raftkv member replace {own_name} if it is a member that has lost its disk",
        )
    if hello.name not in {member.name for member in initial}:
        return Refusal(
            "unknown_name",
            f"{own_name} was started without a member {hello.name} (it knows {_listed(initial)}): "
            "start every node with the same members",
        )
    if not hello.cluster and tuple(hello.members) != tuple(sorted(initial, key=lambda m: m.name)):
        return Refusal(
            "other_members",
            f"{hello.name} was started with the members {_listed(hello.members)}, {own_name} with "
            f"{_listed(initial)}: give every node the same names, raft addresses and client URLs",
        )
    return None


def _admit_formed(hello: Hello, own_name: str, membership: Membership) -> Refusal | None:
    peer = hello.name
    if peer not in {member.name for member in membership.members}:
        return Refusal(
            "unknown_name",
            f"cluster {membership.cluster} has no member {peer} (it has {_listed(membership.members)}): "
            f"add {peer} to the cluster first (raftkv member add {peer} …), or correct its name",
        )
    known = membership.instance(peer)
    if known in ("", hello.instance):
        return None  # "": the leader will record this disk as the added member's
    if not hello.cluster:
        return Refusal(
            "empty_disk",
            f"the disk of {peer} is empty, but cluster {membership.cluster} knows {peer} with another disk "
            f"(instance {known}): put back its data directory as it was last, or re-admit {peer} to the "
            f"cluster (raftkv member replace {peer}, or raftkv init --replace {peer}) and then start it "
            "again. It may not continue under its old name by itself, because it has lost its votes and "
            "entries. If the others have no quorum without it, see raftkv cluster recover --help",
        )
    return Refusal(
        "other_instance",
        f"{peer} runs on the disk of instance {hello.instance}, but cluster {membership.cluster} knows it as "
        f"instance {known}: start {peer} with its own data directory, not with a copy or an older one",
    )


def check_duplicate(
    hello: Hello, connected: Hello | None, both_run: Callable[[Hello], bool]
) -> Refusal | None:
    """Refuses a second process with the disk of a member that is `connected`, such as a cloned machine.

    Each would vote and acknowledge entries in the member's name, and know nothing of the other's promises.
    A member that has merely restarted looks the same while its old connection lasts. So the refusal is
    `proven` only if `both_run(hello)`.
    """
    if connected is None or connected.instance != hello.instance:
        return None
    if (connected.process, connected.me) == (hello.process, hello.me):
        return None
    where = "" if connected.me is None else f" at {connected.me.peer}"
    if not both_run(hello):
        return Refusal(
            DUPLICATE,
            f"an earlier process of {hello.name}{where} still has a connection, which is being checked. If "
            f"{hello.name} has only restarted or moved, it is admitted in a few seconds",
        )
    return Refusal(
        DUPLICATE,
        f"two processes claim to be {hello.name} with the same data directory, and the one{where} still "
        "responds. If this one runs on a copy, such as a cloned machine, stop it and delete the copy. If "
        f"the other one is the copy, it has the newer data by now: keep it, or replace {hello.name}",
        proven=True,
    )


def _listed(members: tuple[Member, ...]) -> str:
    by_name = sorted(members, key=lambda member: member.name)
    return ", ".join(f"{member.name}={member.peer},{member.client_url}" for member in by_name) or "none"


# --- the protocol: bytes in, events out -----------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Send:
    """Bytes to write to the peer."""

    data: bytes


@dataclass(frozen=True, slots=True)
class Established:
    """The peer has proven `secret`, and each end has admitted the other. Frames follow."""

    peer: Hello
    frame_key: bytes = field(repr=False)
    secret: bytes = field(repr=False)

    @property
    def frame_form(self) -> int:
        return min(self.peer.frame_form, frames.FORM)


@dataclass(frozen=True, slots=True)
class Refused:
    """The peer has proven the secret, but this node rejects it or, with `by_peer`, is rejected by it."""

    peer: Hello
    refusal: Refusal
    by_peer: bool


Event = Send | Established | Refused
AdmissionCheck = Callable[[Hello], Refusal | None]


class Dialer:
    """The client side. Send `greeting`, then feed it what arrives until Established, Refused or an error.

    `hello` introduces this node to the peer `hello.target`, and `check_admission` decides whether to admit
    that peer.
    """

    def __init__(self, *, secret: bytes, nonce: bytes, hello: Hello, check_admission: AdmissionCheck) -> None:
        self.greeting = _GREETING.pack(_MAGIC, VERSION, _DIALER, _checked_nonce(nonce))
        self._nonce = nonce
        self._secret = secret
        self._hello = hello
        self._check_admission = check_admission
        self._received = _Received()
        self._keys: _Keys | None = None
        self._statement = b""

    def feed(self, data: bytes) -> tuple[Event, ...]:
        """Raises HandshakeFailed, after which the connection must be closed."""
        self._received.add(data)
        events: list[Event] = []
        if self._keys is None:
            greeting = self._received.take_greeting(_ACCEPTOR, own_nonce=self._nonce)
            if greeting is None:
                return ()
            self._keys = _Keys(self._secret, dialer=self.greeting, acceptor=greeting)
            self._statement = _statement(self._keys.hello, b"", msgspec.msgpack.encode(self._hello))
            events.append(Send(self._statement))
        payload = self._received.take_statement((self._keys.reply,), self._statement)
        if payload is not None:
            events.append(self._finish(_decode(payload, _reply_decoder), self._keys))
        return tuple(events)

    def _finish(self, reply: HelloReply, keys: _Keys) -> Event:
        self._received.expect_nothing_more()
        if reply.refusal is not None:
            return Refused(reply.hello, reply.refusal, by_peer=True)
        if reply.hello.name != self._hello.target:
            refusal: Refusal | None = Refusal(
                "wrong_target",
                f"{self._hello.name} dialed {self._hello.target}, but {reply.hello.name} responded: correct "
                f"the raft address of {self._hello.target} in the members of {self._hello.name}",
            )
        else:
            refusal = self._check_admission(reply.hello)
        if refusal is not None:
            return Refused(reply.hello, refusal, by_peer=False)
        return Established(reply.hello, keys.frames, keys.secret)


class Acceptor:
    """The server side. Feed it what arrives until Established, Refused or an error.

    The peer must know one of `secrets`. Once it is authenticated, `introduce(name)` creates this node's
    Hello.
    """

    def __init__(
        self,
        *,
        secrets: Sequence[bytes],
        nonce: bytes,
        introduce: Callable[[str], Hello],
        check_admission: AdmissionCheck,
    ) -> None:
        self._greeting = _GREETING.pack(_MAGIC, VERSION, _ACCEPTOR, _checked_nonce(nonce))
        self._nonce = nonce
        self._secrets = secrets
        self._introduce = introduce
        self._check_admission = check_admission
        self._received = _Received()
        self._keys: tuple[_Keys, ...] = ()  # one per secret, once the peer's greeting has arrived

    def feed(self, data: bytes) -> tuple[Event, ...]:
        """Raises HandshakeFailed, after which the connection must be closed."""
        self._received.add(data)
        events: list[Event] = []
        if not self._keys:
            try:
                greeting = self._received.take_greeting(_DIALER, own_nonce=self._nonce)
            except _OtherVersion as error:
                raise HandshakeFailed(str(error), reply=self._greeting) from None
            if greeting is None:
                return ()
            self._keys = tuple(
                _Keys(secret, dialer=greeting, acceptor=self._greeting) for secret in self._secrets
            )
            events.append(Send(self._greeting))
        payload = self._received.take_statement([keys.hello for keys in self._keys], b"")
        if payload is not None:
            keys = self._keys[self._received.last_key]
            events.extend(self._finish(_decode(payload, _hello_decoder), keys))
        return tuple(events)

    def _finish(self, hello: Hello, keys: _Keys) -> tuple[Event, Event]:
        self._received.expect_nothing_more()
        refusal = self._check_admission(hello)
        if refusal is not None:  # the reason may list many long addresses
            refusal = Refusal(refusal.code, refusal.reason[:_REASON_CHARACTERS_MAX], refusal.proven)
        reply = msgspec.msgpack.encode(HelloReply(self._introduce(hello.name), refusal))
        send = Send(_statement(keys.reply, self._received.last_statement, reply))
        if refusal is not None:
            return send, Refused(hello, refusal, by_peer=False)
        return send, Established(hello, keys.frames, keys.secret)


class _OtherVersion(HandshakeFailed):
    pass


class _Keys:
    def __init__(self, secret: bytes, *, dialer: bytes, acceptor: bytes) -> None:
        self.secret = secret
        base = _hmac(secret, b"raftkv raft port 1" + dialer + acceptor)
        self.hello = _hmac(base, b"dialer hello")
        self.reply = _hmac(base, b"acceptor answer")
        self.frames = _hmac(base, b"dialer frames")


class _Received:
    """The bytes that have arrived but are not parsed yet: at most one greeting and one statement."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self.last_statement = b""
        self.last_key = 0  # the index of the key that verified it

    def add(self, data: bytes) -> None:
        self._buffer += data

    def take_greeting(self, role: int, *, own_nonce: bytes) -> bytes | None:
        """Returns the peer's greeting, or None if it is incomplete."""
        start = bytes(self._buffer[: len(_MAGIC)])
        if start != _MAGIC[: len(start)]:
            raise HandshakeFailed(
                "not a raftkv raft port or peer: the connection does not start with its magic"
            )
        if len(self._buffer) > len(_MAGIC) and self._buffer[len(_MAGIC)] != VERSION:
            raise _OtherVersion(_version_error(self._buffer[len(_MAGIC)]))
        if len(self._buffer) < _GREETING.size:
            return None
        greeting = bytes(self._buffer[: _GREETING.size])
        del self._buffer[: _GREETING.size]
        _, _, peer_role, nonce = _GREETING.unpack(greeting)
        if peer_role != role or hmac.compare_digest(nonce, own_nonce):
            raise HandshakeFailed(
                "the peer sent a greeting of the wrong role, or this node's own greeting back"
            )
        return greeting

    def take_statement(self, keys: Sequence[bytes], before: bytes) -> bytes | None:
        """Returns the payload of a statement that one of `keys` verifies, or None if it is incomplete."""
        if len(self._buffer) < _LENGTH.size:
            return None
        (length,) = _LENGTH.unpack_from(self._buffer)
        if not 0 < length <= STATEMENT_BYTES_MAX:
            raise HandshakeFailed(
                f"a handshake statement of {length} bytes; 1 to {STATEMENT_BYTES_MAX} are allowed"
            )
        end = _STATEMENT_HEADER_BYTES + length
        if len(self._buffer) < end:
            return None
        statement = bytes(self._buffer[:end])
        del self._buffer[:end]
        payload = statement[_STATEMENT_HEADER_BYTES:]
        for number, key in enumerate(keys):
            if hmac.compare_digest(statement, _statement(key, before, payload)):
                self.last_statement, self.last_key = statement, number
                return payload
        raise HandshakeFailed(
            "the peer does not hold this cluster's secret: give every node the same secret file"
        )

    def expect_nothing_more(self) -> None:
        if self._buffer:
            raise HandshakeFailed("the peer sent bytes before it was its turn")


def _statement(key: bytes, before: bytes, payload: bytes) -> bytes:
    assert len(payload) <= STATEMENT_BYTES_MAX
    length = _LENGTH.pack(len(payload))
    return length + _hmac(key, before + length + payload) + payload


_Payload = TypeVar("_Payload")
_hello_decoder: msgspec.msgpack.Decoder[Hello] = msgspec.msgpack.Decoder(Hello)
_reply_decoder: msgspec.msgpack.Decoder[HelloReply] = msgspec.msgpack.Decoder(HelloReply)


def _decode(payload: bytes, decoder: msgspec.msgpack.Decoder[_Payload]) -> _Payload:
    try:
        return decoder.decode(payload)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise HandshakeFailed(
            f"the peer holds the secret but its statement has another form: {error}"
        ) from error


def _hmac(key: bytes, data: bytes) -> bytes:
    return hmac.digest(key, data, hashlib.sha256)


def _checked_nonce(nonce: bytes) -> bytes:
    assert len(nonce) == NONCE_BYTES
    return nonce


def _version_error(version: int) -> str:
    behind = "this node" if version > VERSION else "the peer"
    return f"the peer speaks version {version} of the raft protocol, this node {VERSION}: upgrade {behind}"
