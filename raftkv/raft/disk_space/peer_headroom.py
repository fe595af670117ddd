"""Tracks the other members' disk headroom. No I/O.

Followers must store whatever the leader accepts. Once too many of them are full, not even a delete commits.
So a leader must stop accepting data when the followers that it needs for a majority run short, however much
headroom it has itself. The leader's health records say which members respond (`responds`), acknowledge
entries (`stores`) and are out of disk space (`lacks_disk`). Each member reports its own headroom.
"""

from __future__ import annotations

from raftkv.raft.core.quorum import is_majority
from raftkv.raft.disk_space.stages import Stage
from raftkv.raft.engine import Engine


class PeerHeadroom:
    def __init__(self, engine: Engine) -> None:
        self._core = engine.core
        self._health = engine.health

    def low_headroom_by_peer(self) -> dict[str, int]:
        """Returns the headroom of each other member whose disk is low."""
        return {
            peer: report.low_headroom_bytes
            for peer, report in self._health.current_reports().items()
            if report.low_headroom_bytes is not None
        }

    def snapshot_space_of_full_members(self) -> list[int]:
        """For each member whose journal is blocked by a full disk, returns the size of the largest snapshot
        that it could still receive.
        """
        reports = self._health.current_reports().values()
        return [report.space_bytes for report in reports if report.space_bytes is not None]

    def least_headroom_bytes(self) -> int | None:
        """Returns the least headroom that another member reports, or None if none reports its headroom."""
        reported = (report.headroom_bytes for report in self._health.current_reports().values())
        return min((headroom for headroom in reported if headroom is not None), default=None)

    def followers_stage(self) -> Stage:
        """On a leader, returns the shortage of the followers that it can't commit without, or else AMPLE. A
        member that reports low headroom, but not the `no_room` alarm, is freeing space itself (RECLAIMING).
        With that alarm, it needs an operator (LOW)."""
        headroom_by_peer = self.low_headroom_by_peer()
        if self._headroom_of_majority(headroom_by_peer) is None:
            return Stage.AMPLE
        full = {record.name for record in self._health.records if record.lacks_disk}
        # These members need an operator, so their shortage will not end automatically.
        lasting = {peer: headroom for peer, headroom in headroom_by_peer.items() if peer in full}
        return Stage.RECLAIMING if self._headroom_of_majority(lasting) is None else Stage.LOW

    def expected_headroom_bytes(self, copies: int) -> int | None:
        """On a leader, returns the headroom that a majority will have left once its log is applied, if each
        byte takes `copies` bytes. A burst of writes can fill a small disk before its next report arrives.

        Returns None on other members, and if no report limits the headroom; see `_headroom_of_majority`.
        """
        core, headroom_by_peer = self._core, {}
        for peer, report in self._health.current_reports().items():
            if report.headroom_bytes is not None:
                index = min(max(report.applied_index, core.first_index), core.last_index)
                headroom_by_peer[peer] = report.headroom_bytes - copies * core.log.bytes_after(index)
        return self._headroom_of_majority(headroom_by_peer)

    def _headroom_of_majority(self, headroom_by_peer: dict[str, int]) -> int | None:
        """Forms a majority of reachable members, taking those in `headroom_by_peer` last, by descending
        headroom. Returns the headroom of the last one taken, or None if none is needed, or if there is no
        such majority."""
        core = self._core
        if not core.is_leader:
            return None
        # A member whose disk hangs can't help to commit, whatever its headroom. One that is only waiting for
        # disk space counts, because it will be needed again.
        reachable = {
            record.name
            for record in self._health.records
            if record.is_storing or (record.responds and record.lacks_disk)
        }
        members = set(reachable).difference(headroom_by_peer)
        if is_majority(members, core.members.voters):
            return None
        for peer in sorted(
            headroom_by_peer.keys() & reachable, key=headroom_by_peer.__getitem__, reverse=True
        ):
            members.add(peer)
            if is_majority(members, core.members.voters):
                return headroom_by_peer[peer]
        return None
