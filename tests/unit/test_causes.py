"""Attribution of load to its causes, estimated from sampled requests."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from random import Random
from typing import cast

from raftkv.api.telemetry.causes import CAUSES_MAX, Causes, prefix_of
from raftkv.workers.batches import Link
from raftkv.workers.frames import Counted
from raftkv.workers.links import Links, counted


def test_estimate_is_close_to_the_actual_load() -> None:
    random = Random(1)
    causes, actual = Causes(Random(2)), {"shop": 0, "mail": 0}
    for _ in range(200_000):
        caller = "shop" if random.random() < 0.8 else "mail"
        actual[caller] += 1
        if causes.due(1):
            causes.note(caller, f"{caller}/{random.random()}".encode())
    estimated = {sample.labels["caller"]: sample.value for sample in causes.samples()}
    assert {sample.labels["prefix"] for sample in causes.samples()} == {"shop/", "mail/"}
    for caller, count in actual.items():
        assert abs(estimated[caller] - count) < 0.1 * count


def test_large_cause_survives_churn_of_small_ones() -> None:
    causes = Causes(Random(1))
    for number in range(20_000):
        if causes.due(100):
            causes.note("large" if number % 2 else f"small{number}", b"a/b")
    reported = {sample.labels["caller"]: sample.value for sample in causes.samples()}
    assert 950_000 < reported["large"] < 1_050_000
    assert sum(reported.values()) <= 2_000_000


@dataclass(eq=False)
class Worker:
    """A worker process. Half of its requests share one prefix; the rest use one prefix per user."""

    random: Random
    causes: Causes = field(init=False)

    def __post_init__(self) -> None:
        self.causes = Causes(self.random)

    def serve(self, requests: int) -> None:
        for _ in range(requests):
            if self.causes.due(1):
                user = self.random.randrange(10_000)
                self.causes.note("app", b"large/1" if user % 2 else b"user%d/1" % user)

    async def count(self) -> Counted:
        return counted(0, {}, [], self.causes)


def test_merged_causes_are_few_monotonic_series() -> None:
    causes, links = Causes(Random(1)), Links()
    workers = [Worker(Random(number)) for number in (2, 3)]
    for process, worker in enumerate(workers):
        links.add(cast(Link, worker), process)
    before: dict[str, float] = {}
    seen = set[str]()
    for _ in range(50):
        for worker in workers:
            worker.serve(20_000)
        asyncio.run(links.gather(causes))
        reported = {sample.labels["prefix"]: sample.value for sample in (*causes.samples(), *links.samples())}
        assert all(value >= before.get(prefix, 0) for prefix, value in reported.items())
        before = reported
        seen |= set(reported)
    assert abs(before["large/"] - 1_000_000) < 50_000
    assert len(seen) < CAUSES_MAX


def test_full_key_is_never_reported() -> None:
    assert prefix_of(b"orders/17") == "orders/"
    assert prefix_of(b"secret-of-somebody") == ""
    assert prefix_of(b"a" * 100 + b"/b") == ""
    assert prefix_of(b"\xff/b") == "\\xff/"
    assert prefix_of(b"") == ""
