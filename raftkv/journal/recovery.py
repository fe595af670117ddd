"""Recovers the log from the segments on disk, at startup. PURE: it is given their names and bytes.

A crash may leave a last write that is incomplete. It was never acknowledged, so it can be removed.
Any other damage may concern acknowledged writes, so it is an error. Three facts distinguish the two:

- Each frame is synced before the next one is written. So only the last frame of the last segment can be
  incomplete, with nothing but zeros after it.
- A disk writes a sector of 512 bytes completely or not at all, and frames go into preallocated zeros. So an
  incomplete frame lacks whole sectors or its end. A complete frame with a wrong checksum was changed later.
  (etcd's WAL decides in the same way: `isTornEntry` in server/storage/wal/decoder.go.) "Spaced body" in
  `frame.py` makes sure that no written sector is all zeros.
- A segment gets its name once its first frames are synced. So its header and these frames are always
  complete.

A segment with the flag ANEW replaces all older ones. Every startup writes one, or else erases a torn frame
(`in_place.py`), so nothing is ever appended after what a crash left.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Protocol

from raftkv.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.errors import READMIT, JournalDamaged
from raftkv.journal.frame import (
    FRAME_HEAD_BYTES,
    FRAME_MAGIC,
    SECTOR_BYTES,
    FrameHead,
    body_of,
    decode_frame_head,
    is_whole,
)
from raftkv.journal.record import (
    INDEX,
    PAYLOAD,
    TERM,
    Carry,
    CommitHint,
    Compact,
    Entry,
    HardState,
    LogEntry,
    Record,
    Reset,
    Truncate,
    Unreadable,
    decode_body,
)
from raftkv.journal.segment_header import (
    HEADER_BYTES_MAX,
    BodyCipher,
    SegmentHeader,
    decode_header,
    parse_name,
    segment_name,
)

_JOURNAL_ID_AT, _NUMBER_AT = 16, 32  # offsets in a segment's header, for error messages
_ZEROS = bytes(4096)
_ENTRY_OVERHEAD_BYTES = 128  # the memory that an entry takes beyond its payload


class Found(Enum):
    """What is found where the next frame should begin."""

    FRAME = "an intact frame with the expected sequence"
    JUMP = "an intact frame with another sequence"
    NOTHING = "zeros to the end of the file"
    TORN = "a frame of which whole sectors, or its end, were never written"
    DAMAGE = "bytes that no interrupted write leaves behind"


class Region(Enum):
    SETTLED = "among the frames that were on disk before the segment got its name"
    SEALED = "after those, in a segment that has a successor"
    TAIL = "after those, in the last segment"


class Action(Enum):
    TAKE = "take the frame and continue after it"
    END = "the segment ends here"
    CUT = "leave the torn frame out: it was never acknowledged"
    REFUSE = "stop: something that may have been acknowledged can't be read"


DECISIONS: dict[tuple[Found, Region], Action] = {
    (Found.FRAME, Region.SETTLED): Action.TAKE,
    (Found.FRAME, Region.SEALED): Action.TAKE,
    (Found.FRAME, Region.TAIL): Action.TAKE,
    (Found.JUMP, Region.SETTLED): Action.REFUSE,
    (Found.JUMP, Region.SEALED): Action.REFUSE,
    (Found.JUMP, Region.TAIL): Action.REFUSE,
    (Found.NOTHING, Region.SETTLED): Action.REFUSE,
    (Found.NOTHING, Region.SEALED): Action.END,  # the next segment's first sequence reveals a gap
    (Found.NOTHING, Region.TAIL): Action.END,
    (Found.TORN, Region.SETTLED): Action.REFUSE,
    (Found.TORN, Region.SEALED): Action.REFUSE,
    (Found.TORN, Region.TAIL): Action.CUT,
    (Found.DAMAGE, Region.SETTLED): Action.REFUSE,
    (Found.DAMAGE, Region.SEALED): Action.REFUSE,
    (Found.DAMAGE, Region.TAIL): Action.REFUSE,
}


@dataclass(frozen=True, slots=True)
class TornTail:
    """An incomplete last frame, which was dropped. It was never acknowledged as durable."""

    segment: str
    offset: int
    bytes: int
    reason: str


@dataclass(frozen=True, slots=True)
class FrameFound:
    """One frame, for `journal inspect`."""

    segment: str
    offset: int
    head: FrameHead
    records: tuple[Record, ...]


@dataclass(slots=True)
class Recovered:
    """The journal's content. `entries` are in order of index, without a gap."""

    journal_id: bytes | None  # None: there is no journal yet
    term: int = 0
    voted_for: str | None = None
    commit_index: int = 0
    entries: list[LogEntry] = field(default_factory=list)
    next_sequence: int = 1  # of the next frame
    next_number: int = 1  # of the next segment
    segments: int = 0
    frames: int = 0
    torn: TornTail | None = None
    ours: tuple[str, ...] = ()  # every file of the journal, unfinished and superseded ones included


