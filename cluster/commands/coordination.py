"""`raftkv watch`, `raftkv lock`, `raftkv elect` and `raftkv lease`."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from types import FrameType
from typing import Any

import click

from cluster.commands.connection import (
    EXIT_CODES_HELP,
    EXIT_NOT_FOUND,
    EXIT_UNKNOWN,
    confirm,
    output_option,
    with_client,
    yes_option,
)
from cluster.commands.duration import Duration
from cluster.commands.group import Group
from cluster.commands.output import (
    large_value,
    preview,
    print_json,
    print_row,
    print_table,
    print_text,
    value_fields,
)
from raftkv.client import Lock, LockLost, SyncClient
from raftkv.client.responses import fields_of_key

POLL_INTERVAL_S = 0.1
KILL_AFTER_S = 5.0
TERMINATION_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)

ttl_option = click.option(
    "--ttl",
    "ttl_s",
    type=Duration(0.5, 86_400),
    default=10.0,
    show_default=True,
    metavar="DURATION",
    help="If this process dies, others wait this long.",
)
_wait = click.option(
    "--wait",
    "wait_s",
    type=Duration(0),
    metavar="DURATION",
    help="Give up after this long. [default: never]",
)


@click.command(
    epilog="""\b
Examples:
  raftkv watch --prefix app/
  raftkv watch config --initial -o json
  raftkv watch --prefix jobs/ --after 57"""
)
@click.argument("key", required=False)
@click.option("--prefix", help="Watch every key with this prefix. '' is every key.")
@click.option("--after", type=click.IntRange(0), help="Start after this revision.")
@click.option("--initial", is_flag=True, help="First print what exists now, with the store's revision.")
@click.option("--count", type=click.IntRange(1), help="Stop after this many changes.")
@output_option
@with_client
def watch(
    key: str | None,
    prefix: str | None,
    after: int | None,
    initial: bool,
    count: int | None,
    output: str,
    client: SyncClient,
) -> None:
    """Print each change as it happens: revision, put or delete, key and value. If a node fails, another one
    continues without a gap."""
    if (key is None) == (prefix is None):
        raise click.UsageError("give either a KEY or a --prefix")
    timeout_s = click.get_current_context().params["timeout_s"]
    with suppress(KeyboardInterrupt):
        changes = client.watch(key, prefix=prefix, after=after, initial=initial, timeout_s=timeout_s)
        for change in islice(changes, count):
            item = change.item
            if output == "json":
                event: dict[str, Any] = {"revision": change.revision, "type": change.type}
                event |= fields_of_key(change.key)
                event |= {"cause": change.cause} if item is None else value_fields(item)
                print_json(event)
            else:
                text = (
                    change.cause
                    if item is None
                    else large_value(item)
                    if item.is_large
                    else preview(item.value)
                )
                print_row((change.revision, change.type, change.key, text))
            sys.stdout.flush()


class Running(click.Command):
    """Treats all words after `--` as the COMMAND. Otherwise click would use the first of them for an omitted
    optional argument."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        at = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(ctx, args[:at])
        ctx.params["command"] += tuple(args[at + 1 :])
        return rest


@click.command(
    cls=Running,
    context_settings={"ignore_unknown_options": True},
    epilog=f"""\b
Examples:
  raftkv lock backup -- ./backup.sh
  raftkv lock backup --wait 0 -- ./backup.sh      # give up if it is taken

{EXIT_CODES_HELP}""",
)
@click.argument("name")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@ttl_option
@_wait
@with_client
def lock(
    name: str,
    command: tuple[str, ...],
    ttl_s: float,
    wait_s: float | None,
    client: SyncClient,
) -> None:
    """Run COMMAND while holding the lock NAME, and exit with its code. RAFTKV_LOCK_TOKEN has the fencing
    token. If the lock is lost, COMMAND and all that it has started are stopped. Without a COMMAND, hold the
    lock until Ctrl-C."""
    code = _hold(client.lock(name, ttl_s=ttl_s, wait_s=wait_s), command)
    sys.exit(code)


@click.command(
    cls=Running,
    context_settings={"ignore_unknown_options": True},
    epilog="""\b
Examples:
  raftkv elect db node-a -- ./run-as-primary.sh
  raftkv elect db --show""",
)
@click.argument("name")
@click.argument("value", required=False)
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.option("--show", is_flag=True, help="Only print the value of the current leader.")
@ttl_option
@_wait
@with_client
def elect(
    name: str,
    value: str | None,
    command: tuple[str, ...],
    show: bool,
    ttl_s: float,
    wait_s: float | None,
    client: SyncClient,
) -> None:
    """Wait to become the leader of NAME, announce VALUE, and run COMMAND while leading, as `raftkv lock`
    does. Without a COMMAND, lead until Ctrl-C."""
    if show:
        leader = client.leader_of(name)
        if leader is None:
            click.echo(f"raftkv: {name} has no leader", err=True)
            sys.exit(EXIT_NOT_FOUND)
        print_text(leader)
        return
    code = _hold(client.election(name, value, ttl_s=ttl_s, wait_s=wait_s), command)
    sys.exit(code)


