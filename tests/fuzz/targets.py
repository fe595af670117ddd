"""Fuzz targets for every parser of external bytes.

A target takes one input. It passes if the parser raises a documented error, or returns a value that
round-trips. A format that is guarded by a checksum or a MAC has two targets: the raw bytes, and the payload
under a valid checksum or MAC, which random mutation would never reach. `watch.py` bounds time and memory.
"""

from __future__ import annotations

import hashlib
import random
import struct
import tempfile
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import msgspec
import zstandard

from raftkv.api.rest.keyspace.batch_lines import Line, parse_line, parse_lines
from raftkv.api.rest.keyspace.transaction_body import parse_transaction
from raftkv.backup.layout import catalogue, ranges
from raftkv.config.limits import Limits
from raftkv.errors import ConfigError, Fatal, JournalDamaged, RaftkvError, SnapshotDamaged
from raftkv.kv.command import decode_entry, encode, encode_entry
from raftkv.kv.image import MachineState, Page, Section
from raftkv.kv.machine import Machine
from raftkv.model import Member
from raftkv.node.peers import forming, handshake, identity
from raftkv.node.peers.frames import FrameError, Opener, Sealer
from raftkv.node.peers.handshake import (
    Acceptor,
    Dialer,
    Established,
    HandshakeFailed,
    HelloReply,
    Rejected,
    Send,
)
from raftkv.raft import membership, messages
from raftkv.storage.journal import record
from raftkv.storage.journal.frame import encode_frame
from raftkv.storage.journal.recovery import recover
from raftkv.storage.journal.segment_header import SegmentHeader, decode_header, encode_header, segment_name
from raftkv.storage.snapshot import codec
from raftkv.storage.snapshot.codec import Chunk
from tests.fuzz import http
from tests.golden.sample_states import (
    COMMANDS,
    LOG_TIME_MS,
    TOKEN_COMMANDS,
    machine_with_tokens,
    sample_machine,
)
from tests.support.journal_records import encode_record
from tests.unit.node.peers.handshakes import acceptor, admission_state, dialer
from tests.unit.snapshot_samples import CLUSTER, MEMBERSHIP, dump, pages_of

GOLDEN = Path(__file__).parents[1] / "golden"
FRAME_BYTES_MAX = 1 << 20
UNPACKED_BYTES_MAX = 1 << 22  # declared by the samples' headers; a false size must not cost more


@dataclass(frozen=True, slots=True)
class Target:
    """`run` raises on a finding. An input of n bytes may allocate `bytes_fixed + bytes_per_input_byte *
    n`."""

    name: str
    run: Callable[[bytes], None]
    samples: Callable[[], Sequence[bytes]]
    share: float = 1.0  # the fraction of inputs to run, lower for slow targets
    bytes_per_input_byte: int = 100  # three bytes of input can decode to a 64-byte Python object
    bytes_fixed: int = 1 << 20


WITH_LEARNER = msgspec.structs.replace(
    MEMBERSHIP,
    members=(*MEMBERSHIP.members, Member("n2", "127.0.0.1:8411", "http://127.0.0.1:8410")),
    instances=(*MEMBERSHIP.instances, ("n2", "")),
    learners=("n2",),
    promoting=("n2",),
    term=3,
    index=7,
)


# --- the raft port ---------------------------------------------------------------------------------------


def _split_randomly(data: bytes) -> Iterator[bytes]:
    """Splits the input as a network would, into chunks whose sizes are seeded by its first byte."""
    if not data:
        return
    rng, offset = random.Random(data[0]), 1
    while offset < len(data):
        size = rng.choice((1, 3, 20, 40, 1000, 10_000))
        yield data[offset : offset + size]
        offset += size


def run_acceptor(data: bytes) -> None:
    with suppress(HandshakeFailed):
        end = acceptor(admission_state("n2"), nonce=b"f" * 32)
        for chunk in _split_randomly(data):
            assert not any(isinstance(event, Established) for event in end.feed(chunk)), (
                "authenticated without the secret"
            )


def run_dialer(data: bytes) -> None:
    with suppress(HandshakeFailed):
        end = dialer(admission_state("n1"), nonce=b"f" * 32)
        for chunk in _split_randomly(data):
            assert not any(isinstance(event, Established) for event in end.feed(chunk)), (
                "authenticated without the secret"
            )


