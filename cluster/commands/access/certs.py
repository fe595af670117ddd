"""`raftkv certs …`: certificates for development."""

from __future__ import annotations

from pathlib import Path

import click

from cluster.certificate_authority import DAYS, LOCAL_HOSTS, make_all
from cluster.commands.arguments import Duration
from cluster.commands.exit_codes import EXIT_OTHER, EXIT_USAGE, exit_with
from cluster.commands.group import Group
from raftkv.net.addresses import parse_name


@click.group(cls=Group, epilog="Example: raftkv certs dev --out certs --member n1 --member n2 --member n3")
def certs() -> None:
    """Generate certificates for development. For production, use `raftkv init` or your own CA."""


def _parse_members(
    ctx: click.Context, option: click.Parameter, values: tuple[str, ...]
) -> dict[str, list[str]]:
    """Returns the hosts of each member, by its name."""
    members: dict[str, list[str]] = {}
    for value in values:
        name, *hosts = (word.strip() for word in value.split(","))
        try:
            parse_name(name)
        except ValueError as error:
            raise click.BadParameter(f"{name!r}: {error}; expected NAME[,HOST…]") from None
        is_taken = name in (*members, "ca", "client")  # Each of these has a file NAME.pem.
        if is_taken or not all(host and host.isascii() for host in hosts):
            raise click.BadParameter(
                f"{value!r}: specify each member once, with ASCII host names; the names ca and client are "
                "reserved"
            )
        members[name] = hosts
    return members


@certs.command(
    epilog="""\b
Examples:
  raftkv certs dev --out certs --member n1 --member n2 --member n3
  raftkv certs dev --out certs --member n1,10.0.0.1,n1.example.org --member n2,10.0.0.2,n2.example.org
  raftkv serve … --tls-cert certs/n1.pem --tls-key certs/n1.key --tls-ca certs/ca.pem \\
    --peer-tls-cert certs/n1.pem --peer-tls-key certs/n1.key --peer-tls-ca certs/ca.pem
  raftkv status --ca-file certs/ca.pem --endpoints https://10.0.0.1:8400"""
)
@click.option(
    "--out",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    required=True,
    help="Output directory. If it already contains a CA, that CA is reused.",
)
@click.option(
    "--member",
    "members",
    multiple=True,
    required=True,
    callback=_parse_members,
    metavar="NAME[,HOST…]",
    help="Node name, followed by the hosts that clients use to connect to the node. [default: "
    f"{', '.join(LOCAL_HOSTS)}]",
)
@click.option(
    "--days",
    type=Duration(0, 3650, min_open=True, unit="d"),
    metavar="DAYS",
    default=DAYS,
    show_default=True,
    help="Certificate validity period, in days or as a duration such as 12h.",
)
def dev(directory: Path, members: dict[str, list[str]], days: float) -> None:
    """Generate a certificate authority (CA), a certificate for each node, and a client certificate.

    Distribute ca.pem to all nodes and clients, and keep ca.key private. Each node uses NAME.pem and NAME.key
    for both client and peer connections. Existing files are never overwritten.
    """
    try:
        written = make_all(directory, list(members.items()), days=days)
    except FileExistsError as error:
        # `make_all` raises it with only the path, and the system with an errno and a file name.
        path = error.args[0] if len(error.args) == 1 else error.filename
        exit_with(
            EXIT_USAGE, f"{path} already exists: move it away, or choose another --out. Nothing was written"
        )
    except (OSError, ValueError) as error:
        exit_with(EXIT_OTHER, f"{directory}: {error}")
    for path in written:
        click.echo(str(path))
