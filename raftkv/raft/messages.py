"""The messages that members exchange, schema-checked on arrival. PURE.

Each is a msgpack array whose first element is the type's tag. The transport frames, authenticates and bounds
them. The sender is known from the connection, never from the message.

`term` is the sender's current term when the core spoke (not when a gate let the message go). `sequence`
numbers the leader's append_entries messages to one peer within one term; an answer echoes it, which is
what ReadIndex and liveness count (thesis §6.4).
"""

from __future__ import annotations

from typing import Annotated

import msgspec

NUMBER_MAX = (1 << 63) - 1  # terms, indexes and sequences are 64 bits on the disk
Number = Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)]


class _Message(msgspec.Struct, frozen=True, array_like=True, tag_field="t", gc=False):
    pass


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    term: Number
    payload: bytes  # its first byte says what it is: see `entries.py`


class PreVote(_Message, frozen=True, tag="pv"):
    """Would you vote for me in `term`? Changes nothing at the receiver (thesis §9.6)."""

    term: Number  # the term the sender would campaign in
    last_log_index: Number
    last_log_term: Number


class PreVoteReply(_Message, frozen=True, tag="pr"):
    term: Number  # echoed
    granted: bool
    current_term: Number


class RequestVote(_Message, frozen=True, tag="rv"):
    """`handed_over`: the leader itself has asked for this election. Releases without this field ignore it."""

    term: Number
    last_log_index: Number
    last_log_term: Number
    handed_over: bool = False


class VoteReply(_Message, frozen=True, tag="vr"):
    term: Number
    granted: bool


class AppendEntries(_Message, frozen=True, tag="ae"):
    """Entries `prev_log_index + 1 …`; none is a heartbeat that still verifies `prev_log_index`.

    `silent_ms`: each member that does not answer the leader, and for how long. Followers don't hear of one
    another, so only the leader can tell them. Releases without this field ignore it.

    `acknowledged`: in this term, the follower has told the leader that its disk holds `prev_log_index`. Said
    only where that may be news: after the two lost touch. Releases without this field ignore it."""

    term: Number
    sequence: Number
    prev_log_index: Number
    prev_log_term: Number
    commit_index: Number
    entries: tuple[Entry, ...]
    silent_ms: tuple[tuple[str, Number], ...] = ()
    acknowledged: bool = False


class AppendReply(_Message, frozen=True, tag="ar"):
    """`success`: the log matches the leader's up to `match_index`, durably.
    Otherwise `match_index` is where the leader should probe next."""

    term: Number
    sequence: Number
    success: bool
    match_index: Number


class Commit(_Message, frozen=True, tag="co"):
    """The leader's log is committed up to `index`, whose entry is of `index_term`. A follower with that very
    entry has the leader's log up to it (Log Matching, Raft §5.3), and commits; others ignore it. It is
    not answered: what it says comes again with the next message that has a place in the log."""

    term: Number
    index: Number
    index_term: Number


class Heartbeat(_Message, frozen=True, tag="hb"):
    """Sent where no log position can be named (a snapshot is under way) or need be (a round of reads);
    commits nothing."""

    term: Number
    sequence: Number


class Echo(_Message, frozen=True, tag="ec"):
    """The core accepted message `sequence` of the leader of `term`. Not durable, claims nothing about
    the log: it is liveness and ReadIndex only, and never waits for a disk. 0: a part of a message arrived.

    `promise_ms`: for this long, the sender votes for nobody else (`read_lease.py`). Releases without this
    field promise nothing."""

    term: Number
    sequence: Number
    promise_ms: Number = 0


class SnapshotOffer(_Message, frozen=True, tag="so"):
    """The entries that the follower needs are compacted: fetch this snapshot instead."""

    term: Number
    sequence: Number
    manifest: bytes


class SnapshotFetch(_Message, frozen=True, tag="sf"):
    """Bytes of chunk number `chunk` from `offset`, as many as a frame may hold."""

    snapshot: str
    chunk: Number
    offset: Number


class SnapshotPart(_Message, frozen=True, tag="sp"):
    """Answers one fetch. Empty `data`: the snapshot is gone here, ask for a new offer."""

    snapshot: str
    chunk: Number
    offset: Number
    data: bytes


class SnapshotInstalled(_Message, frozen=True, tag="si"):
    """The follower's state is now durable up to `index`."""

    term: Number
    index: Number


class ReadIndexRequest(_Message, frozen=True, tag="rr"):
    """A follower asks its leader for a read index; `request` is the follower's own number for it."""

    term: Number
    request: Number


class ReadIndexReply(_Message, frozen=True, tag="ri"):
    """`index` is -1 where the peer does not lead, or could not confirm that it does."""

    term: Number
    request: Number
    index: Annotated[int, msgspec.Meta(ge=-1, le=NUMBER_MAX)]


class TimeoutNow(_Message, frozen=True, tag="tn"):
    """Campaign at once: the leader hands over (thesis §3.10)."""

    term: Number


class StateHash(_Message, frozen=True, tag="sh"):
    """The leader's `Machine.state_hash` at `index`, for the followers to compare theirs with."""

    term: Number
    index: Number
    hash: bytes


class Forward(_Message, frozen=True, tag="fw"):
    """Writes for the leader of `term`, numbered from `first`. Each is the id of the caller's token and an
    encoded command. Level 5; see `forwarding.py`."""

    term: Number
    session: Number
    first: Number
    timeout_s: float
    writes: list[tuple[str, bytes]]


class ForwardRejected(_Message, frozen=True, tag="fr"):
    """`count` forwarded writes will never be in the log. The other fields describe the error."""

    session: Number
    first: Number
    count: Annotated[int, msgspec.Meta(ge=0, le=1 << 16)]
    code: str
    detail: str
    fields: dict[str, str | int | bool | None]


Message = (
    PreVote
    | PreVoteReply
    | RequestVote
    | VoteReply
    | AppendEntries
    | AppendReply
    | Commit
    | Heartbeat
    | Echo
    | SnapshotOffer
    | SnapshotFetch
    | SnapshotPart
    | SnapshotInstalled
    | ReadIndexRequest
    | ReadIndexReply
    | TimeoutNow
    | StateHash
    | Forward
    | ForwardRejected
)

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    return _encoder.encode(message)


def encode_behind(start: bytes, message: Message) -> bytearray:
    """`start`, then what `encode` gives, without a copy of it: an entry can have megabytes."""
    made = bytearray(start)
    _encoder.encode_into(message, made, len(start))
    return made


def decode(payload: bytes | memoryview) -> Message:
    """Raises ValueError for anything but one well-formed message of a known type."""
    try:
        return _decoder.decode(payload)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ValueError(f"not a message of this protocol version: {error}") from error