class Overflow(Protocol):
    """Consumes the start of a log that is too long to hold in memory. About `bytes_kept` of its end stay."""

    bytes_kept: int

    def apply(self, entries: Sequence[LogEntry]) -> None:
        """Receives consecutive committed entries. The last one stays, as the first entry of the log."""

    def commit(self) -> None:
        """Makes the effect of those entries durable, because the journal is about to drop them. After
        DiskFull, the journal keeps them, and it is as if `apply` had never been called."""


def recover(
    names: Sequence[str],
    read: Callable[[str, int], bytes],
    on_segment: Callable[[str, SegmentHeader, int], None] | None = None,
    on_frame: Callable[[FrameFound], None] | None = None,
    keys: DiskKeys = NOT_ENCRYPTED,
    overflow: Overflow | None = None,
) -> Recovered:
    """`read(name, size)` returns a file's first bytes; a size of -1 means all. Raises JournalDamaged, which
    names the file, the offset and what to do; ConfigError if a key is missing. The result is complete up to
    the last frame, or `torn` says where it was cut."""
    ours = sorted((*parsed, name) for name in names if (parsed := parse_name(name)))
    chain = _chain([number for number, finished, _ in ours if finished], read)
    result = Recovered(journal_id=chain[0].journal_id if chain else None)
    result.ours = tuple(name for _, _, name in ours)
    result.next_number = max((number for number, _, _ in ours), default=0) + 1
    if not chain:
        return result
    replay = Replay()
    sequence = chain[0].first_sequence
    for header in chain:
        name = segment_name(header.number)
        if header.first_sequence != sequence:
            raise damaged(
                name,
                header.bytes,
                f"it begins with frame {header.first_sequence}, but the segment before it ends with "
                f"frame {sequence - 1}: frames are missing",
            )
        data = read(name, -1)
        if on_segment is not None:
            on_segment(name, header, len(data))
        scan = _Scan(name, data, header, cipher_of(name, header, keys), last=header is chain[-1])
        for frame_info in scan.frames():
            if on_frame is not None:
                on_frame(frame_info)
            replay.frame(frame_info, header)
            if overflow is not None:
                replay.evict(overflow)
        sequence = scan.sequence
        result.frames += sequence - header.first_sequence
        result.torn = scan.torn
        del data, scan  # before the next segment is read
    replay.finish(segment_name(chain[-1].number))
    result.segments = len(chain)
    result.next_sequence = sequence
    result.term, result.voted_for = replay.term, replay.voted_for
    result.entries = replay.entries
    result.commit_index = replay.clamped_commit_index()
    return result


def damaged(name: str, offset: int, reason: str, *, newer: bool = False) -> JournalDamaged:
    if newer:
        advice = "It was written by a newer release of raftkv: start that release, or a later one."
    else:
        advice = (
            "Nothing was changed on disk. Check the disk. If the cluster has other members, they hold what "
            f"was acknowledged, so {READMIT}. If it has none, restore a backup. Never delete single "
            "segments: that turns a known loss into a silent one."
        )
    return JournalDamaged(f"the journal is damaged: {name} at byte {offset}: {reason}. {advice}")


# --- the live segments ---------------------------------------------------------------------------------


