"""`raftkv kv import --from-etcd`: copies the keys of a running etcd, using `cluster/migration/`."""

from __future__ import annotations

import asyncio
import os
import signal
import ssl
from contextlib import nullcontext
from pathlib import Path

import click

from cluster.commands.confirmation import confirm
from cluster.commands.connection import client_settings
from cluster.commands.exit_codes import EXIT_UNAVAILABLE, exit_with
from cluster.commands.failures import exit_on_error
from cluster.commands.keys.interrupts import check_interrupt, deferring_interrupt
from cluster.commands.keys.selection import Keys
from cluster.commands.keys.undo_command import UndoReport
from cluster.commands.output import print_result
from cluster.migration.copy import Copy, SyncResult
from cluster.migration.etcd import Etcd, EtcdFailed
from raftkv.client import Client, parse_endpoints, tls_context
from raftkv.errors import ConfigError
from raftkv.kv.prefixes import prefix_end


def copy(
    source: str,
    prefix: str,
    endpoints: tuple[str, ...],
    *,
    timeout_s: float,
    once: bool,
    yes: bool,
    output: str,
) -> None:
    """Copies the keys with `prefix` from the etcd at `source` to the raftkv at `endpoints`."""
    tls = _tls()
    try:
        addresses = parse_endpoints(source, "https" if tls else "http")
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--from-etcd") from None

    async def connect_and_copy(undo: UndoReport) -> SyncResult:
        etcd = Etcd(addresses, tls=tls, user=os.environ.get("ETCDCTL_USER"), timeout_s=timeout_s)
        try:
            async with Client(endpoints, timeout_s=timeout_s, **client_settings()) as client:
                return await _copy(etcd, client, prefix, undo, once=once, yes=yes)
        finally:
            await etcd.close()

    with UndoReport(endpoints, [Keys(prefix=prefix)]).shown_at_end() as undo, exit_on_error():
        try:
            synced = asyncio.run(connect_and_copy(undo))
        except EtcdFailed as error:
            exit_with(EXIT_UNAVAILABLE, f"{error}. Copied keys are kept; you can run this again")
    text = f"raftkv has the same keys as etcd had at its revision {synced.revision}: {synced.keys}"
    print_result(output, text, keys=synced.keys, etcd_revision=synced.revision, **undo.fields(output))


async def _copy(
    etcd: Etcd, client: Client, prefix: str, undo: UndoReport, *, once: bool, yes: bool
) -> SyncResult:
    async for item in client.list(prefix, limit=1, keys_only=True):
        confirm(f"raftkv has keys already, such as {item.key!r}. Delete those that etcd lacks?", yes=yes)
    start = os.fsencode(prefix)
    mirror = Copy(
        etcd, client, start, prefix_end(start), lambda text: click.echo(text, err=True), undo, check_interrupt
    )
    if not once:
        # Ctrl-C is the normal way to end the replication. It must only stop following etcd's changes, so that
        # the final comparison of the two clusters still runs.
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, mirror.stop)
    with deferring_interrupt() if once else nullcontext():
        return await mirror.run(once=once)


def _tls() -> ssl.SSLContext | None:
    """Builds a TLS context from etcdctl's variables. Returns None if they name no CA and no certificate."""
    values = map(os.environ.get, ("ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY"))
    ca, certificate, key = (Path(value) if value else None for value in values)
    if not (ca or certificate):
        return None
    try:
        return tls_context(ca, certificate, key)
    except ConfigError as error:
        raise click.UsageError(str(error)) from None
