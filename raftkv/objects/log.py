"""The log of calls and its checkpoints, as keys under a prefix. `Log` writes them, and `LogParser` reads.

**An example.** Two processes, A and B, replicate a counter under `shop/`. Segment numbers have 12 digits, and
entry IDs are random. Both are shortened here.

1. A calls `counter.inc()`. One transaction writes three keys:

       shop/segment      "1"          the *segment* of the log that is open for appends
       shop/log/1        "a1 "        the IDs of that segment's entries, in order
       shop/log/1/a1     the call     an *entry*: a header, and then one line for each call

2. B calls `counter.add(5)`. It writes `shop/log/1/b1`, and appends to `shop/log/1`, which becomes "a1 b1 ".
   Both processes watch `shop/` and apply the entries in that order, so both counters are now 6.
3. Once segment 1 is full, A's next entry opens segment 2. A then saves the state from before that entry as a
   *checkpoint*, in one or more chunks:

       shop/segment                 "2"
       shop/log/2                   "a2 "
       shop/log/2/a2                the call
       shop/checkpoints/2/1-of-1    the counter after segment 1

4. B compares the checkpoint with the state that it had at the same position. If they differ, B *disputes* it
   by writing `shop/checkpoints/2/disputed`, and both processes stop. Otherwise A deletes segment 1 a moment
   later, and a new process starts from the checkpoint.

The order is stored rather than derived from revisions, so the log survives an export and an import. Writers
don't compete for positions: the cluster orders their appends.

**Exactly once.** An append requires that its entry doesn't exist and that the open segment is still the one
that the writer saw. Entries are deleted only from closed segments. So an append can be repeated for any
length of time, and a writer that sees the segment close without its entry knows that it will never appear.

**Hooks.** If A and B have the same hook (`hooks.py`), both try to append the calls that it makes. Such a call
has the same origin in both. The entry is written together with `shop/log/2+ORIGIN`, whose value "a3 0" means
call 0 of entry a3. The append requires that this key doesn't exist. Only the open segment needs that check,
because each writer has already read the closed ones.
"""

from __future__ import annotations

import base64
import re
import secrets
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, NamedTuple

from raftkv.client import Append, Change, Client, ClientError, Compare, Put
from raftkv.client.encoding import Json, fields_of_key
from raftkv.client.headroom import Headroom

NO_SEGMENT: Final = 0  # comes before every segment, and is the open one of an empty log
FIRST_SEGMENT: Final = 1
SEGMENT_KEY: Final = "segment"

# The size limit for a checkpoint's chunk, and for an entry with several calls.
VALUE_BYTES: Final = 256 << 10
DISPUTED_SEGMENTS_MAX: Final = 32  # One transaction disputes at most this many.
APPEND_OPERATIONS: Final = 5  # the comparisons and writes of an append
ORIGIN_OPERATIONS: Final = 2  # Each origin adds a comparison and a write.

# A flag in an entry's ID with which earlier releases announced some checkpoints, instead of the suffix below.
QUIET_CHECKPOINT: Final = "~checkpoint"

# The first line of an entry. A suffix announces that its writer is taking a checkpoint.
HEADER: Final = b"declared-calls/1"
OLDER_HEADER: Final = b"calls/1"  # for any rule but DECLARED
CHECKPOINT_SUFFIX: Final = b" checkpoint"

_ENTRY: Final = re.compile(r"log/(?P<segment>\d{12})/(?P<id>.+)")
_IN_SEGMENT: Final = re.compile(r"log/(?P<segment>\d{12})([/+].+)?")  # its ids, an entry or an origin
_ORIGIN: Final = re.compile(r"log/\d{12}\+(?P<origin>.+)")
_CHUNK: Final = re.compile(r"checkpoints/(?P<segment>\d{12})/(?P<number>\d+)-of-(?P<count>\d+)")
_DISPUTE: Final = re.compile(r"checkpoints/(?P<segment>\d{12})/disputed")


class ReplicaError(Exception):
    """A replica can't follow the log, and has stopped. Skipping the cause would make it diverge from the
    other replicas. The stored data is unchanged."""