def _hold(block: AbstractContextManager[Lock], command: tuple[str, ...]) -> int:
    """Runs the command under the lock and returns its exit code, or EXIT_UNKNOWN if the lock was lost."""
    try:
        with handled(exit_on_signal, signal.SIGTERM, signal.SIGHUP), block as held:
            if command:
                return _run(held, command)
            click.echo(f"{held.name} is held with token {held.token}; Ctrl-C releases it")
            with suppress(KeyboardInterrupt):
                while held.held:
                    time.sleep(POLL_INTERVAL_S)
            return 0
    except LockLost as error:
        click.echo(f"raftkv: {error.problem.detail}", err=True)
        return EXIT_UNKNOWN


def _run(held: Lock, command: tuple[str, ...]) -> int:
    environment = {**os.environ, "RAFTKV_LOCK": held.name, "RAFTKV_LOCK_TOKEN": str(held.token)}
    umask = click.get_current_context().find_object(int)
    # In its own process group, the command and its descendants get the same signals. On a terminal it stays
    # in our group, which receives keyboard input.
    own_group = not _has_terminal()
    try:
        child = subprocess.Popen(
            command,
            env=environment,
            umask=-1 if umask is None else umask,
            process_group=0 if own_group else None,
        )
    except OSError as error:
        raise click.UsageError(f"{command[0]}: {error.strerror}") from None
    send_signal = partial(_signal_group, child.pid) if own_group else child.send_signal

    def pass_on(number: int, _: FrameType | None) -> None:
        if number != signal.SIGINT or own_group or not _has_terminal():
            send_signal(number)

    with handled(pass_on, *TERMINATION_SIGNALS):  # keep waiting until the child exits
        while held.held:
            with suppress(subprocess.TimeoutExpired):
                code = child.wait(POLL_INTERVAL_S)
                return code if code >= 0 else 128 - code  # as a shell reports a signal
        if own_group:
            send_signal(signal.SIGTERM)
        else:
            _end_job(child)
        deadline = time.monotonic() + KILL_AFTER_S
        while (
            child.poll() is None or (own_group and _group_exists(child.pid))
        ) and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_S)
        send_signal(signal.SIGKILL)
        child.wait()
    return EXIT_UNKNOWN


def _signal_group(group: int, number: int) -> None:
    with suppress(OSError):  # the group has already exited
        os.killpg(group, number)


def _group_exists(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except OSError:
        return False
    return True


def _end_job(child: subprocess.Popen[bytes]) -> None:
    """Terminates the shell job: the command, its descendants and the rest of the pipeline. If a script
    started us, the job is the script's, and only the command is terminated."""
    if os.getpgrp() == os.getpid():
        before = signal.signal(signal.SIGTERM, signal.SIG_IGN)
        os.killpg(0, signal.SIGTERM)
        signal.signal(signal.SIGTERM, before)
    else:
        child.terminate()


@contextmanager
def handled(handler: Callable[[int, FrameType | None], None], *numbers: signal.Signals) -> Iterator[None]:
    """Installs the handler for the block, except for signals that are ignored, as with nohup."""
    before = {signum: signal.getsignal(signum) for signum in numbers}
    installed = [signum for signum in numbers if before[signum] != signal.SIG_IGN]
    for signum in installed:
        signal.signal(signum, handler)
    try:
        yield
    finally:
        for signum in installed:
            signal.signal(signum, before[signum])


def exit_on_signal(number: int, _: FrameType | None) -> None:
    """Raises SystemExit, so that locks are released instead of being left to expire."""
    sys.exit(128 + number)


def _has_terminal() -> bool:
    """Whether Ctrl-C reaches our group directly. Many programs skip their cleanup if it arrives twice."""
    try:
        with Path("/dev/tty").open() as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False


# --- leases ----------------------------------------------------------------------------------------------


@click.group(
    cls=Group,
    epilog="""\b
Examples:
  raftkv lease grant 30
  raftkv lease list""",
)
def lease() -> None:
    """Grant, renew and end leases. When a lease ends, its keys are deleted."""


@lease.command(epilog="Example: raftkv lease grant 30")
@click.argument("ttl_s", metavar="DURATION", type=Duration(0.1))
@with_client
def grant(ttl_s: float, client: SyncClient) -> None:
    """Grant a lease that ends after DURATION unless it is renewed, and print its id."""
    click.echo(client.grant_lease(ttl_s))


@lease.command(epilog="Example: raftkv lease keep 6d2f10000")
@click.argument("id")
@with_client
def keep(id: str, client: SyncClient) -> None:
    """Renew a lease: its time starts again."""
    client.keep_lease(id)


@lease.command(epilog="Example: raftkv lease end 6d2f10000")
@click.argument("id")
@yes_option
@with_client
def end(id: str, yes: bool, client: SyncClient) -> None:
    """End a lease and delete its keys. Asks first on a terminal."""
    confirm(f"End lease {id} and delete its keys?", yes=yes)
    click.echo(f"deleted {client.end_lease(id)}")


@lease.command(name="list", epilog="Example: raftkv lease list 6d2f10000")
@click.argument("id", required=False)
@output_option
@with_client
def list_(id: str | None, output: str, client: SyncClient) -> None:
    """List the leases and the time they have left. For one lease, also its keys."""
    leases = client.leases() if id is None else [client.lease(id)]
    if output == "json":
        for lease_id in leases:
            print_json(lease_id)
        return
    rows = [
        (
            lease["id"],
            f"{lease['ttl_ms'] / 1000:g}",
            f"{lease['expires_in_ms'] / 1000:.1f}",
            " ".join(lease.get("keys", [str(lease["keys_total"])])),
        )
        for lease in leases
    ]
    print_table(("id", "seconds", "left", "keys"), rows)
