"""Decides what members with `--auto-restore` do once all of them have proved to be empty. PURE.

    the backup store                                        decision
    has no backup, and neither has its mirror               Bootstrap
    has one current cluster, with exactly these members     Restore
    anything else                                           Wait

A cluster is *current* unless another has replaced it, or may have writes that it is missing
(`Survey.branches`). Nobody watches an automatic restore, so whatever would be a warning or a question for
an operator is a reason to wait.

`raftkv/restore/inspection.py` reads the facts from the stores.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, assert_never

from raftkv.model import Member, Membership
from raftkv.node.protections import ProtectionSettings

LOST_MIRROR: Final = "If the mirror is permanently lost, start the nodes with --mirror none"


@dataclass(frozen=True, slots=True)
class Empty:
    """Neither the store nor its mirror has a backup."""


@dataclass(frozen=True, slots=True)
class Incomplete:
    """There may be backups that the store doesn't list."""

    reasons: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Competing:
    """The clusters that may be current, unless exactly one is."""

    clusters: Collection[str]


@dataclass(frozen=True, slots=True)
class Current:
    """The only current cluster in a store."""

    cluster: str
    members: tuple[Member, ...] = ()  # its latest members; empty if its backup is unreadable
    is_mirror_missing: bool = False  # It had a mirror, and this node's `--mirror` is empty.
    possible_losses: tuple[str, ...] = ()  # what a manual restore would reject, or warn of
    membership: Membership | None = None  # its latest one, which has its protections


@dataclass(frozen=True, slots=True)
class Inspection:
    """What a member has found in its store, apart from declared copies."""

    options: str  # These open that store on the command line.
    found: Empty | Incomplete | Competing | Current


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


def decide(
    inspection: Inspection, members: Sequence[Member], protections: ProtectionSettings | None = None
) -> Decision:
    """`members` and `protections` are this node's settings."""
    options = inspection.options
    match inspection.found:
        case Empty():
            return Bootstrap()
        case Incomplete(reasons):
            return Wait(f"{'; '.join(reasons)}. {manual_restore('--from URL')}")
        case Competing(clusters):
            return Wait(
                f"the backup store has several clusters that may be current: {', '.join(sorted(clusters))}. "
                f"Compare them with `raftkv backup status {options}`, and delete those that nobody needs "
                f"with `raftkv backup remove-cluster ID {options}`, and likewise in any mirror. That is "
                f"possible an hour after a cluster has stopped. {manual_restore(f'{options} --cluster ID')}"
            )
        case Current() as current:
            decision = _decide_on(current, options, members)
            if isinstance(decision, Restore) and protections and (old := current.membership):
                omissions = protections.omissions(old, is_disk_encrypted=old.protections.encrypts_disks)
                return Wait(omissions) if omissions else decision
            return decision
        case other:
            assert_never(other)


def _decide_on(found: Current, options: str, members: Sequence[Member]) -> Decision:
    manually = manual_restore(f"{options} --cluster {found.cluster}")
    if found.members and _addresses(found.members) != _addresses(members):
        return Wait(
            f"the backups belong to cluster {found.cluster} with the members {_addresses(found.members)}, "
            f"but this node was started with {_addresses(members)}. If this is another deployment, set "
            "--snapshots to a backup store of its own. Otherwise, start exactly those members, with the same "
            f"--member list and without --join. {manually}"
        )
    if found.is_mirror_missing or found.possible_losses or not found.members:
        missing = [f"its mirror was not found: check that it is mounted. {LOST_MIRROR}"]
        reasons = [*missing, *found.possible_losses] if found.is_mirror_missing else found.possible_losses
        doubts = "; ".join(reasons) or "neither a snapshot nor its log can be read"
        return Wait(
            f"the backup of cluster {found.cluster} may be missing writes: {doubts}. "
            f"{manual_restore(f'--from URL --cluster {found.cluster}')}"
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
