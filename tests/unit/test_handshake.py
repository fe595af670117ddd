"""The Raft port's handshake: who is admitted, how bytes may be split, and how peers are rejected."""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Iterable, Sequence

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.model import Identity, Member, Membership, StoreIdentity
from raftkv.net.addresses import ADDRESS_BYTES_MAX
from raftkv.peers.handshake import (
    STATEMENT_BYTES_MAX,
    VERSION,
    Acceptor,
    AdmissionState,
    Dialer,
    Established,
    Event,
    HandshakeFailed,
    Hello,
    HelloReply,
    Refusal,
    Refused,
    Send,
    admit,
)
from raftkv.raft.membership import MEMBERS_MAX
from raftkv.raft.messages import NUMBER_MAX

SECRET = b"a secret of the cluster, 32 bytes"
MEMBERS = tuple(Member(f"n{i}", f"10.0.0.{i}:8401", f"http://10.0.0.{i}:8400") for i in (1, 2, 3))
CLUSTER = "c" * 32
MEMBERSHIP = Membership(CLUSTER, MEMBERS, tuple((f"n{i}", str(i) * 32) for i in (1, 2, 3)))


def admission_state(name: str, *, formed: bool = False, instance: str = "") -> AdmissionState:
    identity = Identity(name, instance or name[-1] * 32, CLUSTER if formed else "")
    return AdmissionState(identity, MEMBERSHIP if formed else None, MEMBERS)


def dialer(
    me: AdmissionState, *, target: str = "n2", secret: bytes = SECRET, nonce: bytes = b"d" * 32
) -> Dialer:
    return Dialer(
        secret=secret,
        nonce=nonce,
        hello=me.hello(target=target, release="0"),
        check_admission=lambda hello: admit(hello, me.identity, me.membership, me.initial_members),
    )


def acceptor(
    me: AdmissionState, *, secrets: Sequence[bytes] = (SECRET,), nonce: bytes = b"a" * 32
) -> Acceptor:
    return Acceptor(
        secrets=secrets,
        nonce=nonce,
        introduce=lambda name: me.hello(target=name, release="0"),
        check_admission=lambda hello: admit(hello, me.identity, me.membership, me.initial_members),
    )


def sent(events: Iterable[Event]) -> bytes:
    return b"".join(event.data for event in events if isinstance(event, Send))


def outcome(events: Iterable[Event]) -> Established | Refused | None:
    results = [event for event in events if not isinstance(event, Send)]
    assert len(results) <= 1
    return results[0] if results else None


def converse(
    calling: Dialer, called: Acceptor, *, piece_bytes: int = 1 << 20
) -> tuple[Established | Refused | None, Established | Refused | None]:
    """Runs both ends to completion, splitting each message into pieces."""
    to_acceptor, to_dialer = calling.greeting, b""
    dialer_events: list[Event] = []
    acceptor_events: list[Event] = []
    while to_acceptor or to_dialer:
        events = feed(called, to_acceptor, piece_bytes)
        acceptor_events += events
        to_dialer, to_acceptor = sent(events), b""
        events = feed(calling, to_dialer, piece_bytes)
        dialer_events += events
        to_acceptor, to_dialer = sent(events), b""
    return outcome(dialer_events), outcome(acceptor_events)


def feed(end: Dialer | Acceptor, data: bytes, piece_bytes: int) -> list[Event]:
    pieces = [data[start : start + piece_bytes] for start in range(0, len(data), piece_bytes)]
    return [event for piece in pieces for event in end.feed(piece)]


@settings(max_examples=20, deadline=None)
@given(piece_bytes=st.integers(1, 400))
def test_both_ends_agree_however_the_bytes_are_split(piece_bytes: int) -> None:
    calling, called = converse(
        dialer(admission_state("n1")), acceptor(admission_state("n2")), piece_bytes=piece_bytes
    )
    assert isinstance(calling, Established)
    assert isinstance(called, Established)
    assert calling.peer.name == "n2"
    assert called.peer.name == "n1"
    assert calling.frame_key == called.frame_key


