"""A long read holds all of its keys, and the garbage collector must not block the loop to walk them."""

import asyncio
import gc
from contextlib import closing
from functools import partial

from raftkv.api.etcd.snapshot.file import SnapshotWriter
from raftkv.kv.operations import Put
from raftkv.service.reads import scans
from tests.etcd.snapshot_files import machine_of


def filled():
    return machine_of(Put(b"%05d" % number, b"") for number in range(3 * scans.KEYS_PER_STEP))


async def test_a_long_selection_is_hidden_from_the_collector():
    machine = filled()
    selection = await scans.scan(lambda: machine, scans.ScanQuery(), partial(asyncio.sleep, 0))
    assert len(selection.keys) == machine.items.count
    assert not gc.is_tracked(selection.keys)
    assert not gc.is_tracked(selection.records)


def test_the_keys_of_a_snapshot_are_hidden_from_the_collector():
    with closing(SnapshotWriter(filled())) as file:
        list(file.prepare())
        columns = [column for batch in file._batches for column in (batch.keys, batch.records)]
    assert {gc.is_tracked(column) for column in columns} == {False}
