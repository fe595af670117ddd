"""Turns the keys that a watch reports into entries, checkpoints and disputes. No I/O.

`log.py` describes the keys. Anyone with access to the prefix can change them, and a replica that passed over
a missing entry would diverge unnoticed. So a log that replicas can't have written raises ReplicaError.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftkv.client import Change
from raftkv.objects.log import (
    CHECKPOINT_HEADER,
    FIRST_SEGMENT,
    HEADER,
    NO_SEGMENT,
    QUIET_CHECKPOINT,
    SEGMENT_KEY,
    Entry,
    ReplicaError,
    damaged,
    dispute_key,
    order_key,
)

_ENTRY: Final = re.compile(r"log/(?P<segment>\d{12})/(?P<id>.+)")
_IN_SEGMENT: Final = re.compile(r"log/(?P<segment>\d{12})([/+].+)?")  # its ids, an entry or an origin
_ORIGIN: Final = re.compile(r"log/\d{12}\+(?P<origin>.+)")
_CHUNK: Final = re.compile(r"checkpoints/(?P<segment>\d{12})/(?P<number>\d+)-of-(?P<count>\d+)")
_DISPUTE: Final = re.compile(r"checkpoints/(?P<segment>\d{12})/disputed")


@dataclass(frozen=True, slots=True)
class Chunk:
    """Part `number` of the `count` parts of the checkpoint before `segment`."""

    segment: int
    number: int
    count: int
    data: bytes


@dataclass(frozen=True, slots=True)
class Contents:
    """The checkpoint to start from, if there is one, and all entries since."""

    checkpoint: bytes | None
    first_segment: int
    entries: Sequence[Entry]


class Dispute(NamedTuple):
    """How a process's state differs from the checkpoint before `segment`."""

    segment: int
    reason: str


