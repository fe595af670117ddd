"""Recovers the log from the segments on disk, at startup. Pure: it is given their names and bytes.

1. The segments' headers tell which of them are *live*: neither unfinished nor superseded. Those must form a
   chain without a gap.
2. `scan.py` reads the frames of each. It leaves out a torn last frame, and refuses any other damage.
3. `replay.py` applies the records in those frames, which yields the log, the term and the vote.

A segment with the flag ANEW replaces all older ones. Every startup writes one, or else erases a torn frame
(`in_place.py`), so nothing is ever appended after what a crash left.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from raftkv.storage.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.storage.journal.record import LogEntry, Unreadable
from raftkv.storage.journal.replay import Overflow, Replay
from raftkv.storage.journal.scan import FrameFound, Scan, TornTail, cipher_of, damaged
from raftkv.storage.journal.segment_header import (
    HEADER_BYTES_MAX,
    SegmentHeader,
    decode_header,
    parse_name,
    segment_name,
)

_WHOLE_FILE = -1  # as the size of a read
_JOURNAL_ID_AT, _NUMBER_AT = 16, 32  # offsets in a segment's header, for error messages


@dataclass(slots=True)
class Recovered:
    """The journal's content. `entries` are in order of index, without a gap."""

    journal_id: bytes | None  # None: there is no journal yet
    term: int = 0
    voted_for: str | None = None
    commit_index: int = 0
    entries: list[LogEntry] = field(default_factory=list)
    next_sequence: int = 1  # The next frame's sequence number.
    next_number: int = 1  # The next segment's number.
    torn: TornTail | None = None
    ours: tuple[str, ...] = ()  # every file of the journal, unfinished and superseded ones included


def recover(
    names: Sequence[str],
    read: Callable[[str, int], bytes],
    on_segment: Callable[[str, SegmentHeader, int], None] | None = None,
    on_frame: Callable[[FrameFound], None] | None = None,
    keys: DiskKeys = NOT_ENCRYPTED,
    overflow: Overflow | None = None,
) -> Recovered:
    """Returns the content of the journal whose directory has these `names`.

    `read(name, size)` returns a file's first bytes, or all of them for a size of -1. `on_segment` gets the
    name, header and size of each live segment, and `on_frame` then gets each of its frames. With
    `overflow`, the oldest entries of a long log go there, and not into the result.

    Raises JournalDamaged, which names the file, the offset and what to do. Raises ConfigError if a key is
    missing.
    """
    ours = {name: parsed for name in names if (parsed := parse_name(name)) is not None}
    chain = _chain(sorted(parsed.number for parsed in ours.values() if parsed.finished), read)
    files = tuple(sorted(ours, key=lambda name: ours[name]))
    next_number = max((parsed.number for parsed in ours.values()), default=0) + 1
    if not chain:
        return Recovered(journal_id=None, ours=files, next_number=next_number)
    replay = Replay()
    sequence = chain[0].first_sequence
    for header in chain:
        name = segment_name(header.number)
        _check_continues(header, sequence)
        data = read(name, _WHOLE_FILE)
        if on_segment is not None:
            on_segment(name, header, len(data))
        scan = Scan(name, data, header, cipher_of(name, header, keys), last=header is chain[-1])
        for frame in scan.frames():
            if on_frame is not None:
                on_frame(frame)
            replay.apply_frame(frame, header)
            if overflow is not None:
                replay.evict(overflow)
        sequence, torn = scan.sequence, scan.torn  # Only the last segment can be torn.
        del data, scan  # so that only one segment is in memory at a time
    replay.finish(segment_name(chain[-1].number))
    return Recovered(
        journal_id=chain[0].journal_id,
        term=replay.term,
        voted_for=replay.voted_for,
        commit_index=replay.clamped_commit_index(),
        entries=replay.entries,
        next_sequence=sequence,
        next_number=next_number,
        torn=torn,
        ours=files,
    )


def is_encrypted(names: Sequence[str], read: Callable[[str, int], bytes]) -> bool:
    """Whether a live segment is encrypted. Reads only the headers. Raises JournalDamaged."""
    numbers = sorted(parsed.number for parsed in map(parse_name, names) if parsed and parsed.finished)
    return any(header.encryption for header in _chain(numbers, read))


def _check_continues(header: SegmentHeader, sequence: int) -> None:
    """Frames are numbered across segments, which reveals any that are missing from the end of one."""
    if header.first_sequence != sequence:
        raise damaged(
            segment_name(header.number),
            header.bytes,
            f"it begins with frame {header.first_sequence}, but the segment before it ends with "
            f"frame {sequence - 1}: frames are missing",
        )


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
            raise damaged(segment_name(number + 1), 0, f"the segment is missing, but {name} exists")
        chain.append(header)
        if header.anew:
            break
    return chain[::-1]
