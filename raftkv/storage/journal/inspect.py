"""Reports what a journal contains, and what recovery would do with it. Changes nothing.

It runs the same code as startup (`recovery.py`). It reports only the sizes of values, so the result is safe
to share.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from raftkv.errors import JournalDamaged
from raftkv.storage.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.storage.journal.record import (
    INDEX,
    Carry,
    CommitHint,
    Compact,
    Entry,
    HardState,
    Record,
    Reset,
    Truncate,
)
from raftkv.storage.journal.recovery import Recovered, recover
from raftkv.storage.journal.scan import FrameFound
from raftkv.storage.journal.segment_header import SegmentHeader, parse_name

Verdict = Literal["whole", "torn", "damaged", "absent"]
# A record's `kind` and its fields. A payload is replaced by its size, in the field `bytes`.
RecordReport = dict[str, int | str | None]


@dataclass(frozen=True, slots=True)
class FrameReport:
    sequence: int
    offset: int
    bytes: int
    records: tuple[RecordReport, ...]


@dataclass(slots=True)
class SegmentReport:
    name: str
    bytes: int
    journal_id: str
    anew: bool  # The segment supersedes all older ones.
    first_sequence: int
    settled_sequence: int  # The last frame that was synced when the segment was created.
    key: str | None  # the id of the key that encrypts it, or None if it is not encrypted
    frames: list[FrameReport] = field(default_factory=list)


@dataclass(slots=True)
class Inspection:
    """`segments` lists the live segments, as far as they are readable. `message` describes what startup would
    do."""

    directory: str
    verdict: Verdict = "absent"
    message: str = ""
    segments: list[SegmentReport] = field(default_factory=list)
    to_be_removed: list[str] = field(default_factory=list)  # superseded or unfinished
    not_ours: list[str] = field(default_factory=list)
    term: int = 0
    voted_for: str | None = None
    commit_index: int = 0
    first_index: int = 0  # 0: the log is empty
    last_index: int = 0
    log_bytes: int = 0


def inspect(directory: Path, keys: DiskKeys = NOT_ENCRYPTED) -> Inspection:
    """Raises OSError if a file can't be read, for example because a running node has just deleted it;
    ConfigError if a key is missing."""
    names = sorted(path.name for path in directory.iterdir())
    inspection = Inspection(str(directory))
    inspection.not_ours = [name for name in names if parse_name(name) is None]

    def read(name: str, size: int) -> bytes:
        with (directory / name).open("rb") as file:
            return file.read(size)

    def segment(name: str, header: SegmentHeader, size: int) -> None:
        inspection.segments.append(
            SegmentReport(
                name=name,
                bytes=size,
                journal_id=header.journal_id.hex(),
                anew=header.anew,
                first_sequence=header.first_sequence,
                settled_sequence=header.settled_sequence,
                key=None if header.encryption is None else header.encryption.key.hex(),
            )
        )

    def frame(frame_info: FrameFound) -> None:
        records = tuple(describe(record) for record in frame_info.records)
        inspection.segments[-1].frames.append(
            FrameReport(frame_info.head.sequence, frame_info.offset, frame_info.head.frame_bytes, records)
        )

    try:
        recovered = recover(names, read, segment, frame, keys)
    except JournalDamaged as error:
        inspection.verdict, inspection.message = "damaged", str(error)
        return inspection
    _summarize(inspection, recovered)
    return inspection


def describe(record: Record) -> RecordReport:
    match record:
        case Entry(index, term, payload) | Compact(index, term, payload) | Reset(index, term, payload):
            kind = type(record).__name__.lower()
            return {"kind": kind, "index": index, "term": term, "bytes": len(payload)}
        case HardState(term, voted_for):
            return {"kind": "hard_state", "term": term, "voted_for": voted_for}
        case Truncate(index):
            return {"kind": "truncate", "index": index}
        case CommitHint(index):
            return {"kind": "commit", "index": index}
        case Carry(term, voted_for, commit_index, next_index, base):
            payload, base_index, base_term = base or (b"", 0, 0)
            return {
                "kind": "carry",
                "term": term,
                "voted_for": voted_for,
                "commit_index": commit_index,
                "next_index": next_index,
                "base_index": base_index,
                "base_term": base_term,
                "bytes": len(payload),
            }


def _summarize(inspection: Inspection, recovered: Recovered) -> None:
    inspection.term, inspection.voted_for = recovered.term, recovered.voted_for
    inspection.commit_index = recovered.commit_index
    if recovered.entries:
        inspection.first_index = recovered.entries[0][INDEX]
        inspection.last_index = recovered.entries[-1][INDEX]
        inspection.log_bytes = sum(len(payload) for payload, _, _ in recovered.entries)
    counted = {segment.name for segment in inspection.segments}
    inspection.to_be_removed = [name for name in recovered.ours if name not in counted]
    if recovered.journal_id is None:
        inspection.message = "There is no journal here: a start would create an empty one."
    elif (torn := recovered.torn) is not None:
        inspection.verdict = "torn"
        inspection.message = (
            f"A start would discard the frame that a crash interrupted: {torn.segment} at byte "
            f"{torn.offset}, {torn.bytes} bytes: {torn.reason}. It was never acknowledged. Everything "
            "before it is intact."
        )
    else:
        inspection.verdict = "whole"
        inspection.message = "Everything is whole: a start would keep all of it."
