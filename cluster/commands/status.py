"""`raftkv status`: shows the status of each node."""

from __future__ import annotations

import click

from cluster.commands.connection import connection_options, output_option
from cluster.commands.health import exit_with, look
from cluster.commands.output import print_json, print_table
from cluster.diagnosis.health import judge
from cluster.diagnosis.survey import NODE_SECONDS, Node

_FIELDS = ("name", "role", "leader", "term", "commit_index", "applied_index", "revision", "keys", "bytes")
_COLUMNS = ("endpoint", "name", "role", "leader", "term", "commit", "applied", "revision", "keys", "bytes")


@click.command(
    epilog="""\b
Examples:
  raftkv status
  raftkv status --endpoints http://10.0.0.1:8400 -o json

Exit code 5 where the cluster is down: no quorum, or no node can be reached."""
)
@output_option
@connection_options
def status(output: str, endpoints: tuple[str, ...], timeout_s: float) -> None:
    """Show each node's role, term, revision and progress. One node's address is enough.

    The state of the cluster, its problems and its alarms go to stderr.
    """
    nodes = look(endpoints, min(timeout_s, NODE_SECONDS))
    if output == "json":
        told = [{"endpoint": node.url, **(node.status or {"error": node.error})} for node in nodes]
        print_json({"nodes": told})
    else:
        print_table(_COLUMNS, map(_row, nodes))
    exit_with(judge(nodes))


def _row(node: Node) -> list[object]:
    if not node.answers:
        return [node.url, node.name or "-", "unreachable", *["-"] * (len(_COLUMNS) - 3)]
    return [node.url, *("-" if node.status.get(field) is None else node.status[field] for field in _FIELDS)]
