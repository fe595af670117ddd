"""Logs have different histories only if they break a guarantee of Raft, and only a majority stops a node."""

from __future__ import annotations

from itertools import groupby
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from raftkv.errors import JournalDamaged
from raftkv.model import Epoch
from raftkv.node.history_comparison import EPOCHS_SENT, HistoryComparison, find_difference
from raftkv.node.rollback_detection import RollbackDetector, load_witness
from raftkv.raft.messages import LogSummary, LogWatermarks
from tests.unit.core_bench import instance_of, membership_of
from tests.unit.node.inline_executors import Inline
from tests.unit.raft.bench import Node
from tests.unit.raft.health.bench import Cluster


def log_of(text: str, term: int = 0) -> tuple[LogSummary, dict[int, int]]:
    """Each word is an entry: its term, and its epoch or "-" for none. "|" follows the commit index."""
    committed, _, rest = text.partition("|")
    entries = dict(enumerate(committed.split() + rest.split(), 1))
    terms, commit_index = {index: int(word[0]) for index, word in entries.items()}, len(committed.split())
    runs = groupby(entries, lambda index: entries[index][1])
    summary = LogSummary(
        term=max(term, *terms.values()),
        commit_index=commit_index,
        last_index=len(entries),
        last_term=terms[len(entries)],
        epochs=tuple(Epoch(next(indexes), epoch) for epoch, indexes in runs if epoch != "-"),
        uncommitted=tuple({terms[index]: index for index in terms if index > commit_index}.items()),
    )
    return summary, terms


def differ(one: str, other: str, term: int = 0) -> bool:
    """`term` is the current one of the first member. Either member may find the difference."""
    (first, first_terms), (second, second_terms) = log_of(one, term), log_of(other)
    return bool(
        find_difference(first, second, first_terms.get) or find_difference(second, first, second_terms.get)
    )


@pytest.mark.parametrize(
    ("one", "other", "term"),
    [
        pytest.param("1a 1a 2b 2b |", "1a | 1a", 0, id="lagging"),
        pytest.param("1- 1a 1a |", "1- |", 0, id="new"),
        pytest.param("1a 2b 2b |", "1a | 1a 1a 1a", 0, id="a deposed leader"),
        pytest.param("1a | 2b 2b", "1a | 3c", 0, id="two leaders that committed nothing"),
        pytest.param("1a 2b |", "1a | 3c", 4, id="committed in a later term, as in figure 8 of the paper"),
        pytest.param("1a 1a 1b |", "1a | 1a 1b 1b", 0, id="a second epoch in one term"),
        pytest.param("1a 1a 2b |", "1- 1- 2b |", 0, id="a list that begins later"),
        pytest.param("1a 3c 3c |", "1a | 2b 2b 2b", 0, id="entries that the leader will replace"),
    ],
)
def test_logs_of_one_history_do_not_differ(one: str, other: str, term: int) -> None:
    assert not differ(one, other, term)


@pytest.mark.parametrize(
    ("one", "other", "term"),
    [
        pytest.param("1a 2b 2b |", "1a 2c 2c 2c |", 0, id="the same terms"),
        pytest.param("1a 1a 1a |", "1a 2c |", 0, id="an epoch that went on"),
        pytest.param("1a 2b 3d |", "1a 5c 5c 6e |", 9, id="other terms"),
        pytest.param("1a 1a 1a |", "1a | 2c", 0, id="a new leader without a committed entry"),
        pytest.param("1a 2b 2b |", "1a | 5c", 0, id="a log that would win an election"),
        pytest.param("1a 2b 2b 3d |", "1a | 2c 2c", 0, id="a commit index that was not stored"),
        pytest.param("1a 2b 4d 4d 4d |", "1a | 2c 2c 2c 3e", 0, id="a term that ends earlier in one"),
    ],
)
def test_logs_that_break_a_guarantee_differ(one: str, other: str, term: int) -> None:
    assert differ(one, other, term)


class Member:
    """A follower in the epoch "aa", and what it sends."""

    def __init__(self, directory: Path) -> None:
        self.cluster = Cluster()
        self.node = self.cluster.second
        self.node.engine.machine.epochs = (Epoch(2, "aa"),)
        self.sent: list[LogWatermarks] = []
        self.detector = RollbackDetector(
            self.node.engine, {}, directory, Inline(), lambda _, message: self.sent.append(message)
        )
        self.histories = self.detector.histories
        self.same = self.histories.summaries(("n9",))["n9"]
        self.other = replace(self.same, epochs=(Epoch(2, "bb"),))

    def hears(self, peer: Node, summary: LogSummary | None, mark: int = 0, instance: str = "") -> None:
        hello = SimpleNamespace(
            name=peer.name, instance=instance or peer.instance, process="first", membership=None
        )
        self.detector.on_watermarks(hello, LogWatermarks({self.node.instance: mark}, summary))


@pytest.fixture
def member(tmp_path: Path) -> Member:
    return Member(tmp_path)


def test_one_peer_with_another_history_is_told_and_its_watermarks_are_ignored(member: Member) -> None:
    peer = member.cluster.third
    for summary in (member.other, None, member.other):
        member.hears(peer, summary, mark=1_000)
    assert list(member.histories.strangers) == [peer.name]
    assert [message.summary.differs_at for message in member.sent] == [member.same.commit_index]


