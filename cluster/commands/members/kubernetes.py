"""`raftkv kubernetes recover`: the options, the report and the prompt. `cluster/kubernetes` does the work."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from cluster.commands.arguments import Duration, Number
from cluster.commands.backups.restore import CLUSTER_ID
from cluster.commands.backups.store_options import skip_lost_option, target_options
from cluster.commands.confirmation import confirm, yes_option
from cluster.commands.exit_codes import EXIT_OTHER, EXIT_USAGE
from cluster.commands.group import Group
from cluster.kubernetes.kubectl import Kubectl
from cluster.kubernetes.plan import RecoveryError, RecoveryPlan, Rejected, Request, Situation, make_plan
from cluster.kubernetes.procedure import Procedure
from raftkv.backup.reading.moments import text_of
from raftkv.backup.reading.recovery import LATEST, Target
from raftkv.restore.later_writes import location_of


class _RevisionOrCluster(Number):
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if CLUSTER_ID.fullmatch(str(value)):
            return value
        try:
            return super().convert(value, param, ctx)
        except click.BadParameter:
            self.fail(f"expected a revision or a complete cluster ID, not {value!r}", param, ctx)


@click.group(
    cls=Group,
    epilog="""\b
Examples:
  raftkv kubernetes recover kv-raftkv --dry-run""",
)
def kubernetes() -> None:
    """Recover a cluster that runs on Kubernetes."""


@kubernetes.command(
    epilog="""\b
Examples:
  raftkv kubernetes recover kv-raftkv --dry-run
  raftkv kubernetes recover kv-raftkv --namespace prod
  raftkv kubernetes recover kv-raftkv --to-time 2026-01-02T03:04:05Z