class Rule(Enum):
    """How to tell a hook's calls from a method's own while an entry is applied. The value is a flag in the
    entry's ID. Only earlier releases write any but the first."""

    DECLARED = "~declared"  # Only functions with the decorator `@hook` are hooks.
    NESTED = "~no-hooks"  # Nothing is a hook.
    GUESSED_ONCE = "~once"  # `older/` guesses. Equal calls from several processes take effect once.
    GUESSED_EACH = "~each"  # `older/` guesses. The calls of every process take effect.
    # Releases 0.3.0 and 0.4.0 wrote no flag. It counts as GUESSED_ONCE. It matches any ID, so it is last.
    GUESSED = ""


@dataclass(frozen=True, slots=True)
class Entry:
    """Calls of one process. With `starts_checkpoint`, that process saves the state before this entry.

    A full entry ID is a random token, any flags, and the code version of its writer, as in
    `h3Yq0c~declared.1`. In the logs of release 0.2.0 it is only the token, and in those of 0.3.0 it has no
    flags. An entry with declared hooks also has a header, which stops a reader that would misapply it.
    """

    segment: int
    id: str
    calls: Sequence[bytes]
    starts_checkpoint: bool = False
    # The origin of each call that a hook made, by its position in `calls`.
    origins: Mapping[int, str] = field(default_factory=dict)

    @property
    def token(self) -> str:
        with_flags, _, _ = self.id.partition(".")
        token, _, _ = with_flags.partition("~")
        return token

    @property
    def rule(self) -> Rule:
        if self.version is None:
            return Rule.NESTED
        return next(rule for rule in Rule if rule.value in self.id)

    @property
    def version(self) -> int | None:
        """The writer's code version (the N of `@replicated(ver=N)`), or None if its release did not record
        one."""
        _, _, version = self.id.partition(".")
        return int(version) if version.isdecimal() else None

    def encode(self) -> bytes:
        return b"\n".join((HEADER + CHECKPOINT_SUFFIX if self.starts_checkpoint else HEADER, *self.calls))


def entry_id(token: str, version: int) -> str:
    return f"{token}{Rule.DECLARED.value}.{version}"


def new_token() -> str:
    return secrets.token_urlsafe(9)


@dataclass(frozen=True, slots=True)
class Chunk:
    """Part `number` of the `count` parts of the checkpoint before `segment`."""

    segment: int
    number: int
    count: int
    data: bytes


def join_chunks(chunks: Iterable[Chunk]) -> bytes:
    return b"".join(chunk.data for chunk in sorted(chunks, key=lambda chunk: chunk.number))


@dataclass(frozen=True, slots=True)
class Contents:
    """The checkpoint to start from, if there is one, and all entries since."""

    checkpoint: bytes | None
    first_segment: int
    entries: Sequence[Entry]


class Swap(NamedTuple):
    """A checkpoint to write together with its entry. `state` includes the log up to `revision`.

    A quota may be too small for both a checkpoint and what it replaces. Then one transaction, a *swap*,
    appends the entry, writes the checkpoint, and deletes the older checkpoints and the closed segments. Only
    its net size counts against the quota.
    """

    state: bytes
    revision: int
    chunk_bytes: int


class Leftovers(NamedTuple):
    """The keys that use extra space while checkpoints are under way, or after their writers have died."""

    untruncated: int  # the segment of a complete checkpoint whose log still exists, or NO_SEGMENT
    incomplete: Mapping[tuple[int, int], int]  # how many chunks exist, by segment and expected count


