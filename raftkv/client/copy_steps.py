"""Builds the transactions of a copy or a move. PURE.

For example, moving a/1 and a/2 to b/, starting at revision 57, is this transaction:

    if    no key from b/1 to b/2 was written after revision 57, and a/1 and a/2 are unchanged
    then  put b/1, delete a/1, put b/2, delete a/2

A *pair* is a source key and its destination, as they were read. A *step* is the pairs of one transaction. Its
comparisons make it fail rather than destroy a concurrent write:

- No destination key has been written since the copy began. One range comparison covers all adjacent keys, so
  a step can copy almost as many keys as a transaction has operations.
- In a move, each source key still has the revision that was read. A range comparison would overlook a
  deletion, and the move would resurrect the key.

A move writes and deletes in the same transaction. Every value therefore exists under one of its two names at
all times, and a quota that covers both sees only the net effect.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import msgspec

from raftkv.client.encoding import Json, key_bytes
from raftkv.client.headroom import Size
from raftkv.client.responses import Item

_SYNTAX_BYTES: Final = 400  # an upper bound for the JSON around the keys and the value of one pair
_ESCAPE_BYTES: Final = 6  # JSON may need this many for one byte of a key


class Pair(msgspec.Struct):
    source: Item
    destination: str
    existing: Item | None  # The destination's current item, if it exists.
    moves: bool
    overwrites: bool
    # Whether one range comparison can cover this destination and that of the previous pair. It must not span
    # an unrelated key, since writes to that key would fail the step.
    is_adjacent: bool = False

    @property
    def is_copied(self) -> bool:
        """Whether the destination is already equal to the source, as it is after an interrupted run."""
        old, new = self.existing, self.source
        if new.lease and self.overwrites and not self.moves:
            return False  # The destination's own TTL may be much shorter or longer.
        return (
            old is not None
            and (old.value, old.sha256, old.content_type) == (new.value, new.sha256, new.content_type)
            and (old.lease == new.lease if self.moves else bool(old.lease) == bool(new.lease))
        )

    @property
    def body_bytes(self) -> int:
        """An upper bound of what the pair adds to the body of a transaction."""
        source = self.source
        names = 2 * len(key_bytes(source.key)) + 3 * len(key_bytes(self.destination))
        value = len(source.value or b"") * 4 // 3
        return _SYNTAX_BYTES + _ESCAPE_BYTES * names + 2 * len(source.content_type) + value


class Step(msgspec.Struct):
    """If `is_upload`, it has one pair, whose value fits into no transaction and needs its own request."""

    pairs: list[Pair] = msgspec.field(default_factory=list)
    is_upload: bool = False
    operations: int = 0
    body_bytes: int = 0

    def add(self, pair: Pair, operations_max: int, body_bytes_max: int) -> bool:
        """Returns False if the pair doesn't fit. An empty step takes any pair."""
        comparisons = 0 if self.pairs and pair.is_adjacent else 1
        operations = self.operations + comparisons + (3 if pair.moves else 1)
        body_bytes = self.body_bytes + pair.body_bytes
        if self.pairs and (self.is_upload or operations > operations_max or body_bytes > body_bytes_max):
            return False
        self.pairs.append(pair)
        self.operations, self.body_bytes = operations, body_bytes
        return True

    def growths(self) -> Iterator[list[tuple[str, Size]]]:
        """Yields the change in size of each key, one list per request, for checking the quotas. An upload and
        the deletion of its source are separate requests."""
        puts = [
            (each.destination, _size(each.destination, each.source) - _size(each.destination, each.existing))
            for each in self.pairs
        ]
        sources = [each.source for each in self.pairs if each.moves]
        deletes = [(each.key, Size() - _size(each.key, each)) for each in sources]
        yield from (puts, deletes) if self.is_upload else (puts + deletes,)


def transaction(
    pairs: Sequence[Pair], start_revision: int, lifetimes: Mapping[str, Json]
) -> tuple[list[Json], list[Json]]:
    """Returns the comparisons and the operations. `start_revision` is the revision at which the copy began.
    `lifetimes` maps the lease ID of a source key to the `ttl` or `lease` field for its destination."""
    compare: list[Json] = []
    operations: list[Json] = []
    run: Json | None = None  # the comparison that covers the previous destination
    for pair in pairs:
        source, key = pair.source, pair.destination
        if pair.existing is not None and pair.is_copied:
            compare.append(has_revision(key, pair.existing.mod_revision))
        else:
            if run is None or not pair.is_adjacent:
                run = {"start": key, **not_written_after(start_revision)}
                compare.append(run)
            run["end"] = key + "\0"
            value = base64.b64encode(source.value or b"").decode()
            put = {"key": key, "base64": value, "content_type": source.content_type}
            operations.append({"put": put | lifetimes[source.lease] if source.lease else put})
        if pair.moves:
            compare.append(has_revision(source.key, source.mod_revision))
            operations.append({"delete": {"key": source.key}})
    return compare, operations


def has_revision(key: str, revision: int) -> Json:
    return {"key": key, "target": "mod_revision", "op": "==", "value": revision}


def not_written_after(revision: int) -> Json:
    """Returns a comparison to which the caller must add a key, a prefix or a range."""
    return {"target": "mod_revision", "op": "<", "value": revision + 1}


def _size(key: str, item: Item | None) -> Size:
    return Size() if item is None else Size.of(key, item.size or len(item.value or b""), item.content_type)