def handshake_samples() -> list[bytes]:
    """Returns the bytes that each end receives in a valid handshake, prefixed by a byte that splits them."""
    first, second = dialer(admission_state("n1")), acceptor(admission_state("n2"))
    to_acceptor = [first.greeting]
    to_dialer = [event.data for event in second.feed(first.greeting) if isinstance(event, Send)]
    to_acceptor += [event.data for event in first.feed(to_dialer[0]) if isinstance(event, Send)]
    to_dialer += [event.data for event in second.feed(to_acceptor[1]) if isinstance(event, Send)]
    return [b"\0" + b"".join(frames) for frames in (to_acceptor, to_dialer)]


class _AuthenticatedPayloads:
    """Sends arbitrary payloads under a valid MAC, as a member that runs a different build could."""

    def __init__(self) -> None:
        self._dialer, self._acceptor = dialer(admission_state("n1")), acceptor(admission_state("n2"))

    def to_acceptor(self, payload: bytes) -> None:
        (greeting,) = (
            event.data for event in self._acceptor.feed(self._dialer.greeting) if isinstance(event, Send)
        )
        self._dialer.feed(greeting)
        self._feed(self._acceptor, self._dialer._keys, "hello", b"", payload)

    def to_dialer(self, payload: bytes) -> None:
        (greeting,) = (
            event.data for event in self._acceptor.feed(self._dialer.greeting) if isinstance(event, Send)
        )
        self._dialer.feed(greeting)
        self._feed(self._dialer, self._dialer._keys, "reply", self._dialer._statement, payload)

    def _feed(self, end: Acceptor | Dialer, keys: object, key: str, before: bytes, payload: bytes) -> None:
        payload = payload[: handshake.STATEMENT_BYTES_MAX]
        with suppress(HandshakeFailed):
            events = end.feed(handshake._statement(getattr(keys, key), before, payload))
            assert any(isinstance(event, Established | Rejected) for event in events)


def run_hello(data: bytes) -> None:
    _AuthenticatedPayloads().to_acceptor(data)


def run_hello_response(data: bytes) -> None:
    _AuthenticatedPayloads().to_dialer(data)


def hello_samples() -> list[bytes]:
    hellos = [
        admission_state(name, formed=formed).hello(target="n2", release="0")
        for name in ("n1", "n3")
        for formed in (0, 1)
    ]
    return [msgspec.msgpack.encode(message) for message in hellos] + [
        msgspec.msgpack.encode(HelloReply(hellos[0]))
    ]


def run_frames(data: bytes) -> None:
    """Feeds bytes after a handshake. Only frames sealed for this position may be accepted."""
    opener = Opener(b"k" * 32, frame_bytes_max=FRAME_BYTES_MAX)
    with suppress(FrameError):
        for chunk in _split_randomly(data):
            for payload in opener.feed(chunk):
                assert bytes(payload) in FRAME_PAYLOADS, "accepted a forged frame"
            assert opener.buffered_bytes <= FRAME_BYTES_MAX + 64


FRAME_PAYLOADS = [b"\x01" + b"x" * n for n in (1, 30, 3000)]


def frame_samples() -> list[bytes]:
    sealer = Sealer(b"k" * 32)
    frames = [sealer.seal(payload) + payload for payload in FRAME_PAYLOADS]
    return [b"\0" + frames[0], b"\1" + b"".join(frames[:2]), b"\2" + b"".join(frames)]


def run_message(data: bytes) -> None:
    with suppress(ValueError):
        message = messages.decode(data)
        assert messages.decode(messages.encode(message)) == message


def message_samples() -> list[bytes]:
    entries = (messages.Entry(3, b"\x00first"), messages.Entry(4, b"\x01"))
    samples: list[messages.Message] = [
        messages.PreVote(3, 9, 2),
        messages.PreVoteReply(3, True, 2),
        messages.RequestVote(4, 9, 2),
        messages.VoteReply(4, False),
        messages.AppendEntries(4, 17, 9, 2, 8, entries),
        messages.AppendReply(4, 17, True, 11),
        messages.Commit(4, 11, 4),
        messages.Heartbeat(4, 18),
        messages.Echo(4, 18),
        messages.SnapshotOffer(4, 19, b"{}\n" + b"0" * 64 + b"\n"),
        messages.SnapshotFetch("0000000000004711-00000003-r4502-20260102T030405.678Z-1f0c2a77", 3, 1 << 20),
        messages.SnapshotPart("s", 3, 1 << 20, b"bytes"),
        messages.SnapshotInstalled(4, 4711),
        messages.ReadIndexRequest(4, 2**40),
        messages.ReadIndexReply(4, 2**40, -1),
        messages.TimeoutNow(4),
        messages.StateHash(4, 11, b"h" * 16),
        messages.Forward(4, 2**62, 7, 4.5, [("token", b"command")]),
        messages.ForwardRejected(2**62, 7, 1, "quota_exceeded", "full", {"limit": 100}),
    ]
    return [messages.encode(message) for message in samples]


