"""Plans `raftkv kv revert --undo`, which reverses the writes of specific revisions and no others.

It replays the revision history from the first of those revisions. Comparing two states would not be enough:
that misses a key which another client has created and deleted again, and can't tell who wrote a key.

The history does not record moves, and equal values are no evidence of one. So `kv mv` names its arguments in
the undo that it prints, and only those keys are treated as moved.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final

import click

from cluster.backups.comparison import (
    Difference,
    RevertPlan,
    from_client_item,
    is_delay,
    same_content,
    with_digest,
)
from cluster.commands.keys.selection import Keys
from cluster.commands.keys.undo_command import Moves, Revisions
from cluster.commands.progress import ProgressCounter
from cluster.commands.wording import warn
from raftkv.client import BadRequest, Change, Client, NotFound
from raftkv.client.claims import is_claim
from raftkv.client.encoding import key_bytes, key_text
from raftkv.client.reads import item_or_none
from raftkv.client.transport.requests import requests_of
from raftkv.kv.record import Key
from raftkv.model import Item

# A watch retries indefinitely if it can't fetch an offloaded value, so a replay needs a limit of its own.
STALL_S: Final = 120.0


@dataclass(slots=True)
class _WrittenKey:
    """A key that one of the revisions wrote. An item is None if the key did not exist."""

    before: Item | None
    current: Item | None = None
    was_deleted: bool = False  # The last of the revisions deleted the key.
    later_revision: int = 0  # The latest write that is not being undone, if any.

    @property
    def is_restored(self) -> bool:
        if self.before is None or self.current is None:
            return self.before is self.current
        return same_content(self.before, self.current) and self.before.lease == self.current.lease


async def plan_undo(
    connect: Callable[[], Client],
    selections: Sequence[Keys],
    revisions: Revisions,
    moves: Moves,
    save: Callable[[Item], Item],
    *,
    only_missing: bool,
    force: bool,
    warns: bool,
) -> RevertPlan:
    """Calls `save` with each item that may have to be restored. Raises ClientError, or UsageError if the plan
    would discard a moved value without `force`. With `warns`, reports a move that may be unnamed."""
    written: dict[str, _WrittenKey] = {}
    async with connect() as client:
        for keys in selections:
            written |= await _written_keys(client, keys, revisions, save)
        leases = {each.before.lease for each in written.values() if each.before and each.before.lease}
        expired = {lease for lease in leases if await _has_expired(client, lease)}
        plan = _plan(written, expired, only_missing=only_missing)
        await _link_moves(client, plan, written, moves, force=force)
    if not written:
        click.echo("raftkv: none of the selected keys was written in these revisions", err=True)
    skips_deletion = any(written[key_text(key)].was_deleted for key, _ in plan.skipped)
    if warns and skips_deletion and any(write.revision for write in plan.writes):
        warn("a deleted key is left alone. If it was the source of a move, this discards the moved value")
    return plan


def _plan(written: dict[str, _WrittenKey], expired_leases: set[int], *, only_missing: bool) -> RevertPlan:
    plan = RevertPlan(prefers_atomic=True)
    for key, each in sorted(written.items()):
        if each.is_restored:
            continue
        plan.note_delay(Difference(each.current, each.before))
        if each.later_revision:
            plan.skip(key_bytes(key), f"it was written again in revision {each.later_revision}")
        elif only_missing and each.current is not None:
            plan.skip(key_bytes(key), "it exists")
        elif any(_is_claim(item) and not is_delay(item) for item in (each.before, each.current)):
            plan.skip(key_bytes(key), "it records the holder of a lock or a job")
        elif each.before is not None and each.before.lease in expired_leases:
            plan.skip(
                key_bytes(key), "its earlier value is not restored, because its TTL or lease no longer exists"
            )
        else:
            plan.include(Difference(each.current, each.before))
    plan.keep_objects_whole()
    # The keys that an undo deletes may have replaced those that it restores, so it must be able to do both.
    plan.validates = plan.counts["deleted"] > 0
    return plan


async def _link_moves(
    client: Client, plan: RevertPlan, written: dict[str, _WrittenKey], moves: Moves, *, force: bool
) -> None:
    """Makes the write that removes a moved value depend on the write that restores it at its source."""
    planned = {write.key: written[key_text(write.key)] for write in plan.writes}
    sources = {key_bytes(destination): key_bytes(source) for source, destination in moves}
    endangered = []
    for key, destination in planned.items():
        if destination.current is None or (source := _source_of(key, sources)) is None:
            continue
        result = planned[source].before if source in planned else await _current(client, source)
        if result is not None and same_content(result, destination.current):
            if source in planned:
                plan.renames[source] = key
        else:
            endangered.append(f"\n  {key_text(key)!r}, moved from {key_text(source)!r}")
    if endangered and not force:
        raise click.UsageError(
            "nothing was changed, because each of these keys has the only copy of a moved value, whose "
            f"source has been written since or is not selected:{''.join(endangered)}\n"
            "Copy the values that you need, and then pass --force, which discards all of them"
        )


def _source_of(key: Key, sources: dict[Key, Key]) -> Key | None:
    """`sources` is indexed by destination. An exact match comes first, since a key may begin with another."""
    if key in sources or key in sources.values():
        return sources.get(key)
    return next((old + key.removeprefix(new) for new, old in sources.items() if key.startswith(new)), None)


async def _current(client: Client, key: Key) -> Item | None:
    item = await item_or_none(client, key_text(key))
    return None if item is None else from_client_item(item)


async def _written_keys(
    client: Client, keys: Keys, revisions: Revisions, save: Callable[[Item], Item]
) -> dict[str, _WrittenKey]:
    current = (await requests_of(client).read("/v1/history", {**keys.query, "limit": 1})).json()["revision"]
    if revisions.last > current:
        raise click.UsageError(
            f"revision {revisions.last} does not exist yet: the current revision is {current}"
        )
    written: dict[str, _WrittenKey] = {}
    with ProgressCounter("read", "keys") as progress:
        async for change in replay(client, keys, revisions.first, current):
            is_undone = change.revision in revisions
            if is_undone and change.key not in written:
                before = None if change.previous is None else save(from_client_item(change.previous))
                written[change.key] = _WrittenKey(before)
                progress.show(len(written))
            if each := written.get(change.key):
                each.current = None if change.item is None else with_digest(from_client_item(change.item))
                if is_undone:
                    each.was_deleted = change.item is None
                else:
                    each.later_revision = change.revision
    return written


async def replay(client: Client, keys: Keys, first: int, last: int) -> AsyncIterator[Change]:
    """Yields the changes in an inclusive range of revisions. Raises ClientError.

    It uses a watch, because `/v1/history` can't paginate within one revision."""
    requests, after = requests_of(client), first - 1
    query = {**keys.query, "limit": "1", "after": str(after), "before": str(last + 1)}
    latest = (await requests.read("/v1/history", query)).json()["changes"]
    if not latest:
        return
    prefix = keys.prefix if keys.key is None else None
    watch = client.watch(keys.key, prefix=prefix, after=after, previous=True, timeout_s=requests.timeout_s)
    async with aclosing(watch):
        while True:
            try:
                async with asyncio.timeout(STALL_S):
                    change = await anext(watch)
            except TimeoutError:
                raise click.ClickException(
                    "reading the revision history timed out, so nothing was changed; see `raftkv status`"
                ) from None
            yield change
            if change.cursor == str(latest[0]["revision"]):  # This is the last change of that revision.
                return


async def _has_expired(client: Client, lease: int) -> bool:
    try:
        await client.lease(f"{lease:x}")
    except NotFound:
        return True
    except BadRequest:
        pass  # The token may not inspect the lease. The write will report whether it may use it.
    return False


def _is_claim(item: Item | None) -> bool:
    return item is not None and is_claim(key_text(item.key), f"{item.lease:x}" if item.lease else None)
