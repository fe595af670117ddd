"""`raftkv up`: runs a local cluster.

The nodes are `raftkv serve` processes. `cluster/local/` starts and supervises them.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from cluster.commands.arguments import Number
from cluster.commands.wording import warn
from cluster.local import LocalCluster
from cluster.local.background import Caller, continue_in_background
from cluster.local.backup_settings import (
    BackupSettings,
    choose_backups,
    have_backups_ended,
    key_file_argument,
    save_backups,
)
from cluster.local.data_directory import (
    DEFAULT_DATA_DIR,
    NODES_MAX,
    ClusterSettings,
    check_ports_are_free,
    command_for,
    has_members,
    has_offloaded_values,
    locked,
    own_store,
    resolve_settings,
    save_settings,
)
from cluster.local.layout import Layout
from cluster.local.nodes import READY_TIMEOUT_SECONDS
from cluster.local.notices import BackupNotices
from cluster.local.processes import nodes_in, send, supervisors_in
from cluster.local.supervisor import (
    POLL_SECONDS,
    RESTART_DELAYS_SECONDS,
    STUCK_SECONDS,
    Announcer,
    NodeSupervisor,
    end_of_log,
    report,
)
from raftkv.config import NONE
from raftkv.config.secrets import read_backup_keys
from raftkv.config.settings import SETTING_BY_NAME
from raftkv.errors import ConfigError, RaftkvError, StoreUnavailable, without_credentials
from raftkv.restore.locations import new_store_url
from raftkv.system.etcd_directory import reject_etcd_directory
from raftkv.system.text_files import name_of

if TYPE_CHECKING:
    from raftkv.node.restore import Restored


@dataclass(frozen=True, slots=True)
class _UpOptions:
    detach: bool
    data_dir: Path
    nodes: int | None
    base_port: int | None
    tls: bool | None
    auth: bool | None
    snapshots: str | None
    no_snapshots: bool
    values_in_store: bool
    auto_restore: bool
    restore_from: str | None
    cluster: str
    copy: bool
    accept_loss: int | None
    backup_key_file: Path | None
    after_stop: str | None
    check_only: bool
    serve_arguments: tuple[str, ...]

    @property
    def serve_flags(self) -> set[str]:
        return {word.split("=")[0] for word in self.serve_arguments if word.startswith("--")}

    @property
    def overrides_store(self) -> bool:
        """Whether a store is named after `--`, where it applies to this run only."""
        return "--snapshots" in self.serve_flags

    @property
    def encrypts_data(self) -> bool | None:
        """The nodes' `--encrypt-data-dir`, or None if they are not given that setting."""
        setting = SETTING_BY_NAME["encrypt_data_dir"]
        if flags := self.serve_flags & {setting.flag, "--no-encrypt-data-dir"}:
            return setting.flag in flags
        value = os.environ.get(setting.environment)
        return setting.parse(value, setting.environment) if value else None


@dataclass(frozen=True, slots=True)
class _BackupPlan:
    url: str | None  # the store that the nodes are given
    key_file: Path | None
    variables: Mapping[str, str]  # These locate the store.
    to_save: BackupSettings | None  # what later runs reuse
    is_key_wrong: bool = False
    have_ended: bool = False


