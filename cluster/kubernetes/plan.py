"""Chooses how to repair a cluster. PURE.

    the cluster                                       action
    has a restore point requested                     restore
    has a leader, or a majority of intact voters      repair: start its members, and replace the lost ones
    has a survivor that the backup is not ahead of    recover
    has only a backup                                 restore

This only selects a command and its source. That command runs with `--strict`, and makes its own checks.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from raftkv.model import BOOTSTRAP_INDEX
from raftkv.raft.core.quorum import majority

State = Literal[
    "serving",  # The node has a leader.
    "leaderless",
    "stopped",  # The data is intact.
    "empty",
    "damaged",  # The volume works, but its data can't be read.
    "unusable",  # The volume can't be mounted or written, so the pod needs a new claim.
    "unbound",  # The claim has no volume yet.
]


class RecoveryError(Exception):
    """The command can't continue. The message says what the operator can do."""


class Rejected(RecoveryError):
    """The operator must correct the request, or consent to a loss."""


class Data(Struct, frozen=True, kw_only=True):
    """How far one copy of a cluster's data reaches."""

    cluster: str = ""
    predecessors: tuple[str, ...] = ()
    revision: int = 0
    log_end: tuple[int, int] = (0, 0)  # term and index
    has_writes: bool = False  # apart from the bootstrap token


class Volume(Data, frozen=True, kw_only=True):
    pod: str
    state: State
    problem: str = ""
    is_held: bool = False
    voters: tuple[str, ...] = ()
    members: tuple[str, ...] = ()

    @property
    def is_usable(self) -> bool:
        return self.state not in ("unusable", "unbound")


class Backup(Data, frozen=True, kw_only=True):
    url: str
    time: str
    is_local: bool  # Its members had the addresses of these pods. Other deployments may share the store.


class Stores(Struct, frozen=True):
    backups: tuple[Backup, ...] = ()
    unreadable: dict[str, str] = {}  # the error of each location


class Situation(Struct, frozen=True):
    volumes: tuple[Volume, ...]
    spares: tuple[Volume, ...]  # Scaling down has retained these, and scaling up will reuse them.
    stores: Stores

    @property
    def serving(self) -> set[str]:
        return {each.cluster for each in self.volumes if each.state == "serving"}

    @property
    def copies(self) -> tuple[Data, ...]:
        return (*(each for each in self.volumes if each.cluster), *self.stores.backups)

    def log_end_of(self, cluster: str) -> tuple[int, int]:
        return max((each.log_end for each in self.copies if each.cluster == cluster), default=(0, 0))


class Request(Struct, frozen=True):
    """The operator's options. `point` has those of `backup restore` that select a restore point."""

    cluster: str = ""
    point: tuple[str, ...] = ()
    accept_loss: int | None = None
    lost_stores: tuple[str, ...] = ()
    skip_lost_values: bool = False

    def accepts(self, revision: int) -> bool:
        return self.accept_loss is not None and revision <= self.accept_loss

    def gives_up(self, backup: Backup) -> bool:
        """A higher `accept_loss` alone is no consent, because it may be meant for another cluster."""
        return self.accept_loss == backup.revision or (
            self.accepts(backup.revision) and backup.url in self.lost_stores
        )


class Progress(Struct, frozen=True):
    """What a later run can't learn from the volumes: the last request for a new cluster, and its result.

    The request binds a later run only at the stage "stopped". Before that, the old cluster may go on taking
    writes for weeks, and nobody has agreed to lose those.
    """

    run: str = ""  # Only this run may change anything.
    stage: Literal["begun", "stopped", "finished"] = "finished"
    request: Request = Request()
    source: str = ""
    created: str = ""
    retained: dict[str, str] = {}  # the PersistentVolume of each claim that was given up, by the claim's UID
    log_end: tuple[int, int] = (0, 0)  # of the stopped source, if the request has a restore point