def _chain(numbers: Sequence[int], read: Callable[[str, int], bytes]) -> list[SegmentHeader]:
    """Returns the headers of the live segments, oldest first. They begin with the newest ANEW segment or,
    without one, with the oldest that exists, since compaction deletes the oldest ones."""
    chain: list[SegmentHeader] = []
    for number in reversed(numbers):
        name = segment_name(number)
        try:
            header = decode_header(read(name, HEADER_BYTES_MAX))
        except Unreadable as error:
            raise damaged(name, 0, str(error), newer=error.newer) from error
        if header.number != number:
            raise damaged(name, _NUMBER_AT, f"its header says that it is segment {header.number}")
        if chain and header.journal_id != chain[-1].journal_id:
            raise damaged(
                name,
                _JOURNAL_ID_AT,
                f"it belongs to journal {header.journal_id.hex()}, the next segment to "
                f"{chain[-1].journal_id.hex()}",
            )
        if chain and chain[-1].number != number + 1:
            raise damaged(segment_name(number + 1), 0, f"the segment is missing, and {name} is there")
        chain.append(header)
        if header.anew:
            break
    return chain[::-1]


# --- one segment: frame by frame -------------------------------------------------------------------------


def cipher_of(name: str, header: SegmentHeader, keys: DiskKeys) -> BodyCipher | None:
    if header.encryption is None:
        return None
    return BodyCipher(keys.find(header.encryption.key, f"the journal's segment {name}"), header)


class _Scan:
    """Scans a segment. Once `frames` is exhausted, `sequence` is the next sequence number and `torn`
    describes the dropped tail."""

    def __init__(
        self, name: str, data: bytes, header: SegmentHeader, cipher: BodyCipher | None, *, last: bool
    ) -> None:
        self.name = name
        self.header = header
        self.sequence = header.first_sequence
        self.torn: TornTail | None = None
        self._data = data
        self._cipher = cipher
        self._last = last
        self._used = _used_bytes(data)

    def frames(self) -> Iterator[FrameFound]:
        if len(self._data) < self.header.preallocated_bytes:
            raise damaged(
                self.name,
                len(self._data),
                f"the file ends here, though it was created with {self.header.preallocated_bytes} bytes",
            )
        at = self.header.bytes
        while True:
            what, reason, head = self._classify(at)
            match DECISIONS[what, self._region()]:
                case Action.TAKE:
                    assert head is not None
                    yield self._decode_frame(at, head)
                    at += head.frame_bytes
                    self.sequence += 1
                case Action.END:
                    return
                case Action.CUT:
                    self.torn = TornTail(self.name, at, self._used - at, reason)
                    return
                case Action.REFUSE:
                    raise damaged(self.name, at, f"{reason}, {self._region().value}")

    def _classify(self, at: int) -> tuple[Found, str, FrameHead | None]:
        try:
            return classify(self._data, at, self._used, self.header.seed, self.sequence)
        except Unreadable as error:
            raise damaged(self.name, at, str(error), newer=error.newer) from error

    def _region(self) -> Region:
        if self.sequence <= self.header.settled_sequence:
            return Region.SETTLED
        return Region.TAIL if self._last else Region.SEALED

    def _decode_frame(self, at: int, head: FrameHead) -> FrameFound:
        body = body_of(self._data, at, head)
        try:
            if self._cipher is not None:
                body = memoryview(self._cipher.decrypt(head.sequence, head.record_count, body))
            return FrameFound(self.name, at, head, tuple(decode_body(body, head.record_count)))
        except Unreadable as error:
            raise damaged(self.name, at, str(error), newer=error.newer) from error


def _used_bytes(data: bytes) -> int:
    """Returns the length without trailing zeros. It skips in blocks, since a new segment is mostly empty."""
    end = len(data)
    while data.endswith(_ZEROS, 0, end):
        end -= len(_ZEROS)
    begin = max(0, end - len(_ZEROS))
    return begin + len(data[begin:end].rstrip(b"\0"))


def classify(
    data: bytes, at: int, used: int, seed: int, expected: int
) -> tuple[Found, str, FrameHead | None]:
    """Returns what is at `at`, a reason for error messages, and the frame's head if that is intact. From
    `used` on, all bytes are zero. Raises Unreadable for an intact frame of another version."""
    if used <= at:
        return Found.NOTHING, "only zeros follow", None
    head = decode_frame_head(data, at, seed)
    if head is None:
        return *_classify_without_head(data, at, used, seed), None
    end = at + head.frame_bytes
    if head.sequence != expected:
        return Found.JUMP, f"frame {head.sequence} is where frame {expected} must be", head
    if is_whole(data, at, head):
        return Found.FRAME, "", head
    if used > end:
        return Found.DAMAGE, f"frame {expected} does not match its checksum and is not the last one", head
    if end > len(data) or used < end or _has_blank_sector(data, at, end):
        return Found.TORN, f"frame {expected} of {end - at} bytes was not written to its end", head
    return Found.DAMAGE, f"frame {expected} is complete, but does not match its checksum", head


