"""The rules for admitting a peer that has proven the cluster secret (`handshake.py`). No I/O.

The secret does not show that a peer is the member that it claims to be. A node with an empty or a copied disk
knows the secret too, but lacks the votes and entries that the real member has acknowledged. So each end
introduces itself with a `Hello`, which the other compares with the membership. A `Rejection` tells the
operator what to do.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated

import msgspec

from raftkv.levels import LEVEL_MIN
from raftkv.model import Identity, Member, Membership
from raftkv.node.peers import frames
from raftkv.raft import protocol

REASON_CHARACTERS_MAX = 4096
DUPLICATE = "duplicate"  # the code of a rejection; see `check_duplicate`
UNRECORDED_DISK = ""  # the instance of a member that was added, until the leader has recorded its disk

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
_Instance = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]
_Cluster = Annotated[str, msgspec.Meta(pattern=r"\A(?:[0-9a-f]{32})?\Z")]


class Hello(msgspec.Struct, frozen=True, array_like=True):
    """How one end of a connection introduces itself.

    `target` is the node that the sender means to reach, and `me` holds the addresses that the sender was
    started with. It supports the protocols from `protocol_min` to `protocol`, and versions of the frame
    format up to `frame_form`. `process` is a random ID of this run of the node. The fields are positional,
    and the later ones have defaults, so that a release that is too old can still be told why.

    Before the cluster has formed, `cluster` is empty, `members` lists the configured members by name, and
    `joining` says that the sender waits to be added to an existing cluster. Afterwards, `membership` is the
    latest one that the sender's log has committed.
    """

    protocol: int
    release: Annotated[str, msgspec.Meta(max_length=64)]
    cluster: _Cluster
    name: _Name
    instance: _Instance
    target: _Name
    members: tuple[Member, ...] = ()
    membership: Membership | None = None
    me: Member | None = None
    joining: bool = False
    protocol_min: int = 1
    frame_form: int = 1
    process: Annotated[str, msgspec.Meta(max_length=64)] = ""
    has_leader: bool = False
    auto_restore: bool = False


class Rejection(msgspec.Struct, frozen=True, array_like=True):
    """Why one node rejects another. `code` is stable, and `reason` tells an operator what to do.

    `proven` means that two processes are known to run as the same member, so a restart is ruled out.
    """

    code: Annotated[str, msgspec.Meta(max_length=64)]
    reason: Annotated[str, msgspec.Meta(max_length=REASON_CHARACTERS_MAX)]
    proven: bool = False


@dataclass(frozen=True, slots=True)
class AdmissionState:
    """What a node knows when it decides whether to admit a peer.

    `membership` is the latest committed one. It is None until the node has formed, and the configured
    `initial_members` count instead. `effective` is the latest one in the log, committed or not. `reported`
    holds newer ones that peers have sent. `departing` has the disks of removed members that are finishing
    their requests.
    """

    identity: Identity
    membership: Membership | None
    initial_members: tuple[Member, ...]
    effective: Membership | None = None
    joining: bool = False
    reported: tuple[Membership, ...] = ()
    departing: frozenset[str] = frozenset()
    has_leader: bool = False
    auto_restore: bool = False

    def hello(self, *, target: str, release: str, process: str = "") -> Hello:
        identity = self.identity
        formed = bool(identity.cluster)
        members = () if formed else tuple(sorted(self.initial_members, key=lambda m: m.name))
        own = next((member for member in self.initial_members if member.name == identity.name), None)
        return Hello(
            protocol=protocol.PROTOCOL,
            release=release,
            cluster=identity.cluster,
            name=identity.name,
            instance=identity.instance,
            target=target,
            members=members,
            membership=self.membership if formed else None,
            me=own,
            joining=self.joining and not formed,
            protocol_min=LEVEL_MIN,
            frame_form=frames.FORM,
            process=process,
            has_leader=self.has_leader,
            auto_restore=self.auto_restore,
        )


def check_admission(hello: Hello, admission_state: AdmissionState) -> Rejection | None:
    """Admits the peer if `admit` does so under any membership that may be current.

    Those are this node's own and any newer ones that peers report, so a node that was away admits the members
    that were added in the meantime. A reported membership can only admit a peer, never exclude one.

    Returns None to admit the peer. A removed member is admitted too while it is `departing`.
    """
    identity = admission_state.identity
    committed, effective = admission_state.membership, admission_state.effective
    if committed is None:
        initial = admission_state.initial_members
        return admit(hello, identity, membership=None, initial=initial, joining=admission_state.joining)
    if hello.instance in admission_state.departing and hello.target == identity.name:
        return None
    own = [committed]
    if effective is not None and effective.version > committed.version:
        own = [effective, committed]  # If all reject the peer, the reason for the first is reported.
    reported = [
        membership
        for membership in (hello.membership, *admission_state.reported)
        if membership and membership.version > committed.version
    ]
    rejections = [admit(hello, identity, view, initial=()) for view in (*own, *reported)]
    return None if None in rejections else rejections[0]


def admit(
    hello: Hello,
    own: Identity,
    membership: Membership | None,
    initial: tuple[Member, ...],
    *,
    joining: bool = False,
) -> Rejection | None:
    """Returns None if the peer is the member that it claims to be, or else the first rule that it breaks.

    A node that has not formed yet has no `membership`. It admits every initial member, and every member of a
    cluster that includes it, which is how it learns of its cluster (`forming.py`).
    """
    own_name, peer = own.name, hello.name
    if peer == own_name:
        return Rejection(
            "own_name",
            f"a node called {peer} is dialing the node {own_name}: give each node a unique name, and check "
            "that no member's address points back to the node itself",
        )
    if hello.target != own_name:
        return Rejection(
            "wrong_target",
            f"{peer} dialed {hello.target} but reached {own_name}: correct the raft address of "
            f"{hello.target} in the members that {peer} was given",
        )
    if own.cluster and hello.cluster and own.cluster != hello.cluster:
        return Rejection(
            "other_cluster",
            f"{peer} belongs to cluster {hello.cluster}, {own_name} to cluster {own.cluster}: correct the "
            "members or the data directory of the one that is misconfigured",
        )
    rejection = _admit_protocol(hello, own_name, membership)
    if rejection is not None:
        return rejection
    if membership is None:
        return _admit_unformed(hello, own, initial, joining)
    return _admit_formed(hello, own_name, membership)


def accepts_disk(membership: Membership, name: str, instance: str) -> bool:
    """Whether `name` is a member, either with this disk or with one that is yet to be recorded."""
    return membership.instance(name) in (instance, UNRECORDED_DISK)


def _admit_protocol(hello: Hello, own_name: str, membership: Membership | None) -> Rejection | None:
    peer, oldest, newest = hello.name, hello.protocol_min, hello.protocol
    if membership is not None and newest < membership.level:
        return Rejection(
            "old_release",
            f"cluster {membership.cluster} has reached protocol level {membership.level}, but {peer} "
            f"supports at most level {newest} (release {hello.release}): upgrade {peer}",
        )
    if newest < LEVEL_MIN:
        return Rejection(
            "other_protocol",
            f"{peer} runs release {hello.release} (protocol level {newest}), which is too old for "
            f"{own_name}. {protocol.WAYS_TO_UPGRADE}",
        )
    if oldest > protocol.PROTOCOL:
        return Rejection(
            "other_protocol",
            f"{peer} supports protocol levels {oldest} to {newest} (release {hello.release}), but {own_name} "
            f"supports at most level {protocol.PROTOCOL}: upgrade {own_name}, one release at a time",
        )
    return None


def _admit_unformed(
    hello: Hello, own: Identity, initial: tuple[Member, ...], joining: bool
) -> Rejection | None:
    """The rules of a node that belongs to no cluster yet."""
    own_name = own.name
    if hello.membership is not None and accepts_disk(hello.membership, own_name, own.instance):
        return None  # The peer's cluster has this node as a member.
    if not hello.cluster and (joining or hello.joining):
        joiner = own_name if joining else hello.name
        return Rejection(
            "joining",
            f"{joiner} was started with --join: it is waiting for an existing cluster, and will not "
            f"bootstrap one with {hello.name if joining else own_name}, which has not formed",
        )
    if joining:
        return Rejection(
            "not_added",
            f"{own_name} is waiting to be added to the cluster of {hello.name}: raftkv member add "
            f"{own_name} …, or raftkv member replace {own_name} if it is a member that has lost its disk",
        )
    if hello.name not in {member.name for member in initial}:
        return Rejection(
            "unknown_name",
            f"{own_name} was started without a member {hello.name} (it knows {_listed(initial)}): "
            "start every node with the same members",
        )
    if not hello.cluster and tuple(hello.members) != tuple(sorted(initial, key=lambda m: m.name)):
        return Rejection(
            "other_members",
            f"{hello.name} was started with the members {_listed(hello.members)}, {own_name} with "
            f"{_listed(initial)}: give every node the same names, raft addresses and client URLs",
        )
    return None


def _admit_formed(hello: Hello, own_name: str, membership: Membership) -> Rejection | None:
    """The rules of a member: the peer must be one too, on the disk that the membership names."""
    peer = hello.name
    if peer not in {member.name for member in membership.members}:
        return Rejection(
            "unknown_name",
            f"cluster {membership.cluster} has no member {peer} (it has {_listed(membership.members)}): "
            f"add {peer} to the cluster first (raftkv member add {peer} …), or correct its name",
        )
    if accepts_disk(membership, peer, hello.instance):
        return None
    known = membership.instance(peer)
    if not hello.cluster:
        return Rejection(
            "empty_disk",
            f"the disk of {peer} is empty, but cluster {membership.cluster} registered {peer} with another "
            f"disk (instance {known}): restore its data directory in its latest state, or re-admit {peer} "
            f"to the cluster (raftkv member replace {peer}, or raftkv init --replace {peer}) and then start "
            "it again. It can't rejoin automatically, because it has lost its votes and entries. If the "
            "other members have no quorum without it, see raftkv cluster recover --help",
        )
    return Rejection(
        "other_instance",
        f"{peer} runs on the disk of instance {hello.instance}, but cluster {membership.cluster} registered "
        f"it as instance {known}: start {peer} with its own data directory, not with a copy or an older one",
    )


def check_duplicate(
    hello: Hello, connected: Hello | None, both_run: Callable[[Hello], bool]
) -> Rejection | None:
    """Rejects a second process with the disk of a member that is `connected`, such as a cloned machine.

    Each would vote and acknowledge entries in the member's name, and know nothing of the other's promises.
    A member that has merely restarted looks the same while its old connection lasts. So the rejection is
    `proven` only if `both_run(hello)`.
    """
    if connected is None or connected.instance != hello.instance:
        return None
    if (connected.process, connected.me) == (hello.process, hello.me):
        return None
    where = "" if connected.me is None else f" at {connected.me.peer}"
    if not both_run(hello):
        return Rejection(
            DUPLICATE,
            f"an earlier process of {hello.name}{where} still has a connection, which is being checked. If "
            f"{hello.name} has only restarted or moved, it is admitted in a few seconds",
        )
    return Rejection(
        DUPLICATE,
        f"two processes claim to be {hello.name} with the same data directory, and the one{where} still "
        "responds. If this one runs on a copy, such as a cloned machine, stop it and delete the copy. If "
        f"the other one is the copy, it has the newer data by now: keep it, or replace {hello.name}",
        proven=True,
    )


def _listed(members: tuple[Member, ...]) -> str:
    by_name = sorted(members, key=lambda member: member.name)
    return ", ".join(f"{member.name}={member.peer},{member.client_url}" for member in by_name) or "none"
