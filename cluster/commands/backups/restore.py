"""`raftkv backup restore`: creates a new cluster from a backup store.

`raftkv/restore/restore.py` does the work. This module decides which data directories are written:

    --member …                one for each member, in DATA_DIR/NAME
    --member … --only NAME    DATA_DIR itself; the other members are restored on their own machines
    neither                   those of the local cluster that `raftkv up` runs in DATA_DIR
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from typing import Any

import click

from cluster.commands.arguments import Number
from cluster.commands.backups.store_options import (
    LocalDirectory,
    backup_key_file,
    disk_keys,
    encrypt_option,
    exit_on_raftkv_error,
    may_decrypt,
    short_revisions_option,
    skip_lost_option,
    store_option,
    target_options,
)
from cluster.commands.members.member_option import member_option, members_from_environment
from cluster.commands.progress import ProgressBar
from cluster.commands.wording import findings_only_option, instruct, warn
from cluster.local.backup_settings import BackupSettings, has_saved_store, save_backups
from cluster.local.data_directory import NODES_MAX, locked, own_store, resolve_settings
from raftkv.backup.reading.recovery import Target
from raftkv.config import NONE, unless_none
from raftkv.config.load import Config, load
from raftkv.model import Member
from raftkv.node.copies import Original, addresses_of
from raftkv.node.restore import Restored, Revisions
from raftkv.restore.restore import NewCluster, restore_from
from raftkv.restore.source_check import LossPolicy
from raftkv.restore.values import Destination, has_values

CLUSTER_ID = re.compile(r"[0-9a-f]{32}")
ANY_REVISION = 1 << 64

copy_option = click.option(
    "--copy",
    is_flag=True,
    help="Create a copy that runs alongside the original cluster, for example for staging or a recovery "
    "test. A copy does not stop the original members or take over their clients, and cannot start at the "
    "address of an original member.",
)


def loss_options(command: Callable[..., None]) -> Callable[..., None]:
    """Adds `--strict` and `--accept-loss`, passed to the command as `loss`."""

    @click.option(
        "--strict/--no-strict",
        default=True,
        help="Fail if another cluster or backup store may have writes that this backup is missing. This is "
        "the default. --no-strict accepts any loss.",
    )
    @click.option(
        "--accept-loss",
        type=Number(min=0),
        metavar="REVISION",
        help="Discard the reported writes, unless a cluster has a higher revision.",
    )
    @wraps(command)
    def run(*args: Any, strict: bool, accept_loss: int | None, **options: Any) -> None:
        accepted = ANY_REVISION if accept_loss is None and not strict else accept_loss
        command(*args, loss=loss_policy(accepted), **options)

    return run


def loss_policy(accepted_revision: int | None) -> LossPolicy:
    # In a node's environment, these name the cluster's stores, even if --from names a download.
    stores = tuple(unless_none(os.environ.get(name)) for name in ("RAFTKV_SNAPSHOTS", "RAFTKV_MIRROR"))
    return LossPolicy(accepted_revision, stores, warn)


def config_option(
    own_defaults: Callable[[Config], dict[str, Any]], help: str
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Adds `--config`, which makes a node's settings the defaults of the other options, and exports the
    environment variables that are needed to open its backup store."""

    def use(ctx: click.Context, option: click.Parameter, path: Path | None) -> None:
        if path is None:
            return
        from raftkv.server.wiring import store_environment

        with exit_on_raftkv_error():
            config = load({}, os.environ, config_file=path)
        os.environ.update(store_environment(config))
        defaults = {
            "snapshots": NONE if "snapshots" in config.declined else config.snapshots,
            "backup_key_file": config.backup_key_file,
            "encrypt_data_dir": config.encrypt_data_dir if "encrypt_data_dir" in config.explicit else None,
            "data_dir": config.data_dir,
            **own_defaults(config),
        }
        defaults["members"] = [f"{each.name}={each.peer},{each.client_url}" for each in defaults["members"]]
        ctx.default_map = {name: value for name, value in defaults.items() if value is not None}

    file = click.Path(path_type=Path, dir_okay=False)
    return click.option(
        "--config", type=file, callback=use, expose_value=False, is_eager=True, metavar="FILE", help=help
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class _Options:
    """The options of `restore`. Raises UsageError if they contradict each other."""

    url: str
    target: Target
    data_dir: Path
    members: tuple[Member, ...]  # Without any, the cluster is for `raftkv up`.
    nodes: int | None
    base_port: int | None
    only: str | None
    new_cluster_id: str
    snapshots: str | None
    copy: bool
    loss: LossPolicy
    skip_lost: bool
    short_revisions: bool
    long_revisions: bool

    def __post_init__(self) -> None:
        if self.new_cluster_id and not CLUSTER_ID.fullmatch(self.new_cluster_id):
            raise click.UsageError(
                "--new-cluster-id must be 32 hex digits, such as the output of `openssl rand -hex 16`"
            )
        if self.short_revisions and self.long_revisions:
            raise click.UsageError("--short-revisions and --long-revisions are mutually exclusive")
        if self.only is not None and not self.members:
            raise click.UsageError("--only needs --member for all members, or RAFTKV_MEMBER")
        if self.only is not None and len(self.members) > 1 and not self.new_cluster_id:
            raise click.UsageError(
                "restoring one member of several needs --new-cluster-id: generate an id with `openssl rand "
                "-hex 16`, and give the same one on every machine"
            )
        if self.members and (self.nodes or self.base_port):
            raise click.UsageError("--member names the members; --nodes and --base-port are for `raftkv up`")

    @property
    def revisions(self) -> Revisions:
        if self.short_revisions:
            return "short"
        return "long" if self.long_revisions else "auto"

    @property
    def has_backups(self) -> bool | None:
        return self.snapshots != NONE if self.snapshots else None

    @property
    def values(self) -> Destination:
        default = self.url if self.members else own_store(self.data_dir).as_uri()
        url = unless_none(self.snapshots)
        return Destination.at(url, self.skip_lost) if url else Destination(default, self.skip_lost)


@click.command(
    epilog="""\b
Examples, for `raftkv up`:
  raftkv backup restore --from /mnt/backup --data-dir raftkv-data
  raftkv backup restore --from snapshot.db --data-dir raftkv-data
  raftkv backup restore --from rados://raftkv/prod --data-dir raftkv-data
To restore three members in one step:
  raftkv backup restore --from rados://raftkv/prod --data-dir restored \\
    --member n1=10.0.0.1:8401,http://10.0.0.1:8400 --member n2=… --member n3=…
To restore each member on its own machine:
  raftkv backup restore --config /etc/raftkv/raftkv.toml --new-cluster-id "$(cat id)"

Exit codes: 0 success, 2 rejected or invalid usage, 3 nothing to restore, 4 member already restored, 5 backup
store unreachable, 1 unusable restore point or any other error."""
)
@config_option(
    lambda config: {"url": config.snapshots, "members": config.members, "only": config.name},
    help="Restore the member defined in this `raftkv serve` configuration file. The file provides the "
    "backup store, the encryption keys, --data-dir, --member and --only.",
)
@store_option
@encrypt_option
@target_options
@click.option(
    "--data-dir",
    type=LocalDirectory(),
    required=True,
    help="Output directory, with one subdirectory per member. With --only, the data directory of that "
    "member.",
)
@member_option(
    "Member of the new cluster, in the same format as for `raftkv serve`. [default: the members of `raftkv "
    "up`; with --only, RAFTKV_MEMBER]"
)
@click.option(
    "--nodes", type=Number(1, NODES_MAX), help="Number of nodes, when restoring for `raftkv up`. [default: 3]"
)
@click.option(
    "--base-port",
    type=Number(1024, 65000),
    help="API port of the first node, when restoring for `raftkv up`. [default: 8400]",
)
@click.option("--only", metavar="NAME", help="Restore only this member. Requires --new-cluster-id.")
@click.option(
    "--new-cluster-id",
    default="",
    metavar="HEX",
    help="ID of the new cluster: 32 hexadecimal digits that have not been used before. If you restore "
    "members individually, use the same ID on every machine, so that all members are restored to the same "
    "point as the first. [default: random]",
)
@click.option(
    "--snapshots",
    metavar="URL",
    help="Backup store for the new cluster. Offloaded values are copied to it. With --only, it also stores "
    "the records that coordinate the restore if --from is read-only or full. `none` ends the backups. "
    "[default: same as --from; for `raftkv up`, DATA_DIR/store]",
)
@copy_option
@loss_options
@findings_only_option
@skip_lost_option
@short_revisions_option
@click.option(
    "--long-revisions",
    is_flag=True,
    help="Use 16-digit revisions. Set this flag if clients have seen such revisions after an earlier restore "
    "of the same etcd snapshot.",
)
def restore(members: tuple[Member, ...], only: str | None, **others: Any) -> None:
    """Restore a backup into the data directories of a new cluster.

    The source (--from) can be a backup store, a directory written by `raftkv backup create`, or a file saved
    from etcd or raftkv with `etcdctl snapshot save`.

    The backup is verified before it is restored, and the target directories must be empty. The restored
    cluster has a new cluster ID, so members of the original cluster cannot join it.
    """
    if only is not None:
        members = members or members_from_environment()
    options = _Options(members=members, only=only, **others)
    with exit_on_raftkv_error():
        if members:
            _restore_members(options)
        else:
            _restore_local_cluster(options)


def _restore_members(options: _Options) -> None:
    directories = _directories(options.data_dir, options.members, options.only)
    store_url, restored = _restore_into(options, directories, options.members)
    print_serve_commands(directories, restored, store_url)
    instruct("Start the members with the same --member list and a secret file as before.")


def _restore_local_cluster(options: _Options) -> None:
    data_dir = options.data_dir
    with locked(data_dir):
        layout = resolve_settings(data_dir, nodes=options.nodes, base_port=options.base_port).layout(data_dir)
        store_url, restored = _restore_into(options, layout.node_dirs(), layout.members())
        if store_url or options.snapshots or options.copy:  # Otherwise any saved store still applies.
            save_backups(data_dir, BackupSettings.of(store_url, backup_key_file()) if store_url else None)
    source = "" if has_saved_store(data_dir) else options.url
    click.echo(how_to_start(data_dir, restored, source, backup_key_file()))


def how_to_start(
    data_dir: Path, restored: Restored, source: str, key_file: Path | None, serve_flags: Sequence[str] = ()
) -> str:
    """Returns the advice for a restored local cluster. `source` is "" if it already has a backup store."""

    def command(*store: str) -> str:
        key = ["--backup-key-file", str(key_file)] if key_file else []
        given = [*serve_flags, "--mirror"] if NONE in store else serve_flags  # Ending backups ends a mirror.
        flags = [*serve_flags, *_other_protections(restored, " ".join(given))]
        words = ["raftkv", "up", "--data-dir", str(data_dir), *store, *key]
        return shlex.join([*words, "--", *flags] if flags else words)

    if not (restored.membership.has_backups and source):
        return f"Start it with: {command()}"
    return (
        "If it permanently replaces the original, so that later restores should return its data, run: "
        f"{command('--snapshots', source)}\nIf it is only a trial, run: {command('--snapshots', NONE)}"
    )


def _restore_into(
    options: _Options, directories: dict[str, Path], members: tuple[Member, ...]
) -> tuple[str, Restored]:
    """Also returns the URL of the new cluster's backup store, or "" if that is yet to be chosen."""
    new = NewCluster(
        members=members,
        directories=directories,
        store=options.values,
        shared_id=options.new_cluster_id or None,
        keys=disk_keys(),
        may_decrypt=may_decrypt(),
        has_backups=options.has_backups,
        revisions=options.revisions,
        is_copy=options.copy,
        is_local=not options.members,
        loss=options.loss,
    )
    with ProgressBar(click.echo) as bar:
        recovered, restored = restore_from(options.url, options.target, new, bar.report, bar.show)
    if options.copy:
        explain_copy(Original(recovered.cluster, recovered.source.members), members)
    return new.store.url if options.has_backups or has_values(recovered.machine) else "", restored


def _directories(data_dir: Path, members: tuple[Member, ...], only: str | None) -> dict[str, Path]:
    """Returns the data directory of each member that this machine restores."""
    names = [member.name for member in members]
    if only is None:
        return {name: data_dir / name for name in names}
    if only not in names:
        raise click.UsageError(f"--only {only} is not one of {', '.join(names)}")
    return {only: data_dir}


def print_serve_commands(directories: dict[str, Path], restored: Restored, store_url: str) -> None:
    """Shows how to start the members. `store_url` is "" unless their backup store has been chosen."""
    flags = ["--snapshots", store_url or "URL"] if store_url or restored.membership.has_backups else []
    for name, directory in directories.items():
        words = ["--name", name, "--data-dir", str(directory), *flags, *_other_protections(restored)]
        instruct(f"  {name}: raftkv serve {shlex.join(words)} …")


def explain_copy(old: Original, members: tuple[Member, ...]) -> None:
    click.echo(f"It is a copy of cluster {old.cluster}, and stops none of its members.")
    for member in members:
        if old.occupant(addresses_of(member)) is not None:
            warn(
                f"{member.name} has an address that the original's clients or members use, "
                "so it won't start there. Start it with other ports in --api, --raft and --member"
            )


def _other_protections(restored: Restored, given: str = "") -> list[str]:
    """Returns the flags that the nodes need, except those that the user has `given`."""
    flags = ["--mirror", "URL"] if restored.membership.has_mirror and "--mirror" not in given else []
    return (
        [*flags, "--encrypt-data-dir"] if restored.is_encrypted and "encrypt-data-dir" not in given else flags
    )
