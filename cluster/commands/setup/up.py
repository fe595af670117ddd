"""`raftkv up`: runs a local cluster in the foreground.

The nodes are `raftkv serve` processes. `cluster/local/` starts and supervises them.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import click

from cluster.local import LocalCluster
from cluster.local.data_directory import (
    NODES_MAX,
    has_members,
    locked,
    own_store,
    refuse_taken_ports,
    settle_shape,
)
from cluster.local.layout import Layout
from cluster.local.supervisor import Supervisor, report
from raftkv.config.settings import SETTING_BY_NAME
from raftkv.errors import ConfigError
from raftkv.system.etcd_directory import refuse_etcd_directory


@click.command(
    epilog="""\b
Examples:
  raftkv up
  raftkv up --values-in-store
  raftkv up --data-dir /tmp/trial --nodes 5 --base-port 9400
  raftkv up --restore-from rados://raftkv/prod --snapshots rados://raftkv/prod-2
  curl -X PUT --data-binary world http://127.0.0.1:8410/v1/kv/hello"""
)
@click.option(
    "--data-dir",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path("raftkv-data"),
    show_default=True,
    help="The data directory. Reuse it to restart the same cluster.",
)
@click.option(
    "--nodes", type=click.IntRange(1, NODES_MAX), help="Number of nodes. [default: 3, or the saved value]"
)
@click.option(
    "--base-port",
    type=click.IntRange(1024, 65000),
    help="API port of the first node; each further node adds 10. [default: 8400, or the saved value]",
)
@click.option(
    "--tls/--no-tls",
    default=None,
    help="Use TLS on all ports, with certificates in DATA_DIR/tls. [default: no, or the saved value]",
)
@click.option(
    "--auth/--no-auth",
    default=None,
    help="Require tokens. The first is in DATA_DIR/admin-token. [default: no, or the saved value]",
)
@click.option(
    "--snapshots",
    metavar="URL",
    help="Backup store: file:///PATH, s3://BUCKET/PREFIX or rados://POOL/NAMESPACE. [default: none]",
)
@click.option(
    "--values-in-store",
    is_flag=True,
    help="Keep large and cold values in the store, which is DATA_DIR/store unless --snapshots names one.",
)
@click.option(
    "--restore-from",
    metavar="URL",
    help="First restore the newest state of this store, into an empty DATA_DIR. See also "
    "`raftkv backup restore`.",
)
@click.option(
    "--cluster",
    default="",
    metavar="ID",
    help="With --restore-from: which cluster, by the start of its id. Needed if the store has several.",
)
@click.option(
    "--copy",
    is_flag=True,
    help="With --restore-from: the old cluster goes on. A copy stops no member and attracts no client.",
)
@click.option(
    "--backup-key-file",
    envvar="RAFTKV_BACKUP_KEY_FILE",
    show_envvar=True,
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Encrypt backups with the first key in FILE; restore with any of them.",
)
@click.argument("serve_arguments", nargs=-1, type=click.UNPROCESSED)
def up(
    data_dir: Path,
    nodes: int | None,
    base_port: int | None,
    tls: bool | None,
    auth: bool | None,
    snapshots: str | None,
    values_in_store: bool,
    restore_from: str | None,
    cluster: str,
    copy: bool,
    backup_key_file: Path | None,
    serve_arguments: tuple[str, ...],
) -> None:
    """Run a cluster on this machine, in the foreground. It has three nodes by default.

    Ctrl-C stops it. Arguments after `--` go to every `raftkv serve`.
    """
    if copy and restore_from is None:
        raise click.UsageError("--copy needs --restore-from. A restored copy stays one without the flag")
    try:
        if snapshots is not None:
            SETTING_BY_NAME["snapshots"].parse(snapshots)
        if restore_from is None and not has_members(data_dir):
            refuse_etcd_directory(data_dir)
    except ConfigError as error:
        raise click.UsageError(str(error)) from None
    if values_in_store:
        serve_arguments = ("--values-in-store", *serve_arguments)
    if backup_key_file is not None:
        serve_arguments = ("--backup-key-file", str(backup_key_file), *serve_arguments)
    with locked(data_dir):
        shape = settle_shape(data_dir, nodes=nodes, base_port=base_port, tls=tls, auth=auth)
        refuse_taken_ports(shape.base_port, shape.nodes)
        store = snapshots or own_store(data_dir).as_uri()
        if restore_from is not None:
            layout = shape.layout(data_dir)
            _restore(
                layout, restore_from, old_cluster=cluster, key_file=backup_key_file, store=store, is_copy=copy
            )
        # Values that an earlier run has put into its store must stay readable without the flag.
        has_stored_values = (own_store(data_dir) / "objects").is_dir()
        if snapshots is not None or values_in_store or has_stored_values:
            serve_arguments = ("--snapshots", store, *serve_arguments)
        with LocalCluster(
            data_dir,
            nodes=shape.nodes,
            base_port=shape.base_port,
            extra_args=serve_arguments,
            env={"RAFTKV_SNAPSHOTS": "", "RAFTKV_MIRROR": ""},  # These may name another cluster's stores.
            tls=shape.tls,
            auth=shape.auth,
        ) as local:
            if shape.tls:
                _renew_certificates(local.tls_dir)
            sys.exit(Supervisor(local, values_in_store=values_in_store).run())


def _renew_certificates(directory: Path) -> None:
    from cluster.certificate_authority import renew  # rarely needed

    renewed = renew(directory)
    if renewed:
        report(f"new certificates for {', '.join(renewed)}: the old ones have expired or expire soon")


def _restore(
    layout: Layout, url: str, *, old_cluster: str, key_file: Path | None, store: str, is_copy: bool
) -> None:
    """Fills the nodes' directories from the backup at `url`. Values in that store are copied to `store`."""
    # Imported here, because most runs restore nothing.
    from cluster.backups.restore import NewCluster, restore_from
    from cluster.backups.values import Destination
    from cluster.commands.backups.store_options import exit_on_refusal
    from raftkv.backup.restore.recovery import Target
    from raftkv.config.secrets import read_backup_keys
    from raftkv.encryption import DiskKeys

    with exit_on_refusal():
        keys, _ = read_backup_keys(key_file, os.environ)  # the nodes log the warnings
        new = NewCluster(
            members=layout.members(),
            directories=layout.node_dirs(),
            store=Destination(store),
            keys=DiskKeys(keys),
            is_copy=is_copy,
            is_local=True,
        )
        restore_from(url, Target(cluster=old_cluster), new, report)
