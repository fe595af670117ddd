"""Every format has a version. A newer one is rejected with both versions and a remedy."""

from __future__ import annotations

import hashlib
import json
import random
import shutil
import struct
import zlib
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.buckets.encrypted import EncryptedBucket
from raftkv.backup.layout import ranges
from raftkv.backup.layout.documents import encode
from raftkv.backup.layout.store import BackupStore, StoreRecord
from raftkv.errors import RaftkvError, ReleaseTooOld
from raftkv.kv.command import decode_entry
from raftkv.levels import LEVEL_MIN, RELEASE_OF_LEVEL
from raftkv.node import startup
from raftkv.node.peers import admission, identity
from raftkv.node.peers.admission import admit
from raftkv.node.peers.handshake import HandshakeFailed
from raftkv.raft.protocol import PROTOCOL
from raftkv.storage.journal.frame import encode_frame
from raftkv.storage.journal.recovery import recover
from raftkv.storage.journal.segment_header import SegmentHeader, encode_header, segment_name
from raftkv.storage.journal.wal import Wal
from raftkv.storage.snapshot.codec import decode_manifest
from raftkv.storage.snapshot.directory import DirectoryStore
from tests.sim.bucket import MemoryBucket
from tests.sim.disk import MemoryDisk
from tests.unit.node.peers.handshakes import MEMBERSHIP, acceptor, admission_state
from tests.unit.storage.journal.golden_files import GOLDEN as JOURNAL

HERE = Path(__file__).parent
REMEDY = "start the release that wrote it, or a newer one"


def newer_greeting(_: Path) -> None:
    acceptor(admission_state("n2")).feed(b"RAFTKV\x02D" + b"d" * 32)


def raise_if_refused(refused: admission.Rejection | None) -> None:
    assert refused is not None
    raise ValueError(refused.reason)


def newer_hello(_: Path, **fields: int) -> None:
    state = admission_state("n2")
    hello = msgspec.structs.replace(admission_state("n1").hello(target="n2", release="0.9"), **fields)
    raise_if_refused(admit(hello, state.identity, None, state.initial_members))


def hello_below_level(_: Path) -> None:
    state = admission_state("n2", formed=True)
    hello = admission_state("n1", formed=True).hello(target="n2", release="0.9")
    raise_if_refused(
        admit(hello, state.identity, msgspec.structs.replace(MEMBERSHIP, level=PROTOCOL + 1), ())
    )


def open_journal(files: dict[str, bytes]) -> None:
    recover(list(files), lambda name, size: files[name] if size < 0 else files[name][:size])


def golden_journal() -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in JOURNAL.glob("*.journal")}


def newer_segment(_: Path) -> None:
    files = golden_journal()
    name = max(files)
    data = bytearray(files[name])
    struct.pack_into("<I", data, 8, 2)
    struct.pack_into("<I", data, 60, zlib.crc32(data[:60]))
    open_journal({**files, name: bytes(data)})


def newer_frame(_: Path) -> None:
    header = SegmentHeader(b"j" * 16, 1, 1, 0, True, 0)
    head = bytearray(encode_frame(header.seed, 1, 0, []))
    struct.pack_into("<H", head, 4, 3)
    body = zlib.crc32(head[:24], header.seed)
    struct.pack_into("<I", head, 24, body)
    struct.pack_into("<I", head, 28, zlib.crc32(head[24:28], body))
    open_journal({segment_name(1): encode_header(header) + bytes(head)})


def newer_manifest(_: Path) -> None:
    text = next((HERE / "snapshot_1").glob("*.manifest")).read_bytes().partition(b"\n")[0]
    text = text.replace(b'"format":1', b'"format":9')
    decode_manifest(text + b"\n" + hashlib.sha256(text).hexdigest().encode() + b"\n")


def newer_local_snapshot(tmp_path: Path) -> None:
    """It must not be reported as damaged, because following that advice would lose the node's data."""
    shutil.copytree(HERE / "snapshot_1", tmp_path / "snapshots")
    (path,) = (tmp_path / "snapshots").glob("*.manifest")
    text = path.read_bytes().partition(b"\n")[0].replace(b'"format":1', b'"format":9')
    path.write_bytes(text + b"\n" + hashlib.sha256(text).hexdigest().encode() + b"\n")
    with pytest.raises(ReleaseTooOld) as caught:
        DirectoryStore.open(tmp_path / "snapshots").list()
    assert "move" not in str(caught.value)
    raise caught.value


