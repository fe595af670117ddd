"""grpcio with the manual's retry policy and health checking, beside a node that is cut off."""

from __future__ import annotations

import multiprocessing
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path
from threading import Event

import grpc
import pytest

from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.methods import HEALTH_WATCH, PUT, RANGE
from tests.campaigns.network import Network, both_ways
from tests.etcd.grpc_policies import QUORUM, RETRYING_WRITES
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S, wait_settled, wait_until

pytestmark = pytest.mark.needs("namespaces")

NAMES = ("n1", "n2", "n3")
WORKERS = 4
NO_PROXY = ("grpc.enable_http_proxy", 0)


@pytest.mark.parametrize("role", ["leader", pytest.param("follower", marks=pytest.mark.soak)])
def test_no_read_fails_and_no_write_is_applied_twice(tmp_path: Path, role: str) -> None:
    # grpcio's threads must start inside the network namespace, and this process may have them already.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        acknowledged, versions = process.submit(run_cluster, tmp_path, role).result()
    assert acknowledged <= versions.keys()
    assert set(versions.values()) == {1}


def run_cluster(directory: Path, role: str) -> tuple[set[bytes], dict[bytes, int]]:
    """Returns the keys whose one write was acknowledged, and the version of each key that exists."""
    with Network(NAMES) as network, network.entered():
        prefixes = {name: network.command_prefix(name) for name in NAMES}
        with LocalCluster(directory, hosts=network.addresses, command_prefix=prefixes) as cluster:
            cluster.start_all()
            wait_settled(cluster)
            addresses = {name: cluster.api_url(name).removeprefix("http://") for name in NAMES}
            load, leader = Load("ipv4:" + ",".join(addresses.values())), cluster.wait_leader()
            victim = next(name for name in NAMES if (name == leader) == (role == "leader"))
            try:
                load.wait_for_writes()
                network.cut(both_ways([victim], set(NAMES) - {victim}))
                wait_for_health(addresses[victim], pb.HealthCheckResponse.NOT_SERVING)
                load.wait_for_writes()
                network.heal()
                wait_for_health(addresses[victim], pb.HealthCheckResponse.SERVING)
                load.wait_for_writes()
            finally:
                load.stop()
            stored = load.get(pb.RangeRequest(key=b"\0", range_end=b"\0")).kvs
            return load.acknowledged, {each.key: each.version for each in stored}


def wait_for_health(address: str, status: int) -> None:
    with grpc.insecure_channel(address, [NO_PROXY]) as channel:
        watch = channel.unary_stream(HEALTH_WATCH, None, pb.HealthCheckResponse.FromString)
        assert any(each.status == status for each in watch(QUORUM, timeout=HANG_S))


class Load:
    """Writes each key once, and reads it back."""

    def __init__(self, target: str) -> None:
        channel = grpc.insecure_channel(target, [("grpc.service_config", RETRYING_WRITES), NO_PROXY])
        self.get = channel.unary_unary(RANGE, pb.RangeRequest.SerializeToString, pb.RangeResponse.FromString)
        self.acknowledged: set[bytes] = set()
        self._put = channel.unary_unary(PUT, pb.PutRequest.SerializeToString)
        self._numbers, self._stopped, pool = count(), Event(), ThreadPoolExecutor(WORKERS)
        self._workers = [pool.submit(self._work) for _ in range(WORKERS)]

    def _work(self) -> None:
        while not self._stopped.is_set():
            key = b"%d" % next(self._numbers)
            with suppress(grpc.RpcError):
                self._put(pb.PutRequest(key=key))
                self.acknowledged.add(key)
            assert self.get(pb.RangeRequest(key=key)).count or key not in self.acknowledged

    def wait_for_writes(self) -> None:
        goal = len(self.acknowledged) + 50
        wait_until(lambda: len(self.acknowledged) >= goal or any(each.done() for each in self._workers))

    def stop(self) -> None:
        self._stopped.set()
        for worker in self._workers:
            assert worker.exception() is None, str(worker.exception())
