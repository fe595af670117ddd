"""The log of calls and its checkpoints, as keys under a prefix.

    PREFIX/segment                      the number of the segment that is open for appends
    PREFIX/log/000000000007             the ids of that segment's entries, in order
    PREFIX/log/000000000007/ID          an entry: calls of one process, one per line after a header
    PREFIX/log/000000000007+ORIGIN      says that a hook made call N of an entry: "ID N"
    PREFIX/checkpoints/000000000007/2-of-3      a chunk of the state as it was before segment 7
    PREFIX/checkpoints/000000000007/disputed    exists if a process had another state at that position

An ID is a random token, any marks, and the code version of its writer, as in `h3Yq0c~no-hooks.1`. Release
0.2.0 wrote only the token, and 0.3.0 no marks. Both ignore marks and origins, and delete origins together
with their segment. So processes of all releases can share a log.

The order is stored rather than derived from revisions, so the log survives an export and an import. Writers
don't compete for positions: the cluster orders their appends.

**Exactly once.** An append requires that its entry doesn't exist and that the open segment is still the one
that the writer saw. Entries are deleted only from closed segments. So an append can be repeated for any
length of time, and a writer that sees the segment close without its entry knows that it will never appear.
Several processes may try to append the same call of a hook. Each has seen the log since the entry that ran
the hook, apart from the end of the open segment. So an append also requires that this segment lacks its
origins.

**Checkpoints.** The writer that opens a segment saves the state before it. A checkpoint counts once all of
its chunks exist, and only then is anything older deleted. A crash at any point leaves a complete log.
Until then, any process can dispute the checkpoint. It then replaces nothing, and readers pass over it.
"""

from __future__ import annotations

import re
import secrets
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftkv.client import Append, Change, Client, Compare, Put
from raftkv.client.encoding import fields_of_key

_ENTRY: Final = re.compile(r"log/(\d{12})/(.+)")
_IN_SEGMENT: Final = re.compile(r"log/(\d{12})([/+].+)?")
_ORIGIN: Final = re.compile(r"log/\d{12}\+(.+)")
_CHUNK: Final = re.compile(r"checkpoints/(\d{12})/(\d+)-of-(\d+)")
_DISPUTE: Final = re.compile(r"checkpoints/(\d{12})/disputed")

DISPUTED_SEGMENTS_MAX: Final = 32  # in one transaction
APPEND_OPERATIONS: Final = 5  # the comparisons and writes of an append; each origin adds one of both

NO_HOOKS: Final = "~no-hooks"  # marks an entry whose methods run all their calls on the spot
# Announces a checkpoint in place of the header, so that processes of release 0.3.0 don't compare it.
QUIET_CHECKPOINT: Final = "~checkpoint"

# The first line of an entry. The second form announces that its writer is taking a checkpoint.
_HEADER: Final = b"calls/1"
_CHECKPOINT_HEADER: Final = b"calls/1 checkpoint"


class ReplicaError(Exception):
    """A replica can't follow the log, and has stopped. Skipping the cause would make it diverge from the
    other replicas. The stored data is unchanged."""


@dataclass(frozen=True, slots=True)
class Entry:
    segment: int
    id: str
    calls: Sequence[bytes]
    starts_checkpoint: bool = False
    origins: Mapping[int, str] = field(default_factory=dict)  # of the calls that hooks made, by position

    @property
    def token(self) -> str:
        return self.id.partition(".")[0].partition("~")[0]

    @property
    def has_hooks(self) -> bool:
        """Whether its writer told hooks from nested calls. Release 0.2.0 did not."""
        return self.version is not None and NO_HOOKS not in self.id

    @property
    def version(self) -> int | None:
        """The code version of the writer, or None if its release did not record one."""
        version = self.id.partition(".")[2]
        return int(version) if version.isdecimal() else None


@dataclass(frozen=True, slots=True)
class Chunk:
    """Part `number` of the `count` parts of the checkpoint before `segment`."""

    segment: int
    number: int
    count: int
    data: bytes


@dataclass(frozen=True, slots=True)
class Contents:
    """The checkpoint to start from, and all entries since. Without a checkpoint, `first_segment` is 1."""

    checkpoint: bytes | None
    first_segment: int
    entries: Sequence[Entry]


def new_token() -> str:
    return secrets.token_urlsafe(9)


