"""Options and error handling for the commands that open a backup store directly, without a node.

`store_option` and `cluster_option` say where to read, and `target_options` which restore point.
`opened_store` then yields the store, and turns its errors into exit codes.

The options for encryption are not passed to the command. Their callbacks leave the values in click's
`ctx.meta`, where `backup_keys` and `disk_keys` find them, so that no command has to hand them on.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial, wraps
from pathlib import Path
from typing import Any

import click

from cluster.commands.arguments import AnyCommand, Number
from cluster.commands.exit_codes import (
    EXIT_NOT_FOUND,
    EXIT_OTHER,
    EXIT_PRECONDITION,
    EXIT_UNAVAILABLE,
    EXIT_USAGE,
    exit_with,
)
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.moments import NotRestorable
from raftkv.backup.reading.recovery import LATEST, Target, choose_cluster
from raftkv.config import NONE, unless_none
from raftkv.config.secrets import read_backup_keys
from raftkv.errors import (
    BadRequest,
    ConfigError,
    MemberExists,
    RaftkvError,
    SnapshotMissing,
    StoreUnavailable,
)
from raftkv.restore.locations import local_path, store_url
from raftkv.restore.restore import open_store
from raftkv.storage.encryption import DiskKeys
from raftkv.storage.snapshot.codec import cluster_of

# The keys under which click's context holds the options for `backup_keys` and `disk_keys`.
_KEY_FILE = "raftkv.backup_key_file"
_ENCRYPT = "raftkv.encrypt_data_dir"


class LocalDirectory(click.Path):
    """A directory to write to, given by its path or as `file:///PATH`."""

    def __init__(self) -> None:
        super().__init__(file_okay=False, path_type=Path)

    def convert(
        self, value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None
    ) -> str | bytes | os.PathLike[str]:
        if not value:  # It would mean the working directory.
            self.fail("must not be empty", param, ctx)
        if (path := local_path(os.fspath(value))) is None:
            self.fail(
                "must be a path on this machine, or file:///ABSOLUTE/PATH. To keep backups in S3 or Ceph, "
                "start the nodes with --snapshots URL or --mirror URL",
                param,
                ctx,
            )
        return super().convert(path, param, ctx)


def store_option(
    command: AnyCommand, flags: Sequence[str] = ("--from", "--store"), *, required: bool = True
) -> AnyCommand:
    """Adds the store option, passed to the command as `url`, and `backup_key_option`."""
    return click.option(
        *flags,
        "url",
        required=required,
        envvar="RAFTKV_SNAPSHOTS",
        show_envvar=True,
        metavar="URL",
        callback=_parse_store,
        help="Backup store: a directory, s3://BUCKET/PREFIX or rados://POOL/NAMESPACE."
        + ("" if required else " [default: the store used by the running cluster]"),
    )(backup_key_option(command))


def _parse_store(ctx: click.Context, option: click.Parameter, value: str | None) -> str | None:
    """In the environment of a node without backups, RAFTKV_SNAPSHOTS may be `none`."""
    if value == NONE and option.required:
        raise click.MissingParameter(ctx=ctx, param=option)
    return store_url(url) if (url := unless_none(value)) else None


def _remember(key: str, ctx: click.Context, option: click.Parameter, value: object) -> None:
    ctx.meta[key] = value


# The command reads this option with `backup_keys`.
backup_key_option = click.option(
    "--backup-key-file",
    envvar="RAFTKV_BACKUP_KEY_FILE",
    show_envvar=True,
    type=click.Path(dir_okay=False, path_type=Path),
    callback=partial(_remember, _KEY_FILE),
    expose_value=False,
    metavar="FILE",
    help="Key file for an encrypted backup store or data directory. Alternatively, set RAFTKV_BACKUP_KEY to "
    "the key. With `none`, a copy of an encrypted cluster is written in plaintext.",
)


def backup_key_file() -> Path | None:
    path: Path | None = click.get_current_context().meta.get(_KEY_FILE)
    return path


def backup_keys() -> tuple[bytes, ...]:
    """Returns the encryption keys from the command's options or the environment. Raises ConfigError."""
    keys, warnings = read_backup_keys(backup_key_file(), os.environ)
    for warning in warnings:
        click.echo(f"raftkv: {warning}", err=True)
    return keys


# The command reads this option with `disk_keys`.
encrypt_option = click.option(
    "--encrypt-data-dir/--no-encrypt-data-dir",
    default=None,
    envvar="RAFTKV_ENCRYPT_DATA_DIR",
    show_envvar=True,
    callback=partial(_remember, _ENCRYPT),
    expose_value=False,
    help="Encrypt the new data directories with the first backup key. The nodes then require this key to "
    "start. [default: as in the original cluster]",
)


def may_decrypt() -> bool:
    """Whether the user has asked for unencrypted data directories by name."""
    return click.get_current_context().meta.get(_ENCRYPT) is False


def disk_keys() -> DiskKeys:
    """Returns the data directories' encryption settings from the command's options or the environment. Raises
    ConfigError."""
    keys = DiskKeys(backup_keys(), bool(click.get_current_context().meta.get(_ENCRYPT)))
    if keys.encrypts and not keys.keys:
        raise ConfigError("--encrypt-data-dir needs --backup-key-file, or RAFTKV_BACKUP_KEY")
    return keys


