"""`raftkv init`: creates a secured cluster on several machines, and maintains it.

Given only hosts, it writes a new cluster directory. An option such as `--add` or `--renew` changes that
directory instead and, where necessary, the running cluster's membership. The command then prints the
`install.sh` scripts that bring the hosts up to date. Only `--rotate-secret` runs them itself.

`cluster/deployment/` does the work. This module checks the options, works out the hosts and options that the
cluster should have, and prints what is left to do on the machines. A run may repeat one that was interrupted,
so a host that is already added or retired is no error. A `host` is an argument of the form `[NAME=]HOST`.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import zipfile
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from cluster.commands.access.context import store_context, stored_context
from cluster.commands.arguments import Number
from cluster.commands.confirmation import confirm, yes_option
from cluster.commands.exit_codes import EXIT_NOT_FOUND, exit_with
from cluster.commands.failures import exit_on_error
from cluster.commands.wording import warn
from cluster.deployment.directory import PLAN_FILE, WHEELS, ClusterDirectory
from cluster.deployment.host_files import PLACEMENT, check_store
from cluster.deployment.hosts import Admission, Hosts
from cluster.deployment.plan import DeploymentPlan, parse_host
from cluster.deployment.rotation import Rotation, RotationStopped
from raftkv.client import SyncClient, tls_context
from raftkv.config import unless_none
from raftkv.config.kinds import MEMBERS_MAX, value_for
from raftkv.config.settings import SETTING_BY_NAME
from raftkv.errors import ConfigError

_FOR_NEW_CLUSTERS = ("snapshots", "port", "aliases", "package")

_NO_HOST, _ONE_HOST = "no host", "one host"

# The options that change an existing cluster, and the HOST arguments that each accepts.
_CHANGES = {
    "add": (_ONE_HOST,),
    "remove": (_NO_HOST,),
    "replace": (_NO_HOST, _ONE_HOST),
    "upgrade": (_NO_HOST,),
    "renew": (_NO_HOST,),
    "rotate_secret": (_NO_HOST,),
    "promote_mirror": (_NO_HOST,),
}

_ADMISSIONS = {
    Admission.ADDED: "was added, and will vote once it has caught up. Install it:",
    Admission.REPLACED: "can join with an empty disk now, and will vote once it has caught up. Install it:",
    Admission.LEARNER: "can join as a learner now, and will not vote. Install it:",
    Admission.RUNNING: "is already a member, and its node runs. To install its folder again:",
}


@dataclass(frozen=True, slots=True)
class _InitOptions:
    hosts: tuple[str, ...]
    path: Path
    snapshots: str | None
    auto_restore: bool
    port: int
    aliases: tuple[str, ...]
    package: Path | None
    zone: Sequence[tuple[str, str]]
    leader_priority: Sequence[tuple[str, int]]
    learner: bool
    add: bool
    remove: str | None
    replace: str | None
    upgrade: Path | None
    renew: bool
    rotate_secret: bool
    no_install: bool
    promote_mirror: bool
    yes: bool


@dataclass(frozen=True, slots=True)
class _NewHosts:
    """What the options say about the hosts that this run adds."""

    placement: dict[str, Sequence[tuple[str, Any]]]  # the given settings, as `kinds.per_node` parses them
    are_learners: bool

    def settings(self, names: Collection[str]) -> dict[str, dict[str, object]]:
        """Returns the settings of each member that gets any. Raises UsageError if an option names a member
        that is not in `names`."""
        settings: dict[str, dict[str, object]] = {}
        for key, values in self.placement.items():
            if unknown := [name for name, _ in values if name and name not in names]:
                flag = SETTING_BY_NAME[key].flag
                raise click.UsageError(
                    f"{flag} refers to {unknown[0]}, but this run sets up {', '.join(names)}"
                )
            for name in names:
                if (value := value_for(name, values, None)) is not None:
                    settings.setdefault(name, {})[key] = value
        return settings


def _parse_placement(ctx: click.Context, option: click.Parameter, texts: tuple[str, ...]) -> Any:
    try:
        return SETTING_BY_NAME[str(option.name)].parse(",".join(texts)) if texts else ()
    except ConfigError as error:
        raise click.UsageError(str(error)) from None


_placement_option = partial(click.option, multiple=True, callback=_parse_placement)


def _check_wheel(ctx: click.Context, option: click.Parameter, path: Path | None) -> Path | None:
    if path is not None and not (path.match(WHEELS) and zipfile.is_zipfile(path)):
        raise click.BadParameter(
            f"{path} is not a raftkv wheel, such as raftkv-VERSION-py3-none-any.whl. Don't rename the file"
        )
    return path


_wheel_option = partial(
    click.option,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    callback=_check_wheel,
    metavar="WHEEL",
)


@click.command(
    epilog="""\b
