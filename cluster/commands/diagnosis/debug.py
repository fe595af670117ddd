"""`raftkv debug …`: collects diagnostics for a bug report."""

from __future__ import annotations

import asyncio
import sys
import time
import tomllib
from pathlib import Path

import click

from cluster.commands.connection import client_without_retries, connection_options
from cluster.commands.exit_codes import EXIT_UNAVAILABLE, exit_with
from cluster.commands.group import Group
from cluster.diagnosis import bundle as contents
from cluster.private_files import write_private
from raftkv.system.phrases import counted
from raftkv.system.text_files import NotText
from raftkv.system.units import readable_size


@click.group(
    cls=Group,
    epilog="""\b
Example:
  raftkv debug bundle --log /var/log/raftkv.log""",
)
def debug() -> None:
    """Collect diagnostics for a bug report."""


@debug.command(
    epilog="""\b
Examples:
  raftkv debug bundle
  raftkv debug bundle --endpoints http://10.0.0.1:8400 --log /var/log/raftkv.log --config /etc/raftkv.toml
  raftkv debug bundle -f - | ssh elsewhere 'cat > bundle.tar.gz'

Keys, values, tokens, secrets and private keys are redacted on a best-effort basis. Review the bundle before
you share it. If no node responds, the command still creates the bundle, but exits with code 5."""
)
@click.option(
    "-f",
    "--file",
    "destination",
    metavar="FILE",
    help="Output file, or - for stdout. [default: raftkv-bundle-TIME.tar.gz]",
)
@click.option(
    "--log",
    "logs",
    multiple=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Include the last part of this log file. Can be repeated.",
)
@click.option(
    "--config",
    "configs",
    multiple=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Include this TOML configuration. Can be repeated.",
)
@connection_options
def bundle(
    destination: str | None,
    logs: tuple[Path, ...],
    configs: tuple[Path, ...],
    endpoints: tuple[str, ...],
    timeout_s: float,
) -> None:
    """Collect the status, metrics, limits and logs of all nodes into a .tar.gz archive, with secrets
    redacted.
    """
    now = time.time()
    root = time.strftime("raftkv-bundle-%Y%m%dT%H%M%SZ", time.gmtime(now))
    try:
        files = asyncio.run(_gather(endpoints, timeout_s, logs, configs))
    except (OSError, NotText, tomllib.TOMLDecodeError) as error:
        raise click.ClickException(str(error)) from None
    data = contents.packed(files, root, now)
    if destination == "-":
        sys.stdout.buffer.write(data)
    else:
        path = Path(destination or f"{root}.tar.gz")
        try:
            write_private(path, data)
        except OSError as error:
            raise click.ClickException(f"{path}: {error.strerror}") from None
        click.echo(f"{path}: {counted(len(files), 'file')}, {readable_size(len(data))}")
    if not any(name.endswith("/status.json") for name in files):
        exit_with(EXIT_UNAVAILABLE, "no node responded; see the bundle for the errors")


async def _gather(
    endpoints: tuple[str, ...], timeout_s: float, logs: tuple[Path, ...], configs: tuple[Path, ...]
) -> dict[str, bytes]:
    async with client_without_retries(endpoints, timeout_s) as client:
        return await contents.gather(client, logs, configs)