def _classify_without_head(data: bytes, at: int, used: int, seed: int) -> tuple[Found, str]:
    end = at + FRAME_HEAD_BYTES
    sectors_end = min(used, end + -end % SECTOR_BYTES)  # end of the last sector that the head touches
    blank = data.count(0, at, end) == FRAME_HEAD_BYTES
    if used > end and not blank and not _has_blank_sector(data, at, sectors_end):
        return Found.DAMAGE, "a frame's head does not match its checksum"
    if (behind := _find_frame(data, at + 1, seed)) is not None:
        return Found.DAMAGE, f"a frame's head is missing, yet a whole frame follows at byte {behind}"
    return Found.TORN, "a frame's head was not written"


def _has_blank_sector(data: bytes, start: int, end: int) -> bool:
    """Whether start..end is all zeros within any one sector: that sector may never have been written."""
    while start < end:
        stop = min(end, start - start % SECTOR_BYTES + SECTOR_BYTES)
        if data.count(0, start, stop) == stop - start:
            return True
        start = stop
    return False


def _find_frame(data: bytes, start: int, seed: int) -> int | None:
    at = data.find(FRAME_MAGIC, start)
    while at >= 0:
        head = decode_frame_head(data, at, seed)
        if head is not None and is_whole(data, at, head):
            return at
        at = data.find(FRAME_MAGIC, at + 1)
    return None


# --- all segments: record by record ------------------------------------------------------------------------


