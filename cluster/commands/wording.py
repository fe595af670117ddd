"""Prints warnings and instructions."""

from __future__ import annotations

import click

from raftkv.system.phrases import counted
from raftkv.system.units import readable_size

WARNING_PREFIX = "raftkv: warning: "  # for a warning that `warn` can't print, as above a progress bar
_QUOTA_UNITS = {"keys": "key", "leases": "lease", "watches": "watch"}
_FINDINGS_ONLY = "raftkv.findings_only"  # a key of click's `ctx.meta`

# For a program that shows the command's output to an operator, but takes the next steps itself.
findings_only_option = click.option(
    "--findings-only",
    is_flag=True,
    hidden=True,
    expose_value=False,
    callback=lambda ctx, _, value: ctx.meta.setdefault(_FINDINGS_ONLY, value),
    help="Print results and warnings, but no instructions for the next steps.",
)


def warn(text: str) -> None:
    click.echo(f"{WARNING_PREFIX}{text}", err=True)


def instruct(text: str, *, err: bool = False) -> None:
    """Prints what to do next, unless the command has `--findings-only`."""
    if not click.get_current_context().meta.get(_FINDINGS_ONLY):
        click.echo(text, err=err)


def quota_amount(count: int, resource: str) -> str:
    return readable_size(count) if resource == "bytes" else counted(count, _QUOTA_UNITS[resource], resource)
