"""Both ends of a handshake."""

from __future__ import annotations

from collections.abc import Sequence

from raftkv.model import Identity, Member, Membership
from raftkv.node.peers.admission import AdmissionState, admit
from raftkv.node.peers.handshake import (
    Acceptor,
    Dialer,
)

SECRET = b"a secret of the cluster, 32 bytes"
MEMBERS = tuple(Member(f"n{i}", f"10.0.0.{i}:8401", f"http://10.0.0.{i}:8400") for i in (1, 2, 3))
CLUSTER = "c" * 32
MEMBERSHIP = Membership(CLUSTER, MEMBERS, tuple((f"n{i}", str(i) * 32) for i in (1, 2, 3)))


def admission_state(name: str, *, formed: bool = False, instance: str = "") -> AdmissionState:
    identity = Identity(name, instance or name[-1] * 32, CLUSTER if formed else "")
    return AdmissionState(identity, MEMBERSHIP if formed else None, MEMBERS)


def dialer(
    state: AdmissionState, *, target: str = "n2", secret: bytes = SECRET, nonce: bytes = b"d" * 32
) -> Dialer:
    return Dialer(
        secret=secret,
        nonce=nonce,
        hello=state.hello(target=target, release="0"),
        check_admission=lambda hello: admit(hello, state.identity, state.membership, state.initial_members),
    )


def acceptor(
    state: AdmissionState, *, secrets: Sequence[bytes] = (SECRET,), nonce: bytes = b"a" * 32
) -> Acceptor:
    return Acceptor(
        secrets=secrets,
        nonce=nonce,
        introduce=lambda name: state.hello(target=name, release="0"),
        check_admission=lambda hello: admit(hello, state.identity, state.membership, state.initial_members),
    )
