"""`raftkv locks`: who holds which lock. It can't be `raftkv lock list`, which takes the lock `list`."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain, islice
from typing import Any

import click

from cluster.commands.access.own_prefixes import own_prefixes
from cluster.commands.arguments import Number
from cluster.commands.connection import with_client
from cluster.commands.output import no_trunc_option, output_option, print_json_lines, print_table, value_cell
from raftkv.client import SyncClient
from raftkv.client.encoding import fields_of_key


@click.command(
    epilog="""\b
Examples:
  raftkv locks
  raftkv locks shop/ -o json

To force the release of a lock, revoke the holder's lease with `raftkv lease end LEASE`."""
)
@click.argument("prefix", required=False)
@click.option("--limit", type=Number(1), help="Maximum number of locks to list.")
@no_trunc_option
@output_option
@with_client
def locks(prefix: str | None, limit: int | None, output: str, client: SyncClient) -> None:
    """List the locks and elections under PREFIX, with their holders. By default, the list includes all those
    that you have permission to read.

    With -o json, prints one lock per line, including its first 100 waiters.
    """
    # If the token may read nothing, request all locks anyway, so that the node's error names the missing
    # permission.
    prefixes = (own_prefixes(client.own_token()) or [""]) if prefix is None else [prefix]
    found = islice(chain.from_iterable(map(client.locks, prefixes)), limit)
    if output == "json":
        print_json_lines({**fields_of_key(lock.pop("name"), "name"), **lock} for lock in found)
    else:
        print_table(("name", "holder", "token", "lease", "waiters", "next"), map(_row, found))


def _row(lock: Mapping[str, Any]) -> list[object]:
    following = _who(lock["waiting"][0]) if lock["waiting"] else "-"
    return [lock["name"], _who(lock), lock["token"], lock["lease"], lock["waiters"], following]


def _who(claim: Mapping[str, Any]) -> str:
    return value_cell(claim["value"].encode()) if claim["value"] else "-"