Exit codes: 0 recovered or nothing to do, 2 rejected or invalid usage, 1 any other error."""
)
@click.argument("name")
@click.option(
    "-n", "--namespace", metavar="NAME", help="Kubernetes namespace. [default: that of the kubectl context]"
)
@click.option("--kube-context", metavar="NAME", help="kubectl context. [default: the current one]")
@target_options
@click.option(
    "--accept-loss",
    type=_RevisionOrCluster(min=0),
    multiple=True,
    metavar="ID|REVISION",
    help="Discard all writes of the cluster with this complete ID. Can be repeated. With a revision, discard "
    "the reported writes of another cluster or of a later backup, up to that revision.",
)
@click.option(
    "--lost-store",
    "lost_stores",
    multiple=True,
    metavar="URL",
    help="Continue although this backup store or mirror cannot be read. Can be repeated.",
)
@skip_lost_option
@click.option(
    "--volume-timeout",
    "volume_timeout_s",
    type=Duration(1, 3600),
    default="7m",
    show_default=True,
    metavar="DURATION",
    help="Time after which a volume that cannot be mounted counts as lost. Kubernetes can take six minutes "
    "to detach a volume from a lost machine.",
)
@click.option(
    "--token-file",
    type=click.Path(dir_okay=False, exists=True, path_type=Path),
    metavar="FILE",
    help="File that contains an administrator token. [default: the token in the pods]",
)
@click.option("--dry-run", is_flag=True, help="Show the plan and test any restore, but change nothing.")
@yes_option
def recover(
    name: str,
    namespace: str | None,
    kube_context: str | None,
    target: Target,
    accept_loss: tuple[int | str, ...],
    lost_stores: tuple[str, ...],
    skip_lost: bool,
    volume_timeout_s: float,
    token_file: Path | None,
    dry_run: bool,
    yes: bool,
) -> None:
    """Replace lost members, recover from a loss of quorum, or restore a backup. NAME is the StatefulSet or
    its Helm release.

    The command uses kubectl and temporary pods to examine the volumes and the backups. It prints a plan and
    the writes that would be lost, and prompts for confirmation. Old data is preserved. If the command is
    interrupted, run it again from any machine.

    A healthy cluster is restored only if you specify --to-time, --to-revision, --to-index or --id.
    """
    if "" in (namespace, kube_context, target.snapshot):
        raise click.UsageError("--namespace, --kube-context and --id must not be empty")
    request = Request(
        cluster=target.cluster,
        point=_restore_point(target),
        accept_loss=next((loss for loss in reversed(accept_loss) if isinstance(loss, int)), None),
        discarded=tuple(loss for loss in accept_loss if isinstance(loss, str)),
        lost_stores=tuple(map(location_of, lost_stores)),
        skip_lost_values=skip_lost,
    )
    token = token_file.read_text(errors="replace").strip() if token_file else ""
    procedure = None
    try:
        with ExitStack() as stack:
            # Unlike the default action, an exception deletes the helper pods.
            for number in (signal.SIGTERM, signal.SIGHUP):
                if signal.getsignal(number) is signal.SIG_DFL:
                    stack.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
            kubectl = Kubectl(kube_context, namespace)
            procedure = Procedure(
                kubectl, name, token=token, volume_timeout_s=volume_timeout_s, report=click.echo
            )
            stack.enter_context(closing(procedure))
            context = f" of context {kubectl.context}" if kubectl.context else ""
            click.echo(
                f"examining {procedure.workload.name} in namespace {procedure.workload.namespace}{context}"
            )
            run(procedure, request, dry_run=dry_run, yes=yes)
    except (RecoveryError, KeyboardInterrupt) as error:
        click.echo(f"raftkv: {str(error) or 'interrupted'}", err=True)
        if procedure is not None and procedure.progress.stage != "finished":
            click.echo("The recovery is not finished. Run this command again to continue.", err=True)
        sys.exit(EXIT_USAGE if isinstance(error, Rejected) else EXIT_OTHER)


def run(procedure: Procedure, request: Request, *, dry_run: bool, yes: bool) -> None:
    """Raises RecoveryError."""
    procedure.report_leftovers()
    situation = procedure.examine()
    _print("Situation", _describe_situation(situation))
    plan = make_plan(situation, request, procedure.progress, procedure.workload.progress_map)
    for note in plan.notes:
        click.echo(note)
    if procedure.progress.stage != "finished":
        click.echo("An earlier run has not finished. If it is still running, this one takes over from it.")
    elif plan.is_empty:
        if not dry_run:
            procedure.remember_choice(plan)
        click.echo(f"Nothing to do: every pod serves cluster {plan.cluster}.")
        return
    retained = {pod: procedure.volume_of(pod) for pod in plan.new_claims}
    _print("Plan", _describe_plan(plan, retained))
    _print("Writes that would be lost", plan.losses or ["none"])
    if drill := procedure.rehearse(plan, situation):
        _print("The test restore succeeded", drill.splitlines())
    if dry_run:
        click.echo("This was a dry run. Nothing was changed.")
        return
    confirm("Carry out this plan?", yes=yes)
    click.echo(f"Recovered: every pod serves cluster {procedure.execute(plan)}.")
    _print("When you have checked the data, delete any old copies", _describe_cleanup(procedure))


def _restore_point(target: Target) -> tuple[str, ...]:
    options = {
        "--id": None if target.snapshot == LATEST else target.snapshot,
        "--to-revision": target.to_revision,
        "--to-index": target.to_index,
        "--to-time": None if target.to_time_ms is None else text_of(target.to_time_ms),
    }
    point = tuple(f"{flag}={value}" for flag, value in options.items() if value is not None)
    if len(point) > 1:
        raise click.UsageError(f"specify only one of {', '.join(options)}")
    if (
        not point
        and click.get_current_context().get_parameter_source("snapshot") is ParameterSource.COMMANDLINE
    ):
        return (f"--id={LATEST}",)
    return point


def _print(heading: str, lines: Iterable[str]) -> None:
    click.echo("\n  ".join((f"{heading}:", *lines)))


def _describe_situation(situation: Situation) -> Iterator[str]:
    for each in (*situation.volumes, *situation.spares):
        name = f"{each.pod} (scaled down)" if each in situation.spares else each.pod
        detail = f"cluster {each.cluster}, revision {each.revision}" if each.cluster else each.problem
        yield ", ".join(filter(None, (f"{name}: {each.state}", detail, "held by a recovery" * each.is_held)))
    for backup in situation.stores.backups:
        origin = f", successor of {backup.predecessors[0]}" if backup.predecessors else ""
        origin += "" if backup.is_local else ", from another deployment"
        extent = f"revision {backup.revision}, until {backup.time}"
        yield f"{backup.url}: cluster {backup.cluster}, {extent}{origin}"
    for url, problem in situation.stores.unreadable.items():
        yield f"{url}: UNREADABLE, {problem}"


def _describe_plan(plan: RecoveryPlan, retained: dict[str, str]) -> Iterator[str]:
    if plan.action != "repair":
        yield "Stop all members."
        source = plan.store if plan.action == "restore" else f"the data of {plan.seed}"
        yield f"{plan.action.capitalize()} cluster {plan.cluster} from {source}, under a new cluster ID."
    for pod, volume in retained.items():
        yield f"Retain the PersistentVolume {volume}, and give {pod} a new claim."
    if plan.started:
        yield f"Start {', '.join(plan.started)}."
    if plan.replaced:
        yield f"Replace {', '.join(plan.replaced)}, and move any old data aside."
    if plan.spares:
        yield f"Move the old data of {', '.join(plan.spares)} aside, so that you can scale up."
    yield "Wait until every pod is a ready member."


def _describe_cleanup(procedure: Procedure) -> Iterator[str]:
    yield from map(procedure.cleanup_command, procedure.workload.pods)
    patch = '{"spec":{"persistentVolumeReclaimPolicy":"Delete"}}'
    for volume in procedure.progress.retained.values():
        yield f"{procedure.kubectl_command} patch pv {volume} -p '{patch}'"
