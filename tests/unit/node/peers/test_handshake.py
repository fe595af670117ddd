"""The Raft port's handshake: who is admitted, how bytes may be split, and how peers are rejected."""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Iterable

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.model import Identity, Member, Membership, StoreIdentity
from raftkv.net.addresses import ADDRESS_BYTES_MAX
from raftkv.node.peers.admission import AdmissionState, Hello, Rejection, admit
from raftkv.node.peers.handshake import (
    STATEMENT_BYTES_MAX,
    VERSION,
    Acceptor,
    Dialer,
    Established,
    Event,
    HandshakeFailed,
    HelloReply,
    Rejected,
    Send,
)
from raftkv.raft.membership import MEMBERS_MAX
from raftkv.raft.messages import NUMBER_MAX
from raftkv.raft.protocol import PROTOCOL
from tests.support.seeds import sample
from tests.unit.node.peers.handshakes import (
    CLUSTER,
    MEMBERS,
    MEMBERSHIP,
    SECRET,
    acceptor,
    admission_state,
    dialer,
)


def sent(events: Iterable[Event]) -> bytes:
    return b"".join(event.data for event in events if isinstance(event, Send))


def outcome(events: Iterable[Event]) -> Established | Rejected | None:
    results = [event for event in events if not isinstance(event, Send)]
    assert len(results) <= 1
    return results[0] if results else None


def converse(
    dialing: Dialer, accepting: Acceptor, *, piece_bytes: int = 1 << 20
) -> tuple[Established | Rejected | None, Established | Rejected | None]:
    """Runs both ends to completion, splitting each message into pieces."""
    to_acceptor, to_dialer = dialing.greeting, b""
    dialer_events: list[Event] = []
    acceptor_events: list[Event] = []
    while to_acceptor or to_dialer:
        events = feed(accepting, to_acceptor, piece_bytes)
        acceptor_events += events
        to_dialer, to_acceptor = sent(events), b""
        events = feed(dialing, to_dialer, piece_bytes)
        dialer_events += events
        to_acceptor, to_dialer = sent(events), b""
    return outcome(dialer_events), outcome(acceptor_events)


def feed(end: Dialer | Acceptor, data: bytes, piece_bytes: int) -> list[Event]:
    chunks = [data[start : start + piece_bytes] for start in range(0, len(data), piece_bytes)]
    return [event for chunk in chunks for event in end.feed(chunk)]


@settings(max_examples=sample(20), deadline=None)
@given(piece_bytes=st.integers(1, 400))
def test_both_ends_agree_however_the_bytes_are_split(piece_bytes: int) -> None:
    dialing, accepting = converse(
        dialer(admission_state("n1")), acceptor(admission_state("n2")), piece_bytes=piece_bytes
    )
    assert isinstance(dialing, Established)
    assert isinstance(accepting, Established)
    assert dialing.peer.name == "n2"
    assert accepting.peer.name == "n1"
    assert dialing.frame_key == accepting.frame_key


def test_members_with_the_longest_addresses_can_greet_and_reject_each_other() -> None:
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
            assert isinstance(outcome, Rejected if other_disk else Established)
    ends = [
        AdmissionState(Identity(name, "1" * 32, ""), None, members[skip:])
        for skip, name in enumerate(names[:2])
    ]
    events, _ = converse(dialer(ends[0], target=names[1]), acceptor(ends[1]))
    assert isinstance(events, Rejected)
    assert events.rejection.code == "unknown_name"


def test_the_secret_never_crosses_the_wire_and_keys_differ_by_connection() -> None:
    keys = set()
    for nonce in (b"1" * 32, b"2" * 32):
        dialing, accepting = dialer(admission_state("n1"), nonce=nonce), acceptor(admission_state("n2"))
        greeting = sent(accepting.feed(dialing.greeting))
        statement = sent(dialing.feed(greeting))
        events = accepting.feed(statement)
        assert SECRET not in dialing.greeting + greeting + statement + sent(events)
        result = outcome(events)
        assert isinstance(result, Established)
        assert result.frame_key not in dialing.greeting + greeting + statement + sent(events)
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
    dialing = dialer(admission_state("n1"))
    impostor = acceptor(admission_state("n2"), secrets=[b"another secret"])
    statement = sent(dialing.feed(sent(impostor.feed(dialing.greeting))))
    forged = _sign_statement(b"k" * 32, HelloReply(admission_state("n2").hello(target="n1", release="0")))
    assert statement
    with pytest.raises(HandshakeFailed, match="secret"):
        dialing.feed(forged)