class Replay:
    """The log and the hard state that result from applying the records in order.

    Compaction deletes whole old segments, so the oldest one left may open (CARRY) after entries that are
    gone. `_present_from` is the first index whose entry was read. Later records must compact, truncate or
    reset away all missing entries. If they don't, a segment that was needed is gone.
    """

    def __init__(self) -> None:
        self.term = 0
        self.voted_for: str | None = None
        self.commit_index = 0
        self.entries: list[LogEntry] = []  # from _held_from on
        self._held_from = 0  # above _present_from once entries have been evicted
        self._held_bytes = 0  # the `_size` of all `entries`
        self._base: LogEntry | None = None  # the log's first entry; None: the log is empty
        self._present_from = 0
        self._next_index = 0  # meaningful while there is a base
        self._blank = True  # no record yet

    def frame(self, frame_info: FrameFound, header: SegmentHeader) -> None:
        opens = not header.anew and frame_info.head.sequence == header.first_sequence
        for number, record in enumerate(frame_info.records):
            try:
                if isinstance(record, Carry) != (opens and number == 0):
                    raise Unreadable("a state to carry over is missing or misplaced")
                self.apply(record)
            except Unreadable as error:
                raise damaged(frame_info.segment, frame_info.offset, f"record {number}: {error}") from error
        if opens and not frame_info.records:
            raise damaged(
                frame_info.segment, frame_info.offset, "the segment does not open with a state to carry over"
            )

    def apply(self, record: Record) -> None:
        """Raises Unreadable if the record can't follow the ones before it."""
        match record:
            case Entry(index, term, payload):
                self._append(payload, index, term)
            case HardState(term, voted_for):
                if term < self.term:
                    raise Unreadable(f"the term goes back from {self.term} to {term}")
                self.term, self.voted_for = term, voted_for
            case Truncate(index):
                self._truncate(index)
            case CommitHint(index):
                self.commit_index = index
            case Compact(index, term, payload):
                self._compact(payload, index, term)
            case Reset(index, term, payload):
                self._reset((payload, index, term))
            case Carry():
                self._carry(record)
        self._blank = False

    def finish(self, name: str) -> None:
        """Checks that no entry is missing. If the first one was only carried over, adds it to `entries`."""
        if self._base is None:
            return
        payload, index, term = self._base
        if self._present_from > index + 1:
            raise damaged(
                name,
                0,
                f"entries {index + 1} to {self._present_from - 1} are missing: "
                "a segment before this one is gone",
            )
        if self._held_from == self._present_from == index + 1:
            self.entries.insert(0, (payload, index, term))

    def evict(self, overflow: Overflow) -> None:
        """Hands the oldest committed entries to `overflow` if too many are held. Call it between frames."""
        if self._held_bytes <= overflow.bytes_kept + overflow.bytes_kept // 8:  # the slack batches the work
            return
        committed = min(self.commit_index - self._held_from, len(self.entries) - 1)
        count = 0
        while count < committed and self._held_bytes - _size(self.entries[count]) >= overflow.bytes_kept:
            self._held_bytes -= _size(self.entries[count])
            count += 1
        if count:
            # A segment may carry entry 1 as its base alone. No snapshot need cover it, so it is applied too.
            first = [self._base] if self._base and self._base[INDEX] == 1 and self._held_from == 2 else []
            # Any other base may be a placeholder, so a snapshot must cover it.
            start = 1 if self._base and 1 < self._base[INDEX] == self._held_from else 0
            overflow.apply([*first, *self.entries[start : count + 1]])
            del self.entries[:count]
            self._held_from += count

    def clamped_commit_index(self) -> int:
        """The hint may come from a log that was longer, so it is at most the last index. It is at least the
        first index, because compacted entries were committed."""
        if self._base is None:
            return 0
        return max(self._base[INDEX], min(self.commit_index, self._next_index - 1))

    def _append(self, payload: bytes, index: int, term: int) -> None:
        if self._base is None:
            self._reset((payload, index, term))
            return
        if index != self._next_index:
            raise Unreadable(f"entry {index} where entry {self._next_index} must be")
        last_term = self.entries[-1][TERM] if self.entries else self._base[TERM]
        if term < last_term:
            raise Unreadable(f"entry {index} has term {term}, the one before it {last_term}")
        self.entries.append((payload, index, term))
        self._held_bytes += _size(self.entries[-1])
        self._next_index += 1

    def _truncate(self, index: int) -> None:
        if self._base is None or index >= self._next_index:
            raise Unreadable(f"a truncation from {index} of a log that ends before it")
        if self._held_from > self._present_from and index <= self._held_from:
            raise Unreadable(f"a truncation from {index}, which is committed")
        if index <= self._base[INDEX]:
            self._base = None
            self._drop(slice(None))
            return
        self._drop(slice(max(0, index - self._held_from), None))
        self._present_from = min(self._present_from, index)
        self._held_from = min(self._held_from, index)
        self._next_index = index

    def _compact(self, payload: bytes, index: int, term: int) -> None:
        if self._base is None or not self._base[INDEX] <= index < self._next_index:
            raise Unreadable(f"a compaction to {index}, which is not in the log")
        if index >= self._held_from:
            kept = self.entries[index - self._held_from]
            if kept[TERM] != term:
                raise Unreadable(f"a compaction to {index} of term {term}; the log has term {kept[TERM]}")
            self._drop(slice(index - self._held_from + 1))
            self.entries.insert(0, (payload, index, term))  # perhaps a placeholder, as it was in memory
            self._held_bytes += _size(self.entries[0])
            self._held_from = index
        self._present_from = max(self._present_from, index)
        self._base = (payload, index, term)

    def _drop(self, part: slice) -> None:
        self._held_bytes -= sum(map(_size, self.entries[part]))
        del self.entries[part]

    def _reset(self, entry: LogEntry) -> None:
        self._base = entry
        self.entries = [entry]
        self._held_bytes = _size(entry)
        self._present_from = self._held_from = entry[INDEX]
        self._next_index = entry[INDEX] + 1

    def _carry(self, carry: Carry) -> None:
        if not self._blank:  # there was a segment before: both must agree
            ours = (self.term, self.voted_for, *_extent(self._base, self._next_index))
            theirs = (carry.term, carry.voted_for, *_extent(carry.base, carry.next_index))
            if ours != theirs:
                raise Unreadable(f"the segments before end with {ours}, this one continues from {theirs}")
            return
        self.term, self.voted_for, self.commit_index = carry.term, carry.voted_for, carry.commit_index
        self._base = carry.base
        self._next_index = carry.next_index
        self._present_from = self._held_from = carry.next_index


def _extent(base: LogEntry | None, next_index: int) -> tuple[tuple[int, int] | None, int | None]:
    """Returns the index and term at which a log begins, and its next index. An empty log has neither."""
    return (None, None) if base is None else ((base[INDEX], base[TERM]), next_index)


def _size(entry: LogEntry) -> int:
    return len(entry[PAYLOAD]) + _ENTRY_OVERHEAD_BYTES