class RecoveryPlan(Struct, frozen=True, kw_only=True):
    action: Literal["repair", "recover", "restore"]
    request: Request
    cluster: str  # the cluster whose data is used
    seed: str = ""
    store: str = ""  # the store with the latest backup of that cluster
    started: tuple[str, ...] = ()  # These pods keep their data.
    replaced: tuple[str, ...] = ()  # These pods join with an empty data directory.
    new_claims: tuple[str, ...] = ()
    spares: tuple[str, ...] = ()  # Their data is set aside.
    losses: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()

    @property
    def is_empty(self) -> bool:
        return self.action == "repair" and not (self.started or self.replaced or self.spares)

    def covers(self, later: RecoveryPlan) -> bool:
        """Whether consent to this plan is also consent to `later`."""
        return (
            (self.action, self.cluster) == (later.action, later.cluster)
            # A restore replaces the data of every pod, whichever is the seed.
            and (self.action == "restore" or set(later.replaced) <= set(self.replaced))
            and set(later.new_claims) <= set(self.new_claims)
        )


def make_plan(situation: Situation, request: Request, progress: Progress, record: str = "") -> RecoveryPlan:
    """`record` names the ConfigMap of `progress` in the notes. Raises Rejected."""
    is_created = any(each.cluster == progress.created for each in situation.copies)
    is_interrupted = progress.stage == "stopped" and not _is_outdated(
        progress, situation, is_created=is_created
    )
    selection = (request.cluster, request.point)
    is_same = selection in (("", ()), (progress.request.cluster, progress.request.point))
    notes: list[str] = []
    preferred = ""
    if is_same and is_created:
        if any(selection):
            notes.append(f"This request was already carried out, and created cluster {progress.created}.")
            notes.append(f"To repeat it, delete the ConfigMap {record} first.")
            request = replace(request, cluster="", point=())
        preferred = progress.created if is_interrupted else ""
    elif is_same and is_interrupted and not situation.serving:
        notes.append("This continues an interrupted recovery.")
        request, preferred = _resumed(request, progress), progress.source
    elif progress.request.point and not (is_created or request.point or progress.stage == "finished"):
        options = shlex.join(progress.request.point)
        notes.append(f"An earlier restore with {options} did not take place. To restore, repeat its options.")

    cluster = _choose_cluster(situation, request, preferred)
    plan = _choose_action(situation, request, cluster)
    losses = list(plan.losses)
    # An unreadable store may also hide that an empty cluster has taken the place of the real one.
    if plan.action != "repair" or (
        situation.stores.unreadable and not any(each.has_writes for each in situation.volumes)
    ):
        losses += _unexamined_losses(situation, request)
    # The operator agreed to lose the other clusters before this one was created.
    if not (is_interrupted and cluster == progress.created):
        losses += _rival_losses(situation, plan)
    # A predecessor that nothing holds may have gone on serving after its successor was created.
    losses += [
        f"any write that is only on {each.pod}, which has revision {each.revision} of cluster {each.cluster}"
        for each in situation.volumes
        if each.cluster in _ancestors(cluster, situation.copies) and not each.is_held
    ]
    spares = [
        each.pod
        for each in situation.spares
        if each.is_held or (each.cluster and (plan.action != "repair" or each.cluster != cluster))
    ]
    return replace(
        plan,
        new_claims=tuple(each.pod for each in situation.volumes if each.state == "unusable"),
        spares=tuple(spares),
        losses=tuple(losses),
        notes=(*notes, *_warnings(situation, plan)),
    )


def _is_outdated(progress: Progress, situation: Situation, *, is_created: bool) -> bool:
    """Whether there may be writes that the operator of the interrupted run has not agreed to lose."""
    if not is_created:
        return bool(progress.request.point) and situation.log_end_of(progress.source) > progress.log_end
    # That run held every volume that had other data.
    return any(progress.created in each.predecessors for each in situation.copies) or any(
        each.cluster not in ("", progress.created) and not each.is_held for each in situation.volumes
    )


