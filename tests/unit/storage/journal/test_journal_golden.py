"""Existing journals must stay readable, byte for byte as in tests/golden.

`journal` is version 1, `journal_2` has a version 2 frame, and `journal_encrypted` has an encrypted segment.

If a test fails, the format changed. An intended change needs a new version number, and the old version must
stay readable: keep these files and add new ones.
"""

from __future__ import annotations

import dataclasses
import json
import random

from raftkv.storage.encryption import DiskKeys
from raftkv.storage.journal.inspect import inspect
from raftkv.storage.journal.recovery import recover
from raftkv.storage.journal.wal import Wal
from tests.sim.disk import MemoryDisk
from tests.unit.storage.journal.golden_files import GOLDEN

GOLDEN_2 = GOLDEN.with_name("journal_2")
GOLDEN_ENCRYPTED = GOLDEN.with_name("journal_encrypted")
KEYS = DiskKeys((bytes(range(32)),), encrypts=True)
ZEROS = b"\x00" * 1_200  # at least two sectors at any alignment


def commit(wal: Wal) -> None:
    batch = wal.cut()
    assert batch is not None
    wal.write(batch)
    wal.synced(batch)


def version_1() -> dict[str, bytes]:
    """Writes a journal with every kind of record, over two segments."""
    disk = MemoryDisk(random.Random(0))

    def open_wal() -> Wal:
        return Wal.open(disk, 1024, clock=lambda: 0.0, draw_id=lambda size: b"0123456789abcdef"[:size])

    wal = open_wal()
    wal.set_hard_state(3, "n2")
    wal.reset(100, 2, b"\x01")
    wal.add(b"\x00first", 101, 3)
    commit(wal)
    wal.close()
    wal = open_wal()
    wal.add(b"\x00" * 600, 102, 3)
    wal.add(b"\x01", 103, 3)
    commit(wal)
    wal.truncate(103)
    wal.set_hard_state(4, None)
    wal.set_hard_state(5, "größe")
    wal.add(b"\x00third" * 50, 103, 5)
    wal.set_commit_hint(102)
    commit(wal)
    wal.compact(101, 3)
    wal.add(b"\x00fourth" * 40, 104, 5)
    commit(wal)
    wal.close()
    return {name: disk.read(name) for name in disk.names()}


def version_2() -> dict[str, bytes]:
    """Writes a journal with a value that makes the last frame a spaced one."""
    disk = MemoryDisk(random.Random(0))
    wal = Wal.open(disk, 2048, clock=lambda: 0.0, draw_id=lambda size: b"0123456789abcdef"[:size])
    wal.add(ZEROS, 1, 1)
    commit(wal)
    wal.close()
    return {name: disk.read(name) for name in disk.names()}


def encrypted() -> dict[str, bytes]:
    disk = MemoryDisk(random.Random(0))
    wal = Wal.open(disk, 1024, clock=lambda: 0.0, draw_id=lambda size: b"0123456789abcdef"[:size], keys=KEYS)
    wal.add(b"\x00first", 1, 1)
    commit(wal)
    wal.add(ZEROS, 2, 1)  # a segment of its own
    commit(wal)
    wal.close()
    return {name: disk.read(name) for name in disk.names()}


def test_encrypted_segments_are_stable() -> None:
    files = {path.name: path.read_bytes() for path in GOLDEN_ENCRYPTED.glob("*.journal")}
    assert encrypted() == files
    assert len(files) == 2
    recovered = recover(list(files), lambda name, size: files[name][: size if size >= 0 else None], keys=KEYS)
    assert recovered.entries == [(b"\x00first", 1, 1), (ZEROS, 2, 1)]


def test_version_2_frames_are_stable() -> None:
    files = {path.name: path.read_bytes() for path in GOLDEN_2.glob("*.journal")}
    assert version_2() == files
    assert recover(list(files), lambda name, size: files[name][: size if size >= 0 else None]).entries == [
        (ZEROS, 1, 1)
    ]


def test_this_release_writes_version_1() -> None:
    assert version_1() == {path.name: path.read_bytes() for path in GOLDEN.glob("*.journal")}


def test_this_release_reads_version_1() -> None:
    inspection = dataclasses.asdict(inspect(GOLDEN))
    del inspection["directory"]
    recorded = json.loads((GOLDEN / "inspection.json").read_text())
    for frame in (frame for segment in recorded["segments"] for frame in segment["frames"]):
        frame["records"] = [{"kind": each["kind"], **dict(each["fields"])} for each in frame["records"]]
    assert json.loads(json.dumps(inspection)) == recorded
