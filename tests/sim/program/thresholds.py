"""Shrinks raftkv's internal thresholds, so that 20 keys reach the code paths that normally need 10,000.

A threshold is patched by name in every raftkv module, since modules import such constants by value.
"""

from __future__ import annotations

import contextlib
import random
import sys
from collections.abc import Iterator
from types import ModuleType
from unittest import mock

# Each seed shrinks about half of these, to one of the given values.
SMALL: dict[str, tuple[float, ...]] = {
    "KEYS_PER_STEP": (2, 5),  # Keys that a range reads in one step.
    "ROUND_S": (0.0,),  # How long such steps may keep the loop before other work runs.
    "PAGE_ITEMS": (1, 4),  # Items in one message at the start of a watch.
    "EXPORT_ITEMS": (3,),
    "PAGE_RECORDS": (3,),  # Records in one page of a snapshot.
    "STREAMED_BYTES_MIN": (100,),  # A larger list is streamed, and so is a value that the client puts.
    "PART_BYTES": (50,),
    "RANGE_KEYS_LONG": (3,),  # A write to more keys waits for its turn.
    "LONG_BYTES": (200,),  # So does a request with more bytes.
    "SEGMENT_CHANGES": (2, 7),  # Changes in one segment of the history.
    "BLOCK_KEYS_MAX": (4,),  # Keys in one block of a table.
    "STEPS_AT_ONCE": (1,),  # Segments that a read of the past takes in one step.
    "SCANNED_AT_ONCE": (3,),
    "SORTED_AT_ONCE": (2,),
    "PIECE_BYTES": (50, 300),  # What a watch gets at once.
    "STEP_WORK": (1, 3),
    "LOOKUPS_MAX": (2,),
    "QUEUED_RESPONSES_MAX": (1, 3),  # On one stream of etcd watches.
    "QUEUED_BYTES_MAX": (100,),
    "PIECES_KEPT": (1,),
    "TURN_WORK": (1, 3),
    "FIRST_WORK": (0, 1),
    "FRAGMENT_BYTES": (100,),
    "PROGRESS_S": (1,),
    "PART_LINES_MAX": (3,),  # Lines of a batch that are proposed together.
    "MESSAGE_WRITES_MAX": (1, 3),  # Writes that a follower forwards together.
    "REJECTIONS_PER_ROUND": (0, 1),  # With 0, the leader pauses after each message of forwarded writes.
    "APPLY_COMMANDS_MAX": (1, 3),
    "BATCH_COMMANDS_MAX": (2,),
    "LONG_ENTRY_KEYS": (3,),  # An entry that touches more keys is applied in a thread.
    "BUFFERED_PARTS_MAX": (1,),  # A longer etcd range is encoded while it is sent.
    "RENEWALS_PER_COMMAND": (2,),
    "_PARTS_AT_ONCE": (3,),  # Of the state hash.
    "READS_PER_TICK": (1,),  # Leases that a new leader scans in one tick.
    "EXPIRIES_PER_TICK_MAX": (2,),
}
# The scenario "small volumes" shrinks all of these.
SMALL_VOLUMES: dict[str, float] = {
    "RESERVE_FILE_BYTES": 2_048,
    "DELETES_ONLY_BYTES": 4 * 2_048,
    "HEADROOM_BYTES_MIN": 6 * 2_048,
    "KEPT_BYTES_MIN": 2_048,
    "SAVING_BYTES": 32_000,
}


def draw(rng: random.Random) -> dict[str, float]:
    """Gives each name its own random stream, so that adding a threshold doesn't change the others."""
    salt = rng.getrandbits(64)
    stream = {name: random.Random(f"{salt} {name}") for name in SMALL}
    return {
        name: stream[name].choice(values) for name, values in SMALL.items() if stream[name].random() < 0.5
    }


@contextlib.contextmanager
def shrunk(thresholds: dict[str, float]) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for name, value in thresholds.items():
            for module in modules_with(name):
                stack.enter_context(mock.patch.object(module, name, value))
        yield


def modules_with(name: str) -> list[ModuleType]:
    return [
        module for path, module in sys.modules.items() if path.startswith("raftkv.") and name in vars(module)
    ]
