"""A command group that accepts options in any position, and short aliases for its commands."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click

# The options that many commands share, and whether each takes a value.
GLOBAL_OPTIONS = {
    **dict.fromkeys(("--context", "--endpoints", "--timeout", "--token-file", "--output", "-o"), True),
    **dict.fromkeys(("--ca-file", "--cert-file", "--key-file"), True),
    **dict.fromkeys(("--yes", "-y"), False),
}


class Group(click.Group):
    def __init__(self, *args: Any, short_names: Mapping[str, str] | None = None, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self._short_names = short_names or {}

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return super().get_command(ctx, self._short_names.get(cmd_name, cmd_name))

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """`--endpoints URL get KEY` becomes `get --endpoints URL KEY`, since the command has the option."""
        at = 0
        while at < len(args) and (flag := args[at].partition("=")[0]) in GLOBAL_OPTIONS:
            at += 2 if GLOBAL_OPTIONS[flag] and args[at] == flag else 1
        options, remaining = args[:at], args[at:]
        if remaining and not remaining[0].startswith("-"):
            remaining[1:1] = options
        return super().parse_args(ctx, remaining)
