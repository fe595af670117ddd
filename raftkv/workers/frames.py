"""What a node and its workers send each other over a Unix socket. PURE.

    frame = length u32 | kind u8 | `length` bytes        little endian

Each connection begins with a frame of kind LINK or OPEN, from the worker, and is for one purpose.

A link carries batches. A worker has one:

    LINK                 nothing: this connection is the link
    MESSAGE              one of the messages below, in msgpack

The others carry clients' connections that the worker lends to the node, one after the other:

    worker to node       OPEN       `Client`: whose bytes follow
                         DATA       bytes of the client
                         EOF        the client will send nothing more
                         BACK       the worker has the connection again
    node to worker       DATA       bytes for the client
                         IDLE       u64: this many bytes of the client are answered, and nothing is left to do
                         END        the node has closed the connection
                         HOLD       `Watch`: the worker goes on with the connection, whose answer has no end

IDLE is an offer. If the worker has sent more bytes than that, it ignores the offer, and the node goes on.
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
from raftkv.model import Result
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

PIECE_BYTES: Final = 64 << 10  # of a client's bytes in one frame, so that neither side collects long ones
_HEAD: Final = struct.Struct("<IB")
COUNT: Final = struct.Struct("<Q")


def frame(kind: int, payload: bytes = b"") -> bytes:
    return _HEAD.pack(len(payload), kind) + payload


def data_frames(data: bytes) -> bytes:
    """Bytes of a client, or for it."""
    if len(data) <= PIECE_BYTES:
        return frame(DATA, data)
    return b"".join(frame(DATA, data[at : at + PIECE_BYTES]) for at in range(0, len(data), PIECE_BYTES))


class Frames:
    """Finds the frames in a stream of bytes."""

    def __init__(self) -> None:
        self._held = bytearray()
        self._wanted = _HEAD.size  # how many bytes have to be there for the next frame

    def take(self, data: bytes) -> list[tuple[int, bytes]]:
        """The kind and payload of each frame that is complete by now."""
        held = self._held
        if held:
            held += data
            if len(held) < self._wanted:
                return []
            data = bytes(held)
            held.clear()
        found: list[tuple[int, bytes]] = []
        at, self._wanted = 0, _HEAD.size
        while len(data) - at >= _HEAD.size:
            length, kind = _HEAD.unpack_from(data, at)
            end = at + _HEAD.size + length
            if end > len(data):
                self._wanted = end - at
                break
            found.append((kind, data[at + _HEAD.size : end]))
            at = end
        held += data[at:]
        return found


# --- messages ----------------------------------------------------------------------------------------------


class Message(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message of a link. Its tag is its first element."""


class Client(Message, frozen=True, gc=False):
    """`address`: as the client's socket has it. `lent_at`: by the machine's monotonic clock. `names` and
    `expires_s`: of its verified certificate, if it has shown one."""

    address: tuple[str, int]
    lent_at: float
    names: tuple[str, ...] | None = None
    expires_s: float = 0.0


class Watch(Message, frozen=True, gc=False):
    """What a `WatchStream` is made of. `who`: whose share of the connections it takes up. `caller`: the id of
    its token, with its `grants` and the end of its time."""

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
# (number, timeout in seconds, id of the caller's token, key, `max_staleness_ms` or None, stale, of any size)
Read = tuple[int, float, str, bytes, int | None, bool, bool]
# (number, ranges, form, position)
Wanted = tuple[int, tuple[Range, ...], Form, int]


class Asked(Message, frozen=True, gc=False, tag="a"):
    """Requests that came in one turn of a worker's loop. Writes are in their order, and their numbers have no
    gaps. `tokens`: the number of the newest `Tokens` that the worker had when it let them in. `who`: the last
    one who asked, as `Connection.who`."""

    tokens: int
    who: str
    writes: list[Write]
    reads: list[Read]


class Follow(Message, frozen=True, gc=False, tag="f"):
    """What do watches get next that have everything up to this position? Each is answered with `Next`, once
    there is something."""

    wanted: list[Wanted]


class Who(Message, frozen=True, gc=False, tag="w"):
    """Whose token is this? Answered with `Known`, if anyone's."""

    authorization: str
    address: str


