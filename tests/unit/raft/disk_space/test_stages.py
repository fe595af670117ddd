"""The rules for a disk that fills up, as tables. Sizes are in MiB, and the minimum is 64."""

from __future__ import annotations

from math import inf

import pytest

from raftkv.raft.disk_space.stages import (
    RECLAIMING_S_MAX,
    TRIM_DELAY_S,
    Disk,
    Shortage,
    Stage,
    Usage,
    running_out_of,
    stage_of,
    trim_delay_s,
)
from raftkv.raft.status import DiskHeadroom

MIB = 1 << 20
AMPLE, SAVING, RECLAIMING, LOW, NO_INODES = Stage


def disk(
    headroom: int,
    *,
    inodes: int | None = None,
    data: int = 80,
    history: int = 10,
    journal: int = 0,
    compression: int = 1,
    shared: int = 0,
) -> Disk:
    """The latest snapshot has 80 MiB of data and 10 of history."""
    sizes = (data + history, data, history, (90 - shared) // compression, 90 - shared, journal, shared)
    return Disk(DiskHeadroom(headroom * MIB, inodes), 64 * MIB, Usage(*(size * MIB for size in sizes)))


STAGES = {
    "plenty": (disk(128), None, AMPLE),
    "near the minimum": (disk(127), None, SAVING),
    "at the minimum": (disk(64), None, SAVING),
    "full of data": (disk(63), None, LOW),
    "no room for a snapshot": (disk(-5), None, LOW),
    "a long journal": (disk(50, journal=22), None, RECLAIMING),
    "a long journal, and values that are stored once": (disk(50, journal=22, shared=8), None, RECLAIMING),
    "a journal that frees too little": (disk(50, journal=21), None, LOW),
    "a journal that is not worth a snapshot": (disk(63, journal=10), None, LOW),
    "a journal of new data": (disk(63, data=120, journal=40), None, LOW),
    "a long history": (disk(63, history=19), None, RECLAIMING),
    "deleted data": (disk(50, data=40, history=0), None, RECLAIMING),
    "deleted data that took little space": (disk(50, data=40, history=0, compression=10), None, LOW),
    "files are being deleted": (disk(50), Shortage(RECLAIMING, 1), RECLAIMING),
    "reclaiming succeeds": (disk(64), Shortage(RECLAIMING, 1), SAVING),
    "reclaiming fails": (disk(50, journal=99), Shortage(RECLAIMING, RECLAIMING_S_MAX), LOW),
    "just above the minimum again": (disk(71), Shortage(LOW), LOW),
    "an alarm ends only with room": (disk(50, journal=99), Shortage(LOW), LOW),
    "well above it": (disk(72), Shortage(LOW), SAVING),
    "little is left to delete": (disk(64), Shortage(LOW, data_has_halved=True), SAVING),
    "enough inodes": (disk(900, inodes=16), None, AMPLE),
    "few inodes": (disk(900, inodes=15), None, NO_INODES),
    "few inodes and a long journal": (disk(50, inodes=15, journal=99), None, NO_INODES),
    "a few more inodes": (disk(900, inodes=17), Shortage(NO_INODES), NO_INODES),
    "enough inodes again": (disk(900, inodes=18), Shortage(NO_INODES), AMPLE),
}


@pytest.mark.parametrize(("readings", "shortage", "stage"), STAGES.values(), ids=STAGES)
def test_readings_give_a_stage(readings: Disk, shortage: Shortage | None, stage: Stage) -> None:
    assert stage_of(readings, shortage) is stage


CUTS = {
    "enough room": (disk(100), [], [], inf),
    "a handover may still come": (disk(30), [], [], TRIM_DELAY_S),
    "a snapshot is enough": (disk(60, history=30, journal=50), [], [], TRIM_DELAY_S),
    "only the cut helps": (disk(60, history=30), [], [], 0),
    "the last megabytes": (disk(3), [], [], 0),
    "it helps a follower": (disk(100), [62], [], TRIM_DELAY_S),
    "it would not help the follower": (disk(100), [61], [], inf),
    "the follower lacks inodes": (disk(100), [900], [], inf),
    "a full follower could then take a snapshot": (disk(100), [], [80], TRIM_DELAY_S),
    "it still could not": (disk(100), [], [79], inf),
    "it can already": (disk(100), [], [90], inf),
}


@pytest.mark.parametrize(("readings", "rooms", "spaces", "delay_s"), CUTS.values(), ids=CUTS)
def test_the_history_is_cut_only_when_needed(
    readings: Disk, rooms: list[int], spaces: list[int], delay_s: float
) -> None:
    others = [headroom * MIB for headroom in rooms], [space * MIB for space in spaces]
    assert trim_delay_s(stage_of(readings), readings, *others) == delay_s


@pytest.mark.parametrize(
    ("headroom", "inodes", "resource"),
    [(256, None, None), (256, 64, None), (255, None, "bytes"), (256, 63, "inodes"), (255, 63, "bytes")],
)
def test_the_early_warning_names_what_runs_out(
    headroom: int, inodes: int | None, resource: str | None
) -> None:
    assert running_out_of(DiskHeadroom(headroom * MIB, inodes)) == resource
