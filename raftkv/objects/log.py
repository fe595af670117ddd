"""The log of calls and its checkpoints, as keys under a prefix. `log_parser.py` reads them back.

The log is a sequence of *segments*, and each segment a sequence of *entries*. Only the last segment is *open*
for appends. A checkpoint replaces whole segments.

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

Several processes may try to append the same call of a hook, which has the same *origin* in all of them
(`origins.py`). Each has seen the log since the entry that ran the hook, apart from the end of the open
segment. So an append also requires that the open segment has none of the entry's origins.

**Checkpoints.** The writer that opens a segment saves the state before it. A checkpoint counts once all of
its chunks exist, and only then is anything older deleted. A crash at any point leaves a complete log.
Until then, any process can dispute the checkpoint. It then replaces nothing, and readers pass over it.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftkv.client import Append, Client, Compare, Put
from raftkv.client.encoding import fields_of_key

NO_SEGMENT: Final = 0  # comes before every segment, and is the open one of an empty log
FIRST_SEGMENT: Final = 1
SEGMENT_KEY: Final = "segment"

DISPUTED_SEGMENTS_MAX: Final = 32  # in one transaction
APPEND_OPERATIONS: Final = 5  # the comparisons and writes of an append
ORIGIN_OPERATIONS: Final = 2  # Each origin adds a comparison and a write.

NO_HOOKS: Final = "~no-hooks"  # marks an entry whose methods run all their calls on the spot
# Announces a checkpoint in place of the header, so that processes of release 0.3.0 don't compare it.
QUIET_CHECKPOINT: Final = "~checkpoint"

# The first line of an entry. The second form announces that its writer is taking a checkpoint.
HEADER: Final = b"calls/1"
CHECKPOINT_HEADER: Final = b"calls/1 checkpoint"


class ReplicaError(Exception):
    """A replica can't follow the log, and has stopped. Skipping the cause would make it diverge from the
    other replicas. The stored data is unchanged."""


@dataclass(frozen=True, slots=True)
class Entry:
    """Calls of one process. With `starts_checkpoint`, that process saves the state before this entry."""

    segment: int
    id: str
    calls: Sequence[bytes]
    starts_checkpoint: bool = False
    origins: Mapping[int, str] = field(default_factory=dict)  # of the calls that hooks made, by position

    @property
    def token(self) -> str:
        marked, _, _ = self.id.partition(".")
        token, _, _ = marked.partition("~")
        return token

    @property
    def has_hooks(self) -> bool:
        """Whether its writer told hooks from nested calls. Release 0.2.0 did not."""
        return self.version is not None and NO_HOOKS not in self.id

    @property
    def version(self) -> int | None:
        """The code version of the writer, or None if its release did not record one."""
        _, _, version = self.id.partition(".")
        return int(version) if version.isdecimal() else None

    def encode(self) -> bytes:
        announces_in_header = self.starts_checkpoint and QUIET_CHECKPOINT not in self.id
        return b"\n".join((CHECKPOINT_HEADER if announces_in_header else HEADER, *self.calls))


def entry_id(token: str, version: int, *, has_hooks: bool, is_quiet_checkpoint: bool) -> str:
    marks = "" if has_hooks else NO_HOOKS
    if is_quiet_checkpoint:
        marks += QUIET_CHECKPOINT
    return f"{token}{marks}.{version}"


def new_token() -> str:
    return secrets.token_urlsafe(9)


def order_key(segment: int) -> str:
    """Returns the key that lists a segment's entries. Like the next two, it is relative to the prefix."""
    return f"log/{segment:012}"


def checkpoint_key(segment: int) -> str:
    return f"checkpoints/{segment:012}"


def dispute_key(segment: int) -> str:
    return f"{checkpoint_key(segment)}/disputed"


def damaged(prefix: str, reason: str) -> ReplicaError:
    return ReplicaError(f"the log under {prefix!r} is damaged: {reason}")


class Log:
    """Writes the keys of one prefix, and keeps no state. Its methods raise ClientError, and `newest_revision`
    also ReplicaError if the log is damaged."""

    def __init__(self, client: Client, prefix: str) -> None:
        self.prefix = prefix.removesuffix("/") + "/"
        self._client = client
        self._segment_key = self.prefix + SEGMENT_KEY

    async def append(self, entry: Entry, open_segment: int) -> None:
        """Appends the entry if `open_segment` is still open. An entry for the following segment opens that
        one. Only the watch tells whether the entry was appended."""
        order = self.prefix + order_key(entry.segment)
        key = f"{order}/{entry.id}"
        conditions = [self._is_open(open_segment), _is_missing(key)]
        writes: list[Put | Append] = [Put(key, entry.encode(), "text/plain"), Append(order, entry.id + " ")]
        if entry.segment != open_segment:
            writes.append(Put(self._segment_key, str(entry.segment), "text/plain"))
        for number, origin in entry.origins.items():
            conditions.append(_is_missing(f"{self.prefix}{order_key(open_segment)}+{origin}"))
            writes.append(Put(f"{order}+{origin}", f"{entry.id} {number}", "text/plain"))
        await self._client.txn(conditions, writes)

    async def newest_revision(self) -> int:
        """Returns a revision that includes every entry appended before the call, or 0 for an empty log."""
        while (segment := await self._client.get(self._segment_key, None)) is not None:
            order = await self._client.get(self.prefix + order_key(int(segment.value)), None)
            if order is not None:
                return max(order.revision, segment.revision)  # a revert may have changed only the latter
            if await self._client.get(self._segment_key, None) == segment:  # otherwise it was just compacted
                raise damaged(self.prefix, f"segment {int(segment.value)} is missing")
        return 0

    async def save_checkpoint(self, segment: int, state: bytes, chunk_bytes: int) -> None:
        """Stores the state before `segment`."""
        starts = range(0, len(state), chunk_bytes)
        for number, start in enumerate(starts, 1):
            key = f"{self.prefix}{checkpoint_key(segment)}/{number}-of-{len(starts)}"
            await self._client.put(key, state[start : start + chunk_bytes], content_type="text/plain")

    async def truncate(self, segment: int) -> None:
        """Deletes what the checkpoint before `segment` replaces, unless that is disputed or reverted."""
        undisputed = _is_missing(self.prefix + dispute_key(segment))
        unreverted = self._has_segment(segment)
        for key_of in (order_key, checkpoint_key):
            first, end = self.prefix + key_of(NO_SEGMENT), self.prefix + key_of(segment)
            older = {"delete": fields_of_key(first, "start") | fields_of_key(end, "end")}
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
            [Put(self.prefix + dispute_key(each), reason, "text/plain") for each in segments],
        )

    def _is_open(self, segment: int) -> Compare:
        if segment == NO_SEGMENT:
            return _is_missing(self._segment_key)
        return Compare(self._segment_key, "value", "==", str(segment))

    def _has_segment(self, segment: int) -> Compare:
        return Compare(self.prefix + order_key(segment), "exists", "==", True)


def _is_missing(key: str) -> Compare:
    return Compare(key, "exists", "==", False)
