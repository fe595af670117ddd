"""Types of options and arguments that several commands take: a duration, and a VALUE, which is literal
text, @FILE, or stdin.
"""

from __future__ import annotations

import io
import math
import sys
from contextlib import suppress
from typing import Any, BinaryIO, cast

import click

from raftkv.config.durations import Unit, parse_duration


class Duration(click.FloatRange):
    """Accepts `30s`, `5m` or `1h30m`. The bounds, the result and a plain number are in `unit`."""

    name = "duration"

    def __init__(
        self, minimum: float, maximum: float | None = None, *, min_open: bool = False, unit: Unit = "s"
    ) -> None:
        super().__init__(minimum, maximum, min_open=min_open)
        self._unit = unit

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        number = math.nan
        with suppress(ValueError):
            number = float(value)
        if math.isnan(number):
            try:
                number = parse_duration(str(value).strip(), self._unit)
            except ValueError as error:
                self.fail(f"{value!r} is {error}", param, ctx)
        return super().convert(number, param, ctx)


def file_of(ctx: click.Context, parameter: click.Parameter, text: str | None) -> BinaryIO:
    """Opens the argument without reading it. It defaults to stdin, and an empty stdin is then treated as a
    forgotten VALUE."""
    if text is None and (sys.stdin.isatty() or _is_at_end(sys.stdin.buffer)):
        raise click.UsageError("there is no VALUE: give a text, @FILE, or < FILE. '' is the empty text")
    if text is None or text == "-":
        return io.BytesIO(sys.stdin.buffer.read()) if sys.stdin.isatty() else sys.stdin.buffer
    if text.startswith("@") and not text.startswith("@@"):
        try:
            return ctx.find_root().with_resource(open(text[1:], "rb"))
        except OSError as error:
            raise click.BadParameter(f"{text[1:]}: {error.strerror}") from None
    return io.BytesIO(text.removeprefix("@").encode(errors="surrogateescape"))


def bytes_or_stdin(ctx: click.Context, parameter: click.Parameter, text: str | None) -> bytes:
    return file_of(ctx, parameter, text).read()


def bytes_of(ctx: click.Context, parameter: click.Parameter, text: str | None) -> bytes | None:
    """Returns the bytes that the argument stands for, or None if it is omitted."""
    return None if text is None else bytes_or_stdin(ctx, parameter, text)


def _is_at_end(file: BinaryIO) -> bool:
    if not file.seekable():
        return not cast(io.BufferedReader, file).peek(1)
    first = file.read(1)
    file.seek(-len(first), io.SEEK_CUR)
    return not first


VALUE = click.argument("value", callback=bytes_or_stdin, required=False)
