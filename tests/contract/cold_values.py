"""A node that offloads values, and its backup store."""

import asyncio
import hashlib
import random
from contextlib import asynccontextmanager

from raftkv.api.etcd.api import etcd_api
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.tiered.objects import Objects
from raftkv.backup.tiered.store import ValueStore
from raftkv.config.limits import Limits
from raftkv.errors import RaftkvError, StoreUnavailable
from raftkv.kv.operations import GrantLease, LeasedPut, Put
from raftkv.kv.operations.values import (
    Move,
    MoveValues,
    ReserveObject,
    SetValueMode,
    TrimHistory,
)
from raftkv.model import Membership
from raftkv.raft.protocol import PROTOCOL
from raftkv.system.clock import deadline_in
from tests.contract.conftest import start_node
from tests.etcd.peers import Caller
from tests.sim.bucket import MemoryBucket

CLUSTER = "c" * 32

LIMITS = Limits(list_bytes_max=150_000)

rng = random.Random(1)
VALUES = {b"k/%02d" % number: b"shared " * 200 + rng.randbytes(900).hex().encode() for number in range(40)}
VALUES |= {b"k/same": VALUES[b"k/07"], b"k/dir/binary": rng.randbytes(3000), b"long": rng.randbytes(300_000)}
WRITES = [
    *(Put(key, value) for key, value in VALUES.items()),
    Put(b"typed", b"text " * 400, "text/plain"),
    Put(b"small", b"stays in memory"),
    GrantLease(600_000, 7),
    LeasedPut(b"lock/7", b"holder " * 300, lease=7),
]
FLOOR = len(WRITES)  # the revision after WRITES


class Store:
    """Runs jobs on the loop. While it is `paused` they wait, and while it is `down` they fail."""

    def __init__(self, cache_bytes_max):
        self.bucket = MemoryBucket("file:///store")
        self.objects = Objects(self.bucket, CLUSTER)
        self.down = self.paused = False
        self.held = []
        self.reads = 0
        backups = BackupStore(self.bucket)
        membership = Membership(CLUSTER, (), (), level=PROTOCOL, store=backups.identify(CLUSTER, None))
        self.values = ValueStore(backups, self.run, lambda: membership, cache_bytes_max=cache_bytes_max)

    def run(self, thread, job, done):
        if self.paused:
            self.held.append((thread, job, done))
            return
        self.reads += 1
        try:
            result = StoreUnavailable("the store is down", reason="io") if self.down else job()
        except RaftkvError as error:
            result = error
        asyncio.get_running_loop().call_soon(done, result)

    def resume(self):
        self.paused = False
        while self.held:
            self.run(*self.held.pop(0))


async def write(node, command):
    return (await node.service.write(command, deadline=deadline_in(20))).result


async def make_values_cold(node, store):
    await write(node, SetValueMode("on"))
    items = [item for item in node.service.machine.scan_page(b"", None, 1000).items() if item.size >= 1024]
    pack, moves = b"", []
    for item in items:
        digest = hashlib.sha256(item.value).digest()
        moves.append(Move(item.key, item.mod_revision, len(pack), item.size, digest))
        pack += item.value
    number = (await write(node, ReserveObject(len(pack), 60_000))).object
    store.objects.write(number, pack)
    assert (await write(node, MoveValues(number, len(pack), tuple(moves)))).count == len(VALUES) + 2


@asynccontextmanager
async def running_node(*, cold=True, cache_bytes_max=1 << 20):
    store = Store(cache_bytes_max)
    node = await start_node(LIMITS, values=store.values, other=etcd_api())
    node.store, node.etcd = store, Caller(node.api.port)
    try:
        node.consensus.keep_history(8 << 20)
        for command in (*WRITES, TrimHistory(FLOOR)):
            await write(node, command)
        if cold:
            await make_values_cold(node, store)
        for _ in range(0 if cold else 3):  # lease ids are derived from the log index
            await write(node, TrimHistory(FLOOR))
        yield node
    finally:
        await node.etcd.close()
        await node.close()
