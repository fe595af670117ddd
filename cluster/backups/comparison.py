"""Compares two states, and plans the writes that revert individual keys. PURE.

A key differs if its value or content type does. Revisions and versions are ignored, because a reverted key
gets new ones.

Keys with a lease, in either state, are skipped. They are locks, registrations and sessions, and belong
to the clients that keep them alive. Without its lease such a key would never expire.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal, NamedTuple

from raftkv.client import Item as ClientItem
from raftkv.client.claims import job_key, segment_key
from raftkv.client.encoding import key_bytes, key_text
from raftkv.client.headroom import Size
from raftkv.client.queue_protocol import BACKING_OFF
from raftkv.kv import record
from raftkv.kv.record import Key
from raftkv.kv.table import TableView
from raftkv.model import Item, Reference

Kind = Literal["created", "changed", "deleted"]
PAGE_ITEMS: Final = 1_000
EXAMPLES_MAX: Final = 10


class Difference(NamedTuple):
    """A key's item in two states. An item is None if that state lacks the key, which at most one does."""

    old: Item | None
    new: Item | None

    @property
    def key(self) -> Key:
        item = self.old or self.new
        assert item is not None
        return item.key

    @property
    def kind(self) -> Kind:
        if self.old is None:
            return "created"
        return "deleted" if self.new is None else "changed"


def from_client_item(item: ClientItem) -> Item:
    """Converts a client's item to the state machine's representation. Of a large value's reference, only the
    length and the digest are known, so it can be compared but not fetched."""
    reference = None
    if item.sha256:
        digest = bytes.fromhex(item.sha256)
        reference = Reference(object=0, offset=0, length=item.size or 0, digest=digest, large=True)
    return Item(
        key=key_bytes(item.key),
        value=item.value or b"",
        content_type=item.content_type,
        create_revision=item.create_revision,
        mod_revision=item.mod_revision,
        version=item.version,
        lease=int(item.lease or "0", 16),
        reference=reference,
    )


def same_content(one: Item, other: Item) -> bool:
    """Compares values and content types, without reading the store."""
    if (one.size, one.content_type) != (other.size, other.content_type):
        return False
    if one.reference is None and other.reference is None:
        return one.value == other.value
    return _digest(one) == _digest(other)


def is_delay(item: Item | None) -> bool:
    """Whether the item delays a job. Its value may be only a digest."""
    if item is None or not item.lease or job_key(key := key_text(item.key), "taken") != key:
        return False
    return same_content(item, replace(item, value=BACKING_OFF, reference=None))


def _digest(item: Item) -> bytes:
    return hashlib.sha256(item.value).digest() if item.reference is None else item.reference.digest


def with_digest(item: Item, offset: int = 0) -> Item:
    """Replaces the value with a reference, so that the item can be compared without holding it in memory."""
    if item.reference is not None:
        return item
    return replace(
        item, value=b"", reference=Reference(object=0, offset=offset, length=item.size, digest=_digest(item))
    )


def items_of(view: TableView) -> Iterator[Item]:
    while True:
        keys, records = view.read(PAGE_ITEMS)
        if not keys:
            return
        yield from map(record.item, keys, records)


def differences(old: Iterable[Item], new: Iterable[Item]) -> Iterator[Difference]:
    """Yields the differences in key order. Both inputs must be sorted by key."""
    old_items, new_items = iter(old), iter(new)
    before, after = next(old_items, None), next(new_items, None)
    while before is not None or after is not None:
        if after is None or (before is not None and before.key < after.key):
            yield Difference(before, None)
            before = next(old_items, None)
        elif before is None or after.key < before.key:
            yield Difference(None, after)
            after = next(new_items, None)
        else:
            if not same_content(before, after):
                yield Difference(before, after)
            before, after = next(old_items, None), next(new_items, None)


class Write(NamedTuple):
    key: Key
    revision: int  # The key had this revision when it was compared. It is 0 if the key was missing.
    growth: Size
    detached_lease: int = 0  # The lease that the key has, if the write removes the key from it.

    @property
    def is_deletion(self) -> bool:
        return self.growth.keys < 0


