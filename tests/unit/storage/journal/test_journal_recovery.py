"""Recovery from every class of corruption in small journals: every byte, sector and segment.

Startup must either fail, or recover exactly the final state, or (only for a damaged tail) the state before
the last frame.
"""

from __future__ import annotations

import itertools
import random
import struct
import zlib
from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.errors import ConfigError, JournalDamaged
from raftkv.storage.encryption import NOT_ENCRYPTED, Cipher, DiskKeys, key_id
from raftkv.storage.journal.frame import FRAME_HEAD_BYTES, SECTOR_BYTES, encode_frame
from raftkv.storage.journal.record import (
    Carry,
    CommitHint,
    Compact,
    Entry,
    HardState,
    Record,
    Reset,
    Truncate,
)
from raftkv.storage.journal.recovery import Recovered, recover
from raftkv.storage.journal.scan import DECISIONS, Found, FrameFound, Region
from raftkv.storage.journal.segment_header import (
    HEADER_BYTES,
    SegmentHeader,
    decode_header,
    encode_header,
    segment_name,
)
from raftkv.storage.journal.wal import Wal
from tests.sim.disk import MemoryDisk
from tests.support.journal_records import encode_record
from tests.support.seeds import sample

Files = dict[str, bytes]
JOURNAL_ID = b"journal-identity"


ENCRYPTED = DiskKeys((b"k" * 32,), encrypts=True)
disk_keys = NOT_ENCRYPTED  # for every journal here


