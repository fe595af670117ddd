"""From level 7 on, a snapshot holds a record once, although both the items and the history have it."""

from __future__ import annotations

import struct
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from raftkv.kv import record, table
from raftkv.kv.history import history
from raftkv.kv.image import Layout, Page, Section
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Adopt, BeginTerm, Compact, Delete, Put
from raftkv.model import DEFAULT_CONTENT_TYPE
from raftkv.storage.snapshot import store as store_module
from raftkv.storage.snapshot.codec import decode_pages, encode_manifest, encode_page
from raftkv.storage.snapshot.directory import DirectoryStore
from raftkv.storage.snapshot.loader import load_machine, verify
from raftkv.storage.snapshot.store import manifest_like, write_snapshot
from tests.releases.random_log import Commands
from tests.support.seeds import sample
from tests.unit.kv.history.windows import run
from tests.unit.raft.bench import Trio
from tests.unit.snapshot_samples import MEMBERSHIP, dump, pages_of, publish, reloaded

BEGIN = BeginTerm(10_000, 1 << 30, 1 << 30, 0)

Pairs = list[tuple[bytes, bytes]]


def contents(machine: Machine) -> object:
    changes = [
        change
        for each in machine.history.after(machine.history.floor)
        for change in zip(each.revisions, each.times, each.keys, each.olds, each.news, strict=True)
    ]
    return machine.state(), dump(machine), changes, machine.keys, machine.bytes, machine.image_bytes


@pytest.mark.parametrize("seed", range(sample(30)))
def test_a_snapshot_that_is_taken_during_writes_loads_and_continues_like_the_original(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = Random(seed)
    monkeypatch.setattr(history, "SEGMENT_CHANGES", rng.choice((2, 8, 1_024)))
    monkeypatch.setattr(table, "BLOCK_KEYS_MAX", 6)
    monkeypatch.setattr(table, "_BLOCK_KEYS_LOADED", 4)
    machine, commands = Machine(), Commands(rng)
    run(machine, *(Put(commands.key(), b"from before the history") for _ in range(9)))
    run(machine, BeginTerm(rng.choice((5, 40, 10_000)), 1 << 20, 1 << 30, 0))
    for lap in range(5):
        run(machine, Adopt(f"cluster {lap // 2}", lap))
        expected, image, raw, later = contents(machine), machine.image(Layout.SHARED), b"", []
        while page := image.next_page(rng.randint(1, 20), rng.choice((200, 1 << 20))):
            raw += encode_page(page)
            for _ in range(2):
                commands.revision = machine.revision
                later.append(commands.command())
                run(machine, later[-1], at_ms=lap)
        assert image.sharing is not None
        assert image.sharing.left_out == image.sharing.supplied
        loaded = Machine.load(image.state, decode_pages(raw), Layout.SHARED)
        assert contents(loaded) == expected
        run(loaded, *later, at_ms=lap)
        assert contents(loaded) == contents(machine)
        machine = rng.choice((loaded, loaded.copy(), reloaded(loaded, Layout.REPEATED)))


def test_a_key_may_be_empty_or_equal_to_its_own_record() -> None:
    machine, key = Machine(), record.pack(2, 2, 1, DEFAULT_CONTENT_TYPE, b"")
    run(machine, BEGIN, Put(key, b""))
    assert machine.lookup(key) == key
    for command in (Put(b"", b""), Put(key, b"1"), Delete(b""), Put(b"", b"1"), Delete(key)):
        run(machine, command)
        assert contents(reloaded(machine)) == contents(machine)


def test_the_loaded_items_share_their_keys_and_records_with_the_history() -> None:
    machine = Machine()
    run(machine, BEGIN, Put(b"key", b"1"), Put(b"key", b"2"))
    loaded = reloaded(machine)
    (segment,) = loaded.history.after(1)
    page = loaded.scan_page(b"", None, 1)
    assert segment.keys[0] is page.keys[0]
    assert segment.news[1] is page.records[0]
    assert segment.olds[1] is segment.news[0]


def filled(rng: Random) -> Machine:
    machine = Machine()
    run(machine, BEGIN, *(Put(b"%d" % n, rng.randbytes(1_000)) for n in rng.sample(range(500), 500)))
    return machine


def test_level_7_halves_a_snapshot_of_recent_values(tmp_path: Path) -> None:
    store, machine = DirectoryStore.open(tmp_path), filled(Random(1))
    before, after = publish(store, machine, level=6), publish(store, machine, level=7)
    assert (before.format, after.format) == (5, 6)
    assert after.raw_bytes < 0.52 * before.raw_bytes
    assert after.shared_bytes == 500 * (record.HEAD_BYTES + 1_000)
    assert b"shared_bytes" not in encode_manifest(before)
    for manifest in before, after:
        assert verify(store, manifest.id).data_bytes == machine.items.bytes
        loaded = load_machine(store, manifest.id)
        assert contents(loaded) == contents(machine)
        assert [manifest_like(each, loaded).sha256 for each in (before, after)] == [
            before.sha256,
            after.sha256,
        ]


def test_overwriting_recent_keys_changes_only_the_last_chunk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_module, "CHUNK_RAW_BYTES", 30_000)
    store, machine = DirectoryStore.open(tmp_path), filled(Random(1))
    before = [chunk.sha256 for chunk in publish(store, machine).chunks]
    run(machine, *(Put(b"%d" % n, b"new") for n in range(0, 500, 5)))
    after = [chunk.sha256 for chunk in publish(store, machine).chunks]
    assert len(before) > 10
    assert after[: len(before) - 1] == before[:-1]


