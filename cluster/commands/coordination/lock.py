"""`raftkv lock` and `raftkv elect`: run a command while holding a lock."""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus

import click

from cluster.commands.arguments import Duration
from cluster.commands.connection import with_client
from cluster.commands.coordination.supervisor import POLL_INTERVAL_S, STOP_SIGNALS, CommandSupervisor
from cluster.commands.coordination.user_command import (
    RunsUserCommand,
    exit_code_for_signal,
    exit_on_signal,
    foreground_group,
    handling_signals,
    pass_on_ctrl_c,
    stop_children_option,
    ttl_option,
)
from cluster.commands.exit_codes import EXIT_CODES_HELP, EXIT_NOT_FOUND, EXIT_UNKNOWN, exit_with
from cluster.commands.output import escaped, print_text
from cluster.commands.retrying import Retries, retry_forever_option
from raftkv.client import BadRequest, Lock, LockLost, NotFound, SyncClient
from raftkv.client.coordination import KEY_DELETED, LEASE_GONE
from raftkv.client.responses import transient
from raftkv.client.wrappers import SyncBlock, asynchronous_of, thread_of

_wait_option = click.option(
    "--wait", "wait_s", type=Duration(0), help="Stop waiting after this duration. [default: never]"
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
    stopped before the lock is released. If it succeeds, the lock is held until they have exited, except for
    those that were started with setsid.
    """
    if name in ("list", "ls") and not command:
        hint = "To list lock holders and waiters, run `raftkv locks`, or `raftkv kv list NAME/`"
        click.echo(f"raftkv: taking the lock {name!r}. {hint}", err=True)
    claim = asynchronous_of(client).lock(name, ttl_s=ttl_s, wait_s=wait_s)
    supervisor = CommandSupervisor(command, client, ttl_s=ttl_s, stop_children=stop_children)
    with _signals_while_waiting(command, is_service=retry_forever):
        sys.exit(_hold(client, claim, supervisor, wait_s, retry_forever=retry_forever))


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
            exit_with(EXIT_NOT_FOUND, f"{name} has no leader")
        print_text(leader)
        return
    claim = asynchronous_of(client).election(name, value, ttl_s=ttl_s, wait_s=wait_s)
    supervisor = CommandSupervisor(command, client, ttl_s=ttl_s, stop_children=stop_children)
    with _signals_while_waiting(command, is_service=True):
        sys.exit(_hold(client, claim, supervisor, wait_s, retry_forever=retry_forever))


@contextmanager
def _signals_while_waiting(command: tuple[str, ...], *, is_service: bool) -> Iterator[None]:
    """Handles signals while no command is running. A reload signal goes to every instance of a service, and a
    standby has nothing to reload. It gets a handler, because the command would inherit SIG_IGN."""
    is_standby = is_service and bool(command)
    ignored = [signal.SIGUSR1, signal.SIGUSR2] if is_standby else []
    if is_standby and foreground_group() is None:  # On a terminal, SIGHUP means that the user has left.
        ignored.append(signal.SIGHUP)
    with (
        handling_signals(exit_on_signal, signal.SIGTERM, signal.SIGHUP),
        handling_signals(lambda *_: None, *ignored),
    ):
        try:
            yield
        except KeyboardInterrupt:
            if command:  # Otherwise Ctrl-C is the normal way to end, and the calling script continues.
                pass_on_ctrl_c()
            raise


def _hold(
    client: SyncClient,
    claim: Lock,
    supervisor: CommandSupervisor,
    wait_s: float | None,
    *,
    retry_forever: bool,
) -> int:
    """Runs the command under the lock and returns its exit code, or EXIT_UNKNOWN if the lock was lost."""
    if retry_forever and wait_s is not None:
        raise click.UsageError("--retry-forever cannot be combined with --wait")
    retries = Retries(forever=retry_forever)
    run = _run if supervisor.command else _wait_for_interrupt

    def should_restart(code: int | None) -> bool:
        """Whether to run the command again after the lock was lost. A failure may only mean that the cluster
        rejected the command's fencing token before this process noticed the loss."""
        return retries.forever and code != 0 and STOP_SIGNALS.isdisjoint(supervisor.signals)

    while True:
        with retries.attempt():
            _revoke_previous_lease(client, claim)
            code = None
            try:
                with SyncBlock(lambda: claim, thread_of(client), wait_s):
                    code = run(supervisor, claim)
                if code is None or (claim.lost and should_restart(code)):  # No renewal has revealed the loss.
                    cause = LEASE_GONE if claim.lost else KEY_DELETED
                    raise LockLost(
                        transient("lock_lost", f"the lock {claim.name} was lost while it was in use: {cause}")
                    )
            except LockLost as error:
                if should_restart(code):
                    raise
                click.echo(escaped(f"raftkv: {error.problem.detail}"), err=True)
                return EXIT_UNKNOWN
            return code


def _revoke_previous_lease(client: SyncClient, claim: Lock) -> None:
    """A lease that was given up during an outage can survive it, and would block every candidate."""
    if claim.lease:
        with suppress(NotFound):
            try:
                client.end_lease(claim.lease)
            except BadRequest as error:
                # The lease may belong to a token that was replaced.
                if error.problem.status != HTTPStatus.FORBIDDEN:
                    raise


def _run(supervisor: CommandSupervisor, claim: Lock) -> int | None:
    code = supervisor.run(claim, {"RAFTKV_LOCK": claim.name, "RAFTKV_LOCK_TOKEN": str(claim.token)})
    if code is not None and code < 0:
        code = exit_code_for_signal(-code)
    if signal.SIGINT in supervisor.signals and code == exit_code_for_signal(signal.SIGINT):
        pass_on_ctrl_c()
    return code


def _wait_for_interrupt(supervisor: CommandSupervisor, claim: Lock) -> int | None:
    """Returns 0 after Ctrl-C, or None if the lock is lost."""
    with suppress(KeyboardInterrupt), supervisor.watching(claim) as is_held:
        click.echo(f"{claim.name} is held with token {claim.token}; Ctrl-C releases it")
        while is_held():
            time.sleep(POLL_INTERVAL_S)
        return None
    return 0
