"""Coordinates machines that each restore one member of a cluster, through two kinds of objects in a store.

    <new cluster>.restore            RestorePlan: which state, and who the members are. The first machine
                                     decides; the others follow, even if the store has grown meanwhile
    <new cluster>.<member>.claim     Claim: one disk has become this member. It may start only after that

Both are written once and never change. So each member can be restored only once. If it loses its disk later,
a second copy of the old state would lack its votes and newest entries, and could help elect a leader that
lacks acknowledged writes. The error says how to replace the member.

An interrupted restore can continue: `restore-unfinished` on the disk has the id that the claim records.

An automatic restore needs no claims, because its plan names the members' disks.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from raftkv.backup.buckets.bucket import Bucket
from raftkv.backup.layout.lineage import Fork
from raftkv.backup.reading.recovery import Recovered, Target
from raftkv.errors import BadRequest, MemberExists, SnapshotDamaged, SnapshotMissing, StoreUnavailable
from raftkv.model import AutomaticRestore, DiscardedBackup, Membership

T = TypeVar("T")

_NOT_WRITABLE: Final = ("full", "no_caps", "refused", "io")  # A read-only file system gives "io".


class RestorePlan(msgspec.Struct, frozen=True, omit_defaults=True):
    """`asked` is the requested target. `target` is the exact state that it resolved to, and never changes its
    meaning. `state_hash` is that state's hash in hex, or "" if unknown. `is_copy` is set if the new cluster
    runs alongside the old one (`--copy`) instead of replacing it. `is_automatic` is set if
    `--auto-restore` has chosen the state, and not an operator. `source_as_of_ms` is then the old cluster's
    latest heartbeat, and `restored` goes into the new membership if all members support it. So does
    `discarded`, from an operator's restore.
    """

    membership: Membership
    asked: Target
    target: Target
    state_hash: str
    is_copy: bool = False
    is_automatic: bool = False
    source_as_of_ms: int = 0
    restored: AutomaticRestore | None = None
    discarded: tuple[DiscardedBackup, ...] = ()


class Claim(msgspec.Struct, frozen=True):
    """`claimant` is the id of the restore that has created a member. The other fields are for messages."""

    claimant: str
    host: str
    directory: str


class Records:
    """Keeps plans and claims in the `source`, the one store that all machines are known to share.

    If that is read-only or full, they go to the `fallback`, the new cluster's store. That can differ from one
    machine to the next, so a writer reads both stores afterwards: of two concurrent writers, at least one
    sees the other.
    """

    def __init__(self, source: Bucket, fallback: Bucket | None, report: Callable[[str], None]) -> None:
        self._source = source
        self._fallback = fallback
        self._report = report
        self._required = [source]  # Until it is needed, the fallback may be out of reach.

    def read(self, name: str, kind: type[T]) -> list[T]:
        """Returns the record from each store that has it."""
        found = []
        for bucket in filter(None, (self._source, self._fallback)):
            try:
                with suppress(SnapshotMissing):
                    found.append(_decode(bucket, name, kind))
            except StoreUnavailable:
                if bucket in self._required:
                    raise
        return found

    def create(self, name: str, record: RestorePlan | Claim) -> None:
        """Leaves an existing record as it is. Raises StoreUnavailable."""
        data = msgspec.json.encode(record)
        with suppress(FileExistsError):
            try:
                self._source.create(name, data)
            except StoreUnavailable as error:
                if error.reason not in _NOT_WRITABLE:
                    raise
                self._fall_back(error).create(name, data)

    def _fall_back(self, error: StoreUnavailable) -> Bucket:
        if self._fallback is None:
            advice = (
                "the machines need a writable backup store to agree on the restore point: specify one with "
                "--snapshots"
            )
            raise StoreUnavailable(f"{advice}: {error}", reason=error.reason) from error
        if self._fallback not in self._required:
            self._fallback.prepare()
            self._required.append(self._fallback)
            self._report(
                "note: the source takes no writes, so the machines agree on the state in "
                f"{self._fallback.url}. All of them must see the same store there"
            )
        return self._fallback


def read_plan(
    records: Records, membership: Membership, target: Target, *, is_copy: bool = False
) -> RestorePlan | None:
    """Returns the new cluster's plan, or None. Raises BadRequest if it was made for a different request."""
    plans = records.read(f"{membership.cluster}.restore", RestorePlan)
    if not plans:
        return None
    plan, *others = plans
    if any(other != plan for other in others):
        raise BadRequest(
            f"two machines have begun to restore cluster {membership.cluster} differently: restore all "
            "members again with a different --new-cluster-id"
        )
    if plan.is_copy != is_copy:
        raise BadRequest(
            f"pass --copy on every machine that restores cluster {membership.cluster}, or on none"
        )
    if plan.membership.level != membership.level:
        raise BadRequest(
            f"cluster {membership.cluster} is being restored with another release: use the same everywhere"
        )
    for label, planned, requested in (
        ("members", plan.membership, membership),
        ("state", plan.asked, target),
    ):
        if planned != requested:
            raise BadRequest(
                f"cluster {membership.cluster} is being restored with different {label}: pass the same "
                "--member list and the same restore point options on each machine, or a different "
                "--new-cluster-id on all"
            )
    return plan


