"""Whatever an untrusted store does, a restore returns the correct state or fails."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftkv.backup.buckets.encrypted import MAGIC, EncryptedBucket, UnencryptedBucket
from raftkv.backup.layout import stored_log
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.recovery import Target, recover
from raftkv.errors import RaftkvError, SnapshotDamaged, StoreUnavailable
from raftkv.model import StoreIdentity
from raftkv.storage.encryption import PIECE_BYTES
from tests.sim.bucket import MemoryBucket
from tests.support.seeds import sample
from tests.unit.backup_samples import TIME_MS, Source, log_time_ms, same_state

KEY, NEW_KEY = b"k" * 32, b"n" * 32
STORED_PIECE_BYTES = PIECE_BYTES + 16
HEADER_BYTES = 40


def encrypted(memory: MemoryBucket, *keys: bytes) -> EncryptedBucket:
    return EncryptedBucket(memory, keys or (KEY,))


# --- one object ------------------------------------------------------------------------------------------


@given(
    size=st.sampled_from([0, 1, PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, 3 * PIECE_BYTES + 7]),
    offset=st.integers(0, 4 * PIECE_BYTES),
    count=st.integers(0, 4 * PIECE_BYTES),
)
@example(size=2 * PIECE_BYTES, offset=PIECE_BYTES, count=PIECE_BYTES)
def test_any_range_reads_back_as_written(size: int, offset: int, count: int) -> None:
    bucket, data = encrypted(MemoryBucket()), random.Random(size).randbytes(size)
    bucket.write([("a", data)])
    assert bucket.read("a") == data
    assert bucket.read("a", offset) == data[offset:]
    assert bucket.read("a", offset, count) == data[offset : offset + count]


def _swap_frames(stored: bytes) -> bytes:
    first, second = HEADER_BYTES, HEADER_BYTES + STORED_PIECE_BYTES
    return stored[:first] + stored[second:][:STORED_PIECE_BYTES] + stored[first:second] + stored[2 * second :]


@pytest.mark.parametrize(
    "alter",
    [
        _swap_frames,
        lambda stored: stored[:-1],
        lambda stored: stored[: HEADER_BYTES + STORED_PIECE_BYTES],  # cut at a frame boundary
        lambda stored: stored[:HEADER_BYTES],
        lambda stored: b"",
        lambda stored: stored[:32] + bytes([stored[32] - 1]) + stored[33:],  # the size
        lambda stored: stored[:32] + b"\xff" * 8 + stored[40:],
    ],
)
def test_truncated_or_reordered_object_is_rejected(alter: Callable[[bytes], bytes]) -> None:
    memory, data = MemoryBucket(), random.Random(1).randbytes(2 * PIECE_BYTES + 1)
    encrypted(memory).write([("a", data)])
    memory.objects["a"] = alter(memory.objects["a"])
    with pytest.raises(SnapshotDamaged):
        encrypted(memory).read("a")
    for offset in range(0, 4 * PIECE_BYTES, PIECE_BYTES):  # a part is valid if its own frames are
        with suppress(SnapshotDamaged):
            assert encrypted(memory).read("a", offset, 10) == data[offset : offset + 10]


def test_every_byte_and_the_name_are_authenticated() -> None:
    memory = MemoryBucket()
    encrypted(memory).write([("a", b"content")])
    stored = memory.objects["a"]
    for offset in range(len(stored)):
        memory.objects["a"] = stored[:offset] + bytes([stored[offset] ^ 1]) + stored[offset + 1 :]
        with pytest.raises((SnapshotDamaged, StoreUnavailable)):
            encrypted(memory).read("a")
    memory.objects["b"] = stored
    with pytest.raises(SnapshotDamaged, match="b in memory://store was altered"):
        encrypted(memory).read("b")


def test_tampered_register_reads_as_empty_and_can_be_replaced() -> None:
    memory = MemoryBucket()
    bucket = encrypted(memory)
    bucket.swap("r", b"1", None)
    memory.objects["r"] = memory.objects["r"][:-1]
    loaded = bucket.load("r")
    assert loaded is not None
    assert loaded.data == b""
    assert bucket.swap("r", b"2", loaded.version) is not None


# --- keys ------------------------------------------------------------------------------------------------


def rejection_reason(bucket: UnencryptedBucket) -> StoreUnavailable:
    """Returns why a node and a restore reject the store. Nothing is written."""
    before = dict(bucket._bucket.objects)  # type: ignore[attr-defined]
    with pytest.raises(StoreUnavailable) as caught:
        recover(BackupStore(bucket), Target())
    with pytest.raises(StoreUnavailable):
        BackupStore(bucket).identify("ab" * 16, None)
    assert bucket._bucket.objects == before  # type: ignore[attr-defined]
    return caught.value


@pytest.mark.parametrize("lost", [(), ("store",)])
def test_error_names_the_missing_key(tmp_path: Path, lost: tuple[str, ...]) -> None:
    memory = MemoryBucket()
    source = Source(tmp_path, bucket=encrypted(memory))
    source.archive(9)
    source.publish(5)
    for name in lost:
        del memory.objects[name]
    without = rejection_reason(UnencryptedBucket(memory))
    assert "is encrypted: give its key with --backup-key-file FILE or RAFTKV_BACKUP_KEY" in str(without)
    second = rejection_reason(encrypted(memory, NEW_KEY))
    assert "encrypted with another backup key: add that one to --backup-key-file" in str(second)


def test_unencrypted_store_receives_no_encrypted_objects(tmp_path: Path) -> None:
    source = Source(tmp_path)
    source.archive(9)
    assert "is not encrypted, but a backup key is set" in str(rejection_reason(encrypted(source.memory)))


def test_the_command_for_a_new_store_names_the_key() -> None:
    """Without it, the new store would be unencrypted, and the nodes could not upload to it."""
    for bucket, key in ((encrypted(MemoryBucket()), True), (UnencryptedBucket(MemoryBucket()), False)):
        with pytest.raises(StoreUnavailable) as refused:
            BackupStore(bucket).ensure_identity("c" * 32, StoreIdentity(bucket.url, "5" * 32))
        assert (" --backup-key-file FILE" in str(refused.value)) == key


def test_keys_rotate(tmp_path: Path) -> None:
    """The old key is needed until everything was rekeyed."""
    memory = MemoryBucket()
    source = Source(tmp_path, bucket=encrypted(memory))
    newest = source.archive(9)
    source.publish(5)
    source = Source(tmp_path, bucket=encrypted(memory, NEW_KEY, KEY))
    source.archive(20, newest=newest)
    assert same_state(source.recover().machine, source.machine(20))
    rotated = encrypted(memory, NEW_KEY, KEY)
    changed = {name for name in rotated.names("") if rotated.rekey(name)}
    assert "store" in changed
    assert not any(map(rotated.rekey, [*rotated.names(""), "gone"]))
    recovered = recover(BackupStore(encrypted(memory, NEW_KEY)), Target())
    assert same_state(recovered.machine, source.machine(20))


# --- a hostile store -------------------------------------------------------------------------------------


class _Versions(dict[str, bytes]):
    """Records every version of each object, and every state of the bucket."""

    def __init__(self) -> None:
        super().__init__()
        self.past: list[dict[str, bytes]] = []
        self.by_name: dict[str, list[bytes]] = defaultdict(list)

    def __setitem__(self, name: str, data: bytes) -> None:
        super().__setitem__(name, data)
        self.by_name[name].append(data)
        self.past.append(dict(self))

    def __repr__(self) -> str:  # hypothesis shows a test's arguments
        return f"{len(self)} objects"


LAST = 30


@pytest.fixture(scope="module")
def written(tmp_path_factory: pytest.TempPathFactory) -> tuple[Source, _Versions]:
    """Builds a store with snapshots, complete ranges and a gap, and records all its versions."""
    memory = MemoryBucket()
    memory.objects = versions = _Versions()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stored_log, "SEAL_BYTES", 300)  # three entries
        patch.setattr(stored_log, "SECTION_RANGES", 2)
        source = Source(tmp_path_factory.mktemp("source"), LAST, bucket=encrypted(memory))
        newest = source.archive(4, 7)
        source.publish(6)
        newest = source.archive(9, 13, 14, 18, newest=newest)
        source.publish(15)
        source.archived.enter_sections()
        newest = source.begin(20, newest)
        source.publish(22)
        source.archive(24, 27, LAST, newest=newest)
    return source, versions


ATTACKS = ("flip", "cut", "delete", "replace", "exchange", "replay", "go back")
position = st.integers(0, 1 << 20)


@settings(max_examples=sample(200))
@given(attacks=st.lists(st.tuples(st.sampled_from(ATTACKS), position, position), min_size=1, max_size=6))
def test_hostile_store_yields_the_correct_state_or_none(
    written: tuple[Source, _Versions], attacks: list[tuple[str, int, int]]
) -> None:
    """The newest state may be stale, because a store can hide later objects.

    A state requested by index or time is exact.
    """
    source, versions = written
    memory = MemoryBucket()
    memory.objects = objects = dict(versions)
    for attack, first, other in attacks:
        names = sorted(objects)
        if not names:
            break
        name, second = names[first % len(names)], names[other % len(names)]
        data = objects[name]
        offset = other % max(len(data), 1)
        match attack:
            case "flip" if data:
                objects[name] = data[:offset] + bytes([data[offset] ^ 1 << first % 8]) + data[offset + 1 :]
            case "cut":
                objects[name] = data[:offset]
            case "delete":
                del objects[name]
            case "replace":
                objects[name] = objects[second]
            case "exchange":
                objects[name], objects[second] = objects[second], data
            case "replay":
                objects[name] = versions.by_name[name][other % len(versions.by_name[name])]
            case "go back":
                memory.objects = objects = dict(versions.past[other % len(versions.past)])
    store = BackupStore(encrypted(memory), source.store._clock)
    requested = 6 + attacks[0][1] % (LAST - 5)  # entry 5 has no time of its own
    for target, expected in (
        (Target(), None),
        (Target(to_index=requested), requested),
        (Target(to_time_ms=TIME_MS + log_time_ms(requested)), requested),
        (Target(to_time_ms=TIME_MS + log_time_ms(LAST)), LAST),
    ):
        try:
            machine = recover(store, target).machine
        except RaftkvError:
            continue
        index = machine.applied_index if expected is None else expected
        assert same_state(machine, source.machine(index)), (target, machine.applied_index)


def test_nothing_can_be_read_without_a_key(written: tuple[Source, _Versions]) -> None:
    _, versions = written
    stored = b"".join(data for contents in versions.by_name.values() for data in contents)
    assert len(stored) > 10_000
    for word in (b"key/", b"last", b"cluster", b"\x28\xb5\x2f\xfd"):  # the last is zstd's magic number
        assert word not in stored


@pytest.mark.parametrize("stored", [b"\xff" * 100, MAGIC])
def test_an_object_without_a_whole_header_is_damaged(stored: bytes) -> None:
    memory = MemoryBucket()
    memory.write([("a", stored)])

    with pytest.raises(SnapshotDamaged, match="is not encrypted"):
        encrypted(memory).read("a")