def run_control(data: bytes) -> None:
    with suppress(ValueError):
        control = forming.decode_control(data)
        assert forming.decode_control(forming.encode_control(control)) == control


def control_samples() -> list[bytes]:
    samples = (
        forming.Probe("a" * 32),
        forming.Ready("a" * 32),
        forming.Found(MEMBERSHIP),
        forming.Found(MEMBERSHIP, WITH_LEARNER),
        forming.Confirmed("a" * 32),
    )
    return [forming.encode_control(message) for message in samples]


# --- the journal -----------------------------------------------------------------------------------------

_NAMES = sorted(path.name for path in (GOLDEN / "journal").glob("*.journal"))


@cache
def _segments() -> dict[str, bytes]:
    return {name: (GOLDEN / "journal" / name).read_bytes() for name in _NAMES}


def _recover(files: dict[str, bytes]) -> None:
    with suppress(JournalDamaged):
        recovered = recover(list(files), lambda name, size: files[name] if size < 0 else files[name][:size])
        indexes = [index for _, index, _ in recovered.entries]
        assert indexes == list(range(indexes[0], indexes[0] + len(indexes))) if indexes else True
        terms = [term for _, _, term in recovered.entries]
        assert terms == sorted(terms)


def run_segment(data: bytes) -> None:
    """Uses the input as a journal's last segment. The previous segment is intact."""
    _recover({**_segments(), _NAMES[-1]: data})


