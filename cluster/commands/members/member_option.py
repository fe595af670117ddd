"""The `--member` option of the commands that take a list of members."""

from __future__ import annotations

import os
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
        callback=lambda ctx, option, texts: parse_members(texts),
        metavar="NAME=RAFT,URL",
        help=help,
    )


def members_from_environment() -> tuple[Member, ...]:
    """Returns the members that `raftkv serve` would read from RAFTKV_MEMBER, as in a node's container."""
    return parse_members(tuple(os.environ.get("RAFTKV_MEMBER", "").split()))


def parse_members(texts: tuple[str, ...]) -> tuple[Member, ...]:
    try:
        members: tuple[Member, ...] = SETTING_BY_NAME["member"].parse(texts) if texts else ()
    except ConfigError as error:
        raise click.UsageError(str(error)) from None
    return members
