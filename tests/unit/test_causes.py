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
    causes, asked = Causes(Random(2)), {"shop": 0, "mail": 0}
    for _ in range(200_000):
        who = "shop" if random.random() < 0.8 else "mail"
        asked[who] += 1
        if causes.due(1):
            causes.note(who, f"{who}/{random.random()}".encode())
    estimated = {each.labels["caller"]: each.value for each in causes.samples()}
    assert {each.labels["prefix"] for each in causes.samples()} == {"shop/", "mail/"}
    for who, count in asked.items():
        assert abs(estimated[who] - count) < 0.1 * count


def test_large_cause_survives_churn_of_small_ones() -> None:
    causes = Causes(Random(1))
    for number in range(20_000):
        if causes.due(100):
            causes.note("large" if number % 2 else f"small{number}", b"a/b")
    told = {each.labels["caller"]: each.value for each in causes.samples()}
    assert 950_000 < told["large"] < 1_050_000
    assert sum(told.values()) <= 2_000_000


@dataclass(eq=False)
class Front:
    """A worker process. Half of its requests share one prefix; the rest use one prefix per user."""

    random: Random
    causes: Causes = field(init=False)

    def __post_init__(self) -> None:
        self.causes = Causes(self.random)

    def answer(self, requests: int) -> None:
        for _ in range(requests):
            if self.causes.due(1):
                user = self.random.randrange(10_000)
                self.causes.note("app", b"large/1" if user % 2 else b"user%d/1" % user)

    async def count(self) -> Counted:
        return counted(0, {}, [], self.causes)


def test_merged_causes_are_few_monotonic_series() -> None:
    causes, links = Causes(Random(1)), Links()
    fronts = [Front(Random(number)) for number in (2, 3)]
    for process, front in enumerate(fronts):
        links.add(cast(Link, front), process)
    before: dict[str, float] = {}
    seen = set[str]()
    for _ in range(50):
        for front in fronts:
            front.answer(20_000)
        asyncio.run(links.gather(causes))
        told = {each.labels["prefix"]: each.value for each in (*causes.samples(), *links.samples())}
        assert all(value >= before.get(prefix, 0) for prefix, value in told.items())
        before = told
        seen |= set(told)
    assert abs(before["large/"] - 1_000_000) < 50_000
    assert len(seen) < CAUSES_MAX


def test_full_key_is_never_reported() -> None:
    assert prefix_of(b"orders/17") == "orders/"
    assert prefix_of(b"secret-of-somebody") == ""
    assert prefix_of(b"a" * 100 + b"/b") == ""
    assert prefix_of(b"\xff/b") == "\\xff/"
    assert prefix_of(b"") == ""
