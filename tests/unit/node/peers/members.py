"""A sample membership, and the greetings of its members."""

from __future__ import annotations

import msgspec

from raftkv.model import Identity, Member, Membership
from raftkv.node.peers.admission import Hello
from raftkv.node.peers.known_members import KnownMembers
from raftkv.raft.protocol import PROTOCOL

MEMBERS = tuple(Member(f"n{i}", f"10.0.0.{i}:8401", f"http://10.0.0.{i}:8400") for i in (1, 2, 3))
FOUNDING = Membership("c" * 32, MEMBERS, tuple((f"n{i}", str(i) * 32) for i in (1, 2, 3)))


def hello(name: str, instance: str, cluster: str = "") -> Hello:
    return Hello(PROTOCOL, "0", cluster, name, instance, "n1")


def known() -> KnownMembers:
    members = KnownMembers(MEMBERS, None, joining=False)
    members.learn(FOUNDING)
    members.effective = FOUNDING
    return members


OWN = Identity("n1", "1" * 32, FOUNDING.cluster)
N4 = Member("n4", "10.0.0.4:8401", "http://10.0.0.4:8400")


def hello_of(member: Member, **fields) -> Hello:
    usual = hello(member.name, member.name[1] * 32, FOUNDING.cluster)
    return msgspec.structs.replace(usual, **{"me": member, "process": "first", **fields})
