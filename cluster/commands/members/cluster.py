"""`raftkv cluster …`: cluster-wide commands."""

from __future__ import annotations

import click

from cluster.commands.confirmation import confirm, yes_option
from cluster.commands.connection import with_client
from cluster.commands.diagnosis.health import health
from cluster.commands.group import Group
from cluster.commands.output import output_option, print_done
from raftkv.client import SyncClient


@click.group(
    cls=Group,
    lazy={name: f"cluster.commands.members.recover:{name}" for name in ("recover", "abandon")},
    epilog="""\b
Examples:
  raftkv cluster health
  raftkv cluster health --json
  raftkv cluster recover --help""",
)
def cluster() -> None:
    """Check cluster health, or recover from a permanent loss of quorum."""


cluster.add_command(health)


@cluster.command(
    epilog="""\b
Examples:
  raftkv cluster values
  raftkv cluster values off"""
)
@click.argument("switch", type=click.Choice(["on", "off"]), required=False)
@yes_option
@output_option
@with_client
def values(switch: str | None, yes: bool, output: str, client: SyncClient) -> None:
    """Show, enable or disable tiered storage, which offloads values to the backup store.

    `off` loads all offloaded values back into memory, and the mode is reported as `draining` until loading
    completes. The request is rejected if the values would not fit in memory or if any key has a large value.
    This cluster-wide setting overrides --values-in-store on every node.
    """
    if switch == "on":
        confirm("The backup store will then hold the only copy of some values. Continue?", yes=yes)
    state = client.values_in_store() if switch is None else client.set_values_in_store(switch == "on")
    print_done(output, **state)
