"""Saves and reads snapshots in etcd's file format."""

import asyncio
import os
import subprocess
from contextlib import closing

from raftkv.api.etcd.snapshot import bbolt
from raftkv.api.etcd.snapshot.file import SnapshotWriter
from raftkv.backup.tiered.resolver import Resolver
from raftkv.kv.history.bounds import Window
from raftkv.kv.machine import Machine


def database(buckets):
    writer = bbolt.Writer()
    pages = [page for name, pairs in buckets.items() for page in writer.bucket(name, sorted(pairs.items()))]
    pages += writer.finish()
    return writer.head() + b"".join(pages)


def machine_of(commands):
    machine = Machine()
    machine.keep_history(Window(1000, 1 << 20, 1000), 0)
    for index, command in enumerate(commands, 2):
        machine.apply(index, 0, command)
    return machine


async def collect(chunks):
    return [chunk async for chunk in chunks]


def saved(machine, meanwhile=lambda: None, **options):
    with closing(SnapshotWriter(machine, **options)) as file:
        meanwhile()
        list(file.prepare())
        data = b"".join(asyncio.run(collect(file.chunks(Resolver()))))
    assert len(data) == file.database_bytes + 32
    return data


async def etcdctl(*args):
    environment = {**os.environ, "ETCDCTL_API": "3"}
    command = ["etcdctl", "--dial-timeout=60s", "--command-timeout=60s", *map(str, args)]
    result = await asyncio.to_thread(subprocess.run, command, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
