"""The exit codes that most commands share. Scripts depend on them, so a code never changes its meaning."""

from __future__ import annotations

import sys
from typing import NoReturn

import click

EXIT_OTHER = 1
EXIT_USAGE = 2  # Click uses it for wrong usage. A request that the cluster rejects gets it too.
EXIT_NOT_FOUND = 3
EXIT_PRECONDITION = 4
EXIT_UNAVAILABLE = 5  # The failed request wrote nothing. Earlier ones, as in an import, may have.
EXIT_UNKNOWN = 6  # A write may have been applied.

EXIT_CODES_HELP = (
    "Exit codes: 0 success, 2 rejected or invalid usage, 3 not found, 4 precondition failed, 5 unavailable "
    "(the failed request wrote nothing), 6 outcome unknown (the write may have been applied), 1 any other "
    "error."
)


def exit_with(code: int, message: str) -> NoReturn:
    click.echo(f"raftkv: {message}", err=True)
    sys.exit(code)
