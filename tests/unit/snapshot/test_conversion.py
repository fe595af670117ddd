"""An older client downloads a snapshot of format 6 in format 5."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from raftkv.errors import SnapshotDamaged, SnapshotMissing
from raftkv.kv.image import Layout
from raftkv.kv.machine import Machine
from raftkv.kv.operations import BeginTerm
from raftkv.node.snapshots import Snapshots
from raftkv.node.threads import Executors
from raftkv.snapshot.conversion import Conversion
from raftkv.snapshot.directory import DirectoryStore
from raftkv.snapshot.loader import read_pages, stored_chunk, verify
from tests.releases.random_log import Commands
from tests.support.seeds import sample
from tests.unit.kv.history.test_window import run
from tests.unit.snapshot.test_shared_records import filled
from tests.unit.snapshot_samples import pages_of, publish


@pytest.mark.parametrize("seed", range(sample(15)))
def test_a_conversion_has_the_records_that_format_5_would_have(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = Random(seed)
    monkeypatch.setattr("raftkv.snapshot.store.CHUNK_RAW_BYTES", rng.choice((300, 2_000, 1 << 20)))
    monkeypatch.setattr("raftkv.snapshot.conversion.PAGE_BYTES", rng.choice((1, 200, 1 << 20)))
    store, machine, commands = DirectoryStore.open(tmp_path), Machine(), Commands(rng)
    run(machine, BeginTerm(rng.choice((5, 40, 10_000)), 1 << 20, 1 << 30, 0))
    for _ in range(seed * 20):
        commands.revision = machine.revision
        run(machine, commands.command())
    original = publish(store, machine)
    conversion = Conversion(store, original)
    download = Mock(manifest=lambda _: conversion.manifest, read_chunk=lambda _, n: conversion.chunk(n)[1])
    manifest = verify(download, original.id)
    assert (original.format, manifest.format, len(manifest.chunks)) == (6, 5, len(original.chunks))
    actual, expected = (
        [(page.section, *pair) for page in pages for pair in zip(page.keys, page.records, strict=True)]
        for pages in (read_pages(download, manifest), pages_of(machine, Layout.REPEATED))
    )
    assert actual == expected


def test_the_records_of_one_page_of_keys_are_spread_over_the_chunks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.snapshot.store.CHUNK_RAW_BYTES", 30_000)
    monkeypatch.setattr("raftkv.snapshot.conversion.PAGE_BYTES", 10_000)
    store = DirectoryStore.open(tmp_path)
    original = publish(store, filled(Random(1)))
    before, after = (
        max(chunk.raw_bytes for chunk in each.chunks)
        for each in (original, Conversion(store, original).manifest)
    )
    assert after < 2 * before < original.raw_bytes


async def test_a_node_converts_once_and_only_for_older_clients(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.node.snapshots.Conversion", convert := Mock(wraps=Conversion))
    store, machine, executors = DirectoryStore.open(tmp_path), filled(Random(1)), Executors()
    old, new = publish(store, machine, level=6), publish(store, machine, level=7)
    snapshots = Snapshots(store, None, executors, running=Mock(), cluster=str)
    for stored, format_max in (old, 5), (old, 6), (new, 6), (new, 7):
        assert await snapshots.manifest(stored.id, format_max) == stored
        assert await snapshots.chunk(stored.id, 0, format_max) == stored_chunk(store, stored.id, 0)
    manifest, (chunk, _) = await asyncio.gather(snapshots.manifest(new.id, 5), snapshots.chunk(new.id, 0, 5))
    assert (manifest.format, manifest.chunks[0], convert.call_count) == (5, chunk, 1)

    with pytest.raises(SnapshotMissing):
        await snapshots.chunk(new.id, len(new.chunks), 5)
    (tmp_path / chunk.name).write_bytes(b"damaged")
    with pytest.raises(SnapshotDamaged):
        await snapshots.chunk(new.id, 0, 5)
    await executors.leave_store()
