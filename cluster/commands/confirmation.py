"""Asks before a command deletes or overwrites something.

Only an answer on a terminal or `--yes` is consent. Other input is never read as an answer, because it may be
data, or the rest of the script that the shell is reading.
"""

from __future__ import annotations

import sys

import click

from cluster.commands.exit_codes import EXIT_USAGE

yes_option = click.option(
    "-y", "--yes", is_flag=True, help="Skip the confirmation prompt. Required if there is no terminal."
)


class Unconfirmed(click.ClickException):
    """The question could not be asked. Unlike a UsageError, it is printed without the command's usage."""

    exit_code = EXIT_USAGE


def confirm(question: str, *, yes: bool) -> None:
    """Returns if the user agrees, and exits otherwise. Call it before the command's first change."""
    if yes:
        return
    if not sys.stdin.isatty():
        click.echo(question, err=True)
        raise Unconfirmed("there is no terminal to answer on, so nothing was changed. To confirm, add --yes")
    click.confirm(question, abort=True, err=True)
