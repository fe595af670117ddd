"""What members tell each other about their fitness and their disks, and what follows from it."""

from __future__ import annotations

import pytest

from raftkv.kv.command import encode
from raftkv.kv.operations import Put
from raftkv.raft.disk_space.peer_headroom import PeerHeadroom
from raftkv.raft.health.assessment import SLOW_SYNCS_S_MAX, STORE_SILENCE_S_MAX, Condition, assess
from raftkv.raft.health.monitor import ASSESS_S
from raftkv.raft.health.records import Alarm
from raftkv.raft.messages import HealthReport, SnapshotOffer
from tests.unit.raft.health.bench import NO_ROOM, Cluster, afflict
from tests.unit.raft.snapshots.solo import Solo


@pytest.mark.parametrize(
    ("condition", "words"),
    [
        (Condition(stopping=True), "is stopping"),
        (Condition(slow_syncs_s=3), "3 s for slow syncs"),
        (Condition(slow_syncs_s=3, low_headroom_bytes=0), "free some space"),
        (Condition(shortages=["disk", "memory"]), "disk; memory"),
        (Condition(expired_api_certificates=["a"], expired_peer_certificates=["a", "b"]), "a, b has expired"),
        (Condition(store_silent_s=9), "store: it does not respond"),
        (Condition(store_silent_s=9, store_error="denied"), "store: denied"),
        (Condition(mirror_silent_s=9), "mirror: it does not respond"),
        (Condition(mirror_silent_s=9, mirror_error="denied"), "mirror: denied"),
        (Condition(stores_of_others=2), "--snapshots"),
        (Condition(stores=1, stores_of_others=2), "--mirror"),
        (Condition(agreed_store="/new"), "--snapshots /new"),
        (Condition(failing_jobs=[("a", "x"), ("b", "y")]), "a keeps failing with x; b keeps"),
        (Condition(divergence="at index 7"), "at index 7"),
    ],
)
def test_a_defect_names_its_cause(condition: Condition, words: str) -> None:
    [defect] = assess(condition)
    assert words in defect.detail


def test_a_node_at_every_limit_is_fit() -> None:
    silences = {"store_silent_s": STORE_SILENCE_S_MAX, "mirror_silent_s": STORE_SILENCE_S_MAX}
    assert assess(Condition(slow_syncs_s=SLOW_SYNCS_S_MAX, **silences)) == ()


@pytest.mark.parametrize(
    ("condition", "reports"),
    [
        (Condition(headroom_bytes=7000), 0),
        (Condition(headroom_bytes=6999), 1),
        (Condition(headroom_bytes=9001), 1),
        (Condition(headroom_bytes=8000, low_headroom_bytes=8000), 1),
        (Condition(headroom_bytes=8000, stopping=True), 1),
        (Condition(headroom_bytes=8000, not_ready="why"), 1),
        (Condition(headroom_bytes=8000, alarms=(("name", "detail"),)), 1),
        (Condition(headroom_bytes=8000, settings={"--auth": "on"}), 1),
        (Condition(headroom_bytes=8000, data_bytes_max=1), 1),
        (Condition(headroom_bytes=8000, store_silent_s=STORE_SILENCE_S_MAX), 1),
    ],
)
def test_only_news_is_reported_before_the_next_report_is_due(condition: Condition, reports: int) -> None:
    cluster = Cluster()
    for each in (Condition(headroom_bytes=8000), condition):
        cluster.seen.clear()
        afflict(cluster.second, each)
        cluster.wait(2 * ASSESS_S)
    link = [cluster.second.name, cluster.leader.name]
    assert sum(ends == link and type(message) is HealthReport for *ends, message in cluster.seen) == reports


def test_a_node_without_peers_assesses_itself() -> None:
    solo = Solo()
    afflict(solo.node, NO_ROOM)
    solo.tick(ASSESS_S)
    assert solo.engine.health.defects == assess(NO_ROOM)


