"""`raftkv kv import --from-etcd`, while others write to the etcd that it copies."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest

from cluster.local import find_base_port
from raftkv.api.etcd import messages_pb2 as etcd
from tests.campaigns.network import Network
from tests.documentation.walk import PATH, Walk
from tests.etcd.peers import Caller, real_etcd
from tests.support.local_cluster import LocalCluster

PAGE = Path(__file__).parents[2] / "docs/etcd/migrate.md"
TIMEOUT_S = 60.0
KEYS = 1500  # more than fit in a page
WRITES = 600
CUT_EVERY = 150
LEASES = (7, -8, 2**62)
LEASE_SECONDS = 600

pytestmark = pytest.mark.needs("etcd")


@pytest.mark.needs("namespaces")
def test_the_documented_migration_from_etcd_works(tmp_path: Path) -> None:
    """Runs in a network namespace, where etcd's port is free."""
    with Network([]) as links, links.entered(), Walk(tmp_path, environment={"PATH": PATH}) as walk:
        assert walk.run_page(PAGE.read_text()) >= 8


class Proxy:
    """A proxy between the command and etcd. `cut` breaks every connection."""

    def __init__(self, port: int) -> None:
        self._to = port
        self._writers: set[asyncio.StreamWriter] = set()

    def cut(self) -> None:
        for writer in self._writers:
            writer.transport.abort()

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._to)
        self._writers |= {writer, far_writer}
        await asyncio.gather(self._forward(reader, far_writer), self._forward(far_reader, writer))

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)
                await writer.drain()
        writer.close()
        self._writers.discard(writer)


@asynccontextmanager
async def proxy_to(port: int) -> AsyncIterator[tuple[Proxy, int]]:
    line = Proxy(port)
    async with await asyncio.start_server(line.handle, "127.0.0.1", 0) as server:
        yield line, server.sockets[0].getsockname()[1]
        line.cut()


async def test_migration_matches_etcd_under_concurrent_writes(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "nodes", nodes=1, base_port=find_base_port()) as nodes:
        nodes.start_all()
        nodes.wait_ready()
        ours = Caller(int(nodes.api_url("n1").rpartition(":")[2]))
        async with (
            asyncio.timeout(4 * TIMEOUT_S),
            real_etcd(tmp_path) as port,
            proxy_to(port) as (line, near),
        ):
            theirs = Caller(port)
            writer = Writer(theirs, Random(5))
            await ours.call(*put(b"only in raftkv", b"x"))
            await writer.fill()
            command = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "raftkv", "--endpoints", nodes.api_url("n1")),
                *("kv", "import", "--from-etcd", f"127.0.0.1:{near}", "--yes"),
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
            )
            assert command.stdout is not None
            assert command.stderr is not None
            try:
                copied = asyncio.create_task(command.stderr.readline())
                while not copied.done():  # writes also race with the first copy
                    await writer.write()
                assert b"keys are copied" in copied.result()
                for number in range(WRITES):
                    await writer.write()
                    if number % CUT_EVERY == CUT_EVERY - 1:
                        line.cut()
                        await writer.compact()
                while await everything(ours) != await everything(theirs):
                    assert command.returncode is None, (await command.stderr.read()).decode()
                    await asyncio.sleep(0.1)
                command.send_signal(signal.SIGTERM)
                output, problems = await command.communicate()
                assert command.returncode == 0, problems.decode()
                expected = await everything(theirs)
                assert output.decode().endswith(f": {len(expected)}\n")
                assert await everything(ours) == expected
                for lease in {entry[2] for entry in expected} - {0}:
                    left = await ours.call(*time_to_live(lease))
                    assert (left.grantedTTL, left.TTL > 0) == (LEASE_SECONDS, True)
            finally:
                if command.returncode is None:
                    command.kill()
                    await command.wait()
                await theirs.close()
                await ours.close()


class Writer:
    """Writes arbitrary data that etcd accepts."""

    def __init__(self, caller: Caller, random: Random) -> None:
        self._caller = caller
        self._random = random

    async def fill(self) -> None:
        for lease in LEASES:
            await self._grant(lease)
        for number in range(KEYS):
            await self._caller.call(*put(b"%04d" % number, b"first", lease=self._lease()))

    async def write(self) -> None:
        kind = self._random.random()
        if kind < 0.7:
            await self._caller.call(*put(self._key(), self._random.randbytes(20), lease=self._lease()))
        elif kind < 0.9:
            first = self._key()
            await self._caller.call(*delete(first, first + b"\xff"))
        elif kind < 0.98:
            puts = [etcd.RequestOp(request_put=put(self._key(), b"together")[1]) for _ in range(2)]
            txn = etcd.TxnRequest(
                success=puts if puts[0].request_put.key != puts[1].request_put.key else puts[:1]
            )
            await self._caller.call("/etcdserverpb.KV/Txn", txn, etcd.TxnResponse)
        else:
            lease = self._random.choice(LEASES)
            revoked = etcd.LeaseRevokeRequest(ID=lease)
            await self._caller.call("/etcdserverpb.Lease/LeaseRevoke", revoked, etcd.LeaseRevokeResponse)
            await self._grant(lease)

    async def compact(self) -> None:
        now = (await self._caller.call(*put(b"now", b""))).header.revision
        request = etcd.CompactionRequest(revision=now)
        await self._caller.call("/etcdserverpb.KV/Compact", request, etcd.CompactionResponse)

    async def _grant(self, lease: int) -> None:
        request = etcd.LeaseGrantRequest(ID=lease, TTL=LEASE_SECONDS)
        await self._caller.call("/etcdserverpb.Lease/LeaseGrant", request, etcd.LeaseGrantResponse)

    def _key(self) -> bytes:
        key = b"%04d" % self._random.randrange(KEYS)
        return key + self._random.choice((b"", b"", b"/\xff", b"\0"))

    def _lease(self) -> int:
        return self._random.choice((0, 0, 0, *LEASES))


Call = tuple[str, Any, Any]


def put(key: bytes, value: bytes, lease: int = 0) -> Call:
    return "/etcdserverpb.KV/Put", etcd.PutRequest(key=key, value=value, lease=lease), etcd.PutResponse


def delete(start: bytes, end: bytes) -> Call:
    request = etcd.DeleteRangeRequest(key=start, range_end=end)
    return "/etcdserverpb.KV/DeleteRange", request, etcd.DeleteRangeResponse


def time_to_live(lease: int) -> Call:
    request = etcd.LeaseTimeToLiveRequest(ID=lease)
    return "/etcdserverpb.Lease/LeaseTimeToLive", request, etcd.LeaseTimeToLiveResponse


async def everything(caller: Caller) -> list[tuple[bytes, bytes, int]]:
    request = etcd.RangeRequest(key=b"\0", range_end=b"\0")
    response = await caller.call("/etcdserverpb.KV/Range", request, etcd.RangeResponse)
    return [(kv.key, kv.value, kv.lease) for kv in response.kvs]
