"""Abusive low-privilege clients, run as a subprocess of `siege.py`.

    python -m tests.campaigns.attacks PLAN.json

PLAN.json lists `nodes` as [host, port] pairs, and `tokens`. Each token may read and write the keys under its
own name, and each attack in `ATTACKS` uses one or more tokens of its own. The attacks are rate-limited,
because the test measures the cost of a request and not the machine's throughput. The process prints a line
once all attacks have started, and exits when its stdin closes.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import uvloop
from h2.exceptions import ProtocolError

from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.pipeline.routes import ROUTES
from tests.contract.http2 import Client as Http2Client

MIB = b"x" * (1 << 20)
VALUES = 8  # 1 MiB each, written by `large_values`
TCP_ESTABLISHED = 1
RECONNECT_S = 1.0  # delay before a disconnected attacker reconnects

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Attacker:
    """A client that may access only the keys under `prefix`."""

    def __init__(self, nodes: list[tuple[str, int]], name: str, token: str) -> None:
        self.nodes = nodes
        self.token = token
        self.prefix = f"{name}/"
        self.keys = [f"{self.prefix}{number}" for number in range(VALUES)]

    @asynccontextmanager
    async def connection(self) -> AsyncIterator[Connection]:
        """Connects to any node with a small receive buffer, so that unread responses stay in the node."""
        sock = socket.socket()
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        sock.setblocking(False)
        try:
            await asyncio.get_running_loop().sock_connect(sock, random.choice(self.nodes))
        except BaseException:
            sock.close()
            raise
        reader, writer = await asyncio.open_connection(sock=sock, limit=4096)
        try:
            yield reader, writer
        finally:
            writer.transport.abort()

    def request(self, line: str, body: bytes = b"", *headers: str, length: int | None = None) -> bytes:
        lines = [f"{line} HTTP/1.1", "Host: n", f"Authorization: Bearer {self.token}", *headers]
        size = len(body) if length is None else length
        return "\r\n".join([*lines, f"Content-Length: {size}", "", ""]).encode() + body

    async def send_once(self, data: bytes) -> bytes:
        """Sends the request on a new connection and returns the start of the response."""
        async with self.connection() as (reader, writer), asyncio.timeout(20):
            writer.write(data)
            return await reader.read(1 << 16)

    async def hold(self, data: bytes, count: int) -> None:
        """Sends the request on several connections, never reads, and reconnects when disconnected."""

        async def hold_one() -> None:
            while True:
                with suppress(OSError):
                    async with self.connection() as (_, writer):
                        writer.write(data)
                        while _is_connected(writer):  # noqa: ASYNC110  # there is no event to wait on
                            await asyncio.sleep(RECONNECT_S)
                await asyncio.sleep(RECONNECT_S)

        await asyncio.gather(*(hold_one() for _ in range(count)))


def _is_connected(writer: asyncio.StreamWriter) -> bool:
    """Queries the kernel, because a stream that reads nothing does not notice a disconnect."""
    if writer.transport.is_closing():
        return False
    state: int = writer.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0]
    return state == TCP_ESTABLISHED


async def repeat(per_second: float, step: Callable[[], Awaitable[object]]) -> None:
    while True:
        with suppress(OSError, TimeoutError, ProtocolError):
            await step()
        await asyncio.sleep(1 / per_second)


# --- requests --------------------------------------------------------------------------------------------


async def every_route(attacker: Attacker) -> None:
    """Requests every route with assorted keys, ids and bodies."""

    async def step() -> None:
        route = random.choice(ROUTES)
        path = route.template
        for name in ("{key}", "{id}", "{name}", "{number}"):
            path = path.replace(
                name, random.choice((f"{attacker.prefix}0", "others/0", "n1", "0", "%00", "é" * 100))
            )
        query = "&".join(
            f"{parameter.name}={random.choice(('', '1', 'x', attacker.prefix))}"
            for parameter in route.parameters
        )
        body = random.choice((b"", b"{}", b"[" * 10_000, b'{"grants": 1}', b"\xff" * 100))
        await attacker.send_once(
            attacker.request(f"{route.method} {path}?{query}", body, f"Content-Type: {route.body}")
        )

    await repeat(10, step)


async def large_values(attacker: Attacker) -> None:
    """Overwrites 1 MiB values under idempotency keys, which makes the node retain the old values too."""
    numbers = itertools.count()

    async def step() -> None:
        key = f"Idempotency-Key: {random.getrandbits(64)}"
        target = f"/v1/kv/{attacker.keys[next(numbers) % VALUES]}?prev=true"
        await attacker.send_once(attacker.request(f"PUT {target}", MIB, key))

    await repeat(1, step)


async def large_transactions(attacker: Attacker) -> None:
    """Sends transactions with 128 reads of 1 MiB each, and with 128 writes."""
    read = {"success": [{"get": {"key": attacker.keys[0]}}] * 128}
    write = {
        "success": [{"put": {"key": f"{attacker.prefix}t{n}", "value": "x" * 30_000}} for n in range(128)]
    }

    async def step() -> None:
        for body in (read, write):
            key = f"Idempotency-Key: {random.getrandbits(64)}"
            await attacker.send_once(attacker.request("POST /v1/txn", json.dumps(body).encode(), key))

    await repeat(0.5, step)


async def many_outcomes(attacker: Attacker) -> None:
    async def step() -> None:
        key = f"Idempotency-Key: {random.getrandbits(64)}"
        await attacker.send_once(attacker.request(f"POST /v1/kv/{attacker.prefix}n?op=incr", b"", key))

    await repeat(20, step)


async def many_small_keys(attacker: Attacker) -> None:
    lines = "".join(
        json.dumps({"key": f"{attacker.prefix}{random.getrandbits(64)}", "value": ""}) + "\n"
        for _ in "x" * 500
    )

    async def step() -> None:
        await attacker.send_once(attacker.request("POST /v1/batch", lines.encode()))
        await attacker.send_once(attacker.request(f"DELETE /v1/kv?prefix={attacker.prefix}"))

    await repeat(0.5, step)


async def many_leases(attacker: Attacker) -> None:
    await repeat(10, lambda: attacker.send_once(attacker.request("POST /v1/leases", b'{"ttl": 5}')))


async def wrong_secrets(attacker: Attacker) -> None:
    """Sends wrong secrets for an existing token, each of which the node must hash."""
    name = attacker.token.split("_")[1]

    async def step() -> None:
        secret = f"{random.getrandbits(256):064x}"
        await attacker.send_once(
            attacker.request("GET /v1/kv/a").replace(attacker.token.encode(), f"rkv_{name}_{secret}".encode())
        )

    await repeat(10, step)


# --- connections -----------------------------------------------------------------------------------------


async def unread_lists(attacker: Attacker) -> None:
    await attacker.hold(attacker.request(f"GET /v1/kv?prefix={attacker.prefix}"), 30)


async def concurrent_lists(attacker: Attacker) -> None:
    """Requests concurrent lists of 8 MiB each."""
    for key in attacker.keys:
        with suppress(OSError, TimeoutError):
            await attacker.send_once(attacker.request(f"PUT /v1/kv/{key}", MIB))
    await attacker.hold(attacker.request(f"GET /v1/kv?prefix={attacker.prefix}"), 150)


async def unread_exports(attacker: Attacker) -> None:
    await attacker.hold(attacker.request(f"GET /v1/export?prefix={attacker.prefix}"), 10)


async def unread_watches(attacker: Attacker) -> None:
    """Watches keys that change constantly, and never reads the events."""
    writes = repeat(0.5, lambda: attacker.send_once(attacker.request(f"PUT /v1/kv/{attacker.prefix}w", MIB)))
    await asyncio.gather(
        attacker.hold(attacker.request(f"GET /v1/watch?prefix={attacker.prefix}&previous=true"), 20), writes
    )


async def unfinished_heads(attacker: Attacker) -> None:
    await attacker.hold(attacker.request("GET /v1/kv/a")[:-2], 200)


async def unfinished_bodies(attacker: Attacker) -> None:
    await attacker.hold(attacker.request(f"PUT /v1/kv/{attacker.prefix}u", MIB[:-1], length=len(MIB)), 50)


async def unfinished_batches(attacker: Attacker) -> None:
    line = json.dumps({"key": f"{attacker.prefix}b", "value": "x" * 1000}).encode()
    await attacker.hold(attacker.request("POST /v1/batch", line + b"\n" + line, length=1 << 20), 100)


async def waiting_requests(attacker: Attacker) -> None:
    """Waits for a held lock and for a key that never changes."""
    lock = attacker.request(
        f"POST /v1/locks/{attacker.prefix}l?timeout=60s", b'{"ttl": "60s", "wait": "50s"}'
    )
    poll = attacker.request(f"GET /v1/kv/{attacker.prefix}0?after=1000000000&timeout=60s")
    await asyncio.gather(attacker.hold(lock, 50), attacker.hold(poll, 50))


async def pipelined(attacker: Attacker) -> None:
    """Pipelines a thousand requests and never reads the responses."""
    await attacker.hold(attacker.request(f"GET /v1/kv/{attacker.keys[0]}") * 1000, 5)


# --- HTTP/2 and etcd's API -------------------------------------------------------------------------------


async def http2_resets(attacker: Attacker) -> None:
    """Opens streams and resets them immediately (HTTP/2 rapid reset)."""

    async def step() -> None:
        async with Http2Client(*random.choice(attacker.nodes)) as client:
            for _ in range(200):
                stream = client.open(headers_of(attacker, "GET", f"/v1/kv/{attacker.keys[0]}"), ends=True)
                client.h2.reset_stream(stream)
                client.flush()

    await repeat(1, step)


async def http2_streams(attacker: Attacker) -> None:
    """Opens as many streams as the node allows and keeps their windows closed."""

    async def step() -> None:
        async with Http2Client(*random.choice(attacker.nodes), reads_bodies=False) as client:
            for _ in range(90):
                client.open(headers_of(attacker, "GET", f"/v1/kv/{attacker.keys[0]}"), ends=True)
                client.h2.ping(b"12345678")
            client.flush()
            await asyncio.sleep(10)

    await asyncio.gather(*(repeat(1, step) for _ in range(5)))


async def grpc_watches(attacker: Attacker) -> None:
    """Opens a thousand watches on one stream and never reads the responses."""
    create = etcd.WatchRequest(
        create_request=etcd.WatchCreateRequest(
            key=attacker.prefix.encode(), range_end=attacker.prefix[:-1].encode() + b"0"
        )
    ).SerializeToString()
    headers = headers_of(attacker, "POST", "/etcdserverpb.Watch/Watch")

    async def step() -> None:
        async with Http2Client(*random.choice(attacker.nodes), reads_bodies=False) as client:
            stream = client.open([*headers, ("content-type", "application/grpc"), ("te", "trailers")])
            await client.send(stream, (b"\0" + len(create).to_bytes(4, "big") + create) * 1000)
            await asyncio.sleep(10)

    await repeat(1, step)


async def etcd_json(attacker: Attacker) -> None:
    create: list[tuple[str, Any]] = [
        ("kv/range", {"key": "AA==", "range_end": "AA=="}),
        ("kv/txn", {"success": [{"request_txn": {"success": [{"request_txn": {}}] * 20}}] * 20}),
        ("lease/grant", {"TTL": 10**9}),
        ("auth/authenticate", {"name": "root", "password": "x" * 1000}),
        ("maintenance/hash", {}),
    ]

    async def step() -> None:
        path, body = random.choice(create)
        await attacker.send_once(attacker.request(f"POST /v3/{path}", json.dumps(body).encode()))

    await repeat(10, step)


async def tiny_parts(attacker: Attacker) -> None:
    """Sends bodies that take far longer to parse than to send. One of the requests needs no token."""
    operations = b'{"success": [' + b"{}," * 1_000_000 + b"{}]}"
    stranger = b'{"name": [' + b"[]," * 1_000_000 + b"[]]}"

    async def step() -> None:
        await attacker.send_once(attacker.request("POST /v3/kv/txn", operations))
        await attacker.send_once(attacker.request("POST /v3/auth/authenticate", stranger))

    await repeat(0.2, step)


async def repeated_scans(attacker: Attacker) -> None:
    """Makes the nodes scan many keys: for a fenced write, for a lock's holder, and for a transaction that
    reads one range a hundred times.
    """
    lock = f"{attacker.prefix}l"
    keys = "".join(
        json.dumps({"key": f"{lock}/{n:x}", "value": "", "ttl": "1h"}) + "\n" for n in range(9_000)
    )
    with suppress(OSError, TimeoutError):
        await attacker.send_once(attacker.request("POST /v1/batch", keys.encode()))
    line = json.dumps({"key": f"{attacker.prefix}f", "value": "", "lock": lock, "token": 1}) + "\n"
    put = etcd.RequestOp(request_put=etcd.PutRequest(key=attacker.keys[0].encode()))
    start, end = f"{lock}/".encode(), f"{lock}0".encode()
    read = etcd.RequestOp(request_range=etcd.RangeRequest(key=start, range_end=end, keys_only=True))
    repeated_reads = etcd.TxnRequest(success=[put, *[read] * 100]).SerializeToString()
    requests = (
        attacker.request("POST /v1/batch", line.encode() * 256),
        attacker.request(f"POST /v1/locks/{lock.replace('/', '%2F')}", b"{}"),
        attacker.request("POST /etcdserverpb.KV/Txn", repeated_reads),
    )

    async def step() -> None:
        await asyncio.gather(*(attacker.send_once(request) for request in requests))

    await repeat(1, step)


def headers_of(attacker: Attacker, method: str, path: str) -> list[tuple[str, str]]:
    return [
        (":method", method),
        (":path", path),
        (":scheme", "http"),
        (":authority", "n"),
        ("authorization", f"Bearer {attacker.token}"),
    ]


ATTACKS = (
    *(
        every_route,
        large_values,
        large_transactions,
        many_outcomes,
        many_small_keys,
        many_leases,
        wrong_secrets,
    ),
    *(
        unread_lists,
        concurrent_lists,
        unread_exports,
        unread_watches,
        unfinished_heads,
        unfinished_bodies,
        unfinished_batches,
    ),
    *(waiting_requests, pipelined, http2_resets, http2_streams, grpc_watches, etcd_json),
    *(tiny_parts, repeated_scans),
)


async def attack(plan: dict[str, Any]) -> None:
    """Runs the plan. Its `only` field restricts the attacks, to isolate a harmful one."""
    loop = asyncio.get_running_loop()
    lines = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    nodes = [(host, port) for host, port in plan["nodes"]]
    chosen = [attack for attack in ATTACKS if not plan["only"] or attack.__name__ in plan["only"]]
    tokens = itertools.cycle(plan["tokens"].items())
    running = [
        asyncio.create_task(attack(Attacker(nodes, *next(tokens))))
        for attack in chosen
        for _ in range(plan["times"])
    ]
    print("all attacks have started", flush=True)
    ended = asyncio.create_task(lines.read())
    done, _ = await asyncio.wait([ended, *running], return_when=asyncio.FIRST_COMPLETED)
    for task in done - {ended}:
        await task  # Rejections are handled, so an exception here is a bug.
    os._exit(0)  # the connections end with the process


def main() -> None:
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(attack(json.loads(Path(sys.argv[1]).read_text())))


if __name__ == "__main__":
    main()
