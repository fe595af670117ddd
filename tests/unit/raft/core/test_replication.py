"""Each rule of sending and receiving the log, on one core whose messages the test delivers."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raftkv.raft.core import follower
from raftkv.raft.core.flow_control import WINDOW_BYTES_MIN
from raftkv.raft.membership import encode_membership
from raftkv.raft.messages import (
    NO_OP,
    AppendEntries,
    AppendReply,
    Commit,
    Echo,
    Entry,
    Heartbeat,
    Message,
    SnapshotInstalled,
)
from raftkv.raft.protocol import PROTOCOL
from tests.unit.core_bench import Bench, membership_of

VOTERS = ("n1", "n2", "n3")


def sent_to(bench: Bench, peer: str = "n2") -> list[Message]:
    """Returns what the peer was sent since the last call."""
    bench.settle()
    messages = [message for to, message, _ in bench.sent if to == peer]
    bench.sent.clear()
    return messages


def acknowledge(bench: Bench, peer: str = "n2", index: int = 0) -> list[Message]:
    core = bench.core
    return bench.receive(
        peer, AppendReply(core.term, core.replication.sequence, True, index or core.last_index)
    )


@pytest.fixture
def leader() -> Bench:
    """A leader at this release's level, whose followers have its whole log, up to index 3."""
    bench = Bench()
    bench.lead()
    bench.core.append(encode_membership(replace(membership_of(VOTERS), level=PROTOCOL)))
    bench.settle()
    for peer in ("n2", "n3"):
        acknowledge(bench, peer)
    bench.sent.clear()
    return bench


def test_an_idle_leader_sends_one_heartbeat_in_each_interval(leader: Bench) -> None:
    leader.wait(0.39)
    assert 3 <= len(sent_to(leader)) <= 4


def test_a_commit_is_announced_once_and_only_by_a_leader(leader: Bench) -> None:
    core = leader.core
    core.append(NO_OP)
    leader.settle()
    assert acknowledge(leader) == [Commit(1, 4, 1)]
    leader.sent.clear()
    assert sent_to(leader) == []

    core.step_down(2)
    core.replication.broadcast_commit()
    assert sent_to(leader) == []


def test_an_echo_is_asked_for_by_heartbeats_and_probes_but_not_by_the_entries_between(leader: Bench) -> None:
    def echoes_of_a_write() -> list[bool]:
        leader.core.append(NO_OP)
        return [message.echo for message in sent_to(leader)]

    assert echoes_of_a_write() == [False]
    leader.core.replication.broadcast()  # It has no entries to send.
    assert [message.echo for message in sent_to(leader)] == [True]
    leader.clock.now += 0.2
    assert echoes_of_a_write() == [True]

    leader.core.peer_connected("n2")
    leader.sent.clear()
    assert echoes_of_a_write() == [True]
    acknowledge(leader)
    leader.sent.clear()
    assert echoes_of_a_write() == [False]


def test_only_a_probe_tells_a_follower_what_it_has_acknowledged(leader: Bench) -> None:
    leader.core.replication.broadcast()
    leader.core.peer_connected("n2")
    assert [message.acknowledged for message in sent_to(leader)] == [False, True]


@pytest.mark.parametrize("is_probe", [False, True])
@pytest.mark.parametrize("size_bytes", [1, WINDOW_BYTES_MIN])
def test_only_a_large_probe_is_preceded_by_a_heartbeat(
    leader: Bench, is_probe: bool, size_bytes: int
) -> None:
    if is_probe:
        leader.core.peer_connected("n2")
        leader.sent.clear()
    leader.core.append(bytes(size_bytes))
    announced = [Heartbeat] if is_probe and size_bytes > 1 else []
    assert [type(message) for message in sent_to(leader)] == [*announced, AppendEntries]


