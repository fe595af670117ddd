"""`raftkv lock` and `raftkv elect`: run a command while holding a lock."""

from __future__ import annotations

import signal
import sys
import time
from contextlib import AbstractContextManager, suppress

import click

from cluster.commands.arguments import Duration
from cluster.commands.connection import with_client
from cluster.commands.coordination.supervisor import POLL_INTERVAL_S, STOP_SIGNALS, Supervisor
from cluster.commands.coordination.user_command import (
    RunsUserCommand,
    exit_code_for_signal,
    exit_on_signal,
    handling_signals,
    stop_children_option,
    ttl_option,
)
from cluster.commands.exit_codes import EXIT_CODES_HELP, EXIT_NOT_FOUND, EXIT_UNKNOWN
from cluster.commands.output import escaped, print_text
from cluster.commands.retrying import Retries, retry_forever_option
from raftkv.client import Lock, LockLost, SyncClient
from raftkv.client.coordination import LEASE_GONE
from raftkv.client.responses import transient

_wait_option = click.option(
    "--wait",
    "wait_s",
    type=Duration(0),
    metavar="DURATION",
    help="Stop waiting after this duration. [default: never]",
)


@click.command(
    cls=RunsUserCommand,
    context_settings={"ignore_unknown_options": True},
    epilog=f"""\b
Examples:
  raftkv lock backup -- ./backup.sh
  raftkv lock backup --wait 0 -- ./backup.sh      # fail if the lock is held

{EXIT_CODES_HELP}""",
)
@click.argument("name")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@ttl_option
@_wait_option
@retry_forever_option
@stop_children_option
@with_client
def lock(
    name: str,
    command: tuple[str, ...],
    ttl_s: float,
    wait_s: float | None,
    retry_forever: bool,
    stop_children: bool,
    client: SyncClient,
) -> None:
    """Acquire the lock NAME and run COMMAND while holding it. The fencing token is passed to COMMAND in
    RAFTKV_LOCK_TOKEN, and raftkv returns the exit code of COMMAND. If you omit COMMAND, the lock is held
    until you press Ctrl-C.

    If the lock is lost, COMMAND and its child processes receive SIGTERM, followed by SIGKILL after 5 seconds.
    With --retry-forever, raftkv then waits for the lock again and restarts COMMAND.

    Signals are forwarded to COMMAND. If COMMAND fails or exits after a signal, its child processes are
    stopped before the lock is released.
    """
    if name in ("list", "ls") and not command:
        hint = "To list lock holders and waiters, run `raftkv locks`, or `raftkv kv list NAME/`"
        click.echo(f"raftkv: taking the lock {name!r}. {hint}", err=True)
    block = client.lock(name, ttl_s=ttl_s, wait_s=wait_s)
    sys.exit(_hold(block, command, _retries(retry_forever, wait_s), stop_children=stop_children))


@click.command(
    cls=RunsUserCommand,
    context_settings={"ignore_unknown_options": True},
    epilog="""\b
Examples:
  raftkv elect db node-a --retry-forever -- ./run-as-primary.sh
  raftkv elect db --show""",
)
@click.argument("name")
@click.argument("value", required=False)
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.option("--show", is_flag=True, help="Print the current leader's value without joining the election.")
@ttl_option
@_wait_option
@retry_forever_option
@stop_children_option
@with_client
def elect(
    name: str,
    value: str | None,
    command: tuple[str, ...],
    show: bool,
    ttl_s: float,
    wait_s: float | None,
    retry_forever: bool,
    stop_children: bool,
    client: SyncClient,
) -> None:
    """Campaign in the election NAME, and run COMMAND once elected. VALUE is published as the leader's value,
    and COMMAND is supervised in the same way as with `raftkv lock`. If you omit COMMAND, leadership is held
    until you press Ctrl-C.
    """
    if show:
        leader = client.leader_of(name)
        if leader is None:
            click.echo(f"raftkv: {name} has no leader", err=True)
            sys.exit(EXIT_NOT_FOUND)
        print_text(leader)
        return
    block = client.election(name, value, ttl_s=ttl_s, wait_s=wait_s)
    sys.exit(_hold(block, command, _retries(retry_forever, wait_s), stop_children=stop_children))


def _retries(retry_forever: bool, wait_s: float | None) -> Retries:
    if retry_forever and wait_s is not None:
        raise click.UsageError("--retry-forever cannot be combined with --wait")
    return Retries(forever=retry_forever)


def _hold(
    block: AbstractContextManager[Lock], command: tuple[str, ...], retries: Retries, *, stop_children: bool
) -> int:
    """Runs the command under the lock and returns its exit code, or EXIT_UNKNOWN if the lock was lost."""
    supervisor = Supervisor(command, stop_children=stop_children)

    def should_restart(code: int | None) -> bool:
        """Whether to run the command again after the lock was lost. A failure may only mean that the cluster
        rejected the command's fencing token before this process noticed the loss."""
        return retries.forever and code != 0 and STOP_SIGNALS.isdisjoint(supervisor.signals)

    with handling_signals(exit_on_signal, signal.SIGTERM, signal.SIGHUP):
        while True:
            with retries.attempt():
                code = None
                try:
                    with block as acquired:
                        code = _run(supervisor, acquired) if command else _wait_for_interrupt(acquired)
                except LockLost as error:
                    if should_restart(code):
                        raise
                    click.echo(escaped(f"raftkv: {error.problem.detail}"), err=True)
                    return EXIT_UNKNOWN
                if acquired.lost and should_restart(code):  # Only the release has revealed the loss.
                    raise LockLost(transient("lock_lost", f"the lock {acquired.name} was lost: {LEASE_GONE}"))
                return EXIT_UNKNOWN if code is None else code


def _run(supervisor: Supervisor, acquired: Lock) -> int | None:
    variables = {"RAFTKV_LOCK": acquired.name, "RAFTKV_LOCK_TOKEN": str(acquired.token)}
    code = supervisor.run(lambda: acquired.held, variables)
    return exit_code_for_signal(-code) if code is not None and code < 0 else code


def _wait_for_interrupt(acquired: Lock) -> int | None:
    """Returns 0 after Ctrl-C, or None if the lock is lost."""
    with suppress(KeyboardInterrupt):
        click.echo(f"{acquired.name} is held with token {acquired.token}; Ctrl-C releases it")
        while acquired.held:
            time.sleep(POLL_INTERVAL_S)
        return None
    return 0
