"""Keeps a revert from losing the value of a renamed key.

Reverting a rename takes two writes: one restores the source, and the other deletes or resets the destination.
The second removes the only copy of the value unless the first succeeds. So the two are linked in the plan,
and `writing.py` applies both or neither.

The history does not record renames. One is recognized as the deletion of a key and a put of the same content.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import suppress
from heapq import nlargest
from itertools import takewhile
from operator import eq
from typing import NamedTuple

from cluster.backups.comparison import RevertPlan, from_client_item, same_content, with_digest
from cluster.commands.keys.selection import Keys
from cluster.commands.keys.undo import replay
from cluster.commands.keys.undo_command import Revisions
from cluster.commands.keys.writing import Values, is_large
from raftkv.client import Client, NotFound
from raftkv.client.encoding import key_text
from raftkv.kv.record import Key
from raftkv.model import Item


class Rename(NamedTuple):
    source: Item  # The item that was deleted.
    destination: Item  # The item that was written.


async def link_renames(
    connect: Callable[[], Client],
    scope: Sequence[Keys],
    revisions: Revisions,
    plan: RevertPlan,
    values: Values,
) -> list[Rename]:
    """Links the writes that revert a rename, and returns the renames whose value the plan would lose instead.
    It searches the given revisions of the keys in `scope`. Raises ClientError."""
    planned, lost = {write.key: write.revision for write in plan.writes}, []
    async with connect() as client:
        for source, destination in await _find(client, scope, revisions):
            if planned.get(destination.key) != destination.mod_revision:
                continue
            if holds(values.get(destination.key), source):
                continue
            is_planned = source.key in planned
            result = values.get(source.key) if is_planned else await _current(client, source.key)
            if not holds(result, source):
                lost.append(Rename(source, destination))
            elif is_planned:
                plan.renames[source.key] = destination.key
    return lost


async def find_last_copy(
    connect: Callable[[], Client], scope: Sequence[Keys], revisions: Revisions, plan: RevertPlan
) -> Rename | None:
    """Returns a value that the plan removes, although an older key with the same content was deleted later,
    as after `cp` and `del`. Unrelated keys can be equal too, so this proves nothing. Raises ClientError."""
    planned = {write.key: write.revision for write in plan.writes}
    copies: dict[Hashable, Item] = {}  # These are indexed by content.
    deleted: dict[Key, Item] = {}
    async with connect() as client:
        for keys in scope:
            async for change in replay(client, keys, revisions.first, None):
                if change.item:
                    item = with_digest(from_client_item(change.item))
                    if planned.get(item.key) == item.mod_revision:
                        copies[item.reference] = item
                    if holds(deleted.get(item.key), item):
                        del deleted[item.key]
                elif change.previous and change.revision not in revisions:
                    item = with_digest(from_client_item(change.previous))
                    if item.mod_revision < revisions.first:
                        deleted[item.key] = item
    return next(
        (Rename(old, copies[old.reference]) for old in deleted.values() if old.reference in copies), None
    )


def holds(item: Item | None, moved: Item) -> bool:
    return item is not None and same_content(item, moved)


async def _current(client: Client, key: Key) -> Item | None:
    with suppress(NotFound):
        return from_client_item(await client.get_item(key_text(key)))
    return None


async def _find(client: Client, scope: Sequence[Keys], revisions: Revisions) -> list[Rename]:
    # Both map each item to the revision of its change.
    puts: dict[Item, int] = {}
    deletions: dict[Item, int] = {}

    async def read(first: int, last: int | None) -> None:
        for keys in scope:
            async for change in replay(client, keys, first, last):
                changed = change.item or change.previous
                if changed and (change.revision in revisions or (changed.is_large and not change.item)):
                    (puts if change.item else deletions)[with_digest(from_client_item(changed))] = (
                        change.revision
                    )

    await read(revisions.first, revisions.last)
    if any(map(is_large, puts)):  # If its move was interrupted, a later command has deleted the source.
        await read(revisions.last + 1, None)
    sources = dict(_take_pairs(puts, deletions, lambda item, revision: revision))
    # A large value, and a sync that is not atomic, use separate revisions for the put and the deletion.
    sources.update(
        _take_pairs(puts, deletions, lambda item, _: is_large(item) or item.key.rpartition(b"/")[2])
    )
    # A value may have been renamed several times.
    for destination in sorted(sources, key=lambda item: item.mod_revision):
        sources[destination] = sources.get(sources[destination], sources[destination])
    # If the revisions have also created the value, reverting them is meant to remove it.
    return [Rename(old, new) for new, old in sources.items() if old.mod_revision not in revisions]


def _take_pairs(
    puts: dict[Item, int], deletions: dict[Item, int], trait: Callable[[Item, int], Hashable]
) -> Iterator[tuple[Item, Item]]:
    """Removes and yields the pairs of a put and a deletion that have the same content and trait."""
    groups: dict[Hashable, tuple[list[Item], list[Item]]] = defaultdict(lambda: ([], []))
    for side, changes in enumerate((puts, deletions)):
        for item in sorted(changes, key=lambda item: item.key):
            groups[item.reference, item.content_type, item.lease, trait(item, changes[item])][side].append(
                item
            )
    for written, deleted in groups.values():
        # Renaming a prefix keeps the order of its keys, and the ends of their names.
        count = min(len(written), len(deleted))
        for new, old in zip(
            _closest(written, deleted, count), _closest(deleted, written, count), strict=True
        ):
            if new.key != old.key:
                del puts[new], deletions[old]
                yield new, old


def _closest(items: list[Item], others: list[Item], count: int) -> list[Item]:
    """Returns, in key order, the `count` items whose keys end most like one of the others."""
    if count in (0, len(items)):
        return items[:count]
    endings = sorted(item.key[::-1] for item in others)

    def shared_bytes(item: Item) -> int:
        ending = item.key[::-1]
        at = bisect_left(endings, ending)
        neighbors = endings[max(0, at - 1) : at + 1]
        return max(len([*takewhile(bool, map(eq, ending, each))]) for each in neighbors)

    return sorted(nlargest(count, items, key=shared_bytes), key=lambda item: item.key)