short_revisions_option = click.option(
    "--short-revisions",
    is_flag=True,
    help="Limit revisions to 14 digits, even for old data that would get 16. Do not set this flag if clients "
    "have seen a 16-digit revision.",
)
skip_lost_option = click.option(
    "--skip-lost-values",
    "skip_lost",
    is_flag=True,
    help="Continue even if offloaded values are missing or corrupt. The affected keys cannot be read until "
    "they are overwritten.",
)


cluster_option = click.option(
    "--cluster",
    default="",
    metavar="ID",
    help="Cluster ID or ID prefix. Required to change a store with several clusters, or to read one in which "
    "none is the latest.",
)


def target_options(command: Callable[..., None]) -> Callable[..., None]:
    """Adds the options that select the state to restore, passed to the command as `target`."""

    @wraps(command)
    def run(
        *args: Any,
        snapshot: str,
        cluster: str,
        to_revision: int | None,
        to_time: int | None,
        to_index: int | None,
        **options: Any,
    ) -> None:
        cluster = cluster or cluster_of(snapshot)  # A snapshot's id names its cluster.
        target = Target(snapshot, cluster, to_revision=to_revision, to_time_ms=to_time, to_index=to_index)
        command(*args, target=target, **options)

    number = Number(min=1)
    id_help = (
        "Snapshot to use. `latest` selects the most recent state, including the log archived after the last "
        "snapshot."
    )
    time_help = (
        "Use the state at this time, in ISO 8601 format with a time zone (2026-01-02T03:04:05Z) or in Unix "
        "seconds."
    )
    for option in (
        click.option("--to-time", metavar="TIME", callback=_parse_time_ms, help=time_help),
        click.option("--to-index", type=number, metavar="N", help="Use the state after log entry N."),
        click.option("--to-revision", type=number, metavar="N", help="Use the state at revision N."),
        cluster_option,
        click.option("--id", "snapshot", default=LATEST, show_default=True, metavar="ID", help=id_help),
    ):
        run = option(run)
    return run


def is_newest(target: Target) -> bool:
    """Whether the user has specified no restore point, which selects the newest state."""
    return target == Target(cluster=target.cluster)


def parse_restore_point(ctx: click.Context, option: click.Parameter, value: str | None) -> Target:
    """Parses a time, `revision:N` or `index:N`. Without a value, selects the newest state."""
    if value is None:
        return Target()
    if "://" in value:  # In the other commands, --from names the store.
        raise click.BadParameter(f"{value} is not a restore point; use --store to specify the backup store")
    kind, _, number = value.partition(":")
    if kind in ("revision", "index") and number.isdecimal() and int(number) > 0:
        return Target(to_revision=int(number)) if kind == "revision" else Target(to_index=int(number))
    try:
        return Target(to_time_ms=_parse_time_ms(ctx, option, value))
    except click.BadParameter as error:
        raise click.BadParameter(
            f"{error.message}. For a revision, write revision:N. Use --store to specify the backup store"
        ) from None


def _parse_time_ms(ctx: click.Context, option: click.Parameter, value: str | None) -> int | None:
    """Parses ISO 8601 or Unix seconds, and returns Unix time in milliseconds."""
    if value is None:
        return None
    try:
        unix_s: float | None = float(value)
    except ValueError:
        unix_s = None
    try:
        at = datetime.fromisoformat(value) if unix_s is None else datetime.fromtimestamp(unix_s, UTC)
    except (ValueError, OverflowError, OSError):  # Unix milliseconds fail too: their year has five digits.
        raise click.BadParameter(
            f"{value!r} is neither ISO 8601, as in 2026-01-02T03:04:05Z, nor Unix seconds"
        ) from None
    if at.tzinfo is None:  # a wrong guess would select a state hours away
        raise click.BadParameter(f"{value!r} names no time zone: add Z for UTC, or an offset such as +02:00")
    return round(at.timestamp() * 1000)


@contextmanager
def opened_snapshots(url: str, cluster: str) -> Iterator[PublishedSnapshots]:
    """Yields the snapshots of the cluster whose id begins with `cluster`. Exits on a RaftkvError."""
    with opened_store(url) as store:
        yield PublishedSnapshots(store, choose_cluster(store, cluster))


@contextmanager
def opened_store(url: str) -> Iterator[BackupStore]:
    """Yields the store, opened with the command's keys. Exits if that or the block raises a RaftkvError."""
    with exit_on_raftkv_error(), open_store(url, backup_keys()) as store:
        yield store


@contextmanager
def exit_on_raftkv_error() -> Iterator[None]:
    """On a RaftkvError, prints it and exits with the matching code."""
    try:
        yield
    except RaftkvError as error:
        exit_with(_exit_code(error), str(error))


def _exit_code(error: RaftkvError) -> int:
    match error:
        case NotRestorable():
            return EXIT_OTHER
        case BadRequest() | ConfigError():
            return EXIT_USAGE
        case SnapshotMissing():
            return EXIT_NOT_FOUND
        case MemberExists():
            return EXIT_PRECONDITION
        case StoreUnavailable():
            return EXIT_UNAVAILABLE
        case _:
            return EXIT_OTHER
