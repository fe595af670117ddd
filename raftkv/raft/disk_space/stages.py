"""The rules for a disk that fills up: `stage_of` classifies it, and each stage has its actions. Pure.

What counts is not the free space, but the **headroom**: what would be left if the next snapshot were written
now. While the headroom is positive, a node can replace its journal by a snapshot, and that snapshot by a
smaller one after keys were deleted.

For example, a disk has 500 MiB free, and the next snapshot needs 400 MiB. Its headroom is 100 MiB, which is
near the default minimum of 64 MiB, so its stage is SAVING.

    stage        headroom                              writes that add data   the node is
    AMPLE        well above the minimum                accepted               healthy
    SAVING       near the minimum                      accepted               healthy
    RECLAIMING   below it, until the node frees space  asked to retry (429)   healthy
    LOW          below it, until an operator acts      rejected (507)         unhealthy (alarm `no_room`)
    NO_INODES    too few inodes                        rejected (507)         unhealthy (alarm `no_room`)

From SAVING on, the node keeps one snapshot and takes the next one early. From RECLAIMING on, the leader may
*trim* the history, which drops its oldest changes. Deletes are accepted at every stage, and so are overwrites
that fit (see `holds`). If the journal still finds the disk full, it waits.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from enum import IntEnum, auto
from typing import Final, Literal, NamedTuple

from raftkv.raft.status import DiskHeadroom
from raftkv.storage.journal.reserve import RESERVE_FILE_BYTES

# These three apply whatever the settings say, since a node without any headroom could never free space again.
# They lie within the space that the node preallocates for its journal (`storage/journal/reserve.py`).
HEADROOM_BYTES_MIN: Final = 6 << 20
DELETES_ONLY_BYTES: Final = 4 << 20
HEADROOM_INODES_MIN: Final = 16

# SAVING begins this far above the minimum. That is how much the journal grows between two snapshots of a
# small state.
SAVING_BYTES: Final = 64 << 20
# The `disk_low` alarm is an early warning that ignores the minimum. It allows for the journal, which grows
# until a snapshot is complete. This is four times the default of --snapshot-log-bytes-max.
WARNING_BYTES: Final = 256 << 20
WARNING_INODES: Final = 64

COPIES_ON_DISK: Final = 3  # A new value is in the journal, and in a snapshot's items and history.
CLEAR_DIVISOR: Final = 8  # A shortage ends an eighth above the minimum, so that its alarm does not flap.
GAIN_SHARE_DIVISOR: Final = 8  # An early snapshot should free at least this share of what it writes.
KEPT_SHARE_DIVISOR: Final = 8  # The history is trimmed to this share of the data.
KEPT_BYTES_MIN: Final = 64 << 10

# Long enough for an early snapshot, or a leadership transfer to a member that has headroom.
TRIM_DELAY_S: Final = 5.0
# What a node can reclaim is an estimate, and its snapshots may fail. After this long, an operator must know.
RECLAIMING_S_MAX: Final = 2 * TRIM_DELAY_S


class Stage(IntEnum):
    """Ordered from the best to the worst. The module's table describes them."""

    AMPLE = auto()
    SAVING = auto()
    RECLAIMING = auto()
    LOW = auto()
    NO_INODES = auto()


