"""On a deployed cluster, a team runs into each limit, and gets back to work by the error's advice alone.

No limit is ever raised for it, and it loses nothing. Another team's watch, cursor and lock don't notice.
"""

from __future__ import annotations

import json
import os
import random
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest
from pysyncobj.batteries import ReplDict

from raftkv.client import ClientError, Put, QueueEmpty, SyncClient
from raftkv.client.headroom import is_out_of_space
from raftkv.objects import Replica, replica
from tests.deployed.cluster import DeployedCluster, Team, deployed
from tests.support.waiting import wait_settled

CLUSTER_BYTES = 1 << 20
SETTINGS = {"quota_bytes": CLUSTER_BYTES, "history_bytes_max": 1 << 20, "transaction_operations_max": 16}
SEEDS = range(int(os.environ.get("WAY_OUT_SEEDS", 3)))


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch) -> None:
    monkeypatch.setattr(replica, "DISPUTE_S", 0.05)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory) -> Iterator[DeployedCluster]:
    with deployed(tmp_path_factory.mktemp("way-out"), SETTINGS) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def team(cluster: DeployedCluster) -> Team:
    return cluster.add_team("shop")


def until_full(write: Callable[[int], object]) -> int:
    """Returns how many writes have passed. The refusal must advise to delete."""
    for count in range(1_000):
        try:
            write(count)
        except ClientError as error:
            if not (is_out_of_space(error) and "delete" in str(error)):
                raise
            return count
    pytest.fail("nothing was refused")


@dataclass
class Shop:
    """Each `run_` method begins with an empty `shop/work/`, which has room for about 30 values."""

    cluster: DeployedCluster
    team: Team
    client: SyncClient
    rng: random.Random
    folder: Path

    def value(self) -> str:
        return "v" + self.rng.randbytes(self.rng.randint(400, 500)).hex()

    def contents(self) -> dict[str, str]:
        return {item.key: item.value.decode() for item in self.client.list("shop/work/")}

    def fill(self, folder: str = "shop/work/junk") -> None:
        """A runaway writer takes the room, down to the last few bytes."""
        for size in (4_000, 400, 40, 0):
            until_full(lambda number, size=size: self.client.put(f"{folder}/{size}-{number}", "j" * size))

    def drain(self, workers: int = 2) -> list[int]:
        """Some jobs fail once. Returns the ids of those that were done."""
        queue = self.client.queue("shop/work/mail", backoff_s=0.1, ttl_s=60)
        failing, done = {job.id for job in queue.jobs() if self.rng.random() < 0.2}, []

        def work(_: int) -> None:
            while list(self.client.list("shop/work/mail/jobs/", limit=1)):
                with suppress(QueueEmpty, ConnectionRefusedError), queue.take(timeout_s=0.1) as job:
                    if job.id in failing:
                        failing.remove(job.id)
                        raise ConnectionRefusedError("the mail server is down")
                    done.append(job.id)

        with ThreadPoolExecutor(workers) as pool:
            list(pool.map(work, range(workers)))
        return sorted(done)

    def command(self, *arguments: object, team: Team | None = None) -> bool:
        """Returns whether it passes. The dry run must predict that, and a refusal must change nothing."""
        before = self.contents()
        predicted = self.cluster.run(*arguments, "--dry-run", team=team)
        assert self.contents() == before
        result = self.cluster.run(*arguments, team=team)
        assert result.returncode == predicted.returncode, (predicted.stderr, result.stderr)
        if result.returncode:
            assert "delete" in result.stderr.splitlines()[-1], result.stderr
            assert self.contents() == before
        return not result.returncode

    def import_(self, values: dict[str, str]) -> bool:
        (file := self.folder / "keys.json").write_text(json.dumps(values))
        return self.command("kv", "import", file, team=self.team)

    def back_up(self) -> tuple[object, ...]:
        """Returns the command that reverts `shop/work/data/` to this moment."""
        revision = self.client.revision("shop/")
        assert not self.cluster.run("snapshot", "create").returncode
        moment = (f"--to-revision={revision}", f"--from={self.cluster.store}")
        return ("backup", "revert", "--prefix=shop/work/data/", *moment, "--yes")

    def run_queue(self) -> None:
        queue = self.client.queue("shop/work/mail")
        count = until_full(lambda _: queue.put(self.value() * 2))
        self.fill()
        assert self.drain() == list(range(1, count + 1))
        queue.put(self.value())

    def run_objects(self) -> None:
        expected = {}
        for calls in (self.rng.randint(20, 30), self.rng.randint(20, 30), 0):
            with Replica(self.client, "shop/work/carts", {"carts": (carts := ReplDict())}, hooks="declared"):
                assert carts.rawData() == expected
                for _ in range(calls):
                    expected[key := self.rng.randrange(8)] = self.value()
                    carts.set(key, expected[key], sync=True, timeout=60)

    def run_locks(self) -> None:
        with self.client.lock("shop/work/first", ttl_s=60) as held:
            self.fill()
            assert not until_full(lambda _: self.client.lock("shop/work/second").__enter__())
            assert len(self.client.leases()) == 1
            self.client.delete_prefix("shop/work/junk/", lock=held)
        with self.client.lock("shop/work/second"):
            pass

    def run_import(self) -> None:
        values = {f"shop/work/data/{number}": self.value() for number in range(self.rng.randint(12, 24))}
        self.fill()
        self.client.delete("shop/work/junk/4000-0")
        assert not self.import_(values)
        self.client.delete_prefix("shop/work/junk/")
        assert self.import_(values)
        assert self.contents() == values

    def run_revert(self) -> None:
        values = {f"shop/work/data/{number}": self.value() for number in range(self.rng.randint(5, 15))}
        self.client.txn(success=[Put(*pair) for pair in values.items()])
        revert = self.back_up()
        self.client.delete_prefix("shop/work/data/")
        self.client.put("shop/work/data/new", "kept by a revert that is refused")
        self.fill()
        assert not self.command(*revert, "--yes")
        self.client.delete_prefix("shop/work/junk/")
        self.fill("shop/work/data/junk")
        assert self.command(*revert, "--yes")
        assert self.contents() == values


