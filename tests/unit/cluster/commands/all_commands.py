"""Lists every command."""

from __future__ import annotations

from collections.abc import Iterator

import click

from cluster.cli import cli


def commands(command: click.Command = cli, *path: str) -> Iterator[tuple[str, click.Command]]:
    yield " ".join(["raftkv", *path]), command
    if isinstance(command, click.Group):
        ctx = click.Context(command)
        for name in command.list_commands(ctx):
            subcommand = command.get_command(ctx, name)
            assert subcommand is not None
            yield from commands(subcommand, *path, name)


ALL = dict(commands())
