"""Mutual challenge-response authentication between members. No I/O.

Both ends hold the cluster secret. Each proves it with an HMAC-SHA256 over both nonces, so that neither a
replayed nor a reflected handshake passes. The secret itself is never sent. During a rotation, the acceptor
tries several secrets, and the connection uses the one that verifies the dialer's statement.

    dialer                                                        acceptor
      greeting  = "RAFTKV" | version u8 | role u8 'D' | nonce 32      ─────►       40 bytes
                                                                      ◄─────       greeting, role 'A'
      statement = length u16 | mac 32 | payload (length bytes)        ─────►       payload: `Hello`
                                                                      ◄─────       statement: `HelloReply`
      frames (`frames.py`)                                            ─────►       pongs and receipts return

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

Once a peer has proven the secret, `admission.py` checks that it is the member that it claims to be. A
rejection is sent to the peer under the same MAC, and tells the operator what to do.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar

import msgspec

from raftkv.node.peers.admission import REASON_CHARACTERS_MAX, Hello, Rejection

VERSION = 1
NONCE_BYTES = 32
STATEMENT_BYTES_MAX = 16 * 1024  # nine members with the longest names and addresses take 10 KiB
SECRET_BYTES_MIN = 16

_MAGIC = b"RAFTKV"
_DIALER = ord("D")
_ACCEPTOR = ord("A")
_GREETING = struct.Struct(f"<{len(_MAGIC)}sBB{NONCE_BYTES}s")
_LENGTH = struct.Struct("<H")
_MAC_BYTES = 32
_STATEMENT_HEADER_BYTES = _LENGTH.size + _MAC_BYTES
# A statement's MAC also covers the preceding statement, but nothing precedes the dialer's.
_NO_STATEMENT = b""


class HandshakeFailed(Exception):
    """The peer could not be authenticated, or does not speak this protocol.

    Write `reply` before closing the connection. It tells a peer of another version which one this node
    speaks.
    """

    def __init__(self, reason: str, *, reply: bytes = b"") -> None:
        super().__init__(reason)
        self.reply = reply


class HelloReply(msgspec.Struct, frozen=True, array_like=True):
    """The acceptor's statement. `rejection` is None if it admits the dialer."""

    hello: Hello
    rejection: Rejection | None = None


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


@dataclass(frozen=True, slots=True)
class Rejected:
    """The peer has proven the secret, but this node rejects it or, with `by_peer`, is rejected by it."""

    peer: Hello
    rejection: Rejection
    by_peer: bool


Event = Send | Established | Rejected
AdmissionCheck = Callable[[Hello], Rejection | None]


def probe() -> tuple[bytes, bytes]:
    """Returns a greeting, and how any Raft port begins its reply. That shows, without the secret, that a node
    runs there."""
    return _GREETING.pack(_MAGIC, VERSION, _DIALER, bytes(NONCE_BYTES)), _MAGIC