@click.command(
    epilog="""\b
Examples:
  raftkv up
  raftkv up --detach
  raftkv up --values-in-store
  raftkv up --data-dir /tmp/trial --nodes 5 --base-port 9400
  raftkv up --restore-from rados://raftkv/prod --snapshots rados://raftkv/prod-2
  curl -X PUT --data-binary world http://127.0.0.1:8410/v1/kv/hello"""
)
@click.option(
    "-d",
    "--detach",
    is_flag=True,
    help="Run the cluster in the background, and return when all nodes are ready. Stop it with `raftkv "
    "down`.",
)
@click.option(
    "--data-dir",
    type=click.Path(path_type=Path, file_okay=False),
    default=DEFAULT_DATA_DIR,
    show_default=True,
    help="Data directory. Use the same directory to restart an existing cluster.",
)
@click.option("--nodes", type=Number(1, NODES_MAX), help="Number of nodes. [default: 3, or the saved value]")
@click.option(
    "--base-port",
    type=Number(1024, 65000),
    help="API port of the first node. The port increases by 10 for each additional node. [default: 8400, or "
    "the saved value]",
)
@click.option(
    "--tls/--no-tls",
    default=None,
    help="Use TLS on all ports, with certificates in DATA_DIR/tls. [default: no, or the saved value]",
)
@click.option(
    "--auth/--no-auth",
    default=None,
    help="Require tokens, or serve every client without one. The administrator token is stored in "
    "DATA_DIR/admin-token. A cluster that has had tokens needs one of the two. [default: the saved value]",
)
@click.option(
    "--snapshots",
    metavar="URL",
    help="Back up continuously to a directory, s3://BUCKET/PREFIX or rados://POOL/NAMESPACE. [default: none, "
    "or the saved value]",
)
@click.option(
    "--no-snapshots", is_flag=True, help="Disable backups to the previously configured backup store."
)
@click.option(
    "--values-in-store",
    is_flag=True,
    help="Enable tiered storage, which offloads large and cold values to the backup store. Uses "
    "DATA_DIR/store unless --snapshots is set.",
)
@click.option(
    "--auto-restore",
    is_flag=True,
    help="If every node's data is missing, restore the latest state from the backup store instead of "
    "waiting.",
)
@click.option(
    "--restore-from",
    metavar="URL",
    help="Restore the latest state from this backup store before starting. DATA_DIR must be empty. See also "
    "`raftkv backup restore`.",
)
@click.option(
    "--cluster",
    default="",
    metavar="ID",
    help="With --restore-from, the ID or ID prefix of the cluster to restore. Required unless one cluster in "
    "the backup store is clearly the latest.",
)
@click.option(
    "--copy",
    is_flag=True,
    help="With --restore-from, create a copy that runs alongside the original cluster without affecting its "
    "nodes or clients.",
)
@click.option(
    "--accept-loss",
    type=Number(min=0),
    metavar="REVISION",
    help="With --restore-from, discard the reported writes, unless a cluster has a higher revision.",
)
@click.option(
    "--backup-key-file",
    envvar="RAFTKV_BACKUP_KEY_FILE",
    show_envvar=True,
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Encrypt backups with the first key in FILE. Any key in the file can be used to restore. "
    "`none` ends encryption.",
)
# scripts/up uses this option to stop its Ceph cluster before `raftkv down` returns.
@click.option("--after-stop", hidden=True, help="A shell command to run once the nodes have stopped.")
# scripts/up uses this one before it starts Ceph, which takes a while.
@click.option(
    "--check-only", hidden=True, is_flag=True, help="Check the options and ports, and start nothing."
)
@click.argument("serve_arguments", nargs=-1, type=click.UNPROCESSED)
def up(**arguments: Any) -> None:
    """Start a local cluster. The cluster has three nodes by default, and a node that is killed is restarted
    automatically.

    The cluster runs until you press Ctrl-C or run `raftkv down`, and its data is preserved across restarts.
    Each node logs to DATA_DIR/NAME/node.log. With --detach, restarts and elections are logged to
    DATA_DIR/up.log.

    Arguments after `--` are passed to `raftkv serve` on every node. They apply to this run only.
    """
    options = _checked(_UpOptions(**arguments))
    data_dir = options.data_dir
    if options.detach and options.restore_from is None and has_members(data_dir) and supervisors_in(data_dir):
        _report_running(options)
        return
    caller = continue_in_background() if options.detach and not options.check_only else None
    with locked(data_dir):
        settings = _resolve_settings(options)
        check_ports_are_free(data_dir, settings)
        if options.check_only:
            return
        backups = _prepare_data_dir(options, settings, _resolve_backups(options))
        code = _run_cluster(options, settings, backups, caller)
        if options.after_stop:
            subprocess.run(options.after_stop, shell=True, check=False)
        sys.exit(code)


