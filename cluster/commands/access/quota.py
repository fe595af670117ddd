"""`raftkv quota …`: limits for a prefix or for a token."""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import click

from cluster.commands.access.role import EVERY_KEY
from cluster.commands.access.token_names import id_of
from cluster.commands.arguments import Number
from cluster.commands.connection import with_client
from cluster.commands.exit_codes import EXIT_CODES_HELP
from cluster.commands.group import Group
from cluster.commands.output import output_option, print_done, print_json, print_table, size
from cluster.commands.wording import quota_amount, warn
from raftkv.client import ClientError, SyncClient
from raftkv.client.encoding import fields_of_key, key_text
from raftkv.config import kinds
from raftkv.system.phrases import inflected

_OF_PREFIX = ("bytes", "keys")
_OF_TOKEN = ("leases", "watches")
_SIZE = kinds.size(0, 1 << 56)
_PREFIX = click.argument("prefix", required=False)
_TOKEN = click.option(
    "--token", metavar="ID|NAME", help="Apply the command to this token instead of a PREFIX."
)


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
    """Manage quotas. A prefix quota limits the number and size of keys, and a token quota limits leases and
    watches. Changes take effect immediately.
    """


def _parse_size(ctx: click.Context, option: click.Parameter, text: str | None) -> int | None:
    try:
        return None if text is None else int(_SIZE.parse(text))
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a size, such as 4096, 500MB or 1.5GiB") from None


@quota.command(
    name="set",
    epilog="""\b
Examples:
  raftkv quota set shop/ --bytes 1GiB --keys 100000
  raftkv quota set --token shop-api --leases 1000 --watches 1000
  raftkv quota set shop/ --bytes 1.5GB --replace

A limit of 0 blocks all new usage. Existing data that exceeds the quota is not deleted.""",
)
@_PREFIX
@click.option("--bytes", callback=_parse_size, metavar="SIZE", help="Maximum total size of keys and values.")
@click.option("--keys", type=Number(0), help="Maximum number of keys.")
@_TOKEN
@click.option("--leases", type=Number(0), help="Maximum number of leases, cluster-wide.")
@click.option("--watches", type=Number(0), help="Maximum number of watches per node.")
@click.option(
    "--keep-others/--replace",
    default=True,
    show_default=True,
    help="Keep or remove the limits that you do not specify.",
)
@output_option
@with_client
def set_(
    prefix: str | None, token: str | None, keep_others: bool, output: str, client: SyncClient, **limits: Any
) -> None:
    """Set the quota for PREFIX or for a token. The empty prefix ('') matches all keys."""
    given = {what for what, limit in limits.items() if limit is not None}
    set_quota: Callable[..., int]
    if prefix is not None and token is None and given and given.issubset(_OF_PREFIX):
        owner, resources = fields_of_key(prefix, "prefix"), _OF_PREFIX
        set_quota = partial(client.set_prefix_quota, prefix)
    elif token is not None and prefix is None and given and given.issubset(_OF_TOKEN):
        owner, resources = {"token": id_of(token, client.tokens())}, _OF_TOKEN
        set_quota = partial(client.set_token_quota, owner["token"])
    else:
        raise click.UsageError(
            "specify a PREFIX with --bytes or --keys, or --token with --leases or --watches"
        )
    limits = {what: limits[what] for what in resources}
    before = _quota_of(owner, client) if keep_others else {}
    merged = {
        f"{what}_max": before.get(f"{what}_max") if limit is None else limit for what, limit in limits.items()
    }
    print_done(output, revision=set_quota(**merged))
    with suppress(ClientError):  # The quota is set, so the command has succeeded.
        _warn_if_exceeded(limits, _quota_of(owner, client))


def _quota_of(owner: Mapping[str, str], client: SyncClient) -> Mapping[str, Any]:
    """Returns the listed quota that has these fields, or nothing."""
    quotas = client.quotas()
    return next((each for each in quotas["prefixes"] + quotas["tokens"] if owner.items() <= each.items()), {})


def _warn_if_exceeded(limits: Mapping[str, int | None], usage: Mapping[str, Any]) -> None:
    for what, limit in limits.items():
        if limit is not None and usage.get(what, 0) > limit:
            warn(
                f"{quota_amount(usage[what], what)}{inflected(usage[what], ' is', ' are')} in use already, "
                f"which is above the new limit of {quota_amount(limit, what)}. Nothing is removed, but no "
                "more can be added"
            )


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
    """Delete the quota for PREFIX or for a token. Exits with code 3 if no quota is set."""
    if prefix is not None and token is None:
        revision = client.delete_prefix_quota(prefix)
    elif token is not None and prefix is None:
        revision = client.delete_token_quota(id_of(token, client.tokens()))
    else:
        raise click.UsageError("specify either a PREFIX or --token")
    print_done(output, revision=revision)


@quota.command(name="list", epilog="Example: raftkv quota list -o json")
@output_option
@with_client
def list_(output: str, client: SyncClient) -> None:
    """List the quotas visible to your token, with their current usage. Watch counts are for a single node."""
    quotas = client.quotas()
    if output == "json":
        print_json(quotas)
    else:
        print_table(("for", "what", "used", "limit", "full"), _rows(quotas))


class Limit(NamedTuple):
    owner: str
    what: str
    used: int
    limit: int


def limits_in(quotas: Mapping[str, Any]) -> Iterator[Limit]:
    """Yields each limit in the result of `Client.quotas`."""
    owners = [(prefix_text(each), each) for each in quotas["prefixes"]]
    owners += [(f"token {each['token']} {each['name'] or '(revoked)'}", each) for each in quotas["tokens"]]
    for owner, entry in owners:
        for what in (*_OF_PREFIX, *_OF_TOKEN):
            if (limit := entry.get(f"{what}_max")) is not None:
                yield Limit(owner, what, entry[what], limit)


def _rows(quotas: Mapping[str, Any]) -> Iterator[tuple[str, ...]]:
    for owner, what, used, limit in limits_in(quotas):
        text: Callable[[int], str] = size if what == "bytes" else str
        yield owner, what, text(used), text(limit), f"{100 * used // limit}%" if limit else "-"


def prefix_text(entry: Mapping[str, Any]) -> str:
    """Returns the prefix in a response, for a table."""
    if "prefix_base64" in entry:
        return key_text(base64.b64decode(entry["prefix_base64"]))
    return str(entry["prefix"] or EVERY_KEY)
