"""etcd's `Cluster` service and `MoveLeader`, on top of raftkv's membership changes.

A new member is always a learner first. If it was added as a voter, it is promoted once it has caught up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final
from urllib.parse import urlsplit

from raftkv.api.etcd import errors
from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.conversions import header, member_id
from raftkv.api.etcd.errors import EtcdError
from raftkv.api.pipeline.request import Request
from raftkv.errors import ChangeInFlight, NotCaughtUp, QuorumAtRisk
from raftkv.net.addresses import parse_peer
from raftkv.raft.membership import Change, Promote, Redirect, Remove, Reserve
from raftkv.raft.status import PeerStatus
from raftkv.service.kv_service import KVService
from raftkv.service.reads.barrier import LINEARIZABLE
from raftkv.system.clock import seconds_until

RETRY_S: Final = 0.05  # the interval between attempts, while another change is in flight


async def list_members(request: Request, message: pb.MemberListRequest) -> pb.MemberListResponse:
    if message.linearizable:
        await request.read_barrier(LINEARIZABLE)
    return pb.MemberListResponse(header=header(request.service), members=_members(request.service))


async def add(request: Request, message: pb.MemberAddRequest) -> pb.MemberAddResponse:
    service = request.service
    service.check_leads()
    peer = _free_address(service, message.peerURLs)
    # etcd's request has no name, so `Reserve` adds the member by its address, under a placeholder name.
    await _change(request, Reserve(peer, promote=not message.isLearner))
    added = next((entry for entry in service.consensus.status().peers if entry.peer == peer), None)
    if added is None:  # another request has removed it already
        raise EtcdError(errors.NO_MEMBER)
    return pb.MemberAddResponse(
        header=header(service), member=_member(service, added), members=_members(service)
    )


async def update(request: Request, message: pb.MemberUpdateRequest) -> pb.MemberUpdateResponse:
    service = request.service
    member = _find_at_leader(service, message.ID)
    peer = _free_address(service, message.peerURLs, owner=member.name)
    if peer != member.peer:
        # `Redirect` changes a member's Raft address.
        change = Redirect(member.name, peer)
        voters = [entry for entry in service.consensus.status().peers if entry.role != "learner"]
        if member.name == service.name and len(voters) > 1:
            # Followers could not respond to a leader at its new address, so another member must take over.
            # The dry run keeps a change that would be rejected from moving the leadership.
            await _change(request, change, dry_run=True)
            await service.transfer_leadership(None)
        await _change(request, change)
    return pb.MemberUpdateResponse(header=header(service), members=_members(service))


async def remove(request: Request, message: pb.MemberRemoveRequest) -> pb.MemberRemoveResponse:
    await _change(request, Remove(_find_at_leader(request.service, message.ID).name))
    return pb.MemberRemoveResponse(header=header(request.service), members=_members(request.service))


async def promote(request: Request, message: pb.MemberPromoteRequest) -> pb.MemberPromoteResponse:
    member = _find_at_leader(request.service, message.ID)
    if member.role != "learner":
        raise EtcdError(errors.NOT_A_LEARNER)
    await _change(request, Promote(member.name))
    return pb.MemberPromoteResponse(header=header(request.service), members=_members(request.service))


async def move_leader(request: Request, message: pb.MoveLeaderRequest) -> pb.MoveLeaderResponse:
    member = _find_at_leader(request.service, message.targetID, missing=errors.BAD_TRANSFEREE)
    if member.role == "learner":
        raise EtcdError(errors.BAD_TRANSFEREE)
    await request.service.transfer_leadership(member.name)
    return pb.MoveLeaderResponse(header=header(request.service))


async def _change(request: Request, change: Change, *, dry_run: bool = False) -> None:
    """Changes the membership, and reports a rejection with the message that etcd has for it."""
    try:
        await _change_when_idle(request, change, dry_run=dry_run)
    except NotCaughtUp as error:
        raise EtcdError(errors.LEARNER_NOT_READY) from error
    except QuorumAtRisk as error:
        peers = request.service.consensus.status().peers
        has_voter_down = any(peer.role != "learner" and not peer.reachable for peer in peers)
        raise EtcdError(errors.UNHEALTHY if has_voter_down else errors.TOO_FEW_STARTED) from error


async def _change_when_idle(request: Request, change: Change, *, dry_run: bool) -> None:
    """Makes the change once no other change is in flight. raftkv promotes a new voter automatically in a
    second change, which etcd clients don't expect, so they would not retry after a ChangeInFlight error."""
    while True:
        try:
            await request.service.change_membership(change, dry_run=dry_run, deadline=request.deadline)
        except ChangeInFlight:
            if seconds_until(request.deadline) <= RETRY_S:
                raise
            await asyncio.sleep(RETRY_S)
            request.recheck_rights()
        else:
            return


def _members(service: KVService) -> list[pb.Member]:
    members = [_member(service, peer) for peer in service.consensus.status().peers]
    return sorted(members, key=lambda member: member.ID)


def _member(service: KVService, peer: PeerStatus) -> pb.Member:
    """As in etcd, a member that has not started has neither a name nor a client URL, and has the role
    that it was added with.

    The Raft port does not speak HTTP, but tools such as kubeadm look a member up by its whole URL."""
    is_future_voter = not peer.client_url and peer.name in service.leadership.promoting
    scheme = "https" if service.has_peer_tls else "http"
    return pb.Member(
        ID=member_id(service, peer.name),
        name=peer.name if peer.client_url else "",
        peerURLs=[f"{scheme}://{peer.peer}"],
        clientURLs=[peer.client_url] if peer.client_url else [],
        isLearner=peer.role == "learner" and not is_future_voter,
    )


def _find_at_leader(service: KVService, member: int, missing: str = errors.NO_MEMBER) -> PeerStatus:
    """Finds a member. This must run on the leader, because a follower may not know a new member yet."""
    service.check_leads()
    for entry in service.consensus.status().peers:
        if member_id(service, entry.name) == member:
            return entry
    raise EtcdError(missing)


def _free_address(service: KVService, urls: Sequence[str], owner: str = "") -> str:
    """Returns the Raft address in `urls`, unless a member other than `owner` has it."""
    try:
        (url,) = map(urlsplit, urls)
        peer = parse_peer(url.netloc)
    except ValueError:
        raise EtcdError(errors.BAD_PEER_URLS) from None
    if url.scheme not in ("http", "https") or url.path:
        raise EtcdError(errors.BAD_PEER_URLS)
    if any(entry.peer == peer and entry.name != owner for entry in service.consensus.status().peers):
        raise EtcdError(errors.PEER_URL_EXISTS)
    return peer
