"""This release reads the small files that the first release wrote, and writes identical ones.

`python -m tests.golden.test_formats` generates missing files, and never overwrites one.
"""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

import msgspec

from raftkv.backup.buckets.encrypted import EncryptedBucket
from raftkv.backup.layout.ranges import Clock, Head, Range, decode_range, encode_range
from raftkv.kv.command import encode_entry
from raftkv.model import Member, Membership
from raftkv.node.peers import identity
from raftkv.raft.membership import decode_membership, encode_membership
from tests.sim.bucket import MemoryBucket

HERE = Path(__file__).parent
RANGE_1, RANGE_2, IDENTITY = HERE / "range_1.range", HERE / "range_2.range", HERE / "identity_1.json"
MEMBERSHIP = HERE / "membership_1.json"
ENCRYPTED = HERE / "encrypted_1.bin"
ENCRYPTION_KEY = bytes(range(32))

MEMBERS = tuple(Member(f"n{i}", f"10.0.0.{i}:8401", f"http://10.0.0.{i}:8400") for i in (1, 2))
FOUNDING = Membership("c1" * 16, MEMBERS, (("n1", "1a" * 16), ("n2", "2b" * 16)))
EXPANDED = msgspec.structs.replace(
    FOUNDING,
    members=(*MEMBERS, Member("n3", "[::1]:8421", "https://n3.example:8420")),
    instances=(*FOUNDING.instances, ("n3", "")),
    learners=("n3",),
    promoting=("n3",),
    term=7,
    index=4711,
)
ENTRIES = [(3, b"\x00" + encode_entry(4_711, [b"first"])), (3, b"\x01"), (5, b"\x02" + bytes(range(256)))]


def sample_range() -> bytes:
    head = Head(
        cluster="c1" * 16,
        first=7,
        last=0,
        base_term=2,
        previous="ab" * 32,
        raw_bytes=0,
        log_time_ms=4_000,
        clocks=(
            Clock(7, 1_764_000_000_000, 1_764_000_000_000),
            Clock(9, 1_763_999_000_000, 1_764_000_000_000),
        ),
        revision=12,
        leaders=((3, 1_764_000_000_000), (5, 1_763_999_000_000)),
    )
    return encode_range(head, ENTRIES)[1]


def write_identity(directory: Path) -> identity.Stored:
    stored = identity.load_or_create(directory, "n1", generate=lambda: "1a" * 16)
    return identity.record_founding(directory, stored, FOUNDING)


def comparable(decoded: Range) -> object:
    """Ignores zstd's output, which may differ between releases."""
    return decoded.head, decoded.entries


def test_range_format_1_is_readable() -> None:
    decoded = decode_range(RANGE_1.read_bytes())
    assert (decoded.head.cluster, decoded.head.first, decoded.head.last, decoded.head.base_term) == (
        "c1" * 16,
        7,
        9,
        2,
    )
    assert decoded.head.previous == "ab" * 32
    assert list(decoded.entries) == [(3, b"\x00first"), (3, b"\x01"), (5, bytes(range(256)))]
    assert [earliest_ms for earliest_ms, _ in decoded.times()] == [1_764_000_000_000] * 2 + [
        1_764_000_000_250
    ]


def test_range_format_2_is_stable() -> None:
    assert comparable(decode_range(RANGE_2.read_bytes())) == comparable(decode_range(sample_range()))


def test_identity_format_1_is_stable(tmp_path: Path) -> None:
    shutil.copy(IDENTITY, tmp_path / identity.FILE)
    written = write_identity(tmp_path / "new")
    assert identity.load_or_create(tmp_path, "n1") == written
    assert (tmp_path / "new" / identity.FILE).read_bytes() == IDENTITY.read_bytes()


def test_level_1_memberships_are_stable() -> None:
    for line, membership in zip(MEMBERSHIP.read_bytes().splitlines(), (FOUNDING, EXPANDED), strict=True):
        assert decode_membership(b"\x02" + line) == membership
        assert encode_membership(membership) == b"\x02" + line


def sample_encrypted_object() -> bytes:
    memory = MemoryBucket()
    EncryptedBucket(memory, [ENCRYPTION_KEY]).write([("name", b"content")])
    return memory.objects["name"]


def test_encrypted_object_format_1_is_stable() -> None:
    memory = MemoryBucket()
    memory.objects["name"] = ENCRYPTED.read_bytes()
    assert EncryptedBucket(memory, [ENCRYPTION_KEY]).read("name") == b"content"


def write_missing_files() -> None:
    with tempfile.TemporaryDirectory() as directory:
        write_identity(Path(directory))
        contents = {
            RANGE_2: sample_range(),
            ENCRYPTED: sample_encrypted_object(),
            IDENTITY: (Path(directory) / identity.FILE).read_bytes(),
            MEMBERSHIP: b"".join(
                encode_membership(membership)[1:] + b"\n" for membership in (FOUNDING, EXPANDED)
            ),
        }
    for path, data in contents.items():
        if not path.exists():
            path.write_bytes(data)


if __name__ == "__main__":
    write_missing_files()
