"""`raftkv quota …`: limits for a prefix or for a token."""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import click

from cluster.commands.access.role import EVERY_KEY
from cluster.commands.connection import with_client
from cluster.commands.exit_codes import EXIT_CODES_HELP
from cluster.commands.group import Group
from cluster.commands.output import output_option, print_done, print_json, print_table, size
from raftkv.client import SyncClient
from raftkv.client.encoding import key_text
from raftkv.config import kinds

_SIZE = kinds.size(0, 1 << 56)
_PREFIX = click.argument("prefix", required=False)
_TOKEN = click.option("--token", metavar="ID|NAME", help="The token, instead of a PREFIX.")


@click.group(
    cls=Group,
    epilog=f"""\b
Examples:
  raftkv quota set shop/ --bytes 1GiB --keys 100000
  raftkv quota set --token shop-api --leases 1000 --watches 1000
  raftkv quota list

{EXIT_CODES_HELP}""",
)
def quota() -> None:
    """Limit what a prefix may hold, and a token's leases and watches. A change applies immediately."""


def _parse_size(ctx: click.Context, option: click.Parameter, text: str | None) -> int | None:
    try:
        return None if text is None else int(_SIZE.parse(text))
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a size, such as 4096, 500MiB or 2GiB") from None


@quota.command(
    name="set",
    epilog="""\b
Examples:
  raftkv quota set shop/ --bytes 1GiB --keys 100000
  raftkv quota set --token shop-api --leases 1000 --watches 1000

This replaces the whole quota: a limit that you leave out no longer applies. A limit of 0 permits nothing new.
What exceeds the quota already is kept.""",
)
@_PREFIX
@click.option("--bytes", "bytes_max", callback=_parse_size, metavar="SIZE", help="Size of keys and values.")
@click.option("--keys", "keys_max", type=click.IntRange(0), metavar="N", help="Number of keys.")
@_TOKEN
@click.option("--leases", "leases_max", type=click.IntRange(0), metavar="N", help="Leases in the cluster.")
@click.option("--watches", "watches_max", type=click.IntRange(0), metavar="N", help="Watches on each node.")
@output_option
@with_client
def set_(
    prefix: str | None,
    bytes_max: int | None,
    keys_max: int | None,
    token: str | None,
    leases_max: int | None,
    watches_max: int | None,
    output: str,
    client: SyncClient,
) -> None:
    """Set the quota of PREFIX, or of a token. The prefix '' means every key."""
    limits_keys = (bytes_max, keys_max) != (None, None)
    limits_token = (leases_max, watches_max) != (None, None)
    if prefix is not None and token is None and limits_keys and not limits_token:
        revision = client.set_prefix_quota(prefix, bytes_max=bytes_max, keys_max=keys_max)
    elif token is not None and prefix is None and limits_token and not limits_keys:
        token_id = _id_of(token, client)
        revision = client.set_token_quota(token_id, leases_max=leases_max, watches_max=watches_max)
    else:
        raise click.UsageError("give a PREFIX with --bytes or --keys, or --token with --leases or --watches")
    print_done(output, revision=revision)


@quota.command(
    epilog="""\b
Examples:
  raftkv quota delete shop/
  raftkv quota delete --token shop-api"""
)
@_PREFIX
@_TOKEN
@output_option
@with_client
def delete(prefix: str | None, token: str | None, output: str, client: SyncClient) -> None:
    """Remove the quota of PREFIX, or of a token. Exit code 3 if it has none."""
    if prefix is not None and token is None:
        revision = client.delete_prefix_quota(prefix)
    elif token is not None and prefix is None:
        revision = client.delete_token_quota(_id_of(token, client))
    else:
        raise click.UsageError("give either a PREFIX or --token")
    print_done(output, revision=revision)


def _id_of(token: str, client: SyncClient) -> str:
    """Returns the id of the token with this name. Any other text is taken for an id."""
    if token.startswith("rkv_"):  # It must not end up in a URL, and so in logs.
        raise click.UsageError("--token: that is the token's secret; give its name or its id")
    ids = [each["id"] for each in client.tokens() if each["name"] == token]
    if len(ids) > 1:
        raise click.UsageError(f"--token: several tokens have this name; give one of {', '.join(ids)}")
    return str(ids[0]) if ids else token


@quota.command(name="list", epilog="Example: raftkv quota list -o json")
@output_option
@with_client
def list_(output: str, client: SyncClient) -> None:
    """List the quotas that concern you, and how much of each is used. Watches are those on one node."""
    quotas = client.quotas()
    if output == "json":
        print_json(quotas)
    else:
        print_table(("for", "what", "used", "limit", "full"), _rows(quotas))


def _rows(quotas: Mapping[str, Any]) -> Iterator[tuple[str, ...]]:
    owners = [(prefix_text(each), each) for each in quotas["prefixes"]]
    owners += [(f"token {each['token']} {each['name'] or '(revoked)'}", each) for each in quotas["tokens"]]
    for owner, entry in owners:
        for what in ("bytes", "keys", "leases", "watches"):
            if (limit := entry.get(f"{what}_max")) is not None:
                used = entry[what]
                text: Callable[[int], str] = size if what == "bytes" else str
                yield owner, what, text(used), text(limit), f"{100 * used // limit}%" if limit else "-"


def prefix_text(entry: Mapping[str, Any]) -> str:
    """Returns the prefix in a response, for a table."""
    if "prefix_base64" in entry:
        return key_text(base64.b64decode(entry["prefix_base64"]))
    return str(entry["prefix"] or EVERY_KEY)