def _checked(options: _UpOptions) -> _UpOptions:
    """Raises UsageError, or returns the options with `snapshots` as a URL."""
    if options.snapshots == NONE:
        options = replace(options, snapshots=None, no_snapshots=True)
    url = options.snapshots
    if options.serve_arguments and not options.serve_arguments[0].startswith("-"):
        raise click.UsageError(
            "`raftkv up` takes only options. For the number of nodes, use --nodes N. Options for `raftkv "
            "serve` follow --"
        )
    if options.copy and options.restore_from is None:
        raise click.UsageError("--copy needs --restore-from. A restored copy remains a copy without the flag")
    if options.accept_loss is not None and options.restore_from is None:
        raise click.UsageError("--accept-loss needs --restore-from")
    if options.no_snapshots and url is not None:
        raise click.UsageError("--snapshots and --no-snapshots are mutually exclusive")
    url = url and new_store_url(url)
    try:
        if url is not None:
            SETTING_BY_NAME["snapshots"].parse(url)
        if (key_file := options.backup_key_file) is not None and name_of(key_file) != str(key_file):
            read_backup_keys(key_file, {})  # The nodes would log it as an absolute path.
        _ = options.encrypts_data  # Its variable may be invalid.
        if options.restore_from is None and not has_members(options.data_dir):
            reject_etcd_directory(options.data_dir)
    except ConfigError as error:
        raise click.UsageError(str(error)) from None
    return replace(options, snapshots=url)


def _resolve_settings(options: _UpOptions) -> ClusterSettings:
    return resolve_settings(
        options.data_dir, nodes=options.nodes, base_port=options.base_port, tls=options.tls, auth=options.auth
    )


def _report_running(options: _UpOptions) -> None:
    """`up --detach` succeeds if the cluster already runs with the requested options."""
    wanted = _store_options(options.snapshots, options.backup_key_file, options)
    no_snapshots = options.no_snapshots and not options.values_in_store
    with LocalCluster(options.data_dir, **_resolve_settings(options)._asdict()) as running:
        _wait_for_running(running, [*wanted, options.serve_arguments], no_snapshots=no_snapshots)
        if not options.check_only:
            _warn_of_other_cluster(running)
            click.echo(f"The cluster in {options.data_dir} is already running, and all its nodes are ready.")
            Announcer(running, detached=True).print_usage()
            if options.after_stop:
                warn(
                    "this cluster was started without Ceph, so `raftkv down` will not stop Ceph. Stop it "
                    f"afterward with: CEPH_DIR={shlex.quote(os.environ.get('CEPH_DIR', ''))} "
                    "scripts/ceph-dev.sh stop"
                )


def _resolve_backups(options: _UpOptions) -> _BackupPlan:
    """Combines the options with the saved backup settings, and warns where they disagree."""
    chosen = choose_backups(
        options.data_dir,
        url=options.snapshots,
        key_file=options.backup_key_file,
        needs_store=options.values_in_store,
        reuses_store=not (options.no_snapshots or options.overrides_store),
    )
    if chosen is None and options.auto_restore and not options.overrides_store:
        raise click.UsageError("--auto-restore needs a backup store: set --snapshots")
    if chosen is None:
        # Unless the backups were ended by name, the nodes decide whether their data allows omitting a store.
        have_ended = options.no_snapshots or have_backups_ended(options.data_dir)
        return _BackupPlan(None, options.backup_key_file, variables={}, to_save=None, have_ended=have_ended)
    if options.no_snapshots:
        warn(f"tiered storage needs {chosen.url}, so --no-snapshots is ignored.")
    is_key_wrong = has_members(options.data_dir) and _warn_of_wrong_key(chosen)
    key_file = Path(chosen.key_file) if chosen.key_file else options.backup_key_file
    to_save = None if options.overrides_store else chosen
    return _BackupPlan(chosen.url, key_file, chosen.variables, to_save, is_key_wrong)


