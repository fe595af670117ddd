"""`raftkv doctor`: finds problems in a cluster and suggests fixes.

The checks are in `cluster/diagnosis/`. Some take seconds, so each result is printed as soon as it is known.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from cluster.commands.access.quota import limits_in
from cluster.commands.backups.store_options import backup_key_option, backup_keys
from cluster.commands.connection import client_without_retries, endpoints_option, security_options
from cluster.commands.failures import advise
from cluster.commands.output import escaped, output_option, print_json
from cluster.commands.wording import quota_amount
from cluster.diagnosis.check import Check
from cluster.diagnosis.cluster_checks import NO_BACKUPS, node_checks
from cluster.diagnosis.machine_checks import machine_checks
from cluster.diagnosis.store_checks import check_bucket_settings, check_store
from cluster.diagnosis.survey import LOOKUP_SECONDS, Node, survey
from raftkv.backup.buckets.urls import open_bucket
from raftkv.client import ClientError
from raftkv.client.environment import DEFAULT_HOSTS
from raftkv.config import unless_none
from raftkv.restore.locations import store_url
from raftkv.system.cgroups import yield_to_oom_killer
from raftkv.system.units import readable_size

NODE_SECONDS = 5.0  # the timeout for each node
SAMPLE_SECONDS = 2.0  # the sampling interval for current latencies
# A quota counts as full from this fraction on. Usage in bytes rarely reaches the quota exactly, because the
# write that would exceed it is rejected.
FULL_SHARE = 0.9


@click.command(
    epilog="""\b
Examples:
  raftkv doctor
  raftkv doctor --snapshots rados://raftkv/prod
  raftkv doctor --data-dir /var/lib/raftkv
  raftkv doctor --endpoints http://10.0.0.1:8400

Exits with code 1 if any check fails."""
)
@click.option(
    "--snapshots",
    "store",
    envvar="RAFTKV_SNAPSHOTS",
    show_envvar=True,
    metavar="URL",
    callback=lambda ctx, option, value: unless_none(value) or None,
    help="Test this backup store: a directory, s3://BUCKET/PREFIX or rados://POOL/NAMESPACE. For Ceph, you "
    "can set RAFTKV_CEPH_CONF, RAFTKV_CEPH_KEYRING and RAFTKV_CEPH_USER.",
)
@backup_key_option
@click.option(
    "--data-dir",
    envvar="RAFTKV_DATA_DIR",
    show_envvar=True,
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Check this machine's memory and resource limits, and the disk speed and free space of this data "
    "directory.",
)
@endpoints_option(help="Check the nodes of this cluster. A single endpoint is sufficient.")
@security_options
@output_option
def doctor(store: str | None, data_dir: Path | None, endpoints: tuple[str, ...] | None, output: str) -> None:
    """Diagnose problems with a cluster, a backup store or this machine. Any test data is removed afterward.

    By default, the command checks the nodes of the current context. If no context is set, it checks the local
    cluster started by `raftkv up`.

    Node checks cover quorum, peer connectivity, clock skew, round-trip times, versions, alarms, fsync
    latency, CPU, disk space, memory, open files, certificates and quotas.
    """
    yield_to_oom_killer()  # It may run in a node's container.
    if store is None and data_dir is None and endpoints is None:
        endpoints = tuple(DEFAULT_HOSTS.split(","))  # Without a scheme, they use https if TLS is configured.
    failed = False
    for check in _checks(store, data_dir, endpoints):
        failed |= check.state == "fail"
        if output == "json":
            print_json(check._asdict())
        else:
            _print_check(check)
    sys.exit(1 if failed else 0)


def _print_check(check: Check) -> None:
    """Prints one result. A terminal shows missing backups with the state "note". Scripts don't expect that
    state, so they get the note on stderr."""
    note = "there are no continuous backups: start the nodes with --snapshots URL"
    is_note = check == NO_BACKUPS and sys.stdout.isatty()
    state, detail = ("note", note) if is_note else (check.state, check.detail)
    click.echo(f"{state:<5} {check.name:<18} {detail}")
    if check == NO_BACKUPS and not is_note:
        click.echo(f"raftkv: note: {note}", err=True)


def _checks(store: str | None, data_dir: Path | None, endpoints: tuple[str, ...] | None) -> Iterator[Check]:
    if store is not None:
        works = True
        for check in check_store(lambda: open_bucket(store_url(store), os.environ, backup_keys())):
            works &= check.state != "fail"
            yield check
        if works and store.startswith("s3://"):
            yield from check_bucket_settings(store)
    if data_dir is not None:
        yield from machine_checks(data_dir)
    if endpoints is not None:
        nodes, limits = asyncio.run(_survey_twice(endpoints))
        yield from node_checks(nodes, limits)
        if reachable := [node.endpoint for node in nodes if node.responded]:
            yield from asyncio.run(_check_quotas(reachable))
        elif sys.stderr.isatty():
            advise(
                "\n".join(node.error for node in nodes),
                [each for node in nodes for each in node.error_causes],
            )


async def _check_quotas(urls: list[str]) -> list[Check]:
    """A full quota is only a warning, since the cluster is healthy."""
    try:
        async with client_without_retries(urls, NODE_SECONDS) as client:
            limits = list(limits_in(await client.quotas()))
    except ClientError:  # Another check has reported the cause.
        return []
    full = [_full_quota(*each) for each in limits if each.used and each.used >= FULL_SHARE * each.limit]
    return full if full or not limits else [Check("quotas", "ok", "no prefix or token quota is exhausted")]


def _full_quota(owner: str, resource: str, used: int, limit: int) -> Check:
    detail = (
        f"{escaped(owner)} uses {readable_size(used) if resource == 'bytes' else str(used)} of its "
        f"{quota_amount(limit, resource)}: delete some, or raise the limit with `raftkv quota set`"
    )
    return Check("quotas", "warn", detail)


async def _survey_twice(urls: tuple[str, ...]) -> tuple[list[Node], Mapping[str, Any]]:
    """Queries all nodes twice. Returns their results, and the limits of one of them.

    Metrics accumulate from a node's start, so only the difference between two readings shows how it does now.
    """
    async with client_without_retries(urls, LOOKUP_SECONDS) as client:
        earlier = await survey(client, timeout_s=NODE_SECONDS, metrics=True)
        await asyncio.sleep(SAMPLE_SECONDS)
        nodes = await survey(client, timeout_s=NODE_SECONDS, metrics=True, earlier=earlier)
        reachable_url = next((node.endpoint for node in nodes if node.responded), None)
        limits: Mapping[str, Any] = {}
        if reachable_url is not None:
            with suppress(ClientError):
                limits = await client.limits(reachable_url, timeout_s=NODE_SECONDS)
    return nodes, limits