@pytest.mark.parametrize(
    "disturb",
    [
        lambda items: items.set(b"b", items.get(b"a")),
        lambda items: items.set(b"a", record.with_value(items.get(b"a"), b"2")),
        lambda items: items.delete(b"a"),
    ],
    ids=["an extra item", "another value of the same length", "a missing item"],
)
def test_items_that_disagree_with_the_history_are_saved_in_full(
    tmp_path: Path, disturb: Callable[[table.Table], object]
) -> None:
    store, machine = DirectoryStore.open(tmp_path), Machine()
    run(machine, BEGIN, Put(b"a", b"1"))
    disturb(machine.items)
    manifest = write_snapshot(store, machine, 1, replace(MEMBERSHIP, level=7))
    assert (store.list(), manifest.format) == ([manifest], 5)
    assert contents(load_machine(store, manifest.id)) == contents(machine)
    assert manifest_like(manifest, machine).sha256 == manifest.sha256


def test_a_node_whose_items_disagree_with_the_history_retries_in_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftkv.raft.snapshots.compaction.RETRY_S", 0.1)
    trio = Trio()
    engine = trio.elect().engine
    engine.machine.items.extend([b"stray"], [record.pack(9, 9, 1, DEFAULT_CONTENT_TYPE, b"")])
    engine.compaction._start()
    trio.wait(0.5)
    assert (engine.compaction.failures, engine.compaction.snapshots_taken) == (1, 1)
    assert (engine.compaction.manifest.format, engine.compaction.manifest.keys) == (5, 1)


def with_old_length(at: int, length: int) -> Callable[[Pairs], Pairs]:
    def damage(pairs: Pairs) -> Pairs:
        position, stored = pairs[at]
        pairs[at] = position[:20] + struct.pack(">I", length) + position[24:], stored
        return pairs

    return damage


@pytest.mark.parametrize(
    ("section", "damage", "reason"),
    [
        (Section.HISTORY, lambda pairs: [], "does not end with"),
        (Section.HISTORY, lambda pairs: pairs[1:], "does not end with"),
        (Section.HISTORY, lambda pairs: pairs[:-1], "does not end with"),
        (Section.HISTORY, lambda pairs: pairs * 2, "does not follow"),
        (Section.HISTORY, lambda pairs: [(b"short", b"")], "not a change"),
        (Section.HISTORY, with_old_length(0, 2), "old record of 2 bytes"),
        (Section.HISTORY, with_old_length(0, 999), "old record of 999 bytes"),
        (Section.HISTORY, with_old_length(1, 0), "does not follow"),
        (Section.HISTORY, with_old_length(2, 1), "does not end with"),
        (Section.ITEMS, lambda pairs: [(b"other", b"")], "does not end with"),
        (Section.ITEMS, lambda pairs: [*pairs, (b"other", b"")], "does not end with"),
        (Section.ITEMS, lambda pairs: [(b"a", bytes(40))], "does not follow"),
    ],
)
def test_items_and_history_that_contradict_each_other_are_refused(
    section: Section, damage: Callable[[Pairs], Pairs], reason: str
) -> None:
    machine, pages = Machine(), []
    run(machine, BEGIN, Put(b"a", b"1"), Compact(2), Put(b"a", b"2"), Put(b"a", b"3"))
    run(machine, Put(b"b", b"1"), Delete(b"b"))
    for page in pages_of(machine, Layout.SHARED):
        if page.section is not section:
            pages.append(page)
        elif pairs := damage(list(zip(page.keys, page.records, strict=True))):
            pages.append(Page(section, *zip(*pairs, strict=True)))
    with pytest.raises(ValueError, match=reason):
        Machine.load(machine.state(), pages, Layout.SHARED)