def newer_store(tmp_path: Path) -> None:
    bucket = DirectoryBucket(tmp_path / "store")
    bucket.prepare()
    bucket.swap("store", encode(StoreRecord("ab" * 16, (), format=9)), None)
    BackupStore(bucket).clusters()


def newer_encrypted_object(_: Path) -> None:
    memory = MemoryBucket()
    memory.objects["name"] = (HERE / "encrypted_1.bin").read_bytes().replace(b"rkv-enc\x01", b"rkv-enc\x09")
    EncryptedBucket(memory, [bytes(32)]).read("name")


def newer_log_range(_: Path) -> None:
    head = ranges.Head(cluster="c" * 32, first=7, last=0, base_term=2, previous="", raw_bytes=0)
    data = ranges.encode_range(head, [(3, b"\x01")])[1][:-32].replace(b'"format":2', b'"format":9')
    ranges.decode_range(data + hashlib.sha256(data).digest())


def newer_log_entry(_: Path) -> None:
    decode_entry(b"\x02" + bytes(8))


def newer_command(_: Path) -> None:
    unknown = msgspec.msgpack.encode(["zap", b"key"])
    decode_entry(b"\x01" + bytes(8) + struct.pack("<I", len(unknown)) + unknown)


def newer_membership(tmp_path: Path) -> None:
    disk = MemoryDisk(random.Random(0))
    wal = Wal.open(disk)
    startup.bootstrap(wal, msgspec.structs.replace(MEMBERSHIP, level=PROTOCOL + 1))
    wal.close()
    (tmp_path / "snapshots").mkdir()
    startup.open_state(disk, lambda: DirectoryStore.open(tmp_path / "snapshots"))


def newer_identity_file(tmp_path: Path) -> None:
    identity.load_or_create(tmp_path, "n1")
    document = json.loads((tmp_path / identity.FILE).read_bytes()) | {"format": 2}
    (tmp_path / identity.FILE).write_text(json.dumps(document))
    identity.load_or_create(tmp_path, "n1")


NEWER: dict[str, tuple[Callable[[Path], None], str, str, str]] = {
    "the raft port's greeting": (newer_greeting, "version 2", "this node 1", "upgrade this node"),
    "a member with too new a protocol": (
        lambda path: newer_hello(path, protocol=PROTOCOL + 2, protocol_min=PROTOCOL + 1),
        f"{PROTOCOL + 1} to {PROTOCOL + 2}",
        f"at most level {PROTOCOL}",
        "upgrade n2",
    ),
    "a member with too old a protocol": (
        lambda path: newer_hello(path, protocol=0, protocol_min=0),
        "protocol level 0",
        RELEASE_OF_LEVEL[LEVEL_MIN],
        "stop all members",
    ),
    "a member below the cluster's level": (
        hello_below_level,
        f"level {PROTOCOL + 1}",
        f"at most level {PROTOCOL}",
        "upgrade n1",
    ),
    "a journal's segment": (newer_segment, "version 2", "version 1", "start that release, or a later one"),
    "a journal's frame": (newer_frame, "version 3", "versions 1 and 2", "start that release, or a later one"),
    "a snapshot's manifest": (newer_manifest, "format 9", "formats 1 to 8", REMEDY),
    "a node's own snapshot": (newer_local_snapshot, "format 9", "formats 1 to 8", REMEDY),
    "a published store": (newer_store, "format 9", "format 3", REMEDY),
    "a range of the archived log": (newer_log_range, "format 9", "formats 1 to 2", REMEDY),
    "an encrypted object": (newer_encrypted_object, "format 9", "format 1", REMEDY),
    "a log entry": (newer_log_entry, "version 2", "version 1", REMEDY),
    "a command": (newer_command, "'zap'", "this release", "start that release or a later one"),
    "a membership": (
        newer_membership,
        f"level {PROTOCOL + 1}",
        f"at most level {PROTOCOL}",
        "start the release that ran here before, or a newer",
    ),
    "the identity": (newer_identity_file, "format 2", "format 1", REMEDY),
}


@pytest.mark.parametrize("name", NEWER)
def test_a_newer_format_is_rejected_with_both_versions_and_a_remedy(name: str, tmp_path: Path) -> None:
    read, theirs, ours, remedy = NEWER[name]
    with pytest.raises((ValueError, HandshakeFailed, RaftkvError)) as caught:
        read(tmp_path)
    for fragment in (theirs, ours, remedy):
        assert fragment in str(caught.value), f"{fragment!r} is not in: {caught.value}"