def test_a_report_counts_until_its_sender_has_missed_several() -> None:
    def known() -> tuple:
        return (
            rooms.least_headroom_bytes(),
            rooms.low_headroom_by_peer(),
            rooms.snapshot_space_of_full_members(),
        )

    cluster = Cluster()
    rooms = PeerHeadroom(cluster.third.engine)
    assert known() == (None, {}, [])
    afflict(cluster.leader, Condition(headroom_bytes=9))
    afflict(cluster.second, Condition(headroom_bytes=5, low_headroom_bytes=4, space_bytes=3))
    cluster.wait(0.3)
    cluster.cut = {cluster.second.name}
    cluster.wait(2.5)
    assert known() == (5, {cluster.second.name: 4}, [3])
    cluster.wait(0.6)
    assert known() == (9, {}, [])


def test_each_change_of_fitness_is_logged_once_but_a_planned_stop_is_not(caplog) -> None:
    cluster = Cluster()
    caplog.clear()
    for condition in (NO_ROOM, Condition(shortages=["full"], stopping=True), Condition()):
        afflict(cluster.second, condition)
        cluster.wait(0.5)
    assert [message.split()[0] for message in caplog.messages] == ["node_unfit", "node_fit"]


def test_a_follower_on_a_full_disk_waits_without_acknowledging_and_then_goes_on(caplog, monkeypatch) -> None:
    monkeypatch.setattr(Cluster, "segment_bytes", 4096)
    cluster, outcome = Cluster(), []
    disk, engine = cluster.second.journal_disk, cluster.second.engine
    disk.capacity_bytes, cluster.cut = disk.used_bytes, {cluster.third.name}
    cluster.leader.engine.propose([encode(Put(b"a", b"v" * disk.used_bytes))], outcome.append)
    operations = disk.operations
    cluster.wait(0.5)
    assert (outcome, engine._stopped, engine.forwards_writes) == ([], False, False)
    assert "the disk is full" in engine.why_behind()
    assert disk.operations - operations < 15, "it retried at every tick"
    disk.capacity_bytes = None
    cluster.wait(0.3)
    assert (len(outcome), engine.why_behind()) == (1, "")
    events = [message.split()[0] for message in caplog.messages if message.startswith("journal_")]
    assert events == ["journal_waits_for_space", "journal_has_space"]


def test_a_full_follower_is_offered_a_snapshot_only_if_it_fits_and_is_newer() -> None:
    def offers_after(entries_behind: int, space_bytes: int) -> int:
        applied_index = engine.core.last_applied - entries_behind
        report = HealthReport((), applied_index=applied_index, space_bytes=space_bytes)
        for _ in range(2):
            engine.receive(cluster.second.name, cluster.second.instance, report)
        cluster.settle()
        return sum(type(message) is SnapshotOffer for *_, message in cluster.seen)

    cluster = Cluster()
    engine = cluster.leader.engine
    image_bytes = engine.machine.image_bytes
    assert offers_after(0, image_bytes) == offers_after(1, image_bytes - 1) == 0
    assert engine.compaction.manifest is None
    offers_after(1, image_bytes)
    size = engine.compaction.manifest.bytes
    assert [offers_after(0, size), offers_after(1, size - 1), offers_after(1, size)] == [0, 0, 1]


def test_every_member_learns_each_field_of_a_condition_and_its_end() -> None:
    fields = {
        "data_bytes_max": 1,
        "idempotency_bytes_max": 2,
        "backup_lag_s": 3.0,
        "mirror_lag_s": 4.0,
        "drilled_at": 5.0,
        "not_ready": "why",
        "settings": {"--auth": "on"},
    }
    afflicted = Condition(alarms=(("name", "detail"),), shortages=["disk"], low_headroom_bytes=0, **fields)
    cluster = Cluster()
    for condition in (afflicted, Condition()):
        afflict(cluster.second, condition)
        cluster.wait(2 * ASSESS_S)
        for node in cluster.nodes.values():
            (record,) = node.engine.health.records_of([cluster.second.name])
            assert [getattr(record, name) for name in fields] == [getattr(condition, name) for name in fields]
            assert record.alarms == tuple(Alarm(*alarm) for alarm in condition.alarms)
            assert (record.lacks_disk, record.lag) == (condition is afflicted, 0)
