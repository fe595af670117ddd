"""An alarm about the backup lasts exactly as long as a restore would fail."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftkv.backup.layout.damage import Extent
from raftkv.backup.shipping.position import Position
from tests.unit.backup.shipping.member import TERM, Member
from tests.unit.snapshot_samples import CLUSTER, publish, random_machine


class SlowMember(Member):
    """Its snapshot uploads wait for `finish_upload`."""

    def run(self, lane, job, callback) -> None:
        if lane == "archive" and self.newest is not None:
            self._upload = partial(super().run, lane, job, callback)
        else:
            super().run(lane, job, callback)

    def compact(self) -> None:
        self.journal[:] = [(b"\1", 9, TERM)]
        self.newest = publish(self.local, random_machine(1, keys=8), TERM)

    def finish_upload(self) -> None:
        for _ in range(3):  # A job may find that the store is not ready yet.
            if self.backup._snapshot_shipper.worker.is_busy:
                self._upload()
            self.pass_time(1)


@pytest.fixture
def leader(tmp_path: Path) -> SlowMember:
    member = SlowMember(tmp_path, tmp_path / "local")
    member.write(b"a")
    member.pass_time(3)
    return member


def successor_of(leader: SlowMember, tmp_path: Path) -> SlowMember:
    member = SlowMember(tmp_path, tmp_path / "local")
    member.journal, member.newest, member.remembered = leader.journal, leader.newest, leader.remembered
    member.pass_time(3)
    return member


def test_a_gap_is_reported_until_its_snapshot_is_uploaded(leader: SlowMember, tmp_path: Path) -> None:
    leader.compact()
    leader.pass_time(3)
    for member in (leader, successor_of(leader, tmp_path)):
        assert member.backup.log_status().open_gap
        assert "snapshot" in member.backup.shortfall()

    leader.finish_upload()

    for member in (leader, successor_of(leader, tmp_path)):
        assert (member.backup.log_status().open_gap, member.backup.shortfall()) == (False, "")


def test_a_former_leader_leaves_the_gap_to_its_successor(leader: SlowMember) -> None:
    leader.journal[:] = [(b"\1", 9, TERM)]
    leader.pass_time(3)
    assert leader.backup.log_status().open_gap

    leader.backup.advance(Position(None, leader.journal, 9, 7), None, leader.remembered)

    assert not leader.backup.log_status().open_gap


def test_a_new_leader_reports_damage_while_it_uploads_the_replacement(leader, tmp_path: Path) -> None:
    leader.store.change(CLUSTER, lambda known: replace(known, lost=(Extent(2, 2),)))
    leader.newest = publish(leader.local, random_machine(1, keys=8), TERM)

    successor = successor_of(leader, tmp_path)
    assert "has lost" in successor.backup.status().damage
    successor.finish_upload()
    assert not successor.backup.status().damage


def test_the_first_upload_raises_no_alarm_but_delays_a_shutdown(tmp_path: Path) -> None:
    member = SlowMember(tmp_path, tmp_path / "local")
    member.remembered = member.store.identify(CLUSTER, None)
    member.compact()
    member.pass_time(3)

    assert not member.backup.log_status().open_gap
    assert "snapshot" in member.backup.shortfall()


def test_missing_entries_are_counted_only_if_the_store_was_read(leader: SlowMember, tmp_path: Path) -> None:
    (tmp_path / "raftkv").rename(tmp_path / "unmounted")
    leader.write(b"b", b"c")
    leader.pass_time(3)

    assert leader.backup.shortfall() == "the last 2 log entries"
    assert "unknown number" in successor_of(leader, tmp_path).backup.shortfall()
