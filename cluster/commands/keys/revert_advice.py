"""What `raftkv kv revert` prints if it is given no revision.

The history does not record which revisions belong to one command. The advice therefore covers one revision,
and no command is offered if that revision looks like the last step of a larger operation.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from typing import Final

from cluster.commands.keys.selection import Keys, enclosing
from cluster.commands.keys.undo import replay
from cluster.commands.keys.undo_command import revert_command
from raftkv.client import Client
from raftkv.client.encoding import Json, key_of
from raftkv.client.transport.limits import PageSize
from raftkv.client.transport.requests import requests_of

LISTED_REVISIONS_MAX: Final = 10
BATCH_INTERVAL_MAX: Final = timedelta(seconds=10)
STEP_INTERVAL_MAX: Final = timedelta(seconds=100)  # The longest that a command retries one of its writes.


async def advice(
    connect: Callable[[], Client], keys: Keys, readable: Sequence[Keys], options: Sequence[str]
) -> str:
    """`readable` is everything that the token may read. `options` are repeated in the suggested command."""
    async with connect() as client:
        latest = await _latest_revisions(client, keys)
        if not latest:
            return (
                "The revision history has no changes to these keys. To search the backups, run `raftkv "
                "backup changes`."
            )
        revision, is_range = latest[0][0]["revision"], keys.key is None
        lines = [f"These revisions are the latest{', each with one of its changes' if is_range else ''}:"]
        lines += (
            f"  {each['revision']}  {each['time']}  {each['type']} {key_of(each)!r}"
            + (" and others" if others else "")
            for each, *others in latest
        )
        is_incomplete = _may_be_one_step(latest)
        if is_range or is_incomplete:
            lines.append(
                "A large deletion, copy, move or import spans several revisions. To undo all of it, run the "
                "command that it printed, or pass --undo FIRST-LAST. For a move, select both the source and "
                "the destination."
            )
        if is_incomplete:
            return "\n".join(lines)
        others = await rest_of_revision(client, [keys], readable, revision)
    if others:
        lines.append(f"Revision {revision} may be a rename, so this command includes its other keys.")
    command = revert_command("kv", ["--undo", str(revision), *options], [keys, *others])
    return "\n".join([*lines, f"To undo revision {revision}, run:", f"  {command}"])


async def _latest_revisions(client: Client, keys: Keys) -> list[list[Json]]:
    """Returns up to two changes from each of the latest revisions that changed the keys, newest first."""
    latest, query = list[list[Json]](), keys.query
    while len(latest) < LISTED_REVISIONS_MAX:
        page = (await requests_of(client).read("/v1/history", {**query, "limit": PageSize(2)})).json()
        if not page["changes"]:
            break
        revision = page["changes"][0]["revision"]
        latest.append([change for change in page["changes"] if change["revision"] == revision])
        query["before"] = str(revision)
    return latest


def _may_be_one_step(latest: list[list[Json]]) -> bool:
    """Guesses whether the latest revision is only one step of a bulk command. There are three signs.

    It has created a value that is too large for a transaction (only those have a "sha256"), which `kv mv`
    copies and deletes in separate revisions. Or it closely follows a revision that made the same kind of
    change to several keys. Or each listed revision changed a different key, all within a moment, as the lines
    of a batch do.
    """
    last = latest[0][0]
    if "sha256" in last and last["version"] == 1:
        return True
    if len({key_of(changes[0]) for changes in latest if len(changes) == 1}) == LISTED_REVISIONS_MAX:
        return _interval(latest[-1][0], last) < BATCH_INTERVAL_MAX
    if len(latest) == 1 or len(latest[1]) == 1:
        return False
    previous = latest[1][0]
    return previous["type"] == last["type"] and _interval(previous, last) < STEP_INTERVAL_MAX


def _interval(earlier: Json, later: Json) -> timedelta:
    return datetime.fromisoformat(later["time"]) - datetime.fromisoformat(earlier["time"])


async def rest_of_revision(
    client: Client, selections: Sequence[Keys], readable: Sequence[Keys], revision: int
) -> list[Keys]:
    """If the revision has both puts and deletions, returns selections for its keys outside of `selections`.
    Undoing only the puts of a rename would delete the only copy of each value."""
    types, others = set[str](), list[Keys]()
    for part in readable:
        changes = [change async for change in replay(client, part, revision, revision)]
        types.update(change.type for change in changes)
        names = [
            each.key for each in changes if not any(keys.contains(Keys(each.key)) for keys in selections)
        ]
        if names:
            others.append(enclosing(names))
    return others if len(types) > 1 else []
