"""The `--member` option of the commands that take a list of members."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from raftkv.config.settings import SETTING_BY_NAME
from raftkv.errors import ConfigError
from raftkv.model import Member


def member_option(help: str, *, required: bool = False) -> Callable[[Any], Any]:
    """Adds `--member`, passed to the command as `members`."""
    return click.option(
        "--member",
        "members",
        multiple=True,
        required=required,
        callback=parse_members,
        metavar="NAME=RAFT,URL",
        help=help,
    )


def parse_members(ctx: click.Context, option: click.Parameter, texts: tuple[str, ...]) -> tuple[Member, ...]:
    try:
        members: tuple[Member, ...] = SETTING_BY_NAME["member"].parse(texts) if texts else ()
    except ConfigError as error:
        raise click.UsageError(str(error)) from None
    return members