def _prepare_data_dir(options: _UpOptions, settings: ClusterSettings, backups: _BackupPlan) -> _BackupPlan:
    """Sets up a new or restored cluster. Its backup settings are saved immediately, because it has none to
    lose, and may be interrupted before it is ready."""
    data_dir = options.data_dir
    if not has_members(data_dir):
        save_backups(data_dir, backups.to_save)
    if options.restore_from is None:
        return backups
    store = backups.url or own_store(data_dir).as_uri()
    restored = _restore(options, settings.layout(data_dir), options.restore_from, backups.key_file, store)
    if backups.url is not None or options.overrides_store:
        return backups
    if has_offloaded_values(data_dir):
        # The restore has created the default store, so this run needs it, and later runs its key.
        to_save = BackupSettings.of(store, backups.key_file)
        backups = replace(backups, url=store, to_save=to_save, have_ended=False)
        save_backups(data_dir, backups.to_save)
    elif restored.membership.has_backups and not backups.have_ended:
        from cluster.commands.backups.restore import how_to_start  # slow to import

        how = how_to_start(
            data_dir, restored, options.restore_from, backups.key_file, options.serve_arguments
        )
        raise click.ClickException(
            f"the cluster is restored, and needs --snapshots like the original.\n{how}"
        )
    return backups


def _run_cluster(
    options: _UpOptions, settings: ClusterSettings, backups: _BackupPlan, caller: Caller | None
) -> int:
    """Runs the nodes until they are stopped, and returns the exit code."""
    data_dir = options.data_dir
    store_options = _store_options(NONE if backups.have_ended else backups.url, backups.key_file, options)
    notices = BackupNotices(data_dir)
    token_path = settings.layout(data_dir).token_path
    has_new_token = settings.auth and not token_path.exists()

    def on_ready() -> None:
        if has_new_token and options.auto_restore:
            warn(
                f"keep a copy of {token_path} elsewhere: a restored cluster accepts only its original tokens."
            )
        notices.show("auto_restored")
        # A mistyped option must not replace settings that work, so they are saved only now.
        save_settings(data_dir, settings)
        if not (backups.is_key_wrong or options.overrides_store):
            save_backups(data_dir, backups.to_save)

    with LocalCluster(
        data_dir,
        **settings._asdict(),
        extra_args=[*chain(*store_options), *options.serve_arguments],
        # The user's values of the first three variables may be meant for another cluster.
        env={"RAFTKV_SNAPSHOTS": "", "RAFTKV_MIRROR": "", "RAFTKV_AUTO_RESTORE": "", **backups.variables},
    ) as local:
        if settings.tls:
            _renew_certificates(local.tls_dir)
        _warn_of_other_cluster(local)
        supervisor = NodeSupervisor(local, values_in_store=options.values_in_store, caller=caller)
        code = supervisor.run(on_ready=on_ready)
        notices.show("backup_incomplete")
    return code


def _warn_of_wrong_key(backups: BackupSettings) -> bool:
    """Returns whether the store's backups need another key. The nodes would become ready even so. Only a
    directory is checked, because an unreachable store would delay the start."""
    if not (backups.key_file and backups.url.startswith("file:")):
        return False
    from raftkv.restore.restore import open_store  # slow to import

    try:
        with open_store(backups.url, read_backup_keys(Path(backups.key_file), {})[0]) as store:
            store.clusters()
    except (RaftkvError, ConfigError) as error:  # The nodes report any other problem.
        if isinstance(error, StoreUnavailable) and error.reason == "other_key":
            warn(f"backups will fail with {backups.key_file}: {error}")
            return True
    return False


def _store_options(url: str | None, key_file: Path | None, options: _UpOptions) -> list[tuple[str, ...]]:
    """Returns the options of `raftkv serve`, each with its value. An option that is not set is empty."""
    return [
        ("--snapshots", url) if url else (),
        ("--backup-key-file", key_file_argument(key_file)) if key_file else (),
        ("--values-in-store",) if options.values_in_store else (),
        ("--auto-restore",) if options.auto_restore else (),
    ]