def test_a_follower_gets_a_window_of_entries_and_the_next_for_each_acknowledgement(leader: Bench) -> None:
    def entries_in(messages: list[Message]) -> int:
        return sum(len(message.entries) for message in messages if isinstance(message, AppendEntries))

    for _ in range(8):
        leader.core.append(bytes(WINDOW_BYTES_MIN // 2))
    first = entries_in(sent_to(leader))
    assert 2 <= first <= 3
    assert entries_in(acknowledge(leader, index=3)) == 0
    assert entries_in(acknowledge(leader, index=3 + first)) >= 2


def test_a_rejection_from_before_a_reconnect_is_obsolete(leader: Bench) -> None:
    core = leader.core
    core.append(NO_OP)
    leader.settle()
    before = core.replication.sequence
    core.peer_connected("n2")

    assert leader.receive("n2", AppendReply(1, before, False, 3)) == []
    assert leader.receive("n2", AppendReply(1, core.replication.sequence, False, 3)) != []


@pytest.mark.parametrize(("term", "index", "counts"), [(1, 4, True), (0, 4, False), (1, 9, False)])
def test_an_installed_snapshot_counts_only_in_this_term_and_within_the_log(
    leader, term, index, counts
) -> None:
    for _ in range(2):
        leader.core.append(NO_OP)
    leader.settle()

    replies = leader.receive("n2", SnapshotInstalled(term, index))

    assert leader.core.commit_index == (4 if counts else 3)
    assert [each.prev_log_index for each in replies if isinstance(each, AppendEntries)] == [4] * counts


def test_entries_from_the_journal_are_sent_once(leader: Bench) -> None:
    leader.core.replication.send_entries("n2", 1, [(NO_OP, 4, 1)])
    assert leader.core.next_index["n2"] == 5


def test_a_change_of_members_forgets_nothing_about_those_who_stay(leader: Bench) -> None:
    core, sequence = leader.core, leader.core.replication.sequence
    leader.receive("n2", Echo(1, sequence))
    core.append(encode_membership(membership_of(VOTERS, learners=("n4",))))
    core.peer_connected("n4")
    assert (core.replication.confirmed_sequence(), len(sent_to(leader, "n4"))) == (sequence, 2)


@pytest.mark.parametrize("is_connected", [True, False])
def test_a_long_message_keeps_a_leader_in_office_only_if_it_can_respond(leader, is_connected: bool) -> None:
    leader.core.peer_connected("stranger")
    if not is_connected:
        leader.core.peer_disconnected("n2")
    for _ in range(3):
        for peer in ("n2", "stranger"):
            leader.core.part_received(peer)
        leader.wait(0.5)
    assert leader.core.is_leader == is_connected


def test_a_new_term_inherits_no_handover(leader: Bench) -> None:
    """After one, no read lease holds for the rest of the term."""
    leader.core.replication.send_timeout_now("n2")
    leader.core.step_down(1)
    assert leader.core.replication.matched_by_all == leader.core.last_index
    leader.lead()
    assert not leader.core.replication.timeout_now_sent


def test_a_follower_ignores_an_echo() -> None:
    bench = Bench()
    assert bench.receive("n2", Echo(0, 0)) == []


def append(bench: Bench, after: tuple[int, int], *terms: int, commit: int = 1, term: int = 1) -> AppendReply:
    entries = tuple(Entry(each, NO_OP) for each in terms)
    return bench.receive("n2", AppendEntries(term, 1, *after, commit, entries))[-1]


@pytest.mark.parametrize(("commit", "backlog_max", "acknowledged"), [(9, 0, 1), (9, 99, 3), (3, 0, 3)])
def test_only_a_follower_that_is_far_behind_acknowledges_no_more_than_it_has_applied(
    monkeypatch: pytest.MonkeyPatch, commit: int, backlog_max: int, acknowledged: int
) -> None:
    monkeypatch.setattr(follower, "UNAPPLIED_BYTES_MAX", backlog_max)
    assert append(Bench(), (1, 0), 1, 1, commit=commit).match_index == acknowledged


def test_a_probe_skips_a_conflicting_term_but_nothing_that_is_committed() -> None:
    bench = Bench()
    append(bench, (1, 0), 1, 1, 1, 1, commit=3)
    reply = append(bench, (5, 2), term=2)
    assert (reply.success, reply.match_index) == (False, 3)


def test_pieces_of_the_leaders_message_are_echoed_once_per_heartbeat() -> None:
    bench = Bench()
    append(bench, (1, 0))
    bench.sent.clear()
    for _ in range(2):
        for peer in ("n3", "n2", "n2"):
            bench.core.part_received(peer)
        bench.clock.now += 0.2
    assert [peer for peer, *_ in bench.sent] == ["n2", "n2"]


def test_a_follower_is_in_step_only_on_the_connection_on_which_it_has_matched() -> None:
    bench, terms = Bench(), []
    append(bench, (1, 0))
    for peer in ("n3", "n2"):
        bench.core.peer_disconnected(peer)
        terms.append(bench.core.follower.matched_term)
    assert terms == [1, None]


def test_a_membership_is_announced_when_it_takes_effect_and_when_it_is_committed() -> None:
    bench, announced = Bench(), []
    entry = Entry(1, encode_membership(membership_of(VOTERS, learners=("n4",))))
    for message in (AppendEntries(1, 1, 1, 0, 1, (entry,)), Heartbeat(1, 2), Commit(1, 2, 1)):
        bench.core.membership_is_new = False
        bench.receive("n2", message)
        announced.append(bench.core.membership_is_new)
    assert (announced, len(bench.core.members.configurations)) == ([True, False, True], 1)


def test_a_member_starts_and_continues_where_its_snapshot_ends() -> None:
    bench = Bench()
    append(bench, (1, 0), 1, 1, 1)
    bench.core.start_from(2)
    assert (bench.core.last_applied, bench.core.commit_index) == (2, 2)
    bench.core.installed(3, membership_of(VOTERS))
    assert bench.log.commit_hint == 3