class Usage(NamedTuple):
    """What a node's own files are made of."""

    image_bytes: int = 0  # the next snapshot before compression, which includes the following two
    data_bytes: int = 0
    history_bytes: int = 0
    snapshot_bytes: int = 0  # the latest snapshot, as it is on the disk
    snapshot_raw_bytes: int = 0  # the same before compression
    journal_bytes: int = 0  # the entries that the next snapshot replaces
    # Records that are both current and in the history. That snapshot has them once, `image_bytes` twice.
    snapshot_shared_bytes: int = 0

    @property
    def spare_history_bytes(self) -> int:
        """What a trim of the history would drop."""
        return max(0, self.history_bytes - max(KEPT_BYTES_MIN, self.data_bytes // KEPT_SHARE_DIVISOR))


class Shortage(NamedTuple):
    """A period in which a disk stays in RECLAIMING or worse. `stage` is that of the previous reading."""

    stage: Stage
    lasted_s: float = 0.0
    data_has_halved: bool = False  # since the shortage began


@dataclass(frozen=True, slots=True)
class Disk:
    """The readings of one disk."""

    headroom: DiskHeadroom
    headroom_bytes_min: int
    usage: Usage = Usage()  # noqa: RUF009  # It is immutable.


def stage_of(disk: Disk, shortage: Shortage | None = None) -> Stage:
    """Returns the stage for these readings. During a `shortage`, it also depends on the stage before."""
    headroom = disk.headroom
    if headroom.inodes is not None and headroom.inodes < _inodes_needed(shortage):
        return Stage.NO_INODES
    if headroom.bytes >= _bytes_needed(disk, shortage):
        return Stage.SAVING if headroom.bytes < disk.headroom_bytes_min + SAVING_BYTES else Stage.AMPLE
    # Whether the node can help itself is estimated only once, or the alarm would flap as files are replaced.
    if shortage is None:
        can_reclaim = _recovers(disk, trimmed_bytes=disk.usage.spare_history_bytes)
    else:
        can_reclaim = shortage.stage is Stage.RECLAIMING and shortage.lasted_s < RECLAIMING_S_MAX
    return Stage.RECLAIMING if can_reclaim else Stage.LOW


def _inodes_needed(shortage: Shortage | None) -> int:
    if shortage is not None and shortage.stage is Stage.NO_INODES:
        return clear_level(HEADROOM_INODES_MIN)
    return HEADROOM_INODES_MIN


def _bytes_needed(disk: Disk, shortage: Shortage | None) -> int:
    """Returns the headroom at which the disk is not short. To leave LOW, that is normally `clear_level`. On a
    volume that is little larger than the minimum, no deletes could reach the clear level. So the minimum
    itself is enough once half of the data is gone."""
    if shortage is not None and shortage.stage is Stage.LOW and not shortage.data_has_halved:
        return clear_level(disk.headroom_bytes_min)
    return disk.headroom_bytes_min


def running_out_of(headroom: DiskHeadroom) -> Literal["bytes", "inodes"] | None:
    """What the `disk_low` alarm warns of, if anything. It does not depend on the stage."""
    if headroom.bytes < WARNING_BYTES:
        return "bytes"
    if headroom.inodes is not None and headroom.inodes < WARNING_INODES:
        return "inodes"
    return None


def counts_on_compression(headroom_bytes_min: int) -> bool:
    """Whether the headroom assumes that the next snapshot compresses. Normally it does not, because only the
    size before compression is a strict bound. But an operator who has set the minimum to `HEADROOM_BYTES_MIN`
    or less wants to use the whole volume, so the estimate of `compressed_snapshot_bytes` applies then.
    """
    return headroom_bytes_min <= HEADROOM_BYTES_MIN


def compressed_snapshot_bytes(usage: Usage) -> int:
    """Estimates the next snapshot, if the data of the latest one compresses as it did there."""
    # New values may not compress at all, and may have replaced others that did.
    new_bytes = max(usage.image_bytes - usage.snapshot_raw_bytes, (COPIES_ON_DISK - 1) * usage.journal_bytes)
    return min(usage.image_bytes, usage.snapshot_bytes + new_bytes)


def clear_level(minimum: int) -> int:
    """Returns the reading at which an alarm for this minimum ends."""
    return minimum + minimum // CLEAR_DIVISOR


def holds(headroom_bytes: int, value_bytes: int) -> bool:
    """Whether writing these values leaves headroom for deletes. Even values that replace others take
    headroom, in the journal and the history."""
    return headroom_bytes - COPIES_ON_DISK * value_bytes >= DELETES_ONLY_BYTES


def usable_bytes(headroom: DiskHeadroom) -> int:
    """The headroom in bytes, as far as there are inodes for it."""
    if headroom.inodes is None or headroom.inodes >= HEADROOM_INODES_MIN:
        return headroom.bytes
    return min(headroom.bytes, headroom.inodes * RESERVE_FILE_BYTES)


def snapshot_gain_bytes_min(headroom: DiskHeadroom, image_bytes: int) -> int:
    """How much an early snapshot must free to be worth writing."""
    # On a tiny volume, even less than a file decides whether writes are accepted again.
    least = min(RESERVE_FILE_BYTES, max(image_bytes, RESERVE_FILE_BYTES // GAIN_SHARE_DIVISOR))
    return max(least, min(image_bytes // GAIN_SHARE_DIVISOR, usable_bytes(headroom) // 2))


def successor_headroom_bytes_min(disk: Disk) -> int:
    """The headroom that a member needs to be a better leader than one whose disk is LOW.

    Equal volumes differ a little, because members take their snapshots at different times. A successor that
    is ahead only by that much would be LOW itself a few writes later."""
    return max(disk.headroom_bytes_min, disk.headroom.bytes + min(disk.headroom_bytes_min, SAVING_BYTES // 2))


def trim_delay_s(
    stage: Stage, disk: Disk, low_headrooms: Collection[int] = (), spaces: Collection[int] = ()
) -> float:
    """How long a shortage may last before the leader trims the history, or infinity if there is no reason to.

    `stage` and `disk` are the worst among the leader and the followers that it needs for a majority.
    `low_headrooms` has the headroom of each other member that is short of space. `spaces` has, for each
    member whose disk is full, the size of the largest snapshot that it could still receive.
    """
    if not holds(disk.headroom.bytes, value_bytes=0):
        return 0.0  # Even the headroom for deletes is running out.
    if stage is Stage.RECLAIMING and not _recovers(disk, trimmed_bytes=0):
        return 0.0  # Only a trim ends this shortage, so waiting for another leader would not avoid it.
    if stage >= Stage.RECLAIMING:
        return TRIM_DELAY_S
    # A trim shortens the history on every member. For a member that the quorum does not need, that is done
    # only if it would end the shortage.
    lacking = [clear_level(disk.headroom_bytes_min) - headroom for headroom in low_headrooms]
    lacking += [disk.usage.image_bytes - space for space in spaces]
    return TRIM_DELAY_S if any(0 < each <= disk.usage.history_bytes for each in lacking) else math.inf


def _recovers(disk: Disk, *, trimmed_bytes: int) -> bool:
    """Whether trimming that much history, and the early snapshot after it, would end the shortage."""
    usage = disk.usage
    image_bytes = usage.image_bytes - trimmed_bytes
    shared_bytes = max(0, min(usage.snapshot_shared_bytes, usage.history_bytes) - trimmed_bytes)
    raw_bytes = image_bytes - shared_bytes
    growth_bytes = raw_bytes - usage.snapshot_raw_bytes  # New data may not compress at all.
    if growth_bytes < 0:  # Data that goes away frees only its compressed size.
        growth_bytes = growth_bytes * usage.snapshot_bytes // usage.snapshot_raw_bytes
    gain_bytes = usage.journal_bytes - growth_bytes
    if gain_bytes < snapshot_gain_bytes_min(disk.headroom, image_bytes):
        gain_bytes = 0  # No snapshot would be taken for so little.
    return disk.headroom.bytes + trimmed_bytes + gain_bytes >= clear_level(disk.headroom_bytes_min)