class LogParser:
    """Parses the keys under a prefix, which ends with a slash. It keeps no state."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix

    def appended_by(self, changes: Sequence[Change], segment: int, length: int) -> Entry | None:
        """Returns the entry that one revision has appended, if any. Before it, `segment` was open and had
        `length` entries.

        Replicas only append, and delete closed segments. Any other change to the log raises ReplicaError.
        Loading the log again would not be safe, because a revert or an import can take several revisions.
        """
        values = self._values_of(change for change in changes if change.type == "put")
        deleted = self._values_of(change for change in changes if change.type == "delete")
        if SEGMENT_KEY in deleted:
            raise ReplicaError(f"the objects under {self._prefix!r} were deleted")
        if any(int(match["segment"]) >= segment for match in _matching(_IN_SEGMENT, deleted)):
            raise self._rewritten()
        if SEGMENT_KEY not in values and not _matching(_IN_SEGMENT, values):
            return None
        if SEGMENT_KEY in values or segment == NO_SEGMENT:  # The entry opens the next segment.
            segment, length = segment + 1, 0
        # An append writes exactly one entry, in the open segment, and adds one id to that segment's list.
        entries = _matching(_ENTRY, values)
        if [int(match["segment"]) for match in entries] != [segment]:
            raise self._rewritten()
        order = values.get(order_key(segment))
        if order and len(order.split()) != length + 1:
            raise self._rewritten()
        (key,) = entries
        return self._entry(segment, key["id"], values[key.string], self._origins_in(values))

    def chunks_in(self, changes: Iterable[Change]) -> Iterator[Chunk]:
        for change in changes:
            if change.value and (match := _CHUNK.fullmatch(change.key, len(self._prefix))):
                yield _chunk_of(match, change.value)

    def disputes_in(self, changes: Iterable[Change]) -> Iterator[Dispute]:
        for change in changes:
            if change.value and (match := _DISPUTE.fullmatch(change.key, len(self._prefix))):
                yield Dispute(int(match["segment"]), change.value.decode(errors="replace"))

    def contents_of(self, listing: Iterable[Change]) -> Contents:
        """Parses all keys of the prefix at one revision. Raises ReplicaError if any are missing."""
        values = self._values_of(listing)
        last = values.get(SEGMENT_KEY, b"0")
        if not last.isdigit():
            raise damaged(self._prefix, f"{self._prefix}{SEGMENT_KEY} is not a number")
        first, checkpoint = _newest_checkpoint(values)
        if int(last) < first and _matching(_ENTRY, values):
            raise damaged(self._prefix, f"{self._prefix}{SEGMENT_KEY} is missing or wrong")
        entries, origins = [], self._origins_in(values)
        for segment in range(first, int(last) + 1):
            order = order_key(segment)
            if order not in values:
                raise damaged(self._prefix, f"segment {segment} is missing")
            for id in values[order].decode(errors="replace").split():
                if f"{order}/{id}" not in values:
                    raise damaged(self._prefix, f"entry {id} of segment {segment} is missing")
                entries.append(self._entry(segment, id, values[f"{order}/{id}"], origins))
        return Contents(checkpoint, first, entries)

    def _values_of(self, changes: Iterable[Change]) -> dict[str, bytes]:
        return {change.key[len(self._prefix) :]: change.value or b"" for change in changes}

    def _origins_in(self, values: Mapping[str, bytes]) -> dict[str, dict[int, str]]:
        """Returns the `origins` of entries, by their ids."""
        origins: dict[str, dict[int, str]] = {}
        for match in _matching(_ORIGIN, values):
            id, _, number = values[match.string].decode(errors="replace").partition(" ")
            if not number.isdecimal():
                raise damaged(self._prefix, f"{self._prefix}{match.string} names no call")
            origins.setdefault(id, {})[int(number)] = match["origin"]
        return origins

    def _entry(self, segment: int, id: str, value: bytes, origins: Mapping[str, Mapping[int, str]]) -> Entry:
        header, *calls = value.split(b"\n")
        if header not in (HEADER, CHECKPOINT_HEADER):
            raise damaged(self._prefix, f"entry {id} of segment {segment} has an unknown format")
        starts_checkpoint = header == CHECKPOINT_HEADER or QUIET_CHECKPOINT in id
        return Entry(segment, id, calls, starts_checkpoint, origins.get(id, {}))

    def _rewritten(self) -> ReplicaError:
        return ReplicaError(
            f"the log under {self._prefix!r} was changed from outside, for example by "
            "`raftkv backup revert`. Start this process again when that has finished"
        )


def _matching(pattern: re.Pattern[str], keys: Iterable[str]) -> list[re.Match[str]]:
    return [match for match in map(pattern.fullmatch, keys) if match is not None]


def _chunk_of(key: re.Match[str], data: bytes) -> Chunk:
    return Chunk(int(key["segment"]), int(key["number"]), int(key["count"]), data)


def join_chunks(chunks: Iterable[Chunk]) -> bytes:
    return b"".join(chunk.data for chunk in sorted(chunks, key=lambda chunk: chunk.number))


def _complete_checkpoints(values: Mapping[str, bytes]) -> dict[int, list[Chunk]]:
    """Returns the chunks of each checkpoint that has all of them, by segment."""
    found: defaultdict[tuple[int, int], list[Chunk]] = defaultdict(list)
    for key in _matching(_CHUNK, values):
        chunk = _chunk_of(key, values[key.string])
        found[chunk.segment, chunk.count].append(chunk)
    return {segment: chunks for (segment, count), chunks in found.items() if len(chunks) == count}


def _newest_checkpoint(values: Mapping[str, bytes]) -> tuple[int, bytes | None]:
    """Returns the segment to start from, and the state before it, which is None for the initial one. Passes
    over a disputed checkpoint as long as the log before it exists."""
    complete = _complete_checkpoints(values)
    newest, *older = sorted({FIRST_SEGMENT, *complete}, reverse=True)
    for segment in older:
        # A deletion begins with a segment's list of ids, so the segment is whole if that exists.
        if dispute_key(newest) in values and order_key(segment) in values:
            newest = segment
    if newest not in complete:
        return FIRST_SEGMENT, None
    return newest, join_chunks(complete[newest])
