"""The steps that `kv revert`, `backup revert` and `kv import --prune` share: compare a `Source` with the
cluster, show the plan, and ask for confirmation. `writing.py` then writes the plan.

A value is *lost* if it was offloaded to the backup store, and is missing or damaged there.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass, fields, replace
from functools import wraps
from typing import Any, Final, Protocol

import click

from cluster.backups.comparison import PAGE_ITEMS, RevertPlan, from_client_item
from cluster.commands.confirmation import confirm
from cluster.commands.connection import client_settings
from cluster.commands.keys.selection import Keys
from cluster.commands.keys.undo_command import Moves, UndoReport
from cluster.commands.keys.writing import Outcome, Values, check_capacity, write_plan
from cluster.commands.output import escaped, print_done
from cluster.commands.progress import ProgressCounter
from raftkv.client import Client, ClientError, SyncClient
from raftkv.client.encoding import key_text
from raftkv.errors import ValueLost, without_credentials
from raftkv.kv.record import Key
from raftkv.model import Item, Reference
from raftkv.system.phrases import counted

SKIPPED_KEYS_MAX: Final = 100  # Only a dry run lists more.
# A placeholder for a current value that is lost. Its empty digest matches no real value, so the key is always
# reverted.
_LOST: Final = Reference(object=0, offset=0, length=0, digest=b"")


class Source(Values, Protocol):
    """The state to revert to."""

    def items(self, start: Key, end: Key | None) -> Iterable[Item]:
        """Returns the items of a range, in key order."""


@dataclass(frozen=True, slots=True)
class BulkChange:
    """A revert or a sync, as the user has requested it."""

    selections: Sequence[Keys]
    only_missing: bool
    dry_run: bool
    yes: bool
    output: str
    endpoints: tuple[str, ...]
    timeout_s: float
    force: bool = False

    @property
    def keys(self) -> Keys:
        """The selection of a revert. Only an undo can have several."""
        return self.selections[0]

    def client(self) -> SyncClient:
        return SyncClient(self.endpoints, timeout_s=self.timeout_s, **client_settings())

    def connect(self) -> Client:
        return Client(self.endpoints, timeout_s=self.timeout_s, **client_settings())

    def run(self, source: Source) -> None:
        """Raises ClientError, and exits if some keys were not reverted."""
        self.run_plan(self.compare(source), source)

    def compare(self, source: Source) -> RevertPlan:
        return asyncio.run(_compare(self.connect, self.keys, source, only_missing=self.only_missing))

    def run_plan(self, plan: RevertPlan, values: Values, moves: Moves = ()) -> None:
        """`moves` are those that the plan itself makes."""
        with UndoReport(self.endpoints, self.selections, moves=moves).shown_at_end() as undo:
            outcome = Outcome(undo)
            self.preview(plan, values)
            if not self.force and (jobs := plan.mistimed_jobs()):
                raise click.UsageError(
                    f"nothing was changed, because the delay of {counted(len(jobs), 'job')} can't be "
                    f"reverted, such as that of {jobs[0]!r}. Leave out the queue, or pass --force if such "
                    "jobs may run at another time, usually immediately"
                )
            if self.confirm(plan, values):
                asyncio.run(write_plan(self.connect, plan, values, outcome))
            left_alone = outcome.skipped + len(plan.skipped)
            print_done(
                self.output,
                written=outcome.written,
                left_alone=left_alone,
                refused=outcome.rejected,
                **undo.fields(self.output),
            )
        if outcome.exit_code:
            sys.exit(outcome.exit_code)

    def preview(self, plan: RevertPlan, values: Values) -> None:
        """Shows the plan. Raises ClientError if it would exceed a quota."""
        print_skipped(plan, limit=None if self.dry_run else SKIPPED_KEYS_MAX)
        _print_plan(plan)
        asyncio.run(check_capacity(self.connect, plan, values))

    def confirm(self, plan: RevertPlan, values: Values) -> bool:
        """Returns whether there is anything to write. Exits if the user declines."""
        if self.dry_run or not plan.writes:
            return False
        values.prepare(plan)
        confirm(
            f"Write this to the cluster at {without_credentials(', '.join(self.endpoints))}?", yes=self.yes
        )
        return True


def revert_options(command: Callable[..., None], *, has_undo: bool = False) -> Callable[..., None]:
    """Adds the options that select what to revert, and passes a `BulkChange` as `request`. The command
    must also have `yes_option`, `output_option` and `connection_options`. If it has
    an `undo` option, that allows several keys and prefixes."""

    @click.argument("key", required=False, nargs=-1 if has_undo else 1)
    @click.option("--prefix", multiple=True, help="Select all keys with this prefix.")
    @click.option("--all", "everything", is_flag=True, help="Revert all keys in the cluster.")
    @click.option(
        "--only-missing",
        is_flag=True,
        help="Restore only keys that do not currently exist. Existing keys are not modified or deleted.",
    )
    @click.option(
        "--dry-run", is_flag=True, help="Preview the changes and check capacity without writing anything."
    )
    @click.option(
        "--force",
        is_flag=True,
        help="Restore delayed jobs without their delays."
        + " With --moved, also discard the values that cannot return to their source." * has_undo,
    )
    @wraps(command)
    def run(
        key: tuple[str, ...] | str | None, prefix: tuple[str, ...], everything: bool, **options: Any
    ) -> None:
        names = (key,) if isinstance(key, str) else key or ()
        if options.get("undo") is None and len(names) + len(prefix) > 1:
            raise click.UsageError(
                "specify either a KEY or a --prefix. To revert several, run the command once for each"
            )
        selections = [*map(Keys, names), *(Keys(prefix=each) for each in prefix)] or [Keys()]
        if any(keys.is_everything != everything for keys in selections):
            raise click.UsageError("specify one of KEY, --prefix and --all")
        request = BulkChange(selections, *(options.pop(each.name) for each in fields(BulkChange)[1:]))
        command(request=request, **options)

    return run


async def _compare(
    connect: Callable[[], Client], keys: Keys, source: Source, *, only_missing: bool
) -> RevertPlan:
    """Compares the source with the cluster, page by page."""
    plan = RevertPlan(only_missing)
    start = keys.start  # All keys before it have been compared.
    page: list[Item] = []
    with ProgressCounter("compare", "keys") as progress:
        async with connect() as client:
            count = 0
            async for item in current_items(client, keys):
                page.append(item)
                if len(page) == PAGE_ITEMS:
                    page_end = page[-1].key + b"\0"
                    plan.add(page, source.items(start, page_end))
                    start = page_end
                    page = []
                    count += PAGE_ITEMS
                    progress.show(count)
    plan.add(page, source.items(start, keys.end))
    plan.keep_objects_whole()
    return plan


async def current_items(client: Client, keys: Keys) -> AsyncIterator[Item]:
    """Yields the cluster's items in key order, including those whose values are lost.

    One lost value fails the whole page of a list. The keys of that page are then read one by one, and the
    list continues after them.
    """
    start, end = key_text(keys.start), None if keys.end is None else key_text(keys.end)
    while True:
        try:
            async for item in client.list(start=start, end=end):
                yield from_client_item(item)
                start = item.key + "\0"
            return
        except ClientError as error:
            if error.problem.code != ValueLost.code:
                raise
        async for item in client.list(start=start, end=end, limit=PAGE_ITEMS, keys_only=True):
            start = item.key + "\0"
            try:
                async for whole in client.list(start=item.key, end=start):
                    yield from_client_item(whole)
            except ClientError as error:
                if error.problem.code != ValueLost.code:
                    raise
                yield replace(from_client_item(item), reference=_LOST)


def print_skipped(plan: RevertPlan, limit: int | None) -> None:
    skipped = plan.skipped + [(key, "it has or had a TTL or a lease") for key in plan.leased_keys]
    for key, reason in skipped[:limit]:
        click.echo(f"{escaped(key_text(key))}: left alone: {reason}", err=True)
    if limit is not None and len(skipped) > limit:
        click.echo(f"… and {len(skipped) - limit} more left alone; --dry-run lists all of them", err=True)


def _print_plan(plan: RevertPlan) -> None:
    for difference in plan.examples:
        click.echo(f"{difference.kind}  {escaped(key_text(difference.key))}", err=True)
    if len(plan.writes) > len(plan.examples):
        click.echo(f"… and {len(plan.writes) - len(plan.examples)} more", err=True)
    counts = ", ".join(f"{count} {kind}" for kind, count in plan.counts.items())
    leased = f"; {len(plan.leased_keys)} with a lease are left alone" if plan.leased_keys else ""
    click.echo(f"{counts}{leased}", err=True)
