"""Fills a cluster, runs a command or a function against its leader, and measures what that costs."""

from __future__ import annotations

import os
import resource
import select
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

import grpc
from google.protobuf.message import Message

from loadtest.bench import programs
from loadtest.bench.cases import VALUE_BYTES
from loadtest.bench.clusters import EtcdApi, running
from loadtest.bench.processes import POLL_SECONDS, Failed, peak_memory_bytes
from raftkv.api.etcd import messages_pb2 as pb
from raftkv.client import LineResult, SyncClient

VALUE: Final = "v" * VALUE_BYTES
TIMEOUT_S: Final = 90
CALLS_AT_ONCE: Final = 20
TRANSACTION_PUTS_MAX: Final = 100
PIPE_BYTES: Final = 1 << 16


class Cost(NamedTuple):
    duration_s: float
    client_cpu_s: float  # of this process
    nodes_cpu_s: float  # of all nodes, including what they would use while idle
    command_cpu_s: float


class Target:
    """A running cluster, with clients of its leader. Each method may raise Failed."""

    def __init__(self, cluster: EtcdApi, directory: Path) -> None:
        self.cluster = cluster
        self.directory = directory  # for the files of commands
        self.address = cluster.addresses[cluster.leader()]
        self.client = SyncClient(self.address, timeout_s=TIMEOUT_S)
        self.channel = grpc.insecure_channel(self.address, [("grpc.max_receive_message_length", -1)])

    def measure(self, work: Callable[[], object]) -> Cost:
        """Begins once no node is taking a snapshot."""
        deadline = time.monotonic() + TIMEOUT_S
        while self.cluster.is_taking_snapshot():
            if time.monotonic() > deadline:
                raise Failed(f"{self.cluster.name} does not finish its snapshot")
            time.sleep(POLL_SECONDS)
        before = self._readings()
        work()
        return Cost(*(end - start for start, end in zip(before, self._readings(), strict=True)))

    def _readings(self) -> Cost:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        nodes_cpu_s, command_cpu_s = sum(self.cluster.cpu_seconds()), children.ru_utime + children.ru_stime
        return Cost(time.perf_counter(), time.process_time(), nodes_cpu_s, command_cpu_s)

    def raftkv(self, *words: str | Path) -> int:
        options = (f"--endpoints={self.address}", f"--timeout={TIMEOUT_S}s")
        return self._run(sys.executable, "-P", "-m", "raftkv", *words, *options)

    def etcdctl(self, *words: str | Path) -> int:
        options = (f"--endpoints={self.address}", f"--command-timeout={TIMEOUT_S}s")
        return self._run(programs.etcdctl(), *options, *words)

    def _run(self, *command: str | Path) -> int:
        """Reads the command's output from a pipe, and returns the peak of its memory in bytes."""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")}
        # An installed command has its bytecode. The user's contexts must not apply.
        environment = inherited | {"PYTHONDONTWRITEBYTECODE": "", "XDG_CONFIG_HOME": str(self.directory)}
        with tempfile.TemporaryFile() as errors:
            with subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors, env=environment
            ) as process:
                assert process.stdout is not None
                peak_bytes = _drain(process.stdout.fileno(), process.pid)
            if process.returncode:
                errors.seek(0)
                raise Failed(f"{' '.join(map(str, command))}: {errors.read().decode(errors='replace')}")
        return peak_bytes

    def call(self, method: str, messages: Iterable[Message]) -> None:
        """Sends requests of the etcd API, several at a time. `method` is a name such as `KV/Txn`."""
        send, remaining = self.channel.unary_unary(f"/etcdserverpb.{method}"), iter(messages)
        while group := list(islice(remaining, CALLS_AT_ONCE)):
            for call in [send.future(each.SerializeToString(), timeout=TIMEOUT_S) for each in group]:
                if error := call.exception():
                    raise Failed(f"{method} at {self.cluster.name}: {error}")

    def fill(self, keys: Sequence[str]) -> None:
        def transaction(group: Sequence[str]) -> pb.TxnRequest:
            puts = (pb.PutRequest(key=key.encode(), value=VALUE.encode()) for key in group)
            return pb.TxnRequest(success=[pb.RequestOp(request_put=put) for put in puts])

        starts = range(0, len(keys), TRANSACTION_PUTS_MAX)
        self.call("KV/Txn", (transaction(keys[at : at + TRANSACTION_PUTS_MAX]) for at in starts))

    def get_in_batch(self, keys: Iterable[str]) -> None:
        def check(result: LineResult) -> None:
            if result.error is not None:
                raise Failed(f"line {result.number} of a batch: {result.error}")

        self.client.batch(({"op": "get", "key": key} for key in keys), check)

    def new_path(self) -> Path:
        """Returns a path that does not exist yet."""
        return Path(tempfile.mkdtemp(dir=self.directory), "new")


def _drain(pipe: int, pid: int) -> int:
    """Reads until the process closes the pipe. Returns its peak memory, to within `POLL_SECONDS` of its end.
    `wait4` would report no less than the memory of this process, from which it was forked."""
    peak_bytes, poll_at = 0, 0.0
    while not select.select([pipe], [], [], POLL_SECONDS)[0] or os.read(pipe, PIPE_BYTES):
        if time.monotonic() >= poll_at:
            poll_at = time.monotonic() + POLL_SECONDS
            with suppress(Failed):
                peak_bytes = peak_memory_bytes(pid)
    return peak_bytes


@contextmanager
def serving(cluster: EtcdApi, parent: Path) -> Iterator[Target]:
    with running([cluster], parent), tempfile.TemporaryDirectory(dir=parent) as directory:
        target = Target(cluster, Path(directory).absolute())
        with target.client, target.channel:
            yield target


def keys_of(prefix: str, count: int) -> list[str]:
    """Returns keys in folders of 1,000."""
    return [f"{prefix}g{number // 1000:03}/k{number:06}" for number in range(count)]


def consume(items: Iterable[object], expected: int) -> None:
    if (count := sum(1 for _ in items)) != expected:
        raise Failed(f"{count} items were listed instead of {expected}")
