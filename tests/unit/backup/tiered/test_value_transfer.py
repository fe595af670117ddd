"""Whole values outside of the cache: streamed to and from a client, and copied or verified for a restore."""

from __future__ import annotations

import hashlib
import random
from pathlib import Path

import pytest

from raftkv.backup.tiered import copying, transfer
from raftkv.backup.tiered.copying import copy_values, describe_lost, lost_keys, read_pieces, verify_values
from raftkv.backup.tiered.objects import PART_BYTES
from raftkv.errors import StoreUnavailable, ValueLost
from raftkv.kv.operations import Delete
from tests.unit.leader import NEW, OLD, Leader

TWO_PARTS = random.Random(1).randbytes(PART_BYTES + 10)


@pytest.fixture
def leader(tmp_path: Path) -> Leader:
    return Leader(tmp_path)


def test_a_restore_copies_only_what_is_missing_or_damaged_and_reports_progress(
    leader: Leader, monkeypatch
) -> None:
    monkeypatch.setattr(copying, "PARTS_PER_THREAD", 1)
    large, small = leader.upload(b"large", TWO_PARTS), leader.upload(b"small", b"12345")
    leader.upload(b"retired")
    leader.delete(b"retired")
    source, target, steps, written = leader.objects(OLD), leader.objects(NEW), [], []
    target.write(large, TWO_PARTS)
    target.bucket.write([(target.part_name(large, 1), b"damaged")])
    monkeypatch.setattr(
        target,
        "replace_part",
        lambda *part, write=target.replace_part: (written.append(part[:2]), write(*part)),
    )

    assert copy_values(leader.machine, source, target, lambda *step: steps.append(step), threads=2) == {}

    total = len(TWO_PARTS) + 5
    assert steps == [("copying the values", total - 5, total), ("copying the values", total, total)]
    assert (sorted(written), verify_values(leader.machine, target)) == ([(large, 1), (small, 0)], {})


def test_a_restore_keeps_damaged_parts_and_names_the_keys_that_they_affect(
    leader: Leader, monkeypatch
) -> None:
    damaged, missing, wrong, _ = (leader.upload(key) for key in (b"a", b"b", b"c\xff", b"intact"))
    source, target = leader.objects(OLD), leader.objects(NEW)
    source.bucket.write([(source.part_name(damaged, 0), b"damaged")])
    source.remove(missing, 5)
    source.write(wrong, b"other")

    lost = copy_values(leader.machine, source, target, lambda *_: None)

    assert repr(lost) == repr(verify_values(leader.machine, source))
    assert [
        problem in str(lost[number]) for number, problem in enumerate(("truncated", "missing", "SHA-256"), 1)
    ] == [True] * 3
    assert target.bucket.read(target.part_name(damaged, 0)) == b"damaged"
    start = (
        "3 objects containing offloaded values are lost, starting with this one: "
        f"{lost[damaged]}. Affected keys: 'a', 'b'"
    )
    monkeypatch.setattr(copying, "EXAMPLES_MAX", 3)
    assert describe_lost(leader.machine, source, lost) == start + r", 'c\\xff'"
    monkeypatch.setattr(copying, "EXAMPLES_MAX", 2)
    assert describe_lost(leader.machine, source, lost) == start + " and more"
    leader.apply(Delete(b"a"))
    assert describe_lost(leader.machine, source, {damaged: "Lost"}) == "Lost. No current value is affected"


def test_a_download_of_wrong_bytes_fails_before_its_last_piece(leader: Leader) -> None:
    number, source = leader.upload(b"a", TWO_PARTS), leader.objects(OLD)
    reference = leader.machine.get(b"a").reference
    assert list(read_pieces(source, reference)) == [TWO_PARTS[:PART_BYTES], TWO_PARTS[PART_BYTES:]]
    assert list(lost_keys(leader.machine, source, {number: ""})) == []

    source.write_part(number, 1, bytes(10))
    pieces = read_pieces(source, reference)
    next(pieces)
    with pytest.raises(ValueLost, match="SHA-256") as raised:
        next(pieces)
    assert (raised.value.reason, raised.value.number) == ("damaged", number)
    assert f"{source.part_name(number, 0)} in " in str(raised.value), "every object has a first part"


@pytest.mark.parametrize(
    ("offsets", "sizes"), [(range(25), [10, 10, 5]), (range(7, 21), [3, 10, 1]), (range(10, 20), [10])]
)
async def test_a_range_is_streamed_in_aligned_pieces(leader: Leader, monkeypatch, offsets, sizes) -> None:
    monkeypatch.setattr(transfer, "READ_BYTES", 10)
    value = bytes(range(25))
    leader.upload(b"a", value)
    reference = leader.machine.get(b"a").reference

    pieces = [piece async for piece in transfer.read_range(leader.values.downloads, reference, offsets)]

    assert (b"".join(pieces), list(map(len, pieces))) == (bytes(offsets), sizes)


async def test_a_stream_of_wrong_bytes_never_ends_and_is_reported_to_the_scrub(
    leader: Leader, monkeypatch
) -> None:
    monkeypatch.setattr(transfer, "READ_BYTES", 3)
    number = leader.upload(b"a", b"value")
    leader.objects(OLD).write(number, b"other")
    pieces = transfer.read_range(leader.values.downloads, leader.machine.get(b"a").reference, range(5))

    assert await anext(pieces) == b"oth"
    with pytest.raises(ValueLost, match="SHA-256"):
        await anext(pieces)
    assert leader.values.suspects == {number}


@pytest.mark.parametrize("sizes", [[], [4], [3, 1, 4], [1, 13], [9, 0, 2]])
async def test_an_upload_is_regrouped_into_full_parts_and_hashed(monkeypatch, sizes: list[int]) -> None:
    monkeypatch.setattr(transfer, "PART_BYTES", 4)
    pieces = [random.Random(size).randbytes(size) for size in sizes]
    value = b"".join(pieces)

    async def stream():
        for piece in pieces:
            yield piece

    parts = transfer.Parts(stream())
    assert [part async for part in parts] == [value[at : at + 4] for at in range(0, len(value), 4)]
    assert (parts.length, parts.digest) == (len(value), hashlib.sha256(value).digest())


async def test_a_store_that_the_cluster_has_not_recorded_is_not_ready(leader: Leader) -> None:
    leader.membership = type(leader.membership)(leader.membership.cluster, (), ())

    with pytest.raises(StoreUnavailable, match=f"has not registered the backup store {OLD}") as raised:
        await leader.values.background.submit(leader.values.check_identity)
    assert (raised.value.reason, leader.values.ready, leader.values.url) == ("not_ready", False, OLD)


def test_a_restore_goes_on_past_a_part_that_cannot_be_read_at_all(leader: Leader, monkeypatch) -> None:
    unreadable, intact = leader.upload(b"a"), leader.upload(b"b")
    source, read = leader.objects(OLD), leader.objects(OLD).bucket.read

    def read_unless_bad_sector(name: str, *span: int) -> bytes:
        if name == source.part_name(unreadable, 0):
            raise StoreUnavailable("input/output error", reason="io")
        return read(name, *span)

    monkeypatch.setattr(source.bucket, "read", read_unless_bad_sector)

    lost = copy_values(leader.machine, source, leader.objects(NEW), lambda *_: None)
    assert (list(lost), leader.numbers_in(NEW)) == ([unreadable], [intact])
    assert "input/output error" in str(lost[unreadable])
