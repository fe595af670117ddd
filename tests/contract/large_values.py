"""A node with large values enabled, backed by an in-memory store with fault injection."""

import asyncio
import random
from contextlib import asynccontextmanager

from raftkv.backup.layout.store import BackupStore
from raftkv.backup.tiered.objects import PART_BYTES, parse_part_name
from raftkv.backup.tiered.store import ValueStore
from raftkv.errors import RaftkvError, StoreUnavailable
from raftkv.kv.operations.values import SetValueMode
from raftkv.model import Membership
from raftkv.raft.protocol import PROTOCOL
from raftkv.system.clock import deadline_in
from tests.contract.conftest import start_node
from tests.sim.bucket import MemoryBucket

CLUSTER = "c" * 32
LARGE = random.Random(1).randbytes((1 << 20) + 1000)
THREE_PARTS = LARGE * 8 + b"end"
assert len(THREE_PARTS) // PART_BYTES == 2


class FaultyBucket(MemoryBucket):
    """Reads and writes fail for the part numbers in `failing`."""

    failing = ()

    def _check(self, name):
        parsed = parse_part_name(name)
        if parsed is not None and parsed[2] in self.failing:
            raise StoreUnavailable("the store is down", reason="unreachable")

    def write(self, objects):
        objects = list(objects)
        for name, _ in objects:
            self._check(name)
        super().write(objects)

    def read(self, name, offset=0, size=None):
        self._check(name)
        return super().read(name, offset, size)

    def parts(self):
        return [name for name in self.names("") if parse_part_name(name)]


def _run(thread, job, done):
    def finished(future):
        done(future.exception() if isinstance(future.exception(), RaftkvError) else future.result())

    asyncio.get_running_loop().run_in_executor(None, job).add_done_callback(finished)


async def start_large_node(bucket, limits, **options):
    store = BackupStore(bucket)
    membership = Membership(CLUSTER, (), (), level=PROTOCOL, store=store.identify(CLUSTER, None))
    node = await start_node(limits, **options)
    node.service.values = ValueStore(store, _run, lambda: membership, enabled=True)
    node.consensus.keep_history(64 << 20)
    await node.service.write(SetValueMode("on"), deadline=deadline_in(60))
    return node


@asynccontextmanager
async def large_node(bucket, limits, **options):
    node = await start_large_node(bucket, limits, **options)
    try:
        yield node
    finally:
        await node.close()
    assert node.api.transfer_memory.taken == 0
