"""`raftkv backup revert`: writes past values from a backup store into the running cluster.

`keys/reverting.py` plans, previews and writes the changes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import partial

import click

from cluster.backups.comparison import Difference, RevertPlan, items_of, same_content
from cluster.backups.freshness import formed_status
from cluster.commands.backups.cluster_store import StoreOptions, cluster_store_option, locate_store
from cluster.commands.backups.past import past_state
from cluster.commands.backups.store_options import is_newest, opened_store, target_options
from cluster.commands.confirmation import yes_option
from cluster.commands.connection import connection_options
from cluster.commands.failures import exit_on_error
from cluster.commands.keys.reverting import BulkChange, current_items, revert_options
from cluster.commands.keys.selection import Keys
from cluster.commands.keys.writing import is_large
from cluster.commands.output import output_option
from cluster.commands.progress import ProgressCounter
from raftkv.backup.layout.lineage import original_of
from raftkv.backup.reading.recovery import Target
from raftkv.backup.tiered.copying import read_pieces
from raftkv.backup.tiered.objects import PART_BYTES, Objects
from raftkv.client import Client, ClientError, NotFound, StreamCut
from raftkv.client.encoding import key_text
from raftkv.errors import ValueLost
from raftkv.kv.machine import Machine
from raftkv.kv.record import Key
from raftkv.model import Item
from raftkv.restore.values import with_value


@click.command(
    epilog="""\b
Examples:
  raftkv backup revert app/config --to-time 2026-01-02T03:04:05Z --from rados://raftkv/prod
  raftkv backup revert --prefix app/ --only-missing --to-revision 57 --from rados://raftkv/prod

Exits with code 4 if any keys were skipped because of concurrent writes."""
)
@partial(cluster_store_option, connects=True)
@target_options
@revert_options
@yes_option
@output_option
@connection_options
def revert(request: BulkChange, store_options: StoreOptions, target: Target) -> None:
    """Revert keys in a running cluster to a restore point.

    The command displays the changes and prompts for confirmation.

    Keys created after the restore point are deleted. A key is skipped if it is modified after the changes are
    displayed, or if it has a lease either now or at the restore point. If the cluster does not have enough
    capacity for the result, nothing is written.

    With --from another copy of the backup, such as a download, lost large values are restored too. To find
    them, all selected large values are read from the cluster.
    """
    location = locate_store(store_options)
    url, target = location.url, location.complete(target)
    if is_newest(target):
        raise click.UsageError(
            "specify a restore point: --to-time, --to-revision, --to-index or --id. See `raftkv backup "
            "changes`"
        )
    target = replace(target, cluster=target.cluster or _running_copy(request, url))
    with past_state(url, target) as (recovered, objects), exit_on_error():
        if recovered.cluster != (live := _live_cluster(request)):
            click.echo(
                f"the backup belongs to another cluster, {recovered.cluster}: this is {live}", err=True
            )
        backup = Backup(recovered.machine, objects)
        # This slow step comes first, because a key that is written after the comparison is not reverted.
        lost, failure = list[Difference](), None
        if _checks_values(request, objects):
            lost, failure = asyncio.run(_find_lost_values(request, backup))
        plan = request.compare(backup)
        differing = {*plan.leased_keys, *(write.key for write in plan.writes)}
        for difference in lost:
            if difference.key not in differing:
                plan.consider(difference)
        request.run_plan(plan, backup)
    if failure is not None:
        raise click.ClickException(f"could not check for lost large values, so run this again: {failure}")


def _checks_values(request: BulkChange, source: Objects) -> bool:
    """Reading all large values would delay an urgent undo, and the cluster's own backup store can't restore a
    lost one. From there, they are read only to report a known loss, or that of a named key."""
    if request.only_missing:
        return False
    with request.client() as client:
        node = formed_status(client)
    alarms = {alarm["name"] for member in node.get("members", ()) for alarm in member.get("alarms", ())}
    is_own_store = (node.get("archive") or {}).get("store") == source.bucket.url
    return not is_own_store or request.keys.key is not None or "values_lost" in alarms


async def _find_lost_values(
    request: BulkChange, backup: Backup
) -> tuple[list[Difference], ClientError | None]:
    """A comparison sees only the checksum of a large value, which still matches after the value is lost.
    Also returns the error that ended the search, if any."""
    lost: list[Difference] = []
    large = filter(is_large, backup.items(request.keys.start, request.keys.end))
    async with request.connect() as client:
        with ProgressCounter("read", "large values") as progress:
            for count, item in enumerate(large):
                progress.show(count)
                try:
                    async for current in current_items(client, Keys(key_text(item.key))):
                        if same_content(current, item) and await _is_lost(client, item.key):
                            lost.append(Difference(current, item))
                except ClientError as error:  # The other keys can be reverted while the store is down.
                    return lost, error
    return lost, None


async def _is_lost(client: Client, key: Key) -> bool:
    try:
        async with client.open(key_text(key)) as file:
            while await file.read(PART_BYTES):
                pass
    except NotFound:  # It has just been deleted.
        return False
    except StreamCut:  # A node that finds damage in the middle of a response can only end it.
        return True
    except ClientError as error:
        if error.problem.code != ValueLost.code:
            raise
        return True
    return False


def _live_cluster(request: BulkChange) -> str:
    with exit_on_error(), request.client() as client:
        return str(formed_status(client)["cluster_id"])


def _running_copy(request: BulkChange, url: str) -> str:
    """Returns the running cluster's id if it was restored as a copy of another one, as for staging, or else
    "". By default, the original's backups would be read, and mistaken for the history of the copy."""
    with opened_store(url) as store:
        copies = [cluster for cluster in store.clusters() if original_of(store, cluster)]
    return live if copies and (live := _live_cluster(request)) in copies else ""


@dataclass(frozen=True, slots=True)
class Backup:
    """Supplies the items to revert to, from a state that was read from a backup store."""

    machine: Machine
    objects: Objects

    def items(self, start: Key, end: Key | None) -> Iterable[Item]:
        return items_of(self.machine.view(start, end))

    def get(self, key: Key) -> Item | None:
        return self.machine.get(key)

    def prepare(self, plan: RevertPlan) -> None:
        """The values are read from the backup store as they are written."""

    def read(self, item: Item) -> Iterable[bytes]:
        if item.reference is not None and item.reference.large:
            return read_pieces(self.objects, item.reference)
        return [with_value(item, self.objects).value]
