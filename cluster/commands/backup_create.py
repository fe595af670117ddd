"""`raftkv backup create`: takes a snapshot, and sees that a copy of it leaves the nodes."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import click
from click.core import ParameterSource

from cluster.commands.connection import with_client
from cluster.commands.long_work import showing_progress
from cluster.commands.snapshot import download
from cluster.commands.store import store_option
from raftkv.client import SyncClient


@click.command(
    epilog="""\b
Examples:
  raftkv backup create
  raftkv backup create /mnt/backup
  raftkv backup create /mnt/backup --from rados://raftkv/prod"""
)
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path), required=False)
@partial(store_option, required=False)
@click.option("--store-id", hidden=True, help="Deprecated. Use `raftkv backup create-store`.")
@with_client
def create(directory: Path | None, url: str | None, store_id: str | None, client: SyncClient) -> None:
    """Take a backup now, into the cluster's store or into DIRECTORY.

    Nodes with --snapshots back up continuously, so they need this only to shorten a restore. A copy in
    DIRECTORY is verified, and is a store of its own. If the cluster keeps values in its store, the copy needs
    --from.
    """
    ctx = click.get_current_context()
    if store_id is not None:
        _create_store(ctx, url, store_id)
        return
    if directory is None and ctx.get_parameter_source("url") is ParameterSource.COMMANDLINE:
        raise click.UsageError(
            "--from needs a DIRECTORY to copy to. `raftkv backup create-store` replaces a lost store"
        )
    node = client.status()
    if directory is None and not node.get("archive"):
        raise click.UsageError(
            f"{node['name']} has no backup store: give a DIRECTORY, or start the nodes with --snapshots URL"
        )
    with showing_progress("taking the backup") as on_progress:
        name = client.create_snapshot(on_progress=on_progress)["id"]
    if directory is None:
        click.echo(f"{name}: now in {node['archive']['store']}")
        return
    # Without a store, only the node that took the snapshot has it.
    connection = {"endpoints": (client.node,), "timeout_s": ctx.params["timeout_s"]}
    ctx.invoke(download, name=name, directory=directory, source=url, **connection)


def _create_store(ctx: click.Context, url: str | None, store_id: str) -> None:
    """`backup create --store-id` is the earlier name of `backup create-store`, which old alarms print."""
    if url is None:
        raise click.UsageError("--store-id needs --from")
    assert ctx.parent is not None
    assert isinstance(ctx.parent.command, click.Group)
    ctx.invoke(ctx.parent.command.commands["create-store"], url=url, store_id=store_id)