@pytest.mark.parametrize("is_reported", [False, True])
def test_a_majority_with_another_history_stops_the_node(
    member: Member, tmp_path: Path, is_reported: bool
) -> None:
    cluster = member.cluster
    summary = replace(member.same, epochs=(), differs_at=2) if is_reported else member.other
    member.hears(cluster.leader, summary)
    with pytest.raises(JournalDamaged, match="another history"):
        member.hears(cluster.third, summary)
    witness = load_witness(tmp_path, member.node.engine.membership.cluster)
    assert witness.opposed_by == sorted((cluster.leader.name, cluster.third.name))


def test_a_disk_that_is_no_member_does_not_count(member: Member) -> None:
    member.hears(member.cluster.leader, member.other)
    member.hears(member.cluster.third, member.other, instance=instance_of("n9"))
    assert not member.histories.opposing_majority()


@pytest.mark.parametrize(
    ("own", "theirs", "strangers", "stops"),
    [
        pytest.param("1", "123", "2", True, id="a copy of the sole voter"),
        pytest.param("123", "2", "2", False, id="beside such a copy"),
        pytest.param("123", "12345", "345", True, id="a copy from before the cluster grew"),
        pytest.param("12345", "234", "23", False, id="beside such copies"),
        pytest.param("123", "1234", "34", False, id="an abandoned history that grew"),
        pytest.param("1", "1", "2", False, id="an abandoned learner"),
    ],
)
@pytest.mark.parametrize("has_shrunk", [False, True])
def test_only_one_of_two_majorities_continues(
    own: str, theirs: str, strangers: str, stops: bool, has_shrunk: bool
) -> None:
    """Each digit is a member, and n1 compares. If its membership is the newer one, it is no old copy."""
    ours, reported = (membership_of(tuple(f"n{each}" for each in voters)) for voters in (own, theirs))
    reported = replace(reported, index=5)
    core = SimpleNamespace(name="n1", membership=replace(ours, index=9) if has_shrunk else ours)
    histories = HistoryComparison(SimpleNamespace(core=core))
    histories._summarize = lambda: log_of("1a 2b |")[0]
    for name in (f"n{each}" for each in strangers):
        hello = SimpleNamespace(name=name, instance=instance_of(name), membership=reported)
        histories.on_summary(hello, log_of("1a 2c |")[0])
    assert bool(histories.opposing_majority()) == (stops and not has_shrunk)


@pytest.mark.parametrize(("lost", "stopped"), [(1, "n1"), (0, "n2")])
def test_a_learner_stops_an_older_copy_of_the_sole_voter(tmp_path: Path, lost: int, stopped: str) -> None:
    """The copy has elected itself. Only if it has passed its watermark does it count as the cluster."""
    membership = membership_of(("n1",), learners=("n2",))
    logs = {"n1": log_of("1a 2b |")[0], "n2": log_of("1a 2c |")[0]}
    marks = {instance_of("n1"): logs["n1"].last_index + lost}
    failed = []
    for name, peer in (("n1", "n2"), ("n2", "n1")):
        members = SimpleNamespace(instance=instance_of(name), disks=dict(membership.instances))
        core = SimpleNamespace(
            name=name, membership=membership, members=members, leader=None, last_index=logs[name].last_index
        )
        engine = SimpleNamespace(core=core, agreement=SimpleNamespace(contradiction=""))
        detector = RollbackDetector(
            engine, marks if name == "n2" else {}, tmp_path, Inline(), lambda *_: None
        )
        detector.histories._summarize = logs[name].__copy__
        hello = SimpleNamespace(name=peer, instance=instance_of(peer), membership=membership)
        try:
            detector.on_watermarks(hello, LogWatermarks(marks if peer == "n2" else {}, logs[peer]))
        except JournalDamaged:
            failed.append(name)
    assert failed == [stopped]


def test_a_difference_ends_with_a_matching_summary_or_a_restart_of_the_peer(member: Member) -> None:
    peer = member.cluster.third
    member.hears(peer, member.other)
    member.hears(peer, member.same)
    assert (member.histories.strangers, member.sent[-1].summary.differs_at) == ({}, 0)
    member.hears(peer, member.other)
    member.histories.peer_connected(peer.name, "first")
    assert member.histories.strangers
    member.histories.peer_connected(peer.name, "second")
    assert not member.histories.strangers
    assert not member.histories.summaries((peer.name,))[peer.name].differs_at


def test_a_summary_has_the_latest_epochs_even_if_they_are_not_committed() -> None:
    cluster = Cluster()
    engine = cluster.leader.engine
    engine.core.new_epoch = lambda: b"\xaa"
    for _ in range(EPOCHS_SENT):
        engine.append_no_op()
    cluster.settle()
    index = engine.append_no_op()
    summary = HistoryComparison(engine).summaries(("n9",))["n9"]
    assert (len(summary.epochs), summary.epochs[-1]) == (EPOCHS_SENT, Epoch(index, "aa"))
    assert summary.uncommitted == ((engine.core.term, index),)
