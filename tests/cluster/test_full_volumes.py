"""Real nodes on real volumes that fill up. They keep running or start again, and deleting keys is enough."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from raftkv.client import SyncClient, Unavailable
from tests.support.volumes import MIB, ClusterOnVolumes, cluster_on_volumes
from tests.support.waiting import wait_until

pytestmark = pytest.mark.needs("mounts")

VALUE_BYTES = 256 << 10
SMALL_MINIMUM = ("--disk-free-bytes-min", "12MiB")


def client_of(cluster: ClusterOnVolumes) -> SyncClient:
    return SyncClient(cluster.api_urls(), timeout_s=60)


def is_accepted(write: Callable[..., object], *arguments: object) -> bool:
    try:
        write(*arguments)
    except Unavailable as error:
        if "disk_space_low" not in str(error):
            raise
        return False
    return True


def fill(client: SyncClient, first: int = 0) -> dict[str, bytes]:
    """Adds keys until one is rejected, and returns them."""
    written = {}
    for number in itertools.count(first):
        key, value = f"big/{number}", os.urandom(VALUE_BYTES)
        if not is_accepted(client.put, key, value):
            break
        written[key] = value
    return written


def update(client: SyncClient, mib: int, key: str = "hot") -> int:
    """Overwrites a key from several threads, and returns how many of the writes were accepted."""
    with ThreadPoolExecutor(4) as pool:
        writes = range(mib * MIB // VALUE_BYTES)
        return sum(pool.map(lambda _: is_accepted(client.put, key, os.urandom(VALUE_BYTES)), writes))


def restart(cluster: ClusterOnVolumes) -> None:
    assert all(map(cluster.alive, cluster.names))
    cluster.kill_all()
    cluster.start_all()
    cluster.wait_ready()


def assert_deleting_is_enough(cluster: ClusterOnVolumes, written: dict[str, bytes]) -> None:
    with client_of(cluster) as client:
        assert all(client.get(key).value == value for key, value in written.items())
        first, *others = written
        for key in others:
            assert client.delete(key).deleted == 1
        wait_until(lambda: is_accepted(client.put, "new", b"value"))
        wait_until(lambda: all(not status["room"]["refusing"] for status in cluster.statuses().values()))
        assert client.get(first).value == written[first]
    cluster.wait_ready()


@pytest.mark.advice("no_room", "disk_space_low")
@pytest.mark.parametrize(
    ("sizes_mib", "kind", "flags"),
    [
        pytest.param([48], "ext4", SMALL_MINIMUM, id="ext4", marks=pytest.mark.soak),
        pytest.param([20], "tmpfs", ("--disk-free-bytes-min", "0"), id="tiny, without a minimum"),
        pytest.param([40, 40, 40], "tmpfs", SMALL_MINIMUM, id="three nodes", marks=pytest.mark.pre_release),
        pytest.param([40, 40, 300], "tmpfs", SMALL_MINIMUM, id="one node has space", marks=pytest.mark.soak),
        pytest.param([300, 300, 300], "tmpfs", (), id="default settings", marks=pytest.mark.soak),
    ],
)
def test_keys_and_updates_fill_a_volume(
    tmp_path: Path, sizes_mib: list[int], kind: str, flags: tuple[str, ...]
) -> None:
    with cluster_on_volumes(tmp_path, sizes_mib, *flags, kind=kind) as cluster:
        with client_of(cluster) as client:
            client.put("hot", os.urandom(VALUE_BYTES))
            written = fill(client)
            update(client, sizes_mib[0])
            written |= fill(client, len(written))
        restart(cluster)
        assert_deleting_is_enough(cluster, written)


def test_without_a_minimum_a_volume_holds_more_data_that_compresses(tmp_path: Path) -> None:
    written = {
        f"text/{number}": os.urandom(VALUE_BYTES // 16) * 16 for number in range(24 * MIB // VALUE_BYTES)
    }
    with cluster_on_volumes(tmp_path, [24], "--disk-free-bytes-min", "0") as cluster:
        with client_of(cluster) as client:
            for key, value in written.items():
                wait_until(partial(is_accepted, client.put, key, value))
            for key in written:  # The data keeps its size, but stops compressing.
                if not is_accepted(client.put, key, value := os.urandom(VALUE_BYTES)):
                    break
                written[key] = value
        restart(cluster)
        assert_deleting_is_enough(cluster, written)


@pytest.mark.soak  # The responses take minutes to expire.
@pytest.mark.advice("no_room")
def test_restarting_a_client_frees_the_volume_of_its_stored_responses(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(
        "raftkv.client.transport.requests.Request.current_headers", lambda request: request.headers
    )  # like a client before 0.7.0
    with cluster_on_volumes(tmp_path, [40], *SMALL_MINIMUM) as cluster:

        def advice() -> str:
            alarms = {alarm["name"]: alarm["detail"] for alarm in cluster.status("n1")["alarms"]}
            return alarms.get("no_room", "")

        with client_of(cluster) as client:
            client.put("kept", b"value")
            swap = partial(client.put, "hot", previous=True)
            wait_until(lambda: not is_accepted(swap, os.urandom(VALUE_BYTES)))
            assert "restart the clients" in wait_until(advice)
        with client_of(cluster) as restarted:
            wait_until(lambda: b"\nraftkv_idempotency_records 0" in cluster.get("n1", "/metrics")[1])
            wait_until(lambda: not advice())
            assert len(fill(restarted)) > 10
            assert restarted.get("kept").value == b"value"


@pytest.mark.parametrize("kind", ["ext4", pytest.param("tmpfs", marks=pytest.mark.soak)])
def test_another_program_takes_every_byte(tmp_path: Path, kind: str) -> None:
    with cluster_on_volumes(tmp_path, [100], *SMALL_MINIMUM, kind=kind) as cluster:
        volume, written = cluster.volumes["n1"], {f"big/{n}": os.urandom(VALUE_BYTES) for n in range(48)}
        with client_of(cluster) as client:
            for key, value in written.items():
                client.put(key, value)
            wait_until(lambda: len(list(volume.path.glob("data/reserve/*"))) > 24)
            volume.fill()
            wait_until(lambda: "history_cut_for_space" in cluster.log_path("n1").read_text())
            written |= fill(client, len(written))  # They take the room that the cut has made.
        for _ in range(2):
            cluster.kill("n1")
            volume.fill()
            cluster.start("n1")
            cluster.wait_ready()
        assert_deleting_is_enough(cluster, written)


def test_another_program_takes_every_inode(tmp_path: Path) -> None:
    with cluster_on_volumes(tmp_path, [600], inodes=200) as cluster, client_of(cluster) as client:
        volume = cluster.volumes["n1"]
        client.put("hot", os.urandom(VALUE_BYTES))
        client.put("old", b"value")
        wait_until(lambda: len(list(volume.path.glob("data/reserve/*"))) > 8)
        volume.use_up_inodes()
        wait_until(lambda: client.status()["room"]["refusing"] == ["disk"])
        alarms = {alarm["name"]: alarm["detail"] for alarm in client.status()["alarms"]}
        assert "inodes" in alarms["no_room"]
        assert "inodes" in alarms["disk_low"]
        assert update(client, 20)
        volume.use_up_inodes()
        restart(cluster)
        assert client.delete("old").deleted == 1
        volume.delete_foreign_files()
        wait_until(lambda: is_accepted(client.put, "new", b"value"))


@pytest.mark.parametrize(
    "sizes_mib", [[300, 20, 20], pytest.param([8], marks=pytest.mark.soak)], ids=["small followers", "tiny"]
)
def test_a_burst_of_large_values_is_no_dead_end(tmp_path: Path, sizes_mib: list[int]) -> None:
    values = {f"big/{number}": os.urandom(sizes_mib[-1] * MIB // 20) for number in range(40)}
    with cluster_on_volumes(tmp_path, sizes_mib, "--disk-free-bytes-min", "0") as cluster:
        with client_of(cluster) as client, ThreadPoolExecutor(8) as pool:
            client.put("first", b"")
            client.transfer_leadership("n1")
            accepted = pool.map(lambda key: is_accepted(client.put, key, values[key]), values)
            written = {"first": b""} | {key: values[key] for key in itertools.compress(values, accepted)}
        assert 1 < len(written) < len(values)
        restart(cluster)
        assert_deleting_is_enough(cluster, written)


def test_a_burst_that_fits_without_its_history_is_not_rejected(tmp_path: Path) -> None:
    """Two snapshots of these 26 MiB fit, but not while the history has a copy of each value."""
    with (
        cluster_on_volumes(tmp_path, [100, 100, 100], "--disk-free-bytes-min", "24MiB") as cluster,
        client_of(cluster) as client,
        ThreadPoolExecutor(8) as pool,
    ):
        keys = [f"big/{number}" for number in range(26 * MIB // VALUE_BYTES)]
        assert all(pool.map(lambda key: is_accepted(client.put, key, os.urandom(VALUE_BYTES)), keys))


def test_a_follower_with_a_smaller_volume_waits_for_space(tmp_path: Path) -> None:
    with cluster_on_volumes(tmp_path, [300, 300, 16], *SMALL_MINIMUM) as cluster:
        with SyncClient(cluster.api_urls()[:2], timeout_s=60) as client:
            client.transfer_leadership("n1")
            for number in range(80):
                client.put(f"big/{number}", os.urandom(VALUE_BYTES))
        wait_until(lambda: b"the disk is full" in cluster.get("n3", "/readyz")[1])
        cluster.volumes["n3"].enlarge(300)
        cluster.wait_ready()
        wait_until(lambda: cluster.status("n3")["keys"] == 80)


@pytest.mark.parametrize("size_mib", [16, pytest.param(40, marks=pytest.mark.soak)])
def test_deleting_keys_frees_a_follower_with_a_smaller_volume(tmp_path: Path, size_mib: int) -> None:
    with cluster_on_volumes(tmp_path, [600, 600, size_mib], *SMALL_MINIMUM) as cluster:
        with SyncClient(cluster.api_urls()[:2], timeout_s=60) as client:
            client.transfer_leadership("n1")
            client.put("kept", b"value")
            for number in range(size_mib * MIB // VALUE_BYTES + 20):
                client.put(f"big/{number}", os.urandom(VALUE_BYTES))
            wait_until(lambda: b"the disk is full" in cluster.get("n3", "/readyz")[1])
            for item in list(client.list("big/")):
                client.delete(item.key)
        wait_until(lambda: cluster.status("n3")["keys"] == 1)
        cluster.wait_ready()
