"""`raftkv init`: generates everything that a secured cluster on several machines needs."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path

import click
from click.core import ParameterSource

from cluster.commands.connection import exit_on_error
from cluster.commands.context import store_context, stored_context
from cluster.deployment.directory import PLAN_FILE, ClusterDirectory, Plan, parse_host
from cluster.deployment.templates import check_store
from raftkv.client import SyncClient, tls_context
from raftkv.config.kinds import MEMBERS_MAX
from raftkv.config.settings import SETTING_BY_NAME
from raftkv.errors import ConfigError
from raftkv.model import Member


@click.command(
    epilog="""\b
Examples:
  raftkv init kv1.example.com kv2.example.com kv3.example.com
  raftkv init --dir prod --snapshots s3://backups/prod 10.0.0.1 10.0.0.2 10.0.0.3
  raftkv init --dir prod --add n4=10.0.0.4
  raftkv init --dir prod --renew"""
)
@click.argument("hosts", nargs=-1, metavar="[NAME=]HOST...")
@click.option(
    "--dir",
    "path",
    type=click.Path(file_okay=False, path_type=Path),
    default="raftkv-cluster",
    show_default=True,
    help="Directory for the cluster's files. Its name is also the name of the context.",
)
@click.option(
    "--snapshots", metavar="URL", help="Backup store: s3://, rados://, or a shared file:// directory."
)
@click.option(
    "--port",
    type=click.IntRange(1024, 65534),
    default=8400,
    show_default=True,
    help="Port for clients. Members use the next one among themselves.",
)
@click.option(
    "--alias",
    "aliases",
    multiple=True,
    metavar="HOST",
    help="Another name for every certificate, such as a load balancer's. Can be repeated.",
)
@click.option("--add", is_flag=True, help="Add one HOST to the running cluster, and write its folder.")
@click.option("--renew", is_flag=True, help="Write new certificates and the current secret to every folder.")
def init(
    hosts: tuple[str, ...],
    path: Path,
    snapshots: str | None,
    port: int,
    aliases: tuple[str, ...],
    add: bool,
    renew: bool,
) -> None:
    """Generate a cluster with TLS and tokens for these hosts.

    Each host gets a folder with its configuration, certificate, secret and systemd unit, and an install.sh
    that sets them up over SSH. You get an administrator's token, stored as a context.
    """
    directory = ClusterDirectory(path)
    try:
        if add or renew:
            _check_existing(directory, len(hosts), add=add, renew=renew)
        if add:
            _add(directory, hosts[0])
        elif renew:
            names = directory.renew(directory.plan())
            _print_install_commands(
                "Renewed the certificates. Install them, one host at a time:", path, names
            )
        else:
            _create(directory, _new_plan(hosts, port, snapshots, aliases))
    except (OSError, ValueError, ConfigError) as error:
        raise click.ClickException(f"{path}: {error}") from None


def _new_plan(hosts: Sequence[str], port: int, snapshots: str | None, aliases: Sequence[str]) -> Plan:
    if not 1 <= len(hosts) <= MEMBERS_MAX:
        raise click.UsageError(f"give 1 to {MEMBERS_MAX} hosts; three survive the loss of one")
    try:
        if snapshots is not None:
            check_store(SETTING_BY_NAME["snapshots"].parse(snapshots))
    except ConfigError as error:
        raise click.UsageError(str(error)) from None
    except ValueError as error:
        raise click.UsageError(f"--snapshots: {error}") from None
    try:
        plan = Plan({}, port, snapshots, tuple(map(parse_host, aliases)))
    except ValueError as error:
        raise click.UsageError(f"--alias: {error}") from None
    for count, host in enumerate(hosts, 1):
        plan, _ = _with_host(plan, host)
        if len(plan.hosts) != count:
            raise click.UsageError(f"{host} is given twice")
    return plan


def _with_host(plan: Plan, host: str) -> tuple[Plan, str]:
    try:
        return plan.with_host(host)
    except ValueError as error:
        raise click.UsageError(f"{host!r}: {error}") from None


def _check_existing(directory: ClusterDirectory, host_count: int, *, add: bool, renew: bool) -> None:
    source = click.get_current_context().get_parameter_source
    if any(source(option) != ParameterSource.DEFAULT for option in ("snapshots", "port", "aliases")):
        raise click.UsageError("--snapshots, --port and --alias apply only to a new cluster")
    if (add and renew) or host_count != int(add):
        raise click.UsageError("give either --add with one host, or --renew with none")
    if not (directory.path / PLAN_FILE).exists():
        raise click.UsageError(f"{directory.path} was not written by `raftkv init`; give that one as --dir")


def _create(directory: ClusterDirectory, plan: Plan) -> None:
    if directory.path.exists() and any(directory.path.iterdir()):
        raise click.UsageError(
            f"{directory.path} is not empty; choose another --dir, or use --add or --renew"
        )
    if directory.path.resolve() == Path.cwd():
        raise click.UsageError("--dir must not be the current directory; name a new one")
    name, variables = _context(directory, plan.members)
    if _belongs_to_another_cluster(name, variables):
        raise click.UsageError(f"there is already a context {name}; choose another --dir, or remove it")
    directory.create(plan)
    in_use = store_context(name, variables)
    if len(plan.hosts) < 3 or len(plan.hosts) % 2 == 0:
        click.echo("raftkv: warning: it takes three hosts to survive one failure, and five for two", err=True)
    title = f"Wrote {directory.path}. Keep it private: it has the CA's key and your token. Install each node:"
    _print_install_commands(title, directory.path, plan.hosts)
    option = "" if in_use else f" --context {shlex.quote(name)}"
    click.echo(f"Then use the context {name}:\n  raftkv put hello world{option}")


def _add(directory: ClusterDirectory, host: str) -> None:
    """Can be repeated after a failure, or after a restore: an existing folder is kept."""
    plan, name = _with_host(directory.plan(), host)
    new = plan.member(name)
    endpoints = [member.client_url for member in plan.members if member != new] or [new.client_url]
    tls = tls_context(directory.ca_file)
    with exit_on_error(), SyncClient(endpoints, tls=tls, token=directory.token_file) as client:
        members = [
            Member(member["name"], member["peer"], member["client_url"])
            for member in client.cluster()["members"]
        ]
        members = [member for member in members if member.client_url]  # etcdctl adds members without one
        is_member = new in members
        if not is_member:
            client.add_member(name, peer=new.peer, client_url=new.client_url, dry_run=True)
            members.append(new)
        directory.save_plan(plan)
        if not (directory.path / name).exists():
            directory.write_host(plan, name, members, joins=True)
        if not is_member:
            client.add_member(name, peer=new.peer, client_url=new.client_url, auto_promote=True)
    context, variables = _context(directory, members)
    if not _belongs_to_another_cluster(context, variables):
        store_context(context, variables)
    state = "is already a member" if is_member else "was added, and will vote once it has caught up"
    _print_install_commands(f"{name} {state}. Install it:", directory.path, [name])


def _context(directory: ClusterDirectory, members: Iterable[Member]) -> tuple[str, dict[str, str]]:
    return directory.path.resolve().name, {
        "RAFTKV_ENDPOINTS": ",".join(member.client_url for member in members),
        "RAFTKV_CA_FILE": str(directory.ca_file.resolve()),
        "RAFTKV_TOKEN_FILE": str(directory.token_file.resolve()),
    }


def _belongs_to_another_cluster(name: str, variables: dict[str, str]) -> bool:
    existing = stored_context(name)
    files = ("RAFTKV_CA_FILE", "RAFTKV_TOKEN_FILE")
    return existing is not None and any(existing.get(file) != variables[file] for file in files)


def _print_install_commands(title: str, path: Path, names: Iterable[str]) -> None:
    click.echo(title)
    for name in names:
        click.echo(f"  {shlex.quote(os.path.join(path, name, 'install.sh'))}")
