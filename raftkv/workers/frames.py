"""The protocol between a node and its workers, over a Unix socket. PURE.

    frame = length u32 | kind u8 | `length` bytes        little endian

Each connection begins with a frame of kind LINK or OPEN, from the worker, which sets its purpose.

A link carries batches. A worker has one:

    LINK                 nothing: this connection is the link
    MESSAGE              one of the messages below, in msgpack

The others carry clients' connections that the worker lends to the node, one after the other:

    worker to node       OPEN       `Client`: the client whose bytes follow
                         DATA       bytes of the client
                         EOF        the client will send nothing more
                         BACK       the worker has the connection again
    node to worker       DATA       bytes for the client
                         IDLE       u64: all requests in this many client bytes have their responses
                         END        the node has closed the connection
                         HOLD       `Watch`: the worker takes over the connection and its endless response

IDLE is an offer. If the worker has sent more bytes than that, it ignores the offer, and the node continues.
After END and HOLD, the node ignores everything up to the next OPEN.
"""

from __future__ import annotations

import struct
from typing import Any, Final, cast

import msgspec

from raftkv.errors import RaftkvError
from raftkv.kv.idempotency import decode_outcome, encode_outcome
from raftkv.kv.operations import Command
from raftkv.kv.operations.transaction import TransactionDone
from raftkv.kv.tokens import Grant, Permission
from raftkv.metrics import Sample
from raftkv.model import Result
from raftkv.raft.status import Leadership
from raftkv.rest.watch import Form
from raftkv.service.feeds import Range

LINK: Final = 1
MESSAGE: Final = 2
OPEN: Final = 3
DATA: Final = 4
EOF: Final = 5
BACK: Final = 6
IDLE: Final = 7
END: Final = 8
HOLD: Final = 9

PIECE_BYTES: Final = 64 << 10  # client bytes per frame, so that neither side buffers large frames
_HEAD: Final = struct.Struct("<IB")
COUNT: Final = struct.Struct("<Q")


def frame(kind: int, payload: bytes = b"") -> bytes:
    return _HEAD.pack(len(payload), kind) + payload


def data_frames(data: bytes) -> bytes:
    """Wraps bytes from or to a client in DATA frames."""
    if len(data) <= PIECE_BYTES:
        return frame(DATA, data)
    return b"".join(frame(DATA, data[at : at + PIECE_BYTES]) for at in range(0, len(data), PIECE_BYTES))


class Frames:
    """Splits a byte stream into frames."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._needed_bytes = _HEAD.size  # bytes needed to complete the next frame

    def take(self, data: bytes) -> list[tuple[int, bytes]]:
        """Returns the kind and payload of each frame that is now complete."""
        buffer = self._buffer
        if buffer:
            buffer += data
            if len(buffer) < self._needed_bytes:
                return []
            data = bytes(buffer)
            buffer.clear()
        frames: list[tuple[int, bytes]] = []
        at, self._needed_bytes = 0, _HEAD.size
        while len(data) - at >= _HEAD.size:
            length, kind = _HEAD.unpack_from(data, at)
            end = at + _HEAD.size + length
            if end > len(data):
                self._needed_bytes = end - at
                break
            frames.append((kind, data[at + _HEAD.size : end]))
            at = end
        buffer += data[at:]
        return frames


# --- messages ----------------------------------------------------------------------------------------------


class Message(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message on a link. Its tag is its first element."""


class Client(Message, frozen=True, gc=False):
    """A lent client. `address` is its peer address, and `lent_at` is on the machine's monotonic clock.
    `names` and `expires_s` come from its verified certificate, if it presented one."""

    address: tuple[str, int]
    lent_at: float
    names: tuple[str, ...] | None = None
    expires_s: float = 0.0


class Watch(Message, frozen=True, gc=False):
    """The state of a `WatchStream`. `who` is charged for its connection slot. `caller` is the ID of its
    token, which has these `grants` and expires at `expires_s`."""

    ranges: tuple[Range, ...]
    form: Form
    position: int
    who: str
    caller: str
    grants: tuple[Grant, ...]
    expires_s: float
    permissions: tuple[Permission, ...] = ()


# (number, timeout in seconds, id of the caller's token, command, whether a follower may forward it)
Write = tuple[int, float, str, Command, bool]
# (number, timeout in seconds, id of the caller's token, key, `max_staleness_ms` or None, stale, of any size,
# `Lookup.needs_value`)
Read = tuple[int, float, str, bytes, int | None, bool, bool, bool]
# (number, ranges, form, position)
WatchPoll = tuple[int, tuple[Range, ...], Form, int]


class Requests(Message, frozen=True, gc=False, tag="a"):
    """The requests of one iteration of a worker's loop. Writes are in order and numbered consecutively.
    `tokens` is the number of the newest `Tokens` when they were admitted. `who` is the `Connection.who` of
    the last request."""

    tokens: int
    who: str
    writes: list[Write]
    reads: list[Read]


