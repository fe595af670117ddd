"""A small file system that can become full."""

from __future__ import annotations

import random

from raftkv.storage.journal.reserve import RESERVE_FILE_BYTES as FILE
from tests.sim.disk import MemoryDisk


def volume(files: int = 100, **options) -> MemoryDisk:
    return MemoryDisk(random.Random(1), capacity_bytes=files * FILE, **options)