Examples:
  raftkv init kv1.example.com kv2.example.com kv3.example.com
  raftkv init --dir prod --snapshots s3://backups/prod 10.0.0.1 10.0.0.2 10.0.0.3
  raftkv init --zone n1=a,n2=b,n3=c --leader-priority n3=0 10.0.0.1 10.0.0.2 10.0.0.3
  raftkv init --dir prod --add n4=10.0.0.4
  raftkv init --dir prod --add --learner --zone west n6=10.1.0.6
  raftkv init --dir prod --remove n1
  raftkv init --dir prod --replace n2
  raftkv init --dir prod --replace n2 n5=10.0.0.5
  raftkv init --dir prod --renew
  raftkv init --dir prod --rotate-secret

If any of these commands is interrupted, you can safely run it again."""
)
@click.argument("hosts", nargs=-1, metavar="[NAME=]HOST...")
@click.option(
    "--dir",
    "path",
    type=click.Path(file_okay=False, path_type=Path),
    default="raftkv-cluster",
    show_default=True,
    help="Directory for the generated files. The directory name is also used as the context name.",
)
@click.option(
    "--snapshots", metavar="URL", help="Backup store: s3://, rados://, or a shared file:// directory."
)
@click.option(
    "--auto-restore",
    is_flag=True,
    help="Restore the latest backup automatically if every host loses its data. Requires --snapshots.",
)
@click.option(
    "--port",
    type=Number(1024, 65534),
    default=8400,
    show_default=True,
    help="Client port. The next port number is used for peer traffic.",
)
@click.option(
    "--alias",
    "aliases",
    multiple=True,
    metavar="HOST",
    help="Additional name to include in every certificate, such as the host name of a load balancer. Can be "
    "repeated.",
)
@_wheel_option(
    "--package",
    help="raftkv wheel for install.sh to install, instead of using the version already on the host.",
)
@_placement_option(
    "--zone", metavar="[NAME=]ZONE,…", help="Zone of each new host, or a single zone for all of them."
)
@_placement_option(
    "--leader-priority",
    metavar="[NAME=]N,…",
    help="Leader priority of each new host, from 0 to 100. Higher values are preferred.",
)
@click.option(
    "--learner", is_flag=True, help="With --add or --replace, add the host as a non-voting standby."
)
@click.option("--add", is_flag=True, help="Add one HOST to the running cluster, and generate its folder.")
@click.option("--remove", metavar="NAME", help="Remove this member from the cluster, and retire its folder.")
@click.option(
    "--replace",
    metavar="NAME",
    help="Allow this member to rejoin with an empty disk, or replace it with HOST.",
)
@_wheel_option("--upgrade", help="Copy this raftkv wheel into every host folder.")
@click.option(
    "--renew",
    is_flag=True,
    help="Write new certificates and the current cluster secret to every host folder.",
)
@click.option(
    "--rotate-secret", is_flag=True, help="Rotate the cluster secret. Runs install.sh for each host."
)
@click.option(
    "--no-install",
    is_flag=True,
    help="With --rotate-secret, stop and list the folders to install instead of running install.sh.",
)
@click.option(
    "--promote-mirror",
    is_flag=True,
    help="Make the mirror the backup store in every host folder, for a site failover.",
)
@yes_option
def init(**arguments: Any) -> None:
    """Generate or update the deployment files for a cluster with TLS and token authentication.

    The command creates a folder for each host. The folder contains the configuration, certificate, cluster
    secret and systemd unit, and an install.sh script that installs them over SSH. An administrator token is
    also generated and saved in a context.
    """
    options = _InitOptions(**arguments)
    changes = _given_options(_CHANGES)
    _check_modifiers(options, changes, has_placement=bool(_given_options(PLACEMENT)))
    directory = ClusterDirectory(options.path)
    new = _NewHosts({"zone": options.zone, "leader_priority": options.leader_priority}, options.learner)
    try:
        if changes:
            _check_change(directory, changes, len(options.hosts))
            _change(directory, options, new)
        else:
            plan = _new_plan(
                options.hosts, options.port, unless_none(options.snapshots) or None, options.aliases
            )
            _create(directory, plan, options.package, new, auto_restore=options.auto_restore)
    except (OSError, ValueError, ConfigError) as error:
        raise click.ClickException(f"{options.path}: {error}") from None


def _check_modifiers(options: _InitOptions, changes: list[str], *, has_placement: bool) -> None:
    """Raises UsageError for an option that the chosen change would ignore."""
    if options.no_install and changes != ["rotate_secret"]:
        raise click.UsageError("--no-install applies only to --rotate-secret")
    adds_host = options.add or options.replace is not None
    if options.learner and not adds_host:
        raise click.UsageError("--learner applies only to --add and --replace")
    if has_placement and not (adds_host or options.hosts):
        raise click.UsageError(
            "--zone and --leader-priority apply only to new hosts. For an existing host, edit its "
            "raftkv.toml, and run its install.sh"
        )


def _change(directory: ClusterDirectory, options: _InitOptions, new: _NewHosts) -> None:
    hosts = options.hosts
    if options.add:
        add_host(directory, hosts[0], new, yes=options.yes)
    elif options.remove is not None:
        remove_host(directory, options.remove, yes=options.yes)
    elif options.replace is not None:
        replace_host(directory, options.replace, hosts[0] if hosts else None, new, yes=options.yes)
    elif options.upgrade is not None:
        _upgrade(directory, options.upgrade)
    elif options.renew:
        _renew(directory)
    elif options.promote_mirror:
        for name, url in directory.promote_mirror(directory.plan()).items():
            click.echo(f"{name}: backup store {url or 'none'}, no mirror")
    elif options.rotate_secret:
        _rotate_secret(directory, _exit_with_instructions if options.no_install else _run_installers)


def _given_options(names: Iterable[str]) -> list[str]:
    """Returns those of the options that the user has passed, even if with their default values."""
    ctx = click.get_current_context()
    return [name for name in names if ctx.get_parameter_source(name) is not ParameterSource.DEFAULT]


def _new_plan(
    hosts: Sequence[str], port: int, snapshots: str | None, aliases: Sequence[str]
) -> DeploymentPlan:
    if not 1 <= len(hosts) <= MEMBERS_MAX:
        raise click.UsageError(f"specify 1 to {MEMBERS_MAX} hosts; three hosts tolerate one failure")
    try:
        if snapshots is not None:
            check_store(SETTING_BY_NAME["snapshots"].parse(snapshots))
    except ConfigError as error:
        raise click.UsageError(str(error)) from None
    except ValueError as error:
        raise click.UsageError(f"--snapshots: {error}") from None
    try:
        plan = DeploymentPlan(
            hosts={}, port=port, snapshots=snapshots, aliases=tuple(map(parse_host, aliases))
        )
    except ValueError as error:
        raise click.UsageError(f"--alias: {error}") from None
    for count, host in enumerate(hosts, 1):
        plan, _ = with_host(plan, host)
        if len(plan.hosts) != count:
            raise click.UsageError(f"{host} is given twice")
    return plan


def _check_change(directory: ClusterDirectory, chosen: Sequence[str], host_count: int) -> None:
    """Raises UsageError unless the options describe exactly one change of an existing cluster."""
    if _given_options(_FOR_NEW_CLUSTERS):
        raise click.UsageError("--snapshots, --port, --alias and --package apply only to a new cluster")
    if _given_options(("auto_restore",)):
        raise click.UsageError(
            "--auto-restore applies only to a new cluster. For this one, add `auto_restore = true` to each "
            "host's raftkv.toml, and install it again"
        )
    flags = [f"--{change.replace('_', '-')}" for change in chosen]
    if len(chosen) > 1:
        raise click.UsageError(f"specify only one of {' and '.join(flags)}")
    accepted = _CHANGES[chosen[0]]
    given = _ONE_HOST if host_count else _NO_HOST
    if host_count > 1 or given not in accepted:
        raise click.UsageError(f"{flags[0]} takes {' or '.join(accepted)}")
    if not (directory.path / PLAN_FILE).exists():
        raise click.UsageError(
            f"{directory.path} was not written by `raftkv init`; set --dir to the generated directory"
        )


def _create(
    directory: ClusterDirectory,
    plan: DeploymentPlan,
    wheel: Path | None,
    new: _NewHosts,
    *,
    auto_restore: bool,
) -> None:
    if auto_restore and plan.snapshots is None:
        raise click.UsageError("--auto-restore needs a backup store: set --snapshots")
    settings = new.settings(plan.hosts)
    if directory.path.exists() and any(directory.path.iterdir()):
        raise click.UsageError(
            f"{directory.path} is not empty; choose another --dir, or see --help for changes to a cluster"
        )
    if directory.path.resolve() == Path.cwd():
        raise click.UsageError("--dir must not be the current directory; specify a new one")
    context = AdminContext(directory)
    if context.belongs_to_another_cluster():
        raise click.UsageError(
            f"there is already a context {context.name}; choose another --dir, or remove it"
        )
    directory.create(plan, wheel)
    directory.set_settings(settings)
    if auto_restore:
        directory.set_settings({name: {"auto_restore": True} for name in plan.hosts})
    in_use = context.save(plan)
    warn_about_size(plan)
    title = f"Wrote {directory.path}. Keep it private: it has the CA's key and your token. Install each node:"
    print_install_commands(title, directory.path, plan.hosts)
    option = "" if in_use else f" --context {shlex.quote(context.name)}"
    click.echo(f"Then use the context {context.name}:\n  raftkv put hello world{option}")


def _upgrade(directory: ClusterDirectory, wheel: Path) -> None:
    plan = directory.plan()
    directory.set_members(plan)
    directory.remove_tokens(plan)
    directory.set_wheel(plan, wheel)
    title = f"Every folder has {wheel.name}. Install them, one host at a time:"
    print_install_commands(title, directory.path, directory.folders(plan))


def _renew(directory: ClusterDirectory) -> None:
    plan = directory.plan()
    former_end = directory.extend_authority()
    if former_end is not None:
        click.echo(f"Extended the CA. Clients need the new {directory.ca_file} by {former_end:%Y-%m-%d}.")
    directory.renew(plan)
    title = "Renewed the certificates. Install them, one host at a time:"
    print_install_commands(title, directory.path, directory.folders(plan))


def _rotate_secret(directory: ClusterDirectory, install: Callable[[Path, list[str]], None]) -> None:
    plan = directory.plan()
    with connect(directory, plan) as client:
        try:
            Rotation(directory, plan, client, partial(install, directory.path)).run()
        except RotationStopped as error:
            raise click.ClickException(f"{error}. To continue the rotation, repeat this command") from None
    click.echo("Every member uses the new secret, and none accepts the old one.")


def _run_installers(path: Path, names: list[str]) -> None:
    for name in names:
        if subprocess.run([path.absolute() / name / "install.sh"]).returncode != 0:
            raise RotationStopped(f"{name}'s install.sh failed")


def _exit_with_instructions(path: Path, names: list[str]) -> None:
    """The next run finds which folders were installed, and continues the rotation."""
    print_install_commands("Install these folders, then repeat this command:", path, names)
    sys.exit(0)


def add_host(directory: ClusterDirectory, host: str, new: _NewHosts, *, yes: bool) -> None:
    before = directory.plan()
    plan, name = with_host(before, host)
    label = plan.hosts[name].partition(".")[0]
    name_was_generated = "=" not in host and name not in before.hosts
    if name_was_generated and label in before.hosts:
        # Often the same machine, whose domain was mistyped the first time.
        warn(
            f"{label} is the member at {before.hosts[label]}, so this one is named {name}. "
            f"If that host was mistyped, use --replace {label} {host}"
        )
        confirm(f"Add {name} as another member?", yes=yes)
    _admit(directory, plan, name, new, yes=yes)
    _print_outdated_hosts(directory, plan.without(name))


def _admit(
    directory: ClusterDirectory, plan: DeploymentPlan, name: str, new: _NewHosts, *, yes: bool
) -> None:
    settings = new.settings([name])
    with _changing_hosts(directory, plan.without(name), yes=yes, as_learner=new.are_learners) as hosts:
        admission = hosts.admit(plan, name)
    directory.set_settings(settings)
    print_install_commands(f"{name} {_ADMISSIONS[admission]}", directory.path, [name])


def remove_host(directory: ClusterDirectory, name: str, *, yes: bool) -> None:
    plan = directory.plan()
    if not directory.is_retired(name):  # Otherwise this repeats a run that may have been interrupted.
        _exit_if_unknown(plan, name)
    if list(plan.hosts) == [name]:
        raise click.UsageError(f"{name} is the only host, so it can't be removed")
    with _changing_hosts(directory, plan.without(name), yes=yes) as hosts:
        hosts.remove(plan, name)
    warn_about_size(plan.without(name))
    _print_retirement(plan, name)
    _print_outdated_hosts(directory, plan.without(name))


def replace_host(
    directory: ClusterDirectory, old: str, host: str | None, new: _NewHosts, *, yes: bool
) -> None:
    """Replaces the member `old` with one on `host`. Without a host, lets it return with an empty disk."""
    plan = directory.plan()
    if host is None:
        _exit_if_unknown(plan, old)
        _admit(directory, plan, old, new, yes=yes)
        return
    if not directory.is_retired(old):
        _exit_if_unknown(plan, old)
    if old not in plan.hosts or _is_host_of(plan, old, host):
        # The member stays on its host, or an earlier run has already moved it in the directory.
        after, name = with_host(plan, host)
        _admit(directory, after, name, new, yes=yes)
        _print_outdated_hosts(directory, after.without(name))
        return
    after, name = with_host(plan.without(old), host)
    if name != old and name in plan.hosts:
        raise click.UsageError(f"{name} is already a member; remove {old} with --remove")
    settings = new.settings([name])
    with _changing_hosts(directory, plan.without(old), yes=yes, as_learner=new.are_learners) as hosts:
        admission = hosts.move(after, old, name)
    directory.set_settings(settings)
    _print_retirement(plan, old)
    print_install_commands(f"{name} {_ADMISSIONS[admission]}", directory.path, [name])
    _print_outdated_hosts(directory, after.without(name))


def _is_host_of(plan: DeploymentPlan, name: str, host: str) -> bool:
    """Whether `[NAME=]HOST` describes the member `name` as the plan already has it."""
    try:
        return plan.with_host(host) == (plan, name)
    except ValueError:
        return False


def _exit_if_unknown(plan: DeploymentPlan, name: str) -> None:
    if name not in plan.hosts:
        exit_with(EXIT_NOT_FOUND, f"there is no host {name}; the hosts are {', '.join(plan.hosts)}")


def with_host(plan: DeploymentPlan, host: str) -> tuple[DeploymentPlan, str]:
    """Returns the plan with this host in it, and the name of its member. Raises UsageError."""
    try:
        return plan.with_host(host)
    except ValueError as error:
        raise click.UsageError(f"{host!r}: {error}") from None


@contextmanager
def _changing_hosts(
    directory: ClusterDirectory, others: DeploymentPlan, *, yes: bool, as_learner: bool = False
) -> Iterator[Hosts]:
    """Connects to `others`, the hosts that the change leaves alone, or to the only host if there are none.

    Afterwards, the saved context is updated with the endpoints of the hosts in the directory. That happens
    after a failure too, since the directory may have changed by then.
    """
    try:
        with exit_on_error(), connect(directory, others if others.hosts else directory.plan()) as client:
            hosts = Hosts(directory, client, partial(confirm, yes=yes), as_learner)
            for name in sorted(others.hosts.keys() - hosts.members().keys()):
                advice = "Retire it with --remove, or use --add"
                warn(f"{name} has a folder, but is not a member. {advice}")
            yield hosts
    finally:
        context = AdminContext(directory)
        if not context.belongs_to_another_cluster():
            context.save(directory.plan())


def print_install_commands(title: str, path: Path, names: Iterable[str]) -> None:
    click.echo(title)
    for name in names:
        click.echo(f"  {shlex.quote(os.path.join(path, name, 'install.sh'))}")


def _print_outdated_hosts(directory: ClusterDirectory, others: DeploymentPlan) -> None:
    """A manual restore installs each folder, but an automatic one uses the member list that the host has."""
    if names := directory.hosts_with_auto_restore(others):
        title = "An automatic restore needs the current member list on every host, so also install:"
        print_install_commands(title, directory.path, names)


def _print_retirement(plan: DeploymentPlan, name: str) -> None:
    click.echo(f"{name} is no longer a member.")
    if name in plan.hosts:
        erase = "sudo systemctl disable --now raftkv && sudo rm -r /etc/raftkv /var/lib/raftkv"
        click.echo("Its machine still has the secret and the data. To erase them:")
        click.echo(f"  ssh -t {plan.hosts[name]} '{erase}'")


def warn_about_size(plan: DeploymentPlan) -> None:
    if len(plan.hosts) < 3 or len(plan.hosts) % 2 == 0:
        warn("three hosts are required to tolerate one failure, and five to tolerate two")


def connect(directory: ClusterDirectory, plan: DeploymentPlan) -> SyncClient:
    endpoints = [member.client_url for member in plan.members]
    return SyncClient(endpoints, tls=tls_context(directory.ca_file), token=directory.token_file)


class AdminContext:
    """The entry of `raftkv context` for a cluster. It is named after the cluster's directory."""

    def __init__(self, directory: ClusterDirectory) -> None:
        self.name = directory.path.resolve().name
        self._files = {
            "RAFTKV_CA_FILE": str(directory.ca_file.resolve()),
            "RAFTKV_TOKEN_FILE": str(directory.token_file.resolve()),
        }

    def belongs_to_another_cluster(self) -> bool:
        """Whether a context has this name but other files. Endpoints don't count: hosts come and go."""
        stored = stored_context(self.name)
        return stored is not None and any(stored.get(name) != path for name, path in self._files.items())

    def save(self, plan: DeploymentPlan) -> bool:
        """Stores the context with the plan's endpoints. Returns whether it is the current one."""
        endpoints = ",".join(member.client_url for member in plan.members)
        return store_context(self.name, {"RAFTKV_ENDPOINTS": endpoints, **self._files})