class PollWatches(Message, frozen=True, gc=False, tag="f"):
    """Requests the events after each position. The node responds with `WatchEvents` once there are some."""

    wanted: list[WatchPoll]


class LookUpToken(Message, frozen=True, gc=False, tag="w"):
    """Requests the caller of a token. The node responds with `Known` if the token is valid."""

    authorization: str
    address: str


class Denied(Message, frozen=True, gc=False, tag="d"):
    """Reports a denied request for the node's audit log. The fields are the arguments of `Audit.denied`."""

    who: str
    what: str
    error: Failure
    request_id: str | None


class Counted(Message, frozen=True, gc=False, tag="c"):
    """The response to `Count`. `requests` has the route, method, counts by status, latency buckets and total
    seconds of each endpoint. `causes` comes from `Causes.take`."""

    number: int
    requests: list[tuple[str, str, dict[int, int], list[int], float]]
    samples: list[Sample]
    causes: list[tuple[str, str, int]]


FromWorker = Requests | PollWatches | LookUpToken | Denied | Counted


class Responses(Message, frozen=True, gc=False, tag="A"):
    """Responses to `Requests`. `revision` is the store's revision, at which all of `found` was read.

    `written` has the number of the first of several writes and the revision of each, negated if the key is
    new. Where a revision is 0, `results` has the result, its kind and whether it was replayed.

    `failed` has the number of the first of several requests, their count and their error.

    `found` has each read's number and record, which is empty if it was omitted for its size. `left` has a
    read's number and the milliseconds left on the key's lease, if it has one and the node knows.
    """

    revision: int
    written: list[tuple[int, list[int]]]
    results: list[tuple[int, str, bytes, bool]]
    failed: list[tuple[int, int, Failure]]
    found: list[tuple[int, bytes | None]]
    left: list[tuple[int, int]]


class WatchEvents(Message, frozen=True, gc=False, tag="N"):
    """The response to `PollWatches`. `message` brings the watches up to `position`, and `last` ends them. If
    `error` is set, there is no message and the watches end with that error."""

    number: int
    position: int
    message: bytes = b""
    last: bool = False
    error: Failure | None = None


class Leads(Message, frozen=True, gc=False, tag="L"):
    """Announces a change of the node's role, term, leader or protocol level."""

    leadership: Leadership


class Tokens(Message, frozen=True, gc=False, tag="T"):
    """All tokens and roles, as `TokenTable` has them. `number` counts these messages."""

    number: int
    keys: list[bytes]
    records: list[bytes]


class Known(Message, frozen=True, gc=False, tag="K"):
    """The response to `LookUpToken`: the token belongs to `caller`. `expires_s` is None if it never
    expires."""

    authorization: str
    caller: str
    expires_s: float | None


class Count(Message, frozen=True, gc=False, tag="C"):
    """Requests the worker's metrics."""

    number: int


class Retire(Message, frozen=True, gc=False, tag="R"):
    """Announces the node's shutdown. The worker closes each connection after its next response."""


class Close(Message, frozen=True, gc=False, tag="X"):
    """Tells the worker to close all connections."""


ToWorker = Responses | WatchEvents | Leads | Tokens | Known | Count | Retire | Close


class Failure(Message, frozen=True, gc=False):
    """An error, serialized for another process."""

    kind: str
    message: str
    fields: dict[str, Any]

    @classmethod
    def of(cls, error: RaftkvError) -> Failure:
        return cls(type(error).__name__, str(error), dict(vars(error)))

    def error(self) -> RaftkvError:
        kind = _subclasses(RaftkvError)[self.kind]
        error = cast(RaftkvError, kind.__new__(kind, self.message))
        error.__dict__.update(self.fields)
        return error


def encode_result(result: Result) -> tuple[str, bytes]:
    """Returns the kind of a result, and its bytes."""
    if isinstance(result, TransactionDone):  # its type doesn't tell which results are nested in it
        return TransactionDone.__name__, encode_outcome(result)
    return type(result).__name__, encode(result)


def result_of(kind: str, data: bytes) -> Result:
    """The inverse of `encode_result`."""
    if kind == TransactionDone.__name__:
        return decode_outcome(data)
    result: Result = msgspec.msgpack.decode(data, type=_subclasses(Result)[kind])
    return result


def _subclasses(base: type[Any]) -> dict[str, type[Any]]:
    """Returns `base` and all of its subclasses, by name."""
    kinds = {base.__name__: base}
    derived: list[type[Any]] = base.__subclasses__()
    for subclass in derived:
        kinds |= _subclasses(subclass)
    return kinds


encode = msgspec.msgpack.Encoder().encode
