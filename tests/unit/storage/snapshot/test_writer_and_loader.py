"""How records become pages, chunks and a manifest, and what each way of reading them returns or rejects."""

from __future__ import annotations

import errno
import hashlib
from collections.abc import Iterable
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from raftkv.errors import ReleaseTooOld, SnapshotDamaged, SnapshotMissing
from raftkv.kv import record
from raftkv.kv.history.format_6 import Sharing
from raftkv.kv.image import MachineState, Page, Section
from raftkv.kv.machine import Machine
from raftkv.kv.operations import BeginTerm, Delete, Put
from raftkv.storage.snapshot import codec, loader
from raftkv.storage.snapshot import store as store_module
from raftkv.storage.snapshot.codec import Manifest
from raftkv.storage.snapshot.directory import DirectoryStore
from raftkv.storage.snapshot.store import SnapshotWriter, write_snapshot
from tests.sim.disk import MemoryDisk
from tests.unit.kv.history.windows import run
from tests.unit.snapshot_samples import CLUSTER, MEMBERSHIP, pages_of, publish, random_machine

STATE = MachineState(index=11, revision=12, log_time_ms=13, sequence=14, hash=b"h" * 16)
BEGIN = BeginTerm(10_000, 1 << 30, 1 << 30, 0)


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_module, "CHUNK_RAW_BYTES", 200)


@pytest.fixture
def disk() -> MemoryDisk:
    return MemoryDisk(Random(1))


@pytest.fixture
def store(disk: MemoryDisk) -> DirectoryStore:
    return DirectoryStore(disk, clock=lambda: 5.25)


def page_of(section: Section, numbers: Iterable[int]) -> Page:
    """Each key has 10 bytes together with its record."""
    keys = [b"%04d" % number for number in numbers]
    return Page(section, keys, [b"%02d" % section + key for key in keys])


def write(store: DirectoryStore, pages: Iterable[Page], *, shares: bool = True) -> Manifest:
    image = SimpleNamespace(state=STATE, sharing=Sharing() if shares else None)
    writer = SnapshotWriter(store, cluster=CLUSTER, index=11, term=3, membership=MEMBERSHIP, image=image)
    for page in pages:
        writer.write(page)
    manifest = writer.commit()
    assert writer.written_bytes == manifest.bytes
    return manifest


def rows(pages: Iterable[Page]) -> list[tuple[Section, bytes, bytes]]:
    return [(page.section, *pair) for page in pages for pair in zip(page.keys, page.records, strict=True)]


def overwrite(disk: MemoryDisk, name: str, data: bytes) -> None:
    disk.unlink(name)
    disk.create(name).write(0, data)


def test_the_manifest_has_every_counter_and_size(store: DirectoryStore) -> None:
    manifest = write(store, [page_of(section, range(section + 2)) for section in Section])
    raw = b"".join(data for _, data in loader.read_raw(store, manifest))

    assert loader.verify(store, manifest.id) == manifest
    assert (manifest.state, manifest.term, manifest.time_ms, manifest.cutting) == (STATE, 3, 5250, 2)
    assert (manifest.cluster, manifest.membership) == (CLUSTER, MEMBERSHIP)
    assert (manifest.keys, manifest.data_bytes, manifest.idempotency_records) == (3, 30, 4 + 6)
    assert (manifest.raw_bytes, manifest.sha256) == (len(raw), hashlib.sha256(raw).hexdigest())
    assert [replace(manifest, shared_bytes=each).image_bytes - len(raw) for each in (UNSET, 9)] == [0, 9]
    parsers = codec.index_and_revision, codec.term_of, codec.time_of, codec.cluster_of
    assert [parse(manifest.id) for parse in parsers] == [(11, 12), 3, 5250, CLUSTER[:8]]
    assert codec.cluster_of("not-an-id") == ""


@pytest.mark.parametrize(
    ("shares", "sections", "format"),
    [
        (False, "", 5),
        (False, "TOKENS LEASES", 5),
        (True, "ITEMS OBJECTS", 6),
        (True, "QUOTAS", 7),
        (True, "LEASE_OWNERS", 7),
        (True, "LONG_LIVED_DEADLINES", 8),
        (True, "QUOTAS LONG_LIVED_OUTCOMES", 8),
    ],
)
def test_a_snapshot_has_the_lowest_format_that_can_hold_it(store, shares, sections: str, format) -> None:
    pages = [page_of(Section[name], [1]) for name in sections.split()]

    assert write(store, pages, shares=shares).format == format


