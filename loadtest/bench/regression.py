"""Compares the CPU time of small requests with that of the latest release: `scripts/bench.py --release`.

Rates vary by 10% between rounds, which hides a loss of 3%. So this load runs in lockstep: all clients send a
request, and wait until all have a response. Both clusters thus do the same work in similar batches. They take
turns of a few milliseconds, so that whatever else runs on the machine slows both alike.

Each request names a random one of the stored keys. With `--release 2000000`, most miss the CPU's caches.
"""

from __future__ import annotations

import json
import os
import random
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import count, islice
from pathlib import Path
from statistics import median
from typing import Final, Literal, NamedTuple

from loadtest.bench.clusters import TIMEOUT_S, Raftkv, request, running
from loadtest.bench.processes import Failed, cpu_seconds
from loadtest.bench.programs import ROOT
from loadtest.bench.results import markdown
from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.wire import grpc
from raftkv.api.wire.http2 import frames
from raftkv.api.wire.http2.header_blocks import encoded
from raftkv.api.wire.http2.streams import GRPC_OK
from tests.releases.history import RELEASES, checkout

KEYS: Final = 1000
RATIO_MAX: Final = 1.03
TURNS: Final = 40  # of each cluster, in each case and round
VALUE: Final = "v" * 128
BATCH_LINES: Final = 1000
CLIENTS_PER_CHANNEL: Final = 8
IDLE_CHECK_S: Final = 7.0  # longer than the lull that starts a snapshot
IDLE_CHECKS_MAX: Final = 100
IDLE_CPU_SHARE_MAX: Final = 0.1  # Ticks and heartbeats take less of a core, even on a slow machine.

Operation = Literal["put", "get", "compare-and-put"]


class Case(NamedTuple):
    protocol: Literal["HTTP", "gRPC"]
    operation: Operation
    clients: int
    node: Literal["leader", "all nodes"] = "leader"

    @property
    def steps_per_turn(self) -> int:
        return 10 if self.clients == 1 else 2


class Cost(NamedTuple):
    """The CPU time of a request."""

    leader_us: float
    all_nodes_us: float


def cases() -> Iterator[Case]:
    for protocol in ("HTTP", "gRPC"):
        for clients in (1, 48):
            for operation in ("put", "get", "compare-and-put"):
                yield Case(protocol, operation, clients)
        yield Case(protocol, "put", 48, "all nodes")


def run(keys: int, rounds: int, directory: Path) -> int:
    """Returns 1 if a case has become slower."""
    ours, release = Raftkv("checkout", source=ROOT), Raftkv("release", source=checkout(RELEASES[-1]).root)
    return compare(ours, release, keys, rounds, directory)


def compare(ours: Raftkv, release: Raftkv, keys: int, rounds: int, directory: Path) -> int:
    """Each round has new processes, because their memory layout alone changes their speed a little."""
    turns: dict[Case, list[tuple[Cost, Cost]]] = {case: [] for case in cases()}
    for _ in range(rounds):
        with running([ours, release], directory):
            _fill(ours, keys)
            _fill(release, keys)
            _wait_until_idle([*ours.pids, *release.pids])
            for case, pairs in turns.items():
                leaders = ours.leader(), release.leader()
                with (
                    _on_one_core([0, *ours.pids, *release.pids]),
                    _connected(ours, case, keys) as new,
                    _connected(release, case, keys) as old,
                ):
                    pairs += [
                        (_turn(ours, leaders[0], new, case), _turn(release, leaders[1], old, case))
                        for _ in range(TURNS)
                    ]
    rows, worst = [], 0.0
    for case, pairs in turns.items():
        leader = median(new.leader_us / old.leader_us for new, old in pairs)
        all_nodes = median(new.all_nodes_us / old.all_nodes_us for new, old in pairs)
        leader_us = median(new.leader_us for new, _ in pairs)
        rows.append([*map(str, case), f"{leader_us:.0f}", f"{leader:.3f}", f"{all_nodes:.3f}"])
        worst = max(worst, leader, all_nodes)
    print(markdown([*Case._fields, "leader's µs", "times the release's", "the same for all nodes"], rows))
    return int(worst > RATIO_MAX)


def _fill(cluster: Raftkv, keys: int) -> None:
    leader = cluster.addresses[cluster.leader()]
    for first in range(0, keys, BATCH_LINES):
        lines = [
            json.dumps({"key": _key(number), "value": VALUE})
            for number in range(first, min(first + BATCH_LINES, keys))
        ]
        results = request(leader, "POST", "/v1/batch", "\n".join(lines), content_type="application/x-ndjson")
        if results.count(b'"revision"') != len(lines):
            raise Failed(f"a batch ended with {results[-300:]!r}")


def _wait_until_idle(pids: Sequence[int]) -> None:
    """Filling a cluster starts snapshots, whose CPU time would otherwise count as that of the requests."""
    for _ in range(IDLE_CHECKS_MAX):
        before = {pid: cpu_seconds([pid]) for pid in pids}
        time.sleep(IDLE_CHECK_S)
        if all(cpu_seconds([pid]) - before[pid] < IDLE_CHECK_S * IDLE_CPU_SHARE_MAX for pid in pids):
            return
    raise Failed("the nodes stay busy, although they get no requests")