class Dispute(NamedTuple):
    """How a process's state differs from the checkpoint before `segment`."""

    segment: int
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Sizes:
    """How large a replica lets segments, entries and chunks become."""

    segment_entries_max: int
    segment_bytes_max: int
    entry_overhead_bytes: int
    queued_calls_max: int
    cluster_limits: Mapping[str, int]  # No request may exceed these.

    @property
    def value_bytes(self) -> int:
        """VALUE_BYTES, if the cluster allows that. Escapes in a transaction's JSON can double an entry."""
        limits = self.cluster_limits
        return min(VALUE_BYTES, limits["value_bytes_max"] // 2, limits["body_bytes_max"] // 4)

    @property
    def swapped_bytes_max(self) -> int:
        """The largest state that fits into one request as base64, beside an entry."""
        return self.cluster_limits["body_bytes_max"] * 2 // 3

    @property
    def origins_max(self) -> int:
        """How many calls of hooks one entry can hold."""
        spare_operations = self.cluster_limits.get("transaction_operations_max", 0) - APPEND_OPERATIONS
        return max(1, spare_operations // ORIGIN_OPERATIONS)

    def stored_bytes(self, entry: Entry) -> int:
        return sum(map(len, entry.calls)) + self.entry_overhead_bytes


class Log:
    """Writes the keys of one prefix, and keeps no state. Its methods raise ClientError, and `newest_revision`
    also ReplicaError if the log is damaged.

    A checkpoint is valid once all of its chunks exist, and only then is anything older deleted, so a crash at
    any point leaves a complete log. A disputed checkpoint replaces nothing, and readers skip it. An empty
    `disputed` key flags an abandoned checkpoint, and stops no process.
    """

    def __init__(self, client: Client, prefix: str) -> None:
        self.prefix = prefix.removesuffix("/") + "/"
        self._client = client
        self._segment_key = self.prefix + SEGMENT_KEY

    async def append(self, entry: Entry, open_segment: int) -> None:
        """Appends the entry if `open_segment` is still open. An entry for the following segment opens that
        one. Only the watch tells whether the entry was appended."""
        await self._client.txn(*self._append_transaction(entry, open_segment))

    async def swap(self, entry: Entry, open_segment: int, swap: Swap) -> None:
        """Like `append`, with the checkpoint before the entry. No other entry may have come first."""
        conditions, writes = self._append_transaction(entry, open_segment)
        open_order = self.prefix + _order_key(open_segment)
        conditions.append(Compare(open_order, "mod_revision", "<", swap.revision + 1))
        # The open segment stays until `truncate`. If it were deleted here, readers would stop, assuming that
        # `raftkv backup revert` had rewritten the log.
        writes += [
            self._delete_before(_checkpoint_key, entry.segment),
            self._delete_before(_order_key, open_segment),
        ]
        for name, data in self._chunks(entry.segment, swap.state, swap.chunk_bytes):
            value = {"base64": base64.b64encode(data).decode(), "content_type": "text/plain"}
            writes.append({"put": {**fields_of_key(name), **value}})
        await self._client.txn(conditions, writes)

    def _append_transaction(
        self, entry: Entry, open_segment: int
    ) -> tuple[list[Compare], list[Put | Append | Json]]:
        order = self.prefix + _order_key(entry.segment)
        key = f"{order}/{entry.id}"
        conditions = [self._is_open(open_segment), _is_missing(key)]
        writes: list[Put | Append | Json] = [
            Put(key, entry.encode(), "text/plain"),
            Append(order, entry.id + " "),
        ]
        if entry.segment != open_segment:
            writes.append(Put(self._segment_key, str(entry.segment), "text/plain"))
        for number, origin in entry.origins.items():
            conditions.append(_is_missing(f"{self.prefix}{_order_key(open_segment)}+{origin}"))
            writes.append(Put(f"{order}+{origin}", f"{entry.id} {number}", "text/plain"))
        return conditions, writes

    async def stored_bytes(self) -> int:
        return int((await self._client.usage(self.prefix))["bytes"])

    async def remaining_quota(self, sizes: Sizes) -> Headroom:
        """Returns what is left of the quotas. It is unlimited if the cluster reports none."""
        if "quota_bytes" in sizes.cluster_limits:
            with suppress(ClientError):
                return await Headroom.read(self._client)
        return Headroom({})

    async def newest_revision(self) -> int:
        """Returns a revision that includes every entry appended before the call, or 0 for an empty log."""
        while (segment := await self._client.get(self._segment_key, None)) is not None:
            order = await self._client.get(self.prefix + _order_key(int(segment.value)), None)
            if order is not None:
                return max(order.revision, segment.revision)  # a revert may have changed only the latter
            if await self._client.get(self._segment_key, None) == segment:  # otherwise it was just compacted
                raise _damaged(self.prefix, f"segment {int(segment.value)} is missing")
        return 0

    async def save_checkpoint(self, segment: int, state: bytes, chunk_bytes: int) -> None:
        """Stores the state before `segment`."""
        for key, data in self._chunks(segment, state, chunk_bytes):
            await self._client.put(key, data, content_type="text/plain")

    def _chunks(self, segment: int, state: bytes, chunk_bytes: int) -> Iterator[tuple[str, bytes]]:
        starts = range(0, len(state), chunk_bytes)
        for number, start in enumerate(starts, 1):
            yield self.prefix + _chunk_key(segment, number, len(starts)), state[start : start + chunk_bytes]

    async def leftovers(self) -> Leftovers:
        chunks = _matching(_CHUNK, await self._names("checkpoints/"))
        found = Counter((int(chunk["segment"]), int(chunk["count"])) for chunk in chunks)
        incomplete = {(segment, count): have for (segment, count), have in found.items() if have < count}
        complete = sorted(segment for segment, _ in found.keys() - incomplete.keys())
        oldest = await self._names("log/", limit=1)
        is_untruncated = len(complete) > 1 or (complete and oldest < [_order_key(complete[0])])
        return Leftovers(complete[-1] if is_untruncated else NO_SEGMENT, incomplete)

    async def _names(self, folder: str, limit: int | None = None) -> list[str]:
        items = self._client.list(self.prefix + folder, keys_only=True, limit=limit)
        return [item.key.removeprefix(self.prefix) async for item in items]

    async def remove(self, leftovers: Leftovers) -> None:
        """Deletes the leftovers, and disputes each incomplete checkpoint, whose writer may only be slow. The
        dispute keeps it from deleting the log once it has written the other chunks."""
        if leftovers.untruncated:
            await self.truncate(leftovers.untruncated)
        for segment, count in leftovers.incomplete:
            dispute = self.prefix + _dispute_key(segment)
            chunks = fields_of_key(self.prefix + _checkpoint_key(segment), "start") | fields_of_key(
                dispute, "end"
            )
            is_incomplete = _is_missing(self.prefix + _chunk_key(segment, count, count))
            await self._client.txn([is_incomplete], [{"delete": chunks}, Append(dispute, "")])

    async def truncate(self, segment: int) -> None:
        """Deletes what the checkpoint before `segment` replaces, unless that is disputed or reverted."""
        undisputed = _is_missing(self.prefix + _dispute_key(segment))
        unreverted = self._has_segment(segment)
        for key_of in (_order_key, _checkpoint_key):
            older = self._delete_before(key_of, segment)
            more = True
            while more:
                result = await self._client.txn([undisputed, unreverted], [older])
                more = result.succeeded and result.responses[0]["more"]

    async def dispute(self, segment: int, reason: str) -> None:
        """Keeps the checkpoint before `segment` from replacing the log, if it hasn't yet. Its writer may have
        begun later ones from the same state, so those are disputed too, up to DISPUTED_SEGMENTS_MAX."""
        last = int((await self._client.get(self._segment_key)).value)
        segments = range(segment, last + 1)[:DISPUTED_SEGMENTS_MAX]
        await self._client.txn(
            [self._has_segment(segment - 1)],
            [Put(self.prefix + _dispute_key(each), reason, "text/plain") for each in segments],
        )

    def _delete_before(self, key_of: Callable[[int], str], segment: int) -> Json:
        first, end = self.prefix + key_of(NO_SEGMENT), self.prefix + key_of(segment)
        return {"delete": fields_of_key(first, "start") | fields_of_key(end, "end")}

    def _is_open(self, segment: int) -> Compare:
        if segment == NO_SEGMENT:
            return _is_missing(self._segment_key)
        return Compare(self._segment_key, "value", "==", str(segment))

    def _has_segment(self, segment: int) -> Compare:
        return Compare(self.prefix + _order_key(segment), "exists", "==", True)


class LogParser:
    """Parses the keys that a watch reports under a prefix, which ends with a slash. It keeps no state.

    Anyone with access to the prefix can change them, and a replica that skipped a missing entry would
    diverge unnoticed. So a log that replicas can't have written raises ReplicaError.
    """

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
        order = values.get(_order_key(segment))
        if order is None or (order and len(order.split()) != length + 1):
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
            raise _damaged(self._prefix, f"{self._prefix}{SEGMENT_KEY} is not a number")
        first, checkpoint = _newest_checkpoint(values)
        if int(last) < first and _matching(_ENTRY, values):
            raise _damaged(self._prefix, f"{self._prefix}{SEGMENT_KEY} is missing or wrong")
        entries, origins = [], self._origins_in(values)
        for segment in range(first, int(last) + 1):
            order = _order_key(segment)
            if order not in values:
                raise _damaged(self._prefix, f"segment {segment} is missing")
            for id in values[order].decode(errors="replace").split():
                if f"{order}/{id}" not in values:
                    raise _damaged(self._prefix, f"entry {id} of segment {segment} is missing")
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
                raise _damaged(self._prefix, f"{self._prefix}{match.string} does not identify a call")
            origins.setdefault(id, {})[int(number)] = match["origin"]
        return origins

    def _entry(self, segment: int, id: str, value: bytes, origins: Mapping[str, Mapping[int, str]]) -> Entry:
        header, *calls = value.split(b"\n")
        if header.removesuffix(CHECKPOINT_SUFFIX) not in (HEADER, OLDER_HEADER):
            raise _damaged(self._prefix, f"entry {id} of segment {segment} has an unknown format")
        starts_checkpoint = header.endswith(CHECKPOINT_SUFFIX) or QUIET_CHECKPOINT in id
        return Entry(segment, id, calls, starts_checkpoint, origins.get(id, {}))

    def _rewritten(self) -> ReplicaError:
        return ReplicaError(
            f"the log under {self._prefix!r} was changed from outside, for example by "
            "`raftkv backup revert`. Start this process again when that has finished"
        )


def _order_key(segment: int) -> str:
    """Returns the key that lists a segment's entries. Like the next two, it is relative to the prefix."""
    return f"log/{segment:012}"


def _checkpoint_key(segment: int) -> str:
    return f"checkpoints/{segment:012}"


def _chunk_key(segment: int, number: int, count: int) -> str:
    return f"{_checkpoint_key(segment)}/{number}-of-{count}"


def _dispute_key(segment: int) -> str:
    return f"{_checkpoint_key(segment)}/disputed"


def _damaged(prefix: str, reason: str) -> ReplicaError:
    return ReplicaError(f"the log under {prefix!r} is damaged: {reason}")


def _is_missing(key: str) -> Compare:
    return Compare(key, "exists", "==", False)


def _matching(pattern: re.Pattern[str], keys: Iterable[str]) -> list[re.Match[str]]:
    return [match for match in map(pattern.fullmatch, keys) if match is not None]


def _chunk_of(key: re.Match[str], data: bytes) -> Chunk:
    return Chunk(int(key["segment"]), int(key["number"]), int(key["count"]), data)


def _complete_checkpoints(values: Mapping[str, bytes]) -> dict[int, list[Chunk]]:
    """Returns the chunks of each checkpoint that has all of them, by segment."""
    found: defaultdict[tuple[int, int], list[Chunk]] = defaultdict(list)
    for key in _matching(_CHUNK, values):
        chunk = _chunk_of(key, values[key.string])
        found[chunk.segment, chunk.count].append(chunk)
    return {segment: chunks for (segment, count), chunks in found.items() if len(chunks) == count}


def _newest_checkpoint(values: Mapping[str, bytes]) -> tuple[int, bytes | None]:
    """Returns the segment to start from, and the state before it, which is None for the initial one. Skips a
    disputed checkpoint as long as the log before it exists."""
    complete = _complete_checkpoints(values)
    newest, *older = sorted({FIRST_SEGMENT, *complete}, reverse=True)
    for segment in older:
        # A deletion begins with a segment's list of ids, so the segment is whole if that exists.
        if _dispute_key(newest) in values and _order_key(segment) in values:
            newest = segment
    if newest not in complete:
        return FIRST_SEGMENT, None
    return newest, join_chunks(complete[newest])