def run_records(data: bytes) -> None:
    """Wraps arbitrary records in frames with valid checksums. The first byte is the record count."""
    header = SegmentHeader(b"j" * 16, 1, 1, 0, True, 0)
    body, frames = data[1:], bytearray(encode_header(header))
    bodies = [body[: len(body) // 2], body[len(body) // 2 :]] if data[:1] >= b"\x80" else [body]
    for number, part in enumerate(bodies, 1):
        frames += encode_frame(header.seed, number, _count_records(part), [part])
    _recover({segment_name(1): bytes(frames)})


def _count_records(body: bytes) -> int:
    count = offset = 0
    while offset + 5 <= len(body):
        (length,) = struct.unpack_from("<I", body, offset + 1)
        offset, count = offset + 5 + length, count + 1
    return count


def record_samples() -> list[bytes]:
    parts = [
        record.encode_hard_state(3, "n2"),
        encode_record(record.Reset(100, 2, b"\x01")),
        encode_record(record.Entry(101, 3, b"\x00first")),
        encode_record(record.Entry(102, 3, b"\x00second")),
        encode_record(record.Entry(103, 4, b"")),
        record.encode_truncate(102),
        encode_record(record.Entry(102, 5, b"\x00other")),
        record.encode_commit_hint(102),
        encode_record(record.Compact(101, 3, b"\x00first")),
        encode_record(record.Carry(5, "größe", 102, 103, (b"\x00first", 101, 3))),
        encode_record(record.Carry(5, None, 0, 0, None)),
    ]
    return [b"\0" + b"".join(parts[:count]) for count in range(1, len(parts) + 1)] + [
        b"\xff" + b"".join(parts[:9])
    ]


def run_header(data: bytes) -> None:
    """Wraps the input in a segment header with a valid checksum."""
    fixed = data[:60].ljust(60, b"\0")
    with suppress(record.Unreadable):
        header = decode_header(fixed + struct.pack("<I", zlib.crc32(fixed)))
        assert decode_header(encode_header(header)) == header


# --- snapshots -------------------------------------------------------------------------------------------

_SNAPSHOT = GOLDEN / "snapshot_1"


@cache
def _manifest() -> bytes:
    return next(_SNAPSHOT.glob("*.manifest")).read_bytes()


def run_manifest(data: bytes) -> None:
    with suppress(SnapshotDamaged):
        manifest = codec.decode_manifest(data)
        assert codec.decode_manifest(codec.encode_manifest(manifest)) == manifest


def run_manifest_text(data: bytes) -> None:
    text = data.replace(b"\n", b" ")
    run_manifest(text + b"\n" + hashlib.sha256(text).hexdigest().encode() + b"\n")


def run_chunk(data: bytes) -> None:
    """Decodes a malformed chunk that matches its manifest's hash, as after tampering with the store."""
    chunk = Chunk("c", len(data), UNPACKED_BYTES_MAX, hashlib.sha256(data).hexdigest())
    with suppress(SnapshotDamaged):
        assert len(codec.decompress(chunk, data)) == UNPACKED_BYTES_MAX


def chunk_samples() -> list[bytes]:
    packed = [codec.compress(raw) for raw in (bytes(UNPACKED_BYTES_MAX), dump(sample_machine()), b"")]
    return [*packed, zstandard.ZstdCompressor(write_content_size=False).compress(bytes(1 << 16))]


def run_pages(data: bytes) -> None:
    """Loads decompressed pages into a machine. Any state that loads must be readable and dumpable."""
    with suppress(ValueError):
        pages = list(codec.decode_pages(data))
        assert b"".join(map(codec.encode_page, pages)) == data
        machine = Machine.load(MachineState(9, 99, 0, 0), pages)
        assert _records(pages_of(machine)) == _records(pages)


def _records(pages: Sequence[Page]) -> list[tuple[Section, bytes, bytes]]:
    """Sections load in any order, and are written in the order of their numbers."""
    ordered = sorted(pages, key=lambda page: page.section)
    return [(page.section, *pair) for page in ordered for pair in zip(page.keys, page.records, strict=True)]


def page_samples() -> list[bytes]:
    return [dump(sample_machine()), dump(machine_with_tokens())]


def run_range(data: bytes) -> None:
    with suppress(SnapshotDamaged):
        decoded = ranges.decode_range(data)
        assert decoded.head.last - decoded.head.first + 1 == len(decoded.entries)
        assert len(list(decoded.times())) == len(decoded.entries)


def run_range_payload(data: bytes) -> None:
    """Wraps a head and a body in a valid hash. The first two bytes give the length of the head."""
    split = struct.unpack("<H", data[:2].ljust(2, b"\0"))[0]
    payload = data[2:]
    text = struct.pack("<I", split) + payload
    run_range(text + hashlib.sha256(text).digest())


def range_samples() -> list[bytes]:
    return [path.read_bytes() for path in sorted(GOLDEN.glob("range_*.range"))]


def range_payload_samples() -> list[bytes]:
    return [data[:2] + data[4:-32] for data in range_samples()]


def run_catalogue(data: bytes) -> None:
    text = data.replace(b"\n", b" ")
    with suppress(SnapshotDamaged):
        catalogue.decode(text + b"\n" + hashlib.sha256(text).hexdigest().encode())


def catalogue_samples() -> list[bytes]:
    name = next(_SNAPSHOT.glob("*.manifest")).name.removesuffix(".manifest")
    upload = catalogue.Upload(
        name=name, snapshot=name, term=3, publisher="n1", time_ms=1_000, chunks=1, manifest_sha256="0" * 64
    )
    log = catalogue.Chain(7, (catalogue.Section(7, 99, 80, 1_000, 2_000, 300),))
    return [msgspec.json.encode(catalogue.Catalogue(cluster=CLUSTER, uploads=(upload,), log=(log,)))]


# --- the log ---------------------------------------------------------------------------------------------


def run_entry(data: bytes) -> None:
    """Decodes an entry's payload and applies it. `apply` must never raise on a decoded command."""
    try:
        log_time_ms, commands = decode_entry(data)
    except ValueError:
        return
    machine = sample_machine()
    for index, command in enumerate(commands, machine.applied_index + 1):
        machine.apply(index, log_time_ms, command)
        assert decode_entry(encode_entry(log_time_ms, [encode(command)])) == (log_time_ms, [command])
    dump(machine)


def entry_samples() -> list[bytes]:
    entries = [encode_entry(LOG_TIME_MS, [encode(command)]) for command in [*COMMANDS, *TOKEN_COMMANDS]]
    return [*entries, (GOLDEN / "log_entry_1.bin").read_bytes(), encode_entry(0, [])]


def run_membership(data: bytes) -> None:
    """Decodes a membership entry."""
    with suppress(ValueError):
        decoded = membership.decode_membership(data)
        assert membership.decode_membership(membership.encode_membership(decoded)) == decoded


def membership_samples() -> list[bytes]:
    return [membership.encode_membership(config) for config in (MEMBERSHIP, WITH_LEARNER)]


# --- files and bodies ------------------------------------------------------------------------------------


@cache
def _directory() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(
        prefix="raftkv-fuzz-", dir="/dev/shm" if Path("/dev/shm").is_dir() else None
    )


def run_identity(data: bytes) -> None:
    path = Path(_directory().name) / identity.FILE
    path.write_bytes(data)
    with suppress(Fatal, ConfigError):
        identity.load_or_create(path.parent, "n1")


def run_identity_payload(data: bytes) -> None:
    """Wraps the input in a valid checksum."""
    with suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        file = msgspec.json.decode(data, type=identity._File)
        data = msgspec.json.encode(msgspec.structs.replace(file, sha256=identity._digest(file)))
    run_identity(data)


@cache
def identity_samples() -> tuple[bytes, ...]:
    with tempfile.TemporaryDirectory() as directory:
        stored = identity.load_or_create(Path(directory), "n1", generate=lambda: "ab" * 16)
        first = (Path(directory) / identity.FILE).read_bytes()
        identity.record_founding(Path(directory), stored, MEMBERSHIP)
        return first, (Path(directory) / identity.FILE).read_bytes()


LIMITS = Limits()


def run_transaction(data: bytes) -> None:
    with suppress(RaftkvError):
        parse_transaction(data, LIMITS)


def transaction_samples() -> list[bytes]:
    return [
        b'{"compare": [{"key": "a", "target": "value", "op": "==", "value": "1"}, '
        b'{"key": "b", "target": "exists", "op": "!=", "value": false}, '
        b'{"key": "c", "target": "mod_revision", "op": "<", "value": 7}], '
        b'"success": [{"put": {"key": "a", "value": "x"}}, {"delete": {"key": "b"}}, {"get": {"key": "c"}}], '
        b'"failure": [{"append": {"key": "a", "base64": "aGk="}}, {"incr": {"key": "n", "by": -3}}, '
        b'{"put": {"key": "j", "json": {"a": [1, 2.5, null]}}}]}'
    ]


def run_batch_line(data: bytes) -> None:
    """Checks that parsing lines together, which is a separate code path, matches parsing each alone."""
    lines = data.split(b"\n")
    for line, together in zip(lines, parse_lines(lines, LIMITS), strict=True):
        try:
            assert together == parse_line(line, LIMITS)
        except RaftkvError as error:
            assert not isinstance(together, Line)
            # The two paths leave the parser different room on the stack. If a line is malformed at just that
            # depth, only one of them gets far enough to see it.
            reasons = {str(together), str(error)}
            assert len(reasons) == 1 or any("nested too deeply" in reason for reason in reasons)


def batch_line_samples() -> list[bytes]:
    return [
        b'{"op": "put", "key": "a", "value": "x", "content_type": "text/plain", "if_revision": 3}',
        b'{"op": "delete", "key": "a"}',
        b'{"op": "append", "key": "a", "base64": "aGk=", "idempotency_key": "c/1"}',
        b'{"op": "incr", "key": "n", "by": -3}',
        b'{"op": "put", "key": "a", "json": {"a": [1, 2.5, null]}}',
        b'{"op":"put","key":"a","value":"x"}\n{"op":"put","key":"b","base64":"aGk=","prev":true}\n{"op":"get","key":"a"}',
    ]


TARGETS: dict[str, Target] = {
    target.name: target
    for target in (
        Target("handshake_acceptor", run_acceptor, handshake_samples),
        Target("handshake_dialer", run_dialer, handshake_samples),
        Target("handshake_hello", run_hello, hello_samples),
        Target("handshake_answer", run_hello_response, hello_samples),
        Target("frames", run_frames, frame_samples),
        Target("messages", run_message, message_samples, 2.0),
        Target("control", run_control, control_samples),
        Target("journal_segment", run_segment, lambda: list(_segments().values()), 2.0),
        Target("journal_records", run_records, record_samples, 2.0),
        Target("journal_header", run_header, lambda: [data[:64] for data in _segments().values()]),
        Target("snapshot_manifest", run_manifest, lambda: [_manifest()]),
        Target("snapshot_manifest_text", run_manifest_text, lambda: [_manifest().partition(b"\n")[0]], 2.0),
        Target("snapshot_chunk", run_chunk, chunk_samples, 0.5, bytes_fixed=3 * UNPACKED_BYTES_MAX),
        Target("snapshot_pages", run_pages, page_samples, 2.0),
        Target("log_range", run_range, range_samples),
        Target("log_range_inside", run_range_payload, range_payload_samples),
        Target("store_catalogue", run_catalogue, catalogue_samples),
        Target("log_entry", run_entry, entry_samples, 2.0),
        Target("membership", run_membership, membership_samples),
        Target("identity", run_identity, identity_samples, 0.5),
        Target("identity_inside", run_identity_payload, identity_samples, 0.5),
        Target("http", http.run, http.samples, 1.5, bytes_fixed=4 << 20),
        Target("transaction", run_transaction, transaction_samples),
        Target("batch_line", run_batch_line, batch_line_samples),
    )
}
