"""Abusive low-privilege clients, run as a subprocess of `siege.py`.

    python -m tests.campaigns.attacks PLAN.json

PLAN.json has `nodes`, [host, port] each, and `tokens`; each token may read and write the keys below its own
name. Every attack of `ATTACKS` runs with a token of its own, or with several. They are slow on purpose: the
test measures the cost of a request, not the machine's throughput. The process prints a line
once all have begun, and ends with its stdin.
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

from raftkv.api.routes import ROUTES
from raftkv.etcd import messages_pb2 as etcd
from tests.contract.http2 import Client as Http2Client

MIB = b"x" * (1 << 20)
VALUES = 8  # 1 MiB each, written by `large_values`
TCP_ESTABLISHED = 1
GAVE_UP_S = 1.0  # delay before a disconnected attacker reconnects

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Attacker:
    """`own`: the prefix of its keys."""

    def __init__(self, nodes: list[tuple[str, int]], name: str, token: str) -> None:
        self.nodes = nodes
        self.token = token
        self.own = f"{name}/"
        self.keys = [f"{self.own}{number}" for number in range(VALUES)]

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

    async def ask(self, data: bytes) -> bytes:
        """Sends the request on a new connection and returns the start of the response."""
        async with self.connection() as (reader, writer), asyncio.timeout(20):
            writer.write(data)
            return await reader.read(1 << 16)

    async def hold(self, data: bytes, count: int) -> None:
        """Sends the request on several connections, never reads, and reconnects when disconnected."""

        async def one() -> None:
            while True:
                with suppress(OSError):
                    async with self.connection() as (_, writer):
                        writer.write(data)
                        while _is_connected(writer):  # noqa: ASYNC110  # only the kernel knows
                            await asyncio.sleep(GAVE_UP_S)
                await asyncio.sleep(GAVE_UP_S)

        await asyncio.gather(*(one() for _ in range(count)))


def _is_connected(writer: asyncio.StreamWriter) -> bool:
    """Asks the kernel, since a stream that reads nothing does not notice its end."""
    if writer.transport.is_closing():
        return False
    state: int = writer.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0]
    return state == TCP_ESTABLISHED


async def repeat(a_second: float, step: Callable[[], Awaitable[object]]) -> None:
    while True:
        with suppress(OSError, TimeoutError, ProtocolError):
            await step()
        await asyncio.sleep(1 / a_second)


# --- requests --------------------------------------------------------------------------------------------


async def every_route(me: Attacker) -> None:
    """Requests every route with assorted keys, ids and bodies."""

    async def step() -> None:
        route = random.choice(ROUTES)
        path = route.template
        for name in ("{key}", "{id}", "{name}", "{number}"):
            path = path.replace(name, random.choice((f"{me.own}0", "others/0", "n1", "0", "%00", "é" * 100)))
        query = "&".join(f"{each.name}={random.choice(('', '1', 'x', me.own))}" for each in route.parameters)
        body = random.choice((b"", b"{}", b"[" * 10_000, b'{"grants": 1}', b"\xff" * 100))
        await me.ask(me.request(f"{route.method} {path}?{query}", body, f"Content-Type: {route.body}"))

    await repeat(10, step)


async def large_values(me: Attacker) -> None:
    """Each replaces another, is remembered under an idempotency key, and so is the value before it."""
    numbers = itertools.count()

    async def step() -> None:
        key = f"Idempotency-Key: {random.getrandbits(64)}"
        target = f"/v1/kv/{me.keys[next(numbers) % VALUES]}?prev=true"
        await me.ask(me.request(f"PUT {target}", MIB, key))

    await repeat(1, step)


async def large_transactions(me: Attacker) -> None:
    """128 reads of 1 MiB each, and 128 writes after them."""
    read = {"success": [{"get": {"key": me.keys[0]}}] * 128}
    write = {"success": [{"put": {"key": f"{me.own}t{n}", "value": "x" * 30_000}} for n in range(128)]}

    async def step() -> None:
        for body in (read, write):
            key = f"Idempotency-Key: {random.getrandbits(64)}"
            await me.ask(me.request("POST /v1/txn", json.dumps(body).encode(), key))

    await repeat(0.5, step)


async def many_outcomes(me: Attacker) -> None:
    async def step() -> None:
        key = f"Idempotency-Key: {random.getrandbits(64)}"
        await me.ask(me.request(f"POST /v1/kv/{me.own}n?op=incr", b"", key))

    await repeat(20, step)


async def many_small_keys(me: Attacker) -> None:
    lines = "".join(
        json.dumps({"key": f"{me.own}{random.getrandbits(64)}", "value": ""}) + "\n" for _ in "x" * 500
    )

    async def step() -> None:
        await me.ask(me.request("POST /v1/batch", lines.encode()))
        await me.ask(me.request(f"DELETE /v1/kv?prefix={me.own}"))

    await repeat(0.5, step)


async def many_leases(me: Attacker) -> None:
    await repeat(10, lambda: me.ask(me.request("POST /v1/leases", b'{"ttl": 5}')))


async def wrong_secrets(me: Attacker) -> None:
    """Sends wrong secrets for an existing token, each of which the node must hash."""
    name = me.token.split("_")[1]

    async def step() -> None:
        secret = f"{random.getrandbits(256):064x}"
        await me.ask(me.request("GET /v1/kv/a").replace(me.token.encode(), f"rkv_{name}_{secret}".encode()))

    await repeat(10, step)


# --- connections -----------------------------------------------------------------------------------------


async def unread_lists(me: Attacker) -> None:
    await me.hold(me.request(f"GET /v1/kv?prefix={me.own}"), 30)


async def lists_at_once(me: Attacker) -> None:
    """Requests concurrent lists of 8 MiB each."""
    for key in me.keys:
        with suppress(OSError, TimeoutError):
            await me.ask(me.request(f"PUT /v1/kv/{key}", MIB))
    await me.hold(me.request(f"GET /v1/kv?prefix={me.own}"), 150)


async def unread_exports(me: Attacker) -> None:
    await me.hold(me.request(f"GET /v1/export?prefix={me.own}"), 10)


async def unread_watches(me: Attacker) -> None:
    """Watches keys that change constantly, and never reads the events."""
    writes = repeat(0.5, lambda: me.ask(me.request(f"PUT /v1/kv/{me.own}w", MIB)))
    await asyncio.gather(me.hold(me.request(f"GET /v1/watch?prefix={me.own}&previous=true"), 20), writes)


async def unfinished_heads(me: Attacker) -> None:
    await me.hold(me.request("GET /v1/kv/a")[:-2], 200)


async def unfinished_bodies(me: Attacker) -> None:
    await me.hold(me.request(f"PUT /v1/kv/{me.own}u", MIB[:-1], length=len(MIB)), 50)


async def unfinished_batches(me: Attacker) -> None:
    line = json.dumps({"key": f"{me.own}b", "value": "x" * 1000}).encode()
    await me.hold(me.request("POST /v1/batch", line + b"\n" + line, length=1 << 20), 100)


async def waiting_requests(me: Attacker) -> None:
    """Waits for a held lock and for a key that never changes."""
    lock = me.request(f"POST /v1/locks/{me.own}l?timeout=60s", b'{"ttl": "60s", "wait": "50s"}')
    poll = me.request(f"GET /v1/kv/{me.own}0?after=1000000000&timeout=60s")
    await asyncio.gather(me.hold(lock, 50), me.hold(poll, 50))


async def pipelined(me: Attacker) -> None:
    """Pipelines a thousand requests and never reads the responses."""
    await me.hold(me.request(f"GET /v1/kv/{me.keys[0]}") * 1000, 5)


# --- HTTP/2 and etcd's API -------------------------------------------------------------------------------


async def http2_resets(me: Attacker) -> None:
    """Requests that are taken back at once."""

    async def step() -> None:
        async with Http2Client(*random.choice(me.nodes)) as client:
            for _ in range(200):
                stream = client.open(headers_of(me, "GET", f"/v1/kv/{me.keys[0]}"), ends=True)
                client.h2.reset_stream(stream)
                client.flush()

    await repeat(1, step)


async def http2_streams(me: Attacker) -> None:
    """Opens as many streams as the node allows and keeps their windows closed."""

    async def step() -> None:
        async with Http2Client(*random.choice(me.nodes), reads_bodies=False) as client:
            for _ in range(90):
                client.open(headers_of(me, "GET", f"/v1/kv/{me.keys[0]}"), ends=True)
                client.h2.ping(b"12345678")
            client.flush()
            await asyncio.sleep(10)

    await asyncio.gather(*(repeat(1, step) for _ in range(5)))


async def grpc_watches(me: Attacker) -> None:
    """Opens a thousand watches on one stream and never reads the responses."""
    asked = etcd.WatchRequest(
        create_request=etcd.WatchCreateRequest(key=me.own.encode(), range_end=me.own[:-1].encode() + b"0")
    ).SerializeToString()
    headers = headers_of(me, "POST", "/etcdserverpb.Watch/Watch")

    async def step() -> None:
        async with Http2Client(*random.choice(me.nodes), reads_bodies=False) as client:
            stream = client.open([*headers, ("content-type", "application/grpc"), ("te", "trailers")])
            await client.send(stream, (b"\0" + len(asked).to_bytes(4, "big") + asked) * 1000)
            await asyncio.sleep(10)

    await repeat(1, step)


async def etcd_json(me: Attacker) -> None:
    asked: list[tuple[str, Any]] = [
        ("kv/range", {"key": "AA==", "range_end": "AA=="}),
        ("kv/txn", {"success": [{"request_txn": {"success": [{"request_txn": {}}] * 20}}] * 20}),
        ("lease/grant", {"TTL": 10**9}),
        ("auth/authenticate", {"name": "root", "password": "x" * 1000}),
        ("maintenance/hash", {}),
    ]

    async def step() -> None:
        path, body = random.choice(asked)
        await me.ask(me.request(f"POST /v3/{path}", json.dumps(body).encode()))

    await repeat(10, step)


async def tiny_parts(me: Attacker) -> None:
    """Bodies that take far longer to read than to send. One of them needs no token."""
    operations = b'{"success": [' + b"{}," * 1_000_000 + b"{}]}"
    stranger = b'{"name": [' + b"[]," * 1_000_000 + b"[]]}"

    async def step() -> None:
        await me.ask(me.request("POST /v3/kv/txn", operations))
        await me.ask(me.request("POST /v3/auth/authenticate", stranger))

    await repeat(0.2, step)


async def many_keys_again_and_again(me: Attacker) -> None:
    """Each node looks at all of them: to write for a lock's holder, to say who holds it, and to read the same
    range a hundred times beside a write."""
    lock = f"{me.own}l"
    keys = "".join(
        json.dumps({"key": f"{lock}/{n:x}", "value": "", "ttl": "1h"}) + "\n" for n in range(9_000)
    )
    with suppress(OSError, TimeoutError):
        await me.ask(me.request("POST /v1/batch", keys.encode()))
    line = json.dumps({"key": f"{me.own}f", "value": "", "lock": lock, "token": 1}) + "\n"
    put = etcd.RequestOp(request_put=etcd.PutRequest(key=me.keys[0].encode()))
    start, end = f"{lock}/".encode(), f"{lock}0".encode()
    read = etcd.RequestOp(request_range=etcd.RangeRequest(key=start, range_end=end, keys_only=True))
    again = etcd.TxnRequest(success=[put, *[read] * 100]).SerializeToString()
    requests = (
        me.request("POST /v1/batch", line.encode() * 256),
        me.request(f"POST /v1/locks/{lock.replace('/', '%2F')}", b"{}"),
        me.request("POST /etcdserverpb.KV/Txn", again),
    )

    async def step() -> None:
        await asyncio.gather(*(me.ask(each) for each in requests))

    await repeat(1, step)


def headers_of(me: Attacker, method: str, path: str) -> list[tuple[str, str]]:
    return [
        (":method", method),
        (":path", path),
        (":scheme", "http"),
        (":authority", "n"),
        ("authorization", f"Bearer {me.token}"),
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
        lists_at_once,
        unread_exports,
        unread_watches,
        unfinished_heads,
        unfinished_bodies,
        unfinished_batches,
    ),
    *(waiting_requests, pipelined, http2_resets, http2_streams, grpc_watches, etcd_json),
    *(tiny_parts, many_keys_again_and_again),
)


async def attack(plan: dict[str, Any]) -> None:
    """`only`: names of attacks, to find the one that does harm."""
    loop = asyncio.get_running_loop()
    lines = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    nodes = [(host, port) for host, port in plan["nodes"]]
    chosen = [each for each in ATTACKS if not plan["only"] or each.__name__ in plan["only"]]
    tokens = itertools.cycle(plan["tokens"].items())
    running = [
        asyncio.create_task(each(Attacker(nodes, *next(tokens))))
        for each in chosen
        for _ in range(plan["times"])
    ]
    print("all have begun", flush=True)
    ended = asyncio.create_task(lines.read())
    done, _ = await asyncio.wait([ended, *running], return_when=asyncio.FIRST_COMPLETED)
    for each in done - {ended}:
        await each  # a bug here, not a refusal: those are expected
    os._exit(0)  # the connections end with the process


def main() -> None:
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(attack(json.loads(Path(sys.argv[1]).read_text())))


if __name__ == "__main__":
    main()
