"""What a member knows about the room on the others' disks (`stages.py`). No I/O.

Followers must store whatever the leader accepts. Once too many of them are full, not even a delete commits.
So a leader must stop accepting data when the followers that it needs for a majority run short, however much
room it has itself. Who can be in that majority comes from the members' records, and the figures from their
reports.
"""

from __future__ import annotations

from raftkv.disk.stages import Stage
from raftkv.raft.core.quorum import is_majority
from raftkv.raft.engine import Engine


class PeerRooms:
    def __init__(self, engine: Engine) -> None:
        self._core = engine.core
        self._fitness = engine.fitness

    def low_rooms(self) -> dict[str, int]:
        """Returns the room of each other member whose disk is low."""
        return {
            peer: report.low_room_bytes
            for peer, report in self._fitness.current_reports().items()
            if report.low_room_bytes is not None
        }

    def spaces_of_full_members(self) -> list[int]:
        """Returns how large a snapshot each member could take whose journal waits for space."""
        reports = self._fitness.current_reports().values()
        return [report.space_bytes for report in reports if report.space_bytes is not None]

    def least_room_bytes(self) -> int | None:
        """Returns the least room that another member reports, or None if none reports its room."""
        rooms = (report.room_bytes for report in self._fitness.current_reports().values())
        return min((room for room in rooms if room is not None), default=None)

    def followers_stage(self) -> Stage:
        """On a leader, returns the shortage of the followers that it can't commit without, or else AMPLE.
        A member that reports a low room, but not the defect `no_room`, is reclaiming space."""
        rooms = self.low_rooms()
        if self._room_of_majority(rooms) is None:
            return Stage.AMPLE
        full = {record.name for record in self._fitness.records if record.lacks_disk}
        lasting = {peer: room for peer, room in rooms.items() if peer in full}
        return Stage.RECLAIMING if self._room_of_majority(lasting) is None else Stage.LOW

    def expected_room_bytes(self, copies: int) -> int | None:
        """On a leader, returns the room that a majority will have left once its log is applied, if each byte
        takes `copies` bytes. A burst of writes can fill a small disk before its next report arrives.

        Returns None on other members, and if no report limits the room; see `_room_of_majority`.
        """
        core, rooms = self._core, {}
        for peer, report in self._fitness.current_reports().items():
            if report.room_bytes is not None:
                index = min(max(report.applied_index, core.first_index), core.last_index)
                rooms[peer] = report.room_bytes - copies * core.log.bytes_after(index)
        return self._room_of_majority(rooms)

    def _room_of_majority(self, rooms: dict[str, int]) -> int | None:
        """Forms a majority of reachable members, taking those in `rooms` last and the roomiest of them
        first. Returns the room of the last one taken, or None if none is needed, or if there is no such
        majority."""
        core = self._core
        if not core.is_leader:
            return None
        # The room on a disk that hangs is of no use. One that only waits for space will be needed again.
        reachable = {
            record.name
            for record in self._fitness.records
            if record.stores or (record.responds and record.lacks_disk)
        }
        members = set(reachable).difference(rooms)
        if is_majority(members, core.members.voters):
            return None
        for peer in sorted(rooms.keys() & reachable, key=rooms.__getitem__, reverse=True):
            members.add(peer)
            if is_majority(members, core.members.voters):
                return rooms[peer]
        return None