def test_replayed_handshake_fails_with_a_fresh_nonce() -> None:
    dialing, accepting = dialer(admission_state("n1")), acceptor(admission_state("n2"))
    statement = sent(dialing.feed(sent(accepting.feed(dialing.greeting))))
    assert isinstance(outcome(accepting.feed(statement)), Established)

    fresh = acceptor(admission_state("n2"), nonce=b"b" * 32)
    fresh.feed(dialing.greeting)
    with pytest.raises(HandshakeFailed, match="secret"):
        fresh.feed(statement)


def test_replayed_response_fails_with_a_fresh_nonce() -> None:
    dialing, accepting = dialer(admission_state("n1")), acceptor(admission_state("n2"))
    greeting = sent(accepting.feed(dialing.greeting))
    response = sent(accepting.feed(sent(dialing.feed(greeting))))

    fresh = dialer(admission_state("n1"), nonce=b"e" * 32)
    fresh.feed(greeting)
    with pytest.raises(HandshakeFailed, match="secret"):
        fresh.feed(response)


def test_reflected_greeting_is_rejected_by_role() -> None:
    dialing = dialer(admission_state("n1"))
    with pytest.raises(HandshakeFailed, match="role"):
        dialing.feed(dialing.greeting)


def test_reflected_greeting_with_the_other_role_is_rejected_by_nonce() -> None:
    dialing = dialer(admission_state("n1"))
    reflected = dialing.greeting.replace(b"RAFTKV\x01D", b"RAFTKV\x01A")
    with pytest.raises(HandshakeFailed, match="own greeting back"):
        dialing.feed(reflected)


def test_two_ends_of_the_same_role_reject_each_other() -> None:
    with pytest.raises(HandshakeFailed, match="wrong role"):
        dialer(admission_state("n1")).feed(dialer(admission_state("n2"), nonce=b"e" * 32).greeting)
    with pytest.raises(HandshakeFailed, match="wrong role"):
        acceptor(admission_state("n1")).feed(ACCEPTOR_GREETING)


def test_response_to_another_statement_is_rejected() -> None:
    """Even with the same nonces, because the response's MAC covers the statement."""
    accepting = acceptor(admission_state("n2"))
    other = dialer(admission_state("n3"))
    response = sent(accepting.feed(sent(other.feed(sent(accepting.feed(other.greeting))))))
    assert response
    dialing = dialer(admission_state("n1"))
    dialing.feed(ACCEPTOR_GREETING)
    with pytest.raises(HandshakeFailed, match="secret"):
        dialing.feed(response)


def test_reflected_statement_is_rejected() -> None:
    """The dialer's statement is returned as the response, whose MAC has a different key and input."""
    dialing, accepting = dialer(admission_state("n1")), acceptor(admission_state("n2"))
    statement = sent(dialing.feed(sent(accepting.feed(dialing.greeting))))
    with pytest.raises(HandshakeFailed, match="secret"):
        dialing.feed(statement)


def test_a_node_relayed_to_itself_is_rejected() -> None:
    """A man in the middle connects n1 to its own port, so both ends have the secret."""
    dialing, accepting = converse(dialer(admission_state("n1")), acceptor(admission_state("n1")))
    assert isinstance(accepting, Rejected)
    assert accepting.rejection.code == "own_name"
    assert isinstance(dialing, Rejected)


def test_a_node_relayed_to_another_member_is_rejected() -> None:
    dialing, accepting = converse(dialer(admission_state("n1"), target="n2"), acceptor(admission_state("n3")))
    assert isinstance(accepting, Rejected)
    assert accepting.rejection.code == "wrong_target"
    assert isinstance(dialing, Rejected)
    assert dialing.by_peer


