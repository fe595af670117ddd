"""`raftkv role …`: named sets of grants that tokens share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click

from cluster.commands.arguments import AnyCommand
from cluster.commands.confirmation import confirm, yes_option
from cluster.commands.connection import with_client
from cluster.commands.exit_codes import EXIT_CODES_HELP
from cluster.commands.group import Group
from cluster.commands.output import output_option, print_json_lines, print_result, print_table
from raftkv.client import SyncClient

EVERY_KEY = "(every key)"
_HELP_BY_ACCESS = {
    "read": "Allow reading keys with this prefix.",
    "write": "Allow writing and deleting keys with this prefix.",
    "admin": "Allow reading, writing and token management for this prefix. The empty prefix ('') also allows "
    "managing members, leadership and snapshots.",
}


@click.group(
    cls=Group,
    epilog=f"""\b
Examples:
  raftkv role set on-call --operator --read config/
  raftkv token create alice --role on-call
  raftkv role list

{EXIT_CODES_HELP}""",
)
def role() -> None:
    """Manage roles. A role is a named set of permissions that can be assigned to multiple tokens. Changes to
    a role take effect immediately.
    """


def grant_options(command: AnyCommand) -> AnyCommand:
    """Adds `--read`, `--write` and `--admin`. The command passes their values to `grants_of`."""
    for access, help in reversed(_HELP_BY_ACCESS.items()):  # The option that is added last is listed first.
        command = click.option(f"--{access}", multiple=True, metavar="PREFIX", help=help)(command)
    return yes_option(command)


def grants_of(prefixes: Mapping[str, tuple[str, ...]], *, yes: bool) -> list[Any]:
    """Returns the grants in the form that `SyncClient.create_token` takes."""
    if any("" in each for each in prefixes.values()):  # It may be an unset variable.
        confirm("The empty prefix matches all keys. Grant access to all of them?", yes=yes)
    return [(access, prefix) for access in _HELP_BY_ACCESS for prefix in prefixes[access]]


def format_grants(grants: list[dict[str, str]]) -> str:
    return ", ".join(map(_format_grant, grants))


def _format_grant(grant: dict[str, str]) -> str:
    """Formats a grant, for example as "read config/", "write key=a" or "read start=a end=c"."""
    if "prefix" in grant:
        return f"{grant['role']} {grant['prefix'] or EVERY_KEY}"
    return " ".join([grant["role"], *(f"{name}={key}" for name, key in grant.items() if name != "role")])


@role.command(
    name="set",
    epilog="""\b
Examples:
  raftkv role set on-call --operator --read config/
  raftkv role set deployer --write apps/ --read apps/

If the role already exists, its permissions are replaced.""",
)
@click.argument("name")
@grant_options
@click.option(
    "--operator",
    is_flag=True,
    help="Allow membership changes, leadership transfers and snapshots. Does not grant access to keys.",
)
@output_option
@with_client
def set_(
    name: str, operator: bool, yes: bool, output: str, client: SyncClient, **prefixes: tuple[str, ...]
) -> None:
    """Create or update the role NAME. The empty prefix ('') matches all keys."""
    grants = [*(["operator"] if operator else []), *grants_of(prefixes, yes=yes)]
    if not grants:
        raise click.UsageError(
            "the role has no permissions: specify --read, --write or --admin with a PREFIX, or --operator"
        )
    revision = client.set_role(name, grants)
    print_result(output, f"set {name}  revision {revision}", name=name, revision=revision)


@role.command(name="list", epilog="Example: raftkv role list -o json")
@output_option
@with_client
def list_(output: str, client: SyncClient) -> None:
    """List user-defined roles. The operator role is built in. With -o json, prints one role per line."""
    roles = client.roles()
    if output == "json":
        print_json_lines(roles)
        return
    print_table(("name", "grants"), ((role["name"], format_grants(role["grants"])) for role in roles))


@role.command(epilog="Example: raftkv role delete on-call")
@click.argument("name")
@yes_option
@output_option
@with_client
def delete(name: str, yes: bool, output: str, client: SyncClient) -> None:
    """Delete the role NAME. Tokens with this role lose the permissions that it grants. Exits with code 3 if
    the role does not exist.
    """
    confirm(f"Delete role {name}? Tokens with this role will lose its permissions.", yes=yes)
    revision = client.delete_role(name)
    print_result(output, f"deleted {name}  revision {revision}", deleted=name, revision=revision)
