"""`raftkv cluster health`, and the health summary that other commands print."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence

import click

from cluster.commands.connection import client_without_retries, connection_options, timeout_was_given
from cluster.commands.exit_codes import EXIT_UNAVAILABLE, exit_with
from cluster.commands.failures import advise
from cluster.commands.output import escaped, output_option, print_json, print_table
from cluster.diagnosis.health import EXIT_CODES, assess_health, document, problems_of, records_of
from cluster.diagnosis.survey import NODE_SECONDS, Node, in_same_cluster, survey
from raftkv.raft.health.grouping import ProblemGroup, group_problems
from raftkv.raft.health.verdict import ClusterHealth

# The timeout for the status request, and again for the read. It is long so that a slow node on a busy machine
# isn't reported as down.
HEALTH_SECONDS = 5.0

_COLUMNS = ("name", "url", "role", "ready", "term", "applied", "alarms")


def survey_cluster(endpoints: tuple[str, ...], timeout_s: float) -> list[Node]:
    """Requests the status of all nodes that the endpoints know of.

    A frozen node holds up the whole report, so each gets only NODE_SECONDS unless the user passes --timeout.
    """
    node_timeout_s = timeout_s if timeout_was_given() else NODE_SECONDS
    return asyncio.run(_survey(endpoints, timeout_s, node_timeout_s=node_timeout_s, ready=False))


async def _survey(
    endpoints: tuple[str, ...], timeout_s: float, *, node_timeout_s: float, ready: bool
) -> list[Node]:
    async with client_without_retries(endpoints, timeout_s) as client:
        return await survey(client, timeout_s=node_timeout_s, ready=ready)


def exit_if_denied(nodes: Sequence[Node], exit_code: int = EXIT_UNAVAILABLE) -> None:
    """If no node gave its status and at least one rejected the credentials, says so and exits, instead of
    reporting the cluster as down."""
    denied = next((node for node in nodes if node.access_denied), None)
    if denied is None or any(node.responded for node in nodes):
        return
    click.echo(escaped(f"raftkv: {denied.url} is running, but refused the request: {denied.error}"), err=True)
    exit_with(
        exit_code, "to view the cluster status, specify a token file with --token-file or RAFTKV_TOKEN_FILE"
    )


def report_health(health: ClusterHealth, nodes: Sequence[Node]) -> None:
    """Prints the health summary on stderr, and exits if the cluster is down."""
    exit_if_denied(nodes)
    click.echo(f"{health.state}: {health.summary}", err=True)
    _print_problems(health, nodes, err=True)
    _advise(health, nodes)
    if health.state == "down":
        sys.exit(EXIT_UNAVAILABLE)


def _print_problems(health: ClusterHealth, nodes: Sequence[Node], *, err: bool) -> None:
    """On a terminal, the problems are grouped by cause. Scripts rely on one line for each problem."""
    problems = health.problems
    if (sys.stderr if err else sys.stdout).isatty() and health.voters:
        problems = tuple(
            map(_describe, group_problems(problems_of(nodes), records_of(in_same_cluster(nodes))))
        )
    for problem in problems:
        click.echo(f"problem: {problem}", err=err)


def _describe(group: ProblemGroup) -> str:
    titles = {"backup_store": "the backup store is failing", "not_ready": "not ready"}
    lines = [titles.get(group.cause, group.cause), *group.details]
    if group.cause == "backup_store":
        lines.append(f"resulting alarms: {', '.join(group.alarms)}")
    return "\n  ".join(filter(None, lines))


def _advise(health: ClusterHealth, nodes: Sequence[Node]) -> None:
    if internal := ", ".join(node.name for node in nodes if node.is_internal):
        cause = "the members' advertised URLs are not reachable from this machine"
        click.echo(f"note: {cause}, so the health of {internal} is as the cluster reports it", err=True)
    if not health.voters:  # no node responded
        advise("\n".join(health.problems), [each for node in nodes for each in node.error_causes])


@click.command(
    epilog="""\b
Examples:
  raftkv cluster health
  raftkv cluster health --endpoints http://10.0.0.1:8400 --json | jq .problems
  raftkv cluster health -q || page-somebody

Exit codes: 0 healthy, 1 degraded (available, but with a problem), 2 down (no quorum, or no reachable node).
Invalid usage also exits with code 2, and prints an error to stderr."""
)
@click.option("--json", "as_json", is_flag=True, help="Equivalent to -o json.")
@click.option(
    "-q", "--quiet", is_flag=True, help="Suppress output, and report the result only through the exit code."
)
@output_option
@connection_options
def health(as_json: bool, quiet: bool, output: str, endpoints: tuple[str, ...], timeout_s: float) -> None:
    """Check the health of the cluster.

    The command attempts a linearizable read on every node, which succeeds only if there is a quorum. A single
    endpoint is sufficient to discover the other nodes.
    """
    node_timeout_s = min(timeout_s, HEALTH_SECONDS)
    nodes = asyncio.run(_survey(endpoints, timeout_s, node_timeout_s=node_timeout_s, ready=True))
    result = assess_health(nodes)
    if not quiet:
        _print_report(result, nodes, as_json=as_json or output == "json")
    sys.exit(EXIT_CODES[result.state])


def _print_report(result: ClusterHealth, nodes: list[Node], *, as_json: bool) -> None:
    if as_json:
        print_json(document(result, nodes))
        return
    if sys.stdout.isatty():
        exit_if_denied(nodes, EXIT_CODES[result.state])
    click.echo(f"{result.state}: {result.summary}")
    print_table(_COLUMNS, map(_row, nodes))
    _print_problems(result, nodes, err=False)
    _advise(result, nodes)


def _row(node: Node) -> list[object]:
    ready = "-" if node.is_internal else "yes" if node.serves else "no"
    if not node.responded:
        return [node.name or "-", node.url, node.failure_label, ready, "-", "-", "-"]
    status = node.status
    alarms = ", ".join(alarm["name"] for alarm in status["alarms"]) or "-"
    return [node.name, node.url, status["role"], ready, status["term"], status["applied_index"], alarms]