@pytest.fixture(
    params=[NOT_ENCRYPTED, pytest.param(ENCRYPTED, marks=pytest.mark.slow)], ids=["plain", "encrypted"]
)
def plain_and_encrypted(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs the test with unencrypted journals and again with encrypted ones."""
    monkeypatch.setitem(globals(), "disk_keys", request.param)


def recovered(files: Files, on_frame: Callable[[FrameFound], None] | None = None) -> Recovered:
    def read(name: str, size: int) -> bytes:
        return files[name][: size if size >= 0 else None]

    return recover(list(files), read, None, on_frame, disk_keys)


def state(files: Files) -> tuple[object, ...]:
    recovery = recovered(files)
    return recovery.entries, recovery.term, recovery.voted_for, recovery.commit_index


def journal(
    commits: list[list[bytes]], *, preallocates: bool = True, segment_bytes_max: int = 1024
) -> list[Files]:
    """Returns the files after each group commit of these payloads."""
    disk = MemoryDisk(random.Random(0), preallocates=preallocates)
    wal = Wal.open(
        disk, segment_bytes_max, clock=lambda: 0.0, draw_id=lambda size: JOURNAL_ID, keys=disk_keys
    )
    history = []
    index = 0
    for payloads in commits:
        wal.set_hard_state(index + 1, "n1")
        for payload in payloads:
            index += 1
            wal.add(payload, index, wal.term)
        wal.set_commit_hint(index)
        commit(wal)
        history.append({name: disk.read(name) for name in disk.names()})
    return history


def commit(wal: Wal) -> None:
    batch = wal.cut()
    assert batch is not None
    wal.write(batch)
    wal.synced(batch)


COMMITS = [[b"a" * 20, b"b" * 200], [b"c" * 300], [b"d" * 300], [b"e" * 200, b"f" * 200], [b"g"], [b"h" * 60]]
TERMS = [1, 1, 3, 4, 5, 5, 7, 8]


def frames_of(files: Files) -> list[FrameFound]:
    frames: list[FrameFound] = []
    recovered(files, frames.append)
    return frames


def end_of(frame: FrameFound) -> int:
    return frame.offset + frame.head.frame_bytes


def with_change(files: Files, name: str, offset: int, data: bytes) -> Files:
    content = files[name]
    return {**files, name: content[:offset] + data + content[offset + len(data) :]}


def outcome(files: Files) -> tuple[object, ...] | None:
    """Returns the recovered state, or None if recovery fails."""
    try:
        return state(files)
    except JournalDamaged as refusal:
        message = str(refusal)
    assert ".journal at byte " in message
    return None


def test_the_decision_table_is_complete() -> None:
    assert set(DECISIONS) == set(itertools.product(Found, Region))


def test_the_decision_table_truncates_only_a_torn_tail_and_rejects_all_damage() -> None:
    decided = {
        what.name: [DECISIONS[what, where].name for where in (Region.SETTLED, Region.SEALED, Region.TAIL)]
        for what in Found
    }
    assert decided == {
        "FRAME": ["TAKE", "TAKE", "TAKE"],
        "NOTHING": ["REFUSE", "END", "END"],
        "TORN": ["REFUSE", "REFUSE", "CUT"],
        "JUMP": ["REFUSE", "REFUSE", "REFUSE"],
        "DAMAGE": ["REFUSE", "REFUSE", "REFUSE"],
    }


def test_sample_journals_have_the_expected_shape() -> None:
    files = journal(COMMITS)[-1]
    assert len(files) == 3
    assert len([f for f in frames_of(files) if f.segment == max(files)]) > 1
    assert state(files)[0] == [
        (p, i, t) for i, (p, t) in enumerate(zip(itertools.chain(*COMMITS), TERMS, strict=True), 1)
    ]


@pytest.mark.parametrize(
    ("mask", "keys"), [(0x01, NOT_ENCRYPTED), (0x80, NOT_ENCRYPTED), (0xFF, NOT_ENCRYPTED), (0x01, ENCRYPTED)]
)
def test_a_bit_flip_anywhere_is_rejected(mask: int, keys: DiskKeys, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(globals(), "disk_keys", keys)
    files = journal(COMMITS)[-1]
    intact = state(files)
    last = max(files)
    tail_start = frames_of(files)[-1].offset
    tail_end = end_of(frames_of(files)[-1])
    for name, content in files.items():
        for offset in range(len(content)):
            result = outcome(with_change(files, name, offset, bytes([content[offset] ^ mask])))
            if name == last and offset >= tail_end:
                assert result == intact, f"{name} byte {offset}: only zeros were changed"
            else:
                where = "tail" if name == last and offset >= tail_start else "body"
                assert result is None, f"{name} byte {offset} ({where}): {result}"


def test_a_bit_flip_in_a_tail_of_zeros_is_rejected() -> None:
    """A payload of zeros must not look like sectors that were never written."""
    history = journal([[b"a"], [bytes(900)]], segment_bytes_max=2048)
    files, name = history[1], max(history[1])
    for offset in range(end_of(frames_of(history[0])[-1]), end_of(frames_of(files)[-1])):
        for mask in (0x01, 0xFF):
            result = outcome(with_change(files, name, offset, bytes([files[name][offset] ^ mask])))
            assert result is None, f"byte {offset}"


def test_a_bit_flip_in_a_head_that_ends_with_a_zero_in_the_next_sector_is_rejected() -> None:
    def last_frame(padding: int, content: bytes) -> tuple[Files, int]:
        files = journal([[b"a" * padding], [content]], segment_bytes_max=2048)[-1]
        return files, frames_of(files)[-1].offset

    inside = SECTOR_BYTES - FRAME_HEAD_BYTES + 1
    padding = next(
        padding for padding in range(SECTOR_BYTES) if last_frame(padding, b"")[1] % SECTOR_BYTES == inside
    )
    for number in range(10_000):
        files, offset = last_frame(padding, b"%d" % number)
        name = max(files)
        if files[name][offset + FRAME_HEAD_BYTES - 1] == 0:
            break
    assert outcome(with_change(files, name, offset, b"S")) is None


Contents = st.lists(
    st.integers(0, 1_600).map(bytes)
    | st.binary(max_size=40)
    | st.builds(lambda byte, count: bytes([byte]) * count, st.integers(1, 255), st.integers(1, 1_100))
    | st.sampled_from([b"RKVF", b"\nRKV", b"\x01", b"\xff"]),
    max_size=6,
).map(b"".join)


@pytest.mark.slow
@settings(max_examples=sample(300))
@given(st.integers(0, 600), Contents, st.data())
def test_torn_tail_is_cut_and_bit_flip_is_rejected_for_any_payload(
    padding: int, content: bytes, data: st.DataObject
) -> None:
    history = journal([[b"a" * padding], [content]], segment_bytes_max=16_384)
    files, name = history[1], max(history[1])
    start, end = end_of(frames_of(history[0])[-1]), end_of(frames_of(files)[-1])
    assert state(files)[0][-1][0] == content  # type: ignore[index]

    offset, bit = data.draw(st.integers(start, end - 1)), data.draw(st.integers(0, 7))
    assert outcome(with_change(files, name, offset, bytes([files[name][offset] ^ 1 << bit]))) is None

    sectors = st.integers(start // SECTOR_BYTES, (end - 1) // SECTOR_BYTES)
    torn = files
    for sector in data.draw(st.sets(sectors, min_size=1)):
        first, last = max(start, sector * SECTOR_BYTES), min(end, (sector + 1) * SECTOR_BYTES)
        torn = with_change(torn, name, first, bytes(last - first))
    assert state(torn) == state(history[0])


@pytest.mark.usefixtures("plain_and_encrypted")
def test_a_truncated_file_is_rejected_if_the_file_system_preallocates() -> None:
    files = journal(COMMITS)[-1]
    for name, content in files.items():
        for size in range(len(content)):
            assert outcome({**files, name: content[:size]}) is None, f"{name} cut to {size}"


@pytest.mark.usefixtures("plain_and_encrypted")
def test_shorter_last_segment_is_a_torn_tail_without_preallocation() -> None:
    history = journal(COMMITS, preallocates=False)
    files = history[-1]
    states = [state(earlier) for earlier in history]
    last = max(files)
    ends = {end_of(frame): frame for frame in frames_of(files) if frame.segment == last}
    settled = min(ends)
    for name, content in files.items():
        for size in range(len(content)):
            result = outcome({**files, name: content[:size]})
            if name != last or size < settled:
                assert result is None, f"{name} cut to {size}"
            else:
                assert result == states[len(states) - 1 - sum(end > size for end in ends)], f"cut to {size}"


@pytest.mark.usefixtures("plain_and_encrypted")
@pytest.mark.parametrize("preallocates", [True, False])
def test_a_partially_written_tail_is_truncated(preallocates: bool) -> None:
    history = journal(
        [[b"a" * 400], [b"b" * 1500, b"c" * 30]], segment_bytes_max=4096, preallocates=preallocates
    )
    files, name = history[1], max(history[1])
    start, end = end_of(frames_of(history[0])[-1]), end_of(frames_of(files)[-1])
    for offset in range(start, end):
        torn = (
            with_change(files, name, offset, bytes(end - offset))
            if preallocates
            else {name: files[name][:offset]}
        )
        result = recovered(torn)
        assert state(torn) == state(history[0]), f"written up to {offset}"
        if offset > start:
            assert result.torn is not None
            assert (result.torn.segment, result.torn.offset) == (name, start)


@pytest.mark.usefixtures("plain_and_encrypted")
@pytest.mark.parametrize("filler", [b"x", b"\0", b"RKVF"])
@pytest.mark.parametrize("padding", range(0, 560, 40))
def test_a_tail_with_missing_sectors_is_truncated(filler: bytes, padding: int) -> None:
    """Covers every subset of its sectors, with the frame starting at many offsets within a sector."""
    history = journal([[b"a" * padding], [filler * (1400 // len(filler))]], segment_bytes_max=4096)
    files, name = history[1], max(history[1])
    start, end = end_of(frames_of(history[0])[-1]), end_of(frames_of(files)[-1])
    cuts = [start, *range(start - start % SECTOR_BYTES + SECTOR_BYTES, end, SECTOR_BYTES), end]
    parts = list(itertools.pairwise(cuts))
    for written in itertools.product((True, False), repeat=len(parts)):
        torn = dict(files)
        for (part_start, part_end), kept in zip(parts, written, strict=True):
            if not kept:
                torn = with_change(torn, name, part_start, bytes(part_end - part_start))
        unchanged = torn == files
        assert state(torn) == state(history[1] if unchanged else history[0]), written


@pytest.mark.usefixtures("plain_and_encrypted")
def test_intact_frame_after_a_torn_one_is_corruption() -> None:
    """Only one frame is in flight at a time, so the torn frame must have been acknowledged."""
    files = journal([[b"a"], [b"b" * 1200], [b"c" * 10]], segment_bytes_max=4096)[-1]
    name = max(files)
    damaged, following = frames_of(files)[-2:]
    for size in (1, 32, 600, damaged.head.frame_bytes):
        with pytest.raises(JournalDamaged, match=f"{name} at byte {damaged.offset}"):
            recovered(with_change(files, name, damaged.offset, bytes(size)))
    with pytest.raises(JournalDamaged, match="is not the last one"):
        recovered(with_change(files, name, damaged.offset + 40, bytes(1150)))
    with pytest.raises(JournalDamaged, match=f"a whole frame follows at byte {following.offset}"):
        recovered(with_change(files, name, damaged.offset, bytes(damaged.head.frame_bytes)))


@pytest.mark.usefixtures("plain_and_encrypted")
def test_a_missing_segment_is_rejected() -> None:
    files = journal(COMMITS)[-1]
    first, middle, last = sorted(files)
    with pytest.raises(JournalDamaged, match="entries 2 to 3 are missing: an earlier segment was lost"):
        recovered({middle: files[middle], last: files[last]})
    with pytest.raises(
        JournalDamaged, match=f"{middle} at byte 0: the segment is missing, but {first} exists"
    ):
        recovered({first: files[first], last: files[last]})


def test_a_renamed_segment_is_rejected() -> None:
    files = journal(COMMITS)[-1]
    names = sorted(files)
    with pytest.raises(JournalDamaged, match="says that it is segment 2"):
        recovered({**files, names[-1]: files[names[1]]})


def test_a_segment_of_another_journal_is_rejected() -> None:
    files = journal(COMMITS)[-1]
    foreign = files[segment_name(3)]
    header = decode_header(foreign)
    fixed = encode_header(
        SegmentHeader(
            b"another-journal!",
            3,
            header.first_sequence,
            header.settled_sequence,
            False,
            header.preallocated_bytes,
        )
    )
    with pytest.raises(JournalDamaged, match="belongs to journal"):
        recovered(with_change(files, segment_name(3), 0, fixed))


def test_segments_superseded_by_an_anew_segment_are_not_read() -> None:
    files = journal([[b"a" * 50]])[-1]
    number = 9
    anew = build_segment([(HardState(4, None), Reset(7, 3, b"seven"))], number=number, first=20)
    result = recovered({**files, "0000000000000003.journal": b"rubbish", segment_name(number): anew})
    assert (result.entries, result.term, result.next_number) == ([(b"seven", 7, 3)], 4, number + 1)
    assert len(result.ours) == 3


def test_unfinished_segments_and_foreign_files_are_not_read() -> None:
    files = journal([[b"a" * 50]])[-1]
    others = {
        "0000000000000007.journal.new": b"?",
        "notes.journal": b"?",
        "lost+found": b"",
        "7.journal": b"",
    }
    result = recovered({**files, **others})
    assert result.entries == recovered(files).entries
    assert set(result.ours) == {*files, "0000000000000007.journal.new"}
    assert result.next_number == 8


# --- frame contents ----------------------------------------------------------------------------------------


def build_segment(
    frames: list[tuple[Record, ...]],
    *,
    number: int = 1,
    first: int = 1,
    anew: bool = True,
    settled: int = 0,
    sequences: list[int] | None = None,
) -> bytes:
    header = SegmentHeader(JOURNAL_ID, number, first, settled, anew, 0)
    parts = [encode_header(header)]
    for sequence, records in zip(sequences or itertools.count(first), frames, strict=False):
        parts.append(encode_frame(header.seed, sequence, len(records), [encode_record(r) for r in records]))
    return b"".join(parts)


REJECTED: dict[str, tuple[list[tuple[Record, ...]], str]] = {
    "a gap": ([(Entry(1, 1, b""), Entry(3, 1, b""))], "entry 3 where entry 2 must be"),
    "twice": ([(Entry(1, 1, b""),), (Entry(1, 1, b""),)], "entry 1 where entry 2 must be"),
    "an older term": ([(Entry(1, 5, b""), Entry(2, 4, b""))], "entry 2 has term 4, the one before it 5"),
    "a decreasing term": ([(HardState(5, None),), (HardState(4, "n1"),)], "goes back from 5 to 4"),
    "truncation of an empty log": ([(Truncate(1),)], "a truncation from 1 of a log that ends before it"),
    "truncation behind": ([(Entry(1, 1, b""), Truncate(2))], "a truncation from 2 of a log"),
    "compaction ahead": ([(Entry(1, 1, b""), Compact(2, 1, b""))], "a compaction to 2, which is not in"),
    "compaction with the wrong term": (
        [(Entry(1, 1, b""), Entry(2, 2, b""), Compact(2, 3, b""))],
        "the log has term 2",
    ),
    "a carry in the middle": ([(Entry(1, 1, b""), Carry(0, None, 0, 2, (b"", 1, 1)))], "to carry over"),
}


@pytest.mark.parametrize("name", REJECTED)
def test_out_of_sequence_records_are_rejected(name: str) -> None:
    frames, reason = REJECTED[name]
    with pytest.raises(JournalDamaged, match=reason):
        recovered({segment_name(1): build_segment(frames)})


def test_a_gap_in_the_sequence_is_rejected() -> None:
    data = build_segment([(Entry(1, 1, b""),), (Entry(2, 1, b""),)], sequences=[1, 3])
    with pytest.raises(JournalDamaged, match="frame 3 is where frame 2 must be"):
        recovered({segment_name(1): data})


def test_a_segment_that_begins_too_late_is_rejected() -> None:
    first = build_segment([(Entry(1, 1, b""),)])
    second = build_segment([(Carry(0, None, 0, 2, (b"", 1, 1)),)], number=2, first=3, anew=False)
    with pytest.raises(
        JournalDamaged, match="begins with frame 3, but the segment before it ends with frame 1"
    ):
        recovered({segment_name(1): first, segment_name(2): second})


@pytest.mark.parametrize(
    "carry",
    [
        Carry(6, None, 0, 3, (b"one", 1, 1)),
        Carry(5, "n2", 0, 3, (b"one", 1, 1)),
        Carry(5, None, 0, 4, (b"one", 1, 1)),
        Carry(5, None, 0, 3, (b"one", 2, 1)),
        Carry(5, None, 0, 3, None),
    ],
)
def test_a_carried_state_must_agree_with_the_segments_before(carry: Carry) -> None:
    first = build_segment([(HardState(5, None), Entry(1, 1, b"one"), Entry(2, 1, b"two"))])

    def joined(carried: Carry) -> Files:
        second = build_segment([(carried, Entry(3, 5, b"three"))], number=2, first=2, anew=False)
        return {segment_name(1): first, segment_name(2): second}

    assert len(recovered(joined(Carry(5, None, 1, 3, (b"one", 1, 1)))).entries) == 3
    with pytest.raises(JournalDamaged, match="the segments before end with"):
        recovered(joined(carry))


def test_a_segment_without_a_carried_state_is_rejected() -> None:
    with pytest.raises(JournalDamaged, match="to carry over"):
        recovered({segment_name(2): build_segment([(Entry(1, 1, b""),)], number=2, anew=False)})


def test_a_deleted_segment_may_have_held_only_compacted_entries() -> None:
    carry = Carry(5, "n1", 3, 10, (b"one", 1, 1))

    def after(*records: Record) -> Recovered:
        return recovered({segment_name(2): build_segment([(carry, *records)], number=2, first=9, anew=False)})

    with pytest.raises(JournalDamaged, match="entries 2 to 9 are missing"):
        after(Entry(10, 5, b""))
    with pytest.raises(JournalDamaged, match="entries 9 to 9 are missing"):
        after(Entry(10, 5, b""), Compact(8, 5, b"eight"))
    assert after(Entry(10, 5, b""), Compact(9, 5, b"nine")).entries == [(b"nine", 9, 5), (b"", 10, 5)]
    assert after(Entry(10, 5, b""), Compact(10, 5, b"")).entries == [(b"", 10, 5)]
    assert after(Truncate(5), Compact(4, 5, b"four")).entries == [(b"four", 4, 5)]
    assert after(Truncate(2)).entries == [(b"one", 1, 1)]
    assert after(Truncate(1)).entries == []
    assert after(Reset(50, 6, b"fifty"), Entry(51, 6, b"")).entries == [(b"fifty", 50, 6), (b"", 51, 6)]


def test_a_commit_hint_is_clamped_to_the_log() -> None:
    entries = (Entry(5, 1, b""), Entry(6, 1, b""))
    assert recovered({segment_name(1): build_segment([(*entries, CommitHint(99))])}).commit_index == 6
    assert recovered({segment_name(1): build_segment([(*entries, CommitHint(1))])}).commit_index == 5
    assert recovered({segment_name(1): build_segment([(CommitHint(99),)])}).commit_index == 0


def test_corruption_in_settled_frames_is_never_mistaken_for_a_torn_tail() -> None:
    data = build_segment([(Entry(1, 1, b"x" * 2000),), (Entry(2, 1, b"y"),)], settled=2)
    name = segment_name(1)
    assert len(recovered({name: data}).entries) == 2
    for size in range(HEADER_BYTES, len(data), 7):
        with pytest.raises(JournalDamaged):
            recovered({name: data[:size]})
        with pytest.raises(JournalDamaged):
            recovered({name: data[:size] + bytes(len(data) - size)})


def patch_header(data: bytes, offset: int, value: bytes, size: int) -> bytes:
    """Returns a header with different bytes at `offset` and a corrected checksum."""
    fixed = data[:offset] + value + data[offset + len(value) : size - 4]
    return fixed + zlib.crc32(fixed).to_bytes(4, "little") + data[size:]


def test_a_segment_from_a_newer_release_is_reported() -> None:
    data = build_segment([(Entry(1, 1, b""),)])
    for offset, value in ((8, b"\2"), (12, b"\7")):
        with pytest.raises(JournalDamaged, match="newer release"):
            recovered({segment_name(1): patch_header(data, offset, value, HEADER_BYTES)})


def test_an_unknown_record_type_is_reported_as_newer() -> None:
    header = SegmentHeader(JOURNAL_ID, 1, 1, 0, True, 0)
    data = encode_header(header) + encode_frame(header.seed, 1, 1, [b"\x63" + (0).to_bytes(4, "little")])
    with pytest.raises(JournalDamaged, match=r"unknown kind 99.*newer release"):
        recovered({segment_name(1): data})


# --- encrypted journals ------------------------------------------------------------------------------------


def with_valid_checksums(data: bytes, header: SegmentHeader) -> bytes:
    """Recomputes the checksums of the segment's first frame, as an attacker would."""
    start = header.bytes
    (body_bytes,) = struct.unpack_from("<I", data, start + 16)
    body = data[start + FRAME_HEAD_BYTES :][:body_bytes]
    head = data[start : start + 24]
    checksum = zlib.crc32(body, zlib.crc32(head, header.seed)).to_bytes(4, "little")
    head += checksum + zlib.crc32(checksum, zlib.crc32(head, header.seed)).to_bytes(4, "little")
    return data[:start] + head + data[start + FRAME_HEAD_BYTES :]


def test_encrypted_journal_hides_values_and_detects_tampering(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(globals(), "disk_keys", ENCRYPTED)
    files = journal([[b"a secret value" * 20]])[-1]
    ((name, data),) = files.items()
    assert b"secret" not in data
    assert b"n1" not in data
    (entry,) = recovered(files).entries
    assert entry[0] == b"a secret value" * 20
    header = decode_header(data)
    assert with_valid_checksums(data, header) == data

    changes = {
        offset: data[offset] ^ 1 for offset in (header.bytes + 20, header.bytes + FRAME_HEAD_BYTES + 3)
    }
    for offset, value in changes.items():  # the number of records, and a record
        changed = data[:offset] + bytes([value]) + data[offset + 1 :]
        with pytest.raises(JournalDamaged, match="altered since it was encrypted"):
            recovered({name: with_valid_checksums(changed, header)})
    for change in ({"settled_sequence": 0}, {"encryption": replace(header.encryption, salt=bytes(16))}):
        altered = encode_header(replace(header, **change))  # type: ignore[arg-type]
        with pytest.raises(JournalDamaged, match="altered since it was encrypted"):
            recovered({name: altered + data[len(altered) :]})


def test_a_missing_key_is_named_in_the_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(globals(), "disk_keys", ENCRYPTED)
    files = journal([[b"a"]])[-1]
    for keys, expected in (((), "none"), ((b"x" * 32,), key_id(b"x" * 32).hex())):
        monkeypatch.setitem(globals(), "disk_keys", DiskKeys(keys))
        wanted = (
            f"with the key {key_id(b'k' * 32).hex()}, and the keys given are: {expected}.*--backup-key-file"
        )
        with pytest.raises(ConfigError, match=wanted):
            recovered(files)


def test_no_two_frames_share_a_key_and_a_number(monkeypatch: pytest.MonkeyPatch) -> None:
    """Not even when two copies of one directory diverge."""
    used: set[tuple[bytes, bytes, int]] = set()

    class Recording(Cipher):
        def __init__(self, key: bytes, context: bytes) -> None:
            super().__init__(key, context)
            self._known = key, context

        def encrypt(self, data: bytes, number: int = 0, also: bytes | None = None) -> bytes:
            assert (*self._known, number) not in used
            used.add((*self._known, number))
            return super().encrypt(data, number, also)

    monkeypatch.setattr("raftkv.storage.journal.segment_header.Cipher", Recording)

    def write_entries(disk: MemoryDisk, filler: bytes) -> None:
        wal = Wal.open(disk, 1024, keys=ENCRYPTED)
        for _ in range(12):
            wal.add(filler * 100, wal[-1][1] + 1 if len(wal) else 1, 1)
            commit(wal)
        wal.close()

    disk = MemoryDisk(random.Random(0))
    write_entries(disk, b"a")
    other = deepcopy(disk)
    write_entries(disk, b"b")
    write_entries(other, b"c")
    assert len(used) > 36


# --- arbitrary corruption --------------------------------------------------------------------------------


def damaged_copies(files: Files, rng: random.Random) -> Iterator[Files]:
    for _ in range(400):
        copy = dict(files)
        for _ in range(rng.randint(1, 3)):
            name = rng.choice(sorted(copy))
            size = len(copy[name])
            offset = rng.randrange(size)
            data = rng.choice(
                (bytes(rng.randint(1, 600)), rng.randbytes(rng.randint(1, 40)), copy[name][:offset])
            )
            copy = with_change(copy, name, offset, data[: size - offset])
        yield copy


def test_any_corruption_yields_an_earlier_state_or_an_error() -> None:
    """A tail of several zeroed frames looks like a journal that never had them."""
    history = journal(COMMITS)
    states = [state(files) for files in history]
    for copy in damaged_copies(history[-1], random.Random(1)):
        assert outcome(copy) in (None, *states)


@given(st.binary(max_size=300))
def test_arbitrary_segment_bytes_are_read_or_rejected(data: bytes) -> None:
    outcome({segment_name(1): data})
    outcome({segment_name(1): build_segment([(Entry(1, 1, b"a"),)]) + data})
