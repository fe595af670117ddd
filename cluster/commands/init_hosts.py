"""`raftkv init --add`, `--remove` and `--replace`.

Each works out the plan that the cluster should have, lets `cluster/deployment/hosts.py` apply it, and prints
what is left to do on the machines. A run may repeat one that was interrupted, so a host that is already added
or retired is no error.

A `host` is an argument of the form `[NAME=]HOST`. With `yes`, a member is removed without asking.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import click

from cluster.commands.confirmation import confirm
from cluster.commands.exit_codes import EXIT_NOT_FOUND
from cluster.commands.failures import exit_on_error
from cluster.commands.init_context import AdminContext, connect
from cluster.deployment.directory import ClusterDirectory
from cluster.deployment.hosts import Admission, Hosts
from cluster.deployment.plan import Plan

_ADMISSIONS = {
    Admission.ADDED: "was added, and will vote once it has caught up. Install it:",
    Admission.REPLACED: "can join with an empty disk now, and will vote once it has caught up. Install it:",
    Admission.RUNNING: "is already a member, and its node runs. To install its folder again:",
}


def add_host(directory: ClusterDirectory, host: str, *, yes: bool) -> None:
    before = directory.plan()
    plan, name = with_host(before, host)
    label = plan.hosts[name].partition(".")[0]
    name_was_generated = "=" not in host and name not in before.hosts
    if name_was_generated and label in before.hosts:
        # Often the same machine, whose domain was mistyped the first time.
        click.echo(
            f"raftkv: warning: {label} is the member at {before.hosts[label]}, so this one is named {name}. "
            f"If that host was mistyped, use --remove {name}, and then --replace {label} {host}",
            err=True,
        )
    _admit(directory, plan, name, yes=yes)


def _admit(directory: ClusterDirectory, plan: Plan, name: str, *, yes: bool) -> None:
    with _changing_hosts(directory, plan.without(name), yes=yes) as hosts:
        admission = hosts.admit(plan, name)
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


def replace_host(directory: ClusterDirectory, old: str, host: str | None, *, yes: bool) -> None:
    """Replaces the member `old` with one on `host`. Without a host, lets it return with an empty disk."""
    plan = directory.plan()
    if host is None:
        _exit_if_unknown(plan, old)
        _admit(directory, plan, old, yes=yes)
        return
    if not directory.is_retired(old):
        _exit_if_unknown(plan, old)
    if old not in plan.hosts or _is_host_of(plan, old, host):
        # The member stays on its host, or an earlier run has already moved it in the directory.
        after, name = with_host(plan, host)
        _admit(directory, after, name, yes=yes)
        return
    after, name = with_host(plan.without(old), host)
    if name != old and name in plan.hosts:
        raise click.UsageError(f"{name} is a member already; retire {old} with --remove")
    with _changing_hosts(directory, plan.without(old), yes=yes) as hosts:
        hosts.move(after, old, name)
    _print_retirement(plan, old)
    print_install_commands(f"{name} {_ADMISSIONS[Admission.ADDED]}", directory.path, [name])


def _is_host_of(plan: Plan, name: str, host: str) -> bool:
    """Whether `[NAME=]HOST` describes the member `name` as the plan already has it."""
    try:
        return plan.with_host(host) == (plan, name)
    except ValueError:
        return False


def _exit_if_unknown(plan: Plan, name: str) -> None:
    if name not in plan.hosts:
        click.echo(f"raftkv: there is no host {name}; the hosts are {', '.join(plan.hosts)}", err=True)
        sys.exit(EXIT_NOT_FOUND)


def with_host(plan: Plan, host: str) -> tuple[Plan, str]:
    """Returns the plan with this host in it, and the name of its member. Raises UsageError."""
    try:
        return plan.with_host(host)
    except ValueError as error:
        raise click.UsageError(f"{host!r}: {error}") from None


@contextmanager
def _changing_hosts(directory: ClusterDirectory, others: Plan, *, yes: bool) -> Iterator[Hosts]:
    """Connects to `others`, the hosts that the change leaves alone, or to the only host if there are none.

    Afterwards the context gets the directory's endpoints. That happens after a failure too, since the
    directory may have changed by then.
    """
    try:
        with exit_on_error(), connect(directory, others if others.hosts else directory.plan()) as client:
            hosts = Hosts(directory, client, partial(confirm, yes=yes))
            for name in sorted(others.hosts.keys() - hosts.members().keys()):
                advice = "Retire it with --remove, or use --add"
                click.echo(f"raftkv: warning: {name} has a folder, but is not a member. {advice}", err=True)
            yield hosts
    finally:
        context = AdminContext(directory)
        if not context.belongs_to_another_cluster():
            context.save(directory.plan())


def print_install_commands(title: str, path: Path, names: Iterable[str]) -> None:
    click.echo(title)
    for name in names:
        click.echo(f"  {shlex.quote(os.path.join(path, name, 'install.sh'))}")


def _print_retirement(plan: Plan, name: str) -> None:
    click.echo(f"{name} is no longer a member.")
    if name in plan.hosts:
        erase = "sudo systemctl disable --now raftkv && sudo rm -r /etc/raftkv /var/lib/raftkv"
        click.echo("Its machine still has the secret and the data. To erase them:")
        click.echo(f"  ssh -t {plan.hosts[name]} '{erase}'")


def warn_about_size(plan: Plan) -> None:
    if len(plan.hosts) < 3 or len(plan.hosts) % 2 == 0:
        click.echo("raftkv: warning: it takes three hosts to survive one failure, and five for two", err=True)
