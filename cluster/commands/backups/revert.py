"""`raftkv backup revert`: writes past values from a backup store into the running cluster.

It compares the two first, and shows the plan. Each write is then conditional on the revision that the
comparison saw, so a concurrent write is never overwritten. The revert is not atomic, but it can be repeated.
It frees room before it takes any, and does not begin if its result would not fit.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import Any, Final

import click

from cluster.backups.comparison import PAGE_ITEMS, RevertPlan, Write, batch_line, from_client_item, items_of
from cluster.backups.values import with_value
from cluster.commands.backups.past import Keys, keys_options, past_state
from cluster.commands.backups.store_options import cluster_store_option, is_newest, target_options
from cluster.commands.confirmation import confirm, is_unattended, yes_option
from cluster.commands.connection import client_settings, connection_options
from cluster.commands.exit_codes import EXIT_PRECONDITION, EXIT_USAGE
from cluster.commands.failures import describe, exit_on_error
from cluster.commands.output import escaped, output_option, print_done
from cluster.commands.progress import Progress
from cluster.commands.wording import report
from raftkv.backup.restore.recovery import Target
from raftkv.client import BadRequest, Client, ClientError, LineResult, PreconditionFailed
from raftkv.client.encoding import key_text
from raftkv.client.room import Room
from raftkv.errors import RaftkvError, ValueLost
from raftkv.kv.machine import Machine
from raftkv.kv.record import Key
from raftkv.model import Item, Reference
from raftkv.values.copying import read_pieces
from raftkv.values.objects import Objects

REPORTED_KEYS_MAX: Final = 10  # the number of skipped keys that are listed
# Stands for a current value that the store has lost. No value has its digest, so the key is always reverted.
_LOST: Final = Reference(object=0, offset=0, length=0, digest=b"")


@click.command(
    epilog="""\b
Examples:
  raftkv backup revert app/config --to-time 2026-01-02T03:04:05Z --from rados://raftkv/prod
  raftkv backup revert --prefix app/ --only-missing --to-revision 57 --from rados://raftkv/prod

Exit code 4 if some keys were skipped because they were written concurrently."""
)
@keys_options
@click.option("--all", "everything", is_flag=True, help="Every key of the cluster.")
@click.option(
    "--only-missing",
    is_flag=True,
    help="Restore only keys that don't exist now. Don't change or delete others.",
)
@click.option("--dry-run", is_flag=True, help="Show the changes, check that they fit, and write nothing.")
@partial(cluster_store_option, connects=True)
@target_options
@yes_option
@output_option
@connection_options
def revert(
    keys: Keys,
    everything: bool,
    only_missing: bool,
    dry_run: bool,
    url: str,
    target: Target,
    yes: bool,
    output: str,
    endpoints: tuple[str, ...],
    timeout_s: float,
) -> None:
    """Revert keys of the running cluster to a past moment. It shows the changes and asks first.

    Keys that were created since are deleted. A key is written only if it is unchanged since the changes were
    shown. Keys with a lease, then or now, are skipped. If the result would not fit, nothing is written.
    """
    if everything != keys.is_everything:
        raise click.UsageError("give one of KEY, --prefix and --all")
    if is_newest(target):
        raise click.UsageError(
            "specify the moment: --to-time, --to-revision, --to-index or --id. See `raftkv backup changes`"
        )
    connect = partial(Client, endpoints, timeout_s=timeout_s, **client_settings())
    with past_state(url, target) as (recovered, objects), exit_on_error():
        plan, cluster = asyncio.run(_compare(connect, keys, recovered.machine, only_missing=only_missing))
        _print_plan(plan)
        outcome = _Outcome()
        asyncio.run(_check_room(connect, plan))
        if plan.writes and not dry_run:
            if cluster != recovered.cluster:
                _warn_of_other_cluster(recovered.cluster, cluster, yes=yes)
            confirm(f"Write this to the cluster at {', '.join(endpoints)}?", yes=yes)
            if not yes:  # A runaway writer may have gone on during the question.
                asyncio.run(_check_room(connect, plan))
            outcome = asyncio.run(_write(connect, plan, recovered.machine, objects))
    print_done(output, written=outcome.written, left_alone=outcome.left_alone, refused=outcome.refused)
    if outcome.left_alone or outcome.refused:
        sys.exit(EXIT_PRECONDITION if outcome.left_alone else EXIT_USAGE)


def _warn_of_other_cluster(backup_cluster: str, live_cluster: str, *, yes: bool) -> None:
    """Raises UsageError in a script without --yes: it may have the wrong address, and gets no prompt."""
    message = f"the backup belongs to another cluster, {backup_cluster}: this is {live_cluster}"
    if is_unattended(yes=yes):
        raise click.UsageError(f"{message}. Pass --yes to write it anyway")
    click.echo(message, err=True)


async def _compare(
    connect: Callable[[], Client], keys: Keys, restored: Machine, *, only_missing: bool
) -> tuple[RevertPlan, str]:
    """Compares the backup with the cluster, page by page. Returns the plan and the cluster's id."""
    plan = RevertPlan(only_missing)
    start = keys.start  # All keys before it have been compared.
    page: list[Item] = []
    with Progress("compare", "keys") as progress:
        async with connect() as client:
            cluster = str((await client.status())["cluster_id"])
            count = 0
            async for item in _current_items(client, keys):
                page.append(item)
                if len(page) == PAGE_ITEMS:
                    page_end = page[-1].key + b"\0"
                    plan.add(page, items_of(restored.view(start, page_end)))
                    start = page_end
                    page = []
                    count += PAGE_ITEMS
                    progress.show(count)
    plan.add(page, items_of(restored.view(start, keys.end)))
    return plan, cluster