class Denied(Message, frozen=True, gc=False, tag="d"):
    """The worker has refused a request, which the node has to record. Fields as `Audit.denied` takes them."""

    who: str
    what: str
    error: Failure
    request_id: str | None


class Counted(Message, frozen=True, gc=False, tag="c"):
    """Answers `Count`. `requests`: route, method, status codes with their counts, time buckets, and seconds.
    `samples`: name, help, value, labels, and whether it is a counter. `causes`: from `Causes.take`."""

    number: int
    requests: list[tuple[str, str, dict[int, int], list[int], float]]
    samples: list[tuple[str, str, float, dict[str, str], bool]]
    causes: list[tuple[str, str, int]]


FromWorker = Asked | Follow | Who | Denied | Counted


class Answered(Message, frozen=True, gc=False, tag="A"):
    """Answers to `Asked`. `revision` is the store's, and that of all that was found.

    `written`: the number of the first of several writes, and the revision of each, below 0 if its key is new.
    Where that is 0, `results` has another result, with its kind and whether it was replayed.
    `failed`: the number of the first of several requests, how many they are, and their error.
    `found`: a read's number and the key's record; an empty one was left out for its size. `left`: such a
    number, and how many ms the key's lease has left, if it has one and this node can tell."""

    revision: int
    written: list[tuple[int, list[int]]]
    results: list[tuple[int, str, bytes, bool]]
    failed: list[tuple[int, int, Failure]]
    found: list[tuple[int, bytes | None]]
    left: list[tuple[int, int]]


class Next(Message, frozen=True, gc=False, tag="N"):
    """Watches that have got `message` have everything up to `position`. `last`: it is the end. `error`: there
    is no message, and the watches end with this."""

    number: int
    position: int
    message: bytes = b""
    last: bool = False
    error: Failure | None = None


class Leads(Message, frozen=True, gc=False, tag="L"):
    """The fields of `Leadership`."""

    role: str
    term: int
    leader: str | None
    leader_url: str | None
    level: int


class Tokens(Message, frozen=True, gc=False, tag="T"):
    """All tokens and roles, as `TokenTable` has them. `number` counts these messages."""

    number: int
    keys: list[bytes]
    records: list[bytes]


class Known(Message, frozen=True, gc=False, tag="K"):
    """The token in this header is that caller's. `expires_s`: None for never."""

    authorization: str
    caller: str
    expires_s: float | None


class Count(Message, frozen=True, gc=False, tag="C"):
    """Asks for `Counted`."""

    number: int


class Retire(Message, frozen=True, gc=False, tag="R"):
    """The node will stop: close each connection after its next answer."""


class Close(Message, frozen=True, gc=False, tag="X"):
    """Close everything."""


ToWorker = Answered | Next | Leads | Tokens | Known | Count | Retire | Close


class Failure(Message, frozen=True, gc=False):
    """An error on its way to another process."""

    kind: str
    message: str
    fields: dict[str, Any]

    @classmethod
    def of(cls, error: RaftkvError) -> Failure:
        return cls(type(error).__name__, str(error), dict(vars(error)))

    def error(self) -> RaftkvError:
        kind = _kinds(RaftkvError)[self.kind]
        made = cast(RaftkvError, kind.__new__(kind, self.message))
        made.__dict__.update(self.fields)
        return made


def encode_result(result: Result) -> tuple[str, bytes]:
    """Returns the kind of a result, and its bytes."""
    if isinstance(result, TransactionDone):  # its type doesn't tell which results are nested in it
        return TransactionDone.__name__, encode_outcome(result)
    return type(result).__name__, encode(result)


def result_of(kind: str, data: bytes) -> Result:
    """The inverse of `encode_result`."""
    if kind == TransactionDone.__name__:
        return decode_outcome(data)
    found: Result = msgspec.msgpack.decode(data, type=_kinds(Result)[kind])
    return found


def _kinds(base: type[Any]) -> dict[str, type[Any]]:
    """All that derive from it, by name."""
    found = {base.__name__: base}
    derived: list[type[Any]] = base.__subclasses__()
    for each in derived:
        found |= _kinds(each)
    return found


encode = msgspec.msgpack.Encoder().encode