@dataclass(slots=True)
class RevertPlan:
    """The writes that revert a range of keys. They have no values: those are looked up when they are sent.

    A difference describes what the plan will do: `old` is the current item, and `new` is the desired one.
    """

    only_missing: bool = False  # Keys that exist now are left as they are.
    prefers_atomic: bool = False  # The writes belong together, so they are applied atomically if possible.
    validates: bool = False  # Nothing is written unless the cluster accepts every write.
    writes: list[Write] = field(default_factory=list)
    counts: dict[Kind, int] = field(default_factory=lambda: {"created": 0, "changed": 0, "deleted": 0})
    examples: list[Difference] = field(default_factory=list)  # The first few are shown to the user.
    skipped: list[tuple[Key, str]] = field(default_factory=list)  # Each key comes with the reason.
    leased_keys: list[Key] = field(default_factory=list)  # These are skipped too, but counted separately.
    attached_leases: set[int] = field(default_factory=set)  # The puts need these leases.
    delays: set[str] = field(default_factory=set)  # the delays of jobs that differ between the two states
    renames: dict[Key, Key] = field(default_factory=dict)  # Maps the source of a rename to its destination.

    def add(self, current: Iterable[Item], restored: Iterable[Item]) -> None:
        """Adds a range of keys, given their current items and the items to revert to."""
        for difference in differences(current, restored):
            self.consider(difference)

    def consider(self, difference: Difference) -> bool:
        """Includes the difference unless it must be skipped, and returns whether it was included."""
        self.note_delay(difference)
        if self.only_missing and difference.old is not None:
            if difference.new is not None:
                self.skip(difference.key, "it exists with different content")
        elif any(item is not None and item.lease for item in difference):
            self.leased_keys.append(difference.key)
        else:
            self.include(difference)
            return True
        return False

    def include(self, difference: Difference) -> None:
        old, new = difference
        revision = 0 if old is None else old.mod_revision
        old_lease, new_lease = (0 if item is None else item.lease for item in difference)
        detached = 0 if old_lease == new_lease else old_lease
        self.writes.append(Write(difference.key, revision, _size_of(new) - _size_of(old), detached))
        if new_lease:
            self.attached_leases.add(new_lease)
        self.counts[difference.kind] += 1
        if len(self.examples) < EXAMPLES_MAX:
            self.examples.append(difference)

    def skip(self, key: Key, reason: str) -> None:
        self.skipped.append((key, reason))

    def note_delay(self, difference: Difference) -> None:
        if any(map(is_delay, difference)):
            self.delays.add(key_text(difference.key))

    def mistimed_jobs(self) -> list[str]:
        """Returns the jobs that would be restored without their delay, or under that of another job. The
        history doesn't say when a delay would have ended. A job with attempts has been due before."""
        puts = {key_text(write.key) for write in self.writes if self.delays and not write.is_deletion}
        left = self.delays.difference(key_text(write.key) for write in self.writes if self.delays)
        return sorted(puts.intersection(job_key(key) for key in left if job_key(key, "attempts") not in puts))

    def keep_objects_whole(self) -> None:
        """Skips all keys of a replicated object if one is skipped. Parts of two logs could not be loaded."""
        left = {segment_key(key_text(key)) for key, _ in self.skipped} - {None}
        parts = {each.key: each for each in self.writes if left and segment_key(key_text(each.key)) in left}
        for key, write in parts.items():
            self.counts["deleted" if write.is_deletion else "changed" if write.revision else "created"] -= 1
            self.skip(key, "its replicated object has been written since")
        self.writes = [write for write in self.writes if write.key not in parts]
        self.examples = [each for each in self.examples if each.key not in parts]

    def phases(self, *, deleting_last: bool) -> Phases:
        """Orders the writes. Without `deleting_last`, deletions free their space before it is needed.

        A lease that was created for a key's TTL is removed together with its last key. So keys always leave
        a lease only after the puts that need it.
        """
        phases, renames = Phases([], [], [], []), dict(self.renames)
        unlinked, destinations = {write.key: write for write in self.writes}, set(renames.values())
        for source in sorted(renames, key=destinations.__contains__):
            if linked := [unlinked.pop(key) for key in _take_chain(renames, source) if key in unlinked]:
                phases.linked.append(linked)
        phases.linked.sort(key=lambda writes: sum(write.growth.bytes for write in writes))
        for write in unlinked.values():
            if write.detached_lease in self.attached_leases or (deleting_last and write.is_deletion):
                phases.last.append(write)
            else:
                (phases.growing if write.growth.needs_space else phases.first).append(write)
        return phases


class Phases(NamedTuple):
    """The writes of a plan, in the order in which they are applied."""

    first: list[Write]  # They need no space.
    linked: list[list[Write]]  # In each list, a write removes the value that the one before has restored.
    growing: list[Write]
    last: list[Write]


def _take_chain(renames: dict[Key, Key], key: Key) -> Iterator[Key]:
    """Yields the key, its destination, and so on: a destination may be the source of another rename."""
    yield key
    while key in renames:
        key = renames.pop(key)
        yield key


def _size_of(item: Item | None) -> Size:
    return Size() if item is None else Size.of(key_text(item.key), item.size, item.content_type)


def batch_line(write: Write, item: Item | None) -> Mapping[str, Any]:
    """Returns the line that reverts a key, provided that it still has the revision that the plan saw.

    `item` is the earlier one, including its value, or None if the key did not exist.
    """
    line = {"key": key_text(write.key), "if_revision": write.revision}
    if item is None:
        return {"op": "delete", **line}
    return {"op": "put", **line, "value": item.value, **put_fields(item)}


def put_fields(item: Item) -> dict[str, str]:
    return {"content_type": item.content_type} | ({"lease": f"{item.lease:x}"} if item.lease else {})