def _resumed(request: Request, progress: Progress) -> Request:
    """Adds any further consent to the interrupted request."""
    earlier = progress.request
    return replace(
        earlier,
        accept_loss=request.accept_loss or earlier.accept_loss,
        lost_stores=tuple(sorted({*request.lost_stores, *earlier.lost_stores})),
        skip_lost_values=request.skip_lost_values or earlier.skip_lost_values,
    )


def _choose_cluster(situation: Situation, request: Request, preferred: str) -> str:
    copies = situation.copies
    if request.cluster:
        matching = {each.cluster for each in copies if each.cluster.startswith(request.cluster)}
        if len(matching) != 1:
            raise Rejected(f"--cluster {request.cluster} must match exactly one of the clusters listed above")
        return matching.pop()
    on_volumes = {each.cluster for each in situation.volumes if each.cluster}
    backed_up = {each.cluster for each in situation.stores.backups if each.is_local}
    # Pods that have all lost their volumes bootstrap an empty cluster, which looks healthy.
    known = on_volumes | backed_up
    written = known & {each.cluster for each in copies if each.has_writes or each.predecessors} or known
    for candidates in (situation.serving, {preferred}, on_volumes, backed_up):
        if eligible := candidates & written:
            latest = eligible.difference(*(_ancestors(each, copies) for each in eligible))
            if len(latest) > 1:
                raise Rejected(
                    f"the clusters {', '.join(sorted(latest))} each have their own writes. Choose the one "
                    "that your clients need with --cluster ID"
                )
            return latest.pop()
    raise Rejected(
        "no volume has readable data, and no backup of these pods was found. Check the backup store and its "
        "key. To restore the backup of another deployment, specify --cluster ID"
    )


def _ancestors(cluster: str, copies: Sequence[Data]) -> set[str]:
    """A cluster names only its last few predecessors, so theirs are added."""
    found = {cluster}
    while more := {older for each in copies if each.cluster in found for older in each.predecessors} - found:
        found |= more
    return found - {cluster}


def _choose_action(situation: Situation, request: Request, cluster: str) -> RecoveryPlan:
    own = [each for each in situation.volumes if each.cluster == cluster]
    # A member that had only begun to join has the cluster's ID, but none of its data.
    survivors = [each for each in own if each.log_end[1] > BOOTSTRAP_INDEX]
    newest = max(survivors, key=lambda each: (each.state == "serving", each.log_end), default=None)
    pods = [each.pod for each in situation.volumes]
    if not request.point:
        _check_none_serves_instead(situation, cluster)
        if newest is not None and (newest.state == "serving" or _has_quorum(own, newest)):
            kept = {each.pod: each for each in own if each.pod in newest.members}
            return RecoveryPlan(
                action="repair",
                request=request,
                cluster=cluster,
                started=tuple(pod for pod, each in kept.items() if each.is_held or each.state != "serving"),
                replaced=tuple(pod for pod in pods if pod not in kept),
            )
        if newest is not None and _has_quorum([*own, *situation.spares], newest):
            raise Rejected(
                "the StatefulSet was scaled down while its pods were still voters. Apply the previous number "
                "of replicas, which restores the quorum without any loss"
            )

    backups = [each for each in situation.stores.backups if each.cluster == cluster]
    backup = max(backups, key=lambda each: each.log_end, default=None)
    ahead = backup if backup and (newest is None or _is_ahead(backup, newest)) else None
    action: Literal["recover", "restore"]
    if newest is not None and not request.point and (ahead is None or request.gives_up(ahead)):
        action, seed = "recover", newest.pod
        loss = f"any write that had not reached {seed}, which has revision {newest.revision}"
        loss += f". The backup has revision {ahead.revision}" if ahead else ""
    elif backup is None:
        raise Rejected(f"no backup of cluster {cluster} was found. Check the backup store and its key")
    else:
        action, seed = "restore", _choose_seed(situation.volumes)
        loss = f"any write after the end of the backup: revision {backup.revision}, {backup.time}"
        if request.point:
            revision = max(each.revision for each in (*own, backup))
            loss = (
                f"every write after {shlex.join(request.point)}. The cluster has reached revision {revision}"
            )
    return RecoveryPlan(
        action=action,
        request=request,
        cluster=cluster,
        seed=seed,
        store=backup.url if backup else "",
        started=(seed,),
        replaced=tuple(pod for pod in pods if pod != seed),
        losses=(loss,),
    )


