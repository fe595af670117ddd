"""Attribution of load to its causes, estimated from sampled requests."""

from __future__ import annotations

from random import Random

from raftkv.api.pipeline.telemetry.causes import CAUSES_MAX, Causes, prefix_of


def test_estimate_is_close_to_the_actual_load() -> None:
    random = Random(1)
    causes, actual = Causes(Random(2)), {"shop": 0, "mail": 0}
    for _ in range(200_000):
        caller = "shop" if random.random() < 0.8 else "mail"
        actual[caller] += 1
        if causes.count_request():
            causes.sample(caller, f"{caller}/{random.random()}".encode())
    estimated = {sample.labels["caller"]: sample.value for sample in causes.samples()}
    assert {sample.labels["prefix"] for sample in causes.samples()} == {"shop/", "mail/"}
    for caller, count in actual.items():
        assert abs(estimated[caller] - count) < 0.1 * count


def test_large_cause_survives_churn_of_small_ones() -> None:
    causes = Causes(Random(1))
    for number in range(2_000_000):
        if causes.count_request():
            causes.sample("large" if number // 100 % 2 else f"small{number}", b"a/b")
    reported = {sample.labels["caller"]: sample.value for sample in causes.samples()}
    assert 950_000 < reported["large"] < 1_050_000
    assert sum(reported.values()) <= 2_000_000


def test_one_prefix_for_each_user_gives_few_series_that_never_decrease() -> None:
    random = Random(2)
    causes = Causes(random)
    before: dict[str, float] = {}
    seen = set[str]()
    for _ in range(50):
        for _ in range(40_000):
            if causes.count_request():
                user = random.randrange(10_000)
                causes.sample("app", b"large/1" if user % 2 else b"user%d/1" % user)
        reported = {sample.labels["prefix"]: sample.value for sample in causes.samples()}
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
