"""Decides what members with `--auto-restore` do once all of them have proved to be empty. PURE.

    the backup store                                        decision
    has no backup, and neither has its mirror               Bootstrap
    has one current cluster, with exactly these members     Restore
    anything else                                           Wait

A cluster is *current* unless another has replaced it, or may have writes that it is missing
(`Survey.candidates`). Nobody watches an automatic restore, so whatever would be a warning or a question for
an operator is a reason to wait.

`raftkv/restore/inspection.py` reads the facts from the stores.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from raftkv.model import Member


@dataclass(frozen=True, slots=True)
class Current:
    """The only current cluster in a store."""

    cluster: str
    members: tuple[Member, ...] = ()  # its latest members
    needs_auth_flag: bool = False  # It has tokens, which only `--auth tokens` enforces.
    doubts: tuple[str, ...] = ()  # why its backup may not end with its latest state


@dataclass(frozen=True, slots=True)
class Inspection:
    """What a member has found in its store, apart from declared copies."""

    options: str  # These open that store on the command line.
    current: Current | None = None
    competing: Collection[str] = ()  # the clusters that may be current, unless exactly one is
    doubts: tuple[str, ...] = ()  # why there may be backups that are not listed


@dataclass(frozen=True, slots=True)
class Bootstrap:
    """Start an empty cluster."""


@dataclass(frozen=True, slots=True)
class Restore:
    """Restore the latest state of this cluster."""

    cluster: str


@dataclass(frozen=True, slots=True)
class Wait:
    """Stay unready, and check again. The reason ends with what resolves it."""

    reason: str


Decision = Bootstrap | Restore | Wait


def decide(inspection: Inspection, members: Sequence[Member], *, requires_tokens: bool) -> Decision:
    """`members` are the configured ones, and `requires_tokens` is whether this node has `--auth tokens`."""
    if inspection.doubts:
        return Wait(f"{'; '.join(inspection.doubts)}. {manual_restore('--from URL')}")
    options = inspection.options
    if names := ", ".join(sorted(inspection.competing)):
        return Wait(
            f"the backup store has several clusters that may be current: {names}. Compare them with `raftkv "
            f"backup status {options}`, and delete those that nobody needs with `raftkv backup "
            f"remove-cluster ID {options}`, and likewise in any mirror. That is possible an hour after a "
            "cluster has stopped. "
            f"{manual_restore(f'{options} --cluster ID')}"
        )
    if (found := inspection.current) is None:
        return Bootstrap()
    manually = manual_restore(f"{options} --cluster {found.cluster}")
    if found.members and _addresses(found.members) != _addresses(members):
        return Wait(
            f"the backups belong to cluster {found.cluster} with the members {_addresses(found.members)}, "
            f"but this node was started with {_addresses(members)}. If this is another deployment, set "
            "--snapshots to a backup store of its own. Otherwise, start exactly those members, with the same "
            f"--member list and without --join. {manually}"
        )
    if found.doubts or not found.members:
        doubts = "; ".join(found.doubts) or "neither a snapshot nor its log can be read"
        return Wait(
            f"the backup of cluster {found.cluster} may be missing writes: {doubts}. "
            f"{manual_restore(f'--from URL --cluster {found.cluster}')}"
        )
    if found.needs_auth_flag and not requires_tokens:
        return Wait(
            f"the backup of cluster {found.cluster} has tokens, but this node would serve every key without "
            "one. Start the nodes with --auth tokens (`raftkv up`: --auth). With Helm, set "
            "auth.enabled=true, and then delete the waiting pods"
        )
    return Restore(found.cluster)


def manual_restore(options: str) -> str:
    """Returns the advice that resolves a wait. A waiting node has already created files in its directory,
    and a restore overwrites nothing."""
    return (
        "To restore manually instead, stop the nodes, move their new data directories aside, and run `raftkv "
        f"backup restore {options} --data-dir DIR` with the nodes' --member and --snapshots options. Then "
        "give each node its subdirectory of DIR. On Kubernetes, run `raftkv kubernetes recover`"
    )


def _addresses(members: Iterable[Member]) -> str:
    return ", ".join(sorted(f"{member.name}={member.peer}" for member in members))