@contextmanager
def _on_one_core(pids: Sequence[int]) -> Iterator[None]:
    """Waking a process costs more on another core, and the kernel would place each cluster differently."""
    cores = os.sched_getaffinity(0)
    for pid in pids:
        os.sched_setaffinity(pid, {max(cores)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


def _turn(cluster: Raftkv, leader: int, connections: Sequence[_Http | _Grpc], case: Case) -> Cost:
    pids = cluster.pids
    before = [cpu_seconds([pid]) for pid in pids]
    for _ in range(case.steps_per_turn):
        for connection in connections:
            connection.send()
        for connection in connections:
            connection.receive()
    scale = 1e6 / (case.steps_per_turn * case.clients)
    nodes_us = [(cpu_seconds([pid]) - start) * scale for pid, start in zip(pids, before, strict=True)]
    return Cost(nodes_us[leader], sum(nodes_us))


@contextmanager
def _connected(cluster: Raftkv, case: Case, keys: int) -> Iterator[Sequence[_Http | _Grpc]]:
    addresses = [cluster.addresses[cluster.leader()]] if case.node == "leader" else cluster.addresses
    with ExitStack() as stack:

        def connect(number: int) -> socket.socket:
            host, _, port = addresses[number % len(addresses)].rpartition(":")
            return stack.enter_context(socket.create_connection((host, int(port)), TIMEOUT_S))

        rng = random.Random(str(case))  # Both clusters get the same keys.
        numbers = (rng.randrange(keys) for _ in count())
        if case.protocol == "HTTP":
            yield [_Http(connect(client), case.operation, numbers) for client in range(case.clients)]
        else:
            channels = max(1, case.clients // CLIENTS_PER_CHANNEL)
            yield [
                _Grpc(connect(at), case.operation, numbers, case.clients // channels)
                for at in range(channels)
            ]


class _Http:
    """One client. `numbers` yields the key of each request."""

    def __init__(self, connection: socket.socket, operation: Operation, numbers: Iterator[int]) -> None:
        self._connection = connection
        self._responses = connection.makefile("rb")
        self._requests = (_request(operation, number) for number in numbers)

    def send(self) -> None:
        self._connection.sendall(next(self._requests))

    def receive(self) -> None:
        status, length = self._responses.readline(), 0
        while line := self._responses.readline().strip():
            if line.startswith(b"Content-Length:"):
                length = int(line.split()[1])
        body = self._responses.read(length)
        if not status.startswith(b"HTTP/1.1 20"):
            raise Failed(f"{status!r}: {body!r}")


class _Grpc:
    """Several clients on one channel. A gRPC library would decide by itself when their calls leave."""

    def __init__(
        self, connection: socket.socket, operation: Operation, numbers: Iterator[int], clients: int
    ) -> None:
        self._connection = connection
        self._responses = connection.makefile("rb")
        self._streams = count(1, 2)
        self._clients = clients
        self._bodies = (grpc.framed(_message(operation, number)) for number in numbers)
        method = {"put": "Put", "get": "Range", "compare-and-put": "Txn"}[operation]
        target = (":method", "POST"), (":scheme", "http"), (":path", f"/etcdserverpb.KV/{method}")
        self._head = encoded((*target, ("content-type", "application/grpc"), ("te", "trailers")))
        connection.sendall(frames.PREFACE + frames.settings({}) + frames.window_update(0, 1 << 30))

    def send(self) -> None:
        calls = [
            frames.header_frames(stream, self._head, ends=False)
            + frames.frame(frames.DATA, frames.END_STREAM, stream, body)
            for body, stream in zip(islice(self._bodies, self._clients), self._streams, strict=False)
        ]
        self._connection.sendall(b"".join(calls))

    def receive(self) -> None:
        remaining = self._clients
        while remaining:
            size, kind, flags, _ = frames.read_head(self._responses.read(frames.HEAD_BYTES), 0)
            payload = self._responses.read(size)
            if kind == frames.HEADERS and flags & frames.END_STREAM:
                if payload != encoded(GRPC_OK):
                    raise Failed(f"a call ended with {payload!r}")
                remaining -= 1


def _key(number: int) -> str:
    return f"bench/{number:05d}"


def _request(operation: Operation, number: int) -> bytes:
    key = _key(number)
    match operation:
        case "put":
            return _http(f"PUT /v1/kv/{key}", VALUE)
        case "get":
            return _http(f"GET /v1/kv/{key}")
        case "compare-and-put":
            exists = {"key": key, "target": "mod_revision", "op": ">", "value": 0}
            body = json.dumps({"compare": [exists], "success": [{"put": {"key": key, "value": VALUE}}]})
            return _http("POST /v1/txn", body, "Content-Type: application/json\r\n")


def _http(target: str, body: str = "", headers: str = "") -> bytes:
    if body:
        headers += f"Content-Length: {len(body)}\r\n"
    return f"{target} HTTP/1.1\r\nHost: 127.0.0.1\r\n{headers}\r\n{body}".encode()


def _message(operation: Operation, number: int) -> bytes:
    key = _key(number).encode()
    put, get = pb.PutRequest(key=key, value=VALUE.encode()), pb.RangeRequest(key=key)
    transaction = pb.TxnRequest(
        compare=[pb.Compare(key=key, target=pb.Compare.MOD, result=pb.Compare.GREATER, mod_revision=0)],
        success=[pb.RequestOp(request_put=put)],
        failure=[pb.RequestOp(request_range=get)],
    )
    return {"put": put, "get": get, "compare-and-put": transaction}[operation].SerializeToString()
