"""Coordinates machines that each restore one member of a cluster, through two kinds of objects in its store.

    <new cluster>.restore            Plan: which state, and who the members are. The first machine decides;
                                     the others follow, even if the store has grown meanwhile
    <new cluster>.<member>.claim     Claim: one disk has become this member. It may start only after that

Both are written once and never change. So each member can be restored only once. If it loses its disk later,
a second copy of the old state would lack its votes and newest entries, and could help elect a leader that
lacks acknowledged writes. The error says how to replace the member.

An interrupted restore can continue: `restore-unfinished` on the disk has the id that the claim records.
"""

from __future__ import annotations

import socket
from pathlib import Path
from typing import TypeVar

import msgspec

from raftkv.backup.bucket import Bucket
from raftkv.backup.recovery import Recovered, Target
from raftkv.errors import BadRequest, MemberExists, SnapshotDamaged, SnapshotMissing
from raftkv.model import Membership

T = TypeVar("T")


class Plan(msgspec.Struct, frozen=True):
    """`asked` is the requested target. `target` is the exact state that it resolved to, and never changes its
    meaning. `state_hash` is that state's hash in hex, or "" if unknown.
    """

    membership: Membership
    asked: Target
    target: Target
    state_hash: str


class Claim(msgspec.Struct, frozen=True):
    """`host` and `directory` are only for error messages."""

    claimant: str
    host: str
    directory: str


def read_plan(bucket: Bucket, membership: Membership, target: Target) -> Plan | None:
    """Returns the new cluster's plan, or None. Raises BadRequest if it was made for a different request."""
    try:
        plan = _decode(bucket, f"{membership.cluster}.restore", Plan)
    except SnapshotMissing:
        return None
    for label, planned, requested in (
        ("members", plan.membership, membership),
        ("state", plan.asked, target),
    ):
        if planned != requested:
            raise BadRequest(
                f"cluster {membership.cluster} is being restored with other {label}: give the same --member "
                "list and the same options for the state on each machine, or another --new-cluster-id on all"
            )
    return plan


def make_plan(bucket: Bucket, membership: Membership, target: Target, recovered: Recovered) -> Plan:
    """Stores and returns a plan for `recovered`, or returns the plan that another machine stored first."""
    plan = Plan(membership, target, recovered.target, recovered.machine.state_hash.hex())
    try:
        bucket.create(f"{membership.cluster}.restore", msgspec.json.encode(plan))
    except FileExistsError:
        return read_plan(bucket, membership, target) or plan
    return plan


def check_matches_plan(plan: Plan, recovered: Recovered) -> None:
    """Raises SnapshotDamaged if this machine restored a different state than the one that made the plan."""
    state_hash = recovered.machine.state_hash.hex()
    if plan.state_hash != state_hash:
        raise SnapshotDamaged(
            f"cluster {plan.membership.cluster} is being restored with state hash {plan.state_hash}, and the "
            f"store gives {state_hash} now: restore all members anew, with another --new-cluster-id"
        )


def refuse_if_claimed(bucket: Bucket, cluster: str, name: str, claimant: str | None) -> None:
    """Raises MemberExists if another disk has become this member."""
    try:
        claim = _decode(bucket, f"{cluster}.{name}.claim", Claim)
    except SnapshotMissing:
        return
    if claim.claimant != claimant:
        raise MemberExists(
            f"{name} of cluster {cluster} was restored already, into {claim.directory} on {claim.host}. A "
            f"second copy would be a member that has forgotten its votes and newest entries. If that disk is "
            f"lost, start {name} with an empty data directory and run: raftkv member replace {name}"
        )


def claim_member(bucket: Bucket, cluster: str, name: str, claimant: str, directory: Path) -> None:
    """Raises MemberExists if another disk has become this member. After StoreUnavailable it is safe to try
    again."""
    claim = Claim(claimant, socket.gethostname(), str(directory.absolute()))
    try:
        bucket.create(f"{cluster}.{name}.claim", msgspec.json.encode(claim))
    except FileExistsError:
        refuse_if_claimed(bucket, cluster, name, claimant)


def _decode(bucket: Bucket, name: str, kind: type[T]) -> T:
    data = bucket.read(name)
    try:
        return msgspec.json.decode(data, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise SnapshotDamaged(
            f"{name} in {bucket.url} can't be read: {error}. Restore all members anew, with another "
            "--new-cluster-id"
        ) from error
