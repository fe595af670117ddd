"""Bursts of ordinary work, as batch jobs and scripts cause them. A node may refuse a part of a burst. What
matters is that it recovers afterwards: see `recovery.py`."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from random import Random

import grpc

from raftkv.api.etcd import messages_pb2 as etcd
from tests.deployed.caller import Caller, NotServed
from tests.deployed.cluster import DeployedCluster
from tests.support.waiting import HANG_S

KINDS = ("short_connections", "large_reads", "lists", "expiring_tokens", "writes", "vanishing_clients")
ROWS = 300
LARGE_BYTES = 1_000_000


class Bursts:
    """One team and its data. Each of `KINDS` is a method, and `scale` shrinks them all."""

    def __init__(self, cluster: DeployedCluster, rng: Random, scale: float = 1.0) -> None:
        self._cluster = cluster
        self._rng = rng
        self._scale = scale
        self._outcomes: list[str] = []
        _ = cluster.neighbour  # A cluster that does not recover might refuse to add it later.
        self.team = cluster.add_team("jobs", roles=("read", "write", "admin"))
        with cluster.client(self.team) as client:
            client.put("jobs/large", rng.randbytes(LARGE_BYTES))
            results = []
            client.batch(
                ({"key": f"jobs/rows/{row}", "value": "x" * 500} for row in range(ROWS)), results.append
            )
            assert not any(result.error for result in results)

    def run(self, kind: str, node: str) -> Counter[str]:
        """Returns how many requests were served and refused."""
        self._outcomes.clear()
        getattr(self, kind)(node)
        assert "served" in self._outcomes, f"no request of {kind} was served"
        return Counter(self._outcomes)

    def short_connections(self, node: str) -> None:
        self._read_on_new_connections(node, "jobs/rows/0", 600)

    def large_reads(self, node: str) -> None:
        """The responses add up to more than a node's memory."""
        self._read_on_new_connections(node, "jobs/large", 400)

    def lists(self, node: str) -> None:
        """Keeps the node busy for longer than a request may wait. The rows are small, so that its time
        goes into building the pages, for which it throttles a client, and not into sending them."""
        end = time.monotonic() + 30 * self._scale

        def work(_: int) -> None:
            with self._caller(node) as caller:
                while True:
                    with self._counted():
                        caller.open("GET", f"/v1/kv?prefix=jobs/rows/&limit={ROWS}").read()
                    if time.monotonic() > end:
                        return

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(work, range(4)))

    def expiring_tokens(self, node: str) -> None:
        """Creates more tokens than a cluster can hold at once."""
        token = {"grants": [{"role": "read", "prefix": "jobs/"}], "expires_in_seconds": 1}
        with self._caller(node) as caller:
            for number in self._times(800):
                with self._counted():
                    caller("POST", "/v1/tokens", {"name": f"job-{number}", **token})

    def writes(self, node: str) -> None:
        """Fills the history and the log, so that the nodes drop changes, take a snapshot and back it up."""
        with self._caller(node) as caller:
            for number in self._times(300):
                with self._counted():
                    caller("PUT", f"/v1/kv/jobs/results/{number % 20}", self._rng.randbytes(50_000))

    def vanishing_clients(self, node: str) -> None:
        """Clients disconnect while they watch, wait for a lock, download, or hold a lease."""
        with self._caller(node) as holder:
            lock = holder("POST", "/v1/locks/jobs%2Flock", {"ttl": "10m"})
            with ExitStack() as stack:
                for _ in self._times(30):
                    waiter, watcher, reader = (stack.enter_context(self._caller(node)) for _ in range(3))
                    with self._counted():
                        waiter.send("POST", "/v1/locks/jobs%2Flock", {"ttl": "2s", "wait": "40s"})
                        stack.enter_context(watcher.open("GET", "/v1/watch?prefix=jobs/"))
                        stack.enter_context(reader.open("GET", "/v1/kv/jobs/large"))
                        holder("POST", "/v1/leases", {"ttl": "2s"})
            holder("DELETE", f"/v1/leases/{lock['lease']}")

    def _read_on_new_connections(self, node: str, key: str, count: int) -> None:
        """Reads first as curl does, and then as etcdctl does."""
        for _ in self._times(count * 0.75):
            with self._counted(), self._caller(node) as caller:
                caller("GET", f"/v1/kv/{key}")
        address = self._cluster.api_url(node).removeprefix("https://")
        tls = grpc.ssl_channel_credentials((self._cluster.tls_dir / "ca.pem").read_bytes())
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
        request = etcd.RangeRequest(key=key.encode()).SerializeToString()
        for _ in self._times(count * 0.25):
            with self._counted(), grpc.secure_channel(address, tls, options) as channel:
                channel.unary_unary("/etcdserverpb.KV/Range")(request, HANG_S, [("token", self.team.token)])

    def _caller(self, node: str) -> Caller:
        return Caller(self._cluster, node, self.team.token)

    def _times(self, count: float) -> range:
        return range(math.ceil(count * self._scale))

    @contextmanager
    def _counted(self) -> Iterator[None]:
        try:
            yield
        except (NotServed, grpc.RpcError):
            self._outcomes.append("refused")
        else:
            self._outcomes.append("served")
