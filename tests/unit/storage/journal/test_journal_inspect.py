"""An inspection reports exactly what was written, but no value."""

from __future__ import annotations

from contextlib import closing
from dataclasses import asdict
from pathlib import Path

import pytest

from raftkv.node.startup import sync
from raftkv.storage.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.storage.journal.disk import OsDisk
from raftkv.storage.journal.inspect import describe, inspect
from raftkv.storage.journal.record import Carry, CommitHint, Compact, Entry, HardState, Reset, Truncate
from raftkv.storage.journal.segment_header import segment_name, unfinished_name
from raftkv.storage.journal.wal import Wal

RECORDS = [
    ("entry", Entry(1, 2, b"value")),
    ("compact", Compact(1, 2, b"value")),
    ("reset", Reset(1, 2, b"value")),
    ("hard_state", HardState(1, "n2")),
    ("truncate", Truncate(1)),
    ("commit", CommitHint(1)),
    ("carry", Carry(1, "n2", 3, 4, (b"value", 6, 7))),
    ("carry", Carry(1, None, 0, 0, None)),
]


@pytest.mark.parametrize(("kind", "record"), RECORDS)
def test_a_record_is_shown_with_all_its_fields_but_only_the_size_of_its_payload(kind: str, record) -> None:
    fields = asdict(record)
    if "base" in fields:
        fields["payload"], fields["base_index"], fields["base_term"] = fields.pop("base") or (b"", 0, 0)
    if "payload" in fields:
        fields["bytes"] = len(fields.pop("payload"))
    assert describe(record) == {"kind": kind, **fields}


@pytest.mark.parametrize("keys", [NOT_ENCRYPTED, DiskKeys((b"k" * 32,), encrypts=True)], ids=["plain", "key"])
def test_an_inspection_agrees_with_the_files_and_with_the_next_start(tmp_path: Path, keys: DiskKeys) -> None:
    with closing(Wal.open(OsDisk(tmp_path), 4096, keys=keys, draw_id=bytes)) as wal:
        wal.set_hard_state(9, "n2")
        for index in (5, 6, 7):
            wal.add(b"x" * 1500, index, 3)
            wal.set_commit_hint(index - 1)
            sync(wal)
    for name in ("notes", unfinished_name(3)):
        (tmp_path / name).touch()

    found = inspect(tmp_path, keys)
    assert (found.directory, found.verdict, found.term, found.voted_for) == (str(tmp_path), "whole", 9, "n2")
    assert (found.first_index, found.commit_index, found.last_index, found.log_bytes) == (5, 6, 7, 4500)
    assert (found.not_ours, found.to_be_removed) == (["notes"], [unfinished_name(3)])
    headers = [(each.name, each.anew, each.first_sequence, each.settled_sequence) for each in found.segments]
    assert headers == [(segment_name(1), True, 1, 1), (segment_name(2), False, 4, 4)]
    for segment in found.segments:
        data = (tmp_path / segment.name).read_bytes()
        assert (segment.bytes, segment.journal_id, segment.key) == (len(data), "0" * 32, keys.newest_id)
        assert segment.frames[-1].offset + segment.frames[-1].bytes == len(data.rstrip(b"\0"))
    assert [frame.sequence for segment in found.segments for frame in segment.frames] == [1, 2, 3, 4]

    with closing(Wal.open(OsDisk(tmp_path), 4096, keys=keys)) as wal:
        removed = (segment_name(1), segment_name(2), unfinished_name(3))
        recovery = wal.recovery
        assert (recovery.journal_id, recovery.next_sequence, len(wal.entries)) == (bytes(16), 5, 3)
        assert (recovery.torn, recovery.ours) == (None, removed)
