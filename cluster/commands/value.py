"""The VALUE argument: literal text, @FILE, or stdin."""

from __future__ import annotations

import sys
from pathlib import Path

import click


def bytes_of(ctx: click.Context, parameter: click.Parameter, text: str | None) -> bytes | None:
    """Returns the bytes that the argument stands for, or None if it is omitted."""
    if text is None:
        return None
    if text == "-":
        return sys.stdin.buffer.read()
    if text.startswith("@") and not text.startswith("@@"):
        try:
            return Path(text[1:]).read_bytes()
        except OSError as error:
            raise click.BadParameter(f"{text[1:]}: {error.strerror}") from None
    return text.removeprefix("@").encode(errors="surrogateescape")


def bytes_or_stdin(ctx: click.Context, parameter: click.Parameter, text: str | None) -> bytes:
    """Like `bytes_of`, but defaults to stdin. An empty stdin is treated as a forgotten VALUE."""
    given = bytes_of(ctx, parameter, text)
    piped = sys.stdin.buffer.read() if given is None and not sys.stdin.isatty() else b""
    if given is None and not piped:
        raise click.UsageError("there is no VALUE: give a text, @FILE, or < FILE. '' is the empty text")
    return piped if given is None else given


VALUE = click.argument("value", callback=bytes_or_stdin, required=False)