def _check_none_serves_instead(situation: Situation, cluster: str) -> None:
    serving = {each.cluster for each in situation.volumes if each.state == "serving" and each.has_writes}
    if serving and cluster not in serving:
        raise Rejected(
            f"cluster {min(serving)} is serving. To replace it with a backup, specify a restore point: "
            "--to-time, --to-revision or --id latest"
        )


def _has_quorum(volumes: Sequence[Volume], newest: Volume) -> bool:
    voters = [each for each in volumes if each.cluster == newest.cluster and each.pod in newest.voters]
    return len(voters) >= majority(len(newest.voters))


def _is_ahead(backup: Backup, survivor: Volume) -> bool:
    """Compares logs as an election does. A leaderless node has not applied all of its log, so its revision
    would mislead."""
    return backup.log_end > survivor.log_end


def _choose_seed(volumes: Sequence[Volume]) -> str:
    return min(volumes, key=lambda each: (not each.is_usable, each.state == "unbound")).pod


def _unexamined_losses(situation: Situation, request: Request) -> Iterator[str]:
    for url, problem in situation.stores.unreadable.items():
        if url not in request.lost_stores:
            raise Rejected(
                f"{url} may have later writes, but can't be read: {problem}\n"
                f"If that backup is permanently lost, add --lost-store {shlex.quote(url)}"
            )
        yield f"any write that is only in {url}"
    for each in situation.volumes:
        if each.state in ("damaged", "unusable"):
            yield f"any write that is only on the {each.state} volume of {each.pod}"


def _rival_losses(situation: Situation, plan: RecoveryPlan) -> list[str]:
    """Returns the writes of other clusters that the plan gives up. `--yes` is no consent to that, because the
    cause may be a cluster ID or a volume that is left over from an earlier disaster."""
    copies = situation.copies
    superseded = _ancestors(plan.cluster, copies) - situation.serving
    rivals = {each.cluster for each in situation.volumes} - superseded - {plan.cluster}
    if plan.action != "repair" or plan.cluster not in situation.serving:
        local = {each.cluster for each in situation.stores.backups if each.is_local}
        rivals |= {each for each in local if plan.cluster in _ancestors(each, copies)}
    by_revision = sorted(copies, key=lambda each: each.revision)
    revisions = {
        each.cluster: each.revision for each in by_revision if each.cluster in rivals and each.has_writes
    }
    losses = [
        f"the writes of cluster {each}, up to revision {revision}" for each, revision in revisions.items()
    ]
    if losses and not plan.request.accepts(max(revisions.values())):
        raise Rejected(
            f"continuing with cluster {plan.cluster} would discard {' and '.join(losses)}. If your clients "
            f"need those, choose that cluster with --cluster ID. Otherwise add "
            f"--accept-loss {max(revisions.values())}"
        )
    return losses


def _warnings(situation: Situation, plan: RecoveryPlan) -> Iterator[str]:
    for each in situation.spares:
        if each.state in ("damaged", "unusable"):
            yield f"The retained volume of {each.pod} is {each.state}. Delete its claim before you scale up."
    lineage = {plan.cluster, *_ancestors(plan.cluster, situation.copies)}
    for cluster in sorted(
        {each.cluster for each in situation.stores.backups if each.is_local and each.has_writes}
    ):
        if lineage.isdisjoint({cluster, *_ancestors(cluster, situation.copies)}):
            yield (
                f"WARNING: cluster {plan.cluster} has none of the data of cluster {cluster}, which "
                f"ran in these pods. To restore that, add --cluster {cluster} --id latest."
            )