def test_members_with_the_longest_addresses_still_greet_and_refuse_each_other() -> None:
    """If their hellos were too long, they could never connect again."""
    longest = ADDRESS_BYTES_MAX
    members = tuple(
        Member(name, f"{name:h<{longest}}", f"{name:u<{longest}}")
        for name in (f"{number}{'n' * 62}" for number in range(MEMBERS_MAX))
    )
    names = tuple(member.name for member in members)
    instances = tuple((name, "1" * 32) for name in names)
    store = StoreIdentity("file:///" + "s" * 4088, "5" * 32)
    membership = Membership(
        CLUSTER, members, instances, learners=names[1:], promoting=names[1:], store=store, index=NUMBER_MAX
    )
    for other_disk in (False, True):
        ends = [
            AdmissionState(Identity(name, ("2" if other_disk else "1") * 32, CLUSTER), membership, members)
            for name in names[:2]
        ]
        for outcome in converse(dialer(ends[0], target=names[1]), acceptor(ends[1])):
            assert isinstance(outcome, Refused if other_disk else Established)
    ends = [
        AdmissionState(Identity(name, "1" * 32, ""), None, members[skip:])
        for skip, name in enumerate(names[:2])
    ]
    events, _ = converse(dialer(ends[0], target=names[1]), acceptor(ends[1]))
    assert isinstance(events, Refused)
    assert events.refusal.code == "unknown_name"


def test_the_secret_never_crosses_the_wire_and_keys_differ_by_connection() -> None:
    keys = set()
    for nonce in (b"1" * 32, b"2" * 32):
        calling, called = dialer(admission_state("n1"), nonce=nonce), acceptor(admission_state("n2"))
        greeting = sent(called.feed(calling.greeting))
        statement = sent(calling.feed(greeting))
        events = called.feed(statement)
        assert SECRET not in calling.greeting + greeting + statement + sent(events)
        result = outcome(events)
        assert isinstance(result, Established)
        assert result.frame_key not in calling.greeting + greeting + statement + sent(events)
        keys.add(result.frame_key)
    assert len(keys) == 2


def test_dialer_with_another_secret_is_rejected() -> None:
    with pytest.raises(HandshakeFailed, match="secret"):
        converse(dialer(admission_state("n1"), secret=b"another secret"), acceptor(admission_state("n2")))


def test_acceptor_with_several_secrets_replies_with_the_dialers_secret() -> None:
    secrets = (b"the next secret", SECRET)
    for secret in secrets:
        ends = converse(
            dialer(admission_state("n1"), secret=secret), acceptor(admission_state("n2"), secrets=secrets)
        )
        assert [type(end) for end in ends] == [Established, Established]
        assert {end.secret for end in ends if isinstance(end, Established)} == {secret}
    with pytest.raises(HandshakeFailed, match="secret"):
        converse(
            dialer(admission_state("n1"), secret=b"a dropped one"),
            acceptor(admission_state("n2"), secrets=secrets),
        )


def test_acceptor_with_another_secret_is_rejected() -> None:
    """The acceptor responds anyway, as an attacker would. The dialer must reject the response."""
    calling = dialer(admission_state("n1"))
    impostor = acceptor(admission_state("n2"), secrets=[b"another secret"])
    statement = sent(calling.feed(sent(impostor.feed(calling.greeting))))
    forged = _statement_under(b"k" * 32, HelloReply(admission_state("n2").hello(target="n1", release="0")))
    assert statement
    with pytest.raises(HandshakeFailed, match="secret"):
        calling.feed(forged)


def test_replayed_handshake_fails_with_a_fresh_nonce() -> None:
    calling, called = dialer(admission_state("n1")), acceptor(admission_state("n2"))
    statement = sent(calling.feed(sent(called.feed(calling.greeting))))
    assert isinstance(outcome(called.feed(statement)), Established)

    again = acceptor(admission_state("n2"), nonce=b"b" * 32)
    again.feed(calling.greeting)
    with pytest.raises(HandshakeFailed, match="secret"):
        again.feed(statement)


def test_replayed_response_fails_with_a_fresh_nonce() -> None:
    calling, called = dialer(admission_state("n1")), acceptor(admission_state("n2"))
    greeting = sent(called.feed(calling.greeting))
    response = sent(called.feed(sent(calling.feed(greeting))))

    again = dialer(admission_state("n1"), nonce=b"e" * 32)
    again.feed(greeting)
    with pytest.raises(HandshakeFailed, match="secret"):
        again.feed(response)


def test_reflected_greeting_is_rejected_by_role() -> None:
    calling = dialer(admission_state("n1"))
    with pytest.raises(HandshakeFailed, match="role"):
        calling.feed(calling.greeting)