def automatic_plan(bucket: Bucket, cluster: str) -> RestorePlan | None:
    """Returns the cluster's plan if `--auto-restore` has created it."""
    try:
        plan = _decode(bucket, f"{cluster}.restore", RestorePlan)
    except SnapshotMissing:
        return None
    return plan if plan.is_automatic else None


def record_forks(bucket: Bucket, cluster: str, forks: Iterable[Fork]) -> None:
    """Links a downloaded cluster to earlier downloads. `forks` are the automatic restores that led to it, the
    latest first. Their plans name no members, because nobody is to follow them."""
    for fork in forks:
        target = Target(cluster=fork.cluster, to_index=fork.index)
        plan = RestorePlan(
            Membership(cluster, (), ()), target, target, "", is_automatic=True, source_as_of_ms=fork.as_of_ms
        )
        with suppress(FileExistsError):
            bucket.create(f"{cluster}.restore", msgspec.json.encode(plan))
        cluster = fork.cluster


def make_plan(
    records: Records,
    membership: Membership,
    target: Target,
    recovered: Recovered,
    *,
    is_copy: bool = False,
    is_automatic: bool = False,
    source_as_of_ms: int = 0,
    discarded: tuple[DiscardedBackup, ...] = (),
) -> RestorePlan:
    """Stores and returns a plan for `recovered`, or returns the plan that another machine stored first."""
    restored = None
    if is_automatic:
        written_ms = recovered.last_write_ms
        restored = AutomaticRestore(
            time.time_ns() // 1_000_000,
            recovered.machine.revision,
            written_ms,
            max(source_as_of_ms, written_ms),
        )
    plan = RestorePlan(
        membership,
        target,
        recovered.target,
        recovered.machine.state_hash.hex(),
        is_copy,
        is_automatic,
        source_as_of_ms,
        restored,
        discarded,
    )
    records.create(f"{membership.cluster}.restore", plan)
    return read_plan(records, membership, target, is_copy=is_copy) or plan


def check_matches_plan(plan: RestorePlan, recovered: Recovered) -> None:
    """Raises SnapshotDamaged if this machine restored a different state than the one that made the plan."""
    state_hash = recovered.machine.state_hash.hex()
    if plan.state_hash != state_hash:
        raise SnapshotDamaged(
            f"cluster {plan.membership.cluster} is being restored with state hash {plan.state_hash}, but the "
            f"backup now produces {state_hash}: restore all members again with a different --new-cluster-id"
        )


def refuse_if_claimed(records: Records, cluster: str, name: str, claimant: str | None) -> None:
    """Raises MemberExists if another disk has become this member."""
    for claim in records.read(f"{cluster}.{name}.claim", Claim):
        if claim.claimant != claimant:
            raise MemberExists(
                f"{name} of cluster {cluster} was restored already, into {claim.directory} on {claim.host}. "
                "A second copy would be a member that has forgotten its votes and newest entries. If that "
                f"disk is lost, start {name} with an empty data directory and run: raftkv member replace "
                f"{name}"
            )


def claim_member(records: Records, cluster: str, name: str, claimant: str, directory: Path) -> None:
    """Raises MemberExists if another disk has become this member. After StoreUnavailable it is safe to try
    again."""
    claim = Claim(claimant, socket.gethostname(), str(directory.absolute()))
    records.create(f"{cluster}.{name}.claim", claim)
    refuse_if_claimed(records, cluster, name, claimant)


def _decode(bucket: Bucket, name: str, kind: type[T]) -> T:
    data = bucket.read(name)
    try:
        return msgspec.json.decode(data, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise SnapshotDamaged(
            f"{name} in {bucket.url} can't be read: {error}. Restore all members again with a different "
            "--new-cluster-id"
        ) from error
