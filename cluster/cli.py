"""The entry point of the `raftkv` command. Subcommands are imported lazily.

`raftkv serve` runs for a node's whole life, so it must not load the client, tables and progress bars of the
other commands: they would cost memory on every node and half a second on every start.
"""

from __future__ import annotations

import errno
import importlib
import os
import sys
from typing import Any, Final

import click

from cluster.commands.group import Group

_COMMANDS = {
    "up": "cluster.commands.up:up",
    "init": "cluster.commands.init:init",
    "serve": "cluster.commands.serve:serve",
    "status": "cluster.commands.status:status",
    "kv": "cluster.commands.kv:kv",
    "watch": "cluster.commands.watch:watch",
    "lock": "cluster.commands.lock:lock",
    "elect": "cluster.commands.lock:elect",
    "lease": "cluster.commands.lease:lease",
    "queue": "cluster.commands.queue:queue",
    "restore": "cluster.commands.restore:restore",
    "top": "cluster.commands.top:top",
    "context": "cluster.commands.context:context",
    "cluster": "cluster.commands.cluster:cluster",
    "token": "cluster.commands.token:token",
    "role": "cluster.commands.role:role",
    "member": "cluster.commands.member:member",
    "snapshot": "cluster.commands.snapshot:snapshot",
    "backup": "cluster.commands.backup:backup",
    "journal": "cluster.commands.journal:journal",
    "doctor": "cluster.commands.doctor:doctor",
    "debug": "cluster.commands.debug:debug",
    "certs": "cluster.commands.certs:certs",
    "completion": "cluster.commands.completion:completion",
    "probe": "cluster.commands.probe:probe",
}

NO_SPACE_ERRNOS: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


class _Commands(Group):
    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(_COMMANDS)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        try:
            return super().resolve_command(ctx, args)
        except click.NoSuchCommand as error:  # click would suggest only commands that are imported
            raise click.NoSuchCommand(error.command_name, possibilities=_COMMANDS, ctx=ctx) from None

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in _COMMANDS:
            keys = _import_command("kv")
            assert isinstance(keys, Group)
            return keys.get_command(ctx, cmd_name)
        return _import_command(cmd_name)


def _import_command(name: str) -> click.Command:
    module, _, attribute = _COMMANDS[name].partition(":")
    command = getattr(importlib.import_module(module), attribute)
    assert isinstance(command, click.Command)
    return command


@click.group(
    cls=_Commands,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    epilog="""\b
Examples:
  raftkv up
  raftkv kv put hello world
  raftkv kv get hello
  raftkv status""",
)
@click.version_option(package_name="raftkv", prog_name="raftkv")
def cli() -> None:
    """A Raft-replicated key-value store: durable, linearizable, spoken to with curl.

    `raftkv get hello` is short for `raftkv kv get hello`. Options may come before or after the command.
    """
    # A node logs these warnings itself, and a probe must start fast.
    command = click.get_current_context().invoked_subcommand
    if command not in ("serve", "probe") and any(name.startswith("RAFTKV_") for name in os.environ):
        from raftkv.config.variables import unknown_variable_warnings

        for warning in unknown_variable_warnings(os.environ):
            click.echo(f"raftkv: warning: {warning}", err=True)


def main(**settings: Any) -> None:
    """The console script's entry point. Files that commands write hold keys, values or secrets, so the umask
    makes them private. The context's `obj` is the original umask, for the user's subprocesses."""
    _open_standard_files()
    try:
        cli(obj=os.umask(0o077), **settings)
    except OSError as error:
        if error.errno not in NO_SPACE_ERRNOS:
            raise
        target = error.filename or "the output"
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python flushes stdout at exit
        click.echo(
            f"raftkv: can't write {target}: {error.strerror}. Changes already made are not undone", err=True
        )
        sys.exit(1)


def _open_standard_files() -> None:
    """Reopens standard streams that the shell has closed (`>&-`). Otherwise the next socket or file would get
    the descriptor, and receive whatever a library writes to that stream."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115 (it stays open)
