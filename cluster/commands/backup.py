"""`raftkv backup …`: gathers the commands that work with a backup store."""

from __future__ import annotations

import click

from cluster.commands import backup_create, backup_status, backup_store
from cluster.commands.group import Group
from cluster.commands.past import changes, diff, export
from cluster.commands.restore import restore
from cluster.commands.revert import revert
from cluster.commands.snapshot import download, drill_command, verify


@click.group(
    cls=Group,
    short_names={"list": "status"},
    sections={
        "Back up and restore a cluster": ("create", "status", "verify", "drill", "download", "restore"),
        "Get single keys back": ("changes", "diff", "revert", "export"),
        "Look after the store": (
            "pin",
            "unpin",
            "new-key",
            "rekey",
            "create-store",
            "accept-loss",
            "remove-cluster",
        ),
    },
    epilog="""\b
Examples:
  raftkv backup create
  raftkv backup list
  raftkv backup restore --from rados://raftkv/prod --data-dir raftkv-data
  raftkv backup changes --prefix app/ --deletes --from rados://raftkv/prod
  raftkv backup revert --prefix app/ --to-revision 57 --from rados://raftkv/prod
  raftkv backup pin ID --reason "before the move" --from rados://raftkv/prod

Exit codes: 0 done, 2 refused or wrong usage, 3 not found, 4 some keys were skipped, 5 the store or the
nodes can't be reached, 6 outcome unknown, 1 damaged, or anything else.""",
)
def backup() -> None:
    """Create, list, verify, drill and restore backups."""


for _command in (
    backup_status.status,
    backup_store.pin,
    backup_store.unpin,
    backup_store.create_store,
    backup_store.accept_loss,
    backup_store.new_key,
    backup_store.rekey,
    backup_store.remove_cluster,
    backup_create.create,
    verify,
    drill_command,
    download,
    restore,
    export,
    diff,
    changes,
    revert,
):
    backup.add_command(_command)
