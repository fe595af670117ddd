"""Prints a `Phrase` in the wording that suits its reader: a person at a terminal, or a script."""

from __future__ import annotations

import sys

import click

from raftkv.system.phrases import Phrase, byte_size, counted
from raftkv.system.phrases import readable as readable

_QUOTA_UNITS = {"keys": "key", "leases": "lease", "watches": "watch"}


def report(text: str, *, err: bool = False) -> None:
    click.echo(worded(text, err=err), err=err)


def worded(text: str, *, err: bool = False) -> str:
    """Returns the wording for stdout, or for stderr."""
    return readable(text) if (sys.stderr if err else sys.stdout).isatty() else str(text)


def quota_amount(count: int, resource: str) -> Phrase:
    return byte_size(count) if resource == "bytes" else counted(count, _QUOTA_UNITS[resource], resource)