def test_dialer_accepts_only_the_member_that_it_dialed() -> None:
    """The acceptor checks nothing here, so the dialer must reject it."""
    state = admission_state("n3")
    permissive = Acceptor(
        secrets=[SECRET],
        nonce=b"a" * 32,
        introduce=lambda name: state.hello(target=name, release="0"),
        check_admission=lambda hello: None,
    )
    dialing, _ = converse(dialer(admission_state("n1"), target="n2"), permissive)
    assert isinstance(dialing, Rejected)
    assert dialing.rejection.code == "wrong_target"
    assert not dialing.by_peer


def _transcript() -> tuple[bytes, bytes, bytes, bytes]:
    dialing, accepting = dialer(admission_state("n1")), acceptor(admission_state("n2"))
    greeting = sent(accepting.feed(dialing.greeting))
    statement = sent(dialing.feed(greeting))
    return dialing.greeting, greeting, statement, sent(accepting.feed(statement))


DIALER_GREETING, ACCEPTOR_GREETING, STATEMENT, RESPONSE = _transcript()


def _flips(length: int) -> Iterable[int]:
    return range(length * 8)


def test_any_bit_flip_in_the_dialers_bytes_is_detected() -> None:
    transcript = DIALER_GREETING + STATEMENT
    for bit in _flips(len(transcript)):
        changed = bytearray(transcript)
        changed[bit // 8] ^= 1 << bit % 8
        accepting = acceptor(admission_state("n2"))
        try:
            events = accepting.feed(bytes(changed[: len(DIALER_GREETING)]))
            events += accepting.feed(bytes(changed[len(DIALER_GREETING) :]))
        except HandshakeFailed:
            continue
        assert outcome(events) is None, f"bit {bit}"  # a larger length: it waits until its deadline


def test_any_bit_flip_in_the_acceptors_bytes_is_detected() -> None:
    transcript = ACCEPTOR_GREETING + RESPONSE
    for bit in _flips(len(transcript)):
        changed = bytearray(transcript)
        changed[bit // 8] ^= 1 << bit % 8
        dialing = dialer(admission_state("n1"))
        try:
            events = dialing.feed(bytes(changed[: len(ACCEPTOR_GREETING)]))
            events += dialing.feed(bytes(changed[len(ACCEPTOR_GREETING) :]))
        except HandshakeFailed:
            continue
        assert outcome(events) is None, f"bit {bit}"


def test_a_truncated_handshake_stays_pending() -> None:
    transcript = DIALER_GREETING + STATEMENT
    for length in range(len(transcript)):
        assert outcome(acceptor(admission_state("n2")).feed(transcript[:length])) is None, length


@settings(max_examples=sample(200), deadline=None)
@given(data=st.binary(max_size=400))
def test_random_bytes_never_authenticate(data: bytes) -> None:
    for prefix in (b"", b"RAFTKV\x01D", DIALER_GREETING):
        try:
            events = acceptor(admission_state("n2")).feed(prefix + data)
        except HandshakeFailed:
            continue
        assert outcome(events) is None


def test_an_out_of_bounds_length_is_rejected_before_its_bytes_arrive() -> None:
    for length in (0, STATEMENT_BYTES_MAX + 1, 0xFFFF):
        accepting = acceptor(admission_state("n2"))
        accepting.feed(DIALER_GREETING)
        with pytest.raises(HandshakeFailed, match="are allowed"):
            accepting.feed(length.to_bytes(2, "little"))


def test_out_of_order_bytes_are_rejected() -> None:
    dialing, accepting = dialer(admission_state("n1")), acceptor(admission_state("n2"))
    statement = sent(dialing.feed(sent(accepting.feed(dialing.greeting))))
    with pytest.raises(HandshakeFailed, match="turn"):
        accepting.feed(statement + b"x")
    with pytest.raises(HandshakeFailed, match="turn"):
        dialing.feed(RESPONSE + b"x")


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
    dialing, accepting = dialer(admission_state("n1")), acceptor(admission_state("n2"))
    altered = dialing.greeting[:-1] + bytes([dialing.greeting[-1] ^ 1])
    statement = sent(dialing.feed(sent(accepting.feed(altered))))
    with pytest.raises(HandshakeFailed, match="secret"):
        accepting.feed(statement)


def test_another_protocol_is_rejected_at_its_first_wrong_byte() -> None:
    with pytest.raises(HandshakeFailed, match="not a raftkv raft port"):
        acceptor(admission_state("n2")).feed(b"G")
    with pytest.raises(HandshakeFailed, match="not a raftkv raft port"):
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
    accepting = acceptor(admission_state("n2"))
    greeting = sent(accepting.feed(DIALER_GREETING))
    base = _hmac(SECRET, b"raftkv raft port 1" + DIALER_GREETING + greeting)
    with pytest.raises(HandshakeFailed, match="form"):
        accepting.feed(_sign_statement(_hmac(base, b"dialer hello"), payload))


def _hmac(key: bytes, data: bytes) -> bytes:
    return hmac.new(key, data, hashlib.sha256).digest()


def _sign_statement(key: bytes, payload: bytes | HelloReply) -> bytes:
    """Builds a statement from the format in the module's docstring, without using the module."""
    encoded = payload if isinstance(payload, bytes) else msgspec.msgpack.encode(payload)
    length = len(encoded).to_bytes(2, "little")
    return length + _hmac(key, length + encoded) + encoded


# --- Admission ------------------------------------------------------------------------------------------


def hello(name: str = "n2", *, instance: str = "", cluster: str = "", target: str = "n1") -> Hello:
    members = () if cluster else MEMBERS
    return Hello(PROTOCOL, "0", cluster, name, instance or name[-1] * 32, target, members)


def admission_verdict(peer: Hello, state: AdmissionState) -> str:
    rejection = admit(peer, state.identity, state.membership, state.initial_members)
    return rejection.code if rejection is not None else "admitted"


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
def test_admission_rules(peer: Hello, unformed: str, formed: str) -> None:
    assert admission_verdict(peer, admission_state("n1")) == unformed
    assert admission_verdict(peer, admission_state("n1", formed=True)) == formed


def test_member_list_mismatch_reports_both_lists() -> None:
    other = msgspec.structs.replace(hello(), members=(*MEMBERS[:2], Member("n3", "10.0.0.9:1", "http://x")))
    rejection = admit(other, admission_state("n1").identity, None, MEMBERS)
    assert rejection is not None
    assert rejection.code == "other_members"
    assert "10.0.0.9:1" in rejection.reason
    assert "10.0.0.3:8401" in rejection.reason


def test_the_order_of_the_members_on_the_command_line_does_not_matter() -> None:
    shuffled = AdmissionState(admission_state("n2").identity, None, MEMBERS[::-1])
    dialing, accepting = converse(dialer(admission_state("n1")), acceptor(shuffled))
    assert isinstance(dialing, Established)
    assert isinstance(accepting, Established)


def test_membership_wins_over_the_command_line() -> None:
    """Formed nodes ignore the initial members, both their own and the peer's."""
    state = AdmissionState(Identity("n1", "1" * 32, CLUSTER), MEMBERSHIP, ())
    assert admission_verdict(hello(cluster=CLUSTER), state) == "admitted"


@pytest.mark.parametrize("target_formed", [True, False])
def test_rejection_reason_is_authenticated(target_formed: bool) -> None:
    wiped = admission_state("n1", instance="e" * 32) if target_formed else admission_state("n9")
    dialing, accepting = converse(dialer(wiped), acceptor(admission_state("n2", formed=target_formed)))
    assert isinstance(dialing, Rejected)
    assert isinstance(accepting, Rejected)
    assert dialing.by_peer
    assert dialing.rejection == accepting.rejection
    assert isinstance(dialing.rejection, Rejection)
    assert ("re-admit" if target_formed else "same members") in dialing.rejection.reason


def test_fifty_members_with_long_addresses_fit_into_a_hello() -> None:
    members = tuple(
        Member(
            f"node-{i:03}",
            f"node-{i:03}.raft.some-namespace.svc.cluster.local:8401",
            f"https://node-{i:03}.example.org:8400",
        )
        for i in range(50)
    )
    state = AdmissionState(Identity("node-000", "0" * 32, ""), None, members)
    peer = AdmissionState(Identity("node-001", "1" * 32, ""), None, members)
    dialing, _ = converse(dialer(state, target="node-001"), acceptor(peer))
    assert isinstance(dialing, Established)