class Log:
    def __init__(self, client: Client, prefix: str) -> None:
        self.prefix = prefix.removesuffix("/") + "/"
        self._client = client
        self._segment_key = self.prefix + "segment"

    async def append(self, entry: Entry, open_segment: int) -> None:
        """Appends the entry if `open_segment` is still open; 0 means that there is none yet. An entry for the
        following segment opens that one. Only the watch tells whether the entry was appended."""
        order = self._key("log", entry.segment)
        key = f"{order}/{entry.id}"
        header = (
            _CHECKPOINT_HEADER if entry.starts_checkpoint and QUIET_CHECKPOINT not in entry.id else _HEADER
        )
        still_open = (
            Compare(self._segment_key, "value", "==", str(open_segment))
            if open_segment
            else Compare(self._segment_key, "exists", "==", False)
        )
        writes: list[Put | Append] = [
            Put(key, b"\n".join((header, *entry.calls)), "text/plain"),
            Append(order, entry.id + " "),
        ]
        if entry.segment != open_segment:
            writes.append(Put(self._segment_key, str(entry.segment), "text/plain"))
        conditions = [still_open, Compare(key, "exists", "==", False)]
        for number, origin in entry.origins.items():
            conditions.append(Compare(f"{self._key('log', open_segment)}+{origin}", "exists", "==", False))
            writes.append(Put(f"{order}+{origin}", f"{entry.id} {number}", "text/plain"))
        await self._client.txn(conditions, writes)

    async def newest_revision(self) -> int:
        """Returns a revision that includes every entry that was appended before the call."""
        while (segment := await self._client.get(self._segment_key, None)) is not None:
            order = await self._client.get(self._key("log", int(segment.value)), None)
            if order is not None:
                return max(order.revision, segment.revision)  # a revert may have changed only the latter
            if await self._client.get(self._segment_key, None) == segment:  # otherwise it was just compacted
                raise self._damaged(f"segment {int(segment.value)} is missing")
        return 0

    async def save_checkpoint(self, segment: int, state: bytes, chunk_bytes: int) -> None:
        """Stores the state before `segment`."""
        starts = range(0, len(state), chunk_bytes)
        for number, start in enumerate(starts, 1):
            key = f"{self._key('checkpoints', segment)}/{number}-of-{len(starts)}"
            await self._client.put(key, state[start : start + chunk_bytes], content_type="text/plain")

    async def truncate(self, segment: int) -> None:
        """Deletes what the checkpoint before `segment` replaces, unless that is disputed or reverted."""
        undisputed = Compare(self._dispute_key(segment), "exists", "==", False)
        unreverted = Compare(self._key("log", segment), "exists", "==", True)
        for folder in ("log", "checkpoints"):
            first, end = self._key(folder, 0), self._key(folder, segment)
            older = {"delete": fields_of_key(first, "start") | fields_of_key(end, "end")}
            more = True
            while more:
                result = await self._client.txn([undisputed, unreverted], [older])
                more = result.succeeded and result.responses[0]["more"]

    async def dispute(self, segment: int, reason: str) -> None:
        """Keeps the checkpoint before `segment` from replacing the log, if it hasn't yet. Its writer may have
        begun later ones from the same state, so those are disputed too."""
        last = int((await self._client.get(self._segment_key)).value)
        segments = range(segment, last + 1)[:DISPUTED_SEGMENTS_MAX]
        await self._client.txn(
            [Compare(self._key("log", segment - 1), "exists", "==", True)],
            [Put(self._dispute_key(each), reason, "text/plain") for each in segments],
        )

    def appended_by(self, changes: Sequence[Change], segment: int, length: int) -> Entry | None:
        """Returns the entry that one revision has appended, if any. Before it, `segment` was open and had
        `length` entries.

        Replicas only append, and delete closed segments. Any other change to the log raises ReplicaError.
        Loading the log again would not be safe, because a revert or an import can take several revisions.
        """
        values = self._values_of(change for change in changes if change.type == "put")
        deleted = self._values_of(change for change in changes if change.type == "delete")
        if "segment" in deleted:
            raise ReplicaError(f"the objects under {self.prefix!r} were deleted")
        if any((match := _IN_SEGMENT.fullmatch(key)) and int(match[1]) >= segment for key in deleted):
            raise self._rewritten()
        if not any(key == "segment" or _IN_SEGMENT.fullmatch(key) for key in values):
            return None
        if "segment" in values or not segment:
            segment, length = segment + 1, 0
        entries = list(filter(None, map(_ENTRY.fullmatch, values)))
        order = values.get(f"log/{segment:012}")
        if [int(match[1]) for match in entries] != [segment] or (order and len(order.split()) != length + 1):
            raise self._rewritten()
        key, id = entries[0].group(0, 2)
        return self._entry(segment, id, values[key], self._origins_in(values))

    def chunks_in(self, changes: Iterable[Change]) -> Iterator[Chunk]:
        for change in changes:
            if change.value and (match := _CHUNK.fullmatch(change.key, len(self.prefix))):
                yield Chunk(int(match[1]), int(match[2]), int(match[3]), change.value)

    def disputes_in(self, changes: Iterable[Change]) -> Iterator[tuple[int, str]]:
        """Yields the segment and the reason of each dispute."""
        for change in changes:
            if change.value and (match := _DISPUTE.fullmatch(change.key, len(self.prefix))):
                yield int(match[1]), change.value.decode(errors="replace")

    def contents_of(self, listing: Iterable[Change]) -> Contents:
        """Parses all keys of the prefix at one revision. Raises ReplicaError if any are missing."""
        values = self._values_of(listing)
        last = values.get("segment", b"0")
        if not last.isdigit():
            raise self._damaged(f"{self._segment_key} is not a number")
        first, checkpoint = _newest_checkpoint(values)
        if int(last) < first and any(_ENTRY.fullmatch(key) for key in values):
            raise self._damaged(f"{self._segment_key} is missing or wrong")
        entries, origins = [], self._origins_in(values)
        for segment in range(first, int(last) + 1):
            order = f"log/{segment:012}"
            if order not in values:
                raise self._damaged(f"segment {segment} is missing")
            for id in values[order].decode(errors="replace").split():
                if f"{order}/{id}" not in values:
                    raise self._damaged(f"entry {id} of segment {segment} is missing")
                entries.append(self._entry(segment, id, values[f"{order}/{id}"], origins))
        return Contents(checkpoint, first, entries)

    def _values_of(self, changes: Iterable[Change]) -> dict[str, bytes]:
        return {change.key[len(self.prefix) :]: change.value or b"" for change in changes}

    def _origins_in(self, values: Mapping[str, bytes]) -> dict[str, dict[int, str]]:
        """Returns the `origins` of entries, by their ids."""
        origins: dict[str, dict[int, str]] = {}
        for match in filter(None, map(_ORIGIN.fullmatch, values)):
            id, _, number = values[match[0]].decode(errors="replace").partition(" ")
            if not number.isdecimal():
                raise self._damaged(f"{self.prefix}{match[0]} names no call")
            origins.setdefault(id, {})[int(number)] = match[1]
        return origins

    def _entry(self, segment: int, id: str, value: bytes, origins: Mapping[str, Mapping[int, str]]) -> Entry:
        header, *calls = value.split(b"\n")
        if header not in (_HEADER, _CHECKPOINT_HEADER):
            raise self._damaged(f"entry {id} of segment {segment} has an unknown format")
        starts_checkpoint = header == _CHECKPOINT_HEADER or QUIET_CHECKPOINT in id
        return Entry(segment, id, calls, starts_checkpoint, origins.get(id, {}))

    def _key(self, folder: str, segment: int) -> str:
        return f"{self.prefix}{folder}/{segment:012}"

    def _dispute_key(self, segment: int) -> str:
        return f"{self._key('checkpoints', segment)}/disputed"

    def _rewritten(self) -> ReplicaError:
        return ReplicaError(
            f"the log under {self.prefix!r} was changed from outside, for example by `raftkv backup revert`. "
            "Start this process again when that has finished"
        )

    def _damaged(self, reason: str) -> ReplicaError:
        return ReplicaError(f"the log under {self.prefix!r} is damaged: {reason}")


def _newest_checkpoint(values: dict[str, bytes]) -> tuple[int, bytes | None]:
    """Passes over a disputed checkpoint as long as the log before it exists."""
    chunks: defaultdict[tuple[int, int], dict[int, bytes]] = defaultdict(dict)
    for key, value in values.items():
        if match := _CHUNK.fullmatch(key):
            chunks[int(match[1]), int(match[3])][int(match[2])] = value
    complete = {segment: present for (segment, count), present in chunks.items() if len(present) == count}
    newest, *older = sorted({1, *complete}, reverse=True)
    for segment in older:
        # A deletion begins with a segment's list of ids, so the segment is whole if that exists.
        if f"checkpoints/{newest:012}/disputed" in values and f"log/{segment:012}" in values:
            newest = segment
    if newest not in complete:
        return 1, None
    return newest, b"".join(chunk for _, chunk in sorted(complete[newest].items()))