def _wait_for_running(
    cluster: LocalCluster, wanted_options: list[tuple[str, ...]], *, no_snapshots: bool
) -> None:
    """Waits until a cluster that another `raftkv up` supervises is ready, and has these options."""
    data_dir = cluster.data_dir
    # SIGCONT asks the supervisor to start the nodes that it has stopped restarting.
    send(supervisors_in(data_dir), signal.SIGCONT)
    started = time.monotonic()
    for name in cluster.names:
        while cluster.get(name, "/readyz").status != 200:
            waited = time.monotonic() - started
            is_overdue = waited > RESTART_DELAYS_SECONDS[-1] + STUCK_SECONDS
            has_failed = is_overdue and name not in nodes_in(data_dir)
            if has_failed or waited > READY_TIMEOUT_SECONDS or not supervisors_in(data_dir):
                raise click.ClickException(
                    f"the cluster was started earlier, but {name} is not ready. {end_of_log(cluster, name)}"
                )
            time.sleep(POLL_SECONDS)
    commands = " ".join(f"{node.command} " for node in nodes_in(data_dir).values())
    wanted = [" ".join(words) for words in wanted_options if words]
    missing = [option for option in wanted if f" {option} " not in commands]
    has_store = re.search(f" --snapshots[ =](?!{NONE} )", commands)
    if no_snapshots and has_store and not has_offloaded_values(data_dir):
        missing.append("--no-snapshots")
    if cluster.auth and re.search(" --auth[ =]off ", commands) and not re.search("--auth[ =]", str(wanted)):
        missing.append("--auth")
    if missing:
        raise click.ClickException(
            f"the cluster is already running, but not with {' '.join(missing)}. Stop it first, with "
            f"`{command_for('down', data_dir)}`."
        )


def _warn_of_other_cluster(layout: Layout) -> None:
    """Warns if the user's settings point to another cluster. The commands that they try next could otherwise
    change a production cluster."""
    from raftkv.client.environment import endpoints_of, stored_contexts  # slow to import

    remedy = "run the `export` line below"
    try:
        if name := os.environ.get("RAFTKV_CONTEXT"):
            source, remedy = f"RAFTKV_CONTEXT={name}", f"unset it, and {remedy}"
        elif os.environ.get("RAFTKV_ENDPOINTS"):
            source = "RAFTKV_ENDPOINTS"
        elif name := stored_contexts(os.environ).current:
            source = f"the current context, {name},"
        else:
            return
        endpoints = endpoints_of(os.environ, "https" if layout.tls else "http")
    except ValueError as error:  # The nodes don't need these settings.
        warn(str(error))
        return
    if not any(url.replace("//localhost:", "//127.0.0.1:") in layout.api_urls() for url in endpoints):
        warn(
            f"{source} sends commands and clients to another cluster, at "
            f"{without_credentials(endpoints[0])}. To use this one, {remedy}."
        )


def _renew_certificates(directory: Path) -> None:
    from cluster.certificate_authority import renew  # rarely needed

    renewed = renew(directory)
    if renewed:
        report(f"new certificates for {', '.join(renewed)}: the old ones have expired or expire soon")


def _restore(options: _UpOptions, layout: Layout, url: str, key_file: Path | None, store: str) -> Restored:
    """Fills the nodes' directories from the backup at `url`. Offloaded values are copied from there to
    `store`."""
    # Imported here, because most runs restore nothing.
    from cluster.commands.backups.restore import loss_policy
    from cluster.commands.backups.store_options import exit_on_raftkv_error
    from cluster.commands.progress import ProgressBar
    from raftkv.backup.reading.recovery import Target
    from raftkv.restore.restore import NewCluster, restore_from
    from raftkv.restore.values import Destination
    from raftkv.storage.encryption import DiskKeys

    with exit_on_raftkv_error(), ProgressBar(report) as bar:
        keys, _ = read_backup_keys(key_file, os.environ)  # the nodes log the warnings
        new = NewCluster(
            members=layout.members(),
            directories=layout.node_dirs(),
            store=Destination.at(store),
            keys=DiskKeys(keys, encrypts=bool(options.encrypts_data and keys)),
            may_decrypt=options.encrypts_data is False,
            is_copy=options.copy,
            is_local=True,
            loss=loss_policy(options.accept_loss),
        )
        return restore_from(url, Target(cluster=options.cluster), new, bar.report, bar.show)[1]
