"""`raftkv down`: stops the cluster of `raftkv up`."""

from __future__ import annotations

from pathlib import Path

import click

from cluster.local.data_directory import (
    DEFAULT_DATA_DIR,
    DEFAULT_SETTINGS,
    command_for,
    data_dir_on_port,
    is_locked,
)
from cluster.local.nodes import STOP_TIMEOUT_SECONDS
from cluster.local.notices import BackupNotices
from cluster.local.ports import Process
from cluster.local.processes import nodes_in, stop, supervisors_in


@click.command(
    epilog="""\b
Examples:
  raftkv down
  raftkv down --data-dir /tmp/trial"""
)
@click.option(
    "--data-dir",
    type=click.Path(path_type=Path, file_okay=False),
    default=DEFAULT_DATA_DIR,
    show_default=True,
    help="Data directory that was passed to `raftkv up`.",
)
def down(data_dir: Path) -> None:
    """Stop the local cluster started by `raftkv up`. The data is preserved.

    The command waits until all nodes in the data directory have stopped, including any that you started
    manually. It also succeeds if no nodes are running.
    """
    if (data_dir / "identity.json").exists():
        raise click.UsageError(
            f"{data_dir} is the directory of one node. Pass the one that `raftkv up` was given. To stop a "
            "single `raftkv serve`, send it SIGTERM."
        )
    try:
        # Only `raftkv up` writes up.json. Nodes that were started otherwise, as by systemd, keep running.
        has_stopped = (data_dir / "up.json").exists() and _stop_cluster(data_dir)
    except OSError as error:
        raise click.ClickException(f"can't stop the cluster in {data_dir}: {error}") from error
    if has_stopped:
        click.echo(f"Stopped the cluster. Its data stays in {data_dir}.")
        return
    click.echo(f"No cluster is running in {data_dir}.")
    if other := data_dir_on_port(DEFAULT_SETTINGS.base_port):
        click.echo(f"Another one is running. To stop that, run: {command_for('down', other)}", err=True)


def _stop_cluster(data_dir: Path) -> bool:
    """Returns whether anything was running."""
    supervisors = supervisors_in(data_dir)
    if not supervisors and is_locked(data_dir):
        raise click.ClickException(
            f"{data_dir} is in use by a restore, or by the `raftkv up` of another user or container. Stop it "
            "where it was started."
        )
    notices = BackupNotices(data_dir)
    # The supervisor goes first, or it would restart the nodes. On SIGTERM it stops its nodes one at a time,
    # so its timeout grows with their number.
    _stop(supervisors, STOP_TIMEOUT_SECONDS * (len(nodes_in(data_dir)) + 2))
    others = list(nodes_in(data_dir).values())
    _stop(others, STOP_TIMEOUT_SECONDS)
    (data_dir / "leader.pid").unlink(missing_ok=True)  # A supervisor that was killed has left it.
    notices.show("backup_incomplete")
    return bool(supervisors or others)


def _stop(processes: list[Process], timeout_s: float) -> None:
    if left := stop(processes, timeout_s):
        raise click.ClickException(
            f"pid {left[0].pid} is still running after SIGKILL. Check whether its disk is unresponsive."
        )