@pytest.mark.parametrize("step", [1, 4, 20])
@pytest.mark.parametrize(("limit", "value"), [("PAGE_RECORDS", 3), ("PAGE_BYTES", 30), ("PAGE_BYTES", 21)])
def test_pages_and_chunks_end_at_their_limits_however_records_arrive(store, monkeypatch, step, limit, value):
    monkeypatch.setattr(store_module, "chunk_ends", lambda *_: [])
    monkeypatch.setattr(
        store_module, "CHUNK_RAW_BYTES", len(codec.encode_page(page_of(Section.ITEMS, range(3))))
    )
    monkeypatch.setattr(store_module, limit, value)
    pages = [page_of(Section.ITEMS, range(at, at + step)) for at in range(0, 20, step)]

    manifest = write(store, pages)

    chunks = [list(map(len, codec.decode_pages(raw))) for _, raw in loader.read_raw(store, manifest)]
    assert (chunks, manifest.data_bytes) == ([[3, 3, 3, 3], [3, 3, 2]], 200)
    assert rows(loader.read_pages(store, manifest)) == rows(pages)


@pytest.mark.parametrize("step", [1, 25, 100])
def test_chunks_end_after_the_same_keys_as_in_earlier_releases(store: DirectoryStore, step: int) -> None:
    """Nodes compare the hashes of their snapshots, so another rule needs another `CUTTING`."""
    manifest = write(store, [page_of(Section.ITEMS, range(at, at + step)) for at in range(0, 100, step)])

    assert [int(page.keys[-1]) for page in loader.read_pages(store, manifest)] == [34, 67, 99]


def test_a_taken_id_gives_way_to_that_of_the_next_millisecond(store: DirectoryStore, monkeypatch) -> None:
    monkeypatch.setattr(store_module, "_ID_COLLISIONS_MAX", 2)

    manifests = [write(store, []) for _ in range(2)]

    assert [(each.time_ms, codec.time_of(each.id)) for each in manifests] == [(5250, 5250), (5251, 5251)]
    with pytest.raises(FileExistsError):
        write(store, [])


def test_progress_is_reported_up_to_the_total(store: DirectoryStore) -> None:
    machine, progress = random_machine(1, 9), Mock()
    manifest = write_snapshot(store, machine, 3, MEMBERSHIP, progress)
    records, chunks = len(rows(pages_of(machine))), len(manifest.chunks)
    progress.assert_called_with(records, records)

    for read in (loader.verify, loader.load_machine):
        read(store, manifest.id, progress := Mock())
        assert [each.args for each in progress.mock_calls] == [(at + 1, chunks) for at in range(chunks)]


@pytest.mark.parametrize("error", [OSError, KeyboardInterrupt])
def test_an_interrupted_snapshot_leaves_no_file(store: DirectoryStore, disk: MemoryDisk, error) -> None:
    with pytest.raises(error):
        write_snapshot(store, random_machine(1, 9), 3, MEMBERSHIP, Mock(side_effect=error))

    assert disk.names() == []


def test_a_section_is_read_whole_without_the_chunks_of_the_items(store, disk: MemoryDisk) -> None:
    pages = [page_of(section, range(100)) for section in (Section.ITEMS, Section.TOKENS, Section.OBJECTS)]
    manifest = write(store, pages)
    assert rows(loader.read_section(store, manifest, Section.ITEMS)) == rows(pages[:1])
    disk.unlink(manifest.chunks[0].name)

    for page in (*pages[1:], page_of(Section.LEASES, []), page_of(Section.QUOTAS, [])):
        assert rows(loader.read_section(store, manifest, page.section)) == rows([page])


def test_a_section_is_found_without_reading_all_later_ones(store) -> None:
    pages = [page_of(Section.TOKENS, range(3)), page_of(Section.HISTORY, range(5000))]
    manifest, reader = write(store, pages), Mock(wraps=store)

    assert rows(loader.read_section(reader, manifest, Section.TOKENS)) == rows(pages[:1])
    assert reader.read_chunk.call_count < 15 < len(manifest.chunks) / 4


@pytest.mark.parametrize("level", [6, 7])
def test_items_are_selected_by_their_current_records(store: DirectoryStore, level: int) -> None:
    machine = Machine()
    run(machine, Put(b"old", b"yes"), Put(b"other", b"no"), Put(b"changed", b"no"), BEGIN)
    run(machine, *(Put(key, b"yes") for key in (b"new", b"new", b"changed", b"overwritten", b"deleted")))
    run(machine, Put(b"overwritten", b"no"), Delete(b"deleted"))
    manifest = publish(store, machine, level=level)

    selected = loader.select_items(store, manifest, lambda found: record.value(found) == b"yes")

    assert selected == {key: machine.lookup(key) for key in (b"old", b"new", b"changed")}