class Dialer:
    """The client side. Send `greeting`, then feed it what arrives until Established, Rejected or an error.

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
        self._keys: _Keys | None = None  # set once the peer's greeting has arrived
        self._statement = b""  # as it was sent; the MAC of the reply covers it

    def feed(self, data: bytes) -> tuple[Event, ...]:
        """Raises HandshakeFailed, after which the connection must be closed."""
        self._received.add(data)
        events: list[Event] = []
        if self._keys is None:
            greeting = self._received.take_greeting(_ACCEPTOR, own_nonce=self._nonce)
            if greeting is None:
                return ()
            self._keys = _Keys(self._secret, dialer=self.greeting, acceptor=greeting)
            self._statement = _statement(self._keys.hello, _NO_STATEMENT, msgspec.msgpack.encode(self._hello))
            events.append(Send(self._statement))
        statement = self._received.take_statement((self._keys.reply,), self._statement)
        if statement is not None:
            events.append(self._finish(_decode(statement.payload, _reply_decoder), self._keys))
        return tuple(events)

    def _finish(self, reply: HelloReply, keys: _Keys) -> Event:
        self._received.expect_nothing_more()
        if reply.rejection is not None:
            # A release that is too old can't know the ways to upgrade to this one, so its reason is replaced.
            is_too_old = reply.hello.protocol < self._hello.protocol_min
            own = self._check_admission(reply.hello) if is_too_old else None
            return Rejected(reply.hello, own or reply.rejection, by_peer=True)
        if reply.hello.name != self._hello.target:
            rejection: Rejection | None = Rejection(
                "wrong_target",
                f"{self._hello.name} dialed {self._hello.target}, but {reply.hello.name} responded: correct "
                f"the raft address of {self._hello.target} in the members of {self._hello.name}",
            )
        else:
            rejection = self._check_admission(reply.hello)
        if rejection is not None:
            return Rejected(reply.hello, rejection, by_peer=False)
        return Established(reply.hello, keys.frames, keys.secret)


class Acceptor:
    """The server side. Feed it what arrives until Established, Rejected or an error.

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
        statement = self._received.take_statement([keys.hello for keys in self._keys], _NO_STATEMENT)
        if statement is not None:
            events.extend(self._finish(statement))
        return tuple(events)

    def _finish(self, statement: _Verified) -> tuple[Event, Event]:
        keys = self._keys[statement.key_number]
        hello = _decode(statement.payload, _hello_decoder)
        self._received.expect_nothing_more()
        rejection = self._check_admission(hello)
        if rejection is not None:  # the reason may list many long addresses
            rejection = Rejection(rejection.code, rejection.reason[:REASON_CHARACTERS_MAX], rejection.proven)
        reply = msgspec.msgpack.encode(HelloReply(self._introduce(hello.name), rejection))
        send = Send(_statement(keys.reply, statement.whole, reply))
        if rejection is not None:
            return send, Rejected(hello, rejection, by_peer=False)
        return send, Established(hello, keys.frames, keys.secret)


class _OtherVersion(HandshakeFailed):
    """The peer is a raftkv node, but speaks another version of the handshake."""


class _Keys:
    """The keys of one connection, derived as the module docstring shows."""

    def __init__(self, secret: bytes, *, dialer: bytes, acceptor: bytes) -> None:
        self.secret = secret
        base = _hmac(secret, b"raftkv raft port 1" + dialer + acceptor)
        self.hello = _hmac(base, b"dialer hello")
        self.reply = _hmac(base, b"acceptor answer")
        self.frames = _hmac(base, b"dialer frames")


class _Verified(NamedTuple):
    """A statement whose MAC is right."""

    whole: bytes
    payload: bytes
    key_number: int  # which of the candidate keys verified it


class _Received:
    """The bytes that have arrived but are not parsed yet: at most one greeting and one statement."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def add(self, data: bytes) -> None:
        self._buffer += data

    def take_greeting(self, role: int, *, own_nonce: bytes) -> bytes | None:
        """Returns the peer's greeting, or None if it is incomplete."""
        start = bytes(self._buffer[: len(_MAGIC)])
        if start != _MAGIC[: len(start)]:
            raise HandshakeFailed(
                "the other end is not a raftkv raft port or peer: check that members dial the port of "
                "--raft, and clients that of --api"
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

    def take_statement(self, keys: Sequence[bytes], before: bytes) -> _Verified | None:
        """Returns a statement that one of `keys` verifies, or None if it is incomplete."""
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
                return _Verified(statement, payload, number)
        raise HandshakeFailed(
            "the peer does not have the cluster secret: give every node the same secret file"
        )

    def expect_nothing_more(self) -> None:
        if self._buffer:
            raise HandshakeFailed("the peer sent data out of turn")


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
            f"the peer has the cluster secret, but its handshake statement is malformed: {error}"
        ) from error


def _hmac(key: bytes, data: bytes) -> bytes:
    return hmac.digest(key, data, hashlib.sha256)


def _checked_nonce(nonce: bytes) -> bytes:
    assert len(nonce) == NONCE_BYTES
    return nonce


def _version_error(version: int) -> str:
    behind = "this node" if version > VERSION else "the peer"
    return f"the peer speaks version {version} of the raft protocol, this node {VERSION}: upgrade {behind}"
