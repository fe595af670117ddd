"""Types of options and arguments that several commands take: a number, a duration, and a VALUE, which is
literal text, @FILE, or stdin. After `--`, it is always literal.
"""

from __future__ import annotations

import io
import math
import os
import re
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, BinaryIO, TypeVar, cast

import click

from cluster.commands.group import ARGUMENTS
from raftkv.system.durations import Unit, format_duration, parse_duration

# Matches `/run/key`, `./key`, `~/key` and `conf/app.json`.
_PATH = re.compile(r"(~|\.{0,2})/[\w./-]+|[\w./-]*\.[a-z]{2,4}")

AnyCommand = TypeVar("AnyCommand", bound=Callable[..., Any])


class Number(click.IntRange):
    """A whole number. Its help and its error use words, where click has "INTEGER RANGE" and "x>=1"."""

    name = "n"  # The help shows it in upper case.

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return super().convert(value, param, ctx)
        except click.BadParameter:
            bounds = f"of at least {self.min}" if self.max is None else f"from {self.min} to {self.max}"
            self.fail(f"expected a whole number {bounds}, not {value!r}", param, ctx)

    def _describe_range(self) -> str:
        """Click adds this to the option's help."""
        return "" if self.max is None else f"{self.min} to {self.max}"


class Duration(click.FloatRange):
    """Accepts `30s`, `5m` or `1h30m`. The bounds, the result and a plain number are in `unit`."""

    name = "duration"

    def __init__(
        self,
        minimum: float,
        maximum: float | None = None,
        *,
        min_open: bool = False,
        unit: Unit = "s",
        why_maximum: str = "",
    ) -> None:
        super().__init__(minimum, maximum, min_open=min_open)
        self._unit = unit
        self._why_maximum = why_maximum

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        number = math.nan
        with suppress(ValueError):
            number = float(value)
        if math.isnan(number):
            try:
                number = parse_duration(str(value).strip(), self._unit)
            except ValueError as error:
                self.fail(f"{value!r} is {error}", param, ctx)
        if self.max is not None and number > self.max:
            reason = self._why_maximum and f", because {self._why_maximum}"
            self.fail(f"{value} is too long: give {self._describe_range()}{reason}", param, ctx)
        try:
            return super().convert(number, param, ctx)
        except click.BadParameter:
            least = format_duration(self.min or 0, self._unit)
            self.fail(
                f"{value} is too short: give {'more than' if self.min_open else 'at least'} {least}",
                param,
                ctx,
            )

    def _describe_range(self) -> str:
        """Click adds this to the option's help."""
        return "" if self.max is None else f"at most {format_duration(self.max, self._unit)}"


def prefix_option(*names: str, help: str, may_be_empty: bool = True) -> Callable[[AnyCommand], AnyCommand]:
    """Adds `--prefix`. Click would keep only the last of several, and the user would miss the other keys."""

    def only(ctx: click.Context, option: click.Parameter, given: tuple[str, ...]) -> str | None:
        if len(set(given)) > 1:
            raise click.BadParameter("only one is supported. Run the command once for each prefix")
        if "" in given and not may_be_empty:  # Usually, a script's variable is unset.
            raise click.BadParameter("it is empty. Omit the option if that is intended")
        return given[0] if given else None

    return click.option("--prefix", *names, multiple=True, callback=only, help=help)


def is_value_literal(ctx: click.Context) -> bool:
    """Whether the command's last argument follows `--`. Click's parser does not tell."""
    options = (each for each in ctx.command.params if isinstance(each, click.Option) and not each.is_flag)
    take_values = {flag for option in options for flag in option.opts}
    words = iter(ctx.meta.get(ARGUMENTS, ()))
    for word in words:
        if word in take_values:
            next(words, None)  # Its value may be `--`.
        elif word == "--":
            return next(words, None) is not None
    return False


def file_of(
    ctx: click.Context, parameter: click.Parameter, text: str | None, *, replaces_value: bool = True
) -> BinaryIO:
    """Opens the argument without reading it. It defaults to stdin, and an empty stdin is then treated as a
    forgotten VALUE."""
    if text is not None and isinstance(parameter, click.Argument) and is_value_literal(ctx):
        return io.BytesIO(text.encode(errors="surrogateescape"))
    if text is None or text == "-":
        file = sys.stdin.buffer
        # At exit, Python aborts if an upload's thread is still reading from `sys.stdin` itself.
        with suppress(io.UnsupportedOperation):
            file = open(file.fileno(), "rb", closefd=False)  # noqa: SIM115 (it owns no descriptor)
        if text is None and (file.isatty() or _is_at_end(file)):
            raise click.UsageError(
                "missing VALUE: specify a string, @FILE, or < FILE. Use '' for an empty value"
            )
        file = io.BytesIO(file.read()) if file.isatty() else file
        return unless_empty(file) if replaces_value else file
    if text.startswith("@") and not text.startswith("@@"):
        try:
            file = ctx.find_root().with_resource(open(text[1:], "rb"))  # noqa: SIM115 (the context closes it)
            return unless_empty(file) if replaces_value and not file.seekable() else file
        except OSError as error:
            # The text may be a password that begins with @, so it is shown only if it is evidently a path.
            name = text[1:]
            is_path = _PATH.fullmatch(name) or os.path.lexists(name) or os.path.isdir(os.path.dirname(name))
            other_way = ", or put -- before it" if isinstance(parameter, click.Argument) else ""
            raise click.BadParameter(
                f"{name if is_path else '@FILE'}: {error.strerror}. A leading @ refers to a file. For "
                f"literal text such as @alice, write @@alice{other_way}"
            ) from None
    return io.BytesIO(text.removeprefix("@").encode(errors="surrogateescape"))


def bytes_or_stdin(ctx: click.Context, parameter: click.Parameter, text: str | None) -> bytes:
    """For a value that is appended or compared. Empty input does no harm there."""
    return file_of(ctx, parameter, text, replaces_value=False).read()


def bytes_of(ctx: click.Context, parameter: click.Parameter, text: str | None) -> bytes | None:
    """Returns the bytes that the argument stands for, or None if it is omitted."""
    return None if text is None else bytes_or_stdin(ctx, parameter, text)


def unless_empty(file: BinaryIO) -> BinaryIO:
    """Rejects empty input, which is what a pipe delivers if its writer fails. A regular file may be empty."""
    with suppress(io.UnsupportedOperation):
        if stat.S_ISREG((status := os.fstat(file.fileno())).st_mode) and not status.st_size:
            return file
    if _is_at_end(file):
        raise click.UsageError("the input is empty. Check its source, or pass '' for an empty value")
    return file


def _is_at_end(file: BinaryIO) -> bool:
    if not file.seekable():
        return not cast(io.BufferedReader, file).peek(1)
    first = file.read(1)
    file.seek(-len(first), io.SEEK_CUR)
    return not first