READERS = {
    "load": lambda store, manifest: loader.load_machine(store, manifest.id),
    "verify": lambda store, manifest: loader.verify(store, manifest.id),
    "check": loader.check,
    "select": lambda store, manifest: loader.select_items(store, manifest, bool),
    "section": lambda store, manifest: loader.read_section(store, manifest, Section.ITEMS),
    "chunk": lambda store, manifest: loader.stored_chunk(store, manifest.id, len(manifest.chunks) - 1),
}


@pytest.mark.parametrize("reader", READERS)
def test_every_reader_takes_an_altered_or_lost_chunk_for_damage(store, disk: MemoryDisk, reader: str) -> None:
    manifest = publish(store, random_machine(1, 5))
    last = manifest.chunks[-1]
    READERS[reader](store, manifest)

    for harm in (lambda: overwrite(disk, last.name, bytes(last.bytes)), lambda: disk.unlink(last.name)):
        harm()
        with pytest.raises(SnapshotDamaged, match=last.name):
            READERS[reader](store, manifest)


@pytest.mark.parametrize(
    ("change", "readers", "error"),
    [
        ({"keys": 7}, "load verify", SnapshotDamaged),
        ({"idempotency_records": 0}, "load verify", SnapshotDamaged),
        ({"sha256": "0" * 64}, "load verify check select", SnapshotDamaged),
        ({"state_hash": "no hex"}, "load verify chunk", SnapshotDamaged),
        ({"format": codec.FORMATS[-1] + 1}, "load verify chunk", ReleaseTooOld),
    ],
)
def test_a_manifest_needs_more_than_its_own_checksum(store, disk, change, readers: str, error) -> None:
    manifest = replace(publish(store, random_machine(1, 5)), **change)
    overwrite(disk, codec.manifest_name(manifest.id), codec.encode_manifest(manifest))

    for reader in readers.split():
        with pytest.raises(error):
            READERS[reader](store, manifest)


@pytest.mark.parametrize("page_records", [1, 2])
@pytest.mark.parametrize("second", [(Section.TOKENS, [1]), (Section.TOKENS, [2]), (Section.QUEUE, [3])])
def test_records_out_of_order_are_damage(store, monkeypatch, page_records: int, second) -> None:
    monkeypatch.setattr(store_module, "chunk_ends", lambda *_: [])
    monkeypatch.setattr(store_module, "PAGE_RECORDS", page_records)
    manifest = write(store, [page_of(Section.TOKENS, [2]), page_of(*second)])

    with pytest.raises(SnapshotDamaged):
        loader.verify(store, manifest.id)


@pytest.mark.parametrize("reader", ["load", "verify", "select", "section"])
def test_a_page_of_an_unknown_section_is_never_skipped(store, monkeypatch, reader: str) -> None:
    monkeypatch.setattr(store_module, "encode_page", lambda page: b"\xff" + codec.encode_page(page)[1:])
    manifest = write(store, [page_of(Section.TOKENS, [1])])

    with pytest.raises(SnapshotDamaged):
        READERS[reader](store, manifest)


def test_an_item_whose_record_is_nowhere_is_damage(store: DirectoryStore) -> None:
    manifest = write(store, [Page(Section.ITEMS, [b"key"], [b""])])

    with pytest.raises(SnapshotDamaged):
        READERS["load"](store, manifest)


def test_a_download_tells_a_failing_disk_from_a_deleted_snapshot(store: DirectoryStore) -> None:
    manifest = write(store, [page_of(Section.ITEMS, [1])])
    failing = Mock(wraps=store, **{"read_chunk.side_effect": OSError(errno.EIO, "bad sector")})

    def read_too_late(snapshot: str, number: int) -> bytes:
        store.delete(snapshot)
        return store.read_chunk(snapshot, number)

    with pytest.raises(SnapshotDamaged):
        loader.stored_chunk(failing, manifest.id, 0)
    for source, number in ((store, -1), (store, 1), (Mock(wraps=store, read_chunk=read_too_late), 0)):
        with pytest.raises(SnapshotMissing):
            loader.stored_chunk(source, manifest.id, number)


@pytest.mark.parametrize(
    ("level", "format", "omitted"),
    [(7, 5, []), (8, 6, ["quotas"]), (8, 7, []), (9, 7, ["idempotency"]), (9, 5, ["quotas", "idempotency"])],
)
def test_a_conversion_names_only_what_its_cluster_may_have_had(store, level, format, omitted) -> None:
    original = replace(write(store, []), membership=replace(MEMBERSHIP, level=level), format=format)

    text = str(replace(original, cutting=0).omitted)

    assert [each for each in ("quotas", "idempotency") if each in text] == omitted
    assert original.omitted == []