async def _current_items(client: Client, keys: Keys) -> AsyncIterator[Item]:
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


async def _check_room(connect: Callable[[], Client], plan: RevertPlan) -> None:
    """Raises the ClientError that would stop the revert halfway."""
    async with connect() as client:
        room = await Room.read(client)
    for write in chain(*plan.phases()):
        room.take(key_text(write.key), write.growth)
    if (error := room.shortage()) is not None:
        click.echo("nothing was written", err=True)
        raise error


async def _write(
    connect: Callable[[], Client], plan: RevertPlan, restored: Machine, objects: Objects
) -> _Outcome:
    outcome = _Outcome()
    with outcome.progress:
        async with connect() as client:
            try:
                for writes in plan.phases():
                    await _write_phase(client, writes, restored, objects, outcome)
            except (ClientError, RaftkvError, asyncio.CancelledError):  # Ctrl-C cancels it
                report(f"{outcome.written} keys were written. Run this again for the others", err=True)
                raise
    return outcome


async def _write_phase(
    client: Client, writes: list[Write], restored: Machine, objects: Objects, outcome: _Outcome
) -> None:
    """Writes in one batch. Large values don't fit into a batch, so they follow one by one."""
    small: list[Write] = []
    large: list[tuple[Write, Item]] = []
    for write in writes:
        item = restored.get(write.key)
        if item is not None and item.reference is not None and item.reference.large:
            large.append((write, item))
        else:
            small.append(write)

    sent: list[Key] = []  # A result names only the number of its line.

    def lines() -> Iterator[Mapping[str, Any]]:
        for write in small:
            found = restored.get(write.key)
            try:
                item = None if found is None else with_value(found, objects)
            except ValueLost as error:
                outcome.record(write.key, error)
            else:
                sent.append(write.key)
                yield batch_line(write, item)

    def on_result(result: LineResult) -> None:
        outcome.record(sent[result.number - 1], result.error)

    if small:
        await client.batch(lines(), on_result)
    for write, item in large:
        outcome.record(item.key, await _upload(client, item, write.revision, objects))


async def _upload(
    client: Client, item: Item, revision: int, objects: Objects
) -> ClientError | ValueLost | None:
    """Writes a large value through a temporary file, so that the client can retry the upload.

    Returns its error, if any, as the result of a line in a batch does.
    """
    assert item.reference is not None
    with tempfile.TemporaryFile() as file:
        try:
            await asyncio.to_thread(file.writelines, read_pieces(objects, item.reference))
            file.seek(0)
            await client.put(key_text(item.key), file, content_type=item.content_type, if_revision=revision)
        except (ClientError, ValueLost) as error:
            return error
    return None


def _print_plan(plan: RevertPlan) -> None:
    for difference in plan.examples:
        click.echo(f"{difference.kind}  {escaped(key_text(difference.key))}", err=True)
    if len(plan.writes) > len(plan.examples):
        click.echo(f"… and {len(plan.writes) - len(plan.examples)} more", err=True)
    counts = ", ".join(f"{count} {kind}" for kind, count in plan.counts.items())
    leased = f"; {plan.leased} with a lease are left alone" if plan.leased else ""
    click.echo(f"{counts}{leased}", err=True)


@dataclass
class _Outcome:
    """What has become of a plan's writes so far."""

    written: int = 0
    left_alone: int = 0  # They changed after the plan was made.
    refused: int = 0  # The cluster rejected them, or the store has lost their values.
    progress: Progress = field(default_factory=lambda: Progress("revert", "keys"))

    def record(self, key: Key, error: ClientError | ValueLost | None) -> None:
        """Records the result of one write. Raises an error that concerns more than this key."""
        match error:
            case None:
                self.written += 1
                self.progress.show(self.written)
            case PreconditionFailed():
                self.left_alone += 1
                self._report_skipped(key, self.left_alone, "left alone: it was written meanwhile")
            case BadRequest():
                self.refused += 1
                self._report_skipped(key, self.refused, describe(error))
            case ValueLost():
                self.refused += 1
                self._report_skipped(key, self.refused, f"its value is lost in this store: {error}")
            case _:
                raise error

    def _report_skipped(self, key: Key, count: int, text: str) -> None:
        if count <= REPORTED_KEYS_MAX:
            self.progress.report(f"{escaped(key_text(key))}: {text}")
