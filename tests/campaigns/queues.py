"""The nemesis for work queues: real nodes, producers and workers, of the latest release and of today.

The cluster starts on the latest release, and is upgraded node by node. On the way, it loses two leaders while
it runs both builds. Then each round injects every fault once, in the seed's order. The oracles are in
`tests/model/queue_history.py`. After the upgrade, the manual's order example runs too (`orders.py` there).
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import NamedTuple

from raftkv.client import QueueStats, SyncClient
from tests.model.history import Violation
from tests.model.orders import SHIPMENTS, check_orders
from tests.model.queue_clients import LARGE_BYTES, LOOP_TTL_S, QUEUE, name_of, value_of
from tests.model.queue_history import Event, check_drained, check_finished, check_idle
from tests.releases.history import RELEASES, TODAY, Build, MixedCluster, checkout
from tests.support.waiting import wait_until

WAKE_S = 3.0  # This is shorter than a long poll, whose end would hide a missing wakeup.
OUTAGE_S = 15.0  # This exceeds the TTLs, and the client's timeout.


class Report(NamedTuple):
    events: Counter[str]
    violations: list[Violation]

    def lines(self) -> list[str]:
        counts = ", ".join(f"{kind} {count}" for kind, count in sorted(self.events.items()))
        return [
            counts,
            f"violations {len(self.violations)}",
            *(f"  {each.kind}: {each}" for each in self.violations),
        ]


class QueueCampaign:
    def __init__(self, cluster: MixedCluster, admin: SyncClient, latest: Build, seed: int) -> None:
        self._cluster, self._admin, self._latest = cluster, admin, latest
        self._directory = cluster.data_dir.parent
        self._hold = self._directory / "hold"
        self._rng = Random(seed)
        self._clients: dict[str, subprocess.Popen[bytes]] = {}
        self._shop: dict[str, subprocess.Popen[bytes]] = {}
        self._own_events: list[Event] = []
        self._rolled_back = (0.0, 0.0)

    def run(self, minutes: float, echo: Callable[[str], None]) -> Counter[str]:
        """Returns the number of events of each kind. Raises Violation."""
        ends = time.monotonic() + 60 * minutes
        self._start("produce", self._latest, TODAY)
        self._start_workers()
        self._await_progress()
        faults = [self._kill_leader, self._pause_leader, self._kill_all, self._pause_all]
        faults += [self._disturb_workers, self._fill_quota]
        plan = [self._upgrade_partly, self._kill_leader, self._pause_leader]
        plan += [self._upgrade, self._open_shop, *self._rng.sample([*faults, self._restore], len(faults) + 1)]
        while plan or time.monotonic() < ends:
            plan = plan or self._rng.sample(faults, len(faults))
            fault = plan.pop(0)
            echo(fault.__name__.strip("_"))
            fault()
            self._cluster.wait_ready()
            self._await_progress()
            self._check_wakeups()
        self.kill("produce")
        self._await_drained()
        orders = self._check_shop()
        self.kill()
        dead = [name_of(job.value) for job in self._admin.queue(QUEUE).jobs("dead")]
        check_drained(self._events(), dead, self._rolled_back)
        repeats = check_finished(self._events(), dead, self._rolled_back)
        return Counter(event.kind for event in self._events()) + Counter(dead=len(dead)) + repeats + orders

    def _upgrade_partly(self) -> None:
        self._restart_on(self._latest, TODAY, self._latest)

    def _upgrade(self) -> None:
        self._restart_on(TODAY, TODAY, TODAY)

    def _open_shop(self) -> None:
        for role in ("sell", "sell", "send", "send"):
            name = f"{role}_{self._rng.randrange(10**9)}"
            self._shop[name] = self._spawn(TODAY, "orders", role, name, f"{name}.orders")

    def _kill_shop(self, role: str = "") -> None:
        for name in [name for name in self._shop if name.startswith(role)]:
            process = self._shop.pop(name)
            process.kill()
            process.wait()

    def _check_shop(self) -> Counter[str]:
        self._kill_shop("sell")
        shipments = self._admin.queue(SHIPMENTS)
        wait_until(lambda: shipments.stats() == QueueStats(0, 0, 0, 0), "every shipment")
        events = self._read("*.orders")
        keys = {
            item.key: item.value.decode()
            for folder in ("stock", "orders", "shipped")
            for item in self._admin.list(f"shop/{folder}/")
        }
        check_orders(events, keys, self._rolled_back)
        return Counter(f"order {event.kind}" for event in events)

    def _restart_on(self, *builds: Build) -> None:
        for name, build in zip(self._cluster.names, builds, strict=True):
            self._cluster.stop(name)
            self._cluster.builds[name] = build
            self._cluster.start(name)
            self._cluster.wait_ready()
            self._await_progress()
        self._cluster.wait_level()

    def _kill_leader(self) -> None:
        self._cluster.kill(leader := self._cluster.wait_leader())
        self._await_progress()
        self._cluster.start(leader)

    def _pause_leader(self) -> None:
        """The responses of the paused node are lost, and it executes stale requests when it resumes."""
        self._cluster.pause(leader := self._cluster.wait_leader())
        self._await_progress()
        self._cluster.resume(leader)

    def _kill_all(self) -> None:
        self._finish_jobs_in_outage(self._cluster.kill, self._cluster.start)

    def _pause_all(self) -> None:
        self._finish_jobs_in_outage(self._cluster.pause, self._cluster.resume)

    def _finish_jobs_in_outage(self, stop: Callable[[str], object], start: Callable[[str], object]) -> None:
        """In both clients, a handler of `work` returns just after the outage has begun."""
        since, workers = time.monotonic(), {*self._named("work_in_loops"), *self._named("work_in_threads")}

        def holders() -> set[str]:
            return {each.client for each in self._events() if each.kind == "holding" and each.at > since}

        self._hold.touch()
        wait_until(lambda: holders() == workers, "a running job in both clients")
        for name in self._cluster.names:
            stop(name)
        self._hold.unlink()
        time.sleep(OUTAGE_S)
        for name in self._cluster.names:
            start(name)

    def _disturb_workers(self) -> None:
        paused = self._clients[name := self._rng.choice(self._named("work"))]
        self._own_events.append(Event(time.monotonic(), name, "paused", "-"))
        paused.send_signal(signal.SIGSTOP)
        time.sleep(LOOP_TTL_S + 2)
        paused.send_signal(signal.SIGCONT)
        self._await_progress()
        self.kill("work")
        self._start_workers()
        self._kill_shop()
        self._open_shop()

    def _fill_quota(self) -> None:
        """The backlog is large enough to be offloaded."""
        self.kill("work")
        before = self._offloaded_bytes()
        for _ in range(12):
            job = f"backlog-{len(self._own_events)}-{LARGE_BYTES}"
            self._admin.queue(QUEUE).put(value_of(job))
            self._own_events.append(Event(time.monotonic(), "admin", "added", job))
        wait_until(lambda: self._offloaded_bytes() > before, "offloaded jobs")
        self._admin.set_prefix_quota("shop/", keys_max=0, bytes_max=0)
        self._start_workers()
        self._await_drained()
        self._admin.delete_prefix_quota("shop/")

    def _offloaded_bytes(self) -> int:
        return self._admin.status()["values"]["store_bytes"]

    def _restore(self) -> None:
        cluster, since = self._cluster, time.monotonic()
        self._admin.create_snapshot()
        for name in cluster.names:
            cluster.kill(name)
        shutil.move(cluster.data_dir, self._directory / "lost")
        store = _store(self._directory)
        location = (f"--data-dir={cluster.data_dir}", "--nodes=3", f"--base-port={cluster.base_port}")
        TODAY.raftkv("backup", "restore", f"--from={store}", f"--snapshots={store}", *location)
        self._rolled_back = (since, time.monotonic())
        cluster.start_all()

    def _check_wakeups(self) -> None:
        def ready() -> set[tuple[int, int]]:
            return {(job.id, job.attempts) for job in self._admin.queue(QUEUE).jobs("ready")}

        before, since = ready(), time.monotonic()
        if before:
            time.sleep(WAKE_S)
            check_idle(self._events(), self._named("work"), before & ready(), since)

    def _await_progress(self) -> None:
        """Waits until every producer has added a job, every worker has completed one, and a shop that is open
        has accepted an order."""
        since = time.monotonic()

        def has_progressed() -> bool:
            done = {
                each.client
                for each in self._events()
                if each.at > since and each.kind in ("added", "completed")
            }
            return done >= set(self._clients)

        def has_sold() -> bool:
            return any(each.at > since and each.kind == "accepted" for each in self._read("*.orders"))

        wait_until(has_progressed, "progress of every client")
        wait_until(lambda: not self._shop or has_sold(), "an accepted order")

    def _await_drained(self) -> None:
        wait_until(
            lambda: not list(self._admin.list(f"{QUEUE}/jobs/", keys_only=True, limit=1)), "an empty queue"
        )

    def _events(self) -> list[Event]:
        return self._own_events + self._read("*.events")

    def _read(self, pattern: str) -> list[Event]:
        files = self._directory.glob(pattern)
        lines = [line.split() for file in files for line in file.read_text().split("\n")[:-1]]
        return [
            Event(float(at), client, kind, job, *map(int, token)) for at, client, kind, job, *token in lines
        ]

    def _start_workers(self) -> None:
        self._start("work", self._latest, TODAY)
        self._start("work_in_tasks", TODAY)
        self._start("work_in_loops", TODAY)
        self._start("work_in_threads", TODAY)

    def _start(self, role: str, *builds: Build) -> None:
        for build in builds:
            name = f"{role}_{self._rng.randrange(10**9)}"
            self._clients[name] = self._spawn(build, "queue_clients", role, name, f"{name}.events")

    def _spawn(self, build: Build, module: str, role: str, name: str, output: str) -> subprocess.Popen[bytes]:
        command = build.python("-m", f"tests.model.{module}", role, name, *self._cluster.api_urls())
        with (
            (self._directory / output).open("w") as events,
            (self._directory / f"{name}.log").open("w") as log,
        ):
            return subprocess.Popen(
                command, stdout=events, stderr=log, env=os.environ | {"QUEUE_HOLD": str(self._hold)}
            )

    def _named(self, role: str) -> list[str]:
        return [name for name in self._clients if name.startswith(role)]

    def kill(self, role: str = "") -> None:
        self._kill_shop(role)
        for name in self._named(role):
            self._own_events.append(Event(time.monotonic(), name, "killed", "-"))
            process = self._clients.pop(name)
            process.kill()
            process.wait()


def _store(directory: Path) -> str:
    return (directory / "store").absolute().as_uri()


def run(directory: Path, *, seed: int, minutes: float, echo: Callable[[str], None] = print) -> Report:
    latest = checkout(RELEASES[-1])
    (directory / "store").mkdir()
    flags = [
        f"--snapshots={_store(directory)}",
        "--values-in-store",
        "--quota-bytes=12MB",
    ]
    with MixedCluster(directory / "cluster", latest) as cluster:
        cluster.own_args = dict.fromkeys(cluster.names, flags)
        cluster.start_all()
        cluster.wait_ready()
        with SyncClient(cluster.api_urls(), timeout_s=100) as admin:
            campaign = QueueCampaign(cluster, admin, latest, seed)
            try:
                return Report(campaign.run(minutes, echo), [])
            except Violation as violation:
                return Report(Counter(), [violation])
            finally:
                campaign.kill()