def test_reflected_greeting_with_the_other_role_is_rejected_by_nonce() -> None:
    calling = dialer(admission_state("n1"))
    reflected = calling.greeting.replace(b"RAFTKV\x01D", b"RAFTKV\x01A")
    with pytest.raises(HandshakeFailed, match="own greeting back"):
        calling.feed(reflected)


def test_two_ends_of_the_same_role_do_not_talk() -> None:
    with pytest.raises(HandshakeFailed, match="wrong role"):
        dialer(admission_state("n1")).feed(dialer(admission_state("n2"), nonce=b"e" * 32).greeting)
    with pytest.raises(HandshakeFailed, match="wrong role"):
        acceptor(admission_state("n1")).feed(ACCEPTOR_GREETING)


def test_response_to_another_statement_is_rejected() -> None:
    """Even with the same nonces, because the response's MAC covers the statement."""
    called = acceptor(admission_state("n2"))
    other = dialer(admission_state("n3"))
    response = sent(called.feed(sent(other.feed(sent(called.feed(other.greeting))))))
    assert response
    calling = dialer(admission_state("n1"))
    calling.feed(ACCEPTOR_GREETING)
    with pytest.raises(HandshakeFailed, match="secret"):
        calling.feed(response)


def test_reflected_statement_is_rejected() -> None:
    """The dialer's statement is returned as the response, whose MAC has a different key and input."""
    calling, called = dialer(admission_state("n1")), acceptor(admission_state("n2"))
    statement = sent(calling.feed(sent(called.feed(calling.greeting))))
    with pytest.raises(HandshakeFailed, match="secret"):
        calling.feed(statement)


def test_a_node_relayed_to_itself_is_refused() -> None:
    """A man in the middle connects n1 to its own port, so both ends have the secret."""
    calling, called = converse(dialer(admission_state("n1")), acceptor(admission_state("n1")))
    assert isinstance(called, Refused)
    assert called.refusal.code == "own_name"
    assert isinstance(calling, Refused)


def test_a_node_relayed_to_another_member_is_refused() -> None:
    calling, called = converse(dialer(admission_state("n1"), target="n2"), acceptor(admission_state("n3")))
    assert isinstance(called, Refused)
    assert called.refusal.code == "wrong_target"
    assert isinstance(calling, Refused)
    assert calling.by_peer


def test_dialer_accepts_only_the_member_that_it_dialed() -> None:
    """The acceptor checks nothing here, so the dialer must reject it."""
    me = admission_state("n3")
    careless = Acceptor(
        secrets=[SECRET],
        nonce=b"a" * 32,
        introduce=lambda name: me.hello(target=name, release="0"),
        check_admission=lambda hello: None,
    )
    calling, _ = converse(dialer(admission_state("n1"), target="n2"), careless)
    assert isinstance(calling, Refused)
    assert calling.refusal.code == "wrong_target"
    assert not calling.by_peer


def _transcript() -> tuple[bytes, bytes, bytes, bytes]:
    calling, called = dialer(admission_state("n1")), acceptor(admission_state("n2"))
    greeting = sent(called.feed(calling.greeting))
    statement = sent(calling.feed(greeting))
    return calling.greeting, greeting, statement, sent(called.feed(statement))


DIALER_GREETING, ACCEPTOR_GREETING, STATEMENT, RESPONSE = _transcript()


def _flips(length: int) -> Iterable[int]:
    return range(length * 8)


