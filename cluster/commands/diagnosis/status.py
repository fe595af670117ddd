"""`raftkv status`: shows the status of each node.

Stdout has only the table or the JSON, so that scripts can parse it. The verdict on the whole cluster goes to
stderr.
"""

from __future__ import annotations

import shutil
import sys
import textwrap
from collections.abc import Iterator, Sequence
from typing import Any

import click

from cluster.commands.connection import connection_options
from cluster.commands.diagnosis.health import exit_if_denied, report_health, survey_cluster
from cluster.commands.output import output_option, print_json, print_table, size
from cluster.diagnosis.health import assess_health, records_of
from cluster.diagnosis.survey import Node, in_same_cluster
from raftkv.model import LEADER_PRIORITY

_FIELDS = ("name", "role", "leader", "term", "commit_index", "applied_index", "revision", "keys", "bytes")
_COLUMNS = ("endpoint", "name", "role", "leader", "term", "commit", "applied", "revision", "keys", "bytes")
_VALUE_COLUMNS = ("in memory", "in store", "hit rate", "garbage")
_RELATED_COMMANDS = (
    "more: raftkv doctor (causes and fixes), top (load), member list, backup status, cluster health"
)


@click.command(
    epilog="""\b
Examples:
  raftkv status
  raftkv status --endpoints http://10.0.0.1:8400 -o json

Exits with code 5 if the cluster has no quorum or no node is reachable.

\b
Related commands:
  raftkv doctor            # diagnoses problems and suggests fixes
  raftkv top               # live request rates, latencies and lag
  raftkv member list       # membership, as reported by the leader
  raftkv backup status     # available restore points
  raftkv cluster health    # for monitoring: 0 healthy, 1 degraded, 2 down
  raftkv probe --help      # for containers: checks only the local node"""
)
@output_option
@connection_options
def status(output: str, endpoints: tuple[str, ...], timeout_s: float) -> None:
    """Show the role, term, revision and replication progress of each node. A single endpoint is sufficient to
    discover the other nodes.

    Cluster health, problems and alarms are printed to stderr, along with the zone, leader priority, build and
    round-trip time of each node.
    """
    nodes = survey_cluster(endpoints, timeout_s)
    if output == "table" and sys.stdout.isatty():  # A script gets its table in any case.
        exit_if_denied(nodes)
    if output == "json":
        statuses = [{"endpoint": node.url, **(node.status or {"error": node.error})} for node in nodes]
        print_json({"nodes": statuses})
    elif any(map(_values, nodes)):
        _print_nodes((*_COLUMNS, *_VALUE_COLUMNS), [[*_row(node), *_value_cells(node)] for node in nodes])
    else:
        _print_nodes(_COLUMNS, [_row(node) for node in nodes])
    health = assess_health(nodes)
    report_health(health, nodes)
    nodes = in_same_cluster(nodes)
    for line in _placement(nodes):
        click.echo(line, err=True)
    if any(node.responded and node.status["restored"] for node in nodes):
        from cluster.diagnosis.cluster_checks import describe_restore  # It loads the code of backups.

        click.echo(f"restored: {describe_restore(nodes)}", err=True)
    if builds := _builds(nodes):
        click.echo(f"build: {builds}", err=True)
    if round_trips := _round_trips(nodes):
        click.echo(f"round trip from the leader: {round_trips}", err=True)
    if sys.stderr.isatty():
        click.echo(textwrap.fill(_RELATED_COMMANDS, shutil.get_terminal_size().columns), err=True)
    elif health.problems:
        click.echo(_RELATED_COMMANDS, err=True)


def _print_nodes(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """On a terminal, the columns that don't fit continue in further tables, each with the nodes' names."""
    cells = {column: [str(row[number]) for row in rows] for number, column in enumerate(columns)}

    def fits(table: Sequence[str]) -> bool:
        width = sum(max(map(len, (column, *cells[column]))) + 2 for column in table) - 2
        return width <= shutil.get_terminal_size().columns

    if not sys.stdout.isatty() or fits(columns):
        print_table(columns, rows)
        return
    # The endpoint is the widest column, and the reader needs it least.
    first, *others = (*_COLUMNS[2:], "endpoint", *columns[len(_COLUMNS) :])
    tables = [["name", first]]
    for column in others:
        if fits([*tables[-1], column]):
            tables[-1].append(column)
        else:
            tables.append(["name", column])
    for table in tables:
        print_table(table, zip(*(cells[column] for column in table), strict=True))
        click.echo()


def _placement(nodes: Sequence[Node]) -> Iterator[str]:
    """Yields a line for the zones and one for the priorities, if any are set."""
    records = records_of(nodes)
    if any(each.zone for each in records):
        yield "zone: " + ", ".join(f"{each.name} {each.zone or '-'}" for each in records)
    known = [each for each in records if each.leader_priority is not None]
    if any(each.leader_priority != LEADER_PRIORITY for each in known):
        yield "leader priority: " + ", ".join(f"{each.name} {each.leader_priority}" for each in known)


def _round_trips(nodes: Sequence[Node]) -> str:
    peers = next((n.status["peers"] for n in nodes if n.responded and n.status["role"] == "leader"), ())
    measured = [peer for peer in peers if peer["round_trip_ms"] is not None]
    return ", ".join(f"{peer['name']} {peer['round_trip_ms']:.1f} ms" for peer in measured)


def _builds(nodes: Sequence[Node]) -> str:
    """Says whether the nodes run compiled or interpreted builds, and names them only if they differ."""
    builds = {node.name: node.status["build"] for node in nodes if node.responded}
    distinct = set(builds.values())
    if len(distinct) == 1:
        return str(distinct.pop())
    return ", ".join(f"{name} {build}" for name, build in builds.items())


def _values(node: Node) -> dict[str, Any] | None:
    """Returns the node's tiered storage status, if that is enabled."""
    return node.status["values"] if node.responded else None


def _value_cells(node: Node) -> list[str]:
    values = _values(node)
    if values is None:
        return ["-"] * len(_VALUE_COLUMNS)
    hits = values["cache"]["hits"]
    reads = hits + values["cache"]["misses"]
    hit_rate = f"{hits / reads:.0%}" if reads else "-"
    return [
        size(values["memory_bytes"]),
        size(values["store_bytes"]),
        hit_rate,
        size(values["garbage_bytes"]),
    ]


def _row(node: Node) -> list[object]:
    if not node.responded:
        known = [node.url, node.name or "-", node.failure_label]
        return [*known, *["-"] * (len(_COLUMNS) - len(known))]
    return [node.url, *("-" if node.status[field] is None else node.status[field] for field in _FIELDS)]
