"""The options with which a command that writes can be run again safely."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, TypedDict

import click

from cluster.commands.arguments import Duration


class Retry(TypedDict):
    """The arguments for the client's method."""

    idempotency_key: str | None
    idempotency_ttl_s: float | None


def retry_options(command: Callable[..., None]) -> Callable[..., None]:
    """Adds the options, and passes them to the command as `retry`."""

    @click.option(
        "--idempotency-key",
        metavar="KEY",
        help="Idempotency key. The write is applied only once, even if you repeat the command within "
        "--idempotency-ttl.",
    )
    @click.option(
        "--idempotency-ttl",
        type=Duration(0.1),
        help="Retention period for the idempotency key, up to 7d. [default: 2m]",
    )
    @wraps(command)
    def with_retry(idempotency_key: str | None, idempotency_ttl: float | None, **arguments: Any) -> None:
        key = idempotency_key
        if key is None and idempotency_ttl is not None:
            raise click.UsageError("--idempotency-ttl needs an --idempotency-key")
        if key is not None and not (key and key.isascii() and key.isprintable()):
            raise click.UsageError(f"--idempotency-key must be printable ASCII text, not {key!r}")
        command(retry=Retry(idempotency_key=key, idempotency_ttl_s=idempotency_ttl), **arguments)

    return with_retry
