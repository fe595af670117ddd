"""Asks before a command deletes or overwrites something.

A script can't reply, so by default it is not asked, and the command goes ahead. Where a wrong address could
destroy data, the command first checks `is_unattended`, and demands `--yes`.
"""

from __future__ import annotations

import sys

import click

yes_option = click.option("-y", "--yes", is_flag=True, help="Skip the confirmation prompt.")


def confirm(question: str, *, yes: bool) -> None:
    """Prompts on a terminal, unless `--yes` was given. Exits if the user declines."""
    if not yes and sys.stdin.isatty():
        click.confirm(question, abort=True, err=True)


def is_unattended(*, yes: bool) -> bool:
    """Whether `confirm` would go ahead although nobody has agreed."""
    return not yes and not sys.stdin.isatty()