@contextmanager
def undisturbed_neighbour(cluster: DeployedCluster) -> Iterator[None]:
    with cluster.client(cluster.neighbour) as client, client.lock("neighbour/lock", ttl_s=600) as lock:
        start = client.put("neighbour/orders/1", "hat").revision
        with closing(client.watch(prefix="neighbour/orders/", after=start - 1)) as running:
            cursor = next(running).cursor
            yield
            client.delete("neighbour/orders/1", lock=lock)
            with closing(client.watch(prefix="neighbour/orders/", after=cursor)) as resumed:
                assert next(running).type == next(resumed).type == "delete"


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.soak] * bool(seed)) for seed in SEEDS]
)
@pytest.mark.parametrize("limit", ["keys", "bytes", "cluster"])
@pytest.mark.usefixtures("patient_take")
def test_a_team_gets_out_of_a_full_quota(cluster, team, tmp_path, limit: str, seed: int) -> None:
    rng = random.Random(f"{limit} {seed}")
    with cluster.client() as admin, cluster.client(team) as client, undisturbed_neighbour(cluster):
        client.delete_prefix("shop/")
        room = rng.randint(28_000, 34_000)
        quota = {"keys_max": room // 1_000} if limit == "keys" else {"bytes_max": room}
        admin.set_prefix_quota("shop/work/", **({"keys_max": 10_000} if limit == "cluster" else quota))
        for _ in range(2):  # This also overflows the history.
            client.put("shop/catalogue", bytes(CLUSTER_BYTES - room if limit == "cluster" else 600_000))
        shop = Shop(cluster, team, client, rng, tmp_path)
        runs = [shop.run_queue, shop.run_objects, shop.run_locks, shop.run_import, shop.run_revert]
        for run in rng.sample(runs, len(runs)):
            run()
            client.delete_prefix("shop/work/")


def test_watches_outlast_a_restart_while_another_node_has_room(cluster: DeployedCluster) -> None:
    team, urls = cluster.add_team("watchers"), list(map(cluster.api_url, cluster.names))
    with cluster.client() as admin, cluster.client(team, endpoints=urls) as client:
        admin.set_token_quota(team.token_id, watches_max=1)
        after = client.put("watchers/k", "1").revision - 1
        watches = [client.watch("watchers/k", after=after) for _ in range(2)]
        assert [next(watch).value for watch in watches] == [b"1"] * 2
        cluster.stop(cluster.names[0])
        try:
            client.put("watchers/k", "2")
            assert [next(watch).value for watch in watches] == [b"2"] * 2
            with pytest.raises(ClientError, match="over_quota"):
                next(client.watch("watchers/k"))
        finally:
            cluster.start(cluster.names[0])
            wait_settled(cluster)


@pytest.mark.usefixtures("patient_take")
def test_work_that_frees_room_passes_on_a_low_disk(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(replica, "SEGMENT_ENTRIES_MAX", 2)
    with deployed(tmp_path, {"transaction_operations_max": 16}, nodes=1) as cluster:
        team, (name,) = cluster.add_team("shop"), cluster.names
        with cluster.client(team) as client, undisturbed_neighbour(cluster):
            shop = Shop(cluster, team, client, random.Random(0), tmp_path)
            to_nothing = shop.back_up()
            client.put("shop/work/data/a", shop.value())
            to_more = shop.back_up()
            client.txn(success=[Put("shop/work/data/a", "short"), Put("shop/work/data/b", "")])
            ids = [client.queue("shop/work/mail").put(shop.value()) for _ in range(6)]
            with Replica(client, "shop/work/carts", {"carts": (carts := ReplDict())}, hooks="declared"):
                for value in (shop.value(), shop.value(), "short"):
                    carts.set(0, value, sync=True, timeout=60)
            cluster.stop(name)
            cluster.settings["disk_free_bytes_min"] = 1 << 49
            cluster.start(name)
            until_full(lambda number: client.put(f"shop/junk/{number}", ""))
            assert shop.drain() == ids
            with Replica(client, "shop/work/carts", {"carts": (carts := ReplDict())}, hooks="declared"):
                assert carts.pop(0, sync=True, timeout=60) == "short"
            assert not shop.import_({"shop/work/data/a": "s", "shop/work/data/c": "new"})
            assert not shop.command(*to_more)
            assert shop.command(*to_nothing)