def test_no_bit_of_the_dialers_half_can_be_changed() -> None:
    transcript = DIALER_GREETING + STATEMENT
    for bit in _flips(len(transcript)):
        changed = bytearray(transcript)
        changed[bit // 8] ^= 1 << bit % 8
        called = acceptor(admission_state("n2"))
        try:
            events = called.feed(bytes(changed[: len(DIALER_GREETING)]))
            events += called.feed(bytes(changed[len(DIALER_GREETING) :]))
        except HandshakeFailed:
            continue
        assert outcome(events) is None, f"bit {bit}"  # a larger length: it waits until its deadline


def test_no_bit_of_the_acceptors_half_can_be_changed() -> None:
    transcript = ACCEPTOR_GREETING + RESPONSE
    for bit in _flips(len(transcript)):
        changed = bytearray(transcript)
        changed[bit // 8] ^= 1 << bit % 8
        calling = dialer(admission_state("n1"))
        try:
            events = calling.feed(bytes(changed[: len(ACCEPTOR_GREETING)]))
            events += calling.feed(bytes(changed[len(ACCEPTOR_GREETING) :]))
        except HandshakeFailed:
            continue
        assert outcome(events) is None, f"bit {bit}"


def test_a_truncated_half_decides_nothing() -> None:
    half = DIALER_GREETING + STATEMENT
    for length in range(len(half)):
        assert outcome(acceptor(admission_state("n2")).feed(half[:length])) is None, length


@settings(max_examples=200, deadline=None)
@given(data=st.binary(max_size=400))
def test_random_bytes_never_get_through(data: bytes) -> None:
    for prefix in (b"", b"RAFTKV\x01D", DIALER_GREETING):
        try:
            events = acceptor(admission_state("n2")).feed(prefix + data)
        except HandshakeFailed:
            continue
        assert outcome(events) is None


def test_a_length_out_of_bounds_is_refused_before_its_bytes_arrive() -> None:
    for length in (0, STATEMENT_BYTES_MAX + 1, 0xFFFF):
        called = acceptor(admission_state("n2"))
        called.feed(DIALER_GREETING)
        with pytest.raises(HandshakeFailed, match="are allowed"):
            called.feed(length.to_bytes(2, "little"))


def test_out_of_order_bytes_are_rejected() -> None:
    calling, called = dialer(admission_state("n1")), acceptor(admission_state("n2"))
    statement = sent(calling.feed(sent(called.feed(calling.greeting))))
    with pytest.raises(HandshakeFailed, match="turn"):
        called.feed(statement + b"x")
    with pytest.raises(HandshakeFailed, match="turn"):
        calling.feed(RESPONSE + b"x")


def test_newer_version_is_reported_to_both_ends() -> None:
    newer = DIALER_GREETING[:6] + bytes([VERSION + 1]) + DIALER_GREETING[7:]
    with pytest.raises(HandshakeFailed, match=f"version {VERSION + 1}.*upgrade this node") as failure:
        acceptor(admission_state("n2")).feed(newer)
    # The reply tells a newer or older peer which version this end speaks.
    assert failure.value.reply[:7] == b"RAFTKV" + bytes([VERSION])
    with pytest.raises(HandshakeFailed, match="upgrade the peer"):
        dialer(admission_state("n1")).feed(
            ACCEPTOR_GREETING[:6] + bytes([VERSION - 1]) + ACCEPTOR_GREETING[7:]
        )


def test_version_downgrade_in_transit_is_detected() -> None:
    """The MAC covers the version, so an attacker can't make two newer ends use an older one."""
    calling, called = dialer(admission_state("n1")), acceptor(admission_state("n2"))
    altered = calling.greeting[:-1] + bytes([calling.greeting[-1] ^ 1])
    statement = sent(calling.feed(sent(called.feed(altered))))
    with pytest.raises(HandshakeFailed, match="secret"):
        called.feed(statement)


def test_another_protocol_is_refused_at_its_first_wrong_byte() -> None:
    with pytest.raises(HandshakeFailed, match="magic"):
        acceptor(admission_state("n2")).feed(b"G")
    with pytest.raises(HandshakeFailed, match="magic"):
        dialer(admission_state("n1")).feed(b"HTTP/1.1 400 Bad Request\r\n")


@pytest.mark.parametrize(
    "payload",
    [
        b"\xff",
        b"\x97\x01\xa1\xff",
        b"\x98\x01\xa10\xa0\xa2n1\xd9\x20" + b"1" * 32 + b"\xa2n2\x90" + b"\x91" * 3000,
        msgspec.msgpack.encode([1, "0", "", "n1"]),
        msgspec.msgpack.encode([1, "0", "", "n1", "not hex", "n2", []]),
        msgspec.msgpack.encode([1, "0", "abc", "n1", "1" * 32, "n2", []]),
        msgspec.msgpack.encode([1, "0", "", "", "1" * 32, "n2", []]),
        msgspec.msgpack.encode([1, "0", "", "n1", "1" * 32, "n2", "members"]),
    ],
    ids=range(8),
)
def test_malformed_hello_is_rejected_even_if_authenticated(payload: bytes) -> None:
    called = acceptor(admission_state("n2"))
    greeting = sent(called.feed(DIALER_GREETING))
    base = _hmac(SECRET, b"raftkv raft port 1" + DIALER_GREETING + greeting)
    with pytest.raises(HandshakeFailed, match="form"):
        called.feed(_statement_under(_hmac(base, b"dialer hello"), payload))


def _hmac(key: bytes, data: bytes) -> bytes:
    return hmac.new(key, data, hashlib.sha256).digest()


def _statement_under(key: bytes, payload: bytes | HelloReply) -> bytes:
    """Builds a statement from the format in the module's docstring, without using the module."""
    encoded = payload if isinstance(payload, bytes) else msgspec.msgpack.encode(payload)
    length = len(encoded).to_bytes(2, "little")
    return length + _hmac(key, length + encoded) + encoded


# --- admit: who may talk to whom ------------------------------------------------------------------------


def hello(name: str = "n2", *, instance: str = "", cluster: str = "", target: str = "n1") -> Hello:
    members = () if cluster else MEMBERS
    return Hello(VERSION, "0", cluster, name, instance or name[-1] * 32, target, members)


def judged(peer: Hello, me: AdmissionState) -> str:
    refusal = admit(peer, me.identity, me.membership, me.initial_members)
    return refusal.code if refusal is not None else "admitted"


@pytest.mark.parametrize(
    ("peer", "unformed", "formed"),
    [
        (hello(), "admitted", "admitted"),
        (hello(cluster=CLUSTER), "admitted", "admitted"),
        (hello(cluster="d" * 32), "admitted", "other_cluster"),
        (hello("n1"), "own_name", "own_name"),
        (hello(target="n3"), "wrong_target", "wrong_target"),
        (hello("n9"), "unknown_name", "unknown_name"),
        (hello("n9", cluster=CLUSTER), "unknown_name", "unknown_name"),
        (hello(instance="f" * 32), "admitted", "empty_disk"),
        (hello(instance="f" * 32, cluster=CLUSTER), "admitted", "other_instance"),
    ],
)
def test_admit(peer: Hello, unformed: str, formed: str) -> None:
    assert judged(peer, admission_state("n1")) == unformed
    assert judged(peer, admission_state("n1", formed=True)) == formed


def test_member_list_mismatch_reports_both_lists() -> None:
    other = msgspec.structs.replace(hello(), members=(*MEMBERS[:2], Member("n3", "10.0.0.9:1", "http://x")))
    refusal = admit(other, admission_state("n1").identity, None, MEMBERS)
    assert refusal is not None
    assert refusal.code == "other_members"
    assert "10.0.0.9:1" in refusal.reason
    assert "10.0.0.3:8401" in refusal.reason


def test_the_order_of_the_members_on_the_command_line_does_not_matter() -> None:
    shuffled = AdmissionState(admission_state("n2").identity, None, MEMBERS[::-1])
    calling, called = converse(dialer(admission_state("n1")), acceptor(shuffled))
    assert isinstance(calling, Established)
    assert isinstance(called, Established)


def test_membership_wins_over_the_command_line() -> None:
    """Formed nodes ignore the initial members, both their own and the peer's."""
    me = AdmissionState(Identity("n1", "1" * 32, CLUSTER), MEMBERSHIP, ())
    assert judged(hello(cluster=CLUSTER), me) == "admitted"


@pytest.mark.parametrize("target_formed", [True, False])
def test_rejection_reason_is_authenticated(target_formed: bool) -> None:
    wiped = admission_state("n1", instance="e" * 32) if target_formed else admission_state("n9")
    calling, called = converse(dialer(wiped), acceptor(admission_state("n2", formed=target_formed)))
    assert isinstance(calling, Refused)
    assert isinstance(called, Refused)
    assert calling.by_peer
    assert calling.refusal == called.refusal
    assert isinstance(calling.refusal, Refusal)
    assert ("re-admit" if target_formed else "same members") in calling.refusal.reason


def test_fifty_members_with_long_addresses_fit_into_a_hello() -> None:
    many = tuple(
        Member(
            f"node-{i:03}",
            f"node-{i:03}.raft.some-namespace.svc.cluster.local:8401",
            f"https://node-{i:03}.example.org:8400",
        )
        for i in range(50)
    )
    me = AdmissionState(Identity("node-000", "0" * 32, ""), None, many)
    peer = AdmissionState(Identity("node-001", "1" * 32, ""), None, many)
    calling, _ = converse(dialer(me, target="node-001"), acceptor(peer))
    assert isinstance(calling, Established)
