"""`raftkv cluster …`: cluster-wide commands."""

from __future__ import annotations

import click

from cluster.commands.group import Group
from cluster.commands.health import health
from cluster.commands.recover import recover
from cluster.commands.values import values


@click.group(
    cls=Group,
    epilog="""\b
Examples:
  raftkv cluster health
  raftkv cluster health --json
  raftkv cluster recover --help""",
)
def cluster() -> None:
    """Check the cluster's health, or rebuild it after a majority is permanently lost."""


cluster.add_command(health)
cluster.add_command(recover)
cluster.add_command(values)
