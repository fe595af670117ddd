"""`raftkv lease …`: grants, renews and revokes leases."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click

from cluster.commands.arguments import Duration
from cluster.commands.confirmation import confirm, yes_option
from cluster.commands.connection import with_client
from cluster.commands.group import Group
from cluster.commands.output import (
    output_option,
    print_done,
    print_json,
    print_json_lines,
    print_result,
    print_table,
)
from raftkv.client import SyncClient


@click.group(
    cls=Group,
    epilog="""\b
Examples:
  raftkv lease grant 30s
  raftkv lease list""",
)
def lease() -> None:
    """Grant, renew, revoke and list leases. When a lease expires or is revoked, the keys attached to it are
    deleted.
    """


@lease.command(epilog="Example: raftkv lease grant 30s")
@click.argument("ttl_s", metavar="DURATION", type=Duration(0.1))
@output_option
@with_client
def grant(ttl_s: float, output: str, client: SyncClient) -> None:
    """Grant a lease and print its ID. The lease expires after DURATION unless it is renewed."""
    id = client.grant_lease(ttl_s)
    print_result(output, id, id=id, ttl_ms=round(ttl_s * 1000))


@lease.command(epilog="Example: raftkv lease keep 6d2f10000")
@click.argument("id")
@output_option
@with_client
def keep(id: str, output: str, client: SyncClient) -> None:
    """Renew a lease, which resets its TTL."""
    client.keep_lease(id)
    if output == "json":
        print_json({"id": id})


@lease.command(epilog="Example: raftkv lease end 6d2f10000")
@click.argument("id")
@yes_option
@output_option
@with_client
def end(id: str, yes: bool, output: str, client: SyncClient) -> None:
    """Revoke a lease and delete the keys attached to it. Prompts for confirmation."""
    confirm(f"Revoke lease {id} and delete its keys?", yes=yes)
    print_done(output, deleted=client.end_lease(id))


@lease.command(name="list", epilog="Example: raftkv lease list 6d2f10000")
@click.argument("id", required=False)
@output_option
@with_client
def list_(id: str | None, output: str, client: SyncClient) -> None:
    """List leases and their remaining TTLs. If you specify an ID, the keys attached to that lease are also
    listed.
    """
    leases = client.leases() if id is None else [client.lease(id)]
    if output == "json":
        print_json_lines(leases)
        return
    print_table(("id", "seconds", "left", "keys"), map(_row, leases))


def _row(entry: Mapping[str, Any]) -> tuple[str, ...]:
    """The API returns the attached keys for a single lease, but only their count for a lease in a list."""
    keys = " ".join(entry["keys"]) if "keys" in entry else str(entry["keys_total"])
    return entry["id"], f"{entry['ttl_ms'] / 1000:g}", f"{entry['expires_in_ms'] / 1000:.1f}", keys
