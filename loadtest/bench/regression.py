"""Compares the CPU time of small requests with that of the latest release: `scripts/bench.py --release`.

Rates vary by 10% between rounds, which hides a loss of 3%. So this load runs in lockstep: all clients send a
request, and wait until all have a response. Both clusters thus do the same work in similar batches. They take
turns of a few milliseconds, so that whatever else runs on the machine slows both alike.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from statistics import median
from typing import Final, Literal, NamedTuple

from loadtest.bench import requests
from loadtest.bench.builds import Interpreted, Release, running
from loadtest.bench.processes import cpu_seconds
from loadtest.bench.results import markdown
from loadtest.bench.systems import TIMEOUT_SECONDS, Raftkv, Refused
from raftkv.etcd import messages_pb2 as pb
from raftkv.wire import grpc
from raftkv.wire.http2 import frames
from raftkv.wire.http2.header_blocks import encoded
from raftkv.wire.http2.streams import GRPC_OK

RATIO_MAX: Final = 1.03
TURNS: Final = 40  # of each cluster, in each case and round
VALUE_BYTES: Final = 128
CLIENTS_PER_CHANNEL: Final = 8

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
    """Each get follows the put that writes its keys."""
    for protocol in ("HTTP", "gRPC"):
        for clients in (1, 48):
            for operation in ("put", "get", "compare-and-put"):
                yield Case(protocol, operation, clients)
        yield Case(protocol, "put", 48, "all nodes")


def run(rounds: int, directory: Path) -> int:
    """Returns 1 if a case has become slower."""
    programs = directory / "programs"
    return compare(Interpreted(programs), Release(programs), rounds, directory)


def compare(ours: Raftkv, release: Raftkv, rounds: int, directory: Path) -> int:
    """Each round has new processes, because their memory layout alone changes their speed a little."""
    turns: dict[Case, list[tuple[Cost, Cost]]] = {case: [] for case in cases()}
    for _ in range(rounds):
        with running([ours, release], directory), _on_one_core([0, *ours.pids, *release.pids]):
            for case, pairs in turns.items():
                with _connected(ours, case) as new, _connected(release, case) as old:
                    pairs += [(_turn(ours, new, case), _turn(release, old, case)) for _ in range(TURNS)]
    rows, worst = [], 0.0
    for case, pairs in turns.items():
        leader = median(new.leader_us / old.leader_us for new, old in pairs)
        all_nodes = median(new.all_nodes_us / old.all_nodes_us for new, old in pairs)
        leader_us = median(new.leader_us for new, _ in pairs)
        rows.append([*map(str, case), f"{leader_us:.0f}", f"{leader:.3f}", f"{all_nodes:.3f}"])
        worst = max(worst, leader, all_nodes)
    print(markdown([*Case._fields, "leader's µs", "times the release's", "the same for all nodes"], rows))
    return int(worst > RATIO_MAX)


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


def _turn(cluster: Raftkv, connections: Sequence[_Http | _Grpc], case: Case) -> Cost:
    pids = cluster.pids
    before = [cpu_seconds([pid]) for pid in pids]
    for _ in range(case.steps_per_turn):
        for connection in connections:
            connection.send()
        for connection in connections:
            connection.receive()
    scale = 1e6 / (case.steps_per_turn * case.clients)
    nodes_us = [(cpu_seconds([pid]) - start) * scale for pid, start in zip(pids, before, strict=True)]
    return Cost(nodes_us[cluster.addresses.index(cluster.address)], sum(nodes_us))


@contextmanager
def _connected(cluster: Raftkv, case: Case) -> Iterator[Sequence[_Http | _Grpc]]:
    cluster.find_leader()
    addresses = [cluster.address] if case.node == "leader" else cluster.addresses
    with ExitStack() as stack:

        def connect(number: int) -> socket.socket:
            host, _, port = addresses[number % len(addresses)].rpartition(":")
            return stack.enter_context(socket.create_connection((host, int(port)), TIMEOUT_SECONDS))

        clients = range(case.clients)
        if case.protocol == "HTTP":
            yield [_Http(connect(client), case.operation, client) for client in clients]
        else:
            channels = max(1, case.clients // CLIENTS_PER_CHANNEL)
            yield [_Grpc(connect(at), case.operation, clients[at::channels]) for at in range(channels)]


class _Http:
    """One client, which repeats its request."""

    def __init__(self, connection: socket.socket, operation: Operation, client: int) -> None:
        self._connection = connection
        self._responses = connection.makefile("rb")
        self._request = {
            "put": requests.put("raftkv", client, "r", VALUE_BYTES),
            "get": requests.get("raftkv", client, stale=False),
            "compare-and-put": requests.compare_and_put(client, "r", VALUE_BYTES),
        }[operation]

    def send(self) -> None:
        self._connection.sendall(self._request)

    def receive(self) -> None:
        status, length = self._responses.readline(), 0
        while line := self._responses.readline().strip():
            if line.startswith(b"Content-Length:"):
                length = int(line.split()[1])
        body = self._responses.read(length)
        if not status.startswith(b"HTTP/1.1 20"):
            raise Refused(f"{status!r}: {body!r}")


class _Grpc:
    """Several clients on one channel. A gRPC library would decide by itself when their calls leave."""

    def __init__(self, connection: socket.socket, operation: Operation, clients: range) -> None:
        self._connection = connection
        self._responses = connection.makefile("rb")
        self._streams = count(1, 2)
        self._bodies = [grpc.framed(_message(operation, client)) for client in clients]
        method = {"put": "Put", "get": "Range", "compare-and-put": "Txn"}[operation]
        target = (":method", "POST"), (":scheme", "http"), (":path", f"/etcdserverpb.KV/{method}")
        self._head = encoded((*target, ("content-type", "application/grpc"), ("te", "trailers")))
        connection.sendall(frames.PREFACE + frames.settings({}) + frames.window_update(0, 1 << 30))

    def send(self) -> None:
        calls = [
            frames.header_frames(stream, self._head, ends=False)
            + frames.frame(frames.DATA, frames.END_STREAM, stream, body)
            for body, stream in zip(self._bodies, self._streams, strict=False)
        ]
        self._connection.sendall(b"".join(calls))

    def receive(self) -> None:
        remaining = len(self._bodies)
        while remaining:
            size, kind, flags, _ = frames.read_head(self._responses.read(frames.HEAD_BYTES), 0)
            payload = self._responses.read(size)
            if kind == frames.HEADERS and flags & frames.END_STREAM:
                if payload != encoded(GRPC_OK):
                    raise Refused(f"a call ended with {payload!r}")
                remaining -= 1


def _message(operation: Operation, client: int) -> bytes:
    key = requests.key(client).encode()
    put, get = pb.PutRequest(key=key, value=bytes(VALUE_BYTES)), pb.RangeRequest(key=key)
    transaction = pb.TxnRequest(
        compare=[pb.Compare(key=key, target=pb.Compare.MOD, result=pb.Compare.GREATER, mod_revision=0)],
        success=[pb.RequestOp(request_put=put)],
        failure=[pb.RequestOp(request_range=get)],
    )
    return {"put": put, "get": get, "compare-and-put": transaction}[operation].SerializeToString()
